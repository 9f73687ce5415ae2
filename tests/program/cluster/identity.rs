//! Member ids are never reused: removed members and members that lost their data.

use std::time::Duration;

use reqwest::Method;

use crate::process::{Cluster, DEADLINE, free_port};

/// Maximum time until a member without its data exits, as documented.
const WIPED_LIMIT: Duration = Duration::from_secs(15);

#[tokio::test]
async fn member_ids_are_accepted_in_hexadecimal_and_the_join_command_is_returned() {
    let mut cluster = Cluster::start(1).await;
    let (first, url) = (cluster.node(1).peer_url(), cluster.prepare_joiner(16).peer_url());
    let body = serde_json::json!({ "id": 16, "peer_url": url }).to_string();
    let reply = cluster.http(1).expect(201, Method::POST, "/-/members", &body).await.json();
    let command = format!("metastore --id 16 --join --cluster 1={first},16={url}");
    assert_eq!(reply["start"], command);
    cluster.node(1).wait_log(&command).await;

    // `10` without the prefix `0x` is a different id.
    cluster.node_mut(16).set("--id", "10");
    cluster.node_mut(16).set("--cluster", format!("1={first},10={url}"));
    cluster.node_mut(16).spawn();
    cluster.node(16).wait_log(&format!("not yet started: 16 (0x10) at {url}")).await;
    cluster.node_mut(16).stop().await;
    cluster.node_mut(16).set("--id", "0x10");
    cluster.node_mut(16).set("--cluster", format!("0x1={first},0x10={url}"));
    cluster.node_mut(16).start().await;
    assert!(cluster.http(16).members().await.contains(&(16, url, false)));
    cluster.assert_same_state().await;
}

#[tokio::test]
async fn join_with_another_peer_url_than_the_member_was_added_with_fails_until_corrected() {
    let mut cluster = Cluster::start(1).await;
    let listed = cluster.prepare_joiner(2).peer_url();
    let added = format!("http://127.0.0.1:{}", free_port());
    cluster.http(1).add_member(2, &added, false).await;
    cluster.node_mut(2).spawn();
    assert_eq!(cluster.node_mut(2).wait_exit(DEADLINE).await, Some(1));
    let answer = cluster.node(2).failure();
    let told = format!("member 2 was added as {added}, but --cluster says {listed}");
    assert!(answer.contains(&told), "{answer}");

    // Follows the advice in the error message.
    let body = serde_json::json!({ "peer_url": listed }).to_string();
    cluster.http(1).expect(204, Method::PUT, "/-/members/2", &body).await;
    cluster.node_mut(2).start().await;
    cluster.assert_same_state().await;

    // A different host name for the same address is no error.
    let named = cluster.prepare_joiner(3).peer_url().replace("127.0.0.1", "localhost");
    cluster.http(1).add_member(3, &named, false).await;
    cluster.node_mut(3).start().await;
    cluster.assert_same_state().await;
}

#[tokio::test]
async fn removed_leader_transfers_leadership_and_exits() {
    let mut cluster = Cluster::start(3).await;
    cluster.http(1).put("key", "value").await;
    let leader = cluster.leader().await;
    let rest = cluster.others(leader);
    cluster.http(rest[0]).remove_member(leader).await;
    assert_eq!(cluster.node_mut(leader).wait_exit(DEADLINE).await, Some(0));
    cluster.node(leader).wait_log("removed from the cluster").await;

    let successor = cluster.leader().await;
    assert!(rest.contains(&successor));
    let ids: Vec<u64> =
        cluster.http(rest[1]).members().await.into_iter().map(|member| member.0).collect();
    assert_eq!(ids, rest);
    cluster.http(rest[0]).put("after", "1").await;
    assert_eq!(cluster.http(rest[1]).get("key").await.as_deref(), Some("value"));
    cluster.assert_same_state().await;
}

#[tokio::test]
async fn leader_can_remove_itself() {
    let mut cluster = Cluster::start(3).await;
    let leader = cluster.leader().await;
    let rest = cluster.others(leader);
    // The leader may exit before its response is complete.
    let path = format!("/-/members/{leader}");
    let reply = cluster.http(leader).request(Method::DELETE, &path, "").await;
    if let Ok(reply) = reply {
        assert_eq!(reply.status, 204, "{}", reply.text());
    }
    assert_eq!(cluster.node_mut(leader).wait_exit(DEADLINE).await, Some(0));
    cluster.http(rest[0]).put("after", "1").await;
    assert_eq!(cluster.http(rest[1]).members().await.len(), 2);
    cluster.assert_same_state().await;
}

#[tokio::test]
async fn removed_follower_exits_and_its_id_cannot_be_reused() {
    let mut cluster = Cluster::start(3).await;
    let leader = cluster.leader().await;
    let removed = cluster.others(leader)[0];
    cluster.http(leader).remove_member(removed).await;
    assert_eq!(cluster.node_mut(removed).wait_exit(DEADLINE).await, Some(0));
    cluster.node(removed).wait_log("removed from the cluster").await;

    // A restarted member learns again that it was removed.
    cluster.node_mut(removed).spawn();
    assert_eq!(cluster.node_mut(removed).wait_exit(DEADLINE).await, Some(0));
    cluster.node(removed).wait_log("removed from the cluster").await;

    let url = cluster.node(removed).peer_url();
    let body = serde_json::json!({ "id": removed, "peer_url": url }).to_string();
    let http = cluster.http(leader);
    http.expect(409, Method::POST, "/-/members", &body).await;
    http.expect(409, Method::POST, &format!("/{removed}"), &url).await;
    http.expect(404, Method::DELETE, &format!("/-/members/{removed}"), "").await;
    http.put("after", "1").await;
    cluster.assert_same_state().await;
}

#[tokio::test]
async fn member_removed_while_down_exits_at_its_next_start() {
    let mut cluster = Cluster::start(3).await;
    let leader = cluster.leader().await;
    let removed = cluster.others(leader)[0];
    cluster.node_mut(removed).kill();
    cluster.http(leader).remove_member(removed).await;
    cluster.node_mut(removed).spawn();
    assert_eq!(cluster.node_mut(removed).wait_exit(DEADLINE).await, Some(0));
    cluster.node(removed).wait_log("removed from the cluster").await;
    cluster.http(leader).put("after", "1").await;
    cluster.assert_same_state().await;
}

#[tokio::test]
async fn member_that_lost_its_data_is_refused_with_a_remedy() {
    let mut cluster = Cluster::start(3).await;
    cluster.http(3).put("key", "value").await;
    cluster.node_mut(3).kill();
    for join in [false, true] {
        let node = cluster.node_mut(3);
        node.wipe();
        node.set_join(join);
        node.spawn();
        assert_eq!(node.wait_exit(WIPED_LIMIT).await, Some(1), "with --join: {join}");
        let answer = node.failure();
        assert!(answer.contains("new id"), "the answer does not say what to do: {answer}");
    }
    cluster.http(1).put("meanwhile", "1").await;
    assert_eq!(cluster.http(2).get("meanwhile").await.as_deref(), Some("1"));

    // Follows the advice in the error message.
    cluster.http(1).remove_member(3).await;
    cluster.join(4, 2).await;
    assert_eq!(cluster.http(4).get("key").await.as_deref(), Some("value"));
    cluster.assert_same_state().await;
}
