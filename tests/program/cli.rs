//! Command line of the built program: help, exit codes, and the one error line that a failed start
//! prints to standard error.

use std::process::{Command, Output};

/// Runs the program in an empty directory. Of the `METASTORE_` environment variables, only the
/// given ones are set.
fn run(arguments: &[&str], environment: &[(&str, &str)]) -> Output {
    let dir = tempfile::tempdir().expect("a temporary directory");
    let mut command = Command::new(env!("CARGO_BIN_EXE_metastore"));
    for (name, _) in std::env::vars_os() {
        if name.to_string_lossy().starts_with("METASTORE_") {
            command.env_remove(name);
        }
    }
    let output = command
        .current_dir(dir.path())
        .args(arguments)
        .envs(environment.iter().copied())
        .output()
        .expect("the program starts");
    let left = std::fs::read_dir(dir.path()).expect("the directory").count();
    assert_eq!(left, 0, "{arguments:?} left files behind");
    output
}

fn stdout(output: &Output) -> String {
    String::from_utf8(output.stdout.clone()).expect("UTF-8")
}

fn stderr(output: &Output) -> String {
    String::from_utf8(output.stderr.clone()).expect("UTF-8")
}

/// Asserts exit code 1 and exactly one error line, `metastore: problem; remedy`.
fn assert_refused(arguments: &[&str], environment: &[(&str, &str)], reason: &str) {
    let output = run(arguments, environment);
    let text = stderr(&output);
    assert_eq!(output.status.code(), Some(1), "{arguments:?}: {text}");
    assert_eq!(text.matches('\n').count(), 1, "{arguments:?}: {text:?}");
    assert!(text.starts_with("metastore: "), "{arguments:?}: {text}");
    assert!(text.contains(reason), "{arguments:?} does not say {reason:?}: {text}");
    assert!(text.contains("; "), "{arguments:?} does not say what to do: {text}");
    assert_eq!(stdout(&output), "");
}

/// Every option with its default in `--help`, and an invalid value.
const OPTIONS: [(&str, &str, &str); 19] = [
    ("id", "1", "0"),
    ("cluster", "http://127.0.0.1:12379", "a:1"),
    ("join", "false", "perhaps"),
    ("host", "127.0.0.1", "a:1"),
    ("port", "12380", "0"),
    ("advertise-client-url", "http://{host}:{port}", "a:1"),
    ("data-dir", "data", "~/x"),
    ("snapshot-count", "10000", "0"),
    ("snapshot-send-rate", "130MiB", "130"),
    ("heartbeat-interval", "100ms", "0"),
    ("election-timeout", "1000ms", "0"),
    ("request-timeout", "5s", "0"),
    ("corruption-check-interval", "12h", "12"),
    ("watch-progress-notify-interval", "10m", "5"),
    ("memory", "0", "255MiB"),
    ("max-request-bytes", "1.5MiB", "0"),
    ("log-format", "text", "xml"),
    ("log-level", "info", "loud"),
    ("slow-request", "1s", "soon"),
];

#[test]
fn help_lists_every_option_under_a_heading_with_its_default() {
    let output = run(&["--help"], &[]);
    assert_eq!(output.status.code(), Some(0));
    let text = stdout(&output);
    for (option, default, _) in OPTIONS {
        // The text of an option ends where the next option begins. Its lines are joined, because
        // their wrapping depends on the terminal.
        let mut lines = text.lines().map(str::trim_start);
        let first = lines
            .find(|line| {
                let rest = line.strip_prefix("--").and_then(|line| line.strip_prefix(option));
                rest.is_some_and(|rest| rest.starts_with([' ', '[']))
            })
            .unwrap_or_else(|| panic!("--help does not list --{option}"));
        let rest = lines.take_while(|line| !line.starts_with('-')).collect::<Vec<_>>().join(" ");
        let entry = format!("{first} {rest}");
        assert!(entry.contains(&format!("[default: {default}]")), "{entry}");
    }
    for heading in ["Identity:", "Listeners:", "Storage:", "Timing:", "Limits:", "Logs:"] {
        assert!(text.lines().any(|line| line == heading), "no heading {heading}");
    }
}

#[test]
fn completions_and_manual_pages_cover_nested_commands() {
    for (shell, mark) in [("bash", "complete -F"), ("Zsh", "#compdef"), ("fish", "complete -c")] {
        let script = stdout(&run(&["completions", shell], &[]));
        for word in [mark, "slow-request", "temp-dir"] {
            assert!(script.contains(word), "{shell} lacks {word}");
        }
    }
    assert_eq!(run(&["completions", "csh"], &[]).status.code(), Some(2));
    assert!(stdout(&run(&["man"], &[])).contains(r"slow\-request"));
    let dir = tempfile::tempdir().expect("a temporary directory");
    run(&["man", "--dir", dir.path().to_str().expect("UTF-8")], &[]);
    let page = std::fs::read_to_string(dir.path().join("metastore-snapshot-save.1"));
    assert!(page.expect("a page").contains(r"\-\-keep"));
}

#[test]
fn the_manual_describes_options_that_the_short_help_hides() {
    let dir = tempfile::tempdir().expect("a temporary directory");
    run(&["man", "--dir", dir.path().to_str().expect("UTF-8")], &[]);
    for (command, page, option) in [
        (&["--help"][..], "metastore.1", "--slow-request"),
        (&["put", "--help"], "metastore-put.1", "--cacert"),
    ] {
        let help = stdout(&run(command, &[]));
        let mut lines = help.lines().map(str::trim).skip_while(|line| !line.starts_with(option));
        let description = lines.nth(1).expect("the text of the option");
        let page = std::fs::read_to_string(dir.path().join(page)).expect("a page");
        let text = page.replace(r"\*(Aq", "'").replace('\\', "");
        assert!(text.contains(description), "{option}: {description}");
    }
}

#[test]
fn snapshot_save_needs_either_a_file_or_a_directory() {
    for options in [&[][..], &["--keep=1"], &["a", "--keep=1"], &["a", "--dir=b"]] {
        let output = run(&[&["snapshot", "save"], options].concat(), &[]);
        assert_eq!(output.status.code(), Some(2), "{options:?}");
    }
}

#[test]
fn version_output_starts_with_the_crate_version() {
    let output = run(&["--version"], &[]);
    assert_eq!(output.status.code(), Some(0));
    let text = stdout(&output);
    let words: Vec<&str> = text.split_whitespace().collect();
    assert_eq!(words[..2], ["metastore", env!("CARGO_PKG_VERSION")]);
    assert_eq!(text.lines().count(), 1);
}

/// The options reach the allocator only by the name of a symbol, which no compiler checks.
#[test]
#[cfg(all(target_os = "linux", target_env = "gnu"))]
fn the_allocator_takes_its_options() {
    let report = stderr(&run(&["--version"], &[("MALLOC_CONF", "confirm_conf:true")]));
    assert!(report.contains("Set conf value: dirty_decay_ms:1000"), "{report}");
}

#[test]
fn command_line_syntax_errors_exit_with_code_2() {
    for arguments in [
        &["--no-such-option"][..],
        &["operand"],
        &["--id"],
        &["--id", "one"],
        &["--id", "-1"],
        &["--id", "1", "--id", "1"],
        &["--port", "65536"],
        &["--port", "http"],
        &["--join=perhaps"],
        &["--join", "perhaps"],
        &["--snapshot-count", "1.5"],
        &["--heartbeat-interval", "100 ns"],
        &["--election-timeout", "1w"],
        &["--request-timeout", "-5s"],
        &["--max-request-bytes", "1XB"],
        &["--data-dir", "--id", "1"],
        &["--data-dir", ""],
        &["--log-format", "xml"],
        &["--log-level", "loud"],
    ] {
        let output = run(arguments, &[]);
        assert_eq!(output.status.code(), Some(2), "{arguments:?}: {}", stderr(&output));
        assert!(stderr(&output).starts_with("error: "), "{arguments:?}: {}", stderr(&output));
        assert_eq!(stdout(&output), "");
    }
}

#[test]
fn invalid_option_values_exit_with_code_1_and_one_line() {
    for (arguments, reason) in [
        (["--id", "0"], "--id is 0"),
        (["--port", "0"], "--port is 0"),
        (["--host", "a:1"], "--host `a:1` cannot be used"),
        (["--host", ""], "--host `` cannot be used"),
        (["--snapshot-count", "0"], "--snapshot-count is 0"),
        (["--heartbeat-interval", "0ms"], "--heartbeat-interval is 0"),
        (["--request-timeout", "0"], "--request-timeout is 0"),
        (["--election-timeout", "150ms"], "shorter than two heartbeat intervals"),
        (["--heartbeat-interval", "501ms"], "shorter than two heartbeat intervals"),
        (["--max-request-bytes", "16777217"], "--max-request-bytes is 16777217 bytes"),
        (["--max-request-bytes", "0"], "--max-request-bytes is 0 bytes"),
        (["--advertise-client-url", "ftp://a:1"], "--advertise-client-url `ftp://a:1`"),
        (["--port", "12379"], "is both the peer URL and the client listener"),
    ] {
        assert_refused(&arguments, &[], reason);
    }
}

#[test]
fn invalid_cluster_lists_exit_with_code_1_and_one_line() {
    for (list, reason) in [
        ("", "entry 1 of --cluster is empty"),
        ("http://a:1,,http://b:1", "entry 2 of --cluster is empty"),
        ("a:1", "`a:1` in --cluster is not a peer URL"),
        ("https://a:1", "has no certificate"),
        ("http://", "it has no host"),
        ("http://a:port", "its port is not a number"),
        ("http://a:1/path", "it has a path, query or fragment"),
        ("http://a:1?x", "it has a path, query or fragment"),
        ("http://me@a:1", "it contains a user name"),
        ("http://a:1,http://A:1", "--cluster lists http://a:1 twice"),
        ("1=http://a:1,1=http://b:1", "--cluster lists member 1 twice"),
        ("1=http://a:1,http://b:1", "--cluster mixes"),
        ("0=http://a:1", "`0` in --cluster is not a member id"),
        ("one=http://a:1", "`one` in --cluster is not a member id"),
        ("http://a:1\nsecond line", r"`http://a:1\nsecond line` in --cluster"),
    ] {
        assert_refused(&["--cluster", list], &[], reason);
    }
}

#[test]
fn id_missing_from_the_cluster_list_is_refused_with_the_valid_ids() {
    let plain = ["--id", "3", "--cluster", "http://a:1,http://b:1"];
    assert_refused(&plain, &[], "--id 3 is not in --cluster, which lists 1, 2;");
    let named = ["--id", "1", "--cluster", "7=http://a:1,9=http://b:1"];
    assert_refused(&named, &[], "--id 1 is not in --cluster, which lists 7, 9;");
    assert_refused(&["--id", "2"], &[], "--id 2 is not in --cluster, which lists 1;");
}

#[test]
fn join_without_another_member_in_the_cluster_list_is_refused() {
    assert_refused(&["--join"], &[], "--cluster lists no other member");
}

#[test]
fn every_option_is_read_from_its_environment_variable() {
    for (option, _, refused) in OPTIONS {
        let variable = format!("METASTORE_{}", option.to_uppercase().replace('-', "_"));
        let output = run(&[], &[(&variable, refused)]);
        assert!(matches!(output.status.code(), Some(1 | 2)), "{variable}: {:?}", output.status);
        let text = stderr(&output);
        assert!(text.contains(&format!("--{option}")), "{variable}: {text}");
    }
}

#[test]
fn flags_override_environment_variables() {
    assert_refused(&["--id", "9"], &[("METASTORE_ID", "8")], "--id 9 is not in --cluster");
    assert_refused(&["--id", "9"], &[("METASTORE_ID", "junk")], "--id 9 is not in --cluster");
    assert_refused(&[], &[("METASTORE_JOIN", "true")], "--cluster lists no other member");
    // `--join=false` overrides the variable, so that the start fails at the next contradiction
    // instead.
    let flags = ["--join=false", "--port", "12379"];
    assert_refused(&flags, &[("METASTORE_JOIN", "true")], "is both the peer URL");
}

/// Error that shows that all other settings were accepted.
const UNDERSTOOD: &str = "--id 9 is not in --cluster, which lists 1";

#[test]
fn empty_environment_variable_counts_as_unset() {
    for (option, ..) in OPTIONS {
        let variable = format!("METASTORE_{}", option.to_uppercase().replace('-', "_"));
        for empty in ["", " ", "\r\n"] {
            assert_refused(&["--id", "9"], &[(&variable, empty)], UNDERSTOOD);
        }
    }
}

#[test]
fn option_values_tolerate_case_white_space_and_unit_variants() {
    for (variable, value) in [
        ("METASTORE_PORT", "8080\r"),
        ("METASTORE_LOG_LEVEL", "info\r"),
        ("METASTORE_LOG_LEVEL", "WARNING"),
        ("METASTORE_LOG_FORMAT", "Json"),
        ("METASTORE_AUTO_COMPACTION_MODE", "Periodic\r\n"),
        ("METASTORE_JOIN", "False"),
        ("METASTORE_HEARTBEAT_INTERVAL", "100 MS"),
        ("METASTORE_ELECTION_TIMEOUT", " 1S"),
        ("METASTORE_REQUEST_TIMEOUT", "1m30s"),
        ("METASTORE_CORRUPTION_CHECK_INTERVAL", "1h30m"),
        ("METASTORE_AUTO_COMPACTION_RETENTION", "1h30m\r"),
        ("METASTORE_MAX_REQUEST_BYTES", "10M"),
        ("METASTORE_MAX_RESPONSE_BYTES", "0.5gib"),
        ("METASTORE_QUOTA_BACKEND_BYTES", "8 GiB"),
    ] {
        assert_refused(&["--id", "9"], &[(variable, value)], UNDERSTOOD);
        let option = variable.trim_start_matches("METASTORE_").to_lowercase().replace('_', "-");
        let typed = format!("--{option}={value}");
        assert_refused(&["--id", "9", &typed], &[], UNDERSTOOD);
        if option != "join" {
            assert_refused(&["--id", "9", &format!("--{option}"), value], &[], UNDERSTOOD);
        }
    }
    let list = [("METASTORE_CLUSTER", "http://a:1,\r\n  http://b:1\r\n")];
    assert_refused(&["--id", "9"], &list, "--id 9 is not in --cluster, which lists 1, 2");
    assert_refused(&["--id", "0x9"], &[], UNDERSTOOD);
    assert_refused(&["--join", "true"], &[], "--cluster lists no other member");
    assert_refused(&["--join", "FALSE", "--id", "9"], &[("METASTORE_JOIN", "on")], UNDERSTOOD);
}

#[test]
fn error_for_an_invalid_value_names_its_environment_variable() {
    let output = run(&[], &[("METASTORE_PORT", "http")]);
    assert_eq!(output.status.code(), Some(2));
    let text = stderr(&output);
    assert!(text.contains("'http' for '--port <PORT>, set by METASTORE_PORT'"), "{text}");
    assert_refused(&[], &[("METASTORE_ID", "0")], "--id is 0 (METASTORE_ID sets --id); ");
    let both = [("METASTORE_ID", "9"), ("METASTORE_CLUSTER", "http://a:1")];
    let reason = "(METASTORE_ID sets --id, METASTORE_CLUSTER sets --cluster); ";
    assert_refused(&[], &both, reason);
    assert_refused(&["--id", "0"], &[("METASTORE_PORT", "1")], "--id is 0; ");
}

#[test]
fn quotes_comments_and_control_characters_in_values_are_reported() {
    for (variable, value, reason) in [
        ("METASTORE_DATA_DIR", "\"/x/store\"", "in METASTORE_DATA_DIR contains its quotes"),
        ("METASTORE_DATA_DIR", "/x/store # data", "in METASTORE_DATA_DIR contains a comment"),
        (
            "METASTORE_DATA_DIR",
            "/x/sto\rre",
            r"`/x/sto\rre` in METASTORE_DATA_DIR contains a line break",
        ),
        ("METASTORE_PORT", "'8080'", "in METASTORE_PORT contains its quotes"),
        (
            "METASTORE_LOG_LEVEL",
            "in\u{1b}fo",
            "in METASTORE_LOG_LEVEL contains the control character",
        ),
        ("METASTORE_DATA_DIR", "~/store", "--data-dir `~/store` begins with ~"),
        ("METASTORE_DATA_DIR", "$HOME/store", "--data-dir `$HOME/store` contains a variable"),
        ("METASTORE_DATA_DIR", "file:///x", "--data-dir `file:///x` is a URL"),
    ] {
        assert_refused(&[], &[(variable, value)], reason);
    }
    for (arguments, reason) in [
        (&["--data-dir", "~/store"][..], "begins with ~"),
        (&["--data-dir=${HOME}/store"], "contains a variable"),
        (&["--data-dir", "\"store\""], "in --data-dir contains its quotes"),
        (&["snapshot", "save", "~/backup.db"], "the file `~/backup.db` begins with ~"),
        (&["snapshot", "status", "$HOME/backup.db"], "contains a variable"),
        (&["snapshot", "status", "-"], "not from standard input"),
        (&["snapshot", "restore", "back\nup.db"], "contains a line break"),
        (&["snapshot", "restore", "x.db", "--data-dir", "~/x"], "--data-dir `~/x` begins with ~"),
        (&["--port", "8080", "\r"], r"the argument `\r` is only white space"),
        (&["–port", "8080"], "type --port"),
    ] {
        assert_refused(arguments, &[], reason);
    }
}

#[test]
fn trailing_carriage_return_is_removed_from_a_path() {
    let dir = tempfile::tempdir().expect("a temporary directory");
    let file = dir.path().join("file");
    std::fs::write(&file, "no directory").expect("write a file");
    let value = format!("{}\r", file.display());
    let reason = format!("metastore: cannot create the data directory {}/1: ", file.display());
    let set = run(&[], &[("METASTORE_DATA_DIR", &value)]);
    for output in [set, run(&["--data-dir", &value], &[])] {
        let text = stderr(&output);
        // The error follows the log of the node that began to start.
        assert!(text.lines().last().is_some_and(|line| line.starts_with(&reason)), "{text}");
        assert!(!text.contains("WARN"), "{text}");
    }
}

#[test]
fn service_variables_of_kubernetes_are_ignored() {
    let set = [
        ("METASTORE_PORT", "tcp://10.0.0.1:12380"),
        ("METASTORE_SERVICE_HOST", "10.0.0.1"),
        ("METASTORE_SERVICE_PORT", "12380"),
        ("METASTORE_PORT_12380_TCP", "tcp://10.0.0.1:12380"),
        ("METASTORE_PORT_12380_TCP_ADDR", "10.0.0.1"),
    ];
    // The output is one line: neither an error about the port nor a warning.
    assert_refused(&["--id", "9"], &set, UNDERSTOOD);
}

#[test]
fn a_variable_supplies_a_required_option() {
    let import = ["snapshot", "import", "none"];
    let output = run(&import, &[("METASTORE_OUTPUT", "json")]);
    assert_eq!(output.status.code(), Some(2));
    assert_eq!(stderr(&output), stderr(&run(&import, &[])));

    let output = run(&import, &[("METASTORE_DATA_DIR", "~/new")]);
    assert!(stderr(&output).contains("--data-dir `~/new` begins with ~"), "{}", stderr(&output));
}

#[test]
fn misspelt_environment_variable_causes_a_warning_with_a_suggestion() {
    for arguments in [&["--id", "9"][..], &["snapshot", "status", "none.db"]] {
        let output = run(arguments, &[("METASTORE_DATADIR", "/x"), ("OTHER_DATADIR", "/x")]);
        assert_eq!(output.status.code(), Some(1));
        let text = stderr(&output);
        let first = "metastore: warning: METASTORE_DATADIR is set, but no option reads it; did you \
                     mean METASTORE_DATA_DIR?\n";
        assert!(text.starts_with(first), "{text}");
        assert_eq!(text.matches('\n').count(), 2, "{text}");
    }
}

#[test]
fn subcommands_ignore_the_environment_variables_of_node_options() {
    let set = [
        ("METASTORE_PORT", "junk"),
        ("METASTORE_LOG_LEVEL", "junk"),
        ("METASTORE_HEARTBEAT_INTERVAL", "junk"),
    ];
    assert_refused(&["snapshot", "status", "none.db"], &set, "cannot read the snapshot none.db");
    let nobody = ["bench", "put", "--endpoints", "http://a"];
    assert_refused(&nobody, &set, "`http://a` is not a member's address: it has no port");
    // Options that a subcommand shares with a node are read from their variables.
    let restore = ["snapshot", "restore", "none.db"];
    assert_refused(&restore, &[("METASTORE_ID", "0")], "--id is 0 (METASTORE_ID sets --id)");
}

#[test]
fn help_and_version_are_commands_too() {
    for (command, option) in [
        (&["version"][..], &["--version"][..]),
        (&["help"], &["-h"]),
        (&["help", "member", "add"], &["member", "add", "--help"]),
        (&["help", "etcd"], &["etcd", "--help"]),
    ] {
        let output = run(command, &[]);
        assert_eq!(output.status.code(), Some(0), "{command:?}");
        assert_eq!(stdout(&output), stdout(&run(option, &[])));
    }
}

#[test]
fn the_short_help_fits_on_two_screens() {
    let text = stdout(&run(&["-h"], &[("COLUMNS", "80")]));
    assert!(text.lines().count() <= 48 && text.contains("metastore --help"), "{text}");
}

#[test]
fn a_list_that_a_space_has_split_is_refused_with_the_remedy() {
    for line in [
        "--cluster http://127.0.0.1:1, http://127.0.0.1:2",
        "--cluster=http://127.0.0.1:1 ,http://127.0.0.1:2",
        "put key --endpoints 127.0.0.1:1, 127.0.0.1:2",
        "snapshot save --endpoint 127.0.0.1:1, 127.0.0.1:2",
        "get --endpoints http://127.0.0.1:1, http://127.0.0.1:2 key",
    ] {
        let output = run(&Vec::from_iter(line.split(' ')), &[]);
        let text = String::from_utf8_lossy(&output.stderr);
        assert_eq!(output.status.code(), Some(2), "{text}");
        assert!(text.contains("space") && text.contains("quotes"), "{text}");
    }
}

#[test]
fn an_id_in_hexadecimal_digits_gets_its_spelling() {
    let cluster = "--cluster=15=http://127.0.0.1:1,16=http://127.0.0.1:2";
    let output = run(&["--id=10", cluster], &[]);
    let text = String::from_utf8_lossy(&output.stderr);
    assert!(text.contains("hexadecimal: write --id 0x10"), "{text}");
}
