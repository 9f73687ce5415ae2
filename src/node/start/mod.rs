//! Start of a member: where it listens, and the driver of its [`lifecycle`](crate::lifecycle).
//!
//! | module | job |
//! |---|---|
//! | `driver` | shares the lifecycle with the peer listener, and carries out its local effects |
//! | `disk` | durable state and durable effects of the lifecycle |
//! | `surveys` | asks the other members for the lifecycle |
//! | `restored` | creates the data directory of a cluster that starts from a backup |
//! | `partial_dir` | holds those data until they are complete |
//! | `import_source` | refuses an import that lacks later writes of its etcd |
//! | `new_member` | validates the member that a restore command creates |
//! | `term` | term of a forced or restored cluster |
//! | `passwords` | makes imported members agree on the hashes of passwords |
//! | `own_address` | this member's own URL: where it listens, and how the others learn it |
//! | `peer_port` | listeners for peers, at this member's URL and at its former one |
//! | `peer_tls` | change of the members' connections from http to https |
//! | `interfaces` | IP addresses of this machine |

pub mod disk;
pub mod driver;
pub mod import_source;
pub mod interfaces;
pub mod new_member;
pub mod own_address;
pub mod partial_dir;
pub mod passwords;
pub mod peer_port;
pub mod peer_tls;
pub mod restored;
pub mod surveys;
mod term;
