//! Checks the conditions that all gRPC calls share, and passes each call to its service.

use std::sync::Arc;

use axum::{body::Body, extract::Request, response::Response};
use futures_util::future::BoxFuture;
use slog::Logger;
use tokio::sync::Semaphore;
use tonic::{Status, codegen::Service as _, service::Routes};

use super::{
    Duration, Etcd, GrpcState, Method, Needs,
    diversion::{self, Diversion},
    encoded_aside,
    hashes::RecentHashes,
    kv::{self, Kv},
    leader, line,
    meter::Meters,
    refusal,
    replay::Replay,
    request_body::Bodies,
    services, snapshot, stream_end, watch,
};
use crate::{
    api::{
        Limits,
        admission::Admission,
        auth::{Denials, Identities, Recheck, Requester, Unidentified},
    },
    metrics::{MethodCounters, Metrics},
};

/// Answers gRPC calls. Clones share their state.
#[derive(Debug, Clone)]
pub(in crate::api) struct Calls {
    etcd: Etcd,
    bodies: Bodies,
    kv: Kv,
    meters: Meters,
    /// The other services. Their calls are rare, or few and long-lived.
    routes: Routes,
}

impl Calls {
    pub(in crate::api) fn new(
        identities: Identities,
        nobody: Requester,
        limits: Limits,
        metrics: Metrics,
        logger: Logger,
    ) -> Self {
        let handle = identities.handle().clone();
        let denials = Denials::new(metrics.clone(), logger.clone());
        let etcd = Etcd {
            requester: nobody,
            shared: Arc::new(GrpcState {
                replay: Replay::follow(handle.clone(), limits.is_etcd),
                handle,
                limits,
                metrics,
                logger,
                identities,
                denials,
                snapshots: Arc::new(Semaphore::new(snapshot::MAX_SNAPSHOTS)),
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
    pub(in crate::api) fn denials(&self) -> Denials {
        self.etcd.shared.denials.clone()
    }

    /// Returns whether permissions are enforced.
    pub(in crate::api) fn is_auth_enabled(&self) -> bool {
        self.etcd.handle().auth_stamp() != 0
    }

    /// Returns the check of the rights on which a lasting call relies.
    pub(in crate::api) fn recheck(&self, method: Method, admission: &Admission) -> Recheck {
        Recheck::new(self.etcd.shared.identities.clone(), admission, method.needs == Needs::Admin)
    }

    /// Returns the refusal of a call that its client should take to another member. Leaves an optional
    /// one in the request, for its service.
    pub(in crate::api) fn divert(&self, method: Method, request: &mut Request) -> Option<Response> {
        let diversion = Diversion::of(&self.etcd, method, request)?;
        if diversion.is_optional {
            request.extensions_mut().insert(diversion);
            return None;
        }
        Some(self.meters.start(method)?.follow(diversion.into_response()))
    }

    /// Returns what the greeting of a new connection waits for, if anything.
    pub(in crate::api) fn greeting_delay(&self) -> Option<BoxFuture<'static, ()>> {
        diversion::greeting_delay(&self.etcd)
    }

    /// Answers one call.
    pub(in crate::api) async fn answer(&self, method: Method, mut request: Request) -> Response {
        let Some(meter) = self.meters.start(method) else {
            return refusal(Status::unimplemented(format!(
                "unknown method {:.200}",
                request.uri().path()
            )));
        };
        // The sender is unknown through no fault of its own, so it gets no other answer.
        if let Some(Unidentified::Rejected(why)) = &Admission::of(request.extensions()).failure
            && method.needs != Needs::Nothing
        {
            // Clients take "no leader" for final, and the cluster of a joining member has one.
            let status = match self.etcd.handle().is_joining() {
                true => self.etcd.not_ready(why.clone()),
                false => self.etcd.rejected(why.clone()),
            };
            return meter.follow(refusal(status));
        }
        let replay = &self.etcd.shared.replay;
        if let Err(status) = replay.ended(self.etcd.handle().request_timeout()).await {
            return meter.follow(refusal(status));
        }
        if !method.for_learners
            && let Err(status) = self.etcd.check_voter()
        {
            return meter.follow(refusal(status));
        }
        let needs_leader = leader::is_required(request.headers());
        if needs_leader && !Box::pin(self.etcd.handle().finds_leader()).await {
            return meter.follow(refusal(self.etcd.no_leader()));
        }
        // Comes after the waits, during which this member may have learnt of its users.
        if let Some(admission) = request.extensions_mut().get_mut::<Admission>() {
            admission.refresh(&self.etcd.shared.identities).await;
        }
        let counters = Arc::clone(&meter.counters);
        let response = match method.duration {
            Duration::Brief => self.serve(method, request, counters).await,
            // Boxed, so that it does not enlarge the future of every call.
            _ => Box::pin(self.serve_lasting(method, request, counters)).await,
        };
        if needs_leader && method.duration == Duration::Stream {
            let handle = self.etcd.handle().clone();
            return meter.follow(response.map(|body| leader::while_led(body, handle)));
        }
        meter.follow(response)
    }

    /// Serves a call that lasts, for as long as its sender has the right to it.
    async fn serve_lasting(
        &self,
        method: Method,
        mut request: Request,
        counters: Arc<MethodCounters>,
    ) -> Response {
        let admission = Admission::of(request.extensions()).clone();
        let deadline = admission.deadline;
        // A stream of watches has rights for each watch, and follows them itself. A stranger has no
        // rights to lose in a call that needs none, and its deadline ends the call.
        let is_rightless = method.needs == Needs::Nothing && deadline.is_some();
        let response = if is_rightless || method.path == watch::PATH {
            self.serve(method, request, counters).await
        } else {
            let mut recheck = self.recheck(method, &admission);
            let requester = recheck.requester().clone();
            request.extensions_mut().insert(Admission { requester, ..admission });
            match recheck.during(self.serve(method, request, counters)).await {
                Ok(response) if method.duration == Duration::Stream => response
                    .map(|body| stream_end::while_permitted(body, recheck, self.etcd.clone())),
                Ok(response) => response,
                Err(lapse) => refusal(as_in_etcd(method, self.etcd.lapsed(lapse))),
            }
        };
        match deadline {
            Some(deadline) => response.map(|body| stream_end::until(body, deadline)),
            None => response,
        }
    }

    /// Passes a call to its service, and logs a denial.
    async fn serve(
        &self,
        method: Method,
        mut request: Request,
        counters: Arc<MethodCounters>,
    ) -> Response {
        let admission = Admission::of(request.extensions());
        let requester = admission.requester.clone();
        let denied = |status: Status| {
            self.etcd.note_denial(method.path, &requester, &status);
            refusal(status)
        };
        if let Err(status) = self.check_needs(method, admission) {
            if admission.failure == Some(Unidentified::WrongPassword) {
                let name = admission.credentials.claimed_name();
                self.denials().note(&requester, name, method.path, status.message());
            }
            return denied(status);
        }
        let body = std::mem::take(request.body_mut());
        // The memory for the body is in use until the service has answered.
        let (body, _memory) =
            self.bodies.bound(body, requester.client(), method.client_streams, counters);
        *request.body_mut() = body;
        if method.path.starts_with(kv::PREFIX) {
            let answered = self.kv.answer(method.path, request, requester.clone()).await;
            return answered.unwrap_or_else(denied);
        }
        let Ok(response) = self.routes.clone().call(request).await;
        if let Some(status) = Status::from_header_map(response.headers()) {
            self.etcd.note_denial(method.path, &requester, &status);
        }
        encoded_aside(response.map(Body::new)).await
    }

    /// Checks what a method needs from everybody.
    fn check_needs(&self, method: Method, admission: &Admission) -> Result<(), Status> {
        // As in etcd, a stream opens with any credentials. Its messages are checked one by one.
        if method.needs == Needs::Nothing || method.client_streams {
            return Ok(());
        }
        if let Some(why) = &admission.failure {
            return Err(as_in_etcd(method, self.etcd.unidentified(why.clone())));
        }
        let caller = || admission.requester.caller();
        let checked = match method.needs {
            Needs::Admin => self.etcd.handle().auth().check_admin(caller().as_ref()),
            Needs::User => self.etcd.handle().auth().check_caller(caller().as_ref()),
            Needs::Nothing | Needs::Service => Ok(()),
        };
        checked.map_err(|refused| self.etcd.refused(refused))
    }
}

/// Returns an error about the user with the code that etcd gives it for this method.
fn as_in_etcd(method: Method, status: Status) -> Status {
    if method.is_own_client() { line::of_own_client(status) } else { status }
}
