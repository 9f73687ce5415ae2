//! Sides whose calls work in one direction only, as behind a firewall.
//!
//! Each member has a working directory of its own, and a unix socket in it as its peer URL. So a member can
//! call only those to whose sockets its directory has a link.

use std::{fs, os::unix::fs::symlink};

use serde_json::json;

use crate::etcd_command_line::{
    Running,
    forks::{EXISTING, FORCE, doubts, put_durably, serves},
    site::Site,
};

const SURVIVOR: usize = 0;
const RIVAL: usize = 1;
const ADDED: usize = 2;

fn peer_url(member: usize) -> String {
    format!("unix://m{member}:1")
}

/// Returns the flag that lists these members.
fn cluster(members: [usize; 2]) -> String {
    let entries = members.map(|member| format!("m{member}={}", peer_url(member)));
    format!("--initial-cluster={}", entries.join(","))
}

/// Lets two members call each other.
fn connect(site: &Site, one: usize, other: usize) {
    for (from, to) in [(one, other), (other, one)] {
        fs::create_dir_all(site.place.path(&format!("host-{from}"))).expect("create a directory");
        let link = site.place.path(&format!("host-{from}/m{to}:1"));
        symlink(format!("../host-{to}/m{to}:1"), link).expect("make a link");
    }
}

fn start(site: &Site, member: usize, more: &[&str]) -> Running {
    let mut command = site.place.etcd(&site.flags(member));
    for flag in ["--listen-peer-urls", "--initial-advertise-peer-urls"] {
        command.arg(format!("{flag}={}", peer_url(member)));
    }
    command.args(more).current_dir(site.place.path(&format!("host-{member}")));
    site.place.start(&format!("log-{member}"), command)
}

#[tokio::test]
async fn a_member_doubts_while_a_peer_reaches_a_rival_that_it_cannot_call() {
    let site = Site::new();
    connect(&site, SURVIVOR, RIVAL);
    connect(&site, SURVIVOR, ADDED);
    let flag = cluster([SURVIVOR, RIVAL]);
    let founders = [SURVIVOR, RIVAL].map(|member| start(&site, member, &[&flag]));
    site.ready(RIVAL).await;
    put_durably(&site, RIVAL, "value").await;
    drop(founders);

    let _survivor = start(&site, SURVIVOR, &[FORCE]);
    serves(&site, SURVIVOR, "value").await;
    site.call(SURVIVOR, "cluster/member/add", json!({"peerURLs": [peer_url(ADDED)]})).await;
    let _added = start(&site, ADDED, &[&cluster([SURVIVOR, ADDED]), EXISTING]);
    serves(&site, ADDED, "value").await;

    // A force that reaches nobody keeps the cluster id, and neither side outranks the other.
    let link = site.place.path(&format!("host-{RIVAL}/m{SURVIVOR}:1"));
    fs::remove_file(link).expect("remove the link");
    let rival = start(&site, RIVAL, &[FORCE]);
    doubts(&site, ADDED, "has another log than this member, and a quorum, says member").await;
    site.logged(ADDED, &format!("at {}; this member acknowledges nothing", peer_url(SURVIVOR)))
        .await;

    drop(rival);
    serves(&site, ADDED, "value").await;
}
