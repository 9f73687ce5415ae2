//! `GET /-/cluster`.

use axum::Router;
use serde_json::{Value, json};
use tokio::net::TcpListener;

use crate::http::{
    process::{Cluster, eventually},
    wire::Port,
};

/// Waits until the members are in these states. Returns the overview.
async fn overview(port: Port, states: &[&str]) -> Value {
    eventually(&format!("the states {states:?}"), async || {
        let overview = port.get("/-/cluster").await.is(200).json();
        let members = overview["members"].as_array()?;
        let found: Vec<_> = members.iter().filter_map(|it| it["state"].as_str()).collect();
        (found == states).then(|| overview.clone())
    })
    .await
}

#[tokio::test(flavor = "multi_thread")]
async fn any_member_answers_for_all_even_without_a_majority() {
    let mut cluster = Cluster::start(3).await;
    let leader = cluster.leader().await;
    let port = Port(cluster.node(1).client_port());
    port.put("/a", "1").await.is(204);
    cluster.assert_same_state().await;
    for id in 1..=3 {
        let all = overview(Port(cluster.node(id).client_port()), &["up"; 3]).await;
        assert_eq!(
            json!([all["id"], all["leader_id"], all["majority"]]),
            json!([id, leader, true])
        );
        for member in all["members"].as_array().expect("members") {
            assert_eq!(member["role"], if member["id"] == leader { "leader" } else { "follower" });
            assert_eq!(member["revision"], 2);
            assert!(member["lag"].is_u64());
            for field in ["requests", "fsyncs", "fsync_seconds", "db_size_bytes"] {
                assert!(member[field].as_f64() > Some(0.0), "{field}: {member}");
            }
        }
    }
    let learner =
        json!({"id": 4, "peer_url": cluster.prepare_joiner(4).peer_url(), "learner": true});
    port.post("/-/members", &learner.to_string()).await.is(201);
    overview(port, &["up", "up", "up", "unstarted"]).await;
    cluster.node_mut(2).pause();
    cluster.node_mut(3).kill();
    let all = overview(port, &["up", "unreachable", "unreachable", "unstarted"]).await;
    assert_eq!(all["majority"], false);
    assert_eq!(all["members"][1]["error"], "no answer within 1s");
    for (member, cause) in [(&all["members"][1], "frozen"), (&all["members"][2], "does not run")] {
        assert!(
            member["cause"].to_string().contains(cause) && member["remedy"].is_string(),
            "{member}"
        );
    }
    // The leader has heard both, and a follower has heard the leader.
    let heard = &all["members"][if leader == 3 { 2 } else { 1 }];
    assert!(heard["silent_s"].as_u64().is_some_and(|seconds| seconds < 60), "{heard}");
    assert_eq!(json!([all["keys"], all["quota_bytes"]]), json!([1, null]));

    // A stranger at the peer port answers 404, as an earlier version does.
    let address = cluster.node(3).peer_url().replace("http://", "");
    let listener = TcpListener::bind(address).await.expect("the port of the dead member");
    tokio::spawn(async { axum::serve(listener, Router::new()).await });
    let all = eventually("the stranger is named", async || {
        let all = port.get("/-/cluster").await.is(200).json();
        all["members"][2]["cause"].to_string().contains("another program").then_some(all)
    })
    .await;
    assert_eq!(all["majority"], false);
}
