//! Clients over https: protocols, and the reasons for which a certificate is refused.

use std::{
    sync::Arc,
    task::{Context, Poll},
};

use axum::http::Uri;
use futures_util::future::BoxFuture;
use hyper_util::rt::TokioIo;
use metastore::proto::etcdserverpb::{RangeRequest, kv_client::KvClient};
use reqwest::Method;
use rustls::pki_types::ServerName;
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::TcpStream,
};
use tokio_rustls::{TlsConnector, client::TlsStream};
use tonic::{codegen::Service, transport::Endpoint as GrpcEndpoint};

use super::{
    Server,
    authority::{Authority, Files, expired, numbered},
    process::{self, Endpoint, Node},
};

/// Opens a TLS connection that offers these protocols.
pub async fn connect(
    mut tls: rustls::ClientConfig,
    port: u16,
    protocols: &[&str],
) -> TlsStream<TcpStream> {
    tls.alpn_protocols = protocols.iter().map(|protocol| protocol.as_bytes().to_vec()).collect();
    let socket = TcpStream::connect(("127.0.0.1", port)).await.expect("a connection");
    let name = ServerName::try_from("127.0.0.1").expect("an address");
    TlsConnector::from(Arc::new(tls)).connect(name, socket).await.expect("a handshake")
}

/// Connects a gRPC channel over TLS, for which tonic itself would need another library.
#[derive(Clone)]
struct Connector(rustls::ClientConfig, u16);

impl Service<Uri> for Connector {
    type Response = TokioIo<TlsStream<TcpStream>>;
    type Error = std::io::Error;
    type Future = BoxFuture<'static, Result<Self::Response, Self::Error>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), Self::Error>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, _: Uri) -> Self::Future {
        let Self(tls, port) = self.clone();
        Box::pin(async move { Ok(TokioIo::new(connect(tls, port, &["h2"]).await)) })
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn https_serves_http1_http2_and_grpc() {
    let mut server = Server::new();
    server.node.start().await;
    server.node.http().put("key", "value").await;
    let port = server.node.client_port();
    let tls = || server.authority.client(None);
    let range = RangeRequest { key: b"key".to_vec().into(), ..RangeRequest::default() };
    let channel = GrpcEndpoint::from_static("http://metastore");
    let channel = channel.connect_with_connector(Connector(tls(), port)).await.expect("a channel");
    let found = KvClient::new(channel).range(range).await.expect("an answer").into_inner();
    assert_eq!(found.kvs[0].value, b"value"[..]);
    // A client that offers no protocol speaks HTTP/1.1.
    for protocols in [&["h2", "http/1.1"][..], &["http/1.1"], &[]] {
        let mut stream = connect(tls(), port, protocols).await;
        let chosen = stream.get_ref().1.alpn_protocol().map(<[u8]>::to_vec);
        assert_eq!(chosen, protocols.first().map(|protocol| protocol.as_bytes().to_vec()));
        if protocols.first() != Some(&"h2") {
            let request = "GET /key HTTP/1.1\r\nhost: other.example\r\nconnection: close\r\n\r\n";
            stream.write_all(request.as_bytes()).await.expect("sent");
            let mut answer = String::new();
            stream.read_to_string(&mut answer).await.expect("an orderly end");
            assert!(answer.starts_with("HTTP/1.1 200") && answer.ends_with("value"), "{answer}");
        }
    }
    let url = format!("https://127.0.0.1:{port}");
    process::eventually("the advertised URL", async || {
        let members = server.node.http().expect(200, Method::GET, "/-/members", "").await.json();
        (members["members"][0]["client_url"] == url).then_some(())
    })
    .await;
    server.node.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn large_answers_arrive_whole_over_tls() {
    let mut server = Server::new();
    server.node.start().await;
    let value: String = (0..1 << 20).map(|at| char::from(b'a' + (at % 23) as u8)).collect();
    for number in 0..8 {
        server.node.http().put(&format!("large-{number}"), &value).await;
    }
    let reads = (0..8).map(|number| {
        let http = server.node.http().clone();
        async move { http.get(&format!("large-{number}")).await }
    });
    for read in futures_util::future::join_all(reads).await {
        assert!(read.as_deref() == Some(value.as_str()), "a value has changed");
    }
}

/// Sends a request with this certificate. Returns whether it was answered.
async fn is_served(node: &Node, authority: &Authority, files: Option<&Files>) -> bool {
    let endpoint = Endpoint::secure(1, node.client_port(), authority.client(files));
    endpoint.request(Method::GET, "/key", "").await.is_ok()
}

#[tokio::test(flavor = "multi_thread")]
async fn each_refused_certificate_has_its_reason_in_the_log() {
    let dir = tempfile::tempdir().expect("a temporary directory");
    let mut server = Server::new();
    let (node, authority) = (&mut server.node, &server.authority);
    node.set("--trusted-ca-file", authority.file());
    node.set("--client-crl-file", authority.revoke(&[7], false));
    node.set("--client-cert-allowed-hostname", "localhost,other.example");
    let client = authority.issue("client", |_| {});
    node.use_tls(authority.client(Some(&client)));
    node.start().await;
    assert!(is_served(node, authority, Some(&client)).await);

    let stranger = Authority::new(dir.path(), "ca").issue("client", |_| {});
    let old = authority.issue("old", expired);
    let revoked = authority.issue("revoked", numbered(7));
    let elsewhere = authority.issue("elsewhere", |params| params.subject_alt_names.clear());
    for (files, reason) in [
        (None, "tls: client didn't provide a certificate"),
        (Some(&stranger), "x509: certificate signed by unknown authority"),
        (Some(&old), "x509: certificate has expired or is not yet valid"),
        (Some(&revoked), "certificate serial 7 revoked"),
        (Some(&elsewhere), "client certificate authentication failed"),
    ] {
        assert!(!is_served(node, authority, files).await, "{reason}");
        node.wait_log_line(reason, |line| {
            line.contains("rejected connection on client endpoint") && line.contains(reason)
        })
        .await;
    }
    // The list is read again, in either form.
    authority.revoke(&[], true);
    assert!(is_served(node, authority, Some(&revoked)).await);
    authority.revoke(&[7], true);
    assert!(!is_served(node, authority, Some(&revoked)).await);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_self_signed_certificate_can_be_its_own_authority() {
    let mut server = Server::new();
    // As `openssl req -x509` makes them: a certificate of an authority, used by a client.
    let own = Authority::new(server.dir.path(), "own");
    let bundle = server.dir.path().join("bundle.pem");
    let text = [own.file(), server.authority.file()]
        .map(|file| std::fs::read_to_string(file).expect("a certificate"));
    std::fs::write(&bundle, text.concat()).expect("write a file");
    server.node.set("--trusted-ca-file", bundle.display().to_string());
    server.node.use_tls(server.authority.client(Some(own.files())));
    server.node.start().await;
    server.node.http().put("key", "value").await;
}
