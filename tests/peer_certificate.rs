//! Tests that the peer port serves only members with a valid certificate, and only while it is
//! valid.

#[path = "program/authority.rs"]
mod authority;
mod in_process;

use std::{fs, sync::Arc};

use metastore::{config::ClusterEntry, metrics::Metrics, node::Node};
use rcgen::IsCa;
use rustls::pki_types::ServerName;
use slog::{Discard, Logger, o};
use tempfile::TempDir;
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::TcpStream,
    runtime::Handle,
    time::timeout,
};
use tokio_rustls::{TlsConnector, client::TlsStream};

use authority::{Authority, Files, numbered};
use in_process::{PATIENCE, config, free_port};

/// Member that trusts an authority, and one certificate that is no authority.
struct Member {
    node: Node,
    port: u16,
    authority: Authority,
    pinned: Authority,
    _dir: TempDir,
}

impl Member {
    async fn start() -> Self {
        let dir = TempDir::with_prefix("metastore-test-").expect("make a temporary directory");
        let authority = Authority::new(dir.path(), "ca");
        let pinned =
            Authority::with(dir.path(), "pinned", |params| params.is_ca = IsCa::ExplicitNoCa);
        let trusted = dir.path().join("trusted.pem");
        let texts = [&authority, &pinned].map(|it| fs::read_to_string(it.file()).expect("a file"));
        fs::write(&trusted, texts.concat()).expect("write a file");
        let files = authority.issue("member", |_| {});
        let port = free_port();
        let url = format!("https://127.0.0.1:{port}");
        let mut config = config(1, &[ClusterEntry { id: 1, url }], &dir);
        config.tls.peer.cert_file = Some(files.cert().into());
        config.tls.peer.key_file = Some(files.key().into());
        config.tls.peer.trusted_ca_file = Some(trusted);
        config.tls.peer.crl_file = Some(authority.revoke(&[], false).into());
        let logger = Logger::root(Discard, o!());
        let node = Node::start(config, &Handle::current(), Metrics::new(), logger).await;
        Self { node: node.expect("a node that starts"), port, authority, pinned, _dir: dir }
    }

    /// Sends a request with this certificate. Returns the connection if it was served.
    async fn ask(&self, files: Option<&Files>) -> Option<TlsStream<TcpStream>> {
        let socket = TcpStream::connect(("127.0.0.1", self.port)).await.expect("a connection");
        let name = ServerName::try_from("127.0.0.1").expect("an address");
        let connector = TlsConnector::from(Arc::new(self.authority.client(files)));
        let mut stream = connector.connect(name, socket).await.ok()?;
        stream.write_all(b"GET /raft/founding HTTP/1.1\r\nhost: a\r\n\r\n").await.ok()?;
        let mut status = [0; 12];
        timeout(PATIENCE, stream.read_exact(&mut status)).await.expect("an end").ok()?;
        (&status == b"HTTP/1.1 200").then_some(stream)
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_peer_without_a_certificate_is_refused() {
    let member = Member::start().await;
    assert!(member.ask(Some(&member.authority.issue("peer", |_| {}))).await.is_some());
    assert!(member.ask(None).await.is_none());
    member.node.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_trusted_certificate_that_is_no_authority_admits_only_itself() {
    let member = Member::start().await;
    assert!(member.ask(Some(member.pinned.files())).await.is_some());
    assert!(member.ask(Some(&member.pinned.issue("peer", |_| {}))).await.is_none());
    member.node.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_revocation_ends_open_connections() {
    let member = Member::start().await;
    let mut open = Vec::new();
    for serial in [1, 2] {
        let files = member.authority.issue("peer", numbered(serial));
        open.push((serial, member.ask(Some(&files)).await.expect("an answer")));
    }
    // When the first has ended, the second has been found valid, so only the new list can end it.
    for (serial, mut stream) in open {
        member.authority.revoke(&[serial], false);
        let _closed_or_reset =
            timeout(PATIENCE, stream.read_to_end(&mut Vec::new())).await.expect("an end");
    }
    member.node.shutdown().await;
}
