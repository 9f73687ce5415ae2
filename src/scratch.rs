//! Temporary directory for a copy of the data, which is also deleted when the command is interrupted.

use std::{
    env, fs,
    io::{self, Write as _},
    path::{Path, PathBuf},
    thread,
};

use tempfile::TempDir;
use tokio::runtime;

use crate::{config::check_path, error::Fatal, signals::Signals};

/// Number of attempts to delete the directory, in which other threads may still create files.
const MAX_TRIES: usize = 10;

/// Creates a directory below `--temp-dir`, or else below the system's directory for temporary files.
pub(crate) fn directory(prefix: &str, temp_dir: Option<PathBuf>) -> Result<TempDir, Fatal> {
    let parent = temp_dir.unwrap_or_else(env::temp_dir);
    check_path("--temp-dir", &parent)?;
    let dir = tempfile::Builder::new().prefix(prefix).tempdir_in(&parent).map_err(|cause| {
        let what = format!("cannot create a directory in {}: {cause}", parent.display());
        Fatal::new(what, "name another with --temp-dir")
    })?;
    delete_at_signal(dir.path())?;
    Ok(dir)
}

/// Makes a signal delete a directory, and end the process with exit code 1. The directory may hold
/// all keys, decrypted. A thread waits for the signal, because hashing and printing do not yield.
fn delete_at_signal(dir: &Path) -> Result<(), Fatal> {
    let dir = dir.to_owned();
    let start = || {
        let runtime = runtime::Builder::new_current_thread().enable_all().build()?;
        let mut signals = runtime.block_on(async { Signals::listen() })?;
        thread::Builder::new().spawn(move || {
            runtime.block_on(signals.next());
            // The lock keeps the main thread from reporting the deleted files as damage.
            let mut errors = io::stderr().lock();
            let _is_gone = (0..MAX_TRIES).any(|_| fs::remove_dir_all(&dir).is_ok());
            // If standard error cannot be written, there is nowhere to report that.
            let _unheard = writeln!(errors, "metastore: interrupted; run the command again");
            // SAFETY: it takes a number and never returns. An ordinary exit would destroy
            // RocksDB's globals under its running threads.
            unsafe { libc::_exit(1) }
        })
    };
    start().map(drop).map_err(|cause: io::Error| {
        Fatal::new(format!("cannot start a thread: {cause}"), "raise the limits of this user")
    })
}
