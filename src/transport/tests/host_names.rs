//! Tests of the moments at which a peer's host name is looked up.

use std::sync::atomic::{AtomicUsize, Ordering};

use metastore_harness::testing::eventually;
use tokio::{io::copy_bidirectional, net::TcpStream};

use super::{forwarding::command, *};
use crate::transport::CallError;

/// Starts a proxy for a member. Returns its URL, and the number of its connections so far.
fn counting_proxy(node: &Node) -> (String, Arc<AtomicUsize>) {
    let (listener, _, url) = free_port();
    let listener = tokio::net::TcpListener::from_std(listener).expect("a listener");
    let connections = Arc::new(AtomicUsize::new(0));
    let counter = Arc::clone(&connections);
    let target = ("127.0.0.1", node.port);
    tokio::spawn(async move {
        while let Ok((mut caller, _)) = listener.accept().await {
            counter.fetch_add(1, Ordering::SeqCst);
            let mut member = TcpStream::connect(target).await.expect("a connection");
            tokio::spawn(async move { copy_bidirectional(&mut caller, &mut member).await });
        }
    });
    (url, connections)
}

#[tokio::test(flavor = "multi_thread")]
async fn each_hello_has_a_new_connection() {
    let (one, two) = pair();
    let (url, connections) = counting_proxy(&two);
    let client = client();
    for _ in 0..5 {
        client.hello(&url).await.expect("an answer");
        client.hello_from(&url, &one.directory).await.expect("an answer");
    }
    assert_eq!(connections.load(Ordering::SeqCst), 10);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_connection_to_the_wrong_member_is_not_used_again() {
    let (_one, two) = pair();
    let (url, connections) = counting_proxy(&two);
    let client = client();
    for _ in 0..10 {
        let answer = client.members(&url, &identity(1), &DurableState::default(), 3).await;
        assert!(matches!(answer, Err(CallError::Refused { status: 403, .. })), "{answer:?}");
    }
    assert_eq!(connections.load(Ordering::SeqCst), 10);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_link_has_its_address_only_for_its_url_and_while_it_is_open() {
    let (one, mut two) = pair();
    let _outboxes = one.outboxes();
    let address = eventually("a link", async || one.directory.link_address(2, &two.url)).await;
    assert_eq!(format!("http://{address}"), two.url);
    assert_eq!(one.directory.link_address(2, &one.url), None);
    two.stop().await;
    let is_forgotten = async || one.directory.link_address(2, &two.url).is_none().then_some(());
    eventually("the end of the link", is_forgotten).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn commands_are_forwarded_to_the_address_of_the_link() {
    let (_one, two) = pair();
    // This name has no address anywhere (RFC 6761).
    let url = format!("http://two.invalid:{}", two.port);
    let directory = Directory::new(identity(1), members(&[(2, &url)], &[]));
    directory.set_link(2, Some(&url));
    directory.set_link_address(2, Some(([127, 0, 0, 1], two.port).into()));
    let forwarder = Forwarder::new(2, client(), directory, TIMEOUT);
    let forward = async || forwarder.forward(command(7), TIMEOUT).await.ok();
    assert_eq!(eventually("an answer", forward).await, echo(&command(7)));
}

#[tokio::test(flavor = "multi_thread")]
async fn an_idle_stream_presents_a_grown_lineage_before_an_election_needs_it() {
    let (one, two) = pair();
    let _outboxes = one.outboxes();
    let are_open = async || (one.directory.traffic(2).streams.get() == 2).then_some(());
    eventually("both streams", are_open).await;
    one.directory.set_lineage("grown".to_owned());
    let is_presented = async || two.service.lineages.lock().last().cloned();
    assert_eq!(eventually("a new stream", is_presented).await, "grown");
}
