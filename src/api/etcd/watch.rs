//! The Watch service: any number of watches on one stream.

use std::{
    collections::{HashMap, VecDeque},
    convert::Infallible,
    task::{Context, Poll},
};

use axum::http::header::CONTENT_TYPE;
use futures_util::{StreamExt as _, future::BoxFuture, stream};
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
    watch_response::{EncodedWatchResponse, fragments},
};
use crate::{
    api::auth::Credentials,
    net::identity::Origin,
    node::{WatchControl, WatchNotices},
    proto::{
        KeyRange,
        etcdserverpb::{
            WatchCancelRequest, WatchCreateRequest, WatchRequest, WatchResponse,
            watch_create_request::FilterType, watch_request::RequestUnion,
        },
    },
    watch::{Events, Notice, Refusal, Spec},
};

/// Path of the only call.
const PATH: &str = "/etcdserverpb.Watch/Watch";

/// Watch id in responses for a watch that was not created, or for a whole stream.
const NO_WATCH: i64 = -1;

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
        let decoder = ProstCodec::<WatchResponse, WatchRequest>::default().decoder();
        let most = Some(self.max_request_bytes);
        let origin = request.extensions().get().copied();
        let credentials = request.extensions().get().cloned().unwrap_or(Credentials::None);
        let requests = Streaming::new_request(decoder, request.into_body(), encoding, most);
        let etcd = self.etcd.clone();
        let opened = etcd.handle().watch();
        let (control, notices) = opened.map_err(|rejected| etcd.rejected(rejected))?;
        let watching = WatchSession {
            requests: Some(requests),
            control,
            notices,
            watches: Watches::default(),
            ready: VecDeque::new(),
            credentials,
            origin,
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
    /// Credentials with which the client opened the stream.
    credentials: Credentials,
    origin: Option<Origin>,
    etcd: Etcd,
}

impl WatchSession {
    /// Returns the next response, or the error that ends the stream.
    async fn next(&mut self) -> Result<EncodedWatchResponse, Status> {
        loop {
            if let Some(response) = self.ready.pop_front() {
                return Ok(response);
            }
            tokio::select! {
                request = next_request(&mut self.requests), if self.requests.is_some() => {
                    match request? {
                        Some(request) => self.take(request).await?,
                        None => self.requests = None,
                    }
                }
                notice = self.notices.next() => match notice {
                    Some(notice) => self.tell(notice),
                    None => return Err(self.ended()),
                }
            }
        }
    }

    /// Returns the error for a stream that the hub has ended.
    fn ended(&self) -> Status {
        if self.etcd.handle().leadership().stopping {
            return Error::Stopped.into();
        }
        if self.etcd.handle().is_marked_corrupt() {
            return Error::Corrupt.into();
        }
        Error::TooManyRequests.into()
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
        let watch = Watch {
            id: create.watch_id,
            fragment: create.fragment,
            prev_kv: create.prev_kv,
            cancelled: false,
        };
        match self.watches.add(watch) {
            Some(number) => self.control.open(number, spec).await,
            None => return self.refuse(DUPLICATE_ID),
        }
        Ok(())
    }

    /// Checks that the user may read what a watch would show. As in etcd, a watch that was created
    /// goes on when the permission is revoked.
    async fn check_permission(&self, create: &WatchCreateRequest) -> Result<(), Status> {
        if self.etcd.handle().auth_stamp() == 0 || mutant!(WatchUnchecked) {
            return Ok(());
        }
        let Spec { key, range_end, .. } = spec(create, 0);
        // The watch begins with later changes, so no read has to be confirmed.
        let check = |etcd: &Etcd| etcd.may_read(&etcd.view()?, &key, &range_end).map(drop);
        self.etcd.check_message(PATH, &self.credentials, self.origin, check).await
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
    fn tell(&mut self, notice: Notice) {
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
                return self.tell_events(watch, revision, compacted, &events);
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
                self.watches.remove(watch).map(|Watch { id, .. }| WatchResponse {
                    canceled: true,
                    ..self.response(id, revision)
                })
            }
            Notice::Progress { watch: NO_WATCH, revision } => {
                Some(self.response(NO_WATCH, revision))
            }
            Notice::Progress { watch, revision } => {
                let watch = self.watches.get(watch).filter(|watch| !watch.cancelled);
                watch.map(|Watch { id, .. }| self.response(id, revision))
            }
        };
        self.ready.extend(response.map(EncodedWatchResponse::from));
    }

    fn tell_events(&mut self, watch: i64, revision: u64, compacted: u64, events: &Events) {
        let Some(Watch { id, fragment, prev_kv, cancelled: false }) = self.watches.get(watch)
        else {
            return;
        };
        let head = self.response(id, revision);
        if fragment {
            let most = self.etcd.shared.limits.max_request_bytes;
            self.ready.extend(fragments(head, events.encoded_each(prev_kv, compacted), most));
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

/// Options of a watch.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Watch {
    /// Id that the client knows.
    id: i64,
    fragment: bool,
    prev_kv: bool,
    /// Whether the client has cancelled the watch. Its id is free again.
    cancelled: bool,
}

/// Watches of a stream. The hub identifies them by numbers that are never reused, because the
/// client may reuse its ids.
#[derive(Debug, Default)]
struct Watches {
    by_number: HashMap<i64, Watch>,
    numbers: HashMap<i64, i64>,
    next_number: i64,
    next_id: i64,
}

impl Watches {
    /// Adds a watch. Chooses its id if that is 0. Returns its number, or `None` when the id is
    /// taken.
    fn add(&mut self, mut watch: Watch) -> Option<i64> {
        if watch.id == 0 {
            while self.numbers.contains_key(&self.next_id) {
                self.next_id += 1;
            }
            watch.id = self.next_id;
            self.next_id += 1;
        }
        if self.numbers.contains_key(&watch.id) {
            return None;
        }
        let number = self.next_number;
        self.next_number += 1;
        self.numbers.insert(watch.id, number);
        self.by_number.insert(number, watch);
        Some(number)
    }

    fn get(&self, number: i64) -> Option<Watch> {
        self.by_number.get(&number).copied()
    }

    /// Marks a watch as cancelled, so that no more events are sent for it. Returns its number, or
    /// `None` if no watch has this id.
    fn cancel(&mut self, id: i64) -> Option<i64> {
        let number = self.numbers.remove(&id)?;
        if let Some(watch) = self.by_number.get_mut(&number) {
            watch.cancelled = true;
        }
        Some(number)
    }

    fn remove(&mut self, number: i64) -> Option<Watch> {
        let watch = self.by_number.remove(&number)?;
        if !watch.cancelled {
            self.numbers.remove(&watch.id);
        }
        Some(watch)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn watch(id: i64) -> Watch {
        Watch { id, fragment: false, prev_kv: false, cancelled: false }
    }

    #[test]
    fn generated_watch_ids_skip_those_in_use() {
        let mut watches = Watches::default();
        let mut add = |id| watches.add(watch(id));
        let numbers = [add(1), add(0), add(0), add(0)].map(|number| number.expect("a free id"));
        assert_eq!(add(1), None);
        let ids = numbers.map(|number| watches.get(number).expect("a watch").id);
        assert_eq!(ids, [1, 0, 2, 3]);
    }

    #[test]
    fn a_cancelled_watch_id_can_be_reused_at_once() {
        let mut watches = Watches::default();
        let old = watches.add(watch(5)).expect("a free id");
        assert_eq!(watches.cancel(5), Some(old));
        assert_eq!(watches.cancel(5), None);
        let new = watches.add(watch(5)).expect("free again");
        assert!(new != old && watches.get(old).expect("not confirmed yet").cancelled);
        assert_eq!(watches.remove(old).map(|watch| watch.id), Some(5));
        assert_eq!(watches.cancel(5), Some(new), "the new one is still known");
    }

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
