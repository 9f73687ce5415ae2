//! Plain HTTP API for curl: keys on every path except those under `/-/`.

mod access;
mod body;
mod conditions;
mod decoding;
mod habits;
mod ids;
mod keys;
mod leases;
mod listing;
mod members;
mod operations;
mod options;
mod pages;
mod pair;
mod refusal;
mod response;
mod scrape;
mod target;
mod times;
mod txn;
mod ui;
mod user;
mod watching;

use std::{ops::Deref, sync::Arc};

use axum::{
    body::{Body, HttpBody as _},
    extract::Request,
    http::{Method, request::Parts},
    response::{IntoResponse, Response},
};
use bytes::Bytes;
use slog::Logger;
use tokio::sync::Semaphore;

use super::{
    Limits, Routed,
    admission::{Admission, Subject},
    audit::AuditLine,
    auth::{Credentials, Denials, Identities, ReadGrant, Recheck, Requester, Unidentified},
    http::target::{Needs, Operation, Target},
    reads::{AnswerMemory, NoRoom, ReadSlot, Reads, stop_node},
};
use crate::{
    error::{Fatal, Rejected},
    machine::View,
    metrics::Metrics,
    net::body_guard::holding,
    node::{Enforcement, Handle},
    proto::{Outcome, Refused, command::Op},
    storage::rocks::RocksEngine,
};

pub use super::http::access::Access;
pub(super) use super::http::{
    access::Passed,
    body::BodyReader,
    options::{has_option, lasts},
    refusal::Refusal,
    target::is_for_operators,
};

/// Maximum bytes of keys and values in the response to a read-only transaction.
const MAX_READ_BYTES: usize = 64 << 20;

/// API that acts for one user. Clones share their state.
#[derive(Clone)]
pub(super) struct Api {
    shared: Arc<HttpState>,
    requester: Requester,
}

impl Deref for Api {
    type Target = HttpState;

    fn deref(&self) -> &HttpState {
        &self.shared
    }
}

/// State that all handlers share.
pub(super) struct HttpState {
    handle: Handle,
    max_request_bytes: u64,
    max_txn_ops: usize,
    bodies: BodyReader,
    /// Allows one hash at a time, because hashing reads the whole store.
    hashing: Arc<Semaphore>,
    /// Allows one count of the keys for the metrics at a time.
    counting: Arc<Semaphore>,
    quota_bytes: u64,
    metrics: Metrics,
    logger: Logger,
    identities: Identities,
    denials: Denials,
    /// Whether probes and metrics need a user.
    has_metrics_port: bool,
    /// Whether etcd's pages take precedence over keys of the same name.
    is_etcd: bool,
}

impl HttpState {
    pub(super) fn new(
        identities: Identities,
        limits: &Limits,
        denials: Denials,
        metrics: Metrics,
        logger: Logger,
    ) -> Arc<Self> {
        Arc::new(Self {
            handle: identities.handle().clone(),
            identities,
            denials,
            has_metrics_port: limits.has_metrics_port,
            is_etcd: limits.is_etcd,
            max_request_bytes: limits.max_request_bytes,
            max_txn_ops: limits.max_txn_ops,
            bodies: BodyReader::new(limits.body_idle_timeout),
            hashing: Arc::new(Semaphore::new(1)),
            counting: Arc::new(Semaphore::new(1)),
            quota_bytes: limits.quota_backend_bytes,
            metrics,
            logger,
        })
    }
}

impl Api {
    /// Returns the API that acts for the sender of a request.
    fn for_request(shared: &Arc<HttpState>, head: &Parts) -> Self {
        let requester = Admission::of(&head.extensions).requester.clone();
        Self { shared: Arc::clone(shared), requester }
    }

    /// Returns the API for a request that lasts, and the check of the first range that it reads.
    fn lasting(&self, head: &Parts) -> (Self, Recheck) {
        let recheck = Recheck::new(self.identities.clone(), Admission::of(&head.extensions), false);
        (Self { shared: Arc::clone(&self.shared), requester: recheck.requester().clone() }, recheck)
    }

    fn reads(&self) -> &Reads {
        self.requester.client().reads()
    }

    async fn submit(&self, op: Op) -> Result<Outcome, Refusal> {
        let line = AuditLine::begin(&self.logger, &self.requester, &op);
        let submitted = self.handle.submit_for(self.requester.caller(), op).await;
        if let Some(line) = line {
            line.finish(&submitted);
        }
        Ok(submitted.inspect_err(|_| {
            self.metrics.proposals_failed.inc();
        })?)
    }

    /// Checks that the user is an administrator after everything that was acknowledged so far. When
    /// the request arrived, a member that was behind may not have known of any users.
    async fn confirm_admin(&self) -> Result<(), Refusal> {
        self.handle.catch_up().await?;
        let caller = self.identities.refreshed(&self.requester).await?.caller();
        Ok(self.handle.examine()?.auth().get().check_admin(caller.as_ref())?)
    }

    /// Submits a command that members also issue themselves, so that it is applied without a user.
    async fn submit_as_admin(&self, op: Op) -> Result<Outcome, Refusal> {
        self.confirm_admin().await?;
        self.submit(op).await
    }

    /// Checks that the user may read a key or a range. The result must be confirmed after the read.
    fn may_read(
        &self,
        view: &View<RocksEngine>,
        key: &[u8],
        range_end: &[u8],
    ) -> Result<ReadGrant, Refusal> {
        Ok(self.requester.may_read(view.auth(), key, range_end)?)
    }

    /// Runs a slow read on a blocking thread, after waiting for a scan slot.
    async fn read_aside<T: Send + 'static>(
        &self,
        read: impl FnOnce() -> Result<T, Fatal> + Send + 'static,
    ) -> Result<T, Refusal> {
        self.read_with(self.reads().scan_slot().await, read).await
    }

    /// Runs a read that waits for the disk on a blocking thread, after waiting for a slot.
    async fn read_on_disk<T: Send + 'static>(
        &self,
        read: impl FnOnce() -> Result<T, Fatal> + Send + 'static,
    ) -> Result<T, Refusal> {
        self.read_with(self.reads().disk_slot().await, read).await
    }

    /// Runs a read on a blocking thread, with a slot that was acquired for it.
    async fn read_with<T: Send + 'static>(
        &self,
        slot: ReadSlot,
        read: impl FnOnce() -> Result<T, Fatal> + Send + 'static,
    ) -> Result<T, Refusal> {
        slot.run(read)
            .await
            .ok_or_else(|| Refusal::unavailable("the node is stopping; ask another member"))?
            .map_err(|fatal| self.fail(fatal))
    }

    /// Runs a read as [`Api::read_aside`] does, and reserves memory for its response until that is
    /// sent. If there is too little memory, waits for it and reads again, so that no data is kept
    /// meanwhile.
    ///
    /// `read` takes the maximum bytes of its keys and values. It gets [`MAX_READ_BYTES`] only once
    /// memory is reserved, because several reads build their responses at once.
    async fn read_and_keep(
        &self,
        read: impl Fn(u64) -> Result<Result<Response, Refused>, Fatal> + Clone + Send + 'static,
    ) -> Result<Response, Refusal> {
        let mut memory = None;
        loop {
            let max_bytes = match memory {
                Some(_) => MAX_READ_BYTES as u64,
                None => self.reads().max_buffered_bytes(),
            };
            let attempt = read.clone();
            let needed_bytes = match self.read_aside(move || attempt(max_bytes)).await? {
                Err(Refused::ResponseTooLarge) if memory.is_none() => MAX_READ_BYTES,
                answer => {
                    let answer = answer?;
                    let bytes = body_bytes(&answer);
                    match self.reads().memory_after(memory.take(), bytes) {
                        Ok(memory) => return Ok(keeping(answer, memory)),
                        Err(NoRoom) => bytes,
                    }
                }
            };
            memory = Some(self.reads().memory_later(needed_bytes).await);
        }
    }

    /// Renders the response to a write whose result has `result_bytes` bytes, and reserves memory for
    /// it until it is sent. A large one is rendered on a blocking thread, because the answering
    /// thread could serve nobody else meanwhile.
    async fn answer_to_write(
        &self,
        result_bytes: usize,
        render: impl FnOnce() -> Response + Send + 'static,
    ) -> Result<Response, Refusal> {
        let answer = match self.memory_after_write(result_bytes).await? {
            None => render(),
            Some(memory) => {
                let rendering = tokio::task::spawn_blocking(move || (render(), memory));
                let stopped = |_| Rejected::Unknown("the node is stopping".to_owned());
                rendering.await.map_err(stopped)?.0
            }
        };
        // JSON takes up to six times the bytes of a value.
        let memory = self.memory_after_write(body_bytes(&answer)).await?;
        Ok(keeping(answer, memory))
    }

    /// Reserves memory for the response to a write. Without memory it leaves the outcome open,
    /// because an overload error would claim that nothing was done.
    async fn memory_after_write(&self, bytes: usize) -> Result<Option<AnswerMemory>, Rejected> {
        let memory = self.reads().memory_in_time(bytes, self.handle.request_timeout()).await;
        memory.map_err(|NoRoom| Rejected::Unknown("its answer found no memory".to_owned()))
    }

    /// Handles a failed local read: the node can no longer be trusted and stops.
    fn fail(&self, fatal: Fatal) -> Refusal {
        let refusal = Refusal::internal(
            "storage_failure",
            format!("this node cannot read its disk and stops ({fatal}); ask another member"),
        );
        stop_node(&self.handle, &self.logger, fatal);
        refusal
    }
}

/// Returns the size of a response that was built in memory.
fn body_bytes(answer: &Response) -> usize {
    usize::try_from(answer.body().size_hint().lower()).unwrap_or(usize::MAX)
}

/// Returns a response that holds its memory until it is sent.
fn keeping(answer: Response, memory: Option<AnswerMemory>) -> Response {
    match memory {
        Some(memory) => answer.map(|body| holding(body, memory)),
        None => answer,
    }
}

/// Metrics label of a stream, stored in the extensions of its response. It replaces the label of
/// the target.
#[derive(Debug, Clone, Copy)]
struct RouteLabel(&'static str);

/// Returns the credentials of a request, and what its answer is about.
pub(super) fn credentials(state: &HttpState, request: &Request) -> (Credentials, Subject) {
    let credentials = || Credentials::of_request(request.headers(), request.extensions());
    // Nothing below matters then, and a stream needs its credentials once users are turned on.
    if state.handle.enforcement() == Enforcement::Off || lasts(request) {
        return (credentials(), Subject::Cluster);
    }
    let path = request.uri().path();
    let target = Target::parse(path).ok().filter(|_| !(state.is_etcd && pages::is_reserved(path)));
    let Some(target) = target else { return (Credentials::None, Subject::Member) };
    match needs(state, &target, request.method()) {
        // A probe with a wrong password must not wait for its check.
        Needs::Nothing => (Credentials::None, Subject::Member),
        _ if target.is_about_member(request.method()) => (credentials(), Subject::Member),
        _ => (credentials(), Subject::Cluster),
    }
}

/// Returns the credentials that a target needs on the client port.
fn needs(state: &HttpState, target: &Target, method: &Method) -> Needs {
    match target.needs(method) {
        // These hold no data, and the page has the form for signing in.
        needs if matches!(target, Target::Operation(Operation::Ui | Operation::OpenApi)) => needs,
        Needs::Nothing | Needs::Optional if state.has_metrics_port => Needs::User,
        needs => needs,
    }
}

/// Answers one request.
// Not an async function: its future would store the arguments twice, and this future is moved
// around with every request.
pub(super) fn answer(
    state: &Arc<HttpState>,
    request: Request,
) -> impl Future<Output = Routed> + Send {
    let (mut head, body) = request.into_parts();
    async move {
        if let Some(admission) = head.extensions.get_mut::<Admission>() {
            admission.refresh(&state.identities).await;
        }
        let api = &Api::for_request(state, &head);
        let is_open = api.requester.client().needs_no_user() && api.requester.name().is_none();
        let (route, answer) = match Target::parse(head.uri.path()) {
            _ if api.is_etcd && pages::is_reserved(head.uri.path()) => {
                ("none", Box::pin(pages::answer_reserved(api, &head)).await)
            }
            Ok(Target::Root) if ui::is_visit(&head) => (Operation::Ui.route(), Ok(ui::redirect())),
            Ok(target) if is_open => (target.route(), dispatch(api, target, &head, body).await),
            Ok(target) => (target.route(), Box::pin(permitted(api, target, &head, body)).await),
            Err(refusal) => ("none", Err(refusal)),
        };
        let mut response = answer.unwrap_or_else(IntoResponse::into_response);
        ui::adapt_challenge(&head, &mut response);
        let route = response.extensions().get().map_or(route, |RouteLabel(stream)| stream);
        (response, route)
    }
}

/// Answers a request that may need a user: checks what the target needs from everybody.
async fn permitted(
    api: &Api,
    target: Target,
    head: &Parts,
    body: Body,
) -> Result<Response, Refusal> {
    let needs = needs(api, &target, &head.method);
    let route = target.route();
    let admission = Admission::of(&head.extensions);
    let Admission { requester, credentials, .. } = admission;
    let answer = async {
        check_needs(api, needs, admission)?;
        dispatch(api, target, head, body).await
    };
    answer.await.map_err(|refusal: Refusal| {
        let refusal = refusal.for_user(requester.name(), head, needs == Needs::Admin);
        if refusal.is_denial() {
            let request = format!("{} {route}", head.method);
            api.denials.note(requester, credentials.claimed_name(), &request, refusal.message());
        }
        refusal
    })
}

/// Checks that the sender of a request is what a target needs.
fn check_needs(api: &Api, needs: Needs, admission: &Admission) -> Result<(), Refusal> {
    let Admission { requester, failure, .. } = admission;
    if let Some(why) = failure.as_ref().filter(|_| needs != Needs::Nothing) {
        return Err(why.clone().into());
    }
    if api.identities.is_outdated(requester) {
        return Err(Unidentified::InvalidToken.into());
    }
    match needs {
        Needs::Admin => api.handle.auth().check_admin(requester.caller().as_ref())?,
        Needs::User => api.handle.auth().check_caller(requester.caller().as_ref())?,
        Needs::Nothing | Needs::Optional => {}
    }
    Ok(())
}

/// Answers one request on the port for monitoring, which has probes and metrics only.
pub(super) async fn monitor(state: &Arc<HttpState>, request: Request) -> Routed {
    let (head, _) = request.into_parts();
    let api = &Api::for_request(state, &head);
    let is_read = matches!(head.method, Method::GET | Method::HEAD);
    let (route, answer) = match Target::parse(head.uri.path()) {
        _ if api.is_etcd && pages::is_reserved(head.uri.path()) => {
            ("none", pages::monitor_reserved(api, &head).await)
        }
        Ok(Target::Operation(operation)) if is_read && operation.is_for_monitoring() => {
            (operation.route(), operations::answer(api, operation, &head).await)
        }
        Ok(Target::Key(key)) if is_read && pages::is_page(&key) => (
            "none",
            pages::answer_always(api, &key, &head).await.ok_or_else(Refusal::only_monitoring),
        ),
        Ok(_) => ("none", Err(Refusal::only_monitoring())),
        Err(refusal) => ("none", Err(refusal)),
    };
    let response = answer.unwrap_or_else(IntoResponse::into_response);
    let route = response.extensions().get().map_or(route, |RouteLabel(page)| page);
    (response, route)
}

async fn dispatch(
    api: &Api,
    target: Target,
    head: &Parts,
    body: Body,
) -> Result<Response, Refusal> {
    let allow = target.allow();
    match (target, &head.method) {
        (Target::Key(key), &Method::GET | &Method::HEAD) => {
            match pages::answer(api, &key, head).await {
                Some(page) => Ok(page),
                None => keys::get(api, key, head).await.map(ui::inert),
            }
        }
        (Target::Key(key), &Method::PUT) => keys::put(api, key, head, body).await,
        (Target::Key(key), &Method::DELETE) => keys::delete(api, key, head).await,
        (Target::Key(key), &Method::POST) if target::is_decimal(&key) => {
            members::add_by_url(api, &key, head, body).await
        }
        (Target::Root, &Method::GET | &Method::HEAD) => {
            keys::get(api, Bytes::new(), head).await.map(ui::inert)
        }
        (Target::Root, _) => Err(Refusal::empty_key()),
        (Target::Txn, &Method::POST) => txn::answer(api, head, body).await,
        (Target::Compact, &Method::POST) => operations::compact(api, head, body).await,
        (Target::Leases, &Method::GET | &Method::HEAD) => leases::list(api, head).await,
        (Target::Leases, &Method::POST) => leases::grant(api, head, body).await,
        (Target::Lease(id), &Method::GET | &Method::HEAD) => leases::get(api, id, head).await,
        (Target::Lease(id), &Method::DELETE) => leases::revoke(api, id, head).await,
        (Target::KeepAlive(id), &Method::POST) => leases::keep_alive(api, id, head).await,
        (Target::Members, &Method::GET | &Method::HEAD) => members::list(api, head),
        (Target::Members, &Method::POST) => members::add(api, head, body).await,
        (Target::Member(id), &Method::PUT) => members::set_peer_url(api, id, head, body).await,
        (Target::Member(id), &Method::DELETE) => members::remove(api, id, head).await,
        (Target::Promote(id), &Method::POST) => members::promote(api, id, head).await,
        (Target::Leader(id), &Method::POST) => members::transfer_leader(api, id, head).await,
        (Target::Operation(operation), &Method::GET | &Method::HEAD) => {
            operations::answer(api, operation, head).await
        }
        (_, method) => Err(Refusal::method_not_allowed(method, allow)),
    }
}
