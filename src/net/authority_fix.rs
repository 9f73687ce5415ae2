//! Removes the `:authority` of HTTP/2 requests if it is no valid host.
//!
//! etcd's gRPC server accepts any text there, and clients send what they were told to connect to: a
//! URL, the path of a unix socket, `#initially=[…]` or `a:2379,b:2379`. h2 resets the stream of such
//! a request before any service sees it, but accepts one without an authority. Rules that need a
//! host treat that request like any other that names none.
//!
//! All frames are inspected in the buffer of the caller. Only a header block that is split or has to
//! change is copied.

mod hpack;

use std::{
    io, mem,
    pin::Pin,
    task::{Context, Poll, ready},
};

use bytes::{Buf as _, Bytes};
use tokio::io::{AsyncRead, ReadBuf};

use self::hpack::ClientTable;
use super::frames::{CONTINUATION, FrameHead, HEAD_BYTES, HEADERS, PREFACE};

/// Maximum size of a payload, unless the server has allowed more.
const MAX_PAYLOAD_BYTES: usize = 16 << 10;

/// Maximum size of the frames of one header block in bytes. h2 takes twelve full frames at most.
const MAX_BLOCK_BYTES: usize = 12 * (HEAD_BYTES + MAX_PAYLOAD_BYTES);

/// Flags of HEADERS. The last two announce fields before the block: the length of the padding, and
/// a priority.
const END_HEADERS: u8 = 0x4;
const PADDED: u8 = 0x8;
const PRIORITY: u8 = 0x20;
const PRIORITY_BYTES: usize = 5;

/// Reader of a client's data that removes invalid authorities.
#[derive(Debug)]
pub(crate) struct Received<R> {
    reader: R,
    inspector: Inspector,
    /// Beginning of a frame that cannot be inspected before its rest has arrived.
    incomplete: Vec<u8>,
    /// Bytes to pass on before any others.
    ready: Bytes,
}

impl<R> Received<R> {
    pub(crate) fn new(reader: R) -> Self {
        let inspector = Inspector {
            state: State::Preface(PREFACE),
            table: ClientTable::default(),
            output: Vec::new(),
        };
        Self { reader, inspector, incomplete: Vec::new(), ready: Bytes::new() }
    }

    /// Takes bytes that have just been read. Returns how many at their start can be passed on where
    /// they are. The others go to `ready` and `incomplete`.
    fn take(&mut self, fresh: &[u8]) -> usize {
        let Self { inspector, incomplete, .. } = self;
        let mut in_place = 0;
        let mut rest = fresh;
        if incomplete.is_empty() {
            loop {
                let step = inspector.step(rest);
                rest = &rest[step.bytes()..];
                let Step::Pass(bytes) = step else { break };
                in_place += bytes;
            }
        }
        incomplete.extend_from_slice(rest);
        let mut rest = &incomplete[..];
        loop {
            let step = inspector.step(rest);
            match step {
                Step::Pass(bytes) => inspector.output.extend_from_slice(&rest[..bytes]),
                Step::Consumed(_) => {}
                Step::Incomplete => break,
            }
            rest = &rest[step.bytes()..];
        }
        if rest.len() < incomplete.len() {
            // A new buffer, so that an idle connection keeps none.
            *incomplete = rest.to_vec();
        }
        self.ready = mem::take(&mut inspector.output).into();
        in_place
    }
}

impl<R: AsyncRead + Unpin> AsyncRead for Received<R> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        while self.ready.is_empty() {
            let before = buffer.filled().len();
            ready!(Pin::new(&mut self.reader).poll_read(cx, buffer))?;
            let fresh = &buffer.filled()[before..];
            if fresh.is_empty() {
                return Poll::Ready(Ok(()));
            }
            let in_place = self.take(fresh);
            buffer.set_filled(before + in_place);
            if in_place > 0 {
                return Poll::Ready(Ok(()));
            }
        }
        let bytes = self.ready.len().min(buffer.remaining());
        buffer.put_slice(&self.ready[..bytes]);
        self.ready.advance(bytes);
        if self.ready.is_empty() {
            self.ready = Bytes::new();
        }
        Poll::Ready(Ok(()))
    }
}

/// Follows the frames of a client.
#[derive(Debug)]
struct Inspector {
    state: State,
    table: ClientTable,
    /// Bytes to pass on in place of consumed ones.
    output: Vec<u8>,
}

#[derive(Debug)]
enum State {
    /// This part of the preface has not arrived yet.
    Preface(&'static [u8]),
    /// So many bytes pass before the next frame.
    Frames(usize),
    /// A header block is being continued.
    Block(Box<Block>),
    /// The connection is not HTTP/2, or has broken a rule for which h2 ends it.
    Over,
}

/// Decision about the first bytes of an input.
#[derive(Debug, Clone, Copy)]
enum Step {
    /// So many pass unchanged.
    Pass(usize),
    /// So many are left out. Their replacement goes to the output, now or later.
    Consumed(usize),
    /// More bytes are needed.
    Incomplete,
}

impl Step {
    fn bytes(self) -> usize {
        match self {
            Self::Pass(bytes) | Self::Consumed(bytes) => bytes,
            Self::Incomplete => 0,
        }
    }
}

impl Inspector {
    fn step(&mut self, input: &[u8]) -> Step {
        if input.is_empty() {
            return Step::Incomplete;
        }
        match &mut self.state {
            State::Over => Step::Pass(input.len()),
            State::Preface(missing) => {
                let bytes = missing.len().min(input.len());
                self.state = match missing.strip_prefix(&input[..bytes]) {
                    Some([]) => State::Frames(0),
                    Some(missing) => State::Preface(missing),
                    None => State::Over,
                };
                Step::Pass(bytes)
            }
            State::Frames(passing @ 1..) => {
                let bytes = input.len().min(*passing);
                *passing -= bytes;
                Step::Pass(bytes)
            }
            State::Frames(0) => self.frame(input).unwrap_or(Step::Incomplete),
            State::Block(_) => self.continuation(input).unwrap_or(Step::Incomplete),
        }
    }

    /// Inspects a frame outside of a header block. Returns `None` if too little of it has arrived.
    fn frame(&mut self, input: &[u8]) -> Option<Step> {
        let head = FrameHead::decode(input)?;
        if head.kind != HEADERS {
            self.state = State::Frames(head.payload_bytes);
            return Some(Step::Pass(HEAD_BYTES));
        }
        if head.payload_bytes > MAX_PAYLOAD_BYTES {
            return Some(self.give_up());
        }
        let frame = input.get(..HEAD_BYTES + head.payload_bytes)?;
        let Some((priority, fields)) = split_headers(head, &frame[HEAD_BYTES..]) else {
            return Some(self.give_up());
        };
        let block = |fields| Block {
            head,
            priority: priority.to_vec(),
            fields,
            received_bytes: frame.len(),
        };
        if head.flags & END_HEADERS == 0 {
            self.state = State::Block(Box::new(block(fields.to_vec())));
            return Some(Step::Consumed(frame.len()));
        }
        Some(match self.table.repair(fields) {
            Ok(None) => Step::Pass(frame.len()),
            Ok(Some(repaired)) => {
                block(repaired).encode(END_HEADERS, &mut self.output);
                Step::Consumed(frame.len())
            }
            Err(hpack::Malformed) => self.give_up(),
        })
    }

    /// Inspects a frame inside a header block, as [`Inspector::frame`] does.
    fn continuation(&mut self, input: &[u8]) -> Option<Step> {
        let State::Block(block) = &mut self.state else { return None };
        let head = FrameHead::decode(input)?;
        let frame_bytes = HEAD_BYTES + head.payload_bytes;
        let is_allowed = head.kind == CONTINUATION
            && head.stream == block.head.stream
            && head.payload_bytes <= MAX_PAYLOAD_BYTES
            && block.received_bytes + frame_bytes <= MAX_BLOCK_BYTES;
        if !is_allowed {
            return Some(self.give_up());
        }
        block.fields.extend_from_slice(input.get(HEAD_BYTES..frame_bytes)?);
        block.received_bytes += frame_bytes;
        if head.flags & END_HEADERS != 0 {
            let repaired = self.table.repair(&block.fields);
            let next = if repaired.is_ok() { State::Frames(0) } else { State::Over };
            if let Ok(Some(repaired)) = repaired {
                block.fields = repaired;
            }
            block.encode(END_HEADERS, &mut self.output);
            self.state = next;
        }
        Some(Step::Consumed(frame_bytes))
    }

    /// Passes on everything from here, so that h2 tells the client its mistake.
    fn give_up(&mut self) -> Step {
        if let State::Block(block) = mem::replace(&mut self.state, State::Over) {
            block.encode(0, &mut self.output);
        }
        Step::Consumed(0)
    }
}

/// Splits the payload of HEADERS into the priority and the fields, without the padding. Returns
/// `None` if it is too short.
fn split_headers(head: FrameHead, payload: &[u8]) -> Option<(&[u8], &[u8])> {
    let (&padding, payload) =
        if head.flags & PADDED == 0 { (&0, payload) } else { payload.split_first()? };
    let payload = &payload[..payload.len().checked_sub(padding.into())?];
    payload.split_at_checked(if head.flags & PRIORITY == 0 { 0 } else { PRIORITY_BYTES })
}

/// Header block, or its beginning.
#[derive(Debug)]
struct Block {
    /// Header of its first frame.
    head: FrameHead,
    priority: Vec<u8>,
    fields: Vec<u8>,
    /// Size of the frames in which it has arrived.
    received_bytes: usize,
}

impl Block {
    /// Appends the block in as few frames as possible. The last one gets `last_flags`.
    fn encode(&self, last_flags: u8, out: &mut Vec<u8>) {
        let mut head = FrameHead { flags: self.head.flags & !(PADDED | END_HEADERS), ..self.head };
        let mut before = &self.priority[..];
        let mut fields = &self.fields[..];
        loop {
            let (part, rest) = fields.split_at(fields.len().min(MAX_PAYLOAD_BYTES - before.len()));
            let flags = if rest.is_empty() { head.flags | last_flags } else { head.flags };
            FrameHead { payload_bytes: before.len() + part.len(), flags, ..head }.encode(out);
            out.extend_from_slice(before);
            out.extend_from_slice(part);
            if rest.is_empty() {
                return;
            }
            head = FrameHead { kind: CONTINUATION, flags: 0, ..head };
            before = &[];
            fields = rest;
        }
    }
}

#[cfg(test)]
mod tests {
    use futures_util::{FutureExt as _, stream};
    use proptest::{collection::vec, prelude::*};
    use tokio::io::AsyncReadExt as _;
    use tokio_util::io::StreamReader;

    use super::*;
    use crate::net::frames::DATA;

    /// Returns the data that comes through the reader when it arrives in pieces of this size.
    fn read(sent: &[u8], piece_bytes: usize) -> Vec<u8> {
        let pieces = sent.chunks(piece_bytes).map(io::Result::Ok);
        let mut received = Received::new(StreamReader::new(stream::iter(pieces)));
        let mut all = Vec::new();
        let end = received.read_to_end(&mut all).now_or_never();
        end.expect("nothing to wait for").expect("no error");
        all
    }

    fn frame(kind: u8, flags: u8, payload: &[u8]) -> Vec<u8> {
        let mut frame = Vec::new();
        FrameHead { payload_bytes: payload.len(), kind, flags, stream: 1 }.encode(&mut frame);
        [&frame, payload].concat()
    }

    /// Returns a block with POST, an authority that enters the dynamic table, and a path.
    fn fields(authority: &[u8]) -> Vec<u8> {
        [&[0x83, 0x41, authority.len() as u8], authority, &[0x84]].concat()
    }

    #[test]
    fn a_block_that_breaks_a_rule_is_left_to_h2() {
        let begun = frame(HEADERS, 0, &fields(b"#"));
        let full = frame(CONTINUATION, 0, &[0x84; MAX_PAYLOAD_BYTES]);
        let endless = [frame(HEADERS, 0, &[0x84; MAX_PAYLOAD_BYTES]), full.repeat(20)].concat();
        for frames in [
            [begun, frame(DATA, 0, b"data")].concat(),
            frame(HEADERS, END_HEADERS | PADDED, &[9, 0x84]),
            frame(HEADERS, END_HEADERS, &[0x41, 9, b'#']),
            frame(HEADERS, END_HEADERS, &[0x84; MAX_PAYLOAD_BYTES + 1]),
            endless,
        ] {
            let sent = [PREFACE, &frames].concat();
            assert!(read(&sent, 1000) == sent, "{:?}", &frames[..HEAD_BYTES]);
        }
    }

    proptest! {
        #![proptest_config(crate::seeded())]

        #[test]
        fn an_invalid_authority_is_removed_however_it_is_framed(
            padding in prop::option::of(0..9_u8),
            has_priority: bool,
            frame_bytes in 1..20_usize,
            piece_bytes in 1..200_usize,
        ) {
            let (flags, priority) = if has_priority { (PRIORITY, &[7; 5][..]) } else { (0, &[][..]) };
            // The data look like a frame with an invalid authority.
            let data = frame(DATA, 0, &frame(HEADERS, END_HEADERS, &fields(b"#")));
            let valid = frame(HEADERS, END_HEADERS, &fields(b"a:1"));
            let mut sent = [PREFACE, &valid, &data].concat();
            let invalid = fields(b"a:1,b:2");
            let parts: Vec<_> = invalid.chunks(frame_bytes).collect();
            for (number, part) in parts.iter().enumerate() {
                let end = if number + 1 == parts.len() { END_HEADERS } else { 0 };
                sent.extend(match (number, padding) {
                    (0, None) => frame(HEADERS, flags | end, &[priority, part].concat()),
                    (0, Some(bytes)) => {
                        let payload = [&[bytes], priority, part, &vec![0; bytes.into()]].concat();
                        frame(HEADERS, flags | end | PADDED, &payload)
                    }
                    _ => frame(CONTINUATION, end, part),
                });
            }
            // References to the invalid authority, and to the valid one before it.
            sent.extend([frame(HEADERS, END_HEADERS, &[0xbe, 0xbf]), data.clone()].concat());

            let repaired = frame(HEADERS, flags | END_HEADERS, &[priority, &[0x83, 0x84]].concat());
            let renumbered = frame(HEADERS, END_HEADERS, &[0xbe]);
            let expected = [PREFACE, &valid, &data, &repaired, &renumbered, &data].concat();
            prop_assert_eq!(read(&sent, piece_bytes), expected);
        }

        #[test]
        fn other_protocols_pass_unchanged(
            like_preface in 0..PREFACE.len(),
            rest in vec(any::<u8>(), 0..60),
            piece_bytes in 1..50_usize,
        ) {
            let headers = frame(HEADERS, END_HEADERS, &fields(b"#"));
            let sent = [&PREFACE[..like_preface], b"?", &headers, &rest].concat();
            prop_assert_eq!(read(&sent, piece_bytes), sent);
        }

        #[test]
        fn the_result_for_any_frames_does_not_depend_on_how_they_arrive(
            frames in vec((prop_oneof![Just(DATA), Just(HEADERS), Just(CONTINUATION)], any::<u8>(), vec(any::<u8>(), 0..12)), 0..6),
            piece_bytes in 1..50_usize,
        ) {
            let frames = frames.iter().flat_map(|(kind, flags, payload)| frame(*kind, *flags, payload));
            let sent: Vec<u8> = PREFACE.iter().copied().chain(frames).collect();
            prop_assert_eq!(read(&sent, piece_bytes), read(&sent, sent.len()));
        }
    }
}
