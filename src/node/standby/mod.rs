//! Runs the tasks of a [`Standby`] while this member leads, and asks the source for its revision on
//! every member.
//!
//! | module | job |
//! |---|---|
//! | `cluster` | proposes the commands of the tasks |
//! | `source` | finds a member of the source |
//! | `link` | calls to that member, through etcd's API |
//! | `users` | finds out whether the source's users have changed |
//! | `watch`, `spool` | receives the source's events, and keeps them until they are taken |
//! | `clock` | the source's revision, for linearizable reads and for the lag |

mod clock;
mod cluster;
mod link;
mod source;
mod spool;
mod users;
mod watch;

use std::sync::Arc;

use raft::StateRole;
use slog::Logger;
use tokio::runtime;
use tokio_util::sync::CancellationToken;

pub(super) use clock::SourceClock;
use cluster::OwnCluster;
use source::SourceMembers;

use super::{Handle, handle::Running};
use crate::{
    config::Follow,
    error::Fatal,
    standby::{Options, Standby},
};

/// The thread of a member with a source. It has a runtime of its own, because it reads and writes
/// files between its waits, and neither a heartbeat nor a client may wait for that.
pub(super) struct Thread {
    pub follow: Follow,
    pub handle: Handle,
    pub running: Arc<Running>,
    pub cancel: CancellationToken,
    pub logger: Logger,
}

impl Thread {
    /// Runs until the node stops.
    pub fn run(self) -> Result<(), Fatal> {
        let runtime = runtime::Builder::new_current_thread().enable_all().build();
        let runtime = runtime.map_err(|cause| {
            let what = format!("cannot start the thread of the standby: {cause}");
            Fatal::new(what, "raise the limits on threads and open files of this user")
        })?;
        let source = self.source();
        let result = runtime.block_on(async {
            tokio::select! {
                () = self.cancel.cancelled() => Ok(()),
                () = self.running.source_clock.run(&source, &self.running) => Ok(()),
                result = Box::pin(self.lead()) => result,
            }
        });
        // A hash or a name lookup that is under way must not delay the exit.
        runtime.shutdown_background();
        result
    }

    fn source(&self) -> SourceMembers {
        SourceMembers::new(self.follow.clone(), self.handle.scratch_dir().to_owned())
    }

    /// Runs the tasks in each term in which this member leads.
    async fn lead(&self) -> Result<(), Fatal> {
        let mut role = self.running.role.clone();
        loop {
            let leads = role.wait_for(|role| role.role == StateRole::Leader).await;
            let Ok(term) = leads.map(|role| role.term) else { return Ok(()) };
            let options = Options::new(self.follow.urls.join(","), self.follow.check_interval);
            let standby = Standby::new(self.source(), OwnCluster::new(self, term), options);
            tokio::select! {
                _ = role.wait_for(|role| role.role != StateRole::Leader || role.term != term) => {}
                fatal = standby.copy_keys() => return Err(fatal),
                fatal = standby.keep_up() => return Err(fatal),
                fatal = standby.compare_hashes() => return Err(fatal),
            }
        }
    }
}
