//! Encodes a response as a line of JSON, without delaying other requests.

use std::{
    io::{self, Write},
    sync::{Arc, Weak},
};

use serde::Serialize;
use tokio::task::spawn_blocking;
use tonic::Status;

use crate::api::etcd::status::Error;

/// Size in bytes from which a response is encoded on a blocking thread.
pub(super) const LARGE_BYTES: usize = 64 << 10;

/// Encodes the result of `decode` as a line. `message_bytes` is the size of the response in it. A large
/// one would keep this thread from all other requests, and one revision of a watch can have any size.
///
/// Dropping the future ends the work, or a client that keeps reconnecting would pile up threads and
/// memory. A [slot](crate::api::reads::ReadSlot::run) cannot bound them, because a response body awaits this.
pub(super) async fn encode<T: Serialize>(
    decode: impl FnOnce() -> Result<T, Status> + Send + 'static,
    message_bytes: usize,
) -> Result<Vec<u8>, Status> {
    if message_bytes < LARGE_BYTES {
        return write_line(Vec::new(), &decode()?);
    }
    let caller = Arc::new(());
    let buffer = AwaitedBuffer { bytes: Vec::new(), caller: Arc::downgrade(&caller) };
    let written = spawn_blocking(move || write_line(buffer, &decode()?)).await;
    Ok(written.map_err(|_| Error::Stopped)??.bytes)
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
    use std::sync::mpsc;

    use futures_util::poll;
    use serde::{Serializer, ser::SerializeSeq as _};
    use tokio::sync::mpsc::{UnboundedSender, unbounded_channel};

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

    #[tokio::test]
    async fn an_abandoned_encoding_ends_halfway() {
        let (written, mut elements) = unbounded_channel();
        let (go_on, may_go_on) = mpsc::channel();
        let mut encoding = Box::pin(encode(|| Ok(PausingList { written, may_go_on }), LARGE_BYTES));
        assert!(poll!(&mut encoding).is_pending());
        assert_eq!(elements.recv().await, Some(1));
        drop(encoding);
        drop(go_on);
        assert_eq!(elements.recv().await, None);
    }
}
