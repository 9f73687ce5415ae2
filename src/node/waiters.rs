//! Requests that wait for an answer from the raft task or the apply thread.

use std::{
    collections::HashMap,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use parking_lot::Mutex;
use prost::Message as _;
use tokio::{
    sync::{OwnedSemaphorePermit, Semaphore, oneshot},
    time::{Instant, timeout, timeout_at},
};

use crate::{
    error::Rejected,
    proto::{Outcome, RequestId},
    replica::{Answer, Event},
    transport::{Inbox, OUTCOME_TOO_LARGE, Refused},
};

/// Time that the raft task has to report the outcome of a request that timed out. It answers within
/// a moment unless the process is stalled.
const VERDICT_TIMEOUT: Duration = Duration::from_secs(1);

/// Number of independently locked tables, to reduce lock contention.
const SHARDS: usize = 16;

/// Size up to which an outcome is not counted. The number of requests in flight bounds these.
const SMALL_OUTCOME_BYTES: usize = 16 << 10;

/// An answer, and the memory that is reserved for it until its request takes it.
type Delivery = (Answer, Option<OwnedSemaphorePermit>);

type Shard = HashMap<RequestId, oneshot::Sender<Delivery>>;

/// Table of the requests in flight in this process. Clones share it.
#[derive(Debug, Clone)]
pub(super) struct Waiters {
    shared: Arc<WaiterTable>,
}

#[derive(Debug)]
struct WaiterTable {
    member: u64,
    nonce: u64,
    sequence: AtomicU64,
    /// Maximum bytes of the large outcomes that wait to be sent to followers. The apply thread makes
    /// them faster than a connection takes them. A single larger one takes all of this.
    max_forwarded_bytes: usize,
    /// Those of them that are free.
    forwarded_bytes: Arc<Semaphore>,
    // Locks because tasks register requests, and the raft task and the apply thread complete them.
    // Each is held for one lookup.
    shards: [Mutex<Shard>; SHARDS],
}

impl Waiters {
    /// Creates a table. Its request ids contain this member and a nonce for this start.
    pub fn new(member: u64, nonce: u64, max_forwarded_bytes: usize) -> Self {
        let table = WaiterTable {
            member,
            nonce,
            sequence: AtomicU64::new(1),
            max_forwarded_bytes,
            forwarded_bytes: Arc::new(Semaphore::new(max_forwarded_bytes)),
            shards: std::array::from_fn(|_| Mutex::default()),
        };
        Self { shared: Arc::new(table) }
    }

    /// Completes a request, if anyone still waits for it. Ignores an outcome without a result: the
    /// apply thread has already taken that one.
    pub fn complete(&self, id: &RequestId, answer: Answer) {
        if matches!(answer, Answer::Outcome(Outcome { result: None, .. })) {
            return;
        }
        let waiter = self.shard(id).lock().remove(id);
        if let Some(waiter) = waiter {
            // The waiting task may have been dropped just now.
            let _gone = waiter.send(self.reserve(id, answer));
        }
    }

    /// Reserves memory for a large outcome that goes to a follower. Without memory the outcome is
    /// left out, because the follower gets the same one when it applies the command.
    fn reserve(&self, id: &RequestId, answer: Answer) -> Delivery {
        let bytes = match &answer {
            Answer::Outcome(outcome) if id.member != self.shared.member => outcome.encoded_len(),
            _ => 0,
        };
        if bytes <= SMALL_OUTCOME_BYTES {
            return (answer, None);
        }
        let permits = bytes.min(self.shared.max_forwarded_bytes) as u32;
        match Arc::clone(&self.shared.forwarded_bytes).try_acquire_many_owned(permits) {
            Ok(memory) => (answer, Some(memory)),
            Err(_) => (Answer::Rejected(Rejected::Unknown(OUTCOME_TOO_LARGE.to_owned())), None),
        }
    }

    /// Registers a request that this member forwards, under a new id. It is answered when this
    /// member applies the command.
    pub fn passed_on(&self) -> WaiterGuard<'_> {
        self.enter(self.next_id(), None)
    }

    /// Sends a request to the raft task and waits for its answer until `deadline`, then a moment
    /// longer to learn the outcome. A dropped call cancels the request if that is still possible.
    pub async fn ask(
        &self,
        inbox: &Inbox,
        deadline: Instant,
        event: impl FnOnce(RequestId) -> Event,
    ) -> Answer {
        self.ask_as(self.next_id(), inbox, deadline, event).await
    }

    /// Like [`ask`](Self::ask), for a request that another member gave its id.
    pub async fn ask_as(
        &self,
        id: RequestId,
        inbox: &Inbox,
        deadline: Instant,
        event: impl FnOnce(RequestId) -> Event,
    ) -> Answer {
        if let Some(why) = inbox.suspension() {
            return Answer::Rejected(Rejected::NotApplied(why));
        }
        let mut waiting = self.enter(id, Some(inbox));
        match inbox.request(event(id)) {
            Ok(()) => {}
            Err(Refused::Full) => {
                let why = "too many requests are waiting; try again later".to_owned();
                return Answer::Rejected(Rejected::Overloaded(why));
            }
            Err(Refused::Stopped) => return stopping(),
        }
        match timeout_at(deadline, waiting.answer()).await {
            Ok(answer) => return answer,
            Err(_) => inbox.internal(Event::Cancel(id)),
        }
        let verdict = timeout(VERDICT_TIMEOUT, waiting.answer()).await;
        verdict.unwrap_or_else(|_| unanswered())
    }

    /// Returns a unique request id.
    pub fn next_id(&self) -> RequestId {
        let WaiterTable { member, nonce, sequence, .. } = &*self.shared;
        let sequence = sequence.fetch_add(1, Ordering::Relaxed);
        RequestId { member: *member, nonce: *nonce, sequence }
    }

    fn enter<'a>(&'a self, id: RequestId, asked: Option<&'a Inbox>) -> WaiterGuard<'a> {
        let (sender, receiver) = oneshot::channel();
        self.shard(&id).lock().insert(id, sender);
        WaiterGuard { waiters: self, id, receiver, asked }
    }

    fn shard(&self, id: &RequestId) -> &Mutex<Shard> {
        &self.shared.shards[(id.sequence % SHARDS as u64) as usize]
    }
}

/// Request that waits for its answer. Dropping it removes it from the table.
pub(super) struct WaiterGuard<'a> {
    waiters: &'a Waiters,
    pub id: RequestId,
    receiver: oneshot::Receiver<Delivery>,
    /// Inbox of the raft task, if the request was sent there.
    asked: Option<&'a Inbox>,
}

impl WaiterGuard<'_> {
    /// Waits for the answer. Cancel safe, but must not be called again after it has returned.
    pub async fn answer(&mut self) -> Answer {
        (&mut self.receiver).await.map_or_else(|_| unanswered(), |(answer, _memory)| answer)
    }
}

impl Drop for WaiterGuard<'_> {
    fn drop(&mut self) {
        let unanswered = self.waiters.shard(&self.id).lock().remove(&self.id).is_some();
        if unanswered && let Some(inbox) = self.asked {
            inbox.internal(Event::Cancel(self.id));
        }
    }
}

fn stopping() -> Answer {
    Answer::Rejected(Rejected::NotApplied("this node is stopping; ask another".to_owned()))
}

fn unanswered() -> Answer {
    let why = "this node stopped or stalled before the outcome was known".to_owned();
    Answer::Rejected(Rejected::Unknown(why))
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt as _;

    use super::*;
    use crate::proto::outcome::Result as Is;

    #[test]
    fn a_repeated_request_id_gets_no_empty_outcome() {
        let waiters = Waiters::new(1, 7, 8 << 20);
        let outcome = Outcome { index: 5, result: Some(Is::Revision(9)), ..Outcome::default() };
        let mut first = waiters.passed_on();
        let id = first.id;
        waiters.complete(&id, Answer::Outcome(outcome.clone()));
        // A peer may repeat an id before the replica has reported the outcome.
        let mut again = waiters.enter(id, None);
        waiters.complete(&id, Answer::Outcome(Outcome { index: 5, ..Outcome::default() }));
        let given =
            |answer: Option<Answer>| matches!(answer, Some(Answer::Outcome(it)) if it == outcome);
        assert!(given(first.answer().now_or_never()));
        assert!(again.answer().now_or_never().is_none(), "nothing is known of it yet");
        waiters.complete(&id, Answer::Outcome(outcome.clone()));
        assert!(given(again.answer().now_or_never()));
    }

    #[test]
    fn a_cancelled_waiter_is_removed() {
        let waiters = Waiters::new(1, 7, 8 << 20);
        let id = waiters.passed_on().id;
        assert!(waiters.shard(&id).lock().is_empty());
    }

    /// Completes a new request of `member` with an outcome of about `bytes` bytes.
    fn completed(waiters: &Waiters, member: u64, bytes: usize) -> WaiterGuard<'_> {
        let waiting = waiters.enter(RequestId { member, ..waiters.next_id() }, None);
        let result = Some(Is::Conflict("x".repeat(bytes)));
        waiters.complete(&waiting.id, Answer::Outcome(Outcome { result, ..Outcome::default() }));
        waiting
    }

    fn has_outcome(mut waiting: WaiterGuard<'_>) -> bool {
        match waiting.answer().now_or_never() {
            Some(Answer::Outcome(_)) => true,
            Some(Answer::Rejected(Rejected::Unknown(why))) if why == OUTCOME_TOO_LARGE => false,
            other => panic!("{other:?}"),
        }
    }

    #[test]
    fn large_outcomes_wait_for_followers_only_within_a_limit() {
        let waiters = Waiters::new(1, 7, 8 << 20);
        let first = completed(&waiters, 2, 16 << 20);
        assert!(!has_outcome(completed(&waiters, 3, 1 << 20)));
        assert!(has_outcome(completed(&waiters, 3, 1 << 10)), "a small one");
        assert!(has_outcome(completed(&waiters, 1, 1 << 20)), "one for a client of this member");
        assert!(has_outcome(first));
        assert!(has_outcome(completed(&waiters, 3, 1 << 20)), "the first has been taken");
    }
}
