//! Tokio runtimes, and the threads that run them.

use std::{
    io,
    sync::mpsc::{self, Receiver},
    thread,
    time::Duration,
};

use tokio::{
    runtime::{Builder, Handle, Runtime},
    sync::oneshot::{self, Sender},
};

use crate::error::Fatal;

/// Maximum time that a runtime's shutdown waits for blocking tasks.
pub const TIMEOUT: Duration = Duration::from_millis(200);

/// Returns a runtime with this number of worker threads. With one, the thread that blocks on the
/// runtime runs all tasks, because waking several threads and sharing tasks between them costs more
/// than a short task.
///
/// # Errors
/// Fails if the system refuses the resources for it.
pub fn runtime(name: &str, threads: usize) -> Result<Runtime, Fatal> {
    let mut builder = match threads {
        1 => Builder::new_current_thread(),
        _ => Builder::new_multi_thread(),
    };
    builder.worker_threads(threads).enable_all().thread_name(name).build().map_err(refused)
}

pub fn refused(cause: io::Error) -> Fatal {
    Fatal::new(
        format!("cannot start the worker threads: {cause}"),
        "raise the limits on threads and memory of this user",
    )
}

/// Runtime with a thread of its own, so that no caller has to block on it.
#[derive(Debug)]
pub struct Workers {
    handle: Handle,
    end: Sender<()>,
    /// Disconnected once the runtime has ended.
    ended: Receiver<()>,
}

impl Workers {
    /// Starts a [`runtime`] on a new thread.
    ///
    /// # Errors
    /// Fails like [`runtime`], and if the thread cannot be started.
    pub fn start(name: &str, threads: usize) -> Result<Self, Fatal> {
        let runtime = runtime(name, threads)?;
        let handle = runtime.handle().clone();
        let (end, told) = oneshot::channel();
        let (running, ended) = mpsc::channel();
        let run = move || {
            let _running = running;
            // Nothing is sent. The wait ends when the sender is dropped.
            drop(runtime.block_on(told));
            runtime.shutdown_timeout(TIMEOUT);
        };
        thread::Builder::new().name(name.to_owned()).spawn(run).map_err(refused)?;
        Ok(Self { handle, end, ended })
    }

    /// Returns the handle on which to spawn tasks.
    pub fn handle(&self) -> &Handle {
        &self.handle
    }

    /// Stops the runtime and all its tasks. A task that never yields is left running until the
    /// process ends.
    pub fn stop(self) {
        drop(self.end);
        let _gave_up = self.ended.recv_timeout(2 * TIMEOUT);
    }
}

#[cfg(test)]
mod tests {
    use std::future::pending;

    use super::*;

    #[test]
    fn tasks_run_until_their_workers_are_stopped() {
        for threads in [1, 3] {
            let workers = Workers::start("tested", threads).unwrap();
            let (answer, answered) = mpsc::channel();
            let (held, released) = mpsc::channel::<()>();
            workers.handle().spawn(async move {
                let _held = held;
                tokio::time::sleep(Duration::from_millis(1)).await;
                answer.send(thread::current().name().map(str::to_owned)).unwrap();
                pending::<()>().await;
            });
            assert_eq!(answered.recv().unwrap().as_deref(), Some("tested"));
            workers.stop();
            assert!(released.try_recv() == Err(mpsc::TryRecvError::Disconnected));
        }
    }
}
