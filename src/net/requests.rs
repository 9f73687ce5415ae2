//! Runs all requests of an HTTP/2 connection in the connection's own task.
//!
//! hyper expects one task for each request. But requests arrive together, and often wait for the
//! same event. A single task is woken once for all of them, and sends their answers together. So a
//! service must do long work in other tasks.

use std::{
    collections::BTreeSet,
    future::poll_fn,
    mem,
    pin::{Pin, pin},
    sync::Arc,
    task::{Context, Poll, Waker},
};

use futures_util::{FutureExt as _, StreamExt as _, future::BoxFuture, stream::FuturesUnordered};
use hyper::rt::Executor;
use parking_lot::Mutex;
use tokio::task::unconstrained;

use super::read_quota::ReadQuota;

/// Executor that hyper gives new requests to. Clones share the queue.
// A lock because hyper keeps its own clone. Nearly always, both sides run in the same task.
#[derive(Clone, Default)]
pub(crate) struct Arrivals(Arc<Mutex<Arrived>>);

#[derive(Default)]
struct Arrived {
    requests: Vec<Request>,
    /// Number of the request announced last.
    last: u64,
    /// Waker of the connection's task.
    waker: Option<Waker>,
    /// Whether the connection has ended, so that no more requests are accepted.
    is_over: bool,
}

/// Request in progress.
struct Request {
    number: u64,
    answering: BoxFuture<'static, ()>,
}

impl Future for Request {
    type Output = ();

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<()> {
        self.answering.as_mut().poll(cx)
    }
}

impl Arrivals {
    /// Returns the number of the next request, counted from 1. The service calls this, and hyper
    /// passes the request to the executor right after that (`Serving::poll_server` in
    /// `src/proto/h2/server.rs`).
    pub(crate) fn announce(&self) -> u64 {
        let mut arrived = self.0.lock();
        arrived.last += 1;
        arrived.last
    }

    /// Runs a future in the connection's task, beside its requests. Any task may call this.
    pub(crate) fn add(&self, work: impl Future<Output = ()> + Send + 'static) {
        self.take(Some(0), work.boxed());
        let waker = self.0.lock().waker.clone();
        if let Some(waker) = waker {
            waker.wake();
        }
    }

    /// Queues a request. Without a `number`, it gets the one announced last.
    fn take(&self, number: Option<u64>, answering: BoxFuture<'static, ()>) {
        let mut arrived = self.0.lock();
        let number = number.unwrap_or(arrived.last);
        if !arrived.is_over {
            arrived.requests.push(Request { number, answering });
            return;
        }
        drop(arrived);
        // Dropped outside the lock, because dropping the request may call this function again.
        drop(answering);
    }
}

impl<R: Future<Output = ()> + Send + 'static> Executor<R> for Arrivals {
    fn execute(&self, request: R) {
        // No wake-up is needed: the task that polls hyper looks at the queue afterwards.
        self.take(None, request.boxed());
    }
}

/// Requests in progress. They end with the connection, or when this is dropped.
#[derive(Default)]
pub(crate) struct Requests {
    arrivals: Arrivals,
    under_way: FuturesUnordered<Request>,
    read_quota: ReadQuota,
}

impl Requests {
    /// Returns the executor for new requests.
    pub(crate) fn arrivals(&self) -> Arrivals {
        self.arrivals.clone()
    }

    /// Returns the read quota of the connection, which is renewed each time after the requests were
    /// polled.
    pub(crate) fn read_quota(&self) -> ReadQuota {
        self.read_quota.clone()
    }

    /// Polls the requests, and then the connection with `serves`; repeats this while new requests
    /// arrive. Ready when the connection has ended.
    pub(crate) fn poll_with<T>(
        &mut self,
        cx: &mut Context<'_>,
        mut serves: impl FnMut(&mut Context<'_>) -> Poll<T>,
    ) -> Poll<T> {
        loop {
            self.poll_under_way(cx);
            self.read_quota.renew();
            let served = serves(cx);
            if served.is_ready() {
                self.end();
                return served;
            }
            let mut arrived = self.arrivals.0.lock();
            if arrived.requests.is_empty() && !self.read_quota.is_used_up() {
                if !arrived.waker.as_ref().is_some_and(|waker| waker.will_wake(cx.waker())) {
                    arrived.waker = Some(cx.waker().clone());
                }
                return served;
            }
            self.under_way.extend(arrived.requests.drain(..));
        }
    }

    /// Polls the woken requests, without tokio's cooperative budget. That budget is left to the
    /// connection itself, which has to send the answers.
    fn poll_under_way(&mut self, cx: &mut Context<'_>) {
        let polled = poll_fn(|cx| {
            while let Poll::Ready(Some(())) = self.under_way.poll_next_unpin(cx) {}
            Poll::Ready(())
        });
        let _always_ready = pin!(unconstrained(polled)).poll(cx);
    }

    /// Aborts only the requests with these numbers: HTTP/2 resets their streams and drops their
    /// unsent data. Returns whether that was possible. It is not if hyper alone still handles one
    /// of them, or if the number is 0, which stands for the whole connection.
    pub(crate) fn give_up(&mut self, numbers: &BTreeSet<u64>) -> bool {
        if numbers.contains(&0) {
            return false;
        }
        let before = self.under_way.len();
        let all = mem::take(&mut self.under_way).into_iter();
        self.under_way = all.filter(|request| !numbers.contains(&request.number)).collect();
        before - self.under_way.len() == numbers.len()
    }

    fn end(&mut self) {
        // Requests that have just arrived own clones of the queue, with which they can start
        // others. They would keep each other alive forever.
        let arrived = {
            let mut arrived = self.arrivals.0.lock();
            arrived.is_over = true;
            mem::take(&mut arrived.requests)
        };
        drop(arrived);
        self.under_way.clear();
    }
}

impl Drop for Requests {
    fn drop(&mut self) {
        self.end();
    }
}

#[cfg(test)]
mod tests {
    use tokio::sync::mpsc;

    use super::*;

    #[tokio::test]
    async fn a_request_can_wait_for_a_later_one_on_its_connection() {
        let mut requests = Requests::default();
        let arrivals = requests.arrivals();
        let (come, mut came) = mpsc::unbounded_channel();
        let (answer, mut answers) = mpsc::unbounded_channel();
        let second = answer.clone();
        arrivals.execute(async move {
            answer.send(came.recv().await).expect("the connection is there");
        });
        let mut next = Some(async move {
            come.send(2).expect("the first request waits");
            second.send(Some(1)).expect("the connection is there");
        });
        let mut seen = Vec::new();
        let mut serve = |cx: &mut Context<'_>| {
            next.take().into_iter().for_each(|request| arrivals.execute(request));
            while let Poll::Ready(answer) = answers.poll_recv(cx) {
                match answer {
                    Some(answer) => seen.extend(answer),
                    None => return Poll::Ready(()),
                }
            }
            Poll::Pending
        };
        poll_fn(|cx| requests.poll_with(cx, &mut serve)).await;
        seen.sort_unstable();
        assert_eq!(seen, [1, 2]);
    }

    #[tokio::test]
    async fn requests_end_with_their_connection() {
        let mut requests = Requests::default();
        let (held, mut ended) = mpsc::channel::<()>(1);
        let request = || {
            let (arrivals, held) = (requests.arrivals(), held.clone());
            async move {
                held.closed().await;
                drop(arrivals);
            }
        };
        // One request in progress, and one that arrives as the connection ends.
        let (first, mut last) = (request(), Some(request()));
        let arrivals = requests.arrivals();
        arrivals.execute(first);
        drop(held);
        let mut turns = 0;
        let mut serve = |_: &mut Context<'_>| {
            turns += 1;
            if turns == 1 {
                return Poll::Pending;
            }
            arrivals.execute(last.take().expect("the connection ends once"));
            Poll::Ready(())
        };
        poll_fn(|cx| requests.poll_with(cx, &mut serve)).await;
        assert_eq!(ended.try_recv(), Err(mpsc::error::TryRecvError::Disconnected), "both are gone");
    }

    #[tokio::test]
    async fn cancelling_a_request_leaves_the_others_running() {
        let mut requests = Requests::default();
        let arrivals = requests.arrivals();
        let (held, mut ends) = mpsc::unbounded_channel::<u64>();
        let begin = || {
            let (number, held) = (arrivals.announce(), held.clone());
            arrivals.execute(async move { held.closed().await });
            number
        };
        let numbers: Vec<u64> = (0..3).map(|_| begin()).collect();
        let mut cx = Context::from_waker(Waker::noop());
        assert!(requests.poll_with(&mut cx, |_| Poll::<()>::Pending).is_pending());
        assert_eq!(requests.under_way.len(), 3);
        assert!(requests.give_up(&BTreeSet::from([numbers[1]])));
        assert_eq!(requests.under_way.len(), 2);
        assert!(!requests.give_up(&BTreeSet::from([numbers[1], numbers[2]])), "one is gone");
        assert_eq!(requests.under_way.len(), 1);
        arrivals.add(std::future::pending());
        assert!(requests.poll_with(&mut cx, |_| Poll::<()>::Pending).is_pending());
        assert!(!requests.give_up(&BTreeSet::from([0])), "that is the connection");
        assert_eq!(requests.under_way.len(), 2);
        drop((held, requests));
        assert!(ends.recv().await.is_none());
    }

    #[tokio::test]
    async fn work_added_by_another_task_wakes_the_connection() {
        let mut requests = Requests::default();
        let arrivals = requests.arrivals();
        let (done, mut is_done) = mpsc::channel(1);
        tokio::spawn(async move {
            arrivals.add(async move { done.send(()).await.expect("the test waits") });
        });
        let mut serve = |cx: &mut Context<'_>| is_done.poll_recv(cx);
        assert_eq!(poll_fn(|cx| requests.poll_with(cx, &mut serve)).await, Some(()));
    }
}
