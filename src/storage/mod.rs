//! Storage on disk: the RocksDB engine, and the files of a data directory.
//!
//! The traits of an engine, the engine in memory and the keys come from the core. Both engines pass
//! the test suite in `conformance`.

mod disk_space;
pub(crate) mod etcd_wal;
pub mod own_files;
pub mod private;
pub mod removal;
pub mod rocks;
mod snapshot_writer;
pub mod sums;

#[cfg(test)]
mod conformance;

pub use disk_space::DiskSpace;
pub use metastore_core::storage::*;
pub(crate) use snapshot_writer::SnapshotWriter;
