//! Names the likely cause and the remedy for a member that does not answer.

use std::time::Duration;

use serde::Serialize;

use crate::transport::CallError;

/// Age up to which a message shows that its sender works. It is below the timeout of the call, so
/// that a member which has just frozen does not pass.
const RECENT: Duration = Duration::from_millis(500);

/// Explanation for people. It decides nothing.
#[derive(Debug, PartialEq, Eq, Serialize)]
pub(super) struct Absence {
    cause: &'static str,
    remedy: &'static str,
}

impl Absence {
    /// Explains a failed call. `silent` is the time since this member has heard the one that was called.
    pub(super) fn explain(error: &CallError, silent: Option<Duration>) -> Self {
        // The transport keeps only the texts of the system's and the libraries' errors.
        let text = error.to_string().to_lowercase();
        let says = |words: &[&str]| words.iter().any(|word| text.contains(word));
        let (cause, remedy) = match error {
            CallError::Removed | CallError::Outdated(_) => (
                "it no longer accepts the member that was asked",
                "ask another member, and read the log of this one",
            ),
            _ if error.is_stranger() => {
                ("its version is too far from this member's", "upgrade the older of the two")
            }
            CallError::Refused { .. } if says(&["doubts its data"]) => (
                "it is in doubt",
                "keep its data directory; its log, or `metastore status` at its own URL, says what to do",
            ),
            CallError::Refused { status: 404, .. } => (
                "another program answers at its peer URL, or an earlier version that is starting",
                "check what listens there, or run `metastore member update` if it has moved",
            ),
            CallError::Refused { .. } => (
                "it is starting, has lost its data, or belongs to another cluster",
                "read its log; if its data are gone, run `metastore member replace`",
            ),
            _ if says(&["tls", "certificate"]) => (
                "the two members do not accept each other's certificates",
                "check the ends, names and authorities of the peer certificates",
            ),
            _ if says(&["connection refused"]) => (
                "its machine answers, but its process does not run, is starting, or listens at another URL",
                "read the end of its log, and start it, or run `metastore member update` if it has moved; if its data are gone, run `metastore member replace`",
            ),
            _ if says(&["dns", "lookup"]) => (
                "its host name is unknown",
                "start its machine or pod, or run `metastore member update` if it has moved",
            ),
            _ if silent.is_some_and(|silent| silent < RECENT) => (
                "its messages arrive, but it is overloaded or cannot be reached from here",
                "check its load, its peer URL, and the firewall between the two members",
            ),
            _ => (
                "its machine is down, its process is frozen, or the network is cut",
                "check the machine; if it is lost, run `metastore member replace`",
            ),
        };
        Self { cause, remedy }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_kind_of_failure_has_its_cause() {
        let unconnected = |why: &str| CallError::NotConnected(why.to_owned());
        let late = CallError::Failed("no answer within 1s".to_owned());
        let refused = |status| CallError::Refused { status, cluster_id: None, why: String::new() };
        for (error, silent_ms, cause) in [
            (unconnected("tcp connect error: Connection refused (os error 111)"), 0, "not run"),
            (unconnected("dns error: failed to lookup address information"), 0, "host name"),
            (unconnected("tls: failed to verify certificate: x509: expired"), 0, "certificates"),
            (late.clone(), 100, "messages arrive"),
            (late, 1_000, "frozen"),
            (refused(426), 0, "version"),
            (refused(404), 0, "another program"),
            (refused(412), 0, "another cluster"),
        ] {
            let absence = Absence::explain(&error, Some(Duration::from_millis(silent_ms)));
            assert!(absence.cause.contains(cause), "{error}: {absence:?}");
        }
    }
}
