//! The Watch service: any number of watches on one stream.

use std::{
    collections::VecDeque,
    convert::Infallible,
    task::{Context, Poll},
    time::Duration,
};

use axum::http::header::CONTENT_TYPE;
use futures_util::{StreamExt as _, future::BoxFuture, stream};
use prost::Message as _;
use tokio::time::sleep;
use tonic::{
    Code, Status, Streaming,
    body::Body,
    codec::Codec as _,
    codegen::{Service, http},
    server::NamedService,
};
use tonic_prost::ProstCodec;

use super::{
    Etcd,
    status::Error,
    unary::{GRPC, encoding},
    watch_body::WatchBody,
    watch_ids::{State, Watch, WatchedRange, Watches},
    watch_response::{EncodedWatchResponse, fragments},
};
use crate::{
    api::{admission::Admission, auth::Recheck, budget::Reservation, stamps},
    machine::Right,
    node::{Enforcement, WatchControl, WatchNotices},
    proto::{
        FAILOVER_METADATA, KeyRange, STAMPS_METADATA, Stamp, StampedWatchResponse,
        etcdserverpb::{
            WatchCancelRequest, WatchCreateRequest, WatchRequest, WatchResponse,
            watch_create_request::FilterType, watch_request::RequestUnion,
        },
    },
    watch::{Events, Notice, Refusal, Spec},
};

/// Path of the only call.
pub(super) const PATH: &str = "/etcdserverpb.Watch/Watch";

/// Watch id in responses for a watch that was not created, or for a whole stream.
const NO_WATCH: i64 = -1;

/// Silence after which a client that fails over is told its progress. It resumes from that revision, so
/// only a compaction of newer ones can end its watch.
const FAILOVER_PROGRESS: Duration = Duration::from_secs(1);

/// Cancel reason of a watch whose range contains no key.
const EMPTY_RANGE: &str = "mvcc: watcher range is empty";
const DUPLICATE_ID: &str = "mvcc: duplicate watch ID provided on the WatchStream";

/// The Watch service. Unlike a generated service, it responds with events that are already encoded.
/// They are encoded once for all watches that receive them, and large ones are sent without
/// copying.
#[derive(Debug, Clone)]
pub(super) struct WatchServer {
    pub(super) etcd: Etcd,
    /// Maximum size of a request, in bytes.
    pub(super) max_request_bytes: usize,
}

impl NamedService for WatchServer {
    const NAME: &'static str = "etcdserverpb.Watch";
}

impl Service<http::Request<Body>> for WatchServer {
    type Response = http::Response<Body>;
    type Error = Infallible;
    type Future = BoxFuture<'static, Result<Self::Response, Infallible>>;

    fn poll_ready(&mut self, _cx: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: http::Request<Body>) -> Self::Future {
        let opened = self.open(request);
        Box::pin(async move { Ok(opened.unwrap_or_else(Status::into_http)) })
    }
}

impl WatchServer {
    /// Opens a stream of watches.
    fn open(&self, request: http::Request<Body>) -> Result<http::Response<Body>, Status> {
        if request.uri().path() != PATH {
            return Err(Status::unimplemented(""));
        }
        let encoding = encoding(request.headers())?;
        let wants_stamps = request.headers().contains_key(STAMPS_METADATA);
        let fails_over = request.headers().contains_key(FAILOVER_METADATA);
        let decoder = ProstCodec::<WatchResponse, WatchRequest>::default().decoder();
        let most = Some(self.max_request_bytes);
        let admission = Admission::of(request.extensions()).clone();
        let recheck = Recheck::new(self.etcd.shared.identities.clone(), &admission, false);
        let requests = Streaming::new_request(decoder, request.into_body(), encoding, most);
        let etcd = self.etcd.acting_for(admission.requester.clone());
        let (control, notices, _place) = etcd.watch_stream()?;
        let watching = WatchSession {
            requests: Some(requests),
            control,
            notices,
            watches: Watches::default(),
            ready: VecDeque::new(),
            wants_stamps,
            fails_over,
            admission,
            recheck,
            _place,
            etcd,
        };
        // The consumer of the responses drives this stream (backpressure): while the client takes
        // none, no events are requested from the hub either.
        let responses = stream::unfold(Some(watching), async |watching| {
            let mut watching = watching?;
            match watching.next().await {
                Ok(response) => Some((Ok(response), Some(watching))),
                Err(status) => Some((Err(status), None)),
            }
        });
        let mut response = http::Response::new(Body::new(WatchBody::new(Box::pin(responses))));
        response.headers_mut().insert(CONTENT_TYPE, GRPC);
        Ok(response)
    }
}

/// Stream of watches.
struct WatchSession {
    /// Requests of the client; `None` once it has closed its half of the stream. Events continue
    /// after that.
    requests: Option<Streaming<WatchRequest>>,
    control: WatchControl,
    notices: WatchNotices,
    watches: Watches,
    /// Responses that are sent before anything else.
    ready: VecDeque<EncodedWatchResponse>,
    /// Whether the client reads the responses as [`StampedWatchResponse`]s.
    wants_stamps: bool,
    /// Whether the client has sent [`FAILOVER_METADATA`].
    fails_over: bool,
    /// Sender of the stream. Its credentials are checked for each new watch, as in etcd.
    admission: Admission,
    recheck: Recheck,
    _place: Reservation,
    etcd: Etcd,
}

impl WatchSession {
    /// Returns the next response, or the error that ends the stream.
    async fn next(&mut self) -> Result<EncodedWatchResponse, Status> {
        loop {
            if let Some(response) = self.ready.pop_front() {
                return Ok(response);
            }
            // Progress before the first watch would make its client skip the history that it asks for.
            let owes_progress = self.fails_over && !self.watches.is_empty();
            tokio::select! {
                request = next_request(&mut self.requests), if self.requests.is_some() => {
                    match request? {
                        Some(request) => self.take(request).await?,
                        None => self.requests = None,
                    }
                }
                notice = self.notices.next() => match notice {
                    Some(notice) => {
                        let stamps = self.stamps_of(&notice).await?;
                        self.confirm_rights().await?;
                        self.tell(notice, stamps);
                    }
                    None => return Err(self.ended()),
                },
                () = self.recheck.until_due() => self.confirm_rights().await?,
                () = sleep(FAILOVER_PROGRESS), if owes_progress => {
                    self.control.request_progress().await;
                }
            }
        }
    }

    /// Returns the stamps of the events in a notification, if the client wants them.
    async fn stamps_of(&mut self, notice: &Notice) -> Result<Vec<Stamp>, Status> {
        match notice {
            Notice::Events { events, .. } if self.wants_stamps => {
                // Boxed, so that it does not enlarge the future of every stream.
                self.etcd.sound(Box::pin(stamps::of_events(&self.etcd.view()?, events)).await)
            }
            _ => Ok(Vec::new()),
        }
    }

    /// Cancels the watches that the user may no longer have. Fails if there is no valid user any more.
    async fn confirm_rights(&mut self) -> Result<(), Status> {
        let confirmed = self.recheck.confirm().await.map_err(|lapse| self.etcd.lapsed(lapse));
        let Some(auth) = confirmed? else { return Ok(()) };
        let caller = self.recheck.requester().caller();
        let may_read = |key: &[u8], range_end: &[u8]| {
            auth.check(caller.as_ref(), Right::Read, key, range_end).is_ok()
        };
        for number in self.watches.deny_unless(may_read) {
            self.control.cancel(number).await;
        }
        Ok(())
    }

    /// Returns the error for a stream that the hub has ended.
    fn ended(&self) -> Status {
        if self.etcd.handle().leadership().stopping {
            return Error::Stopped.into();
        }
        if self.etcd.handle().is_marked_corrupt() {
            return Error::Corrupt.into();
        }
        match self.etcd.handle().check_watchable() {
            Ok(()) => Error::TooManyRequests.into(),
            Err(rejected) => self.etcd.unwatchable(rejected),
        }
    }

    async fn take(&mut self, request: RequestUnion) -> Result<(), Status> {
        match request {
            RequestUnion::CreateRequest(create) => self.create(create).await?,
            RequestUnion::CancelRequest(WatchCancelRequest { watch_id }) => {
                if let Some(number) = self.watches.cancel(watch_id) {
                    self.control.cancel(number).await;
                }
            }
            RequestUnion::ProgressRequest(_) => self.control.request_progress().await,
        }
        Ok(())
    }

    async fn create(&mut self, create: WatchCreateRequest) -> Result<(), Status> {
        if let Err(status) = self.check_permission(&create).await {
            return self.refuse(&go_error(&status));
        }
        let Ok(start_revision) = u64::try_from(create.start_revision) else {
            return self.refuse(Error::Compacted.text());
        };
        let spec = spec(&create, start_revision);
        if !is_watchable(&spec) {
            return self.refuse(EMPTY_RANGE);
        }
        let Ok(_place) = self.admission.client().reserve_watch(spec.bytes()) else {
            return self.refuse(&text(Refusal::NodeFull));
        };
        let range =
            WatchedRange { key: spec.key.clone(), range_end: spec.range_end.clone(), _place };
        let watch = Watch {
            id: create.watch_id,
            fragment: create.fragment,
            prev_kv: create.prev_kv,
            state: State::Open,
        };
        match self.watches.add(watch, range) {
            Some(number) => self.control.open(number, spec).await,
            None => return self.refuse(DUPLICATE_ID),
        }
        Ok(())
    }

    /// Checks that the user may read what a watch would show.
    async fn check_permission(&self, create: &WatchCreateRequest) -> Result<(), Status> {
        if self.etcd.handle().enforcement() == Enforcement::Off || mutant!(WatchUnchecked) {
            return Ok(());
        }
        let Spec { key, range_end, .. } = spec(create, 0);
        // The watch begins with later changes, so no read has to be confirmed.
        let check = |etcd: &Etcd| etcd.may_read(&etcd.view()?, &key, &range_end).map(drop);
        self.etcd.check_message(PATH, &self.admission, check).await
    }

    /// Rejects an invalid watch. The stream continues.
    fn refuse(&mut self, why: &str) -> Result<(), Status> {
        let header = Some(self.etcd.header_now()?);
        let refused = WatchResponse {
            header,
            watch_id: NO_WATCH,
            created: true,
            canceled: true,
            cancel_reason: why.to_owned(),
            ..WatchResponse::default()
        };
        self.ready.push_back(refused.into());
        Ok(())
    }

    /// Converts a notification from the hub into responses.
    fn tell(&mut self, notice: Notice, stamps: Vec<Stamp>) {
        let response = match notice {
            Notice::Created { watch, revision } => {
                self.watches.get(watch).map(|Watch { id, .. }| WatchResponse {
                    created: true,
                    ..self.response(id, revision)
                })
            }
            Notice::Refused { watch, revision, why } => {
                self.watches.remove(watch);
                Some(WatchResponse {
                    created: true,
                    canceled: true,
                    cancel_reason: text(why),
                    ..self.response(NO_WATCH, revision)
                })
            }
            Notice::Events { watch, revision, compacted, events } => {
                return self.tell_events(watch, revision, compacted, &events, stamps);
            }
            Notice::Compacted { watch, revision, compacted } => {
                self.watches.remove(watch).map(|Watch { id, .. }| WatchResponse {
                    canceled: true,
                    compact_revision: super::to_wire(compacted),
                    cancel_reason: Error::Compacted.text().to_owned(),
                    ..self.response(id, revision)
                })
            }
            Notice::Cancelled { watch, revision } => {
                self.watches.remove(watch).map(|Watch { id, state, .. }| WatchResponse {
                    canceled: true,
                    cancel_reason: match state {
                        State::Denied => go_error(&Error::PermissionDenied.into()),
                        State::Open | State::Cancelled => String::new(),
                    },
                    ..self.response(id, revision)
                })
            }
            Notice::Progress { watch: NO_WATCH, revision } => {
                Some(self.response(NO_WATCH, revision))
            }
            Notice::Progress { watch, revision } => {
                let watch = self.watches.get(watch).filter(|watch| watch.state == State::Open);
                watch.map(|Watch { id, .. }| self.response(id, revision))
            }
        };
        self.ready.extend(response.map(EncodedWatchResponse::from));
    }

    fn tell_events(
        &mut self,
        watch: i64,
        revision: u64,
        compacted: u64,
        events: &Events,
        stamps: Vec<Stamp>,
    ) {
        let Some(Watch { id, fragment, prev_kv, state: State::Open }) = self.watches.get(watch)
        else {
            return;
        };
        let head = self.response(id, revision);
        if fragment || !stamps.is_empty() {
            let most = if fragment { self.etcd.shared.limits.max_request_bytes } else { u64::MAX };
            let stamps = stamps.into_iter().map(|stamp| {
                let alone = StampedWatchResponse { stamps: vec![stamp], ..Default::default() };
                alone.encode_to_vec().into()
            });
            let parts = stamps.chain(events.encoded_each(prev_kv, compacted));
            self.ready.extend(fragments(head, parts, most));
        } else {
            let events = events.encoded(prev_kv, compacted);
            self.ready.push_back(EncodedWatchResponse { head, events });
        }
    }

    /// Returns a response for a watch without any events, at this revision.
    fn response(&self, watch_id: i64, revision: u64) -> WatchResponse {
        let header = Some(self.etcd.header(revision));
        WatchResponse { header, watch_id, ..WatchResponse::default() }
    }
}

/// Returns an error in the format of Go's gRPC library, which etcd sends as the reason of a denied
/// watch.
fn go_error(status: &Status) -> String {
    let code = match status.code() {
        Code::InvalidArgument => "InvalidArgument".to_owned(),
        Code::PermissionDenied => "PermissionDenied".to_owned(),
        Code::Unauthenticated => "Unauthenticated".to_owned(),
        Code::Unavailable => "Unavailable".to_owned(),
        other => format!("{other:?}"),
    };
    format!("rpc error: code = {code} desc = {}", status.message())
}

/// Returns the text for a refusal by the hub, worded as in etcd where etcd has one.
fn text(refusal: Refusal) -> String {
    match refusal {
        Refusal::EmptyRange => EMPTY_RANGE.to_owned(),
        Refusal::NumberTaken => DUPLICATE_ID.to_owned(),
        Refusal::StreamFull | Refusal::NodeFull => refusal.to_string(),
    }
}

/// Returns the client's next request, skipping empty ones, or `None` when there are no more.
async fn next_request(
    requests: &mut Option<Streaming<WatchRequest>>,
) -> Result<Option<RequestUnion>, Status> {
    let Some(requests) = requests else { return Ok(None) };
    loop {
        match requests.next().await {
            None => return Ok(None),
            Some(Ok(WatchRequest { request_union: Some(request) })) => return Ok(Some(request)),
            Some(Ok(WatchRequest { request_union: None })) => {}
            // The decoder reports a message that is too large as `OutOfRange`.
            Some(Err(status)) if status.code() == Code::OutOfRange => {
                return Err(Status::resource_exhausted(status.message()));
            }
            Some(Err(status)) => return Err(status),
        }
    }
}

fn spec(create: &WatchCreateRequest, start_revision: u64) -> Spec {
    // An empty key stands for the first possible key.
    let first = || b"\0".as_slice().into();
    let has = |filter: FilterType| create.filters.contains(&filter.into());
    Spec {
        key: if create.key.is_empty() { first() } else { create.key.clone() },
        range_end: create.range_end.clone(),
        start_revision,
        prev_kv: create.prev_kv,
        no_put: has(FilterType::Noput),
        no_delete: has(FilterType::Nodelete),
        progress_notify: create.progress_notify,
    }
}

/// Returns whether the range can contain a key.
fn is_watchable(Spec { key, range_end, .. }: &Spec) -> bool {
    KeyRange::from_etcd(key, range_end).is_some()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn empty_ranges_cannot_be_watched() {
        let watchable = |key: &str, range_end: &str| {
            let create = WatchCreateRequest {
                key: key.to_owned().into(),
                range_end: range_end.to_owned().into(),
                ..WatchCreateRequest::default()
            };
            is_watchable(&spec(&create, 0))
        };
        assert!(watchable("a", "") && watchable("a", "\0") && watchable("a", "b"));
        assert!(watchable("", "") && watchable("", "\0"));
        assert!(!watchable("a", "a") && !watchable("b", "a"));
    }

    #[test]
    fn unknown_filters_are_ignored() {
        let filters = vec![FilterType::Nodelete.into(), 77];
        let spec = spec(&WatchCreateRequest { filters, ..WatchCreateRequest::default() }, 3);
        assert!(spec.no_delete && !spec.no_put);
        assert_eq!((spec.key.as_ref(), spec.start_revision), (&b"\0"[..], 3));
    }
}
