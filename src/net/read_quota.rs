//! Read quota: limits how much is read from a connection before its requests get their turn.
//!
//! hyper reads HTTP/2 frames as long as any arrive, and buffers each piece of a body until its
//! request reads it. h2 ends a connection with too many small pieces in the buffer: each piece
//! below 256 bytes takes the difference from a budget of half the connection's window
//! (`Counts::record_data_frame` in `src/proto/streams/counts.rs`), and returns it when the piece is
//! read. Without the quota, a burst of two thousand small requests would exceed that budget before
//! the first of them is handled.

use std::{
    io,
    pin::Pin,
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
    },
    task::{Context, Poll, ready},
};

use tokio::io::{AsyncRead, ReadBuf};

/// Bytes to read per turn; one buffer more is possible. A gRPC request has at least 33 bytes, so
/// this is fewer than a thousand small pieces.
const TURN_BYTES: usize = 32 << 10;

/// Bytes that may still be read in this turn. Clones share the count.
#[derive(Debug, Clone, Default)]
pub(crate) struct ReadQuota(Arc<AtomicUsize>);

impl ReadQuota {
    /// Starts a new turn with a full quota.
    pub(crate) fn renew(&self) {
        self.0.store(TURN_BYTES, Ordering::Relaxed);
    }

    /// Removes the limit, for a protocol that follows HTTP and has no turns.
    pub(crate) fn lift(&self) {
        self.0.store(usize::MAX, Ordering::Relaxed);
    }

    /// Returns whether reading may have stopped because the quota is used up. No waker is called in
    /// that case, so the next turn must follow at once.
    pub(crate) fn is_used_up(&self) -> bool {
        self.0.load(Ordering::Relaxed) == 0
    }
}

/// Reader that stops when the quota is used up.
#[derive(Debug)]
pub(crate) struct QuotaLimited<R> {
    reader: R,
    read_quota: ReadQuota,
}

impl<R> QuotaLimited<R> {
    pub(crate) fn new(reader: R, read_quota: ReadQuota) -> Self {
        Self { reader, read_quota }
    }
}

impl<R: AsyncRead + Unpin> AsyncRead for QuotaLimited<R> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let left = self.read_quota.0.load(Ordering::Relaxed);
        if left == 0 {
            return Poll::Pending;
        }
        let before = buffer.filled().len();
        ready!(Pin::new(&mut self.reader).poll_read(cx, buffer))?;
        let read = buffer.filled().len() - before;
        if left != usize::MAX {
            self.read_quota.0.store(left.saturating_sub(read), Ordering::Relaxed);
        }
        Poll::Ready(Ok(()))
    }
}
