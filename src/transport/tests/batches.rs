//! Tests of forwarding commands in batches.

use std::sync::{
    Arc,
    atomic::{AtomicUsize, Ordering},
};

use axum::{Router, body::Bytes, routing::post};
use prost::Message as _;
use tokio::{sync::Notify, task::JoinSet, time};

use super::*;
use crate::{
    proto::{Command, ForwardBatch},
    transport::{ForwardError, batches},
};

type ForwardResult = Result<ForwardResponse, ForwardError>;

/// Returns a command. The test's service never answers one with the timeout `FOR_EVER`.
fn command(timeout_ms: u64) -> ForwardRequest {
    ForwardRequest { request: Some(Request::Command(Command::default())), timeout_ms }
}

const FOR_EVER: u64 = u64::MAX;

async fn pass_on(client: &Arc<Forwarder>, timeout_ms: u64, time_limit: Duration) -> ForwardResult {
    // The leader is alive, so full queues count as overload.
    client.note_message();
    client.forward(command(timeout_ms), time_limit).await
}

/// Returns a forwarder that knows that member 2 supports batches.
async fn knowing(url: &str) -> Arc<Forwarder> {
    let client = forwarder(url);
    assert_eq!(pass_on(&client, 1, TIMEOUT).await, Ok(echo(&command(1))));
    client
}

#[tokio::test(flavor = "multi_thread")]
async fn each_response_is_delivered_as_soon_as_it_arrives() {
    let (_one, two) = pair();
    let client = knowing(&two.url).await;
    let mut waiting = JoinSet::new();
    // Three commands are never answered. They must not delay the others, in the same call or in
    // later ones.
    for number in 0..3_000 {
        let client = Arc::clone(&client);
        waiting.spawn(async move {
            let (timeout, time_limit) =
                if number < 3 { (FOR_EVER, 10 * TIMEOUT) } else { (number, TIMEOUT) };
            (number, pass_on(&client, timeout, time_limit).await)
        });
    }
    for _ in 3..3_000 {
        let (number, told) = waiting.join_next().await.expect("one more").expect("no panic");
        assert_eq!(told, Ok(echo(&command(number))));
    }
    waiting.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn few_calls_carry_many_commands_and_a_long_wait_is_refused() {
    let (_one, two) = pair();
    let client = knowing(&two.url).await;
    let mut stuck = JoinSet::new();
    let soon = Duration::from_millis(50);
    let start = std::time::Instant::now();
    // Each running call waits for ever for the command that it has taken.
    while pass_on(&client, 1, soon).await != Err(ForwardError::Busy) {
        assert!(start.elapsed() < TIMEOUT, "more and more calls are made");
        let client = Arc::clone(&client);
        stuck.spawn(async move { pass_on(&client, FOR_EVER, 10 * TIMEOUT).await });
    }
    assert!(stuck.len() >= 4, "calls are made while they may: {}", stuck.len());
    stuck.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn without_a_connection_no_command_was_sent() {
    let (_one, two) = pair();
    let directory = Directory::new(identity(1), members(&[(2, &two.url)], &[]));
    let client = Forwarder::new(2, client(), directory.clone(), TIMING.election);
    assert_eq!(pass_on(&client, 1, TIMEOUT).await, Ok(echo(&command(1))));
    let (listener, _, nobody) = free_port();
    drop(listener);
    directory.set_link(2, Some(&nobody));
    let told = pass_on(&client, 1, TIMEOUT).await;
    assert!(matches!(told, Err(ForwardError::NeverSent(_))), "{told:?}");
}

/// Starts a fake leader that answers batches with the given function. Returns its URL and a counter
/// of the calls for single commands.
async fn leader(answer: fn(ForwardBatch) -> (StatusCode, Bytes)) -> (String, Arc<AtomicUsize>) {
    let singles = Arc::new(AtomicUsize::new(0));
    let counted = Arc::clone(&singles);
    let single = move |body: Bytes| async move {
        counted.fetch_add(1, Ordering::Relaxed);
        let request = ForwardRequest::decode(body).expect("a request");
        ([("x-metastore-protocol", "1-3")], echo(&request).encode_to_vec())
    };
    let batch = move |body: Bytes| async move {
        let batch = ForwardBatch::decode(body).expect("a batch");
        ([("x-metastore-protocol", "1-3")], answer(batch))
    };
    let router =
        Router::new().route("/raft/forward", post(single)).route(batches::PATH, post(batch));
    (serve(router), singles)
}

/// Serves as member 2 and returns the URL.
pub(super) fn serve(router: Router) -> String {
    let (listener, _, url) = free_port();
    listener.set_nonblocking(true).expect("a socket option");
    let listener = tokio::net::TcpListener::from_std(listener).expect("a listener");
    tokio::spawn(async move { axum::serve(listener, router).await });
    url
}

/// Runs on one thread, so that all commands are queued before the call begins.
#[tokio::test]
async fn commands_that_come_together_share_a_call() {
    const TOGETHER: usize = 20;

    let (url, _) = leader(|batch| {
        let status = match batch.requests.len() {
            TOGETHER => StatusCode::OK,
            _ => StatusCode::BAD_REQUEST,
        };
        (status, batches::encode((0..).zip(batch.requests.iter().map(echo))))
    })
    .await;
    let client = knowing(&url).await;
    let mut waiting = JoinSet::new();
    for _ in 0..TOGETHER {
        let client = Arc::clone(&client);
        waiting.spawn(async move { pass_on(&client, 1, TIMEOUT).await });
    }
    for told in waiting.join_all().await {
        assert_eq!(told, Ok(echo(&command(1))));
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn an_unanswered_command_has_an_unknown_outcome() {
    let (url, _) = leader(|_| (StatusCode::OK, Bytes::new())).await;
    let client = knowing(&url).await;
    let told = pass_on(&client, 1, TIMEOUT).await;
    assert!(matches!(told, Err(ForwardError::Unknown(_))), "{told:?}");
    let (url, _) = leader(|_| (StatusCode::OK, Bytes::from_static(&[0, 0, 0, 9, 1]))).await;
    let client = knowing(&url).await;
    let told = pass_on(&client, 1, TIMEOUT).await;
    assert!(matches!(told, Err(ForwardError::Unknown(_))), "{told:?}");
    // Answer to a command that was not in the batch.
    let stray = |_| (StatusCode::OK, batches::encode([(7, echo(&command(1)))]));
    let (url, _) = leader(stray).await;
    let client = knowing(&url).await;
    let told = pass_on(&client, 1, TIMEOUT).await;
    assert!(matches!(told, Err(ForwardError::Unknown(_))), "{told:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_leader_that_restarts_without_batches_gets_the_command_in_its_next_term() {
    let (url, singles) = leader(|_| (StatusCode::NOT_FOUND, Bytes::new())).await;
    let client = knowing(&url).await;
    let told = pass_on(&client, 1, TIMEOUT).await;
    assert!(matches!(told, Err(ForwardError::NeverSent(_))), "{told:?}");
    assert_eq!(pass_on(&forwarder(&url), 1, TIMEOUT).await, Ok(echo(&command(1))));
    assert_eq!(singles.load(Ordering::Relaxed), 2);
}

#[tokio::test(flavor = "multi_thread")]
async fn answers_may_come_in_any_order() {
    let reversed = |batch: ForwardBatch| {
        let answers = (0..).zip(batch.requests).map(|(place, request)| (place, echo(&request)));
        let answers: Vec<_> = answers.collect();
        (StatusCode::OK, batches::encode(answers.into_iter().rev()))
    };
    let (url, singles) = leader(reversed).await;
    let client = knowing(&url).await;
    let mut waiting = JoinSet::new();
    for number in 2..1_000 {
        let client = Arc::clone(&client);
        waiting.spawn(async move { (number, pass_on(&client, number, TIMEOUT).await) });
    }
    while let Some(told) = waiting.join_next().await {
        let (number, told) = told.expect("no panic");
        assert_eq!(told, Ok(echo(&command(number))));
    }
    assert_eq!(singles.load(Ordering::Relaxed), 1, "all others came in batches");
}

#[tokio::test(flavor = "multi_thread")]
async fn an_abandoned_response_still_shows_that_the_leader_supports_batches() {
    let (arrived, go_on) = (Arc::new(Notify::new()), Arc::new(Notify::new()));
    let (arrives, goes_on) = (Arc::clone(&arrived), Arc::clone(&go_on));
    // Only the answer to the first call contains the leader's protocols.
    let single = move |body: Bytes| {
        let (arrives, goes_on) = (Arc::clone(&arrives), Arc::clone(&goes_on));
        async move {
            arrives.notify_one();
            goes_on.notified().await;
            let request = ForwardRequest::decode(body).expect("a request");
            ([("x-metastore-protocol", "1-3")], echo(&request).encode_to_vec())
        }
    };
    let batch = |body: Bytes| async move {
        let batch = ForwardBatch::decode(body).expect("a batch");
        let answers = (0..).zip(&batch.requests).map(|(place, request)| (place, echo(request)));
        ([("x-metastore-protocol", "1-3")], batches::encode(answers))
    };
    let url =
        serve(Router::new().route("/raft/forward", post(single)).route(batches::PATH, post(batch)));
    let client = forwarder(&url);
    let abandoned = {
        let client = Arc::clone(&client);
        tokio::spawn(async move { pass_on(&client, 1, TIMEOUT).await })
    };
    arrived.notified().await;
    abandoned.abort();
    go_on.notify_one();
    let soon = Duration::from_millis(20);
    let batched = async { while pass_on(&client, 2, soon).await.is_err() {} };
    time::timeout(TIMEOUT, batched).await.expect("the abandoned call goes on and is learned from");
}
