//! Starts that could give one cluster two histories.

use std::fs;

use metastore::{
    machine::command,
    proto::{Command, RemoveMember, RequestId, command::Op},
    raftlog::{LogWriter, Persist, Recovered},
    storage::rocks::{Budget, Kind, RocksEngine},
};
use nix::{
    sys::signal::{Signal, kill},
    unistd::Pid,
};
use raft::eraftpb::{Entry, EntryType};
use serde_json::json;

use crate::{Running, site::Site};

const FORCE: &str = "--force-new-cluster";
const REMOVED: &str = "the member has been permanently removed from the cluster";

/// Starts some of three founders, and puts a value.
async fn found<const N: usize>(site: &Site, members: [usize; N], value: &str) -> [Running; N] {
    let running = members.map(|member| site.start(member, &[&site.cluster(3)]));
    for member in members {
        site.ready(member).await;
    }
    site.endpoint(members[0]).put("key", value).await;
    running
}

fn wipe(site: &Site, member: usize) {
    fs::remove_dir_all(site.place.path(&format!("m{member}.etcd"))).expect("wipe the data");
}

fn signal(member: &Running, signal: Signal) {
    kill(Pid::from_raw(member.0.id().cast_signed()), signal).expect("send a signal");
}

#[tokio::test]
async fn a_member_stays_out_of_a_second_founding_and_keeps_its_data() {
    let site = Site::new();
    drop(found(&site, [0, 1], "old").await);
    wipe(&site, 1);
    let [wiped, third] = found(&site, [1, 2], "new").await;
    site.refuses(0, &[], "keep m0.etcd").await;
    drop(wiped);
    site.refuses(0, &[], "keep m0.etcd").await;

    // Nobody answers during this start, so only the check of streams is left.
    signal(&third, Signal::SIGSTOP);
    let first = site.start(0, &[]);
    site.logged(0, "listening for members").await;
    signal(&third, Signal::SIGCONT);
    site.logged(0, "keep the data of both").await;
    let _wiped = site.serve(1, &[]).await;
    site.ends(0, first, 1, "keep m0.etcd").await;
    assert!(!site.log(0).contains("established TCP streaming"));

    let _forced = site.serve(0, &[FORCE]).await;
    assert_eq!(site.endpoint(0).get("key").await.as_deref(), Some("old"));
    assert_eq!(site.endpoint(2).get("key").await.as_deref(), Some("new"));
}

#[tokio::test]
async fn a_force_spares_a_running_majority_and_its_dismissals_last() {
    let site = Site::new();
    let [first, second, third] = found(&site, [0, 1, 2], "value").await;
    drop(first);
    site.refuses(0, &[FORCE], "a majority of the cluster runs").await;
    drop((site.serve(0, &[]).await, third));
    let forced = site.serve(0, &[FORCE]).await;
    site.ends(1, second, 0, REMOVED).await;
    assert_eq!(site.log(1).matches(REMOVED).count(), 1);
    drop(forced);
    site.ends(1, site.start(1, &[]), 0, REMOVED).await;
}

#[tokio::test]
async fn a_wiped_sole_founder_ends_when_its_cluster_calls() {
    let site = Site::new();
    let first = site.serve(0, &[]).await;
    site.call(0, "cluster/member/add", json!({"peerURLs": [site.peer_url(1)]})).await;
    let second = site.serve(1, &[&site.cluster(2), "--initial-cluster-state=existing"]).await;
    drop(first);
    wipe(&site, 0);
    site.refuses(0, &[], "has already been bootstrapped").await;
    drop(second);
    site.refuses(0, &[], "has already been bootstrapped").await;
    fs::remove_file(site.place.path("m0.etcd/member/metastore/founded-twice"))
        .expect("follow the advice");
    site.serve(0, &[]).await;
}

#[tokio::test]
async fn an_interrupted_import_restore_or_force_prevents_a_plain_start() {
    let site = Site::new();
    for partial in ["m0.etcd.restoring", "m0.etcd/1.restoring"] {
        fs::create_dir_all(site.place.path(partial)).expect("create a directory");
        site.refuses(0, &["--data-dir=m0.etcd/"], &format!("{partial} exists")).await;
        fs::remove_dir(site.place.path(partial)).expect("follow the advice");
    }
    drop(site.serve(0, &[]).await);
    fs::write(site.place.path("m0.etcd/member/metastore/forcing"), "").expect("write the marker");
    site.refuses(0, &[], "was interrupted").await;
    drop(site.serve(0, &[FORCE]).await);
    site.serve(0, &[]).await;
}

#[tokio::test]
async fn a_force_does_not_commit_the_removal_of_its_own_member() {
    let site = Site::new();
    drop(found(&site, [0, 1], "value").await);
    let dir = site.place.path("m0.etcd/member/metastore/raft");
    let open = || RocksEngine::open(&dir, Kind::Raft, &Budget::default()).expect("open the log");
    let log = Recovered::read(&open()).expect("read the log");
    let op = Op::RemoveMember(RemoveMember { id: log.identity.expect("a member").member_id });
    let removal = Command { id: Some(RequestId::default()), op: Some(op), caller: None };
    let entry = Entry {
        entry_type: EntryType::EntryConfChangeV2,
        index: log.last.index + 1,
        term: log.last.term,
        context: command::encode_command(&removal).into(),
        ..Entry::default()
    };
    let persist = Persist { entries: vec![entry], sync: true, ..Persist::default() };
    LogWriter::new(open(), &log).write(&[persist]).expect("append");
    site.refuses(0, &[FORCE], "its own uncommitted removal").await;
    assert_eq!(Recovered::read(&open()).expect("read the log").hard_state, log.hard_state);
    assert!(!site.place.path("m0.etcd/member/metastore/forcing").exists());
}

/// The fixture is the first of two founders, with its `member-id` and `lineage`.
#[tokio::test]
async fn a_released_directory_of_a_member_opens_with_its_id_and_its_keys() {
    let site = Site::new();
    let fixture = "tests/fixtures/raft-1.state-5.protocol-7/etcd-member";
    let mut copy = std::process::Command::new("cp");
    copy.args(["-R", fixture]).arg(site.place.path("m0.etcd"));
    assert!(copy.status().expect("run cp").success());
    let _member = site.serve(0, &[FORCE]).await;
    assert_eq!(site.endpoint(0).get("key").await.as_deref(), Some("value"));
    assert_eq!(site.members(0).await[0]["ID"], 0xbdae_9bbc_11dd_390d_u64.to_string());
}
