//! Communication between members: streams of raft messages, snapshot transfers and short calls.
//!
//! The peer port of a member accepts long-lived streams of raft messages (`/raft/stream/…`),
//! snapshot transfers and a few short calls. Both sides first check that they have a protocol in
//! common; see [`version`](crate::version). The headers of every request name the cluster, the
//! sender, the sender's incarnation and the receiver. Unless all four are right, the request is
//! refused before any of its body is read. Only the calls for the bootstrap and for joining do
//! without, because their senders may belong to no cluster yet. A member that opens a stream also
//! reports its durable state. If the peer knows that the member has had more on disk, its data are
//! an older copy, and the stream is refused.
//!
//! This module does not interpret the messages. [`Outboxes`] takes them from the raft task without
//! ever blocking it, and [`Inbox`] delivers them to the raft task within a bound. Raft sends lost
//! messages again.
//!
//! Short calls are answered by the implementation of [`PeerService`].

mod batches;
pub mod client;
pub mod directory;
mod etcd_peer;
mod forward_queue;
mod forward_stream;
mod forwarder;
pub mod frame;
#[doc(hidden)]
pub mod fuzzing;
pub mod inbox;
pub mod outbox;
pub mod server;
pub mod snapshot;

mod headers;
mod stream;

#[cfg(test)]
mod tests;

use std::{path::PathBuf, sync::Arc, time::Duration};

use futures_util::future::BoxFuture;
use raft::eraftpb::Message;

use crate::{
    proto::{
        Admission, Application, ForwardRequest, ForwardResponse, FoundingHello, FoundingRecord,
        JoinRequest, JoinResponse, Progress,
    },
    raftlog::DurableState,
};

pub use client::{CallError, ForwardError, PeerClient};
pub(crate) use directory::KnownUrls;
pub use directory::{Directory, Verdict};
pub(crate) use etcd_peer::JsonMember;
pub(crate) use forward_stream::OUTCOME_TOO_LARGE;
pub use forwarder::Forwarder;
pub use inbox::{Inbox, Mailbox, Refused};
pub use outbox::Outboxes;
pub use server::ServerOptions;

/// Answers the calls of peers. The node implements it.
pub trait PeerService: Send + Sync + 'static {
    /// Returns the directory and the inbox of a member that belongs to a cluster. Returns `None`
    /// while this member still bootstraps a cluster or joins one. It then answers only
    /// [`hello`](Self::hello), [`founders`](Self::founders), [`decline`](Self::decline) and
    /// [`join`](Self::join).
    fn joined(&self) -> Option<Joined>;

    /// Returns what this member knows about the bootstrap of its cluster.
    fn hello(&self) -> FoundingHello;

    /// Returns the `--cluster` list of a founding member, which the others compare with theirs.
    fn founders(&self) -> FoundingRecord {
        FoundingRecord::default()
    }

    /// Takes note of a caller's cluster and URL, and of the id and lineage of a stream's sender. The
    /// caller need not be a known member.
    fn called(&self, _cluster_id: u64, _url: String, _sender: Option<(u64, &str)>) {}

    /// Takes the report that a rival has sent unasked, from this address.
    fn notified(&self, _rival: FoundingHello, _address: String) {}

    /// Returns whether the incarnations that a sender has heard of fit those known here. Stores them
    /// if the sender is a member.
    fn admits_lineage(&self, _theirs: &str, _is_member: bool, _directory: &Directory) -> bool {
        true
    }

    /// Returns this member's report about itself, as JSON. May block.
    fn report(&self) -> Option<String> {
        None
    }

    /// Returns this member's answer to a [`Poll`](crate::replica::Poll). May block.
    fn progress(&self) -> Option<Progress> {
        None
    }

    /// Stores a durable promise never to take part in the cluster of this record. Returns whether
    /// it did. May block on the disk.
    fn decline(&self, _record: &FoundingRecord) -> bool {
        false
    }

    /// Carries out a request that the member `from` has forwarded. The implementation enforces the
    /// timeout in the request.
    fn forward(&self, from: u64, request: ForwardRequest) -> BoxFuture<'_, ForwardResponse>;

    /// Binds a new member's incarnation to its id.
    fn join(&self, request: JoinRequest) -> BoxFuture<'_, JoinResponse>;

    /// Gives an applicant a place in the cluster, or says why not. `has_certificate` is whether it
    /// has shown a verified one.
    fn admit(&self, _application: Application, _has_certificate: bool) -> BoxFuture<'_, Admission> {
        Box::pin(std::future::ready(Admission::default()))
    }

    /// Takes over a complete and durable snapshot image in `dir`, together with its `MsgSnapshot`
    /// in `message`. Completes once the message is queued for raft. After an error the caller
    /// removes `dir`.
    fn snapshot_received(
        &self,
        message: Message,
        dir: PathBuf,
    ) -> BoxFuture<'_, Result<(), String>>;

    /// Handles the report of a peer, from the same cluster, that this member must stop.
    fn dismissed(&self, why: Dismissal);
}

/// Reason why this member must stop, reported by a peer of the same cluster.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Dismissal {
    /// This member was removed from the cluster.
    Removed,
    /// The data directory of this member is an older copy.
    Outdated {
        /// Peer that remembers the newer state.
        peer: u64,
        /// Durable state of this member.
        present: DurableState,
        /// Durable state that this member is known to have had.
        known: DurableState,
    },
}

/// Callback for a peer's report that this member must stop.
pub type OnDismissed = Arc<dyn Fn(Dismissal) + Send + Sync>;

/// State of a member that belongs to a cluster. Cheap to clone.
#[derive(Debug, Clone)]
pub struct Joined {
    /// Known members, and the identity of this one.
    pub directory: Directory,
    /// Queue to the raft task.
    pub inbox: Inbox,
}

/// Intervals and timeouts of peer connections.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Timing {
    /// Heartbeat interval of raft.
    pub heartbeat: Duration,
    /// Election timeout of raft.
    pub election: Duration,
}

impl Timing {
    /// Returns the time without data after which a stream counts as broken: two election timeouts.
    /// By then raft has given up on the peer as well.
    pub fn silence(&self) -> Duration {
        self.election * 2
    }

    /// Returns the interval of keep-alives on a stream whose other end waits for data this long: a
    /// quarter of the shorter wait, since members may differ in their timeouts. Keep-alives are most
    /// of the work of an idle member.
    fn keep_alive(&self, peer_silence: Option<Duration>) -> Duration {
        let silence = peer_silence.unwrap_or_default().min(self.silence());
        (silence / 4).max(self.heartbeat)
    }
}

#[cfg(test)]
#[test]
fn keep_alives_are_as_rare_as_both_ends_allow() {
    let millis = Duration::from_millis;
    let timing = Timing { heartbeat: millis(100), election: millis(1000) };
    assert_eq!(timing.keep_alive(Some(millis(2000))), millis(500));
    assert_eq!(timing.keep_alive(Some(millis(600))), millis(150));
    assert_eq!(timing.keep_alive(Some(Duration::MAX)), millis(500));
    assert_eq!(timing.keep_alive(Some(millis(1))), millis(100));
    assert_eq!(timing.keep_alive(None), millis(100), "an earlier version");
}
