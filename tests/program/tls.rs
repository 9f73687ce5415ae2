//! TLS of both ports, with real processes and certificates that the tests make.

mod changing;
mod clients;
mod curl;
mod files;
mod forcing;
mod host_names;
mod lapses;
mod peers;
mod rules;
mod start;
mod warnings;

use crate::authority::{self, Authority, Files};
use crate::process::{self, Node};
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
