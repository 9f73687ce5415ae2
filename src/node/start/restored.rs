//! Creates the data directory of a cluster that starts from restored data.

use std::{fs, os::unix::fs::MetadataExt as _, path::Path};

use raft::eraftpb::HardState;

use super::{
    partial_dir::{PartialDir, irreplaceable, unusable},
    passwords::OWN_SALTS,
    term::term_after_break,
};
use crate::{
    config::member_data,
    error::Fatal,
    machine::{self, StateMachine},
    node::{data_dir::DataDir, etcd_member::store_member_id, markers::Marker},
    proto::{Founder, FoundingRecord, Identity, Members},
    raftlog::{self, FOUNDING_POSITION, LogWriter, Persist, Recovered, Watermark},
    storage::rocks::RocksEngine,
};

/// Creates the data directory `root` of the only member of a new cluster. `fill` writes the data to
/// its state database. The cluster id and the member's incarnation are new. Everything is created
/// in a directory beside `root`, and moved there, durably, once it is complete. A failure leaves
/// nothing behind.
///
/// # Errors
/// When `root` holds files, when another attempt is under way, when the disk fails,
/// and any error of `fill`.
pub fn found_restored<T, E: From<Fatal>>(
    root: &Path,
    id: u64,
    peer_url: &str,
    fill: impl FnOnce(&RocksEngine) -> Result<T, E>,
) -> Result<(Identity, T), E> {
    create_complete(root, |dir| {
        found_on_files(dir, id, peer_url, |_| Ok(()), |engine, ()| fill(engine))
    })
}

/// Like [`found_restored`], but in the empty directory `dir` itself. First lets `place` create the
/// directory of the state database, with the files of a checkpoint. Its result goes to `fill`.
///
/// # Errors
/// When the disk fails, and any error of `place` or `fill`.
pub fn found_on_files<P, T, E: From<Fatal>>(
    dir: &Path,
    id: u64,
    peer_url: &str,
    place: impl FnOnce(&Path) -> Result<P, E>,
    fill: impl FnOnce(&RocksEngine, P) -> Result<T, E>,
) -> Result<(Identity, T), E> {
    let data_dir = DataDir::open(dir.to_owned())?;
    let raft = data_dir.open_raft()?;
    let incarnation = rand::random_range(1..u64::MAX);
    raftlog::store_incarnation(&raft, incarnation)?;
    let founder = Founder { id, peer_url: peer_url.to_owned(), incarnation };
    let record = FoundingRecord { founders: vec![founder] };
    // The record is not stored as prepared: peers take that for the sign of a founding without data.
    Marker::LISTED_URL.replace(dir, peer_url)?;

    let name = raftlog::state_dir(FOUNDING_POSITION.index);
    let placed = place(&dir.join(&name))?;
    let engine = data_dir.create_state(&name)?;
    let filled = fill(&engine, placed)?;
    StateMachine::bootstrap(&engine, &record)?;
    drop(engine);
    let cluster_id = machine::cluster_id(&record);
    let identity = Identity { cluster_id, member_id: id, incarnation };
    found_log(&data_dir, &raft, &identity, &name)?;
    Ok((identity, filled))
}

/// Begins the log on the state `name`, with a watermark. Without one, a start would take a lost or
/// damaged log for an unfinished founding, and would delete the restored state.
fn found_log(
    data_dir: &DataDir,
    raft: &RocksEngine,
    identity: &Identity,
    name: &str,
) -> Result<Recovered, Fatal> {
    raftlog::found(raft, identity, name)?;
    let log = Recovered::read(raft)?;
    Watermark::open(data_dir.watermark(), &log)?;
    Ok(log)
}

/// Has `make` fill a directory beside `root`, and moves that to `root` once it is complete.
///
/// That directory keeps a member from starting empty, also after a kill. So all slow work belongs in
/// `make`, even the checks of the source. A failure removes the parents that it has created, too.
///
/// # Errors
/// As [`found_restored`].
pub fn create_complete<T, E: From<Fatal>>(
    root: &Path,
    make: impl FnOnce(&Path) -> Result<T, E>,
) -> Result<T, E> {
    // Drops a trailing slash.
    let root = root.components().as_path();
    check_replaceable(root)?;
    // An empty directory is replaced.
    let is_empty = fs::read_dir(root).is_ok_and(|mut entries| entries.next().is_none());
    if !is_empty && root.try_exists().map_err(|e| unusable(root, e))? {
        let what = format!("the data directory {} exists already", root.display());
        return Err(Fatal::new(what, "name another --data-dir, or move it away").into());
    }
    remove_on_failure(root.parent().as_slice(), || {
        let making = PartialDir::begin(root)?;
        let made = make(&making.path)?;
        making.finish(root)?;
        Ok(made)
    })
}

/// Runs work that creates these directories. If it fails, removes those of them and of their parents
/// that are new and empty.
pub(in crate::node) fn remove_on_failure<T, E>(
    dirs: &[impl AsRef<Path>],
    work: impl FnOnce() -> Result<T, E>,
) -> Result<T, E> {
    let ancestors = dirs.iter().flat_map(|dir| dir.as_ref().ancestors());
    let missing: Vec<_> = ancestors.filter(|dir| !dir.exists()).collect();
    work().inspect_err(|_| {
        for dir in missing {
            let _not_empty = fs::remove_dir(dir);
        }
    })
}

/// Refuses a link or another file system as `root`. The final rename would fail, but only after the
/// data have filled a disk that was not meant for them.
fn check_replaceable(root: &Path) -> Result<(), Fatal> {
    let Ok(own) = root.symlink_metadata() else { return Ok(()) };
    let is_mounted = root.join("..").metadata().is_ok_and(|parent| parent.dev() != own.dev());
    if own.is_symlink() || is_mounted { Err(irreplaceable(root)) } else { Ok(()) }
}

/// Checks that a `--data-dir` without a member is not the target of an unfinished import or restore.
///
/// # Errors
/// When it is. A start would found an empty cluster in place of the expected data.
pub fn check_no_restore(dir: &Path) -> Result<(), Fatal> {
    let inside = fs::read_dir(dir).into_iter().flatten().flatten().filter_map(|entry| {
        let id: u64 = entry.file_name().to_str()?.strip_suffix(".restoring")?.parse().ok()?;
        Some(dir.join(id.to_string()))
    });
    // Earlier versions imported beside the `--data-dir`.
    let mut targets = inside.chain([member_data(dir), dir.to_owned()]);
    targets.try_for_each(|target| check_not_restoring(&target))
}

/// Checks that no import or restore has begun to make the directory `root`.
///
/// # Errors
/// As [`check_no_restore`].
pub fn check_not_restoring(root: &Path) -> Result<(), Fatal> {
    let partial = PartialDir::path_for(root);
    if !partial.is_dir() {
        return Ok(());
    }
    Err(Fatal::new(
        format!("{} exists: an import or restore is under way or was killed", partial.display()),
        "wait for it or repeat it; to start without its data, move that directory away",
    ))
}

/// Makes the new directory `dir` that of the member `id` among these founders, for etcd's command
/// line. `fill` writes the data to its state database.
///
/// # Errors
/// When the disk fails, and any error of `fill`.
pub fn found_imported<T>(
    dir: &Path,
    id: u64,
    founders: &Members,
    fill: impl FnOnce(&RocksEngine) -> Result<T, Fatal>,
) -> Result<T, Fatal> {
    found_with_data(dir, id, founders, None, fill)
}

/// Like [`found_imported`], for a member of etcd that has run and has reached the term `term`.
///
/// The term goes on as after a restore, because an earlier import may have served under this cluster id.
///
/// # Errors
/// As [`found_imported`].
pub fn found_continued<T>(
    dir: &Path,
    id: u64,
    founders: &Members,
    term: u64,
    fill: impl FnOnce(&RocksEngine) -> Result<T, Fatal>,
) -> Result<T, Fatal> {
    found_with_data(dir, id, founders, Some(term), fill)
}

fn found_with_data<T>(
    dir: &Path,
    id: u64,
    founders: &Members,
    etcd_term: Option<u64>,
    fill: impl FnOnce(&RocksEngine) -> Result<T, Fatal>,
) -> Result<T, Fatal> {
    let data_dir = DataDir::open(dir.to_owned())?;
    let raft = data_dir.open_raft()?;
    let name = raftlog::state_dir(FOUNDING_POSITION.index);
    let engine = data_dir.create_state(&name)?;
    let filled = fill(&engine)?;

    // Members that were restored from one snapshot have the same hashes of passwords.
    let state = StateMachine::open(engine.clone())?;
    let has_passwords = !state.auth().password_commands().is_empty();
    let data = if has_passwords && etcd_term.is_some() && founders.members.len() > 1 {
        let marker = dir.join(OWN_SALTS);
        fs::File::create(&marker).map_err(|cause| unusable(dir, cause))?;
        machine::hash_without_passwords(&engine)?
    } else {
        state.view().hash()?
    };
    drop(state);
    let founders = machine::with_origin(founders.clone(), &data.hash);
    machine::store_founders(&engine, &founders, FOUNDING_POSITION)?;
    drop(engine);

    let identity = Identity {
        cluster_id: founders.cluster_id,
        member_id: id,
        incarnation: rand::random_range(1..u64::MAX),
    };
    let log = found_log(&data_dir, &raft, &identity, &name)?;
    let term = term_after_break(log.hard_state.term.max(etcd_term.unwrap_or_default()));
    let hard_state = Some(HardState { term, ..log.hard_state.clone() });
    LogWriter::new(raft, &log).write(&[Persist {
        hard_state,
        sync: true,
        ..Persist::default()
    }])?;
    store_member_id(dir, id)?;
    Ok(filled)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_failed_restore_leaves_no_files() {
        let dir = tempfile::tempdir().unwrap();
        let root = dir.path().join("new/1");
        let fill = |_: &RocksEngine| Err::<(), _>(Fatal::corrupt("half-way"));
        let fatal = found_restored(&root, 1, "http://a:1", fill).unwrap_err();
        assert_eq!(fatal.what, "half-way");
        assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 0);
    }

    #[test]
    fn a_target_that_cannot_be_replaced_is_refused_before_the_work() {
        let dir = tempfile::tempdir().unwrap();
        let volume = tempfile::tempdir().unwrap();
        let root = dir.path().join("1");
        std::os::unix::fs::symlink(volume.path(), &root).unwrap();
        let fatal = create_complete(&root, |_| Err::<(), _>(Fatal::corrupt("begun"))).unwrap_err();
        assert!(fatal.what.contains("a mount point or a link"), "{fatal}");
        create_complete(&root.join("1"), |_| Ok::<_, Fatal>(())).expect("the remedy works");
    }

    #[test]
    fn a_restore_does_not_replace_existing_data() {
        let dir = tempfile::tempdir().unwrap();
        let root = dir.path().join("1");
        let fill = |_: &RocksEngine| Ok::<_, Fatal>(());
        let (identity, ()) = found_restored(&root, 1, "http://a:1", fill).unwrap();
        let again = found_restored(&root, 1, "http://a:1", fill).unwrap_err();
        assert!(again.what.contains("exists already"), "{again}");
        let data_dir = DataDir::open(root).unwrap();
        let recovered = Recovered::read(&data_dir.open_raft().unwrap()).unwrap();
        assert_eq!(recovered.identity, Some(identity));
        let state = data_dir.open_state(&recovered.live_state.unwrap(), 0).unwrap();
        let members = StateMachine::open(state).unwrap().members();
        assert_eq!((members.cluster_id, members.members.len()), (identity.cluster_id, 1));

        fs::create_dir(dir.path().join("2.restoring")).unwrap();
        let beside = found_restored(&dir.path().join("2"), 2, "http://a:1", fill).unwrap_err();
        assert!(beside.remedy.contains("move it away"), "{beside}");
    }
}
