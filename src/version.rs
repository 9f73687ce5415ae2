//! Version of this build, and the versions of formats and protocols that the core defines.

pub use metastore_core::version::*;

/// Version of the program and the revision of its source, as shown to people.
pub const BUILD: &str = env!("BUILD_VERSION");

/// Revision of the source that the program was built from, or `unknown`.
pub const REVISION: &str = env!("BUILD_REVISION");
