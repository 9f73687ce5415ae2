//! Locks whose waiting call is at a member with a fault.

use etcd_client::{Client, Error, GetOptions, LockOptions, LockResponse};
use tokio::{task::JoinHandle, time::timeout};

use crate::cluster::{
    doubt::{start_copy, with_early_copy},
    process::{Cluster, DEADLINE, eventually},
};

async fn connect(cluster: &Cluster, id: u64) -> Client {
    Client::connect([cluster.http(id).url()], None).await.expect("a client")
}

async fn lock(mut client: Client, lease: i64) -> Result<LockResponse, Error> {
    client.lock("name", Some(LockOptions::new().with_lease(lease))).await
}

async fn places(client: &mut Client) -> i64 {
    let all = Some(GetOptions::new().with_prefix());
    client.get("name/", all).await.expect("a range").count()
}

/// Gives the lock to lease 1, and has lease 2 wait at this member. Returns that call.
async fn hold_and_wait(cluster: &Cluster, id: u64) -> JoinHandle<Result<LockResponse, Error>> {
    let mut client = connect(cluster, id).await;
    for lease in [1, 2] {
        let options = etcd_client::LeaseGrantOptions::new().with_id(lease);
        client.lease_grant(600, Some(options)).await.expect("a lease");
    }
    lock(client.clone(), 1).await.expect("a free lock");
    let waiting = tokio::spawn(lock(client.clone(), 2));
    eventually("a place in line", async || (places(&mut client).await == 2).then_some(())).await;
    waiting
}

#[tokio::test]
async fn an_abandoned_call_does_not_delete_the_lock_of_its_repetition() {
    let mut cluster = Cluster::start(3).await;
    cluster.lead(1).await;
    let abandoned = hold_and_wait(&cluster, 3).await;
    cluster.node_mut(3).pause();
    abandoned.abort();

    let mut client = connect(&cluster, 1).await;
    client.unlock("name/1").await.expect("an unlock");
    lock(client.clone(), 2).await.expect("the repetition gets the lock");
    cluster.node_mut(3).resume();
    // These writes queue up behind the member's clean-up.
    for _ in 0..5 {
        cluster.http(3).put("key", "value").await;
    }
    assert_eq!(places(&mut client).await, 1, "the holder's key is gone");
}

#[tokio::test]
async fn a_waiting_call_outlasts_a_doubt() {
    let mut cluster = with_early_copy().await;
    let waiting = hold_and_wait(&cluster, 2).await;
    start_copy(&mut cluster).await;
    eventually("the end of its watches", async || {
        let page = cluster.http(2).request(reqwest::Method::GET, "/-/cluster", "").await.ok()?;
        (page.json()["members"][1]["watches"] == 0).then_some(())
    })
    .await;
    cluster.node_mut(1).stop().await;
    cluster.http(2).put("key", "value").await;
    connect(&cluster, 2).await.unlock("name/1").await.expect("an unlock");
    let granted = timeout(DEADLINE, waiting).await.expect("an answer").expect("the task ends well");
    assert_eq!(granted.expect("the lock").key(), b"name/2");
}
