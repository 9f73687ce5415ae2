//! etcd's gRPC API, on the same port as the HTTP API. Each service has its own file.
//!
//! A call passes the gate like every other request. `Calls::answer` then checks the general
//! conditions (whether the call needs a leader, whether a learner may serve it) and passes the call
//! to its service. `Etcd` implements all services.

mod auth;
mod calls;
mod checks;
mod cluster;
mod diversion;
mod election;
mod hashes;
mod health;
mod history;
mod kv;
mod large_answer;
mod leader;
mod lease;
mod line;
mod lock;
mod long_read;
mod maintenance;
mod meter;
mod methods;
mod range_stream;
mod replay;
mod request_body;
mod services;
mod snapshot;
mod standby;
pub mod status;
mod stream_end;
mod unary;
mod watch;
mod watch_body;
mod watch_ids;
mod watch_response;

use std::sync::Arc;

use axum::{body::Body, http::HeaderMap, response::Response};
use futures_util::{StreamExt as _, stream};
use http_body_util::{BodyExt as _, BodyStream, StreamBody};
use prost::Message;
use slog::Logger;
use tokio::{runtime, sync::Semaphore};
use tonic::{Code, Status};

pub use super::etcd::maintenance::{ETCD_VERSION, cluster_version};
pub(super) use super::etcd::{
    calls::Calls,
    large_answer::LargeAnswer,
    methods::{Duration, Method, Needs},
    unary::{GRPC, HEAD_BYTES, message_head},
};
use super::{
    Limits,
    admission::Admission,
    audit::AuditLine,
    auth::{Denials, Identities, Lapse, ReadGrant, Requester, Unidentified},
    budget::{Exhausted, Reservation, Resource},
    etcd::{hashes::RecentHashes, replay::Replay, status::Error},
    reads::{AnswerMemory, NoRoom, ReadSlot, Reads, stop_node},
};
use crate::{
    error::{Fatal, Rejected},
    machine::{Ruled, View, member},
    metrics::Metrics,
    net::body_guard::holding,
    node::{Handle, WatchControl, WatchNotices},
    proto::{
        Caller, Member, Outcome, Refused, command::Op, etcdserverpb::ResponseHeader,
        outcome::Result as Is,
    },
    storage::rocks::RocksEngine,
};

/// Default limit on the operations of a transaction. It applies to each of its three lists, and to
/// the total along any path of nested transactions.
pub const MAX_TXN_OPS: usize = 128;

/// Maximum TTL that a client may request for a lease, in seconds.
pub const MAX_LEASE_TTL_S: i64 = 9_000_000_000;

/// State that all services share. Clones share it too.
#[derive(Debug, Clone)]
pub(super) struct Etcd {
    shared: Arc<GrpcState>,
    /// User for whom this acts.
    requester: Requester,
}

#[derive(Debug)]
struct GrpcState {
    handle: Handle,
    limits: Limits,
    metrics: Metrics,
    logger: Logger,
    identities: Identities,
    denials: Denials,
    snapshots: Arc<Semaphore>,
    /// Allows one rewrite of the data at a time.
    reclaiming: Arc<Semaphore>,
    hashes: RecentHashes,
    replay: Replay,
}

impl Etcd {
    fn handle(&self) -> &Handle {
        &self.shared.handle
    }

    fn reads(&self) -> &Reads {
        self.requester.client().reads()
    }

    /// Returns whether the member was started with etcd's command line.
    fn is_started_as_etcd(&self) -> bool {
        self.shared.limits.is_etcd
    }

    /// Returns the same services, acting for another user.
    fn acting_for(&self, requester: Requester) -> Self {
        Self { shared: Arc::clone(&self.shared), requester }
    }

    /// Returns the same services, acting for the user of a request.
    fn for_request<T>(&self, request: &tonic::Request<T>) -> Self {
        let admission = request.extensions().get::<Admission>();
        // The services themselves act for nobody.
        self.acting_for(admission.map_or(&self.requester, |it| &it.requester).clone())
    }

    /// Opens a stream of watches within the client's budget.
    fn watch_stream(&self) -> Result<(WatchControl, WatchNotices, Reservation), Status> {
        let place = self.requester.client().reserve(Resource::WatchStreams, 1)?;
        let opened = self.handle().watch();
        let (control, notices) = opened.map_err(|rejected| self.unwatchable(rejected))?;
        Ok((control, notices, place))
    }

    /// Returns the error of a member that serves no watches.
    fn unwatchable(&self, rejected: Rejected) -> Status {
        // A member in doubt has no leader, but clients treat that error as final. After this one
        // they resume their watches, and so keep their places in the line for a lock.
        match self.handle().is_in_doubt() {
            true => Status::unavailable("etcdserver: member is in doubt"),
            false => self.rejected(rejected),
        }
    }

    fn lapsed(&self, lapse: Lapse) -> Status {
        match lapse {
            Lapse::Unidentified(why) => self.unidentified(why),
            // Clients that have a password get no token while users are off. After this code they log
            // in and resume their watches; after any other they give up.
            Lapse::Refused(Refused::UserEmpty) => Status::unavailable(Error::UserEmpty.text()),
            Lapse::Refused(refused) => self.refused(refused),
        }
    }

    fn unidentified(&self, why: Unidentified) -> Status {
        status::unidentified(why, self.handle().leadership())
    }

    /// Checks that the user may read a key or a range. The result must be confirmed after the read.
    fn may_read(
        &self,
        view: &View<RocksEngine>,
        key: &[u8],
        range_end: &[u8],
    ) -> Result<ReadGrant, Status> {
        let checked = self.requester.may_read(view.auth(), key, range_end);
        checked.map_err(|refused| self.refused(refused))
    }

    /// Checks that the permissions are still those with which a read began.
    fn confirm(&self, view: &View<RocksEngine>, reading: ReadGrant) -> Result<(), Status> {
        reading.confirm(view.auth()).map_err(|refused| self.refused(refused))
    }

    /// Returns the response header for a revision.
    fn header(&self, revision: u64) -> ResponseHeader {
        let leadership = self.handle().leadership();
        ResponseHeader {
            cluster_id: leadership.cluster_id,
            member_id: leadership.member_id,
            revision: to_wire(revision),
            raft_term: leadership.term,
        }
    }

    /// Returns the response header for the current revision of this member's own state.
    fn header_now(&self) -> Result<ResponseHeader, Status> {
        let revision = self.sound(self.view()?.revision())?;
        Ok(self.header(revision))
    }

    /// Completes a header in which the state machine has set the revision.
    fn complete(&self, header: &mut Option<ResponseHeader>) {
        let revision = header.map_or(0, |header| header.revision);
        *header = Some(ResponseHeader { revision, ..self.header(0) });
    }

    /// Submits a command. Returns its result, and the store's revision after it.
    async fn submit(&self, op: Op) -> Result<(Is, u64), Status> {
        // The state machine would refuse it, but only after it has taken room in every log.
        if self.requester.client().is_stranger() {
            Box::pin(self.catch_up()).await?;
            self.check_user()?;
        }
        let submitted = self.submit_audited(self.requester.caller(), op).await;
        let outcome = submitted.map_err(|rejected| {
            self.shared.metrics.proposals_failed.inc();
            self.rejected(rejected)
        })?;
        match outcome.result {
            Some(Is::Refused(refused)) => {
                Err(status::write_refused(refused.try_into().unwrap_or_default()))
            }
            Some(result) => Ok((result, outcome.store_revision)),
            None => Err(status::unexpected(&outcome)),
        }
    }

    /// Submits a command, and logs it if it is an administrative one.
    async fn submit_audited(&self, caller: Option<Caller>, op: Op) -> Result<Outcome, Rejected> {
        let line = AuditLine::begin(&self.shared.logger, &self.requester, &op);
        let submitted = self.handle().submit_for(caller, op).await;
        if let Some(line) = line {
            line.finish(&submitted);
        }
        submitted
    }

    /// Returns a linearizable view: it shows everything acknowledged before this call.
    async fn read(&self) -> Result<View<RocksEngine>, Status> {
        self.handle().read().await.map_err(|rejected| self.read_failed(rejected))
    }

    /// Returns a linearizable view from which only keys are read.
    async fn read_keys(&self) -> Result<View<RocksEngine>, Status> {
        self.handle().read_keys().await.map_err(|rejected| self.read_failed(rejected))
    }

    fn read_failed(&self, rejected: Rejected) -> Status {
        self.shared.metrics.activity.failed_reads.inc();
        self.rejected(rejected)
    }

    /// Waits until this member has applied everything acknowledged before this call.
    async fn catch_up(&self) -> Result<(), Status> {
        self.handle().catch_up().await.map_err(|rejected| self.rejected(rejected))
    }

    /// Returns a view of this member's own state for operators, even if the member must not serve.
    fn examine(&self) -> Result<View<RocksEngine>, Status> {
        self.handle().examine().map_err(|rejected| self.rejected(rejected))
    }

    /// Returns the error with which this member ends its watch streams.
    fn no_more_notices(&self) -> Status {
        match self.handle().check_watchable() {
            Err(rejected @ Rejected::Corrupt(_)) => self.rejected(rejected),
            Err(rejected) if self.handle().is_in_doubt() => self.unwatchable(rejected),
            _ => Error::Stopped.into(),
        }
    }

    /// Returns the error for a call that requires a leader when there is none.
    fn no_leader(&self) -> Status {
        status::no_leader(self.handle().leadership())
    }

    /// Refuses a call at a learner. etcd's error for that ends watches for good, so a member that is
    /// about to get its vote gives another.
    fn check_voter(&self) -> Result<(), Status> {
        let leadership = self.handle().leadership();
        if !leadership.learner {
            return Ok(());
        }
        let members = self.handle().members();
        let own = member(&members, leadership.member_id);
        if own.is_some_and(Member::stays_learner) {
            return Err(Error::NotForLearner.into());
        }
        Err(diversion::Obstacle::Joining.status())
    }

    /// Returns a view for a serializable read.
    async fn read_stale(&self) -> Result<View<RocksEngine>, Status> {
        self.handle().read_stale().await.map_err(|rejected| self.rejected(rejected))
    }

    /// Returns a view of this member's own state, which may be stale.
    fn view(&self) -> Result<View<RocksEngine>, Status> {
        self.handle().view().map_err(|rejected| self.rejected(rejected))
    }

    /// Runs a read of many keys on a blocking thread, after waiting for a scan slot.
    async fn scan<T: Send + 'static>(
        &self,
        read: impl FnOnce() -> Result<T, Fatal> + Send + 'static,
    ) -> Result<T, Status> {
        self.read_with(self.reads().scan_slot().await, read).await
    }

    /// Runs a slow read on a blocking thread.
    async fn read_with<T: Send + 'static>(
        &self,
        slot: ReadSlot,
        read: impl FnOnce() -> Result<T, Fatal> + Send + 'static,
    ) -> Result<T, Status> {
        self.sound(slot.run(read).await.ok_or(Error::Stopped)?)
    }

    /// Returns a response of any size with the memory to keep it until it is sent. Fails if there
    /// is none.
    fn answer<T: Message>(&self, answer: T) -> Result<tonic::Response<T>, Status> {
        let memory = self.reads().memory(answer.encoded_len());
        let mut response = tonic::Response::new(answer);
        if let Some(memory) = memory.map_err(|NoRoom| Error::TooManyRequests)? {
            response.extensions_mut().insert(memory);
        }
        Ok(response)
    }

    fn rejected(&self, rejected: Rejected) -> Status {
        status::rejected(rejected, self.handle().leadership())
    }

    fn refused(&self, refused: Refused) -> Status {
        status::refused(refused, self.shared.limits.max_response_bytes)
    }

    /// Returns the result of a read. If the disk failed, stops the node.
    fn sound<T>(&self, read: Result<T, Fatal>) -> Result<T, Status> {
        read.map_err(|fatal| {
            stop_node(self.handle(), &self.shared.logger, fatal);
            Error::Stopped.into()
        })
    }

    /// Handles a result as [`Etcd::sound`] does, for reads that the state machine may refuse.
    fn ruled<T>(&self, read: Ruled<T>) -> Result<T, Status> {
        self.sound(read)?.map_err(|refused| self.refused(refused))
    }
}

impl From<Exhausted> for Status {
    fn from(Exhausted: Exhausted) -> Self {
        Error::TooManyRequests.into()
    }
}

/// Encodes the message of a response on a blocking thread if memory is reserved for it, which means
/// that it is large. Encoding it takes a while, during which the answering thread could serve
/// nobody else. The memory stays reserved until the response is sent. If the client disconnects
/// earlier, the encoding holds it until it ends.
async fn encoded_aside(answer: Response) -> Response {
    if answer.extensions().get::<AnswerMemory>().is_none() {
        return answer;
    }
    let (head, mut body) = held(answer).into_parts();
    let encoding = tokio::task::spawn_blocking(move || {
        // The first frame is the whole message.
        let first = runtime::Handle::current().block_on(body.frame());
        (first, body)
    });
    let body = match encoding.await {
        Ok((first, rest)) => {
            let frames = stream::iter(first).chain(BodyStream::new(rest));
            Body::new(StreamBody::new(frames))
        }
        // When the runtime stops, it drops tasks that have not begun.
        Err(_) => Body::empty(),
    };
    Response::from_parts(head, body)
}

/// Returns a response whose body holds its reserved memory until it is sent. The reservation also
/// stays in the extensions, for callers that convert the response to another format.
fn held(answer: Response) -> Response {
    match answer.extensions().get::<AnswerMemory>().cloned() {
        Some(memory) => answer.map(|body| holding(body, memory)),
        None => answer,
    }
}

/// Returns a response that consists of an error.
pub(super) fn refusal(status: Status) -> Response {
    status.into_http()
}

/// Returns the response to a call that admission control refuses.
pub(super) fn overloaded() -> Response {
    refusal(Error::TooManyRequests.into())
}

/// Returns the name of a response's gRPC code, as a metrics label. Only the headers are read, so a
/// stream that fails later counts as `OK`.
pub(super) fn code_label(headers: &HeaderMap) -> &'static str {
    match meter::code(headers).unwrap_or(Code::Ok) {
        Code::Ok => "OK",
        Code::Cancelled => "CANCELLED",
        Code::Unknown => "UNKNOWN",
        Code::InvalidArgument => "INVALID_ARGUMENT",
        Code::DeadlineExceeded => "DEADLINE_EXCEEDED",
        Code::NotFound => "NOT_FOUND",
        Code::AlreadyExists => "ALREADY_EXISTS",
        Code::PermissionDenied => "PERMISSION_DENIED",
        Code::ResourceExhausted => "RESOURCE_EXHAUSTED",
        Code::FailedPrecondition => "FAILED_PRECONDITION",
        Code::Aborted => "ABORTED",
        Code::OutOfRange => "OUT_OF_RANGE",
        Code::Unimplemented => "UNIMPLEMENTED",
        Code::Internal => "INTERNAL",
        Code::Unavailable => "UNAVAILABLE",
        Code::DataLoss => "DATA_LOSS",
        Code::Unauthenticated => "UNAUTHENTICATED",
    }
}

/// Converts a revision to the type in etcd's messages.
fn to_wire(revision: u64) -> i64 {
    i64::try_from(revision).unwrap_or(i64::MAX)
}

#[cfg(test)]
mod tests {
    use std::io;

    use futures_util::poll;
    use tokio::sync::oneshot;

    use super::*;

    #[tokio::test]
    async fn an_encoding_in_progress_keeps_its_memory_after_the_client_disconnects() {
        let reads = Reads::new(&Limits::new(1));
        let memory = reads.memory(1 << 30).expect("nothing is taken").expect("all there is");
        let (finish, finished) = oneshot::channel::<()>();
        let message = stream::once(async move {
            let _ = finished.await;
            io::Result::Ok("a large message")
        });
        let mut answer = Response::new(Body::from_stream(message));
        answer.extensions_mut().insert(memory);
        let mut encoding = Box::pin(encoded_aside(answer));
        assert!(poll!(&mut encoding).is_pending());
        drop(encoding);
        assert!(reads.memory(1 << 20).is_err());
        finish.send(()).expect("it is still being encoded");
        let free = reads.memory_in_time(1 << 20, std::time::Duration::from_secs(60)).await;
        assert!(free.is_ok(), "it is let go when the encoding has ended");
    }
}
