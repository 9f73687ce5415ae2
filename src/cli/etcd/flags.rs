//! etcd's flags: their names, defaults and effect here.

/// Kind of a flag's value.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum ValueKind {
    Text,
    /// Switch, which takes its value only after `=`.
    Switch,
    Number,
    /// Duration with a unit.
    Duration,
}

/// Effect of a flag in metastore.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Effect {
    /// The flag works as in etcd.
    Used,
    /// The flag has no effect. A value other than the default causes a warning.
    Ignored,
    /// A value other than the default ends the start, with this remedy.
    Refused(&'static str),
}

/// Flag of etcd.
#[derive(Debug, Clone, Copy)]
pub(super) struct Flag {
    pub name: &'static str,
    pub kind: ValueKind,
    pub default: &'static str,
    pub effect: Effect,
}

const fn flag(name: &'static str, kind: ValueKind, default: &'static str) -> Flag {
    Flag { name, kind, default, effect: Effect::Used }
}

const fn text(name: &'static str, default: &'static str) -> Flag {
    flag(name, ValueKind::Text, default)
}

const fn switch(name: &'static str) -> Flag {
    flag(name, ValueKind::Switch, "false")
}

const fn number(name: &'static str, default: &'static str) -> Flag {
    flag(name, ValueKind::Number, default)
}

const fn duration(name: &'static str, default: &'static str) -> Flag {
    flag(name, ValueKind::Duration, default)
}

const fn ignored(flag: Flag) -> Flag {
    Flag { effect: Effect::Ignored, ..flag }
}

const fn refused(flag: Flag, remedy: &'static str) -> Flag {
    Flag { effect: Effect::Refused(remedy), ..flag }
}

const NO_DISCOVERY: &str = "name all members in --initial-cluster instead";

/// All flags of etcd 3.7, in the order of its help.
pub(super) const FLAGS: &[Flag] = &[
    text("name", "default"),
    text("data-dir", ""),
    ignored(text("wal-dir", "")),
    number("snapshot-count", "10000"),
    ignored(number("snapshot-catchup-entries", "5000")),
    ignored(number("max-snapshots", "5")),
    ignored(number("max-wals", "5")),
    ignored(switch("memory-mlock")),
    text("listen-peer-urls", "http://localhost:2380"),
    text("listen-client-urls", "http://localhost:2379"),
    text("listen-client-http-urls", ""),
    text("listen-metrics-urls", ""),
    number("heartbeat-interval", "100"),
    number("election-timeout", "1000"),
    ignored(flag("initial-election-tick-advance", ValueKind::Switch, "true")),
    ignored(flag("pre-vote", ValueKind::Switch, "true")),
    ignored(flag("strict-reconfig-check", ValueKind::Switch, "true")),
    ignored(number("max-learners", "1")),
    ignored(duration("raft-read-timeout", "5s")),
    ignored(duration("raft-write-timeout", "5s")),
    number("quota-backend-bytes", "0"),
    number("max-request-bytes", "1572864"),
    number("max-txn-ops", "128"),
    ignored(number("max-concurrent-streams", "4294967295")),
    ignored(duration("grpc-keepalive-min-time", "5s")),
    ignored(duration("grpc-keepalive-interval", "2h")),
    ignored(duration("grpc-keepalive-timeout", "20s")),
    ignored(switch("socket-reuse-address")),
    ignored(switch("socket-reuse-port")),
    ignored(duration("backend-batch-interval", "0")),
    ignored(number("backend-batch-limit", "0")),
    ignored(text("backend-bbolt-freelist-type", "map")),
    ignored(number("bootstrap-defrag-threshold-megabytes", "0")),
    ignored(switch("unsafe-no-fsync")),
    text("initial-advertise-peer-urls", "http://localhost:2380"),
    text("initial-cluster", ""),
    text("initial-cluster-state", "new"),
    ignored(text("initial-cluster-token", "etcd-cluster")),
    text("advertise-client-urls", "http://localhost:2379"),
    refused(
        switch("force-new-cluster"),
        "save a snapshot of the member and restore it: metastore snapshot restore",
    ),
    refused(text("discovery", ""), NO_DISCOVERY),
    refused(text("discovery-token", ""), NO_DISCOVERY),
    refused(text("discovery-endpoints", ""), NO_DISCOVERY),
    refused(text("discovery-srv", ""), NO_DISCOVERY),
    refused(text("discovery-srv-name", ""), NO_DISCOVERY),
    refused(text("discovery-fallback", "exit"), NO_DISCOVERY),
    ignored(duration("discovery-dial-timeout", "2s")),
    ignored(duration("discovery-request-timeout", "5s")),
    ignored(duration("discovery-keepalive-time", "2s")),
    ignored(duration("discovery-keepalive-timeout", "6s")),
    ignored(flag("discovery-insecure-transport", ValueKind::Switch, "true")),
    ignored(switch("discovery-insecure-skip-tls-verify")),
    ignored(text("discovery-cert", "")),
    ignored(text("discovery-key", "")),
    ignored(text("discovery-cacert", "")),
    ignored(text("discovery-user", "")),
    ignored(text("discovery-password", "")),
    text("auto-compaction-mode", "periodic"),
    text("auto-compaction-retention", "0"),
    ignored(number("compaction-batch-limit", "0")),
    ignored(duration("compaction-sleep-interval", "0")),
    duration("corrupt-check-time", "0"),
    ignored(duration("compact-hash-check-time", "1m")),
    duration("watch-progress-notify-interval", "0"),
    ignored(duration("warning-apply-duration", "100ms")),
    ignored(duration("warning-unary-request-duration", "300ms")),
    ignored(duration("downgrade-check-time", "5s")),
    ignored(text("metrics", "basic")),
    ignored(switch("enable-pprof")),
    refused(
        flag("enable-grpc-gateway", ValueKind::Switch, "true"),
        "leave it out: the JSON gateway is always on, under the same rules as gRPC",
    ),
    // All gates have either no counterpart here or are always on.
    ignored(text("feature-gates", "")),
    text("cert-file", ""),
    text("key-file", ""),
    text("trusted-ca-file", ""),
    switch("client-cert-auth"),
    ignored(text("client-cert-file", "")),
    ignored(text("client-key-file", "")),
    text("client-crl-file", ""),
    text("client-cert-allowed-hostname", ""),
    switch("auto-tls"),
    text("peer-cert-file", ""),
    text("peer-key-file", ""),
    text("peer-trusted-ca-file", ""),
    switch("peer-client-cert-auth"),
    text("peer-client-cert-file", ""),
    text("peer-client-key-file", ""),
    text("peer-crl-file", ""),
    text("peer-cert-allowed-cn", ""),
    text("peer-cert-allowed-hostname", ""),
    switch("peer-skip-client-san-verification"),
    switch("peer-auto-tls"),
    number("self-signed-cert-validity", "1"),
    text("cipher-suites", ""),
    text("tls-min-version", "TLS1.2"),
    text("tls-max-version", ""),
    text("cors", ""),
    ignored(text("host-whitelist", "*")),
    text("auth-token", "simple"),
    number("auth-token-ttl", "300"),
    number("bcrypt-cost", "10"),
    refused(text("logger", "zap"), "leave it out: etcd has only zap"),
    text("log-level", "info"),
    text("log-format", "json"),
    text("log-outputs", "default"),
    ignored(switch("enable-log-rotation")),
    ignored(text("log-rotation-config-json", "")),
    ignored(switch("enable-distributed-tracing")),
    ignored(text("distributed-tracing-address", "localhost:4317")),
    ignored(text("distributed-tracing-service-name", "etcd")),
    ignored(text("distributed-tracing-instance-id", "")),
    ignored(number("distributed-tracing-sampling-rate", "0")),
    refused(text("config-file", ""), "give its settings as flags or ETCD_ variables"),
    ignored(text("v2-deprecation", "write-only")),
    switch("version"),
    switch("help"),
    switch("h"),
];

/// Prefix of flags that have lost it since. kubeadm up to 1.33 and many manifests use it.
const EXPERIMENTAL: &str = "experimental-";

/// Flags that have become feature gates.
const GATES: [&str; 6] = [
    "initial-corrupt-check",
    "compact-hash-check-enabled",
    "enable-lease-checkpoint",
    "enable-lease-checkpoint-persist",
    "txn-mode-write-with-shared-buffer",
    "stop-grpc-service-on-defrag",
];

/// Flags of early releases, which etcd still accepts in silence.
const RELICS: [&str; 13] = [
    "cluster-active-size",
    "cluster-remove-delay",
    "cluster-sync-interval",
    "config",
    "force",
    "max-result-buffer",
    "max-retry-attempts",
    "peer-heartbeat-interval",
    "peer-election-timeout",
    "retry-interval",
    "snapshot",
    "v",
    "vv",
];

/// Flag that a name on the command line stands for.
#[derive(Debug, Clone, Copy)]
pub(super) enum Meaning {
    Flag(&'static Flag),
    /// Former name of a flag.
    Renamed(&'static Flag),
    /// Switch without any effect, not even in etcd.
    Nothing,
}

/// Returns the meaning of a flag's name, without its dashes. Returns `None` if etcd has no such
/// flag.
pub(super) fn meaning(name: &str) -> Option<Meaning> {
    let find = |name: &str| FLAGS.iter().find(|flag| flag.name == name);
    if let Some(flag) = find(name) {
        return Some(Meaning::Flag(flag));
    }
    if let Some(new) = name.strip_prefix(EXPERIMENTAL) {
        if GATES.contains(&new) {
            return Some(Meaning::Nothing);
        }
        return find(new).map(Meaning::Renamed);
    }
    RELICS.contains(&name).then_some(Meaning::Nothing)
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn names_are_unique_and_former_ones_are_known() {
        let names: BTreeSet<_> = FLAGS.iter().map(|flag| flag.name).collect();
        assert_eq!(names.len(), FLAGS.len());
        assert!(matches!(meaning("name"), Some(Meaning::Flag(_))));
        let renamed = meaning("experimental-watch-progress-notify-interval");
        assert!(matches!(renamed, Some(Meaning::Renamed(new)) if new.name.starts_with("watch")));
        assert!(matches!(meaning("experimental-initial-corrupt-check"), Some(Meaning::Nothing)));
        assert!(meaning("experimental-bogus").is_none() && meaning("bogus").is_none());
    }
}
