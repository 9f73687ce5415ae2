//! Recognizes the directory of a member whose starts have all ended before it had a cluster.
//!
//! Every start makes a log, also a `--join` that reaches nobody. If that passed for data, the next start
//! would skip the checks of a founding, and advice would have real data moved away in its favour.

use std::path::{Path, PathBuf};

use crate::{
    error::Fatal,
    node::markers::Marker,
    raftlog::{self, Recovered},
    storage::{
        own_files::{self, RAFT, WATERMARK},
        rocks::probe,
    },
};

/// Membership in a cluster, as a member's directory shows it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Membership {
    /// The member has agreed to a founding or joined a cluster, as far as its files tell.
    Bound,
    /// Its log shows that it has done neither.
    Blank,
    /// The files do not tell, as after a start that was killed while it made the log.
    Unknown,
}

impl Membership {
    /// Looks at a member's directory, which need not exist.
    pub(crate) fn of(dir: &Path) -> Self {
        // The files come first, so that a member that has run opens no database for this.
        let signs =
            [dir.join(WATERMARK), Marker::MEMBER_ID.path(dir), Marker::ASSIGNED_ID.path(dir)];
        if signs.iter().any(|file| file.symlink_metadata().is_ok()) {
            return Self::Bound;
        }
        let log =
            probe::raft_database(&dir.join(RAFT)).and_then(|raft| Recovered::read(&raft).ok());
        match log {
            Some(log) if log.identity.is_some() || log.prepared.is_some() => Self::Bound,
            // The state may be somebody's copy, beside which the member can still found a cluster.
            Some(_) if may_have_state(dir) => Self::Unknown,
            Some(_) => Self::Blank,
            // Earlier versions have no watermark, and after a crash only a start can read their log.
            None if may_have_state(dir) => Self::Bound,
            None => Self::Unknown,
        }
    }
}

/// Returns whether a directory has a state, or cannot be listed.
fn may_have_state(dir: &Path) -> bool {
    // A join makes this empty state just before it stores its identity.
    let joining_state = dir.join(raftlog::state_dir(0));
    let has_other = |states: Vec<PathBuf>| states.iter().any(|state| *state != joining_state);
    dir.exists() && own_files::states(dir).map_or(true, has_other)
}

/// Refuses a directory with a blank log, which would otherwise pass for data.
pub(super) fn check_not_blank(dir: &Path) -> Result<(), Fatal> {
    if Membership::of(dir) != Membership::Blank {
        return Ok(());
    }
    let dir = dir.display();
    Err(Fatal::new(
        format!(
            "the log in {dir} holds no keys: its member has neither founded nor joined a cluster"
        ),
        "stop that member if it still runs, and move that directory away",
    ))
}

#[cfg(test)]
mod tests {
    use std::fs;

    use tempfile::TempDir;

    use super::*;
    use crate::{
        node::data_dir::DataDir,
        proto::{FoundingRecord, Identity},
        raftlog::Agreement,
        storage::rocks::RocksEngine,
    };

    /// Returns the membership that a new log shows after a change.
    fn membership_after(change: impl FnOnce(&DataDir, &RocksEngine)) -> Membership {
        let home = TempDir::new().unwrap();
        let dir = DataDir::open(home.path().to_owned()).unwrap();
        let raft = dir.open_raft().unwrap();
        raftlog::store_incarnation(&raft, 7).unwrap();
        change(&dir, &raft);
        drop(raft);
        Membership::of(home.path())
    }

    #[test]
    fn a_log_is_blank_until_a_join_has_stored_its_identity() {
        assert_eq!(membership_after(|_, _| {}), Membership::Blank);
        assert_eq!(
            membership_after(|dir, _| drop(dir.create_state("state-0").unwrap())),
            Membership::Blank
        );
        let identity = Identity { cluster_id: 1, member_id: 2, incarnation: 7 };
        assert_eq!(
            membership_after(|_, raft| raftlog::join(raft, &identity, "state-0").unwrap()),
            Membership::Bound
        );
    }

    #[test]
    fn a_log_that_cannot_be_read_is_not_called_blank() {
        let home = TempDir::new().unwrap();
        fs::create_dir(home.path().join(RAFT)).unwrap();
        fs::write(home.path().join("raft/CURRENT"), "damaged").unwrap();
        assert_eq!(Membership::of(home.path()), Membership::Unknown);
        fs::write(home.path().join(WATERMARK), "1").unwrap();
        assert_eq!(Membership::of(home.path()), Membership::Bound);
    }

    #[test]
    fn a_founder_that_has_agreed_has_data() {
        let record = FoundingRecord { founders: vec![Default::default()] };
        let agreement = Agreement { incarnation: 7, prepared: Some(record), ..Default::default() };
        assert_eq!(membership_after(|_, raft| agreement.store(raft).unwrap()), Membership::Bound);
    }

    #[test]
    fn a_new_log_beside_the_rest_of_a_member_is_not_blank() {
        assert_eq!(
            membership_after(|dir, _| drop(dir.create_state("state-500").unwrap())),
            Membership::Unknown
        );
        for name in ["watermark", "member-id", "assigned-id"] {
            assert_eq!(
                membership_after(|dir, _| fs::write(dir.root().join(name), "1").unwrap()),
                Membership::Bound
            );
        }
    }
}
