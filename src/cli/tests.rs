//! Tests of a node's options.

use super::*;

fn config(flags: &[&str]) -> Result<Config, Fatal> {
    // Nothing creates this directory, so these nodes have no data.
    let always = ["metastore", "--data-dir", "no-such-directory"];
    let args = Cli::try_parse_from(always.iter().chain(flags)).expect("syntax");
    args.node.into_config()
}

#[test]
fn retention_is_read_as_etcd_reads_it() {
    let hours = |hours: u64| AutoCompaction::Periodic(Duration::from_secs(hours * 3600));
    for (flags, expected) in [
        (vec![], AutoCompaction::Off),
        (vec!["--auto-compaction-retention", "1"], hours(1)),
        (vec!["--auto-compaction-retention", "72h"], hours(72)),
        (
            vec!["--auto-compaction-retention", "5s"],
            AutoCompaction::Periodic(Duration::from_secs(5)),
        ),
        (vec!["--auto-compaction-mode", "revision"], AutoCompaction::Off),
        (
            vec!["--auto-compaction-mode=revision", "--auto-compaction-retention=1000"],
            AutoCompaction::Revision(1000),
        ),
    ] {
        assert_eq!(config(&flags).expect("valid").auto_compaction, expected, "{flags:?}");
    }
    for flags in [
        ["--auto-compaction-mode=revision", "--auto-compaction-retention=1h"],
        ["--auto-compaction-mode=periodic", "--auto-compaction-retention=1ms"],
        ["--auto-compaction-mode=periodic", "--auto-compaction-retention=18446744073709551615"],
        ["--auto-compaction-mode=periodic", "--auto-compaction-retention=soon"],
    ] {
        let fatal = config(&flags).expect_err("invalid");
        assert!(fatal.what.contains("--auto-compaction-retention"), "{fatal}");
    }
}

#[test]
fn the_definition_is_consistent() {
    use clap::CommandFactory;
    Cli::command().debug_assert();
}

#[test]
fn without_flags_a_node_is_a_cluster_of_its_own() {
    let config = config(&[]).expect("the defaults");
    assert_eq!((config.id, config.port, config.host.as_str()), (1, 12380, "127.0.0.1"));
    assert_eq!(config.peer_url(), "http://127.0.0.1:12379");
    assert_eq!(config.advertise_client_url, "http://127.0.0.1:12380");
    assert_eq!(config.heartbeat_interval, Duration::from_millis(100));
    assert_eq!(config.election_ticks(), 10);
    assert_eq!(config.request_timeout, Duration::from_secs(5));
    assert_eq!(config.max_request_bytes, 3 << 19);
    assert_eq!(config.snapshot_count, 10_000);
    assert_eq!(config.corruption_check_interval, Duration::from_hours(12));
    assert_eq!(config.log_level, slog::Level::Info);
    assert!(!config.join);
}

#[test]
fn every_log_level_is_understood() {
    for (name, level) in [
        ("error", slog::Level::Error),
        ("warn", slog::Level::Warning),
        ("info", slog::Level::Info),
        ("debug", slog::Level::Debug),
        ("trace", slog::Level::Trace),
    ] {
        assert_eq!(config(&["--log-level", name]).expect(name).log_level, level);
    }
}

#[test]
fn join_is_a_flag_that_can_also_be_turned_off() {
    let list = "http://a:1,http://b:1";
    assert!(config(&["--join", "--cluster", list]).expect("join").join);
    assert!(!config(&["--join=false", "--cluster", list]).expect("no join").join);
}

#[test]
fn the_advertised_url_follows_the_listener_unless_given() {
    let derived = config(&["--host", "[::1]", "--port", "5"]).expect("an IPv6 host");
    assert_eq!(derived.host, "::1");
    assert_eq!(derived.advertise_client_url, "http://[::1]:5");
    let given = config(&["--advertise-client-url", "http://Store1:80/"]).expect("a URL");
    assert_eq!(given.advertise_client_url, "http://store1:80");
}

#[test]
fn a_node_with_data_does_not_need_the_flags_of_its_first_start() {
    let dir = tempfile::tempdir().expect("a temporary directory");
    let data_dir = dir.path().to_str().expect("UTF-8").to_owned();
    let flags = ["metastore", "--id", "4", "--data-dir", &data_dir];
    let args = Cli::try_parse_from(flags).expect("syntax").node;
    assert!(args.clone().into_config().is_err());
    std::fs::create_dir_all(dir.path().join("4/raft")).expect("a directory");
    assert!(args.clone().into_config().is_err(), "a mount point for the log is no data");
    std::fs::write(dir.path().join("4/watermark"), "").expect("the sign of a member that has run");
    assert_eq!(args.into_config().expect("stored members win").id, 4);
}

#[test]
fn a_rate_is_a_size_with_or_without_its_time() {
    for text in ["50MiB", "50MiB/s", " 50 mib/S "] {
        assert_eq!(parse_rate(text), Ok(50 << 20), "{text}");
    }
    assert_eq!(parse_rate("0"), Ok(0));
    assert!(parse_rate("130").is_err() && parse_rate("50MiB/h").is_err());
}

#[test]
fn the_corruption_check_interval_is_bounded() {
    for (interval, seconds) in [("0", 0), ("1s", 1), ("12h", 43_200), ("744h", 2_678_400)] {
        let config = config(&["--corruption-check-interval", interval]).expect(interval);
        assert_eq!(config.corruption_check_interval, Duration::from_secs(seconds));
    }
    // 12 milliseconds, and one hour more than the maximum of a month.
    for interval in ["12", "999ms", "745h"] {
        let fatal = config(&["--corruption-check-interval", interval]).expect_err(interval);
        assert!(fatal.what.contains("--corruption-check-interval is "), "{fatal}");
    }
}

#[test]
fn the_watch_progress_notify_interval_is_bounded() {
    assert_eq!(config(&[]).unwrap().watch_progress_notify_interval.as_secs(), 600);
    for (interval, seconds) in [("1s", 1), ("5s", 5), ("24h", 86_400)] {
        let config = config(&["--watch-progress-notify-interval", interval]).expect(interval);
        assert_eq!(config.watch_progress_notify_interval, Duration::from_secs(seconds));
    }
    // 5 milliseconds, and one hour more than the maximum.
    for interval in ["0", "5", "25h"] {
        let flags = ["--watch-progress-notify-interval", interval];
        let fatal = config(&flags).expect_err(interval);
        assert!(fatal.what.contains("--watch-progress-notify-interval is "), "{fatal}");
    }
}

#[test]
fn timing_that_cannot_elect_a_leader_is_refused() {
    for (flags, reason) in [
        (["--election-timeout", "199ms"], "shorter than two heartbeat intervals"),
        (["--election-timeout", "1001s"], "longer than 10000 heartbeat intervals"),
        (["--election-timeout", "25h"], "--election-timeout is 90000s"),
        (["--heartbeat-interval", "0"], "--heartbeat-interval is 0"),
        (["--request-timeout", "0s"], "--request-timeout is 0"),
    ] {
        let text = config(&flags).expect_err(reason).to_string();
        assert!(text.contains(reason), "{text}");
    }
    let least = config(&["--election-timeout", "200ms"]).expect("two heartbeats");
    assert_eq!(least.election_ticks(), 2);
}
