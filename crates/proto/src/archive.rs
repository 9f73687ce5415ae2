//! Positions in an archive.

use crate::{AppliedState, ArchivePosition};

impl From<AppliedState> for ArchivePosition {
    fn from(AppliedState { index, time_ms, revision, .. }: AppliedState) -> Self {
        Self { index, time_ms, revision }
    }
}
