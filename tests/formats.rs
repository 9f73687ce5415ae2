//! Compatibility tests of the storage formats and the peer protocol.
//!
//! `tests/fixtures` has a directory for each set of format versions that ever existed. It holds the
//! data directory of a one-node cluster as it was written then, the responses that clients got
//! about it, its continuous back-up, and messages byte by byte. Every later version must read all of them. A change of the
//! current format that does not raise a version fails here.

#[path = "formats/compressed.rs"]
mod compressed;
#[path = "formats/contents.rs"]
mod contents;
#[path = "formats/data.rs"]
mod data;
#[path = "formats/messages.rs"]
mod messages;
#[path = "formats/names.rs"]
mod names;
#[path = "formats/refusals.rs"]
mod refusals;
#[path = "formats/replica.rs"]
mod replica;
#[path = "formats/replication.rs"]
mod replication;
#[path = "formats/samples.rs"]
mod samples;
#[path = "formats/stamps.rs"]
mod stamps;
#[path = "formats/term_history.rs"]
mod term_history;
#[path = "formats/users.rs"]
mod users;

use std::{
    fs,
    path::{Path, PathBuf},
};

use metastore::{
    machine::command::PAYLOAD_VERSION,
    storage::keys::{RAFT_FORMAT_VERSION, STATE_FORMAT_VERSION},
};
use metastore_harness::testing as process;

/// Returns the directory of the fixtures for the current versions.
fn present() -> PathBuf {
    root().join(format!(
        "raft-{RAFT_FORMAT_VERSION}.state-{STATE_FORMAT_VERSION}.protocol-{PAYLOAD_VERSION}"
    ))
}

fn root() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/fixtures")
}

/// Returns the directories of the fixtures for all versions.
fn every_version() -> Vec<PathBuf> {
    let entries = fs::read_dir(root()).expect("the fixtures are there");
    let paths = entries.map(|entry| entry.expect("a readable directory").path());
    let mut versions: Vec<PathBuf> = paths.filter(|path| path.is_dir()).collect();
    versions.sort_unstable();
    assert!(versions.contains(&present()), "no fixtures of today's versions: make fixtures");
    versions
}

/// Writes the fixtures for the current versions. Run with `make fixtures` after a version was
/// raised. Existing fixtures are never changed.
#[tokio::test]
#[ignore = "writes into the source tree"]
async fn write_fixtures() {
    let dir = present();
    assert!(!dir.exists(), "{} exists; raise a version first", dir.display());
    let next = dir.with_extension("next");
    fs::create_dir_all(&next).expect("make the directory");
    data::write(&next).await;
    messages::write(&next).await;
    fs::rename(&next, &dir).expect("put the fixtures in place");
}
