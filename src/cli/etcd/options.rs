//! Translates etcd's flags into metastore's configuration.
//!
//! What starts etcd must start metastore. So a value outside of metastore's range becomes the
//! nearest one inside, with a warning, unless that would admit somebody whom the value keeps out.

use std::{fmt::Debug, ops::RangeInclusive, path::PathBuf, time::Duration};

use super::{
    flags::CLIENT_ALLOWED_CN, given::Given, listeners, logs, own, tls, values::parse_duration,
};
use crate::{
    cli::{
        Args, AuthArgs, MAX_RETENTION, MIN_RETENTION,
        users::{COSTS, MAX_TOKEN_TTL},
    },
    config::{
        Config, MAX_CHECK_INTERVAL, MAX_DURATION, MAX_ELECTION_TICKS, MAX_REQUEST_BYTES_CEILING,
        MIN_CHECK_INTERVAL, MIN_PROGRESS_INTERVAL, Web, parse_names, without_missing_dirs,
    },
    error::Fatal,
};

/// Quota that etcd has without the flag.
const DEFAULT_QUOTA: u64 = 2 << 30;

/// Longest election timeout of etcd, in milliseconds.
const MAX_ELECTION_MS: u64 = 50_000;

/// Flags whose values are the same words in metastore's options.
const WORDS: [&str; 3] = ["tls-min-version", "tls-max-version", "auto-compaction-mode"];

/// Options of a JSON Web Token in `--auth-token`.
const JWT_OPTIONS: [&str; 4] = ["sign-method", "priv-key", "pub-key", "ttl"];

/// Returns the data directory, which has no member's id below it in etcd's flags.
pub(super) fn data_dir(given: &Given) -> PathBuf {
    match given.value("data-dir") {
        "" => format!("{}.etcd", given.value("name")).into(),
        dir => without_missing_dirs(dir.as_ref()),
    }
}

/// Returns metastore's options with the values that need no translation.
pub(super) fn parse_unchanged(given: &Given) -> Result<Args, Fatal> {
    let names = own::OPTIONS.iter().map(|flag| flag.name).chain(WORDS);
    own::parse(names.filter_map(|name| Some((name, given.get(name).filter(|it| !it.is_empty())?))))
}

/// Returns the configuration for these flags. `args` are from [`parse_unchanged`]. Adds warnings to
/// the flags.
pub(super) fn config(given: &mut Given, mut args: Args) -> Result<Config, Fatal> {
    let listeners = listeners::read(given, &args.tls)?;
    let has_client_tls = tls::has_client_tls(&listeners);
    check_advertised(given)?;
    tls::translate(given, &listeners, &mut args.tls);
    translate_timing(given, &mut args)?;
    translate_limits(given, &mut args);
    translate_retention(given, &mut args);
    translate_users(given, &mut args.users);
    args.web.cors = origins(given);
    args.membership.force_new_cluster = given.is_on("force-new-cluster");
    if args.addresses.metrics_port.is_none() {
        given.ignore(&["metrics-host"], "without --metrics-port");
        args.addresses.metrics_host = None;
    }
    args.addresses.listeners = listeners;
    let mut config = args.into_config_for_any_member()?;
    // etcd takes any path, also one that only a shell understands. That causes a warning later.
    config.data_dir = data_dir(given);
    if has_client_tls {
        config.tls.client.allowed_common_names = parse_names(given.value(CLIENT_ALLOWED_CN.name));
        config.tls.check()?;
    }
    listeners::add_metrics_port(given, &mut config.addresses);
    config.addresses.rules = listeners::rules(given);
    config.log_format = logs::format(given)?;
    config.log_level = logs::level(given)?;
    config.web.is_etcd = true;
    Ok(config)
}

/// Returns the value in `range` that is nearest to that of a flag. Warns if it is another one.
pub(super) fn nearest<T: Ord + Copy + Debug>(
    given: &mut Given,
    flag: &str,
    value: T,
    range: RangeInclusive<T>,
) -> T {
    let nearest = value.clamp(*range.start(), *range.end());
    if nearest < value {
        given.warnings.push(format!("--{flag} is lowered to its maximum, {nearest:?}"));
    } else if nearest > value {
        given.warnings.push(format!("--{flag} is raised to its minimum, {nearest:?}"));
    }
    nearest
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

fn translate_timing(given: &mut Given, args: &mut Args) -> Result<(), Fatal> {
    let heartbeat = given.number("heartbeat-interval");
    let election = given.number("election-timeout");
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
    // 0 stays, because etcd refuses it too.
    let least = if heartbeat == 0 { 0 } else { election.div_ceil(MAX_ELECTION_TICKS.into()) };
    let heartbeat = nearest(given, "heartbeat-interval", heartbeat, least..=u64::MAX);
    args.heartbeat_interval = Duration::from_millis(heartbeat);
    args.election_timeout = Duration::from_millis(election);

    // For both intervals, 0 leaves metastore's default.
    if given.get("corruption-check-interval").is_some_and(|own| !own.is_empty()) {
        given.ignore(&["corrupt-check-time"], "beside --corruption-check-interval");
    }
    let check = &mut args.corruption_check_interval;
    let progress = &mut args.watch_progress_notify_interval;
    for (flag, option, range) in [
        ("corrupt-check-time", check, MIN_CHECK_INTERVAL..=MAX_CHECK_INTERVAL),
        ("watch-progress-notify-interval", progress, MIN_PROGRESS_INTERVAL..=MAX_DURATION),
    ] {
        let interval = given.duration(flag);
        if !interval.is_zero() {
            *option = nearest(given, flag, interval, range);
        }
    }
    Ok(())
}

fn translate_limits(given: &mut Given, args: &mut Args) {
    args.quota_backend_bytes = match given.value("quota-backend-bytes") {
        "0" => DEFAULT_QUOTA,
        // A negative one means no limit, as 0 does here.
        _ => given.number("quota-backend-bytes"),
    };
    let bytes = given.number("max-request-bytes");
    args.max_request_bytes =
        nearest(given, "max-request-bytes", bytes, 1..=MAX_REQUEST_BYTES_CEILING);
    let operations = given.number("max-txn-ops").try_into().unwrap_or(usize::MAX);
    args.web.max_txn_ops = nearest(given, "max-txn-ops", operations, 1..=usize::MAX);
    // etcd takes 0 for the default.
    if given.number("snapshot-count") != 0 {
        args.snapshot_count = given.number("snapshot-count");
    }
    let flag = "snapshot-catchup-entries";
    args.snapshot_catchup_entries =
        given.get(flag).map(|_| given.number(flag)).filter(|it| *it != 0);
}

/// Sets the retention. A text that etcd refuses is left to metastore's own parser.
fn translate_retention(given: &mut Given, args: &mut Args) {
    let flag = "auto-compaction-retention";
    let text = Some(given.value(flag)).filter(|text| !text.is_empty()).unwrap_or("0").to_owned();
    let count = text.parse::<i64>().ok().and_then(|count| u64::try_from(count).ok());
    let is_periodic = args.auto_compaction_mode != "revision";
    let hours = count.map(|hours| Duration::from_secs(hours.saturating_mul(3600)));
    args.auto_compaction_retention = match (count, hours.or_else(|| parse_duration(&text))) {
        (_, None) => text,
        (_, Some(Duration::ZERO)) => "0".to_owned(),
        (_, Some(period)) if is_periodic => {
            let period = nearest(given, flag, period, MIN_RETENTION..=MAX_RETENTION);
            format!("{}ms", period.as_millis())
        }
        (Some(revisions), _) => revisions.to_string(),
        (None, Some(period)) => {
            let revisions = period.as_nanos();
            given.warnings.push(format!(
                "--{flag} {text} keeps {revisions} revisions, one for each nanosecond as in etcd; \
                 write a number, or --auto-compaction-mode=periodic"
            ));
            revisions.to_string()
        }
    };
}

fn translate_users(given: &mut Given, users: &mut AuthArgs) {
    users.auth_token = token_kind(given);
    // etcd takes 0 for the default.
    let ttl = Duration::from_secs(given.number("auth-token-ttl"));
    if !ttl.is_zero() {
        users.auth_token_ttl =
            nearest(given, "auth-token-ttl", ttl, Duration::ZERO..=MAX_TOKEN_TTL);
    }
    let cost = given.number("bcrypt-cost");
    match u32::try_from(cost) {
        Ok(cost) if COSTS.contains(&cost) => users.bcrypt_cost = cost,
        _ => given.warnings.push(format!("--bcrypt-cost {cost} is not from 4 to 31; using 10")),
    }
}

/// Returns `--auth-token` without the options that etcd ignores.
fn token_kind(given: &mut Given) -> String {
    let text = given.value("auth-token").to_owned();
    let mut parts = text.split(',').map(str::trim);
    let mut kept = parts.next().unwrap_or_default().to_owned();
    let is_jwt = kept.eq_ignore_ascii_case("jwt");
    for part in parts {
        let option = part.split_once('=').map(|(name, value)| (name.trim(), value.trim()));
        match option {
            Some((name, _)) if !is_jwt || !JWT_OPTIONS.contains(&name) => {
                given.warnings.push(format!("{name:?} in --auth-token has no effect"));
            }
            Some((_, "")) => {}
            Some(("ttl", value)) if parse_duration(value).is_some() => {
                let ttl = parse_duration(value).unwrap_or_default();
                let range = Duration::from_secs(1)..=Duration::MAX;
                let ttl = nearest(given, "auth-token's ttl", ttl, range);
                kept += &format!(",ttl={}s", ttl.as_secs());
            }
            _ => kept += &format!(",{part}"),
        }
    }
    kept
}

/// Returns the entries of `--cors` that a browser can send. The others allow nothing in etcd either.
fn origins(given: &mut Given) -> String {
    // In etcd, an empty list allows all origins too.
    let list = given.get("cors").filter(|list| !list.is_empty()).unwrap_or(Web::ANY_ORIGIN);
    let mut entries = parse_names(list);
    entries.retain(|entry| {
        let origins = Web::parse_origins(entry);
        origins.map_err(|fatal| given.warnings.push(format!("{}; ignored", fatal.what))).is_ok()
    });
    entries.join(",")
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::{AutoCompaction, Security, TokenKind};

    /// Returns the configuration and all warnings.
    fn translated(line: &str) -> (Config, String) {
        let line: Vec<_> = line.split(' ').map(str::to_owned).collect();
        let mut given = Given::read(&line, []).expect("flags");
        let args = parse_unchanged(&given).expect("options");
        (config(&mut given, args).expect("a configuration"), given.warnings.join("\n"))
    }

    #[test]
    fn a_value_out_of_range_becomes_the_nearest_one_with_a_warning() {
        let (config, warnings) = translated(
            "--auth-token-ttl=999999999 --heartbeat-interval=1 --election-timeout=50000 \
             --max-txn-ops=0 --auto-compaction-retention=1ms --corrupt-check-time=1ns \
             --self-signed-cert-validity=500 --auth-token=simple,ttl=5m --snapshot-count=0x10 \
             --snapshot-catchup-entries=70000",
        );
        assert_eq!(config.users.token_ttl, MAX_TOKEN_TTL);
        assert_eq!(config.users.tokens, TokenKind::Simple);
        assert_eq!(config.heartbeat_interval, Duration::from_millis(5));
        assert_eq!(config.auto_compaction, AutoCompaction::Periodic(MIN_RETENTION));
        assert_eq!(config.corruption_check_interval, MIN_CHECK_INTERVAL);
        assert_eq!((config.web.max_txn_ops, config.tls.validity_years), (1, 100));
        assert_eq!(config.snapshot_count, 16);
        assert_eq!(config.snapshot_catchup_entries, Some(70_000));
        assert_eq!(warnings.lines().count(), 7, "{warnings}");
    }

    #[test]
    fn a_list_without_a_usable_origin_allows_none() {
        let (config, warnings) = translated("--cors=http://*.example.com:80");
        assert!(config.web.origins.is_empty() && warnings.contains("is not an origin"));
    }

    #[test]
    fn restrictions_of_peers_stay_wherever_there_is_a_certificate() {
        let names = "--peer-cert-allowed-cn=a";
        let (config, _) = translated(&format!("{names} --peer-cert-file=c --peer-key-file=k"));
        assert_eq!(config.tls.peer.allowed_common_names, ["a"]);
        assert!(translated(names).1.contains("--peer-cert-allowed-cn has no effect without"));
    }

    #[test]
    fn own_options_reach_the_configuration() {
        let (config, _) = translated(
            "--request-timeout 7s --corruption-check-interval=0 --corrupt-check-time=1h \
             --metrics-port=5 --auto-tls --allow-plain-http \
             --listen-client-urls=https://127.0.0.1:1 --advertise-client-urls=https://127.0.0.1:1",
        );
        assert_eq!(config.request_timeout, Duration::from_secs(7));
        assert_eq!(config.corruption_check_interval, Duration::ZERO);
        let listeners = config.addresses.listeners.iter();
        let listeners: Vec<_> = listeners.map(|it| (it.address.to_string(), it.security)).collect();
        assert_eq!(listeners[0], ("127.0.0.1:1".to_owned(), Security::Both));
        assert_eq!(listeners[2], ("127.0.0.1:5".to_owned(), Security::Plain));
    }
}
