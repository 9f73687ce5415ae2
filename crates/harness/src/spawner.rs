//! Starts child processes that end with their parent.

use std::{
    io,
    os::unix::process::CommandExt,
    process::{Child, Command},
    sync::{Mutex, OnceLock, PoisonError, mpsc},
};

use nix::{
    sys::signal::{SigHandler, Signal, signal},
    unistd::{getpid, getppid},
};

struct Job {
    command: Command,
    started: mpsc::Sender<io::Result<Child>>,
}

/// Starts a child process. On Linux it is killed when this process ends, however that happens.
///
/// # Errors
/// When the process cannot be started.
pub fn spawn(mut command: Command) -> io::Result<Child> {
    // The kernel treats the *thread* that started a child as its parent. So a thread that lives as
    // long as this process starts all children.
    static SPAWNER: OnceLock<Mutex<mpsc::Sender<Job>>> = OnceLock::new();
    let parent = getpid();
    let prepare = move || {
        // A parent that was started with nohup would have its children ignore SIGHUP.
        // SAFETY: `signal` is async-signal-safe, and no handler is installed.
        unsafe { signal(Signal::SIGHUP, SigHandler::SigDfl) }?;
        #[cfg(target_os = "linux")]
        nix::sys::prctl::set_pdeathsig(Signal::SIGKILL)?;
        // The parent may have ended before the line above.
        if getppid() == parent { Ok(()) } else { Err(io::Error::other("the parent has ended")) }
    };
    // SAFETY: between fork and exec only system calls are made, and nothing is
    // allocated unless it fails.
    unsafe { command.pre_exec(prepare) };
    let (started, answer) = mpsc::channel();
    let spawner = SPAWNER.get_or_init(|| {
        let (jobs, queue) = mpsc::channel::<Job>();
        std::thread::spawn(move || {
            for mut job in queue {
                // If the caller no longer waits, only the handle is lost, not the child.
                let _ = job.started.send(job.command.spawn());
            }
        });
        Mutex::new(jobs)
    });
    let gone = || io::Error::other("the thread that starts processes is gone");
    let sent =
        spawner.lock().unwrap_or_else(PoisonError::into_inner).send(Job { command, started });
    sent.map_err(|_| gone())?;
    answer.recv().map_err(|_| gone())?
}
