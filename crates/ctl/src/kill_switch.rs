//! Kills a process group when this process dies, even of SIGKILL. Only Linux can do that.
//!
//! The parent-death signal reaches only a child, so a script's current command would run on. But when
//! one end of a pipe closes, the kernel signals the owner of the other (`pipe_release` in `fs/pipe.c`).
//! Both ends are armed, because a dying process may close either first.

use std::{
    io,
    os::fd::{AsRawFd as _, OwnedFd},
};

use libc::{F_SETFL, F_SETOWN, O_ASYNC, SIGKILL, c_int};
use rustix::process::Pid;

/// Command of `fcntl` that chooses the signal (`asm-generic/fcntl.h`). The crate `libc` lacks it.
const F_SETSIG: c_int = 10;

/// Armed pipe. Dropping it kills nobody.
pub struct KillSwitch([OwnedFd; 2]);

impl KillSwitch {
    pub fn arm(group: Pid) -> io::Result<Self> {
        let (reader, writer) = io::pipe()?;
        let switch = Self([reader.into(), writer.into()]);
        switch.set(F_SETOWN, -group.as_raw_nonzero().get())?;
        switch.set(F_SETSIG, SIGKILL)?;
        switch.set(F_SETFL, O_ASYNC)?;
        Ok(switch)
    }

    /// Calls `fcntl` on both ends.
    fn set(&self, command: c_int, value: c_int) -> io::Result<()> {
        for end in &self.0 {
            // SAFETY: the descriptor is open, and all commands in this file take a number, not a pointer.
            if unsafe { libc::fcntl(end.as_raw_fd(), command, value) } == -1 {
                return Err(io::Error::last_os_error());
            }
        }
        Ok(())
    }
}

impl Drop for KillSwitch {
    fn drop(&mut self) {
        let _fails_only_if_unarmed = self.set(F_SETFL, 0);
    }
}
