//! metastore's own service `Standby`: the role of the cluster, for operators and for its standbys.

use tonic::{Request, Response, Status};

use super::{Etcd, status};
use crate::{
    error::Rejected,
    proto::{
        KeysChecksum, SetRole, StandbyQuery, StandbyStatus, Users, command::Op,
        outcome::Result as Is, set_role, standby_server::Standby,
    },
};

impl Etcd {
    fn standby_status(&self) -> Result<Response<StandbyStatus>, Status> {
        self.handle().standby_status().map(Response::new).map_err(|why| self.rejected(why))
    }
}

#[tonic::async_trait]
impl Standby for Etcd {
    async fn status(&self, _: Request<StandbyQuery>) -> Result<Response<StandbyStatus>, Status> {
        self.standby_status()
    }

    async fn describe(
        &self,
        request: Request<StandbyQuery>,
    ) -> Result<Response<StandbyStatus>, Status> {
        self.read().await?;
        self.for_request(&request).refreshed().await?.check_user()?;
        self.standby_status()
    }

    async fn change(&self, request: Request<SetRole>) -> Result<Response<StandbyStatus>, Status> {
        let etcd = self.for_request(&request);
        etcd.confirm_admin().await?;
        let change = request.into_inner();
        let is_forced = matches!(change.request, Some(set_role::Request::ForceUnfreeze(_)));
        let state = self.standby_status()?.into_inner().replication.unwrap_or_default();
        // The cluster would take writes only until it has found its successor again.
        if is_forced && state.successor.is_some() && self.handle().has_source() {
            let why = "restart the members without --follow first".to_owned();
            return Err(self.rejected(Rejected::Conflict(why)));
        }
        let op = Op::SetRole(change);
        let submitted = etcd.submit_audited(etcd.requester.caller(), op).await;
        // The reason may be a member of an earlier version, which etcd's errors cannot name.
        match submitted.map_err(|why| self.not_ready(why))?.result {
            Some(Is::Done(_)) => {}
            Some(Is::Conflict(why)) => return Err(self.rejected(Rejected::Conflict(why))),
            Some(Is::Refused(why)) => return Err(self.refused(why.try_into().unwrap_or_default())),
            other => return Err(status::unexpected(&other)),
        }
        // The change is applied, so a failure here must not look like a refusal.
        let unknown = |why: Rejected| self.rejected(Rejected::Unknown(why.to_string()));
        self.handle().catch_up().await.map_err(unknown)?;
        self.standby_status()
    }

    async fn export_users(
        &self,
        request: Request<StandbyQuery>,
    ) -> Result<Response<Users>, Status> {
        let view = self.read().await?;
        let etcd = self.for_request(&request).refreshed().await?;
        // The caller is checked against the very users that it gets.
        let auth = view.auth().get();
        auth.check_admin(etcd.requester.caller().as_ref()).map_err(|why| self.refused(why))?;
        etcd.answer(auth.export())
    }

    async fn checksum(
        &self,
        request: Request<StandbyQuery>,
    ) -> Result<Response<KeysChecksum>, Status> {
        self.for_request(&request).check_admin()?;
        let hash = self.etcd_hash(0).await?;
        let revision = hash.hashed_revision;
        Ok(Response::new(KeysChecksum { revision, compacted: hash.compacted, hash: hash.hash }))
    }
}
