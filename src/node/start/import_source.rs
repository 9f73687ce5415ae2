//! Keeps an import from starting if its etcd has taken writes since.
//!
//! Operators run etcd again between an import and the first start: to repair another member's files, or
//! because the move was put off. A majority of such imports agrees on its data, and so would serve
//! without acknowledged writes. No member can see that in its peers. Only etcd's log shows it, so the
//! import notes where that is.

use std::{
    ffi::OsStr,
    fs,
    os::unix::ffi::OsStrExt as _,
    path::{Path, PathBuf},
};

use crate::{
    error::Fatal,
    node::markers::Marker,
    raftlog::{FOUNDING_POSITION, Recovered},
    storage::etcd_wal::Wal,
};

/// Place in etcd's log up to which an import has the writes.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct ImportSource {
    /// Index of the last entry that etcd's database had applied.
    pub applied_index: u64,
    /// Directory of etcd's log.
    pub wal_dir: PathBuf,
}

impl ImportSource {
    /// Stores this place in the directory of the imported member.
    pub(crate) fn store(self, dir: &Path) -> Result<(), Fatal> {
        // The member may start in another working directory, and after links have changed.
        let wal_dir = fs::canonicalize(&self.wal_dir)
            .map_err(|cause| Fatal::storage(format!("locate {}", self.wal_dir.display()), cause))?;
        Marker::IMPORTED_FROM.replace(dir, Self { wal_dir, ..self }.encode())
    }

    /// Returns the content of the marker. The path comes last, because it may hold any byte.
    fn encode(&self) -> Vec<u8> {
        let index = self.applied_index.to_string();
        [index.as_bytes(), b" ", self.wal_dir.as_os_str().as_bytes(), b"\n"].concat()
    }

    /// Parses the content of the marker.
    fn parse(content: &[u8]) -> Option<Self> {
        let mut fields = content.strip_suffix(b"\n")?.splitn(2, |byte| *byte == b' ');
        let applied_index = str::from_utf8(fields.next()?).ok()?.parse().ok()?;
        Some(Self { applied_index, wal_dir: OsStr::from_bytes(fields.next()?).into() })
    }
}

/// Refuses the start of the member in `dir` if it was imported, and etcd has since logged writes.
///
/// Passes if etcd's log is gone or closed to this user, as is usual in a container.
pub(in crate::node) fn check_not_stale(dir: &Path, log: &Recovered) -> Result<(), Fatal> {
    // A member that may have writes which etcd lacks must be able to start. Its first entry is no such
    // write: it holds a founder's hashes of passwords, or is the empty entry of the first leader.
    let may_have_own_writes = log.last.index > FOUNDING_POSITION.index + 1;
    let Some(identity) = log.identity.filter(|_| !may_have_own_writes) else { return Ok(()) };
    let Some(content) = Marker::IMPORTED_FROM.read_bytes(dir)? else { return Ok(()) };
    let marker = Marker::IMPORTED_FROM.path(dir);
    let source = ImportSource::parse(&content).ok_or_else(|| {
        let remedy = "if etcd has not run since the import, delete that file; otherwise keep all \
                      earlier imports aside, and import all members again";
        Fatal::new(format!("{} is damaged", marker.display()), remedy)
    })?;

    // An etcd that runs, or was killed, may have written half a record.
    let wal = Wal::read_until_error(&source.wal_dir);
    // The import may have been copied to a machine with another member at the same path.
    let is_same_member =
        wal.owner.cluster_id == identity.cluster_id && wal.owner.member_id == identity.member_id;
    // A shorter log has begun anew, as after a restore, so the import has none of its writes.
    let imported_index = if wal.last < source.applied_index { 0 } else { source.applied_index };
    if !is_same_member || wal.writes_after(imported_index) == 0 {
        return Ok(());
    }
    Err(Fatal::new(
        format!(
            "etcd has logged writes in {} since this member was imported",
            source.wal_dir.display()
        ),
        format!(
            "if no imported member has served yet and etcd has the right data, stop etcd, keep all \
             earlier imports aside, and import all members again; otherwise, or for a rehearsal, keep \
             etcd's directory, and delete {} to start without those writes",
            marker.display()
        ),
    ))
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #![proptest_config(crate::seeded())]

        #[test]
        fn a_source_is_read_back_with_any_path(applied_index: u64, path: Vec<u8>) {
            let source = ImportSource { applied_index, wal_dir: OsStr::from_bytes(&path).into() };
            let content = source.encode();
            prop_assert_eq!(ImportSource::parse(&[b"x", &content[..]].concat()), None);
            prop_assert_eq!(ImportSource::parse(&content), Some(source));
        }
    }
}
