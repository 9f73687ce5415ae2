//! Starts the program again in the same process, for a member that heals itself.
//!
//! A new program image is the only sure way to release both databases: a request that was given up
//! may hold one in a thread that cannot be cancelled. The process keeps its id, so supervisors and
//! containers notice nothing.

use std::{env, os::unix::process::CommandExt as _, path::PathBuf, process::Command};

use crate::error::Fatal;

/// Replaces this program by a new start with the same arguments, if the failure
/// [asks for that](Fatal::is_restart). Returns the failure otherwise, and if that is impossible.
pub fn restart_if_asked(fatal: Fatal) -> Fatal {
    if !fatal.is_restart() {
        return fatal;
    }
    let mut arguments = env::args_os();
    let cause = match env::current_exe().map(present_program) {
        // The name decides whose flags the program takes.
        Ok(program) => {
            Command::new(program).arg0(arguments.next().unwrap_or_default()).args(arguments).exec()
        }
        Err(cause) => cause,
    };
    Fatal { what: format!("{}, and cannot start itself again: {cause}", fatal.what), ..fatal }
}

/// Returns the path of the program that stands where this one did. Linux marks a path whose file an
/// upgrade has replaced (proc_pid_exe(5)).
fn present_program(path: PathBuf) -> PathBuf {
    path.to_str().and_then(|path| path.strip_suffix(" (deleted)")).map_or(path.clone(), Into::into)
}
