//! Members whose data directory was replaced by an older copy.

use std::time::Duration;

use reqwest::Method;

use crate::cluster::{
    durability::copy_dir,
    process::{Cluster, eventually},
};

/// Maximum time until a member with an older copy of its data exits, the same as for a member that
/// lost its data.
const LIMIT: Duration = Duration::from_secs(15);

/// Stops these members and copies their data directories.
pub async fn back_up(cluster: &mut Cluster, ids: &[u64]) {
    for id in ids {
        cluster.node_mut(*id).stop().await;
        copy_dir(&cluster.node(*id).data(), &cluster.dir().join(format!("backup-{id}")));
    }
}

/// Replaces the data of a stopped member by its copy.
pub fn put_back(cluster: &mut Cluster, id: u64) {
    cluster.node_mut(id).wipe();
    copy_dir(&cluster.dir().join(format!("backup-{id}")), &cluster.node(id).data());
}

pub async fn assert_doubts(cluster: &Cluster, id: u64, cause: &str) {
    let doubt = eventually("a doubt", async || {
        let status = cluster.http(id).try_status().await.filter(|it| it["role"] != "forming")?;
        status["doubt"].as_str().map(str::to_owned)
    })
    .await;
    assert!(doubt.contains(cause), "{doubt}");
    assert_eq!(cluster.http(id).readyz().await, Some(503));
}

async fn assert_refused(cluster: &mut Cluster, id: u64) {
    cluster.node_mut(id).spawn();
    assert_eq!(cluster.node_mut(id).wait_exit(LIMIT).await, Some(1));
    let answer = cluster.node(id).failure();
    assert!(answer.contains("is an older copy"), "the answer does not say why: {answer}");
    assert!(answer.contains("under a new id"), "the answer does not say what to do: {answer}");
}

#[tokio::test]
async fn member_with_an_older_copy_of_its_data_is_refused_with_a_remedy() {
    let mut cluster = Cluster::start(3).await;
    cluster.http(1).put("key", "value").await;
    let follower = cluster.others(cluster.leader().await)[0];
    let others = cluster.others(follower);
    back_up(&mut cluster, &[follower]).await;
    cluster.node_mut(follower).start().await;
    for n in 0..10 {
        cluster.http(follower).put(&format!("k{n}"), "after the copy").await;
    }
    cluster.assert_same_state().await;
    cluster.node_mut(follower).stop().await;
    put_back(&mut cluster, follower);
    assert_refused(&mut cluster, follower).await;

    // The other members continue to serve.
    cluster.http(others[0]).put("meanwhile", "1").await;
    assert_eq!(cluster.http(others[1]).get("meanwhile").await.as_deref(), Some("1"));

    // Follows the advice in the error message.
    cluster.http(others[0]).remove_member(follower).await;
    cluster.join(4, others[1]).await;
    assert_eq!(cluster.http(4).get("k9").await.as_deref(), Some("after the copy"));
    cluster.assert_same_state().await;
}

#[tokio::test]
async fn peers_remember_after_a_restart_which_entries_a_member_has_persisted() {
    let mut cluster = Cluster::start(3).await;
    let leader = cluster.leader().await;
    let follower = cluster.others(leader)[0];
    let others = cluster.others(follower);
    back_up(&mut cluster, &[follower]).await;
    cluster.node_mut(follower).start().await;
    for n in 0..10 {
        cluster.http(follower).put(&format!("k{n}"), "after the copy").await;
    }
    // The leader has learned that the follower has all entries, and persists that with the next
    // entry.
    eventually("a follower that has everything", async || {
        let status = cluster.http(leader).try_status().await?;
        let peers = status["peers"].as_array()?;
        let matched = peers.iter().find(|peer| peer["id"] == follower)?["matched"].as_u64()?;
        (Some(matched) == status["last_index"].as_u64()).then_some(())
    })
    .await;
    cluster.http(leader).put("next", "1").await;
    cluster.assert_same_state().await;
    cluster.node_mut(follower).kill();
    for id in &others {
        cluster.node_mut(*id).kill();
    }
    for id in &others {
        cluster.node_mut(*id).spawn();
    }
    for id in &others {
        cluster.node_mut(*id).wait_ready().await;
    }
    put_back(&mut cluster, follower);
    assert_refused(&mut cluster, follower).await;
    cluster.http(others[0]).put("meanwhile", "1").await;
    cluster.assert_same_state().await;
}

#[tokio::test]
async fn older_copy_waits_in_doubt_if_the_others_have_no_quorum() {
    let mut cluster = Cluster::start(2).await;
    cluster.http(1).put("key", "value").await;
    cluster.assert_same_state().await;
    back_up(&mut cluster, &[2]).await;
    cluster.node_mut(2).start().await;
    cluster.lead(1).await;
    cluster.http(1).put("key", "after the copy").await;
    cluster.node_mut(2).kill();
    put_back(&mut cluster, 2);
    cluster.node_mut(2).spawn();
    assert_doubts(&cluster, 2, "is an older copy").await;
    let stale = cluster.http(2).expect(200, Method::GET, "/key?consistency=stale", "").await;
    assert_eq!(stale.text(), "value");
}

#[tokio::test]
async fn member_keeps_its_data_when_older_copies_have_gone_on_without_it() {
    let mut cluster = Cluster::start(3).await;
    cluster.node_mut(3).stop().await;
    back_up(&mut cluster, &[1, 2]).await;
    cluster.start_all().await;
    cluster.lead(3).await;
    cluster.http(3).put("key", "real").await;
    cluster.assert_same_state().await;
    let last_term = cluster.http(3).status("term").await;
    for id in [3, 1, 2] {
        cluster.node_mut(id).stop().await;
    }
    for id in 1..=2 {
        put_back(&mut cluster, id);
        cluster.node_mut(id).spawn();
    }
    for id in 1..=2 {
        cluster.node_mut(id).wait_ready().await;
    }
    // Once their term is the later one, the present state of the copies no longer looks older.
    while cluster.http(1).status("term").await <= last_term + 2 {
        cluster.lead(1).await;
        cluster.lead(2).await;
    }
    cluster.http(1).put("key", "copy").await;
    for id in 1..=2 {
        cluster.node_mut(id).stop().await;
    }
    // The copies have restarted since, and by the second round their log has removed the member.
    for id in 1..=2 {
        cluster.node_mut(id).spawn();
    }
    cluster.node_mut(1).wait_ready().await;
    for removes in [true, false] {
        cluster.node_mut(3).spawn();
        assert_doubts(&cluster, 3, "split by older copies").await;
        assert_eq!(cluster.http(3).get_stale("key").await.as_deref(), Some("real"));
        assert_eq!(cluster.http(1).get("key").await.as_deref(), Some("copy"));
        cluster.node_mut(3).stop().await;
        if removes {
            cluster.http(1).remove_member(3).await;
        }
    }
}

/// The follower remembers only member 1, which is gone when it returns.
#[tokio::test]
async fn follower_keeps_its_data_although_it_knows_nobody_on_the_other_side_as_a_copy() {
    // With few writes the other log is as long as the follower's. With many it comes as a snapshot.
    for writes in [1, 30] {
        let mut cluster = Cluster::start_with(3, &[("--snapshot-count", "4")]).await;
        cluster.node_mut(3).stop().await;
        back_up(&mut cluster, &[1, 2]).await;
        for id in 1..=2 {
            cluster.node_mut(id).spawn();
        }
        cluster.node_mut(1).wait_ready().await;
        cluster.lead(1).await;
        cluster.node_mut(3).start().await;
        cluster.http(1).put("key", "real").await;
        cluster.assert_same_state().await;
        for id in [3, 2, 1] {
            cluster.node_mut(id).stop().await;
        }

        for id in 1..=2 {
            put_back(&mut cluster, id);
            cluster.node_mut(id).spawn();
        }
        cluster.node_mut(1).wait_ready().await;
        cluster.lead(2).await;
        for _ in 0..writes {
            cluster.http(2).put("key", "copy").await;
        }
        cluster.node_mut(1).stop().await;
        cluster.node_mut(3).spawn();
        // Each of the two is the other's only way to a quorum.
        for id in 2..=3 {
            cluster.node(id).wait_log("split by older copies").await;
        }
        let read = cluster.http(3).request(Method::GET, "/key", "").await;
        assert_eq!(read.expect("an answer").status, 503);
        assert_eq!(cluster.http(3).get_stale("key").await.as_deref(), Some("real"));
        assert_eq!(cluster.http(2).get_stale("key").await.as_deref(), Some("copy"));

        cluster.node_mut(1).start().await;
        assert_doubts(&cluster, 3, "split by older copies").await;
        assert_eq!(cluster.http(3).get_stale("key").await.as_deref(), Some("real"));
        assert_eq!(cluster.http(2).get("key").await.as_deref(), Some("copy"));
    }
}

#[tokio::test]
async fn a_copy_from_before_the_cluster_grew_and_the_later_members_both_stop() {
    let mut cluster = Cluster::start(1).await;
    back_up(&mut cluster, &[1]).await;
    cluster.start_all().await;
    cluster.join(2, 1).await;
    cluster.join(3, 1).await;
    cluster.http(1).put("key", "real").await;
    cluster.assert_same_state().await;
    for id in [2, 3, 1] {
        cluster.node_mut(id).stop().await;
    }
    put_back(&mut cluster, 1);
    // Each start is an election, so the copy's term passes that of the others.
    for _ in 0..6 {
        cluster.node_mut(1).start().await;
        cluster.http(1).put("key", "copy").await;
        cluster.node_mut(1).stop().await;
    }
    for id in 1..=3 {
        cluster.node_mut(id).spawn();
    }
    for id in 1..=3 {
        assert_doubts(&cluster, id, "split by older copies").await;
    }
    assert_eq!(cluster.http(1).get_stale("key").await.as_deref(), Some("copy"));
    cluster.node_mut(1).stop().await;
    cluster.node_mut(2).wait_ready().await;
    assert_eq!(cluster.http(2).get("key").await.as_deref(), Some("real"));
}

/// After this, no member remembers the lost entries, and none is refused for them.
#[tokio::test]
async fn cluster_restored_completely_from_older_copies_continues_from_them() {
    let mut cluster = Cluster::start(3).await;
    cluster.http(1).put("key", "value").await;
    cluster.assert_same_state().await;
    back_up(&mut cluster, &[1, 2, 3]).await;
    cluster.start_all().await;
    cluster.http(2).put("key", "after the copy").await;
    for id in 1..=3 {
        cluster.node_mut(id).stop().await;
    }
    for id in 1..=3 {
        put_back(&mut cluster, id);
    }
    cluster.start_all().await;
    assert_eq!(cluster.http(3).get("key").await.as_deref(), Some("value"));
    cluster.http(3).put("key", "new").await;
    cluster.assert_same_state().await;
}
