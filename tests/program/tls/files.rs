//! Certificates that are replaced while the member runs.

use std::fs;

use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

use super::{
    Server,
    authority::{Authority, expired},
    clients::connect,
    process::Endpoint,
};
use reqwest::Method;

#[tokio::test(flavor = "multi_thread")]
async fn replaced_certificates_are_used_without_a_restart() {
    let mut server = Server::new();
    server.node.start().await;
    let port = server.node.client_port();
    let mut open = connect(server.authority.client(None), port, &["http/1.1"]).await;

    let other = Authority::new(&server.dir.path().join("other"), "ca");
    let files = other.issue("server", |_| {});
    let fresh = || Endpoint::secure(1, port, other.client(None));
    assert!(fresh().request(Method::GET, "/a", "").await.is_err(), "the old one is in use");

    // Half of the pair: the old pair stays in use, and the log names the file.
    fs::copy(files.cert(), server.files.cert()).expect("replace a file");
    let before = || Endpoint::secure(1, port, server.authority.client(None));
    before().expect(404, Method::GET, "/a", "").await;
    let key = server.files.key();
    server
        .node
        .wait_log_line("the file that does not fit", |line| {
            line.contains("the last good files stay in use") && line.contains(&key)
        })
        .await;
    fs::remove_file(&key).expect("remove a file");
    before().expect(404, Method::GET, "/a", "").await;
    fs::copy(files.key(), server.files.key()).expect("replace a file");
    assert_eq!(fresh().request(Method::GET, "/a", "").await.expect("an answer").status, 404);

    // The connection from before still works.
    open.write_all(b"GET /a HTTP/1.1\r\nhost: a\r\nconnection: close\r\n\r\n").await.expect("sent");
    let mut answer = String::new();
    open.read_to_string(&mut answer).await.expect("an answer");
    assert!(answer.starts_with("HTTP/1.1 404"), "{answer}");

    // An expired certificate is served, and clients refuse it.
    let old = other.issue("server", expired);
    fs::copy(old.cert(), server.files.cert()).expect("replace a file");
    fs::copy(old.key(), server.files.key()).expect("replace a file");
    assert!(fresh().request(Method::GET, "/a", "").await.is_err());
    server.node.wait_log("remote error: tls: expired certificate").await;
}
