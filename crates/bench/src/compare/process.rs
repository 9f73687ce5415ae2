//! Child process that never outlives this program.

use std::{
    io,
    os::unix::process::CommandExt as _,
    process::{Child, Command},
};

use rustix::process::{Pid, Signal, WaitId, WaitIdOptions, kill_process, waitid};

use super::janitor;

/// Running or ended process. It is reaped only when dropped, so its id stays its own until then.
#[derive(Debug)]
pub struct Process(Child);

impl Process {
    /// Starts a process. On Linux it is killed when the calling thread ends, however that happens.
    ///
    /// # Errors
    /// When the program cannot be started.
    pub fn spawn(mut command: Command) -> io::Result<Self> {
        let end_with_parent = || {
            #[cfg(target_os = "linux")]
            rustix::process::set_parent_process_death_signal(Some(Signal::KILL))?;
            Ok(())
        };
        // SAFETY: the closure makes one system call, and allocates nothing.
        unsafe { command.pre_exec(end_with_parent) };
        let mut owned = janitor::owned();
        let child = command.spawn()?;
        owned.processes.push(Pid::from_child(&child));
        Ok(Self(child))
    }

    /// Returns the process's id.
    pub fn id(&self) -> u32 {
        self.0.id()
    }

    /// Sends a signal. It has no effect if the process has ended.
    pub fn signal(&self, signal: Signal) {
        // Cannot fail for a child that has not been reaped.
        let _ = kill_process(Pid::from_child(&self.0), signal);
    }

    /// Returns how the process has ended; `None` while it runs.
    pub fn ending(&self) -> Option<String> {
        let options = WaitIdOptions::EXITED | WaitIdOptions::NOHANG | WaitIdOptions::NOWAIT;
        let status = waitid(WaitId::Pid(Pid::from_child(&self.0)), options).ok()??;
        let signal = status.terminating_signal().map(|signal| format!("signal {signal}"));
        signal.or_else(|| status.exit_status().map(|code| format!("exit code {code}")))
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        let mut owned = janitor::owned();
        self.signal(Signal::KILL);
        // Cannot fail: nothing else reaps the child.
        let _ = self.0.wait();
        owned.processes.retain(|pid| *pid != Pid::from_child(&self.0));
    }
}
