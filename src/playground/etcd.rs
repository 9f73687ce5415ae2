//! An etcd that the playground's cluster follows, and the move from it.

use std::{
    fs::{self, File},
    os::unix::process::CommandExt as _,
    path::Path,
    process::{Child, Command, Stdio},
    time::Instant,
};

use metastore_client::{Access, Client, Mode};
use rustix::process::{Pid, Signal, WaitId, WaitIdOptions, kill_process_group, waitid};
use tokio::time::sleep;

use super::{PATIENCE, POLL, port, refused};
use crate::{
    error::Fatal,
    proto::{
        Replication, SetRole, StandbyQuery, StandbyStatus, promotion::Step, set_role::Request,
    },
};

/// Name of the file that takes etcd's output.
const LOG: &str = "etcd.log";

/// Words that etcd logs once it has bound its ports and has a leader.
const READY: &str = "ready to serve client requests";

/// The `etcd` on the `PATH`, as a cluster of one. Dropping it kills its processes.
pub struct Etcd {
    pub url: String,
    /// Leader of a process group. Only `kill` waits for it, so no other group can get its id before.
    child: Option<Child>,
}

impl Etcd {
    /// Starts the process, with its data and its log in a directory, and waits until it is ready.
    ///
    /// Only the log shows that this etcd has its port. An answer at the URL may come from somebody
    /// else's, which the playground must not write to or fence.
    pub async fn start(dir: &Path) -> Result<Self, Fatal> {
        let etcd = Self::spawn(dir)?;
        let begun = Instant::now();
        loop {
            sleep(POLL).await;
            let has_ended = etcd.has_ended()?;
            let bytes = fs::read(dir.join(LOG)).map_err(refused("read etcd's log"))?;
            let log = String::from_utf8_lossy(&bytes);
            if has_ended || begun.elapsed() > PATIENCE {
                return Err(not_ready(&log));
            }
            if log.contains(READY) {
                return Ok(etcd);
            }
        }
    }

    fn spawn(dir: &Path) -> Result<Self, Fatal> {
        let new_url = || {
            let port = port::reserve().map_err(refused("find a free port"))?;
            Ok::<_, Fatal>(format!("http://127.0.0.1:{port}"))
        };
        let url = new_url()?;
        let peer_url = new_url()?;
        let log = File::create(dir.join(LOG)).map_err(refused("write etcd's log"))?;
        let output = log.try_clone().map_err(refused("write etcd's log"))?;
        let mut command = Command::new("etcd");
        command.arg("--data-dir").arg(dir.join("etcd"));
        command.args(["--listen-client-urls", &url, "--advertise-client-urls", &url]);
        command.args(["--listen-peer-urls", &peer_url, "--initial-advertise-peer-urls", &peer_url]);
        command.arg(format!("--initial-cluster=default={peer_url}"));
        // They could make it join a real cluster.
        for (name, _) in std::env::vars_os() {
            if name.as_encoded_bytes().starts_with(b"ETCD_") || name == "NOTIFY_SOCKET" {
                command.env_remove(name);
            }
        }
        command.stdin(Stdio::null()).stdout(output).stderr(log).process_group(0);
        #[cfg(target_os = "linux")]
        super::member::end_with_this_thread(&mut command);
        let child = command.spawn().map_err(|cause| {
            Fatal::new(
                format!("cannot start etcd: {cause}"),
                "install it, or leave out --from-etcd",
            )
        })?;
        Ok(Self { url, child: Some(child) })
    }

    fn has_ended(&self) -> Result<bool, Fatal> {
        let Some(child) = &self.child else { return Ok(true) };
        let options = WaitIdOptions::EXITED | WaitIdOptions::NOHANG | WaitIdOptions::NOWAIT;
        let status = waitid(WaitId::Pid(Pid::from_child(child)), options);
        Ok(status.map_err(refused("wait for etcd"))?.is_some())
    }

    /// Promotes the standby with these members, and stops this etcd when its turn has come.
    pub async fn hand_over_to(&mut self, urls: &[String]) -> Result<(), Fatal> {
        let failed = |error: metastore_client::Error| Fatal::new(error.what, error.remedy);
        let mut client = Client::new(urls, Access::default(), PATIENCE).map_err(failed)?;
        let begun = Instant::now();
        let mut shown = None;
        while begun.elapsed() < PATIENCE {
            let state = describe(&mut client).await.map_err(failed)?;
            let step = state.step();
            let Some(following) = state.following else {
                say!("metastore has taken over, at the same revision");
                return Ok(());
            };
            match (step, shown) {
                (Step::None, Some(_)) => {
                    return Err(Fatal::new(following.abort_reason, "try again"));
                }
                (Step::None, None) if following.has_copy => {
                    let promote = SetRole { request: Some(Request::Promote(true)) };
                    let asked = client.call(Mode::Write, "metastore.v1.Standby/Change", promote);
                    let () = asked.await.map_err(failed)?;
                    shown = Some(Step::None);
                }
                (Step::None, None) => {}
                (Step::Stopping, _) if shown.replace(step) != Some(step) => {
                    say!("etcd is fenced, and all is copied: stopping etcd");
                    self.kill();
                }
                _ => shown = Some(step),
            }
            sleep(POLL).await;
        }
        Err(Fatal::new("the move has not ended", "`metastore follow status` shows why"))
    }

    /// Kills the whole process group, because the `etcd` on the `PATH` may be a script around the real one.
    fn kill(&mut self) {
        if let Some(mut child) = self.child.take()
            && kill_process_group(Pid::from_child(&child), Signal::KILL).is_ok()
        {
            let _has_ended = child.wait();
        }
    }
}

impl Drop for Etcd {
    fn drop(&mut self) {
        self.kill();
    }
}

/// Quotes the last line of etcd's log, which is deleted with the playground's directory.
fn not_ready(log: &str) -> Fatal {
    Fatal::new(
        format!(
            "etcd has not become ready: {:?}",
            log.trim_end().lines().last().unwrap_or_default()
        ),
        "check the `etcd` on the PATH, or leave out --from-etcd",
    )
}

async fn describe(client: &mut Client) -> Result<Replication, metastore_client::Error> {
    let status: StandbyStatus =
        client.call(Mode::Read, "metastore.v1.Standby/Describe", StandbyQuery {}).await?;
    Ok(status.replication.unwrap_or_default())
}
