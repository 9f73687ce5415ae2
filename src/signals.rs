//! Signals with which a person or a script interrupts a command.

use std::{
    io, mem, ptr,
    time::{Duration, Instant},
};

use futures_util::future::select_all;
use tokio::signal::unix::{Signal, SignalKind, signal};

/// Time within which signals count as one: `make` and `timeout` pass on a signal that their whole
/// process group has received.
const SIGNAL_ECHO: Duration = Duration::from_secs(1);

/// Listener for SIGTERM, SIGINT and SIGQUIT, and for SIGHUP unless `nohup` has turned that off.
pub struct Signals(Vec<Signal>);

impl Signals {
    pub fn listen() -> io::Result<Self> {
        // SAFETY: zero is valid for every field, and without a new action the call only reads.
        let is_under_nohup = unsafe {
            let mut action: libc::sigaction = mem::zeroed();
            libc::sigaction(libc::SIGHUP, ptr::null(), &raw mut action);
            action.sa_sigaction == libc::SIG_IGN
        };
        let mut kinds = vec![SignalKind::terminate(), SignalKind::interrupt(), SignalKind::quit()];
        kinds.extend((!is_under_nohup).then(SignalKind::hangup));
        kinds.into_iter().map(signal).collect::<io::Result<_>>().map(Self)
    }

    pub async fn next(&mut self) {
        select_all(self.0.iter_mut().map(|signal| Box::pin(signal.recv()))).await;
    }

    /// Waits for a further signal that is not an echo of the last one.
    pub async fn repeated(&mut self) {
        let start = Instant::now();
        while start.elapsed() < SIGNAL_ECHO {
            self.next().await;
        }
    }
}
