//! The process of one member, with its log and its pid file.

use std::{
    fs::{self, File},
    io::ErrorKind,
    net::{Ipv4Addr, TcpListener},
    os::unix::process::CommandExt as _,
    path::{Path, PathBuf},
    process::{Child, Command, Stdio},
};

use rustix::{
    io::retry_on_intr,
    process::{Pid, WaitId, WaitIdOptions, waitid},
};

use super::{refused, relay::Relay};
use crate::error::Fatal;

/// Member of the playground. Dropping it kills its process.
pub struct Member {
    pub id: u16,
    pub url: String,
    pub peer_url: String,
    pub is_frozen: bool,
    /// Present while it has a process.
    pub relay: Option<Relay>,
    pub ports: [u16; 2],
    log: PathBuf,
    pid_file: PathBuf,
    child: Option<Child>,
}

impl Member {
    /// Returns a member that does not run yet, with its client port and its peer port.
    pub fn new(dir: &Path, id: u16, ports: [u16; 2]) -> Self {
        let [url, peer_url] = ports.map(|port| format!("http://127.0.0.1:{port}"));
        let [log, pid_file] = ["log", "pid"].map(|kind| dir.join(format!("store{id}.{kind}")));
        Self { id, url, peer_url, is_frozen: false, relay: None, ports, log, pid_file, child: None }
    }

    pub fn pid(&self) -> Option<u32> {
        self.child.as_ref().map(Child::id)
    }

    /// Returns whether the member has a process that is not frozen.
    pub fn is_running(&self) -> bool {
        self.child.is_some() && !self.is_frozen
    }

    /// Returns whether the member is cut off from the others.
    pub fn is_cut(&self) -> bool {
        self.relay.as_ref().is_some_and(Relay::is_cut)
    }

    /// Returns whether the member runs and reaches the others.
    pub fn takes_part(&self) -> bool {
        self.is_running() && !self.is_cut()
    }

    /// Returns what keeps the member from taking part.
    pub fn fault(&self) -> Option<&'static str> {
        match self.child {
            None => Some("down"),
            Some(_) if self.is_frozen => Some("frozen"),
            Some(_) => self.is_cut().then_some("cut off"),
        }
    }

    /// Fails if a port is taken. Another program's answers would otherwise pass for the member's.
    pub fn check_ports(&self) -> Result<(), Fatal> {
        for port in self.ports {
            let Err(cause) = TcpListener::bind((Ipv4Addr::LOCALHOST, port)) else { continue };
            let port = format!("port {port} for member {}", self.id);
            return Err(if cause.kind() == ErrorKind::AddrInUse {
                let remedy =
                    "stop the program that has it, or give a new playground another --port";
                Fatal::new(format!("{port} is in use"), remedy)
            } else {
                Fatal::new(format!("cannot listen on {port}: {cause}"), "choose another --port")
            });
        }
        Ok(())
    }

    /// Starts the process, with a command that has the options of the cluster.
    pub fn spawn(&mut self, mut command: Command) -> Result<(), Fatal> {
        self.check_ports()?;
        let log = File::options().create(true).append(true).open(&self.log);
        let log = log.map_err(refused(format!("write {}", self.log.display())))?;
        command.arg(format!("--id={}", self.id)).arg(format!("--port={}", self.ports[0]));
        for (name, _) in std::env::vars_os() {
            if name.as_encoded_bytes().starts_with(b"METASTORE_") || name == "NOTIFY_SOCKET" {
                command.env_remove(name);
            }
        }
        // A group of its own keeps Ctrl-C from the member, which the final count still needs.
        command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(log).process_group(0);
        #[cfg(target_os = "linux")]
        end_with_this_thread(&mut command);
        let child = command.spawn().map_err(refused(format!("start member {}", self.id)))?;
        let pid = self.child.insert(child).id();
        fs::write(&self.pid_file, format!("{pid}\n"))
            .map_err(refused(format!("write {}", self.pid_file.display())))
    }

    pub fn signal(&self, signal: libc::c_int) {
        if let Some(pid) = self.pid() {
            // SAFETY: the call takes numbers. The pid is the child's until it has been waited for.
            unsafe { libc::kill(pid.cast_signed(), signal) };
        }
    }

    /// Freezes or thaws the process. Waits until it is frozen: its other threads go on acknowledging
    /// writes until the one that takes the signal has had a processor.
    pub fn set_frozen(&mut self, is_frozen: bool) {
        self.signal(if is_frozen { libc::SIGSTOP } else { libc::SIGCONT });
        self.is_frozen = is_frozen;
        if let Some(child) = self.child.as_ref().filter(|_| is_frozen) {
            // Leaves the status of a process that has ended for `take_exit`.
            let options = WaitIdOptions::STOPPED | WaitIdOptions::EXITED | WaitIdOptions::NOWAIT;
            let _has_ended = retry_on_intr(|| waitid(WaitId::Pid(Pid::from_child(child)), options));
        }
    }

    /// Kills the process if there is one, and removes its pid file.
    pub fn kill(&mut self) {
        if let Some(mut child) = self.child.take() {
            let _has_ended = child.kill().and_then(|()| child.wait());
            let _is_gone = fs::remove_file(&self.pid_file);
        }
        self.is_frozen = false;
        self.relay = None;
    }

    /// Returns how the process ended, once after it did.
    pub fn take_exit(&mut self) -> Option<String> {
        let status = self.child.as_mut()?.try_wait().ok()??;
        self.kill();
        let log = status.code().and_then(|_| fs::read_to_string(&self.log).ok());
        let reason =
            log.as_ref().and_then(|log| log.lines().next_back()?.strip_prefix("metastore: "));
        Some(format!("member {} ended ({})", self.id, reason.unwrap_or(&status.to_string())))
    }
}

impl Drop for Member {
    fn drop(&mut self) {
        self.kill();
    }
}

/// Has the kernel kill the child when the calling thread ends, even by SIGKILL.
#[cfg(target_os = "linux")]
pub fn end_with_this_thread(command: &mut Command) {
    let parent = std::process::id();
    let prepare = move || {
        // SAFETY: the call takes only numbers.
        if unsafe { libc::prctl(libc::PR_SET_PDEATHSIG, libc::SIGKILL as libc::c_ulong) } != 0 {
            return Err(std::io::Error::last_os_error());
        }
        // The parent may have ended before that call.
        let is_orphan = std::os::unix::process::parent_id() != parent;
        if is_orphan { Err(ErrorKind::NotFound.into()) } else { Ok(()) }
    };
    // SAFETY: between fork and exec, the closure makes only system calls and allocates nothing.
    unsafe { command.pre_exec(prepare) };
}

#[cfg(all(test, target_os = "linux"))]
mod tests {
    use super::*;

    #[test]
    fn a_member_has_stopped_when_freezing_it_returns() {
        let dir = tempfile::tempdir().unwrap();
        let mut member = Member::new(dir.path(), 1, [0, 0]);
        let mut command = Command::new("sh");
        command.args(["-c", "exec sleep 600"]);
        member.spawn(command).unwrap();
        let status = format!("/proc/{}/status", member.pid().unwrap());
        for _ in 0..100 {
            member.set_frozen(true);
            assert!(fs::read_to_string(&status).unwrap().contains("T (stopped)"));
            member.set_frozen(false);
        }
    }
}
