//! Encodes a response as a line of JSON, without delaying other requests.

use std::{
    convert::identity,
    io::{self, Write},
    sync::{Arc, Weak},
};

use serde::Serialize;
use tokio::{sync::Semaphore, task::spawn_blocking};
use tokio_util::task::AbortOnDropHandle;
use tonic::Status;

use crate::api::etcd::status::Error;

/// Size in bytes from which a response is encoded on a blocking thread.
pub(super) const LARGE_BYTES: usize = 64 << 10;

/// Encodes responses. Clones share their threads.
#[derive(Debug, Clone)]
pub(super) struct LineEncoder {
    /// Permits for blocking threads. Without them, many watchers would take all that reads need.
    threads: Arc<Semaphore>,
}

impl LineEncoder {
    pub(super) fn new(max_threads: usize) -> Self {
        Self { threads: Arc::new(Semaphore::new(max_threads)) }
    }

    /// Encodes the result of `decode` as a line. `message_bytes` is the size of the response in it. A large
    /// one would keep this thread from all other requests, and one revision of a watch can have any size.
    ///
    /// Dropping the future ends the work, or a client that keeps reconnecting would pile it up.
    pub(super) async fn encode<T: Serialize>(
        &self,
        decode: impl FnOnce() -> Result<T, Status> + Send + 'static,
        message_bytes: usize,
    ) -> Result<Vec<u8>, Status> {
        if message_bytes < LARGE_BYTES {
            return write_line(Vec::new(), &decode()?);
        }
        let caller = Arc::new(());
        let buffer = AwaitedBuffer { bytes: Vec::new(), caller: Arc::downgrade(&caller) };
        let threads = Arc::clone(&self.threads);
        // A task of its own takes the permit, because a body is polled only while its client reads.
        let encoding = AbortOnDropHandle::new(tokio::spawn(async move {
            let permit = threads.acquire_owned().await;
            spawn_blocking(move || {
                let _permit = permit;
                write_line(buffer, &decode()?)
            })
            .await
        }));
        // When the runtime stops, it drops tasks that have not begun.
        let written = encoding.await.and_then(identity).map_err(|_| Error::Stopped)?;
        Ok(written?.bytes)
    }
}

fn write_line<W: Write>(mut buffer: W, value: &impl Serialize) -> Result<W, Status> {
    let written = serde_json::to_writer(&mut buffer, value).map_err(io::Error::from);
    match written.and_then(|()| buffer.write_all(b"\n")) {
        Ok(()) => Ok(buffer),
        Err(error) => Err(Status::internal(format!("cannot encode the response: {error}"))),
    }
}

/// Buffer that refuses further bytes once its caller is gone.
struct AwaitedBuffer {
    bytes: Vec<u8>,
    caller: Weak<()>,
}

impl Write for AwaitedBuffer {
    fn write(&mut self, piece: &[u8]) -> io::Result<usize> {
        if self.caller.strong_count() == 0 {
            return Err(io::ErrorKind::BrokenPipe.into());
        }
        self.bytes.write(piece)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::{pin::pin, sync::mpsc, time::Duration};

    use futures_util::poll;
    use serde::{Serializer, ser::SerializeSeq as _};
    use tokio::{
        runtime,
        sync::mpsc::{UnboundedReceiver, UnboundedSender, unbounded_channel},
        time::timeout,
    };

    use super::*;

    /// List of two elements. Its encoding reports each, and then waits until it may go on.
    struct PausingList {
        written: UnboundedSender<u8>,
        may_go_on: mpsc::Receiver<()>,
    }

    impl Serialize for PausingList {
        fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
            let mut list = serializer.serialize_seq(None)?;
            for element in [1, 2] {
                list.serialize_element(&element)?;
                self.written.send(element).expect("the test listens");
                let _closed = self.may_go_on.recv();
            }
            list.end()
        }
    }

    /// Returns a list, a sender whose drop lets its encoding go on, and the elements that are written.
    fn pausing_list() -> (PausingList, mpsc::Sender<()>, UnboundedReceiver<u8>) {
        let (written, elements) = unbounded_channel();
        let (go_on, may_go_on) = mpsc::channel();
        (PausingList { written, may_go_on }, go_on, elements)
    }

    #[tokio::test]
    async fn an_abandoned_encoding_ends_halfway() {
        let encoder = LineEncoder::new(1);
        let (list, go_on, mut elements) = pausing_list();
        let mut encoding = Box::pin(encoder.encode(|| Ok(list), LARGE_BYTES));
        assert!(poll!(&mut encoding).is_pending());
        assert_eq!(elements.recv().await, Some(1));
        drop(encoding);
        drop(go_on);
        assert_eq!(elements.recv().await, None);
    }

    #[test]
    fn encodings_leave_threads_for_reads_and_wait_for_no_stalled_caller() {
        let mut runtime = runtime::Builder::new_current_thread();
        let runtime = runtime.max_blocking_threads(2).enable_time().build().expect("a runtime");
        let steps = async {
            let encoder = LineEncoder::new(1);
            let (first_list, first_goes_on, mut first_elements) = pausing_list();
            let (second_list, second_goes_on, _second_elements) = pausing_list();
            let mut first = pin!(encoder.encode(|| Ok(first_list), LARGE_BYTES));
            let mut second = pin!(encoder.encode(|| Ok(second_list), LARGE_BYTES));
            assert!(poll!(&mut first).is_pending() && poll!(&mut second).is_pending());
            assert_eq!(first_elements.recv().await, Some(1));
            spawn_blocking(|| ()).await.expect("a thread is free");

            // Nobody polls the first two again.
            drop((first_goes_on, second_goes_on));
            encoder.encode(|| Ok(3), LARGE_BYTES).await.expect("a line")
        };
        let third = runtime.block_on(async { timeout(Duration::from_secs(60), steps).await });
        assert_eq!(third.expect("nothing hangs"), b"3\n");
    }
}
