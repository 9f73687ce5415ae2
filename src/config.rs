//! The validated configuration of a node.
//!
//! `cli` builds it from the command line and the environment. No other module reads raw options.
//! Each component takes only the values it needs.

mod addresses;
mod backup;
mod etcd_member;
mod follow;
mod healing;
mod listeners;
mod memory;
mod place;
mod slips;
mod tls;
mod urls;
mod users;
mod web;

use std::{path::PathBuf, time::Duration};

use crate::error::Fatal;

pub use addresses::Addresses;
pub use backup::{Backup, BackupUrl, Cloud, Recipient};
pub use etcd_member::{EtcdMember, derive_cluster_id, derive_member_id, member_urls};
pub use follow::Follow;
pub use healing::{DEFAULT_REPLACEMENT_LIMIT, Healing};
pub use listeners::{ClientRules, ListenAddress, Listener, Purpose, Security};
pub use memory::{MIN_MEMORY_BYTES, Memory, Shares};
pub use metastore_client::quantity::{
    parse_count, parse_duration, parse_length, parse_port_number, parse_size,
};
pub use place::{
    MEMBER, check_path, member_data, printable, resolve_data_dir, stored_members,
    without_missing_dirs,
};
pub use slips::too_short;
pub use tls::{MAX_VALIDITY_YEARS, Side, Tls, TlsPort, TlsVersion, has_usable_suite, parse_names};
pub use urls::{
    ClusterEntry, client_url, http_url, is_https, is_unspecified, normalize_host,
    normalize_peer_url, normalize_url, parse_cluster, parse_id, read_cluster, socket_path,
    split_url, start_command, url_like,
};
pub use users::{JwtOptions, TokenKind, Users};
pub use web::Web;

/// Ticks of raft's logical clock between heartbeats.
pub const HEARTBEAT_TICKS: usize = 1;

/// Maximum of `--max-request-bytes`. It is fixed so that members with different limits still accept
/// each other's entries.
pub const MAX_REQUEST_BYTES_CEILING: u64 = 16 << 20;

/// Maximum of `--max-response-bytes`. No gRPC message is larger.
pub const MAX_RESPONSE_BYTES_CEILING: u64 = 2 << 30;

/// Maximum length of an election timeout, in heartbeat intervals. A longer one is probably a wrong
/// unit, and a follower would practically never start an election.
pub const MAX_ELECTION_TICKS: u32 = 10_000;

/// Maximum of the timing options. A clock plus this duration cannot overflow.
pub const MAX_DURATION: Duration = Duration::from_hours(24);

/// Minimum of `--corruption-check-interval`. A shorter one is probably a wrong unit.
pub const MIN_CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// Maximum of `--corruption-check-interval`: 31 days.
pub const MAX_CHECK_INTERVAL: Duration = Duration::from_hours(31 * 24);

/// Minimum of `--watch-progress-notify-interval`, as in etcd.
pub const MIN_PROGRESS_INTERVAL: Duration = Duration::from_millis(100);

/// Retention policy for automatic compaction.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum AutoCompaction {
    /// No automatic compaction.
    Off,
    /// Compacts revisions that are older than this duration.
    Periodic(Duration),
    /// Keeps this number of revisions, and compacts older ones.
    Revision(u64),
}

/// Format of log lines.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum LogFormat {
    /// One line of text, for people.
    Text,
    /// One JSON object per line.
    Json,
    /// The same, with etcd's fields and its names for levels.
    EtcdJson,
}

/// Validated configuration of a node.
#[derive(Debug, Clone)]
pub struct Config {
    /// Id of this member, at least 1.
    pub id: u64,
    /// Id in the flags, which names the member's directory, if the cluster has assigned another.
    pub directory_id: Option<u64>,
    /// Members listed for the first start, this one included, sorted by id.
    pub cluster: Vec<ClusterEntry>,
    /// Whether this member was added to a running cluster.
    pub join: bool,
    /// Whether the start removes all other members.
    pub force_new_cluster: bool,
    /// Present if this member heals itself, and admits others that do.
    pub healing: Option<Healing>,
    /// Present if the cluster is to be a standby of another one.
    pub follow: Option<Follow>,
    /// Present if the cluster keeps a continuous back-up.
    pub backup: Option<Backup>,
    /// The lead moves to members with a higher number.
    pub leader_priority: u16,
    /// Name and further settings of a member that was started with etcd's command line.
    pub etcd_member: Option<EtcdMember>,
    /// Host of the client listener: a name or an address. An IPv6 address has no brackets here, so
    /// bind `(host, port)` instead of joining both with a colon.
    pub host: String,
    /// Port of the client listener.
    pub port: u16,
    /// Parent of the node's own directory.
    pub data_dir: PathBuf,
    /// Number of applied entries between two raft snapshots, at least 1.
    pub snapshot_count: u64,
    /// Minimum number of log entries kept behind a raft snapshot, unless the default applies.
    pub snapshot_catchup_entries: Option<u64>,
    /// Bytes per second at which a raft snapshot is sent to a member; 0 = no limit.
    pub snapshot_send_rate: u64,
    /// Duration of one tick of raft's logical clock.
    pub heartbeat_interval: Duration,
    /// Time without a heartbeat after which a follower starts an election. Rounded down to a whole
    /// number of heartbeat intervals, at least two.
    pub election_timeout: Duration,
    /// Time after which an unfinished request is answered 503 or 504.
    pub request_timeout: Duration,
    /// Memory budget of the process.
    pub memory: Memory,
    /// Maximum size of a request body, in bytes.
    pub max_request_bytes: u64,
    /// Maximum size of an answer that is not streamed, in bytes.
    pub max_response_bytes: u64,
    /// Retention policy by which the leader compacts automatically.
    pub auto_compaction: AutoCompaction,
    /// Size of the state database beyond which this member raises the NOSPACE alarm, in bytes; 0 =
    /// never.
    pub quota_backend_bytes: u64,
    /// Interval between comparisons of the members' state hashes while this member leads; zero =
    /// never.
    pub corruption_check_interval: Duration,
    /// Interval between progress notifications on idle watches that requested them.
    pub watch_progress_notify_interval: Duration,
    /// Client URL that other members advertise for this one.
    pub advertise_client_url: String,
    /// Format of log lines.
    pub log_format: LogFormat,
    /// Minimum severity of logged lines.
    pub log_level: slog::Level,
    /// Address on which this node listens for its peers.
    pub addresses: Addresses,
    /// Origins of web pages that may use this node, and the maximum size of a transaction.
    pub web: Web,
    /// Kind and lifetime of tokens, and the cost of password hashes.
    pub users: Users,
    /// TLS of both ports, and of connections to other members.
    pub tls: Tls,
}

impl Config {
    /// Returns the directory of the node's databases and markers: `{data-dir}/{id}`, or the one in
    /// `member` if etcd's command line is used or has made it.
    pub fn node_dir(&self) -> PathBuf {
        match &self.etcd_member {
            Some(own) => own.dir.clone(),
            None => place::node_dir(&self.data_dir, self.directory_id.unwrap_or(self.id)),
        }
    }

    /// Returns the shares of the memory budget.
    pub fn shares(&self) -> Shares {
        Shares::new(self.memory.bytes()).with_room_for(self.max_request_bytes)
    }

    /// Returns the election timeout in ticks of raft's logical clock.
    pub fn election_ticks(&self) -> usize {
        let ticks = self.election_timeout.as_nanos() / self.heartbeat_interval.as_nanos().max(1);
        let most = MAX_ELECTION_TICKS as usize;
        usize::try_from(ticks).unwrap_or(most).clamp(2 * HEARTBEAT_TICKS, most)
    }

    /// Refuses values that contradict each other or that no node can run with.
    ///
    /// Options that only the first start reads are validated by
    /// [`check_first_start`](Self::check_first_start) instead.
    pub fn check(&self) -> Result<(), Fatal> {
        if self.id == 0 {
            return Err(Fatal::new("--id is 0", "member ids start at 1"));
        }
        if self.port == 0 {
            return Err(Fatal::new(
                "--port is 0",
                "name the port that clients shall use, 1 to 65535",
            ));
        }
        if self.snapshot_count == 0 {
            return Err(Fatal::new(
                "--snapshot-count is 0",
                "use at least 1; the default is 10000",
            ));
        }
        self.check_limits()?;
        self.check_check_interval()?;
        self.check_progress_interval()?;
        self.check_timing()
    }

    fn check_limits(&self) -> Result<(), Fatal> {
        let size = self.max_request_bytes;
        if (1..=MAX_REQUEST_BYTES_CEILING).contains(&size) {
            return self.check_max_response_bytes();
        }
        Err(Fatal::new(
            format!("--max-request-bytes is {size} bytes"),
            "use 1 byte to 16MiB; the default is 1.5MiB",
        ))
    }

    /// Refuses a maximum answer that could not hold the largest value.
    fn check_max_response_bytes(&self) -> Result<(), Fatal> {
        let (size, least) = (self.max_response_bytes, 2 * self.max_request_bytes);
        if size >= least && size <= MAX_RESPONSE_BYTES_CEILING {
            return Ok(());
        }
        Err(Fatal::new(
            format!("--max-response-bytes is {size} bytes"),
            format!("use twice --max-request-bytes ({least}) to 2GiB, which is the default"),
        ))
    }

    fn check_check_interval(&self) -> Result<(), Fatal> {
        let interval = self.corruption_check_interval;
        if interval.is_zero() || (MIN_CHECK_INTERVAL..=MAX_CHECK_INTERVAL).contains(&interval) {
            return Ok(());
        }
        Err(Fatal::new(
            format!("--corruption-check-interval is {interval:?}"),
            "use 1s to 744h, or 0 to compare nothing; the default is 12h",
        ))
    }

    fn check_progress_interval(&self) -> Result<(), Fatal> {
        let interval = self.watch_progress_notify_interval;
        if (MIN_PROGRESS_INTERVAL..=MAX_DURATION).contains(&interval) {
            return Ok(());
        }
        Err(Fatal::new(
            format!("--watch-progress-notify-interval is {interval:?}"),
            "use 100ms to 24h; the default is 10m",
        ))
    }

    fn check_timing(&self) -> Result<(), Fatal> {
        let durations = [
            ("--heartbeat-interval", self.heartbeat_interval),
            ("--election-timeout", self.election_timeout),
            ("--request-timeout", self.request_timeout),
        ];
        for (option, duration) in durations {
            if duration.is_zero() {
                return Err(Fatal::new(format!("{option} is 0"), "use at least 1ms"));
            }
            if duration > MAX_DURATION {
                let what = format!("{option} is {duration:?}");
                return Err(Fatal::new(what, "use at most 24h"));
            }
        }
        let (heartbeat, election) = (self.heartbeat_interval, self.election_timeout);
        if election < heartbeat * 2 {
            return Err(Fatal::new(
                format!(
                    "--election-timeout {election:?} is shorter than two heartbeat intervals of \
                     {heartbeat:?}"
                ),
                "make it about ten times --heartbeat-interval",
            ));
        }
        if election > heartbeat * MAX_ELECTION_TICKS {
            return Err(Fatal::new(
                format!(
                    "--election-timeout {election:?} is longer than {MAX_ELECTION_TICKS} heartbeat \
                     intervals of {heartbeat:?}"
                ),
                "make it about ten times --heartbeat-interval",
            ));
        }
        Ok(())
    }

    /// Returns whether this member has stored data before. If so, the members and its own URL come
    /// from its data, and the options for them have no effect.
    pub fn has_data(&self) -> bool {
        // The log may be a link to a disk that is not mounted.
        self.node_dir().join("raft").symlink_metadata().is_ok()
    }
}
