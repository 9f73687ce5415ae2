//! Measures the work of reads, as RocksDB counts it for each thread.

use rocksdb::{
    PerfContext, PerfStatsLevel,
    perf::{PerfMetric, set_perf_stats},
};

use super::*;

/// RocksDB work that a thread has caused.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Effort {
    /// Steps of iterators from one row to the next.
    pub steps: u64,
    /// Removed rows that iterators have passed over.
    pub removed_rows: u64,
    /// Values read from blob files.
    pub values_apart: u64,
    /// Bytes of the values that were looked up by their keys.
    pub bytes_got: u64,
    /// Bytes of the keys and values that iterators have returned.
    pub bytes_scanned: u64,
    /// Lookups in table files whose Bloom filter did not rule the key out.
    pub filters_passed: u64,
}

/// Returns the work that `read` causes on this thread.
pub fn effort_of<T>(read: impl FnOnce() -> T) -> Effort {
    set_perf_stats(PerfStatsLevel::EnableCount);
    let mut context = PerfContext::default();
    context.reset();
    read();
    // The `rocksdb` crate has no constants for the newer counters.
    let report = context.report(false);
    let counter = |name: &str| {
        let found = report.split(", ").find_map(|counter| counter.strip_prefix(name));
        let number = found.and_then(|rest| rest.strip_prefix(" = "));
        number.and_then(|number| number.parse().ok()).expect("a counter of RocksDB")
    };
    let bytes_got =
        context.metric(PerfMetric::GetReadBytes) + context.metric(PerfMetric::MultigetReadBytes);
    set_perf_stats(PerfStatsLevel::Disable);
    Effort {
        steps: counter("iter_next_count"),
        removed_rows: counter("internal_delete_skipped_count"),
        values_apart: counter("blob_read_count"),
        bytes_got,
        bytes_scanned: counter("iter_read_bytes"),
        filters_passed: counter("bloom_sst_hit_count"),
    }
}

#[test]
fn counting_reads_no_values() {
    let dir = TempDir::new().unwrap();
    let engine = open(dir.path(), Kind::State);
    for keys in [50, 100_u64] {
        write(&engine, true, |batch| {
            let rows = (0..keys).map(|key| (key.to_be_bytes().to_vec(), vec![7; 5_000]));
            rows.for_each(|(key, value)| batch.put(Family::Current, key, value));
        });
        let scanned = effort_of(|| pairs(&engine, Family::Current));
        assert_eq!(scanned.values_apart, keys, "the values lie apart");
        let frozen = engine.freeze();
        let newest = effort_of(|| assert_eq!(engine.count(Family::Current, EVERYTHING), Ok(keys)));
        assert_eq!(newest.values_apart, 0);
        let frozen = effort_of(|| assert_eq!(frozen.count(Family::Current, EVERYTHING), Ok(keys)));
        assert_eq!(frozen.values_apart, 0);
    }
}

#[test]
fn lookups_of_absent_keys_hardly_ever_read_a_table_file() {
    const KEYS: u32 = 20_000;
    let dir = TempDir::new().unwrap();
    let engine = open(dir.path(), Kind::State);
    let key = |number: u32, last: u8| [&number.to_be_bytes()[..], &[last]].concat();
    write(&engine, true, |batch| {
        (0..KEYS).for_each(|number| batch.put(Family::Current, key(number, 0), vec![7]));
    });
    let filters_passed = |last| {
        let get = |number| engine.get(Family::Current, &key(number, last)).unwrap();
        effort_of(|| (0..KEYS).filter_map(get).count()).filters_passed
    };
    assert_eq!(filters_passed(0), u64::from(KEYS));
    let false_positives = filters_passed(1);
    assert!(false_positives < u64::from(KEYS) / 400, "{false_positives}");
}
