//! Tests of forwarding on a stream, and with members of earlier versions.

use std::convert::Infallible;

use axum::{Router, body::Body, routing::post};
use bytes::Bytes;
use futures_util::{StreamExt as _, stream};
use prost::Message as _;
use tokio::task::JoinSet;

use super::*;
use crate::{
    proto::{Command, ForwardAnswer, ForwardBatch},
    transport::{
        ForwardError, batches,
        forward_stream::{self, MAX_UNANSWERED, encode_answers, encode_write},
        forwarder::ForwardResult,
        frame::{FrameReader, MAX_FRAME_BYTES},
    },
};

/// Timeout of a command that the test's service never answers.
const FOR_EVER: u64 = u64::MAX;

pub(super) fn command(timeout_ms: u64) -> ForwardRequest {
    ForwardRequest {
        request: Some(Request::Command(Command::default())),
        timeout_ms,
        renewer: None,
    }
}

/// Returns a forwarder to the leader 2 at `url` that never takes it for silent, and its directory.
fn patient(url: &str) -> (Arc<Forwarder>, Directory) {
    let directory = Directory::new(identity(1), members(&[(2, url)], &[]));
    (Forwarder::new(2, client(), directory.clone(), 10 * TIMEOUT), directory)
}

/// Forwards a request, again whenever a busy machine made it wait too long in the queue.
async fn pass_on(forwarder: &Arc<Forwarder>, request: ForwardRequest) -> ForwardResult {
    loop {
        match forwarder.forward(request.clone(), 10 * TIMEOUT).await {
            Err(ForwardError::Busy) => {}
            Err(ForwardError::NeverSent(why)) if why == "it does not answer" => {}
            result => return result,
        }
    }
}

/// Serves as member 2 and returns the URL.
fn serve(router: Router) -> String {
    let (port, ..) = listening::serve(router, Timeouts::default());
    format!("http://127.0.0.1:{port}")
}

/// One stream, as the leader sees it.
pub(super) struct Accepted {
    requests: FrameReader,
    answers: mpsc::UnboundedSender<Bytes>,
}

impl Accepted {
    /// Returns the next request, or `None` at the end of the stream.
    pub async fn request(&mut self) -> Option<ForwardRequest> {
        loop {
            let frame = self.requests.next().await.ok()??;
            if !frame.is_empty() {
                return Some(ForwardRequest::decode(frame).expect("a request"));
            }
        }
    }

    pub fn answer(&self, place: u32, request: &ForwardRequest) {
        let write = encode_write([(place, echo(request))]).expect("one answer");
        self.answers.send(write).expect("an open stream");
    }
}

/// Leader whose answers the test writes, and a follower's requests to it.
pub(super) struct FakeLeader {
    pub forwarder: Arc<Forwarder>,
    pub directory: Directory,
    streams: mpsc::UnboundedReceiver<Accepted>,
    requests: JoinSet<ForwardResult>,
}

impl FakeLeader {
    pub fn start(election_timeout: Duration) -> Self {
        let (accepted, streams) = mpsc::unbounded_channel();
        let accept = move |body: Body| async move {
            let (answers, mut pieces) = mpsc::unbounded_channel::<Bytes>();
            let requests = FrameReader::new(body.into_data_stream(), MAX_FRAME_BYTES, TIMEOUT);
            let is_accepted = accepted.send(Accepted { requests, answers }).is_ok();
            let status = if is_accepted { StatusCode::OK } else { StatusCode::SERVICE_UNAVAILABLE };
            let pieces = move |cx: &mut std::task::Context<'_>| {
                pieces.poll_recv(cx).map(|piece| piece.map(Ok::<_, Infallible>))
            };
            (status, Body::from_stream(stream::poll_fn(pieces)))
        };
        let url = serve(Router::new().route(forward_stream::PATH, post(accept)));
        let directory = Directory::new(identity(1), members(&[(2, &url)], &[]));
        let forwarder = Forwarder::new(2, client(), directory.clone(), election_timeout);
        Self { forwarder, directory, streams, requests: JoinSet::new() }
    }

    pub fn refuse_new_streams(&mut self) {
        self.streams.close();
    }

    pub fn send(&mut self, request: ForwardRequest) {
        let forwarder = Arc::clone(&self.forwarder);
        self.requests.spawn(async move { pass_on(&forwarder, request).await });
    }

    /// Sends a request that opens a stream. Returns the stream once the request has arrived.
    pub async fn open(&mut self, request: ForwardRequest) -> Accepted {
        self.send(request.clone());
        let stream = timeout(TIMEOUT, self.streams.recv()).await.expect("a stream in time");
        let mut stream = stream.expect("the leader runs");
        assert_eq!(stream.request().await, Some(request));
        stream
    }

    pub async fn next_result(&mut self) -> ForwardResult {
        let ended = timeout(TIMEOUT, self.requests.join_next()).await.expect("a result in time");
        ended.expect("a request").expect("no panic")
    }
}

#[tokio::test]
async fn no_command_and_no_keep_alive_waits_for_the_answer_to_an_earlier_one() {
    let mut leader = FakeLeader::start(10 * TIMEOUT);
    let renewal = |timeout_ms| ForwardRequest {
        request: Some(Request::KeepAlive(7)),
        timeout_ms,
        renewer: None,
    };
    let kinds: [fn(u64) -> ForwardRequest; 2] = [command, renewal];
    for kind in kinds {
        let mut stream = leader.open(kind(0)).await;
        for number in 1..200 {
            leader.send(kind(number));
            assert_eq!(stream.request().await, Some(kind(number)));
        }
        for place in (0..200).rev() {
            stream.answer(place, &kind(place.into()));
            assert_eq!(leader.next_result().await, Ok(echo(&kind(place.into()))));
        }
    }
}

#[tokio::test]
async fn a_full_stream_takes_the_next_command_after_an_answer() {
    let mut leader = FakeLeader::start(10 * TIMEOUT);
    let mut stream = leader.open(command(1)).await;
    (1..MAX_UNANSWERED).for_each(|_| leader.send(command(1)));
    for _ in 1..MAX_UNANSWERED {
        stream.request().await.expect("a request");
    }
    let refused = leader.forwarder.forward(command(2), Duration::from_millis(50)).await;
    assert!(matches!(refused, Err(ForwardError::Busy | ForwardError::NeverSent(_))), "{refused:?}");
    leader.send(command(3));
    stream.answer(0, &command(1));
    assert_eq!(stream.request().await, Some(command(3)));
}

#[tokio::test]
async fn small_answers_share_a_write_and_large_ones_do_not() {
    let sizes = [1, 1, 1 << 20, 1 << 20, 1];
    let answers = (0..).zip(sizes).map(|(place, bytes)| {
        let result = forward_response::Result::Unknown("x".repeat(bytes));
        (place, ForwardResponse { result: Some(result) })
    });
    let writes = encode_answers(stream::iter(answers));
    assert_eq!(writes.map(|write| write.len() >> 20).collect::<Vec<_>>().await, [1, 1, 0]);
}

#[tokio::test]
async fn a_command_on_a_broken_stream_has_an_unknown_outcome_and_is_not_sent_again() {
    let mut leader = FakeLeader::start(10 * TIMEOUT);
    let stray = encode_write([(7, echo(&command(1)))]).expect("one answer");
    let cut_off = Bytes::from_static(&[0, 0, 0, 9, 1]);
    let invalid = Bytes::from_static(&[0, 0, 0, 1, 0xff]);
    for (number, last) in (1..).zip([Bytes::new(), stray, cut_off, invalid]) {
        let stream = leader.open(command(number)).await;
        stream.answers.send(last).expect("an open stream");
        drop(stream);
        let told = leader.next_result().await;
        assert!(matches!(told, Err(ForwardError::Unknown(_))), "{told:?}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn the_leader_sends_each_answer_as_soon_as_it_has_it() {
    let (_one, two) = pair();
    let directory = Directory::new(identity(1), members(&[(2, &two.url)], &[]));
    let forwarder = Forwarder::new(2, client(), directory, TIMING.election);
    let mut waiting = JoinSet::new();
    for number in [FOR_EVER; 3].into_iter().chain(0..1_000) {
        let forwarder = Arc::clone(&forwarder);
        waiting.spawn(async move { (number, pass_on(&forwarder, command(number)).await) });
    }
    for _ in 0..1_000 {
        let (number, told) = waiting.join_next().await.expect("one more").expect("no panic");
        assert_eq!(told, Ok(echo(&command(number))));
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn the_stream_follows_the_leaders_address_and_sends_nothing_without_a_connection() {
    let (_one, two) = pair();
    let (forwarder, directory) = patient(&two.url);
    assert_eq!(pass_on(&forwarder, command(1)).await, Ok(echo(&command(1))));
    let (listener, _, nobody) = free_port();
    drop(listener);
    directory.set_link(2, Some(&nobody));
    let told = pass_on(&forwarder, command(1)).await;
    assert!(matches!(told, Err(ForwardError::NeverSent(_))), "{told:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_removed_member_loses_its_stream_and_gets_no_other() {
    let (_one, two) = pair();
    let (forwarder, _) = patient(&two.url);
    assert_eq!(pass_on(&forwarder, command(1)).await, Ok(echo(&command(1))));
    two.directory.set(members(&[(2, &two.url)], &[1]));
    assert!(pass_on(&forwarder, command(1)).await.is_err());
    let told = pass_on(&forwarder, command(1)).await;
    assert!(matches!(told, Err(ForwardError::NeverSent(_))), "{told:?}");
}

#[tokio::test]
async fn a_leader_without_streams_gets_one_call_for_each_command() {
    let single =
        async |body: Bytes| echo(&ForwardRequest::decode(body).expect("a request")).encode_to_vec();
    let (forwarder, _) = patient(&serve(Router::new().route("/raft/forward", post(single))));
    let told = pass_on(&forwarder, command(1)).await;
    assert!(matches!(told, Err(ForwardError::NeverSent(_))), "{told:?}");
    assert_eq!(pass_on(&forwarder, command(2)).await, Ok(echo(&command(2))));
    assert_eq!(forwarder.failure(), None);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_follower_without_streams_gets_the_answers_of_its_batch_one_by_one() {
    let (_one, two) = pair();
    let batch = ForwardBatch { requests: vec![command(FOR_EVER), command(5)] };
    let response = two.post(batches::PATH, 1).body(batch.encode_to_vec()).send().await;
    let body = Body::new(reqwest::Body::from(response.expect("a response")));
    let mut frames = FrameReader::new(body.into_data_stream(), MAX_FRAME_BYTES, TIMEOUT);
    let frame = frames.next().await.expect("a frame").expect("an answer");
    let expected = ForwardAnswer { place: 1, response: Some(echo(&command(5))) };
    assert_eq!(ForwardAnswer::decode(frame), Ok(expected));
}

#[tokio::test]
async fn a_refused_stream_of_either_kind_is_reported() {
    let url = serve(Router::new().fallback(async || StatusCode::SERVICE_UNAVAILABLE));
    let keep_alive =
        ForwardRequest { request: Some(Request::KeepAlive(7)), timeout_ms: 1, renewer: None };
    for request in [command(1), keep_alive] {
        let (forwarder, _) = patient(&url);
        assert_eq!(forwarder.failure(), None);
        assert!(pass_on(&forwarder, request).await.is_err());
        assert!(forwarder.failure().expect("a failure").contains("503"));
    }
}

#[tokio::test]
async fn a_command_that_waits_for_a_connection_is_not_taken_for_overload() {
    let (_never_accepting, _, url) = free_port();
    let (forwarder, _) = patient(&url);
    forwarder.note_message();
    let told = forwarder.forward(command(1), Duration::from_millis(10)).await;
    assert!(matches!(told, Err(ForwardError::NeverSent(_))), "{told:?}");
}
