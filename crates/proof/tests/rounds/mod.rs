//! Runs short jobs as tests, one at a time, since each loads the machine.

use std::{
    env,
    fs::File,
    io::{self, Write},
};

use metastore_proof::{Failure, Figures, Result};
use nix::fcntl::{Flock, FlockArg};

/// Runs a job. One that cannot run on this machine is reported as skipped on standard error, where
/// the test runner shows it.
///
/// # Panics
/// When the job failed.
pub fn short(name: &str, job: impl FnOnce() -> Result<Figures>) {
    // Each test file is a separate process.
    let path = env::temp_dir().join("metastore-proof.lock");
    let lock = File::options().create(true).append(true).open(&path).expect("open the lock file");
    let lock = Flock::lock(lock, FlockArg::LockExclusive);
    let _lock = lock.map_err(|(_, error)| error).expect("wait for the other jobs");
    let verdict = job().and_then(|figures| {
        say(&figures.row());
        figures.finish()
    });
    match verdict {
        Ok(()) => {}
        Err(Failure::NotRun(why)) => say(&format!("SKIPPED {name}: {why}")),
        Err(failure) => panic!("{name}: {failure}"),
    }
}

/// Writes a line to standard error directly: the test runner would capture the output of a macro.
fn say(line: &str) {
    // The job does not depend on this output.
    let _ = writeln!(io::stderr(), "{line}");
}
