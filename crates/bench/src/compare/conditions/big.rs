//! One member with more data than memory.

use std::{
    thread,
    time::{Duration, Instant},
};

use metastore_bench::{Options as Load, Workload};

use super::Trial;
use crate::compare::{
    Result, Stop,
    cluster::Cluster,
    rows::{self, BUSY},
    table::{mib, ms, thousands},
    usage::{self, Device},
};

/// Number and size of the values: 3 GiB.
const KEYS: u64 = 1_572_864;
const VALUE_BYTES: usize = 2 << 10;

/// Memory of the member in the second half, unless `--memory` is given.
const MEMORY_BYTES: u64 = 512 << 20;

/// Number of keys in a page of Kubernetes.
const PAGE_KEYS: i64 = 500;

/// Time without a change after which the size on the disk counts as final, and the longest wait.
const STEADY: Duration = Duration::from_secs(30);
const SHRINK_LIMIT: Duration = Duration::from_secs(180);

/// Measures the same loads without and with a limit on memory, and then a compaction.
pub(super) fn measure(trial: &mut Trial) -> Result<()> {
    let keys = trial.options.pick(KEYS, 2_000);
    let live = keys * VALUE_BYTES as u64;
    trial.table.note(format!("{} values of 2 KiB: {:.0} MiB.", thousands(keys), mib(live)));
    trial.table.note("etcd maps its file into memory, so it reads without read calls.");
    let mut cluster = Cluster::start(trial.store, trial.options.program(trial.store), 1)?;
    let filled_per_second = fill(trial, &cluster, keys)?;
    trial.record("fill", "a second", filled_per_second);
    let free = loads(trial, &cluster, keys, "no limit")?;
    let size = usage::size_on_disk(&cluster.data_dir(0));
    record_size(trial, "on disk after the fill and those puts", size, live);

    // Pages that are cached already would not count towards the limit.
    cluster.stop_all()?;
    usage::evict(&cluster.data_dir(0))?;
    let memory = trial.options.memory.unwrap_or(MEMORY_BYTES);
    let limit = format!("{} MiB", memory >> 20);
    cluster.limit_memory(Some(memory));
    trial.table.note(cluster.describe_memory());
    let limited = cluster.start_all().and_then(|start| {
        trial.record(&format!("{limit}: start"), "ms until it serves", ms(start));
        loads(trial, &cluster, keys, &limit)
    });
    if let Ok(limited) = limited {
        let name = format!("{limit}: put, 256 clients");
        trial.record(&name, "of the rate without a limit", limited / free);
    }

    // The compaction is measured also if the limit has killed the member.
    if limited.is_err() {
        cluster.kill(0);
        cluster.limit_memory(None);
        cluster.start_all()?;
    }
    let size = compact(trial, &cluster)?;
    record_size(trial, "on disk after a compaction", size, live);
    limited.map(drop)
}

fn record_size(trial: &mut Trial, name: &str, size: u64, live: u64) {
    trial.record(name, "MiB", mib(size));
    trial.record(name, "times the values", size as f64 / live as f64);
}

/// Measures the first page and the count of stores that fit into memory.
pub(super) fn first_pages(trial: &mut Trial) -> Result<()> {
    let cluster = Cluster::start(trial.store, trial.options.program(trial.store), 1)?;
    for keys in trial.options.pick([3_000, 300_000], [100, 1_000]) {
        fill(trial, &cluster, keys)?;
        page_and_count(trial, &cluster, keys, &format!("{} keys", thousands(keys)))?;
    }
    Ok(())
}

/// Writes this many keys. Returns the puts per second.
fn fill(trial: &mut Trial, cluster: &Cluster, keys: u64) -> Result<f64> {
    let fill = Load {
        key_space: keys,
        value_size: VALUE_BYTES,
        ..rows::options(cluster, Workload::Fill, BUSY)
    };
    Ok(trial.run(cluster, "fill", fill)?.figures.per_second)
}

/// Measures one first page and one count, under names that begin with `prefix`.
fn page_and_count(trial: &mut Trial, cluster: &Cluster, keys: u64, prefix: &str) -> Result<()> {
    for (name, page_keys) in [("first page of 500 keys", PAGE_KEYS), ("count", 0)] {
        let name = format!("{prefix}: {name}");
        let from_files = cluster.io("rchar")?;
        let from_disk = cluster.io("read_bytes")?;
        let begun = Instant::now();
        let count = metastore_bench::first_page(&cluster.endpoint(0), cluster.clients(), page_keys);
        let took = begun.elapsed();
        cluster.check()?;
        match count {
            Ok(count) if count == keys => trial.record(&name, "ms", ms(took)),
            Ok(count) => return Err(Stop::Failed(format!("{name}: {count} of {keys} keys"))),
            Err(error) => trial.table.note(format!("{}, {name}: {error}", trial.store.name())),
        }
        trial.record(&name, "MiB of read calls", mib(cluster.io("rchar")? - from_files));
        trial.record(&name, "MiB from the disk", mib(cluster.io("read_bytes")? - from_disk));
    }
    Ok(())
}

/// Measures a page, a count, random reads and puts. Returns the puts per second.
fn loads(trial: &mut Trial, cluster: &Cluster, keys: u64, memory: &str) -> Result<f64> {
    page_and_count(trial, cluster, keys, memory)?;
    let load = |trial: &Trial, workload, clients, share| Load {
        key_space: keys,
        value_size: VALUE_BYTES,
        is_filled: true,
        ..trial.load(cluster, 0, workload, clients, share)
    };

    // The warm-up is a run of its own, so that the disk's counter covers only measured reads.
    let name = format!("{memory}: random read, 64 clients");
    trial.run(cluster, &name, load(trial, Workload::Range, 64, 0.4))?;
    let before = Device::of(&cluster.data_dir(0));
    let reads = Load { warm_up: Duration::ZERO, ..load(trial, Workload::Range, 64, 1.2) };
    let report = trial.run(cluster, &name, reads)?;
    trial.record(&name, "a second", report.figures.per_second);
    if let Some((before, after)) = before.zip(Device::of(&cluster.data_dir(0))) {
        let reads = (after.reads - before.reads) as f64;
        trial.record(&name, "disk reads each", reads / report.figures.operations as f64);
    }

    // Puts run long enough to fill the write buffers.
    let name = format!("{memory}: put, 256 clients");
    let report = trial.run(cluster, &name, load(trial, Workload::Put, BUSY, 3.0))?;
    trial.record(&name, "a second", report.figures.per_second);
    trial.record(&name, "ms, p99", report.figures.latency_us.p99 / 1e3);
    trial.record(&format!("{memory}: memory"), "MiB at most", mib(cluster.memory("VmHWM")?));
    Ok(report.figures.per_second)
}

/// Discards all history, and returns the size on the disk once it no longer changes.
fn compact(trial: &Trial, cluster: &Cluster) -> Result<u64> {
    let revision = cluster.standing(0)?.revision;
    metastore_bench::compact(&cluster.endpoint(0), cluster.clients(), revision)
        .map_err(|error| Stop::failed("compact", &error))?;
    let steady = trial.options.pick(STEADY, Duration::ZERO);
    let begun = Instant::now();
    let mut changed = begun;
    let mut size = usage::size_on_disk(&cluster.data_dir(0));
    while changed.elapsed() < steady && begun.elapsed() < SHRINK_LIMIT {
        thread::sleep(Duration::from_secs(1));
        cluster.check()?;
        let now = usage::size_on_disk(&cluster.data_dir(0));
        if now.abs_diff(size) >= 1 << 20 {
            changed = Instant::now();
        }
        size = now;
    }
    Ok(size)
}
