//! Joins and admissions during which the caller or its host fails.

use std::{future::pending, io, time::Duration};

use metastore::proto::{Admission, JoinResponse, join_response::Refusal};
use prost::Message;
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::{TcpListener, TcpStream},
    sync::mpsc::{self, Receiver, Sender},
    time::sleep,
    try_join,
};

use crate::process::{Cluster, eventually};

/// Delay of every request at a relay. It keeps the steps of an admission apart.
const LATENCY: Duration = Duration::from_millis(50);

/// Returns the id that the body of an answer grants to the caller, if it is such an answer.
type GrantedId = fn(&[u8]) -> Option<u64>;

/// Answer that never arrives.
struct LostGrant {
    host: u64,
    granted_id: u64,
}

/// Stands in front of a member's peer port. All relays of a cluster together withhold one grant.
#[derive(Clone)]
struct Relay {
    host: u64,
    peer_port: u16,
    request_start: &'static str,
    granted_id: GrantedId,
    lost_grants: Sender<LostGrant>,
}

impl Relay {
    async fn serve(self, listener: TcpListener) -> io::Result<()> {
        loop {
            let (caller, _) = listener.accept().await?;
            tokio::spawn(self.clone().pass_on(caller));
        }
    }

    async fn pass_on(self, mut caller: TcpStream) -> io::Result<()> {
        let mut buffer = vec![0; 1 << 16];
        // Hellos close their connections, so the first call of another kind opens one.
        let length = caller.peek(&mut buffer).await?;
        let is_watched = buffer[..length].starts_with(self.request_start.as_bytes());
        let mut peer = TcpStream::connect(("127.0.0.1", self.peer_port)).await?;
        let (mut requests, mut to_caller) = caller.split();
        let (mut answers, mut to_peer) = peer.split();
        let pass_requests = async {
            let mut buffer = vec![0; 1 << 16];
            while let length @ 1.. = requests.read(&mut buffer).await? {
                sleep(LATENCY).await;
                to_peer.write_all(&buffer[..length]).await?;
            }
            to_peer.shutdown().await
        };
        let pass_answers = async {
            while let length @ 1.. = answers.read(&mut buffer).await? {
                if is_watched && self.withholds(&buffer[..length]) {
                    return pending().await;
                }
                to_caller.write_all(&buffer[..length]).await?;
            }
            to_caller.shutdown().await
        };
        try_join!(pass_requests, pass_answers).map(drop)
    }

    fn withholds(&self, answer: &[u8]) -> bool {
        let head_end = answer.windows(4).position(|bytes| bytes == b"\r\n\r\n");
        let body = &answer[head_end.map_or(0, |at| at + 4)..];
        (self.granted_id)(body).is_some_and(|granted_id| {
            self.lost_grants.try_send(LostGrant { host: self.host, granted_id }).is_ok()
        })
    }
}

/// Starts founders that are listed at their relays, and writes a key. Returns the value of `--cluster` too.
async fn start_behind_relays(
    cluster: &mut Cluster,
    size: u64,
    request_start: &'static str,
    granted_id: GrantedId,
) -> (String, Receiver<LostGrant>) {
    let (sender, lost_grants) = mpsc::channel(1);
    let mut entries = Vec::new();
    for host in 1..=size {
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("a free port");
        entries.push(format!("{host}=http://{}", listener.local_addr().expect("an address")));
        let peer_port = cluster.node(host).peer_port;
        let relay =
            Relay { host, peer_port, request_start, granted_id, lost_grants: sender.clone() };
        tokio::spawn(relay.serve(listener));
        cluster.node_mut(host).set("--peer-host", format!("127.0.0.1:{peer_port}"));
    }
    let list = entries.join(",");
    (1..=size).for_each(|host| cluster.node_mut(host).set("--cluster", &list));
    cluster.start_all().await;
    cluster.http(1).put("key", "value").await;
    (list, lost_grants)
}

/// Pauses the first member that grants the request of `caller`. Checks that the caller gives its call
/// up, and becomes a voter under the granted id without that member. Returns that member's id.
async fn assert_goes_on_without_host(
    cluster: &mut Cluster,
    caller: u64,
    mut lost_grants: Receiver<LostGrant>,
) -> u64 {
    eventually("a grant", async || (!lost_grants.is_empty()).then_some(())).await;
    // Closing it while it is full lets all later grants pass.
    lost_grants.close();
    let LostGrant { host, granted_id } = lost_grants.try_recv().expect("the grant");
    cluster.node_mut(host).pause();

    cluster.node(caller).wait_log("it has stopped answering").await;
    cluster.node_mut(caller).wait_ready().await;
    assert_eq!(cluster.http(caller).status("id").await, granted_id);
    assert_eq!(cluster.http(caller).get("key").await.as_deref(), Some("value"));

    cluster.node_mut(host).resume();
    cluster.http(caller).put("later", "value").await;
    let members = cluster.http(caller).members().await;
    let learners = Vec::from_iter(members.iter().map(|(_, _, is_learner)| *is_learner));
    assert_eq!(learners, [false; 4], "{members:?}");
    cluster.assert_same_state().await;
    host
}

#[tokio::test]
async fn a_joiner_whose_host_falls_silent_joins_through_another_member() {
    let granted_id: GrantedId = |body| {
        let answer = JoinResponse::decode(body).ok()?;
        (answer.refusal() == Refusal::None && answer.members.is_some()).then_some(4)
    };
    let mut cluster = Cluster::new(3);
    let (list, lost_grants) =
        start_behind_relays(&mut cluster, 3, "POST /raft/join", granted_id).await;
    let own_url = cluster.prepare_joiner(4).peer_url();
    cluster.http(1).add_member(4, &own_url, false).await;
    cluster.node_mut(4).set("--cluster", format!("{list},4={own_url}"));
    cluster.node_mut(4).spawn();

    let host = assert_goes_on_without_host(&mut cluster, 4, lost_grants).await;
    let members = cluster.http(4).members().await;
    let (_, relay, _) = members.iter().find(|(id, ..)| *id == host).expect("the host");
    cluster.node(4).wait_log(&format!("the cluster at {relay}: it has stopped answering")).await;
}

#[tokio::test]
async fn an_applicant_whose_leader_falls_silent_gets_the_same_id_from_the_next() {
    let granted_id: GrantedId =
        |body| Some(Admission::decode(body).ok()?.member_id).filter(|id| *id != 0);
    // The removal leaves three voters, so two can elect the next leader.
    let mut cluster = Cluster::new(4);
    (1..=4).for_each(|id| cluster.node_mut(id).set("--auto-replace", "true"));
    let (_, lost_grants) =
        start_behind_relays(&mut cluster, 4, "POST /raft/admission", granted_id).await;
    cluster.node_mut(4).kill();
    cluster.node_mut(4).wipe();
    cluster.node_mut(4).spawn();

    assert_goes_on_without_host(&mut cluster, 4, lost_grants).await;
}

#[tokio::test]
async fn the_leader_finishes_the_admission_of_an_applicant_that_is_killed() {
    let mut cluster = Cluster::new(3);
    for id in 1..=3 {
        cluster.node_mut(id).set("--auto-replace", "true");
        // An election would end the admission too.
        cluster.node_mut(id).set("--election-timeout", "3s");
    }
    start_behind_relays(&mut cluster, 3, "POST /raft/admission", |_| None).await;
    cluster.lead(1).await;
    let (_, url, _) = cluster.http(1).members().await.pop().expect("member 3");
    cluster.node_mut(3).kill();
    cluster.node_mut(3).wipe();
    cluster.node_mut(3).spawn();
    cluster.node(1).wait_log("asks for a new id; removing member 0x3").await;
    cluster.node_mut(3).kill();

    let successor = eventually("a learner at the applicant's URL", async || {
        let mut members = cluster.http(1).members().await.into_iter();
        members.find(|(_, listed, is_learner)| *listed == url && *is_learner).map(|(id, ..)| id)
    })
    .await;
    cluster.node_mut(3).wipe();
    cluster.node_mut(3).start().await;
    assert_eq!(cluster.http(3).status("id").await, successor);
    assert_eq!(cluster.http(3).get("key").await.as_deref(), Some("value"));
}
