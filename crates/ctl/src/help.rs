//! Examples and variables in the help of each command.

use clap::{Arg, Command};

/// Command lines without the program's name. Each appears in the help of the command that it runs.
const EXAMPLES: &[&str] = &[
    "get app/color",
    "get app/ --prefix",
    "get app/color --at 10m",
    "get /registry/pods/default/web --pretty",
    "put app/color blue",
    "put app/config @config.json --if-absent",
    "del app/color",
    "del app/ --prefix",
    "ls app/ -l",
    "watch app/ --prefix",
    "edit app/config.json",
    "txn change.json",
    "log app/ -n 3",
    "log --since 1h --by ada -p",
    "diff app/ --from 1h",
    "revert app/ --to 41 --dry-run",
    "revert app/ --to \"2026-01-31 14:05\"",
    "du app/ --depth 2",
    "export app/ > app.jsonl",
    "import app.jsonl --dry-run",
    "import settings.yaml --prefix app/ --prune",
    "lock jobs/backup --ttl 15s --wait 1m -- ./backup.sh",
    "lease grant 60s",
    "lease list",
    "lease get 7",
    "lease renew 7",
    "lease keep-alive 7",
    "lease revoke 7",
    "status --endpoints http://127.0.0.1:2379",
    "status --watch",
    "health --timeout 2s",
    "endpoint health --cluster",
    "endpoint status",
    "member list",
    "member add http://127.0.0.1:42379",
    "member remove 4",
    "member promote 4",
    "member update 4 http://127.0.0.1:52379",
    "member replace 3",
    "leader",
    "leader 2",
    "compact --keep 10000",
    "alarm list",
    "alarm disarm",
    "freeze",
    "unfreeze",
    "follow status",
    "promote",
    "promote --abort",
    "promote --force",
    "user add alice",
    "user del alice",
    "user list",
    "user get alice",
    "user passwd alice",
    "user grant alice app",
    "user revoke alice app",
    "role add app",
    "role del app",
    "role list",
    "role get app",
    "role grant app readwrite app/ --prefix",
    "role revoke app app/ --prefix",
    "auth enable",
    "auth disable --user root",
    "auth status",
    "backup list --backup-url s3://backups/metastore",
    "backup restore --to \"2026-01-31 14:05\" --data-dir restored",
    "backup verify --identity backup.key",
    "backup export app/ --to 7d > app.jsonl",
    "bench put --duration 30s --endpoints http://127.0.0.1:12380",
    "cert ca --dir certs",
    "cert member store1,10.0.0.1 store2,10.0.0.2 store3,10.0.0.3",
    "cert client root --valid 90d",
    "completions bash > /etc/bash_completion.d/metastore",
    "man --dir man1",
    "playground --members 5",
    "snapshot save backup.db --endpoints http://127.0.0.1:12380",
    "snapshot save --dir backups --keep 14",
    "snapshot status backup.db -o json",
    "snapshot verify backup.db --temp-dir /var/tmp",
    "snapshot restore backup.db --data-dir restored",
    "snapshot import /var/lib/etcd --data-dir /var/lib/metastore",
];

/// Options that `-h` leaves to `--help`, so that it fits on two screens.
const IN_LONG_HELP_ONLY: &[&str] = &[
    // TLS and the login.
    "cacert",
    "cert",
    "key",
    "user",
    "password",
    "insecure-skip-tls-verify",
    // Details of a load of `bench`.
    "connections",
    "threads",
    "warm-up",
    "key-size",
    "key-space",
    "consistency",
    "list-keys",
    "read-percent",
    "watchers",
    "compressible",
    // Details of the load `kubernetes`.
    "nodes",
    "pods",
    "lease-size",
    "pod-size",
    "event-size",
    "pod-percent",
    "event-percent",
    "event-ttl",
    "page-keys",
    "list-interval",
    "compact-interval",
    "report-interval",
];

/// Adds examples and the names of variables to the help of a command and of its subcommands. The
/// command must have all its options.
pub fn with_help(command: Command) -> Command {
    extend(command, "")
}

fn extend(command: Command, parents: &str) -> Command {
    let path = format!("{parents}{} ", command.get_name());
    let mut text = String::from("Examples:");
    for example in EXAMPLES.iter().filter(|example| format!("{example} ").starts_with(&path)) {
        text.push_str(&format!("\n  metastore {example}"));
    }
    let variables: Vec<_> = variables(&command).collect();
    if !variables.is_empty() {
        text.push_str("\n\nVariables for the options of the same names: ");
        text.push_str(&variables.join(", "));
    }
    let is_long_only =
        |arg: &Arg| arg.get_long().is_some_and(|long| IN_LONG_HELP_ONLY.contains(&long));
    let has_more = command.get_arguments().any(is_long_only);
    let hint = if has_more {
        "\n\n--help has more options, such as those for TLS and the login."
    } else {
        ""
    };
    command
        .after_help(format!("{text}{hint}"))
        .after_long_help(text)
        .mut_args(|arg| if is_long_only(&arg) { arg.hide_short_help(true) } else { arg })
        .mut_subcommands(|inner| extend(inner, &path))
}

/// Returns the variables of a command. A group has those of its first subcommand.
fn variables(command: &Command) -> impl Iterator<Item = &str> {
    let innermost = command.get_subcommands().next().unwrap_or(command);
    innermost.get_arguments().filter_map(|arg| arg.get_env()?.to_str())
}
