//! Tests clients that log in: every command of etcdctl for users, the Rust client and the Python
//! client.

use etcd_client::{Client, ConnectOptions};

use super::{authority::Authority, etcdctl::Etcdctl, installed, steps};
use crate::process::{Cluster, skipped};

const ROOT: [&str; 2] = ["--user", "root:secret"];

#[tokio::test(flavor = "multi_thread")]
async fn etcdctl_runs_every_command_for_users() {
    run_every_command(&Cluster::start(3).await, &ROOT).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn etcdctl_runs_every_command_with_a_certificate() {
    let mut cluster = Cluster::new(3);
    let authority = Authority::new(cluster.dir(), "ca");
    let [member, root] = ["member", "root"].map(|name| authority.issue(name, |_| {}));
    for id in 1..=3 {
        let node = cluster.node_mut(id);
        node.set("--cert-file", member.cert());
        node.set("--key-file", member.key());
        node.set("--trusted-ca-file", authority.file());
        node.set("--client-cert-auth", "true");
        // The other users have no certificates.
        node.set("--allow-plain-http", "true");
    }
    cluster.start_all().await;
    let root = ["--cacert", &authority.file(), "--cert", &root.cert(), "--key", &root.key()];
    run_every_command(&cluster, &root).await;
}

/// Runs all commands for users. The options in `root` identify the administrator.
async fn run_every_command(cluster: &Cluster, root: &[&str]) {
    let Some(etcdctl) = Etcdctl::new(cluster) else { return };
    let password = ["--interactive=false"];
    let add = [&["user", "add", "root"][..], &password].concat();
    assert_eq!(etcdctl.with_input(&add, "secret\n").await, "User root created");
    assert_eq!(etcdctl.ok(&["auth", "enable"]).await, "Authentication Enabled");
    let as_root = async |arguments: &[&str]| etcdctl.ok(&[root, arguments].concat()).await;
    for (arguments, expected) in [
        (&["user", "add", "ann:old"][..], "User ann created"),
        (&["user", "add", "--no-password", "certified"], "User certified created"),
        (&["role", "add", "app"], "Role app created"),
        (&["role", "add", "other"], "Role other created"),
        (&["role", "grant-permission", "app", "readwrite", "app/", "app0"], "Role app updated"),
        (&["role", "grant-permission", "app", "read", "--prefix", "all/"], "Role app updated"),
        (
            &["role", "revoke-permission", "app", "all/", "all0"],
            "Permission of range [all/, all0) is revoked from role app",
        ),
        (&["user", "grant-role", "ann", "app"], "Role app is granted to user ann"),
        (&["user", "grant-role", "ann", "other"], "Role other is granted to user ann"),
        (&["user", "revoke-role", "ann", "other"], "Role other is revoked from user ann"),
        (&["user", "list"], "ann\ncertified\nroot"),
        (&["role", "list"], "app\nother\nroot"),
        (&["user", "get", "ann"], "User: ann\nRoles: app"),
        (
            &["role", "get", "app"],
            "Role app\nKV Read:\n\t[app/, app0) (prefix app/)\nKV Write:\n\t[app/, app0) (prefix app/)",
        ),
        (&["role", "delete", "other"], "Role other deleted"),
        (&["user", "delete", "certified"], "User certified deleted"),
    ] {
        assert_eq!(as_root(arguments).await, expected, "{arguments:?}");
    }
    let change = [root, &["user", "passwd", "ann", "--interactive=false"]].concat();
    assert_eq!(etcdctl.with_input(&change, "new\n").await, "Password updated");
    let as_ann = ["--user", "ann:new"];
    assert_eq!(etcdctl.ok(&[&as_ann[..], &["put", "app/a", "1"]].concat()).await, "OK");
    assert_eq!(etcdctl.ok(&[&as_ann[..], &["get", "app/a"]].concat()).await, "app/a\n1");
    for (user, error) in [
        (&as_ann[..], "etcdserver: permission denied"),
        (&["--user", "ann:old"], "authentication failed, invalid user ID or password"),
        (&[], "etcdserver: user name is empty"),
    ] {
        let refused = etcdctl.fails(&[user, &["get", "other"]].concat()).await;
        assert!(refused.contains(error), "{user:?}: {refused}");
    }
    assert_eq!(as_root(&["auth", "disable"]).await, "Authentication Disabled");
    cluster.assert_same_state().await;
}

/// Creates an administrator and enables authentication.
async fn enable(endpoints: &[String]) -> Result<(), etcd_client::Error> {
    let mut client = Client::connect(endpoints, None).await?;
    client.user_add("root", "secret", None).await?;
    client.user_grant_role("root", "root").await?;
    client.auth_enable().await?;
    Ok(())
}

fn endpoints(cluster: &Cluster) -> Vec<String> {
    (1..=3).map(|id| format!("127.0.0.1:{}", cluster.node(id).client_port())).collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn rust_client_logs_in() -> Result<(), etcd_client::Error> {
    let cluster = Cluster::start(3).await;
    let endpoints = endpoints(&cluster);
    enable(&endpoints).await?;
    let anonymous = Client::connect(&endpoints, None).await?.get("a", None).await;
    assert!(anonymous.is_err_and(|error| error.to_string().contains("user name is empty")));
    let user = ConnectOptions::new().with_user("root", "secret");
    let mut client = Client::connect(&endpoints, Some(user)).await?;
    client.put("a", "1", None).await?;
    // The token is valid on each member, although only one has given it.
    for _ in 0..6 {
        assert_eq!(client.get("a", None).await?.kvs()[0].value(), b"1");
    }
    client.auth_disable().await?;
    cluster.assert_same_state().await;
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn python_client_completes_its_steps_as_a_user() -> Result<(), etcd_client::Error> {
    let (Some(python), Some(script)) = (installed("python/bin/python"), installed("client.py"))
    else {
        skipped("a Python client with a user", super::NOT_INSTALLED);
        return Ok(());
    };
    // The client sends its token only over TLS.
    let mut cluster = Cluster::new(3);
    let authority = Authority::new(cluster.dir(), "ca");
    let files = authority.issue("member", |_| {});
    for id in 1..=3 {
        let node = cluster.node_mut(id);
        node.set("--cert-file", files.cert());
        node.set("--key-file", files.key());
        node.set("--allow-plain-http", "true");
    }
    cluster.start_all().await;
    let endpoints = endpoints(&cluster);
    enable(&endpoints).await?;
    let mut command = std::process::Command::new(python);
    command.arg(script).env("ETCD_USER", "root:secret").env("ETCD_CACERT", authority.file());
    steps(command, endpoints).await;
    Ok(())
}
