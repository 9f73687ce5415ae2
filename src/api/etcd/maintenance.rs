//! The Maintenance service: alarms, status, hashes, defragmentation, snapshots and leadership
//! transfer.

mod downgrade;

use std::time::Duration;

use tonic::{Request, Response, Status};

use super::{Etcd, status::Error};
use crate::{
    error::Rejected,
    machine::member,
    proto::{
        SetAlarm,
        command::Op,
        etcdserverpb::{
            AlarmMember, AlarmRequest, AlarmResponse, AlarmType, DefragmentRequest,
            DefragmentResponse, DowngradeRequest, DowngradeResponse, HashKvRequest, HashKvResponse,
            HashRequest, HashResponse, MoveLeaderRequest, MoveLeaderResponse, SnapshotRequest,
            StatusRequest, StatusResponse, alarm_request::AlarmAction,
            maintenance_server::Maintenance,
        },
        outcome::Result as Is,
    },
    storage::rocks::bulk_read,
};

pub use downgrade::cluster_version;

/// Version of etcd whose API clients can rely on. Some clients check it before they use a feature.
pub const ETCD_VERSION: &str = "3.7.1";

/// Time that `Defragment` waits for the rewrite of the data, which continues afterwards.
const DEFRAGMENT_TIMEOUT: Duration = Duration::from_secs(2);

impl Etcd {
    /// Returns the error of a member that is not ready, with the reason.
    pub(super) fn not_ready(&self, rejected: Rejected) -> Status {
        match rejected {
            Rejected::NotApplied(why) if !self.handle().leadership().stopping => {
                super::status::not_ready(&why)
            }
            other => self.rejected(other),
        }
    }
}

#[tonic::async_trait]
impl Maintenance for Etcd {
    async fn alarm(
        &self,
        request: Request<AlarmRequest>,
    ) -> Result<Response<AlarmResponse>, Status> {
        let etcd = self.for_request(&request);
        let request = request.into_inner();
        let (action, kind) = (request.action(), request.alarm());
        let (alarms, revision) = match action {
            AlarmAction::Get => {
                self.catch_up().await?;
                etcd.refreshed().await?.check_user()?;
                let view = self.examine()?;
                let revision = self.sound(view.revision())?;
                let mut alarms = self.sound(view.alarms())?.alarms;
                // As in etcd, the member in the request selects nothing.
                alarms.retain(|alarm| kind == AlarmType::None || alarm.alarm() == kind);
                (alarms, revision)
            }
            AlarmAction::Activate | AlarmAction::Deactivate => {
                etcd.confirm_admin().await?;
                let (member, alarm) = (request.member_id, request.alarm);
                let active = action == AlarmAction::Activate;
                let op = Op::SetAlarm(SetAlarm { member, alarm, active });
                match etcd.submit(op).await? {
                    // As in etcd, the response names a raised alarm even if it was raised before.
                    (Is::Alarms(_), revision) if active && kind != AlarmType::None => {
                        (vec![AlarmMember { member_id: member, alarm }], revision)
                    }
                    (Is::Alarms(changed), revision) => (changed.alarms, revision),
                    (other, _) => return Err(super::status::unexpected(&other)),
                }
            }
        };
        Ok(Response::new(AlarmResponse { header: Some(self.header(revision)), alarms }))
    }

    async fn status(
        &self,
        _request: Request<StatusRequest>,
    ) -> Result<Response<StatusResponse>, Status> {
        // The size that the quota counts: the data without the Raft log. It is at least 1, because
        // etcdctl divides by it.
        let size = self.handle().state_size_bytes().map_err(|rejected| self.not_ready(rejected))?;
        let size = i64::try_from(size).unwrap_or(i64::MAX).max(1);
        let used = self.handle().state_used_bytes().await.and_then(|used| i64::try_from(used).ok());
        let status = self.handle().status();
        let members = self.handle().members();
        let mut errors = Vec::new();
        if status.leader_id == 0 {
            errors.push(Error::NoLeader.text().to_owned());
        }
        errors.extend(status.doubt.clone());
        // Earlier releases of etcd end the text with a space, and 3.7 does not.
        let end = if self.is_started_as_etcd() { "" } else { " " };
        errors.extend(self.handle().alarms().alarms.iter().map(|alarm| {
            format!("memberID:{} alarm:{}{end}", alarm.member_id, alarm.alarm().as_str_name())
        }));
        Ok(Response::new(StatusResponse {
            header: Some(self.header(status.revision)),
            version: ETCD_VERSION.to_owned(),
            db_size: size,
            db_size_in_use: used.map_or(size, |used| used.clamp(1, size)),
            leader: status.leader_id,
            raft_index: status.commit_index,
            raft_term: status.term,
            raft_applied_index: status.applied_index,
            errors,
            is_learner: status.learner,
            storage_version: cluster_version(&members).to_owned(),
            downgrade_info: Some(downgrade::info(&members)),
            db_size_quota: i64::try_from(self.shared.limits.quota_backend_bytes)
                .unwrap_or(i64::MAX),
        }))
    }

    async fn defragment(
        &self,
        request: Request<DefragmentRequest>,
    ) -> Result<Response<DefragmentResponse>, Status> {
        self.for_request(&request).check_admin()?;
        if self.is_started_as_etcd() {
            // Scripts for etcd read the new size right after the answer.
            self.reclaim().await?;
            return Ok(Response::new(DefragmentResponse::default()));
        }
        let Ok(turn) = self.shared.reclaiming.clone().try_acquire_owned() else {
            // A rewrite is already running, and a second one is not needed.
            return Ok(Response::new(DefragmentResponse::default()));
        };
        let handle = self.handle().clone();
        let reclaiming = tokio::task::spawn_blocking(move || {
            let _turn = turn;
            handle.reclaim_space()
        });
        match tokio::time::timeout(DEFRAGMENT_TIMEOUT, reclaiming).await {
            Ok(Ok(Err(rejected))) => Err(self.rejected(rejected)),
            Ok(Err(_)) => Err(Error::Stopped.into()),
            Ok(Ok(Ok(()))) | Err(_) => Ok(Response::new(DefragmentResponse::default())),
        }
    }

    async fn hash(&self, request: Request<HashRequest>) -> Result<Response<HashResponse>, Status> {
        self.for_request(&request).check_admin()?;
        let view = self.examine()?;
        let hash = self.scan(move || bulk_read(|| view.hash())).await?;
        let (first, _) = hash.hash.split_first_chunk().unwrap_or((&[0; 4], &[]));
        Ok(Response::new(HashResponse {
            header: Some(self.header(hash.revision)),
            hash: u32::from_be_bytes(*first),
        }))
    }

    async fn hash_kv(
        &self,
        request: Request<HashKvRequest>,
    ) -> Result<Response<HashKvResponse>, Status> {
        self.for_request(&request).check_admin()?;
        self.hash_keys(request.into_inner().revision).await.map(Response::new)
    }

    type SnapshotStream = super::snapshot::Chunks;

    async fn snapshot(
        &self,
        request: Request<SnapshotRequest>,
    ) -> Result<Response<Self::SnapshotStream>, Status> {
        self.for_request(&request).snapshot_chunks().await.map(Response::new)
    }

    async fn move_leader(
        &self,
        request: Request<MoveLeaderRequest>,
    ) -> Result<Response<MoveLeaderResponse>, Status> {
        self.for_request(&request).refreshed().await?.check_admin()?;
        let target = request.into_inner().target_id;
        let leadership = self.handle().leadership();
        if leadership.leader_id != leadership.member_id {
            return Err(Error::NotLeader.into());
        }
        let members = self.handle().members();
        if member(&members, target).is_none_or(|member| member.learner) {
            return Err(Error::BadLeaderTransferee.into());
        }
        match self.handle().transfer_leader(target).await {
            Ok(()) => Ok(Response::new(MoveLeaderResponse::default())),
            Err(Rejected::Conflict(_)) => Err(Error::TimeoutLeaderTransfer.into()),
            Err(rejected) => Err(self.rejected(rejected)),
        }
    }

    async fn downgrade(
        &self,
        request: Request<DowngradeRequest>,
    ) -> Result<Response<DowngradeResponse>, Status> {
        self.for_request(&request).change_version(request.into_inner()).await.map(Response::new)
    }
}
