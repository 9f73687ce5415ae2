//! The directory `member`, which holds all data of a member with etcd's command line.
//!
//! ```text
//! {data-dir}/member/metastore/   databases and markers; see `data_dir`
//! {data-dir}/member/snap/db/     stand-in for etcd's database
//! {data-dir}/member/wal/*.wal/   stand-in for etcd's log
//! ```
//!
//! Scripts for etcd delete, swap and look for `member`, so nothing lies outside of it. The stand-ins
//! are directories: etcd cannot open them and ends, and so does a script that copies the database.
//!
//! Data reach `member/metastore` from three other places. Each way ends with one rename, and
//! [`MemberDir::settle`] derives the steps that are left from the files alone. So a start after a
//! crash goes on where the last one ended.
//!
//! | place | made by | way |
//! |---|---|---|
//! | `{data-dir}` itself | earlier versions | file by file into `metastore.moving` |
//! | `{data-dir}/{id}` | metastore's own command line and restore | as a whole |
//! | `member/snap/db` | `etcdutl snapshot restore` | converted in `metastore.converting` |

pub(super) mod blank;
mod numbered;
pub(super) mod readable;
pub(super) mod step;
#[cfg(test)]
mod tests;

use std::{
    fs::{self, File},
    io::{self, ErrorKind},
    path::{Path, PathBuf},
};

use rustix::{
    fs::{FlockOperation, fcntl_lock, flock},
    io::Errno,
};

use super::{
    data_dir::read_prepared_log,
    etcd_member::stored_member_id,
    markers::Marker,
    start::{
        partial_dir::leftovers,
        restored::{check_no_restore, check_not_restoring, create_complete, remove_on_failure},
    },
};
use crate::{
    config::{ClusterEntry, MEMBER, member_data},
    error::Fatal,
    raftlog::{FOUNDING_POSITION, Watermark},
    storage::{
        directory::in_use,
        own_files::{self, RAFT, SNAP, holds_member},
        rocks::prepare_logs,
    },
};

use blank::{Membership, check_not_blank};
use numbered::NumberedDir;
use readable::{
    check_enterable, check_file_readable, check_log_readable, check_mounted, check_readable,
};
use step::Step;

/// etcd's database, below `member`. Every version opens it before it reads or creates a log.
const ETCD_DATABASE: &str = "snap/db";

/// Remedy for a file at [`ETCD_DATABASE`] beside data of metastore. It may be the only back-up.
const COPIED_DATABASE_REMEDY: &str =
    "move it away to keep the present data, or restore it with `etcdutl snapshot restore`";

/// Stand-in for etcd's log, below `member`. No file of etcd has this sequence number.
const WAL_STAND_IN: &str = "wal/ffffffffffffffff-0000000000000000.wal";

/// Empty file in the log's stand-in, because some back-up programs leave out empty directories. That of
/// the database stays empty, so that `tar` can put a restored file in its place and the start notices.
const PLACEHOLDER: &str = ".keep";

/// Name of etcd's database once it is converted. Moving it there commits the conversion.
const IMPORTED: &str = "imported.db";

/// Marker of data that came from `{data-dir}/{id}`.
const URL_FROM_FLAGS: &str = "url-from-flags";

/// The directory `member` in a `--data-dir`.
#[derive(Debug, Clone)]
pub struct MemberDir {
    /// The `--data-dir`.
    root: PathBuf,
}

impl MemberDir {
    /// Looks at a `--data-dir`, which need not exist.
    ///
    /// # Errors
    /// When the path leads into `member`. A start would found an empty cluster there.
    pub fn new(root: &Path) -> Result<Self, Fatal> {
        for above in [root.to_owned(), root.join("..")] {
            if above.join(ETCD_DATABASE).is_dir() && above.join(WAL_STAND_IN).is_dir() {
                return Err(inside_member(root));
            }
        }
        Ok(Self { root: root.to_owned() })
    }

    /// Returns the directory of the databases and markers.
    pub fn data(&self) -> PathBuf {
        member_data(&self.root)
    }

    fn member(&self) -> PathBuf {
        self.root.join(MEMBER)
    }

    fn moving(&self) -> PathBuf {
        self.data().with_extension("moving")
    }

    fn converting(&self) -> PathBuf {
        self.data().with_extension("converting")
    }

    /// Returns whether `member` holds data of metastore, or the first files of a move.
    pub(crate) fn has_arrived(&self) -> bool {
        is_filled(&self.data()) || self.moving().exists() || self.is_converted()
    }

    fn is_converted(&self) -> bool {
        self.converting().join(IMPORTED).exists()
    }

    /// Returns the members in `{data-dir}/{id}`.
    fn numbered(&self) -> Vec<NumberedDir> {
        NumberedDir::list(&self.root).into_iter().filter(NumberedDir::is_member).collect()
    }

    /// Returns whether there are data of metastore, in any layout.
    pub fn has_own_data(&self) -> bool {
        self.has_arrived() || holds_member(&self.root) || !self.numbered().is_empty()
    }

    /// Like [`has_own_data`](Self::has_own_data), without a `{data-dir}/{id}` that holds a blank log.
    pub(crate) fn has_own_cluster(&self) -> bool {
        let is_numbered =
            self.numbered().iter().any(|dir| Membership::of(&dir.path) != Membership::Blank);
        self.has_arrived() || holds_member(&self.root) || is_numbered
    }

    /// Checks that this user can see the data of a member with etcd's command line, or of an etcd. The
    /// other methods take a place that cannot be read for an empty one, so a founding needs this first.
    ///
    /// # Errors
    /// When such a place exists and cannot be read, as after a restore or a start with sudo.
    pub(crate) fn check_visible(&self) -> Result<(), Fatal> {
        check_mounted(&self.root)?;
        check_enterable(&self.root)?;
        let member = self.member();
        let below = [self.data(), member.join("snap"), member.join("wal")];
        [member].iter().chain(&below).try_for_each(|place| check_readable(place))?;
        self.etcd_files().try_for_each(|file| check_file_readable(&file))?;
        check_log_readable(&self.root)
    }

    /// Checks that a new store in `member`, empty or restored, would leave no data unserved.
    ///
    /// # Errors
    /// When there are such data, or there may be.
    pub(crate) fn check_founding(&self) -> Result<(), Fatal> {
        self.check_new_store(|_| false)
    }

    /// Like [`check_founding`](Self::check_founding), for a store in `{data-dir}/{id}`. Other members may
    /// share the directory, and the `listed` ones may be changing their files.
    pub(crate) fn check_numbered_founding(&self, listed: &[ClusterEntry]) -> Result<(), Fatal> {
        let is_listed = |dir: &NumberedDir| listed.iter().any(|it| dir.is_named_after(it.id));
        self.check_new_store(|dir| is_listed(dir) || dir.is_member())
    }

    /// Checks a founding with either command line. It does not look at the directories that `may_stay`.
    fn check_new_store(&self, may_stay: impl Fn(&NumberedDir) -> bool) -> Result<(), Fatal> {
        self.check_outside_member()?;
        self.check_visible()?;
        for dir in NumberedDir::list(&self.root).iter().filter(|dir| !may_stay(dir)) {
            dir.check_visible()?;
            dir.check_unused()?;
        }
        Ok(())
    }

    /// Checks that a new store would not lie in the `member` of another one, metastore's or an etcd's.
    /// Stores that are there already go on, because earlier versions have made them.
    pub(super) fn check_outside_member(&self) -> Result<(), Fatal> {
        let is_member = |dir: &Path| dir.ends_with(MEMBER) && dir.join(ETCD_DATABASE).exists();
        if existing_ancestor(&self.root).is_some_and(|dir| dir.ancestors().any(is_member)) {
            return Err(inside_member(&self.root));
        }
        Ok(())
    }

    /// Checks that no `{data-dir}/{id}` would pass for data although it has none.
    fn check_no_blank_log(&self) -> Result<(), Fatal> {
        self.numbered().iter().try_for_each(|dir| check_not_blank(&dir.path))
    }

    /// Checks that serving `member` would not pass over a `{data-dir}/{id}` without its log. That may
    /// be the newer of the two. With its log, it makes [`settle`](Self::settle) fail.
    ///
    /// # Errors
    /// When that directory holds data, and is no whole member.
    pub(crate) fn check_no_namesake(&self, id: u64) -> Result<(), Fatal> {
        let dir = NumberedDir { id, path: self.root.join(id.to_string()) };
        if dir.is_member() { Ok(()) } else { dir.check_unused() }
    }

    /// Returns whether `member` holds files of a real etcd.
    pub fn has_etcd_data(&self) -> bool {
        self.etcd_files().next().is_some()
    }

    /// Returns the database and the log files of a real etcd in `member`.
    fn etcd_files(&self) -> impl Iterator<Item = PathBuf> {
        let entries = fs::read_dir(self.member().join("wal")).into_iter().flatten().flatten();
        // A conversion leaves the log of the restore where it is.
        let is_log =
            |path: &PathBuf| path.extension() == Some("wal".as_ref()) && !self.has_arrived();
        let logs = entries.map(|entry| entry.path()).filter(is_log);
        [self.member().join(ETCD_DATABASE)].into_iter().chain(logs).filter(|path| path.is_file())
    }

    /// Refuses files of etcd beside data of metastore. Either may hold the only copy of a write.
    /// `is_restored` says that etcd's files come straight from a restore.
    ///
    /// # Errors
    /// When there are both.
    pub fn check_unmixed(&self, is_restored: bool) -> Result<(), Fatal> {
        if !self.has_etcd_data() || !self.has_own_data() {
            return Ok(());
        }
        self.check_no_blank_log()?;
        let root = self.root.display();
        let theirs =
            if self.has_arrived() { self.member().join(ETCD_DATABASE) } else { self.member() };
        let theirs = theirs.display();
        Err(if is_restored {
            Fatal::new(
                format!("{root} holds data of metastore, and restored data in {theirs}"),
                format!(
                    "move {theirs} away to keep the former, or restore into an empty directory"
                ),
            )
        } else if let Some(NumberedDir { id, .. }) = self.numbered().first() {
            // Both start beside the other's files, so nothing tells which came first.
            Fatal::new(
                format!(
                    "{root} holds data of metastore in {root}/{id}, and of an etcd in {theirs}"
                ),
                "keep both, because each may have writes that the other lacks; move one elsewhere, \
                 and go on with the other",
            )
        } else if self.has_arrived() {
            // An etcd makes that file only after somebody has deleted the stand-ins.
            Fatal::new(
                format!("{theirs} was copied in place of etcd's database, or made by an etcd"),
                COPIED_DATABASE_REMEDY,
            )
        } else {
            Fatal::new(
                format!("{root} holds data of metastore, and an etcd was started on it later"),
                format!("move {theirs} away and start again; it has only the writes to that etcd"),
            )
        })
    }

    /// Returns whether the data came from `{data-dir}/{id}`. `metastore snapshot restore` knows no
    /// flags of etcd, so such a member takes its peer URL from the flags of its start.
    pub fn takes_url_from_flags(&self) -> bool {
        self.data().join(URL_FROM_FLAGS).exists()
    }

    /// Returns whether a member with etcd's command line has left data here. `{data-dir}/{id}` of
    /// metastore's own command line, named by mistake, does not count.
    pub fn has_etcd_member(&self) -> bool {
        let name = NumberedDir::new(&self.root).map(|dir| dir.id);
        let id = stored_member_id(&self.root).ok().flatten();
        self.has_arrived() || (id.is_some() && id != name && holds_member(&self.root))
    }

    /// Moves data of metastore into `member`, if they are elsewhere. Returns whether it did.
    ///
    /// # Errors
    /// When there are data of several members or of etcd too, when another process uses the data,
    /// or when the disk refuses.
    pub fn settle(&self) -> Result<bool, Fatal> {
        self.check_unmixed(false)?;
        self.check_no_blank_log()?;
        let numbered = self.numbered();
        let steps = self.steps(&numbered)?;
        if steps.is_empty() {
            return Ok(false);
        }
        let places = numbered.iter().map(|dir| &dir.path).chain([&self.root]);
        let sources = places.filter(|dir| holds_member(dir));
        let _locks = sources.map(|dir| lock_database(dir)).collect::<Result<Vec<_>, _>>()?;
        steps.iter().try_for_each(Step::run)?;
        Ok(true)
    }

    /// Returns the steps that are left until the data are in their place.
    fn steps(&self, numbered: &[NumberedDir]) -> Result<Vec<Step>, Fatal> {
        let is_flat = self.moving().exists() || holds_member(&self.root);
        let places = [is_filled(&self.data()), self.is_converted(), is_flat];
        if places.iter().filter(|is_used| **is_used).count() + numbered.len() > 1 {
            check_not_blank(&self.data())?;
            let root = self.root.display();
            let names: String =
                numbered.iter().map(|dir| format!(", one in {root}/{}", dir.id)).collect();
            let what = format!("{root} holds the data of more than one member{names}");
            return Err(Fatal::new(what, "give each member a --data-dir of its own"));
        }
        // The stand-ins come first. From then on neither etcd nor an earlier version of metastore
        // starts on the directory, whatever is still missing.
        let mut steps = self.stand_ins();
        let source = if self.is_converted() {
            self.converting()
        } else if let Some(dir @ NumberedDir { id, path }) = numbered.first() {
            steps.extend(dir.make_links_absolute()?);
            // The name stands for `--id`. An assigned id replaces it later in the start, as always.
            steps.push(Step::StoreId(path.clone(), *id));
            steps.push(Step::CreateFile(path.join(URL_FROM_FLAGS)));
            path.clone()
        } else if is_flat {
            self.check_not_numbered()?;
            steps.push(Step::CreateDir(self.moving()));
            steps.extend(self.delete_snapshots()?);
            for path in self.flat_files()? {
                let target = self.moving().join(path.file_name().unwrap_or_default());
                steps.extend(Step::moves(path, target));
            }
            self.moving()
        } else {
            return Ok(Vec::new());
        };
        steps.extend(Step::moves(source, self.data()));
        Ok(steps)
    }

    /// Refuses a `{data-dir}/{id}` in place of its parent, unless it was started as etcd before. Its id
    /// follows from no flags, and after a move a start with the parent would not find it.
    fn check_not_numbered(&self) -> Result<(), Fatal> {
        let target = || NumberedDir::new(&self.root.canonicalize().ok()?);
        let Some(dir) = NumberedDir::new(&self.root).or_else(target) else { return Ok(()) };
        let is_known = self.has_arrived() || Marker::MEMBER_ID.path(&self.root).exists();
        if is_known || dir.owner() != Some(dir.id) {
            return Ok(());
        }
        let root = self.root.display();
        let what = format!("--data-dir {root} is the directory of a single member, not its parent");
        Err(Fatal::new(what, format!("name the directory that contains `{}`", dir.id)))
    }

    /// Returns the member's files in the `--data-dir` itself. Of the state directories only the one
    /// that the raft database names is surely the member's: any other may be somebody's copy.
    fn flat_files(&self) -> Result<Vec<PathBuf>, Fatal> {
        let mut files = own_files::lasting(&self.root).map_err(|cause| self.unreadable(cause))?;
        let places = [self.root.clone(), self.moving()];
        // Without its log the member cannot start, so no state that moves is ever deleted.
        let Some(place) = places.iter().find(|dir| own_files::holds_log(dir)) else {
            return Ok(files);
        };
        prepare_logs(&place.join(RAFT))?;
        let log = retry_locked(place, || read_prepared_log(place))?;
        let live = log.live_state.map(|name| self.root.join(name));
        let states = own_files::states(&self.root).map_err(|cause| self.unreadable(cause))?;
        files.retain(|path| !states.contains(path) || live.as_ref() == Some(path));
        Ok(files)
    }

    /// Returns the steps that delete the snapshots of the earlier layout, as every start did.
    fn delete_snapshots(&self) -> Result<Vec<Step>, Fatal> {
        let snapshots = own_files::snapshots(&self.root).map_err(|cause| self.unreadable(cause))?;
        let deletions = snapshots.into_iter().map(Step::Delete);
        Ok(deletions.chain([Step::DeleteIfEmpty(self.root.join(SNAP))]).collect())
    }

    fn stand_ins(&self) -> Vec<Step> {
        self.stand_in_paths().map(Step::CreateDir).into()
    }

    fn stand_in_paths(&self) -> [PathBuf; 2] {
        [ETCD_DATABASE, WAL_STAND_IN].map(|name| self.member().join(name))
    }

    /// Returns whether there are data without the stand-in for etcd's log. A script may have deleted it
    /// to wipe the member. But a back-up program may have left it out too, so the data stay.
    pub fn has_lost_stand_in(&self) -> bool {
        is_filled(&self.data()) && !self.member().join(WAL_STAND_IN).exists()
    }

    /// Returns whether a path, which need not exist, leads into `member`.
    pub fn encloses(&self, path: &Path) -> bool {
        let member = self.member().canonicalize().ok();
        existing_ancestor(path).zip(member).is_some_and(|(path, member)| path.starts_with(member))
    }

    /// Creates the stand-ins that keep etcd from starting on the directory, if they are missing.
    ///
    /// # Errors
    /// When the disk refuses, or when a script has copied a database into a stand-in.
    pub fn keep_etcd_out(&self) -> Result<(), Fatal> {
        self.create_empty_stand_ins()?;
        let placeholder = self.member().join(WAL_STAND_IN).join(PLACEHOLDER);
        if placeholder.symlink_metadata().is_err() {
            // The stand-in works without it, and may belong to another user.
            let _stays_empty = Step::CreateFile(placeholder).run();
        }
        Ok(())
    }

    fn create_empty_stand_ins(&self) -> Result<(), Fatal> {
        let stand_in = self.member().join(ETCD_DATABASE);
        let entries = fs::read_dir(&stand_in).into_iter().flatten().flatten();
        let mut files = entries.filter(|entry| entry.metadata().is_ok_and(|it| it.len() > 0));
        // `cp backup.db member/snap/db` restores an etcd. Here the old data would be served.
        if let Some(copied) = files.next() {
            return Err(Fatal::new(
                format!("{} was copied in place of etcd's database", copied.path().display()),
                COPIED_DATABASE_REMEDY,
            ));
        }
        self.stand_ins().iter().try_for_each(Step::run)
    }

    /// Has `make` fill a directory, and makes that the data of a new member. The `--data-dir` may
    /// exist, and may hold other people's files. A failure leaves nothing new behind, because installers
    /// would take an empty `member` for a member that has joined.
    ///
    /// # Errors
    /// When the directory holds a member, when the disk fails, and any error of `make`.
    pub fn create<T>(&self, make: impl FnOnce(&Path) -> Result<T, Fatal>) -> Result<T, Fatal> {
        self.check_no_member()?;
        self.check_outside_member()?;
        create_complete(&self.data(), |dir| {
            // The stand-ins come first, or an etcd would found an empty store after a kill.
            remove_on_failure(&self.stand_in_paths(), || {
                self.create_empty_stand_ins()?;
                let made = make(dir)?;
                // A start may have looked before `dir` existed; see `has_restore_beside`.
                self.check_no_member()?;
                self.keep_etcd_out()?;
                Ok(made)
            })
        })
    }

    fn check_no_member(&self) -> Result<(), Fatal> {
        if !self.has_own_data() && !self.has_etcd_data() {
            return Ok(());
        }
        self.check_no_blank_log()?;
        let root = self.root.display();
        let what = format!("the data directory {root} exists already and holds a member");
        let place = if self.has_arrived() { self.member() } else { self.root.clone() };
        Err(Fatal::new(what, format!("name another --data-dir, or move {} away", place.display())))
    }

    /// Returns whether an import or restore has begun since a founder has decided on its directory `own`.
    ///
    /// The founder calls this once its log exists, and those commands look for a member once their
    /// directory exists. So at least one of the two sees the other, although their paths differ.
    pub(super) fn has_restore_beside(&self, own: &Path) -> bool {
        // The unfinished directory comes first in both cases, because it is renamed to the finished one.
        if own == self.data() {
            check_no_restore(&self.root).is_err() || !self.numbered().is_empty()
        } else {
            check_not_restoring(&self.data()).is_err() || self.has_arrived()
        }
    }

    /// Replaces restored files of etcd by the data that `make` writes to a directory. Returns the
    /// new path of etcd's database.
    ///
    /// # Errors
    /// When there are data of metastore too, when the disk fails, and any error of `make`.
    pub fn convert(&self, make: impl FnOnce(&Path) -> Result<(), Fatal>) -> Result<PathBuf, Fatal> {
        let member = File::open(self.member()).map_err(|cause| self.unreadable(cause))?;
        // Other errors mean that the file system cannot lock directories.
        if flock(&member, FlockOperation::NonBlockingLockExclusive) == Err(Errno::WOULDBLOCK) {
            return Err(in_use(&self.root));
        }
        self.discard_earlier_conversion()?;
        self.check_unmixed(true)?;
        self.check_founding()?;
        if self.converting().exists() {
            // This refuses other people's files, in that directory or in its place.
            leftovers(&self.converting())?;
        }
        Step::Delete(self.converting()).run()?;
        // A conversion that has filled the disk must not leave it full.
        make(&self.converting()).inspect_err(|_| drop(Step::Delete(self.converting()).run()))?;
        self.commit_conversion()?;
        self.settle()?;
        Ok(self.data().join(IMPORTED))
    }

    fn commit_conversion(&self) -> Result<(), Fatal> {
        let database = self.member().join(ETCD_DATABASE);
        Step::moves(database, self.converting().join(IMPORTED)).iter().try_for_each(Step::run)
    }

    /// Deletes what an earlier version has converted into the `--data-dir` itself, unless that
    /// member has taken part in its cluster. Such a version, too, began again after a crash.
    fn discard_earlier_conversion(&self) -> Result<(), Fatal> {
        // The watermark appears with the first election, and outlasts damage to the database.
        let watermark = self.root.join(own_files::WATERMARK);
        if self.has_arrived() || !own_files::holds_log(&self.root) || watermark.exists() {
            return Ok(());
        }
        prepare_logs(&self.root.join(RAFT))?;
        let _lock = lock_database(&self.root)?;
        // An interrupted call leaves a log without its state, which `DataDir` would refuse.
        let log = read_prepared_log(&self.root)?;
        let may_have_lost_end = Watermark::check(&watermark, &log).is_err();
        if log.hard_state.term > FOUNDING_POSITION.term || may_have_lost_end {
            return Ok(());
        }
        let files = self.flat_files()?;
        let mut steps = self.delete_snapshots()?;
        steps.extend(files.into_iter().map(Step::Delete));
        steps.iter().try_for_each(Step::run)
    }

    fn unreadable(&self, cause: io::Error) -> Fatal {
        Fatal::storage(format!("read {}", self.root.display()), cause)
    }
}

fn inside_member(root: &Path) -> Fatal {
    Fatal::new(
        format!("--data-dir {} is a part of a data directory", root.display()),
        "name the directory that contains `member`, or one that is not below it",
    )
}

/// Returns the canonical form of a path, without the part that does not exist yet.
fn existing_ancestor(path: &Path) -> Option<PathBuf> {
    std::path::absolute(path).ok()?.ancestors().find_map(|above| above.canonicalize().ok())
}

fn is_filled(dir: &Path) -> bool {
    fs::read_dir(dir).is_ok_and(|mut entries| entries.next().is_some())
}

/// Takes the lock of a member's raft database, so that no files move away from a running member.
/// RocksDB locks the whole file `LOCK` with `fcntl` (`env/fs_posix.cc`: `LockOrUnlock`).
pub(super) fn lock_database(dir: &Path) -> Result<Option<File>, Fatal> {
    let path = dir.join(RAFT).join("LOCK");
    let file = match File::options().write(true).open(&path) {
        Ok(file) => file,
        Err(cause) if cause.kind() == ErrorKind::NotFound => return Ok(None),
        Err(cause) => return Err(Fatal::storage(format!("open {}", path.display()), cause)),
    };
    fcntl_lock(&file, FlockOperation::NonBlockingLockExclusive).map_err(|_| in_use(dir))?;
    Ok(Some(file))
}

/// Repeats a failed `read` under the lock of the raft database, because the log of a running member can
/// seem damaged. The first try takes no lock: releasing it would unlock a member in this process, too.
pub(super) fn retry_locked<T>(dir: &Path, read: impl Fn() -> Result<T, Fatal>) -> Result<T, Fatal> {
    read().or_else(|_| {
        let _lock = lock_database(dir)?;
        read()
    })
}
