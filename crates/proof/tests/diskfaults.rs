//! Short run of `make diskfaults`, with every kind of fault once, and a follower with a stalled disk.

mod rounds;

use std::time::Duration;

use metastore_proof::{
    Figures, Result,
    diskfaults::{self, Options},
    drive::drive,
    faults::disk::{Action, Calls, FaultyDisk, Files, Rule},
    process::{Group, eventually, find_binary},
};
use reqwest::Method;
use serde_json::json;
use tokio::task::JoinSet;

#[test]
fn a_cluster_survives_every_kind_of_disk_fault() {
    let options = Options { sites: 5, ..Options::default() };
    rounds::short("diskfaults", || diskfaults::run(&find_binary(None)?, &options));
}

#[test]
fn a_late_follower_gives_the_large_answers_that_the_leader_leaves_out() {
    rounds::short("late follower", || drive(ask_late_follower()));
}

async fn ask_late_follower() -> Result<Figures> {
    const LEADER: u64 = 1;
    const FOLLOWER: u64 = 2;
    const VALUES: usize = 6;
    const TRANSACTIONS: u64 = 8;
    let mut group = Group::on_loopback(&find_binary(None)?, 3)?;
    group.set("--request-timeout", "60s");
    // One answer takes all that this leader keeps for its followers.
    group.member_mut(LEADER)?.set("--memory", "256MiB");
    let dir = group.dir().to_owned();
    let disk = FaultyDisk::new(group.member_mut(FOLLOWER)?, &dir)?;
    group.start_all().await?;
    group.lead(LEADER).await?;
    let leader = group.member(LEADER)?.endpoint();
    let follower = group.member(FOLLOWER)?.endpoint();
    let value = "v".repeat(1 << 20);
    for number in 0..VALUES {
        let path = format!("/large/{number}");
        let written = follower.request(Method::PUT, &path, value.clone()).await;
        assert_eq!(written.expect("a put is answered").status, 204);
    }
    let last_revision = 1 + VALUES as u64 + TRANSACTIONS;

    // The follower applies nothing until the leader has answered all transactions.
    disk.set(Rule::always(Action::Delay(Duration::from_secs(60)), Calls::SYNC, Files::RAFT));
    let get = json!({ "get": { "key": "large/", "prefix": true } });
    let txn = json!({ "then": [get, { "put": { "key": "small", "value": "" } }] }).to_string();
    let mut answers = JoinSet::new();
    for _ in 0..TRANSACTIONS {
        let follower = follower.clone();
        let txn = txn.clone();
        answers.spawn(async move { follower.request(Method::POST, "/-/txn", txn).await });
    }
    let is_applied = async || (leader.status().await?["revision"] == last_revision).then_some(());
    eventually("the leader applies the transactions", is_applied).await?;
    disk.clear();

    let figures = Figures::new("late follower".to_owned());
    for answer in answers.join_all().await {
        let answer = answer.expect("a transaction is answered");
        assert_eq!(answer.status, 200, "{}", answer.text());
        assert!(answer.json()["results"][0]["get"]["kvs"][VALUES - 1]["value"] == *value);
        figures.count("large answers", 1);
    }
    Ok(figures)
}
