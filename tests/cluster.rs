//! Cluster tests with real processes of the built binary: kill -9, SIGSTOP, restart, membership.
//!
//! Almost every test ends with the same check: all live replicas hold the same state.

mod process;

#[path = "cluster/addresses.rs"]
mod addresses;
#[path = "cluster/corruption.rs"]
mod corruption;
#[path = "cluster/deletions.rs"]
mod deletions;
#[path = "cluster/durability.rs"]
mod durability;
#[path = "cluster/faults.rs"]
mod faults;
#[path = "cluster/founding.rs"]
mod founding;
#[path = "cluster/identity.rs"]
mod identity;
#[path = "cluster/leadership.rs"]
mod leadership;
#[path = "cluster/load.rs"]
mod load;
#[path = "cluster/membership.rs"]
mod membership;
#[path = "cluster/older_copies.rs"]
mod older_copies;
#[path = "cluster/quota.rs"]
mod quota;
#[path = "cluster/slow_requests.rs"]
mod slow_requests;
#[path = "cluster/space.rs"]
mod space;
