//! Progress bar on standard error, if that is a terminal.

use std::time::Instant;

use indicatif::{HumanCount, ProgressBar, ProgressStyle};

/// Number of steps of the progress bar.
const STEPS: u64 = 1_000;

/// Progress bar of a run.
#[derive(Debug)]
pub struct Progress {
    bar: ProgressBar,
    started: Instant,
}

impl Progress {
    /// Creates a progress bar with a name. It is hidden when standard error is not a terminal.
    pub fn new(name: &str) -> Self {
        let style = ProgressStyle::with_template("{prefix} [{bar:40}] {percent}% {msg}");
        let bar = ProgressBar::new(STEPS).with_prefix(name.to_owned());
        // An invalid template falls back to the default style.
        bar.set_style(style.unwrap_or_else(|_| ProgressStyle::default_bar()));
        Self { bar, started: Instant::now() }
    }

    /// Shows the completed part of the run, from 0 to 1, and the rate of requests.
    pub fn show(&self, part: f64, requests: u64) {
        let seconds = self.started.elapsed().as_secs_f64().max(f64::MIN_POSITIVE);
        let rate = HumanCount((requests as f64 / seconds) as u64);
        self.bar.set_message(format!("{rate}/s"));
        self.bar.set_position((part * STEPS as f64) as u64);
    }
}

impl Drop for Progress {
    fn drop(&mut self) {
        self.bar.finish_and_clear();
    }
}
