//! Tests of listen addresses, advertised URLs, and changes of both.

use std::{
    fs, io,
    net::{IpAddr, SocketAddr, TcpListener, TcpStream},
    path::{Path, PathBuf},
    process::Command,
    time::Duration,
};

use metastore::transport::snapshot::PROGRESS_TIMEOUT;
use metastore_harness::within;
use reqwest::Method;
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    sync::mpsc,
    time::timeout,
};

use crate::process::{Cluster, DEADLINE, Node, eventually, free_port, skipped};

/// Text in the leader's log when it aborts a snapshot because raft's stream was reopened.
const EARLY_ABORT: &str = "although raft's messages get through";

fn connects(host: &str, port: u16) -> bool {
    let address = SocketAddr::new(host.parse().expect("an address"), port);
    TcpStream::connect_timeout(&address, Duration::from_secs(1)).is_ok()
}

async fn until_closed(port: u16) {
    eventually("the port is closed", async || (!connects("127.0.0.1", port)).then_some(())).await;
}

/// Forwards a port like Docker's `-p OUTSIDE:INSIDE`. A connection falls silent behind the text
/// `stall_at` and the rest of its request's head, and stays open. Returns a message for each such one.
async fn map_port(
    outside: u16,
    inside: u16,
    stall_at: Option<&'static str>,
) -> mpsc::UnboundedReceiver<()> {
    let mapping = tokio::net::TcpListener::bind(("127.0.0.1", outside)).await.expect("free");
    let (stalled, stalls) = mpsc::unbounded_channel();
    tokio::spawn(async move {
        while let Ok((from, _)) = mapping.accept().await {
            tokio::spawn(forward(from, inside, stall_at, stalled.clone()));
        }
    });
    stalls
}

async fn forward(
    mut from: tokio::net::TcpStream,
    port: u16,
    stall_at: Option<&str>,
    stalled: mpsc::UnboundedSender<()>,
) -> io::Result<()> {
    let mut to = tokio::net::TcpStream::connect(("127.0.0.1", port)).await?;
    let (mut requests, mut to_caller) = from.split();
    let (mut answers, mut to_member) = to.split();
    let mut buffer = vec![0; 1 << 16];
    let pass_requests = async {
        while let length @ 1.. = requests.read(&mut buffer).await? {
            let text = String::from_utf8_lossy(&buffer[..length]);
            if stall_at.is_some_and(|mark| text.starts_with(mark)) {
                let head = text.split_inclusive("\r\n\r\n").next().unwrap_or_default();
                to_member.write_all(head.as_bytes()).await?;
                return Ok(true);
            }
            to_member.write_all(&buffer[..length]).await?;
        }
        io::Result::Ok(false)
    };
    let has_stalled = tokio::select! {
        has_stalled = pass_requests => has_stalled?,
        _ = tokio::io::copy(&mut answers, &mut to_caller) => false,
    };
    if has_stalled && stalled.send(()).is_ok() {
        std::future::pending::<()>().await;
    }
    Ok(())
}

async fn client_url(cluster: &Cluster, of: u64, via: u64) -> String {
    eventually("the member's client URL is known", async || {
        let reply = cluster.http(via).request(Method::GET, "/-/members", "").await.ok()?;
        let list = reply.json();
        let member = list["members"].as_array()?.iter().find(|member| member["id"] == of)?;
        member["client_url"].as_str().filter(|url| !url.is_empty()).map(str::to_owned)
    })
    .await
}

#[tokio::test]
async fn wildcard_listener_advertises_a_concrete_address() {
    let mut cluster = Cluster::new(2);
    cluster.node_mut(1).set("--host", "0.0.0.0");
    cluster.node_mut(2).set("--host", "::");
    cluster.start_all().await;
    for (id, via) in [(1, 2), (2, 1)] {
        let url = client_url(&cluster, id, via).await;
        let address: SocketAddr =
            url.strip_prefix("http://").and_then(|rest| rest.parse().ok()).expect("an address");
        assert_eq!(address.port(), cluster.node(id).client_port());
        assert!(!address.ip().is_unspecified(), "{url}");
        // Binding succeeds only for an address of this machine.
        assert!(TcpListener::bind((address.ip(), 0)).is_ok(), "{url}");
    }
}

#[tokio::test]
async fn member_behind_a_port_mapping_listens_on_peer_host() {
    let mut cluster = Cluster::new(3);
    let inside = free_port();
    cluster.node_mut(3).set("--peer-host", format!("127.0.0.1:{inside}"));
    let outside = cluster.node(3).peer_port;
    map_port(outside, inside, None).await;
    cluster.start_all().await;
    cluster.http(3).put("key", "value").await;
    cluster.lead(3).await;
    assert_eq!(cluster.http(1).get("key").await.as_deref(), Some("value"));
    assert!(cluster.http(1).members().await.contains(&(3, cluster.node(3).peer_url(), false)));

    // The member still listens there after a restart, when it reads its URL from its data.
    cluster.node_mut(3).kill();
    cluster.node_mut(3).start().await;
    cluster.http(3).put("key", "again").await;
    cluster.assert_same_state().await;
}

/// Gives a node a new peer port, and updates the URL in every node's `--cluster`. Returns the new
/// URL.
fn move_to_new_port(cluster: &mut Cluster, id: u64, size: u64) -> String {
    let node = cluster.node_mut(id);
    node.peer_port = free_port();
    let url = node.peer_url();
    let list: Vec<_> = (1..=size).map(|id| cluster.node(id).peer_url()).collect();
    for id in 1..=size {
        cluster.node_mut(id).set("--cluster", list.join(","));
    }
    url
}

#[tokio::test]
async fn member_takes_its_changed_peer_url_from_its_flags() {
    let mut cluster = Cluster::start(3).await;
    cluster.http(3).put("key", "value").await;
    cluster.node_mut(3).stop().await;
    let url = move_to_new_port(&mut cluster, 3, 3);
    cluster.node_mut(3).start().await;
    for id in 1..=3 {
        eventually("the others know the new URL", async || {
            cluster.http(id).members().await.contains(&(3, url.clone(), false)).then_some(())
        })
        .await;
    }
    cluster.lead(3).await;
    cluster.http(1).put("key", "moved").await;
    cluster.assert_same_state().await;

    // After a move by request, the member does not return to the URL in its flags.
    let newest = free_port();
    let body = format!("{{\"peer_url\":\"http://127.0.0.1:{newest}\"}}");
    cluster.http(1).expect(204, Method::PUT, "/-/members/3", &body).await;
    cluster.node_mut(3).stop().await;
    cluster.node_mut(3).start().await;
    assert!(connects("127.0.0.1", newest));
    until_closed(cluster.node(3).peer_port).await;
    cluster.assert_same_state().await;
}

#[tokio::test]
async fn all_members_can_change_their_peer_urls_at_once() {
    let mut cluster = Cluster::start(3).await;
    cluster.http(1).put("key", "value").await;
    for id in 1..=3 {
        cluster.node_mut(id).stop().await;
    }
    let urls: Vec<_> = (1..=3).map(|id| move_to_new_port(&mut cluster, id, 3)).collect();
    cluster.start_all().await;
    assert_eq!(cluster.http(2).get("key").await.as_deref(), Some("value"));
    let expected: Vec<_> = (1..).zip(urls).map(|(id, url)| (id, url, false)).collect();
    for id in 1..=3 {
        eventually("everybody knows the new URLs", async || {
            (cluster.http(id).members().await == expected).then_some(())
        })
        .await;
    }
    cluster.assert_same_state().await;
}

/// Changes a member's listed URL, and waits until all live members have applied that.
async fn list_at(cluster: &Cluster, id: u64, url: &str) {
    let body = serde_json::json!({ "peer_url": url }).to_string();
    cluster.http(1).expect(204, Method::PUT, &format!("/-/members/{id}"), &body).await;
    assert_all_write(cluster).await;
}

async fn assert_all_write(cluster: &Cluster) {
    for endpoint in cluster.endpoints() {
        endpoint.put("key", "value").await;
    }
}

#[tokio::test]
async fn wrong_urls_of_all_members_cost_nothing_and_can_be_taken_back() {
    let mut cluster = Cluster::start(3).await;
    for _one_after_another in 0..2 {
        for id in 1..=3 {
            list_at(&cluster, id, &format!("http://127.0.0.1:{}", free_port())).await;
        }
    }
    // Member 3 misses the next changes.
    cluster.node_mut(3).kill();
    assert_all_write(&cluster).await;
    let occupied = [(); 3].map(|()| TcpListener::bind("127.0.0.1:0").expect("a free port"));
    for (id, listener) in (1..).zip(&occupied) {
        let address = listener.local_addr().expect("bound");
        list_at(&cluster, id, &format!("http://{address}")).await;
    }
    // No member can listen at its listed URL, and the flags name none.
    for id in 1..=3 {
        cluster.node_mut(id).kill();
        cluster.node_mut(id).unset("--cluster");
    }
    cluster.node_mut(1).spawn();
    cluster.node_mut(2).start().await;
    cluster.node_mut(3).start().await;
    let expected: Vec<_> = (1..=3).map(|id| (id, cluster.node(id).peer_url(), false)).collect();
    eventually("the members announce where they listen", async || {
        (cluster.http(1).members().await == expected).then_some(())
    })
    .await;
    cluster.assert_same_state().await;
}

#[tokio::test]
async fn a_url_that_only_the_member_itself_can_reach_costs_nothing_and_can_be_taken_back() {
    let mut cluster = Cluster::start(2).await;
    // Nobody in another working directory finds this socket, as if a firewall hid it.
    cluster.node_mut(2).set_prelude("mkdir -p hidden && cd hidden");
    list_at(&cluster, 2, "unix://peers").await;
    for _one_start_after_another in 0..2 {
        for id in 1..=2 {
            cluster.node_mut(id).stop().await;
        }
        cluster.start_all().await;
        assert!(cluster.dir().join("hidden/peers").exists(), "the member has not moved");
        assert_all_write(&cluster).await;
    }
    list_at(&cluster, 2, &cluster.node(2).peer_url()).await;
    cluster.node_mut(2).stop().await;
    cluster.node_mut(2).start().await;
    assert!(!cluster.dir().join("hidden/peers").exists());
    cluster.assert_same_state().await;
}

#[tokio::test]
async fn the_former_port_is_opened_for_a_peer_that_needs_it_and_closed_when_that_has_followed() {
    let mut cluster = Cluster::start(2).await;
    let former_port = cluster.node(2).peer_port;
    cluster.node_mut(2).set_prelude("mkdir -p hidden && cd hidden");
    list_at(&cluster, 2, "unix://peers").await;
    cluster.node_mut(2).stop().await;
    let occupied = TcpListener::bind(("127.0.0.1", former_port)).expect("a free port");
    cluster.node_mut(2).spawn();
    cluster.node(2).wait_log("this member is not at its former URL for now").await;
    drop(occupied);
    cluster.node_mut(2).wait_ready().await;

    cluster.node_mut(1).stop().await;
    cluster.node_mut(1).set_prelude("cd hidden");
    cluster.node_mut(1).start().await;
    until_closed(former_port).await;
    assert_all_write(&cluster).await;
}

#[tokio::test]
async fn members_of_one_machine_move_to_unreachable_urls_one_by_one() {
    let mut cluster = Cluster::start(2).await;
    for id in 1..=2 {
        cluster.node_mut(id).set_prelude(&format!("mkdir -p hidden-{id} && cd hidden-{id}"));
        list_at(&cluster, id, &format!("unix://peers-{id}")).await;
        cluster.node_mut(id).stop().await;
        cluster.node_mut(id).start().await;
        assert_all_write(&cluster).await;
    }
}

#[tokio::test]
async fn a_silent_peer_does_not_keep_a_member_from_learning_its_new_url() {
    let mut cluster = Cluster::start(3).await;
    cluster.lead(1).await;
    cluster.node_mut(2).stop().await;
    let port = free_port();
    let body = format!("{{\"peer_url\":\"http://127.0.0.1:{port}\"}}");
    cluster.http(1).expect(204, Method::PUT, "/-/members/2", &body).await;
    cluster.node_mut(3).pause();
    cluster.node_mut(2).start().await;
    assert!(connects("127.0.0.1", port));
}

/// Stops member 3, and writes until it needs a snapshot.
async fn leave_third_behind(cluster: &mut Cluster) {
    cluster.node_mut(3).stop().await;
    let needed = cluster.http(1).status("last_index").await + 2;
    eventually("the logs are truncated", async || {
        cluster.http(1).put("key", "value").await;
        let first = cluster.http(1).status("first_index").await;
        (first.min(cluster.http(2).status("first_index").await) > needed).then_some(())
    })
    .await;
}

/// Lets a snapshot for member 3 stall at so many URLs in turn, and then moves the member to a URL that
/// works. Returns the leader's log once the snapshot is installed.
async fn move_away_from_stalls(stalling_urls: usize) -> String {
    const SNAPSHOT_REQUEST: &str = "POST /raft/snapshot ";
    let mut cluster = Cluster::new(3);
    (1..=3).for_each(|id| cluster.node_mut(id).set("--snapshot-count", "10"));
    let inside = free_port();
    cluster.node_mut(3).set("--peer-host", format!("127.0.0.1:{inside}"));
    let mut stalls = map_port(cluster.node(3).peer_port, inside, Some(SNAPSHOT_REQUEST)).await;
    cluster.start_all().await;
    cluster.lead(1).await;
    leave_third_behind(&mut cluster).await;
    cluster.node_mut(3).spawn();

    for urls_left in (0..stalling_urls).rev() {
        timeout(DEADLINE, stalls.recv()).await.expect("a transfer");
        let next_port = free_port();
        stalls = map_port(next_port, inside, (urls_left > 0).then_some(SNAPSHOT_REQUEST)).await;
        let body = format!("{{\"peer_url\":\"http://127.0.0.1:{next_port}\"}}");
        cluster.http(1).expect(204, Method::PUT, "/-/members/3", &body).await;
    }
    // The sender notices a stall only at the end of a whole period without progress.
    let is_installed =
        async || cluster.node(3).log().contains("installed the snapshot of").then_some(());
    within(2 * PROGRESS_TIMEOUT + DEADLINE, "a snapshot", is_installed).await.expect("in time");
    cluster.node(1).log()
}

#[tokio::test]
async fn a_stalled_snapshot_goes_on_at_the_url_at_which_its_receiver_is_reached_next() {
    let log = move_away_from_stalls(1).await;
    assert!(log.contains(EARLY_ABORT), "{log}");
    assert!(!log.contains("another snapshot is being received"), "{log}");
}

#[tokio::test]
async fn a_snapshot_that_stalls_again_gets_the_whole_time() {
    let log = move_away_from_stalls(2).await;
    assert_eq!(log.matches(EARLY_ABORT).count(), 1, "{log}");
}

#[tokio::test]
async fn a_member_that_needs_a_snapshot_gets_it_after_all_have_moved() {
    let mut cluster = Cluster::start_with(3, &[("--snapshot-count", "10")]).await;
    leave_third_behind(&mut cluster).await;
    for id in 1..=2 {
        cluster.node_mut(id).stop().await;
    }
    for id in 1..=3 {
        move_to_new_port(&mut cluster, id, 3);
    }
    cluster.start_all().await;
    cluster.node(3).wait_log("installed the snapshot of").await;
    cluster.assert_same_state().await;
}

#[tokio::test]
async fn member_with_an_unavailable_address_starts_after_the_suggested_fix() {
    let mut cluster = Cluster::new(1);
    let node = cluster.node_mut(1);
    // An address that no machine has, like the old address after a move.
    let old = format!("http://192.0.2.1:{}", node.peer_port);
    node.set("--cluster", old.as_str());
    node.set("--peer-host", "127.0.0.1");
    node.start().await;
    node.http().put("key", "value").await;
    node.stop().await;

    node.set("--peer-host", "192.0.2.1");
    node.spawn();
    assert_eq!(node.wait_exit(DEADLINE).await, Some(1));
    assert!(node.failure().contains("in --peer-host, or 0.0.0.0 for all"), "{}", node.failure());
    node.unset("--peer-host");
    node.spawn();
    assert_eq!(node.wait_exit(DEADLINE).await, Some(1));
    let answer = node.failure();
    assert!(answer.contains("start the member with it in --cluster, as in 1=http://"), "{answer}");

    let new = node.peer_url();
    node.set("--cluster", format!("1={new}"));
    node.start().await;
    assert_eq!(node.http().get("key").await.as_deref(), Some("value"));
    eventually("it has its new URL", async || {
        (node.http().members().await == [(1, new.clone(), false)]).then_some(())
    })
    .await;
}

#[tokio::test]
async fn member_moves_to_an_address_that_another_member_is_still_listed_at() {
    let mut cluster = Cluster::new(1);
    let node = cluster.node_mut(1);
    // An address that no machine has, like the old address after a move.
    node.set("--cluster", format!("http://192.0.2.1:{}", node.peer_port));
    node.set("--peer-host", "127.0.0.1");
    node.start().await;
    node.peer_port = free_port();
    let new = node.peer_url();
    node.http().add_member(2, &new, true).await;
    node.stop().await;

    node.unset("--peer-host");
    node.set("--cluster", format!("1={new}"));
    node.start().await;
    node.wait_log(&format!("{new} is in use by member 2")).await;
    let other = format!("http://127.0.0.1:{}", free_port());
    list_at(&cluster, 2, &other).await;
    let expected = [(1, new, false), (2, other, true)];
    eventually("it has its new URL", async || {
        (cluster.http(1).members().await == expected).then_some(())
    })
    .await;
}

/// Gives the node an `/etc/hosts` with these lines as its only source of host names. Returns the
/// path of that file, or `None` if this user cannot create a mount namespace.
pub fn with_hosts(node: &mut Node, dir: &Path, lines: &str) -> Option<PathBuf> {
    let can_mount = Command::new("unshare").args(["--mount", "true"]).output();
    if !can_mount.is_ok_and(|output| output.status.success()) {
        skipped("names of one's own", "this user cannot have a mount namespace");
        return None;
    }
    let hosts = dir.join(format!("hosts-{}", node.id));
    let switch = dir.join(format!("nsswitch-{}.conf", node.id));
    fs::write(&hosts, lines).expect("write the hosts");
    fs::write(&switch, "hosts: files\n").expect("write the switch");
    node.replace_file(hosts.clone(), "/etc/hosts");
    node.replace_file(switch, "/etc/nsswitch.conf");
    Some(hosts)
}

/// Gives members 1 to 3 a list of peer URLs, and each its own hosts file as [`with_hosts`] does.
/// Returns the paths of those files.
pub fn with_named_peers(cluster: &mut Cluster, list: &str, lines: &str) -> Option<Vec<PathBuf>> {
    let dir = cluster.dir().to_owned();
    let mut hosts_files = Vec::new();
    for id in 1..=3 {
        let node = cluster.node_mut(id);
        node.set("--cluster", list);
        hosts_files.push(with_hosts(node, &dir, lines)?);
    }
    Some(hosts_files)
}

#[tokio::test]
async fn member_waits_until_its_own_host_name_resolves() {
    let home = Cluster::new(0);
    let mut node = Node::new(1, home.dir());
    let Some(hosts) = with_hosts(&mut node, home.dir(), "127.0.0.1 localhost\n") else { return };
    node.set("--cluster", format!("http://store-1:{}", node.peer_port));
    for _first_start_and_next in 0..2 {
        fs::write(&hosts, "127.0.0.1 localhost\n").expect("take the name away");
        node.spawn();
        node.wait_log("waiting for this member's host name to resolve: cannot listen on store-1:")
            .await;
        // The readiness endpoint gives the reason as well.
        let unready = node.http().request(Method::GET, "/-/readyz", "").await.expect("an answer");
        assert_eq!(unready.status, 503);
        assert!(unready.text().contains("store-1 has no address"), "{}", unready.text());
        fs::write(&hosts, "127.0.0.1 localhost store-1\n").expect("make the name known");
        node.wait_ready().await;
        node.wait_log("store-1 is a loopback address on this machine").await;
        node.stop().await;
    }

    // The node also waits for the host name in `--host`, which clients use.
    fs::write(&hosts, "127.0.0.1 localhost store-1\n").expect("write the hosts");
    node.set("--host", "clients-1");
    node.spawn();
    node.wait_log("waiting for the host name in --host to resolve: cannot listen on clients-1:")
        .await;
    fs::write(&hosts, "127.0.0.1 localhost store-1 clients-1\n").expect("make the name known");
    node.wait_ready().await;

    // The name is not to blame for an address that the operator has chosen.
    node.stop().await;
    node.set("--peer-host", "127.0.0.1");
    node.start().await;
    assert!(!node.log().contains("is a loopback address"), "{}", node.log());
}

#[tokio::test]
async fn localhost_listens_on_its_ipv4_and_ipv6_addresses() {
    let addresses = ["127.0.0.1", "::1"];
    let is_here = |address: &&str| {
        let address: IpAddr = address.parse().expect("an address");
        TcpListener::bind((address, 0)).is_ok()
    };
    let here: Vec<_> = addresses.into_iter().filter(is_here).collect();
    let home = Cluster::new(0);
    let mut node = Node::new(1, home.dir());
    let lines = "::1 localhost\n127.0.0.1 localhost\n127.0.0.1 localhost\n";
    if with_hosts(&mut node, home.dir(), lines).is_none() {
        return;
    }
    node.set("--host", "localhost");
    node.set("--cluster", format!("http://localhost:{}", node.peer_port));
    node.start().await;
    for address in here {
        assert!(connects(address, node.client_port()), "clients at {address}");
        assert!(connects(address, node.peer_port), "members at {address}");
    }
}
