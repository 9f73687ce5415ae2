//! Exit codes, and one-line errors with a remedy.

use std::{error::Error as _, fmt};

use tonic::{Code, ConnectError, Status};

use crate::{
    failure::Failure,
    text::{harmless, shown},
};

/// Result of a request or a command.
pub type Result<T, E = Error> = std::result::Result<T, E>;

/// Way in which a command ends early.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Exit {
    /// The command failed without effect.
    Failed,
    /// The command line makes no sense.
    Usage,
    /// The key or the lease does not exist.
    Missing,
    /// A condition did not hold.
    Conflict,
    /// The command may have taken effect, in whole or in part.
    Unknown,
    /// There is nothing to report but this code: a child has ended, or a pipe was closed.
    Silent(i32),
}

impl Exit {
    /// Returns the exit code of the process.
    pub fn code(self) -> i32 {
        match self {
            Self::Failed => 1,
            Self::Usage => 2,
            Self::Missing => 3,
            Self::Conflict => 4,
            Self::Unknown => 5,
            Self::Silent(code) => code,
        }
    }
}

/// Reason why a command ended early.
#[derive(Debug, Clone)]
pub struct Error {
    /// Kind of the failure.
    pub exit: Exit,
    /// The problem, in one line without control characters.
    pub what: String,
    /// Next step for the user.
    pub remedy: String,
}

/// Remedies, by a part of the server's message. Clients of etcd rely on these texts too.
const REMEDIES: &[(&str, &str)] = &[
    ("was removed from", "name another member with --endpoints"),
    ("member is not ready", "wait for it, or name another member with --endpoints"),
    ("supported for learner", "name a voter with --endpoints"),
    (
        "no leader",
        "see why with `metastore status`; `metastore get --stale` needs none, once the member has joined",
    ),
    (
        "unhealthy cluster",
        "wait for members that have just started or still receive the data; otherwise start or remove \
         those that `metastore status` cannot reach",
    ),
    ("read-only", "`metastore follow status` shows the role of the cluster"),
    ("standby", "`metastore follow status` shows the role of the cluster"),
    ("has been compacted", "name a later revision; `metastore log` shows the history that is left"),
    ("future revision", "name an earlier revision; `metastore log -n 1` shows the newest"),
    ("in the future", "name an earlier time, or check its zone"),
    ("authentication failed", "check --user and the password"),
    ("permission denied", "log in with a --user whose role allows this"),
    ("space exceeded", "delete keys, run `metastore compact`, then `metastore alarm disarm`"),
    ("request is too large", "send less, or raise the members' --max-request-bytes"),
    ("larger than max", "send less, or raise the members' --max-request-bytes"),
    ("too many operations", "send fewer, or raise the members' --max-txn-ops"),
    ("too many requests", "try again later"),
    ("duplicate key", "change each key only once in a branch"),
    ("lease not found", "it may have expired; `metastore lease list` shows the leases"),
    ("root user does not exist", "run `metastore user add root`"),
    ("have root role", "run `metastore user grant root root`"),
    ("user name", "`metastore user list` shows the users"),
    ("role name", "`metastore role list` shows the roles"),
    ("not granted", "`metastore user get` and `metastore role get` show the grants"),
];

/// Messages of a member that did not carry out a request, but may later, or another member may.
const NOT_APPLIED: [&str; 6] = [
    "etcdserver: no leader",
    "etcdserver: leader changed",
    "etcdserver: too many requests",
    "etcdserver: rpc not supported for learner",
    "etcdserver: this member is not ready",
    "etcdserver: corrupt cluster",
];

/// Messages of refusals whose code does not show that they are final.
const REFUSALS: [&str; 3] = ["etcdserver: unhealthy cluster", "etcdserver: re-config", "auth: "];

const UNSUPPORTED: &str = "the server does not know this request";

impl Error {
    /// Creates an error, and escapes its texts.
    pub fn new(exit: Exit, what: impl AsRef<str>, remedy: impl AsRef<str>) -> Self {
        Self { exit, what: harmless(what.as_ref()), remedy: harmless(remedy.as_ref()) }
    }

    /// Returns the error of a command that failed without effect.
    pub fn failed(what: impl AsRef<str>, remedy: impl AsRef<str>) -> Self {
        Self::new(Exit::Failed, what, remedy)
    }

    /// Returns the error for a command line that makes no sense.
    pub fn usage(what: impl AsRef<str>, remedy: impl AsRef<str>) -> Self {
        Self::new(Exit::Usage, what, remedy)
    }

    /// Returns an exit code without a message.
    pub fn silent(code: i32) -> Self {
        Self::new(Exit::Silent(code), "", "")
    }

    /// Returns the error for a key that does not exist.
    pub fn no_key(key: &[u8]) -> Self {
        let what = format!("there is no key `{}`", shown(key));
        Self::new(Exit::Missing, what, "`metastore ls` shows the keys")
    }

    /// Returns the error for a server's message.
    pub fn refused(message: &str) -> Self {
        let message = message.rsplit("etcdserver: ").next().unwrap_or(message);
        if message.contains("user name is empty") {
            let what = "the cluster requires a login (user name is empty)";
            return Self::failed(what, "name a user with --user");
        }
        let remedy = REMEDIES.iter().find(|(part, _)| message.contains(part));
        let remedy = remedy.map_or("check the command and `metastore status`", |found| found.1);
        let exit = if message.contains("lease not found") { Exit::Missing } else { Exit::Failed };
        match message.trim_start_matches("mvcc: ") {
            "no leader" => Self::new(exit, "the cluster has no leader", remedy),
            message => Self::new(exit, message, remedy),
        }
    }

    /// Returns whether the problem contains a text.
    pub fn says(&self, text: &str) -> bool {
        self.what.contains(text)
    }

    /// Returns whether the server does not know the request.
    pub fn is_unsupported(&self) -> bool {
        self.what == UNSUPPORTED
    }

    /// Returns whether the request had no effect, and a smaller one may succeed.
    pub fn is_too_large(&self) -> bool {
        let signs = ["too many operations", "too large", "larger than", "over the limit"];
        self.exit == Exit::Failed && signs.iter().any(|sign| self.says(sign))
    }
}

impl fmt::Display for Error {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}; {}", self.what, self.remedy)
    }
}

impl std::error::Error for Error {}

impl From<Failure> for Error {
    fn from(failure: Failure) -> Self {
        Self::failed(failure.what, failure.remedy)
    }
}

impl From<Status> for Error {
    fn from(status: Status) -> Self {
        match causes(&status).last() {
            Some(cause) => Self::refused(&format!("the connection broke: {cause}")),
            None if status.code() == Code::Unimplemented => {
                Self::failed(UNSUPPORTED, "check --endpoints, or upgrade the server")
            }
            None => Self::refused(status.message()),
        }
    }
}

/// Returns the chain of errors behind an error, which is empty for a server's answer.
pub(crate) fn causes(
    error: &dyn std::error::Error,
) -> impl Iterator<Item = &(dyn std::error::Error + 'static)> {
    std::iter::successors(error.source(), |&cause| cause.source())
}

/// Returns a function that explains the failure of an action on this machine.
pub fn local<E: fmt::Display>(action: impl fmt::Display) -> impl FnOnce(E) -> Error {
    move |cause| {
        let remedy = "check the path, the permissions and the free space";
        Error::failed(format!("cannot {action}: {cause}"), remedy)
    }
}

/// Effect of a request that failed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Verdict {
    /// No effect, and a retry would fail too.
    Refused,
    /// No effect, so a retry is safe.
    NotApplied,
    /// The request may have taken effect.
    Unknown,
}

impl Verdict {
    /// Judges a status. Every status that is not known to be harmless is `Unknown`.
    pub fn of(status: &Status) -> Self {
        let begins = |text: &&str| status.message().starts_with(text);
        match status.code() {
            _ if causes(status).any(proves_not_applied) => Self::NotApplied,
            // Only errors of the transport have a source; their code is the library's guess.
            _ if status.source().is_some() => Self::Unknown,
            _ if NOT_APPLIED.iter().any(begins) => Self::NotApplied,
            _ if REFUSALS.iter().any(begins) => Self::Refused,
            Code::InvalidArgument
            | Code::NotFound
            | Code::AlreadyExists
            | Code::PermissionDenied
            | Code::ResourceExhausted
            | Code::FailedPrecondition
            | Code::OutOfRange
            | Code::Unimplemented
            | Code::Unauthenticated => Self::Refused,
            _ => Self::Unknown,
        }
    }
}

/// Returns whether an error of the transport proves that no member has taken the request.
fn proves_not_applied(cause: &(dyn std::error::Error + 'static)) -> bool {
    // A channel reconnects before it takes a request, and sends none twice (tonic's `Reconnect`).
    let is_unconnected = cause.is::<ConnectError>();
    // Over HTTP/2, hyper cancels only requests that it has not handed to h2 (`client/dispatch.rs`).
    let is_unsent = cause.downcast_ref().is_some_and(hyper::Error::is_canceled);
    // h2 reports an orderly GOAWAY only for streams that it excludes (`recv_go_away`; RFC 9113, 8.7),
    // or while a stream is opened. hyper then sends no body (`ClientTask::poll`).
    let is_excluded = cause.downcast_ref().is_some_and(|error: &h2::Error| {
        error.is_go_away() && error.is_remote() && error.reason() == Some(h2::Reason::NO_ERROR)
    });
    is_unconnected || is_unsent || is_excluded
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_known_answers_count_as_without_effect() {
        for (status, verdict) in [
            (Status::unavailable("etcdserver: no leader"), Verdict::NotApplied),
            (Status::unavailable("etcdserver: unhealthy cluster"), Verdict::Refused),
            (Status::permission_denied("etcdserver: permission denied"), Verdict::Refused),
            (Status::unavailable("etcdserver: request timed out"), Verdict::Unknown),
            (Status::unavailable("etcdserver: server stopped"), Verdict::Unknown),
            (Status::unknown("context deadline exceeded"), Verdict::Unknown),
            (Status::from_error(std::io::Error::other("auth: reset").into()), Verdict::Unknown),
        ] {
            assert_eq!(Verdict::of(&status), verdict, "{status}");
        }
    }
}
