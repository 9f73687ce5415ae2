//! The directories `{data-dir}/{id}` of metastore's own command line, and others that resemble them.

use std::{
    fs,
    path::{Component, Path, PathBuf},
};

use super::{
    readable::{check_log_readable, check_readable},
    step::Step,
};
use crate::{
    error::Fatal,
    lifecycle::ASSIGNED_IDS,
    node::{data_dir::holds_first_state, etcd_member::stored_member_id, markers::Marker},
    storage::{
        own_files::{self, RAFT, SNAP, holds_member, is_part_of_database},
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
    /// Returns `None` unless the name is a number.
    pub fn new(path: &Path) -> Option<Self> {
        let id = path.file_name()?.to_str()?.parse().ok()?;
        Some(Self { id, path: path.to_owned() })
    }

    /// Returns whether the member `id` looks for its data here. None looks in `01`.
    pub fn is_named_after(&self, id: u64) -> bool {
        self.path.ends_with(id.to_string())
    }

    /// Returns all in a `--data-dir`, sorted by id.
    pub fn list(root: &Path) -> Vec<Self> {
        let entries = fs::read_dir(root).into_iter().flatten().flatten();
        let mut dirs: Vec<_> = entries.filter_map(|entry| Self::new(&entry.path())).collect();
        dirs.sort_unstable_by_key(|dir| dir.id);
        dirs
    }

    /// Returns whether it holds the log of the member that it is named after, as far as the data tell.
    /// Somebody's copy of a member may have a date as its name.
    pub fn is_member(&self) -> bool {
        is_part_of_database(&self.path.join(RAFT))
            && holds_member(&self.path)
            && self.is_named_after(self.owner().unwrap_or(self.id))
    }

    /// Returns the id with which these data are started, if they tell it.
    pub fn owner(&self) -> Option<u64> {
        stored_member_id(&self.path).ok().flatten().or_else(|| {
            let in_log = probe::member_id(&self.path.join(RAFT))?;
            // A member that has healed itself keeps its directory, so its data fit any name.
            let has_healed =
                ASSIGNED_IDS.contains(&in_log) && Marker::ASSIGNED_ID.path(&self.path).exists();
            Some(if has_healed { self.id } else { in_log })
        })
    }

    /// Returns the steps after which the member's links to other disks survive a move of the directory.
    pub fn make_links_absolute(&self) -> Result<Vec<Step>, Fatal> {
        let unreadable = |cause| Fatal::storage(format!("read {}", self.path.display()), cause);
        let mut paths = own_files::lasting(&self.path).map_err(unreadable)?;
        paths.push(self.path.join(SNAP));
        let leads_up = |target: PathBuf| target.components().any(|it| it == Component::ParentDir);
        paths.retain(|path| fs::read_link(path).is_ok_and(leads_up));
        let next = self.path.join("link.next");
        Ok(paths.into_iter().flat_map(|link| Step::make_absolute(link, next.clone())).collect())
    }

    /// Checks that this user would see a member's data in it.
    pub fn check_visible(&self) -> Result<(), Fatal> {
        check_readable(&self.path)?;
        check_log_readable(&self.path)
    }

    /// Checks that it holds no data, so that a new store may begin beside it. Nothing tells a copy
    /// from a member that somebody has renamed.
    pub fn check_unused(&self) -> Result<(), Fatal> {
        if !holds_member(&self.path) && !holds_first_state(&self.path) {
            return Ok(());
        }
        let path = self.path.display();
        let repair = match self.owner().filter(|owner| !self.is_named_after(*owner)) {
            Some(owner) => advise_renaming(&self.path.with_file_name(owner.to_string())),
            None => format!("put back or mount {path}/{RAFT}"),
        };
        Err(Fatal::new(
            format!("{path} holds data of a member, which this start would not serve"),
            format!("if it is a copy, rename it to {path}.copy; otherwise {repair}"),
        ))
    }
}

/// Returns the advice to give a directory this path. `mv` would put it inside one that exists.
fn advise_renaming(target: &Path) -> String {
    let first = if target.exists() { ", after moving the present one away" } else { "" };
    format!("rename it to {}{first}", target.display())
}
