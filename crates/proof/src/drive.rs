//! Runs a job's future until it ends or a signal arrives.

use std::{
    future::Future,
    os::fd::{AsFd, OwnedFd},
    sync::Arc,
    thread,
};

use nix::sched::{CloneFlags, setns};
use tokio::{
    runtime::{Builder, Runtime},
    select,
    signal::unix::{SignalKind, signal},
};

use crate::{Failure, Result, report::During};

/// Runs a job. SIGINT and SIGTERM drop its future, which ends the processes and removes the files
/// that it created.
///
/// # Errors
/// When the job fails; [`Failure::Interrupted`] after a signal.
pub fn drive<T>(job: impl Future<Output = Result<T>>) -> Result<T> {
    run(Builder::new_multi_thread().enable_all().build().during("start the runtime")?, job)
}

/// Runs the job that `make` creates like [`drive`], with all its sockets in another network
/// namespace.
///
/// # Errors
/// When the job fails, or the namespace cannot be entered.
pub fn drive_in<T: Send, J: Future<Output = Result<T>>>(
    namespace: &Arc<OwnedFd>,
    make: impl FnOnce() -> J + Send,
) -> Result<T> {
    let inside = || {
        enter(namespace)?;
        let namespace = Arc::clone(namespace);
        let mut builder = Builder::new_multi_thread();
        builder.enable_all().on_thread_start(move || {
            // The thread that starts this one has already entered the namespace.
            if let Err(failure) = enter(&namespace) {
                eprintln!("a thread stays outside of the namespace: {failure}");
                std::process::abort();
            }
        });
        run(builder.build().during("start the runtime")?, make())
    };
    // On a separate thread, so that the calling thread stays in its namespace.
    thread::scope(|scope| {
        let panicked = |_| Failure::failed("the job panicked");
        scope.spawn(inside).join().map_err(panicked)?
    })
}

fn enter(namespace: &OwnedFd) -> Result<()> {
    setns(namespace.as_fd(), CloneFlags::CLONE_NEWNET).during("enter a network namespace")
}

fn run<T>(runtime: Runtime, job: impl Future<Output = Result<T>>) -> Result<T> {
    runtime.block_on(async {
        let mut interrupt = signal(SignalKind::interrupt()).during("listen for SIGINT")?;
        let mut terminate = signal(SignalKind::terminate()).during("listen for SIGTERM")?;
        select! {
            done = job => done,
            _ = interrupt.recv() => Err(Failure::Interrupted),
            _ = terminate.recv() => Err(Failure::Interrupted),
        }
    })
}
