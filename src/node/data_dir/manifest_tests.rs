//! Tests of databases whose manifest or write-ahead log RocksDB reads only in part.

use std::{collections::BTreeSet, ffi::OsString, iter};

use prost::Message as _;
use raft::eraftpb::{Entry, HardState};
use tempfile::TempDir;

use super::*;
use crate::{
    proto::{AppliedState, Identity},
    raftlog::{LogWriter, Persist},
    storage::{Batch, Engine as _, Family, Reader as _, keys},
};

const STATE: &str = "state-1";

/// Index of the last write to each database.
const LAST: u64 = 3;

/// Bytes before the content of a record.
const HEADER: usize = 7;

/// Returns an empty data directory: in memory if possible, because each start syncs several files.
fn empty() -> (TempDir, DataDir) {
    let root = TempDir::new_in("/dev/shm").or_else(|_| TempDir::new()).unwrap();
    let data_dir = DataDir::open(root.path().to_owned()).unwrap();
    (root, data_dir)
}

/// Writes a log whose last entry is in no table yet. A restart, too, moves entries into tables.
fn write_log(data_dir: &DataDir, restarts: bool, truncates: bool) {
    let mut raft = data_dir.open_raft().unwrap();
    for state in ["state-0", STATE] {
        fs::create_dir(data_dir.root.join(state)).unwrap();
    }
    let identity = Identity { cluster_id: 7, member_id: 1, incarnation: 9 };
    raftlog::join(&raft, &identity, "state-0").unwrap();
    let hard_state = HardState { term: 1, ..HardState::default() };
    for index in 1..=LAST {
        if restarts {
            drop(raft);
            raft = data_dir.open_raft().unwrap();
        }
        if index == LAST - 1 {
            // A snapshot, too, changes the name of the state.
            raftlog::join(&raft, &identity, STATE).unwrap();
        }
        let log = Recovered::read(&raft).unwrap();
        let entries = vec![Entry { index, term: 1, ..Entry::default() }];
        let hard_state = Some(hard_state.clone());
        let compact = (truncates && index > 1).then_some(LogPosition { index: index - 1, term: 1 });
        let persist = Persist { entries, compact, hard_state, sync: true, ..Persist::default() };
        LogWriter::new(raft.clone(), &log).write(&[persist]).unwrap();
    }
    let mut watermark = Watermark::open(data_dir.watermark(), &Recovered::default()).unwrap();
    watermark.advance(&hard_state, LogPosition { index: LAST, term: 1 }).unwrap();
}

/// Writes a state whose manifest has flushes, and then a compaction that deletes their tables.
fn write_state(data_dir: &DataDir, compacts: bool) {
    let state = data_dir.create_state(STATE).unwrap();
    for index in 1..=LAST {
        let applied = AppliedState { index, ..AppliedState::default() };
        let mut batch = Batch::default();
        batch.put(Family::Meta, keys::APPLIED, applied.encode_to_vec());
        batch.put(Family::Leases, "key", index.to_string());
        state.write(batch, false).unwrap();
        state.flush().unwrap();
    }
    if compacts {
        state.compact();
    }
}

fn files(dir: &Path) -> impl Iterator<Item = PathBuf> {
    fs::read_dir(dir).unwrap().map(|entry| entry.unwrap().path()).filter(|path| path.is_file())
}

fn data_files(dir: &Path) -> BTreeSet<OsString> {
    let holds_data = |path: &PathBuf| path.extension().is_some_and(|it| it == "sst" || it == "log");
    files(dir).filter(holds_data).map(|path| path.file_name().unwrap().to_owned()).collect()
}

fn copy_files(from: &Path, to: &Path) {
    fs::create_dir_all(to).unwrap();
    // A thread deletes the second links meanwhile.
    for file in files(from).filter(|path| path.extension().is_none_or(|it| it != "leaving")) {
        fs::copy(&file, to.join(file.file_name().unwrap())).unwrap();
    }
}

/// Damages each record of a database's manifest in turn. `read_all` must then find all writes, or
/// refuse the database and delete nothing.
fn check_each_record(root: &Path, name: &str, read_all: impl Fn(&DataDir) -> Result<(), Fatal>) {
    let database = root.join(name);
    let manifest = fs::read_to_string(database.join("CURRENT")).unwrap();
    let whole = fs::read(database.join(manifest.trim())).unwrap();
    let opens_with = |content: &[u8]| {
        let (copy, data_dir) = empty();
        let copied = copy.path().join(name);
        copy_files(root, copy.path());
        copy_files(&database, &copied);
        fs::write(copied.join(manifest.trim()), content).unwrap();
        let Err(refusal) = read_all(&data_dir) else { return true };
        assert!(refusal.is_damage(), "{refusal}");
        assert_eq!(data_files(&copied), data_files(&database), "{refusal}");
        false
    };
    let length = |at: usize| usize::from(u16::from_le_bytes([whole[at + 4], whole[at + 5]]));
    let next = |at: &usize| Some(at + HEADER + length(*at)).filter(|next| *next < whole.len());
    for at in iter::successors(Some(0), next) {
        let mut flipped = whole.clone();
        flipped[at + 5] ^= 0x40;
        assert!(!opens_with(&flipped), "length at {at}");
        let mut zeroed = whole.clone();
        zeroed[at..].fill(0);
        for damaged in [&zeroed[..], &whole[..at], &whole[..=at], &whole[..=at + HEADER]] {
            opens_with(damaged);
        }
    }
    for torn in [&whole[..1], &whole[..=HEADER], &[0; 100]] {
        assert!(opens_with(&[&whole[..], torn].concat()), "a torn write is no damage: {torn:?}");
    }
}

#[test]
fn a_damaged_manifest_costs_no_file_of_the_log() {
    for (restarts, truncates) in [(true, false), (true, true), (false, false)] {
        let (root, data_dir) = empty();
        write_log(&data_dir, restarts, truncates);
        check_each_record(root.path(), RAFT, |data_dir| {
            fs::create_dir(data_dir.root.join(STATE)).unwrap();
            let log = Recovered::read(&data_dir.open_raft()?)?;
            assert_eq!((log.last.index, log.live_state.as_deref()), (LAST, Some(STATE)));
            Ok(())
        });
    }
}

#[test]
fn a_damaged_manifest_costs_no_file_of_the_state() {
    for compacts in [true, false] {
        let (root, data_dir) = empty();
        write_state(&data_dir, compacts);
        check_each_record(root.path(), STATE, |data_dir| {
            let state = data_dir.open_state(STATE, LAST)?;
            assert_eq!(state.get(Family::Leases, b"key")?, Some(LAST.to_string().into()));
            Ok(())
        });
    }
}

#[test]
fn a_torn_write_during_the_creation_of_the_log_is_no_damage() {
    let (root, data_dir) = empty();
    let raft = root.path().join(RAFT);
    drop(rocksdb::DB::open_default(&raft).unwrap());
    let manifest = raft.join(fs::read_to_string(raft.join("CURRENT")).unwrap().trim());
    let whole = fs::read(&manifest).unwrap();
    fs::write(manifest, [&whole[..], &whole[..=HEADER]].concat()).unwrap();
    assert_eq!(Recovered::read(&data_dir.open_raft().unwrap()).unwrap().last.index, 0);
}

#[test]
fn a_write_ahead_log_that_reads_as_zeros_is_kept() {
    let (root, data_dir) = empty();
    write_log(&data_dir, true, false);
    let raft = root.path().join(RAFT);
    let before = data_files(&raft);
    for wal in files(&raft).filter(|path| path.extension().is_some_and(|it| it == "log")) {
        fs::write(wal, [0; 100]).unwrap();
    }
    assert!(data_dir.open_raft().unwrap_err().is_damage());
    assert_eq!(data_files(&raft), before);
}
