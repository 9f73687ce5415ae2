//! Members that move, and peer URLs that are wrong.

use std::fs;

use reqwest::Method;
use serde_json::{Value, json};
use tokio::{
    io::{AsyncBufReadExt, BufReader},
    net::TcpListener,
    time::timeout,
};

use crate::etcd_command_line::{
    Running,
    members::{EXISTING, LENIENT, add},
    process::{DEADLINE, eventually, free_port},
    site::Site,
    url,
};

fn new_url() -> String {
    url("http", free_port())
}

async fn until_writable(site: &Site, member: usize) {
    let put = async || site.endpoint(member).request(Method::PUT, "/key", "value").await.ok();
    eventually("a write", async || put().await.filter(|reply| reply.status == 204)).await;
}

/// Lets a running member change its own listed URL.
async fn list_at(site: &Site, member: usize, url: &str) {
    until_writable(site, member).await;
    let id = site.members(member).await[member]["ID"].clone();
    update(site, member, json!({"ID": id, "peerURLs": [url]})).await;
}

async fn update(site: &Site, via: usize, request: Value) {
    until_writable(site, via).await;
    let answer = site.call(via, "cluster/member/update", request).await;
    assert!(answer["members"].is_array(), "{answer}");
}

async fn start_three(site: &Site) -> [Running; 3] {
    let running = [0, 1, 2].map(|member| site.start(member, &[&site.cluster(3)]));
    for member in 0..3 {
        site.ready(member).await;
    }
    running
}

/// Starts a member with another listener. Its flags still advertise its first URL.
fn start_at(site: &Site, member: usize, url: &str) -> Running {
    site.start(member, &[&format!("--listen-peer-urls={url}")])
}

/// Waits until a member has stored a line of its URLs, which it does in the background.
async fn until_stored(site: &Site, member: usize, is_awaited: impl Fn(&str) -> bool) {
    let file = site.place.path(&format!("m{member}.etcd/member/metastore/reached-urls"));
    let has_line = async || fs::read_to_string(&file).ok()?.lines().any(&is_awaited).then_some(());
    eventually("the URL is stored", has_line).await;
}

#[tokio::test]
async fn wrong_peer_urls_of_all_members_survive_a_restart_and_can_be_taken_back() {
    let site = Site::new();
    let list = site.cluster(2);
    let start = || [0, 1].map(|member| site.start(member, &[&list]));
    let assert_all_write = async || {
        for member in 0..2 {
            site.endpoint(member).put("key", "value").await;
        }
    };
    let running = start();
    for member in 0..2 {
        site.ready(member).await;
    }
    let members = site.members(0).await;
    let list_all_at = async |urls: [String; 2]| {
        for (member, url) in members.iter().zip(urls) {
            let request = json!({"ID": member["ID"], "peerURLs": [url]});
            let answer = site.call(0, "cluster/member/update", request).await;
            assert!(answer["members"].is_array(), "{answer}");
            assert_all_write().await;
        }
    };
    list_all_at([site.peer_url(0).replace("http", "https"), site.peer_url(3)]).await;
    drop(running);
    let _running = start();
    assert_all_write().await;
    list_all_at([site.peer_url(0), site.peer_url(1)]).await;
    assert_eq!(site.members(1).await, members);
}

#[tokio::test]
async fn a_member_with_a_wrong_listed_url_still_tells_its_peers_where_it_listens() {
    let site = Site::new();
    let flags = [&site.cluster(2), LENIENT];
    let first = site.start(0, &flags);
    let _second = site.serve(1, &flags).await;
    list_at(&site, 1, &site.peer_url(3)).await;
    site.endpoint(1).put("key", "mistyped").await;
    first.terminate().await;
    fs::remove_file(site.place.path("m0.etcd/member/metastore/reached-urls")).expect("the hints");
    let _first = site.start(0, &flags);
    site.logged(0, "listening for members").await;
    site.endpoint(1).put("key", "found").await;
}

#[tokio::test]
async fn wrong_urls_that_an_earlier_version_has_listed_can_be_taken_back() {
    let site = Site::new();
    let running = start_three(&site).await;
    for member in [1, 2] {
        list_at(&site, member, &new_url()).await;
    }
    for member in 0..3 {
        until_writable(&site, member).await;
    }
    for member in running {
        member.terminate().await;
    }
    for member in 0..3 {
        let file = site.place.path(&format!("m{member}.etcd/member/metastore/reached-urls"));
        fs::remove_file(file).expect("a file that earlier versions lack");
    }
    let _running = [0, 1, 2].map(|member| site.start(member, &[]));
    for member in [1, 2] {
        list_at(&site, member, &site.peer_url(member)).await;
    }
}

#[tokio::test]
async fn a_new_member_reaches_members_whose_listed_urls_are_wrong() {
    let site = Site::new();
    let flags = [&site.cluster(2), LENIENT];
    let first = site.start(0, &flags);
    let second = site.serve(1, &flags).await;
    list_at(&site, 1, &site.peer_url(3)).await;
    site.endpoint(1).put("key", "moved").await;
    drop(second);
    let _second = site.serve(1, &flags).await;
    add(&site, 2, false).await;
    let _third = site.serve(2, &[&site.cluster(3), EXISTING]).await;
    site.logged(2, &format!("\"url\":\"{}\"", site.peer_url(1))).await;
    drop(first);
    until_writable(&site, 2).await;
}

#[tokio::test]
async fn a_peer_that_has_missed_a_move_finds_the_member_although_its_listed_url_is_wrong() {
    let site = Site::new();
    let [mover, absent, witness] = start_three(&site).await;
    drop(absent);
    let moved = new_url();
    list_at(&site, 0, &moved).await;
    drop(mover);
    let mover = start_at(&site, 0, &moved);
    list_at(&site, 0, &new_url()).await;
    until_stored(&site, 0, |line| line == format!("called-at {moved}")).await;
    until_writable(&site, 0).await;
    drop((mover, witness));

    let _running = (start_at(&site, 0, &moved), site.start(1, &[]));
    until_writable(&site, 1).await;
    list_at(&site, 0, &moved).await;
}

#[tokio::test]
async fn a_member_that_moves_under_a_mistyped_url_is_found_where_it_listens() {
    let site = Site::new();
    let [mover, absent, _witness] = start_three(&site).await;
    drop(absent);
    until_stored(&site, 0, |line| line.starts_with("called-at")).await;
    list_at(&site, 0, &new_url()).await;
    drop(mover);
    let moved = new_url();
    let _mover = start_at(&site, 0, &moved);
    until_writable(&site, 2).await;
    list_at(&site, 0, &moved).await;
}

#[tokio::test]
async fn a_member_that_was_stopped_before_its_url_was_mistyped_is_found_where_it_listens() {
    let site = Site::new();
    let [mover, _survivor, casualty] = start_three(&site).await;
    let id = site.members(0).await[0]["ID"].clone();
    until_stored(&site, 0, |line| line.starts_with("called-at")).await;
    drop(mover);
    update(&site, 1, json!({"ID": id, "peerURLs": [new_url()]})).await;
    drop(casualty);
    let moved = new_url();
    let _mover = start_at(&site, 0, &moved);
    list_at(&site, 0, &moved).await;
}

#[tokio::test]
async fn two_members_that_have_missed_each_others_moves_meet_without_the_third() {
    let site = Site::new();
    let [first, second, witness] = start_three(&site).await;
    let moved = [new_url(), new_url()];
    drop(second);
    list_at(&site, 0, &moved[0]).await;
    drop(first);
    let first = start_at(&site, 0, &moved[0]);
    list_at(&site, 0, &new_url()).await;
    drop(first);

    let second = site.start(1, &[]);
    list_at(&site, 1, &moved[1]).await;
    until_stored(&site, 1, |line| line.ends_with(&moved[0])).await;
    drop((second, witness));

    let _running = [0, 1].map(|member| start_at(&site, member, &moved[member]));
    until_writable(&site, 0).await;
}

/// Stands in for a stopped member, and returns the URLs that its next caller announces.
async fn announced_to(site: &Site, member: usize) -> Vec<String> {
    let address = site.peer_url(member).replace("http://", "");
    let listener = TcpListener::bind(address).await.expect("a free port");
    let mut urls = Vec::new();
    // A member announces nothing before it runs.
    while urls.is_empty() {
        let accepted = timeout(DEADLINE, listener.accept()).await.expect("a caller");
        let mut head = BufReader::new(accepted.expect("a connection").0).lines();
        while let Some(line) = head.next_line().await.ok().flatten().filter(|it| !it.is_empty()) {
            urls.extend(line.strip_prefix("x-metastore-url: ").map(str::to_owned));
        }
    }
    urls
}

#[tokio::test]
async fn flags_are_announced_only_if_they_have_changed_and_the_member_moves() {
    let site = Site::new();
    let start = |member| site.start(member, &[&site.cluster(2)]);
    let (mover, peer) = (start(0), start(1));
    site.ready(0).await;
    let moved = new_url();
    list_at(&site, 0, &moved).await;
    drop(mover);
    let mover = start_at(&site, 0, &moved);
    until_stored(&site, 0, |line| line == format!("called-at {moved}")).await;
    until_writable(&site, 0).await;
    mover.terminate().await;
    drop(peer);

    let elsewhere = new_url();
    let listener = format!("--listen-peer-urls={elsewhere}");
    let copy = site.start(0, &[&listener, &format!("--initial-advertise-peer-urls={elsewhere}")]);
    assert_eq!(announced_to(&site, 1).await, [moved.as_str()]);
    drop(copy);
    // Earlier versions leave no such file.
    fs::remove_file(site.place.path("m0.etcd/member/metastore/reached-urls")).expect("the hints");
    let copy = site.start(0, &[&listener]);
    assert_eq!(announced_to(&site, 1).await, [moved.clone(), site.peer_url(0)]);
    drop(copy);

    let (mover, peer) = (start_at(&site, 0, &moved), start(1));
    let mistyped = new_url();
    list_at(&site, 0, &mistyped).await;
    mover.terminate().await;
    drop(peer);
    let mover = start_at(&site, 0, &moved);
    assert_eq!(announced_to(&site, 1).await, [mistyped.as_str(), &moved]);
    drop(mover);

    let mapped = new_url();
    let _mover = site.start(0, &[&listener, &format!("--initial-advertise-peer-urls={mapped}")]);
    assert_eq!(announced_to(&site, 1).await, [mistyped, moved, mapped, elsewhere]);
}

#[tokio::test]
async fn a_member_that_moves_before_the_list_names_the_cause_and_its_advice_works() {
    const WARNING: &str = "no stream from a peer";
    let site = Site::new();
    let [mover, _second, _third] = start_three(&site).await;
    let members = site.members(0).await;
    mover.terminate().await;
    let moved = new_url();
    let _mover = start_at(&site, 0, &moved);
    site.logged(0, WARNING).await;
    let log = site.log(0);
    let warning = log.lines().find(|line| line.contains(WARNING)).expect("it is logged");
    assert!(warning.contains(&site.peer_url(0)) && warning.contains("member update"), "{warning}");
    assert!(!site.log(1).contains(WARNING), "the others call each other");
    let status = format!("status --timeout 1s --endpoints {}", site.client_url(0));
    let failure = site.tool(env!("CARGO_BIN_EXE_metastore"), &status).expect_err("it is cut off");
    assert!(failure.contains("serves no current data; read its log"), "{failure}");

    update(&site, 1, json!({"ID": members[0]["ID"], "peerURLs": [moved]})).await;
    until_writable(&site, 0).await;
}

#[tokio::test]
async fn a_copy_does_not_take_the_older_list_of_a_peer_for_a_move() {
    let site = Site::new();
    let [mover, absent, witness] = start_three(&site).await;
    drop(absent);
    let moved = new_url();
    list_at(&site, 0, &moved).await;
    drop(mover);
    let mover = start_at(&site, 0, &moved);
    until_stored(&site, 0, |line| line == format!("called-at {moved}")).await;
    until_writable(&site, 0).await;
    mover.terminate().await;
    drop(witness);

    let lagging = site.start(1, &[]);
    site.logged(1, "listening for members").await;
    let elsewhere = new_url();
    let _copy = start_at(&site, 0, &elsewhere);
    let address = elsewhere.trim_start_matches("http://");
    site.logged(0, &format!("listening for members on {address}; peer URL: {moved}")).await;
    // A member surveys its peers before it opens its first stream.
    site.logged(0, "established TCP streaming connection").await;
    // It calls the third member too, and could be the first to do so.
    drop(lagging);
    assert_eq!(announced_to(&site, 2).await, [moved]);
}

#[tokio::test]
async fn a_change_to_https_warns_of_the_plain_listener_that_stays() {
    let site = Site::new();
    let plain = site.peer_url(0);
    let secure = plain.replace("http", "https");
    let listeners = format!("--listen-peer-urls={plain},{secure}");
    let _running = site.serve(0, &[&site.cluster(1), &listeners, "--peer-auto-tls"]).await;
    list_at(&site, 0, &secure).await;
    site.logged(0, "the peer port still accepts plain http").await;
    assert!(!site.log(0).contains("no longer accepted"));
}
