//! Forwards commands to the leader, many in one call.
//!
//! A call costs both members more than a single command, and the leader commits commands together
//! if they arrive together. So a few concurrent calls each take all commands that are queued when
//! the call begins. The leader answers each command as soon as it can, with one frame per answer. A
//! leader whose version does not support batches gets one call per command instead.

use std::{collections::VecDeque, convert::Infallible, sync::Arc, time::Duration};

use axum::body::Body;
use parking_lot::Mutex;
use prost::Message as _;
use reqwest::{Response, StatusCode};
use tokio::{sync::oneshot, task::yield_now, time};

use super::{
    client::{ForwardError, MAX_ANSWER_BYTES, refusal, understood},
    forwarder::{FORWARD_TIMEOUT, ForwardResult, Leader, deposed},
    frame::FrameReader,
};
use crate::proto::{ForwardAnswer, ForwardBatch, ForwardRequest, ForwardResponse};

/// Path of the call for batches.
pub(super) const PATH: &str = "/raft/forwards";

/// Maximum number of concurrent calls. More calls than the leader needs to stay busy would only
/// make the batches smaller.
const MAX_CALLS: usize = 4;

/// Maximum number of commands in one call.
pub(super) const MAX_BATCH: usize = 512;

/// Maximum size of the commands in one call. A single larger command is sent alone.
const MAX_BATCH_BYTES: usize = 4 << 20;

/// Maximum number of commands in the queue.
const MAX_WAITING: usize = 16_384;

/// Maximum size of the commands in the queue.
const MAX_WAITING_BYTES: usize = 64 << 20;

/// Forwards commands to one leader in batches. Clones share the same queue.
#[derive(Debug, Clone)]
pub(super) struct Batches {
    leader: Arc<Leader>,
    // Needs a lock, because every connection has a task. Held to queue a command or to take a
    // batch.
    queue: Arc<Mutex<Queue>>,
}

#[derive(Debug, Default)]
struct Queue {
    waiting: VecDeque<QueuedCommand>,
    bytes: usize,
    calls: usize,
    next_ticket: u64,
    /// Whether the leader was deposed. The queue then stays empty.
    is_closed: bool,
}

/// Queued command that no call has taken yet.
#[derive(Debug)]
struct QueuedCommand {
    ticket: u64,
    request: ForwardRequest,
    bytes: usize,
    timeout: Duration,
    answer: oneshot::Sender<ForwardResult>,
}

impl Queue {
    /// Queues a command and returns a ticket with which it can be withdrawn. Fails if the queue
    /// is closed or full.
    fn enter(
        &mut self,
        request: ForwardRequest,
        timeout: Duration,
        answer: oneshot::Sender<ForwardResult>,
    ) -> Result<u64, ForwardError> {
        if self.is_closed {
            return Err(deposed());
        }
        let bytes = request.encoded_len();
        if self.waiting.len() >= MAX_WAITING || self.bytes + bytes > MAX_WAITING_BYTES {
            return Err(ForwardError::Busy);
        }
        let ticket = self.next_ticket;
        self.next_ticket += 1;
        self.bytes += bytes;
        self.waiting.push_back(QueuedCommand { ticket, request, bytes, timeout, answer });
        Ok(ticket)
    }

    /// Withdraws a command from the queue. Returns false if a call has already taken it.
    fn withdraw(&mut self, ticket: u64) -> bool {
        // The queue is sorted by ticket.
        let found = self.waiting.binary_search_by_key(&ticket, |waiting| waiting.ticket);
        let withdrawn = found.ok().and_then(|place| self.waiting.remove(place));
        self.bytes -= withdrawn.as_ref().map_or(0, |withdrawn| withdrawn.bytes);
        withdrawn.is_some()
    }

    /// Returns the commands for the next call: those at the front of the queue. Drops commands
    /// whose caller no longer waits.
    fn take(&mut self) -> Vec<QueuedCommand> {
        let mut batch: Vec<QueuedCommand> = Vec::new();
        let mut bytes = 0;
        while let Some(next) = self.waiting.front() {
            let is_full = bytes + next.bytes > MAX_BATCH_BYTES || batch.len() >= MAX_BATCH;
            if is_full && !batch.is_empty() {
                break;
            }
            let Some(next) = self.waiting.pop_front() else { break };
            self.bytes -= next.bytes;
            if !next.answer.is_closed() {
                bytes += next.bytes;
                batch.push(next);
            }
        }
        batch
    }
}

impl Batches {
    pub(super) fn new(leader: Arc<Leader>) -> Self {
        Self { leader, queue: Arc::default() }
    }

    /// Fails all queued and all later commands as never sent.
    pub(super) fn close(&self) {
        let mut queue = self.queue.lock();
        queue.is_closed = true;
        queue.bytes = 0;
        let unsent = std::mem::take(&mut queue.waiting);
        drop(queue);
        for command in unsent {
            // A caller that has stopped waiting needs no answer.
            let _ = command.answer.send(Err(deposed()));
        }
    }

    /// Forwards a command and waits for its answer for at most `timeout`. The time in the queue
    /// counts, and has a limit of its own.
    ///
    /// # Errors
    /// Returns [`ForwardError::Busy`] if the queue is full or no call took the command in time,
    /// [`ForwardError::NeverSent`] if the command certainly did not arrive, and
    /// [`ForwardError::Unknown`] otherwise.
    pub(super) async fn forward(
        &self,
        request: ForwardRequest,
        timeout: Duration,
    ) -> ForwardResult {
        let (answer, mut answered) = oneshot::channel();
        let ticket = self.queue.lock().enter(request, timeout, answer)?;
        self.start_call();
        let time_limit = FORWARD_TIMEOUT.min(timeout);
        let told = match time::timeout(time_limit, &mut answered).await {
            Err(_) if self.queue.lock().withdraw(ticket) => return Err(ForwardError::Busy),
            Err(_) => time::timeout(timeout.saturating_sub(time_limit), answered).await,
            told => told,
        };
        let unknown = |why: &str| Err(ForwardError::Unknown(why.to_owned()));
        match told {
            Ok(Ok(told)) => told,
            Ok(Err(_)) => unknown("this node is stopping"),
            Err(_) => unknown("the leader did not answer in time"),
        }
    }

    /// Starts a call unless the maximum number is running. Its task makes further calls until the
    /// queue is empty, so that no command is left behind.
    fn start_call(&self) {
        let Some(mut turn) = Turn::take(&self.queue) else { return };
        let this = self.clone();
        // Needs a task of its own, because the caller may stop waiting.
        tokio::spawn(async move {
            // Requests often arrive together. Yielding lets other ready tasks queue theirs for this
            // call.
            yield_now().await;
            loop {
                let batch = turn.next();
                if batch.is_empty() {
                    return;
                }
                this.call(batch).await;
            }
        });
    }

    async fn call(&self, batch: Vec<QueuedCommand>) {
        // The leader enforces the timeout of each command.
        let timeout = batch.iter().map(|waiting| waiting.timeout).max().unwrap_or_default();
        let mut answers = Vec::with_capacity(batch.len());
        let mut requests = Vec::with_capacity(batch.len());
        for waiting in batch {
            answers.push(Some(waiting.answer));
            requests.push(waiting.request);
        }
        let body = ForwardBatch { requests }.encode_to_vec();
        let cluster_id = self.leader.cluster_id();
        let open = answers.as_mut_slice();
        let read = |response| async move {
            Err::<Infallible, _>(take_answers(response, cluster_id, timeout, open).await)
        };
        let Err(failed) = self.leader.call(PATH, body, timeout, read).await;
        for answer in answers.into_iter().flatten() {
            // A caller that has stopped waiting needs no answer.
            let _ = answer.send(Err(failed.clone()));
        }
    }
}

/// Permit for one of the concurrent calls. Dropping it releases the permit, however its task ends.
struct Turn {
    queue: Arc<Mutex<Queue>>,
    ended: bool,
}

impl Turn {
    /// Returns a permit for a call, if one is free and the queue is not empty.
    fn take(shared: &Arc<Mutex<Queue>>) -> Option<Self> {
        let mut queue = shared.lock();
        if queue.calls >= MAX_CALLS || queue.waiting.is_empty() {
            return None;
        }
        queue.calls += 1;
        Some(Self { queue: Arc::clone(shared), ended: false })
    }

    /// Returns the next batch. An empty batch releases the permit under the same lock, so that a
    /// command queued later finds it free.
    fn next(&mut self) -> Vec<QueuedCommand> {
        let mut queue = self.queue.lock();
        let batch = queue.take();
        if batch.is_empty() {
            self.ended = true;
            queue.calls -= 1;
        }
        batch
    }
}

impl Drop for Turn {
    fn drop(&mut self) {
        if !self.ended {
            self.queue.lock().calls -= 1;
        }
    }
}

/// Delivers each answer as it arrives. Returns the error for callers that got none.
async fn take_answers(
    response: Response,
    cluster_id: u64,
    timeout: Duration,
    answers: &mut [Option<oneshot::Sender<ForwardResult>>],
) -> ForwardError {
    let unknown = |why: String| ForwardError::Unknown(why);
    match response.status() {
        StatusCode::OK => {}
        // The leader was restarted with a version without batches, so its term is over.
        StatusCode::NOT_FOUND => {
            return ForwardError::NeverSent("it does not support batches".to_owned());
        }
        _ => return unknown(refusal(response, Some(cluster_id)).await.to_string()),
    }
    if let Err(error) = understood(&response) {
        return unknown(error.to_string());
    }
    let body = Body::new(reqwest::Body::from(response)).into_data_stream();
    let mut frames = FrameReader::new(body, MAX_ANSWER_BYTES, timeout);
    // Reads to the end even after the last answer, so that the connection can be reused.
    loop {
        let frame = match frames.next().await {
            Ok(Some(frame)) => frame.freeze(),
            Ok(None) => return unknown("the leader did not answer".to_owned()),
            Err(error) => {
                return unknown(format!("the leader's response was interrupted: {error}"));
            }
        };
        let answer = match ForwardAnswer::decode(frame) {
            Ok(answer) => answer,
            Err(error) => return unknown(format!("invalid response: {error}")),
        };
        let place = answers.get_mut(answer.place as usize);
        if let (Some(told), Some(response)) = (place.and_then(Option::take), answer.response) {
            // A caller that has stopped waiting needs no answer.
            let _ = told.send(Ok(response));
        }
    }
}

/// Encodes answers as frames.
pub(super) fn encode(answers: impl IntoIterator<Item = (u32, ForwardResponse)>) -> bytes::Bytes {
    use crate::proto::forward_response::Result as Is;

    let mut frames = bytes::BytesMut::new();
    for (place, response) in answers {
        let mut answer = ForwardAnswer { place, response: Some(response) };
        if answer.encoded_len() > MAX_ANSWER_BYTES {
            let why = "the request was processed, but its response is too large to forward";
            let result = Some(Is::Unknown(why.to_owned()));
            answer.response = Some(ForwardResponse { result });
        }
        super::frame::append(&answer, &mut frames);
    }
    frames.freeze()
}

#[cfg(test)]
mod tests {
    use std::iter;

    use super::*;
    use crate::proto::{Command, Put, command::Op, forward_request::Request};

    fn enter(queue: &mut Queue, bytes: usize) -> (u64, oneshot::Receiver<ForwardResult>) {
        let (answer, answered) = oneshot::channel();
        let request = ForwardRequest {
            request: Some(Request::Command(Command::default())),
            timeout_ms: bytes as u64,
        };
        let ticket = queue.enter(request, Duration::ZERO, answer).expect("room");
        (ticket, answered)
    }

    fn tickets(batch: &[QueuedCommand]) -> Vec<u64> {
        batch.iter().map(|waiting| waiting.ticket).collect()
    }

    #[test]
    fn a_batch_has_only_commands_whose_callers_still_wait() {
        let mut queue = Queue::default();
        let mut waiting: Vec<_> = iter::repeat_with(|| enter(&mut queue, 1)).take(3).collect();
        drop(waiting.remove(1));
        assert_eq!(tickets(&queue.take()), [0, 2]);
        assert!(queue.take().is_empty());
        assert_eq!(queue.bytes, 0);
    }

    #[test]
    fn a_withdrawn_command_is_not_sent() {
        let mut queue = Queue::default();
        let waiting: Vec<_> = iter::repeat_with(|| enter(&mut queue, 1)).take(3).collect();
        assert!(queue.withdraw(1));
        assert!(!queue.withdraw(1), "it is gone");
        assert_eq!(tickets(&queue.take()), [0, 2]);
        assert!(!queue.withdraw(0), "a call has it");
        assert_eq!((queue.bytes, waiting.len()), (0, 3));
    }

    #[test]
    fn a_call_slot_is_released_however_the_call_ends() {
        let queue = Arc::new(Mutex::new(Queue::default()));
        let mut waiting = Vec::new();
        let mut enter = || waiting.push(enter(&mut queue.lock(), 1));
        let mut turns = Vec::new();
        for _ in 0..MAX_CALLS {
            enter();
            turns.push(Turn::take(&queue).expect("a turn"));
        }
        enter();
        assert!(Turn::take(&queue).is_none(), "all are taken");
        let mut last = turns.pop().expect("a turn");
        assert_eq!(last.next().len(), MAX_CALLS + 1);
        assert!(last.next().is_empty(), "and so it ends");
        drop(last);
        drop(turns.pop());
        assert_eq!(queue.lock().calls, MAX_CALLS - 2);
    }

    #[test]
    fn waiting_commands_are_bounded_in_bytes_and_number() {
        let mut queue = Queue::default();
        let mut full = |bytes: usize| {
            let command = Command {
                id: None,
                op: Some(Op::Put(Put { value: vec![0; bytes].into(), ..Put::default() })),
                caller: None,
            };
            let request =
                ForwardRequest { request: Some(Request::Command(command)), timeout_ms: 1 };
            let (answer, _) = oneshot::channel();
            queue.enter(request, Duration::ZERO, answer).is_err()
        };
        assert!((0..15).all(|_| !full(4 << 20)));
        assert!(full(4 << 20), "too many bytes");
        assert!((15..MAX_WAITING).all(|_| !full(1)));
        assert!(full(1), "too many commands");
    }

    #[test]
    fn batches_are_bounded() {
        let mut queue = Queue::default();
        let waiting: Vec<_> =
            iter::repeat_with(|| enter(&mut queue, 1)).take(MAX_BATCH + 1).collect();
        assert_eq!(queue.take().len(), MAX_BATCH);
        assert_eq!(queue.take().len(), 1);
        drop(waiting);
    }
}
