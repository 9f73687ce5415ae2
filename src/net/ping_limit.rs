//! Ends the HTTP/2 connections of clients that ping too often, by gRPC's rule (proposal A8), and
//! reports the streams that this side resets.
//!
//! hyper reports neither pings nor resets, so this module follows the frames in both directions.

use std::{
    io::{self, IoSlice},
    pin::Pin,
    task::{Context, Poll, ready},
    time::{Duration, Instant},
};

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

use super::frames::{DATA, FrameScanner, HEADERS, PING, PREFACE};

/// Flag of the answer to a ping (RFC 9113, section 6.7).
const ACK: u8 = 1;

/// Number of early pings that are tolerated between two answers.
const MAX_STRIKES: u8 = 2;

/// GOAWAY frame with ENHANCE_YOUR_CALM and the text on which gRPC clients double their interval.
/// It names the highest possible stream, because any request may have been carried out.
const TOO_MANY_PINGS: &[u8] = b"\0\0\x16\x07\0\0\0\0\0\x7f\xff\xff\xff\0\0\0\x0btoo_many_pings";

/// Socket that fails once its client has pinged too often.
pub(crate) struct PingLimited<S, F> {
    socket: S,
    /// `None` without a limit.
    min_interval: Option<Duration>,
    /// Is called with the stream and the error code of each reset that is sent.
    on_reset: F,
    /// Part of the HTTP/2 preface that has not arrived yet, or `None` for HTTP/1.
    preface: Option<&'static [u8]>,
    received: FrameScanner,
    sent: FrameScanner,
    last_ping: Option<Instant>,
    strikes: u8,
}

impl<S, F: FnMut(u32, u32)> PingLimited<S, F> {
    pub(crate) fn new(socket: S, min_interval: Option<Duration>, on_reset: F) -> Self {
        Self {
            socket,
            min_interval,
            on_reset,
            preface: Some(PREFACE),
            received: FrameScanner::default(),
            sent: FrameScanner::default(),
            last_ping: None,
            strikes: 0,
        }
    }

    fn note_received(&mut self, bytes: &[u8]) {
        let Some(preface) = self.preface else { return };
        let (start, frames) = bytes.split_at(preface.len().min(bytes.len()));
        self.preface = preface.strip_prefix(start);
        let Some(min_interval) = self.preface.and(self.min_interval) else { return };
        self.received.scan(frames, |head, _| {
            if head.kind == PING && head.flags & ACK == 0 {
                let last = self.last_ping.replace(Instant::now());
                let is_early = last.is_some_and(|last| last.elapsed() < min_interval);
                self.strikes = self.strikes.saturating_add(is_early.into());
            }
        });
    }

    fn note_sent(&mut self, bytes: &[u8]) {
        if self.preface.is_none() {
            return;
        }
        self.sent.scan(bytes, |head, reset_code| {
            if let Some(code) = reset_code {
                (self.on_reset)(head.stream, code);
            }
            // Clients measure the bandwidth with a ping after data, so an answer clears the count.
            if matches!(head.kind, DATA | HEADERS) {
                self.last_ping = None;
                self.strikes = 0;
            }
        });
    }
}

impl<S, F> AsyncRead for PingLimited<S, F>
where
    S: AsyncRead + AsyncWrite + Unpin,
    F: FnMut(u32, u32) + Unpin,
{
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        if self.strikes > MAX_STRIKES && self.sent.is_between_frames() {
            let _client_may_not_read = Pin::new(&mut self.socket).poll_write(cx, TOO_MANY_PINGS);
            return Poll::Ready(Err(io::Error::other("the client sent too many pings")));
        }
        let before = buffer.filled().len();
        ready!(Pin::new(&mut self.socket).poll_read(cx, buffer))?;
        self.note_received(&buffer.filled()[before..]);
        Poll::Ready(Ok(()))
    }
}

impl<S: AsyncWrite + Unpin, F: FnMut(u32, u32) + Unpin> AsyncWrite for PingLimited<S, F> {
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
            let mut limited = PingLimited::new((), Some(Duration::from_hours(1)), |_, _| {});
            bytes.chunks(size).for_each(|chunk| limited.note_received(chunk));
            limited.note_sent(answer);
            assert_eq!(limited.strikes, 2, "{size}");
            limited.note_sent(&data);
            limited.note_received(ping);
            assert_eq!(limited.strikes, 0, "{size}");
        }
    }
}
