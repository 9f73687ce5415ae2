//! Leadership transfer, on request and before a leader stops.

use std::{
    fs::{self, File},
    os::unix::{fs::OpenOptionsExt as _, net::UnixDatagram},
    process::Command,
    time::{Duration, Instant},
};

use nix::sys::signal::Signal;
use reqwest::Method;
use tokio::task::JoinSet;

use crate::process::{Cluster, DEADLINE, eventually};

#[tokio::test]
async fn leadership_transfers_to_the_requested_member() {
    let cluster = Cluster::start(3).await;
    for id in [2, 3, 1, 1] {
        cluster.lead(id).await;
        assert_eq!(cluster.leader().await, id);
        cluster.http(id % 3 + 1).put("key", &id.to_string()).await;
        assert_eq!(cluster.http(id).get("key").await, Some(id.to_string()));
    }
    let unknown = cluster.http(1).ask(Method::POST, "/-/leader/9", "").await.status;
    assert!(matches!(unknown, 404 | 409), "{unknown}");
    cluster.assert_same_state().await;
}

#[tokio::test]
async fn leadership_transfer_to_a_dead_member_is_refused() {
    let mut cluster = Cluster::start(3).await;
    cluster.lead(1).await;
    cluster.node_mut(3).kill();
    // Immediately after the kill, the leader may still consider the member alive and try the
    // transfer.
    let reply = cluster.http(1).ask(Method::POST, "/-/leader/3", "").await;
    assert_eq!(reply.status, 409, "{}", reply.text());
    cluster.http(2).put("key", "value").await;
    cluster.node_mut(3).start().await;
    cluster.assert_same_state().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn no_request_waits_for_a_silent_leader_once_there_is_a_new_one() {
    // A request that waited for its timeout would outlast the test's deadline.
    let mut cluster = Cluster::start_with(3, &[("--request-timeout", "10m")]).await;
    cluster.lead(1).await;
    cluster.http(1).expect(201, Method::POST, "/-/leases", r#"{"id":7,"ttl":600}"#).await;
    for id in [2, 3] {
        cluster.http(id).put("key", "value").await;
    }
    cluster.node_mut(1).pause();
    let mut requests = JoinSet::new();
    for number in 0..8 {
        for id in [2, 3] {
            for (method, path) in [
                (Method::PUT, format!("/key-{id}-{number}")),
                (Method::GET, "/key".to_owned()),
                (Method::POST, "/-/leases/7/keepalive".to_owned()),
                (Method::GET, "/-/leases/7".to_owned()),
            ] {
                let endpoint = cluster.http(id).clone();
                requests.spawn(async move {
                    let reply = endpoint.request(method.clone(), &path, "").await;
                    (method, path, reply.expect("an answer").status)
                });
            }
        }
        // The last writes arrive when the leader has been silent for too long to get them.
        tokio::time::sleep(Duration::from_millis(80)).await;
    }
    let answers = tokio::time::timeout(DEADLINE, requests.join_all()).await.expect("all answers");
    let mut unknown = 0;
    for (method, path, status) in answers {
        match status {
            200 | 204 => {}
            504 if method == Method::PUT => unknown += 1,
            _ => panic!("{method} {path} got {status}"),
        }
    }
    assert!(unknown < 16, "the writes that were not sent go to the new leader");
    cluster.node_mut(1).resume();
    cluster.assert_same_state().await;
}

#[tokio::test]
async fn a_killed_leader_is_replaced_without_an_election_timeout() {
    // Longer than the test's deadline. The cluster grows from one member, which needs no timeout.
    let (option, timeout) = ("--election-timeout", "5m");
    let mut cluster = Cluster::start_with(1, &[(option, timeout)]).await;
    for id in [2, 3] {
        let joiner = cluster.prepare_joiner(id);
        joiner.set(option, timeout);
        let url = joiner.peer_url();
        cluster.http(1).add_member(id, &url, false).await;
        cluster.node_mut(id).start().await;
    }
    cluster.http(1).expect(201, Method::POST, "/-/leases", r#"{"id":7,"ttl":600}"#).await;
    cluster.assert_same_state().await;
    // The second election needs the vote of a member that has just come back.
    for value in ["first", "second"] {
        let leader = cluster.leader().await;
        cluster.node_mut(leader).kill();
        assert_ne!(cluster.leader().await, leader);
        for id in cluster.others(leader) {
            cluster.http(id).put("key", value).await;
            assert_eq!(cluster.http(id).get("key").await.as_deref(), Some(value));
            cluster.http(id).expect(200, Method::POST, "/-/leases/7/keepalive", "").await;
        }
        cluster.node_mut(leader).start().await;
    }
    cluster.assert_same_state().await;
}

/// Election timeout so long that a new leader soon after a stop proves a leadership transfer.
const ELECTION_TIMEOUT: (&str, &str) = ("--election-timeout", "5s");

/// Stops the leader and checks that it transferred leadership first.
async fn leader_hands_over_at(signal: Signal) {
    let mut cluster = Cluster::start_with(3, &[ELECTION_TIMEOUT]).await;
    cluster.http(1).put("key", "value").await;
    cluster.assert_same_state().await;
    let leader = cluster.leader().await;
    cluster.node_mut(leader).stop_with(signal).await;
    let stopped = Instant::now();
    let successor = cluster.leader().await;
    let leaderless = stopped.elapsed();
    assert!(leaderless < Duration::from_secs(3), "no successor for {leaderless:?}");
    assert_ne!(successor, leader);
    cluster.http(successor).put("key", "new value").await;
    cluster.node_mut(leader).start().await;
    assert_eq!(cluster.http(leader).get("key").await.as_deref(), Some("new value"));
    cluster.assert_same_state().await;
}

#[tokio::test]
async fn sigterm_transfers_leadership_and_exits_in_time() {
    leader_hands_over_at(Signal::SIGTERM).await;
}

#[tokio::test]
async fn sigint_transfers_leadership_and_exits_in_time() {
    leader_hands_over_at(Signal::SIGINT).await;
}

#[tokio::test]
async fn sighup_transfers_leadership_and_exits_in_time() {
    leader_hands_over_at(Signal::SIGHUP).await;
}

#[tokio::test]
async fn process_started_with_nohup_ignores_sighup() {
    let mut cluster = Cluster::new(1);
    cluster.node_mut(1).set_prelude("trap '' HUP");
    cluster.start_all().await;
    cluster.node(1).signal(Signal::SIGHUP);
    cluster.http(1).put("key", "value").await;
    cluster.node_mut(1).stop().await;
    assert!(!cluster.node(1).log().contains("SIGHUP"), "{}", cluster.node(1).log());
}

#[tokio::test]
async fn sigterm_interrupts_a_slow_start() {
    let mut cluster = Cluster::start(1).await;
    cluster.http(1).put("key", "value").await;
    cluster.node_mut(1).stop().await;
    // A FIFO, which cannot be read to its end, simulates a large database. RocksDB reads this file
    // while it opens one.
    let identity = cluster.node(1).data().join("raft/IDENTITY");
    let kept = identity.with_extension("kept");
    fs::rename(&identity, &kept).expect("the database has an id");
    let made = Command::new("mkfifo").arg(&identity).status().expect("run mkfifo");
    assert!(made.success());
    cluster.node_mut(1).spawn();
    // Opening succeeds only once a reader has opened the other end.
    let open = async || {
        let mut writer = File::options();
        writer.write(true).custom_flags(nix::libc::O_NONBLOCK).open(&identity).ok()
    };
    let writer = eventually("the start reads its database", open).await;
    cluster.node_mut(1).stop().await;
    drop(writer);
    assert!(cluster.node(1).log().contains("before the start has finished"));

    fs::rename(&kept, &identity).expect("put the file back");
    cluster.node_mut(1).start().await;
    assert_eq!(cluster.http(1).get("key").await.as_deref(), Some("value"));
}

#[tokio::test]
async fn notify_socket_receives_ready_and_stopping() {
    let mut cluster = Cluster::new(2);
    let path = cluster.dir().join("notify");
    let socket = UnixDatagram::bind(&path).expect("bind a socket");
    socket.set_read_timeout(Some(DEADLINE)).expect("a deadline");
    let told = || {
        let mut datagram = [0; 256];
        let bytes = socket.recv(&mut datagram).expect("a word to the service manager");
        String::from_utf8_lossy(&datagram[..bytes]).into_owned()
    };
    // Member 1 has no cluster until member 2 starts, but its client port already listens.
    cluster.node_mut(1).set_prelude(&format!("export NOTIFY_SOCKET={}", path.display()));
    cluster.node_mut(1).spawn();
    assert_eq!(told(), "READY=1\n");
    assert_eq!(cluster.http(1).readyz().await, Some(503));
    cluster.node_mut(1).stop().await;
    assert_eq!(told(), "STOPPING=1\n");
}

#[tokio::test]
async fn sigterm_stops_a_single_node_and_an_unready_founder_in_time() {
    let mut single = Cluster::start(1).await;
    single.http(1).put("key", "value").await;
    single.assert_same_state().await;
    single.node_mut(1).stop().await;

    let mut founding = Cluster::new(2);
    let missing = founding.node(2).peer_url();
    founding.node_mut(1).spawn();
    founding.node(1).wait_log(&missing).await;
    founding.node_mut(1).stop().await;
}
