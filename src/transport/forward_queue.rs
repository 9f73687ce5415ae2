//! Queue of the requests that wait for a [stream](super::forward_stream) to the leader. A request
//! that is still here was certainly not sent.

use std::collections::VecDeque;

use parking_lot::Mutex;
use prost::Message as _;
use tokio::sync::{Notify, oneshot};

use super::{
    client::ForwardError,
    forwarder::{ForwardResult, deposed},
};
use crate::proto::ForwardRequest;

/// Maximum number of requests in the queue.
const MAX_WAITING: usize = 16_384;

/// Maximum size of the requests in the queue.
const MAX_WAITING_BYTES: usize = 64 << 20;

/// Queue that many callers fill and one task empties.
#[derive(Debug, Default)]
pub(super) struct ForwardQueue {
    // Needs a lock, because every connection has a task. Held to queue a request or to take a
    // batch.
    state: Mutex<State>,
    entered: Notify,
}

#[derive(Debug, Default)]
struct State {
    /// Sorted by ticket.
    waiting: VecDeque<Queued>,
    bytes: usize,
    next_ticket: u64,
    /// Whether the leader was deposed. The queue then stays empty.
    is_closed: bool,
}

/// Request that was not sent yet.
#[derive(Debug)]
pub(super) struct Queued {
    ticket: u64,
    pub request: ForwardRequest,
    pub bytes: usize,
    pub answer: oneshot::Sender<ForwardResult>,
}

impl ForwardQueue {
    /// Queues a request and returns a ticket with which it can be withdrawn. Fails if the queue is
    /// closed or full.
    pub fn enter(
        &self,
        request: ForwardRequest,
        answer: oneshot::Sender<ForwardResult>,
    ) -> Result<u64, ForwardError> {
        let bytes = request.encoded_len();
        let mut state = self.state.lock();
        if state.is_closed {
            return Err(deposed());
        }
        if state.waiting.len() >= MAX_WAITING || state.bytes + bytes > MAX_WAITING_BYTES {
            return Err(ForwardError::Busy);
        }
        let ticket = state.next_ticket;
        state.next_ticket += 1;
        state.bytes += bytes;
        state.waiting.push_back(Queued { ticket, request, bytes, answer });
        drop(state);
        self.entered.notify_one();
        Ok(ticket)
    }

    /// Withdraws a request. Returns false if it has already left the queue.
    pub fn withdraw(&self, ticket: u64) -> bool {
        let mut state = self.state.lock();
        let found = state.waiting.binary_search_by_key(&ticket, |waiting| waiting.ticket);
        let withdrawn = found.ok().and_then(|place| state.waiting.remove(place));
        state.bytes -= withdrawn.as_ref().map_or(0, |withdrawn| withdrawn.bytes);
        withdrawn.is_some()
    }

    /// Returns whether no request waits.
    pub fn is_empty(&self) -> bool {
        self.state.lock().waiting.is_empty()
    }

    /// Waits until the queue is not empty.
    pub async fn filled(&self) {
        while self.is_empty() {
            self.entered.notified().await;
        }
    }

    /// Removes and returns the oldest requests, until there are `max_count` of them or they have
    /// reached `max_bytes`. Drops requests whose caller no longer waits.
    pub fn take(&self, max_count: usize, max_bytes: usize) -> Vec<Queued> {
        let mut state = self.state.lock();
        let mut batch = Vec::new();
        let mut bytes = 0;
        while batch.len() < max_count
            && bytes < max_bytes
            && let Some(next) = state.waiting.pop_front()
        {
            state.bytes -= next.bytes;
            if !next.answer.is_closed() {
                bytes += next.bytes;
                batch.push(next);
            }
        }
        batch
    }

    /// Answers all queued requests with an error.
    pub fn fail(&self, error: &ForwardError) {
        for unsent in self.take(usize::MAX, usize::MAX) {
            // A caller that has stopped waiting needs no answer.
            let _ = unsent.answer.send(Err(error.clone()));
        }
    }

    /// Fails all queued and all later requests as never sent.
    pub fn close(&self) {
        self.state.lock().is_closed = true;
        self.fail(&deposed());
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::proto::{Command, Put, command::Op, forward_request::Request};

    fn enter(queue: &ForwardQueue, bytes: usize) -> Option<oneshot::Receiver<ForwardResult>> {
        let put = Put { value: vec![0; bytes].into(), ..Put::default() };
        let command = Command { op: Some(Op::Put(put)), ..Command::default() };
        let request = ForwardRequest {
            request: Some(Request::Command(command)),
            timeout_ms: 1,
            renewer: None,
        };
        let (answer, answered) = oneshot::channel();
        queue.enter(request, answer).ok().map(|_| answered)
    }

    fn tickets(batch: &[Queued]) -> Vec<u64> {
        batch.iter().map(|waiting| waiting.ticket).collect()
    }

    #[test]
    fn withdrawn_and_abandoned_requests_are_not_sent() {
        let queue = ForwardQueue::default();
        let mut waiting = Vec::from_iter((0..4).map(|_| enter(&queue, 1)));
        drop(waiting.remove(2));
        assert!(queue.withdraw(1));
        assert!(!queue.withdraw(1), "it is gone");
        assert_eq!(tickets(&queue.take(9, 999)), [0, 3]);
        assert!(!queue.withdraw(0), "it was sent");
        assert_eq!(queue.state.lock().bytes, 0);
    }

    #[test]
    fn waiting_requests_are_bounded_in_bytes_and_number() {
        let queue = ForwardQueue::default();
        assert!((0..15).all(|_| enter(&queue, 4 << 20).is_some()));
        assert!(enter(&queue, 4 << 20).is_none(), "too many bytes");
        assert!((15..MAX_WAITING).all(|_| enter(&queue, 1).is_some()));
        assert!(enter(&queue, 1).is_none(), "too many requests");
    }

    #[test]
    fn a_batch_ends_at_either_limit() {
        let queue = ForwardQueue::default();
        let _waiting = Vec::from_iter((0..9).map(|_| enter(&queue, 100)));
        assert_eq!(tickets(&queue.take(3, 999)), [0, 1, 2]);
        assert_eq!(tickets(&queue.take(9, 150)), [3, 4]);
        assert_eq!(tickets(&queue.take(9, 1)), [5]);
    }
}
