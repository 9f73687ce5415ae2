//! Cluster tests with real processes of the built binary: kill -9, SIGSTOP, restart, membership.
//!
//! Almost every test ends with the same check: all live replicas hold the same state.

pub mod addresses;
mod corruption;
mod deletions;
mod diversion;
pub mod doubt;
mod durability;
mod faults;
pub mod forcing;
mod founding;
mod healing;
mod identity;
mod interrupted_joins;
mod leadership;
mod load;
mod locks;
mod membership;
pub mod older_copies;
mod permissions;
mod quota;
mod slow_requests;
mod space;

use crate::process;
