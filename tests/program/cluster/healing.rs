//! Members with `--auto-replace`, which come back by themselves, and the preferred leader.

use std::{fs, path::PathBuf, slice};

use reqwest::Method;
use serde_json::{Value, json};

use crate::{
    authority::Authority,
    cluster::{
        durability::copy_dir,
        process::{Cluster, Node, STOP_LIMIT, eventually, metastore},
    },
};

const HEAL: (&str, &str) = ("--auto-replace", "true");

async fn start(size: u64, more: &[(&str, &str)]) -> Cluster {
    let cluster = Cluster::start_with(size, &[&[HEAL], more].concat()).await;
    cluster.http(1).put("key", "value").await;
    cluster
}

/// Returns the id that the node with this `--id` has in its cluster.
async fn id_of(cluster: &Cluster, node: u64) -> u64 {
    cluster.http(node).status("id").await
}

/// Waits until a node votes under another id than `former`, and checks the cluster. Returns the id.
async fn healed(cluster: &Cluster, node: u64, former: u64) -> u64 {
    let id = eventually("a voter with a new id", async || {
        let id = cluster.http(node).try_status().await?["id"].as_u64()?;
        (id != former && cluster.http(node).readyz().await == Some(200)).then_some(id)
    })
    .await;
    assert_eq!(cluster.http(node).get("key").await.as_deref(), Some("value"));
    assert_eq!(cluster.http(node).members().await.len(), cluster.live().len());
    assert_eq!(alarms(cluster, node).await, json!([]));
    cluster.assert_same_state().await;
    id
}

async fn alarms(cluster: &Cluster, node: u64) -> Value {
    cluster.http(node).expect(200, Method::GET, "/-/status", "").await.json()["alarms"].take()
}

fn wipe_and_spawn(cluster: &mut Cluster, node: u64) {
    cluster.node_mut(node).kill();
    cluster.node_mut(node).wipe();
    cluster.node_mut(node).spawn();
}

fn copies(node: &Node) -> Vec<PathBuf> {
    let paths =
        fs::read_dir(node.data()).expect("a directory").map(|it| it.expect("a file").path());
    paths.filter(|path| path.to_string_lossy().contains("/replaced-")).collect()
}

/// Raises the CORRUPT alarm for a node, and waits until it has healed. Returns its new id.
async fn heal_by_alarm(cluster: &Cluster, node: u64) -> u64 {
    let id = id_of(cluster, node).await;
    let alarm = json!({ "action": "ACTIVATE", "memberID": id.to_string(), "alarm": "CORRUPT" });
    cluster.http(1).expect(200, Method::POST, "/v3/maintenance/alarm", &alarm.to_string()).await;
    healed(cluster, node, id).await
}

#[tokio::test]
async fn a_wiped_member_comes_back_in_the_same_process_and_keeps_its_new_id() {
    let mut cluster = start(3, &[]).await;
    wipe_and_spawn(&mut cluster, 3);
    let id = healed(&cluster, 3, 3).await;
    assert!(cluster.node_mut(3).is_running() && copies(cluster.node(3)).is_empty());

    cluster.node_mut(3).stop().await;
    cluster.node_mut(3).unset(HEAL.0);
    cluster.node_mut(3).start().await;
    assert_eq!(id_of(&cluster, 3).await, id);
}

#[tokio::test]
async fn a_lone_founder_that_is_killed_half_way_through_its_admission_founds_nothing() {
    let mut cluster = Cluster::start(1).await;
    cluster.http(1).put("key", "value").await;
    for id in 2..=3 {
        cluster.join(id, 1).await;
    }
    // Its peers refuse it for now, which lets the test make the leader's first change.
    cluster.node_mut(1).set(HEAL.0, HEAL.1);
    // A wipe would leave it beside the directories of unlisted members, where a sole founder ends.
    let data_dir = cluster.dir().join("new-disk");
    cluster.node_mut(1).set("--data-dir", data_dir.to_string_lossy());
    cluster.node_mut(1).kill();
    cluster.node_mut(1).spawn();
    cluster.node(1).wait_log("the leader runs without --auto-replace").await;
    cluster.node_mut(1).kill();
    cluster.http(2).remove_member(1).await;
    for id in 2..=3 {
        cluster.node_mut(id).kill();
        cluster.node_mut(id).set(HEAL.0, HEAL.1);
    }

    cluster.node_mut(1).spawn();
    cluster.node(1).wait_log("joining: waiting for member").await;
    cluster.spawn_all();
    healed(&cluster, 1, 1).await;
}

#[tokio::test]
async fn a_wiped_founder_heals_once_it_lists_an_added_member_in_its_directory() {
    let mut cluster = start(3, &[]).await;
    // The added member may become the leader, and then has to admit the founder.
    let added = cluster.prepare_joiner(4);
    added.set(HEAL.0, HEAL.1);
    let added_url = added.peer_url();
    cluster.http(1).add_member(4, &added_url, false).await;
    cluster.node_mut(4).start().await;
    wipe_and_spawn(&mut cluster, 3);
    assert_eq!(cluster.node_mut(3).wait_exit(STOP_LIMIT).await, Some(1));
    let refusal = cluster.node(3).failure();
    assert!(refusal.contains("list member 4 in --cluster"), "{refusal}");

    let urls = Vec::from_iter((1..=4).map(|id| cluster.node(id).peer_url()));
    cluster.node_mut(3).set("--cluster", urls.join(","));
    cluster.node_mut(3).spawn();
    healed(&cluster, 3, 3).await;
}

#[tokio::test]
async fn outdated_damaged_and_corrupt_data_are_set_aside_and_the_dispensable_deleted() {
    let mut cluster = start(3, &[]).await;
    let data = cluster.node(3).data();
    let backup = cluster.dir().join("backup");
    cluster.node_mut(3).stop().await;
    copy_dir(&data, &backup);
    cluster.node_mut(3).start().await;
    // As the leader, it tells both others what it has on disk.
    cluster.lead(3).await;
    cluster.http(3).put("later", "1").await;
    cluster.node_mut(3).stop().await;
    cluster.node_mut(3).wipe();
    copy_dir(&backup, &data);
    fs::write(data.join("notes.txt"), "").expect("write");
    cluster.node_mut(3).spawn();
    let second = healed(&cluster, 3, 3).await;
    assert_eq!(copies(cluster.node(3)), [data.join("replaced-3")]);

    cluster.node_mut(3).kill();
    fs::write(data.join("raft/CURRENT"), "damaged").expect("write");
    cluster.node_mut(3).spawn();
    let third = healed(&cluster, 3, second).await;
    let copy = data.join(format!("replaced-{second:x}"));
    assert_eq!(fs::read(copy.join("raft/CURRENT")).expect("the evidence"), b"damaged");
    assert_eq!(copies(cluster.node(3)), slice::from_ref(&copy));

    heal_by_alarm(&cluster, 3).await;
    assert!(data.join(format!("replaced-{third:x}/raft")).exists());
    assert!(copy.join("raft").exists(), "nobody can tell which writes it holds");
    assert!(data.join("notes.txt").exists() && !data.join("applying").exists());
}

#[tokio::test]
async fn data_that_are_set_aside_stay_if_older_copies_have_lost_their_writes() {
    let mut cluster = start(3, &[]).await;
    let backup = |cluster: &Cluster, node: u64| cluster.dir().join(format!("backup-{node}"));
    cluster.assert_same_state().await;
    for node in 1..=3 {
        cluster.node_mut(node).kill();
        copy_dir(&cluster.node(node).data(), &backup(&cluster, node));
    }
    cluster.start_all().await;
    cluster.http(3).put("later", "1").await;
    cluster.assert_same_state().await;
    (1..=3).for_each(|node| cluster.node_mut(node).kill());
    for node in 1..=2 {
        cluster.node_mut(node).wipe();
        copy_dir(&backup(&cluster, node), &cluster.node(node).data());
        cluster.node_mut(node).spawn();
    }
    let data = cluster.node(3).data();
    fs::write(data.join("state-1/CURRENT"), "damaged").expect("write");
    cluster.node_mut(3).spawn();
    healed(&cluster, 3, 3).await;
    assert_eq!(cluster.http(3).get("later").await, None);

    for _ in 0..2 {
        heal_by_alarm(&cluster, 3).await;
        assert!(data.join("replaced-3/raft").exists(), "the only copy of a write is gone");
        assert_eq!(copies(cluster.node(3)).len(), 2);
    }
    cluster.node(3).wait_log("keeps replaced-3").await;
}

#[tokio::test]
async fn damaged_markers_heal_and_the_files_of_others_stay() {
    let mut cluster = start(3, &[]).await;
    let data = cluster.node(3).data();
    fs::create_dir(data.join("applying")).expect("a directory");
    fs::write(data.join("applying/notes.txt"), "").expect("write");
    let mut id = 3;
    for marker in ["lineage", "assigned-id"] {
        cluster.node_mut(3).kill();
        fs::write(data.join(marker), b"\xff\xfe\x80").expect("write");
        cluster.node_mut(3).spawn();
        id = healed(&cluster, 3, id).await;
    }
    // A changed digit of an incarnation leaves well-formed pairs.
    cluster.node_mut(3).kill();
    let mut lineage = fs::read(data.join("lineage")).expect("a lineage");
    let digit = lineage.iter().position(|byte| *byte == b' ').expect("several pairs") - 1;
    lineage[digit] = if lineage[digit] == b'1' { b'2' } else { b'1' };
    fs::write(data.join("lineage"), lineage).expect("write");
    cluster.node_mut(3).spawn();
    healed(&cluster, 3, id).await;
    assert!(data.join("applying/notes.txt").exists());
}

#[tokio::test]
async fn an_older_copy_beside_a_newer_assigned_id_heals() {
    let mut cluster = start(3, &[]).await;
    let data = cluster.node(3).data();
    let backup = cluster.dir().join("backup");
    cluster.node_mut(3).stop().await;
    copy_dir(&data, &backup);
    cluster.node_mut(3).wipe();
    cluster.node_mut(3).spawn();
    let id = healed(&cluster, 3, 3).await;

    cluster.node_mut(3).stop().await;
    fs::copy(data.join("assigned-id"), backup.join("assigned-id")).expect("an assigned id");
    cluster.node_mut(3).wipe();
    copy_dir(&backup, &data);
    cluster.node_mut(3).spawn();
    healed(&cluster, 3, id).await;
    assert_eq!(copies(cluster.node(3)).len(), 1);
}

#[tokio::test]
async fn the_last_copy_outlives_a_damaged_lineage() {
    let mut cluster = start(1, &[]).await;
    let lineage = cluster.node(1).data().join("lineage");
    cluster.node_mut(1).kill();
    fs::write(&lineage, "damaged").expect("write");
    cluster.node_mut(1).spawn();
    // The start that finds the damage names it too, but leaves a marker for the next one.
    cluster.node(1).wait_log("move this file away and start again); this member replaces").await;
    cluster.node_mut(1).kill();
    fs::remove_file(&lineage).expect("a file");
    cluster.node_mut(1).start().await;
    assert_eq!(cluster.http(1).get("key").await.as_deref(), Some("value"));
}

#[tokio::test]
async fn damaged_data_stay_in_place_until_a_quorum_runs_without_them() {
    let mut cluster = start(3, &[]).await;
    cluster.node_mut(2).kill();
    cluster.node_mut(3).kill();
    let current = cluster.node(3).data().join("raft/CURRENT");
    fs::write(&current, "damaged").expect("write");
    cluster.node_mut(3).spawn();
    cluster.node(3).wait_log("it joins once a quorum runs").await;
    assert_eq!(fs::read(&current).expect("the file"), b"damaged");
    cluster.node_mut(2).spawn();
    healed(&cluster, 3, 3).await;
}

#[tokio::test]
async fn a_second_process_does_not_displace_a_running_member() {
    // The twin of a leader gets another message than that of a follower, so the lead must stay put.
    let mut cluster = Cluster::new(3);
    (1..=3).for_each(|id| cluster.node_mut(id).set(HEAL.0, HEAL.1));
    cluster.node_mut(1).set("--leader-priority", "2");
    cluster.start_all().await;
    let dir = tempfile::tempdir().expect("a directory");
    let urls: Vec<_> = (1..=3).map(|id| cluster.node(id).peer_url()).collect();
    let spawn_twin = |id: u64| {
        let mut twin = Node::new(id, dir.path());
        twin.set("--cluster", urls.join(","));
        twin.set("--peer-host", format!("127.0.0.1:{}", twin.peer_port));
        twin.set(HEAL.0, HEAL.1);
        twin.spawn();
        twin
    };
    spawn_twin(1).wait_log("if another process leads at this member's URL").await;
    let mut twin = spawn_twin(3);
    twin.wait_log("another member runs at").await;

    // The same id at a URL of its own is no new member either.
    twin.kill();
    twin.set("--cluster", [&urls[..2], &[twin.peer_url()]].concat().join(","));
    twin.spawn();
    twin.wait_log("the cluster lists member 3 as").await;
    let ids: Vec<u64> = cluster.http(1).members().await.iter().map(|member| member.0).collect();
    assert_eq!(ids, [1, 2, 3]);
}

#[tokio::test]
async fn the_limit_raises_an_alarm_and_a_removal_gets_past_it() {
    let mut cluster = start(3, &[("--auto-replace-limit", "1")]).await;
    wipe_and_spawn(&mut cluster, 3);
    let id = healed(&cluster, 3, 3).await;
    wipe_and_spawn(&mut cluster, 3);
    cluster.node(3).wait_log("--auto-replace-limit").await;
    cluster.http(1).put("meanwhile", "1").await;
    assert_eq!(alarms(&cluster, 1).await, json!([{ "member": id, "alarm": "corrupt" }]));
    cluster.http(1).remove_member(id).await;
    healed(&cluster, 3, id).await;
}

#[tokio::test]
async fn a_leader_without_the_option_admits_nobody() {
    let mut cluster = Cluster::start(3).await;
    cluster.node_mut(3).set(HEAL.0, HEAL.1);
    wipe_and_spawn(&mut cluster, 3);
    cluster.node(3).wait_log("the leader runs without --auto-replace").await;
    assert_eq!(cluster.http(1).members().await[2].0, 3);
}

#[tokio::test]
async fn with_peer_certificates_only_a_holder_of_one_is_admitted() {
    let mut cluster = Cluster::new(1);
    let authority = Authority::new(cluster.dir(), "ca");
    let files = authority.issue("member", |_| {});
    // The URL is http, so the port still accepts plain connections.
    let leader = cluster.node_mut(1);
    leader.set("--peer-cert-file", files.cert());
    leader.set("--peer-key-file", files.key());
    leader.set("--peer-trusted-ca-file", authority.file());
    leader.set(HEAL.0, HEAL.1);
    leader.start().await;
    let stranger = cluster.prepare_joiner(2);
    stranger.set(HEAL.0, HEAL.1);
    stranger.spawn();
    stranger.wait_log("admits only members with a peer certificate").await;
    assert_eq!(cluster.http(1).members().await.len(), 1);
}

#[tokio::test]
async fn a_wiped_majority_waits_for_a_force() {
    let mut cluster = start(3, &[]).await;
    cluster.assert_same_state().await;
    cluster.node_mut(2).kill();
    wipe_and_spawn(&mut cluster, 1);
    wipe_and_spawn(&mut cluster, 2);
    for node in 1..=3 {
        cluster.node(node).wait_log("--force-new-cluster").await;
        assert_eq!(cluster.http(node).readyz().await, Some(503));
    }
    cluster.node_mut(3).stop().await;
    cluster.node_mut(3).set("--force-new-cluster", "true");
    cluster.node_mut(3).start().await;
    cluster.node_mut(1).wait_ready().await;
    healed(&cluster, 2, 2).await;
}

#[tokio::test]
async fn a_new_member_adds_itself_and_rests_after_its_removal() {
    let mut cluster = start(1, &[]).await;
    let mut node = Node::new(2, cluster.dir());
    node.set("--cluster", cluster.node(1).peer_url());
    node.set("--advertise-peer-url", node.peer_url());
    node.set(HEAL.0, HEAL.1);
    node.spawn();
    cluster.adopt(node);
    let id = healed(&cluster, 2, 2).await;

    cluster.http(1).remove_member(id).await;
    cluster.node(2).wait_log("stop it, or start it again").await;
    assert_eq!(cluster.http(2).readyz().await, Some(503));
    cluster.node(2).signal(nix::sys::signal::Signal::SIGTERM);
    assert_eq!(cluster.node_mut(2).wait_exit(STOP_LIMIT).await, Some(0));
    assert_eq!(cluster.http(1).members().await.len(), 1);
    cluster.node_mut(2).spawn();
    healed(&cluster, 2, id).await;
}

#[tokio::test]
async fn the_lead_returns_to_the_preferred_member_and_avoids_priority_zero() {
    let mut cluster = Cluster::new(3);
    cluster.node_mut(1).set("--leader-priority", "2");
    cluster.node_mut(2).set("--leader-priority", "0");
    cluster.start_all().await;
    let leads = async |cluster: &Cluster, id| {
        eventually("the leader", async || (cluster.leader().await == id).then_some(())).await;
    };
    leads(&cluster, 1).await;
    cluster.node_mut(1).kill();
    leads(&cluster, 3).await;
    cluster.node_mut(1).start().await;
    leads(&cluster, 1).await;
}

#[tokio::test]
async fn a_restored_member_serves_again_once_the_former_cluster_is_stopped() {
    let mut cluster = start(3, &[]).await;
    let file = cluster.dir().join("backup.db").display().to_string();
    let saved = metastore(&["snapshot", "save", &file, "--endpoints", cluster.http(1).url()]);
    assert!(saved.status.success(), "{saved:?}");
    cluster.node_mut(1).kill();
    cluster.node_mut(1).wipe();
    let data_dir = cluster.node(1).data().parent().expect("a parent").display().to_string();
    let url = cluster.node(1).peer_url();
    let restored =
        metastore(&["snapshot", "restore", &file, "--data-dir", &data_dir, "--cluster", &url]);
    assert!(restored.status.success(), "{restored:?}");

    cluster.node_mut(1).spawn();
    let doubt = eventually("a doubt", async || {
        let status = cluster.http(1).try_status().await?;
        status["doubt"].as_str().filter(|it| it.contains("keep")).map(str::to_owned)
    })
    .await;
    assert!(doubt.contains("lists this member's URL"), "{doubt}");
    (2..=3).for_each(|node| cluster.node_mut(node).kill());
    cluster.node_mut(1).wait_ready().await;
    assert_eq!(cluster.http(1).get("key").await.as_deref(), Some("value"));
}
