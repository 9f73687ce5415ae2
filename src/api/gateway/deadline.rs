//! The header `Grpc-Timeout`, with which a client limits the duration of its call.

use std::time::Duration;

use axum::http::HeaderMap;
use tokio::time::{Instant, timeout_at};
use tonic::Status;

/// Time at which a call ends, if its client has set one.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Deadline(Option<Instant>);

impl Deadline {
    /// Returns the deadline of a request that has just arrived.
    pub(super) fn of(headers: &HeaderMap) -> Result<Self, Status> {
        let Some(value) = headers.get("grpc-timeout") else { return Ok(Self(None)) };
        let timeout = value.to_str().ok().and_then(parse).ok_or_else(|| {
            Status::invalid_argument(
                "invalid grpc-timeout: write a number and one of H, M, S, m, u and n, such as 5S",
            )
        })?;
        // As in etcd, zero means no limit.
        Ok(Self(Instant::now().checked_add(timeout).filter(|_| !timeout.is_zero())))
    }

    /// Runs a future until the deadline.
    pub(super) async fn limit<T>(self, work: impl Future<Output = T>) -> Result<T, Status> {
        let Some(deadline) = self.0 else { return Ok(work.await) };
        let done = timeout_at(deadline, work).await;
        done.map_err(|_| Status::deadline_exceeded("context deadline exceeded"))
    }
}

fn parse(text: &str) -> Option<Duration> {
    let (number, unit) = text.split_at_checked(text.len().checked_sub(1)?)?;
    let unit = match unit {
        "H" => Duration::from_hours(1),
        "M" => Duration::from_secs(60),
        "S" => Duration::from_secs(1),
        "m" => Duration::from_millis(1),
        "u" => Duration::from_micros(1),
        "n" => Duration::from_nanos(1),
        _ => return None,
    };
    unit.checked_mul(number.parse().ok()?)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_timeout_is_a_number_and_a_unit() {
        for text in ["1M", "60S", "60000m", "60000000u"] {
            assert_eq!(parse(text), Some(Duration::from_secs(60)), "{text}");
        }
        for text in ["", "S", "5", "5s", "-1S", "1.5S", "5µ", "99999999999999999999H"] {
            assert_eq!(parse(text), None, "{text}");
        }
    }
}
