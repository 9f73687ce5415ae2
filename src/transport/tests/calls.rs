//! Tests of short calls.

use std::time::Instant;

use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

use super::*;
use crate::{
    proto::forward_request,
    transport::{CallError, ForwardError},
};

/// Timeout of a request that waits for a free slot while there is none.
const SOON: Duration = Duration::from_millis(50);

#[tokio::test(flavor = "multi_thread")]
async fn forwarded_requests_are_limited_and_leases_have_a_limit_of_their_own() {
    let (_one, two) = pair();
    let forwarder = forwarder(&two.url);
    // The test's service never answers this request.
    let stuck = ForwardRequest { timeout_ms: u64::MAX, ..ForwardRequest::default() };
    let mut waiting = tokio::task::JoinSet::new();
    for _ in 0..96 {
        let (forwarder, stuck) = (Arc::clone(&forwarder), stuck.clone());
        waiting.spawn(async move { forwarder.forward(stuck, TIMEOUT).await });
    }
    let busy = async || {
        forwarder.note_message();
        forwarder.forward(ForwardRequest::default(), SOON).await
    };
    let start = std::time::Instant::now();
    while busy().await != Err(ForwardError::Busy) {
        assert!(start.elapsed() < TIMEOUT, "the 97th was never refused");
    }
    let renewal = forward_request::Request::KeepAlive(Default::default());
    let renewal = ForwardRequest { request: Some(renewal), timeout_ms: 1_000, renewer: None };
    let answer = forwarder.forward(renewal, TIMEOUT).await;
    assert!(answer.is_ok(), "{answer:?}");

    // A request that waits for a slot stops waiting when the leader is deposed.
    let queued = forwarder.forward(ForwardRequest::default(), TIMEOUT);
    let (answer, ()) = tokio::join!(queued, async { forwarder.depose() });
    assert!(matches!(answer, Err(ForwardError::NeverSent(_))), "{answer:?}");
    waiting.shutdown().await;
}

#[tokio::test]
async fn a_notice_passes_on_only_valid_urls() {
    let (_one, two) = pair();
    let urls = ["", "rival:1", "http://rival:1", "http://rival:1/path", "http://rival:1\nline"];
    let rival_urls = urls.map(str::to_owned).to_vec();
    let notice = FoundingHello { rival_urls, ..FoundingHello::default() };
    client().notify_rival(&two.url, &notice).await.expect("an answer");
    assert_eq!(*two.service.rival_urls.lock(), ["http://rival:1"]);
}

async fn forward_to(url: &str, request: ForwardRequest) -> Result<ForwardResponse, ForwardError> {
    forwarder(url).forward(request, TIMING.election).await
}

#[tokio::test(flavor = "multi_thread")]
async fn calls_are_answered() {
    let (_one, two) = pair();
    let client = client();
    assert_eq!(client.hello(&two.url).await.expect("an answer").member_id, 2);
    let request = JoinRequest { member_id: 5, incarnation: 55 };
    let joined = client.join(&two.url, &request).await.expect("an answer");
    assert_eq!(joined.members.expect("members").members[0].id, 5);
    let known = client
        .members(&two.url, &identity(1), &DurableState::default(), 2)
        .await
        .expect("an answer");
    assert_eq!(known, *two.directory.applied());
    let done = forward_to(&two.url, ForwardRequest::default()).await.expect("an answer");
    assert_eq!(done.result, Some(forward_response::Result::Done(Unit {})));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_removed_member_is_told_in_a_call_too() {
    let (_one, two) = pair();
    two.directory.set(members(&[(2, &two.url)], &[1]));
    let answer = client().members(&two.url, &identity(1), &DurableState::default(), 2).await;
    assert_eq!(answer, Err(CallError::Removed));
    let stranger = Identity { cluster_id: 8, ..identity(1) };
    let answer = client().members(&two.url, &stranger, &DurableState::default(), 2).await;
    let refused =
        matches!(answer, Err(CallError::Refused { status: 403, cluster_id: Some(CLUSTER_ID), .. }));
    assert!(refused, "{answer:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_caller_with_an_older_copy_is_refused_with_its_last_known_state() {
    let (_one, two) = pair();
    let last = LogPosition { index: 41, term: 7 };
    let known = DurableState { term: 7, vote: 0, last };
    let mut peer_states = PeerStates::default();
    peer_states.learn(1, &known);
    two.directory.set_durable_states(DurableState::default(), Arc::new(peer_states));
    let older = DurableState { last: LogPosition { index: 40, term: 7 }, ..known };
    let answer = client().members(&two.url, &identity(1), &older, 2).await;
    assert_eq!(answer, Err(CallError::Outdated(known)));
    assert!(client().members(&two.url, &identity(1), &known, 2).await.is_ok());
}

#[tokio::test(flavor = "multi_thread")]
async fn without_a_connection_a_forward_was_never_sent() {
    let (listener, _, url) = free_port();
    drop(listener);
    let answer = forward_to(&url, ForwardRequest::default()).await;
    assert!(matches!(answer, Err(ForwardError::NeverSent(_))), "{answer:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_forwarded_request_without_a_response_has_an_unknown_outcome() {
    let (_one, two) = pair();
    let start = Instant::now();
    let silent = ForwardRequest { timeout_ms: u64::MAX, ..ForwardRequest::default() };
    let answer = forward_to(&two.url, silent).await;
    assert!(matches!(answer, Err(ForwardError::Unknown(_))), "{answer:?}");
    assert!(start.elapsed() >= TIMING.election, "the answer was waited for");

    two.directory.set(members(&[(2, &two.url)], &[1]));
    let refused = forward_to(&two.url, ForwardRequest::default()).await;
    assert!(matches!(refused, Err(ForwardError::Unknown(_))), "{refused:?}");
}

/// Answers the first request of each connection, and closes the connection at the second.
async fn hangs_up(listener: TcpListener, requests: mpsc::UnboundedSender<()>) {
    let listener = tokio::net::TcpListener::from_std(listener).expect("a runtime");
    let mut connections = tokio::task::JoinSet::new();
    loop {
        let (mut socket, _) = listener.accept().await.expect("a connection");
        let requests = requests.clone();
        connections.spawn(async move {
            for answer in ["HTTP/1.1 200 OK\r\ncontent-length: 0\r\n\r\n", ""] {
                let mut request = [0; 4096];
                if !matches!(socket.read(&mut request).await, Ok(1..)) {
                    break;
                }
                requests.send(()).expect("the test listens");
                socket.write_all(answer.as_bytes()).await.expect("writable");
            }
        });
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn an_interrupted_request_is_not_retried() {
    let (listener, _, url) = free_port();
    let (requests, mut counted) = mpsc::unbounded_channel();
    let server = tokio::spawn(hangs_up(listener, requests));
    let forwarder = forwarder(&url);
    // A client that retries would do so on a connection from its pool. So this repeats until the
    // client reuses a connection. Before that, it opens new ones.
    let mut sent = 0;
    let broken_off = loop {
        sent += 1;
        match forwarder.forward(ForwardRequest::default(), TIMEOUT).await {
            Ok(_) => assert!(sent < 1_000, "no connection is used again"),
            Err(error) => break error,
        }
    };
    assert!(matches!(broken_off, ForwardError::Unknown(_)), "{broken_off:?}");
    assert!(sent > 1);
    server.abort();
    assert!(server.await.is_err_and(|end| end.is_cancelled()));
    let mut received = 0;
    while counted.recv().await.is_some() {
        received += 1;
    }
    assert_eq!(received, sent);
}
