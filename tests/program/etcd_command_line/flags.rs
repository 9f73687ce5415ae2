//! The table of flags, variables, exit codes and the configuration file.

use std::{collections::BTreeSet, fs};

use crate::etcd_command_line::{
    Place,
    authority::Authority,
    member::{READY, alone, assert_refused, client, free_url, status},
    process::free_port,
    url,
};

/// Returns the rows with one of these letters: the name, and a value if there is one.
fn rows(letters: &str) -> impl Iterator<Item = (&'static str, &'static str)> {
    include_str!("flags.txt").lines().filter_map(move |line| {
        let (letter, flag) = line.split_once(' ')?;
        letters.contains(letter).then(|| flag.split_once('=').unwrap_or((flag, "")))
    })
}

fn variable(flag: &str) -> String {
    format!("ETCD_{}", flag.to_uppercase().replace('-', "_"))
}

/// Returns the lines of `--help`: the name, the default and the remark.
fn help(place: &Place) -> Vec<[String; 3]> {
    let text = String::from_utf8(place.run(&["--help"]).stdout).expect("text");
    let parts = |line: &str| line.split('\'').map(|it| it.trim().to_owned()).collect::<Vec<_>>();
    text.lines().filter_map(|line| parts(line.strip_prefix("  --")?).try_into().ok()).collect()
}

#[test]
fn help_lists_the_table() {
    let help = help(&Place::new());
    for (letters, remark) in [("HM", ""), ("A", "(no effect)"), ("R", "(not supported)")] {
        let listed = help.iter().filter(|line| line[2] == remark).map(|line| line[0].as_str());
        assert_eq!(listed.collect::<BTreeSet<_>>(), rows(letters).map(|row| row.0).collect());
    }
}

#[test]
fn short_help_fits_on_two_screens_and_has_an_example() {
    let text = String::from_utf8(Place::new().run(&["-h"]).stdout).expect("text");
    assert!(text.lines().count() <= 48 && text.lines().all(|line| line.len() <= 80), "{text}");
    assert!(
        text.contains("\n  metastore etcd --name ") && text.contains("ETCD_DATA_DIR"),
        "{text}"
    );
    let (_, list) = text.split_once("defaults):").expect("the list of flags");
    let listed = list.split_whitespace().map(|flag| flag.trim_start_matches('-'));
    assert_eq!(listed.collect::<BTreeSet<_>>(), rows("HM").map(|row| row.0).collect());
}

#[tokio::test]
async fn all_defaults_start_without_a_warning_about_them() {
    let place = Place::new();
    let defaults = help(&place).into_iter().map(|[name, value, _]| format!("--{name}={value} "));
    let flags = defaults.collect::<String>() + &alone(&free_url());
    let _member = place.serving(&format!("{flags} --enable-v2=false --proxy=off -vv")).await;
    let log = place.logged("log", "--max-snapshots is deprecated in 3.6").await;
    assert_eq!(log.matches("no effect").count(), 2, "only the deprecated flags: {log}");
}

#[tokio::test]
async fn each_flag_without_an_effect_says_so_once() {
    for as_variables in [false, true] {
        let place = Place::new();
        let mut command = place.with_flags(&alone(&free_url()));
        for (name, value) in rows("A") {
            match as_variables {
                true => command.env(variable(name), value),
                false => command.arg(format!("--{name}={value}")),
            };
        }
        let _member = place.start("log", command);
        let log = place.logged("log", READY).await;
        for (name, _) in rows("A") {
            let lines = log.lines().filter(|line| line.contains(&format!("\"--{name} ")));
            assert_eq!(lines.filter(|line| line.contains("no effect")).count(), 1, "{name}");
        }
        assert!(!log.contains("\"discovery-password\""));
    }
}

#[tokio::test]
async fn unsupported_flags_are_refused_but_a_restart_ignores_discovery() {
    let (place, own) = (Place::new(), alone(&free_url()));
    let gone = [
        ("enable-v2", "true"),
        ("proxy", "on"),
        ("debug", "1"),
        ("log-output", "stderr"),
        ("discovery", "other"),
        ("discovery-proxy", "other"),
    ];
    for (name, value) in rows("R").chain(gone) {
        let command = place.with_flags(&format!("{own} --{name}={value}"));
        assert_refused(command, 1, "is not supported; ");
    }
    place.serving(&own).await.terminate().await;
    place.serving(&format!("{own} --discovery-token=old")).await;
}

#[test]
fn mistakes_have_the_exit_codes_and_texts_of_etcd() {
    let (place, own) = (Place::new(), alone(&free_url()));
    for (flags, code, text) in [
        ("--bogus", 2, "flag provided but not defined: -bogus"),
        ("--port=1", 2, "flag provided but not defined: -port; use --listen-client-urls"),
        ("--request-timeout=soon", 2, "invalid value \"soon\" for flag -request-timeout"),
        ("--experimental-name=a", 2, "flag provided but not defined"),
        ("--snapshot-count=-1", 2, "invalid value \"-1\" for flag -snapshot-count: parse error"),
        ("--raft-read-timeout=5x", 2, "parse error"),
        ("--feature-gates=Bogus=true", 2, "unrecognized feature gate: Bogus"),
        ("--feature-gates=AllAlpha", 2, "missing bool value for AllAlpha"),
        ("--listen-peer-urls=http://localhost:0/a", 2, "URL must not contain a path"),
        ("--listen-peer-urls=http://localhost", 2, "\"host:port\""),
        ("--auto-tls true", 1, "\"true\" is not a valid flag"),
        ("--experimental-enable-lease-checkpoint-persist", 1, "requires enabling"),
        ("--listen-peer-urls=http://a.localhost:0", 1, "expected IP in URL for binding"),
        ("--listen-metrics-urls=https://localhost:0", 1, "must be provided for metrics secure url"),
        ("--listen-peer-urls=https://localhost:0", 1, "--peer-cert-file"),
        ("--heartbeat-interval=18446744073709551615", 1, "at least as 5 times"),
        ("--election-timeout=60000", 1, "is too long"),
        ("--initial-cluster=a --discovery-srv=b", 1, "multiple discovery or bootstrap flags"),
        ("--log-format=xml", 1, "unknown log format: xml, supported values json, console"),
        ("--log-outputs=missing/log", 1, "cannot open the log file missing/log"),
        ("--config-file=missing", 1, "cannot use the configuration file missing"),
    ] {
        assert_refused(place.with_flags(&format!("{own} {flags}")), code, text);
    }
    let mut both = place.with_flags(&format!("{own} --name=a"));
    both.env("ETCD_NAME", "a");
    assert_refused(both, 1, "conflicting environment variable is shadowed");
    assert_refused(place.with_flags("grpc-proxy start"), 1, "is not supported");
}

#[tokio::test]
async fn a_configuration_file_replaces_flags_and_variables() {
    let place = Place::new();
    let authority = Authority::new(place.0.path(), "ca");
    let [listed, other] = ["listed", "other"].map(|name| authority.issue(name, |_| {}));
    let (clients, peer) = (url("https", free_port()), free_url());
    let text = format!(
        "\u{feff}# Saved on Windows.
name: 'from-file'
data-dir:
listen-client-urls: &clients {clients}
advertise-client-urls: *clients
listen-peer-urls: {peer}
initial-advertise-peer-urls: {peer}
discovery-fallback: 'proxy'
proxy-failure-wait: 5000
watch-progress-notify-interval: 5000000000
log-outputs: [
  stderr, copy.log
]
client-transport-security:
  cert-file: {}
  key-file: {}
  trusted-ca-file: {}
  client-cert-auth: yes
  allowed-cn: [listed]
",
        listed.cert(),
        listed.key(),
        authority.file()
    );
    fs::write(place.path("etcd.yml"), text.replace('\n', "\r\n")).expect("write the file");
    let mut command = place.with_flags("--name=from-flag");
    command.env("ETCD_CONFIG_FILE", "etcd.yml").env("ETCD_NAME", "from-variable");
    let _member = place.start("log", command);
    place.logged("log", READY).await;
    place.logged("copy.log", "\"watch-progress-notify-interval\":\"5s\"").await;
    assert!(place.path("from-file.etcd").exists());
    for (files, expected) in [(&listed, Some(200)), (&other, None)] {
        let client = client().tls_backend_preconfigured(authority.client(Some(files)));
        assert_eq!(status(client, &format!("{clients}/version")).await, expected);
    }
    for (line, reason) in [
        ("corrupt-check-time: 5s", "corrupt-check-time must be a number of nanoseconds"),
        ("snapshot-count: '5'", "snapshot-count must be a number"),
        ("peer-transport-security: true", "must consist of `key: value` entries"),
        ("request-timeout: 5000", "request-timeout must be a duration such as 5s"),
        ("a: &a [*a]", "an anchor contains itself"),
        ("a: 'open", "line"),
    ] {
        fs::write(place.path("wrong.yml"), format!("{text}{line}")).expect("write the file");
        assert_refused(place.with_flags("--config-file wrong.yml"), 1, reason);
    }
}

/// Go's `VerifyHostname` compares a name that has a `*` literally.
#[tokio::test]
async fn an_allowed_wildcard_admits_only_certificates_with_that_very_name() {
    let place = Place::new();
    let authority = Authority::new(place.0.path(), "ca");
    authority.issue("member", |_| {});
    let clients = url("https", free_port());
    let tls = "--cert-file=member.pem --key-file=member-key.pem --trusted-ca-file=ca.pem \
               --client-cert-allowed-hostname=*.apps.test,web.sites.test.";
    let _member = place.serving(&format!("{} {tls}", alone(&clients))).await;
    for (name, expected) in [
        ("*.apps.test", Some(200)),
        ("one.apps.test", None),
        ("*.sites.test", Some(200)),
        ("WEB.sites.test", Some(200)),
        ("*.test", None),
    ] {
        let name_it = |params: &mut rcgen::CertificateParams| {
            params.subject_alt_names = vec![rcgen::SanType::DnsName(name.try_into().expect(name))];
        };
        let files = authority.issue("client", name_it);
        let client = client().tls_backend_preconfigured(authority.client(Some(&files)));
        assert_eq!(status(client, &format!("{clients}/version")).await, expected, "{name}");
    }
}
