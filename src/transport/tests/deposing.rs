//! Tests of forwarding to a leader that falls silent or is replaced.

use super::{
    forwarding::{FakeLeader, command},
    *,
};
use crate::transport::{ForwardError, forward_stream::MAX_UNANSWERED};

#[tokio::test]
async fn a_silent_leader_gets_no_more_commands_and_its_deposal_ends_the_wait_for_the_others() {
    let election_timeout = Duration::from_secs(2);
    let mut leader = FakeLeader::start(election_timeout);
    let mut stream = leader.open(command(1)).await;
    tokio::time::sleep(election_timeout / 4).await;
    // Not "busy", because the next leader can take this command.
    let held = leader.forwarder.forward(command(2), Duration::from_millis(50)).await;
    assert!(matches!(held, Err(ForwardError::NeverSent(_))), "{held:?}");
    leader.forwarder.depose();
    let why = "member 2 lost its lead before it answered".to_owned();
    assert_eq!(leader.next_result().await, Err(ForwardError::Unknown(why)));
    assert_eq!(stream.request().await, None);
}

#[tokio::test]
async fn a_raft_message_ends_the_hold_on_commands_for_a_silent_leader() {
    let election_timeout = TIMEOUT / 2;
    let mut leader = FakeLeader::start(election_timeout);
    let mut stream = leader.open(command(1)).await;
    tokio::time::sleep(election_timeout / 4).await;
    let held = leader.forwarder.forward(command(2), Duration::from_millis(50)).await;
    assert!(matches!(held, Err(ForwardError::NeverSent(_))), "{held:?}");
    leader.forwarder.note_message();
    leader.send(command(3));
    assert_eq!(stream.request().await, Some(command(3)));
}

#[tokio::test]
async fn a_stalled_connection_gets_no_more_commands_and_may_still_answer() {
    let election_timeout = Duration::from_secs(2);
    let mut leader = FakeLeader::start(election_timeout);
    let mut stalled = leader.open(command(1)).await;
    tokio::time::sleep(election_timeout).await;
    leader.forwarder.note_message();
    let _fresh = leader.open(command(2)).await;
    assert_eq!(stalled.request().await, None);
    stalled.answer(0, &command(1));
    assert_eq!(leader.next_result().await, Ok(echo(&command(1))));
}

#[tokio::test]
async fn a_full_connection_that_stalls_is_replaced_before_it_is_given_up() {
    let mut leader = FakeLeader::start(Duration::from_secs(3));
    let forwarder = Arc::clone(&leader.forwarder);
    let heartbeats = tokio::spawn(async move {
        let mut ticks = tokio::time::interval(Duration::from_millis(100));
        loop {
            ticks.tick().await;
            forwarder.note_message();
        }
    });
    let mut full = leader.open(command(1)).await;
    (1..MAX_UNANSWERED).for_each(|_| leader.send(command(1)));
    for _ in 1..MAX_UNANSWERED {
        full.request().await.expect("a request");
    }
    let _fresh = leader.open(command(2)).await;
    full.answer(0, &command(1));
    assert_eq!(leader.next_result().await, Ok(echo(&command(1))));
    heartbeats.abort();
}

#[tokio::test]
async fn commands_take_a_new_connection_whenever_rafts_stream_has_changed() {
    let mut leader = FakeLeader::start(10 * TIMEOUT);
    let url = leader.directory.peer_url(2);
    leader.directory.set_link(2, url.as_deref());
    let mut former = leader.open(command(1)).await;
    for link in [url.as_deref(), None] {
        leader.directory.set_link(2, link);
        let fresh = leader.open(command(2)).await;
        assert_eq!(former.request().await, None);
        former = fresh;
    }
}

#[tokio::test]
async fn a_connection_serves_on_if_no_successor_can_be_opened() {
    let mut leader = FakeLeader::start(TIMEOUT);
    let mut stream = leader.open(command(1)).await;
    stream.answer(0, &command(1));
    assert_eq!(leader.next_result().await, Ok(echo(&command(1))));
    leader.refuse_new_streams();
    leader.directory.set_link(2, leader.directory.peer_url(2).as_deref());
    leader.forwarder.note_message();
    let held = leader.forwarder.forward(command(2), Duration::from_millis(200)).await;
    assert!(matches!(held, Err(ForwardError::NeverSent(_))), "{held:?}");
    leader.send(command(3));
    assert_eq!(stream.request().await, Some(command(3)));
    assert_eq!(leader.forwarder.failure(), None);
}

#[tokio::test]
async fn a_keep_alive_gives_up_a_silent_connection_before_a_command_does() {
    let mut leader = FakeLeader::start(Duration::from_secs(2));
    let commands = leader.open(command(1)).await;
    let renewal =
        ForwardRequest { request: Some(Request::KeepAlive(7)), timeout_ms: 1, renewer: None };
    let _leases = leader.open(renewal).await;
    assert!(matches!(leader.next_result().await, Err(ForwardError::Unknown(_))));
    commands.answer(0, &command(1));
    assert_eq!(leader.next_result().await, Ok(echo(&command(1))));
}

#[tokio::test]
async fn a_deposed_leader_that_lives_answers_its_commands_and_gets_no_more() {
    let mut leader = FakeLeader::start(10 * TIMEOUT);
    let mut stream = leader.open(command(1)).await;
    let queued = leader.forwarder.forward(command(2), TIMEOUT);
    let (queued, ()) = tokio::join!(queued, async { leader.forwarder.depose() });
    let late = leader.forwarder.forward(command(3), TIMEOUT).await;
    for result in [queued, late] {
        assert!(matches!(result, Err(ForwardError::NeverSent(_))), "{result:?}");
    }
    assert_eq!(stream.request().await, None);
    stream.answer(0, &command(1));
    assert_eq!(leader.next_result().await, Ok(echo(&command(1))));
}

#[tokio::test]
async fn a_request_that_waits_for_its_connection_is_withdrawn() {
    for request in [command(1), ForwardRequest::default()] {
        // The TLS handshake never ends, like the connection to a machine that is off.
        let (listener, _, url) = free_port();
        let listener = tokio::net::TcpListener::from_std(listener).expect("a runtime");
        let forwarder = forwarder(&url.replace("http", "https"));
        let depose = async {
            let connection = listener.accept().await;
            forwarder.depose();
            connection
        };
        let call = timeout(TIMEOUT / 2, forwarder.forward(request, TIMEOUT));
        let (result, _connection) = tokio::join!(call, depose);
        assert!(matches!(result, Ok(Err(ForwardError::NeverSent(_)))), "{result:?}");
    }
}
