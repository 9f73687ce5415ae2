//! Processor time and written bytes: without requests, and for each write.

use std::{
    collections::BTreeMap,
    process, thread,
    time::{Duration, Instant},
};

use metastore_bench::{Content, Options as Load, Workload, kubernetes::Shape};

use super::Trial;
use crate::compare::{
    MEMBERS, Result,
    cluster::{Setup, Store},
    rows::{self, BUSY, KEY_SPACE},
    table::{mib, ms},
    usage::{self, Device, Threads},
};

/// Time in which new members finish their start before they count as idle.
const SETTLING: Duration = Duration::from_secs(4);

/// Share of a put's processor time below which a thread is not listed.
const LISTED_SHARE: f64 = 0.005;

/// Writes per second of the row `kubernetes`. Both stores hold it, so they do the same work.
const KUBERNETES_RATE: u64 = 500;

/// Measures the mean of a member that gets no requests.
pub(super) fn idle(trial: &mut Trial) -> Result<()> {
    let cluster = trial.start(Setup::default())?;
    thread::sleep(trial.options.pick(SETTLING, Duration::ZERO));
    let written = cluster.io("write_bytes")?;
    let before = Threads::of(cluster.pids())?;
    let begun = Instant::now();
    thread::sleep(trial.options.pick(2 * trial.options.measured(), Duration::from_millis(300)));
    let threads = Threads::of(cluster.pids())?.since(&before);
    let member_seconds = begun.elapsed().as_secs_f64() * MEMBERS as f64;
    let written = cluster.io("write_bytes")? - written;
    let cpu = threads.iter().map(|thread| thread.cpu).sum();
    let switches: u64 = threads.iter().map(|thread| thread.switches).sum();
    cluster.check()?;
    for (unit, value) in [
        ("ms of processor time a second", ms(cpu) / member_seconds),
        ("context switches a second", switches as f64 / member_seconds),
        ("bytes written a second", written as f64 / member_seconds),
        ("MiB of memory", mib(cluster.memory("VmRSS")?) / MEMBERS as f64),
    ] {
        trial.record("idle member", unit, value);
    }
    Ok(())
}

/// Measures the processor time of the leader for a put, and the share of each of its threads.
pub(super) fn threads(trial: &mut Trial) -> Result<()> {
    let cluster = trial.start(Setup::default())?;
    let leader = cluster.leader()?;
    // Only metastore's threads have a job each. For etcd, the sum needs no long fill.
    let is_metastore = trial.store == Store::Metastore;
    let key_space = trial.options.pick(KEY_SPACE, 100);
    if is_metastore {
        rows::fill(&cluster, key_space)?;
    }
    let revision = cluster.standing(leader)?.revision;
    let before = Threads::of(cluster.pid(leader))?;
    let name = "put, 256 clients of the leader";
    let share = if is_metastore { 2.0 } else { 1.0 };
    let load = Load { key_space, ..trial.load(&cluster, leader, Workload::Put, BUSY, share) };
    let report = trial.run(&cluster, name, load)?;
    let threads = Threads::of(cluster.pid(leader))?.since(&before);
    let puts = (cluster.standing(leader)?.revision - revision) as f64;
    let mut by_name = BTreeMap::<_, f64>::new();
    for thread in threads {
        *by_name.entry(thread.name).or_default() += thread.cpu.as_secs_f64() * 1e6 / puts;
    }
    let all: f64 = by_name.values().sum();
    trial.record(name, "a second", report.figures.per_second);
    trial.record("all threads", "µs for each put", all);
    for (name, time) in
        by_name.iter().filter(|(_, time)| is_metastore && **time >= all * LISTED_SHARE)
    {
        trial.record(&format!("threads `{name}`"), "µs for each put", *time);
    }
    Ok(())
}

/// Measures the bytes that all members write for each write of a client.
pub(super) fn written(trial: &mut Trial) -> Result<()> {
    for (name, workload, value_size, content) in [
        ("put, 256 B", Workload::Put, 256, Content::Random),
        ("compare and put, 8 KiB", Workload::Txn, 8 << 10, Content::Random),
        ("compare and put, 8 KiB, compressible", Workload::Txn, 8 << 10, Content::Compressible),
    ] {
        let mut cluster = trial.start(Setup::default())?;
        let key_space = trial.options.pick(4_000, 50);
        let fill =
            Load { key_space, value_size, content, ..rows::options(&cluster, Workload::Fill, 64) };
        // A number of requests, so that both stores hold the same history in the end.
        let load = Load { workload, total: Some(5 * key_space), is_filled: true, ..fill.clone() };
        let leader = cluster.leader()?;
        let revision = cluster.standing(leader)?.revision;
        let directory = cluster.data_dir(leader);
        rustix::fs::sync();
        let device = Device::of(&directory);
        let before = usage::io(process::id(), "write_bytes")? + cluster.io("write_bytes")?;
        trial.run(&cluster, name, fill)?;
        let cpu = cluster.cpu()?;
        let report = trial.run(&cluster, name, load)?;
        let cpu = (cluster.cpu()? - cpu).div_f64(report.figures.operations as f64);
        let writes = (cluster.standing(leader)?.revision - revision) as f64;
        // Bytes count until a clean stop, so that none is left in a write buffer. The counters of
        // the members have then passed to this process.
        cluster.stop_all()?;
        rustix::fs::sync();
        let bytes = usage::io(process::id(), "write_bytes")? - before;
        trial.record(name, "a second, 64 clients", report.figures.per_second);
        trial.record(name, "µs of processor time each, all members", cpu.as_secs_f64() * 1e6);
        trial.record(name, "KiB for each write, all members", bytes as f64 / writes / 1024.0);
        if let Some((before, after)) = device.zip(Device::of(&directory)) {
            let bytes = after.written_bytes - before.written_bytes;
            trial.record(name, "KiB for each write, whole disk", bytes as f64 / writes / 1024.0);
        }
    }
    trial.table.note(
        "The counters of the members count whole pages of the page cache, which may be far larger \
         than what reaches the disk. The disk counts other programs too.",
    );
    Ok(())
}

/// Measures the processor time and the written bytes of all members under the load of Kubernetes,
/// from its fill to a clean stop.
pub(super) fn kubernetes(trial: &mut Trial) -> Result<()> {
    let mut cluster = trial.start(Setup::default())?;
    let duration = trial.options.pick(5 * trial.options.measured(), Duration::from_secs(1));
    let shape = Shape {
        nodes: trial.options.pick(1_000, 10),
        pods: trial.options.pick(1_000, 10),
        list_interval: duration / 10,
        compact_interval: duration / 3,
        ..Shape::default()
    };
    let load = Load {
        duration,
        warm_up: Duration::ZERO,
        rate: Some(KUBERNETES_RATE),
        // Each of three API servers watches each kind once.
        watchers: 3,
        kubernetes: shape,
        ..rows::options(&cluster, Workload::Kubernetes, 64)
    };
    let name = "writes, watches, lists and compactions";
    rustix::fs::sync();
    let written = usage::io(process::id(), "write_bytes")? + cluster.io("write_bytes")?;
    let cpu = cluster.cpu()?;
    let report = trial.run(&cluster, name, load)?;
    let cpu = cluster.cpu()? - cpu;
    cluster.stop_all()?;
    let written = usage::io(process::id(), "write_bytes")? - written;
    trial.record(name, "writes a second", report.figures.per_second);
    trial.record(name, "ms of processor time, all members", ms(cpu));
    trial.record(name, "MiB written, all members", mib(written));
    Ok(())
}
