//! Writes that meet a member while it stops in an orderly way.

use std::{cell::Cell, io, time::Duration};

use futures_util::future::join_all;
use metastore_client::{Access, Client, Mode, error::Result};
use metastore_harness::testing::{Cluster, eventually};
use metastore_proto::etcdserverpb::PutRequest;
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::{TcpListener, TcpStream},
    time::Instant,
};

use crate::Shell;

const PREFACE_BYTES: usize = 24;
const HEADERS: u8 = 1;
const SETTINGS: u8 = 4;
const GOAWAY: u8 = 7;

/// Returns a client of these endpoints, whose timeout no test reaches.
fn client_of(urls: &[String]) -> Client {
    Client::new(urls, Access::default(), Duration::from_secs(60)).expect("URLs")
}

async fn put(client: &mut Client) -> Result<()> {
    let put = PutRequest { key: "k".into(), ..PutRequest::default() };
    client.call(Mode::Write, "KV/Put", put).await
}

/// Returns the number of writes that a cluster has applied.
fn applied(cluster: &Cluster) -> u64 {
    Shell::of(cluster, &[1]).json("$M get k")["version"].as_u64().expect("a version")
}

/// Returns a listener, and a client that asks there before it asks member 1.
async fn first_endpoint(cluster: &Cluster) -> (TcpListener, Client) {
    let listener = TcpListener::bind("127.0.0.1:0").await.expect("a port");
    let address = listener.local_addr().expect("an address").to_string();
    (listener, client_of(&[address, cluster.http(1).url().to_owned()]))
}

/// Reads the preface of HTTP/2, and frames up to the first one of this type.
async fn read_until_frame(socket: &mut TcpStream, frame_type: u8) -> io::Result<()> {
    socket.read_exact(&mut [0; PREFACE_BYTES]).await?;
    loop {
        let mut head = [0; 9];
        socket.read_exact(&mut head).await?;
        socket.read_exact(&mut vec![0; u16::from_be_bytes([head[1], head[2]]).into()]).await?;
        if head[3] == frame_type {
            return Ok(());
        }
    }
}

/// Greets, and answers the first request with a GOAWAY that names this stream as the last accepted.
async fn go_away(mut socket: TcpStream, last_stream: u8) -> io::Result<()> {
    socket.write_all(&[0, 0, 0, SETTINGS, 0, 0, 0, 0, 0]).await?;
    read_until_frame(&mut socket, HEADERS).await?;
    socket.write_all(&[0, 0, 8, GOAWAY, 0, 0, 0, 0, 0, 0, 0, 0, last_stream, 0, 0, 0, 0]).await?;
    // Closing with unread bytes would reset the connection.
    socket.shutdown().await?;
    socket.read_to_end(&mut Vec::new()).await.map(drop)
}

#[tokio::test]
async fn a_write_is_repeated_only_if_the_goaway_excludes_it() {
    let cluster = Cluster::start(1).await;
    // The write has stream 1.
    for (last_stream, is_repeated) in [(0, true), (1, false)] {
        let (listener, mut client) = first_endpoint(&cluster).await;
        tokio::spawn(async move {
            while let Ok((socket, _)) = listener.accept().await {
                tokio::spawn(go_away(socket, last_stream));
            }
        });
        let outcome = put(&mut client).await.map_err(|error| error.says("outcome unknown"));
        assert_eq!(outcome, if is_repeated { Ok(()) } else { Err(true) });
        assert_eq!(applied(&cluster), 1);
    }
}

#[tokio::test]
async fn no_write_is_sent_to_a_port_that_accepts_but_no_longer_greets() {
    let mut cluster = Cluster::start(1).await;
    let (listener, mut client) = first_endpoint(&cluster).await;
    let mut member =
        TcpStream::connect(("127.0.0.1", cluster.node(1).client_port())).await.unwrap();
    tokio::spawn(async move {
        let (mut first, _) = listener.accept().await.unwrap();
        tokio::spawn(async move { tokio::io::copy_bidirectional(&mut first, &mut member).await });
        while let Ok((mut later, _)) = listener.accept().await {
            let _closed = read_until_frame(&mut later, SETTINGS).await;
        }
    });
    put(&mut client).await.expect("a write on the first connection");
    cluster.node_mut(1).stop().await;
    cluster.node_mut(1).start().await;
    put(&mut client).await.expect("a write after that has ended");
    assert_eq!(applied(&cluster), 2);
}

#[tokio::test]
async fn writes_that_await_the_successor_of_a_stopping_leader_are_served() {
    let mut cluster = Cluster::start(3).await;
    let urls = [1, 2].map(|id| cluster.http(id).url().to_owned());
    let acknowledged = Cell::new(0);
    let mut failed = 0;
    for _ in 0..8 {
        cluster.lead(1).await;
        let stop_time = Cell::new(None);
        let write = async |pause_ms| {
            let mut client = client_of(&urls);
            while stop_time.get().is_none() {
                put(&mut client).await?;
                acknowledged.update(|count| count + 1);
                // Different paces make some writes arrive during the election.
                tokio::time::sleep(Duration::from_millis(pause_ms)).await;
            }
            Result::Ok(())
        };
        let stop = async {
            let target = acknowledged.get() + 100;
            eventually("writes", async || (acknowledged.get() >= target).then_some(())).await;
            let start = Instant::now();
            cluster.node_mut(1).stop().await;
            stop_time.set(Some(start.elapsed()));
        };
        let (outcomes, ()): (Vec<Result<()>>, ()) =
            tokio::join!(join_all((0..32).map(write)), stop);
        // On a busy machine the member may run out of time, and then rightly gives up its requests.
        let is_out_of_time = stop_time.get() >= Some(Duration::from_secs(1));
        for error in outcomes.into_iter().filter_map(Result::err) {
            assert!(is_out_of_time || !error.says("server stopped"), "{error}");
            failed += 1;
        }
        cluster.node_mut(1).start().await;
    }
    assert!((acknowledged.get()..=acknowledged.get() + failed).contains(&applied(&cluster)));
}
