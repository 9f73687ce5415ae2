//! Calls to one member of the source: etcd's API, and for a metastore also its service `Standby`.

use std::{
    io,
    path::{Path, PathBuf},
    rc::Rc,
};

use bytes::Bytes;
use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use metastore_client::{Client, Error, Mode};
use prost::Message;

use super::{source::probe, users, watch::SpooledWatch};
use crate::{
    machine::read_users,
    proto::{
        Fence, GrantedLease, KeysChecksum, SetRole, StandbyQuery, StandbyStatus, Successor, Users,
        etcdserverpb::{
            AlarmRequest, AlarmResponse, AlarmType, Compare, HashKvRequest, HashKvResponse,
            LeaseLeasesRequest, LeaseLeasesResponse, LeaseTimeToLiveRequest,
            LeaseTimeToLiveResponse, MemberListRequest, MemberListResponse, PutRequest,
            RangeRequest, RangeResponse, RequestOp, ResponseHeader, SnapshotRequest,
            SnapshotResponse, StatusRequest, StatusResponse, TxnRequest, TxnResponse,
            alarm_request::AlarmAction,
            compare::{CompareResult, TargetUnion},
            request_op,
        },
        set_role::Request,
    },
    standby::{Description, Kind, Link, Trouble, Worked},
    storage::{DiskSpace, Paced, SnapshotWriter, bolt::Reader},
};

/// Number of calls that one task has in flight. A source may be a continent away.
pub(super) const CALLS_AT_ONCE: usize = 64;

/// The first of all keys, for requests whose key does not matter.
pub(super) const ANY_KEY: Bytes = Bytes::from_static(b"\0");

/// Connection to one member of the source. Clones share it.
#[derive(Clone)]
pub(super) struct SourceLink {
    client: Rc<Client>,
    kind: Kind,
    cluster_id: u64,
    has_auth_revision: bool,
    pub scratch_dir: PathBuf,
}

impl SourceLink {
    /// Connects to the member of a client, and finds out what it runs.
    pub async fn open(mut client: Client, scratch_dir: PathBuf) -> Worked<(Self, Description)> {
        // The tasks decide what to repeat, and at which member.
        client.repeats = false;
        let status = client.call(Mode::Local, "Maintenance/Status", StatusRequest {}).await;
        let status: StatusResponse = status.map_err(|error| failed(&client, &error))?;
        let mut own_service = client.share();
        let asked = own_service.call(Mode::Local, "metastore.v1.Standby/Status", StandbyQuery {});
        let kind = match asked.await {
            Ok(StandbyStatus { .. }) => Kind::Metastore,
            Err(error) if !error.is_unsupported() => return Err(failed(&client, &error)),
            Err(_) if is_metastore(client.fork()).await => Kind::EarlierMetastore,
            Err(_) => Kind::Etcd,
        };
        let link = Self {
            client: Rc::new(client),
            kind,
            cluster_id: status.header.unwrap_or_default().cluster_id,
            has_auth_revision: !status.version.starts_with("3.4."),
            scratch_dir,
        };
        let source = link.describe().await?;
        Ok((link, source))
    }

    /// Returns a client for one call.
    pub fn client(&self) -> Client {
        self.client.share()
    }

    /// Returns the problem for a call that has failed.
    pub fn failed(&self, error: &Error) -> Trouble {
        failed(&self.client, error)
    }

    /// Calls a method.
    pub async fn call<Q, A>(&self, mode: Mode, method: &str, request: Q) -> Worked<A>
    where
        Q: Message + Clone + 'static,
        A: Message + Default + 'static,
    {
        self.client().call(mode, method, request).await.map_err(|error| self.failed(&error))
    }

    /// Checks that an answer is from the same cluster: a broken connection is opened again unseen.
    pub fn check(&self, header: Option<ResponseHeader>) -> Worked<ResponseHeader> {
        let header = header.unwrap_or_default();
        self.check_id(header.cluster_id).map(|()| header)
    }

    fn check_id(&self, cluster_id: u64) -> Worked<()> {
        if cluster_id == self.cluster_id {
            return Ok(());
        }
        Err(format!("another cluster answers at {}", self.client.endpoint()).into())
    }

    /// Calls a method of a metastore's service `Standby`.
    async fn call_own<Q, A>(&self, mode: Mode, method: &str, request: Q) -> Worked<A>
    where
        Q: Message + Clone + 'static,
        A: Message + Default + 'static,
    {
        self.call(mode, &format!("metastore.v1.Standby/{method}"), request).await
    }

    async fn set_role(&self, request: Request) -> Worked<()> {
        let change = SetRole { request: Some(request) };
        let status: StandbyStatus = self.call_own(Mode::Write, "Change", change).await?;
        self.check_id(status.cluster_id)
    }

    /// Lists, raises or disarms CORRUPT alarms. Returns the IDs in the answer.
    async fn alarm(&self, action: AlarmAction, member_id: u64) -> Worked<Vec<u64>> {
        // The answer of etcd 3.4 names no cluster.
        self.describe().await?;
        let alarm = AlarmType::Corrupt.into();
        let request = AlarmRequest { action: action.into(), member_id, alarm };
        let answer: AlarmResponse = self.call(Mode::Read, "Maintenance/Alarm", request).await?;
        Ok(answer.alarms.iter().filter(|it| it.alarm == alarm).map(|it| it.member_id).collect())
    }
}

fn failed(client: &Client, error: &Error) -> Trouble {
    let needs_root = ["user name is empty", "permission denied", "authentication failed"];
    let remedy = match needs_root.iter().any(|text| error.says(text)) {
        true => "; --follow-user or --follow-cert must name a user with the role root",
        false => "",
    };
    format!("the source at {} fails: {}{remedy}", client.endpoint(), error.what).into()
}

/// Returns whether a member serves metastore's HTTP API. etcd may close the connection for the
/// question, so the client must have one of its own.
async fn is_metastore(mut client: Client) -> bool {
    let connected = client.call::<_, ()>(Mode::Local, "Maintenance/Status", StatusRequest {}).await;
    connected.is_ok() && client.page("/-/status").await.is_ok_and(|page| page.is_some())
}

impl Link for SourceLink {
    type Watch = SpooledWatch;

    fn cluster_id(&self) -> u64 {
        self.cluster_id
    }

    async fn describe(&self) -> Worked<Description> {
        let Self { kind, cluster_id, .. } = *self;
        if kind == Kind::Metastore {
            let status: StandbyStatus =
                self.call_own(Mode::Read, "Describe", StandbyQuery {}).await?;
            self.check_id(status.cluster_id)?;
            let replication = status.replication.unwrap_or_default();
            return Ok(Description { kind, cluster_id, revision: status.revision, replication });
        }
        let request = RangeRequest { key: ANY_KEY, count_only: true, ..RangeRequest::default() };
        let answer: RangeResponse = self.call(Mode::Read, "KV/Range", request).await?;
        let revision = self.check(answer.header)?.revision.cast_unsigned();
        Ok(Description { kind, cluster_id, revision, replication: Default::default() })
    }

    async fn watch(&self, from: u64) -> Worked<SpooledWatch> {
        SpooledWatch::open(self.clone(), from).await
    }

    async fn snapshot(&self) -> Worked<Reader> {
        // etcd sends the member's own state, which this brings up to date.
        self.describe().await?;
        let requests = || stream::iter([SnapshotRequest {}]);
        let opened = self.client().stream(Mode::Patient, "Maintenance/Snapshot", requests).await;
        let (first, mut rest) = opened.map_err(|error| self.failed(&error))?;
        let SnapshotResponse { remaining_bytes, .. } = first;
        let free = DiskSpace::of(&self.scratch_dir).map_or(u64::MAX, |disk| disk.free);
        if free.saturating_sub(remaining_bytes) < 2 * DiskSpace::MIN_FREE {
            let problem = format!("the source's snapshot of {remaining_bytes} bytes finds no room");
            return Err(problem.into());
        }
        let unwritable = |cause: io::Error| format!("cannot store the source's snapshot: {cause}");
        let file = tempfile::tempfile_in(&self.scratch_dir).map_err(unwritable)?;
        let mut writer = SnapshotWriter::new(Paced::new(file.try_clone().map_err(unwritable)?));
        writer.take(&first.blob).map_err(unwritable)?;
        while let Some(next) = rest.message().await.map_err(|it| self.failed(&it.into()))? {
            writer.take(&next.blob).map_err(unwritable)?;
        }
        if !writer.is_right() {
            return Err("the source's snapshot has a wrong checksum".into());
        }
        writer.finish().map_err(unwritable)?;
        // The stream names no cluster.
        self.describe().await?;
        let reader = Reader::from_file(file, Path::new("the source's snapshot"));
        Ok(reader.map_err(|error| error.to_string())?)
    }

    async fn compacted(&self, known: u64) -> Worked<u64> {
        // A watch alone would tell, but without a compaction etcd would search its whole history.
        let revision = known.max(1).cast_signed();
        let request =
            RangeRequest { key: ANY_KEY, revision, serializable: true, ..Default::default() };
        match self.client().call(Mode::Local, "KV/Range", request).await {
            Ok(RangeResponse { .. }) => Ok(known),
            Err(error) if error.says("future revision") => Ok(known),
            Err(error) if error.says("has been compacted") => {
                super::watch::compaction_after(self, revision).await
            }
            Err(error) => Err(self.failed(&error)),
        }
    }

    async fn leases(&self) -> Worked<Vec<i64>> {
        // etcd lists the member's own leases, which this brings up to date.
        self.describe().await?;
        let answer: LeaseLeasesResponse =
            self.call(Mode::Read, "Lease/LeaseLeases", LeaseLeasesRequest {}).await?;
        self.check(answer.header)?;
        Ok(answer.leases.iter().map(|lease| lease.id).collect())
    }

    async fn granted_ttls(&self, ids: &[i64]) -> Worked<Vec<GrantedLease>> {
        let ask = async |id| {
            let request = LeaseTimeToLiveRequest { id, keys: false };
            let answer: LeaseTimeToLiveResponse =
                self.call(Mode::Read, "Lease/LeaseTimeToLive", request).await?;
            self.check(answer.header)?;
            // The remaining time of a lease that the fence keeps from ending may be negative.
            Ok((answer.granted_ttl > 0).then_some(GrantedLease { id, ttl_s: answer.granted_ttl }))
        };
        let answers = stream::iter(ids.iter().copied()).map(ask).buffered(CALLS_AT_ONCE);
        answers.try_filter_map(async |granted| Ok(granted)).try_collect().await
    }

    async fn users_version(&self, was_enabled: bool) -> Worked<Bytes> {
        match self.has_auth_revision {
            true => users::auth_status(self).await,
            false => users::digest(self, was_enabled).await,
        }
    }

    fn has_auth_revision(&self) -> bool {
        self.has_auth_revision
    }

    async fn users(&self) -> Worked<Users> {
        if self.kind != Kind::Metastore {
            // No call of etcd returns the hash of a password.
            return Ok(read_users(&self.snapshot().await?)?);
        }
        let users = self.call_own(Mode::Read, "ExportUsers", StandbyQuery {}).await?;
        self.describe().await.map(|_| users)
    }

    async fn checksum(&self) -> Worked<KeysChecksum> {
        self.describe().await?;
        if self.kind == Kind::Metastore {
            return self.call_own(Mode::Patient, "Checksum", StandbyQuery {}).await;
        }
        let request = HashKvRequest { revision: 0 };
        let answer: HashKvResponse =
            self.call(Mode::Patient, "Maintenance/HashKV", request).await?;
        let header = self.check(answer.header)?;
        // Before 3.6, only the header tells the revision. -1 stands for no compaction.
        let revision =
            if answer.hash_revision > 0 { answer.hash_revision } else { header.revision };
        let compacted = answer.compact_revision.max(0).cast_unsigned();
        Ok(KeysChecksum { revision: revision.cast_unsigned(), compacted, hash: answer.hash })
    }

    async fn fences(&self) -> Worked<Vec<u64>> {
        match self.kind {
            Kind::Metastore => Ok(self.describe().await?.replication.fences),
            _ => self.alarm(AlarmAction::Get, 0).await,
        }
    }

    async fn raise_fence(&self, fence: Fence) -> Worked<()> {
        if self.kind == Kind::Metastore {
            return self.set_role(Request::RaiseFence(fence)).await;
        }
        self.alarm(AlarmAction::Activate, fence.id).await.map(drop)
    }

    async fn obeys_fences(&self) -> Worked<bool> {
        if self.kind == Kind::Metastore {
            return Ok(true);
        }
        // No key has a version below 0, so the transaction can have no effect.
        let never = Compare {
            key: ANY_KEY,
            result: CompareResult::Less.into(),
            target_union: Some(TargetUnion::Version(0)),
            ..Compare::default()
        };
        let put =
            request_op::Request::RequestPut(PutRequest { key: ANY_KEY, ..Default::default() });
        let success = vec![RequestOp { request: Some(put) }];
        let request = TxnRequest { compare: vec![never], success, failure: Vec::new() };
        match self.client().call(Mode::Write, "KV/Txn", request).await {
            Ok(TxnResponse { .. }) => Ok(false),
            Err(error) if error.says("corrupt cluster") => Ok(true),
            Err(error) => Err(self.failed(&error)),
        }
    }

    async fn lift_fence(&self, fence: u64) -> Worked<()> {
        match self.kind {
            Kind::Metastore => self.set_role(Request::LiftFence(fence)).await,
            _ => self.alarm(AlarmAction::Deactivate, fence).await.map(drop),
        }
    }

    async fn hand_over(&self, successor: Successor) -> Worked<()> {
        self.set_role(Request::HandOver(successor)).await
    }

    async fn reachable_peer_urls(&self) -> Worked<Vec<String>> {
        let request = MemberListRequest { linearizable: true };
        let answer: MemberListResponse =
            self.call(Mode::Read, "Cluster/MemberList", request).await?;
        self.check(answer.header)?;
        let urls: Vec<_> =
            answer.members.into_iter().flat_map(|member| member.peer_ur_ls).collect();
        Ok(if probe(&urls).await.iter().all(Result::is_ok) { urls } else { Vec::new() })
    }
}
