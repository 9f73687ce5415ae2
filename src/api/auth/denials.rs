//! Logs and counts denied requests.

use std::{
    collections::HashMap,
    net::IpAddr,
    sync::Arc,
    time::{Duration, Instant},
};

use parking_lot::Mutex;
use slog::{Logger, warn};

use super::Requester;
use crate::{metrics::Metrics, net::identity::Origin};

/// Interval between two log lines about the same user at the same address.
const INTERVAL: Duration = Duration::from_secs(1);

/// Maximum number of users whose last log line is remembered. Clients can invent names.
const MAX_USERS: usize = 1_024;

/// Maximum length of a name in the log.
const MAX_NAME_CHARS: usize = 128;

/// Log and metric of denied requests. Clones share their state.
#[derive(Debug, Clone)]
pub(in crate::api) struct Denials {
    metrics: Metrics,
    logger: Logger,
    // A lock because requests are denied on any thread. Held for one lookup.
    users: Arc<Mutex<HashMap<Source, Seen>>>,
}

/// Name of a user, which is empty for a stranger, and its address.
type Source = (String, Option<IpAddr>);

#[derive(Debug)]
struct Seen {
    logged: Instant,
    /// Number of denials since the last log line.
    left_out: u64,
}

impl Denials {
    pub(in crate::api) fn new(metrics: Metrics, logger: Logger) -> Self {
        Self { metrics, logger, users: Arc::default() }
    }

    /// Counts a denial, and logs it unless the last one of this user at this address was logged a
    /// moment ago. `claimed` is the name with which somebody failed to log in. All of these count as
    /// one user, because clients can invent names.
    pub(in crate::api) fn note(
        &self,
        requester: &Requester,
        claimed: Option<&str>,
        request: &str,
        why: &str,
    ) {
        self.metrics.auth_denied.inc();
        let source =
            (requester.name().unwrap_or_default().to_owned(), requester.client().address());
        if let Some(left_out) = self.is_due(source, Instant::now()) {
            let user = requester.name().or(claimed).unwrap_or_default();
            let from = requester.client().origin();
            // The client chooses the name, and must not be able to write log lines with it.
            let user: String = user.escape_debug().take(MAX_NAME_CHARS).collect();
            let from = from.map(|Origin(address)| address.to_string()).unwrap_or_default();
            warn!(self.logger, "request denied";
                "user" => user, "request" => request, "from" => from, "why" => why,
                "left_out" => left_out);
        }
    }

    /// Returns the number of denials that were not logged since the last log line, if another line
    /// may be logged now.
    fn is_due(&self, source: Source, now: Instant) -> Option<u64> {
        let mut users = self.users.lock();
        match users.get_mut(&source) {
            Some(seen) if now.duration_since(seen.logged) < INTERVAL => {
                seen.left_out += 1;
                None
            }
            Some(seen) => {
                seen.logged = now;
                Some(std::mem::take(&mut seen.left_out))
            }
            None => {
                if users.len() >= MAX_USERS {
                    users.retain(|_, seen| now.duration_since(seen.logged) < INTERVAL);
                }
                if users.len() >= MAX_USERS {
                    return None;
                }
                users.insert(source, Seen { logged: now, left_out: 0 });
                Some(0)
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_user_and_address_is_logged_once_a_second_with_the_number_left_out() {
        let logger = Logger::root(slog::Discard, slog::o!());
        let denials = Denials::new(Metrics::new(), logger);
        let start = Instant::now();
        let is_due = |user: &str, host, now| {
            denials.is_due((user.to_owned(), Some([127, 0, 0, host].into())), now)
        };
        assert_eq!(is_due("ann", 1, start), Some(0));
        assert_eq!(is_due("ann", 1, start + INTERVAL / 2), None);
        assert_eq!(is_due("ann", 2, start + INTERVAL / 2), Some(0), "another address");
        assert_eq!(is_due("bob", 1, start + INTERVAL / 2), Some(0));
        assert_eq!(is_due("ann", 1, start + INTERVAL), Some(1));
        assert_eq!(is_due("ann", 1, start + 3 * INTERVAL), Some(0));
        for name in 0..2 * MAX_USERS {
            is_due(&name.to_string(), 1, start + 3 * INTERVAL);
        }
        assert!(denials.users.lock().len() <= MAX_USERS);
    }
}
