//! Responses of a member without a leader, with and without `hasleader` in the request.

use std::{
    collections::BTreeSet,
    time::{Duration, Instant},
};

use metastore::proto::{
    etcdserverpb::{
        LeaseGrantRequest, LeaseKeepAliveRequest, RangeRequest, StatusRequest, WatchCreateRequest,
        WatchRequest, kv_client::KvClient, lease_client::LeaseClient,
        maintenance_client::MaintenanceClient, watch_client::WatchClient,
        watch_request::RequestUnion,
    },
    v3electionpb::{LeaderRequest, election_client::ElectionClient},
    v3lockpb::{LockRequest, lock_client::LockClient},
};
use tokio::{task::JoinSet, time::timeout};
use tonic::{Code, Request, Status, Streaming, transport::Channel};

use super::{
    one,
    port::{requests, watch_one},
    process::{Cluster, DEADLINE, eventually},
    put,
};

/// Time that an immediate response may take on a slow machine. Shorter than every timeout.
const AT_ONCE: Duration = Duration::from_secs(2);

async fn channel(cluster: &Cluster, id: u64) -> Channel {
    let url = format!("http://127.0.0.1:{}", cluster.node(id).client_port());
    Channel::from_shared(url).expect("a URL").connect().await.expect("a connection")
}

fn with_leader<T>(message: T) -> Request<T> {
    let mut request = Request::new(message);
    request.metadata_mut().insert("hasleader", "true".parse().expect("metadata"));
    request
}

fn has_no_leader(status: &Status) {
    let told = (status.code(), status.message());
    assert_eq!(told, (Code::Unavailable, "etcdserver: no leader"));
}

fn local(key: &str) -> RangeRequest {
    RangeRequest { serializable: true, ..one(key) }
}

#[tokio::test(flavor = "multi_thread")]
async fn calls_that_require_a_leader_fail_without_one() {
    let mut cluster = Cluster::start(3).await;
    let channel = channel(&cluster, 1).await;
    let mut kv = KvClient::new(channel.clone());
    kv.put(put("key", "value")).await.expect("a put");
    // After this linearizable read, member 1 has applied the put, so that no watch there reports
    // it.
    kv.range(one("key")).await.expect("a read");
    let mut watches = WatchClient::new(channel.clone());
    let (_strict, stream) = requests(vec![watch_one("key")]);
    let strict = watches.watch(with_leader(stream)).await;
    let mut strict = strict.expect("a stream").into_inner();
    let (_patient, stream) = requests(vec![watch_one("key")]);
    let patient = watches.watch(Request::new(stream)).await;
    let mut patient = patient.expect("a stream").into_inner();
    for stream in [&mut strict, &mut patient] {
        assert!(stream.message().await.expect("an answer").expect("an answer").created);
    }

    cluster.node_mut(2).kill();
    cluster.node_mut(3).kill();
    eventually("member 1 knows of no leader", async || {
        (cluster.http(1).status("leader_id").await == 0).then_some(())
    })
    .await;
    let start = Instant::now();
    has_no_leader(&kv.range(with_leader(one("key"))).await.expect_err("no leader"));
    has_no_leader(&kv.range(with_leader(local("key"))).await.expect_err("no leader"));
    has_no_leader(&kv.put(with_leader(put("key", "late"))).await.expect_err("no leader"));
    let (_sender, stream) = requests(vec![watch_one("key")]);
    has_no_leader(&watches.watch(with_leader(stream)).await.expect_err("no leader"));
    let mut leases = LeaseClient::new(channel);
    let (_sender, stream) = requests(vec![LeaseKeepAliveRequest { id: 1 }]);
    has_no_leader(&leases.lease_keep_alive(with_leader(stream)).await.expect_err("no leader"));
    let answer = kv.range(local("key")).await.expect("a local read").into_inner();
    assert_eq!(answer.kvs[0].value, "value");
    assert!(start.elapsed() < AT_ONCE, "{:?}", start.elapsed());

    let status = kv.range(one("key")).await.expect_err("nobody confirms it");
    assert_eq!(status.code(), Code::Unavailable, "{status:?}");
    let ended = loop {
        match strict.message().await {
            // An event from before the loss of the leader.
            Ok(answer) => assert!(answer.is_some_and(|answer| !answer.events.is_empty())),
            Err(status) => break status,
        }
    };
    has_no_leader(&ended);

    // The watch that did not require a leader continues without loss.
    cluster.node_mut(2).start().await;
    eventually("a put", async || kv.put(put("key", "later")).await.ok()).await;
    let answer = patient.message().await.expect("the stream goes on").expect("an answer");
    assert_eq!(answer.events[0].kv.as_ref().map(|kv| kv.value.as_ref()), Some(&b"later"[..]));
    assert_eq!(kv.range(with_leader(one("key"))).await.expect("a leader").get_ref().count, 1);
}

/// Reads a stream to its end, and returns the code and message of the end.
async fn end<T>(mut stream: Streaming<T>) -> (Code, String) {
    let ended = async {
        loop {
            match stream.message().await {
                Ok(Some(_)) => {}
                Ok(None) => return (Code::Ok, String::new()),
                Err(status) => return (status.code(), status.message().to_owned()),
            }
        }
    };
    timeout(DEADLINE, ended).await.expect("the stream ends")
}

/// Opens one call of each long-lived kind at a member, stops that member gracefully, and checks how
/// the calls end. Clients treat "no leader" as final, and otherwise continue at another member.
async fn calls_end_with_the_member(cluster: &mut Cluster, id: u64) {
    let channel = channel(cluster, id).await;
    let (_watch, watches) = requests(vec![watch_one("key")]);
    let watch = WatchClient::new(channel.clone()).watch(with_leader(watches)).await;
    let mut leases = LeaseClient::new(channel.clone());
    let mut lease = async || {
        let grant = LeaseGrantRequest { ttl: 600, id: 0 };
        leases.lease_grant(grant).await.expect("a lease").into_inner().id
    };
    let (held, wanted) = (lease().await, lease().await);
    let (_renewal, renewals) = requests(vec![LeaseKeepAliveRequest { id: held }]);
    let keep_alive = leases.lease_keep_alive(with_leader(renewals)).await;
    let election = LeaderRequest { name: "election".into() };
    let observed = ElectionClient::new(channel.clone()).observe(with_leader(election)).await;
    let mut locks = LockClient::new(channel.clone());
    // Locks of the other tested member may still be held, so that each member has a name of its
    // own.
    let lock = move |lease| with_leader(LockRequest { name: format!("lock{id}").into(), lease });
    locks.lock(lock(held)).await.expect("a free lock");
    let waiting = tokio::spawn(async move { locks.lock(lock(wanted)).await });
    eventually("the second is in line", async || {
        let line =
            RangeRequest { range_end: format!("lock{id}0").into(), ..one(&format!("lock{id}/")) };
        let line = KvClient::new(channel.clone()).range(line).await.expect("a range");
        (line.into_inner().count == 2).then_some(())
    })
    .await;

    cluster.node_mut(id).stop().await;
    let stopped = (Code::Unavailable, "etcdserver: server stopped".to_owned());
    assert_eq!(end(watch.expect("a stream").into_inner()).await, stopped, "the watch");
    assert_eq!(end(keep_alive.expect("a stream").into_inner()).await, stopped, "the renewals");
    assert_eq!(end(observed.expect("a stream").into_inner()).await, stopped, "the observer");
    let refused = waiting.await.expect("the task ends well").expect_err("the lock is held");
    assert_eq!((refused.code(), refused.message().to_owned()), stopped, "the lock");
}

#[tokio::test(flavor = "multi_thread")]
async fn calls_that_require_a_leader_end_with_server_stopped_when_their_member_stops() {
    let mut cluster = Cluster::start(3).await;
    cluster.lead(1).await;
    calls_end_with_the_member(&mut cluster, 2).await;
    cluster.node_mut(2).start().await;
    calls_end_with_the_member(&mut cluster, 1).await;
}

/// Watches all keys like etcd's Go client: reconnects to the next member when a stream ends, but
/// gives up after "no leader". Returns the values of the received events.
async fn watch_for_good(ports: [u16; 3], first: usize) -> Result<BTreeSet<String>, Status> {
    let (mut seen, mut next_revision) = (BTreeSet::new(), 1);
    for attempt in first.. {
        let url = format!("http://127.0.0.1:{}", ports[attempt % ports.len()]);
        let Ok(channel) = Channel::from_shared(url).expect("a URL").connect().await else {
            tokio::time::sleep(Duration::from_millis(10)).await;
            continue;
        };
        let create = WatchCreateRequest {
            key: "n".into(),
            range_end: "o".into(),
            start_revision: next_revision,
            ..WatchCreateRequest::default()
        };
        let create = WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) };
        let (_open, stream) = requests(vec![create]);
        let mut ended = match WatchClient::new(channel).watch(with_leader(stream)).await {
            Err(status) => Some(status),
            Ok(stream) => {
                let mut stream = stream.into_inner();
                loop {
                    match stream.message().await {
                        Ok(Some(answer)) => {
                            for event in answer.events {
                                let kv = event.kv.expect("a key");
                                next_revision = kv.mod_revision + 1;
                                seen.insert(String::from_utf8_lossy(&kv.value).into_owned());
                            }
                        }
                        Ok(None) => break None,
                        Err(status) => break Some(status),
                    }
                    if seen.contains("last") {
                        return Ok(seen);
                    }
                }
            }
        };
        if let Some(status) = ended.take_if(|status| status.message() == "etcdserver: no leader") {
            return Err(status);
        }
    }
    unreachable!("it tries for ever")
}

#[tokio::test(flavor = "multi_thread")]
async fn watches_survive_a_restart_of_each_member() {
    let mut cluster = Cluster::start(3).await;
    let ports = [1, 2, 3].map(|id| cluster.node(id).client_port());
    let mut watches = JoinSet::new();
    for first in (0..3).cycle().take(9) {
        watches.spawn(watch_for_good(ports, first));
    }
    for id in 1..=3 {
        cluster.http(id).put("n", &format!("before {id}")).await;
        cluster.node_mut(id).stop().await;
        cluster.http(id % 3 + 1).put("n", &format!("without {id}")).await;
        cluster.node_mut(id).start().await;
    }
    cluster.http(1).put("n", "last").await;
    let told = |id| [format!("before {id}"), format!("without {id}")];
    let all: BTreeSet<String> = (1..=3).flat_map(told).chain(["last".to_owned()]).collect();
    while let Some(watch) = timeout(DEADLINE, watches.join_next()).await.expect("watches end") {
        assert_eq!(watch.expect("the task ends well").expect("it goes on"), all);
    }
}

#[tokio::test]
async fn member_that_waits_for_its_bootstrap_returns_not_ready() {
    let mut cluster = Cluster::new(2);
    cluster.node_mut(1).spawn();
    let url = format!("http://127.0.0.1:{}", cluster.node(1).client_port());
    let channel = Channel::from_shared(url).expect("a URL").connect_lazy();
    // Retries until the port listens.
    let refused = eventually("an answer of member 1", async || {
        let asked = MaintenanceClient::new(channel.clone()).status(StatusRequest {}).await;
        asked.err().filter(|status| status.message().starts_with("etcdserver: "))
    })
    .await;
    assert_eq!(refused.code(), Code::Unavailable);
    assert!(refused.message().contains("this member is not ready"), "{refused}");
    cluster.start_all().await;
    let status = MaintenanceClient::new(channel).status(StatusRequest {}).await;
    assert!(status.expect("a status").into_inner().db_size > 0);
}
