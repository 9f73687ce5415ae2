//! `watch`, and the stream of changes behind `log` and `lock`.

use std::collections::VecDeque;

use futures_util::{StreamExt as _, stream};
use metastore_client::time::Time;
use metastore_proto::{
    Stamp, StampedWatchResponse as WatchResponse,
    etcdserverpb::{
        WatchCreateRequest, WatchProgressRequest, WatchRequest, watch_request::RequestUnion,
    },
    mvccpb::{Event, event::EventType},
};
use serde_json::{Value, json};
use tokio::time::{Instant, sleep};
use tonic::Streaming;

use crate::{
    args::{self, Raw, View},
    client::{Client, Mode, PAUSE},
    error::{Error, Result, Verdict},
    json,
    output::{Output, note, shown, word},
    quantity::parse_count,
    scan::{Span, revision_of},
    times::with_stamp,
};

/// Stream of changes that resumes at any member, without a gap or a repetition.
pub struct Watcher {
    span: Span,
    /// First revision that has not been delivered completely.
    pub next: i64,
    /// Events of that revision that have been delivered; large revisions come in fragments.
    delivered: usize,
    /// Events of that revision that the current stream has sent.
    received: usize,
    /// Whether to ask for progress, so that `next` advances without events.
    pub polls: bool,
    /// Whether the events have the previous states of their keys.
    pub wants_previous: bool,
    /// Whether the caller fails if a compaction ends the watch.
    pub needs_history: bool,
    /// Stamps from those of the last events on, ascending.
    stamps: VecDeque<Stamp>,
    /// Revision of the compaction that has ended the watch.
    pub compacted: Option<i64>,
    stream: Option<Streaming<WatchResponse>>,
}

impl Watcher {
    pub fn new(span: Span, next: i64) -> Self {
        Self {
            span,
            next,
            delivered: 0,
            received: 0,
            polls: false,
            wants_previous: false,
            needs_history: true,
            stamps: VecDeque::new(),
            compacted: None,
            stream: None,
        }
    }

    /// Returns the stamp of one of the last events.
    pub fn stamp(&self, event: &Event) -> Option<&Stamp> {
        let revision = changed_at(event).unsigned_abs();
        let at = self.stamps.partition_point(|stamp| stamp.last_revision < revision);
        self.stamps.get(at).filter(|stamp| stamp.covers(revision))
    }

    /// Waits for the next answer. Returns its events, which may be none.
    pub async fn events(&mut self, client: &mut Client) -> Result<Vec<Event>> {
        let answer = match &mut self.stream {
            None => self.open(client).await?,
            Some(stream) => match client.unless_silent(stream.message()).await {
                None => match self.reopen(client).await {
                    Some(first) => first,
                    None => return Ok(Vec::new()),
                },
                Some(Ok(Some(answer))) => answer,
                Some(Err(status)) if Verdict::of(&status) == Verdict::Refused => {
                    return self.cancelled(client, status.message()).await;
                }
                Some(_) => {
                    client.fail_over();
                    sleep(PAUSE).await;
                    self.open(client).await?
                }
            },
        };
        if answer.compact_revision > 0 {
            let at = *self.compacted.insert(answer.compact_revision);
            let what = format!("the history before revision {at} has been compacted");
            return Err(Error::failed(what, format!("name revision {at} or a later one")));
        }
        if answer.canceled {
            return self.cancelled(client, &answer.cancel_reason).await;
        }
        Ok(self.accept(answer))
    }

    /// Replaces the stream of a silent member. Keeps it if the others lack a quorum or the history,
    /// because that member may only pause.
    async fn reopen(&mut self, client: &mut Client) -> Option<WatchResponse> {
        let view = View { rev: Some(self.next), ..View::default() };
        if self.needs_history && client.may_be_compacted(&self.span, view).await {
            return None;
        }
        self.open(client).await.ok()
    }

    async fn cancelled(&mut self, client: &mut Client, reason: &str) -> Result<Vec<Event>> {
        self.stream = None;
        if !client.renews_login(reason) {
            return Err(Error::refused(&format!("the watch was cancelled: {reason}")));
        }
        sleep(PAUSE).await;
        Ok(Vec::new())
    }

    /// Advances the position. Returns the events that have not been delivered before.
    fn accept(&mut self, mut answer: WatchResponse) -> Vec<Event> {
        let passed = self.stamps.partition_point(|it| it.last_revision < self.next.unsigned_abs());
        self.stamps.drain(..passed);
        self.stamps.extend(answer.stamps);
        let complete = answer.events.last().map_or(revision_of(answer.header), changed_at);
        answer.events.retain(|event| {
            self.advance(changed_at(event));
            self.received += 1;
            let is_new = self.received > self.delivered;
            self.delivered += usize::from(is_new);
            is_new
        });
        if !answer.fragment && !answer.created {
            self.advance(complete.saturating_add(1));
        }
        answer.events
    }

    fn advance(&mut self, revision: i64) {
        if revision > self.next {
            (self.next, self.delivered, self.received) = (revision, 0, 0);
        }
    }

    async fn open(&mut self, client: &mut Client) -> Result<WatchResponse> {
        let create = RequestUnion::CreateRequest(WatchCreateRequest {
            key: self.span.key.clone(),
            range_end: self.span.end.clone(),
            start_revision: self.next,
            progress_notify: true,
            fragment: true,
            prev_kv: self.wants_previous,
            ..WatchCreateRequest::default()
        });
        let polls = if self.polls { usize::MAX } else { 0 };
        let requests = || {
            // etcd ignores a request for progress while the watch catches up, so it is repeated.
            let progress = stream::repeat(()).take(polls).then(|()| async {
                sleep(PAUSE / 2).await;
                RequestUnion::ProgressRequest(WatchProgressRequest {})
            });
            let all = stream::iter([create.clone()]).chain(progress).chain(stream::pending());
            all.map(|request| WatchRequest { request_union: Some(request) })
        };
        let deadline = Instant::now() + client.timeout;
        client.wants_stamps = true;
        loop {
            match client.stream(Mode::Read, "Watch/Watch", &requests).await {
                Ok((first, stream)) => {
                    self.stream = Some(stream);
                    self.received = 0;
                    // The new stream sends them again.
                    self.stamps.clear();
                    return Ok(first);
                }
                // The only member may be restarting.
                Err(error) if error.says("cannot connect") && Instant::now() < deadline => {
                    sleep(PAUSE).await;
                }
                Err(error) => return Err(error),
            }
        }
    }
}

/// Returns the revision of an event.
pub fn changed_at(event: &Event) -> i64 {
    event.kv.as_ref().map_or(0, |kv| kv.mod_revision)
}

/// Returns an event as an object of JSON.
pub fn event_json(event: &Event, stamp: Option<&Stamp>) -> Value {
    let kv = event.kv.clone().unwrap_or_default();
    let mut object = if event.r#type() == EventType::Delete {
        json::with(json!({"type": "delete", "mod_revision": kv.mod_revision}), "key", &kv.key)
    } else {
        json::with(json::pair(&kv), "type", b"put")
    };
    if let Some(previous) = &event.prev_kv {
        object["prev"] = json::pair(previous);
    }
    with_stamp(object, stamp)
}

/// Returns the kind of an event, its key, and at most `width` bytes of its value.
pub fn event_text(event: &Event, width: usize) -> String {
    let kv = event.kv.clone().unwrap_or_default();
    let key = word(&kv.key);
    let size = kv.value.len();
    if event.r#type() == EventType::Delete {
        format!("delete {key}")
    } else if size > width {
        format!("put {key} {}… ({size} bytes)", shown(&kv.value[..width]))
    } else {
        format!("put {key} {}", shown(&kv.value))
    }
}

#[derive(Debug, Clone, clap::Args)]
pub struct Watch {
    /// Key to watch, or the prefix.
    #[arg(value_name = "KEY")]
    name: Raw,
    /// Watch all keys that begin with KEY.
    #[arg(long)]
    prefix: bool,
    /// Begin with this revision [default: the next one].
    #[arg(long, value_name = "REVISION", value_parser = args::revision)]
    rev: Option<i64>,
    /// Begin with the changes since this time, like 10m (ago) or "2026-01-31 14:05".
    #[arg(long, value_name = "TIME", value_parser = Time::parse, conflicts_with = "rev")]
    since: Option<Time>,
    /// End after this many changes.
    #[arg(short = 'n', long, value_name = "N", value_parser = parse_count::<usize>)]
    limit: Option<usize>,
}

impl Watch {
    pub(crate) async fn run(self, client: &mut Client, out: &mut Output) -> Result<()> {
        let span =
            if self.prefix { Span::prefix(&self.name.0) } else { Span::key(self.name.key()?) };
        let now = client.revision(&span, View::default()).await?;
        if !self.prefix && self.name.0.ends_with(b"/") {
            let key = shown(&self.name.0);
            note(&format!(
                "watching only the key `{key}`; add --prefix for the keys in this folder"
            ));
        }
        let before = match self.since {
            Some(time) => client.revision_at(time.just_before(), false).await?,
            None => now,
        };
        let mut watcher = Watcher::new(span, self.rev.unwrap_or(before + 1));
        let mut left = self.limit.unwrap_or(usize::MAX);
        while left > 0 {
            let events = watcher.events(client).await.map_err(|error| Error {
                what: format!("cannot watch from revision {}: {}", watcher.next, error.what),
                ..error
            })?;
            for event in events.iter().take(left) {
                if out.is_json {
                    out.json(&event_json(event, watcher.stamp(event)))?;
                } else {
                    out.line(&format!("{} {}", changed_at(event), event_text(event, usize::MAX)))?;
                }
                left -= 1;
            }
            out.flush()?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use metastore_proto::mvccpb::KeyValue;

    use super::*;

    #[test]
    fn a_revision_that_broke_off_is_not_repeated() {
        let answer = |revisions: &[i64], fragment| {
            let kv = |mod_revision| Some(KeyValue { mod_revision, ..KeyValue::default() });
            let events = revisions.iter().map(|at| Event { kv: kv(*at), ..Event::default() });
            WatchResponse { events: events.collect(), fragment, ..WatchResponse::default() }
        };
        let mut watcher = Watcher::new(Span::prefix(b""), 2);
        assert_eq!((watcher.accept(answer(&[3, 5, 5], true)).len(), watcher.next), (3, 5));
        watcher.received = 0;
        let resumed = watcher.accept(answer(&[5, 5, 5, 6], false));
        assert_eq!((resumed.iter().map(changed_at).collect(), watcher.next), (vec![5, 6], 7));
    }
}
