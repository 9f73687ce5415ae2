//! Tests of forwarding to a leader that falls silent or is replaced.

use super::{
    forwarding::{FakeLeader, command},
    *,
};
use crate::transport::ForwardError;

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
