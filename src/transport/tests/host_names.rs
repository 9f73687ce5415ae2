//! Tests of the moments at which a peer's host name is looked up.

use std::{
    net::SocketAddr,
    sync::atomic::{AtomicUsize, Ordering},
};

use metastore_harness::testing::eventually;
use tokio::{
    io::{self, AsyncBufReadExt as _, AsyncWriteExt as _, BufReader, copy_bidirectional},
    net::TcpStream,
};

use super::{
    forwarding::command,
    snapshots::{image, transfer_of},
    *,
};
use crate::transport::{
    CallError,
    snapshot::{self, Transfer},
};

/// Starts a proxy for a member. Returns its URL, and the number of its connections so far.
fn counting_proxy(node: &Node) -> (String, Arc<AtomicUsize>) {
    let (listener, _, url) = free_port();
    (url, serve_proxy(listener, node))
}

/// Passes the connections of a listener on to a member. Returns their number so far.
fn serve_proxy(listener: TcpListener, node: &Node) -> Arc<AtomicUsize> {
    listener.set_nonblocking(true).expect("a socket");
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
    connections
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
async fn an_address_is_pinned_for_one_peer_and_url_while_the_stream_is_open() {
    let (one, mut two) = pair();
    let client = client();
    let _outboxes = one.outboxes_with(client.clone());
    let address = eventually("a stream", async || client.pinned_address(2, &two.url)).await;
    assert_eq!(format!("http://{address}"), two.url);
    assert_eq!(client.pinned_address(2, &one.url), None);
    assert_eq!(client.pinned_address(3, &two.url), None);
    two.stop().await;
    let is_forgotten = async || client.pinned_address(2, &two.url).is_none().then_some(());
    eventually("the end of the stream", is_forgotten).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn every_kind_of_traffic_goes_to_the_pinned_address() {
    let (one, two) = pair();
    // The name does not lead to this address.
    let address = SocketAddr::from(([127, 0, 0, 2], metastore_harness::testing::free_port()));
    serve_proxy(TcpListener::bind(address).expect("a free port"), &two);
    let url = format!("http://localhost:{}", address.port());
    let client = client();
    let _pin = client.pin_address(2, &url, address);

    client.members(&url, &identity(1), &DurableState::default(), 2).await.expect("the members");
    let image = image();
    let transfer = Transfer { url: url.clone(), ..transfer_of(&one, &two, image.path()) };
    snapshot::send(&client, transfer).await.expect("a confirmed snapshot");
    let directory = Directory::new(identity(1), members(&[(2, &url)], &[]));
    let forwarder = Forwarder::new(2, client, directory, TIMEOUT);
    let forward = async || forwarder.forward(command(7), TIMEOUT).await.ok();
    assert_eq!(eventually("an answer on a stream", forward).await, echo(&command(7)));
    forwarder.forward(ForwardRequest::default(), TIMEOUT).await.expect("an answer to a call");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_name_is_followed_when_the_pinned_address_takes_no_connection() {
    let (_one, two) = pair();
    let url = format!("http://localhost:{}", two.port);
    let client = client();
    // The member listens only at 127.0.0.1.
    let _pin = client.pin_address(2, &url, ([127, 0, 0, 2], two.port).into());
    eventually("an answer", async || client.ping(&url, 2).await.ok()).await;
}

/// The metric of round trips must not measure handshakes.
#[tokio::test(flavor = "multi_thread")]
async fn a_ping_uses_an_open_connection() {
    let (_one, two) = pair();
    let (url, connections) = counting_proxy(&two);
    let client = client();
    // A connection returns to its pool shortly after its answer, so one ping may miss it.
    eventually("a ping without a new connection", async || {
        let before = connections.load(Ordering::SeqCst);
        client.ping(&url, 2).await.expect("an answer");
        (connections.load(Ordering::SeqCst) == before).then_some(())
    })
    .await;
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

/// Every join makes the lineage grow, and a firewall or a wrong certificate may bar new connections.
#[tokio::test(flavor = "multi_thread")]
async fn a_grown_lineage_is_presented_on_the_open_connection() {
    let (_, two) = pair();
    let (url, connections) = counting_proxy(&two);
    let (listener, _, own_url) = free_port();
    let one = Node::start(1, listener, &members(&[(1, &own_url), (2, &url)], &[]));
    let _outboxes = one.outboxes();
    let are_open = async || (one.directory.traffic(2).streams.get() == 2).then_some(());
    eventually("both streams", are_open).await;
    // On a busy machine, a connection may return to its pool too late.
    eventually("a lineage without a new connection", async || {
        let before = connections.load(Ordering::SeqCst);
        let lineage = before.to_string();
        one.directory.set_lineage(lineage.clone());
        let presented = || two.service.lineages.lock().iter().filter(|it| **it == lineage).count();
        eventually("the lineage on both streams", async || (presented() >= 2).then_some(())).await;
        (connections.load(Ordering::SeqCst) == before).then_some(())
    })
    .await;
}

/// Passes a connection on to a port, like a proxy that takes one request on each.
async fn relay_one_request(mut caller: TcpStream, port: u16) -> io::Result<()> {
    let mut member = TcpStream::connect(("127.0.0.1", port)).await?;
    let (mut request, mut to_caller) = caller.split();
    let (response, mut to_member) = member.split();
    let respond = async {
        let mut response = BufReader::new(response);
        let mut status_line = String::new();
        response.read_line(&mut status_line).await?;
        to_caller.write_all(format!("{status_line}connection: close\r\n").as_bytes()).await?;
        io::copy(&mut response, &mut to_caller).await
    };
    tokio::try_join!(io::copy(&mut request, &mut to_member), respond).map(drop)
}

#[tokio::test(flavor = "multi_thread")]
async fn a_grown_lineage_loses_no_message_where_a_proxy_closes_the_connection() {
    let (_, two) = pair();
    let (proxy, _, url) = free_port();
    let proxy = tokio::net::TcpListener::from_std(proxy).expect("a listener");
    let port = two.port;
    tokio::spawn(async move {
        while let Ok((caller, _)) = proxy.accept().await {
            tokio::spawn(relay_one_request(caller, port));
        }
    });
    let (listener, _, own_url) = free_port();
    let one = Node::start(1, listener, &members(&[(1, &own_url), (2, &url)], &[]));
    let outboxes = one.outboxes();
    for round in 1..=5 {
        one.directory.set_lineage(round.to_string());
        outboxes.send(heartbeat(1, 2, round));
        assert_eq!(two.message(), heartbeat(1, 2, round));
    }
}
