//! Suites that start the built program. They are one test binary, so that the generic code of their
//! clients is compiled and linked once. `cargo test --test program http::` runs one suite.

mod authority;
mod backup;
mod bench;
mod cert;
mod cli;
mod clients;
mod cluster;
mod disk_full;
mod etcd_command_line;
mod etcd_conformance;
mod examples;
mod grpc;
mod history;
mod http;
mod place;
mod playground;
mod revision;
mod secure_commands;
mod snapshot;
mod standby;
mod start_errors;
mod terminal;
mod tls;

use metastore_harness::testing as process;
