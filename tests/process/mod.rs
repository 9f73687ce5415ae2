//! Members as real processes, alone or as a cluster. The source is in `crates/harness/src/testing`.

pub use metastore_harness::testing::*;
