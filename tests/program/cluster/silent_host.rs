//! A member that falls silent while a joiner waits for its answer.

use std::{future::pending, io};

use tokio::{
    io::copy_bidirectional,
    net::{TcpListener, TcpStream},
};

use crate::process::Cluster;

/// Passes connections on to a peer port until a member asks to join. From then on it answers none.
async fn fall_silent_at_join(listener: TcpListener, peer_port: u16) -> io::Result<()> {
    loop {
        let (mut caller, _) = listener.accept().await?;
        let mut request = [0; 64];
        let length = caller.peek(&mut request).await?;
        if request[..length].starts_with(b"POST /raft/join") {
            return pending().await;
        }
        let mut peer = TcpStream::connect(("127.0.0.1", peer_port)).await?;
        tokio::spawn(async move { copy_bidirectional(&mut caller, &mut peer).await });
    }
}

#[tokio::test]
async fn a_joiner_gives_up_its_call_to_a_member_that_falls_silent() {
    let mut cluster = Cluster::start(1).await;
    let own_url = cluster.prepare_joiner(2).peer_url();
    cluster.http(1).add_member(2, &own_url, false).await;
    let listener = TcpListener::bind("127.0.0.1:0").await.expect("a free port");
    let relay = listener.local_addr().expect("an address");
    tokio::spawn(fall_silent_at_join(listener, cluster.node(1).peer_port));

    let joiner = cluster.node_mut(2);
    joiner.set("--cluster", format!("1=http://{relay},2={own_url}"));
    joiner.spawn();
    joiner.wait_log(&format!("the cluster at http://{relay}: it has stopped answering")).await;
}
