//! Definitions of the loads, and the measurements taken from each.

use std::{fmt, time::Duration};

use metastore_bench::{Api, Consistency, Content, Options, Report, Workload, kubernetes::Shape};

use super::{
    Result, Stop,
    cluster::{Cluster, Store},
};

/// Number of keys that all loads use.
pub const KEY_SPACE: u64 = 100_000;

/// Number of keys in a list.
const LIST_KEYS: u64 = 10_000;

/// Warm-up before the measured time of each load.
const WARM_UP: Duration = Duration::from_secs(1);

/// Load to run on a store.
#[derive(Debug, Clone, Copy)]
pub struct Load {
    /// Name in the table.
    pub name: &'static str,
    workload: Workload,
    api: Api,
    clients: u64,
    /// Connections that the clients share; over HTTP/1.1 each client has its own.
    connections: u64,
    consistency: Consistency,
    content: Content,
    rate: Option<u64>,
}

/// Number of connections that the clients of a load share.
const SHARED: u64 = 8;

/// Number of clients of a load that saturates the cluster.
pub const BUSY: u64 = 256;

const fn load(name: &'static str, workload: Workload, clients: u64) -> Load {
    Load {
        name,
        workload,
        api: Api::Grpc,
        clients,
        connections: SHARED,
        consistency: Consistency::Linearizable,
        content: Content::Random,
        rate: None,
    }
}

/// Offset between the first loads of successive rounds. It is coprime to the number of loads, so
/// that every load comes first in some round.
const LOADS_APART: usize = 3;

/// Writes per second while the latency of watch events is measured.
const WATCHED_RATE: u64 = 20;

/// All loads, in the order in which the first round runs them. The HTTP writes, which run on
/// metastore only, are followed by reads: otherwise their compaction would slow down writes that
/// are measured on both stores.
const LOADS: [Load; 13] = [
    load("put, 256 clients", Workload::Put, BUSY),
    Load {
        connections: BUSY,
        ..load("put, 256 clients with a connection each", Workload::Put, BUSY)
    },
    load("put, 1 client of the leader", Workload::Put, 1),
    Load { api: Api::Http, ..load("put over HTTP/1.1, 256 clients", Workload::Put, BUSY) },
    Load { api: Api::Http2, ..load("put over HTTP/2, 256 clients", Workload::Put, BUSY) },
    load("linearizable read, 256 clients", Workload::Range, BUSY),
    Load {
        consistency: Consistency::Serializable,
        ..load("serializable read, 256 clients", Workload::Range, BUSY)
    },
    load("list of 10,000 keys, 8 clients", Workload::List, 8),
    load("compare and put or read, 256 clients", Workload::Txn, BUSY),
    Load {
        content: Content::Compressible,
        ..load("put, 256 clients, compressible", Workload::Put, BUSY)
    },
    Load {
        content: Content::Compressible,
        ..load("compare and put or read, 256 clients, compressible", Workload::Txn, BUSY)
    },
    load("watch, 1,000 watchers, 64 clients write", Workload::Watch, 64),
    Load {
        rate: Some(WATCHED_RATE),
        ..load("watch, 1,000 watchers, 20 writes a second", Workload::Watch, 8)
    },
];

/// Loads that show the cost of TLS and of users.
pub const OF_PROTECTION: [Load; 2] = [LOADS[0], LOADS[5]];

/// Load that shows the cost of a connection.
pub const CONNECT: Load = Load {
    consistency: Consistency::Serializable,
    ..load("connection with one read, 64 clients", Workload::Connect, 64)
};

/// Returns the loads in the order of a round, counted from 1. Each round begins with another load:
/// otherwise the compaction of earlier writes would slow down the same load every time.
pub fn loads_of(round: u32) -> impl Iterator<Item = &'static Load> {
    let first = round.saturating_sub(1) as usize * LOADS_APART;
    LOADS.iter().cycle().skip(first).take(LOADS.len())
}

/// Result of a load.
#[derive(Debug)]
pub struct Measured {
    /// The load's name.
    pub name: &'static str,
    /// Result that the clients measured.
    pub report: Report,
    /// CPU time that the members used per operation. Operations of the warm-up count too.
    pub cpu_per_operation: Duration,
}

impl Load {
    /// Returns whether this load runs on a store.
    pub fn runs_on(&self, store: Store) -> bool {
        store == Store::Metastore || self.api == Api::Grpc
    }

    /// Runs the load on a cluster.
    ///
    /// # Errors
    /// When no request succeeded.
    pub fn run(&self, cluster: &Cluster, comparison: &super::Options) -> Result<Measured> {
        let endpoints = match self.clients {
            // A write through a follower takes longer, and which member leads is chance.
            1 => vec![cluster.endpoint(cluster.leader()?)],
            _ => cluster.endpoints(),
        };
        let options = comparison.shorten(Options {
            endpoints,
            api: self.api,
            connections: self.connections,
            duration: comparison.measured(),
            rate: self.rate,
            consistency: self.consistency,
            content: self.content,
            key_space: key_space(comparison),
            ..options(cluster, self.workload, self.clients)
        });
        let warm_up = options.warm_up;
        let before = cluster.cpu()?;
        let report = run(self.name, options)?;
        let cpu = cluster.cpu()? - before;
        let done = match &report.puts {
            // Watch loads have no warm-up.
            Some(_) => report.figures.operations as f64,
            None => report.figures.per_second * (warm_up.as_secs_f64() + report.figures.seconds),
        };
        let cpu_per_operation = cpu.div_f64(done.max(1.0));
        Ok(Measured { name: self.name, report, cpu_per_operation })
    }
}

/// Returns the number of keys of the loads. A quick run has those of one list.
pub fn key_space(comparison: &super::Options) -> u64 {
    comparison.pick(KEY_SPACE, LIST_KEYS)
}

/// Returns the options that loads have in common: `clients` clients on eight connections to the
/// running members, and values of 256 bytes.
pub fn options(cluster: &Cluster, workload: Workload, clients: u64) -> Options {
    Options {
        workload,
        endpoints: cluster.endpoints(),
        access: cluster.clients().clone(),
        api: Api::Grpc,
        connections: SHARED,
        clients,
        threads: 0,
        total: None,
        duration: WARM_UP,
        warm_up: WARM_UP,
        rate: None,
        key_size: 18,
        value_size: 256,
        content: Content::Random,
        key_space: KEY_SPACE,
        is_filled: false,
        consistency: Consistency::Linearizable,
        list_keys: LIST_KEYS,
        read_percent: 90,
        watchers: 1_000,
        kubernetes: Shape::default(),
    }
}

/// Runs a load. `name` identifies it in the error message.
///
/// # Errors
/// When no request succeeded.
pub fn run(name: &str, options: Options) -> Result<Report> {
    metastore_bench::run(options).map_err(|failure| Stop::Failed(format!("{name}: {failure}")))
}

/// Writes `key_space` keys, each once.
///
/// # Errors
/// When no write succeeded.
pub fn fill(cluster: &Cluster, key_space: u64) -> Result<()> {
    run("fill", Options { key_space, ..options(cluster, Workload::Fill, BUSY) }).map(drop)
}

impl fmt::Display for Measured {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let figures = &self.report.figures;
        write!(
            f,
            "{:.0} a second, p50 {:.2} ms, p99 {:.2} ms; members {:.0} µs each, client {:.0} % of a \
             processor",
            figures.per_second,
            figures.latency_us.p50 / 1e3,
            figures.latency_us.p99 / 1e3,
            self.cpu_per_operation.as_secs_f64() * 1e6,
            self.report.client_cpu_share * 100.0,
        )?;
        for (kind, count) in &figures.errors {
            write!(f, "; {count} × {kind}")?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn the_cost_of_protection_is_that_of_puts_and_reads() {
        let names = OF_PROTECTION.map(|load| load.name);
        assert_eq!(names, ["put, 256 clients", "linearizable read, 256 clients"]);
    }

    #[test]
    fn every_round_runs_all_loads_and_begins_with_another() {
        let names = |round| loads_of(round).map(|load| load.name).collect::<Vec<_>>();
        let rounds: Vec<_> = (1..=LOADS.len() as u32).map(names).collect();
        assert_eq!(rounds[0], LOADS.map(|load| load.name));
        let first: BTreeSet<_> = rounds.iter().map(|names| names[0]).collect();
        assert_eq!(first.len(), LOADS.len());
        for names in rounds {
            assert_eq!(BTreeSet::from_iter(names), first);
        }
    }
}
