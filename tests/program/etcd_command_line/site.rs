//! Members on free ports, and calls to them through the JSON gateway.

use std::{fs, process::Command};

use reqwest::Method;
use serde_json::{Value, json};

use crate::etcd_command_line::{
    Place, Running,
    process::{Endpoint, eventually, free_port},
    url,
};

/// Place with the ports of four members, which are named `m0` to `m3`.
pub struct Site {
    pub place: Place,
    ports: [(u16, u16); 4],
}

impl Site {
    pub fn new() -> Self {
        Self { place: Place::new(), ports: [(); 4].map(|()| (free_port(), free_port())) }
    }

    pub fn client_url(&self, member: usize) -> String {
        url("http", self.ports[member].0)
    }

    pub fn peer_url(&self, member: usize) -> String {
        url("http", self.ports[member].1)
    }

    pub fn endpoint(&self, member: usize) -> Endpoint {
        Endpoint::new(1, self.ports[member].0)
    }

    /// Returns the flag that lists the first members.
    pub fn cluster(&self, size: usize) -> String {
        let entries: Vec<_> = (0..size).map(|at| format!("m{at}={}", self.peer_url(at))).collect();
        format!("--initial-cluster={}", entries.join(","))
    }

    /// Returns the flags with a member's name and addresses.
    pub fn flags(&self, member: usize) -> Vec<String> {
        let (client, peer) = (self.client_url(member), self.peer_url(member));
        vec![
            format!("--name=m{member}"),
            format!("--listen-client-urls={client}"),
            format!("--advertise-client-urls={client}"),
            format!("--listen-peer-urls={peer}"),
            format!("--initial-advertise-peer-urls={peer}"),
        ]
    }

    pub fn start(&self, member: usize, more: &[&str]) -> Running {
        let mut command = self.place.etcd(&self.flags(member));
        command.args(more);
        self.place.start(&format!("log-{member}"), command)
    }

    /// Starts a member and waits until it says that it is ready.
    pub async fn serve(&self, member: usize, more: &[&str]) -> Running {
        let running = self.start(member, more);
        self.ready(member).await;
        running
    }

    /// Deletes the data directory of a stopped member.
    pub fn wipe(&self, member: usize) {
        fs::remove_dir_all(self.place.path(&format!("m{member}.etcd"))).expect("wipe the data");
    }

    /// Starts some of three founders, and waits until they are ready.
    pub async fn found<const N: usize>(&self, members: [usize; N]) -> [Running; N] {
        let running = members.map(|member| self.start(member, &[&self.cluster(3)]));
        for member in members {
            self.ready(member).await;
        }
        running
    }

    pub async fn ready(&self, member: usize) {
        self.logged(member, "ready to serve client requests").await;
    }

    pub async fn logged(&self, member: usize, text: &str) {
        eventually(text, async || self.log(member).contains(text).then_some(())).await;
    }

    pub fn log(&self, member: usize) -> String {
        fs::read_to_string(self.place.path(&format!("log-{member}"))).expect("read the log")
    }

    /// Waits until a member ends, and checks its exit code and its log.
    pub async fn ends(&self, member: usize, mut running: Running, code: i32, text: &str) {
        let status = eventually(text, async || running.0.try_wait().expect("a process")).await;
        let log = self.log(member);
        assert!(status.code() == Some(code) && log.contains(text), "{text}: {status}: {log}");
    }

    pub async fn refuses(&self, member: usize, more: &[&str], text: &str) {
        self.ends(member, self.start(member, more), 1, text).await;
    }

    /// Returns the answer to a call, which may be an error with a `message`.
    pub async fn call(&self, member: usize, method: &str, request: Value) -> Value {
        let (endpoint, path) = (self.endpoint(member), format!("/v3/{method}"));
        endpoint.request(Method::POST, &path, request.to_string()).await.expect("an answer").json()
    }

    /// Returns the members as one of them lists them, sorted by name.
    pub async fn members(&self, member: usize) -> Vec<Value> {
        let list = self.call(member, "cluster/member/list", json!({"linearizable": true})).await;
        let mut members = list["members"].as_array().unwrap_or_else(|| panic!("{list}")).clone();
        members.sort_by_key(|member| member["name"].to_string());
        members
    }

    /// Runs a program in this place. Returns its output, or its errors if it fails.
    pub fn tool(&self, program: &str, line: &str) -> Result<String, String> {
        let mut command = Command::new(program);
        command.args(line.split(' ')).current_dir(self.place.path(""));
        let output = command.output().expect("start the program");
        let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
        if output.status.success() { Ok(text(&output.stdout)) } else { Err(text(&output.stderr)) }
    }

    /// Restores a snapshot into `dir` with a program of etcd, for one of the first `size` members.
    pub fn restore(&self, tool: &str, file: &str, member: usize, size: usize, dir: &str) {
        let own =
            format!("--name m{member} --initial-advertise-peer-urls {}", self.peer_url(member));
        let line = format!("snapshot restore {file} {own} {} --data-dir {dir}", self.cluster(size));
        self.tool(tool, &line).expect("restore");
    }

    /// Runs one of the commands `metastore snapshot`.
    pub fn snapshot(&self, line: &str) -> Result<String, String> {
        self.tool(env!("CARGO_BIN_EXE_metastore"), &format!("snapshot {line}"))
    }

    pub fn save(&self, member: usize, file: &str) {
        let line = format!("save {file} --endpoint {}", self.client_url(member));
        self.snapshot(&line).expect("save a snapshot");
    }
}
