//! Provokes a flush of a member's raft log.
//!
//! A flush starts a new write-ahead log (WAL), writes the remaining entries to a table file, and
//! deletes the old WAL. The ledger's writes alone are too small to cause one between two cuts.

use std::{fs, path::Path, time::Duration};

use bytes::Bytes;
use reqwest::Method;
use tokio::time::sleep;

use crate::{
    Failure, Result,
    process::{DEADLINE, Member, POLL},
    report::During,
};

/// Size of the values that fill the log's write buffer.
const BALLAST_BYTES: usize = 256 << 10;

/// Interval between two looks for a new WAL. A flush takes only some milliseconds.
const LOOK_INTERVAL: Duration = Duration::from_millis(1);

/// Writes large values through a member, and returns as soon as it has begun a flush.
pub(super) async fn provoke(member: &Member) -> Result<()> {
    let dir = member.data().join("raft");
    let before = newest_wal(&dir)?;
    // Random bytes, because the leader would compress others before they reach the log.
    let mut ballast = vec![0; BALLAST_BYTES];
    rand::fill(&mut ballast[..]);
    let ballast = Bytes::from(ballast);
    let fill = async {
        loop {
            let reply = member.endpoint().request(Method::PUT, "/ballast", ballast.clone()).await;
            if !reply.is_ok_and(|reply| reply.status == 204) {
                sleep(POLL).await;
            }
        }
    };
    let begun = async {
        while newest_wal(&dir)? == before {
            sleep(LOOK_INTERVAL).await;
        }
        Ok(())
    };
    tokio::select! {
        begun = begun => begun,
        _ = tokio::time::timeout(DEADLINE, fill) => {
            Err(Failure::failed(format!("member {} did not flush its log", member.id)))
        }
    }
}

/// Returns the highest number of a WAL in a database's directory.
fn newest_wal(dir: &Path) -> Result<Option<u64>> {
    let files = fs::read_dir(dir).during(format_args!("list {}", dir.display()))?;
    let numbers = files.filter_map(|file| {
        let name = file.ok()?.file_name();
        name.to_str()?.strip_suffix(".log")?.parse().ok()
    });
    Ok(numbers.max())
}
