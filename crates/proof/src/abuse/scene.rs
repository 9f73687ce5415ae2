//! Environment of an abuse: the members, the amounts, and the abusers' threads.

use std::{net::SocketAddr, sync::Arc};

use nix::libc;
use tokio::{
    runtime::{Builder, Handle, Runtime},
    sync::oneshot,
};
use tokio_util::sync::CancellationToken;

use crate::{Figures, Result, process::Endpoint, report::During};

/// Prefix of the keys that hold about a hundred megabytes.
pub const BIG: &str = "big/";

/// Amounts of each kind of abuse.
#[derive(Debug, Clone, Copy)]
pub struct Size {
    /// Number of idle watchers.
    pub watchers: u64,
    /// Number of slow connections.
    pub slow: u64,
    /// Number of connections that are opened and dropped.
    pub drops: u64,
    /// Number of concurrent proposals.
    pub proposals: u64,
    /// Number of clients of each kind that never read.
    pub unread: u64,
    /// Total size of the values below [`BIG`], in bytes.
    pub big_bytes: u64,
}

impl Size {
    /// Returns the counters of the job, and what each kind of abuse of this size must add to them.
    pub fn targets(self) -> [(&'static str, u64); 16] {
        [
            ("idle watchers", self.watchers),
            ("watchers told", self.watchers),
            ("slow connections", self.slow),
            ("slow connections cut", self.slow),
            ("huge bodies refused unread", 8),
            ("endless bodies refused", 8),
            ("huge messages refused", 8),
            ("gzip bombs refused", 8),
            ("bodies at the limit", 300),
            ("of these refused with 429", 1),
            ("clients that never read", super::unread::WAY_COUNT * self.unread),
            ("connections dropped", self.drops),
            ("proposals in excess", self.proposals),
            ("acknowledged in excess checked", 100),
            ("looks at memory and files", 3),
            ("recoveries", 1),
        ]
    }
}

/// Addresses of a member.
#[derive(Debug, Clone)]
pub struct Site {
    /// Client port.
    pub client: SocketAddr,
    /// Peer port.
    pub peer: SocketAddr,
    /// HTTP client of the client port, for regular requests.
    pub endpoint: Endpoint,
}

/// Environment of an abuse. Clones share it.
#[derive(Debug, Clone)]
pub struct Scene {
    /// All members.
    pub sites: Arc<Vec<Site>>,
    /// Counters of the job.
    pub figures: Arc<Figures>,
    /// Amounts of each kind of abuse.
    pub size: Size,
    /// Cancelled when the abuse is to end.
    pub stop: CancellationToken,
}

impl Scene {
    /// Returns a member for a number, in rotation.
    pub fn site(&self, number: u64) -> &Site {
        &self.sites[number as usize % self.sites.len()]
    }

    /// Returns the same environment for another abuse, with a size and a `stop` of its own.
    pub fn again(&self, size: Size) -> Self {
        Self { size, stop: CancellationToken::new(), ..self.clone() }
    }
}

/// Signals that an abuse has reached full load.
pub type Ready = oneshot::Sender<()>;

/// Threads of the abusers, with the lowest priority. So the members and the well-behaved client
/// have priority, and the job measures the members rather than the machine's scheduler.
#[derive(Debug)]
pub struct Abusers(Option<Runtime>);

/// Lowest scheduling priority.
const NICE: libc::c_int = 19;

impl Abusers {
    /// Starts the threads.
    ///
    /// # Errors
    /// When the threads cannot be started.
    pub fn new() -> Result<Self> {
        let mut builder = Builder::new_multi_thread();
        builder.worker_threads(2).enable_all().on_thread_start(|| {
            // SAFETY: it takes numbers only; 0 is the calling thread. That it
            // fails would show in the figures.
            unsafe { libc::setpriority(libc::PRIO_PROCESS, 0, NICE) };
        });
        Ok(Self(Some(builder.build().during("start the abusers' runtime")?)))
    }

    /// Returns the handle for starting an abuse.
    pub fn handle(&self) -> Option<Handle> {
        self.0.as_ref().map(|runtime| runtime.handle().clone())
    }
}

impl Drop for Abusers {
    fn drop(&mut self) {
        if let Some(runtime) = self.0.take() {
            runtime.shutdown_background();
        }
    }
}
