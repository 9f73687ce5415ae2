//! etcd's gRPC API, on the same port as the HTTP API. Each service has its own file.
//!
//! A call passes the gate like every other request. `Calls::answer` then checks the general
//! conditions (whether the call needs a leader, whether a learner may serve it) and passes the call
//! to its service. `Etcd` implements all services.

mod auth;
mod checks;
mod cluster;
mod election;
mod hashes;
mod health;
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
pub mod status;
mod unary;
mod watch;
mod watch_body;
mod watch_response;

use std::sync::Arc;

use axum::{body::Body, extract::Request, http::HeaderMap, response::Response};
use futures_util::{StreamExt as _, stream};
use http_body_util::{BodyExt as _, BodyStream, StreamBody};
use prost::Message;
use slog::Logger;
use tokio::{runtime, sync::Semaphore};
use tonic::{Code, Status, codegen::Service as _, service::Routes};

pub use super::etcd::maintenance::{ETCD_VERSION, cluster_version};
pub(super) use super::etcd::methods::{Duration, Method, Needs};
pub(super) use super::etcd::{
    large_answer::LargeAnswer,
    unary::{GRPC, HEAD_BYTES, message_head},
};
use super::{
    Limits,
    auth::{Credentials, Denials, Identities, ReadGrant, Requester, Unidentified},
    etcd::{
        hashes::RecentHashes, kv::Kv, meter::Meters, replay::Replay, request_body::Bodies,
        status::Error,
    },
    reads::{AnswerMemory, NoRoom, ReadSlot, Reads, stop_node},
};
use crate::{
    error::{Fatal, Rejected},
    machine::{Ruled, View},
    metrics::Metrics,
    net::body_guard::holding,
    node::Handle,
    proto::{Refused, command::Op, etcdserverpb::ResponseHeader, outcome::Result as Is},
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
    reads: Reads,
    identities: Identities,
    denials: Denials,
    snapshots: Arc<Semaphore>,
    /// Limits the waits for locks and elections, to as many as there may be long-running calls.
    waits: Arc<Semaphore>,
    /// Allows one rewrite of the data at a time.
    reclaiming: Arc<Semaphore>,
    hashes: RecentHashes,
    /// Present if the member was started as etcd.
    replay: Option<Replay>,
}

impl Etcd {
    fn handle(&self) -> &Handle {
        &self.shared.handle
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
        // Without an identity, the request has no permissions.
        self.acting_for(request.extensions().get().cloned().unwrap_or_default())
    }

    /// Returns the user with these credentials.
    async fn identify(&self, credentials: &Credentials) -> Result<Requester, Status> {
        let identified = self.shared.identities.identify(credentials).await;
        identified.map_err(|why| self.unidentified(why))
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
        let submitted = self.handle().submit_for(self.requester.caller(), op).await;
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
        let error = if self.handle().is_marked_corrupt() { Error::Corrupt } else { Error::Stopped };
        error.into()
    }

    /// Returns the error for a call that requires a leader when there is none.
    fn no_leader(&self) -> Status {
        // Clients treat "no leader" as final. On any other error they go to another member.
        let is_stopping = self.handle().leadership().stopping;
        if is_stopping { Error::Stopped.into() } else { Error::NoLeader.into() }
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
        self.read_with(self.shared.reads.scan_slot().await, read).await
    }

    /// Runs a slow read on a blocking thread.
    async fn read_with<T: Send + 'static>(
        &self,
        slot: ReadSlot,
        read: impl FnOnce() -> Result<T, Fatal> + Send + 'static,
    ) -> Result<T, Status> {
        self.sound(slot.run(read).await.ok_or(Error::Stopped)?)
    }

    /// Reserves memory to keep a response until it is sent, if it needs any.
    fn memory_for(&self, answer: &impl Message) -> Result<Option<AnswerMemory>, Status> {
        let memory = self.shared.reads.memory(answer.encoded_len());
        memory.map_err(|NoRoom| Error::TooManyRequests.into())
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

/// Answers gRPC calls. Clones share their state.
#[derive(Debug, Clone)]
pub(super) struct Calls {
    etcd: Etcd,
    bodies: Bodies,
    kv: Kv,
    meters: Meters,
    /// The other services. Their calls are rare, or few and long-lived.
    routes: Routes,
}

impl Calls {
    pub(super) fn new(
        handle: Handle,
        limits: Limits,
        reads: Reads,
        metrics: Metrics,
        logger: Logger,
    ) -> Self {
        let waits = limits.max_lasting.min(Semaphore::MAX_PERMITS);
        let identities = Identities::new(handle.clone(), limits.authentication.clone());
        let denials = Denials::new(metrics.clone(), logger.clone());
        let etcd = Etcd {
            requester: Requester::default(),
            shared: Arc::new(GrpcState {
                replay: limits.is_etcd.then(|| Replay::follow(handle.clone())),
                handle,
                limits,
                metrics,
                logger,
                reads,
                identities,
                denials,
                snapshots: Arc::new(Semaphore::new(snapshot::MAX_SNAPSHOTS)),
                waits: Arc::new(Semaphore::new(waits)),
                reclaiming: Arc::new(Semaphore::new(1)),
                hashes: RecentHashes::default(),
            }),
        };
        let most = services::max_message_bytes(&etcd);
        let bodies = Bodies::new(&etcd.shared.limits, most);
        let kv = Kv { etcd: etcd.clone(), max_request_bytes: most };
        let routes = services::routes(&etcd, most);
        let meters = Meters::new(&etcd.shared.metrics);
        Self { etcd, bodies, kv, meters, routes }
    }

    /// Returns the log of denied requests, which all protocols share.
    pub(super) fn denials(&self) -> Denials {
        self.etcd.shared.denials.clone()
    }

    /// Returns whether permissions are enforced.
    pub(super) fn is_auth_enabled(&self) -> bool {
        self.etcd.handle().auth_stamp() != 0
    }

    /// Answers one call.
    pub(super) async fn answer(&self, method: Method, mut request: Request) -> Response {
        let Some(meter) = self.meters.start(method) else {
            return refusal(Status::unimplemented(format!(
                "unknown method {:.200}",
                request.uri().path()
            )));
        };
        if let Some(replay) = &self.etcd.shared.replay
            && let Err(status) = replay.ended(self.etcd.handle().request_timeout()).await
        {
            return meter.follow(refusal(status));
        }
        let leadership = self.etcd.handle().leadership();
        if leadership.learner && !method.for_learners {
            return meter.follow(refusal(Error::NotForLearner.into()));
        }
        let needs_leader = leader::is_required(request.headers());
        if needs_leader && !Box::pin(self.etcd.handle().finds_leader()).await {
            return meter.follow(refusal(self.etcd.no_leader()));
        }
        let origin = request.extensions().get().copied();
        let requester = match self.admit(method, &mut request).await {
            Ok(requester) => requester,
            Err(status) => {
                let requester = request.extensions_mut().remove().unwrap_or_default();
                self.etcd.note_denial(method.path, &requester, origin, &status);
                return meter.follow(refusal(status));
            }
        };
        let (body, counters) = (std::mem::take(request.body_mut()), Arc::clone(&meter.counters));
        let (body, memory) = self.bodies.bound(body, method.client_streams, counters);
        *request.body_mut() = body;
        let response = match method.path.starts_with(kv::PREFIX) {
            true => {
                let answered = self.kv.answer(method.path, request, requester.clone()).await;
                answered.unwrap_or_else(|status| {
                    self.etcd.note_denial(method.path, &requester, origin, &status);
                    refusal(status)
                })
            }
            false => {
                let Ok(response) = self.routes.clone().call(request).await;
                if let Some(status) = Status::from_header_map(response.headers()) {
                    self.etcd.note_denial(method.path, &requester, origin, &status);
                }
                encoded_aside(response.map(Body::new)).await
            }
        };
        // The memory for the request body is in use until here.
        drop(memory);
        if needs_leader && method.duration == Duration::Stream {
            let handle = self.etcd.handle().clone();
            return meter.follow(response.map(|body| leader::while_led(body, handle)));
        }
        meter.follow(response)
    }
}

impl Calls {
    /// Identifies the user who sent a call, and checks what the method needs from everybody. Puts the
    /// user into the extensions of the request. The messages of a stream are checked one by one, so
    /// its extensions get the credentials.
    async fn admit(&self, method: Method, request: &mut Request) -> Result<Requester, Status> {
        if method.client_streams {
            let credentials = Credentials::of_call(request.headers(), request.extensions());
            request.extensions_mut().insert(credentials);
            return Ok(Requester::default());
        }
        let handle = self.etcd.handle();
        if handle.auth_stamp() == 0 || method.needs == Needs::Nothing {
            return Ok(Requester::default());
        }
        // Boxed, so that it does not enlarge the future of every call.
        Box::pin(async {
            let credentials = Credentials::of_call(request.headers(), request.extensions());
            let identified = self.etcd.identify(&credentials).await;
            let requester = identified.map_err(|status| match method.is_own_client() {
                true => line::of_own_client(status),
                false => status,
            })?;
            let (auth, caller) = (handle.auth(), requester.caller());
            let checked = match method.needs {
                Needs::Admin => auth.check_admin(caller.as_ref()),
                Needs::User => auth.check_caller(caller.as_ref()),
                Needs::Nothing | Needs::Service => Ok(()),
            };
            request.extensions_mut().insert(requester.clone());
            checked.map_err(|refused| self.etcd.refused(refused))?;
            Ok(requester)
        })
        .await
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
        let reads = Reads::new();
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
