//! Handles `GET /{key}?watch`: streams changes as they happen, as JSON lines or as server-sent
//! events.
//!
//! Each line or event holds one revision with all its changes. A client that has read it completely
//! can resume from the next revision.

use std::{convert::Infallible, future::pending, io::Write, time::Duration};

use axum::{
    body::Body,
    http::{
        HeaderMap, HeaderName, HeaderValue,
        header::{ACCEPT, CACHE_CONTROL, CONTENT_TYPE},
        request::Parts,
    },
    response::Response,
};
use bytes::Bytes;
use futures_util::{future::BoxFuture, stream};
use metastore_client::time::Time;
use serde::{Serialize, Serializer, ser::SerializeMap};
use tokio::time::timeout;

use super::{
    Api, RouteLabel,
    options::Options,
    pair::{entry, record},
    refusal::Refusal,
    response::{JSON_LINES, REVISION},
    times::{self, Past, StampFields, Stamped},
};
use crate::{
    api::{
        ACCEL_BUFFERING, UNBUFFERED,
        auth::Recheck,
        budget::{Exhausted, Reservation, Resource, WatchPlace},
        stamps,
    },
    node::{Handle, WatchControl, WatchNotices},
    proto::{KeyRecord, Refused, Stamp, prefix_range},
    watch::{Event, Events, Notice, Spec},
};

/// Interval of silence after which an empty line or comment is sent, so that proxies do not close
/// the connection as idle.
const KEEP_ALIVE: Duration = Duration::from_secs(30);

/// Header with the last revision that a browser has seen, sent when it reconnects.
const LAST_EVENT_ID: HeaderName = HeaderName::from_static("last-event-id");

/// Size in bytes after which a piece is sent, even within a line, because one revision may change
/// millions of keys.
const PIECE_BYTES: usize = 64 << 10;

const EVENT_STREAM: &str = "text/event-stream";

const KNOWN: &str = "watch accepts prefix, revision, since, prev and require_leader";

const NO_LEADER: &str = "this member has no leader, so it may miss changes; watch another member";

/// Id of the only watch of a stream.
const WATCH: i64 = 0;

/// Parsed request for a watch.
#[derive(Debug, PartialEq, Eq)]
struct Request {
    spec: Spec,
    /// Time from which on changes are wanted, in place of the start revision.
    since: Option<Time>,
    form: Form,
    requires_leader: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Form {
    JsonLines,
    ServerSentEvents,
}

impl Request {
    fn parse(key: Bytes, mut options: Options, headers: &HeaderMap) -> Result<Self, Refusal> {
        let prefix = options.flag("prefix")?;
        if key.is_empty() && !prefix {
            return Err(Refusal::empty_key());
        }
        let prev_kv = options.flag("prev")?;
        let requires_leader = options.flag("require_leader")?;
        let asked = options.past("since")?;
        options.finish(KNOWN)?;
        // A browser reconnects with its original URL, so the header takes precedence over the
        // query.
        let (start, since) = match last_event_id(headers)?.map(Past::Revision).or(asked) {
            Some(Past::Revision(revision)) => (revision, None),
            Some(Past::Time(time)) => (0, Some(time)),
            None => (0, None),
        };
        let (key, range_end) = if prefix { prefix_range(&key) } else { (key, Bytes::new()) };
        let spec = Spec {
            key,
            range_end,
            start_revision: start.unsigned_abs(),
            prev_kv,
            progress_notify: true,
            ..Spec::default()
        };
        let form = if wants_events(headers) { Form::ServerSentEvents } else { Form::JsonLines };
        Ok(Self { spec, since, form, requires_leader })
    }
}

/// Returns the revision after the one in `Last-Event-ID`.
fn last_event_id(headers: &HeaderMap) -> Result<Option<i64>, Refusal> {
    let Some(id) = headers.get(LAST_EVENT_ID) else { return Ok(None) };
    if id.is_empty() {
        return Ok(None);
    }
    let revision = id.to_str().ok().and_then(|id| id.parse::<i64>().ok());
    match revision.and_then(|revision| revision.checked_add(1)) {
        Some(next) if next > 0 => Ok(Some(next)),
        _ => Err(Refusal::bad_request(
            "invalid_event_id",
            "Last-Event-ID is not a revision; send the id of the last event, or none",
        )),
    }
}

fn wants_events(headers: &HeaderMap) -> bool {
    headers.get_all(ACCEPT).iter().filter_map(|accept| accept.to_str().ok()).any(|accept| {
        accept.split(',').any(|range| {
            let media_type = range.split(';').next().unwrap_or_default().trim();
            media_type.eq_ignore_ascii_case(EVENT_STREAM)
        })
    })
}

/// Answers `?watch` once the watch is registered.
pub(super) async fn answer(
    api: &Api,
    key: Bytes,
    options: Options,
    head: &Parts,
) -> Result<Response, Refusal> {
    let Request { mut spec, since, form, requires_leader } =
        Request::parse(key, options, &head.headers)?;
    let (api, recheck) = api.lasting(head);
    let start = check_start(&api, &spec, since).await?;
    if requires_leader && !api.handle.finds_leader().await {
        return Err(Refusal::unavailable(NO_LEADER));
    }
    spec.start_revision = start;
    let prev = spec.prev_kv;
    let _places = reserve_places(&api, &spec).map_err(|Exhausted| {
        Refusal::overloaded(
            "too many watches are open on this node; close some, or use another member",
        )
    })?;
    let (control, mut notices) = api.handle.watch()?;
    control.open(WATCH, spec).await;
    let revision = match notices.next().await {
        Some(Notice::Created { revision, .. }) => revision,
        Some(Notice::Refused { why, .. }) => return Err(Refusal::overloaded(why.to_string())),
        _ => {
            api.handle.check_sound()?;
            return Err(Refusal::unavailable("the node is stopping; watch another member"));
        }
    };
    let writer = Writer { form, prev };
    // A watch that starts in the past has not reached this revision yet.
    let first = if start == 0 { writer.progress(revision) } else { writer.silence() };
    let leader_lost = Box::pin(until_leader_lost(api.handle.clone(), requires_leader));
    let watching = WatchSession {
        writer,
        notices,
        leader_lost,
        telling: None,
        api,
        recheck,
        _places,
        _control: control,
    };
    let body = stream::unfold((Some(first), Some(watching)), async |(first, watching)| {
        let mut watching = watching?;
        if let Some(first) = first {
            return Some((Ok(first), (None, Some(watching))));
        }
        let (bytes, goes_on) = watching.next().await;
        Some((Ok::<_, Infallible>(bytes), (None, goes_on.then_some(watching))))
    });
    let mut response = Response::new(Body::from_stream(body));
    response.extensions_mut().insert(RouteLabel("/{key}?watch"));
    let headers = response.headers_mut();
    let content_type = match form {
        Form::JsonLines => JSON_LINES,
        Form::ServerSentEvents => HeaderValue::from_static(EVENT_STREAM),
    };
    headers.insert(CONTENT_TYPE, content_type);
    headers.insert(CACHE_CONTROL, HeaderValue::from_static("no-store"));
    headers.insert(ACCEL_BUFFERING, UNBUFFERED);
    headers.insert(REVISION, HeaderValue::from(revision));
    Ok(response)
}

/// Returns the revision at which a watch begins. One that cannot begin is refused with a status,
/// instead of with an error in a stream.
async fn check_start(api: &Api, spec: &Spec, since: Option<Time>) -> Result<u64, Refusal> {
    // A member that lags would begin too early.
    let view = if since.is_some() { api.handle.read_keys().await? } else { api.handle.view()? };
    // The watch begins with later changes, so no read has to be confirmed.
    let _permitted = api.may_read(&view, &spec.key, &spec.range_end)?;
    let start = match since {
        Some(time) => times::revision_at(api, &view, time.just_before()).await?.unsigned_abs() + 1,
        None => spec.start_revision,
    };
    let compacted = view.compacted().map_err(|fatal| api.fail(fatal))?;
    if start > 0 && start < compacted { Err(Refused::Compacted.into()) } else { Ok(start) }
}

/// Waits until a required leader is lost. A stop ends the watch by itself, after its last events.
async fn until_leader_lost(handle: Handle, is_required: bool) {
    if !is_required || !handle.until_leader_lost().await {
        pending::<()>().await;
    }
}

fn reserve_places(api: &Api, spec: &Spec) -> Result<(Reservation, WatchPlace), Exhausted> {
    let client = api.requester.client();
    Ok((client.reserve(Resource::WatchStreams, 1)?, client.reserve_watch(spec.bytes())?))
}

/// Running watch.
struct WatchSession {
    writer: Writer,
    notices: WatchNotices,
    leader_lost: BoxFuture<'static, ()>,
    /// Changes that are partly written.
    telling: Option<EventCursor>,
    api: Api,
    recheck: Recheck,
    _places: (Reservation, WatchPlace),
    /// Dropping this ends the watch.
    _control: WatchControl,
}

impl WatchSession {
    /// Returns the next bytes to send, and whether the stream continues after them.
    async fn next(&mut self) -> (Bytes, bool) {
        if let Some(telling) = self.telling.take() {
            return (self.tell(telling), true);
        }
        let end = |refusal: Refusal| (self.writer.end(&refusal), false);
        let waited = tokio::select! {
            waited = self.recheck.during(timeout(KEEP_ALIVE, self.notices.next())) => waited,
            () = &mut self.leader_lost => return end(Refusal::unavailable(NO_LEADER)),
        };
        let notice = match waited {
            Ok(Ok(notice)) => notice,
            Ok(Err(_silent)) => return (self.writer.silence(), true),
            Err(lapse) => return end(lapse.into()),
        };
        match notice {
            Some(Notice::Events { compacted, events, .. }) => match stamps_of(&self.api, &events)
                .await
            {
                Ok(stamps) => (self.tell(EventCursor { events, stamps, compacted, next: 0 }), true),
                Err(refusal) => end(refusal),
            },
            Some(Notice::Progress { revision, .. }) => (self.writer.progress(revision), true),
            Some(Notice::Compacted { .. }) => end(Refused::Compacted.into()),
            Some(Notice::Created { .. }) => (self.writer.silence(), true),
            Some(Notice::Refused { why, .. }) => end(Refusal::overloaded(why.to_string())),
            Some(Notice::Cancelled { .. }) | None => end(self.ended()),
        }
    }

    /// Writes the next piece of the changes, and keeps the rest for the next call.
    fn tell(&mut self, mut telling: EventCursor) -> Bytes {
        let piece = self.writer.events(&mut telling);
        self.telling = Some(telling).filter(|telling| telling.next < telling.events.len());
        piece
    }

    /// Returns the reason why the watch ended.
    fn ended(&self) -> Refusal {
        match self.api.handle.check_watchable() {
            Err(rejected) => rejected.into(),
            Ok(()) => Refusal::unavailable(
                "the node is stopping; resume on another member, from the revision after the last \
                 one received",
            ),
        }
    }
}

async fn stamps_of(api: &Api, events: &Events) -> Result<Vec<Stamp>, Refusal> {
    stamps::of_events(&api.handle.view()?, events).await.map_err(|fatal| api.fail(fatal))
}

/// Changes that are being written.
struct EventCursor {
    events: Events,
    /// Stamps of the events, ascending.
    stamps: Vec<Stamp>,
    /// Revision of the last compaction. Previous values are sent only for later changes, because
    /// only these can still be read.
    compacted: u64,
    /// Index of the next change to write.
    next: usize,
}

/// Encodes the notifications of a watch.
#[derive(Debug, Clone, Copy)]
struct Writer {
    form: Form,
    /// Whether to include the previous state of each changed key.
    prev: bool,
}

impl Writer {
    /// Writes a piece of the changes, with one line or event for each revision.
    fn events(self, telling: &mut EventCursor) -> Bytes {
        let mut bytes = Vec::new();
        let mut last = telling.next.checked_sub(1).map(|last| telling.events[last].revision);
        while bytes.len() < PIECE_BYTES
            && let Some(event) = telling.events.get(telling.next)
        {
            let revision = event.revision;
            match last {
                Some(last) if last == revision => bytes.push(b','),
                _ => {
                    let at = telling.stamps.partition_point(|it| it.last_revision < revision);
                    let stamp = telling.stamps.get(at).filter(|it| it.covers(revision));
                    self.begin_line(&mut bytes, revision, stamp);
                }
            }
            let prev = self.prev && revision > telling.compacted;
            // Writing into memory cannot fail, here and below.
            let _ = super::ids::to_writer(&mut bytes, &ChangeView { event, prev });
            telling.next += 1;
            last = Some(revision);
            if telling.events.get(telling.next).is_none_or(|next| next.revision != revision) {
                self.end_line(&mut bytes);
            }
        }
        bytes.into()
    }

    fn begin_line(self, bytes: &mut Vec<u8>, revision: u64, stamp: Option<&Stamp>) {
        #[derive(Serialize)]
        struct Head {
            revision: u64,
        }
        if self.form == Form::ServerSentEvents {
            let _ = write!(bytes, "id: {revision}\ndata: ");
        }
        let head = Stamped { object: Head { revision }, stamp: stamp.map(StampFields) };
        let _ = serde_json::to_writer(&mut *bytes, &head);
        // The events follow within the same object.
        bytes.pop();
        bytes.extend_from_slice(b",\"events\":[");
    }

    fn end_line(self, bytes: &mut Vec<u8>) {
        bytes.extend_from_slice(b"]}");
        bytes.extend_from_slice(self.line_end());
    }

    fn line_end(self) -> &'static [u8] {
        match self.form {
            Form::JsonLines => b"\n",
            Form::ServerSentEvents => b"\n\n",
        }
    }

    /// Writes a progress notification: all changes up to this revision have been sent. As a
    /// server-sent event it is only an id, which a browser remembers without notifying the page.
    fn progress(self, revision: u64) -> Bytes {
        match self.form {
            Form::JsonLines => {
                let mut bytes = Vec::new();
                self.begin_line(&mut bytes, revision, None);
                self.end_line(&mut bytes);
                bytes.into()
            }
            Form::ServerSentEvents => format!("id: {revision}\n\n").into(),
        }
    }

    /// Writes an empty line or comment, which clients ignore.
    fn silence(self) -> Bytes {
        match self.form {
            Form::JsonLines => Bytes::from_static(b"\n"),
            Form::ServerSentEvents => Bytes::from_static(b":\n\n"),
        }
    }

    /// Writes the last line, which holds the reason for the end.
    fn end(self, refusal: &Refusal) -> Bytes {
        match self.form {
            Form::JsonLines => refusal.line().into(),
            Form::ServerSentEvents => {
                [b"event: end\ndata: ".as_slice(), &refusal.line(), b"\n"].concat().into()
            }
        }
    }
}

struct ChangeView<'a> {
    event: &'a Event,
    prev: bool,
}

impl Serialize for ChangeView<'_> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let event = self.event;
        let mut map = serializer.serialize_map(None)?;
        map.serialize_entry("type", if event.is_delete() { "delete" } else { "put" })?;
        entry(&mut map, "key", "key_base64", event.key())?;
        match event.record() {
            Some(state) => record(&mut map, state)?,
            None => map.serialize_entry("mod_revision", &event.revision)?,
        }
        if let Some(previous) = event.previous().filter(|_| self.prev) {
            map.serialize_entry("prev", &State(previous))?;
        }
        map.end()
    }
}

/// State of a key, without its name.
struct State<'a>(&'a KeyRecord);

impl Serialize for State<'_> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let mut map = serializer.serialize_map(None)?;
        record(&mut map, self.0)?;
        map.end()
    }
}

#[cfg(test)]
mod tests;
