//! Translates etcd's flags into metastore's configuration.

use std::{ffi::OsString, net::TcpListener, path::PathBuf, time::Duration};

use super::{given::Given, members::Membership};
use crate::{
    cli::{Refusal, Settings},
    config::{
        Config, Listener, LogFormat, Purpose, is_https, normalize_url, parse_duration, split_url,
    },
    error::Fatal,
};

/// Quota that etcd has without the flag.
const DEFAULT_QUOTA: u64 = 2 << 30;

/// Longest election timeout of etcd, in milliseconds.
const MAX_ELECTION_MS: u64 = 50_000;

/// Flags with the same name and meaning here, for both ports.
const SAME: [&str; 16] = [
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
    "cors",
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
pub(super) fn config(given: &mut Given, membership: &Membership) -> Result<Config, Fatal> {
    let mut line = Line(vec!["metastore".into()]);
    line.add("data-dir", data_dir(given));
    match membership {
        Membership::Stored(id) => line.add("id", id.to_string()),
        Membership::Founder(id, list) => {
            line.add("id", id.to_string());
            line.add("cluster", list);
        }
        Membership::Joiner(joiner) => line.add("cluster", &joiner.own_url),
    }
    let listeners = listen(given, &mut line)?;
    add_timing(given, &mut line)?;
    add_limits(given, &mut line)?;
    line.add_same(given, &SAME);
    line.add_same(given, &SAME_SWITCHES);
    add_users(given, &mut line);
    let format = add_logs(given, &mut line)?;
    // Variables of metastore do not count here.
    let settings = Settings::read(line.0, []).map_err(|refusal| match refusal {
        Refusal::Value(fatal) => fatal,
        Refusal::Syntax(error) => {
            let text = error.to_string();
            let first = text.lines().next().unwrap_or_default().trim_start_matches("error: ");
            Fatal::new(first, "correct the flag of that name")
        }
    })?;
    let mut config = settings.cli.node.into_config()?;
    config.addresses.more = listeners;
    config.log_format = format;
    config.web.pages_first = true;
    Ok(config)
}

/// Adds the listeners. Returns those beside the first one for clients and the one for peers.
fn listen(given: &mut Given, line: &mut Line) -> Result<Vec<Listener>, Fatal> {
    let mut clients = urls(given, "listen-client-urls", Purpose::Clients)?;
    clients.extend(urls(given, "listen-client-http-urls", Purpose::Clients)?);
    let advertised = given.get("advertise-client-urls").map(str::to_owned);
    if given.get("listen-client-urls").is_some() && advertised.is_none() {
        return Err(Fatal::new(
            "--advertise-client-urls is required when --listen-client-urls is set explicitly",
            "name the URL at which clients reach this member",
        ));
    }
    let first = clients.iter().position(|listener| listener.is_secure).unwrap_or(0);
    let main = clients.remove(first);
    if main.is_secure {
        if given.value("cert-file").is_empty() && !given.is_on("auto-tls") {
            let what = "client TLS key/cert (--cert-file, --key-file) must be provided for an \
                        https URL in --listen-client-urls";
            return Err(Fatal::new(what, "give both, or --auto-tls"));
        }
        line.add_same(given, &CLIENT_TLS);
        line.add_same(given, &CLIENT_TLS_SWITCHES);
    } else if given.get("cert-file").is_some() {
        let what = "every client URL is http, so --cert-file and --key-file are ignored";
        given.warnings.push(what.to_owned());
    }
    line.add("host", &main.host);
    line.add("port", main.port.to_string());
    let advertised = advertised.unwrap_or_else(|| given.value("advertise-client-urls").to_owned());
    let mut advertised = advertised.split(',').map(str::trim).filter(|url| !url.is_empty());
    if let Some(url) = advertised.next() {
        line.add("advertise-client-url", url);
    }
    if advertised.next().is_some() {
        let what = "the other members are told only the first of --advertise-client-urls";
        given.warnings.push(what.to_owned());
    }
    let peers = urls(given, "listen-peer-urls", Purpose::Clients)?;
    let [peer] = &peers[..] else {
        let what = "--listen-peer-urls has several URLs";
        return Err(Fatal::new(what, "name one, such as http://0.0.0.0:2380"));
    };
    let host = if peer.host.contains(':') { format!("[{}]", peer.host) } else { peer.host.clone() };
    line.add("peer-host", format!("{host}:{}", peer.port));
    clients.extend(urls(given, "listen-metrics-urls", Purpose::Monitoring)?);
    Ok(clients)
}

/// Parses a list of URLs to listen on.
fn urls(given: &Given, flag: &str, purpose: Purpose) -> Result<Vec<Listener>, Fatal> {
    let list = given.value(flag).split(',').map(str::trim).filter(|url| !url.is_empty());
    list.map(|text| {
        let wrong = |reason: &str| {
            let what = format!("`{}` in --{flag} cannot be used: {reason}", text.escape_debug());
            Fatal::new(what, "write http://address:port or https://address:port")
        };
        if text.starts_with("unix") {
            return Err(wrong("metastore does not listen on unix sockets"));
        }
        // Port 0 stands for any free port, which tests ask for.
        let (text, is_any) = match text.strip_suffix(":0") {
            Some(host) => (format!("{host}:1"), true),
            None => (text.to_owned(), false),
        };
        let url = normalize_url(&text).map_err(|reason| wrong(&reason))?;
        let (host, port) = split_url(&url);
        let port = match port {
            Some(_) if is_any => free_port(host).map_err(|cause| wrong(&cause.to_string()))?,
            Some(port) => port,
            None => return Err(wrong("it has no port")),
        };
        Ok(Listener { purpose, is_secure: is_https(&url), host: host.to_owned(), port })
    })
    .collect()
}

fn free_port(host: &str) -> std::io::Result<u16> {
    Ok(TcpListener::bind((host, 0))?.local_addr()?.port())
}

fn add_timing(given: &Given, line: &mut Line) -> Result<(), Fatal> {
    let number = |flag| given.value(flag).parse::<u64>().unwrap_or(0);
    let (heartbeat, election) = (number("heartbeat-interval"), number("election-timeout"));
    if heartbeat == 0 || 5 * heartbeat > election {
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
    for (flag, option) in [
        ("corrupt-check-time", "corruption-check-interval"),
        ("watch-progress-notify-interval", "watch-progress-notify-interval"),
    ] {
        let interval = parse_duration(given.value(flag)).map_err(|reason| {
            Fatal::new(format!("--{flag} cannot be used: {reason}"), "write 5s or 1m30s")
        })?;
        if !interval.is_zero() {
            // Shorter ones would not be kept.
            let interval = interval.max(Duration::from_secs(1));
            line.add(option, format!("{}ms", interval.as_millis()));
        }
    }
    Ok(())
}

fn add_limits(given: &Given, line: &mut Line) -> Result<(), Fatal> {
    let quota = match given.value("quota-backend-bytes").parse::<i64>().unwrap_or(0) {
        0 => DEFAULT_QUOTA,
        // No limit.
        quota => u64::try_from(quota).unwrap_or(0),
    };
    line.add("quota-backend-bytes", quota.to_string());
    line.add("max-request-bytes", given.value("max-request-bytes"));
    line.add("snapshot-count", given.value("snapshot-count"));
    Ok(())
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

fn add_logs(given: &mut Given, line: &mut Line) -> Result<LogFormat, Fatal> {
    let level = match given.value("log-level") {
        level @ ("debug" | "info" | "warn" | "error") => level,
        "dpanic" | "panic" | "fatal" => "error",
        other => {
            let what = format!("unrecognized level: {:?}", other);
            return Err(Fatal::new(what, "write debug, info, warn or error in --log-level"));
        }
    };
    line.add("log-level", level);
    let outputs = given.value("log-outputs").to_owned();
    if outputs.split(',').any(|output| !matches!(output.trim(), "default" | "stderr")) {
        given.warnings.push(format!("logs go to standard error, not to --log-outputs {outputs}"));
    }
    match given.value("log-format") {
        "json" => Ok(LogFormat::EtcdJson),
        "console" => Ok(LogFormat::Text),
        other => {
            let what = format!("unknown log format: {}", other.escape_debug());
            Err(Fatal::new(what, "write json or console"))
        }
    }
}
