//! Data directory of a node: its databases and snapshots.
//!
//! ```text
//! {data-dir}/{id}/raft/            raft database; names the live state directory
//! {data-dir}/{id}/watermark        term and vote that the raft database had synced
//! {data-dir}/{id}/watermark-log    last entry that the raft database had synced
//! {data-dir}/{id}/state-{index}/   state database
//! {data-dir}/{id}/snap/            snapshots: made, being received, or about to be installed
//! ```
//!
//! With etcd's command line, `{data-dir}/member/metastore` takes the place of `{data-dir}/{id}`.
//! Its state directories other than the live one, and all snapshots, are deleted at start. Only a
//! snapshot that has arrived in part stays, so that its transfer can resume.

#[cfg(test)]
mod manifest_tests;

use std::{
    collections::BTreeMap,
    fs,
    io::ErrorKind,
    path::{Path, PathBuf},
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
};

use parking_lot::Mutex;

use super::member_dir::{
    readable::{check_mounted, leads_nowhere},
    retry_locked,
    step::Step,
};
use crate::{
    error::Fatal,
    machine, pinned_dir,
    proto::LogPosition,
    raftlog::{self, Recovered, Watermark},
    storage::{
        DiskSpace, Family, RAFT_FAMILIES, directory,
        own_files::{self, RAFT, SNAP},
        removal,
        rocks::{Budget, Kind, RocksEngine, create_directory, probe, sync_directory},
        sums,
    },
    transport::snapshot,
};

/// Data directory of the node. Clones share its state.
#[derive(Debug, Clone)]
pub(super) struct DataDir {
    root: PathBuf,
    budget: Budget,
    received: Arc<Received>,
    /// Number of the next snapshot directory, so that names are unique.
    sequence: Arc<AtomicU64>,
}

/// Received snapshots that are not installed yet.
#[derive(Debug, Default)]
struct Received {
    // A lock because the peer listener adds snapshots and the log thread takes them.
    by_index: Mutex<BTreeMap<u64, PathBuf>>,
}

/// Snapshot on disk, deleted when its last user drops it.
#[derive(Debug)]
pub(super) struct MadeSnapshot {
    pub dir: PathBuf,
    /// Format of the state database in the snapshot; 0 until the snapshot is made.
    pub format: u32,
    /// Whether the whole snapshot was read and its content verified.
    pub sound: Arc<AtomicBool>,
}

impl Drop for MadeSnapshot {
    fn drop(&mut self) {
        // Files that cannot be deleted now are deleted at the next start.
        let _left_for_the_next_start = removal::delete(&self.dir);
    }
}

impl DataDir {
    /// Opens the data directory, and creates it if it is missing.
    ///
    /// # Errors
    /// When it cannot be created, or its disk is not mounted or has too little free space.
    pub fn open(root: PathBuf) -> Result<Self, Fatal> {
        check_mounted(&root.join(RAFT))?;
        create_directory(&root.join(SNAP)).map_err(|cause| {
            directory::fatal("create the data directory", &root, &cause.to_string())
        })?;
        let free = free_bytes(&root);
        if free < DiskSpace::MIN_FREE {
            return Err(Fatal::new(
                format!("only {} MiB are free on the disk of {}", free >> 20, root.display()),
                format!("free at least {} MiB and try again", DiskSpace::MIN_FREE >> 20),
            ));
        }
        Ok(Self {
            root,
            budget: Budget::default(),
            received: Arc::default(),
            sequence: Arc::default(),
        })
    }

    /// Makes all paths [follow the directory](pinned_dir) if somebody moves it.
    pub fn pinned(self) -> Self {
        Self { root: pinned_dir::pin(&self.root), ..self }
    }

    /// Sets the budget with which the databases are opened.
    pub fn with_budget(self, budget: Budget) -> Self {
        Self { budget, ..self }
    }

    /// Returns the free space on the disk of this directory.
    pub fn free_bytes(&self) -> u64 {
        free_bytes(&self.root)
    }

    /// Opens the raft database. RocksDB then deletes whatever follows a lost record, so a log that
    /// would be refused anyway is refused first: it may be the only copy, or was only misread.
    pub fn open_raft(&self) -> Result<RocksEngine, Fatal> {
        RocksEngine::open_checked(&self.root.join(RAFT), Kind::Raft, &self.budget, || {
            retry_locked(&self.root, || self.check_log())
        })
    }

    /// Returns whether anything has the path of the raft database, such as a link to another disk.
    pub fn has_log_dir(&self) -> bool {
        self.root.join(RAFT).symlink_metadata().is_ok()
    }

    /// Closes and deletes a raft database whose directory this start has made, and an empty `snap`.
    pub fn delete_new_log(&self, raft: RocksEngine) -> Result<(), Fatal> {
        drop(raft);
        Step::Delete(self.root.join(RAFT)).run()?;
        Step::DeleteIfEmpty(self.root.join(SNAP)).run()
    }

    /// Refuses a log that has lost synced writes. Changes no file.
    fn check_log(&self) -> Result<(), Fatal> {
        let log = read_prepared_log(&self.root)?;
        Watermark::check(&self.watermark(), &log)?;
        self.check_log_present(&log)?;
        if log.hard_state.term == 0 {
            return Ok(());
        }
        // The identity and the state's name are rarely written, so they may be lost with a table while
        // all entries since the last truncation are still there.
        let live = log.identity.and(log.live_state).ok_or_else(|| {
            let raft = self.root.join(RAFT);
            Fatal::corrupt(format!(
                "{} has a term, but names no member or no state",
                raft.display()
            ))
        })?;
        self.existing_state(&live).map(drop)
    }

    fn existing_state(&self, name: &str) -> Result<PathBuf, Fatal> {
        let dir = self.root.join(name);
        if dir.is_dir() {
            return Ok(dir);
        }
        // This stays damage, so that a member whose second disk has died can heal itself.
        let hint = if leads_nowhere(&dir) { " (it is a link: first mount its disk)" } else { "" };
        Err(Fatal::corrupt(format!("the state directory {} is missing{hint}", dir.display())))
    }

    /// Opens the existing state database `name` at start. If it was received as a snapshot and
    /// never opened, its files are first verified against the hashes received with it.
    ///
    /// The log has dropped its entries up to the index `truncated`. A state without them is refused
    /// before RocksDB deletes tables that its manifest may have lost.
    pub fn open_state(&self, name: &str, truncated: u64) -> Result<RocksEngine, Fatal> {
        let dir = self.existing_state(name)?;
        sums::verify_sums(&dir)?;
        sums::drop_sums(&dir)?;
        RocksEngine::open_checked(&dir, Kind::State, &self.budget, || {
            let state = probe::open_prepared(&dir, Kind::State, &[Family::Meta])?;
            let applied = state.as_ref().map_or(Ok(0), machine::stored_index)?;
            if applied >= truncated {
                return Ok(());
            }
            Err(Fatal::corrupt(format!(
                "the state database {} is at index {applied}, but the raft log begins after {truncated}",
                dir.display()
            )))
        })
    }

    /// Opens the state database `name`, which was just received as a snapshot.
    pub fn open_received(&self, name: &str) -> Result<RocksEngine, Fatal> {
        let dir = self.root.join(name);
        // The hashes are valid only until RocksDB changes the files.
        sums::drop_sums(&dir)?;
        RocksEngine::open(&dir, Kind::State, &self.budget)
    }

    /// Creates the state database `name` and syncs the directory entry.
    pub fn create_state(&self, name: &str) -> Result<RocksEngine, Fatal> {
        let engine = RocksEngine::open(&self.root.join(name), Kind::State, &self.budget)?;
        sync_directory(&self.root)?;
        Ok(engine)
    }

    /// Returns the path of the first watermark file. The others lie beside it.
    pub fn watermark(&self) -> PathBuf {
        self.root.join(own_files::WATERMARK)
    }

    /// Returns the directory of the databases.
    pub fn root(&self) -> &Path {
        &self.root
    }

    pub fn snap(&self) -> PathBuf {
        self.root.join(SNAP)
    }

    /// Refuses a blank log beside a first state, which [`sweep`](Self::sweep) would delete. A founding
    /// syncs its incarnation to the log before it creates that state, so the log was lost. No watermark
    /// shows that in a restore of an earlier version.
    pub fn check_log_present(&self, log: &Recovered) -> Result<(), Fatal> {
        if log.incarnation.is_some() || !holds_first_state(&self.root) {
            return Ok(());
        }
        let root = self.root.display();
        Err(Fatal::corrupt(format!(
            "{root} holds a state, but a blank log (move that log away and put back or mount \
             {root}/{RAFT}, or repeat the restore in another directory)"
        )))
    }

    /// Deletes the leftovers of a crash: former and unfinished state directories, and every snapshot
    /// that no transfer can resume from. Other people's files stay.
    pub fn sweep(&self, live: Option<&str>) -> Result<(), Fatal> {
        let unreadable = |cause| Fatal::storage(format!("list {}", self.root.display()), cause);
        let mut leftovers = own_files::states(&self.root).map_err(unreadable)?;
        leftovers.retain(|state| is_leftover(state, live));
        leftovers.extend(own_files::snapshots(&self.root).map_err(unreadable)?);
        leftovers.retain(|path| !snapshot::is_resumable(path));
        leftovers.iter().try_for_each(|path| remove(path))
    }

    /// Returns a new snapshot with a unique directory name. The caller makes its content.
    pub fn new_snapshot(&self) -> MadeSnapshot {
        let dir = self.snap().join(format!("made-{}", self.next_number()));
        MadeSnapshot { dir, format: 0, sound: Arc::default() }
    }

    fn next_number(&self) -> u64 {
        self.sequence.fetch_add(1, Ordering::Relaxed)
    }

    /// Keeps a received snapshot until it is installed. Deletes older ones up to the index
    /// `applied`, because raft will ignore them.
    pub fn keep_received(&self, index: u64, dir: &Path, applied: u64) -> Result<(), Fatal> {
        let mut by_index = self.received.by_index.lock();
        let current = by_index.split_off(&(applied + 1));
        for stale in std::mem::replace(&mut *by_index, current).into_values() {
            remove(&stale)?;
        }
        if by_index.contains_key(&index) {
            // The first one may be about to be installed; it has the same content.
            return remove(dir);
        }
        let kept = self.snap().join(format!("received-{index}-{}", self.next_number()));
        fs::rename(dir, &kept)
            .map_err(|e| Fatal::storage(format!("rename {}", dir.display()), e))?;
        by_index.insert(index, kept);
        Ok(())
    }

    /// Moves the received snapshot of this position to its state directory, durably.
    pub fn adopt(&self, position: LogPosition) -> Result<(), Fatal> {
        let Some(dir) = self.received.by_index.lock().remove(&position.index) else {
            return Err(Fatal::corrupt(format!(
                "the received snapshot of index {} disappeared before it was installed",
                position.index
            )));
        };
        let place = self.root.join(raftlog::state_dir(position.index));
        remove(&place)?;
        fs::rename(&dir, &place)
            .map_err(|e| Fatal::storage(format!("rename {}", dir.display()), e))?;
        sync_directory(&self.root)
    }
}

/// Reads the log in a member's directory without changing it. Its files must be
/// [prepared](crate::storage::rocks::prepare_logs).
pub(super) fn read_prepared_log(dir: &Path) -> Result<Recovered, Fatal> {
    let raft = probe::open_prepared(&dir.join(RAFT), Kind::Raft, RAFT_FAMILIES)?;
    raft.as_ref().map_or_else(|| Ok(Recovered::default()), Recovered::read)
}

/// Returns whether a member's directory holds the state of a founding or a restore.
pub(super) fn holds_first_state(dir: &Path) -> bool {
    own_files::has_state_families(&dir.join(raftlog::state_dir(raftlog::FOUNDING_POSITION.index)))
}

/// Returns whether a crash can have left this state directory beside the live one. A later state was
/// never opened, and so still has its hashes. Without them it is somebody's copy, named by a date.
fn is_leftover(state: &Path, live: Option<&str>) -> bool {
    let index = |name: &str| name.strip_prefix("state-")?.parse::<u64>().ok();
    let name = state.file_name().and_then(|name| name.to_str()).unwrap_or_default();
    let newest = live.and_then(index).unwrap_or_default().max(raftlog::FOUNDING_POSITION.index);
    let is_later = index(name).is_some_and(|index| index > newest);
    live != Some(name) && (!is_later || state.join(sums::SUMS).exists())
}

/// Returns the free space on the disk of a directory; `u64::MAX` if its file system does not tell.
fn free_bytes(dir: &Path) -> u64 {
    DiskSpace::of(dir).map_or(u64::MAX, |space| space.free)
}

/// Deletes a directory or a file, if it exists.
fn remove(path: &Path) -> Result<(), Fatal> {
    match removal::delete(path) {
        Err(e) if e.kind() != ErrorKind::NotFound => {
            Err(Fatal::storage(format!("delete {}", path.display()), e))
        }
        _ => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns a directory whose state was received as a snapshot and not opened since.
    fn received() -> (tempfile::TempDir, DataDir, PathBuf) {
        let root = tempfile::tempdir().unwrap();
        let data_dir = DataDir::open(root.path().to_owned()).unwrap();
        drop(data_dir.create_state("state-7").unwrap());
        let state = root.path().join("state-7");
        let current = fs::read(state.join("CURRENT")).unwrap();
        let hash = <sha2::Sha256 as sha2::Digest>::digest(current).into();
        sums::store_sums(&state, [("CURRENT", hash)]).unwrap();
        (root, data_dir, state)
    }

    #[test]
    fn checksums_of_a_received_state_are_verified_until_it_was_opened_once() {
        let (_root, data_dir, state) = received();
        drop(data_dir.open_state("state-7", 0).unwrap());
        assert!(!state.join(sums::SUMS).exists());
        drop(data_dir.open_state("state-7", 0).unwrap());
    }

    #[test]
    fn a_received_state_that_was_damaged_is_not_opened() {
        let (_root, data_dir, state) = received();
        fs::write(state.join("CURRENT"), "MANIFEST-000001\n").unwrap();
        let refused = data_dir.open_state("state-7", 0).unwrap_err();
        assert!(refused.what.starts_with("CURRENT in "), "{refused}");
        assert!(state.join(sums::SUMS).exists(), "it stays refused");
    }

    #[test]
    fn a_start_keeps_only_a_snapshot_from_which_a_transfer_can_resume() {
        let root = tempfile::tempdir().unwrap();
        let data_dir = DataDir::open(root.path().to_owned()).unwrap();
        let dirs = ["recv-7-2-1", "received-7-0"].map(|name| data_dir.snap().join(name));
        for dir in &dirs {
            fs::create_dir(dir).unwrap();
            fs::write(dir.join("000009.sst"), vec![0; 1 << 20]).unwrap();
            sums::store_sums(dir, [("000009.sst", [0; 32])]).unwrap();
        }
        data_dir.sweep(None).unwrap();
        assert_eq!(dirs.map(|dir| dir.exists()), [true, false]);
    }

    #[test]
    fn a_start_keeps_a_copy_of_the_state_that_is_named_by_a_date() {
        let (root, data_dir, never_opened) = received();
        let names = ["state-1", "state-5", "state-20240101"];
        names.iter().for_each(|name| drop(data_dir.create_state(name).unwrap()));
        data_dir.sweep(Some("state-5")).unwrap();
        assert_eq!(names.map(|name| root.path().join(name).exists()), [false, true, true]);
        assert!(!never_opened.exists());
    }

    #[test]
    fn a_snapshot_that_nobody_needs_any_more_is_deleted() {
        let root = tempfile::tempdir().unwrap();
        let snapshot = DataDir::open(root.path().to_owned()).unwrap().new_snapshot();
        let dir = snapshot.dir.clone();
        fs::create_dir(&dir).unwrap();
        fs::write(dir.join("CURRENT"), "MANIFEST-000001\n").unwrap();
        drop(snapshot);
        assert!(!dir.exists());
    }
}
