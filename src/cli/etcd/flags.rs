//! etcd's flags: their names, defaults and effect here.

use super::own;

/// Kind of a flag's value.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum ValueKind {
    Text,
    /// Switch, which takes its value only after `=`.
    Switch,
    Number,
    /// Number that may be negative.
    Signed,
    /// Texts, separated by commas.
    List,
    /// URLs, separated by commas.
    Urls,
    /// Feature gates: `Name=bool,…`.
    Gates,
    /// Some of these words, separated by commas.
    Choice(&'static [&'static str]),
    /// Duration with a unit.
    Duration,
    /// Duration in one of metastore's own options.
    OwnDuration,
}

/// Effect of a flag in metastore.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Effect {
    /// The flag works as in etcd.
    Used,
    /// The flag is one of metastore's own options, which etcd lacks.
    Own,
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

const fn list(name: &'static str, default: &'static str) -> Flag {
    flag(name, ValueKind::List, default)
}

const fn urls(name: &'static str, default: &'static str) -> Flag {
    flag(name, ValueKind::Urls, default)
}

const fn switch(name: &'static str) -> Flag {
    flag(name, ValueKind::Switch, "false")
}

const fn number(name: &'static str, default: &'static str) -> Flag {
    flag(name, ValueKind::Number, default)
}

const fn signed(name: &'static str, default: &'static str) -> Flag {
    flag(name, ValueKind::Signed, default)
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

/// Default of `--initial-cluster`: a cluster of one. Configuration files often spell it out beside
/// another name.
pub(super) const DEFAULT_LIST: &str = "default=http://localhost:2380";

pub(super) const NO_DISCOVERY: &str = "name all members in --initial-cluster instead";
const NO_V2: &str = "the v2 API and its proxy are gone since etcd 3.6: use the v3 API";

const V2_STAGES: &[&str] = &["write-only", "write-only-skip-check", "write-only-drop-data", "gone"];

/// All flags of etcd 3.7, in the order of its help.
pub(super) const FLAGS: &[Flag] = &[
    text("name", "default"),
    text("data-dir", ""),
    ignored(text("wal-dir", "")),
    number("snapshot-count", "10000"),
    number("snapshot-catchup-entries", "5000"),
    ignored(number("max-snapshots", "5")),
    ignored(number("max-wals", "5")),
    ignored(switch("memory-mlock")),
    urls("listen-peer-urls", "http://localhost:2380"),
    urls("listen-client-urls", "http://localhost:2379"),
    urls("listen-client-http-urls", ""),
    urls("listen-metrics-urls", ""),
    number("heartbeat-interval", "100"),
    number("election-timeout", "1000"),
    ignored(flag("initial-election-tick-advance", ValueKind::Switch, "true")),
    ignored(flag("pre-vote", ValueKind::Switch, "true")),
    flag("strict-reconfig-check", ValueKind::Switch, "true"),
    signed("max-learners", "1"),
    ignored(duration("raft-read-timeout", "5s")),
    ignored(duration("raft-write-timeout", "5s")),
    signed("quota-backend-bytes", "0"),
    number("max-request-bytes", "1572864"),
    number("max-txn-ops", "128"),
    number("max-concurrent-streams", "4294967295"),
    duration("grpc-keepalive-min-time", "5s"),
    duration("grpc-keepalive-interval", "2h"),
    duration("grpc-keepalive-timeout", "20s"),
    ignored(switch("socket-reuse-address")),
    ignored(switch("socket-reuse-port")),
    ignored(duration("backend-batch-interval", "0")),
    ignored(signed("backend-batch-limit", "0")),
    ignored(text("backend-bbolt-freelist-type", "map")),
    ignored(number("bootstrap-defrag-threshold-megabytes", "0")),
    ignored(switch("unsafe-no-fsync")),
    urls("initial-advertise-peer-urls", "http://localhost:2380"),
    text("initial-cluster", DEFAULT_LIST),
    text("initial-cluster-state", "new"),
    text("initial-cluster-token", "etcd-cluster"),
    urls("advertise-client-urls", "http://localhost:2379"),
    switch("force-new-cluster"),
    refused(text("discovery-token", ""), NO_DISCOVERY),
    refused(list("discovery-endpoints", ""), NO_DISCOVERY),
    refused(text("discovery-srv", ""), NO_DISCOVERY),
    ignored(text("discovery-srv-name", "")),
    refused(text("discovery-fallback", "exit"), NO_V2),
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
    ignored(signed("compaction-batch-limit", "0")),
    ignored(duration("compaction-sleep-interval", "0")),
    duration("corrupt-check-time", "0"),
    ignored(duration("compact-hash-check-time", "1m")),
    duration("watch-progress-notify-interval", "0"),
    ignored(duration("warning-apply-duration", "100ms")),
    duration("warning-unary-request-duration", "300ms"),
    ignored(duration("downgrade-check-time", "5s")),
    ignored(text("metrics", "basic")),
    ignored(switch("enable-pprof")),
    flag("enable-grpc-gateway", ValueKind::Switch, "true"),
    flag("feature-gates", ValueKind::Gates, ""),
    text("cert-file", ""),
    text("key-file", ""),
    text("trusted-ca-file", ""),
    switch("client-cert-auth"),
    ignored(text("client-cert-file", "")),
    ignored(text("client-key-file", "")),
    text("client-crl-file", ""),
    list("client-cert-allowed-hostname", ""),
    switch("auto-tls"),
    text("peer-cert-file", ""),
    text("peer-key-file", ""),
    text("peer-trusted-ca-file", ""),
    switch("peer-client-cert-auth"),
    text("peer-client-cert-file", ""),
    text("peer-client-key-file", ""),
    text("peer-crl-file", ""),
    list("peer-cert-allowed-cn", ""),
    list("peer-cert-allowed-hostname", ""),
    switch("peer-skip-client-san-verification"),
    switch("peer-auto-tls"),
    number("self-signed-cert-validity", "1"),
    list("cipher-suites", ""),
    text("tls-min-version", "TLS1.2"),
    text("tls-max-version", ""),
    text("cors", "*"),
    text("host-whitelist", "*"),
    text("auth-token", "simple"),
    number("auth-token-ttl", "300"),
    number("bcrypt-cost", "10"),
    refused(text("logger", "zap"), "unknown logger option: the only one is zap"),
    text("log-level", "info"),
    text("log-format", "json"),
    list("log-outputs", "default"),
    ignored(switch("enable-log-rotation")),
    ignored(text("log-rotation-config-json", "")),
    ignored(switch("enable-distributed-tracing")),
    ignored(text("distributed-tracing-address", "localhost:4317")),
    ignored(text("distributed-tracing-service-name", "etcd")),
    ignored(text("distributed-tracing-instance-id", "")),
    ignored(signed("distributed-tracing-sampling-rate", "0")),
    text("config-file", ""),
    ignored(flag("v2-deprecation", ValueKind::Choice(V2_STAGES), "write-only")),
    switch("version"),
    switch("help"),
    switch("h"),
];

/// Prefix of flags that have lost it since. kubeadm up to 1.33 and many manifests use it.
const EXPERIMENTAL: &str = "experimental-";

/// Setting that only the configuration file has.
pub(super) const CLIENT_ALLOWED_CN: Flag = list("client-cert-allowed-cn", "");

/// Flags that etcd no longer has. Only the command line refuses them: old environment files still
/// set them, and etcd starts with those.
pub(super) const GONE: &[Flag] = &[
    refused(text("discovery-proxy", ""), NO_DISCOVERY),
    refused(text("discovery", ""), NO_DISCOVERY),
    refused(switch("enable-v2"), NO_V2),
    refused(text("experimental-enable-v2v3", ""), NO_V2),
    refused(text("proxy", "off"), NO_V2),
    refused(text("proxy-failure-wait", ""), NO_V2),
    refused(text("proxy-refresh-interval", ""), NO_V2),
    refused(text("proxy-dial-timeout", ""), NO_V2),
    refused(text("proxy-write-timeout", ""), NO_V2),
    refused(text("proxy-read-timeout", ""), NO_V2),
    refused(switch("debug"), "write --log-level=debug"),
    refused(text("log-output", ""), "write --log-outputs"),
    refused(text("log-package-levels", ""), "write --log-level"),
];

/// Deprecated flags, with the rest of etcd's warning.
pub(super) const DEPRECATED: [(&str, &str); 2] = [
    ("max-snapshots", "in 3.6 and will be decommissioned in 3.8."),
    (
        "v2-deprecation",
        "and scheduled for removal in v3.8. The default value is enforced, ignoring user input.",
    ),
];

/// Feature gates: the name, the default, and the experimental flag that the gate has replaced.
pub(super) const FEATURE_GATES: [(&str, bool, Option<&str>); 11] = [
    ("StopGRPCServiceOnDefrag", false, Some("stop-grpc-service-on-defrag")),
    ("InitialCorruptCheck", false, Some("initial-corrupt-check")),
    ("CompactHashCheck", false, Some("compact-hash-check-enabled")),
    ("LeaseCheckpoint", false, Some("enable-lease-checkpoint")),
    ("LeaseCheckpointPersist", false, Some("enable-lease-checkpoint-persist")),
    ("SetMemberLocalAddr", false, Some("set-member-localaddr")),
    ("PriorityRequest", false, None),
    ("TxnModeWriteWithSharedBuffer", true, Some("txn-mode-write-with-shared-buffer")),
    ("FastLeaseKeepAlive", true, None),
    ("AllAlpha", false, None),
    ("AllBeta", true, None),
];

/// Flags that once had the prefix.
const PROMOTED: &[&str] = &[
    "peer-skip-client-san-verification",
    "enable-distributed-tracing",
    "distributed-tracing-address",
    "distributed-tracing-service-name",
    "distributed-tracing-instance-id",
    "distributed-tracing-sampling-rate",
    "corrupt-check-time",
    "compact-hash-check-time",
    "compaction-batch-limit",
    "compaction-sleep-interval",
    "watch-progress-notify-interval",
    "downgrade-check-time",
    "warning-apply-duration",
    "warning-unary-request-duration",
    "memory-mlock",
    "bootstrap-defrag-threshold-megabytes",
    "snapshot-catchup-entries",
    "max-learners",
];

/// Flags of early releases, which etcd still accepts in silence.
const RELICS: [&str; 15] = [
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
    "test.coverprofile",
    "test.outputdir",
];

/// Flag that a name on the command line stands for.
#[derive(Debug, Clone, Copy)]
pub(super) enum Meaning {
    Flag(&'static Flag),
    /// Former name of a flag.
    Renamed(&'static Flag),
    /// Switch that has become this feature gate.
    Gate(&'static str),
    /// Flag that etcd no longer has.
    Gone(&'static Flag),
    /// Switch without any effect, not even in etcd.
    Nothing,
}

impl Meaning {
    /// Returns the kind of the value.
    pub(super) fn kind(self) -> ValueKind {
        match self {
            Self::Flag(flag) | Self::Renamed(flag) | Self::Gone(flag) => flag.kind,
            Self::Gate(_) | Self::Nothing => ValueKind::Switch,
        }
    }
}

/// Returns etcd's present flags, and metastore's own options.
pub(super) fn all() -> impl Iterator<Item = &'static Flag> {
    FLAGS.iter().chain(own::OPTIONS.iter())
}

/// Returns the present flag of this name.
pub(super) fn find(name: &str) -> Option<&'static Flag> {
    all().find(|flag| flag.name == name)
}

/// Returns the meaning of a flag's name, without its dashes. Returns `None` if etcd has no such
/// flag.
pub(super) fn meaning(name: &str) -> Option<Meaning> {
    if let Some(flag) = GONE.iter().find(|flag| flag.name == name) {
        return Some(Meaning::Gone(flag));
    }
    if let Some(flag) = find(name) {
        return Some(Meaning::Flag(flag));
    }
    if let Some(new) = name.strip_prefix(EXPERIMENTAL) {
        if let Some(gate) = FEATURE_GATES.iter().find(|gate| gate.2 == Some(new)) {
            return Some(Meaning::Gate(gate.0));
        }
        return find(new).filter(|_| PROMOTED.contains(&new)).map(Meaning::Renamed);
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
        assert!(matches!(meaning("experimental-initial-corrupt-check"), Some(Meaning::Gate(_))));
        assert!(meaning("experimental-bogus").is_none() && meaning("bogus").is_none());
    }
}
