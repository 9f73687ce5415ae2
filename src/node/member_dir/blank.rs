//! Recognizes the directory of a member whose starts have all ended before it had a cluster.
//!
//! Every start makes a log, also a `--join` that reaches nobody. If that passed for data, the next start
//! would skip the checks of a founding, and advice would have real data moved away in its favour.

use std::path::Path;

use crate::{
    node::markers::Marker,
    raftlog::{self, Recovered},
    storage::{
        own_files::{self, RAFT, WATERMARK},
        rocks::probe,
    },
};

/// Returns whether a directory holds a member's log, and nothing that binds it to a cluster or a founding.
/// Anything that cannot be read counts as data.
pub(crate) fn holds_blank_log(dir: &Path) -> bool {
    // The files come first, so that a member that has run opens no database for this.
    let signs = [dir.join(WATERMARK), Marker::MEMBER_ID.path(dir), Marker::ASSIGNED_ID.path(dir)];
    if signs.iter().any(|file| file.symlink_metadata().is_ok()) {
        return false;
    }
    // A join makes this empty state just before it stores its identity.
    let joining_state = dir.join(raftlog::state_dir(0));
    if !own_files::states(dir).is_ok_and(|states| states.iter().all(|it| *it == joining_state)) {
        return false;
    }
    let log = probe::raft_database(&dir.join(RAFT)).and_then(|raft| Recovered::read(&raft).ok());
    log.is_some_and(|log| log.identity.is_none() && log.prepared.is_none())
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

    /// Returns whether a new log is still blank after a change.
    fn is_blank_after(change: impl FnOnce(&DataDir, &RocksEngine)) -> bool {
        let home = TempDir::new().unwrap();
        let dir = DataDir::open(home.path().to_owned()).unwrap();
        let raft = dir.open_raft().unwrap();
        raftlog::store_incarnation(&raft, 7).unwrap();
        change(&dir, &raft);
        drop(raft);
        holds_blank_log(home.path())
    }

    #[test]
    fn a_log_is_blank_until_a_join_has_stored_its_identity() {
        assert!(is_blank_after(|_, _| {}));
        assert!(is_blank_after(|dir, _| drop(dir.create_state("state-0").unwrap())));
        let identity = Identity { cluster_id: 1, member_id: 2, incarnation: 7 };
        assert!(!is_blank_after(|_, raft| raftlog::join(raft, &identity, "state-0").unwrap()));
    }

    #[test]
    fn a_founder_that_has_agreed_has_data() {
        let record = FoundingRecord { founders: vec![Default::default()] };
        let agreement = Agreement { incarnation: 7, prepared: Some(record), ..Default::default() };
        assert!(!is_blank_after(|_, raft| agreement.store(raft).unwrap()));
    }

    #[test]
    fn a_new_log_beside_the_rest_of_a_member_is_not_blank() {
        assert!(!is_blank_after(|dir, _| drop(dir.create_state("state-500").unwrap())));
        for name in ["watermark", "member-id", "assigned-id"] {
            assert!(!is_blank_after(|dir, _| fs::write(dir.root().join(name), "1").unwrap()));
        }
    }
}
