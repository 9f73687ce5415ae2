//! More idle connections than the node has file descriptors.

use tokio::net::TcpStream;

use super::Server;

/// Maximum number of open files of the node: some for its databases, the rest for connections.
const OPEN_FILES: u64 = 512;

/// Number of idle connections to each of the two ports.
const IDLE: usize = 600;

/// Number of open files that the test itself needs.
const OWN_FILES: u64 = 4_096;

#[tokio::test(flavor = "multi_thread")]
async fn idle_connections_beyond_the_file_limit_do_not_block_new_clients() {
    let own = rlimit::increase_nofile_limit(OWN_FILES).expect("a limit");
    assert!(own >= OWN_FILES, "this test needs {OWN_FILES} open files and may have {own}");
    let mut server = Server::new();
    server.node.limit_open_files(OPEN_FILES);
    server.node.start().await;
    let mut idle = Vec::new();
    for _ in 0..IDLE {
        for port in [server.node.client_port(), server.node.peer_port] {
            let socket = TcpStream::connect(("127.0.0.1", port)).await;
            idle.push(socket.expect("a connection"));
        }
    }
    for number in 0..100 {
        let path = format!("/key-{number}");
        server.port().put(&path, "value").await.is(204);
        assert_eq!(server.port().get(&path).await.is(200).body, b"value");
    }
    drop(idle);
    server.node.stop().await;
}
