//! Repairs HTTP/2 requests whose `:authority` header contains a URL.
//!
//! The Go client of etcd 3.4, and so etcdctl 3.4, sends such requests when it asks a member about
//! itself (as in `endpoint status`) and the member's URL was given with its scheme. The HTTP/2
//! library rejects them before any service sees the request. No service uses the authority, so this
//! reader replaces it in all requests of such a client. Other clients are recognized by the first
//! headers of their connection, and their data is not inspected after that.

use std::{
    io,
    pin::Pin,
    task::{Context, Poll, ready},
};

use bytes::{Buf as _, BytesMut};
use tokio::io::{AsyncRead, ReadBuf};
use tokio_util::io::poll_read_buf;

/// Connection preface of an HTTP/2 client (RFC 9113, section 3.4).
pub(super) const PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";

/// Size of a frame header in bytes: three for the length, then type, flags and stream (RFC 9113,
/// section 4.1).
pub(super) const FRAME_HEAD_BYTES: usize = 9;

/// Maximum size of a payload, unless the server has allowed more.
const MAX_PAYLOAD_BYTES: usize = 16 << 10;

/// Minimum free space in the buffer before each read.
const READ_BYTES: usize = 1 << 10;

/// Type of a HEADERS frame, and the flags for fields before the headers: the length of the padding,
/// and a priority of five bytes.
pub(super) const HEADERS: u8 = 1;
const PADDED: u8 = 0x8;
const PRIORITY: u8 = 0x20;

/// Index of `:authority` in HPACK's static table (RFC 7541, appendix A).
const AUTHORITY_NAME: usize = 1;

/// Start of a URL, as text and in HPACK's Huffman code (RFC 7541, appendix B). The code contains
/// only the whole bytes; one more bit follows, a zero.
const SCHEME: &[u8] = b"http://";
const CODED_SCHEME: &[u8] = &[0x9d, 0x29, 0xae, 0xe3, 0x0c];

/// The same for URLs of a port with TLS. Six more bits follow the whole bytes of the code.
const TLS_SCHEME: &[u8] = b"https://";
const CODED_TLS_SCHEME: &[u8] = &[0x9d, 0x29, 0xad, 0x17, 0x18];

/// Replacement for a URL. It is shorter than any URL, so the server's header table has room for
/// everything in the client's table. So the server never lacks an entry that the client refers to.
const AUTHORITY: &[u8] = b"etcd";

/// Reader of a client's data that replaces URLs in `:authority`.
#[derive(Debug)]
pub(crate) struct Received<R> {
    reader: R,
    /// `None` once no more replacements are possible.
    opening: Option<Preface>,
}

/// Data up to the end of the first headers. For a client that sent a URL there, all data.
#[derive(Debug, Default)]
struct Preface {
    /// Bytes that were not passed on yet.
    bytes: BytesMut,
    /// Number of these bytes that are ready to be passed on.
    seen: usize,
    /// Number of further bytes to pass on without inspection.
    rest: usize,
    /// Whether the connection began with the HTTP/2 preface.
    is_http2: bool,
    /// Whether a URL was found. The client sends it again when its header table had no room for it.
    gives_urls: bool,
    /// Whether inspection has ended.
    is_over: bool,
}

impl<R> Received<R> {
    pub(crate) fn new(reader: R) -> Self {
        Self { reader, opening: Some(Preface::default()) }
    }
}

impl<R: AsyncRead + Unpin> AsyncRead for Received<R> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let Self { reader, opening } = &mut *self;
        while let Some(it) = opening {
            if it.seen > 0 {
                let bytes = it.seen.min(buffer.remaining());
                buffer.put_slice(&it.bytes[..bytes]);
                it.bytes.advance(bytes);
                it.seen -= bytes;
                return Poll::Ready(Ok(()));
            }
            if it.is_over {
                *opening = None;
                break;
            }
            it.bytes.reserve(READ_BYTES);
            match ready!(poll_read_buf(Pin::new(&mut *reader), cx, &mut it.bytes))? {
                0 => it.end(),
                _ => it.look(),
            }
        }
        Pin::new(reader).poll_read(cx, buffer)
    }
}

impl Preface {
    /// Ends the inspection, and passes on all data.
    fn end(&mut self) {
        (self.seen, self.is_over) = (self.bytes.len(), true);
    }

    /// Inspects the data received so far.
    fn look(&mut self) {
        while !self.is_over {
            let passed = self.rest.min(self.bytes.len() - self.seen);
            self.seen += passed;
            self.rest -= passed;
            let next = &self.bytes[self.seen..];
            if next.is_empty() {
                return;
            }
            if !self.is_http2 {
                if next.starts_with(PREFACE) {
                    (self.is_http2, self.rest) = (true, PREFACE.len());
                    continue;
                }
                if !PREFACE.starts_with(next) {
                    self.end();
                }
                return;
            }
            let Some(&[a, b, c, kind, ..]) = next.first_chunk::<FRAME_HEAD_BYTES>() else { return };
            let payload = u32::from_be_bytes([0, a, b, c]) as usize;
            if kind != HEADERS {
                self.rest = FRAME_HEAD_BYTES + payload;
            } else if payload > MAX_PAYLOAD_BYTES {
                self.end();
            } else if let Some(frame) = next.get(..FRAME_HEAD_BYTES + payload) {
                self.rest = frame.len();
                if let Some(other) = without_url(frame) {
                    let after = self.bytes.split_off(self.seen + self.rest);
                    self.bytes.truncate(self.seen);
                    self.bytes.extend_from_slice(&other);
                    self.bytes.unsplit(after);
                    (self.rest, self.gives_urls) = (other.len(), true);
                } else if !self.gives_urls {
                    self.end();
                }
            } else {
                return;
            }
        }
    }
}

/// Returns the HEADERS frame with another authority, or `None` if it contains no URL there.
fn without_url(frame: &[u8]) -> Option<Vec<u8>> {
    let flags = frame[4];
    let before = usize::from(flags & PADDED != 0) + if flags & PRIORITY != 0 { 5 } else { 0 };
    let mut at = FRAME_HEAD_BYTES + before;
    loop {
        // RFC 7541, section 6: an indexed header, a literal to add to the table, a new size of the
        // table, and a literal not to add.
        let (bits, has_value) = match *frame.get(at)? {
            0x80.. => (7, false),
            0x40.. => (6, true),
            0x20.. => (5, false),
            _ => (4, true),
        };
        let name = integer(frame, &mut at, bits)?;
        if !has_value {
            continue;
        }
        if name == 0 {
            string(frame, &mut at)?;
        }
        let start = at;
        let (is_coded, value) = string(frame, &mut at)?;
        if name != AUTHORITY_NAME {
            continue;
        }
        let is_url = match is_coded {
            true => {
                let next = |scheme| value.strip_prefix(scheme).and_then(<[u8]>::first);
                next(CODED_SCHEME).is_some_and(|next| next & 0x80 == 0)
                    || next(CODED_TLS_SCHEME).is_some_and(|next| next & 0xfc == 0x60)
            }
            false => value.starts_with(SCHEME) || value.starts_with(TLS_SCHEME),
        };
        return is_url.then(|| {
            let mut other = frame[..start].to_vec();
            other.push(AUTHORITY.len() as u8);
            other.extend_from_slice(AUTHORITY);
            other.extend_from_slice(&frame[at..]);
            let payload = (other.len() - FRAME_HEAD_BYTES) as u32;
            other[..3].copy_from_slice(&payload.to_be_bytes()[1..]);
            other
        });
    }
}

/// Reads an HPACK string. Returns whether it is in Huffman code, and its bytes (RFC 7541, section
/// 5.2).
fn string<'a>(bytes: &'a [u8], at: &mut usize) -> Option<(bool, &'a [u8])> {
    let is_coded = bytes.get(*at)? & 0x80 != 0;
    let length = integer(bytes, at, 7)?;
    let text = bytes.get(*at..*at + length)?;
    *at += length;
    Some((is_coded, text))
}

/// Reads an HPACK integer with a prefix of `bits` bits (RFC 7541, section 5.1). Returns `None` if
/// it is longer than any length in a frame.
fn integer(bytes: &[u8], at: &mut usize, bits: u32) -> Option<usize> {
    let mut next = || {
        let byte = bytes.get(*at).copied().map(usize::from);
        *at += 1;
        byte
    };
    let most = (1 << bits) - 1;
    let mut value = next()? & most;
    if value < most {
        return Some(value);
    }
    for shift in [0, 7, 14] {
        let byte = next()?;
        value += (byte & 0x7f) << shift;
        if byte & 0x80 == 0 {
            return Some(value);
        }
    }
    None
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use futures_util::{FutureExt as _, stream};
    use proptest::{collection::vec, prelude::*};
    use tokio::io::AsyncReadExt as _;
    use tokio_util::io::StreamReader;

    use super::*;

    /// Returns the data that arrives through the reader when it is sent in these pieces.
    fn read(pieces: &[&[u8]]) -> Vec<u8> {
        let pieces = pieces.iter().filter(|piece| !piece.is_empty());
        let pieces = pieces.map(|piece| Ok::<_, io::Error>(Bytes::copy_from_slice(piece)));
        let mut received = Received::new(StreamReader::new(stream::iter(pieces)));
        let mut all = Vec::new();
        let end = received.read_to_end(&mut all).now_or_never();
        end.expect("nothing to wait for").expect("no error");
        all
    }

    fn frame(kind: u8, flags: u8, payload: &[u8]) -> Vec<u8> {
        let length = u32::try_from(payload.len()).expect("a short payload").to_be_bytes();
        [&length[1..], &[kind, flags], &1_u32.to_be_bytes(), payload].concat()
    }

    /// Encodes a string of fewer than 127 bytes.
    fn literal(is_coded: bool, text: &[u8]) -> Vec<u8> {
        let length = u8::try_from(text.len()).expect("a short string");
        [&[length | if is_coded { 0x80 } else { 0 }], text].concat()
    }

    /// Returns the data of a connection whose first headers contain this authority.
    fn connection(flags: u8, before: &[u8], authority: &[u8]) -> Vec<u8> {
        // POST, http, a path, and a header with a literal name.
        let path = [&[0x45], &*literal(false, b"/some/path")].concat();
        let own = [&[0x00], &*literal(false, b"name"), &*literal(false, b"value")].concat();
        let headers = [before, &[0x3f, 0x09, 0x83, 0x86], &path, &own, &[0x41], authority, &[0x84]];
        let opening = [PREFACE, &frame(4, 0, &[0; 12]), &frame(HEADERS, flags, &headers.concat())];
        // Later headers refer to the table entry, and then repeat the value.
        let again = [&[0x41], authority].concat();
        let later = [frame(0, 1, b"data"), frame(HEADERS, 5, &[0xbe]), frame(HEADERS, 5, &again)];
        [opening.concat(), later.concat()].concat()
    }

    #[test]
    fn a_url_becomes_an_authority_wherever_it_is_cut() {
        // "http://1" in Huffman code: 41 bits, five for the digit, and two ones.
        let coded = [0x9d, 0x29, 0xae, 0xe3, 0x0c, 0b0000_0111];
        // "https://1": 46 bits, five for the digit, and five ones.
        let coded_tls = [0x9d, 0x29, 0xad, 0x17, 0x18, 0b0110_0000, 0b0111_1111];
        for (flags, before) in [(4, &[][..]), (4 | PADDED, &[0]), (4 | PRIORITY, &[0; 5])] {
            let expected = connection(flags, before, &literal(false, AUTHORITY));
            for url in [
                literal(false, b"http://127.0.0.1:2379"),
                literal(true, &coded),
                literal(false, b"https://127.0.0.1:2379"),
                literal(true, &coded_tls),
            ] {
                let sent = connection(flags, before, &url);
                for at in 0..sent.len() {
                    assert!(read(&[&sent[..at], &sent[at..]]) == expected, "cut at {at}");
                }
            }
        }
    }

    #[test]
    fn a_valid_authority_is_unchanged() {
        // "http" in Huffman code, and a colon that is not followed by slashes.
        let coded = [0x9d, 0x29, 0xae, 0xe3, 0x0c, 0xff];
        for authority in [literal(false, b"127.0.0.1:2379"), literal(true, &coded)] {
            let sent = connection(4, &[], &authority);
            assert_eq!(read(&[&sent]), sent);
        }
    }

    proptest! {
        #[test]
        fn other_traffic_passes_through_unchanged(
            is_http2: bool,
            frames in vec((0..4_u8, any::<u8>(), vec(any::<u8>(), 0..40)), 0..4),
            end in vec(any::<u8>(), 0..40),
            cuts in vec(any::<prop::sample::Index>(), 0..6),
        ) {
            let mut sent = if is_http2 { PREFACE.to_vec() } else { Vec::new() };
            for (kind, flags, payload) in frames {
                sent.extend(frame(kind, flags, &payload));
            }
            sent.extend(end);
            let mut cuts: Vec<usize> = cuts.iter().map(|cut| cut.index(sent.len() + 1)).collect();
            cuts.sort_unstable();
            let mut pieces = Vec::new();
            let mut from = 0;
            for cut in cuts {
                pieces.push(&sent[from..cut]);
                from = cut;
            }
            pieces.push(&sent[from..]);
            prop_assert_eq!(read(&pieces), sent.clone());
        }
    }
}
