//! RocksDB options of the two databases.

use rocksdb::{
    BlockBasedIndexType, BlockBasedOptions, DBCompressionType, DBRecoveryMode, Options,
    ReadOptions, compaction_filter::Decision,
};

use super::{Budget, Kind};
use crate::storage::{Family, Floor, floor::is_forgotten};

const KIB: usize = 1 << 10;
pub(super) const MIB: usize = 1 << 20;

/// Number of flushed files of a state family that trigger a compaction. They hold about as many
/// bytes as RocksDB's default number of files, 4, would with write buffers of 32 MiB.
pub(super) const STATE_FILES_MERGED: i32 = 10;

/// The same number for the key index and for `meta`. Each of their files has few bytes, but spans
/// all keys, so every compaction rewrites the whole level below.
const SMALL_ROW_FILES_MERGED: i32 = 30;

/// Maximum number of flushed files of the newest records compacted at once, see `merging`.
pub(super) const MOST_FILES_MERGED: i32 = 96;

/// Number of flushed files at which writes are slowed down, and at which they stop. While a
/// compaction of the maximum number of files runs, which takes long, as many again may be flushed
/// in each family, because the other families have no turn meanwhile.
const STATE_FILES_SLOW: i32 = 2 * MOST_FILES_MERGED;
const STATE_FILES_STOP: i32 = 3 * MOST_FILES_MERGED;

/// Maximum bytes of the newest records in the base level. New records are compacted with all of
/// them at once, for which the disk needs room. With RocksDB's default of 256 MiB, a compaction
/// would begin as soon as there is that much new data, and each record would pass through more
/// levels.
const LEVEL_BYTES: u64 = 2 << 30;

/// Maximum bytes of the key index in the base level.
const INDEX_LEVEL_BYTES: u64 = 16 * MIB as u64;

/// LZ4 acceleration: how many positions it skips while nothing repeats. LZ4's default is 1. With
/// this value, incompressible data takes half the time, and compressible data about a tenth more
/// space.
const LZ4_ACCELERATION: i32 = 4;

/// Compression of the newest records, by level. The first two levels hold [`LEVEL_BYTES`] and the
/// new records, which are soon compacted again.
const CURRENT_COMPRESSION: [DBCompressionType; 7] = {
    use DBCompressionType::{Lz4, None};
    [None, None, Lz4, Lz4, Lz4, Lz4, Lz4]
};

/// Minimum size of a value of the newest records that is stored in a blob file, to which the table
/// file refers. Compactions leave such values in place.
const VALUE_APART_BYTES: u64 = 4 * KIB as u64;

/// Share of garbage in the oldest blob files that triggers their garbage collection without a
/// compaction for another reason. How many files count as the oldest depends on their size, see
/// `merging`.
const VALUES_FORGOTTEN: f64 = 0.5;

/// Maximum bytes of write-ahead log before the oldest write buffers are flushed, so that a start
/// replays no more than this.
const WAL_BYTES: u64 = 128 * MIB as u64;

/// Size of a data block in families read by key. Small blocks keep a cache miss cheap.
const POINT_BLOCK_BYTES: usize = 4 * KIB;

/// Size of a data block in families read by range scans. Large blocks compress better.
const SCAN_BLOCK_BYTES: usize = 16 * KIB;

/// Size of a partition of an index or a filter. Below level 0, each takes a disk read of its own
/// after a start, and enters the block cache only with one of many lookups
/// ([`LOOK_UPS_CACHED_OF`]), so there should be few. RocksDB's default is 4 KiB.
const PARTITION_BYTES: usize = 16 * KIB;

/// Number of index entries from one that is stored whole to the next. Those between store only how
/// their key and position differ from the one before. With RocksDB's default, 1, all are whole.
const INDEX_RESTART_INTERVAL: i32 = 16;

/// Bits per key of the Bloom filters: about one in a thousand lookups for absent keys still reads a
/// block. A lookup asks the filters of up to [`MOST_FILES_MERGED`] flushed files, so with the usual
/// 10 bits, and one in a hundred, it would read up to twice as much.
const BLOOM_BITS: f64 = 16.0;

/// Share of a write buffer that the Bloom filter of its keys takes, in families read by key: about
/// 25 bits for each record of 300 bytes. Without it, finding that a key is absent would cost as
/// much as writing it.
const BUFFER_BLOOM_PART: f64 = 0.01;

/// One in this many lookups for callers with their own cache puts the blocks that it reads into the
/// block cache. That keeps indexes and filters there, which all lookups need. If every lookup did
/// so, data blocks would evict each other, which costs more than reading them from the kernel's
/// page cache.
const LOOK_UPS_CACHED_OF: u32 = 16;

/// Bytes written to a file between write-backs, so that the kernel has no large backlog when a
/// write-ahead log is synced.
const WRITE_BACK_BYTES: u64 = MIB as u64;

/// Divisor of the size of a write buffer, and so of a flushed file, for the bytes that a compaction
/// reads ahead in each file.
const READ_AHEAD_PART: usize = 32;

/// Rate limit of the flushes and compactions of a database, in bytes per second. RocksDB limits
/// them to a twentieth of it for as long as that is enough, because a disk that receives a whole
/// write buffer at once has no time for the raft log. RocksDB raises the limit by only 5 % each
/// second, so the twentieth must suffice for a sudden load of large values: writes stop while all
/// buffers are full, and requests are refused.
const MAX_BACKGROUND_RATE: i64 = 5120 * MIB as i64;

/// Refill period of the rate limit, in microseconds. RocksDB adapts the rate after a hundred
/// periods.
const BACKGROUND_REFILL_US: i64 = 10_000;

/// Compactions go before flushes in one of this many turns to write. This is RocksDB's default.
const BACKGROUND_FAIRNESS: i32 = 10;

/// Size at which RocksDB starts a new manifest.
const MANIFEST_BYTES: usize = 64 * MIB;

/// RocksDB's info logs: number of files kept, and maximum size of each.
const TEXT_LOGS: usize = 4;
const TEXT_LOG_BYTES: usize = 4 * MIB;

/// Returns the read options of lookups for callers that cache the values.
pub(super) fn look_up_options() -> ReadOptions {
    let mut options = ReadOptions::default();
    options.fill_cache(rand::random_ratio(1, LOOK_UPS_CACHED_OF));
    options
}

/// Returns the options of a family that can only be set once its database is open.
pub(super) fn late_options(family: Family) -> &'static [(&'static str, &'static str)] {
    match family {
        // RocksDB moved these files to the last level without reading them, and rewrites them there
        // only to clear their sequence numbers. This delays that until most changes are compacted
        // away. In seconds: a month.
        Family::Changes => &[("bottommost_file_compaction_delay", "2592000")],
        _ => &[],
    }
}

/// Returns the options that decide which files RocksDB accepts. Read-only openings share them, so that
/// they see what a start would see.
pub(super) fn recovery_options(kind: Kind) -> Options {
    let mut options = Options::default();
    options.set_paranoid_checks(true);
    if kind == Kind::Raft {
        // A torn record at the end was never acknowledged. A log file that was synced and is now
        // short or missing is damage, and the database is refused.
        options.set_wal_recovery_mode(DBRecoveryMode::PointInTime);
        options.set_track_and_verify_wals_in_manifest(true);
    }
    // Log files are never recycled (`recycle_log_file_num`), although recycling saves ext4 a
    // journal entry with each sync: client data after the log's end could be replayed as records,
    // see `log_files`.
    //
    // Atomic flushes are the only way to keep the families of the state consistent with each other.
    // The raft database needs them to open files of earlier versions after a crash: a recycled log
    // counts as damaged at its end if no records follow in the next log, and RocksDB would refuse a
    // family whose tables are newer than that log.
    options.set_atomic_flush(true);
    options
}

/// Returns the options of a database as a whole.
pub(super) fn database_options(kind: Kind, budget: &Budget) -> Options {
    let mut options = recovery_options(kind);
    options.create_if_missing(true);
    options.create_missing_column_families(true);
    if kind == Kind::Raft {
        options.set_max_total_wal_size(WAL_BYTES);
    }
    // Each database has a single writer, for which non-concurrent inserts are faster.
    options.set_allow_concurrent_memtable_write(false);
    let own = budget.of(kind);
    own.buffers.configure_database(&mut options);
    options.set_max_open_files(i32::try_from(own.open_files).unwrap_or(i32::MAX));
    options.set_max_background_jobs(budget.jobs as i32);
    // A merge of new records cannot run beside another one, so it is split among threads.
    options.set_max_subcompactions(budget.jobs as u32 / 2);
    // A compaction reads ahead in each of its files, of which there may be hundreds. In a cgroup
    // these pages count too, and would be evicted before their use.
    options.set_compaction_readahead_size(own.buffers.family_bytes() / READ_AHEAD_PART);
    options.set_bytes_per_sync(WRITE_BACK_BYTES);
    options.set_auto_tuned_ratelimiter(
        MAX_BACKGROUND_RATE,
        BACKGROUND_REFILL_US,
        BACKGROUND_FAIRNESS,
    );
    options.set_max_manifest_file_size(MANIFEST_BYTES);
    options.set_keep_log_file_num(TEXT_LOGS);
    options.set_max_log_file_size(TEXT_LOG_BYTES);
    options.set_stats_persist_period_sec(0);
    options
}

/// Returns whether a family is mostly read by key, and so has Bloom filters.
fn is_read_by_key(family: Family) -> bool {
    matches!(family, Family::Current | Family::Deleted | Family::Leases)
}

/// Returns the options of one family's table files.
pub(super) fn table_options(family: Family, budget: &Budget) -> BlockBasedOptions {
    let by_key = is_read_by_key(family);
    let mut blocks = BlockBasedOptions::default();
    blocks.set_block_cache(&budget.cache);
    blocks.set_block_size(if by_key { POINT_BLOCK_BYTES } else { SCAN_BLOCK_BYTES });
    if by_key {
        blocks.set_bloom_filter(BLOOM_BITS, false);
        blocks.set_partition_filters(true);
    }
    // Indexes and filters are partitioned and kept in the block cache, so that the budget bounds
    // the memory of a large database.
    blocks.set_index_type(BlockBasedIndexType::TwoLevelIndexSearch);
    blocks.set_metadata_block_size(PARTITION_BYTES);
    blocks.set_index_block_restart_interval(INDEX_RESTART_INTERVAL);
    blocks.set_cache_index_and_filter_blocks(true);
    blocks.set_cache_index_and_filter_blocks_with_high_priority(true);
    blocks.set_pin_l0_filter_and_index_blocks_in_cache(true);
    blocks
}

/// Returns the options of one family.
pub(super) fn family_options(
    family: Family,
    kind: Kind,
    budget: &Budget,
    floor: &Floor,
) -> Options {
    let mut options = Options::default();
    options.set_block_based_table_factory(&table_options(family, budget));
    if is_read_by_key(family) {
        options.set_memtable_whole_key_filtering(true);
        options.set_memtable_prefix_bloom_ratio(BUFFER_BLOOM_PART);
    }
    budget.of(kind).buffers.configure_family(&mut options);
    match kind {
        Kind::Raft => {
            // Most entries are truncated before compression would pay off.
            options.set_compression_type(DBCompressionType::None);
        }
        Kind::State => {
            options.set_level_zero_file_num_compaction_trigger(STATE_FILES_MERGED);
            options.set_level_zero_slowdown_writes_trigger(STATE_FILES_SLOW);
            options.set_level_zero_stop_writes_trigger(STATE_FILES_STOP);
            // Uses the same compression for all levels, so that RocksDB can move the files of
            // `changes`, which are written in key order, to the last level without reading them.
            options.set_compression_type(DBCompressionType::Lz4);
            // The other arguments are RocksDB's defaults.
            options.set_compression_options(-14, -LZ4_ACCELERATION, 0, 0);
        }
    }
    if family == Family::Current {
        // Applies until the size is known, so that a start does not begin with a compaction.
        options.set_level_zero_file_num_compaction_trigger(MOST_FILES_MERGED);
        options.set_max_bytes_for_level_base(LEVEL_BYTES);
        options.set_compression_per_level(&CURRENT_COMPRESSION);
        options.set_enable_blob_files(true);
        options.set_min_blob_size(VALUE_APART_BYTES);
        options.set_blob_compression_type(DBCompressionType::Lz4);
        options.set_enable_blob_gc(true);
        options.set_blob_gc_force_threshold(VALUES_FORGOTTEN);
    }
    if matches!(family, Family::Deleted | Family::Meta) {
        options.set_level_zero_file_num_compaction_trigger(SMALL_ROW_FILES_MERGED);
    }
    if family == Family::Deleted {
        // Every put writes a small row of the key index here. With the default sizes, the few new
        // rows of each compaction would be merged with the whole index.
        options.set_max_bytes_for_level_base(INDEX_LEVEL_BYTES);
        options.set_target_file_size_base(INDEX_LEVEL_BYTES / 4);
    }
    if matches!(family, Family::Changes | Family::Deleted | Family::History) {
        let floor = floor.clone();
        options.set_compaction_filter("floor", move |_, key: &[u8], value: &[u8]| {
            if is_forgotten(family, key, value, floor.of(family)) {
                Decision::Remove
            } else {
                Decision::Keep
            }
        });
    }
    options
}
