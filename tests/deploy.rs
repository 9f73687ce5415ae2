//! Checks the files in `deploy` against the program: metrics, options, defaults, and links to the
//! manual. Starts no member.

use std::{
    collections::BTreeSet,
    fs,
    path::{Path, PathBuf},
    time::Duration,
};

use clap::{Command, CommandFactory as _};
use metastore::{
    cli::Cli,
    metrics::{
        BackupStatus, CertificateExpiry, DatabaseSample, Metrics, NodeStatus, ReplicationStatus,
        Sample,
    },
    proto::{Replication, StandbyStatus},
};
use saphyr_parser::Parser;

/// Data directory of the service, which `metastore.service` sets.
const SERVICE_DATA: &str = "/var/lib/metastore";

fn root() -> &'static Path {
    Path::new(env!("CARGO_MANIFEST_DIR"))
}

fn read(path: &str) -> String {
    fs::read_to_string(root().join(path)).unwrap_or_else(|error| panic!("{path}: {error}"))
}

fn add_files(directory: &Path, found: &mut Vec<PathBuf>) {
    for entry in fs::read_dir(directory).expect("list a directory") {
        let path = entry.expect("an entry of a directory").path();
        if path.is_dir() {
            add_files(&path, found);
        } else {
            found.push(path);
        }
    }
}

/// Returns the path and the text of every file in `deploy`.
fn files() -> Vec<(String, String)> {
    let mut found = Vec::new();
    add_files(&root().join("deploy"), &mut found);
    let with_text = |path: PathBuf| {
        let path = path.strip_prefix(root()).expect("below the root").display().to_string();
        let text = read(&path);
        (path, text)
    };
    found.into_iter().map(with_text).collect()
}

/// Returns the words of a text that begin with a prefix and a letter.
fn words<'a>(text: &'a str, prefix: &'a str) -> impl Iterator<Item = &'a str> {
    let is_part = |c: char| c.is_ascii_alphanumeric() || matches!(c, '_' | '-');
    text.split(move |c| !is_part(c)).filter(move |word| {
        let rest = word.strip_prefix(prefix);
        rest.is_some_and(|rest| rest.starts_with(|c: char| c.is_ascii_alphabetic()))
    })
}

/// Returns the names of all time series of a member.
fn series() -> BTreeSet<String> {
    let metrics = Metrics::new();
    // Series with labels exist once they have a value.
    metrics.observe_http("PUT", "/{key}", 204, Duration::ZERO);
    metrics.observe_grpc("/etcdserverpb.KV/Put", "OK", Duration::ZERO);
    metrics.certificates.replace("client", vec![CertificateExpiry::default()]);
    let database = DatabaseSample { name: "state", ..DatabaseSample::default() };
    let state = Replication { following: Some(Default::default()), ..Replication::default() };
    let lag = Some(Default::default());
    let standby = StandbyStatus { replication: Some(state), lag, ..StandbyStatus::default() };
    let backup = BackupStatus { progress: Some(Default::default()), ..BackupStatus::default() };
    let sample = Sample {
        node: NodeStatus {
            replication: Some(ReplicationStatus(standby)),
            backup: Some(backup),
            ..NodeStatus::default()
        },
        databases: vec![database],
        peers: vec![(2, Default::default())],
        store_bytes: Some(1),
        quota_bytes: Some(1),
        disk_bytes: Some((1, 1)),
        ..Sample::default()
    };
    let encoded = metrics.scrape(&sample, None);
    let samples = encoded.lines().filter(|line| !line.starts_with('#'));
    samples.filter_map(|line| line.split(['{', ' ']).next()).map(str::to_owned).collect()
}

/// Adds the options of a command and its subcommands, and their environment variables.
fn add_options(command: &Command, known: &mut BTreeSet<String>) {
    for option in command.get_arguments() {
        known.extend(option.get_long().map(|name| format!("--{name}")));
        known.extend(option.get_env().map(|name| name.to_string_lossy().into_owned()));
    }
    for subcommand in command.get_subcommands() {
        add_options(subcommand, known);
    }
}

/// Returns the anchor of a heading, or `None` for any other line.
fn anchor(line: &str) -> Option<String> {
    let heading = line.strip_prefix('#')?.trim_start_matches('#').trim().to_lowercase();
    let kept = heading.chars().filter(|c| c.is_alphanumeric() || matches!(c, ' ' | '-' | '_'));
    Some(kept.map(|c| if c == ' ' { '-' } else { c }).collect())
}

#[test]
fn yaml_and_json_files_are_valid() {
    let mut parsed = 0;
    for (path, text) in files() {
        match Path::new(&path).extension().and_then(|extension| extension.to_str()) {
            // `scripts/manifests.sh` checks what the templates render.
            Some("yaml") if path.contains("/templates/") => continue,
            Some("yml" | "yaml") => {
                for event in Parser::new_from_str(&text) {
                    event.unwrap_or_else(|error| panic!("{path}: {error}"));
                }
            }
            Some("json") => {
                let value = serde_json::from_str::<serde_json::Value>(&text);
                value.unwrap_or_else(|error| panic!("{path}: {error}"));
            }
            _ => continue,
        }
        parsed += 1;
    }
    assert!(parsed >= 5, "only {parsed} files");
}

#[test]
fn every_metric_in_rules_and_dashboard_exists() {
    let exported = series();
    let mut used = 0;
    for (path, text) in files() {
        for name in words(&text, "metastore_") {
            assert!(exported.contains(name), "{path}: a member has no metric {name}");
            used += 1;
        }
    }
    assert!(used > 50, "only {used} names");
}

#[test]
fn every_option_and_variable_exists() {
    let mut known = BTreeSet::new();
    add_options(&Cli::command(), &mut known);
    for (path, text) in files() {
        // The Dockerfile has the options of many other programs.
        let options = words(&text, "--").filter(|_| !path.ends_with("Dockerfile"));
        for name in options.chain(words(&text, "METASTORE_")) {
            assert!(known.contains(name), "{path}: metastore has no {name}");
        }
    }
}

#[test]
fn environment_file_lists_every_option_with_its_default() {
    let text = read("deploy/systemd/metastore.env");
    let listed: BTreeSet<_> = text.lines().filter(|line| line.starts_with("#METASTORE_")).collect();
    let command = Cli::command();
    let defaults = command.get_arguments().filter_map(|option| {
        let variable = option.get_env()?.to_string_lossy();
        let values = option.get_default_values().iter().map(|value| value.to_string_lossy());
        let default = match &*variable {
            "METASTORE_DATA_DIR" => SERVICE_DATA.to_owned(),
            _ => values.collect(),
        };
        Some(format!("#{variable}={default}"))
    });
    let defaults: BTreeSet<String> = defaults.collect();
    assert_eq!(listed, defaults.iter().map(String::as_str).collect());
    let unit = read("deploy/systemd/metastore.service");
    assert!(unit.contains(&format!("Environment=METASTORE_DATA_DIR={SERVICE_DATA}\n")));
}

#[test]
fn every_alert_has_a_test_and_a_page() {
    let rules = read("deploy/prometheus/metastore.rules.yml");
    let tests = read("deploy/prometheus/tests.yml");
    let page = read("docs/operations.md");
    let values =
        |key: &'static str| rules.lines().filter_map(move |line| line.trim().strip_prefix(key));
    let alerts: Vec<&str> = values("- alert: ").collect();
    assert!(alerts.len() > 10, "{alerts:?}");
    for alert in &alerts {
        assert!(tests.contains(&format!("alertname=\"{alert}\"")), "{alert} has no test");
        assert!(page.contains(&format!("`{alert}`")), "{alert} is not in docs/operations.md");
    }
    let links: Vec<&str> = values("runbook: ").collect();
    assert_eq!(links.len(), alerts.len());
    for link in links {
        let (page, heading) = link.split_once('#').expect("a page and a heading");
        let exists = read(page).lines().filter_map(anchor).any(|anchor| anchor == heading);
        assert!(exists, "{link} does not exist");
    }
}

#[test]
fn images_have_the_version_of_the_program() {
    for (path, text) in files() {
        for (at, found) in text.match_indices(" metastore:") {
            let tag = text[at + found.len()..].split_whitespace().next().unwrap_or_default();
            if tag.starts_with(|c: char| c.is_ascii_digit()) {
                assert_eq!(tag, env!("CARGO_PKG_VERSION"), "{path}");
            }
        }
    }
}
