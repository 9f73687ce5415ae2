//! Compiles the project's own messages and etcd's, without `protoc`.

use std::{env, error::Error, fs, path::PathBuf};

use prost::Message;

/// Import paths; etcd's files import each other without a directory.
const INCLUDES: [&str; 2] = ["etcd", "."];

const FILES: [&str; 11] = [
    "etcd/kv.proto",
    "etcd/auth.proto",
    "etcd/lease.proto",
    "etcd/rpc.proto",
    "etcd/v3lock.proto",
    "etcd/v3election.proto",
    "etcd/health.proto",
    "archive.proto",
    "history.proto",
    "replication.proto",
    "metastore.proto",
];

/// Packages whose messages the JSON gateway converts.
const JSON_PACKAGES: [&str; 5] =
    [".mvccpb", ".authpb", ".etcdserverpb", ".v3lockpb", ".v3electionpb"];

fn main() -> Result<(), Box<dyn Error>> {
    for file in FILES {
        println!("cargo:rerun-if-changed={file}");
    }
    let descriptors = protox::compile(FILES, INCLUDES)?;
    let encoded = descriptors.encode_to_vec();
    let out = PathBuf::from(env::var("OUT_DIR")?);
    fs::write(out.join("descriptors.bin"), &encoded)?;
    pbjson_build::Builder::new()
        .register_descriptors(&encoded)?
        .preserve_proto_field_names()
        .ignore_unknown_fields()
        .build(&JSON_PACKAGES)?;
    let has_grpc = env::var_os("CARGO_FEATURE_GRPC").is_some();
    tonic_prost_build::configure()
        .build_client(has_grpc)
        .build_server(has_grpc)
        .bytes(".")
        .compile_fds(descriptors)?;
    Ok(())
}
