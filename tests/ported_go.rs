//! Test suites ported from the Go program that metastore follows, under their original names, with
//! tests for the bugs of that program.
//!
//! Every test of a cluster ends with a check that all members have the same state.

mod in_process;

#[path = "ported_go/cluster.rs"]
mod cluster;
#[path = "ported_go/disk.rs"]
mod disk;
#[path = "ported_go/general.rs"]
mod general;
#[path = "ported_go/installing.rs"]
mod installing;
#[path = "ported_go/members.rs"]
mod members;
#[path = "ported_go/proposing.rs"]
mod proposing;
#[path = "ported_go/recovery.rs"]
mod recovery;
#[path = "ported_go/storage.rs"]
mod storage;
#[path = "ported_go/waiters.rs"]
mod waiters;

use metastore_harness::testing as process;
