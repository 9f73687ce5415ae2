//! The Election service: leader election among clients. A leader leads until it resigns or its
//! lease ends.

use std::{collections::VecDeque, pin::Pin, sync::Arc};

use bytes::Bytes;
use futures_util::{Stream, stream};
use tokio_util::task::AbortOnDropHandle;
use tonic::{Request, Response, Status};

use super::{
    Etcd,
    line::{self, end_of},
    status::Error,
};
use crate::{
    api::budget::{Reservation, WatchPlace},
    node::{WatchControl, WatchNotices},
    proto::{
        etcdserverpb::PutRequest,
        mvccpb::KeyValue,
        v3electionpb::{
            CampaignRequest, CampaignResponse, LeaderKey, LeaderRequest, LeaderResponse,
            ProclaimRequest, ProclaimResponse, ResignRequest, ResignResponse,
            election_server::Election,
        },
    },
    watch::{Event, Notice, Spec},
};

/// Messages of etcd's errors that have no code of their own.
const NO_LEADER: &str = "election: no leader";
const NOT_LEADER: &str = "election: not leader";
const MISSING_LEADER: &str = "\"leader\" field must be provided";

/// Id of the only watch of an observer.
const WATCH: i64 = 0;

type Leaders = Pin<Box<dyn Stream<Item = Result<LeaderResponse, Status>> + Send + 'static>>;

#[tonic::async_trait]
impl Election for Etcd {
    async fn campaign(
        &self,
        request: Request<CampaignRequest>,
    ) -> Result<Response<CampaignResponse>, Status> {
        let etcd = self.for_request(&request);
        let CampaignRequest { name, lease, value } = request.into_inner();
        let expired = Error::LeaseNotFound.text();
        let campaign = etcd.first_in_line(name.clone(), lease, Some(value), expired).await;
        let (place, header) = campaign.map_err(|status| match status.message() {
            gone if gone == expired => Error::LeaseNotFound.into(),
            _ => status,
        })?;
        let leader = LeaderKey {
            name,
            key: place.key,
            rev: super::to_wire(place.revision),
            lease: place.lease,
        };
        Ok(Response::new(CampaignResponse { header: Some(header), leader: Some(leader) }))
    }

    async fn proclaim(
        &self,
        request: Request<ProclaimRequest>,
    ) -> Result<Response<ProclaimResponse>, Status> {
        let etcd = self.for_request(&request);
        let ProclaimRequest { leader, value } = request.into_inner();
        let leader = leader.ok_or_else(|| Status::unknown(MISSING_LEADER))?;
        etcd.show(leader, value).await.map(Response::new).map_err(line::of_own_client)
    }

    async fn leader(
        &self,
        request: Request<LeaderRequest>,
    ) -> Result<Response<LeaderResponse>, Status> {
        let etcd = self.for_request(&request);
        let prefix = line::prefix(&request.into_inner().name);
        etcd.may_queue(&prefix).map_err(line::of_own_client)?;
        let leader = etcd.present_leader(&prefix).await?;
        // The read may be newer than the permissions that were checked before it.
        etcd.may_queue(&prefix).map_err(line::of_own_client)?;
        match leader {
            (Some(kv), revision) => {
                let header = Some(self.header(revision));
                etcd.answer(LeaderResponse { header, kv: Some(kv) })
            }
            (None, _) => Err(Status::unknown(NO_LEADER)),
        }
    }

    type ObserveStream = Leaders;

    async fn observe(&self, request: Request<LeaderRequest>) -> Result<Response<Leaders>, Status> {
        let etcd = self.for_request(&request);
        let prefix = line::prefix(&request.into_inner().name);
        etcd.may_queue(&prefix).map_err(line::of_own_client)?;
        let observer = Observer { etcd, prefix, told: VecDeque::new(), following: None };
        let leaders = stream::unfold(Some(observer), async |observer| {
            let mut observer = observer?;
            match observer.next().await {
                Ok(leader) => Some((Ok(leader), Some(observer))),
                Err(status) => Some((Err(status), None)),
            }
        });
        Ok(Response::new(Box::pin(leaders)))
    }

    async fn resign(
        &self,
        request: Request<ResignRequest>,
    ) -> Result<Response<ResignResponse>, Status> {
        let etcd = self.for_request(&request);
        let leader = request.into_inner().leader.ok_or_else(|| Status::unknown(MISSING_LEADER))?;
        // Resigning is idempotent: a client that no longer leads gets no error.
        let revision = u64::try_from(leader.rev).unwrap_or_default();
        let deleted = etcd.write(line::delete_if_created(&leader.key, revision)).await;
        let (_, revision) = deleted.map_err(line::of_own_client)?;
        Ok(Response::new(ResignResponse { header: Some(self.header(revision)) }))
    }
}

/// Returns the revision since which a client leads. A revision below 1 can't be a leader's.
fn since(leader: &LeaderKey) -> Result<u64, Status> {
    u64::try_from(leader.rev)
        .ok()
        .filter(|revision| *revision > 0)
        .ok_or_else(|| Status::unknown(NOT_LEADER))
}

impl Etcd {
    /// Changes the value that a leader proclaims.
    async fn show(&self, leader: LeaderKey, value: Bytes) -> Result<ProclaimResponse, Status> {
        let revision = since(&leader)?;
        let LeaderKey { key, lease, .. } = leader;
        let put = PutRequest { key, value, lease, ..PutRequest::default() };
        let (answer, revision) = self.write(line::put_if_created(put, revision)).await?;
        if !answer.succeeded {
            return Err(Status::unknown(NOT_LEADER));
        }
        Ok(ProclaimResponse { header: Some(self.header(revision)) })
    }

    /// Returns the leader's key, if there is a leader, and the revision of the read.
    async fn present_leader(&self, prefix: &Bytes) -> Result<(Option<KeyValue>, u64), Status> {
        let view = self.read_keys().await?;
        self.first(view, line::oldest(prefix)).await
    }
}

/// Follows the leaders of an election.
struct Observer {
    etcd: Etcd,
    prefix: Bytes,
    /// Responses that are yet to be sent.
    told: VecDeque<LeaderResponse>,
    /// Watch that is being followed; `None` when the leader has to be looked up.
    following: Option<LeaderWatch>,
}

/// Watch of an observer.
struct LeaderWatch {
    notices: WatchNotices,
    /// Control half of the watch, which keeps it open.
    _control: WatchControl,
    _places: (Reservation, WatchPlace),
    /// Whether there is a leader and its key is watched. Otherwise all keys of the election are
    /// watched.
    led: bool,
}

impl Observer {
    /// Returns the next leader, or the next value of the current one.
    async fn next(&mut self) -> Result<LeaderResponse, Status> {
        loop {
            if let Some(leader) = self.told.pop_front() {
                return Ok(leader);
            }
            let Some(following) = &mut self.following else {
                self.look_up().await?;
                continue;
            };
            let led = following.led;
            match following.notices.next().await {
                Some(Notice::Events { revision, events, .. }) if led => {
                    self.take_changes(revision, &events);
                }
                Some(Notice::Events { revision, events, .. }) => {
                    self.take_leader(revision, &events).await?;
                }
                // The missed changes are skipped by looking up the leader again.
                Some(Notice::Compacted { .. }) => self.following = None,
                Some(Notice::Refused { .. }) => return Err(Error::TooManyRequests.into()),
                Some(_) => {}
                None => return Err(self.etcd.no_more_notices()),
            }
        }
    }

    /// Looks up the leader and starts to watch.
    async fn look_up(&mut self) -> Result<(), Status> {
        let etcd = self.etcd.clone();
        let prefix = self.prefix.clone();
        // This stream is not polled while its client takes nothing, and would keep the slot of the
        // read from everybody else.
        let reading = tokio::spawn(async move { etcd.present_leader(&prefix).await });
        let (kv, revision) =
            AbortOnDropHandle::new(reading).await.map_err(|_| Error::Stopped)??;
        match kv {
            Some(kv) => self.begin(kv, revision, revision).await,
            // The first candidate to arrive will lead.
            None => {
                let spec = Spec {
                    key: self.prefix.clone(),
                    range_end: end_of(&self.prefix),
                    start_revision: revision.saturating_add(1),
                    no_delete: true,
                    ..Spec::default()
                };
                self.follow(spec, false).await
            }
        }
    }

    /// Reports a leader, and watches its key from the revision after `as_of`.
    async fn begin(&mut self, kv: KeyValue, as_of: u64, store: u64) -> Result<(), Status> {
        let key = kv.key.clone();
        self.tell(Some(kv), store);
        let start_revision = as_of.saturating_add(1);
        self.follow(Spec { key, start_revision, ..Spec::default() }, true).await
    }

    async fn follow(&mut self, spec: Spec, led: bool) -> Result<(), Status> {
        // The former watch gives its places back first.
        self.following = None;
        let (control, notices, stream_place) = self.etcd.watch_stream()?;
        let _places = (stream_place, self.etcd.requester.client().reserve_watch(spec.bytes())?);
        control.open(WATCH, spec).await;
        self.following = Some(LeaderWatch { notices, _control: control, _places, led });
        Ok(())
    }

    fn tell(&mut self, kv: Option<KeyValue>, revision: u64) {
        let header = Some(self.etcd.header(revision));
        self.told.push_back(LeaderResponse { header, kv });
    }

    /// Reports changes of the leader's key, until it is deleted.
    fn take_changes(&mut self, revision: u64, events: &[Arc<Event>]) {
        for event in events {
            if event.is_delete() {
                self.following = None;
                return;
            }
            self.tell(event.to_event(false).kv, revision);
        }
    }

    /// Handles the first candidate after a time without a leader.
    async fn take_leader(&mut self, revision: u64, events: &[Arc<Event>]) -> Result<(), Status> {
        let Some(first) = events.first() else { return Ok(()) };
        match first.to_event(false).kv {
            Some(kv) => self.begin(kv, first.revision, revision).await,
            None => Ok(()),
        }
    }
}
