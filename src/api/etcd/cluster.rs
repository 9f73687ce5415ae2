//! The Cluster service: lists and changes the members of the cluster.
//!
//! Member ids are small numbers here. The server chooses the lowest number above all ids that were
//! ever used. A new member always joins as a learner, whatever the client requested. Unless it was
//! requested as a learner, it is promoted to a voter automatically once it has caught up.

use tonic::{Request, Response, Status};

use super::{Etcd, status::Error};
use crate::{
    config,
    machine::member,
    proto::{
        self, AddMember, Members, PromoteMember, RemoveMember, SetPeerUrl,
        command::Op,
        etcdserverpb::{
            Member, MemberAddRequest, MemberAddResponse, MemberListRequest, MemberListResponse,
            MemberPromoteRequest, MemberPromoteResponse, MemberRemoveRequest, MemberRemoveResponse,
            MemberUpdateRequest, MemberUpdateResponse, ResponseHeader, cluster_server::Cluster,
        },
        outcome::Result as Is,
    },
};

/// Maximum number of attempts to add a member, in case concurrent additions take its id.
const MAX_ATTEMPTS: usize = 8;

/// Maximum number of permanent learners, which is etcd's default. Learners that will be promoted
/// automatically do not count.
const MAX_LEARNERS: usize = 1;

impl Etcd {
    /// Returns a header without a revision, as in etcd's Cluster service.
    fn cluster_header(&self) -> Option<ResponseHeader> {
        Some(self.header(0))
    }

    /// Submits a membership change. Returns `conflict` as the error if the change conflicts with
    /// the current members.
    async fn change_member(&self, op: Op, conflict: Error) -> Result<proto::Member, Status> {
        self.confirm_admin().await?;
        match self.handle().submit(op).await {
            Err(crate::error::Rejected::Conflict(_)) => Err(conflict.into()),
            Err(rejected) => Err(self.rejected(rejected)),
            Ok(outcome) => match outcome.result {
                Some(Is::Member(member)) => Ok(member),
                Some(Is::MemberNotFound(_)) => Err(Error::MemberNotFound.into()),
                Some(Is::Conflict(_)) => Err(conflict.into()),
                _ => Err(super::status::unexpected(&outcome)),
            },
        }
    }

    /// Returns the members, including a change that was just acknowledged.
    async fn members_now(&self) -> Result<Vec<Member>, Status> {
        self.catch_up().await?;
        Ok(list(&self.handle().members()))
    }
}

#[tonic::async_trait]
impl Cluster for Etcd {
    async fn member_add(
        &self,
        request: Request<MemberAddRequest>,
    ) -> Result<Response<MemberAddResponse>, Status> {
        let etcd = self.for_request(&request);
        let request = request.into_inner();
        let peer_url = only_url(&request.peer_ur_ls)?;
        for _ in 0..MAX_ATTEMPTS {
            self.catch_up().await?;
            let members = self.handle().members();
            if members.members.iter().any(|member| member.peer_url == peer_url) {
                return Err(Error::PeerUrlExists.into());
            }
            let learners =
                members.members.iter().filter(|m| m.learner && !m.promote_when_caught_up);
            if request.is_learner && learners.count() >= MAX_LEARNERS {
                return Err(Error::TooManyLearners.into());
            }
            let op = Op::AddMember(AddMember {
                id: next_id(&members),
                peer_url: peer_url.clone(),
                promote_when_caught_up: !request.is_learner,
            });
            match etcd.change_member(op, Error::MemberExists).await {
                Ok(added) => {
                    return Ok(Response::new(MemberAddResponse {
                        header: self.cluster_header(),
                        member: Some(describe(&added)),
                        members: self.members_now().await?,
                    }));
                }
                // A concurrent addition took the id or the URL.
                Err(status) if status.message() == Error::MemberExists.text() => {}
                Err(status) => return Err(status),
            }
        }
        Err(Error::TooManyRequests.into())
    }

    async fn member_remove(
        &self,
        request: Request<MemberRemoveRequest>,
    ) -> Result<Response<MemberRemoveResponse>, Status> {
        let etcd = self.for_request(&request);
        let op = Op::RemoveMember(RemoveMember { id: request.into_inner().id });
        etcd.change_member(op, Error::NotEnoughStarted).await?;
        // The removed member may be this one, which cannot serve linearizable reads any more.
        let members = list(&self.handle().members());
        Ok(Response::new(MemberRemoveResponse { header: self.cluster_header(), members }))
    }

    async fn member_update(
        &self,
        request: Request<MemberUpdateRequest>,
    ) -> Result<Response<MemberUpdateResponse>, Status> {
        let etcd = self.for_request(&request);
        let MemberUpdateRequest { id, peer_ur_ls } = request.into_inner();
        let peer_url = only_url(&peer_ur_ls)?;
        let op = Op::SetPeerUrl(SetPeerUrl { id, peer_url });
        etcd.change_member(op, Error::PeerUrlExists).await?;
        let members = self.members_now().await?;
        Ok(Response::new(MemberUpdateResponse { header: self.cluster_header(), members }))
    }

    async fn member_list(
        &self,
        request: Request<MemberListRequest>,
    ) -> Result<Response<MemberListResponse>, Status> {
        let etcd = self.for_request(&request);
        if request.into_inner().linearizable {
            self.catch_up().await?;
            etcd.check_user()?;
        }
        let members = list(&self.handle().members());
        Ok(Response::new(MemberListResponse { header: self.cluster_header(), members }))
    }

    async fn member_promote(
        &self,
        request: Request<MemberPromoteRequest>,
    ) -> Result<Response<MemberPromoteResponse>, Status> {
        let etcd = self.for_request(&request);
        let id = request.into_inner().id;
        self.catch_up().await?;
        match member(&self.handle().members(), id) {
            None => return Err(Error::MemberNotFound.into()),
            Some(member) if !member.learner => return Err(Error::MemberNotLearner.into()),
            Some(_) => {}
        }
        let op = Op::PromoteMember(PromoteMember { id });
        etcd.change_member(op, Error::LearnerNotReady).await?;
        let members = self.members_now().await?;
        Ok(Response::new(MemberPromoteResponse { header: self.cluster_header(), members }))
    }
}

fn list(members: &Members) -> Vec<Member> {
    members.members.iter().map(describe).collect()
}

/// Converts a member to etcd's message. As in etcd, a member that never started has neither a name
/// nor a client URL.
fn describe(member: &proto::Member) -> Member {
    let started = !member.client_url.is_empty();
    Member {
        id: member.id,
        name: if started { format!("metastore-{}", member.id) } else { String::new() },
        peer_ur_ls: vec![member.peer_url.clone()],
        client_ur_ls: if started { vec![member.client_url.clone()] } else { Vec::new() },
        is_learner: member.learner,
    }
}

/// Returns the lowest id above all that were ever used.
fn next_id(members: &Members) -> u64 {
    let present = members.members.iter().map(|member| member.id);
    let removed = members.removed_ids.iter().copied();
    present.chain(removed).max().map_or(1, |last| last.saturating_add(1))
}

/// Returns the peer URL of a request. Members have exactly one here.
fn only_url(urls: &[String]) -> Result<String, Status> {
    match urls {
        // As in etcd, the URL must include the port.
        [url] if names_port(url) => {
            config::normalize_url(url).map_err(|_| Error::BadMemberUrls.into())
        }
        _ => Err(Error::BadMemberUrls.into()),
    }
}

fn names_port(url: &str) -> bool {
    let authority = url.split_once("://").map_or("", |(_, rest)| rest);
    authority.rsplit_once(':').is_some_and(|(_, port)| !port.contains(']'))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ids_are_never_used_twice() {
        let member = |id| proto::Member { id, ..proto::Member::default() };
        let mut members = Members { members: vec![member(1), member(3)], ..Members::default() };
        assert_eq!(next_id(&members), 4);
        members.removed_ids = vec![2, 9];
        assert_eq!(next_id(&members), 10);
        assert_eq!(next_id(&Members::default()), 1);
    }

    #[test]
    fn a_member_has_one_peer_url() {
        let url = |text: &str| text.to_owned();
        assert_eq!(only_url(&[url("http://A:1/")]).ok(), Some(url("http://a:1")));
        for wrong in [
            vec![],
            vec![url("ftp://a:1")],
            vec![url("http://a")],
            vec![url("http://[::1]")],
            vec![url("http://a:1"), url("http://b:1")],
        ] {
            let status = only_url(&wrong).expect_err("refused");
            assert_eq!(status.message(), Error::BadMemberUrls.text());
        }
    }

    #[test]
    fn a_member_that_never_started_has_no_name() {
        let mut member = proto::Member { id: 4, ..proto::Member::default() };
        assert_eq!(describe(&member).name, "");
        assert!(describe(&member).client_ur_ls.is_empty());
        member.client_url = "http://a:1".to_owned();
        assert_eq!(describe(&member).name, "metastore-4");
        assert_eq!(describe(&member).client_ur_ls, ["http://a:1"]);
    }
}
