//! Runs the tasks of an [`Archiver`] while this member leads.
//!
//! | module | job |
//! |---|---|
//! | `leader` | gives them the log and the state |
//! | `checkpoint` | makes, hashes and reads the files of a base |
//! | `report` | logs their news, and keeps it for the status |

mod checkpoint;
mod leader;
mod report;

use std::{sync::Arc, time::Duration};

use raft::StateRole;
use tokio::{runtime, sync::watch, time::timeout};

use leader::OwnLeader;
pub(super) use report::BackupReport;

use super::{Parts, handle::Running};
use crate::{
    archive::{Archiver, Options},
    bucket::{Access, Bucket},
    check::Report,
    config::Backup,
    error::Fatal,
};

/// Time that a leader which is being stopped spends on its last upload.
const LAST_UPLOAD_TIMEOUT: Duration = Duration::from_secs(1);

/// The thread of a member with a back-up. It has a runtime of its own, because it compresses, hashes
/// and encrypts between its waits, and neither a heartbeat nor a client may wait for that.
pub(super) struct Thread {
    pub backup: Backup,
    pub parts: Arc<Parts>,
    pub running: Arc<Running>,
    /// This member's newest hash of the consistency check.
    pub checked: watch::Receiver<Option<Report>>,
}

impl Thread {
    /// Runs until the node stops.
    pub fn run(self) -> Result<(), Fatal> {
        let runtime = runtime::Builder::new_current_thread().enable_all().build();
        let runtime = runtime.map_err(|cause| {
            let what = format!("cannot start the thread of the back-up: {cause}");
            Fatal::new(what, "raise the limits on threads and open files of this user")
        })?;
        let result = runtime.block_on(Box::pin(self.lead()));
        // A store that hangs must not delay the exit.
        runtime.shutdown_background();
        result
    }

    /// Runs the tasks in each term in which this member leads.
    async fn lead(&self) -> Result<(), Fatal> {
        let Backup { url, recipients, max_lag, keep } = self.backup.clone();
        let cancel = &self.parts.cancel;
        let mut role = self.running.role.clone();
        loop {
            let leads = role.wait_for(|role| role.role == StateRole::Leader);
            let term = cancel.run_until_cancelled(leads).await.and_then(|it| Some(it.ok()?.term));
            let Some(term) = term else { return Ok(()) };
            let bucket = Bucket::new(url.clone(), Access::Write(recipients.clone()));
            let bucket = bucket.map_err(|why| Fatal::new(why, "correct the store's variables"))?;
            let options = Options::new(max_lag, keep, rand::random());
            let archiver = Archiver::new(bucket, OwnLeader { thread: self, term }, options);
            let _shown = self.running.backup.begin_term();
            tokio::select! {
                biased;
                () = cancel.cancelled() => break drop(timeout(LAST_UPLOAD_TIMEOUT, archiver.flush()).await),
                _ = role.wait_for(|role| role.role != StateRole::Leader || role.term != term) => {}
                fatal = archiver.ship_log() => return Err(fatal),
                fatal = archiver.keep_bases() => return Err(fatal),
            }
        }
        Ok(())
    }
}
