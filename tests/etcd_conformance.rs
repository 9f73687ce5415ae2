//! Conformance tests for the semantics of etcd v3, statement by statement, against the gRPC port of
//! any server.
//!
//! `ETCD_ENDPOINT` (a URL) names a running server, `ETCD_ENDPOINTS` (comma-separated URLs) the
//! members of a running cluster. Without them the suite starts its own servers: etcd if
//! `ETCD_PROGRAM` names its program, otherwise metastore. `ETCD_IS=etcd-3.6` declares that a
//! running server is this release of etcd, so that the suite skips the known deviations of that
//! release. Releases before 3.6 are recognised without it. Skipped checks print `SKIPPED` to
//! stderr.

#[path = "etcd_conformance/client.rs"]
mod client;
#[path = "etcd_conformance/deviations.rs"]
mod deviations;
#[path = "etcd_conformance/errors.rs"]
mod errors;
#[path = "etcd_conformance/process.rs"]
mod process;
#[path = "etcd_conformance/requests.rs"]
mod requests;
#[path = "etcd_conformance/server.rs"]
mod server;
#[path = "etcd_conformance/watching.rs"]
mod watching;
#[path = "etcd_conformance/wire.rs"]
mod wire;

#[path = "etcd_conformance/bad_input.rs"]
mod bad_input;
#[path = "etcd_conformance/cluster.rs"]
mod cluster;
#[path = "etcd_conformance/compaction.rs"]
mod compaction;
#[path = "etcd_conformance/election.rs"]
mod election;
#[path = "etcd_conformance/gateway.rs"]
mod gateway;
#[path = "etcd_conformance/leases.rs"]
mod leases;
#[path = "etcd_conformance/lock.rs"]
mod lock;
#[path = "etcd_conformance/maintenance.rs"]
mod maintenance;
#[path = "etcd_conformance/quorum.rs"]
mod quorum;
#[path = "etcd_conformance/ranges.rs"]
mod ranges;
#[path = "etcd_conformance/revisions.rs"]
mod revisions;
#[path = "users/table.rs"]
mod table;
#[path = "etcd_conformance/txns.rs"]
mod txns;
#[path = "etcd_conformance/users.rs"]
mod users;
#[path = "etcd_conformance/watch_history.rs"]
mod watch_history;
#[path = "etcd_conformance/watches.rs"]
mod watches;
