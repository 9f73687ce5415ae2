//! Tells a member's files from those that other people have put into its directory.
//!
//! Whatever deletes files, moves them or changes their permissions asks here first. A name such as
//! `state-2024` proves nothing, so directories are also judged by their content.

use std::{
    fs, io,
    path::{Path, PathBuf},
};

use super::{RAFT_FAMILIES, STATE_FAMILIES, rocks::probe};

/// Directory of the raft database.
pub const RAFT: &str = "raft";

/// Name of the first watermark file of the raft database.
pub const WATERMARK: &str = "watermark";

/// Name of the second, which records the end of the log.
pub const LOG_END_MARK: &str = "watermark-log";

/// Directory of the snapshots.
pub const SNAP: &str = "snap";

/// Name of the file with the member's id.
pub const MEMBER_ID: &str = "member-id";

/// File with the peer URL that the flags, or a restore, have named last.
pub const LISTED_URL: &str = "listed-url";

/// File with the place in etcd's log at which the member was imported.
pub(crate) const IMPORTED_FROM: &str = "imported-from";

/// Small files of the versions that shared their directory with other people's files.
const FILES: [&str; 13] = [
    "forcing",
    "founded-twice",
    "lineage",
    LISTED_URL,
    "listed-url.next",
    MEMBER_ID,
    "reached-urls",
    "reached-urls.next",
    "removed",
    WATERMARK,
    LOG_END_MARK,
    "watermark-log.next",
    "watermark.next",
];

/// Returns whether a member has stored data directly in this directory. A member whose raft database
/// is lost or damaged counts too, so that its start fails and founds no empty cluster.
pub fn holds_member(dir: &Path) -> bool {
    let has_marker = [MEMBER_ID, LOG_END_MARK].iter().any(|name| dir.join(name).is_file());
    // A member that an earlier version has restored has no marker before its first start.
    let raft = dir.join(RAFT);
    let has_damaged_log = || is_part_of_database(&raft) && probe::family_names(&raft).is_err();
    let is_own = |state: &PathBuf| has_marker || (has_damaged_log() && has_state_families(state));
    holds_log(dir) || states(dir).is_ok_and(|states| states.iter().any(is_own))
}

/// Returns whether a database has column families of a state, and no others. Earlier formats have fewer.
pub(crate) fn has_state_families(dir: &Path) -> bool {
    let mut names = probe::family_names(dir).unwrap_or_default();
    names.retain(|name| name != rocksdb::DEFAULT_COLUMN_FAMILY_NAME);
    names.len() > 1 && names.iter().all(|name| STATE_FAMILIES.iter().any(|own| name == own.name()))
}

/// Returns whether a member's raft database lies directly in this directory.
pub fn holds_log(dir: &Path) -> bool {
    // Other programs have a RocksDB database named `raft`, too.
    let families = probe::family_names(&dir.join(RAFT)).unwrap_or_default();
    RAFT_FAMILIES.iter().all(|own| families.iter().any(|name| name == own.name()))
}

/// Returns the databases and small files in a member's directory. The raft database comes last.
///
/// # Errors
/// When the directory cannot be read.
pub fn lasting(dir: &Path) -> io::Result<Vec<PathBuf>> {
    let mut paths = states(dir)?;
    paths.extend(FILES.iter().map(|name| dir.join(name)).filter(|path| path.is_file()));
    paths.extend(Some(dir.join(RAFT)).filter(|raft| raft.symlink_metadata().is_ok()));
    Ok(paths)
}

/// Returns the state directories in a member's directory, and the remains of deleted ones.
///
/// # Errors
/// When the directory cannot be read.
pub fn states(dir: &Path) -> io::Result<Vec<PathBuf>> {
    databases(dir, &["state-"])
}

/// Returns the snapshots below a member's directory, and the remains of deleted ones.
///
/// # Errors
/// When their directory exists and cannot be read.
pub fn snapshots(dir: &Path) -> io::Result<Vec<PathBuf>> {
    let snap = dir.join(SNAP);
    if !snap.is_dir() {
        return Ok(Vec::new());
    }
    let mut paths = databases(&snap, &["made-", "recv-", "receiving-", "received-"])?;
    paths.retain(|path| !is_foreign_database(path));
    Ok(paths)
}

/// Returns whether the column families show that a database is no state. They show nothing in a
/// transfer, whose manifest may be cut short.
fn is_foreign_database(dir: &Path) -> bool {
    let name = dir.file_name().unwrap_or_default().as_encoded_bytes();
    let is_transfer = name.starts_with(b"recv-") && dir.join(super::sums::SUMS).exists();
    !is_transfer && probe::family_names(dir).is_ok() && !has_state_families(dir)
}

/// Returns the sorted directories that are named by a prefix and numbers, and hold a database or a
/// part of one.
fn databases(dir: &Path, prefixes: &[&str]) -> io::Result<Vec<PathBuf>> {
    let mut paths = Vec::new();
    for entry in fs::read_dir(dir)? {
        let path = entry?.path();
        let name = path.file_name().and_then(|name| name.to_str()).unwrap_or_default();
        let is_named =
            prefixes.iter().any(|prefix| name.strip_prefix(prefix).is_some_and(is_index));
        if is_named && (is_being_deleted(&path) || is_part_of_database(&path)) {
            paths.push(path);
        }
    }
    paths.sort_unstable();
    Ok(paths)
}

/// Returns whether a text is a list of numbers such as `42-3-1`. It may have the extension of
/// [`is_being_deleted`], or that of an unfinished checkpoint of RocksDB.
fn is_index(text: &str) -> bool {
    let (numbers, extension) = text.split_once('.').unwrap_or((text, "tmp"));
    let is_number = |part: &str| !part.is_empty() && part.bytes().all(|byte| byte.is_ascii_digit());
    numbers.split('-').all(is_number) && (extension == "tmp" || is_being_deleted(Path::new(text)))
}

/// Returns whether a path has the random extension of [`delete`](super::removal::delete).
fn is_being_deleted(path: &Path) -> bool {
    let extension = path.extension().unwrap_or_default().as_encoded_bytes();
    extension.len() == 16 && extension.iter().all(u8::is_ascii_hexdigit)
}

/// Returns whether a directory holds a file of a database, or nothing but the list of hashes with
/// which a transfer begins. Beside other files that list proves nothing: back-ups have one too.
pub(crate) fn is_part_of_database(dir: &Path) -> bool {
    let entries = fs::read_dir(dir).into_iter().flatten().flatten();
    let names: Vec<_> = entries.map(|entry| entry.file_name()).collect();
    names == [super::sums::SUMS]
        || names.iter().any(|name| name.to_str().is_some_and(is_database_file))
}

fn is_database_file(name: &str) -> bool {
    let is_numbered = name.split_once('.').is_some_and(|(number, extension)| {
        number.len() >= 6 && is_index(number) && ["sst", "blob", "leaving"].contains(&extension)
    });
    is_numbered
        || ["CURRENT", "IDENTITY", "LOCK"].contains(&name)
        || ["MANIFEST-", "OPTIONS-"].iter().any(|prefix| name.starts_with(prefix))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_database_of_another_program_is_no_snapshot() {
        let dir = tempfile::tempdir().unwrap();
        let mut options = rocksdb::Options::default();
        options.create_if_missing(true);
        options.create_missing_column_families(true);
        let create = |name: &str, families: &[&str]| {
            let path = dir.path().join(SNAP).join(name);
            rocksdb::DB::open_cf(&options, &path, families).unwrap();
            path
        };
        let back_up = create("made-2024", &[]);
        create("received-2024-01-31", &["orders", "customers"]);
        let whole = create("made-1", &Vec::from_iter(STATE_FAMILIES.iter().map(|it| it.name())));
        let cut_short = create("recv-1", &[]);
        for hashed in [&back_up, &cut_short] {
            fs::write(hashed.join(crate::storage::sums::SUMS), "").unwrap();
        }
        assert_eq!(snapshots(dir.path()).unwrap(), [whole, cut_short]);
    }

    #[test]
    fn a_similar_name_does_not_make_a_file_ours() {
        let dir = tempfile::tempdir().unwrap();
        let own = ["snap/made-1.tmp", "snap/recv-42-3-1", "state-1", "state-7.0123456789abcdef"];
        let files = own.map(|name| format!("{name}/000012.sst"));
        let foreign = [
            "snap/backup.db",
            "snap/made-2024/backup.db",
            "state-1.bak/CURRENT",
            "state-2",
            "state-2024/notes.log",
            "state-of-the-art/CURRENT",
            "raft/raft.db",
            "raft/LOCK",
        ];
        for file in files.iter().map(String::as_str).chain(foreign) {
            let path = dir.path().join(file);
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(path, "").unwrap();
        }
        let found = [snapshots(dir.path()).unwrap(), states(dir.path()).unwrap()].concat();
        assert_eq!(found, own.map(|name| dir.path().join(name)));
        assert!(!holds_member(dir.path()));
        fs::write(dir.path().join("member-id"), "1").unwrap();
        assert!(holds_member(dir.path()), "a member with a damaged raft database");
    }
}
