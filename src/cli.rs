//! Command line: parses flags and environment variables into [`Args`], and validates them into a
//! [`Config`].
//!
//! A syntax error, such as an unknown option or a malformed duration, ends with clap's message and
//! exit code 2. Options that parse but contradict each other, or that no node can run with, cause a
//! [`Fatal`] like any other failed start.

mod addresses;
mod backup;
mod bench;
mod cert;
mod client;
mod completion;
mod ctl;
mod etcd;
mod follow;
mod manual;
mod membership;
mod playground;
mod settings;
mod snapshot;
mod start;
mod stored_member;
#[cfg(test)]
mod tests;
mod tls;
mod users;
mod web;

use std::{path::PathBuf, str::FromStr, time::Duration};

use clap::{
    ArgAction, Parser, Subcommand,
    builder::{BoolishValueParser, PossibleValue, PossibleValuesParser, TypedValueParser},
};

use crate::{
    config::{
        self, AutoCompaction, Config, LogFormat, Memory, parse_count, parse_duration, parse_id,
        parse_port_number, parse_size,
    },
    error::Fatal,
    node::{MemberDir, Membership, check_no_restore, replacement},
    replica::DEFAULT_PRIORITY,
    version::BUILD,
};

pub use addresses::AddressArgs;
pub use backup::{
    ArchiveArgs, BackupArgs, BackupCommand, ExportMomentArgs, MomentArgs, RehearsalArgs,
    RestoreMomentArgs, Target,
};
pub use bench::BenchArgs;
pub use cert::{CaArgs, CertCommand, ClientCertArgs, MemberArgs, OutputArgs};
pub use client::{ClientArgs, Secret};
pub use completion::CompletionsArgs;
pub use ctl::ClientCommand;
pub use etcd::EtcdArgs;
pub use follow::FollowArgs;
pub use manual::ManArgs;
pub use membership::MembershipArgs;
pub use playground::PlaygroundArgs;
pub use settings::{Refusal, Settings};
pub use snapshot::{
    ImportArgs, NewMemberArgs, RestoreArgs, SaveArgs, SnapshotCommand, StatusArgs, VerifyArgs,
};
pub use tls::TlsArgs;
pub use users::AuthArgs;
pub use web::WebArgs;

/// Minimum retention of periodic compaction. More frequent compactions have no benefit.
const MIN_RETENTION: Duration = Duration::from_secs(1);

/// Maximum retention of periodic compaction. A longer one is probably a wrong unit.
const MAX_RETENTION: Duration = Duration::from_hours(10 * 366 * 24);

const AFTER_SHORT_HELP: &str =
    "Without a command it runs a node: see `metastore --help`, or `help COMMAND`.";

const AFTER_HELP: &str = "\
Durations are written 250ms, 5s, 1m30s, 1h or 7d; a bare number is milliseconds.
Sizes are written 512KiB, 1.5MiB or 8GB; a bare number is bytes.

Every option can also come from the environment: METASTORE_DATA_DIR for
--data-dir, and so on. The command line wins; an empty variable counts as not
set.

After its first start a node takes its members from its data, whatever
--cluster and --join say.

One node:
  metastore
  curl -XPUT -d 'my value' http://127.0.0.1:12380/my-key
  curl http://127.0.0.1:12380/my-key

The second of three:
  metastore --id 2 --port 22380 --cluster \\
    http://127.0.0.1:12379,http://127.0.0.1:22379,http://127.0.0.1:32379";

/// A replicated key-value store you can curl, on Raft and RocksDB.
#[derive(Debug, Clone, Parser)]
#[command(name = "metastore", version = BUILD, max_term_width = 100)]
#[command(override_usage = "metastore [OPTIONS | COMMAND]")]
#[command(after_help = AFTER_SHORT_HELP, after_long_help = AFTER_HELP)]
#[command(mut_args = |option| option.hide_short_help(true))]
#[command(mut_subcommands = with_examples)]
#[command(args_conflicts_with_subcommands = true, disable_help_subcommand = true)]
pub struct Cli {
    /// Command to run instead of a node.
    #[command(subcommand)]
    pub command: Option<Command>,

    /// Options of a node.
    #[command(flatten)]
    pub node: Args,
}

/// Gives the tools the same kind of help as the commands of the client.
fn with_examples(command: clap::Command) -> clap::Command {
    match command.get_name() {
        "backup" | "bench" | "cert" | "completions" | "man" | "playground" | "snapshot" => {
            metastore_ctl::with_help(command)
        }
        _ => command,
    }
}

/// Commands other than running a node.
#[derive(Debug, Clone, Subcommand)]
pub enum Command {
    /// Commands of the client.
    #[command(flatten)]
    Client(ClientCommand),
    /// Restore or export any moment from a continuous back-up.
    #[command(subcommand)]
    Backup(BackupCommand),
    /// Measure the throughput and latency of metastore or etcd.
    Bench(BenchArgs),
    /// Make certificates for TLS: of a CA, a member or a client.
    #[command(subcommand)]
    Cert(CertCommand),
    /// Print the completion script for a shell.
    Completions(CompletionsArgs),
    /// Run a member with etcd's flags, as a program named etcd does.
    #[command(disable_help_flag = true)]
    Etcd(EtcdArgs),
    /// Run a cluster on this machine, to try and to break.
    Playground(PlaygroundArgs),
    /// Print the manual page, in the format of man.
    Man(ManArgs),
    /// Save, inspect and restore snapshots.
    #[command(subcommand)]
    Snapshot(SnapshotCommand),
}

impl Command {
    /// Runs the command and prints its report.
    ///
    /// # Errors
    /// Returns the reason why the command failed.
    pub fn run(self) -> Result<(), Fatal> {
        match self {
            Self::Backup(command) => command.run(),
            Self::Bench(bench) => bench.run(),
            Self::Cert(command) => command.run(),
            Self::Client(command) => command.run(),
            Self::Completions(completions) => completions.run(),
            Self::Etcd(etcd) => etcd.run(),
            Self::Playground(playground) => playground.run(),
            Self::Man(man) => man.run(),
            Self::Snapshot(command) => command.run(),
        }
    }
}

/// Options of a node.
#[derive(Debug, Clone, clap::Args)]
pub struct Args {
    /// Id of this member, 1 or higher, and name of its directory; cannot change once it has data.
    #[arg(long, env = "METASTORE_ID", hide_env = true, value_name = "N", default_value = "1")]
    #[arg(value_parser = parse_id, help_heading = "Identity")]
    pub id: u64,

    /// Peer URLs of all members, this one included, separated by commas. An entry's id is its
    /// position, unless every entry is written id=URL.
    #[arg(long, env = "METASTORE_CLUSTER", hide_env = true, value_name = "URLS")]
    #[arg(default_value = "http://127.0.0.1:12379", help_heading = "Identity")]
    pub cluster: String,

    /// Join a running cluster to which this member was added; it has no data yet.
    // Takes a value so that `--join=false` wins over the environment.
    #[arg(long, env = "METASTORE_JOIN", hide_env = true, value_name = "BOOL", action = ArgAction::Set)]
    #[arg(num_args = 0..=1, require_equals = true, hide_possible_values = true)]
    #[arg(default_value = "false", default_missing_value = "true")]
    #[arg(value_parser = BoolishValueParser::new(), help_heading = "Identity")]
    pub join: bool,

    /// Name or address on which to listen for clients, over HTTP and gRPC.
    #[arg(
        long,
        env = "METASTORE_HOST",
        hide_env = true,
        value_name = "HOST",
        default_value = "127.0.0.1"
    )]
    #[arg(help_heading = "Listeners")]
    pub host: String,

    /// Port on which to listen for clients, over HTTP and gRPC.
    #[arg(
        long,
        env = "METASTORE_PORT",
        hide_env = true,
        value_name = "PORT",
        default_value = "12380"
    )]
    #[arg(value_parser = parse_port_number, help_heading = "Listeners")]
    pub port: u16,

    /// Client URL that the members advertise for this one [default: http://{host}:{port}], or
    /// https:// with a certificate.
    #[arg(long, env = "METASTORE_ADVERTISE_CLIENT_URL", hide_env = true, value_name = "URL")]
    #[arg(help_heading = "Listeners")]
    pub advertise_client_url: Option<String>,

    /// Directory for data. The member's own data are in {data-dir}/{id}, which is created if
    /// missing.
    #[arg(
        long,
        env = "METASTORE_DATA_DIR",
        hide_env = true,
        value_name = "DIR",
        default_value = "data"
    )]
    #[arg(help_heading = "Storage")]
    pub data_dir: PathBuf,

    /// Number of applied log entries between two raft snapshots.
    #[arg(
        long,
        env = "METASTORE_SNAPSHOT_COUNT",
        hide_env = true,
        value_name = "N",
        default_value = "10000"
    )]
    #[arg(value_parser = parse_count::<u64>, help_heading = "Storage")]
    pub snapshot_count: u64,

    /// Minimum number of log entries kept behind a raft snapshot for members that lack them; by
    /// default half of --snapshot-count, at most 5000. More are kept if the data are large.
    #[arg(long, env = "METASTORE_SNAPSHOT_CATCHUP_ENTRIES", hide_env = true, value_name = "N")]
    #[arg(value_parser = parse_count::<u64>, help_heading = "Storage")]
    pub snapshot_catchup_entries: Option<u64>,

    /// Bytes a second at which a raft snapshot is sent to a member; at least 1MiB; 0 = no limit.
    #[arg(long, env = "METASTORE_SNAPSHOT_SEND_RATE", hide_env = true, value_name = "SIZE")]
    #[arg(default_value = "130MiB", value_parser = parse_rate, help_heading = "Storage")]
    pub snapshot_send_rate: u64,

    /// Interval between heartbeats of the leader.
    #[arg(long, env = "METASTORE_HEARTBEAT_INTERVAL", hide_env = true, value_name = "DURATION")]
    #[arg(default_value = "100ms", value_parser = parse_duration, help_heading = "Timing")]
    pub heartbeat_interval: Duration,

    /// Time without a message from the leader after which a follower starts an election; at least
    /// two heartbeat intervals.
    #[arg(long, env = "METASTORE_ELECTION_TIMEOUT", hide_env = true, value_name = "DURATION")]
    #[arg(default_value = "1000ms", value_parser = parse_duration, help_heading = "Timing")]
    pub election_timeout: Duration,

    /// Time after which an unfinished request is answered 503 or 504.
    #[arg(long, env = "METASTORE_REQUEST_TIMEOUT", hide_env = true, value_name = "DURATION")]
    #[arg(default_value = "5s", value_parser = parse_duration, help_heading = "Timing")]
    pub request_timeout: Duration,

    /// Memory for all caches, buffers and queues; at least 256MiB. 0 = a quarter of the machine's
    /// memory, and at most three quarters of the cgroup's limit.
    #[arg(long, env = "METASTORE_MEMORY", hide_env = true, value_name = "SIZE")]
    #[arg(default_value = "0", value_parser = parse_size, help_heading = "Limits")]
    pub memory: u64,

    /// Maximum size of a request body; at most 16MiB.
    #[arg(long, env = "METASTORE_MAX_REQUEST_BYTES", hide_env = true, value_name = "SIZE")]
    #[arg(default_value = "1.5MiB", value_parser = parse_size, help_heading = "Limits")]
    pub max_request_bytes: u64,

    /// Maximum size of the answer to a Range request or a read-only transaction; at most 2GiB.
    #[arg(long, env = "METASTORE_MAX_RESPONSE_BYTES", hide_env = true, value_name = "SIZE")]
    #[arg(default_value = "2GiB", value_parser = parse_size, help_heading = "Limits")]
    pub max_response_bytes: u64,

    /// Size of the data beyond which this member raises the NOSPACE alarm; 0 = never. Until the
    /// alarm is disarmed, all members refuse writes.
    #[arg(long, env = "METASTORE_QUOTA_BACKEND_BYTES", hide_env = true, value_name = "SIZE")]
    #[arg(default_value = "0", value_parser = parse_size, help_heading = "Limits")]
    pub quota_backend_bytes: u64,

    /// How often the leader compares the members' state hashes; a member that diverges stops
    /// serving; 0 = never. Each check reads all data of every member once.
    #[arg(long, env = "METASTORE_CORRUPTION_CHECK_INTERVAL", hide_env = true)]
    #[arg(value_name = "DURATION", default_value = "12h", value_parser = parse_duration)]
    #[arg(help_heading = "Timing")]
    pub corruption_check_interval: Duration,

    /// Interval between progress notifications on idle watches that requested them
    /// (progress_notify); kubeadm sets 5s.
    #[arg(long, env = "METASTORE_WATCH_PROGRESS_NOTIFY_INTERVAL", hide_env = true)]
    #[arg(value_name = "DURATION", default_value = "10m", value_parser = parse_duration)]
    #[arg(help_heading = "Timing")]
    pub watch_progress_notify_interval: Duration,

    /// Unit of the retention for automatic compaction: time (periodic) or number of revisions
    /// (revision).
    #[arg(long, env = "METASTORE_AUTO_COMPACTION_MODE", hide_env = true, value_name = "MODE")]
    #[arg(default_value = "periodic", value_parser = ["periodic", "revision"])]
    #[arg(help_heading = "History")]
    pub auto_compaction_mode: String,

    /// History to keep when compacting automatically: a duration such as 30m (a bare number is
    /// hours), or a number of revisions, depending on the mode; 0 keeps all.
    #[arg(long, env = "METASTORE_AUTO_COMPACTION_RETENTION", hide_env = true)]
    #[arg(value_name = "RETENTION", default_value = "0", help_heading = "History")]
    pub auto_compaction_retention: String,

    /// Format of log lines on standard error.
    #[arg(long, env = "METASTORE_LOG_FORMAT", hide_env = true, value_name = "FORMAT")]
    #[arg(default_value = "text", value_parser = log_format(), help_heading = "Logs")]
    pub log_format: LogFormat,

    /// Minimum severity of the lines to log.
    #[arg(
        long,
        env = "METASTORE_LOG_LEVEL",
        hide_env = true,
        value_name = "LEVEL",
        default_value = "info"
    )]
    #[arg(value_parser = log_level(), help_heading = "Logs")]
    pub log_level: slog::Level,

    /// Options for the member's place in its cluster.
    #[command(flatten)]
    pub membership: MembershipArgs,

    /// Options of a continuous back-up.
    #[command(flatten)]
    pub backup: BackupArgs,

    /// Options of a standby.
    #[command(flatten)]
    pub follow: FollowArgs,

    /// Options of the peer listener.
    #[command(flatten)]
    pub addresses: AddressArgs,

    /// Options for requests at the client port.
    #[command(flatten)]
    pub web: WebArgs,

    /// Options for users.
    #[command(flatten)]
    pub users: AuthArgs,

    /// TLS options.
    #[command(flatten)]
    pub tls: TlsArgs,
}

impl Args {
    /// Validates the options and returns the configuration. Data that an earlier version has stored
    /// with etcd's command line are moved into the present layout, and a restore of etcd is converted.
    ///
    /// # Errors
    /// Fails if options contradict each other, or if no node can run with them. Options that only a
    /// first start reads are validated only while the node has no data.
    pub fn into_config(self) -> Result<Config, Fatal> {
        let mut config = self.into_config_for_any_member()?;
        stored_member::find_member(&mut config)?;
        let is_replaced = replacement::resume(&mut config)?;
        let is_first_start =
            !config.has_data() || Membership::of(&config.node_dir()) != Membership::Bound;
        if is_first_start && !is_replaced {
            if !config.join {
                MemberDir::new(&config.data_dir)?.check_numbered_founding(&config.cluster)?;
                check_no_restore(&config.data_dir)?;
            }
            config.check_place()?;
            config.check_first_start()?;
        }
        Ok(config)
    }

    /// Returns the configuration without checking the member's id, cluster and directory.
    fn into_config_for_any_member(self) -> Result<Config, Fatal> {
        let host = config::normalize_host(&self.host).map_err(|reason| {
            let what = format!("--host `{}` cannot be used: {reason}", self.host.escape_debug());
            Fatal::new(what, "name a host or an address, without a port")
        })?;
        let tls = self.tls.into_config()?;
        let given = self.advertise_client_url.as_deref();
        let advertise_client_url = config::client_url(given, &host, self.port, tls.client.is_on())?;
        let data_dir = config::resolve_data_dir(&self.data_dir)?;
        let addresses = self.addresses.into_config(&host)?;
        let mut config = Config {
            id: self.id,
            directory_id: None,
            cluster: config::read_cluster(&self.cluster)?,
            join: self.join,
            force_new_cluster: false,
            healing: None,
            follow: self.follow.into_config()?,
            backup: self.backup.into_config()?,
            leader_priority: DEFAULT_PRIORITY,
            etcd_member: None,
            host,
            port: self.port,
            data_dir,
            snapshot_count: self.snapshot_count,
            snapshot_catchup_entries: self.snapshot_catchup_entries,
            snapshot_send_rate: self.snapshot_send_rate,
            heartbeat_interval: self.heartbeat_interval,
            election_timeout: self.election_timeout,
            request_timeout: self.request_timeout,
            memory: Memory::new(Some(self.memory).filter(|bytes| *bytes > 0))?,
            max_request_bytes: self.max_request_bytes,
            max_response_bytes: self.max_response_bytes,
            auto_compaction: auto_compaction(
                &self.auto_compaction_mode,
                &self.auto_compaction_retention,
            )?,
            quota_backend_bytes: self.quota_backend_bytes,
            corruption_check_interval: self.corruption_check_interval,
            watch_progress_notify_interval: self.watch_progress_notify_interval,
            advertise_client_url,
            log_format: self.log_format,
            log_level: self.log_level,
            addresses,
            web: self.web.into_config()?,
            users: self.users.into_config()?,
            tls,
        };
        self.membership.apply_to(&mut config)?;
        config.check()?;
        Ok(config)
    }
}

/// Parses the retention as etcd does: in periodic mode, a bare number is hours.
fn auto_compaction(mode: &str, retention: &str) -> Result<AutoCompaction, Fatal> {
    let wrong = |remedy: &str| {
        let retention = retention.escape_debug();
        let what =
            format!("--auto-compaction-retention `{retention}` does not suit the mode {mode}");
        Fatal::new(what, remedy)
    };
    if mode == "revision" {
        return match retention.parse::<u64>() {
            Ok(0) => Ok(AutoCompaction::Off),
            Ok(revisions) => Ok(AutoCompaction::Revision(revisions)),
            Err(_) => Err(wrong("write a number of revisions, such as 10000")),
        };
    }
    let remedy = "write a duration from 1s to ten years, such as 30m, or a number of hours";
    let period = match retention.parse::<u64>() {
        Ok(hours) => hours.checked_mul(3600).map(Duration::from_secs),
        Err(_) => parse_duration(retention).ok(),
    };
    match period {
        Some(Duration::ZERO) => Ok(AutoCompaction::Off),
        Some(period) if (MIN_RETENTION..=MAX_RETENTION).contains(&period) => {
            Ok(AutoCompaction::Periodic(period))
        }
        _ => Err(wrong(remedy)),
    }
}

fn log_format() -> impl TypedValueParser<Value = LogFormat> {
    PossibleValuesParser::new(["text", "json"]).map(|name| match name.as_str() {
        "json" => LogFormat::Json,
        _ => LogFormat::Text,
    })
}

fn log_level() -> impl TypedValueParser<Value = slog::Level> {
    let warn = PossibleValue::new("warn").alias("warning");
    let [error, info, debug, trace] = ["error", "info", "debug", "trace"].map(PossibleValue::new);
    PossibleValuesParser::new([error, warn, info, debug, trace])
        .try_map(|name| slog::Level::from_str(&name).map_err(|()| "no such level"))
}

/// Parses bytes a second: a size, with or without `/s`. A rate below 1 MiB probably lacks its unit.
fn parse_rate(text: &str) -> Result<u64, String> {
    let text = text.trim();
    let rate = parse_size(text.strip_suffix("/s").or(text.strip_suffix("/S")).unwrap_or(text))?;
    if (1..1 << 20).contains(&rate) {
        return Err("use at least 1MiB, or 0 for no limit".to_owned());
    }
    Ok(rate)
}
