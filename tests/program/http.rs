//! Tests of the documented HTTP API against the real binary.

mod wire;

mod access;
mod bodies;
mod broken_lists;
mod conditions;
mod connections;
mod folders;
mod gateway;
mod gateway_memory;
mod keys;
mod leases;
mod listing;
mod members;
mod openapi;
mod operations;
mod overview;
mod txn;
mod users;
mod users_after_faults;
mod users_in_flight;
mod watching;
mod web_page;

use crate::process::{self, Node};
use tempfile::TempDir;
use wire::Port;

/// Maximum size of a request body for the tested nodes, in bytes.
const MAX_REQUEST_BYTES: usize = 100_000;

/// Node in a temporary directory of its own. The fields drop in order: the process is killed before
/// its directory is removed.
struct Server {
    node: Node,
    _dir: TempDir,
}

impl Server {
    fn new() -> Self {
        let dir = TempDir::new().expect("a temporary directory");
        let mut node = Node::new(1, dir.path());
        node.set("--max-request-bytes", MAX_REQUEST_BYTES.to_string());
        Self { node, _dir: dir }
    }

    /// Starts a single-member cluster and waits until it is ready.
    async fn start() -> Self {
        let mut server = Self::new();
        server.node.start().await;
        server
    }

    fn port(&self) -> Port {
        Port(self.node.client_port())
    }
}
