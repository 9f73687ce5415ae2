//! Start of a member: bootstrap of a new cluster, joining an existing one, and checks before it
//! serves.
//!
//! | module | job |
//! |---|---|
//! | `bootstrap` | protocol by which the founders agree on the first members (no I/O) |
//! | `founder` | stores what this founder agreed to, and shares it with the peer listener |
//! | `join` | first start: runs the bootstrap, or joins a running cluster |
//! | `majority` | bootstrap with etcd's command line, which needs only a majority of the founders |
//! | `forced` | `--force-new-cluster` |
//! | `restored` | creates the data directory of a cluster that starts from a backup |
//! | `passwords` | makes imported members agree on the hashes of passwords |
//! | `rollback_check` | refuses to start from an older copy of the data |
//! | `own_address` | this member's own URL: where it listens, and how the others learn it |
//! | `peer_tls` | change of the members' connections from http to https |
//! | `interfaces` | IP addresses of this machine |

pub mod bootstrap;
pub mod forced;
pub mod founder;
pub mod interfaces;
pub mod join;
pub mod majority;
pub mod own_address;
pub mod passwords;
pub mod peer_tls;
pub mod restored;
pub mod rollback_check;
