//! Meaning of a stamp, for members and for clients.

use crate::{Stamp, stamp::Cause};

/// Name of the gRPC metadata with which a client asks for the stamps of its watches.
pub const STAMPS_METADATA: &str = "x-metastore-stamps";

impl Stamp {
    /// Returns whether this is the stamp of a revision.
    pub fn covers(&self, revision: u64) -> bool {
        (self.first_revision..=self.last_revision).contains(&revision)
    }

    /// Returns the user, if the request had one.
    pub fn user(&self) -> Option<&str> {
        Some(self.user.as_str()).filter(|user| !user.is_empty())
    }

    /// Returns the cause as JSON and headers name it, unless it is a request.
    pub fn cause_name(&self) -> Option<&'static str> {
        match self.cause() {
            Cause::Request => None,
            Cause::Expiry => Some("expiry"),
            Cause::Copy => Some("copy"),
        }
    }
}
