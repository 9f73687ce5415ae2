//! Tests of the raft database's WAL files after a crash.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs::{self, File},
    os::unix::fs::{FileExt as _, MetadataExt as _},
    path::{Path, PathBuf},
    sync::mpsc,
    time::Duration,
};

use tempfile::TempDir;

use super::*;

#[test]
fn a_torn_tail_of_the_raft_database_loses_only_the_torn_batch() {
    let dir = TempDir::new().unwrap();
    let engine = open(dir.path(), Kind::Raft);
    write(&engine, true, |batch| batch.put(Family::State, "a", "1"));
    write(&engine, true, |batch| batch.put(Family::State, "b", "1"));
    drop(engine);
    let log = fs::read_dir(dir.path()).unwrap().map(|file| file.unwrap().path());
    let log = log.filter(|path| path.extension().is_some_and(|extension| extension == "log"));
    let log = log.max_by_key(|path| fs::metadata(path).unwrap().len()).unwrap();
    let torn = File::options().write(true).open(&log).unwrap();
    torn.set_len(torn.metadata().unwrap().len() - 1).unwrap();
    let engine = open(dir.path(), Kind::Raft);
    assert_eq!(pairs(&engine, Family::State), [("a".into(), "1".into())]);
}

/// Returns the length of the newest log file, and the number of bytes written to it.
fn log_bytes(dir: &Path) -> (usize, usize) {
    let (_, log) = directory::logs(dir).max().unwrap();
    let content = fs::read(log).unwrap();
    let written = content.iter().rposition(|byte| *byte != 0).map_or(0, |last| last + 1);
    (content.len(), written)
}

#[test]
fn the_log_file_of_the_raft_database_does_not_grow_with_each_write() {
    let dir = TempDir::new().unwrap();
    let engine = RocksEngine::open(dir.path(), Kind::Raft, &Budget::new(64 << 20)).unwrap();
    for file in ["first", "second"] {
        // Enough bytes for the check that finds a new log file.
        write(&engine, true, |batch| batch.put(Family::Entries, "a", vec![1; 2 << 20]));
        write(&engine, true, |batch| batch.put(Family::Entries, "b", vec![1; 100]));
        let before = log_bytes(dir.path());
        write(&engine, true, |batch| batch.put(Family::Entries, "c", vec![1; 100]));
        let after = log_bytes(dir.path());
        assert!(before.1 < after.1 && after.1 < after.0, "{file}: {before:?}, {after:?}");
        assert_eq!(before.0, after.0, "{file}");
        engine.0.db.flush_cf(engine.handle(Family::Entries)).unwrap();
    }
    write(&engine, true, |batch| batch.put(Family::Entries, "d", vec![1; 2 << 20]));
    drop(engine);
    let (length, written) = log_bytes(dir.path());
    assert_eq!(length, written, "the room is given back");
}

#[test]
fn a_crash_loses_nothing_of_a_log_file_but_a_torn_write() {
    let dir = TempDir::new().unwrap();
    let engine = open(dir.path(), Kind::Raft);
    let put = |key: &'static str| {
        write(&engine, true, |batch| batch.put(Family::State, key, vec![1; 100_000]));
        log_bytes(dir.path()).1
    };
    put("a");
    let (begin, end) = (put("b"), put("c"));
    // Any part of a write that was not synced may be missing, not only its end.
    let parts = [begin, begin + 50_000, end - 1000].map(|part| (Some(part), "ab"));
    for (torn, left) in [(None, "abc")].into_iter().chain(parts) {
        let crashed = TempDir::new().unwrap();
        for file in fs::read_dir(dir.path()).unwrap() {
            let file = file.unwrap();
            fs::copy(file.path(), crashed.path().join(file.file_name())).unwrap();
        }
        let (length, written) = log_bytes(crashed.path());
        assert!(written < length, "{written} of {length}");
        if let Some(part) = torn {
            let (_, log) = directory::logs(crashed.path()).max().unwrap();
            let log = File::options().write(true).open(log).unwrap();
            log.write_all_at(&[0; 1000], part as u64).unwrap();
        }
        let found = pairs(&open(crashed.path(), Kind::Raft), Family::State);
        let keys: Vec<_> = found.into_iter().map(|(key, _)| key).collect();
        assert_eq!(keys.concat(), left.as_bytes(), "without {torn:?}");
    }
}

#[test]
fn preallocated_space_in_a_log_does_not_hide_the_next_log() {
    let dir = TempDir::new().unwrap();
    let engine = open(dir.path(), Kind::Raft);
    write(&engine, true, |batch| {
        batch.put(Family::State, "a", "1");
        batch.put(Family::Entries, "a", "1");
    });
    // RocksDB keeps the first log file, because the family `state` is in no table file yet.
    engine.0.db.flush_cf(engine.handle(Family::Entries)).unwrap();
    write(&engine, true, |batch| batch.put(Family::State, "b", "1"));
    drop(engine);
    let logs: Vec<_> = directory::logs(dir.path()).collect();
    assert_eq!(logs.len(), 2, "{logs:?}");
    // Simulates a crash before the first file was closed.
    let (_, first) = logs.into_iter().min().unwrap();
    let first = File::options().write(true).open(first).unwrap();
    first.set_len(first.metadata().unwrap().len() + (1 << 20)).unwrap();
    let found = pairs(&open(dir.path(), Kind::Raft), Family::State);
    assert_eq!(found, [("a".into(), "1".into()), ("b".into(), "1".into())]);
}

/// Opens a raft database as earlier versions did, which recycled its log files.
fn open_recycling(dir: &Path) -> DB {
    let budget = Budget::new(4 << 20);
    let mut options = options::database_options(Kind::Raft, &budget);
    options.set_recycle_log_file_num(1);
    let families = Kind::Raft.families().iter().map(|&family| {
        let options = options::family_options(family, Kind::Raft, &budget, &Floor::default());
        ColumnFamilyDescriptor::new(family.name(), options)
    });
    DB::open_cf_descriptors(&options, dir, families).unwrap()
}

/// Writes an entry of the log, and the hard state with it, durably.
fn put_entry(db: &DB, index: u64, content: &[u8]) {
    let mut batch = WriteBatch::default();
    let family = |family: Family| db.cf_handle(family.name()).unwrap();
    batch.put_cf(family(Family::Entries), keys::entry(index), content);
    batch.put_cf(family(Family::State), keys::HARD_STATE, keys::entry(index));
    let mut synced = WriteOptions::default();
    synced.set_sync(true);
    db.write_opt(batch, &synced).unwrap();
}

/// Copies the database as a crash would leave it, and checks that the copy holds these entries.
fn check_after_crash(dir: &Path, entries: &[Vec<u8>]) {
    let (found, _dir) = crashed(dir, Kind::Raft);
    let found_entries = pairs(&found, Family::Entries);
    assert!(found_entries.iter().map(|(_, content)| content).eq(entries), "{}", entries.len());
    let state = found.get(Family::State, keys::HARD_STATE).unwrap();
    assert_eq!(state.as_deref(), Some(&keys::entry(entries.len() as u64)[..]));
}

#[test]
fn a_crash_loses_nothing_of_a_recycled_log() {
    let dir = TempDir::new().unwrap();
    let db = open_recycling(dir.path());
    // The files are held open, so that no new file gets the inode number of a deleted one.
    let (mut numbers, mut files) = (BTreeSet::new(), BTreeMap::new());
    let mut entries = Vec::new();
    for index in 1..=60 {
        // Each log file has room for several entries, and ends at a different offset than the one
        // before.
        entries.push(vec![1; usize::try_from(index * 7919 % 300_000).unwrap()]);
        put_entry(&db, index, &entries[entries.len() - 1]);
        let (number, newest) = directory::logs(dir.path()).max().unwrap();
        numbers.insert(number);
        let file = File::open(newest).unwrap();
        files.insert(file.metadata().unwrap().ino(), file);
        check_after_crash(dir.path(), &entries);
    }
    assert!(files.len() < numbers.len(), "{numbers:?} in {files:?}");
}

/// Returns a log record in LevelDB's format that writes to RocksDB's default column family.
fn foreign_record() -> Vec<u8> {
    // Type; sequence number and count of the batch; a put of an empty value.
    let content = [&[1][..], &7_u64.to_le_bytes(), &1_u32.to_le_bytes(), &[1, 1, b'k', 0]].concat();
    let checksum = log_files::masked(crc32c::crc32c(&content));
    let length = u16::try_from(content.len() - 1).unwrap();
    [&checksum.to_le_bytes()[..], &length.to_le_bytes(), &content].concat()
}

/// Writes values made of foreign records, so that a recycled log ends right before one of them.
/// Checks the content after each crash.
fn check_foreign_records(dir: &Path, put: impl Fn(u64, &[u8])) {
    let record = foreign_record();
    let mut entries = vec![record.repeat(300_000 / record.len()); 40];
    for (index, content) in (1..).zip(&entries) {
        put(index, content);
    }
    // A last small write of every length, so that one of them ends before a record.
    for length in 0..record.len() {
        entries.push(vec![b'x'; length]);
        put(entries.len() as u64, &entries[entries.len() - 1]);
        check_after_crash(dir, &entries);
    }
}

#[test]
fn log_records_in_values_are_not_replayed() {
    let dir = TempDir::new().unwrap();
    let engine = open(dir.path(), Kind::Raft);
    check_foreign_records(dir.path(), |index, content| {
        write(&engine, true, |batch| {
            batch.put(Family::Entries, keys::entry(index).to_vec(), content.to_vec());
            batch.put(Family::State, keys::HARD_STATE, keys::entry(index).to_vec());
        });
    });
    // Recyclable logs use other record types.
    let (_, newest) = directory::logs(dir.path()).max().unwrap();
    assert!(matches!(fs::read(newest).unwrap()[6], 1..=4));
}

#[test]
fn log_records_in_values_are_not_replayed_from_a_recycled_log() {
    let dir = TempDir::new().unwrap();
    let db = open_recycling(dir.path());
    check_foreign_records(dir.path(), |index, content| put_entry(&db, index, content));
}

/// Cutting a damaged log would hide that something is missing.
#[test]
fn only_foreign_records_are_truncated_from_a_log() {
    let dir = TempDir::new().unwrap();
    let db = open_recycling(dir.path());
    put_entry(&db, 1, &[1; 50_000]);
    put_entry(&db, 2, &[2; 50_000]);
    let (_, log) = directory::logs(dir.path()).max().unwrap();
    let whole = fs::read(&log).unwrap();
    let end = whole.iter().rposition(|byte| *byte != 0).unwrap() + 1;
    drop(db);
    let foreign = foreign_record();
    let with = |at: usize, bytes: &[u8]| {
        let mut log = whole.clone();
        log.resize(log.len().max(at + bytes.len()), 0);
        log[at..at + bytes.len()].copy_from_slice(bytes);
        log
    };
    for (content, cut) in [
        (with(end, &foreign), Some(end)),
        (whole.clone(), None),
        (with(end, &[0xFF; 20]), None),
        (with(40_000, &[0xFF]), None),
        (foreign.repeat(3), None),
        (Vec::new(), None),
    ] {
        let length = cut.unwrap_or(content.len());
        fs::write(&log, content).unwrap();
        log_files::prepare(dir.path()).unwrap();
        assert_eq!(fs::metadata(&log).unwrap().len(), length as u64, "{cut:?}");
    }
}

#[test]
fn a_deleted_log_is_freed_in_pieces() {
    let dir = TempDir::new().unwrap();
    let engine = open(dir.path(), Kind::Raft);
    write(&engine, true, |batch| batch.put(Family::Entries, "a", vec![1; 2 << 20]));
    let (_, log) = directory::logs(dir.path()).max().unwrap();
    let second_name = log.with_extension("leaving");
    assert_eq!(fs::metadata(&second_name).unwrap().ino(), fs::metadata(&log).unwrap().ino());
    engine.0.db.flush_cf(engine.handle(Family::Entries)).unwrap();
    wait_until_gone(&log);
    wait_until_gone(&second_name);
}

/// Without atomic flushes, a table could be newer than a recycled log file that ends in its former
/// content. RocksDB refuses such a database after a crash.
#[test]
fn a_flush_of_the_raft_database_takes_both_families() {
    let dir = TempDir::new().unwrap();
    let engine = open(dir.path(), Kind::Raft);
    // More than the write buffers' share of the budget.
    for index in 1..=30 {
        write(&engine, true, |batch| {
            batch.put(Family::Entries, keys::entry(index).to_vec(), vec![1; 100 << 10]);
            batch.put(Family::State, keys::HARD_STATE, keys::entry(index).to_vec());
        });
    }
    while engine.metrics().sst_bytes == 0 {
        std::thread::yield_now();
    }
    let tables = engine.0.db.live_files().unwrap();
    let flushed: BTreeSet<_> = tables.into_iter().map(|file| file.column_family_name).collect();
    assert_eq!(flushed.len(), Kind::Raft.families().len(), "{flushed:?}");
}

/// Bytes of a block of a log file, and of a record's header.
const BLOCK: usize = 32 << 10;
const HEADER: usize = 7;

/// Returns the offsets of all records in a log file that is not recycled.
fn record_offsets(log: &[u8]) -> Vec<usize> {
    let mut offsets = Vec::new();
    let mut at = 0;
    while at + HEADER <= log.len() && log[at + HEADER - 1] != 0 {
        offsets.push(at);
        at += HEADER + usize::from(u16::from_le_bytes([log[at + 4], log[at + 5]]));
        if BLOCK - at % BLOCK < HEADER {
            at = at.next_multiple_of(BLOCK);
        }
    }
    offsets
}

/// Creates a raft database whose log has one write for each of these value sizes.
fn logged(sizes: &[usize]) -> (TempDir, PathBuf) {
    let dir = TempDir::new().unwrap();
    let engine = open(dir.path(), Kind::Raft);
    for (index, size) in (1..).zip(sizes) {
        write(&engine, true, |batch| {
            batch.put(Family::Entries, keys::entry(index).to_vec(), vec![b'v'; *size]);
        });
    }
    drop(engine);
    let (_, log) = directory::logs(dir.path()).max().unwrap();
    (dir, log)
}

/// Opens a copy of a raft database in which one file has this content. Returns the sizes of its
/// values, or `None` if it is refused as damaged.
fn open_damaged(file: &Path, content: &[u8]) -> Option<Vec<usize>> {
    // In memory if possible, because each start syncs several files.
    let copy = TempDir::new_in("/dev/shm").or_else(|_| TempDir::new()).unwrap();
    for other in fs::read_dir(file.parent().unwrap()).unwrap() {
        let other = other.unwrap();
        fs::copy(other.path(), copy.path().join(other.file_name())).unwrap();
    }
    fs::write(copy.path().join(file.file_name().unwrap()), content).unwrap();
    let (sender, opened) = mpsc::channel();
    let dir = copy.path().to_owned();
    std::thread::spawn(move || {
        sender.send(RocksEngine::open(&dir, Kind::Raft, &Budget::new(4 << 20))).unwrap();
    });
    match opened.recv_timeout(Duration::from_secs(60)).expect("the start ends") {
        Ok(engine) => {
            let values = pairs(&engine, Family::Entries).into_iter().map(|(_, value)| value);
            let intact = values.inspect(|value| assert!(value.iter().all(|byte| *byte == b'v')));
            Some(intact.map(|value| value.len()).collect())
        }
        Err(fatal) => {
            assert!(fatal.to_string().contains("damaged"), "{fatal}");
            None
        }
    }
}

/// A database that opens has lost only its last writes, which the watermark then notices.
#[test]
fn every_damaged_byte_of_a_header_ends_the_log_or_the_start() {
    // Whole records before and after a write of three fragments.
    let sizes = [10, 20, 2 * BLOCK, 30];
    let (_dir, log) = logged(&sizes);
    let whole = fs::read(&log).unwrap();
    let records = record_offsets(&whole);
    assert_eq!(records.len(), 6);
    assert_eq!(open_damaged(&log, &whole).unwrap(), sizes);
    for (record, writes_before) in records.into_iter().zip([0, 1, 2, 2, 2, 3]) {
        // The header, and the first byte of the content.
        let bytes =
            (record..=record + HEADER).flat_map(|at| [1, 0xFF].map(|it| (at, whole[at] ^ it)));
        // Every type that RocksDB knows, and those next to them.
        let types = (0..=12).chain(129..=132).map(|kind| (record + HEADER - 1, kind));
        for (at, byte) in bytes.chain(types).filter(|(at, byte)| whole[*at] != *byte) {
            let mut damaged = whole.clone();
            damaged[at] = byte;
            if let Some(found) = open_damaged(&log, &damaged) {
                assert_eq!(found, sizes[..writes_before], "with {byte} at {at}");
            }
        }
    }
}

#[test]
fn a_damaged_type_behind_other_damage_ends_the_start() {
    let (_dir, log) = logged(&[10, 20, 2 * BLOCK]);
    let mut damaged = fs::read(&log).unwrap();
    let second = record_offsets(&damaged)[1];
    damaged[second] ^= 1;
    damaged[BLOCK + HEADER - 1] ^= 4;
    assert_eq!(open_damaged(&log, &damaged), None);
}

#[test]
fn a_damaged_type_in_the_manifest_ends_the_start() {
    let (dir, _) = logged(&[10]);
    let name = fs::read_to_string(dir.path().join("CURRENT")).unwrap();
    let manifest = dir.path().join(name.trim_end());
    let whole = fs::read(&manifest).unwrap();
    for record in record_offsets(&whole) {
        let mut damaged = whole.clone();
        damaged[record + HEADER - 1] ^= 4;
        assert_eq!(open_damaged(&manifest, &damaged), None, "at {record}");
    }
}

#[test]
fn a_header_of_zeros_leaves_no_hole_in_the_log() {
    let (_dir, log) = logged(&[10, 1000, 10]);
    let third = record_offsets(&fs::read(log).unwrap())[2];
    // The second write fills its block, so that the third begins the next one.
    let (dir, log) = logged(&[10, 1000 + BLOCK - third - 1, 10]);
    let mut damaged = fs::read(&log).unwrap();
    let [_, second, BLOCK] = record_offsets(&damaged)[..] else { panic!("another layout") };
    damaged[second..second + HEADER].fill(0);
    assert_eq!(open_damaged(&log, &damaged), Some(vec![10]));

    // A start that refuses the loss keeps the records behind the hole, also when it is repeated.
    fs::write(&log, &damaged).unwrap();
    for _ in 0..2 {
        let refuse = || Err(Fatal::corrupt("synced writes are missing"));
        let opened = RocksEngine::open_checked(dir.path(), Kind::Raft, &Budget::default(), refuse);
        assert_eq!(opened.map(drop), refuse());
        assert!(fs::read(&log).unwrap().ends_with(&damaged[second + HEADER..]));
    }

    // RocksDB reads on behind the hole, where it would spin on a recyclable type.
    damaged.extend([0, 0, 0, 0, 0, 0, 5, 0, 0, 0, 0]);
    assert_eq!(open_damaged(&log, &damaged), None);
}
