//! Protobuf messages: the project's own, compiled from `*.proto`, and etcd's, compiled from
//! `etcd/*.proto`. Each package has a module.

#![allow(missing_docs, clippy::all, clippy::pedantic, clippy::unwrap_used)]

#[warn(missing_docs, clippy::all, clippy::unwrap_used)]
mod archive;
#[warn(missing_docs, clippy::all, clippy::unwrap_used)]
mod keys;
#[warn(missing_docs, clippy::all, clippy::unwrap_used)]
mod members;
#[warn(missing_docs, clippy::all, clippy::unwrap_used)]
mod prefix;
#[warn(missing_docs, clippy::all, clippy::unwrap_used)]
mod replication;
#[warn(missing_docs, clippy::all, clippy::unwrap_used)]
mod stamps;
#[warn(missing_docs, clippy::all, clippy::unwrap_used)]
pub mod txn_json;
#[warn(missing_docs, clippy::all, clippy::unwrap_used)]
pub mod urls;

pub use keys::{End, KeyRange};
pub use members::{id_text, is_small_id, split_urls};
pub use metastore::v1::*;
pub use prefix::prefix_range;
pub use stamps::STAMPS_METADATA;

/// Name of the gRPC metadata that holds a user and a password, as in HTTP's scheme `Basic`. It is not
/// that of a token, because an etcd may log a token that it refuses.
pub const PASSWORD_METADATA: &str = "x-metastore-password";

/// Name of the gRPC metadata with which a client says that it fails over by itself: it repeats a call
/// that was refused as not ready, and resumes a watch that broke off.
pub const FAILOVER_METADATA: &str = "x-metastore-failover";

/// Time for which a peer must have been connected before `--strict-reconfig-check` counts it as healthy.
pub const HEALTH_INTERVAL: std::time::Duration = std::time::Duration::from_secs(5);

pub mod metastore {
    pub mod v1 {
        include!(concat!(env!("OUT_DIR"), "/metastore.v1.rs"));
    }
}

pub mod mvccpb {
    include!(concat!(env!("OUT_DIR"), "/mvccpb.rs"));
    include!(concat!(env!("OUT_DIR"), "/mvccpb.serde.rs"));
}

pub mod leasepb {
    include!(concat!(env!("OUT_DIR"), "/leasepb.rs"));
}

pub mod authpb {
    include!(concat!(env!("OUT_DIR"), "/authpb.rs"));
    include!(concat!(env!("OUT_DIR"), "/authpb.serde.rs"));
}

pub mod etcdserverpb {
    include!(concat!(env!("OUT_DIR"), "/etcdserverpb.rs"));
    include!(concat!(env!("OUT_DIR"), "/etcdserverpb.serde.rs"));
}

pub mod v3lockpb {
    include!(concat!(env!("OUT_DIR"), "/v3lockpb.rs"));
    include!(concat!(env!("OUT_DIR"), "/v3lockpb.serde.rs"));
}

pub mod v3electionpb {
    include!(concat!(env!("OUT_DIR"), "/v3electionpb.rs"));
    include!(concat!(env!("OUT_DIR"), "/v3electionpb.serde.rs"));
}

pub mod grpc {
    pub mod health {
        pub mod v1 {
            include!(concat!(env!("OUT_DIR"), "/grpc.health.v1.rs"));
        }
    }
}

/// Descriptors of all messages above, encoded, for gRPC reflection.
pub const FILE_DESCRIPTOR_SET: &[u8] = include_bytes!(concat!(env!("OUT_DIR"), "/descriptors.bin"));

/// Sources of the files that define etcd's services. Tests check the routes and methods against
/// them.
pub mod sources {
    pub const RPC: &str = include_str!("../etcd/rpc.proto");
    pub const V3LOCK: &str = include_str!("../etcd/v3lock.proto");
    pub const V3ELECTION: &str = include_str!("../etcd/v3election.proto");
    pub const HEALTH: &str = include_str!("../etcd/health.proto");
}
