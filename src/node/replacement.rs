//! Files of a member that heals itself.
//!
//! ```text
//! assigned-id            id that the cluster has assigned in place of that of the flags
//! damaged                description of damage, from the start that found it to the next one
//! applying/              empty databases of a member whose own are damaged
//! replaced-{id}.moving/  data on their way aside
//! replaced-{id}/         data that the member had under its former id
//! ```
//!
//! Data cannot move while they are open. So a running member only creates the directory `.moving`,
//! and the next start moves them there before it reads anything else. The steps that are left follow
//! from the files alone, so a start after a crash goes on where the last one ended.

use std::{
    fs,
    path::{Path, PathBuf},
};

use super::{
    markers::Marker,
    member_dir::{lock_database, step::Step},
};
use crate::{
    config::Config,
    error::Fatal,
    lifecycle::{Lineage, SetAsideCopy},
    raftlog::{Recovered, TermHistory, Watermark},
    storage::{own_files, rocks::probe},
};

/// Beginning of the name of a copy.
const COPY_PREFIX: &str = "replaced-";

/// Extension of a copy that is not complete.
const MOVING: &str = "moving";

/// Directory of the databases of a member whose own are damaged.
const APPLYING: &str = "applying";

/// Completes what the previous start has begun, and adds the result to the configuration: the id
/// that the cluster has assigned, and any damage. Returns whether there is either.
///
/// # Errors
/// When another process uses the data, or the disk refuses.
pub fn resume(config: &mut Config) -> Result<bool, Fatal> {
    let dir = config.node_dir();
    // A first start creates the directory later, and says why if it cannot.
    if !dir.is_dir() {
        return Ok(false);
    }
    let assigned = unless_damaged(config, finish_setting_aside(&dir))?;
    // Each finding counts for one start, so that a start by hand tries the data again.
    let damage = Marker::DAMAGED.read(&dir)?;
    if damage.is_some() {
        Marker::DAMAGED.delete(&dir)?;
    }
    if let Some(healing) = &mut config.healing {
        healing.damage = damage.map(|what| what.trim().to_owned());
    }
    // Members whose data have their id need no flags.
    let has_id = config.has_data() && assigned == Some(config.id);
    let is_damaged = config.damage().is_some();
    if is_damaged || (assigned.is_some() && !has_id) {
        config.assign_id(assigned.unwrap_or(config.id));
    }
    Ok(assigned.is_some() || is_damaged)
}

/// Returns a stored id, or none if it is damaged and this member heals itself. The start then finds
/// that its data belong to another id, which is damage like any other.
///
/// # Errors
/// Any other error in `id`.
pub fn unless_damaged(
    config: &Config,
    id: Result<Option<u64>, Fatal>,
) -> Result<Option<u64>, Fatal> {
    id.or_else(
        |fatal| if config.healing.is_some() && fatal.is_damage() { Ok(None) } else { Err(fatal) },
    )
}

/// Moves a member's data aside if the previous start has decided so. Returns its assigned id.
///
/// # Errors
/// As [`resume`].
pub fn finish_setting_aside(dir: &Path) -> Result<Option<u64>, Fatal> {
    let steps = steps_left(dir)?;
    if !steps.is_empty() {
        let _lock = lock_database(dir)?;
        steps.iter().try_for_each(Step::run)?;
    }
    Marker::ASSIGNED_ID.read_id(dir)
}

fn steps_left(dir: &Path) -> Result<Vec<Step>, Fatal> {
    let is_moving = |path: &PathBuf| path.extension().is_some_and(|extension| extension == MOVING);
    let Some(moving) = copy_dirs(dir).find(is_moving) else { return Ok(Vec::new()) };
    let mut steps = Vec::new();
    for path in own_files::lasting(dir).map_err(|cause| unreadable(dir, &cause))? {
        let target = moving.join(path.file_name().unwrap_or_default());
        steps.extend(Step::moves(path, target));
    }
    // Nothing can resume from the snapshots of the former member.
    let snapshots = own_files::snapshots(dir).map_err(|cause| unreadable(dir, &cause))?;
    steps.extend(snapshots.into_iter().map(Step::Delete));
    if Marker::SUPERSEDED.path(dir).exists() {
        let mark = Marker::SUPERSEDED;
        steps.push(Step::Rename(mark.path(dir), mark.path(&moving)));
    }
    steps.push(Step::Rename(moving.clone(), moving.with_extension("")));
    Ok(steps)
}

/// Decides, durably, that the next start sets the data of the member `id` aside.
pub(super) fn begin_setting_aside(dir: &Path, id: u64, lineage: &Lineage) -> Result<(), Fatal> {
    // An older copy that somebody has put back may have been set aside before.
    let names = (1..).map(|number| match number {
        1 => format!("{COPY_PREFIX}{id:x}"),
        _ => format!("{COPY_PREFIX}{id:x}-{number}"),
    });
    let free = names.map(|name| dir.join(name)).find(|path| !path.exists());
    let moving = free.unwrap_or_default().with_extension(MOVING);
    Step::CreateDir(moving.clone()).run()?;
    Marker::COPY_LINEAGE.write(&moving, &lineage.to_string())
}

/// Returns the directories that have the name of a copy.
fn copy_dirs(dir: &Path) -> impl Iterator<Item = PathBuf> {
    let paths = fs::read_dir(dir).into_iter().flatten().flatten().map(|entry| entry.path());
    paths.filter(|path| {
        Marker::COPY_LINEAGE.path(path).is_file() && name_of(path).starts_with(COPY_PREFIX)
    })
}

fn name_of(path: &Path) -> String {
    path.file_name().unwrap_or_default().to_string_lossy().into_owned()
}

/// Reads the copies, and completes interrupted deletions.
pub(super) fn read_copies(dir: &Path) -> Result<Vec<SetAsideCopy>, Fatal> {
    let mut copies = Vec::new();
    for copy in copy_dirs(dir).filter(|copy| is_own(copy)) {
        if Marker::COPY_DELETING.path(&copy).exists() {
            deletion_steps(copy)?.iter().try_for_each(Step::run)?;
        } else {
            copies.push(read_copy(&copy));
        }
    }
    Ok(copies)
}

/// Returns whether a copy lies where a member has put it. One that somebody has renamed, or replaced
/// by a link, is theirs.
fn is_own(copy: &Path) -> bool {
    let name = name_of(copy);
    let rest = name.strip_prefix(COPY_PREFIX).unwrap_or_default();
    let (id, number) = rest.split_once('-').unwrap_or((rest, "1"));
    let is_directory = copy.symlink_metadata().is_ok_and(|metadata| metadata.is_dir());
    // A larger number is a date.
    is_directory && u64::from_str_radix(id, 16).is_ok() && number.parse::<u8>().is_ok()
}

fn read_copy(copy: &Path) -> SetAsideCopy {
    let lineage = Marker::COPY_LINEAGE.parse(copy, Lineage::parse).unwrap_or_default();
    SetAsideCopy { name: name_of(copy), lineage, term_history: read_term_history(copy) }
}

/// Returns the history of a copy's log up to its last entry, unless that log is lost or damaged.
fn read_term_history(copy: &Path) -> Option<TermHistory> {
    let log = Recovered::read(&probe::raft_database(&copy.join(own_files::RAFT))?).ok()?;
    // A start creates a blank log in place of a lost one, and RocksDB drops a damaged tail silently.
    log.identity?;
    Watermark::check(&copy.join(own_files::WATERMARK), &log).ok()?;
    // The state or the watermark must witness where the log ends.
    let is_whole = match probe::applied_index(&copy.join(log.live_state?)) {
        Some(applied) => applied <= log.last.index,
        None => copy.join(own_files::LOG_END_MARK).exists(),
    };
    let mut history = log.term_history;
    history.commit_to(log.last.index);
    is_whole.then_some(history)
}

/// Deletes a copy, unless somebody uses it, or has changed it since it was read. Files that other
/// people have put beside its databases stay.
pub(super) fn delete_copy(dir: &Path, as_read: &SetAsideCopy) -> Result<(), Fatal> {
    let copy = dir.join(&as_read.name);
    let lock = lock_database(&copy);
    if lock.is_ok() && is_own(&copy) && read_copy(&copy) == *as_read {
        deletion_steps(copy)?.iter().try_for_each(Step::run)?;
    }
    Ok(())
}

fn deletion_steps(copy: PathBuf) -> Result<Vec<Step>, Fatal> {
    let mut files = own_files::lasting(&copy).map_err(|cause| unreadable(&copy, &cause))?;
    // The markers go last, so that an interrupted deletion is repeated.
    let markers = [Marker::SUPERSEDED, Marker::COPY_LINEAGE, Marker::COPY_DELETING];
    files.extend(markers.map(|marker| marker.path(&copy)));
    let mut steps = vec![Step::CreateFile(Marker::COPY_DELETING.path(&copy))];
    steps.extend(files.into_iter().map(Step::Delete));
    steps.push(Step::DeleteIfEmpty(copy));
    Ok(steps)
}

/// Returns the directory of the databases that this start opens. A member with damaged data gets
/// empty ones, so that it can listen and ask for admission like any other.
pub(super) fn databases_dir(config: &Config) -> Result<PathBuf, Fatal> {
    let dir = config.node_dir();
    let applying = dir.join(APPLYING);
    if own_files::is_part_of_database(&applying.join(own_files::RAFT)) {
        Step::Delete(applying.join(own_files::RAFT)).run()?;
        Step::DeleteIfEmpty(applying.join(own_files::SNAP)).run()?;
        Step::DeleteIfEmpty(applying.clone()).run()?;
    }
    Ok(if config.damage().is_some() { applying } else { dir })
}

/// Returns a restart in place of damage, if this member heals itself and can tell the next start.
pub fn note_damage(config: &Config, fatal: Fatal) -> Fatal {
    // A start that has opened no data would find the same again, for ever.
    let heals = config.healing.is_some() && config.damage().is_none() && !config.force_new_cluster;
    if heals && fatal.is_damage() && Marker::DAMAGED.write(&config.node_dir(), &fatal.what).is_ok()
    {
        return Fatal::restart(format!("the data are damaged: {}", fatal.what));
    }
    fatal
}

fn unreadable(dir: &Path, cause: &std::io::Error) -> Fatal {
    Fatal::storage(format!("read {}", dir.display()), cause)
}

#[cfg(test)]
mod tests {
    use raft::eraftpb::Entry;

    use super::*;
    use crate::{
        machine,
        proto::{Identity, LogPosition, Members},
        raftlog::{self, LogWriter, Persist},
        storage::rocks::{Budget, Kind, RocksEngine},
    };

    const OWN: [&str; 5] = ["raft/CURRENT", "state-7/CURRENT", "lineage", "removed", "watermark"];
    const STAYING: [&str; 3] = ["contacts", "notes.txt", "state-2024/backup.db"];

    fn member() -> tempfile::TempDir {
        let dir = tempfile::tempdir().unwrap();
        for file in OWN.iter().chain(&STAYING) {
            let path = dir.path().join(file);
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(path, file).unwrap();
        }
        begin_setting_aside(dir.path(), 3, &Lineage::parse("3=a").unwrap()).unwrap();
        dir
    }

    #[test]
    fn data_are_set_aside_whole_after_a_crash_at_any_step() {
        for done in 0..=steps_left(member().path()).unwrap().len() {
            let dir = member();
            let dir = dir.path();
            steps_left(dir).unwrap()[..done].iter().for_each(|step| step.run().unwrap());
            assert_eq!(finish_setting_aside(dir), Ok(None));
            let lineage = Lineage::parse("3=a").unwrap();
            let copy = SetAsideCopy { name: "replaced-3".to_owned(), lineage, term_history: None };
            assert_eq!(read_copies(dir), Ok(vec![copy]));
            for file in OWN {
                assert_eq!(fs::read_to_string(dir.join("replaced-3").join(file)).unwrap(), file);
                assert!(!dir.join(file).exists(), "{file}");
            }
            assert!(STAYING.iter().all(|file| dir.join(file).exists()));
        }
    }

    #[test]
    fn the_deletion_of_a_copy_spares_the_files_of_others() {
        let dir = member();
        let dir = dir.path();
        finish_setting_aside(dir).unwrap();
        fs::write(dir.join("replaced-3/notes.txt"), "").unwrap();
        delete_copy(dir, &read_copies(dir).unwrap()[0]).unwrap();
        assert_eq!(fs::read_dir(dir.join("replaced-3")).unwrap().count(), 1);
        assert_eq!(read_copies(dir), Ok(Vec::new()));
    }

    #[test]
    fn a_copy_stays_if_somebody_has_changed_renamed_or_linked_it() {
        let dir = member();
        let dir = dir.path();
        finish_setting_aside(dir).unwrap();
        let own = dir.join("replaced-3");
        let as_read = read_copy(&own);
        let outdated =
            SetAsideCopy { term_history: Some(TermHistory::default()), ..as_read.clone() };
        delete_copy(dir, &outdated).unwrap();
        for name in ["replaced-3-2026-12-31", "replaced-3-2026", "replaced-3-bad", "kept"] {
            fs::rename(&own, dir.join(name)).unwrap();
            delete_copy(dir, &as_read).unwrap();
            std::os::unix::fs::symlink(name, &own).unwrap();
            delete_copy(dir, &as_read).unwrap();
            assert_eq!(read_copies(dir), Ok(Vec::new()), "{name}");
            fs::remove_file(&own).unwrap();
            fs::rename(dir.join(name), &own).unwrap();
        }
        assert!(OWN.iter().all(|file| own.join(file).exists()));
    }

    #[test]
    fn a_deletion_is_completed_after_a_crash_at_any_step() {
        let steps = |dir: &Path| {
            finish_setting_aside(dir).unwrap();
            deletion_steps(dir.join("replaced-3")).unwrap()
        };
        for done in 1..=steps(member().path()).len() {
            let dir = member();
            let dir = dir.path();
            steps(dir)[..done].iter().for_each(|step| step.run().unwrap());
            assert_eq!(read_copies(dir), Ok(Vec::new()));
            assert!(OWN.iter().all(|file| !dir.join("replaced-3").join(file).exists()));
        }
    }

    #[test]
    fn a_log_counts_to_its_last_entry_unless_that_is_lost() {
        let copy = tempfile::tempdir().unwrap();
        let copy = copy.path();
        let log_dir = copy.join(own_files::RAFT);
        assert!(read_term_history(copy).is_none() && !log_dir.exists());
        let engine = RocksEngine::open(&log_dir, Kind::Raft, &Budget::default()).unwrap();
        assert_eq!(read_term_history(copy), None, "a blank log");

        let identity = Identity { cluster_id: 1, member_id: 3, incarnation: 7 };
        raftlog::found(&engine, &identity, "state-1").unwrap();
        let founded = Recovered::read(&engine).unwrap();
        let entries = vec![Entry { index: 2, term: 1, ..Entry::default() }];
        let persist = Persist { entries, sync: true, ..Persist::default() };
        LogWriter::new(engine, &founded).write(&[persist]).unwrap();
        assert_eq!(read_term_history(copy), None, "its end has no witness");
        let state =
            RocksEngine::open(&copy.join("state-1"), Kind::State, &Budget::default()).unwrap();
        for (index, end) in [(3, None), (2, Some(2))] {
            machine::store_founders(&state, &Members::default(), LogPosition { index, term: 1 })
                .unwrap();
            assert_eq!(read_term_history(copy).map(|log| log.commit().index), end);
        }

        let mut watermark = Watermark::open(copy.join(own_files::WATERMARK), &founded).unwrap();
        watermark.synced(LogPosition { index: 3, term: 1 }).unwrap();
        drop(watermark);
        assert_eq!(read_term_history(copy), None);
    }
}
