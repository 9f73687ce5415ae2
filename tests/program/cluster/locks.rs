//! Calls for a lock that are repeated, or that wait at a member with a fault.

use etcd_client::{
    Client, ConnectOptions, Error, GetOptions, LeaseGrantOptions, LockOptions, LockResponse,
    Permission, PutOptions,
};
use reqwest::Method;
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

/// Grants the leases 1 and 2, and gives the lock to the first. Returns a client of this member.
async fn hold(cluster: &Cluster, id: u64) -> Client {
    let mut client = connect(cluster, id).await;
    for lease in [1, 2] {
        let options = LeaseGrantOptions::new().with_id(lease);
        client.lease_grant(600, Some(options)).await.expect("a lease");
    }
    lock(client.clone(), 1).await.expect("a free lock");
    client
}

/// Like [`hold`], and has lease 2 wait at this member. Returns that call.
async fn hold_and_wait(cluster: &Cluster, id: u64) -> JoinHandle<Result<LockResponse, Error>> {
    let mut client = hold(cluster, id).await;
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
async fn a_repeated_call_gets_the_lock_although_roles_have_changed() {
    let cluster = Cluster::start_with(1, &[("--bcrypt-cost", "4")]).await;
    let mut client = hold(&cluster, 1).await;
    // A call whose member has died leaves this key.
    client.put("name/2", "", Some(PutOptions::new().with_lease(2))).await.expect("a place");
    client.role_add("locker").await.expect("a role");
    let permission = Permission::read_write("name/").with_prefix();
    client.role_grant_permission("locker", permission).await.expect("a permission");
    for name in ["root", "locker"] {
        client.user_add(name, "word", None).await.expect("a user");
        client.user_grant_role(name, name).await.expect("its role");
    }
    client.auth_enable().await.expect("users are on");
    let log_in = async |name| {
        let login = ConnectOptions::new().with_user(name, "word");
        Client::connect([cluster.http(1).url()], Some(login)).await.expect("a login")
    };
    let mut root = log_in("root").await;

    let repeated = tokio::spawn(lock(log_in("locker").await, 2));
    eventually("the call watches two keys", async || {
        let metrics = cluster.http(1).request(Method::GET, "/-/metrics", "").await.ok()?.text();
        metrics.contains("\nmetastore_watches 2\n").then_some(())
    })
    .await;
    root.role_add("unrelated").await.expect("a role");
    root.unlock("name/1").await.expect("an unlock");
    let granted =
        timeout(DEADLINE, repeated).await.expect("an answer").expect("the task ends well");
    assert_eq!(granted.expect("the lock").key(), b"name/2");
}

#[tokio::test]
async fn a_waiting_call_outlasts_a_doubt() {
    let mut cluster = with_early_copy().await;
    let waiting = hold_and_wait(&cluster, 2).await;
    start_copy(&mut cluster).await;
    eventually("the end of its watches", async || {
        let page = cluster.http(2).request(Method::GET, "/-/cluster", "").await.ok()?;
        (page.json()["members"][1]["watches"] == 0).then_some(())
    })
    .await;
    cluster.node_mut(1).stop().await;
    cluster.http(2).put("key", "value").await;
    connect(&cluster, 2).await.unlock("name/1").await.expect("an unlock");
    let granted = timeout(DEADLINE, waiting).await.expect("an answer").expect("the task ends well");
    assert_eq!(granted.expect("the lock").key(), b"name/2");
}
