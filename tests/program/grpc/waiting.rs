//! Long-running calls: locks, elections and idle watches.

use metastore::proto::{
    FAILOVER_METADATA,
    etcdserverpb::{LeaseRevokeRequest, lease_client::LeaseClient, watch_request::RequestUnion},
    v3electionpb::{CampaignRequest, election_client::ElectionClient},
    v3lockpb::{LockRequest, UnlockRequest, lock_client::LockClient},
};
use tokio::{task::JoinSet, time::timeout};
use tonic::{Code, Request};

use super::{
    Server, one,
    port::{open, requests, watch_one},
    process::{DEADLINE, eventually},
    put,
};

#[tokio::test(flavor = "multi_thread")]
async fn many_queued_lock_calls_do_not_block_the_unlock() {
    const WAITING: usize = 300;

    let server = Server::start(&[]).await;
    // All lock calls share one connection.
    let locks = LockClient::new(server.channel().await);
    let lock = |lease| {
        let mut locks = locks.clone();
        async move {
            let request = LockRequest { name: "name".into(), lease };
            locks.lock(request).await.map(|answer| answer.into_inner().key)
        }
    };
    let mut key = lock(server.grant().await).await.expect("a free lock");
    let mut waiting = JoinSet::new();
    for _ in 0..WAITING {
        waiting.spawn(lock(server.grant().await));
    }
    eventually("all are in line", async || {
        (server.in_flight().await >= WAITING as f64).then_some(())
    })
    .await;
    for _ in 0..3 {
        locks.clone().unlock(UnlockRequest { key }).await.expect("an unlock");
        let next = waiting.join_next().await.expect("somebody waits");
        key = next.expect("the task ends well").expect("the lock is had");
    }
    // The waiting calls are cancelled, and the node then deletes their keys.
    waiting.shutdown().await;
    locks.clone().unlock(UnlockRequest { key }).await.expect("an unlock");
    let mut kv = server.kv().await;
    eventually("nobody is left in line", async || {
        let all = super::everything();
        let answer = kv.range(all).await.expect("a range").into_inner();
        (answer.count == 0).then_some(())
    })
    .await;
    assert_eq!(server.in_flight().await, 0.0);
}

#[tokio::test]
async fn lock_and_campaign_fail_when_their_lease_is_revoked() {
    let server = Server::start(&[]).await;
    let channel = server.channel().await;
    let (holder, waiter) = (server.grant().await, server.grant().await);
    let mut locks = LockClient::new(channel.clone());
    let mut elections = ElectionClient::new(channel.clone());
    let lock = |lease| LockRequest { name: "lock".into(), lease };
    let campaign = |lease| CampaignRequest { name: "election".into(), lease, value: "me".into() };
    locks.lock(lock(holder)).await.expect("a free lock");
    elections.campaign(campaign(holder)).await.expect("nobody leads");

    let waiting = tokio::spawn(async move {
        let (mut other, mut elections) = (locks.clone(), elections.clone());
        tokio::join!(other.lock(lock(waiter)), async { elections.campaign(campaign(waiter)).await })
    });
    let mut kv = server.kv().await;
    for line in ["lock", "election"] {
        let key = format!("{line}/{waiter:x}");
        eventually("a place in line", async || {
            (kv.range(one(&key)).await.expect("a range").get_ref().count == 1).then_some(())
        })
        .await;
    }
    let mut leases = LeaseClient::new(channel);
    leases.lease_revoke(LeaseRevokeRequest { id: waiter }).await.expect("a revoke");
    let (locked, led) = waiting.await.expect("the task ends well");
    let status = locked.expect_err("the lease is gone");
    assert_eq!((status.code(), status.message()), (Code::Unknown, "mutex: session is expired"));
    let status = led.expect_err("the lease is gone");
    assert_eq!(status.code(), Code::NotFound, "{status:?}");
}

#[tokio::test]
async fn a_repeated_lock_call_is_told_of_an_expiry_only_if_its_lease_has_ended() {
    for (is_revoked, code) in [(false, Code::Unavailable), (true, Code::Unknown)] {
        let server = Server::start(&[]).await;
        let channel = server.channel().await;
        let lock = |lease| {
            let mut locks = LockClient::new(channel.clone());
            tokio::spawn(async move { locks.lock(LockRequest { name: "l".into(), lease }).await })
        };
        // Each waiting call watches its own key and the one before it.
        let until_waiting = async |calls: f64| {
            let are_waiting =
                async || server.metric("metastore_watches").await >= Some(2.0 * calls);
            eventually("waiting calls", async || are_waiting().await.then_some(())).await;
        };
        lock(server.grant().await).await.unwrap().expect("a free lock");
        let lease = server.grant().await;
        let earlier = lock(lease);
        until_waiting(1.0).await;
        let repeated = lock(lease);
        until_waiting(2.0).await;

        if is_revoked {
            let revoke = LeaseRevokeRequest { id: lease };
            LeaseClient::new(channel.clone()).lease_revoke(revoke).await.expect("a revoke");
        }
        earlier.abort();
        assert_eq!(repeated.await.unwrap().expect_err("the key is deleted").code(), code);
    }
}

#[tokio::test]
async fn idle_watch_receives_progress_at_the_configured_interval() {
    let server = Server::start(&[("--watch-progress-notify-interval", "1s")]).await;
    let mut kv = server.kv().await;
    let mut request = watch_one("quiet");
    if let Some(RequestUnion::CreateRequest(create)) = &mut request.request_union {
        create.progress_notify = true;
    }
    let (_requests, mut answers) = open(&server, vec![request]).await;
    let mut next = async || {
        let answer = timeout(DEADLINE, answers.message()).await.expect("an answer in time");
        answer.expect("the stream lasts").expect("the stream goes on")
    };
    assert!(next().await.created);
    kv.put(put("another", "value")).await.expect("a put");
    // The first notification may have been sent before the put.
    let mut told = 0;
    for _ in 0..3 {
        let progress = next().await;
        assert!(progress.events.is_empty() && !progress.canceled, "{progress:?}");
        told = progress.header.expect("a header").revision;
    }
    assert_eq!(told, kv.range(one("quiet")).await.unwrap().into_inner().header.unwrap().revision);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_client_that_fails_over_gets_no_progress_before_its_first_watch() {
    let server = Server::start(&[]).await;
    let open = async |first| {
        let (sender, stream) = requests(first);
        let mut request = Request::new(stream);
        request.metadata_mut().insert(FAILOVER_METADATA, "true".parse().expect("metadata"));
        (sender, server.watch().await.watch(request).await.expect("a stream").into_inner())
    };
    let (sender, mut without_watch) = open(Vec::new()).await;
    // The notifications of a younger stream show that those of the first one would be due.
    let (_sender, mut with_watch) = open(vec![watch_one("key")]).await;
    for is_creation in [true, false, false] {
        let response = timeout(DEADLINE, with_watch.message()).await.expect("progress");
        assert_eq!(response.unwrap().unwrap().created, is_creation);
    }
    sender.send(watch_one("key")).unwrap();
    assert!(without_watch.message().await.unwrap().unwrap().created);
}
