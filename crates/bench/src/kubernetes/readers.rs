//! Clients that watch, list and compact, as API servers do.

use std::{sync::Arc, time::Instant};

use metastore_proto::etcdserverpb::{
    CompactionRequest, RangeRequest, RangeResponse, WatchCreateRequest, WatchRequest,
    WatchResponse, watch_request::RequestUnion,
};
use prost::Message as _;
use tokio::time::sleep;

use super::{
    Load, Run, lost_watch,
    objects::Kind,
    route::{PAUSE, Route},
};
use crate::{Failure, failure::Trouble, grpc::Stream, keys::end_of, session::path};

/// Watches all objects of a kind, with previous values. After a broken stream it goes on where it
/// was, at a member that serves.
///
/// # Errors
/// When the watch is cancelled, or its events are wrong. It does not end otherwise.
pub async fn watch(
    run: Arc<Run>,
    mut route: Route,
    kind: Kind,
    watch: usize,
) -> Result<(), Failure> {
    let mut has_begun = false;
    loop {
        let position = run.ledger(kind).position(watch);
        if let Ok(mut stream) = create_watch(&mut route, kind, position).await {
            while let Ok(message) = stream.next().await {
                let response = WatchResponse::decode(message);
                let response = response.map_err(|cause| lost_watch(kind, &cause.to_string()))?;
                if response.canceled {
                    let why = match response.compact_revision {
                        0 => format!("it was cancelled: {}", response.cancel_reason),
                        revision => format!("it was cancelled by a compaction at {revision}"),
                    };
                    return Err(lost_watch(kind, &why));
                }
                let verdict = run.ledger(kind).receive(watch, &response.events);
                verdict.map_err(|why| lost_watch(kind, &why))?;
                let counts = &mut run.activity().counts;
                counts.watch_events += response.events.len() as u64;
                counts.resumed_watches += u64::from(response.created && has_begun);
                has_begun = true;
            }
        }
        route.avoid_last();
        sleep(PAUSE).await;
    }
}

async fn create_watch(route: &mut Route, kind: Kind, after: u64) -> Result<Stream, Trouble> {
    let create = WatchCreateRequest {
        key: kind.prefix(),
        range_end: end_of(&kind.prefix()),
        start_revision: (after + 1).cast_signed(),
        prev_kv: true,
        ..WatchCreateRequest::default()
    };
    let mut stream = route.stream(path::WATCH).await?;
    stream.send(&WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) })?;
    Ok(stream)
}

/// Lists all node leases and a random stretch of the pods, at once and then after each interval.
///
/// # Errors
/// When the pages of a list do not show one revision. It does not end otherwise.
pub async fn list(load: Arc<Load>, run: Arc<Run>, mut route: Route) -> Result<(), Failure> {
    let pods = load.plan.options.list_keys.min(load.pod_limit());
    loop {
        let first_pod = rand::random_range(0..=load.pod_limit() - pods);
        for (kind, next, end) in
            [(Kind::NodeLease, 0, load.shape().nodes), (Kind::Pod, first_pod, first_pod + pods)]
        {
            let list = List { kind, next, end, revision: None, remaining: None };
            list.read(load.shape().page_keys, &run, &mut route).await?;
        }
        sleep(load.shape().list_interval).await;
    }
}

/// Paged list of the objects from `next` to before `end`.
#[derive(Debug)]
struct List {
    kind: Kind,
    next: u64,
    end: u64,
    /// Revision of the first page, at which all others are read.
    revision: Option<u64>,
    /// Number of keys of the kind after the last page, as that page counted them.
    remaining: Option<i64>,
}

impl List {
    /// Reads the pages. Each asks for the rest of the kind with a limit, as Kubernetes does, so
    /// that the store has to count that rest. A request that fails ends the list.
    async fn read(mut self, page_keys: u64, run: &Run, route: &mut Route) -> Result<(), Failure> {
        while self.next < self.end {
            let limit = page_keys.min(self.end - self.next);
            let request = RangeRequest {
                key: self.kind.key(self.next),
                range_end: end_of(&self.kind.prefix()),
                limit: limit.cast_signed(),
                revision: self.revision.unwrap_or(0).cast_signed(),
                ..RangeRequest::default()
            };
            let begun = Instant::now();
            let (revision, page) = match route.range(&request).await {
                Ok(answer) => answer,
                Err(trouble) => {
                    run.activity().pages.failed(&trouble);
                    return Ok(());
                }
            };
            run.activity().pages.succeeded(begun.elapsed());
            self.accept(revision, &page, limit).map_err(|why| {
                let what = format!("a list of {} is wrong: {why}", self.kind.name());
                Failure::new(what, super::DEFECT)
            })?;
        }
        run.activity().counts.lists += 1;
        Ok(())
    }

    /// Checks that a page has the next `limit` objects, as they were at the list's revision.
    fn accept(&mut self, revision: u64, page: &RangeResponse, limit: u64) -> Result<(), String> {
        let revision = *self.revision.get_or_insert(revision);
        let expected = (self.next..self.next + limit).map(|number| self.kind.key(number));
        if !page.kvs.iter().map(|kv| kv.key.clone()).eq(expected) {
            return Err(format!("the page from object {} has other keys", self.next));
        }
        if page.kvs.iter().any(|kv| kv.mod_revision.unsigned_abs() > revision) {
            return Err(format!("a page has a change after revision {revision}"));
        }
        if let Some(remaining) = self.remaining.filter(|remaining| *remaining != page.count) {
            return Err(format!("a page counts {} keys where {remaining} remain", page.count));
        }
        self.remaining = Some(page.count - limit.cast_signed());
        self.next += limit;
        Ok(())
    }
}

/// Compacts after each interval, up to the revision of one interval before, as Kubernetes does.
/// Never compacts what a watch still needs, so no watch has an excuse for a missing event. Never
/// returns.
pub async fn compact(load: Arc<Load>, run: Arc<Run>, mut route: Route) -> Result<(), Failure> {
    let mut earlier = run.start_revision;
    let mut compacted = 0;
    loop {
        sleep(load.shape().compact_interval).await;
        let slowest = Kind::ALL.into_iter().map(|kind| run.ledger(kind).slowest());
        let revision = slowest.fold(earlier, u64::min);
        earlier = route.revision().await.unwrap_or(earlier);
        if revision <= compacted {
            continue;
        }
        let request = CompactionRequest { revision: revision.cast_signed(), physical: false };
        if route.call(path::COMPACT, &request).await.is_ok() {
            compacted = revision;
            run.activity().counts.compactions += 1;
        } else {
            run.activity().counts.failed_compactions += 1;
        }
    }
}

#[cfg(test)]
mod tests {
    use metastore_proto::mvccpb::KeyValue;

    use super::*;

    fn page(numbers: &[u64], mod_revision: i64, count: i64) -> RangeResponse {
        let kv =
            |number| KeyValue { key: Kind::Pod.key(number), mod_revision, ..Default::default() };
        RangeResponse {
            kvs: numbers.iter().copied().map(kv).collect(),
            count,
            ..Default::default()
        }
    }

    #[test]
    fn later_pages_must_continue_the_first_at_its_revision() {
        for (second, is_right) in [
            (page(&[2, 3], 9, 4), true),
            (page(&[2, 4], 9, 4), false),
            (page(&[2], 9, 4), false),
            (page(&[2, 3], 10, 4), false),
            (page(&[2, 3], 9, 5), false),
        ] {
            let mut list =
                List { kind: Kind::Pod, next: 0, end: 4, revision: None, remaining: None };
            assert_eq!(list.accept(9, &page(&[0, 1], 5, 6), 2), Ok(()));
            assert_eq!(list.accept(20, &second, 2).is_ok(), is_right, "{second:?}");
        }
    }
}
