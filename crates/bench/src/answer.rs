//! Responses of metastore's own HTTP API.

use bytes::Bytes;
use http::StatusCode;

use crate::failure::Trouble;

/// Header with the revision of a write.
pub const REVISION: &str = "x-metastore-revision";

/// Header with the revision of a key's last change.
pub const TAG: &str = "etag";

/// Response of the HTTP API.
#[derive(Debug, PartialEq, Eq)]
pub struct Answer {
    /// HTTP status.
    pub status: StatusCode,
    /// Revision of the write.
    pub revision: Option<u64>,
    /// Revision of the key's last change, if the response names it.
    pub tag: Option<u64>,
    /// Body.
    pub content: Bytes,
}

impl Answer {
    /// Returns the error for a response with an unexpected status.
    pub fn refused(&self) -> Trouble {
        Trouble::Refused(format!("HTTP status {}", self.status.as_u16()))
    }
}

/// Parses the number in a header, if there is one. ETags are in quotes.
pub fn number(field: Option<&str>) -> Option<u64> {
    field?.trim_matches('"').parse().ok()
}
