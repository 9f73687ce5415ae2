//! Encodes a response as a line of JSON, without delaying other requests.

use std::{
    io::{self, Write},
    sync::{Arc, Weak},
};

use serde::Serialize;
use tokio_util::task::AbortOnDropHandle;
use tonic::Status;

use crate::api::{budget::Client, etcd::status::Error, reads::SMALL_ANSWER_BYTES};

/// Encodes the result of `decode` as a line. `message_bytes` is the size of the response in it. A
/// large one waits for a slot of `client`, because it would keep this thread from all other requests.
///
/// Dropping the future ends the work, or a client that keeps reconnecting would pile it up.
pub(super) async fn encode<T: Serialize>(
    client: &Client,
    decode: impl FnOnce() -> Result<T, Status> + Send + 'static,
    message_bytes: usize,
) -> Result<Vec<u8>, Status> {
    if message_bytes <= SMALL_ANSWER_BYTES {
        return write_line(Vec::new(), &decode()?);
    }
    let caller = Arc::new(());
    let buffer = AwaitedBuffer { bytes: Vec::new(), caller: Arc::downgrade(&caller) };
    let client = client.clone();
    // A task of its own holds the slot, because a body is polled only while its client reads.
    let encoding = AbortOnDropHandle::new(tokio::spawn(async move {
        let slot = client.reads().encoding_slot().await;
        slot.run(move || write_line(buffer, &decode()?)).await
    }));
    // When the runtime stops, it drops tasks that have not begun.
    let written = encoding.await.ok().flatten().ok_or(Error::Stopped)?;
    Ok(written?.bytes)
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
    /// Not a `CancellationToken`, which would take a lock for each of the many small writes.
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
    use crate::api::{Limits, budget::Budget};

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

    /// Number of slots with the smallest budget, on any machine.
    const SLOTS: usize = 4;
    const LARGE_BYTES: usize = SMALL_ANSWER_BYTES + 1;

    fn smallest_budget() -> Budget {
        Budget::new(&Limits { answer_memory_bytes: 1 << 20, ..Limits::new(1) })
    }

    #[tokio::test]
    async fn an_abandoned_encoding_ends_halfway() {
        let client = smallest_budget().client_at(1);
        let (list, go_on, mut elements) = pausing_list();
        let mut encoding = Box::pin(encode(&client, || Ok(list), LARGE_BYTES));
        assert!(poll!(&mut encoding).is_pending());
        assert_eq!(elements.recv().await, Some(1));
        drop(encoding);
        drop(go_on);
        assert_eq!(elements.recv().await, None);
    }

    #[test]
    fn the_queue_of_a_stalled_client_delays_neither_reads_nor_another_client() {
        let mut runtime = runtime::Builder::new_current_thread();
        let runtime = runtime.max_blocking_threads(SLOTS + 1).enable_time().build();
        let steps = async {
            let budget = smallest_budget();
            let greedy = budget.client_at(1);
            // Nobody polls these encodings a second time.
            let mut stalled = Vec::new();
            let mut paused = Vec::new();
            for _ in 0..3 * SLOTS {
                let (list, go_on, elements) = pausing_list();
                let mut encoding = Box::pin(encode(&greedy, || Ok(list), LARGE_BYTES));
                assert!(poll!(&mut encoding).is_pending());
                stalled.push(encoding);
                paused.push((go_on, elements));
            }
            let modest = budget.client_at(2);
            let mut last = pin!(encode(&modest, || Ok(3), LARGE_BYTES));
            assert!(poll!(&mut last).is_pending());
            let (first_goes_on, mut first_elements) = paused.remove(0);
            assert_eq!(first_elements.recv().await, Some(1));
            greedy.reads().scan_slot().await.run(|| ()).await.expect("a thread is free");

            drop(first_goes_on);
            last.await.expect("a line")
        };
        let limited = async { timeout(Duration::from_secs(60), steps).await };
        let last = runtime.expect("a runtime").block_on(limited);
        assert_eq!(last.expect("nothing hangs"), b"3\n");
    }
}
