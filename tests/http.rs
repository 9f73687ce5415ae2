//! Tests of the documented HTTP API against the real binary.

#[path = "http/wire.rs"]
mod wire;

#[path = "http/access.rs"]
mod access;
#[path = "http/bodies.rs"]
mod bodies;
#[path = "http/broken_lists.rs"]
mod broken_lists;
#[path = "http/conditions.rs"]
mod conditions;
#[path = "http/connections.rs"]
mod connections;
#[path = "http/folders.rs"]
mod folders;
#[path = "http/gateway.rs"]
mod gateway;
#[path = "http/keys.rs"]
mod keys;
#[path = "http/leases.rs"]
mod leases;
#[path = "http/listing.rs"]
mod listing;
#[path = "http/members.rs"]
mod members;
#[path = "http/operations.rs"]
mod operations;
#[path = "http/overview.rs"]
mod overview;
#[path = "http/txn.rs"]
mod txn;
#[path = "http/users.rs"]
mod users;
#[path = "http/watching.rs"]
mod watching;
#[path = "http/web_page.rs"]
mod web_page;

mod process;

use process::Node;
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
