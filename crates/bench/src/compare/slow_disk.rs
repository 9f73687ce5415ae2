//! Slow disk for any program: each `fsync` and `fdatasync` begins late.
//!
//! Go makes its system calls without libc, so the preloaded library of `crates/proof` does not
//! reach etcd. Here the kernel holds the calls until a thread of this program lets them go on
//! (`seccomp_unotify(2)`). A filter binds only the thread that installs it and its children. So
//! that thread starts the member, and then serves it; the thread never syncs anything itself.

use std::{
    io,
    process::Command,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
        mpsc::channel,
    },
    thread,
    time::Duration,
};

use super::process::Process;

/// Slow disk of one process. Dropping it kills that process.
#[derive(Debug)]
pub struct SlowDisk {
    syncs: Arc<AtomicU64>,
}

impl SlowDisk {
    /// Starts a process whose syncs begin `delay` late.
    ///
    /// # Errors
    /// When the kernel refuses the filter, or the program cannot be started.
    pub fn spawn(command: Command, delay: Duration) -> io::Result<(Process, Self)> {
        let syncs = Arc::new(AtomicU64::new(0));
        let counter = Arc::downgrade(&syncs);
        let (sender, started) = channel();
        thread::spawn(move || match kernel::Filter::install() {
            Ok(filter) => {
                // The receiver waits for this message.
                let _ = sender.send(Process::spawn(command));
                filter.delay_syncs(delay, &counter);
            }
            Err(cause) => drop(sender.send(Err(cause))),
        });
        Ok((started.recv().map_err(io::Error::other)??, Self { syncs }))
    }

    /// Returns the number of syncs so far.
    pub fn syncs(&self) -> u64 {
        self.syncs.load(Ordering::Relaxed)
    }
}

/// Checks that this machine can delay syncs.
///
/// # Errors
/// With the reason why it cannot.
pub fn check_support() -> io::Result<()> {
    let installed = thread::spawn(|| kernel::Filter::install().map(drop)).join();
    installed.map_err(|_| io::Error::other("the thread panicked"))?
}

#[cfg(target_os = "linux")]
mod kernel {
    use std::{
        collections::VecDeque,
        io, mem,
        os::fd::{AsRawFd as _, FromRawFd as _, OwnedFd},
        ptr,
        sync::{
            Weak,
            atomic::{AtomicU64, Ordering},
        },
        time::{Duration, Instant},
    };

    use libc::{BPF_ABS, BPF_JEQ, BPF_JMP, BPF_LD, BPF_RET, BPF_W, c_ulong, sock_filter};

    /// Interval at which an idle filter checks whether it is still needed.
    const IDLE_POLL: Duration = Duration::from_millis(200);

    /// Filter of the current thread, as the descriptor that announces the calls that it holds.
    pub struct Filter(OwnedFd);

    impl Filter {
        /// Installs the filter for the current thread and all processes that it starts.
        pub fn install() -> io::Result<Self> {
            let step = |code: u32, k, jt| sock_filter { code: code as u16, jt, jf: 0, k };
            let mut steps = [
                // The number of the call is the first word of `seccomp_data`.
                step(BPF_LD | BPF_W | BPF_ABS, 0, 0),
                step(BPF_JMP | BPF_JEQ, libc::SYS_fsync as u32, 2),
                step(BPF_JMP | BPF_JEQ, libc::SYS_fdatasync as u32, 1),
                step(BPF_RET, libc::SECCOMP_RET_ALLOW, 0),
                step(BPF_RET, libc::SECCOMP_RET_USER_NOTIF, 0),
            ];
            let program = libc::sock_fprog { len: steps.len() as u16, filter: steps.as_mut_ptr() };
            // Without the second flag (Linux 5.19), each of Go's signals would restart the delay.
            let flags = libc::SECCOMP_FILTER_FLAG_NEW_LISTENER
                | libc::SECCOMP_FILTER_FLAG_WAIT_KILLABLE_RECV;
            let on: c_ulong = 1;
            let unused: c_ulong = 0;
            // SAFETY: the calls take numbers, and a program that outlives them. On success the last
            // returns a new descriptor.
            unsafe {
                libc::prctl(libc::PR_SET_NO_NEW_PRIVS, on, unused, unused, unused);
                let mode = libc::SECCOMP_SET_MODE_FILTER;
                match libc::syscall(libc::SYS_seccomp, mode, flags, &raw const program) {
                    ..0 => Err(io::Error::last_os_error()),
                    descriptor => Ok(Self(OwnedFd::from_raw_fd(descriptor as i32))),
                }
            }
        }

        /// Counts each sync and lets it begin after `delay`, as long as the counter exists. The
        /// syncs of different threads wait side by side.
        pub fn delay_syncs(&self, delay: Duration, counter: &Weak<AtomicU64>) {
            let mut held: VecDeque<(Instant, u64)> = VecDeque::new();
            while let Some(counter) = counter.upgrade() {
                let now = Instant::now();
                if let Some((_, call)) = held.pop_front_if(|(due, _)| *due <= now) {
                    self.release(call);
                } else if let Some(call) =
                    self.next(held.front().map_or(IDLE_POLL, |(due, _)| *due - now))
                {
                    counter.fetch_add(1, Ordering::Relaxed);
                    held.push_back((Instant::now() + delay, call));
                }
            }
        }

        /// Waits at most `limit` for a call. Returns its id.
        fn next(&self, limit: Duration) -> Option<u64> {
            let fd = self.0.as_raw_fd();
            let mut poll = libc::pollfd { fd, events: libc::POLLIN, revents: 0 };
            // SAFETY: all zeros are valid for both structures, and the kernel demands them in the
            // second. All pointers are to local variables of the types that the calls expect.
            unsafe {
                let mut time: libc::timespec = mem::zeroed();
                time.tv_sec = limit.as_secs() as _;
                time.tv_nsec = limit.subsec_nanos() as _;
                let mut call: libc::seccomp_notif = mem::zeroed();
                let has_call = libc::ppoll(&raw mut poll, 1, &raw const time, ptr::null()) > 0
                    && libc::ioctl(fd, libc::SECCOMP_IOCTL_NOTIF_RECV, &raw mut call) == 0;
                has_call.then_some(call.id)
            }
        }

        /// Lets a call go on. This has no effect if its process was killed meanwhile.
        fn release(&self, id: u64) {
            let flags = libc::SECCOMP_USER_NOTIF_FLAG_CONTINUE as u32;
            let mut answer = libc::seccomp_notif_resp { id, val: 0, error: 0, flags };
            // SAFETY: the pointer is to a local variable of the type that the call expects.
            unsafe {
                libc::ioctl(self.0.as_raw_fd(), libc::SECCOMP_IOCTL_NOTIF_SEND, &raw mut answer)
            };
        }
    }
}

#[cfg(not(target_os = "linux"))]
mod kernel {
    use std::{
        io,
        sync::{Weak, atomic::AtomicU64},
        time::Duration,
    };

    /// Filter that cannot exist on this system.
    pub enum Filter {}

    impl Filter {
        pub fn install() -> io::Result<Self> {
            Err(io::ErrorKind::Unsupported.into())
        }

        pub fn delay_syncs(&self, _: Duration, _: &Weak<AtomicU64>) {
            match *self {}
        }
    }
}
