//! Server process: the server under test, or the `etcd` that `ETCD_PROGRAM` names.

use std::{env, ffi::OsStr, process::Command, sync::Arc};

use metastore_harness::testing::Node;
use tempfile::TempDir;

use super::{
    client::{Client, eventually},
    requests::one,
};

/// One process of the server. Dropping it kills the process.
pub struct Process {
    // Fields drop in declaration order: the process first, then its directory.
    node: Node,
    options: Vec<String>,
    /// Members of the cluster at the first start, including this one.
    members: String,
    /// Whether the process joins an existing cluster.
    joins: bool,
    dir: Arc<TempDir>,
}

impl Process {
    /// Returns a process that is not started, with free ports, its data below `dir`, and the
    /// default heartbeat and election timeouts.
    pub fn new(id: u64, dir: &Arc<TempDir>, options: &[(&str, &str)]) -> Self {
        let mut node = Node::new(id, dir.path());
        node.unset("--heartbeat-interval");
        node.unset("--election-timeout");
        let options = options.iter().map(|(option, value)| format!("{option}={value}")).collect();
        Self { node, options, members: String::new(), joins: false, dir: Arc::clone(dir) }
    }

    /// Returns the client URL.
    pub fn url(&self) -> String {
        self.node.http().url().to_owned()
    }

    /// Returns the peer URL.
    pub fn peer_url(&self) -> String {
        self.node.peer_url()
    }

    /// Returns this member as the options of the other members name it.
    pub fn founder(&self) -> String {
        format!("{}={}", self.node.id, self.peer_url())
    }

    /// Makes the process one of the founders of a cluster.
    pub fn found(&mut self, founders: &[String]) {
        self.members = founders.join(",");
    }

    /// Makes the process a further member, which was already added under its id.
    pub fn join(&mut self, members: &[String]) {
        self.found(members);
        self.joins = true;
    }

    /// Starts or restarts the process, and does not wait.
    pub fn spawn(&mut self) {
        let mut command = match env::var_os("ETCD_PROGRAM") {
            Some(etcd) => self.etcd(&etcd),
            None => self.metastore(),
        };
        command.args(&self.options);
        self.node.spawn_command(command);
    }

    fn metastore(&mut self) -> Command {
        self.node.set("--cluster", &self.members);
        self.node.set_join(self.joins);
        self.node.command()
    }

    /// Returns the command that starts etcd. Its members are named by their ids.
    fn etcd(&self, program: &OsStr) -> Command {
        let mut command = Command::new(program);
        let (id, url, peer_url) = (self.node.id, self.url(), self.peer_url());
        command
            .arg(format!("--name={id}"))
            .arg(format!("--data-dir={}", self.dir.path().join(format!("etcd-{id}")).display()))
            .arg(format!("--listen-client-urls={url}"))
            .arg(format!("--advertise-client-urls={url}"))
            .arg(format!("--listen-peer-urls={peer_url}"))
            .arg(format!("--initial-advertise-peer-urls={peer_url}"))
            .arg(format!("--initial-cluster={}", self.members))
            .args(self.joins.then_some("--initial-cluster-state=existing"));
        command
    }

    /// Waits until the process serves a linearizable read.
    pub async fn wait_ready(&mut self) {
        let client = Client::new(&self.url());
        eventually("a server that serves reads", async || {
            assert!(self.node.is_running(), "member {} ended", self.node.id);
            client.try_range(one("s")).await.ok()
        })
        .await;
    }

    /// Kills the process like `kill -9`, and reaps it.
    pub fn kill(&mut self) {
        self.node.kill();
    }
}
