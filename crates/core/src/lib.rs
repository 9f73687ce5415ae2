//! The deterministic core of metastore: the types that make every decision about data.
//!
//! [`replica::Replica`] takes events and returns effects. [`machine::StateMachine`] takes log entries
//! and returns outcomes. [`watch`], [`lease`] and [`check`] work in the same way. They reach their
//! data through the traits of [`storage`], as a [`standby`] reaches its source and an
//! [`archive`] its object store. This crate has no RocksDB, no runtime and no network, so the
//! simulators in `tests` drive the very code that a member runs.
//!
//! The crate `metastore` re-exports every module, and its `lib.rs` is the tour of the whole.

#[macro_use]
pub mod mutants;

pub mod archive;
pub mod check;
pub mod error;
pub mod lease;
pub mod machine;
pub mod pinned_dir;
pub mod raftlog;
pub mod replica;
pub mod standby;
pub mod storage;
pub mod version;
pub mod watch;

pub use metastore_proto as proto;

/// Returns the settings of property tests, which repeat the same cases in every run.
#[cfg(test)]
fn seeded() -> proptest::test_runner::Config {
    use proptest::test_runner::{Config, RngSeed};
    Config { rng_seed: RngSeed::Fixed(1), failure_persistence: None, ..Config::default() }
}
