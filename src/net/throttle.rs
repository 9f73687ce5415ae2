//! Rate limit: allows an event once per interval.

use std::time::{Duration, Instant};

use parking_lot::Mutex;

/// Minimum interval between log messages of one kind about connections and peers.
pub(crate) const LOG_INTERVAL: Duration = Duration::from_secs(1);

/// Allows the first call, and then one call in each interval.
#[derive(Debug)]
pub(crate) struct Throttle {
    interval: Duration,
    // A lock because several tasks call this. Held for one comparison.
    passed: Mutex<Option<Instant>>,
}

impl Throttle {
    pub(crate) fn new(interval: Duration) -> Self {
        Self { interval, passed: Mutex::new(None) }
    }

    pub(crate) fn pass(&self) -> bool {
        let now = Instant::now();
        let mut passed = self.passed.lock();
        if passed.is_some_and(|at| now.duration_since(at) < self.interval) {
            return false;
        }
        *passed = Some(now);
        true
    }
}

/// Number of events that [`Burst`] allows at once.
const BURST: u32 = 20;

/// Allows twenty calls at once, and after those one in each second.
#[derive(Debug)]
pub(crate) struct Burst {
    // A lock because several tasks call this. Held for one calculation.
    left: Mutex<(u32, Instant)>,
}

impl Default for Burst {
    fn default() -> Self {
        Self { left: Mutex::new((BURST, Instant::now())) }
    }
}

impl Burst {
    pub(crate) fn pass(&self) -> bool {
        let now = Instant::now();
        let (left, since) = &mut *self.left.lock();
        let seconds = now.duration_since(*since).as_secs();
        if seconds > 0 {
            let earned = u32::try_from(seconds).unwrap_or(BURST);
            (*left, *since) = (left.saturating_add(earned).min(BURST), now);
        }
        let passes = *left > 0;
        *left = left.saturating_sub(1);
        passes
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_throttle_passes_only_the_first_of_a_burst() {
        let throttle = Throttle::new(Duration::from_hours(1));
        assert!(throttle.pass());
        assert!(!throttle.pass());
        let open = Throttle::new(Duration::ZERO);
        assert!(open.pass() && open.pass());
    }

    #[test]
    fn a_burst_is_limited() {
        let burst = Burst::default();
        let passed = (0..10 * BURST).filter(|_| burst.pass()).count();
        assert!((20..40).contains(&passed), "{passed}");
    }
}
