//! Tests the commands that talk to a server over TLS and with a user. A proxy speaks TLS in front
//! of a real member; users need an installed etcd.

mod proxy;
mod users;

use std::{fs, path::Path, process::Command};

use crate::process::{self, Cluster, eventually, refusal, report};
use proxy::Proxy;
use tempfile::TempDir;

/// Makes a CA, a certificate of a member and one of the client `root`. Returns their directory.
fn certificates() -> TempDir {
    let dir = tempfile::tempdir().expect("a directory");
    for arguments in [&["ca"][..], &["member", "localhost"], &["client", "root"]] {
        report(&[&["cert"], arguments, &["--dir", text(dir.path())]].concat());
    }
    dir
}

fn text(path: &Path) -> &str {
    path.to_str().expect("UTF-8")
}

/// Runs a short load. Returns its error.
fn refused_load(endpoint: &str, options: &[&str]) -> String {
    refusal(&[&["bench", "put", "--total", "5", "--endpoints", endpoint], options].concat())
}

#[tokio::test(flavor = "multi_thread")]
async fn commands_speak_tls_and_show_their_certificate() {
    let cluster = Cluster::start(1).await;
    let certs = certificates();
    let file = |name: &str| text(&certs.path().join(name)).to_owned();
    let (ca, cert, key) = (file("ca.crt"), file("client-root.crt"), file("client-root.key"));
    for demands_certificate in [false, true] {
        let proxy = Proxy::start(certs.path(), cluster.node(1).client_port(), demands_certificate);
        let url = format!("https://localhost:{}", proxy.port);
        let mut options = vec!["--cacert", &ca];
        if demands_certificate {
            let refused = refused_load(&url, &options);
            assert!(refused.contains("serves only clients with a certificate"), "{refused}");
            options.extend(["--cert", &cert, "--key", &key]);
        }
        for api in ["grpc", "http", "http2"] {
            let load = ["bench", "put", "--total", "50", "--api", api, "--endpoints", &url];
            let told = report(&[&load[..], &options].concat());
            assert!(told.contains("(50 in"), "{told}");
            let load = ["bench", "connect", "--total", "5", "--api", api, "--endpoints", &url];
            report(&[&load[..], &options].concat());
        }
        let backup = file(&format!("{demands_certificate}.db"));
        let save = ["snapshot", "save", &backup, "--endpoint", &url];
        assert!(report(&[&save[..], &options].concat()).contains("revision"));
        // Without a scheme, certificates mean TLS.
        let bare = url.trim_start_matches("https://");
        let backup = file(&format!("{demands_certificate}-bare.db"));
        let save = ["snapshot", "save", &backup, "--endpoint", bare];
        report(&[&save[..], &options].concat());
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn wrong_certificates_and_schemes_are_explained() {
    let cluster = Cluster::start(1).await;
    let plain_port = cluster.node(1).client_port();
    let (certs, others) = (certificates(), certificates());
    let proxy = Proxy::start(certs.path(), plain_port, false);
    let elsewhere = tempfile::tempdir().expect("a directory");
    proxy::certificate_for("other.example.com", certs.path(), elsewhere.path());
    let misnamed = Proxy::start(elsewhere.path(), plain_port, false);
    let ca = certs.path().join("ca.crt");
    let ca = ["--cacert", text(&ca)];
    let other_ca = others.path().join("ca.crt");
    let other_ca = ["--cacert", text(&other_ca)];
    let url = |scheme: &str, port: u16| format!("{scheme}://127.0.0.1:{port}");
    let nobody = process::free_port();
    for (url, options, reason) in [
        (url("https", proxy.port), &other_ca, "is not signed by a CA in"),
        (
            url("https", misnamed.port),
            &ca,
            "is not valid for this name, only for other.example.com",
        ),
        (url("https", plain_port), &ca, "does not speak TLS; write http://"),
        (url("http", proxy.port), &ca, "speaks only TLS; write https://"),
        (url("https", nobody), &ca, "Connection refused"),
    ] {
        let refused = refused_load(&url, options);
        assert!(refused.contains(reason), "{url}: {refused}");
        let file = certs.path().join("never.db");
        let save = ["snapshot", "save", text(&file), "--endpoint", &url];
        let refused = refusal(&[&save[..], options].concat());
        assert!(refused.contains(reason) && !file.exists(), "{url}: {refused}");
    }
    let unverified = ["--insecure-skip-tls-verify"];
    let load = ["bench", "put", "--total", "5", "--endpoints", &url("https", misnamed.port)];
    report(&[&load[..], &unverified].concat());
}

#[tokio::test(flavor = "multi_thread")]
async fn a_self_signed_certificate_is_accepted_if_it_is_named_itself() {
    let cluster = Cluster::start(1).await;
    let dir = tempfile::tempdir().expect("a directory");
    proxy::self_signed(dir.path());
    let proxy = Proxy::start(dir.path(), cluster.node(1).client_port(), false);
    let certificate = dir.path().join("member-localhost.crt");
    let trusting = ["--cacert", text(&certificate)];
    let url = |host: &str| format!("https://{host}:{}", proxy.port);
    let load = ["bench", "put", "--total", "5", "--endpoints", &url("127.0.0.1")];
    report(&[&load[..], &trusting].concat());
    let refused = refused_load(&url("localhost"), &trusting);
    assert!(refused.contains("is not valid for this name"), "{refused}");
}

#[test]
fn unusable_files_are_named() {
    let certs = certificates();
    let file = |name: &str| text(&certs.path().join(name)).to_owned();
    let (cert, key) = (file("client-root.crt"), file("client-root.key"));
    let empty = file("empty");
    fs::write(&empty, "").expect("write a file");
    for (options, reason) in [
        (vec!["--cacert", &key], "client-root.key is a private key, not a certificate"),
        (vec!["--cacert", &empty], "empty contains no certificate"),
        (vec!["--cacert", "none.crt"], "cannot read --cacert none.crt"),
        (vec!["--cacert", &cert, "--cert", &cert], "contains no private key; name the file of its"),
        (vec!["--cacert", &cert, "--key", &key], "--key is given without --cert"),
        (
            vec!["--cacert", &cert, "--cert", &cert, "--key", &file("ca.key")],
            "ca.key does not fit --cert",
        ),
        (vec!["--cacert", &cert, "--cert", &cert, "--key", &cert], "contains no private key"),
        (vec!["--password", "x"], "--password is given without --user"),
        (vec!["--user", ":x"], "--user names nobody"),
    ] {
        let refused = refused_load("https://127.0.0.1:1", &options);
        assert!(refused.contains(reason), "{options:?}: {refused}");
    }
}

/// `ps` reads the same file as this test.
#[cfg(target_os = "linux")]
#[tokio::test]
async fn passwords_disappear_from_the_command_line() {
    // Accepts a connection and never answers, so that the command goes on.
    let silent = std::net::TcpListener::bind("127.0.0.1:0").expect("a port");
    let url = silent.local_addr().expect("an address").to_string();
    let mut command = Command::new(env!("CARGO_BIN_EXE_metastore"));
    command.args(["bench", "put", "--endpoints", &url, "--user", "root:first"]);
    let mut child = command.args(["--password=second"]).spawn().expect("the program starts");
    let path = format!("/proc/{}/cmdline", child.id());
    let line = eventually("the passwords are hidden", async || {
        let line = String::from_utf8_lossy(&fs::read(&path).ok()?).replace('\0', " ");
        line.contains("--password=*").then_some(line)
    });
    let line = line.await;
    let _ = child.kill();
    let _ = child.wait();
    assert!(line.ends_with("--user root:***** --password=****** "), "{line}");
}

#[test]
fn a_missing_password_is_not_asked_for_without_a_terminal() {
    // `setsid` starts the command without a terminal.
    let mut command = Command::new("setsid");
    command.args(["--wait", env!("CARGO_BIN_EXE_metastore"), "bench", "put", "--user", "root"]);
    let Ok(output) = command.env_remove("METASTORE_PASSWORD").output() else {
        process::skipped("a missing password without a terminal", "setsid is not installed");
        return;
    };
    let told = String::from_utf8_lossy(&output.stderr);
    assert!(told.contains("cannot ask for the password of root"), "{told}");
    assert!(told.contains("set METASTORE_PASSWORD"), "{told}");
}
