//! Warnings about values that are valid but probably have the wrong unit.

use std::time::Duration;

use super::{Config, place};

/// Minimum heartbeat interval that networks and schedulers can keep reliably.
const MIN_HEARTBEAT: Duration = Duration::from_millis(10);

/// Minimum time in which an ordinary disk reliably completes an fsync.
const MIN_TIMEOUT: Duration = Duration::from_millis(100);

/// Minimum size of a store for which a quota makes sense.
const MIN_STORE: u64 = 1 << 20;

/// Minimum request limit that lets ordinary requests through.
const MIN_REQUEST: u64 = 1 << 10;

impl Config {
    /// Returns a warning for each value that will hardly work. Such values are not refused, because
    /// earlier versions accepted them.
    pub fn warnings(&self) -> Vec<String> {
        let durations = [
            ("--heartbeat-interval", self.heartbeat_interval, MIN_HEARTBEAT),
            ("--election-timeout", self.election_timeout, MIN_TIMEOUT),
            ("--request-timeout", self.request_timeout, MIN_TIMEOUT),
        ];
        let short = durations.into_iter().filter(|(_, value, least)| value < least);
        let sizes = [
            ("--quota-backend-bytes", self.quota_backend_bytes, MIN_STORE),
            ("--max-request-bytes", self.max_request_bytes, MIN_REQUEST),
        ];
        let small = sizes.into_iter().filter(|(_, value, least)| (1..*least).contains(value));
        let place = place::slip(&self.data_dir)
            .map(|slip| format!("the data directory is {}, which {slip}", self.data_dir.display()));
        let short = short.map(|(option, value, _)| too_short(option, value));
        let small = small.map(|(option, value, _)| {
            format!(
                "{option} is {value} bytes, which is hardly enough; a bare number is bytes: write \
                 {value}MiB for mebibytes"
            )
        });
        let memory = self.memory.warnings(self.max_request_bytes);
        short.chain(small).chain(place).chain(memory).chain(self.tls.warnings()).collect()
    }
}

/// Returns a warning about a duration that was probably meant in seconds.
pub fn too_short(option: &str, value: Duration) -> String {
    let millis = value.as_millis();
    format!(
        "{option} is {millis}ms, which is hardly enough; a bare number is milliseconds: write \
         {millis}s for seconds"
    )
}
