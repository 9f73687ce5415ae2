//! Temporary directory for a copy of the data, which is also deleted when the command is interrupted.

use std::{
    env, fs,
    io::{self, Write as _},
    path::{Path, PathBuf},
    process, thread,
};

use tempfile::TempDir;
use tokio::{
    runtime,
    signal::unix::{SignalKind, signal},
};

use crate::{config::check_path, error::Fatal};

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

/// Makes SIGINT and SIGTERM delete a directory, and end the process with exit code 1. It may
/// hold all keys, decrypted. A thread waits for them, because hashing and printing do not yield.
fn delete_at_signal(dir: &Path) -> Result<(), Fatal> {
    let dir = dir.to_owned();
    let start = || {
        let runtime = runtime::Builder::new_current_thread().enable_all().build()?;
        let context = runtime.enter();
        let mut interrupt = signal(SignalKind::interrupt())?;
        let mut terminate = signal(SignalKind::terminate())?;
        drop(context);
        thread::Builder::new().spawn(move || {
            runtime.block_on(async {
                tokio::select! {
                    _ = interrupt.recv() => {}
                    _ = terminate.recv() => {}
                }
            });
            let _is_gone = (0..MAX_TRIES).any(|_| fs::remove_dir_all(&dir).is_ok());
            // If standard error cannot be written, there is nowhere to report that.
            let _unheard = writeln!(io::stderr(), "metastore: interrupted; run the command again");
            process::exit(1)
        })
    };
    start().map(drop).map_err(|cause: io::Error| {
        Fatal::new(format!("cannot start a thread: {cause}"), "raise the limits of this user")
    })
}
