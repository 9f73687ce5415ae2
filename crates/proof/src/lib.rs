//! Fault-injection tests of real `metastore` processes.
//!
//! This crate treats the program as a black box. It starts the built binary, uses HTTP and gRPC
//! like any client, and does not depend on `metastore`, only on the messages of its API.
//!
//! | module | contents |
//! |---|---|
//! | [`report`] | counters with targets; a job that checked too little has failed |
//! | [`process`] | members as processes, alone or as a group |
//! | [`load`] | clients that record their requests and responses |
//! | [`history`] | consistency checks of the recorded responses |
//! | [`ledger`], [`floor`] | acknowledged writes, and the raft state that members have confirmed |
//! | [`finish`] | checks at the end of a load |
//! | [`faults`] | fault injection for networks, disks and power |
//! | [`mod@drive`] | runs a job until its end or a signal, optionally in a network namespace |
//! | [`chaos`], [`powercut`], [`diskfaults`], [`upgrade`], [`abuse`], [`backup`] | the job of each command |
//!
//! A job that cannot run on this machine (no permission to create network namespaces, no loop
//! devices) reports the reason and ends as *not run*, with an exit code other than those for passed
//! and failed.

pub mod abuse;
pub mod backup;
pub mod chaos;
pub mod diskfaults;
pub mod drive;
pub mod faults;
pub mod finish;
pub mod floor;
pub mod history;
pub mod ledger;
pub mod load;
mod log_record;
pub mod powercut;
pub mod process;
pub mod report;
pub mod upgrade;

pub use report::{Failure, Figures, Result};
