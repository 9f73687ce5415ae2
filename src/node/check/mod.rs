//! Consistency check: compares the state hashes of the members, and raises the CORRUPT alarm for a
//! member that diverges.
//!
//! The leader proposes a mark, a command in the log. Every member hashes its state as of that mark,
//! and reports the hash to the leader.
//!
//! | module | job |
//! |---|---|
//! | `thread` | hashes the state at each mark |
//! | `pace` | decides when a hash pauses, and when it gives up |
//! | `task` | proposes marks, delivers the reports, and compares them on the leader |

pub mod pace;
pub mod task;
pub mod thread;
