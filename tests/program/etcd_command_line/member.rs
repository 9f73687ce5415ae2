//! Helpers for members with etcd's command line and for their logs.

use std::{
    fs,
    process::{Command, Output},
};

use nix::{
    sys::signal::{Signal, kill},
    unistd::Pid,
};
use serde_json::Value;

use crate::etcd_command_line::{
    Place, Running,
    process::{eventually, free_port},
    url,
};

pub const READY: &str = "ready to serve client requests";

/// Returns a plain URL with a free port.
pub fn free_url() -> String {
    url("http", free_port())
}

/// Returns the flags of a cluster of one with these client URLs.
pub fn alone(clients: &str) -> String {
    let peer = free_url();
    format!(
        "--listen-client-urls={clients} --advertise-client-urls={clients} \
         --listen-peer-urls={peer} --initial-advertise-peer-urls={peer}"
    )
}

/// Returns a builder for a client that uses no proxy.
pub fn client() -> reqwest::ClientBuilder {
    reqwest::Client::builder().no_proxy().timeout(crate::process::DEADLINE)
}

/// Returns the status of a page, or `None` if there is no answer.
pub async fn status(client: reqwest::ClientBuilder, url: &str) -> Option<u16> {
    Some(client.build().expect("a client").get(url).send().await.ok()?.status().as_u16())
}

/// Asserts that a start ends with this exit code and text.
pub fn assert_refused(mut command: Command, code: i32, expected: &str) {
    let Output { status, stderr, .. } = command.output().expect("run etcd");
    let mut text = String::from_utf8(stderr).expect("text");
    assert_eq!(status.code(), Some(code), "{command:?}: {text}");
    if code == 1 {
        let last: Value = serde_json::from_str(text.lines().last().expect("a line")).expect(&text);
        assert_eq!(last["level"], "fatal");
        text = last["error"].as_str().expect("a reason").to_owned();
    }
    assert!(text.contains(expected), "{command:?}: {text}");
}

impl Place {
    /// Returns the command with these flags, which white space separates.
    pub fn with_flags(&self, flags: &str) -> Command {
        self.etcd(&flags.split_whitespace().map(str::to_owned).collect::<Vec<_>>())
    }

    /// Starts a member with its log in the file `log`, and waits until it serves.
    pub async fn serving(&self, flags: &str) -> Running {
        let member = self.start("log", self.with_flags(flags));
        self.logged("log", READY).await;
        member
    }

    /// Waits until a log contains a text. Returns the log.
    pub async fn logged(&self, name: &str, text: &str) -> String {
        eventually(text, async || {
            let log = fs::read_to_string(self.path(name)).ok()?;
            assert!(!log.contains("\"level\":\"fatal\""), "{log}");
            log.contains(text).then_some(log)
        })
        .await
    }
}

impl Running {
    /// Sends SIGTERM.
    pub fn ask_to_stop(&self) {
        let pid = Pid::from_raw(self.0.id().try_into().expect("a process id"));
        kill(pid, Signal::SIGTERM).expect("send a signal");
    }

    /// Sends SIGTERM, and waits for a clean end.
    pub async fn terminate(mut self) {
        self.ask_to_stop();
        let status = eventually("the end", async || self.0.try_wait().expect("a child")).await;
        assert!(status.success(), "{status}");
    }
}
