//! Conformance tests for the semantics of etcd v3, statement by statement, against the gRPC port of
//! any server.
//!
//! `ETCD_ENDPOINT` (a URL) names a running server, `ETCD_ENDPOINTS` (comma-separated URLs) the
//! members of a running cluster. Without them the suite starts its own servers: etcd if
//! `ETCD_PROGRAM` names its program, otherwise metastore. `ETCD_IS=etcd-3.6` declares that a
//! running server is this release of etcd, so that the suite skips the known deviations of that
//! release. Releases before 3.6 are recognised without it. Skipped checks print `SKIPPED` to
//! stderr.

mod client;
mod deviations;
mod errors;
mod process;
mod requests;
mod server;
mod watching;
mod wire;

mod bad_input;
mod cluster;
mod compaction;
mod election;
mod gateway;
mod leases;
mod lock;
mod maintenance;
mod quorum;
mod ranges;
mod revisions;
#[path = "../users/table.rs"]
mod table;
mod txns;
mod users;
mod watch_history;
mod watches;
