//! Handles the signals that stop a node.

use std::sync::{Arc, mpsc::Sender};

use parking_lot::Mutex;
use tokio::{
    runtime::Handle,
    signal::unix::{Signal, SignalKind, signal},
    sync::watch,
};

use super::End;
use crate::error::Fatal;

/// Listeners for SIGTERM, SIGINT and SIGHUP. A terminal sends SIGHUP when it closes.
pub(super) struct Signals {
    terminate: Signal,
    interrupt: Signal,
    /// Listener for SIGHUP. `None` if this process was started to outlive its terminal, as with
    /// `nohup`.
    hang_up: Option<Signal>,
}

impl Signals {
    /// Listens for the signals on the worker threads of `runtime`.
    ///
    /// # Errors
    /// Fails if the system does not allow it.
    pub fn listen(runtime: &Handle) -> Result<Self, Fatal> {
        let _on_theirs = runtime.enter();
        let listen = |kind| {
            signal(kind).map_err(|e| {
                Fatal::new(format!("cannot listen for signals: {e}"), "check the user's limits")
            })
        };
        // This must be read before the first listener replaces the setting.
        let outlives_terminal = is_ignored(libc::SIGHUP);
        Ok(Self {
            terminate: listen(SignalKind::terminate())?,
            interrupt: listen(SignalKind::interrupt())?,
            hang_up: match outlives_terminal {
                true => None,
                false => Some(listen(SignalKind::hangup())?),
            },
        })
    }

    /// Passes every signal on to `stop`.
    pub async fn tell(mut self, stop: Stop) {
        loop {
            stop.tell(self.next().await);
        }
    }

    async fn next(&mut self) -> &'static str {
        let hung_up = async {
            match &mut self.hang_up {
                Some(hang_up) => hang_up.recv().await,
                None => std::future::pending().await,
            }
        };
        tokio::select! {
            _ = self.terminate.recv() => "SIGTERM",
            _ = self.interrupt.recv() => "SIGINT",
            _ = hung_up => "SIGHUP",
        }
    }
}

/// Returns whether this process ignores a signal, as `nohup` has its programs do with
/// SIGHUP.
fn is_ignored(signal: libc::c_int) -> bool {
    // SAFETY: a sigaction may be all zeroes, and the call only fills in the one it is given:
    // with a null pointer for the new action it changes nothing (sigaction(2)).
    let (asked, present) = unsafe {
        let mut present: libc::sigaction = std::mem::zeroed();
        (libc::sigaction(signal, std::ptr::null(), &mut present), present)
    };
    asked == 0 && present.sa_sigaction == libc::SIG_IGN
}

/// Sends a stop request to the running node, or ends the process if the node is still starting.
#[derive(Clone)]
pub(super) struct Stop {
    signal: Arc<watch::Sender<Option<&'static str>>>,
    // Needs a lock, because one thread ends the start while another receives signals.
    /// Sender that ends the process; `None` once the node has started.
    starting: Arc<Mutex<Option<Sender<End>>>>,
}

impl Stop {
    pub fn new(ended: Sender<End>) -> Self {
        Self {
            signal: Arc::new(watch::Sender::new(None)),
            starting: Arc::new(Mutex::new(Some(ended))),
        }
    }

    /// Stops the running node gracefully, or aborts its start.
    fn tell(&self, signal: &'static str) {
        match &*self.starting.lock() {
            // The receiver may already be gone.
            Some(ended) => drop(ended.send(End::WhileStarting(signal))),
            None => drop(self.signal.send_replace(Some(signal))),
        }
    }

    /// Makes later signals stop the node gracefully.
    pub fn has_started(&self) {
        *self.starting.lock() = None;
    }

    /// Lets further signals end the process at once, because a restart would lose them. Returns
    /// whether one has arrived already.
    pub fn leave_to_the_system(&self) -> bool {
        for signal in [libc::SIGTERM, libc::SIGINT, libc::SIGHUP] {
            if !is_ignored(signal) {
                // SAFETY: the default action needs no handler, and nothing depends on tokio's.
                unsafe { libc::signal(signal, libc::SIG_DFL) };
            }
        }
        self.signal.borrow().is_some()
    }

    /// Waits for the first signal after the start and returns its name.
    pub async fn told(&self) -> &'static str {
        let mut signal = self.signal.subscribe();
        let told = signal.wait_for(Option::is_some).await;
        // Cannot fail, because `self` keeps the sender alive.
        told.ok().and_then(|signal| *signal).unwrap_or("a signal")
    }
}
