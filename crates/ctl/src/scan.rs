//! Reads any number of keys at one revision, a chunk at a time.

use std::{cmp::Ordering, collections::VecDeque, mem, pin::pin};

use bytes::Bytes;
use metastore_proto::{
    etcdserverpb::{RangeRequest, RangeResponse, RangeStreamResponse, ResponseHeader},
    mvccpb::KeyValue,
};
use prost::Message as _;
use tokio::time::timeout;
use tonic::Streaming;

use crate::{
    args::View,
    client::{Client, Mode},
    error::Result,
};

/// etcd's notation for the first key, and for a range without an end.
const OPEN: Bytes = Bytes::from_static(&[0]);

/// Size at which pages aim.
const PAGE_BYTES: usize = 4 << 20;

/// Keys in the first page, while the size of the values is unknown.
const FIRST_PAGE: i64 = 32;

/// Maximum number of keys in a page.
const MAX_PAGE: i64 = 10_000;

/// Range of keys in etcd's notation.
#[derive(Debug, Clone)]
pub struct Span {
    pub key: Bytes,
    pub end: Bytes,
}

impl Span {
    pub fn key(key: Bytes) -> Self {
        Self { key, end: Bytes::new() }
    }

    pub fn prefix(prefix: &[u8]) -> Self {
        let Some(last) = prefix.iter().rposition(|byte| *byte < 0xff) else {
            let key = if prefix.is_empty() { OPEN } else { Bytes::copy_from_slice(prefix) };
            return Self { key, end: OPEN };
        };
        let end = [&prefix[..last], &[prefix[last] + 1]].concat();
        Self { key: Bytes::copy_from_slice(prefix), end: end.into() }
    }

    pub fn contains(&self, key: &[u8]) -> bool {
        match &self.end[..] {
            [] => self.key == key,
            [0] => self.key[..] <= *key,
            end => self.key[..] <= *key && key < end,
        }
    }

    /// Returns the request that reads these keys.
    pub fn request(&self, view: View) -> RangeRequest {
        RangeRequest {
            key: self.key.clone(),
            range_end: self.end.clone(),
            revision: view.rev.unwrap_or(0),
            serializable: view.stale,
            ..RangeRequest::default()
        }
    }
}

/// Returns the smallest key after this one.
pub fn successor(key: &[u8]) -> Bytes {
    [key, &[0]].concat().into()
}

/// Returns the revision in the header of an answer.
pub fn revision_of(header: Option<ResponseHeader>) -> i64 {
    header.map_or(0, |header| header.revision)
}

fn mode(request: &RangeRequest) -> Mode {
    if request.serializable { Mode::Local } else { Mode::Read }
}

impl Client {
    pub async fn range(&mut self, request: RangeRequest) -> Result<RangeResponse> {
        self.call(mode(&request), "KV/Range", request).await
    }

    pub async fn get(&mut self, key: &Bytes, view: View) -> Result<Option<KeyValue>> {
        Ok(self.range(Span::key(key.clone()).request(view)).await?.kvs.pop())
    }

    /// Returns the revision of a view, after checking that it can be read. Asks for a key of the
    /// span, because the user may lack the permission for others.
    pub async fn revision(&mut self, span: &Span, view: View) -> Result<i64> {
        let request = Span::key(span.key.clone()).request(view);
        let answer = self.range(RangeRequest { count_only: true, ..request }).await?;
        Ok(view.rev.unwrap_or(revision_of(answer.header)))
    }

    /// Returns whether a compaction may have passed a view. A stream at that view is then worth the wait
    /// for a silent member, because no other one would open it again.
    pub async fn may_be_compacted(&mut self, span: &Span, view: View) -> bool {
        self.revision(span, view).await.is_err_and(|error| !error.says("future revision"))
    }

    /// Waits for the next part of a stream that reads a span at a view. Returns `None` if the member is
    /// late or silent, and has then turned to another one.
    pub async fn next_part<T>(
        &mut self,
        span: &Span,
        view: View,
        part: impl Future<Output = T>,
    ) -> Option<T> {
        let mut part = pin!(timeout(self.timeout, part));
        match self.unless_silent(&mut part).await {
            Some(outcome) => outcome.inspect_err(|_| self.fail_over()).ok(),
            None if self.may_be_compacted(span, view).await => part.await.ok(),
            None => None,
        }
    }
}

/// Cursor over keys. Prefers `RangeStream`, because every page of `Range` counts all keys behind
/// it. After a failure it goes on behind the last key, at any member.
pub struct Scan {
    /// Keys that have not been fetched yet.
    rest: Span,
    pub view: View,
    pub keys_only: bool,
    chunk: VecDeque<KeyValue>,
    stream: Option<Streaming<RangeStreamResponse>>,
    /// Keys in the next page; `None` while the server streams.
    page: Option<i64>,
    is_done: bool,
}

impl Scan {
    pub async fn new(client: &mut Client, rest: Span, view: View) -> Result<Self> {
        let view = View { rev: Some(client.revision(&rest, view).await?), ..view };
        let chunk = VecDeque::new();
        Ok(Self { rest, view, keys_only: false, chunk, stream: None, page: None, is_done: false })
    }

    pub async fn next(&mut self, client: &mut Client) -> Result<Option<KeyValue>> {
        while self.chunk.is_empty() && !self.is_done {
            self.chunk = self.fetch(client).await?.kvs.into();
            if let Some(last) = self.chunk.back() {
                self.advance(successor(&last.key));
            }
        }
        Ok(self.chunk.pop_front())
    }

    /// Skips the keys before this one, without fetching them.
    pub fn seek(&mut self, key: Bytes) {
        self.chunk.drain(..self.chunk.partition_point(|kv| kv.key < key));
        if key > self.rest.key {
            (self.stream, self.page) = (None, self.page.map(|page| page.min(8 * FIRST_PAGE)));
            self.advance(key);
        }
    }

    fn advance(&mut self, key: Bytes) {
        self.is_done |= !self.rest.contains(&key);
        self.rest.key = key;
    }

    /// Returns the next chunk, which is empty if the way of reading has changed.
    async fn fetch(&mut self, client: &mut Client) -> Result<RangeResponse> {
        let request = RangeRequest { keys_only: self.keys_only, ..self.rest.request(self.view) };
        if let Some(stream) = &mut self.stream {
            match client.next_part(&self.rest, self.view, stream.message()).await {
                Some(Ok(Some(chunk))) => return Ok(chunk.range_response.unwrap_or_default()),
                Some(Ok(None)) => self.is_done = true,
                Some(Err(_)) => client.fail_over(),
                None => {}
            }
            self.stream = None;
        } else if let Some(limit) = self.page {
            match client.range(RangeRequest { limit, ..request }).await {
                Ok(page) => {
                    let fitting = PAGE_BYTES * page.kvs.len() / page.encoded_len().max(1);
                    self.page = Some((fitting as i64).clamp(1, MAX_PAGE.min(4 * limit)));
                    self.is_done = !page.more;
                    return Ok(page);
                }
                Err(error) if error.is_too_large() && limit > 1 => {
                    self.page = Some(FIRST_PAGE.min(limit / 2));
                }
                Err(error) => return Err(error),
            }
        } else {
            let once = || futures_util::stream::iter([request.clone()]);
            match client.stream(mode(&request), "KV/RangeStream", once).await {
                Ok((RangeStreamResponse { range_response }, stream)) => {
                    self.stream = Some(stream);
                    return Ok(range_response.unwrap_or_default());
                }
                Err(error) if error.is_unsupported() || error.is_too_large() => {
                    self.page = Some(FIRST_PAGE);
                }
                Err(error) => return Err(error),
            }
        }
        Ok(RangeResponse::default())
    }
}

/// One key in two states of the store, of which at least one has it.
pub type VersionPair = (Option<KeyValue>, Option<KeyValue>);

/// Cursor over the keys of two scans together.
pub struct Versions {
    old: Side,
    new: Side,
}

struct Side {
    /// Each scan has its own connection, so that the one that waits cannot fill its window.
    client: Client,
    scan: Scan,
    next: Option<KeyValue>,
}

impl Side {
    async fn new(mut client: Client, mut scan: Scan) -> Result<Self> {
        let next = scan.next(&mut client).await?;
        Ok(Self { client, scan, next })
    }

    async fn take(&mut self) -> Result<Option<KeyValue>> {
        Ok(mem::replace(&mut self.next, self.scan.next(&mut self.client).await?))
    }
}

impl Versions {
    /// Takes two scans that have not begun.
    pub async fn new(client: &Client, old: Scan, new: Scan) -> Result<Self> {
        let old = Side::new(client.fork(), old).await?;
        Ok(Self { old, new: Side::new(client.fork(), new).await? })
    }

    /// Returns the next key in its old and its new state.
    pub async fn next(&mut self) -> Result<Option<VersionPair>> {
        let order = match (&self.old.next, &self.new.next) {
            (None, None) => return Ok(None),
            (Some(old), Some(new)) => old.key.cmp(&new.key),
            (Some(_), None) => Ordering::Less,
            (None, Some(_)) => Ordering::Greater,
        };
        let old = if order.is_le() { self.old.take().await? } else { None };
        let new = if order.is_ge() { self.new.take().await? } else { None };
        Ok(Some((old, new)))
    }
}

#[cfg(test)]
mod tests {
    use proptest::{collection::vec, prelude::*, sample::select};

    use super::*;

    const EDGES: &[u8] = &[0, 1, 0xfe, 0xff];

    proptest! {
        #![proptest_config(crate::seeded())]

        #[test]
        fn a_prefix_selects_the_keys_that_begin_with_it(
            prefix in vec(select(EDGES), 0..3), key in vec(select(EDGES), 1..4),
        ) {
            prop_assert_eq!(Span::prefix(&prefix).contains(&key), key.starts_with(&prefix));
        }
    }
}
