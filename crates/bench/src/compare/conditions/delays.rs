//! Distant members and slow disks.

use std::{thread, time::Duration};

use metastore_bench::{Options as Load, Workload};

use super::{Trial, WARM_UP};
use crate::compare::{
    Result, Stop,
    cluster::{Cluster, Setup},
    relay,
    rows::{self, BUSY},
    slow_disk,
    table::{ms, thousands},
};

/// Share of `--seconds` for each load. Latencies that a delay decides need few samples.
const SHARE: f64 = 0.4;

/// Number of keys that are read.
const READ_KEYS: u64 = 50;

/// Returns the rate of steady puts: ten in each delay, and at most 1,000 a second. Clients that
/// only wait for their own answers would fall into step with each other, which real ones do not.
fn steady_rate(delay: Duration) -> u64 {
    ((10.0 / delay.as_secs_f64()).round() as u64).min(1_000)
}

/// Measures puts with a round trip between the members, and none between clients and members.
pub(super) fn distance(trial: &mut Trial, round_trip: Duration) -> Result<()> {
    let measured = relay::measure(round_trip).map_err(|cause| Stop::failed("relay", &cause))?;
    trial.record("round trip between members", "ms, median", ms(measured));
    let election_timeout = trial.options.election_timeout();
    let cluster = trial.start(Setup {
        round_trip: Some(round_trip),
        election_timeout,
        ..Setup::default()
    })?;
    let leader = cluster.leader()?;
    let places = [("the leader", leader), ("a follower", cluster.after(leader))];
    let rate = steady_rate(round_trip);
    for (place, at) in places {
        let name = format!("put, {} a second at {place}", thousands(rate));
        let load =
            Load { rate: Some(rate), ..trial.load(&cluster, at, Workload::Put, BUSY, SHARE) };
        let report = trial.run(&cluster, &name, load)?;
        trial.record_latency(&name, &report);
    }
    for (place, at) in places {
        let name = format!("put, {BUSY} clients of {place}");
        let load = trial.load(&cluster, at, Workload::Put, BUSY, SHARE);
        let report = trial.run(&cluster, &name, load)?;
        trial.record(&name, "a second", report.figures.per_second);
    }
    note_new_leader(trial, &cluster, leader)
}

/// Measures puts, and reads beside them, while each sync of every member begins late.
pub(super) fn slow_disk(trial: &mut Trial, delay: Duration) -> Result<()> {
    slow_disk::check_support().map_err(|cause| {
        Stop::NotRun(format!("syncs cannot be delayed without seccomp of Linux 5.19: {cause}"))
    })?;
    let election_timeout = trial.options.election_timeout();
    let cluster =
        trial.start(Setup { sync_delay: Some(delay), election_timeout, ..Setup::default() })?;
    let leader = cluster.leader()?;
    rows::fill(&cluster, READ_KEYS)?;
    for (name, clients) in [("put, 1 client", 1), ("put, 256 clients", BUSY)] {
        let revision = cluster.standing(leader)?.revision;
        let syncs = cluster.syncs(leader);
        let load = trial.load(&cluster, leader, Workload::Put, clients, SHARE);
        let report = trial.run(&cluster, name, load)?;
        let syncs = cluster.syncs(leader) - syncs;
        if syncs == 0 {
            return Err(Stop::Failed("the leader made no sync that could be delayed".into()));
        }
        let puts = cluster.standing(leader)?.revision - revision;
        trial.record(name, "a second", report.figures.per_second);
        trial.record(name, "ms, median", report.figures.latency_us.p50 / 1e3);
        trial.record(name, "for each sync of the leader", puts as f64 / syncs as f64);
    }
    let rate = steady_rate(delay);
    for (place, at) in [("the leader", leader), ("a follower", cluster.after(leader))] {
        let mut puts = trial.load(&cluster, leader, Workload::Put, BUSY, SHARE);
        puts.rate = Some(rate);
        // The puts outlast the reads.
        puts.duration += WARM_UP;
        let reads = Load {
            // A rate that does not divide that of the puts, so that reads meet every phase of them.
            rate: Some(rate / 7 + 1),
            key_space: READ_KEYS,
            is_filled: true,
            ..trial.load(&cluster, at, Workload::Range, 16, SHARE)
        };
        let beside = format!("put, {} a second at the leader", thousands(rate));
        let name =
            format!("linearizable read at {place}, beside {} puts a second", thousands(rate));
        let writing = thread::spawn(|| rows::run("puts beside reads", puts));
        let reads = trial.run(&cluster, &name, reads);
        let puts = writing.join().map_err(|_| Stop::Failed("the writers panicked".into()))??;
        trial.table.note_errors(trial.store, &beside, &puts.figures);
        trial.record_latency(&beside, &puts);
        trial.record_latency(&name, &reads?);
    }
    note_new_leader(trial, &cluster, leader)
}

fn note_new_leader(trial: &mut Trial, cluster: &Cluster, leader: usize) -> Result<()> {
    if cluster.leader()? != leader {
        let store = trial.store.name();
        trial.table.note(format!("The leader of {store} changed, so its places may be wrong."));
    }
    Ok(())
}
