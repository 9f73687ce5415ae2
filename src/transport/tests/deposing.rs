//! Tests of forwarding to a leader that falls silent or is replaced.

use axum::{Router, body::Bytes, routing::post};
use prost::Message as _;
use tokio::{sync::Semaphore, task::JoinSet};

use super::{batches::serve, *};
use crate::{
    proto::{Command, ForwardBatch},
    transport::{ForwardError, batches::PATH},
};

fn command() -> ForwardRequest {
    ForwardRequest { request: Some(Request::Command(Command::default())), timeout_ms: 1 }
}

/// Fake leader that answers single commands at once, and batches only when it is told to.
struct HesitantLeader {
    forwarder: Arc<Forwarder>,
    arrived: mpsc::UnboundedReceiver<()>,
    answers: Arc<Semaphore>,
    requests: JoinSet<Result<ForwardResponse, ForwardError>>,
}

impl HesitantLeader {
    /// Starts the leader, and occupies all four calls to it with one command each.
    async fn with_all_calls_open(election_timeout: Duration) -> Self {
        let (arrival, arrived) = mpsc::unbounded_channel();
        let answers = Arc::new(Semaphore::new(0));
        let permits = Arc::clone(&answers);
        let protocol = [("x-metastore-protocol", "1-3")];
        let single = move || async move { (protocol, echo(&command()).encode_to_vec()) };
        let batch = move |body: Bytes| async move {
            let batch = ForwardBatch::decode(body).expect("a batch");
            arrival.send(()).expect("the test listens");
            let _permit = permits.acquire().await;
            (protocol, super::super::batches::encode((0..).zip(batch.requests.iter().map(echo))))
        };
        let url =
            serve(Router::new().route("/raft/forward", post(single)).route(PATH, post(batch)));
        let directory = Directory::new(identity(1), members(&[(2, &url)], &[]));
        let forwarder = Forwarder::new(2, client(), directory, election_timeout);
        forwarder.forward(command(), TIMEOUT).await.expect("the leader supports batches");
        let mut leader = Self { forwarder, arrived, answers, requests: JoinSet::new() };
        for _ in 0..4 {
            leader.send();
            leader.arrived.recv().await.expect("a call");
        }
        leader
    }

    fn send(&mut self) {
        let forwarder = Arc::clone(&self.forwarder);
        self.requests.spawn(async move { forwarder.forward(command(), 10 * TIMEOUT).await });
    }

    async fn next_result(&mut self) -> Result<ForwardResponse, ForwardError> {
        let ended = timeout(TIMEOUT, self.requests.join_next()).await.expect("a result in time");
        ended.expect("a request").expect("no panic")
    }
}

#[tokio::test]
async fn calls_to_a_silent_leader_end_when_it_is_deposed() {
    let mut leader = HesitantLeader::with_all_calls_open(Duration::ZERO).await;
    leader.forwarder.depose();
    for _ in 0..4 {
        let result = leader.next_result().await;
        assert!(matches!(result, Err(ForwardError::Unknown(_))), "{result:?}");
    }
}

#[tokio::test]
async fn a_deposed_leader_that_lives_answers_its_calls_and_gets_no_more() {
    let mut leader = HesitantLeader::with_all_calls_open(10 * TIMEOUT).await;
    leader.send();
    tokio::task::yield_now().await;
    leader.forwarder.depose();
    leader.send();
    for _queued_and_late in 0..2 {
        let result = leader.next_result().await;
        assert!(matches!(result, Err(ForwardError::NeverSent(_))), "{result:?}");
    }
    leader.answers.add_permits(4);
    for _ in 0..4 {
        assert_eq!(leader.next_result().await, Ok(echo(&command())));
    }
    assert!(leader.arrived.try_recv().is_err(), "no further call was made");
}

#[tokio::test]
async fn a_command_behind_the_calls_to_a_silent_leader_is_not_refused_as_overload() {
    let mut leader = HesitantLeader::with_all_calls_open(TIMEOUT).await;
    leader.send();
    let result = leader.next_result().await;
    assert!(matches!(result, Err(ForwardError::NeverSent(_))), "{result:?}");
}

#[tokio::test]
async fn a_call_that_still_connects_is_withdrawn() {
    // The TLS handshake never ends, like the connection to a machine that is off.
    let (listener, _, url) = free_port();
    let listener = tokio::net::TcpListener::from_std(listener).expect("a runtime");
    let forwarder = forwarder(&url.replace("http", "https"));
    let depose = async {
        let connection = listener.accept().await;
        forwarder.depose();
        connection
    };
    let call = timeout(TIMEOUT / 2, forwarder.forward(command(), TIMEOUT));
    let (result, _connection) = tokio::join!(call, depose);
    assert!(matches!(result, Ok(Err(ForwardError::NeverSent(_)))), "{result:?}");
}
