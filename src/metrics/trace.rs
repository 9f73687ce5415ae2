//! Measurements for the log of slow requests. None of them allocates or takes a lock.

use std::{
    cell::RefCell,
    sync::atomic::{AtomicU64, Ordering},
    time::{Duration, Instant},
};

/// Number of bytes of a key that a trace keeps.
const KEY_BYTES: usize = 128;

tokio::task_local! {
    static TRACE: RefCell<Trace>;
}

/// Facts about the request that the present task answers. Each layer adds those that it knows.
#[derive(Debug)]
pub struct Trace {
    key: [u8; KEY_BYTES],
    key_len: usize,
    /// Size of the request's body or message, if known.
    pub request_bytes: Option<u64>,
    /// Size of the response's message, if known.
    pub response_bytes: Option<u64>,
    waited: Duration,
    waiting_since: Option<Instant>,
}

impl Trace {
    /// Returns the trace of a request for this key.
    pub fn new(key: &[u8], request_bytes: Option<u64>) -> Self {
        let mut trace = Self {
            key: [0; KEY_BYTES],
            key_len: 0,
            request_bytes,
            response_bytes: None,
            waited: Duration::ZERO,
            waiting_since: None,
        };
        trace.set_key(key);
        trace
    }

    /// Makes this the present trace while the future is polled or dropped.
    pub fn scope<F: Future>(self, future: F) -> impl Future<Output = F::Output> {
        TRACE.scope(RefCell::new(self), future)
    }

    /// Calls `visit` with the present trace. Does nothing outside of a request.
    pub fn with(visit: impl FnOnce(&mut Self)) {
        let _no_request = TRACE.try_with(|trace| visit(&mut trace.borrow_mut()));
    }

    /// Keeps the beginning of a key.
    pub fn set_key(&mut self, key: &[u8]) {
        let kept = key.len().min(KEY_BYTES);
        self.key[..kept].copy_from_slice(&key[..kept]);
        self.key_len = key.len();
    }

    /// Returns the key as printable ASCII, with dots for the part that was not kept.
    pub fn key(&self) -> String {
        let dots = if self.key_len > KEY_BYTES { "..." } else { "" };
        format!("{}{dots}", self.key[..self.key_len.min(KEY_BYTES)].escape_ascii())
    }

    /// Returns the time for which the request has waited for the leader so far.
    pub fn leader_time(&self) -> Duration {
        self.waited + self.waiting_since.map_or(Duration::ZERO, |since| since.elapsed())
    }
}

/// Counts its lifetime as time in which the present request waits for the leader.
#[derive(Debug)]
pub struct LeaderWait(());

impl LeaderWait {
    /// Begins to count.
    pub fn begin() -> Self {
        Trace::with(|trace| trace.waiting_since = Some(Instant::now()));
        Self(())
    }
}

impl Drop for LeaderWait {
    fn drop(&mut self) {
        Trace::with(|trace| (trace.waited, trace.waiting_since) = (trace.leader_time(), None));
    }
}

/// Total time that one thread has spent on one kind of work. It includes the work in progress, so
/// that a disk that hangs shows before it answers.
#[derive(Debug)]
pub struct Stopwatch {
    origin: Instant,
    /// Microseconds of work since the origin. With [`RUNNING`] set, microseconds without work
    /// instead: either number stands still in its state, so one load gives a consistent reading.
    state: AtomicU64,
}

const RUNNING: u64 = 1 << 63;

impl Default for Stopwatch {
    fn default() -> Self {
        Self { origin: Instant::now(), state: AtomicU64::new(0) }
    }
}

impl Stopwatch {
    /// Runs `work` and counts its time. Only one thread may call this.
    pub fn time<T>(&self, work: impl FnOnce() -> T) -> T {
        let idle = self.remainder(Instant::now(), self.state.load(Ordering::Relaxed));
        self.state.store(idle | RUNNING, Ordering::Relaxed);
        let result = work();
        self.state.store(self.remainder(Instant::now(), idle), Ordering::Relaxed);
        result
    }

    /// Returns the total up to `now`.
    pub fn read(&self, now: Instant) -> Duration {
        let state = self.state.load(Ordering::Relaxed);
        let is_running = state & RUNNING != 0;
        Duration::from_micros(if is_running { self.remainder(now, state ^ RUNNING) } else { state })
    }

    /// Returns the microseconds since the origin, less `part`.
    fn remainder(&self, now: Instant, part: u64) -> u64 {
        (now.duration_since(self.origin).as_micros() as u64).saturating_sub(part)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_stopwatch_advances_only_during_work() {
        let (watch, hour) = (Stopwatch::default(), Duration::from_hours(1));
        let in_an_hour = || watch.read(Instant::now() + hour);
        assert_eq!(in_an_hour(), Duration::ZERO);
        assert!(watch.time(in_an_hour) >= hour);
        assert_eq!(in_an_hour(), watch.read(Instant::now()));
    }
}
