//! Translates etcd's flags into metastore's configuration.

use std::{ffi::OsString, path::PathBuf};

use super::{flags::CLIENT_ALLOWED_CN, given::Given, listeners, logs};
use crate::{
    cli::{Refusal, Settings},
    config::{
        Config, MAX_CHECK_INTERVAL, MAX_DURATION, MAX_REQUEST_BYTES_CEILING, MIN_CHECK_INTERVAL,
        MIN_PROGRESS_INTERVAL, parse_names,
    },
    error::Fatal,
};

/// Quota that etcd has without the flag.
const DEFAULT_QUOTA: u64 = 2 << 30;

/// Longest election timeout of etcd, in milliseconds.
const MAX_ELECTION_MS: u64 = 50_000;

/// Flags with the same name and meaning here, for both ports.
const SAME: [&str; 15] = [
    "peer-cert-file",
    "peer-key-file",
    "peer-client-cert-file",
    "peer-client-key-file",
    "peer-trusted-ca-file",
    "peer-crl-file",
    "peer-cert-allowed-cn",
    "peer-cert-allowed-hostname",
    "self-signed-cert-validity",
    "cipher-suites",
    "tls-min-version",
    "tls-max-version",
    "max-txn-ops",
    "auto-compaction-mode",
    "auto-compaction-retention",
];
const SAME_SWITCHES: [&str; 3] =
    ["peer-client-cert-auth", "peer-skip-client-san-verification", "peer-auto-tls"];

/// The same for the client port. They count only if a client URL is https.
const CLIENT_TLS: [&str; 5] =
    ["cert-file", "key-file", "trusted-ca-file", "client-crl-file", "client-cert-allowed-hostname"];
const CLIENT_TLS_SWITCHES: [&str; 2] = ["client-cert-auth", "auto-tls"];

/// Command line of metastore that is being built.
struct Line(Vec<OsString>);

impl Line {
    fn add(&mut self, option: &str, value: impl Into<OsString>) {
        let mut word = OsString::from(format!("--{option}="));
        word.push(value.into());
        self.0.push(word);
    }

    /// Adds options that have the same name as their flag, if the flag was given.
    fn add_same(&mut self, given: &Given, flags: &[&str]) {
        for flag in flags {
            if let Some(value) = given.get(flag).filter(|value| !value.is_empty()) {
                self.add(flag, value);
            }
        }
    }
}

/// Returns the data directory, which has no member's id below it in etcd's flags.
pub(super) fn data_dir(given: &Given) -> PathBuf {
    match given.value("data-dir") {
        "" => format!("{}.etcd", given.value("name")).into(),
        dir => dir.into(),
    }
}

/// Returns the configuration for these flags. Adds warnings to them.
pub(super) fn config(given: &mut Given) -> Result<Config, Fatal> {
    let mut line = Line(vec!["metastore".into()]);
    line.add("data-dir", data_dir(given));
    let listeners = listeners::read(given)?;
    let has_client_tls = listeners::has_client_tls(&listeners);
    if has_client_tls {
        line.add_same(given, &CLIENT_TLS);
        line.add_same(given, &CLIENT_TLS_SWITCHES);
    }
    check_advertised(given)?;
    // In etcd, an empty list allows all origins too.
    line.add("cors", given.get("cors").filter(|list| !list.is_empty()).unwrap_or("*"));
    add_timing(given, &mut line)?;
    add_limits(given, &mut line);
    line.add_same(given, &SAME);
    line.add_same(given, &SAME_SWITCHES);
    add_users(given, &mut line);
    // Variables of metastore do not count here.
    let mut settings = Settings::read(line.0, []).map_err(|refusal| match refusal {
        Refusal::Value(fatal) => fatal,
        Refusal::Syntax(error) => {
            let text = error.to_string();
            let first = text.lines().next().unwrap_or_default().trim_start_matches("error: ");
            Fatal::new(first, "correct the flag of that name")
        }
    })?;
    settings.cli.node.addresses.listeners = listeners;
    let mut config = settings.cli.node.into_config_for_any_member()?;
    if has_client_tls {
        config.tls.client.allowed_common_names = parse_names(given.value(CLIENT_ALLOWED_CN.name));
        config.tls.check()?;
    }
    config.addresses.rules = listeners::rules(given);
    (config.log_format, config.log_level) = (logs::format(given)?, logs::level(given)?);
    if let Some(url) = parse_names(given.value("advertise-client-urls")).into_iter().next() {
        config.advertise_client_url = crate::config::normalize_url(&url).unwrap_or(url);
    }
    config.web.is_etcd = true;
    Ok(config)
}

/// Refuses listeners for clients without an advertised URL. etcd allows that in a file.
fn check_advertised(given: &Given) -> Result<(), Fatal> {
    let is_missing =
        given.get("listen-client-urls").is_some() && given.get("advertise-client-urls").is_none();
    if is_missing && given.value("config-file").is_empty() {
        return Err(Fatal::new(
            "--advertise-client-urls is required when --listen-client-urls is set explicitly",
            "name the URL at which clients reach this member",
        ));
    }
    Ok(())
}

fn add_timing(given: &Given, line: &mut Line) -> Result<(), Fatal> {
    let number = |flag| given.value(flag).parse::<u64>().unwrap_or(0);
    let (heartbeat, election) = (number("heartbeat-interval"), number("election-timeout"));
    if heartbeat.saturating_mul(5) > election {
        let what = format!(
            "--election-timeout[{election}ms] should be at least as 5 times as \
             --heartbeat-interval[{heartbeat}ms]"
        );
        return Err(Fatal::new(what, "raise --election-timeout"));
    }
    if election > MAX_ELECTION_MS {
        let what = format!(
            "--election-timeout[{election}ms] is too long, and should be set less than \
             {MAX_ELECTION_MS}ms"
        );
        return Err(Fatal::new(what, "lower --election-timeout"));
    }
    line.add("heartbeat-interval", format!("{heartbeat}ms"));
    line.add("election-timeout", format!("{election}ms"));
    let progress = "watch-progress-notify-interval";
    for (flag, option, least, most) in [
        ("corrupt-check-time", "corruption-check-interval", MIN_CHECK_INTERVAL, MAX_CHECK_INTERVAL),
        (progress, progress, MIN_PROGRESS_INTERVAL, MAX_DURATION),
    ] {
        let interval = given.duration(flag);
        if !interval.is_zero() {
            line.add(option, format!("{}ms", interval.clamp(least, most).as_millis()));
        }
    }
    Ok(())
}

fn add_limits(given: &mut Given, line: &mut Line) {
    let quota = match given.value("quota-backend-bytes").parse::<i64>().unwrap_or(0) {
        0 => DEFAULT_QUOTA,
        // No limit.
        quota => u64::try_from(quota).unwrap_or(0),
    };
    line.add("quota-backend-bytes", quota.to_string());
    let request = given.value("max-request-bytes").parse::<u64>().unwrap_or(0);
    if request > MAX_REQUEST_BYTES_CEILING {
        given.warnings.push(format!(
            "--max-request-bytes is lowered to its maximum, {MAX_REQUEST_BYTES_CEILING}"
        ));
    }
    line.add("max-request-bytes", request.min(MAX_REQUEST_BYTES_CEILING).to_string());
    // etcd takes 0 for the default.
    if given.value("snapshot-count") != "0" {
        line.add_same(given, &["snapshot-count"]);
    }
}

fn add_users(given: &mut Given, line: &mut Line) {
    match given.get("auth-token") {
        Some("") => line.add("auth-token", "none"),
        Some(kind) => line.add("auth-token", kind),
        None => {}
    }
    match given.value("auth-token-ttl") {
        "0" => {}
        seconds => line.add("auth-token-ttl", format!("{seconds}s")),
    }
    let cost = given.value("bcrypt-cost").to_owned();
    if cost.parse::<u32>().is_ok_and(|cost| (4..=31).contains(&cost)) {
        line.add("bcrypt-cost", cost);
    } else {
        given.warnings.push(format!("--bcrypt-cost {cost} is not from 4 to 31; using 10"));
    }
}
