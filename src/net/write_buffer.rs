//! Write buffer: coalesces the small writes of a connection.
//!
//! hyper writes each HTTP/2 answer as soon as it is ready. For many small answers, this means one
//! system call and one packet each, which costs more than all other work for a read. This buffer
//! collects the writes for as long as the connection's task has its turn. Before each turn, the
//! task yields to the tasks that produce the results for further requests.

use std::{
    future::poll_fn,
    io::{self, IoSlice},
    pin::{Pin, pin},
    sync::Arc,
    task::{Context, Poll},
};

use bytes::{Buf as _, BytesMut};
use parking_lot::Mutex;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

/// Maximum number of buffered bytes: four of the frames in which HTTP/2 sends long data. Copying
/// them costs less than three more system calls.
const GATHERED_BYTES: usize = 80 << 10;

/// Size in bytes from which on data is written at once, without a copy. Copying it would cost more
/// than it saves.
const LARGE_BYTES: usize = 32 << 10;

/// Initial capacity in bytes. Usually there is no more data than this.
const FIRST_BYTES: usize = 16 << 10;

/// Socket whose writes are buffered until they are [sent](Outgoing::poll_send).
#[derive(Debug)]
pub(crate) struct Gathered<S>(Arc<Mutex<BufferState<S>>>);

impl<S> Clone for Gathered<S> {
    fn clone(&self) -> Self {
        Self(Arc::clone(&self.0))
    }
}

/// Sender of the data that a [`Gathered`] socket has buffered.
#[derive(Debug)]
pub(crate) struct Outgoing<S>(Arc<Mutex<BufferState<S>>>);

// A lock because hyper owns the socket. Both sides run in the same task.
#[derive(Debug)]
struct BufferState<S> {
    socket: S,
    /// Buffered data. Usually empty and without allocated memory.
    unsent: BytesMut,
    /// Whether the socket accepted less than all data at the last attempt.
    is_blocked: bool,
}

/// Returns a socket that buffers its writes, and the sender of the buffered data.
pub(crate) fn gathering<S>(socket: S) -> (Gathered<S>, Outgoing<S>) {
    let shared =
        Arc::new(Mutex::new(BufferState { socket, unsent: BytesMut::new(), is_blocked: false }));
    (Gathered(Arc::clone(&shared)), Outgoing(shared))
}

impl<S: AsyncWrite + Unpin> Outgoing<S> {
    /// Polls `served`, which may write to the socket, until it has `ended`, and then sends the
    /// buffered data. Ready when everything is sent after the end, or when sending fails.
    pub(crate) fn poll_with<T>(
        &self,
        cx: &mut Context<'_>,
        ended: &mut Option<T>,
        served: impl FnOnce(&mut Context<'_>) -> Poll<T>,
    ) -> Poll<io::Result<T>> {
        if ended.is_none()
            && let Poll::Ready(result) = served(cx)
        {
            *ended = Some(result);
        }
        match (self.poll_send(cx), ended.take()) {
            (Poll::Ready(sent), Some(result)) => Poll::Ready(sent.map(|()| result)),
            (Poll::Ready(Err(error)), None) => Poll::Ready(Err(error)),
            (_, still) => {
                *ended = still;
                Poll::Pending
            }
        }
    }

    /// Sends the buffered data. Ready when everything is sent.
    pub(crate) fn poll_send(&self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.0.lock().poll_send(cx)
    }
}

impl<S: AsyncWrite + Unpin> BufferState<S> {
    /// Sends the buffered data. Ready when everything is sent.
    fn poll_send(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        while !self.unsent.is_empty() {
            let written = Pin::new(&mut self.socket).poll_write(cx, &self.unsent);
            let Poll::Ready(written) = written? else {
                self.is_blocked = true;
                return Poll::Pending;
            };
            self.sent(written)?;
        }
        // A socket with TLS has a buffer of its own.
        self.is_blocked = Pin::new(&mut self.socket).poll_flush(cx)?.is_pending();
        if self.is_blocked { Poll::Pending } else { Poll::Ready(Ok(())) }
    }

    /// Buffers small data. Writes large data at once, after the buffered data.
    fn poll_write(
        &mut self,
        cx: &mut Context<'_>,
        buffers: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let bytes: usize = buffers.iter().map(|buffer| buffer.len()).sum();
        if bytes < LARGE_BYTES {
            if self.unsent.len() + bytes > GATHERED_BYTES
                && let Poll::Pending = self.poll_send(cx)?
            {
                return Poll::Pending;
            }
            if self.unsent.is_empty() {
                self.unsent.reserve(bytes.max(FIRST_BYTES));
            } else if self.unsent.capacity() - self.unsent.len() < bytes {
                self.unsent.reserve(GATHERED_BYTES - self.unsent.len());
            }
            buffers.iter().for_each(|buffer| self.unsent.extend_from_slice(buffer));
            return Poll::Ready(Ok(bytes));
        }
        loop {
            let gathered = self.unsent.len();
            let written = if gathered == 0 {
                Pin::new(&mut self.socket).poll_write_vectored(cx, buffers)
            } else {
                let mut all = Vec::with_capacity(1 + buffers.len());
                all.push(IoSlice::new(&self.unsent));
                all.extend_from_slice(buffers);
                Pin::new(&mut self.socket).poll_write_vectored(cx, &all)
            };
            let Poll::Ready(written) = written? else { return Poll::Pending };
            if written > gathered || gathered == 0 {
                self.unsent = BytesMut::new();
                return Poll::Ready(Ok(written - gathered));
            }
            self.sent(written)?;
        }
    }

    /// Removes `bytes` sent bytes from the buffer.
    fn sent(&mut self, bytes: usize) -> io::Result<()> {
        if bytes == 0 {
            return Err(io::ErrorKind::WriteZero.into());
        }
        self.unsent.advance(bytes);
        if self.unsent.is_empty() {
            // Free the memory: of thousands of connections, only a few have data to send.
            self.unsent = BytesMut::new();
        }
        Ok(())
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for Gathered<S> {
    fn poll_read(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        Pin::new(&mut self.0.lock().socket).poll_read(cx, buffer)
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for Gathered<S> {
    fn poll_write(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.0.lock().poll_write(cx, &[IoSlice::new(buffer)])
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffers: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        self.0.lock().poll_write(cx, buffers)
    }

    fn is_write_vectored(&self) -> bool {
        true
    }

    /// Usually ready at once, because everything is sent at the end of the turn. If the client does
    /// not receive data, waits for it: hyper must not write more then, and the deadlines of the
    /// buffered data apply.
    fn poll_flush(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let mut shared = self.0.lock();
        if shared.is_blocked { shared.poll_send(cx) } else { Poll::Ready(Ok(())) }
    }

    fn poll_shutdown(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let mut shared = self.0.lock();
        match shared.poll_send(cx)? {
            Poll::Ready(()) => Pin::new(&mut shared.socket).poll_shutdown(cx),
            Poll::Pending => Poll::Pending,
        }
    }
}

/// Runs a future that yields before each poll if `others` returns true. All tasks that are ready at
/// that moment run first, so the future handles their results in one poll.
pub(crate) async fn giving_way<T>(others: impl Fn() -> bool, future: impl Future<Output = T>) -> T {
    let mut future = pin!(future);
    let mut has_given_way = false;
    poll_fn(|cx| {
        has_given_way = !has_given_way && others();
        if has_given_way {
            cx.waker().wake_by_ref();
            return Poll::Pending;
        }
        future.as_mut().poll(cx)
    })
    .await
}

#[cfg(test)]
mod tests {
    use std::{
        sync::atomic::{AtomicUsize, Ordering},
        task::Waker,
    };

    use proptest::{collection::vec, prelude::*};
    use tokio::io::AsyncWriteExt as _;
    use tokio::task::yield_now;

    use super::*;

    /// Socket that accepts the given number of bytes in each of its turns, and blocks when no turns
    /// are left.
    #[derive(Debug, Default)]
    struct Socket {
        turns: Vec<usize>,
        written: Vec<u8>,
        writes: usize,
        is_shut: bool,
    }

    impl AsyncWrite for Socket {
        fn poll_write(
            self: Pin<&mut Self>,
            cx: &mut Context<'_>,
            buffer: &[u8],
        ) -> Poll<io::Result<usize>> {
            self.poll_write_vectored(cx, &[IoSlice::new(buffer)])
        }

        fn poll_write_vectored(
            mut self: Pin<&mut Self>,
            _: &mut Context<'_>,
            buffers: &[IoSlice<'_>],
        ) -> Poll<io::Result<usize>> {
            assert!(!self.is_shut);
            let Some(most) = self.turns.pop() else { return Poll::Pending };
            let before = self.written.len();
            for buffer in buffers {
                let left = most - (self.written.len() - before);
                self.written.extend_from_slice(&buffer[..buffer.len().min(left)]);
            }
            self.writes += 1;
            Poll::Ready(Ok(self.written.len() - before))
        }

        fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
            Poll::Ready(Ok(()))
        }

        fn poll_shutdown(mut self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
            self.is_shut = true;
            Poll::Ready(Ok(()))
        }
    }

    proptest! {
        #![proptest_config(crate::seeded())]

        /// All bytes arrive in order, whatever the sizes of the writes, and however little the
        /// socket accepts at a time.
        #[test]
        fn buffered_writes_arrive_whole_and_in_order(
            pieces in vec(vec(1..2 * LARGE_BYTES, 1..3), 1..30),
            turns in vec(1..3 * LARGE_BYTES, 1..60),
        ) {
            let mut cx = Context::from_waker(Waker::noop());
            let (mut gathered, outgoing) = gathering(Socket::default());
            let (mut sent, mut turns, mut next) = (Vec::new(), turns.into_iter(), 0_u8);
            let mut more = || outgoing.0.lock().socket.turns.push(turns.next().unwrap_or(1 << 20));
            for lengths in pieces {
                let mut data = Vec::new();
                for _ in 0..lengths.iter().sum::<usize>() {
                    data.push(next);
                    next = next.wrapping_mul(31).wrapping_add(7);
                }
                let mut left = &data[..];
                while !left.is_empty() {
                    let (first, second) = left.split_at(lengths[0].min(left.len()));
                    let both = [IoSlice::new(first), IoSlice::new(second)];
                    match Pin::new(&mut gathered).poll_write_vectored(&mut cx, &both) {
                        Poll::Ready(written) => left = &left[written.expect("no error")..],
                        Poll::Pending => more(),
                    }
                }
                sent.extend_from_slice(&data);
                prop_assert!(outgoing.0.lock().unsent.len() <= GATHERED_BYTES);
            }
            while outgoing.0.lock().poll_send(&mut cx).is_pending() {
                more();
            }
            let shared = outgoing.0.lock();
            prop_assert!(shared.socket.written == sent);
            prop_assert_eq!(shared.unsent.capacity(), 0);
        }
    }

    #[tokio::test]
    async fn small_pieces_are_sent_together_at_the_end_of_a_turn() {
        let (mut gathered, outgoing) =
            gathering(Socket { turns: vec![1 << 20; 9], ..Socket::default() });
        for _ in 0..10 {
            gathered.write_all(&[7; 100]).await.expect("room");
            gathered.flush().await.expect("nothing to wait for");
        }
        assert_eq!(outgoing.0.lock().socket.writes, 0);
        let mut ended = None;
        let turn = poll_fn(|cx| outgoing.poll_with(cx, &mut ended, |_| Poll::Ready(5))).await;
        assert_eq!(turn.expect("no error"), 5);
        assert_eq!(outgoing.0.lock().socket.writes, 1);
        gathered.write_all(&[8; 100]).await.expect("room");
        gathered.shutdown().await.expect("no error");
        let shared = outgoing.0.lock();
        assert!(shared.socket.is_shut);
        assert_eq!(shared.socket.written, [vec![7; 1000], vec![8; 100]].concat());
    }

    #[tokio::test]
    async fn a_turn_that_writes_to_a_closed_socket_ends() {
        let (mut gathered, outgoing) = gathering(Socket { turns: vec![0], ..Socket::default() });
        gathered.write_all(&[7; 100]).await.expect("room");
        let mut ended = None;
        let turn = poll_fn(|cx| outgoing.poll_with(cx, &mut ended, |_| Poll::<()>::Pending)).await;
        assert_eq!(turn.expect_err("it takes nothing").kind(), io::ErrorKind::WriteZero);
    }

    #[tokio::test]
    async fn a_connection_ends_only_after_its_buffer_is_sent() {
        let mut cx = Context::from_waker(Waker::noop());
        let (mut gathered, outgoing) = gathering(Socket::default());
        gathered.write_all(&[7; 100]).await.expect("room");
        let mut flush = |outgoing: &Outgoing<Socket>, turns: &[usize]| {
            outgoing.0.lock().socket.turns.extend(turns);
            Pin::new(&mut gathered).poll_flush(&mut cx).is_ready()
        };
        assert!(flush(&outgoing, &[]), "it is sent later");
        let mut cx = Context::from_waker(Waker::noop());
        let mut ended = None;
        let mut served = vec![Poll::Ready(5), Poll::Pending];
        let mut turn = |outgoing: &Outgoing<Socket>| {
            outgoing.poll_with(&mut cx, &mut ended, |_| served.pop().expect("not after its end"))
        };
        assert!(turn(&outgoing).is_pending(), "it has not ended");
        assert!(!flush(&outgoing, &[60]), "the client takes nothing, then a part");
        assert!(turn(&outgoing).is_pending(), "it has ended, and not all is sent");
        assert!(flush(&outgoing, &[60]));
        assert!(matches!(turn(&outgoing), Poll::Ready(Ok(5))));
        assert_eq!(outgoing.0.lock().socket.written, [7; 100]);
    }

    #[tokio::test]
    async fn a_task_that_yields_is_polled_once_for_several_wakeups() {
        let (done, seen) = (Arc::new(AtomicUsize::new(0)), Arc::new(Mutex::new(Vec::new())));
        let (waits, sees) = (Arc::clone(&done), Arc::clone(&seen));
        let waker = Arc::new(Mutex::new(None::<Waker>));
        let registers = Arc::clone(&waker);
        let task = tokio::spawn(giving_way(
            || true,
            poll_fn(move |cx| {
                *registers.lock() = Some(cx.waker().clone());
                let done = waits.load(Ordering::Relaxed);
                sees.lock().push(done);
                if done == 5 { Poll::Ready(()) } else { Poll::Pending }
            }),
        ));
        while waker.lock().is_none() {
            yield_now().await;
        }
        for _ in 0..5 {
            let (done, waker) = (Arc::clone(&done), Arc::clone(&waker));
            tokio::spawn(async move {
                done.fetch_add(1, Ordering::Relaxed);
                waker.lock().as_ref().expect("it waits").wake_by_ref();
            });
        }
        task.await.expect("no panic");
        assert_eq!(*seen.lock(), [0, 5]);
    }
}
