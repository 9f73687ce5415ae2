//! The two kinds of failure, which the core defines, and the conversion of a client's failure.

pub use metastore_core::error::*;

/// Returns the error that ends a command whose client has failed.
pub(crate) fn of_client(failure: metastore_client::Failure) -> Fatal {
    Fatal::new(failure.what, failure.remedy)
}
