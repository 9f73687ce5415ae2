//! Server side of the calls between members: this node's answers to its peers.

use std::{path::PathBuf, sync::Arc};

use futures_util::future::{BoxFuture, FutureExt as _};
use raft::eraftpb::Message;

use super::{
    admission::AdmissionDesk,
    data_dir::DataDir,
    handle::{Handle, Phase},
    start::driver::Driver,
};
use crate::{
    lifecycle::{Event, Lifecycle, Lineage, Report},
    machine,
    metrics::Metrics,
    proto::{
        Admission, Application, BindIncarnation, ForwardRequest, ForwardResponse, FoundingHello,
        FoundingRecord, JoinRequest, JoinResponse, Members, Progress, command::Op,
        join_response::Refusal, outcome,
    },
    transport::{Directory, Dismissal, Joined, PeerService},
};

/// Implementation of the peer service.
pub(super) struct Service {
    pub handle: Handle,
    pub data_dir: DataDir,
    pub lifecycle: Arc<Driver>,
    pub admissions: Arc<AdmissionDesk>,
    pub metrics: Metrics,
}

impl PeerService for Service {
    fn joined(&self) -> Option<Joined> {
        match &*self.handle.shared.phase.borrow() {
            Phase::Running(running) => {
                Some(Joined { directory: running.directory.clone(), inbox: running.inbox.clone() })
            }
            _ => None,
        }
    }

    fn hello(&self) -> FoundingHello {
        let mut hello = self.lifecycle.ask(Lifecycle::hello);
        if let Some(Joined { directory, .. }) = self.joined() {
            hello.reached_urls.extend(directory.peers());
            hello.is_leader = self.handle.leadership().leader_id == hello.member_id;
        }
        hello
    }

    fn called(&self, cluster_id: u64, url: String, sender: Option<(u64, &str)>) {
        let sender = sender.and_then(|(id, lineage)| Some((id, Lineage::parse(lineage)?)));
        self.lifecycle.notify(Event::Called(cluster_id, url, sender));
    }

    fn notified(&self, rival: FoundingHello, address: String) {
        self.lifecycle.notify(Event::Notified(Box::new(Report::new(rival, None)), address));
    }

    fn admits_lineage(&self, theirs: &str, is_member: bool, _: &Directory) -> bool {
        let Some(theirs) = Lineage::parse(theirs) else { return false };
        let decided = self.lifecycle.decide(|it, effects| it.admit(&theirs, is_member, effects));
        self.handle.report(decided).is_some_and(|(is_admitted, _)| is_admitted)
    }

    fn founders(&self) -> FoundingRecord {
        self.lifecycle.ask(Lifecycle::list)
    }

    fn report(&self) -> Option<String> {
        serde_json::to_string(&self.handle.own_report(&self.metrics)).ok()
    }

    fn progress(&self) -> Option<Progress> {
        self.handle.progress()
    }

    fn decline(&self, record: &FoundingRecord) -> bool {
        let decided = self.lifecycle.decide(|it, effects| it.decline(record, effects));
        self.handle.report(decided).is_some_and(|(has_declined, _)| has_declined)
    }

    fn forward(&self, from: u64, request: ForwardRequest) -> BoxFuture<'_, ForwardResponse> {
        self.handle.serve_forwarded(from, request).boxed()
    }

    fn join(&self, request: JoinRequest) -> BoxFuture<'_, JoinResponse> {
        async move {
            match self.bind(request).await {
                Ok(members) => {
                    JoinResponse { refusal: Refusal::None.into(), members: Some(members) }
                }
                Err(refusal) => JoinResponse { refusal: refusal.into(), members: None },
            }
        }
        .boxed()
    }

    fn admit(&self, application: Application, has_certificate: bool) -> BoxFuture<'_, Admission> {
        async move {
            let desk = Arc::clone(&self.admissions);
            let lifecycle = Arc::clone(&self.lifecycle);
            let admitted = desk.admit(self.handle.clone(), lifecycle, application, has_certificate);
            admitted.await.unwrap_or_else(|refusal| Admission { refusal, ..Admission::default() })
        }
        .boxed()
    }

    fn snapshot_received(
        &self,
        message: Message,
        dir: PathBuf,
    ) -> BoxFuture<'_, Result<(), String>> {
        async move {
            let joined = self.joined().ok_or("this node belongs to no cluster yet")?;
            let index = message.get_snapshot().get_metadata().index;
            let applied = self.handle.status().applied_index;
            let data_dir = self.data_dir.clone();
            tokio::task::spawn_blocking(move || data_dir.keep_received(index, &dir, applied))
                .await
                .map_err(|e| e.to_string())?
                .map_err(|fatal| fatal.to_string())?;
            if joined.inbox.message(message) {
                Ok(())
            } else {
                Err("too many messages are waiting".to_owned())
            }
        }
        .boxed()
    }

    fn dismissed(&self, why: Dismissal) {
        self.lifecycle.dismissed(why);
    }
}

impl Service {
    /// Binds the incarnation of a new member to its id with a committed command.
    async fn bind(&self, request: JoinRequest) -> Result<Members, Refusal> {
        let JoinRequest { member_id: id, incarnation } = request;
        let members = self.handle.members();
        if members.removed_ids.contains(&id) {
            return Err(Refusal::Removed);
        }
        let known = self.lifecycle.ask(|lifecycle| lifecycle.lineage().complete(&members));
        let bound = machine::member(&known, id).map(|member| member.incarnation);
        match bound {
            Some(present) if present == incarnation && incarnation != 0 => {
                return Ok((*members).clone());
            }
            Some(present) if present != 0 => return Err(Refusal::Bound),
            Some(_) => {}
            // This member may lag behind, so the id may be new. Check that before proposing
            // anything: repeated requests with unknown ids must not make the log grow.
            None => {
                self.handle.catch_up().await.map_err(|_| Refusal::Unavailable)?;
                if machine::member(&self.handle.members(), id).is_none() {
                    return Err(Refusal::UnknownMember);
                }
            }
        }
        let op = Op::BindIncarnation(BindIncarnation { id, incarnation });
        match self.handle.submit(op).await.map(|outcome| outcome.result) {
            Ok(Some(outcome::Result::Member(_))) => Ok((*self.handle.members()).clone()),
            Ok(Some(outcome::Result::MemberNotFound(_))) => Err(Refusal::UnknownMember),
            Ok(Some(outcome::Result::Conflict(_))) => Err(Refusal::Bound),
            _ => Err(Refusal::Unavailable),
        }
    }
}
