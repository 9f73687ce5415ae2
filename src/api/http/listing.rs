//! Handles `GET /{prefix}?list`: streams the keys under a prefix as JSON lines, any number of them
//! in little memory.
//!
//! A thread reads a snapshot of the store and writes lines into a small channel. This backpressure
//! makes it read only as fast as the client does. The response begins with a header that names the
//! revision. The thread therefore determines the revision first and then reads at it; writes that
//! happen in between do not show.

use std::{
    convert::Infallible,
    io::{self, Write},
    ops::ControlFlow,
    time::Duration,
};

use axum::{
    body::Body,
    http::{
        HeaderValue,
        header::{CACHE_CONTROL, CONTENT_TYPE},
    },
    response::Response,
};
use bytes::Bytes;
use futures_util::stream;
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, percent_encode};
use serde::Serialize;
use tokio::{
    runtime::Handle as Runtime,
    sync::{mpsc, oneshot},
    time::timeout,
};

use super::{
    Api, RouteLabel,
    options::{Consistency, Options},
    pair::{Folder, JsonPair, SizedPair},
    refusal::Refusal,
    response::{JSON_LINES, REVISION},
    times::{self, Past, StampFields, Stamped},
};
use crate::api::auth::Recheck;
use crate::{
    api::reads::StreamSlot,
    error::Fatal,
    machine::{PairRef, View},
    node::Handle,
    proto::{Refused, etcdserverpb::RangeRequest, prefix_range},
    storage::rocks::RocksEngine,
};
use axum::http::request::Parts;

/// Size of a chunk in bytes.
const CHUNK_BYTES: usize = 64 << 10;

/// Capacity of the channel between the reading thread and the connection, in chunks.
const CHUNKS_QUEUED: usize = 2;

/// Time after which a list is aborted because its client takes no chunk. This frees the thread.
const STALL_TIMEOUT: Duration = Duration::from_secs(120);

/// Maximum number of attempts to read the newest revision, in case it is compacted before the read
/// begins.
const TRIES: usize = 5;

/// Characters to percent-encode in the URL of the next page.
const LITERAL: &AsciiSet =
    &NON_ALPHANUMERIC.remove(b'-').remove(b'_').remove(b'.').remove(b'~').remove(b'/');

const KNOWN: &str =
    "list accepts limit, from, delimiter, keys_only, sizes, revision, at and consistency";

/// Parsed request for a list.
#[derive(Debug, PartialEq, Eq)]
struct Listing {
    prefix: Bytes,
    from: Option<Bytes>,
    limit: Option<i64>,
    /// Separator of folders; never empty.
    delimiter: Option<Vec<u8>>,
    keys_only: bool,
    sizes: bool,
    past: Option<Past>,
    consistency: Consistency,
}

impl Listing {
    fn parse(prefix: Bytes, mut options: Options) -> Result<Self, Refusal> {
        let listing = Self {
            prefix,
            from: options.bytes("from")?.map(Bytes::from),
            // One key more than the limit is read, to find where the next page begins.
            limit: options.number("limit", 1..=i64::MAX - 1)?,
            delimiter: options.bytes("delimiter")?,
            keys_only: options.flag("keys_only")?,
            sizes: options.flag("sizes")?,
            past: options.past("at")?,
            consistency: options.consistency()?,
        };
        options.finish(KNOWN)?;
        if listing.delimiter.as_ref().is_some_and(Vec::is_empty) {
            let message = "the query option delimiter is empty; write delimiter=/";
            return Err(Refusal::bad_request("invalid_option", message));
        }
        Ok(listing)
    }

    /// Returns the folder of a key: the key up to and including the first delimiter after the prefix.
    fn folder<'a>(&self, key: &'a [u8]) -> Option<&'a [u8]> {
        let delimiter = self.delimiter.as_deref()?;
        let rest = key.get(self.prefix.len()..)?;
        let at = rest.windows(delimiter.len()).position(|part| part == delimiter)?;
        key.get(..self.prefix.len() + at + delimiter.len())
    }

    fn request(&self, revision: i64) -> RangeRequest {
        let (first, range_end) = prefix_range(&self.prefix);
        RangeRequest {
            key: self.from.clone().map_or_else(|| first.clone(), |from| from.max(first.clone())),
            range_end,
            revision,
            keys_only: self.keys_only && !self.sizes,
            ..RangeRequest::default()
        }
    }

    /// Returns the URL of the next page.
    fn next(&self, first: &[u8], revision: i64) -> String {
        let prefix = percent_encode(&self.prefix, LITERAL).to_string();
        // An unescaped `/-/` does not begin a key.
        let prefix = match prefix.strip_prefix("-/") {
            Some(rest) => format!("%2D/{rest}"),
            None => prefix,
        };
        let from = percent_encode(first, LITERAL);
        let limit = self.limit.unwrap_or_default();
        let keys_only = if self.keys_only { "&keys_only" } else { "" };
        let stale = match self.consistency {
            Consistency::Stale => "&consistency=stale",
            Consistency::Linearizable => "",
        };
        let sizes = if self.sizes { "&sizes" } else { "" };
        let delimiter = match &self.delimiter {
            Some(delimiter) => format!("&delimiter={}", percent_encode(delimiter, LITERAL)),
            None => String::new(),
        };
        let options = [&delimiter, keys_only, sizes, stale].concat();
        format!("/{prefix}?list&limit={limit}&from={from}&revision={revision}{options}")
    }
}

/// Returns the first key after all keys of a folder, if there can be one.
fn after(folder: &[u8]) -> Option<Bytes> {
    let (_, end) = prefix_range(&Bytes::copy_from_slice(folder));
    (end[..] != [0]).then_some(end)
}

/// Answers a request with `?list`.
pub(super) async fn answer(
    api: &Api,
    prefix: Bytes,
    options: Options,
    head: &Parts,
) -> Result<Response, Refusal> {
    let listing = Listing::parse(prefix, options)?;
    let (api, recheck) = api.lasting(head);
    let slot = api.reads().stream_slot().await;
    let view = match listing.consistency {
        Consistency::Linearizable => api.handle.read_keys().await?,
        Consistency::Stale => api.handle.read_stale().await?,
    };
    let (first, range_end) = prefix_range(&listing.prefix);
    let reading = api.may_read(&view, &first, &range_end)?;
    let revision = times::resolve(&api, &view, listing.past).await?;
    let (sender, mut pieces) = mpsc::channel(CHUNKS_QUEUED);
    let reader = Reader {
        listing,
        revision,
        lines: Lines {
            sender,
            slot,
            runtime: Runtime::current(),
            handle: api.handle.clone(),
            buffer: Vec::new(),
            begun: false,
            ends_within_line: false,
            is_complete: false,
        },
        api: api.clone(),
    };
    let read_view = view.clone();
    tokio::task::spawn_blocking(move || reader.run(&view));
    match pieces.recv().await {
        Some(Piece::Begin(revision)) => {
            // From here on the thread reads at a fixed revision.
            reading.confirm(read_view.auth())?;
            Ok(streamed(revision, pieces, recheck))
        }
        Some(Piece::Refused(refusal)) => Err(refusal),
        _ => Err(Refusal::unavailable("the node is stopping; ask another member")),
    }
}

fn streamed(revision: i64, pieces: mpsc::Receiver<Piece>, recheck: Recheck) -> Response {
    let body = stream::unfold(Some(Rest::Pieces(pieces, Box::new(recheck))), async |rest| {
        // A stream that ends without `Piece::End` must fail, so that the client does not take the
        // list for complete.
        let broken = Some((Err(io::Error::other("the list was interrupted")), None));
        match rest? {
            Rest::Pieces(mut pieces, mut recheck) => {
                match recheck.during(pieces.recv()).await.ok().flatten() {
                    Some(Piece::Data(bytes)) => {
                        Some((Ok(bytes), Some(Rest::Pieces(pieces, recheck))))
                    }
                    Some(Piece::End) => None,
                    Some(Piece::Broken(line)) => {
                        let (taken, is_taken) = oneshot::channel();
                        let last = Bytes::from_owner(LastLine { line, _taken: taken });
                        Some((Ok(last), Some(Rest::Taken(is_taken))))
                    }
                    _ => broken,
                }
            }
            Rest::Taken(is_taken) => {
                // Nothing is ever sent on this channel: the wait ends when the sender is dropped.
                let _taken = is_taken.await;
                broken
            }
        }
    });
    let mut response = Response::new(Body::from_stream(body));
    response.extensions_mut().insert(RouteLabel("/{prefix}?list"));
    let headers = response.headers_mut();
    headers.insert(CONTENT_TYPE, JSON_LINES);
    headers.insert(CACHE_CONTROL, HeaderValue::from_static("no-store"));
    headers.insert(REVISION, HeaderValue::from(revision));
    response
}

/// State of a response body that is not complete yet.
enum Rest {
    Pieces(mpsc::Receiver<Piece>, Box<Recheck>),
    /// The list has failed. The body fails once the connection has written the last line, because
    /// hyper drops unwritten data when a body fails (`poll_write` in its `proto/h1/dispatch.rs`).
    Taken(oneshot::Receiver<Infallible>),
}

/// Last line of a list that breaks off. It is dropped when it has been written.
struct LastLine {
    line: Vec<u8>,
    _taken: oneshot::Sender<Infallible>,
}

impl AsRef<[u8]> for LastLine {
    fn as_ref(&self) -> &[u8] {
        &self.line
    }
}

/// Message from the reading thread.
#[derive(Debug)]
enum Piece {
    /// The list begins, at this revision.
    Begin(i64),
    Data(Bytes),
    End,
    /// The list is refused. Nothing was sent before.
    Refused(Refusal),
    /// The list breaks off after this line.
    Broken(Vec<u8>),
}

/// Writing side of the channel. Collects lines into chunks, and splits long lines over several.
struct Lines {
    sender: mpsc::Sender<Piece>,
    /// Held by the reading thread, not by the request, which the client may abandon.
    slot: StreamSlot,
    runtime: Runtime,
    handle: Handle,
    buffer: Vec<u8>,
    begun: bool,
    /// Whether the last chunk that was sent ends within a line.
    ends_within_line: bool,
    /// Whether the complete list was sent.
    is_complete: bool,
}

impl Lines {
    /// Checks that the list may continue.
    ///
    /// # Errors
    /// When this member must not serve, or when it is stopping and its grace period is over.
    fn check(&self) -> Result<(), Refusal> {
        self.handle.check_sound()?;
        if self.handle.is_cut_off() {
            return Err(Refusal::unavailable(
                "the node is stopping, and the list is not complete; read it from another member",
            ));
        }
        Ok(())
    }

    /// Sends a message, waiting for room in the channel. Gives up when the client takes too long or
    /// when this member may no longer serve.
    fn send(&mut self, piece: Piece) -> io::Result<()> {
        let ends_within_line = matches!(&piece, Piece::Data(chunk) if !chunk.ends_with(b"\n"));
        let (sender, handle) = (&self.sender, &self.handle);
        let sent = self.slot.wait(&self.runtime, async {
            tokio::select! {
                biased;
                sent = timeout(STALL_TIMEOUT, sender.send(piece)) => matches!(sent, Ok(Ok(()))),
                () = handle.until_cut_off() => false,
                _ = handle.until_marked_corrupt(true) => false,
            }
        });
        if !sent {
            return Err(io::ErrorKind::BrokenPipe.into());
        }
        self.ends_within_line = ends_within_line;
        Ok(())
    }

    /// Ends the list early, with the reason in a line of its own. Data that was not sent yet is
    /// sent up to its last complete line.
    fn break_off(&mut self, refusal: &Refusal) {
        let mut last = std::mem::take(&mut self.buffer);
        last.truncate(last.iter().rposition(|byte| *byte == b'\n').map_or(0, |at| at + 1));
        if last.is_empty() && self.ends_within_line {
            last.push(b'\n');
        }
        last.extend(refusal.line());
        // A client that has disconnected or takes no data does not get the reason.
        let sending = timeout(STALL_TIMEOUT, self.sender.send(Piece::Broken(last)));
        let _gone = self.slot.wait(&self.runtime, sending);
    }

    fn begin(&mut self, revision: i64) -> io::Result<()> {
        self.begun = true;
        self.send(Piece::Begin(revision))
    }

    fn line(&mut self, value: &impl Serialize) -> io::Result<()> {
        super::ids::to_writer(&mut *self, value)?;
        self.write_all(b"\n")
    }

    fn end(&mut self) -> io::Result<()> {
        self.flush()?;
        self.send(Piece::End)?;
        self.is_complete = true;
        Ok(())
    }
}

impl Write for Lines {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        if self.buffer.capacity() == 0 {
            self.buffer.reserve_exact(CHUNK_BYTES);
        }
        let room = CHUNK_BYTES.saturating_sub(self.buffer.len()).max(1);
        let taken = bytes.len().min(room);
        self.buffer.extend_from_slice(&bytes[..taken]);
        if self.buffer.len() >= CHUNK_BYTES {
            self.flush()?;
        }
        Ok(taken)
    }

    fn flush(&mut self) -> io::Result<()> {
        if self.buffer.is_empty() {
            return Ok(());
        }
        let chunk = std::mem::take(&mut self.buffer);
        self.send(Piece::Data(chunk.into()))
    }
}

/// Work of the reading thread.
struct Reader {
    listing: Listing,
    /// Revision that the request names.
    revision: Option<i64>,
    lines: Lines,
    api: Api,
}

impl Reader {
    fn run(mut self, view: &View<RocksEngine>) {
        match self.read(view) {
            Ok(Ok(())) if self.lines.is_complete => {}
            // Either this member may no longer serve, or the client has disconnected.
            Ok(Ok(())) => {
                if let Err(refusal) = self.lines.check() {
                    self.fail(refusal);
                }
            }
            Ok(Err(refused)) => self.fail(refused.into()),
            Err(fatal) => {
                let refusal = self.api.fail(fatal);
                self.fail(refusal);
            }
        }
    }

    /// Reads at the requested revision, or at the newest.
    fn read(&mut self, view: &View<RocksEngine>) -> Result<Result<(), Refused>, Fatal> {
        let mut tries = TRIES;
        loop {
            let revision = match self.revision {
                Some(revision) => revision,
                None => i64::try_from(view.revision()?).unwrap_or(i64::MAX),
            };
            match self.read_at(view, revision)? {
                Err(Refused::Compacted)
                    if self.revision.is_none() && !self.lines.begun && tries > 1 =>
                {
                    tries -= 1;
                }
                result => return Ok(result),
            }
        }
    }

    fn read_at(
        &mut self,
        view: &View<RocksEngine>,
        revision: i64,
    ) -> Result<Result<(), Refused>, Fatal> {
        let Self { listing, lines, .. } = self;
        let mut left = listing.limit;
        let mut next = None;
        let mut outcome = Ok(());
        let mut stamps = view.stamps()?;
        let mut failure = None;
        let mut take = |pair: PairRef<'_>| {
            if left == Some(0) {
                next = Some(listing.next(pair.key, revision));
                return ControlFlow::Break(None);
            }
            let folder = listing.folder(pair.key);
            let stamp = match folder.map_or_else(|| stamps.get(pair.mod_revision), |_| Ok(None)) {
                Ok(stamp) => stamp.map(StampFields),
                Err(fatal) => {
                    failure = Some(fatal);
                    return ControlFlow::Break(None);
                }
            };
            left = left.map(|left| left - 1);
            outcome = (|| {
                // Checked between two lines, so that clients never get half a line.
                lines.check().map_err(|_| io::ErrorKind::ConnectionAborted)?;
                if !lines.begun {
                    lines.begin(revision)?;
                }
                match folder {
                    Some(folder) => lines.line(&Folder(folder)),
                    None if listing.sizes => {
                        lines.line(&Stamped { object: SizedPair::from(pair), stamp })
                    }
                    None => lines.line(&Stamped {
                        object: JsonPair { pair, keys_only: listing.keys_only },
                        stamp,
                    }),
                }
            })();
            match folder {
                _ if outcome.is_err() => ControlFlow::Break(None),
                Some(folder) => ControlFlow::Break(after(folder)),
                None => ControlFlow::Continue(()),
            }
        };
        if let Err(refused) = view.stream_seeking(&listing.request(revision), &mut take)? {
            return Ok(Err(refused));
        }
        failure.map_or(Ok(()), Err)?;
        // A client that has disconnected does not get the end of the list either.
        let _gone = outcome.and_then(|()| {
            if !lines.begun {
                lines.begin(revision)?;
            }
            if let Some(next) = next {
                lines.line(&Next { next })?;
            }
            lines.end()
        });
        Ok(Ok(()))
    }

    /// Refuses the list, or ends it with the reason if it has begun.
    fn fail(&mut self, refusal: Refusal) {
        if self.lines.begun {
            return self.lines.break_off(&refusal);
        }
        // A client that has disconnected needs no response.
        let _gone = self.lines.send(Piece::Refused(refusal));
    }
}

/// Last line of a list that was cut off by the limit.
#[derive(Serialize)]
struct Next {
    next: String,
}

#[cfg(test)]
mod tests {
    use super::*;

    fn listing(prefix: &'static [u8], query: &str) -> Result<Listing, &'static str> {
        let mut options = Options::parse(Some(query)).expect("well-formed");
        assert_eq!(options.flag("list"), Ok(true));
        Listing::parse(prefix.into(), options).map_err(|refusal| refusal.code())
    }

    #[test]
    fn a_page_begins_at_from_but_not_before_the_prefix() {
        for (query, first) in [
            ("list", &b"b/"[..]),
            ("list&from=", b"b/"),
            ("list&from=a", b"b/"),
            ("list&from=b/x%00", b"b/x\0"),
            ("list&from=c", b"c"),
        ] {
            let request = listing(b"b/", query).expect(query).request(7);
            assert_eq!((&request.key[..], &request.range_end[..]), (first, &b"b0"[..]), "{query}");
            assert_eq!((request.revision, request.limit), (7, 0));
        }
        let everything = listing(b"", "list&from=&limit=5&keys_only").expect("well-formed");
        let request = everything.request(7);
        assert_eq!((&request.key[..], &request.range_end[..]), (&b"\0"[..], &b"\0"[..]));
        assert!(request.keys_only);
    }

    #[test]
    fn options_are_checked() {
        for (query, code) in [
            ("list&limit=0", "invalid_option"),
            ("list&limit=-1", "invalid_option"),
            ("list&limit=9223372036854775807", "invalid_option"),
            ("list&revision=0", "invalid_option"),
            ("list&from", "invalid_option"),
            ("list&keys_only=yes", "invalid_option"),
            ("list&prefix", "unknown_option"),
            ("list&watch", "unknown_option"),
            ("list&limit=1&limit=1", "duplicate_option"),
        ] {
            assert_eq!(listing(b"a", query), Err(code), "{query}");
        }
    }

    #[test]
    fn the_url_of_the_next_page_is_percent_encoded() {
        let next = |prefix, query| listing(prefix, query).expect(query).next(b"a b/\xff&\0", 9);
        assert_eq!(
            next(b"a b", "list&limit=2&keys_only&consistency=stale"),
            "/a%20b?list&limit=2&from=a%20b/%FF%26%00&revision=9&keys_only&consistency=stale"
        );
        assert_eq!(next(b"", "list&limit=2"), "/?list&limit=2&from=a%20b/%FF%26%00&revision=9");
        assert!(next(b"-/x", "list&limit=2").starts_with("/%2D/x?list&"));
        assert!(next(b"//x", "list&limit=2").starts_with("///x?list&"));
    }
}
