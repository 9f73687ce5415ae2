//! `{data-dir}/{id}` and `member`, each under the command line that did not make it.

use std::{fs, os::unix::fs::symlink};

use crate::etcd_command_line::{
    Running,
    directory::{names, own_command, restore_numbered, start_as_metastore, start_unprivileged},
    files::{installed, save_two},
    site::Site,
    wait_for,
};

/// Starts a member with metastore's own command line, on the directory that it has as etcd.
fn start_own(site: &Site, member: usize, more: &[&str]) -> Running {
    let mut command = own_command(site, member, more);
    command.arg(format!("--data-dir=m{member}.etcd"));
    site.place.start(&format!("log-{member}"), command)
}

/// Checks that both command lines refuse the directory of `m0`.
async fn both_refuse(site: &Site, text: &str) {
    site.refuses(0, &[], text).await;
    let cluster = format!("--cluster={}", site.peer_url(0));
    site.ends(0, start_own(site, 0, &[&cluster]), 1, text).await;
}

/// Starts `m0` with `--join` and stops it while it waits, which leaves a log without a cluster.
async fn join_in_vain(site: &Site) {
    let cluster = format!("--cluster={},{}", site.peer_url(0), site.peer_url(1));
    let joiner = start_own(site, 0, &["--join", &cluster]);
    site.logged(0, "joining: waiting").await;
    joiner.terminate().await;
}

/// Returns the value of `key`, once the member is healthy.
async fn value(site: &Site, member: usize) -> Option<String> {
    wait_for(&site.endpoint(member), "/health").await;
    site.endpoint(member).get("key").await
}

/// Puts etcd's restore of the snapshot `new` into the directory of one of `size` members.
fn put_restored(site: &Site, tool: &str, member: usize, size: usize) {
    site.restore(tool, "new", member, size, &format!("r{member}"));
    site.tool("mkdir", &format!("-p m{member}.etcd")).expect("the data directory");
    site.tool("mv", &format!("r{member}/member m{member}.etcd")).expect("move the restore");
}

#[tokio::test(flavor = "multi_thread")]
async fn members_that_etcdutl_restored_start_with_either_command_line() {
    let Some(tool) = installed(&["etcdutl", "etcdctl"]) else { return };
    let site = Site::new();
    save_two(&site).await;
    (0..3).for_each(|member| put_restored(&site, tool, member, 3));
    let _members = [start_own(&site, 0, &[]), start_own(&site, 1, &[]), site.start(2, &[])];
    for member in 0..3 {
        assert_eq!(value(&site, member).await.as_deref(), Some("new"));
        assert_eq!(names(&site.place.path(&format!("m{member}.etcd"))), ["member"]);
    }
}

#[tokio::test]
async fn a_restore_beside_a_numbered_directory_is_named_and_waits_until_that_has_moved() {
    let Some(tool) = installed(&["etcdutl", "etcdctl"]) else { return };
    let site = Site::new();
    restore_numbered(&site).await;
    put_restored(&site, tool, 0, 1);
    let warning = "m0.etcd/member holds the data of an etcd, which this member does not serve";
    let member = start_own(&site, 0, &[]);
    assert_eq!(value(&site, 0).await.as_deref(), Some("old"));
    member.terminate().await;
    assert!(site.log(0).contains(warning), "{}", site.log(0));

    site.tool("mv", "m0.etcd/1 away").expect("wipe the member");
    let two = format!("--cluster={},{}", site.peer_url(0), site.peer_url(1));
    for flag in ["--auto-replace", "--id=2", &two] {
        site.ends(0, start_own(&site, 0, &[flag]), 1, "ids and members of their own").await;
    }
    let member = start_own(&site, 0, &[]);
    assert_eq!(value(&site, 0).await.as_deref(), Some("new"));
    member.terminate().await;
    assert!(!site.log(0).contains(warning), "{}", site.log(0));
}

#[tokio::test]
async fn a_data_directory_in_place_of_a_numbered_one_is_named() {
    let Some(tool) = installed(&["etcdutl", "etcdctl"]) else { return };
    let site = Site::new();
    save_two(&site).await;
    put_restored(&site, tool, 0, 1);
    site.tool("mkdir", "m0.etcd/1").expect("the directory of member 1");
    site.tool("mv", "m0.etcd/member m0.etcd/1").expect("move the restore");
    // The first round finds the files of etcd, and the second the converted ones.
    for _ in 0..2 {
        site.ends(0, start_own(&site, 0, &[]), 1, "use --data-dir m0.etcd/1").await;
        let member = start_as_metastore(&site, &["--data-dir=m0.etcd/1"]);
        assert_eq!(value(&site, 0).await.as_deref(), Some("new"));
        member.terminate().await;
    }
}

#[tokio::test]
async fn a_database_of_etcd_within_a_numbered_directory_gets_a_warning() {
    let site = Site::new();
    restore_numbered(&site).await;
    site.tool("install", "-D new m0.etcd/1/member/snap/db").expect("copy a back-up");
    let member = start_own(&site, 0, &[]);
    assert_eq!(value(&site, 0).await.as_deref(), Some("old"));
    member.terminate().await;
    assert!(site.log(0).contains("m0.etcd/1/member holds the data of an etcd"), "{}", site.log(0));
}

#[tokio::test]
async fn a_pipe_in_place_of_a_file_of_a_database_does_not_block_the_start() {
    let site = Site::new();
    site.tool("mkdir", "-p m0.etcd/raft m0.etcd/state-of-play").expect("somebody's directories");
    site.tool("mkfifo", "m0.etcd/raft/CURRENT").expect("a pipe");
    site.serve(0, &[]).await.terminate().await;

    site.tool("mv", "m0.etcd/raft/CURRENT m0.etcd/raft/MANIFEST-000005").expect("rename it");
    fs::write(site.place.path("m0.etcd/raft/CURRENT"), "MANIFEST-000005\n").expect("name it");
    let _member = site.serve(0, &[]).await;
    assert_eq!(value(&site, 0).await, None);
}

#[tokio::test]
async fn a_restore_of_another_user_gets_the_advice_to_change_its_owner() {
    let Some(tool) = installed(&["etcdutl", "etcdctl"]) else { return };
    let site = Site::new();
    save_two(&site).await;
    put_restored(&site, tool, 0, 1);
    let log = "member/wal/0000000000000000-0000000000000000.wal";
    for name in ["", "member", "member/snap", "member/snap/db", "member/wal", log] {
        site.tool("chmod", &format!("0 m0.etcd/{name}")).expect("close it");
        let as_etcd = site.place.etcd(&site.flags(0));
        for command in [as_etcd, own_command(&site, 0, &["--data-dir=m0.etcd"])] {
            site.ends(0, start_unprivileged(&site, command), 1, "chown -R").await;
        }
        site.tool("chmod", &format!("700 m0.etcd/{name}")).expect("open it");
    }
    let _member = site.serve(0, &[]).await;
    assert_eq!(value(&site, 0).await.as_deref(), Some("new"));
}

#[tokio::test]
async fn a_member_that_cannot_use_its_files_is_not_sent_to_an_empty_directory() {
    let site = Site::new();
    site.serve(0, &[]).await.terminate().await;
    for (mode, name) in [
        ("0", "raft/CURRENT"),
        ("0", "watermark"),
        ("0", "watermark-log"),
        ("0", "member-id"),
        ("500", "raft"),
        ("500", ""),
    ] {
        site.tool("rm", "-rf m0.etcd/member/metastore/snap").expect("leave something to create");
        site.tool("chmod", &format!("{mode} m0.etcd/member/metastore/{name}")).expect("close it");
        let started = start_unprivileged(&site, site.place.etcd(&site.flags(0)));
        site.ends(0, started, 1, "chown -R; only a new member may take another --data-dir").await;
        site.tool("chmod", &format!("700 m0.etcd/member/metastore/{name}")).expect("open it");
    }
}

#[tokio::test]
async fn a_database_of_etcd_without_its_log_gets_advice_that_works() {
    let site = Site::new();
    save_two(&site).await;
    site.tool("install", "-D old lone/member/snap/db").expect("copy a back-up");
    let refusal = site.snapshot("import lone --data-dir m0.etcd").expect_err("no log");
    let (_, advice) = refusal.trim().split_once("metastore snapshot ").expect(&refusal);
    site.snapshot(&advice.replace("NEW", "m0.etcd")).expect("follow the advice");
    let _member = site.serve(0, &[]).await;
    assert_eq!(value(&site, 0).await.as_deref(), Some("old"));
}

#[tokio::test]
async fn an_empty_mount_point_for_the_log_does_not_hide_member() {
    let site = Site::new();
    restore_numbered(&site).await;
    site.serve(0, &[]).await.terminate().await;
    fs::create_dir_all(site.place.path("m0.etcd/1/raft/lost+found")).expect("a mount point");
    let cluster = format!("--cluster={}", site.peer_url(0));
    let _member = start_as_metastore(&site, &["--data-dir=m0.etcd", &cluster]);
    assert_eq!(value(&site, 0).await.as_deref(), Some("old"));
}

#[tokio::test]
async fn no_cluster_is_founded_beside_a_renamed_member() {
    let site = Site::new();
    restore_numbered(&site).await;
    for name in ["2", "01"] {
        site.tool("mv", &format!("m0.etcd/1 m0.etcd/{name}")).expect("rename it");
        both_refuse(&site, "otherwise rename it to m0.etcd/1").await;
        assert_eq!(names(&site.place.path("m0.etcd")), [name]);
        site.tool("mv", &format!("m0.etcd/{name} m0.etcd/1")).expect("follow the advice");
    }
    let _member = site.serve(0, &[]).await;
    assert_eq!(value(&site, 0).await.as_deref(), Some("old"));
}

#[tokio::test]
async fn a_restored_member_that_has_lost_its_log_keeps_its_state() {
    let site = Site::new();
    restore_numbered(&site).await;
    site.tool("mv", "m0.etcd/1/raft lost").expect("lose the log");
    site.refuses(0, &[], "put back or mount m0.etcd/1/raft").await;
    site.tool("cp", "-a m0.etcd/1 m0.etcd/20260131").expect("copy the rest");
    site.tool("mkdir", "m0.etcd/1/raft").expect("a mount point");
    let cluster = format!("--cluster={}", site.peer_url(0));
    site.ends(0, start_own(&site, 0, &[&cluster]), 1, "watermark").await;

    site.tool("rm", "-r m0.etcd/1/raft").expect("delete the empty log");
    site.tool("mv", "lost m0.etcd/1/raft").expect("put the log back");
    let _member = site.serve(0, &[]).await;
    assert_eq!(value(&site, 0).await.as_deref(), Some("old"));
}

#[tokio::test]
async fn a_restore_of_an_earlier_version_keeps_its_state_without_its_log() {
    let site = Site::new();
    restore_numbered(&site).await;
    site.tool("rm", "-f m0.etcd/1/watermark m0.etcd/1/watermark-log").expect("as it was then");
    site.tool("mv", "m0.etcd/1/raft lost").expect("lose the log");
    both_refuse(&site, "put back or mount m0.etcd/1/raft").await;

    site.tool("rm", "-rf m0.etcd/1/raft").expect("delete the empty log");
    site.tool("mv", "lost m0.etcd/1/raft").expect("put the log back");
    let _member = site.serve(0, &[]).await;
    assert_eq!(value(&site, 0).await.as_deref(), Some("old"));
}

#[tokio::test]
async fn an_older_member_is_not_served_while_the_log_of_its_successor_is_not_mounted() {
    let site = Site::new();
    restore_numbered(&site).await;
    site.serve(0, &[]).await.terminate().await;
    let line = format!("restore new --data-dir newer --cluster {}", site.peer_url(0));
    site.snapshot(&line).expect("restore");
    site.tool("mv", "newer/1/raft disk").expect("unmount the log");
    site.tool("mkdir", "newer/1/raft").expect("a mount point");
    site.tool("mv", "newer/1 m0.etcd").expect("put it beside `member`");
    both_refuse(&site, "put back or mount m0.etcd/1/raft").await;
}

#[tokio::test]
async fn a_copy_under_the_default_or_the_stored_id_is_named_and_does_not_move() {
    let site = Site::new();
    let member = site.serve(0, &[]).await;
    let id = site.members(0).await[0]["ID"].as_str().expect("an id").to_owned();
    member.terminate().await;
    for name in ["1", &id] {
        let copy = format!("m0.etcd/{name}");
        site.tool("cp", &format!("-a m0.etcd/member/metastore {copy}")).expect("copy the data");
        site.tool("rm", &format!("-r {copy}/raft")).expect("lose the log");
        let before = names(&site.place.path(&copy));
        site.ends(0, start_own(&site, 0, &[]), 1, &format!("rename it to {copy}.copy")).await;
        assert_eq!(names(&site.place.path(&copy)), before);
        site.tool("mv", &format!("{copy} {copy}.copy")).expect("follow the advice");
    }
    let _member = start_own(&site, 0, &[]);
    assert_eq!(value(&site, 0).await, None);
}

#[tokio::test]
async fn no_restore_is_converted_beside_a_member_that_is_renamed_or_not_mounted() {
    let Some(tool) = installed(&["etcdutl", "etcdctl"]) else { return };
    let site = Site::new();
    restore_numbered(&site).await;
    put_restored(&site, tool, 0, 1);
    site.tool("mv", "m0.etcd/1 m0.etcd/7").expect("rename it");
    both_refuse(&site, "otherwise rename it to m0.etcd/1").await;
    site.tool("mv", "m0.etcd/7 away").expect("unmount it");
    symlink("../disk/1", site.place.path("m0.etcd/1")).expect("a link");
    both_refuse(&site, "mount its disk").await;
    assert!(site.place.path("m0.etcd/member/snap/db").is_file());
}

#[tokio::test]
async fn a_copy_from_before_the_move_is_not_served_beside_member() {
    let site = Site::new();
    restore_numbered(&site).await;
    site.tool("cp", "-a m0.etcd/1 copy").expect("copy the data");
    site.serve(0, &[]).await.terminate().await;
    site.tool("mv", "copy m0.etcd/1").expect("put the copy back");
    both_refuse(&site, "more than one member").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_healed_member_moves_into_member_and_its_copy_does_not() {
    let site = Site::new();
    let urls: Vec<_> = (0..3).map(|member| site.peer_url(member)).collect();
    let cluster = format!("--cluster={}", urls.join(","));
    let start = |member: usize| {
        start_own(&site, member, &["--auto-replace", &cluster, &format!("--id={}", member + 1)])
    };
    let [first, _second, _third] = [0, 1, 2].map(start);
    assert_eq!(value(&site, 0).await, None);
    site.endpoint(0).put("key", "value").await;
    first.terminate().await;
    fs::remove_dir_all(site.place.path("m0.etcd/1")).expect("wipe the member");
    let healed = start(0);
    assert_eq!(value(&site, 0).await.as_deref(), Some("value"));
    healed.terminate().await;

    // A damaged id must not turn the member into somebody's copy.
    let assigned = fs::read(site.place.path("m0.etcd/1/assigned-id")).expect("it has healed");
    fs::write(site.place.path("m0.etcd/1/assigned-id"), "?").expect("damage the id");
    site.refuses(0, &[], "assigned-id holds no member id").await;
    fs::write(site.place.path("m0.etcd/member/metastore/assigned-id"), assigned).expect("mend it");
    site.serve(0, &[]).await.terminate().await;

    site.tool("cp", "-a m0.etcd/member/metastore m0.etcd/20260131").expect("copy the data");
    let _moved = site.serve(0, &[]).await;
    assert_eq!(value(&site, 0).await.as_deref(), Some("value"));
    assert_eq!(site.members(0).await.len(), 3);
}

#[tokio::test]
async fn a_start_that_has_joined_nothing_lifts_no_refusal_of_a_founding() {
    let site = Site::new();
    restore_numbered(&site).await;
    site.tool("mv", "m0.etcd/1 data").expect("keep the restored member");
    site.snapshot("restore old --data-dir other --id 2").expect("restore another id");
    join_in_vain(&site).await;
    let cluster = format!("--cluster={}", site.peer_url(0));
    let obstacles = [
        ("ln", "-s ../disk m0.etcd/member", "member", "mount its disk"),
        ("install", "-D old m0.etcd/member/snap/db", "member", "m0.etcd/1 holds no keys"),
        ("ln", "-s ../disk m0.etcd/2", "2", "mount its disk"),
        ("mkdir", "m0.etcd/2.restoring", "2.restoring", "restore is under way"),
        ("mv", "data m0.etcd/20260131", "20260131", "after moving the present one away"),
        ("mv", "other/2 m0.etcd", "2", "holds data of member 2"),
    ];
    for (tool, line, name, refusal) in obstacles {
        site.tool(tool, line).expect("make the obstacle");
        site.ends(0, start_own(&site, 0, &[&cluster]), 1, refusal).await;
        site.tool("rm", &format!("-r m0.etcd/{name}")).expect("delete the obstacle");
    }
    let _founder = start_own(&site, 0, &[&cluster]);
    assert_eq!(value(&site, 0).await, None);
}

#[tokio::test]
async fn a_log_that_was_never_finished_lifts_no_refusal_of_a_founding() {
    let site = Site::new();
    restore_numbered(&site).await;
    site.tool("mv", "m0.etcd/1 m0.etcd/20260131").expect("rename the member");
    let cluster = format!("--cluster={}", site.peer_url(0));
    let refusal = "which this start would not serve";
    site.tool("mkdir", "-p m0.etcd/1/raft").expect("a mount point for the log");
    site.ends(0, start_own(&site, 0, &[&cluster]), 1, refusal).await;
    site.tool("touch", "m0.etcd/1/raft/LOCK").expect("a start that was killed in RocksDB");
    site.ends(0, start_own(&site, 0, &[&cluster]), 1, refusal).await;

    join_in_vain(&site).await;
    site.tool("cp", "-a m0.etcd/20260131/state-1 m0.etcd/1/state-20260131").expect("copy a state");
    site.ends(0, start_own(&site, 0, &[&cluster]), 1, refusal).await;

    site.tool("mv", "m0.etcd/20260131 away").expect("move the member away");
    site.tool("mkdir", "-p m0.etcd/2/raft").expect("a mount point for another member's log");
    let _founder = start_own(&site, 0, &[&cluster]);
    assert_eq!(value(&site, 0).await, None);
}

#[tokio::test]
async fn the_log_of_a_founder_that_has_waited_as_etcd_is_not_taken_for_data() {
    let site = Site::new();
    restore_numbered(&site).await;
    site.tool("mv", "m0.etcd/1 away").expect("unmount the member");
    let founder = site.start(0, &[&site.cluster(3)]);
    site.logged(0, "the cluster is forming").await;
    founder.terminate().await;

    site.tool("mv", "away m0.etcd/1").expect("mount the member");
    both_refuse(&site, "m0.etcd/member/metastore holds no keys").await;
    site.tool("mv", "m0.etcd/member/metastore away").expect("follow the advice");
    let _member = site.serve(0, &[]).await;
    assert_eq!(value(&site, 0).await.as_deref(), Some("old"));
}

#[tokio::test]
async fn an_unlisted_member_stops_a_new_or_a_sole_founder_but_none_that_has_waited_for_others() {
    let site = Site::new();
    join_in_vain(&site).await;
    site.tool("mv", "m0.etcd/1 m0.etcd/3").expect("a member that waits");
    let alone = format!("--cluster={}", site.peer_url(0));
    let with_peer = format!("{alone},{}", site.peer_url(1));
    let refusal = "holds data of member 3";
    site.ends(0, start_own(&site, 0, &[&with_peer]), 1, refusal).await;
    site.tool("mkdir", "-p m0.etcd/1/raft/lost+found").expect("a mount point for the log");
    site.ends(0, start_own(&site, 0, &[&with_peer]), 1, refusal).await;
    join_in_vain(&site).await;
    site.ends(0, start_own(&site, 0, &[&alone]), 1, refusal).await;
    let _founder = start_own(&site, 0, &[&with_peer]);
    site.logged(0, "the cluster is forming").await;
}

#[tokio::test]
async fn the_log_of_a_start_that_has_joined_nothing_is_not_taken_for_data() {
    let site = Site::new();
    restore_numbered(&site).await;
    site.serve(0, &[]).await.terminate().await;
    site.tool("mv", "m0.etcd/member away").expect("unmount the member");
    join_in_vain(&site).await;
    let refusal = "m0.etcd/1 holds no keys: its member has neither founded nor joined";
    site.refuses(0, &[], refusal).await;
    assert!(!site.place.path("m0.etcd/member").exists());

    site.tool("mv", "away m0.etcd/member").expect("mount the member");
    both_refuse(&site, refusal).await;
    site.tool("mv", "m0.etcd/1 away").expect("follow the advice");
    let _member = site.serve(0, &[]).await;
    assert_eq!(value(&site, 0).await.as_deref(), Some("old"));
}

#[tokio::test]
async fn a_link_to_a_disk_that_is_not_mounted_is_named_at_each_level() {
    let site = Site::new();
    restore_numbered(&site).await;
    let cluster = format!("--cluster={}", site.peer_url(0));
    let refuse_without_disk = async |name: &str, refusal: &str| {
        site.tool("mv", &format!("{name} away")).expect("unmount the disk");
        symlink(site.place.path("disk"), site.place.path(name)).expect("a link");
        site.ends(0, start_own(&site, 0, &[&cluster]), 1, refusal).await;
        site.refuses(0, &[], refusal).await;
        fs::remove_file(site.place.path(name)).expect("delete the link");
        site.tool("mv", &format!("away {name}")).expect("mount the disk");
    };
    refuse_without_disk("m0.etcd/1", "mount its disk").await;
    site.serve(0, &[]).await.terminate().await;
    refuse_without_disk("m0.etcd", "mount its disk").await;
    refuse_without_disk("m0.etcd/member/metastore/raft", "mount its disk").await;
    refuse_without_disk("m0.etcd/member/metastore/state-1", "mount its disk").await;
    let _member = site.serve(0, &[]).await;
    assert_eq!(value(&site, 0).await.as_deref(), Some("old"));
}

#[tokio::test]
async fn no_new_store_begins_inside_another() {
    let site = Site::new();
    restore_numbered(&site).await;
    let refusal = site.snapshot("restore new --data-dir m0.etcd/1").expect_err("a refusal");
    assert!(refusal.contains("is the directory of a single member"), "{refusal}");

    site.tool("install", "-D new theirs/member/snap/db").expect("the database of an etcd");
    site.serve(0, &[]).await.terminate().await;
    site.tool("ln", "-s theirs/member/snap link").expect("a link");
    let files = || site.tool("find", "theirs m0.etcd").expect("a list of files");
    let files_before = files();
    let remedy = "name the directory that contains `member`";
    for inside in [
        "theirs/member",
        "theirs/member/snap",
        "link/new",
        "m0.etcd/member/new",
        "m0.etcd/member/snap/db",
        "m0.etcd/member/metastore/new/below",
    ] {
        let flag = format!("--data-dir={inside}");
        site.refuses(0, &[&flag], remedy).await;
        site.ends(0, start_as_metastore(&site, &[&flag]), 1, remedy).await;
        let refusal = site.snapshot(&format!("restore new {flag}")).expect_err(inside);
        assert!(refusal.contains(remedy), "{refusal}");
    }
    assert_eq!(files(), files_before);
    site.snapshot("restore new --data-dir theirs/member/../../beside").expect("a restore");
}
