//! Runs unmodified third-party etcd clients, and a browser, against three nodes.
//!
//! The tests find `etcdctl` on the path. The Python clients and the Node client are in the
//! directory that the environment variable `METASTORE_TEST_CLIENTS` names;
//! `tests/clients/install.sh` installs them there. Tests whose client is missing are reported as
//! skipped.

mod crate_client;
mod etcdctl;
mod users;

use std::{env, path::PathBuf, process::Command, time::Duration};

use crate::process::{self, Cluster, skipped};

use crate::authority;

/// Maximum time that a client may take for all its steps.
const PATIENCE: Duration = Duration::from_secs(300);

/// Reason that a skipped test reports.
pub const NOT_INSTALLED: &str = "it is not installed; see tests/clients/install.sh";

/// Runs a command to its end on a blocking thread. Returns its output.
///
/// # Panics
/// When the command cannot be started or does not end in time.
pub async fn run(mut command: Command) -> std::process::Output {
    let what = format!("{command:?}");
    let running = tokio::task::spawn_blocking(move || command.output());
    let output = tokio::time::timeout(PATIENCE, running).await;
    let output = output.unwrap_or_else(|_| panic!("still running: {what}"));
    output.expect("a thread").unwrap_or_else(|e| panic!("cannot start {what}: {e}"))
}

/// Returns the path of an installed client file, or `None` if it is not installed.
pub fn installed(what: &str) -> Option<PathBuf> {
    let path = PathBuf::from(env::var_os("METASTORE_TEST_CLIENTS")?).join(what);
    path.exists().then_some(path)
}

async fn steps(mut command: Command, arguments: Vec<String>) {
    command.args(arguments);
    let output = run(command).await;
    let text = String::from_utf8_lossy(&output.stdout);
    println!("{text}");
    let errors = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success() && text.ends_with("all passed\n"), "{text}{errors}");
}

#[tokio::test(flavor = "multi_thread")]
async fn python_client_etcd3_completes_its_steps() {
    let (Some(python), Some(script)) = (installed("python/bin/python"), installed("client.py"))
    else {
        return skipped("a Python client", NOT_INSTALLED);
    };
    let cluster = Cluster::start(3).await;
    let endpoints = (1..=3).map(|id| format!("127.0.0.1:{}", cluster.node(id).client_port()));
    let mut command = Command::new(python);
    command.arg(script);
    steps(command, endpoints.collect()).await;
    cluster.assert_same_state().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn python_gateway_client_etcd3gw_completes_its_steps() {
    let script = installed("gateway_client.py");
    let (Some(python), Some(script)) = (installed("python/bin/python"), script) else {
        return skipped("a Python client of the JSON gateway", NOT_INSTALLED);
    };
    let cluster = Cluster::start(3).await;
    let endpoints = (1..=3).map(|id| format!("127.0.0.1:{}", cluster.node(id).client_port()));
    let mut command = Command::new(python);
    command.arg(script);
    steps(command, endpoints.collect()).await;
    cluster.assert_same_state().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn node_client_etcd3_completes_its_steps() {
    let (Some(_), Some(script)) = (installed("node_modules/etcd3"), installed("client.js")) else {
        return skipped("a Node client", NOT_INSTALLED);
    };
    let cluster = Cluster::start(3).await;
    let endpoints =
        (1..=3).map(|id| format!("http://127.0.0.1:{}", cluster.node(id).client_port()));
    let mut command = Command::new("node");
    command.arg(script);
    steps(command, endpoints.collect()).await;
    cluster.assert_same_state().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn web_page_completes_its_steps_in_chromium() {
    let path = env::var_os("PATH").unwrap_or_default();
    let browser = env::split_paths(&path)
        .flat_map(|dir| ["chromium", "google-chrome"].map(|name| dir.join(name)))
        .find(|program| program.is_file());
    let (Some(browser), Some(script)) = (browser, installed("page.mjs")) else {
        return skipped("the web page in Chromium", NOT_INSTALLED);
    };
    let mut command = metastore_harness::clean_command("node");
    command.arg(script).arg(env!("CARGO_BIN_EXE_metastore")).arg(browser);
    steps(command, Vec::new()).await;
}
