//! Schedule of a run: when requests are sent, and which of them count.

use std::{
    sync::{
        Mutex, PoisonError,
        atomic::{AtomicU64, Ordering},
    },
    time::{Duration, Instant},
};

use tokio::time::{sleep, sleep_until};

use crate::{failure::Trouble, stats::Tally};

/// Pause after a connection failed.
const PAUSE: Duration = Duration::from_millis(100);

/// Length of a run.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Length {
    /// A number of requests.
    Total(u64),
    /// A duration, after a warm-up.
    Time {
        /// Time before the measurement.
        warm_up: Duration,
        /// Duration of the measurement.
        measured: Duration,
    },
}

/// Schedule of a run, which all its clients share.
#[derive(Debug)]
pub struct Pace {
    length: Length,
    /// Interval between requests of all clients together, if their rate is limited.
    interval: Option<Duration>,
    /// Start of the run, and start of the measurement after the warm-up.
    start: Instant,
    begin: Instant,
    /// Number of requests started. Counted only for a total or a rate.
    begun: AtomicU64,
    /// Number of requests finished.
    done: AtomicU64,
}

/// Permission to send one request.
#[derive(Debug, Clone, Copy)]
pub struct Turn {
    /// Number of turns before this one, if the run has a total or a rate.
    pub number: u64,
    /// Time at which the request was due, or at which its client woke up for it. Latencies count
    /// from here. Otherwise a server that stalls would receive fewer requests and look better than it
    /// is (coordinated omission).
    due: Instant,
}

impl Pace {
    /// Starts a run, limited to `rate` requests per second if that is given.
    pub fn start(length: Length, rate: Option<u64>) -> Self {
        let start = Instant::now();
        let begin = match length {
            Length::Total(_) => start,
            Length::Time { warm_up, .. } => start + warm_up,
        };
        let interval = rate.map(|rate| Duration::from_secs(1).div_f64(rate.max(1) as f64));
        Self { length, interval, start, begin, begun: AtomicU64::new(0), done: AtomicU64::new(0) }
    }

    /// Waits for the next turn. Returns `None` when the run is over.
    pub async fn turn(&self) -> Option<Turn> {
        let is_numbered = self.interval.is_some() || matches!(self.length, Length::Total(_));
        let number = if is_numbered { self.begun.fetch_add(1, Ordering::Relaxed) } else { 0 };
        if matches!(self.length, Length::Total(total) if number >= total) {
            return None;
        }
        let due = match self.interval {
            Some(interval) => self.start + interval.mul_f64(number as f64),
            None => Instant::now(),
        };
        if self.end().is_some_and(|end| due >= end) {
            return None;
        }
        if self.interval.is_none() || due <= Instant::now() {
            return Some(Turn { number, due });
        }
        // Tokio's timer rounds up to whole milliseconds, which is no latency of the server.
        sleep_until(due.into()).await;
        Some(Turn { number, due: Instant::now() })
    }

    /// Ends a turn. Records its outcome if it lies in the measured time, and pauses if the
    /// connection failed.
    pub async fn end_turn(&self, turn: Turn, outcome: &Result<(), Trouble>, tally: &Mutex<Tally>) {
        self.done.fetch_add(1, Ordering::Relaxed);
        if let Some(latency) = self.latency(turn) {
            let mut tally = tally.lock().unwrap_or_else(PoisonError::into_inner);
            match outcome {
                Ok(()) => tally.succeeded(latency),
                Err(trouble) => tally.failed(trouble),
            }
        }
        if matches!(outcome, Err(Trouble::Broken(_))) {
            // Avoids retrying without pause against a member that is down.
            sleep(PAUSE).await;
        }
    }

    /// Returns the latency of a turn that ends now, if it lies in the measured time.
    fn latency(&self, turn: Turn) -> Option<Duration> {
        let now = Instant::now();
        let counts = turn.due >= self.begin && self.end().is_none_or(|end| now < end);
        counts.then(|| now - turn.due)
    }

    fn end(&self) -> Option<Instant> {
        match self.length {
            Length::Total(_) => None,
            Length::Time { measured, .. } => Some(self.begin + measured),
        }
    }

    /// Returns the start of the measurement.
    pub fn begin(&self) -> Instant {
        self.begin
    }

    /// Returns the completed part of the run, from 0 to 1.
    pub fn part_done(&self) -> f64 {
        let part = match self.length {
            Length::Total(total) => self.done() as f64 / total.max(1) as f64,
            Length::Time { warm_up, measured } => {
                let whole = (warm_up + measured).as_secs_f64();
                self.start.elapsed().as_secs_f64() / whole.max(f64::MIN_POSITIVE)
            }
        };
        part.min(1.0)
    }

    /// Returns the number of finished requests.
    pub fn done(&self) -> u64 {
        self.done.load(Ordering::Relaxed)
    }

    /// Returns the duration of the measurement, once the run is over.
    pub fn measured(&self) -> Duration {
        match self.length {
            Length::Total(_) => self.begin.elapsed(),
            Length::Time { measured, .. } => measured,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn each_request_of_a_total_is_scheduled_once() {
        let pace = Pace::start(Length::Total(3), None);
        let tally = Mutex::default();
        for outcome in [Ok(()), Err(Trouble::Late), Ok(())] {
            let turn = pace.turn().await.expect("a turn");
            pace.end_turn(turn, &outcome, &tally).await;
        }
        assert!(pace.turn().await.is_none());
        assert_eq!(pace.done(), 3);
        let tally = tally.into_inner().expect("a tally");
        assert_eq!((tally.count(), tally.errors().len()), (2, 1));
        assert!((pace.part_done() - 1.0).abs() < f64::EPSILON);
    }

    #[tokio::test]
    async fn latency_counts_from_when_a_request_was_due() {
        let pace = Pace::start(Length::Total(100), Some(1_000));
        let first = pace.turn().await.expect("a turn");
        // A slow server keeps the client from sending the second request.
        std::thread::sleep(Duration::from_millis(6));
        let second = pace.turn().await.expect("a turn");
        assert_eq!(second.due - first.due, Duration::from_millis(1));
        assert!(pace.latency(second) >= Some(Duration::from_millis(5)));
    }

    #[tokio::test]
    async fn latency_leaves_out_the_lateness_of_the_timer() {
        let pace = Pace::start(Length::Total(2), Some(1));
        let first = pace.turn().await.expect("a turn");
        let second = pace.turn().await.expect("a turn");
        assert!(second.due - first.due > Duration::from_secs(1));
    }

    #[tokio::test]
    async fn requests_outside_the_measured_time_do_not_count() {
        let hour = Duration::from_secs(3_600);
        let pace = Pace::start(Length::Time { warm_up: hour, measured: hour }, None);
        let turn = pace.turn().await.expect("a turn");
        assert_eq!(pace.latency(turn), None);
        let pace = Pace::start(Length::Time { warm_up: Duration::ZERO, measured: hour }, None);
        let turn = pace.turn().await.expect("a turn");
        assert!(pace.latency(turn).is_some());
        let over = Length::Time { warm_up: Duration::ZERO, measured: Duration::ZERO };
        assert!(Pace::start(over, None).turn().await.is_none());
        assert!(Pace::start(over, Some(1)).turn().await.is_none());
    }
}
