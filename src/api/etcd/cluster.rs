//! The Cluster service: lists and changes the members of the cluster.
//!
//! A new member's id is the lowest number above all that were ever used or, with etcd's command
//! line, a hash. A new member always joins as a learner. Unless it was requested as one, it is listed
//! as a voter, and is promoted automatically once it has caught up.

mod reconfig;

use std::time::{Duration, UNIX_EPOCH};

use tonic::{Request, Response, Status};

use super::{Etcd, status::Error};
use crate::{
    config,
    lifecycle::ASSIGNED_IDS,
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
        split_urls,
    },
};

/// Maximum number of attempts to add a member, in case concurrent additions take its id.
const MAX_ATTEMPTS: usize = 8;

/// Maximum number of permanent learners without `--max-learners`.
const MAX_LEARNERS: usize = 1;

/// Maximum time to wait until this member has applied a change, which may have cost the quorum.
const CHANGE_WAIT: Duration = Duration::from_secs(1);

impl Etcd {
    /// Returns a header without a revision, as in etcd's Cluster service.
    fn cluster_header(&self) -> Option<ResponseHeader> {
        Some(self.header(0))
    }

    /// Submits a membership change. Returns `conflict` as the error if the change conflicts with
    /// the current members.
    async fn change_member(&self, op: Op, conflict: Error) -> Result<proto::Member, Status> {
        self.confirm_admin().await?;
        match self.submit_audited(None, op).await {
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

    /// Returns the members after a change of one of them. The change is applied, so the answer must
    /// not fail if this member cannot catch up.
    async fn members_after(&self, changed: &proto::Member) -> Vec<Member> {
        let _stale_otherwise = tokio::time::timeout(CHANGE_WAIT, self.catch_up()).await;
        let mut members = list(&self.handle().members());
        members.retain(|member| member.id != changed.id);
        members.insert(members.partition_point(|member| member.id < changed.id), describe(changed));
        members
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
        let urls = peer_urls(&request.peer_ur_ls)?;
        let own = self.handle().etcd_member();
        etcd.confirm_admin().await?;
        reconfig::check_add(self.handle(), request.is_learner)?;
        for _ in 0..MAX_ATTEMPTS {
            self.catch_up().await?;
            let members = self.handle().members();
            if members
                .members
                .iter()
                .flat_map(proto::Member::peer_urls)
                .any(|url| urls.contains(&url))
            {
                return Err(Error::PeerUrlExists.into());
            }
            let learners = members.members.iter().filter(|member| member.stays_learner());
            let max_learners = own.map_or(MAX_LEARNERS, |own| own.max_learners);
            if request.is_learner && learners.count() >= max_learners {
                return Err(Error::TooManyLearners.into());
            }
            let (peer_url, more_peer_urls) = split_urls(&urls);
            let op = Op::AddMember(AddMember {
                id: if own.is_some() { hashed_id(&urls) } else { next_id(&members) },
                peer_url,
                more_peer_urls,
                promote_when_caught_up: !request.is_learner,
            });
            match etcd.change_member(op, Error::MemberExists).await {
                Ok(added) => {
                    return Ok(Response::new(MemberAddResponse {
                        header: self.cluster_header(),
                        member: Some(describe(&added)),
                        members: self.members_after(&added).await,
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
        let id = request.into_inner().id;
        etcd.confirm_admin().await?;
        reconfig::check_remove(self.handle(), id)?;
        let op = Op::RemoveMember(RemoveMember { id });
        etcd.change_member(op, Error::NotEnoughStarted).await?;
        // A removed member cannot catch up any more. The removal has succeeded either way.
        if id != self.handle().leadership().member_id {
            let _stale_otherwise = tokio::time::timeout(CHANGE_WAIT, self.catch_up()).await;
        }
        let mut members = list(&self.handle().members());
        members.retain(|member| member.id != id);
        Ok(Response::new(MemberRemoveResponse { header: self.cluster_header(), members }))
    }

    async fn member_update(
        &self,
        request: Request<MemberUpdateRequest>,
    ) -> Result<Response<MemberUpdateResponse>, Status> {
        let etcd = self.for_request(&request);
        let MemberUpdateRequest { id, peer_ur_ls } = request.into_inner();
        let (peer_url, more_peer_urls) = split_urls(&peer_urls(&peer_ur_ls)?);
        let op = Op::SetPeerUrl(SetPeerUrl { id, peer_url, more_peer_urls });
        let changed = etcd.change_member(op, Error::PeerUrlExists).await?;
        let members = self.members_after(&changed).await;
        Ok(Response::new(MemberUpdateResponse { header: self.cluster_header(), members }))
    }

    async fn member_list(
        &self,
        request: Request<MemberListRequest>,
    ) -> Result<Response<MemberListResponse>, Status> {
        let etcd = self.for_request(&request);
        if request.into_inner().linearizable {
            self.catch_up().await?;
            etcd.refreshed().await?.check_user()?;
        }
        let members = list(&self.handle().members());
        // Clients would take an empty list for their new endpoints.
        if members.is_empty() {
            return Err(Error::NoLeader.into());
        }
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
        let changed = etcd.change_member(op, Error::LearnerNotReady).await?;
        let members = self.members_after(&changed).await;
        Ok(Response::new(MemberPromoteResponse { header: self.cluster_header(), members }))
    }
}

fn list(members: &Members) -> Vec<Member> {
    members.members.iter().map(describe).collect()
}

/// Converts a member to etcd's message. As in etcd, a member that never started has neither a name
/// nor a client URL. The same holds until a member that was added as a voter has its vote, because
/// scripts count on the vote of a member that is listed as started.
fn describe(member: &proto::Member) -> Member {
    if member.learner && !member.stays_learner() {
        return Member { id: member.id, peer_ur_ls: member.peer_urls(), ..Member::default() };
    }
    let is_unnamed = member.name.is_empty() && !member.client_url.is_empty();
    Member {
        id: member.id,
        name: if is_unnamed { format!("metastore-{}", member.id) } else { member.name.clone() },
        peer_ur_ls: member.peer_urls(),
        client_ur_ls: member.client_urls(),
        is_learner: member.stays_learner(),
    }
}

/// Returns the lowest id above all that were ever used, except those that the cluster has assigned
/// by itself.
fn next_id(members: &Members) -> u64 {
    let present = members.members.iter().map(|member| member.id);
    let removed = members.removed_ids.iter().copied();
    let chosen = present.chain(removed).filter(|id| !ASSIGNED_IDS.contains(id));
    chosen.max().map_or(1, |last| last.saturating_add(1))
}

/// Returns a hash of the URLs and the time, so that a member that is added again gets another id.
fn hashed_id(urls: &[String]) -> u64 {
    let now = UNIX_EPOCH.elapsed().unwrap_or_default();
    config::derive_member_id(urls, &now.as_nanos().to_string())
}

/// Returns the normalized peer URLs of a request.
fn peer_urls(urls: &[String]) -> Result<Vec<String>, Error> {
    config::member_urls(urls).map_err(|_| Error::BadMemberUrls)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ids_are_never_used_twice() {
        let member = |id| proto::Member { id, ..proto::Member::default() };
        let mut members = Members { members: vec![member(1), member(3)], ..Members::default() };
        assert_eq!(next_id(&members), 4);
        members.removed_ids = vec![2, 9, ASSIGNED_IDS.start];
        assert_eq!(next_id(&members), 10);
        assert_eq!(next_id(&Members::default()), 1);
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
