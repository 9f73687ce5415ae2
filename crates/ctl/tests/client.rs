//! Tests the client commands of the built program against real members, and an installed etcd.

#[path = "client/cluster.rs"]
mod cluster;
#[path = "client/connecting.rs"]
mod connecting;
#[path = "client/failures.rs"]
mod failures;
#[path = "client/habits.rs"]
mod habits;
#[path = "client/imports.rs"]
mod imports;
#[path = "client/keys.rs"]
mod keys;
#[path = "client/safety.rs"]
mod safety;
#[path = "client/silence.rs"]
mod silence;
#[path = "client/stops.rs"]
mod stops;

use std::{
    io::{Read as _, Write as _},
    process::{Child, Command, Output, Stdio},
};

use metastore_harness::{
    built_binary, clean_command,
    testing::{Cluster, eventually, free_port, skipped},
};
use serde_json::Value;

/// Runs lines of shell, in which `$M` is the program, against these endpoints.
struct Shell(String);

impl Shell {
    fn of(cluster: &Cluster, ids: &[u64]) -> Self {
        Self(ids.iter().map(|id| cluster.http(*id).url()).collect::<Vec<_>>().join(","))
    }

    fn start(&self, line: &str) -> Running {
        let mut command = clean_command("sh");
        command.args(["-c", line]).env("M", built_binary().expect("the program is built"));
        command.env("METASTORE_ENDPOINTS", &self.0).env("METASTORE_TIMEOUT", "60s");
        command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
        Running(Some(command.spawn().expect("start a shell")))
    }

    /// Returns the output of a line that must succeed.
    #[track_caller]
    fn ok(&self, line: &str) -> String {
        self.start(line).ends(0).0
    }

    #[track_caller]
    fn json(&self, line: &str) -> Value {
        serde_json::from_str(&self.ok(&format!("{line} -o json"))).expect("one object")
    }

    /// Checks the exit code, and that the last line names the cause and a remedy.
    #[track_caller]
    fn fails(&self, line: &str, code: i32, cause: &str) -> String {
        let errors = self.start(line).ends(code).1;
        let last = errors.lines().last().unwrap_or_default();
        assert!(last.starts_with("metastore: ") && last.contains("; "), "{errors}");
        assert!(last.contains(cause), "{errors}");
        last.to_owned()
    }

    async fn until(&self, line: &str) {
        eventually(line, async || self.start(line).output().status.success().then_some(())).await;
    }
}

/// Process that is killed when it is dropped.
struct Running(Option<Child>);

impl Running {
    fn child(&mut self) -> &mut Child {
        self.0.as_mut().expect("a process")
    }

    fn read_until(&mut self, end: &str) {
        let (output, mut text) = (self.child().stdout.as_mut().expect("a pipe"), Vec::new());
        while !text.ends_with(end.as_bytes()) {
            let count = output.take(1).read_to_end(&mut text).expect("read");
            assert_eq!(count, 1, "no {end:?} in {}", text.escape_ascii());
        }
    }

    fn answer(&mut self, line: &str) {
        writeln!(self.child().stdin.as_mut().expect("a pipe"), "{line}").expect("write");
    }

    fn output(mut self) -> Output {
        self.0.take().expect("a process").wait_with_output().expect("wait")
    }

    #[track_caller]
    fn ends(self, code: i32) -> (String, String) {
        let Output { status, stdout, stderr } = self.output();
        let [out, errors] = [stdout, stderr].map(|text| String::from_utf8(text).expect("UTF-8"));
        assert_eq!(status.code(), Some(code), "{out}{errors}");
        (out, errors)
    }
}

impl Drop for Running {
    fn drop(&mut self) {
        if let Some(child) = &mut self.0 {
            let _ended = child.kill().and_then(|()| child.wait());
        }
    }
}

fn is_installed(program: &str, test: &str) -> bool {
    let is_found = Command::new(program).arg("--version").output().is_ok();
    if !is_found {
        skipped(test, &format!("{program} is not installed"));
    }
    is_found
}

/// Makes two tests of each function: with a member, and with etcd.
macro_rules! on_both_servers {
    ($($module:ident::$name:ident),*) => {$(
        mod $name {
            #[tokio::test]
            async fn metastore() {
                let cluster = crate::Cluster::start(1).await;
                crate::$module::$name(&crate::Shell::of(&cluster, &[1]));
            }

            #[tokio::test]
            async fn etcd() {
                crate::with_etcd(crate::$module::$name).await;
            }
        }
    )*};
}

on_both_servers!(
    keys::values_and_conditions,
    keys::listings_and_imports,
    keys::log_and_revert,
    imports::placed_pruned_and_leased,
    imports::files_of_etcdctl_and_oversized_entries,
    keys::leases_and_locks,
    cluster::administration
);

async fn with_etcd(test: fn(&Shell)) {
    if !is_installed("etcd", "the client with etcd") {
        return;
    }
    let dir = tempfile::tempdir().expect("a directory");
    let [url, peer] = [(); 2].map(|()| format!("http://127.0.0.1:{}", free_port()));
    let sh = Shell(url.clone());
    let _etcd = sh.start(&format!(
        "cd '{}' && exec etcd --listen-client-urls {url} --advertise-client-urls {url} \
         --listen-peer-urls {peer} --initial-advertise-peer-urls {peer} \
         --initial-cluster default={peer} --bcrypt-cost 4 >log 2>&1",
        dir.path().display()
    ));
    sh.until("$M health").await;
    test(&sh);
}
