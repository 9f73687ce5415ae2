//! curl as a client: another implementation of TLS, with users and with refused certificates.

use std::{fs, path::Path, process::Command};

use super::{
    Server,
    authority::{Authority, expired, numbered},
    process::{Cluster, eventually, report, skipped},
};

/// Status that curl reports when it gets no answer.
const REFUSED: &str = "000";

fn has_curl() -> bool {
    let version = Command::new("curl").arg("--version").output();
    version.inspect_err(|_| skipped("curl", "it is not installed")).is_ok()
}

/// Sends a request, with `options` separated by spaces and files in `dir`. Returns the status.
fn curl(dir: &Path, port: u16, path: &str, options: &str) -> String {
    let output = Command::new("curl")
        .current_dir(dir)
        .args(["-q", "-s", "--noproxy", "*", "-m", "30", "-o", "/dev/null", "-w", "%{http_code}"])
        .args(options.split_whitespace())
        .arg(format!("https://127.0.0.1:{port}{path}"))
        .output();
    String::from_utf8_lossy(&output.expect("curl runs").stdout).into_owned()
}

/// Sends a request with the certificate of this name. Returns the status.
fn ask(server: &Server, name: &str, path: &str, options: &str) -> String {
    let options = format!("--cacert ca.pem --cert {name}.pem --key {name}-key.pem {options}");
    curl(server.dir.path(), server.node.client_port(), path, &options)
}

/// Returns a server that demands certificates. Issues the certificate `root`.
fn demanding() -> Server {
    let mut server = Server::new();
    let root = server.authority.issue("root", |_| {});
    server.node.set("--trusted-ca-file", server.authority.file());
    server.node.use_tls(server.authority.client(Some(&root)));
    server
}

#[tokio::test(flavor = "multi_thread")]
async fn certificates_of_the_cert_command_make_a_cluster_and_no_client_a_member() {
    if !has_curl() {
        return;
    }
    let mut cluster = Cluster::new(3);
    let dir = cluster.dir().join("certs");
    let file = |name: &str| dir.join(name).display().to_string();
    for command in [&["ca"][..], &["member", "127.0.0.1"], &["client", "ada"]] {
        report(&[&["cert"], command, &["--dir", &file("")]].concat());
    }
    let list = super::peers::list(&cluster, "https");
    for id in 1..=3 {
        let node = cluster.node_mut(id);
        node.set("--cluster", list.clone());
        for side in ["--", "--peer-"] {
            node.set(&format!("{side}cert-file"), file("member-127.0.0.1.crt"));
            node.set(&format!("{side}key-file"), file("member-127.0.0.1.key"));
            node.set(&format!("{side}trusted-ca-file"), file("ca.crt"));
        }
    }
    cluster.node_mut(2).set("--peer-skip-client-san-verification", "true");
    cluster.node_mut(3).set("--peer-cert-allowed-cn", "127.0.0.1,ada");
    cluster.spawn_all();
    let ada = "--cacert ca.crt --cert client-ada.crt --key client-ada.key";
    for (id, expected) in [(1, REFUSED), (2, REFUSED), (3, "200")] {
        let (node, put) = (cluster.node(id), format!("{ada} -XPUT -d value"));
        let write = async || (curl(&dir, node.client_port(), "/a", &put) == "204").then_some(());
        eventually("a write", write).await;
        assert_eq!(curl(&dir, node.peer_port, "/raft/founding", ada), expected, "member {id}");
    }
    cluster.node(1).wait_log("is for a client, not for a member").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_common_name_is_a_user_only_with_client_cert_auth() {
    if !has_curl() {
        return;
    }
    let mut server = demanding();
    server.authority.issue("ann", |_| {});
    server.node.start().await;
    for (path, body) in [
        ("/v3/auth/user/add", r#"-d {"name":"root","password":"secret"}"#),
        ("/v3/auth/user/grant", r#"-d {"user":"root","role":"root"}"#),
        ("/v3/auth/enable", "-d {}"),
    ] {
        assert_eq!(ask(&server, "root", path, body), "200");
    }
    assert_eq!(ask(&server, "root", "/a", ""), "401");
    server.node.stop().await;
    server.node.set("--client-cert-auth", "true");
    server.node.start().await;
    for (name, path, options, status) in [
        ("root", "/a", "-XPUT -d value", "204"),
        ("root", "/a", "--http1.1", "200"),
        ("root", "/a", "-u root:wrong", "401"),
        ("root", "/v3/auth/status", "-d {}", "400"),
        ("ann", "/a", "", "403"),
        ("ann", "/a", "-u root:secret", "200"),
    ] {
        assert_eq!(ask(&server, name, path, options), status, "{name} {path} {options}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn each_refusal_of_curl_has_its_reason_in_the_log() {
    if !has_curl() {
        return;
    }
    let mut server = demanding();
    server.node.set("--client-crl-file", server.authority.revoke(&[7], true));
    server.node.set("--client-cert-allowed-hostname", "localhost");
    server.node.start().await;
    Authority::new(server.dir.path(), "other").issue("stranger", |_| {});
    server.authority.issue("old", expired);
    server.authority.issue("revoked", numbered(7));
    server.authority.issue("nameless", |params| params.subject_alt_names.clear());
    assert_eq!(ask(&server, "root", "/a", ""), "404");
    for (name, options, reason) in [
        ("stranger", "", "signed by unknown authority"),
        ("old", "", "has expired"),
        ("revoked", "", "serial 7 revoked"),
        ("nameless", "", "none of the allowed names"),
        ("root", "--cacert other.pem", "remote error: tls: unknown certificate authority"),
    ] {
        assert_eq!(ask(&server, name, "/a", options), REFUSED, "{reason}");
        server.node.wait_log(reason).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn versions_and_cipher_suites_are_enforced() {
    if !has_curl() {
        return;
    }
    let suite = |name| format!("--tls-max 1.2 --ciphers ECDHE-ECDSA-{name}");
    let (listed, other) = (suite("AES256-GCM-SHA384"), suite("AES128-GCM-SHA256"));
    for (option, value, served, refused) in [
        ("--tls-min-version", "tls1.3", "--tlsv1.3", "--tls-max 1.2"),
        ("--tls-max-version", "TLS1.2", "--tls-max 1.2", "--tlsv1.3"),
        ("--cipher-suites", "TLS_ECDHE_ECDSA_WITH_AES_256_GCM_SHA384", &listed, &other),
    ] {
        let mut server = demanding();
        server.node.set(option, value);
        server.node.start().await;
        assert_eq!(ask(&server, "root", "/a", served), "404", "{option}");
        assert_eq!(ask(&server, "root", "/a", refused), REFUSED, "{option}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn files_may_have_a_byte_order_mark_and_crlf() {
    let mut server = demanding();
    for file in [server.files.cert(), server.files.key(), server.authority.file()] {
        let text = fs::read_to_string(&file).expect("a file").replace('\n', "\r\n");
        fs::write(file, format!("\u{feff}{text}")).expect("write a file");
    }
    server.node.start().await;
    server.node.http().put("key", "value").await;
}
