//! The two kinds of failure: [`Fatal`] stops the process, and [`Rejected`] is an answer to a
//! client.
//!
//! A [`Fatal`] means that this process can no longer keep its guarantees, for example because of a
//! disk error or damaged data. The process stops and acknowledges nothing more. Answers to clients
//! are never a `Fatal`: deterministic results are an [`Outcome`](crate::proto::Outcome), and a
//! request that could not be carried out is [`Rejected`].

use std::fmt;

use crate::pinned_dir;

/// Remedy for damaged data.
const DAMAGED: &str = "the data directory is damaged: remove this member and add it again under a \
    new id if the others have a quorum; keep the directory";

/// Remedy for a member under the CORRUPT alarm, once it is removed. The majority may be the one that
/// is wrong, so the member's data stay.
pub const REPLACE_CORRUPT: &str =
    "keep its data aside, and add a member under a new id with an empty directory";

/// Remedy for a member that heals itself.
const RESTART: &str = "start it again with the same options";

/// Failure that stops the process, with a remedy for the operator.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Fatal {
    /// The problem, with the file, option or address, in one line.
    pub what: String,
    /// Next step for the operator.
    pub remedy: String,
}

impl Fatal {
    /// Returns a failure with a description and a remedy.
    pub fn new(what: impl Into<String>, remedy: impl Into<String>) -> Self {
        let readable = |text: String| one_line(&pinned_dir::with_names(&text));
        Self { what: readable(what.into()), remedy: readable(remedy.into()) }
    }

    /// Returns the failure for a read or write that the disk refused. The remedy names no start, because
    /// a start after a failed restore would found an empty cluster.
    pub fn storage(what: impl fmt::Display, cause: impl fmt::Display) -> Self {
        let remedy = if cause.to_string().contains("Too many open files") {
            "raise the limit on open files (ulimit -n), then try again"
        } else {
            "check the disk's health, free space and permissions, then try again"
        };
        Self::new(format!("{what}: {cause}"), remedy)
    }

    /// Returns the failure for stored data that contradict themselves.
    pub fn corrupt(what: impl Into<String>) -> Self {
        Self::new(what, DAMAGED)
    }

    /// Returns the reason why a member has to start again in order to heal itself.
    pub fn restart(why: impl Into<String>) -> Self {
        Self::new(why, RESTART)
    }

    /// Returns whether this is the result of [`corrupt`](Self::corrupt).
    pub fn is_damage(&self) -> bool {
        self.remedy == DAMAGED
    }

    /// Returns whether this is the result of [`restart`](Self::restart).
    pub fn is_restart(&self) -> bool {
        self.remedy == RESTART
    }
}

impl fmt::Display for Fatal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}; {}", self.what, self.remedy)
    }
}

impl std::error::Error for Fatal {}

/// Prefix of the text of [`Rejected::Unhealthy`].
pub const UNHEALTHY: &str = "unhealthy cluster: ";

/// Reason why a request got no outcome from the log.
///
/// The difference between [`NotApplied`](Self::NotApplied) and [`Unknown`](Self::Unknown) is a
/// guarantee to clients: after `NotApplied`, a retry is always safe.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Rejected {
    /// The request certainly had no effect: it was never proposed, or another entry was applied at
    /// its index.
    NotApplied(String),
    /// The request may or may not have taken effect.
    Unknown(String),
    /// A bounded queue is full (backpressure). Nothing was proposed.
    Overloaded(String),
    /// The present state of the cluster does not allow the request. Nothing was changed.
    Conflict(String),
    /// The membership change would leave fewer working voters than a quorum needs. Nothing was
    /// changed.
    Unhealthy(String),
    /// The request names a member that does not exist.
    MemberNotFound(u64),
    /// The request certainly had no effect: the CORRUPT alarm names this member, so it does not
    /// serve its state.
    Corrupt(u64),
    /// The request certainly had no effect: the cluster is read-only, for this reason.
    ReadOnly(String),
}

impl fmt::Display for Rejected {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::NotApplied(why) => write!(f, "not applied: {why}"),
            Self::Unknown(why) => write!(f, "outcome unknown: {why}"),
            Self::Overloaded(why) | Self::Conflict(why) => f.write_str(why),
            Self::Unhealthy(why) => write!(f, "{UNHEALTHY}{why}"),
            Self::ReadOnly(why) => write!(f, "the cluster is read-only: {why}"),
            Self::MemberNotFound(id) => write!(f, "there is no member {id}"),
            Self::Corrupt(id) => write!(
                f,
                "the state of member {id} differs from the other members' (CORRUPT alarm), so it \
                 serves no requests; ask another member, remove member {id}, {REPLACE_CORRUPT}"
            ),
        }
    }
}

impl std::error::Error for Rejected {}

fn one_line(text: &str) -> String {
    text.split_whitespace().collect::<Vec<_>>().join(" ")
}

/// Reason why a background task cannot go on.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Trouble {
    /// The task begins again after a pause. The text is for the operator.
    Passing(String),
    /// This member must stop.
    Fatal(Fatal),
}

/// Result of a part of a task.
pub type Worked<T> = Result<T, Trouble>;

impl From<Fatal> for Trouble {
    fn from(fatal: Fatal) -> Self {
        Self::Fatal(fatal)
    }
}

impl From<String> for Trouble {
    fn from(problem: String) -> Self {
        Self::Passing(problem)
    }
}

impl From<&str> for Trouble {
    fn from(problem: &str) -> Self {
        Self::Passing(problem.to_owned())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_fatal_is_one_line_with_its_remedy() {
        let fatal = Fatal::storage("open raft/", "IO error:\n  No space left");
        let text = fatal.to_string();
        assert!(!text.contains('\n'));
        assert!(text.starts_with("open raft/: IO error: No space left; check the disk"));
    }

    #[test]
    fn the_limit_on_open_files_is_not_blamed_on_the_disk() {
        let fatal = Fatal::storage("list snap/", "Too many open files (os error 24)");
        assert!(fatal.remedy.contains("ulimit -n"), "{fatal}");
    }
}
