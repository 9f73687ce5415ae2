//! Timeout for incomplete request heads over HTTP/1, and for the handshake of HTTP/2.
//!
//! Once a client has begun to send a head, it must complete it in time. A connection on which
//! nothing was begun may stay silent for any time, as with etcd: clients keep connections for later
//! use, machines are paused, and answers take time. TCP keep-alive probes detect clients that are
//! gone. When slots are needed, idle connections make room ([`slots`](super::slots)).

use std::{
    io,
    pin::Pin,
    sync::Arc,
    task::{Context, Poll, ready},
    time::Duration,
};

use bytes::{Buf as _, Bytes};
use futures_util::future::BoxFuture;
use parking_lot::Mutex;
use tokio::{
    io::{AsyncRead, AsyncWrite, ReadBuf},
    time::{self, Instant},
};

use super::{
    connection::Connection,
    explain_refusals::explained,
    tls::{HANDSHAKE_RECORD, Socket},
};

/// Progress of a client's present request head. Belongs to one connection.
#[derive(Debug, Default)]
pub(crate) struct HeadProgress(Mutex<State>);

#[derive(Debug, Default, Clone, Copy)]
struct State {
    stage: Stage,
    /// Time when the client began the incomplete head.
    since: Option<Instant>,
    /// Whether the connection began with a TLS handshake, although it should be HTTP.
    is_tls: bool,
}

#[derive(Debug, Default, Clone, Copy, PartialEq, Eq)]
enum Stage {
    /// There was neither a request nor an answer.
    #[default]
    Unknown,
    /// The server has written before any request, which happens only in HTTP/2: it sends its
    /// settings. The client must acknowledge them (RFC 9113, section 6.5.3).
    Greeted,
    /// HTTP/1: each request has a head.
    Heads,
    /// HTTP/2: its frames have other timeouts.
    Frames,
}

impl HeadProgress {
    /// Records data that arrived while no request is in progress.
    fn read(&self, bytes: &[u8]) {
        let mut state = self.0.lock();
        match state.stage {
            Stage::Frames => {}
            Stage::Greeted => *state = State { stage: Stage::Frames, ..State::default() },
            // Some clients send an extra blank line after a body.
            _ if bytes.iter().all(|byte| matches!(byte, b'\r' | b'\n')) => {}
            Stage::Unknown | Stage::Heads => {
                if state.since.is_none() {
                    state.is_tls = bytes.first() == Some(&HANDSHAKE_RECORD);
                    state.since = Some(Instant::now());
                }
            }
        }
    }

    fn written(&self) {
        let mut state = self.0.lock();
        if state.stage == Stage::Unknown {
            state.stage = Stage::Greeted;
        }
    }

    /// Records that a complete head has arrived.
    pub(crate) fn complete(&self, is_http2: bool) {
        let stage = if is_http2 { Stage::Frames } else { Stage::Heads };
        *self.0.lock() = State { stage, ..State::default() };
    }

    /// Returns whether the client has begun a TLS handshake in place of a request.
    pub(crate) fn is_tls(&self) -> bool {
        self.0.lock().is_tls
    }

    /// Returns once a head has been incomplete for the time `time_limit`.
    pub(crate) async fn overdue(&self, time_limit: Duration) {
        loop {
            let since = self.0.lock().since;
            let now = Instant::now();
            // No later head can be due before that.
            let due = since.unwrap_or(now) + time_limit;
            if due <= now {
                return;
            }
            time::sleep_until(due).await;
        }
    }
}

/// Socket that records when its client begins a request head.
pub(crate) struct Noted {
    socket: Socket,
    connection: Arc<Connection>,
    /// Unsent rest of the answer that replaces hyper's own error.
    explained: Bytes,
    greeting_delay: Option<BoxFuture<'static, ()>>,
}

impl Noted {
    pub(crate) fn new(
        socket: Socket,
        connection: Arc<Connection>,
        greeting_delay: Option<BoxFuture<'static, ()>>,
    ) -> Self {
        Self { socket, connection, explained: Bytes::new(), greeting_delay }
    }

    /// Waits until the first bytes may be written. A request needs no waker of its own, because the
    /// task that reads it also writes.
    fn poll_greeting_delay(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        if let Some(delay) = &mut self.greeting_delay
            && self.connection.opening().0.lock().stage == Stage::Unknown
        {
            ready!(delay.as_mut().poll(cx));
        }
        self.greeting_delay = None;
        Poll::Ready(())
    }

    /// Replaces the last answer of a connection if it is an error without a reason. Returns the
    /// size of the original answer, or `None` if it must be sent as it is.
    fn explain(&mut self, answer: &[io::IoSlice<'_>]) -> Option<usize> {
        if !self.connection.is_idle() || !self.explained.is_empty() {
            return None;
        }
        self.explained = explained(answer)?.into();
        Some(answer.iter().map(|part| part.len()).sum())
    }

    /// Sends the rest of the replaced answer.
    fn poll_explained(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        while !self.explained.is_empty() {
            let written = ready!(Pin::new(&mut self.socket).poll_write(cx, &self.explained))?;
            if written == 0 {
                return Poll::Ready(Err(io::ErrorKind::WriteZero.into()));
            }
            self.explained.advance(written);
        }
        Poll::Ready(Ok(()))
    }

    fn note_write(&self, written: &Poll<io::Result<usize>>) {
        if matches!(written, Poll::Ready(Ok(1..))) {
            self.connection.opening().written();
        }
    }
}

impl AsyncRead for Noted {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let before = buffer.filled().len();
        let read = Pin::new(&mut self.socket).poll_read(cx, buffer);
        let bytes = &buffer.filled()[before..];
        if !bytes.is_empty() && self.connection.is_idle() {
            self.connection.opening().read(bytes);
        }
        read
    }
}

impl AsyncWrite for Noted {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &[u8],
    ) -> Poll<io::Result<usize>> {
        if let Some(bytes) = self.explain(&[io::IoSlice::new(buffer)]) {
            return Poll::Ready(Ok(bytes));
        }
        ready!(self.poll_greeting_delay(cx));
        let written = Pin::new(&mut self.socket).poll_write(cx, buffer);
        self.note_write(&written);
        written
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffers: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        if let Some(bytes) = self.explain(buffers) {
            return Poll::Ready(Ok(bytes));
        }
        ready!(self.poll_greeting_delay(cx));
        let written = Pin::new(&mut self.socket).poll_write_vectored(cx, buffers);
        self.note_write(&written);
        written
    }

    fn is_write_vectored(&self) -> bool {
        self.socket.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        ready!(self.poll_explained(cx))?;
        Pin::new(&mut self.socket).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        ready!(self.poll_explained(cx))?;
        Pin::new(&mut self.socket).poll_shutdown(cx)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Waits for the timeout. Fails if it does not come.
    async fn runs_out(opening: &HeadProgress) {
        let overdue = opening.overdue(Duration::from_millis(20));
        time::timeout(Duration::from_secs(20), overdue).await.expect("its time is over");
    }

    fn is_timed(opening: &HeadProgress) -> bool {
        opening.0.lock().since.is_some()
    }

    #[tokio::test]
    async fn only_a_request_head_that_was_begun_is_timed() {
        let opening = HeadProgress::default();
        assert!(!is_timed(&opening), "nothing was begun");
        opening.read(b"GET / HT");
        runs_out(&opening).await;
        opening.complete(false);
        opening.written();
        opening.read(b"\r\n");
        assert!(!is_timed(&opening), "a blank line is no head");
        opening.read(b"G");
        let since = opening.0.lock().since;
        opening.read(b"E");
        assert_eq!(opening.0.lock().since, since, "more of it gives no more time");
        runs_out(&opening).await;
    }

    #[tokio::test]
    async fn an_http2_client_must_respond_to_the_server_once_in_time() {
        let opening = HeadProgress::default();
        opening.read(b"PRI * HTTP/2.0");
        opening.written();
        runs_out(&opening).await;
        opening.read(b"an acknowledgement");
        assert!(!is_timed(&opening));
        opening.read(b"the answer to a ping");
        assert!(!is_timed(&opening));
    }
}
