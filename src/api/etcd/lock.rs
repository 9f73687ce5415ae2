//! The Lock service: locks that are held until they are released or their lease ends.

use bytes::Bytes;
use tokio_util::sync::CancellationToken;
use tonic::{Request, Response, Status};

use super::{
    Etcd, checks,
    line::{self, LEASE_TTL_S, QueueEntry, Taken, Waited},
    status::{self, Error},
};
use crate::api::budget::{Reservation, Resource};
use crate::proto::{
    command::Op,
    etcdserverpb::{DeleteRangeRequest, ResponseHeader},
    outcome::Result as Is,
    v3lockpb::{LockRequest, LockResponse, UnlockRequest, UnlockResponse, lock_server::Lock},
};

/// Error when the lease of a waiting client ends before it gets the lock.
const EXPIRED: &str = "mutex: session is expired";

/// Error of a repeated call whose place is gone, most likely by the earlier call's clean-up.
const PLACE_GIVEN_UP: &str =
    "etcdserver: the key in the queue was deleted, but the lease lives; repeat the call";

#[tonic::async_trait]
impl Lock for Etcd {
    async fn lock(&self, request: Request<LockRequest>) -> Result<Response<LockResponse>, Status> {
        let etcd = self.for_request(&request);
        let LockRequest { name, lease } = request.into_inner();
        let (place, header) = etcd.first_in_line(name, lease, None, EXPIRED).await?;
        Ok(Response::new(LockResponse { header: Some(header), key: place.key }))
    }

    async fn unlock(
        &self,
        request: Request<UnlockRequest>,
    ) -> Result<Response<UnlockResponse>, Status> {
        let etcd = self.for_request(&request);
        let UnlockRequest { key } = request.into_inner();
        let delete = DeleteRangeRequest { key, ..DeleteRangeRequest::default() };
        checks::delete_range(&delete)?;
        checks::size(&delete, self.shared.limits.max_request_bytes)?;
        match etcd.submit(Op::DeleteRange(delete)).await.map_err(line::of_own_client)? {
            (Is::DeleteRange(_), revision) => {
                Ok(Response::new(UnlockResponse { header: Some(self.header(revision)) }))
            }
            (other, _) => Err(status::unexpected(&other)),
        }
    }
}

impl Etcd {
    /// Waits until the caller is first in the queue. Returns `expired` as the error if its lease
    /// ends before that. Only a campaign has a `value`.
    ///
    /// If the caller disconnects, a place that this call has created is deleted. A task of its own does
    /// the work, because a write in progress cannot be cancelled. The task holds its permit until it has
    /// cleaned up, not only while the caller waits for it.
    pub(super) async fn first_in_line(
        &self,
        name: Bytes,
        lease: i64,
        value: Option<Bytes>,
        expired: &'static str,
    ) -> Result<(QueueEntry, ResponseHeader), Status> {
        self.may_queue(&line::prefix(&name)).map_err(line::of_own_client)?;
        let turn = self.requester.client().reserve(Resource::LockWaits, 1)?;
        let given_up = CancellationToken::new();
        let etcd = self.clone();
        let waiting = LockWait { etcd, given_up: given_up.clone(), expired, _turn: turn };
        let _caller = given_up.drop_guard();
        let waited = tokio::spawn(waiting.run(name, lease, value));
        tokio::select! {
            biased;
            waited = waited => match waited {
                Ok(waited) => waited.map_err(line::of_own_client),
                Err(_) => Err(Error::Stopped.into()),
            },
            // Returned at once, as if the caller had disconnected: cleaning up may take longer than
            // the connection lasts.
            () = self.handle().until_closing() => Err(Error::Stopped.into()),
        }
    }
}

/// Wait of one caller.
struct LockWait {
    etcd: Etcd,
    /// Cancelled when the caller is gone.
    given_up: CancellationToken,
    expired: &'static str,
    _turn: Reservation,
}

impl LockWait {
    /// Waits with the caller's lease. If the caller has none, waits with a newly granted one, which
    /// is revoked if the wait fails.
    async fn run(
        self,
        name: Bytes,
        lease: i64,
        value: Option<Bytes>,
    ) -> Result<(QueueEntry, ResponseHeader), Status> {
        if lease != 0 {
            return self.wait(&name, lease, value).await;
        }
        self.check_caller()?;
        let granted = self.etcd.grant(0, LEASE_TTL_S).await?.0.id;
        let waited = self.wait(&name, granted, value).await;
        if waited.is_err() {
            self.etcd.leave(Taken::Lease(granted)).await;
        }
        waited
    }

    async fn wait(
        &self,
        name: &[u8],
        lease: i64,
        value: Option<Bytes>,
    ) -> Result<(QueueEntry, ResponseHeader), Status> {
        self.check_caller()?;
        let place = self.etcd.enter(name, lease, value.clone().unwrap_or_default()).await?;
        let waited = self.given_up.run_until_cancelled(self.etcd.wait(&place, value)).await;
        let status = match (self.check_caller(), waited) {
            // The caller would not receive a success.
            (Err(gone), _) => gone,
            (Ok(()), Some(Ok(Waited::First(revision)))) => {
                return Ok((place, self.etcd.header(revision)));
            }
            (Ok(()), Some(Ok(Waited::Gone))) => self.place_gone(&place),
            (Ok(()), Some(Err(status))) => status,
            (Ok(()), None) => caller_gone(),
        };
        self.etcd.leave(Taken::QueueEntry(&place)).await;
        Err(status)
    }

    /// Returns the error for a place that was deleted. A caller gives up its session if that is said to
    /// have expired. Queuing again here would be unsafe: the caller may be gone unnoticed, and have
    /// deleted the key by an Unlock at another member.
    fn place_gone(&self, place: &QueueEntry) -> Status {
        match self.etcd.view().and_then(|view| self.etcd.sound(view.lease(place.lease))) {
            Ok(Some(_)) if place.is_exposed_to_cleanup() => Status::unavailable(PLACE_GIVEN_UP),
            Ok(_) => Status::unknown(self.expired),
            Err(status) => status,
        }
    }

    /// Returns an error if the caller is gone, so that no further work begins for it.
    fn check_caller(&self) -> Result<(), Status> {
        if self.given_up.is_cancelled() { Err(caller_gone()) } else { Ok(()) }
    }
}

fn caller_gone() -> Status {
    Status::cancelled("the client cancelled the request")
}
