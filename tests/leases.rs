//! Leases on members within this process: renewal, expiry, and changes of the leader.

mod in_process;

#[path = "ported_go/members.rs"]
mod members;

use std::time::{Duration, Instant};

use futures_util::future::join_all;
use metastore::{
    node::Handle,
    proto::{GrantLease, LeaseRecord, LeaseTime, Put, RevokeLease, command::Op, outcome},
};
use metastore_harness::testing as process;
use tokio::time::sleep;

use crate::{members::Members, process::eventually};

const LEASE: i64 = 7;

/// Grants the lease and attaches a key to it.
async fn grant(handle: &Handle, ttl_s: i64) {
    let op = Op::GrantLease(GrantLease { id: LEASE, ttl_s });
    let outcome = handle.submit(op).await.expect("a grant").result;
    assert!(matches!(outcome, Some(outcome::Result::Lease(lease)) if lease.ttl_s == ttl_s));
    let put = Put { key: "key".into(), value: "value".into(), lease: LEASE, ..Put::default() };
    handle.submit(Op::Put(put)).await.expect("a put");
}

fn full(ttl_s: i64) -> LeaseTime {
    LeaseTime { exists: true, granted_ttl_s: ttl_s, remaining_s: ttl_s }
}

/// Renews the lease, and retries until a member responds. Returns the time at which the successful
/// request was sent, and the response.
async fn keep_alive(handle: &Handle) -> (Instant, LeaseTime) {
    eventually("a keep-alive is answered", async || {
        let asked = Instant::now();
        Some((asked, handle.keep_lease_alive(LEASE).await.ok()?))
    })
    .await
}

/// Returns the lease as stored in this member's database.
fn record(handle: &Handle) -> Option<LeaseRecord> {
    handle.view().expect("a member").lease(LEASE).expect("a sound database")
}

/// Waits until the lease has expired and its key is deleted. Returns the time at which this was
/// observed.
async fn gone(handle: &Handle) -> Instant {
    eventually("the lease has expired", async || {
        let view = handle.read().await.ok()?;
        // Reads the key before the lease, because the lease may expire between the two reads.
        let key = view.get(b"key").expect("a sound database");
        let lease = view.lease(LEASE).expect("a sound database");
        assert!(lease.is_none() || key.is_some(), "the key went before its lease");
        lease.is_none().then(Instant::now)
    })
    .await
}

#[tokio::test(flavor = "multi_thread")]
async fn lease_lives_while_renewed_and_expires_with_its_keys() {
    let members = Members::start(1).await;
    let handle = members.handle(1);
    grant(&handle, 1).await;
    let mut renewed = Instant::now();
    for _ in 0..10 {
        sleep(Duration::from_millis(300)).await;
        let (asked, time) = keep_alive(&handle).await;
        assert_eq!(time, full(1));
        renewed = asked;
    }
    let renewal = record(&handle).expect("it lives").renewal;
    let ended = gone(&handle).await;
    assert!(ended - renewed >= Duration::from_secs(1), "after {:?}", ended - renewed);
    assert!(handle.read().await.expect("a view").get(b"key").expect("a database").is_none());
    assert!(!keep_alive(&handle).await.1.exists);
    assert_eq!(handle.lease_time(LEASE).await, Ok(LeaseTime::default()));
    // A lease that is granted again with the same id is a new lease.
    grant(&handle, 100).await;
    assert!(record(&handle).expect("it lives").renewal > renewal);
    assert_eq!(keep_alive(&handle).await.1, full(100));
    handle.submit(Op::RevokeLease(RevokeLease { id: LEASE })).await.expect("a revoke");
    assert!(!keep_alive(&handle).await.1.exists);
    members.stop_all().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn concurrent_keep_alives_are_all_answered() {
    let members = Members::start(3).await;
    grant(&members.handle(1), 60).await;
    let handles = [1, 2, 3].map(|id| members.handle(id));
    let asked = (0..3000).map(|n| handles[n % 3].keep_lease_alive(LEASE));
    for answer in join_all(asked).await {
        assert_eq!(answer, Ok(full(60)));
    }
    members.assert_same_state().await;
    members.stop_all().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn renewed_lease_survives_leader_changes() {
    let mut members = Members::start(3).await;
    grant(&members.handle(2), 3).await;
    let mut leader = members.leader().await;
    for _ in 0..4 {
        let next = leader % 3 + 1;
        // On a slow machine, the leader may not have heard from the target recently enough.
        eventually("a transfer", async || members.handle(leader).transfer_leader(next).await.ok())
            .await;
        for id in 1..=3 {
            assert_eq!(keep_alive(&members.handle(id)).await.1, full(3));
        }
        leader = next;
    }
    // The next leader honours the last renewal.
    let (renewed, _) = keep_alive(&members.handle(leader)).await;
    members.stop(leader).await;
    let other = members.handle(leader % 3 + 1);
    let ended = gone(&other).await;
    assert!(ended - renewed >= Duration::from_secs(3), "after {:?}", ended - renewed);
    members.start_one(leader).await;
    members.wait_ready(leader).await;
    members.assert_same_state().await;
    members.stop_all().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn lease_checkpoint_preserves_the_remaining_ttl_across_a_leader_change() {
    let members = Members::start(3).await;
    let leader = members.leader().await;
    let next = leader % 3 + 1;
    grant(&members.handle(leader), 8).await;
    let written = eventually("the remaining time is written down", async || {
        record(&members.handle(next)).filter(|record| record.remaining_s < record.ttl_s)
    })
    .await;
    assert_eq!((written.ttl_s, written.remaining_s), (8, 4));
    members.handle(leader).transfer_leader(next).await.expect("a transfer");
    let time = eventually("the new leader knows it", async || {
        members.handle(leader).lease_time(LEASE).await.ok()
    })
    .await;
    assert!(time.exists && time.remaining_s <= 4, "{time:?}");
    // A renewal must override the remaining TTL in the checkpoint.
    assert_eq!(keep_alive(&members.handle(leader)).await.1, full(8));
    let renewed = eventually("the renewal is applied everywhere", async || {
        record(&members.handle(leader)).filter(|record| record.renewal > written.renewal)
    })
    .await;
    assert_eq!(renewed.remaining_s, 8);
    members.assert_same_state().await;
    members.stop_all().await;
}
