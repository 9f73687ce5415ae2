//! Knows the processes, directories and cgroups of this program. Removes them after a signal, and
//! ends the processes before they fill the disk.

use std::{
    env, fs,
    io::{self, Write as _},
    mem,
    path::PathBuf,
    process, ptr,
    sync::{Mutex, MutexGuard, PoisonError},
    thread,
    time::Duration,
};

use rustix::process::{Pid, Signal, WaitId, WaitIdOptions, kill_process, waitid};
use tempfile::TempDir;
use tokio::{
    runtime, select,
    signal::unix::{SignalKind, signal},
    time::sleep,
};

use super::{Result, Stop};

/// Space that stays free on the disk, unless that is more than a quarter of its free space.
const RESERVE_BYTES: u64 = 2 << 30;

/// Interval at which the free space is read. No disk writes the reserve in this time.
const DISK_POLL: Duration = Duration::from_millis(50);

/// Exit code after a signal.
const INTERRUPTED: i32 = 130;

/// Everything that must not outlive this program.
#[derive(Debug)]
pub struct Owned {
    /// Children that have not been reaped, so that their ids cannot belong to others.
    pub processes: Vec<Pid>,
    /// Directories of cgroups.
    pub cgroups: Vec<PathBuf>,
    directories: Vec<PathBuf>,
    has_saved_disk: bool,
}

/// Locks the list. Whoever creates or removes an item holds the lock meanwhile. The clean-up after
/// a signal never releases it, so that nothing new appears.
pub fn owned() -> MutexGuard<'static, Owned> {
    static OWNED: Mutex<Owned> = Mutex::new(Owned {
        processes: Vec::new(),
        cgroups: Vec::new(),
        directories: Vec::new(),
        has_saved_disk: false,
    });
    OWNED.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Creates a temporary directory that is also removed after a signal.
///
/// # Errors
/// When it cannot be created.
pub fn directory() -> Result<TempDir> {
    let mut owned = owned();
    let directory = TempDir::with_prefix("metastore-bench-");
    let directory = directory.map_err(|cause| Stop::failed("make a directory", &cause))?;
    owned.directories.push(directory.path().to_owned());
    Ok(directory)
}

/// Returns the free bytes on the disk of the temporary directories.
///
/// # Errors
/// When the directory for them does not exist.
pub fn free_bytes() -> Result<u64> {
    let place = env::temp_dir();
    let disk = rustix::fs::statvfs(&place);
    let disk = disk.map_err(|cause| Stop::failed(&format!("use {}", place.display()), &cause))?;
    Ok(disk.f_bavail * disk.f_frsize)
}

/// Returns the part of the free bytes that members must leave.
pub fn reserve(free: u64) -> u64 {
    RESERVE_BYTES.min(free / 4)
}

/// Returns whether processes were killed to keep the reserve since the last call.
pub fn has_saved_disk() -> bool {
    mem::take(&mut owned().has_saved_disk)
}

/// Starts the thread that waits for signals and guards the disk.
///
/// # Errors
/// When the system refuses that.
pub fn start() -> Result<()> {
    let refused = |cause| Stop::failed("listen for signals", &cause);
    let reserve = reserve(free_bytes()?);
    let runtime = runtime::Builder::new_current_thread().enable_all().build().map_err(refused)?;
    let handle = runtime.handle().clone();
    let _entered = handle.enter();
    let mut interrupt = signal(SignalKind::interrupt()).map_err(refused)?;
    let mut terminate = signal(SignalKind::terminate()).map_err(refused)?;
    // Under nohup, a run must outlive its terminal.
    let third = if ignores_hangup() { SignalKind::terminate() } else { SignalKind::hangup() };
    let mut hangup = signal(third).map_err(refused)?;
    thread::spawn(move || {
        runtime.block_on(async {
            select! {
                () = guard_disk(reserve) => {}
                _ = interrupt.recv() => {}
                _ = terminate.recv() => {}
                _ = hangup.recv() => {}
            }
        });
        let owned = owned();
        owned.remove_all();
        // After a hangup there is no terminal, and `eprintln!` would panic.
        let _ = writeln!(io::stderr(), "Interrupted. The members and their data are removed.");
        process::exit(INTERRUPTED);
    });
    Ok(())
}

fn ignores_hangup() -> bool {
    // SAFETY: all zeros are a valid `sigaction`. Without a new action, the call only fills it.
    unsafe {
        let mut action: libc::sigaction = mem::zeroed();
        libc::sigaction(libc::SIGHUP, ptr::null(), &raw mut action);
        action.sa_sigaction == libc::SIG_IGN
    }
}

async fn guard_disk(reserve: u64) {
    loop {
        sleep(DISK_POLL).await;
        if free_bytes().is_ok_and(|free| free < reserve) {
            let mut owned = owned();
            owned.has_saved_disk |= !owned.processes.is_empty();
            owned.kill_all();
        }
    }
}

impl Owned {
    fn kill_all(&self) {
        for pid in &self.processes {
            // Cannot fail for a child that has not been reaped.
            let _ = kill_process(*pid, Signal::KILL);
        }
    }

    /// Removes what it can. Most directories and cgroups are gone already.
    fn remove_all(&self) {
        self.kill_all();
        for pid in &self.processes {
            let _ = waitid(WaitId::Pid(*pid), WaitIdOptions::EXITED | WaitIdOptions::NOWAIT);
        }
        for directory in &self.directories {
            let _ = fs::remove_dir_all(directory);
        }
        for cgroup in &self.cgroups {
            let _ = fs::remove_dir(cgroup);
        }
    }
}
