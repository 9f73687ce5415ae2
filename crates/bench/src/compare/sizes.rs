//! Measures how a store behaves with more data: memory, startup time, write throughput, and how a
//! member that catches up affects the others.

use std::{
    thread,
    time::{Duration, Instant},
};

use metastore_bench::{Options, Workload};

use super::{
    Result, Stop,
    cluster::{Cluster, Setup, Store, until_it_answers},
    rows::{BUSY, KEY_SPACE, fill, options, run},
    table::{Quantity, Table, median, mib},
};

/// Number of keys for measuring memory and startup.
const MANY_KEYS: u64 = 1_000_000;

/// Number of keys for measuring write throughput with much data.
const MOST_KEYS: u64 = 3_000_000;

/// How often writes are measured with few and with many keys, alternately: if the machine becomes
/// slower meanwhile, both are affected.
const TURNS: u32 = 12;

/// Minimum duration of a turn. All turns together are long enough for at least one compaction of
/// the earlier writes; compactions come in bursts.
const TURN: Duration = Duration::from_secs(20);

/// Writes that a stopped member misses: 1 GiB, in large values so that writing does not take long.
const AWAY_KEYS: u64 = 65_536;
const AWAY_VALUE_BYTES: usize = 16 << 10;

/// Writes per second while a member catches up: few enough that only the catch-up disturbs them.
const RATE: u64 = 500;

/// Duration of each measurement of writes during a catch-up.
const BESIDE: Duration = Duration::from_secs(1);

/// Number of such measurements before the catch-up, about as many as during it.
const BEFORE: usize = 10;

/// Idle time of the cluster before these measurements. Meanwhile its members compact the last
/// writes, and the kernel flushes them to the disk; both would disturb the measured writes.
const REST: Duration = Duration::from_secs(30);

/// How often the catch-up is measured, each time on a new cluster.
const CATCH_UPS: u32 = 3;

/// Maximum time for a member to catch up.
const CATCH_UP_LIMIT: Duration = Duration::from_secs(300);

const MEMORY: &str = "memory, 1,000,000 keys";
const START: &str = "start, 1,000,000 keys";
const MOST: &str = "put, 3,000,000 keys";
const MISSED: &str = "1 GiB missed by a member";

/// Names of the measurements.
pub const NAMES: [&str; 4] = [MEMORY, START, MOST, MISSED];

/// Measures a store with more data, and adds the values to the table. Skips measurements that
/// `--only` does not select.
///
/// # Errors
/// When the store cannot be run.
pub fn measure(comparison: &super::Options, store: Store, table: &mut Table) -> Result<()> {
    let start = || comparison.start(store, Setup::default());
    if [MEMORY, START, MOST].iter().any(|name| comparison.selects(name)) {
        more_keys(store, start, comparison.measured(), table)?;
    }
    if comparison.selects(MISSED) {
        (0..CATCH_UPS).try_for_each(|_| catch_up(store, start()?, table))?;
    }
    Ok(())
}

fn more_keys(
    store: Store,
    start_cluster: impl Fn() -> Result<Cluster>,
    measured: Duration,
    table: &mut Table,
) -> Result<()> {
    let mut cluster = start_cluster()?;
    fill(&cluster, MANY_KEYS)?;
    table.add_value(store, MEMORY, Quantity::Mib, mib(cluster.memory("VmRSS")?));
    cluster.stop_all()?;
    let start = cluster.start_all()?;
    table.add_value(store, START, Quantity::Ms, start.as_secs_f64() * 1e3);
    eprintln!("  with 1,000,000 keys a start took {start:?}");
    fill(&cluster, MOST_KEYS)?;
    let few_keys = start_cluster()?;
    fill(&few_keys, KEY_SPACE)?;
    let (mut most, mut few) = (0.0, 0.0);
    for turn in 1..=TURNS {
        let (of_most, of_few) =
            (put(&cluster, MOST_KEYS, measured)?, put(&few_keys, KEY_SPACE, measured)?);
        eprintln!(
            "  turn {turn} of {TURNS}: {of_most:.0} puts a second, {of_few:.0} with few keys"
        );
        most += of_most / f64::from(TURNS);
        few += of_few / f64::from(TURNS);
    }
    table.add_value(store, MOST, Quantity::PerSecond, most);
    table.add_value(store, MOST, Quantity::PercentOfFew, 100.0 * most / few);
    few_keys.check()?;
    cluster.check()
}

/// Measures how a returning member affects the write latency of the others, and how fast it catches
/// up.
fn catch_up(store: Store, mut cluster: Cluster, table: &mut Table) -> Result<()> {
    fill(&cluster, KEY_SPACE)?;
    let away = cluster.after(cluster.leader()?);
    cluster.stop(away)?;
    let large = Options {
        value_size: AWAY_VALUE_BYTES,
        key_space: AWAY_KEYS,
        ..options(&cluster, Workload::Fill, 64)
    };
    run("fill without a member", large)?;
    thread::sleep(REST);
    // Writes go only to the other members: the returning member answers only after it has caught
    // up.
    let beside = Options {
        rate: Some(RATE),
        duration: BESIDE,
        warm_up: Duration::ZERO,
        ..options(&cluster, Workload::Put, 64)
    };
    let before = (0..BEFORE).map(|_| p99(&beside)).collect::<Result<Vec<_>>>()?;
    let begun = Instant::now();
    cluster.start_one(away)?;
    let endpoint = cluster.endpoint(away);
    let access = cluster.clients().clone();
    let waiting =
        thread::spawn(move || until_it_answers(&endpoint, &access, begun + CATCH_UP_LIMIT));
    // Each measurement begins before the member has caught up.
    let mut meanwhile = vec![p99(&beside)?];
    while !waiting.is_finished() {
        meanwhile.push(p99(&beside)?);
    }
    let answered = waiting.join().ok().flatten();
    let answered = answered.ok_or_else(|| Stop::Failed("a member does not catch up".into()))?;
    let took = answered - begun;
    let bytes = AWAY_KEYS * AWAY_VALUE_BYTES as u64;
    let rate = mib(bytes) / took.as_secs_f64();
    table.add_value(store, MISSED, Quantity::MibPerSecond, rate);
    // The median, not the maximum: a virtual machine sometimes stalls its disk for tenths of a
    // second, for instance when it returns memory, and that would decide the result.
    if let (Some(meanwhile), Some(before)) = (median(&meanwhile), median(&before)) {
        table.add_value(store, MISSED, Quantity::TimesUndisturbed, meanwhile / before);
    }
    eprintln!("  a member that missed 1 GiB was back after {took:?}");
    eprintln!("  p99 of puts in each second: {}; before: {}", all_ms(&meanwhile), all_ms(&before));
    cluster.check()
}

/// Runs a write load and returns its 99th percentile latency, in milliseconds.
fn p99(load: &Options) -> Result<f64> {
    Ok(run("put beside a catch-up", load.clone())?.figures.latency_us.p99 / 1e3)
}

fn all_ms(values: &[f64]) -> String {
    let values: Vec<_> = values.iter().map(|value| format!("{value:.1}")).collect();
    format!("{} ms", values.join(", "))
}

fn put(cluster: &Cluster, key_space: u64, duration: Duration) -> Result<f64> {
    let duration = duration.max(TURN);
    let load = Options { key_space, duration, ..options(cluster, Workload::Put, BUSY) };
    Ok(run("put", load)?.figures.per_second)
}
