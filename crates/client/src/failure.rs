//! Errors of a run, and of a single request.

use std::fmt;

use tokio::time::error::Elapsed;

/// Reason why a run has no result.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Failure {
    /// Description of the problem.
    pub what: String,
    /// Remedy for the user.
    pub remedy: String,
}

impl Failure {
    /// Creates a failure with its remedy.
    pub fn new(what: impl Into<String>, remedy: impl Into<String>) -> Self {
        Self { what: what.into(), remedy: remedy.into() }
    }
}

impl fmt::Display for Failure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}; {}", self.what, self.remedy)
    }
}

impl std::error::Error for Failure {}

/// Reason why a member cannot be used.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Unusable {
    /// The member does not answer now, with the cause.
    Unreachable(String),
    /// The member does not fit the settings, so that every further attempt would fail too.
    Unfit(Failure),
}

impl From<Elapsed> for Unusable {
    fn from(_: Elapsed) -> Self {
        Self::Unreachable(Trouble::Late.to_string())
    }
}

/// Reason why a request failed.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Trouble {
    /// The server returned an error or an unexpected result.
    Refused(String),
    /// The connection could not be established, or broke.
    Broken(String),
    /// No response arrived in time.
    Late,
}

impl Trouble {
    /// Returns the error for a connection that broke for this reason.
    pub fn broken(cause: impl fmt::Display) -> Self {
        Self::Broken(cause.to_string())
    }
}

impl From<Elapsed> for Trouble {
    fn from(_: Elapsed) -> Self {
        Self::Late
    }
}

impl fmt::Display for Trouble {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Refused(why) => f.write_str(why),
            Self::Broken(why) => write!(f, "the connection failed: {why}"),
            Self::Late => f.write_str("no answer in time"),
        }
    }
}
