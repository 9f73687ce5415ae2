//! Encodes a large response of a stream once for all streams that send it.
//!
//! A line cannot be written in small pieces instead: each piece would be a chunk of HTTP/1.1, and
//! OpenStack's etcd3gw parses each chunk as a message (`_watch` in its `watch.py`, 2.8.0).

use std::{
    collections::HashMap,
    ops::Range,
    sync::{Arc, Weak},
};

use bytes::Bytes;
use futures_util::{
    FutureExt as _,
    future::{BoxFuture, Shared},
};
use parking_lot::Mutex;
use serde::Serialize;
use tonic::Status;

use super::{call::Answer, json_line, messages::EncodedMessage};
use crate::{
    api::{budget::Client, reads::SMALL_ANSWER_BYTES},
    net::body_guard::GuardedChunk,
};

/// Response in a stream.
#[derive(Serialize)]
struct Line<A> {
    result: A,
}

/// Large lines that are being encoded or sent. Clones share them.
#[derive(Debug, Clone, Default)]
pub(super) struct SharedLines {
    by_message: Arc<Mutex<HashMap<MessageId, Weak<SharedLine>>>>,
}

/// Identifies a message without reading its events. Watches of the same range get those in the same
/// memory, and only the header and the watch id before them may differ.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
struct MessageId {
    start: Bytes,
    end_addresses: Range<usize>,
}

struct SharedLine {
    id: MessageId,
    /// Keeps the addresses in `id` from being used for other bytes.
    _end: Bytes,
    /// Any stream that waits drives the encoding, so that a client that does not read delays no other.
    json: Shared<BoxFuture<'static, Result<Bytes, Status>>>,
    lines: SharedLines,
}

impl SharedLines {
    /// Returns a response as a line of JSON. A shared line waits in the queue of its first client.
    pub(super) async fn encode<A: Answer>(
        &self,
        client: &Client,
        message: EncodedMessage,
    ) -> Result<Bytes, Status> {
        if message.len() <= SMALL_ANSWER_BYTES {
            return encode_alone::<A>(client.clone(), message).await;
        }
        let line = self.find_or_begin::<A>(client, message);
        let data = line.json.clone().await?;
        // Streams that come later find the line for as long as it is being sent.
        Ok(Bytes::from_owner(GuardedChunk { data, _held: line }))
    }

    fn find_or_begin<A: Answer>(
        &self,
        client: &Client,
        message: EncodedMessage,
    ) -> Arc<SharedLine> {
        let Range { start, end } = message.end.as_ptr_range();
        let id =
            MessageId { start: message.start.clone(), end_addresses: start.addr()..end.addr() };
        let mut lines = self.by_message.lock();
        if let Some(line) = lines.get(&id).and_then(Weak::upgrade) {
            return line;
        }
        let line = Arc::new(SharedLine {
            id: id.clone(),
            _end: message.end.clone(),
            json: encode_alone::<A>(client.clone(), message).boxed().shared(),
            lines: self.clone(),
        });
        lines.insert(id, Arc::downgrade(&line));
        line
    }
}

impl Drop for SharedLine {
    fn drop(&mut self) {
        let mut lines = self.lines.by_message.lock();
        // Another stream may have begun the same line anew since the last one let go of this.
        if lines.get(&self.id).is_some_and(|line| line.strong_count() == 0) {
            lines.remove(&self.id);
        }
    }
}

async fn encode_alone<A: Answer>(client: Client, message: EncodedMessage) -> Result<Bytes, Status> {
    let message_bytes = message.len();
    let decode = || Ok(Line { result: message.decode::<A>()? });
    json_line::encode(&client, decode, message_bytes).await.map(Bytes::from)
}

#[cfg(test)]
mod tests {
    use std::{pin::pin, sync::mpsc, task::Poll};

    use futures_util::poll;
    use prost::Message as _;
    use serde_json::Value;
    use tokio::{runtime, task::spawn_blocking};

    use super::*;
    use crate::{
        api::{Limits, budget::Budget},
        proto::{
            etcdserverpb::WatchResponse,
            mvccpb::{Event, KeyValue},
        },
    };

    /// Returns the encoding of an event whose value has so many bytes.
    fn event(byte: u8, bytes: usize) -> Bytes {
        let kv = KeyValue { value: vec![byte; bytes].into(), ..KeyValue::default() };
        let events = vec![Event { kv: Some(kv), ..Event::default() }];
        WatchResponse { events, ..WatchResponse::default() }.encode_to_vec().into()
    }

    async fn line(lines: &SharedLines, watch_id: i64, events: &Bytes) -> Bytes {
        let start = WatchResponse { watch_id, ..WatchResponse::default() }.encode_to_vec().into();
        let message = EncodedMessage { start, end: events.clone() };
        let client = Budget::new(&Limits::new(1)).client_at(1);
        lines.encode::<WatchResponse>(&client, message).await.expect("a line")
    }

    #[tokio::test]
    async fn only_the_same_response_shares_a_line_and_only_while_that_is_sent() {
        let lines = SharedLines::default();
        let events = event(0, SMALL_ANSWER_BYTES);
        let first = line(&lines, 1, &events).await;
        let second = line(&lines, 1, &events).await;
        assert_eq!(first.as_ptr(), second.as_ptr());

        let result = |line: Bytes| {
            serde_json::from_slice::<Value>(&line).expect("JSON").get("result").cloned()
        };
        let other_watch = result(line(&lines, 2, &events).await).expect("a result");
        assert_eq!(other_watch["watch_id"], "2");
        assert_ne!(line(&lines, 1, &event(1, SMALL_ANSWER_BYTES)).await, first);

        drop(first);
        assert_eq!(lines.by_message.lock().len(), 1);
        drop(second);
        assert!(lines.by_message.lock().is_empty());
        assert!(events.is_unique());
    }

    #[test]
    fn a_large_line_waits_for_a_blocking_thread_but_not_for_the_stream_that_began_it() {
        let runtime = runtime::Builder::new_current_thread().max_blocking_threads(1).build();
        runtime.expect("a runtime").block_on(async {
            let (release, released) = mpsc::channel::<()>();
            let _only_thread = spawn_blocking(move || released.recv());
            let lines = SharedLines::default();
            let Poll::Ready(small) = poll!(pin!(line(&lines, 0, &event(0, 3)))) else {
                panic!("no line")
            };
            assert_eq!(small, "{\"result\":{\"events\":[{\"kv\":{\"value\":\"AAAA\"}}]}}\n");

            let events = event(0, 3 * SMALL_ANSWER_BYTES);
            let mut stalled = pin!(line(&lines, 0, &events));
            assert!(poll!(&mut stalled).is_pending());
            drop(release);
            let large = line(&lines, 0, &events).await;
            assert_eq!(large.len(), small.len() - 4 + 4 * SMALL_ANSWER_BYTES);
        });
    }
}
