//! Options that cannot work, self-made certificates, and requests in the wrong protocol.

use std::{fs, os::unix::fs::PermissionsExt as _, time::Duration};

use reqwest::Method;

use super::{Server, authority::Authority, process::Endpoint};

#[tokio::test(flavor = "multi_thread")]
async fn files_that_cannot_be_used_are_named_by_the_error() {
    let mut server = Server::new();
    let other = server.authority.issue("other", |_| {});
    let empty = server.dir.path().join("empty.pem");
    fs::write(&empty, "nothing").expect("write a file");
    let empty = empty.display().to_string();
    let (cert, key, ca) = (server.files.cert(), server.files.key(), server.authority.file());
    for (changes, reason) in [
        (vec![("--key-file", other.key())], format!("the key in {} does not fit", other.key())),
        (vec![("--cert-file", key.clone())], format!("{key} contains a private key, not a cert")),
        (vec![("--key-file", cert.clone())], format!("{cert} contains a certificate, not a priv")),
        (vec![("--cert-file", empty.clone())], format!("{empty} contains no certificate")),
        (vec![("--trusted-ca-file", key.clone())], format!("{key} contains a private key")),
        (vec![("--cert-file", "/no/such".to_owned())], "cannot read /no/such".to_owned()),
        (
            vec![("--trusted-ca-file", ca), ("--client-crl-file", empty.clone())],
            format!("{empty} is not a certificate revocation list"),
        ),
    ] {
        for (option, value) in [("--cert-file", cert.clone()), ("--key-file", key.clone())] {
            server.node.set(option, value);
        }
        server.node.unset("--trusted-ca-file");
        for (option, value) in changes {
            server.node.set(option, value);
        }
        server.node.spawn();
        assert_eq!(server.node.wait_exit(Duration::from_secs(30)).await, Some(1), "{reason}");
        let failure = server.node.failure();
        assert!(failure.contains(&reason), "{failure}");
        assert!(failure.contains("correct --"), "{failure}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn plain_requests_to_a_tls_port_are_told_the_scheme() {
    let mut server = Server::new();
    server.node.start().await;
    let port = server.node.client_port();
    let plain = Endpoint::new(1, port);
    let answer = plain.request(Method::PUT, "/key", "value").await.expect("an answer");
    assert_eq!(answer.status, 400);
    assert!(answer.text().contains("this port speaks https"), "{}", answer.text());
    server.node.wait_log("tls: first record does not look like a TLS handshake").await;

    // While clients change over, both are served.
    server.node.stop().await;
    server.node.set("--allow-plain-http", "true");
    server.node.start().await;
    plain.put("key", "value").await;
    assert_eq!(server.node.http().get("key").await.as_deref(), Some("value"));
}

#[tokio::test(flavor = "multi_thread")]
async fn tls_at_a_plain_port_is_reported() {
    let mut server = Server::new();
    server.node.unset("--cert-file");
    server.node.unset("--key-file");
    server.node.spawn();
    server.node.wait_log("listening for clients on http://").await;
    assert!(server.node.http().request(Method::GET, "/key", "").await.is_err());
    server.node.wait_log("the client speaks https, but this port speaks plain http").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_self_made_certificate_is_kept_until_it_expires() {
    let mut server = Server::new();
    server.node.unset("--cert-file");
    server.node.unset("--key-file");
    server.node.set("--auto-tls", "true");
    let made = server.node.data().join("fixtures/client");
    let (cert, key) = (made.join("cert.pem"), made.join("key.pem"));
    server.node.spawn();
    server.node.wait_log("listening for clients on https://").await;
    let trusting = Authority::client_of(&cert, None);
    server.node.use_tls(trusting);
    server.node.wait_ready().await;
    server.node.http().put("key", "value").await;
    assert_eq!(fs::metadata(&key).expect("a key").permissions().mode() & 0o777, 0o600);
    let before = fs::read(&cert).expect("a certificate");
    server.node.stop().await;
    server.node.start().await;
    assert!(fs::read(&cert).expect("a certificate") == before, "it is still valid");
    server.node.stop().await;
    let old = server.authority.issue("old", super::authority::expired);
    fs::copy(old.cert(), &cert).expect("replace a file");
    fs::copy(old.key(), &key).expect("replace a file");
    server.node.spawn();
    server.node.wait_log("created cert file").await;
}
