//! The file of the [`ReportedStates`], and the task that lifts their limits.
//!
//! An earlier version reports states without noting that, and its limits would then accuse a sound
//! disk. So the file counts only if nobody has opened the raft database since it was written. Its
//! checksum covers the database's `IDENTITY` and `CURRENT`, which names a new manifest after each
//! opening (RocksDB: `DBImpl::LogAndApplyForRecovery`). Without the file, limits begin at the
//! present state, which is always safe.

use std::{fs, path::Path, sync::Arc};

use tokio::task::spawn_blocking;

use super::driver::Driver;
use crate::{
    error::Fatal,
    lifecycle::{Event, ReportedStates},
    node::markers::Marker,
    storage::own_files::RAFT,
    transport::Directory,
};

/// Returns bytes that name the last opening of the raft database in a directory.
pub(in crate::node) fn last_opening(dir: &Path) -> Vec<u8> {
    let files = ["IDENTITY", "CURRENT"].map(|name| fs::read(dir.join(RAFT).join(name)));
    files.into_iter().flatten().flatten().collect()
}

/// Returns the limits that were stored during an opening, or none. The caller holds the database's
/// lock, so that no other process lifts a limit afterwards.
pub(super) fn read(dir: &Path, opening: &[u8]) -> ReportedStates {
    let text = Marker::REPORTED_STATES.read(dir).ok().flatten().unwrap_or_default();
    let checked = text.split_once('\n').filter(|(sum, limits)| *sum == checksum(opening, limits));
    checked.and_then(|(_, limits)| ReportedStates::parse(limits)).unwrap_or_default()
}

/// Stores the limits beside the open raft database.
pub(super) fn write(dir: &Path, reported: &ReportedStates) -> Result<(), Fatal> {
    let limits = reported.to_string();
    let sum = checksum(&last_opening(dir), &limits);
    Marker::REPORTED_STATES.replace(dir, &format!("{sum}\n{limits}"))
}

fn checksum(opening: &[u8], limits: &str) -> String {
    format!("{:08x}", crc32c::crc32c_append(crc32c::crc32c(opening), limits.as_bytes()))
}

/// Lifts the limit of each peer that admits a stream.
pub(in crate::node) async fn lift_limits(lifecycle: &Arc<Driver>, directory: &Directory) {
    let mut admitting = directory.admitting_peers();
    loop {
        let peers = admitting.borrow_and_update().clone();
        let lifecycle = Arc::clone(lifecycle);
        let stored = spawn_blocking(move || lifecycle.notify(Event::StreamsAdmitted(peers))).await;
        if stored.is_err() || admitting.changed().await.is_err() {
            return;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::node::data_dir::DataDir;

    #[test]
    fn limits_count_only_until_the_raft_database_is_opened_again() {
        let home = tempfile::tempdir().unwrap();
        let dir = home.path();
        let data_dir = DataDir::open(dir.to_owned()).unwrap();
        let reported = ReportedStates::parse("0 2 0 9 2\n7\n").unwrap();
        let raft = data_dir.open_raft().unwrap();
        write(dir, &reported).unwrap();
        drop(raft);
        assert_eq!(read(dir, &last_opening(dir)), reported);

        let whole = Marker::REPORTED_STATES.read(dir).unwrap().unwrap();
        Marker::REPORTED_STATES.replace(dir, &whole.replace(" 9 ", " 8 ")).unwrap();
        assert_eq!(read(dir, &last_opening(dir)), ReportedStates::default(), "a damaged digit");

        Marker::REPORTED_STATES.replace(dir, &whole).unwrap();
        drop(data_dir.open_raft().unwrap());
        assert_eq!(read(dir, &last_opening(dir)), ReportedStates::default());
    }
}
