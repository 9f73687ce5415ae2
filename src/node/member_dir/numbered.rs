//! The directories `{data-dir}/{id}` of metastore's own command line, and others that resemble them.

use std::{
    fs,
    path::{Path, PathBuf},
};

use super::readable::{check_log_readable, check_readable};
use crate::{
    error::Fatal,
    lifecycle::ASSIGNED_IDS,
    node::etcd_member::stored_member_id,
    storage::{
        own_files::{RAFT, holds_member},
        rocks::probe,
    },
};

/// Path whose name is a member id.
#[derive(Debug)]
pub(super) struct NumberedDir {
    pub id: u64,
    pub path: PathBuf,
}

impl NumberedDir {
    /// Returns `None` unless the name is an id as metastore writes it. `01` is not.
    pub fn new(path: &Path) -> Option<Self> {
        let name = path.file_name()?.to_str()?;
        let id: u64 = name.parse().ok()?;
        (id.to_string() == name).then(|| Self { id, path: path.to_owned() })
    }

    /// Returns all in a `--data-dir`, sorted by id.
    pub fn list(root: &Path) -> Vec<Self> {
        let entries = fs::read_dir(root).into_iter().flatten().flatten();
        let mut dirs: Vec<_> = entries.filter_map(|entry| Self::new(&entry.path())).collect();
        dirs.sort_unstable_by_key(|dir| dir.id);
        dirs
    }

    /// Returns whether it holds the member that it is named after, as far as the data tell.
    /// Somebody's copy of a member may have a date as its name.
    pub fn is_member(&self) -> bool {
        holds_member(&self.path) && self.owner().is_none_or(|owner| owner == self.id)
    }

    /// Returns the id with which these data are started, if they tell it.
    pub fn owner(&self) -> Option<u64> {
        stored_member_id(&self.path).ok().flatten().or_else(|| {
            let in_log = probe::member_id(&self.path.join(RAFT))?;
            // A member that has healed itself keeps its directory, so its data fit any name.
            Some(if ASSIGNED_IDS.contains(&in_log) { self.id } else { in_log })
        })
    }

    /// Checks that it holds no data, so that a cluster may be founded beside it. Nothing tells a
    /// copy from a member that somebody has renamed.
    pub fn check_unused(&self) -> Result<(), Fatal> {
        check_readable(&self.path)?;
        check_log_readable(&self.path)?;
        if !holds_member(&self.path) {
            return Ok(());
        }
        let owner = self.owner().unwrap_or(self.id);
        let path = self.path.display();
        Err(Fatal::new(
            format!("{path} holds the data of member {owner}, so no empty cluster is founded here"),
            format!(
                "rename it to {} to serve them, or to {path}.copy for an empty cluster",
                self.path.with_file_name(owner.to_string()).display()
            ),
        ))
    }
}
