//! Re-exports the generated protocol types of etcd's API.

pub use metastore::proto::{
    etcdserverpb::*, grpc::health::v1 as health, mvccpb, v3electionpb, v3lockpb,
};
