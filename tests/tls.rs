//! TLS of both ports, with real processes and certificates that the tests make.

#[path = "tls/authority.rs"]
mod authority;
#[path = "tls/changing.rs"]
mod changing;
#[path = "tls/clients.rs"]
mod clients;
#[path = "tls/curl.rs"]
mod curl;
#[path = "tls/files.rs"]
mod files;
#[path = "tls/lapses.rs"]
mod lapses;
#[path = "tls/peers.rs"]
mod peers;
#[path = "tls/rules.rs"]
mod rules;
#[path = "tls/start.rs"]
mod start;
#[path = "tls/warnings.rs"]
mod warnings;

mod process;

use authority::{Authority, Files};
use process::Node;
use tempfile::TempDir;

/// Node in a temporary directory of its own, with a certificate for its client port. The fields
/// drop in order: the process is killed before its directory is removed.
struct Server {
    node: Node,
    authority: Authority,
    files: Files,
    dir: TempDir,
}

impl Server {
    /// Returns a server that is not started yet.
    fn new() -> Self {
        let dir = TempDir::with_prefix("metastore-test-").expect("a temporary directory");
        let authority = Authority::new(dir.path(), "ca");
        let files = authority.issue("server", |_| {});
        let mut node = Node::new(1, dir.path());
        node.set("--cert-file", files.cert());
        node.set("--key-file", files.key());
        node.use_tls(authority.client(None));
        Self { node, authority, files, dir }
    }
}
