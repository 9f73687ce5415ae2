//! Reasons for which the execution of a request ends early.

use super::Ruled;
use crate::{error::Fatal, proto::Refused};

/// Reason for which a request ends without a response: a disk failure or a refusal.
#[derive(Debug)]
pub(super) enum Stop {
    Fatal(Fatal),
    Refused(Refused),
}

/// Result of a part of a request.
pub(super) type Stopped<T> = Result<T, Stop>;

impl From<Fatal> for Stop {
    fn from(fatal: Fatal) -> Self {
        Self::Fatal(fatal)
    }
}

impl From<Refused> for Stop {
    fn from(refused: Refused) -> Self {
        Self::Refused(refused)
    }
}

/// Separates disk failures from refusals again.
pub(super) fn ruled<T>(outcome: Stopped<T>) -> Ruled<T> {
    match outcome {
        Ok(value) => Ok(Ok(value)),
        Err(Stop::Refused(refused)) => Ok(Err(refused)),
        Err(Stop::Fatal(fatal)) => Err(fatal),
    }
}
