//! The only member of a cluster that a restore creates.

use std::path::{Path, PathBuf};

use metastore_client::Report;

use crate::{
    config::{parse_cluster, resolve_data_dir},
    error::Fatal,
    node::{MemberDir, create_complete},
    storage::own_files::holds_member,
};

/// Peer URL of the member of a rehearsed restore, which never starts.
pub const REHEARSAL_URL: &str = "http://127.0.0.1:12379";

/// Id, address and directory of the member.
#[derive(Debug, Clone)]
pub struct NewMember {
    /// Parent of the member's own directory, `{data_dir}/{id}`.
    data_dir: PathBuf,
    /// Id of the member, 1 or higher.
    pub id: u64,
    /// Its peer URL.
    pub peer_url: String,
}

impl NewMember {
    /// Checks the options of a restore. `cluster` is the peer URL in the form of `--cluster`.
    ///
    /// # Errors
    /// When they do not name one member.
    pub fn new(data_dir: PathBuf, id: u64, cluster: &str) -> Result<Self, Fatal> {
        let data_dir = resolve_data_dir(&data_dir)?;
        if id == 0 {
            return Err(Fatal::new("--id is 0", "ids count from 1"));
        }
        let mut entries = parse_cluster(cluster)?;
        let is_named = !cluster.trim_start().starts_with("http");
        match (entries.pop(), entries.is_empty()) {
            (Some(entry), true) if !is_named || entry.id == id => {
                Ok(Self { data_dir, id, peer_url: entry.url })
            }
            (_, true) => Err(Fatal::new(
                format!("--cluster does not name member {id}"),
                "give the peer URL of the member that --id names",
            )),
            _ => Err(Fatal::new(
                "--cluster lists more than one member, but a restored cluster begins with one",
                "give the peer URL of the first, and add the others once it runs",
            )),
        }
    }

    /// Returns the member's own directory.
    ///
    /// # Errors
    /// When a start would open another member's data instead, or the directory lies among such data.
    pub fn root(&self) -> Result<PathBuf, Fatal> {
        let member_dir = MemberDir::new(&self.data_dir)?;
        member_dir.check_outside_member()?;
        if member_dir.has_etcd_member() {
            let what =
                format!("{} holds a member that was started as etcd", self.data_dir.display());
            return Err(Fatal::new(what, "name another --data-dir, or move that member away"));
        }
        if holds_member(&self.data_dir) {
            let dir = self.data_dir.display();
            let what = format!("--data-dir {dir} is the directory of a single member");
            return Err(Fatal::new(
                what,
                "name another, or move that one away and name its parent",
            ));
        }
        Ok(self.data_dir.join(self.id.to_string()))
    }

    /// Has `make` fill a directory, and makes that the member's own.
    ///
    /// # Errors
    /// As [`root`](Self::root) and [`create_complete`].
    pub fn create<T>(&self, make: impl FnOnce(&Path) -> Result<T, Fatal>) -> Result<T, Fatal> {
        create_complete(&self.root()?, |dir| {
            let made = make(dir)?;
            // A start may have looked before `dir` existed; see `MemberDir::has_restore_beside`.
            self.root().map(|_| made)
        })
    }

    /// Adds the command that starts the member to the report of its restore.
    pub fn with_start(&self, mut report: Report) -> Report {
        let Self { id, peer_url, .. } = self;
        let dir = self.data_dir.display().to_string();
        let quoted = shlex::try_quote(&dir).unwrap_or_default();
        report.text += &format!(
            "\nstart it with: metastore --id {id} --data-dir {quoted} --cluster {id}={peer_url}"
        );
        report.json["data_dir"] = dir.into();
        report.json["id"] = (*id).into();
        report.json["id_text"] = id.to_string().into();
        report.json["peer_url"] = peer_url.as_str().into();
        report
    }
}
