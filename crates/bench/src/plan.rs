//! Checks the options of a run and derives its plan.

use std::{sync::Arc, thread::available_parallelism, time::Duration};

use rand::{Rng, RngExt as _};

use crate::{
    Failure,
    endpoint::{Access, Endpoint},
    grpc,
    http2::Connection,
    keys::{Content, Keys},
    kubernetes::Shape,
    plain,
    rate::Length,
    session::{Consistency, Session},
};

/// Workload of the clients.
#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
pub enum Workload {
    /// Write every key once, in order.
    Fill,
    /// Write random keys.
    Put,
    /// Read random keys.
    Range,
    /// Read all keys under random prefixes.
    List,
    /// Write random keys if unchanged since last seen; otherwise read them.
    Txn,
    /// Write and read random keys.
    Mixed,
    /// Write keys that are watched.
    Watch,
    /// Keep leases alive.
    LeaseKeepalive,
    /// Open a connection and read a random key on it.
    Connect,
    /// Write, watch, list and compact as Kubernetes does, and verify the answers.
    Kubernetes,
}

impl Workload {
    /// Returns the name on the command line.
    pub fn name(self) -> &'static str {
        match self {
            Self::Fill => "fill",
            Self::Put => "put",
            Self::Range => "range",
            Self::List => "list",
            Self::Txn => "txn",
            Self::Mixed => "mixed",
            Self::Watch => "watch",
            Self::LeaseKeepalive => "lease-keepalive",
            Self::Connect => "connect",
            Self::Kubernetes => "kubernetes",
        }
    }

    /// Returns whether the workload reads keys that must exist.
    pub fn reads(self) -> bool {
        matches!(self, Self::Range | Self::List | Self::Txn | Self::Mixed)
    }
}

/// API that the clients use.
#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
pub enum Api {
    /// etcd's gRPC API.
    Grpc,
    /// metastore's own API over HTTP/1.1.
    Http,
    /// metastore's own API over HTTP/2.
    Http2,
}

impl Api {
    /// Returns the name on the command line.
    pub fn name(self) -> &'static str {
        match self {
            Self::Grpc => "grpc",
            Self::Http => "http",
            Self::Http2 => "http2",
        }
    }
}

/// Options of a run.
#[derive(Debug, Clone)]
pub struct Options {
    /// Workload of the clients.
    pub workload: Workload,
    /// Client URLs of the members.
    pub endpoints: Vec<String>,
    /// TLS settings and user of the clients.
    pub access: Access,
    /// API that the clients use.
    pub api: Api,
    /// Number of connections that the clients share; over HTTP/1.1 each client has its own.
    pub connections: u64,
    /// Number of clients, each with one request at a time.
    pub clients: u64,
    /// Number of threads that the clients share; 0 for half of the processors.
    pub threads: usize,
    /// Number of requests. Replaces the duration.
    pub total: Option<u64>,
    /// Duration of the measurement.
    pub duration: Duration,
    /// Duration of the warm-up before the measurement.
    pub warm_up: Duration,
    /// Requests per second of all clients together; unlimited if `None`.
    pub rate: Option<u64>,
    /// Size of a key, in bytes.
    pub key_size: usize,
    /// Size of a value, in bytes.
    pub value_size: usize,
    /// Content of the values.
    pub content: Content,
    /// Number of different keys.
    pub key_space: u64,
    /// Whether all keys are known to exist, so that a workload that reads need not count them.
    pub is_filled: bool,
    /// Consistency of reads.
    pub consistency: Consistency,
    /// Number of keys in a list; a power of ten.
    pub list_keys: u64,
    /// Share of reads in a mixed workload, in percent.
    pub read_percent: u32,
    /// Number of watchers; in the workload `kubernetes`, for each kind of object.
    pub watchers: u64,
    /// Options of the workload `kubernetes`.
    pub kubernetes: Shape,
}

/// Checked plan of a run.
#[derive(Debug, Clone)]
pub struct Plan {
    /// The options.
    pub options: Options,
    /// The keys.
    pub keys: Keys,
    /// Duration or number of requests.
    pub length: Length,
    /// Number of digits in which the keys of a list differ.
    pub list_digits: usize,
    /// The members; at least one.
    endpoints: Vec<Endpoint>,
}

impl Plan {
    /// Checks the options and creates the plan.
    ///
    /// # Errors
    /// When an option is invalid.
    pub fn new(mut options: Options) -> Result<Self, Failure> {
        let endpoints: Result<Vec<_>, _> =
            options.endpoints.iter().map(|url| Endpoint::parse(url, &options.access)).collect();
        let endpoints = endpoints?;
        if endpoints.is_empty() {
            return Err(Failure::new("there is nobody to ask", "give --endpoints"));
        }
        for (name, value) in [
            ("connections", options.connections),
            ("clients", options.clients),
            ("watchers", options.watchers),
            ("rate", options.rate.unwrap_or(1)),
            ("total", options.total.unwrap_or(1)),
        ] {
            if value == 0 {
                let what = format!("--{name} is 0");
                return Err(Failure::new(what, "give at least 1, or leave it out"));
            }
        }
        options.kubernetes.check()?;
        let is_grpc_only = matches!(
            options.workload,
            Workload::Watch | Workload::LeaseKeepalive | Workload::Kubernetes
        );
        if is_grpc_only && options.api != Api::Grpc {
            let what = format!("{} is measured over gRPC only", options.workload.name());
            return Err(Failure::new(what, "leave out --api"));
        }
        let list_digits = options.list_keys.checked_ilog10().unwrap_or(0);
        if 10_u64.checked_pow(list_digits) != Some(options.list_keys)
            || (options.workload == Workload::List && options.list_keys > options.key_space)
        {
            return Err(Failure::new(
                format!("lists of {} keys cannot be made", options.list_keys),
                "give a power of ten that is not above --key-space as --list-keys",
            ));
        }
        let keys = Keys::new(options.key_space, options.key_size)?;
        let length = match (options.workload, options.total) {
            (Workload::Fill, None) => Length::Total(keys.count()),
            (Workload::Fill, Some(total)) if total > keys.count() => {
                return Err(Failure::new(
                    format!("--total is {total}, but --key-space has {} keys", keys.count()),
                    "each key is written once: raise --key-space, or leave out --total",
                ));
            }
            (_, Some(total)) => Length::Total(total),
            // Watches have no warm-up: events and writes count from the first write on.
            (Workload::Watch | Workload::Kubernetes, None) => {
                Length::Time { warm_up: Duration::ZERO, measured: options.duration }
            }
            (_, None) => Length::Time { warm_up: options.warm_up, measured: options.duration },
        };
        options.connections = options.connections.min(options.clients.max(options.watchers));
        if options.threads == 0 {
            options.threads = available_parallelism().map_or(1, |all| all.get().div_ceil(2));
        }
        Ok(Self { options, keys, length, list_digits: list_digits as usize, endpoints })
    }

    /// Returns the plan that writes every key once.
    pub fn to_fill(&self) -> Self {
        let workload = Workload::Fill;
        let options = Options { workload, rate: None, ..self.options.clone() };
        Self { options, length: Length::Total(self.keys.count()), ..self.clone() }
    }

    /// Creates `count` sessions, grouped by thread. Connections are spread over the members.
    pub fn sessions(&self, count: u64) -> Vec<Vec<Session>> {
        let threads = self.options.threads.max(1);
        let mut sessions: Vec<Vec<Session>> = (0..threads).map(|_| Vec::new()).collect();
        let connections = self.connections();
        for number in 0..count as usize {
            // Sessions that share a connection run on one thread.
            let shared = number % connections.len();
            let (place, session) = match self.options.api {
                Api::Http => {
                    let member = &self.endpoints[number % self.endpoints.len()];
                    (number, Session::Plain(plain::Client::alone(member.clone())))
                }
                Api::Grpc => (shared, Session::Grpc(grpc::Client::new(&connections[shared]))),
                Api::Http2 => {
                    (shared, Session::Plain(plain::Client::sharing(&connections[shared])))
                }
            };
            sessions[place % threads].push(session);
        }
        sessions
    }

    /// Creates a session with a connection of its own to a random member.
    pub fn session(&self, random: &mut impl Rng) -> Session {
        let member = self.endpoints[random.random_range(0..self.endpoints.len())].clone();
        match self.options.api {
            Api::Http => Session::Plain(plain::Client::alone(member)),
            Api::Grpc => Session::Grpc(grpc::Client::new(&Connection::new(member))),
            Api::Http2 => Session::Plain(plain::Client::sharing(&Connection::new(member))),
        }
    }

    /// Returns the members; at least one.
    pub fn members(&self) -> &[Endpoint] {
        &self.endpoints
    }

    /// Returns the number of connections that the clients use.
    pub fn connections_used(&self) -> u64 {
        match (self.options.workload, self.options.api) {
            (Workload::Connect, _) | (_, Api::Http) => self.options.clients,
            (_, Api::Grpc | Api::Http2) => self.options.connections,
        }
    }

    /// Returns the connections that the clients share.
    pub fn connections(&self) -> Vec<Arc<Connection>> {
        let members = self.endpoints.iter().cycle();
        let numbers = 0..self.options.connections;
        numbers.zip(members).map(|(_, member)| Connection::new(member.clone())).collect()
    }
}

#[cfg(test)]
pub mod tests {
    use super::*;

    /// Returns the default options of a run.
    pub fn options(workload: Workload) -> Options {
        Options {
            workload,
            endpoints: vec!["http://127.0.0.1:1".into(), "http://127.0.0.1:2".into()],
            access: Access::default(),
            api: Api::Grpc,
            connections: 8,
            clients: 64,
            threads: 2,
            total: None,
            duration: Duration::from_secs(1),
            warm_up: Duration::ZERO,
            rate: None,
            key_size: 18,
            value_size: 256,
            content: Content::Random,
            key_space: 1_000,
            is_filled: false,
            consistency: Consistency::Linearizable,
            list_keys: 100,
            read_percent: 90,
            watchers: 10,
            kubernetes: Shape::default(),
        }
    }

    #[test]
    fn sessions_are_spread_evenly() {
        let plan = Plan::new(options(Workload::Put)).expect("a plan");
        let counts = |count| plan.sessions(count).iter().map(Vec::len).collect::<Vec<_>>();
        assert_eq!(counts(64), [32, 32]);
        assert_eq!(counts(3), [2, 1]);
        let one = Options { clients: 1, watchers: 1, ..options(Workload::Put) };
        assert_eq!(Plan::new(one).expect("a plan").options.connections, 1);
    }

    #[test]
    fn fill_writes_every_key_or_the_given_total() {
        for (total, length) in [(None, 1_000), (Some(7), 7), (Some(1_000), 1_000)] {
            let plan = Plan::new(Options { total, ..options(Workload::Fill) }).expect("a plan");
            assert_eq!(plan.length, Length::Total(length));
        }
    }

    #[test]
    fn invalid_options_are_rejected_with_a_remedy() {
        let wrong = [
            ("--endpoints", Options { endpoints: vec![], ..options(Workload::Put) }),
            ("--clients", Options { clients: 0, ..options(Workload::Put) }),
            ("--rate", Options { rate: Some(0), ..options(Workload::Put) }),
            ("--api", Options { api: Api::Http, ..options(Workload::Watch) }),
            ("--list-keys", Options { list_keys: 99, ..options(Workload::List) }),
            ("--list-keys", Options { list_keys: 0, ..options(Workload::List) }),
            ("--list-keys", Options { list_keys: 10_000, ..options(Workload::List) }),
            ("--key-size", Options { key_size: 3, ..options(Workload::Put) }),
            ("--key-space", Options { total: Some(1_001), ..options(Workload::Fill) }),
        ];
        for (option, options) in wrong {
            let failure = Plan::new(options).expect_err(option).to_string();
            assert!(failure.contains(option), "{failure}");
        }
    }
}
