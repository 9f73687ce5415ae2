//! Watch of all keys of the source.

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use futures_util::{StreamExt as _, stream};
use metastore_client::{Error, Mode};
use parking_lot::Mutex;
use tokio::{
    sync::Notify,
    task::JoinHandle,
    time::{sleep, timeout},
};
use tonic::Streaming;

use super::{
    link::{ANY_KEY, SourceLink},
    spool::Spool,
};
use crate::{
    proto::etcdserverpb::{
        WatchCreateRequest, WatchRequest, WatchResponse, watch_request::RequestUnion,
    },
    standby::{Link as _, Watch, WatchMessage, Worked},
};

/// Time without an answer after which the member is asked whether it has more.
const SILENCE: Duration = Duration::from_secs(5);

/// Pause before a full spool is looked at again.
const FULL_PAUSE: Duration = Duration::from_millis(100);

/// A watch whose answers a task of its own receives. Dropping it ends the watch.
pub(super) struct SpooledWatch {
    link: SourceLink,
    shared: Arc<Received>,
    receiver: JoinHandle<()>,
    /// Revision up to which the events were taken.
    taken: u64,
}

struct Received {
    spool: Mutex<Spool>,
    /// Why no further answer will arrive.
    end: Mutex<Option<Error>>,
    arrived: Notify,
}

impl SpooledWatch {
    /// Watches from a revision on, or for 0 from the member's next one.
    pub async fn open(link: SourceLink, from: u64) -> Worked<Self> {
        let (created, answers) = create(&link, ANY_KEY, from.cast_signed()).await?;
        let newest = link.check(created.header)?.revision.cast_unsigned();
        let mut spool = Spool::new(link.scratch_dir.clone());
        spool.push(&created).map_err(|cause| cause.to_string())?;
        let shared = Arc::new(Received {
            spool: Mutex::new(spool),
            end: Mutex::default(),
            arrived: Notify::new(),
        });
        let receiver = tokio::spawn(receive(answers, Arc::clone(&shared)));
        Ok(Self { link, shared, receiver, taken: if from == 0 { newest } else { from } })
    }

    /// Waits for the next answer. Fails if the member has events that it does not send.
    async fn answer(&mut self) -> Worked<WatchResponse> {
        let mut was_behind = false;
        loop {
            let popped = self.shared.spool.lock().pop();
            if let Some(answer) = popped.map_err(|cause| format!("cannot read events: {cause}"))? {
                return Ok(answer);
            }
            if let Some(error) = &*self.shared.end.lock() {
                return Err(self.link.failed(error));
            }
            if timeout(SILENCE, self.shared.arrived.notified()).await.is_err() {
                if was_behind {
                    return Err("the source does not send its events".into());
                }
                was_behind = self.link.describe().await?.revision > self.taken;
            }
        }
    }
}

impl Drop for SpooledWatch {
    fn drop(&mut self) {
        self.receiver.abort();
    }
}

impl Watch for SpooledWatch {
    async fn next(&mut self) -> Worked<WatchMessage> {
        let answer = self.answer().await?;
        if answer.compact_revision > 0 {
            return Ok(WatchMessage::Compacted);
        }
        if answer.canceled {
            return Err(self.link.failed(&Error::refused(&answer.cancel_reason)));
        }
        if let Some(last) = answer.events.last().and_then(|event| event.kv.as_ref()) {
            self.taken = last.mod_revision.cast_unsigned();
        }
        Ok(WatchMessage::Events { events: answer.events, is_fragment: answer.fragment })
    }

    fn has_next(&self) -> bool {
        !self.shared.spool.lock().is_empty()
    }
}

/// Moves answers into the spool until the stream ends.
async fn receive(mut answers: Streaming<WatchResponse>, shared: Arc<Received>) {
    let error = loop {
        while !shared.spool.lock().has_room() {
            sleep(FULL_PAUSE).await;
        }
        let pushed = match answers.message().await {
            Ok(Some(answer)) => shared.spool.lock().push(&answer),
            Ok(None) => break Error::refused("it has ended the watch"),
            Err(status) => break status.into(),
        };
        if let Err(cause) = pushed {
            break Error::refused(&format!("its events cannot be stored: {cause}"));
        }
        shared.arrived.notify_one();
    };
    *shared.end.lock() = Some(error);
    shared.arrived.notify_one();
}

/// Opens a watch from the first key to `range_end`. A member without a leader ends it.
async fn create(
    link: &SourceLink,
    range_end: Bytes,
    start_revision: i64,
) -> Worked<(WatchResponse, Streaming<WatchResponse>)> {
    let key = ANY_KEY;
    let create =
        WatchCreateRequest { key, range_end, start_revision, fragment: true, ..Default::default() };
    let request = WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) };
    let requests = || stream::iter([request.clone()]).chain(stream::pending());
    let opened = link.client().stream(Mode::Read, "Watch/Watch", requests).await;
    opened.map_err(|error| link.failed(&error))
}

/// Returns the revision of the last compaction, which must be after this revision. No call but a
/// watch tells it cheaply.
pub(super) async fn compaction_after(link: &SourceLink, revision: i64) -> Worked<u64> {
    let (mut answer, mut answers) = create(link, Bytes::new(), revision).await?;
    link.check(answer.header)?;
    while answer.compact_revision <= 0 {
        let Ok(Ok(Some(next))) = timeout(SILENCE, answers.message()).await else {
            return Err("the source does not tell where it has compacted".into());
        };
        answer = next;
    }
    Ok(answer.compact_revision.cast_unsigned())
}
