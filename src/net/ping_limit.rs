//! Ends the HTTP/2 connections of clients that ping too often, by gRPC's rule (proposal A8).
//!
//! hyper answers pings without reporting them, so this module follows the frame headers in both
//! directions.

use std::{
    io::{self, IoSlice},
    pin::Pin,
    task::{Context, Poll, ready},
    time::{Duration, Instant},
};

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

use super::authority_fix::{FRAME_HEAD_BYTES, HEADERS, PREFACE};

/// Types of frames, and the flag of the answer to a ping (RFC 9113, section 6).
const DATA: u8 = 0;
const PING: u8 = 6;
const ACK: u8 = 1;

/// Number of early pings that are tolerated between two answers.
const MAX_STRIKES: u8 = 2;

/// GOAWAY frame with ENHANCE_YOUR_CALM and the text on which gRPC clients double their interval.
/// It names the highest possible stream, because any request may have been carried out.
const TOO_MANY_PINGS: &[u8] = b"\0\0\x16\x07\0\0\0\0\0\x7f\xff\xff\xff\0\0\0\x0btoo_many_pings";

/// Position in a sequence of frames.
#[derive(Default)]
struct Frames {
    head: [u8; FRAME_HEAD_BYTES],
    filled: usize,
    /// Number of bytes up to the next header.
    payload: usize,
}

impl Frames {
    /// Calls `found` with the type and the flags of each frame whose header ends in `bytes`.
    fn scan(&mut self, mut bytes: &[u8], mut found: impl FnMut(u8, u8)) {
        while !bytes.is_empty() {
            let skipped = self.payload.min(bytes.len());
            self.payload -= skipped;
            let taken = (FRAME_HEAD_BYTES - self.filled).min(bytes.len() - skipped);
            self.head[self.filled..][..taken].copy_from_slice(&bytes[skipped..][..taken]);
            self.filled += taken;
            bytes = &bytes[skipped + taken..];
            if self.filled == FRAME_HEAD_BYTES {
                let [a, b, c, kind, flags, ..] = self.head;
                (self.filled, self.payload) = (0, u32::from_be_bytes([0, a, b, c]) as usize);
                found(kind, flags);
            }
        }
    }
}

/// Socket that fails once its client has pinged too often.
pub(crate) struct PingLimited<S> {
    socket: S,
    /// `None` without a limit, and for HTTP/1.
    min_interval: Option<Duration>,
    /// Part of the HTTP/2 preface that has not arrived yet.
    preface: &'static [u8],
    received: Frames,
    sent: Frames,
    last_ping: Option<Instant>,
    strikes: u8,
}

impl<S> PingLimited<S> {
    pub(crate) fn new(socket: S, min_interval: Option<Duration>) -> Self {
        let (received, sent) = Default::default();
        Self { socket, min_interval, preface: PREFACE, received, sent, last_ping: None, strikes: 0 }
    }

    fn note_received(&mut self, bytes: &[u8]) {
        let Some(min_interval) = self.min_interval else { return };
        let (start, frames) = bytes.split_at(self.preface.len().min(bytes.len()));
        let Some(rest) = self.preface.strip_prefix(start) else {
            self.min_interval = None;
            return;
        };
        self.preface = rest;
        self.received.scan(frames, |kind, flags| {
            if kind == PING && flags & ACK == 0 {
                let last = self.last_ping.replace(Instant::now());
                let is_early = last.is_some_and(|last| last.elapsed() < min_interval);
                self.strikes = self.strikes.saturating_add(is_early.into());
            }
        });
    }

    fn note_sent(&mut self, bytes: &[u8]) {
        if self.min_interval.is_some() {
            // Clients measure the bandwidth with a ping after data, so an answer clears the count.
            self.sent.scan(bytes, |kind, _| {
                if matches!(kind, DATA | HEADERS) {
                    (self.last_ping, self.strikes) = (None, 0);
                }
            });
        }
    }
}

impl<S: AsyncRead + AsyncWrite + Unpin> AsyncRead for PingLimited<S> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        if self.strikes > MAX_STRIKES && (self.sent.filled, self.sent.payload) == (0, 0) {
            let _client_may_not_read = Pin::new(&mut self.socket).poll_write(cx, TOO_MANY_PINGS);
            return Poll::Ready(Err(io::Error::other("the client sent too many pings")));
        }
        let before = buffer.filled().len();
        ready!(Pin::new(&mut self.socket).poll_read(cx, buffer))?;
        self.note_received(&buffer.filled()[before..]);
        Poll::Ready(Ok(()))
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for PingLimited<S> {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &[u8],
    ) -> Poll<io::Result<usize>> {
        let written = ready!(Pin::new(&mut self.socket).poll_write(cx, buffer))?;
        self.note_sent(&buffer[..written]);
        Poll::Ready(Ok(written))
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffers: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let written = ready!(Pin::new(&mut self.socket).poll_write_vectored(cx, buffers))?;
        let mut left = written;
        for buffer in buffers {
            let part = left.min(buffer.len());
            self.note_sent(&buffer[..part]);
            left -= part;
        }
        Poll::Ready(Ok(written))
    }

    fn is_write_vectored(&self) -> bool {
        self.socket.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.socket).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.socket).poll_shutdown(cx)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_early_pings_count_however_the_bytes_arrive() {
        let ping: &[u8] = b"\0\0\x08\x06\0\0\0\0\0abcdefgh";
        let answer: &[u8] = b"\0\0\x08\x06\x01\0\0\0\0abcdefgh";
        // Its payload looks like a ping.
        let data = [&b"\0\0\x11\0\0\0\0\0\x01"[..], ping].concat();
        let bytes = [PREFACE, ping, &data[..], answer, ping, ping].concat();
        for size in 1..bytes.len() {
            let mut limited = PingLimited::new((), Some(Duration::from_secs(3600)));
            bytes.chunks(size).for_each(|chunk| limited.note_received(chunk));
            limited.note_sent(answer);
            assert_eq!(limited.strikes, 2, "{size}");
            limited.note_sent(&data);
            limited.note_received(ping);
            assert_eq!(limited.strikes, 0, "{size}");
        }
    }
}
