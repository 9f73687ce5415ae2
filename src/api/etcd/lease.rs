//! The Lease service. Keys attached to a lease are deleted when it expires.

use std::{pin::Pin, sync::Arc};

use futures_util::{Stream, StreamExt as _, stream};
use tonic::{Request, Response, Status, Streaming};

use super::{
    Etcd, MAX_LEASE_TTL_S,
    status::{self, Error},
};
use crate::proto::{
    Caller, GrantLease, LeaseRecord, RevokeLease,
    command::Op,
    etcdserverpb::{
        LeaseGrantRequest, LeaseGrantResponse, LeaseKeepAliveRequest, LeaseKeepAliveResponse,
        LeaseLeasesRequest, LeaseLeasesResponse, LeaseRevokeRequest, LeaseRevokeResponse,
        LeaseStatus, LeaseTimeToLiveRequest, LeaseTimeToLiveResponse, lease_server::Lease,
    },
    outcome::Result as Is,
};
use crate::{api::admission::Admission, machine::Right, node::Enforcement};

/// Maximum number of random lease ids to try, in case an id is already taken.
const DRAWS: usize = 3;

/// Maximum number of concurrent renewals of one stream. Each waits until a quorum has confirmed the
/// leader (ReadIndex), and one round of confirmations serves all of them.
const RENEWALS_AT_ONCE: usize = 64;

/// TTL that [`Lease::lease_time_to_live`] returns for a lease that does not exist.
const NO_TTL: i64 = -1;

type KeepAlives =
    Pin<Box<dyn Stream<Item = Result<LeaseKeepAliveResponse, Status>> + Send + 'static>>;

#[tonic::async_trait]
impl Lease for Etcd {
    async fn lease_grant(
        &self,
        request: Request<LeaseGrantRequest>,
    ) -> Result<Response<LeaseGrantResponse>, Status> {
        let etcd = self.for_request(&request);
        let LeaseGrantRequest { ttl, id } = request.into_inner();
        let (lease, revision) = etcd.grant(id, ttl).await?;
        Ok(Response::new(LeaseGrantResponse {
            header: Some(self.header(revision)),
            id: lease.id,
            ttl: lease.ttl_s,
            error: String::new(),
        }))
    }

    async fn lease_revoke(
        &self,
        request: Request<LeaseRevokeRequest>,
    ) -> Result<Response<LeaseRevokeResponse>, Status> {
        let etcd = self.for_request(&request);
        let LeaseRevokeRequest { id } = request.into_inner();
        let (_, revision) = etcd.submit(Op::RevokeLease(RevokeLease { id })).await?;
        Ok(Response::new(LeaseRevokeResponse { header: Some(self.header(revision)) }))
    }

    type LeaseKeepAliveStream = KeepAlives;

    async fn lease_keep_alive(
        &self,
        request: Request<Streaming<LeaseKeepAliveRequest>>,
    ) -> Result<Response<KeepAlives>, Status> {
        let etcd = self.clone();
        let admission = Arc::new(Admission::of(request.extensions()).clone());
        let renew = move |request: Result<LeaseKeepAliveRequest, Status>| {
            let etcd = etcd.clone();
            let admission = Arc::clone(&admission);
            async move { etcd.renew(request?.id, &admission).await }
        };
        let answers = request.into_inner().map(renew).buffered(RENEWALS_AT_ONCE);
        // The stream ends after the first error.
        let renewing = Some((answers, self.handle().clone()));
        let answers = stream::unfold(renewing, async |renewing| {
            let (mut answers, handle) = renewing?;
            let answer = tokio::select! {
                biased;
                () = handle.until_closing() => Err(Error::Stopped.into()),
                answer = answers.next() => answer?,
            };
            let rest = answer.is_ok().then_some((answers, handle));
            Some((answer, rest))
        });
        Ok(Response::new(Box::pin(answers)))
    }

    async fn lease_time_to_live(
        &self,
        request: Request<LeaseTimeToLiveRequest>,
    ) -> Result<Response<LeaseTimeToLiveResponse>, Status> {
        let etcd = self.for_request(&request);
        let LeaseTimeToLiveRequest { id, keys } = request.into_inner();
        let time = self.handle().lease_time(id).await;
        let time = time.map_err(|rejected| self.rejected(rejected))?;
        let mut answer = LeaseTimeToLiveResponse { id, ttl: NO_TTL, ..Default::default() };
        if time.exists {
            answer.ttl = time.remaining_s;
            answer.granted_ttl = time.granted_ttl_s;
            if keys {
                let view = self.read().await?;
                let requester = etcd.requester.clone();
                let read = move || {
                    let keys = view.lease_keys(id)?;
                    // The lease may have ended since the leader told its time.
                    let exists = !keys.is_empty() || view.lease(id)?.is_some();
                    Ok(requester.may_see(view.auth(), &keys).map(|()| exists.then_some(keys)))
                };
                match etcd.scan(read).await?.map_err(|refused| self.refused(refused))? {
                    Some(keys) => answer.keys = keys,
                    None => (answer.ttl, answer.granted_ttl) = (NO_TTL, 0),
                }
            }
        }
        answer.header = Some(self.header_now()?);
        etcd.answer(answer)
    }

    async fn lease_leases(
        &self,
        request: Request<LeaseLeasesRequest>,
    ) -> Result<Response<LeaseLeasesResponse>, Status> {
        let etcd = self.for_request(&request);
        let view = self.read().await?;
        let requester = etcd.requester.clone();
        let leases = etcd.scan(move || requester.list_leases(&view)).await?;
        let leases = leases.map_err(|refused| self.refused(refused))?;
        let leases = leases.iter().map(|lease| LeaseStatus { id: lease.id }).collect();
        etcd.answer(LeaseLeasesResponse { header: Some(self.header_now()?), leases })
    }
}

impl Etcd {
    /// Grants a lease with a TTL of `ttl_s` seconds, but at least this member's minimum. Chooses a
    /// random id if `id` is 0. Also returns the store's revision.
    pub(super) async fn grant(&self, id: i64, ttl_s: i64) -> Result<(LeaseRecord, u64), Status> {
        if ttl_s > MAX_LEASE_TTL_S {
            return Err(Error::LeaseTtlTooLarge.into());
        }
        let ttl_s = ttl_s.max(self.handle().min_lease_ttl_s());
        let mut draws = if id == 0 { DRAWS } else { 1 };
        loop {
            draws -= 1;
            let id = if id == 0 { rand::random_range(1..=i64::MAX) } else { id };
            match self.submit(Op::GrantLease(GrantLease { id, ttl_s })).await {
                Ok((Is::Lease(lease), revision)) => return Ok((lease, revision)),
                Ok((other, _)) => return Err(status::unexpected(&other)),
                Err(taken) if draws > 0 && taken.message() == Error::LeaseExists.text() => {}
                Err(status) => return Err(status),
            }
        }
    }

    /// Renews a lease for the user of a stream.
    async fn renew(
        &self,
        id: i64,
        admission: &Admission,
    ) -> Result<LeaseKeepAliveResponse, Status> {
        let permit = || self.check_renewer(id, admission);
        let time = self.handle().keep_lease_alive_for(id, permit).await?;
        let time = time.map_err(|rejected| self.rejected(rejected))?;
        let ttl = if time.exists { time.remaining_s } else { 0 };
        Ok(LeaseKeepAliveResponse { header: Some(self.header_now()?), id, ttl })
    }

    /// Returns the user of a renewal. It needs the right to write all keys of the lease, or the lease
    /// would keep them for longer than an administrator wants.
    async fn check_renewer(
        &self,
        id: i64,
        admission: &Admission,
    ) -> Result<Option<Caller>, Status> {
        if self.handle().enforcement() == Enforcement::Off {
            return Ok(None);
        }
        let check = |etcd: &Self| {
            etcd.check_user()?;
            etcd.ruled(etcd.requester.check_lease(&etcd.view()?, Right::Write, id))?;
            Ok(etcd.requester.caller())
        };
        self.check_message("/etcdserverpb.Lease/LeaseKeepAlive", admission, check).await
    }
}
