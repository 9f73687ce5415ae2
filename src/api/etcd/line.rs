//! Queues of clients that wait for a lock or an election. The client with the oldest key below a
//! name holds the lock or leads. A place in the queue is a key that is attached to the client's
//! lease.

mod entry;
#[cfg(test)]
mod model;

use bytes::Bytes;
use slog::debug;
use tonic::{Code, Status};

use self::entry::Confirmation;
pub(super) use self::entry::{QueueEntry, delete_if_created, put_if_created};
use super::{Etcd, MAX_TXN_OPS, checks, status};
use crate::{
    machine::View,
    proto::{
        RevokeLease,
        command::Op,
        etcdserverpb::{
            RangeRequest, TxnRequest, TxnResponse,
            range_request::{SortOrder, SortTarget},
        },
        mvccpb::KeyValue,
        outcome::Result as Is,
    },
    storage::rocks::RocksEngine,
    watch::{Notice, Spec},
};

/// TTL in seconds of the lease that is granted to a client without one.
pub(super) const LEASE_TTL_S: i64 = 60;

/// Maximum number of attempts to leave the queue. If all fail, the end of the lease removes the
/// key. A much later attempt could delete a lock that is held: etcd's client-side mutex takes over the
/// key of its lease without writing it.
const LEAVE_TRIES: u32 = 5;

/// Ids of the two watches of a waiting client: on the key before its own, and on its own key.
const BEFORE: i64 = 0;
const OWN: i64 = 1;

/// Resource that a call has taken, and releases when it fails.
#[derive(Debug, Clone, Copy)]
pub(super) enum Taken<'a> {
    /// Place in the queue, with a lease that belongs to the caller.
    QueueEntry(&'a QueueEntry),
    /// Lease, together with all keys attached to it.
    Lease(i64),
}

/// Result of waiting in the queue.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Waited {
    /// The place is the first, at this revision of the store.
    First(u64),
    /// The key was deleted, most likely because its lease ended.
    Gone,
}

/// Returns the common prefix of the keys in a queue.
pub(super) fn prefix(name: &[u8]) -> Bytes {
    [name, b"/"].concat().into()
}

/// Returns the key of a lease in a queue. It ends with the lease id in hexadecimal digits, with a
/// sign.
pub(super) fn key(prefix: &[u8], lease: i64) -> Bytes {
    let sign = if lease < 0 { "-" } else { "" };
    [prefix, format!("{sign}{:x}", lease.unsigned_abs()).as_bytes()].concat().into()
}

/// Returns a request for the oldest key of a queue.
pub(super) fn oldest(prefix: &Bytes) -> RangeRequest {
    RangeRequest {
        key: prefix.clone(),
        range_end: end_of(prefix),
        limit: 1,
        sort_order: SortOrder::Ascend.into(),
        sort_target: SortTarget::Create.into(),
        ..RangeRequest::default()
    }
}

/// Returns the first key after those with this prefix, which must end with a slash.
pub(super) fn end_of(prefix: &[u8]) -> Bytes {
    let mut end = prefix.to_vec();
    if let Some(last) = end.last_mut() {
        *last = last.saturating_add(1);
    }
    end.into()
}

/// Returns an error of a lock or an election as etcd does. Its services for these are clients of
/// their own server, so errors about permissions arrive with the code `Unknown`.
pub(super) fn of_own_client(status: Status) -> Status {
    let is_denied = matches!(status.code(), Code::PermissionDenied | Code::Unauthenticated)
        || [status::Error::UserEmpty, status::Error::AuthOldRevision]
            .iter()
            .any(|error| error.text() == status.message());
    if is_denied { Status::unknown(status.message()) } else { status }
}

impl Etcd {
    /// Checks that the user may see the queue with this prefix.
    pub(super) fn may_queue(&self, prefix: &Bytes) -> Result<(), Status> {
        // The queue is read again and again, and shows nothing but when the turn comes.
        self.may_read(&self.view()?, prefix, &end_of(prefix)).map(drop)
    }

    /// Takes a place in the queue, or finds the one that the lease already has.
    pub(super) async fn enter(
        &self,
        name: &[u8],
        lease: i64,
        value: Bytes,
    ) -> Result<QueueEntry, Status> {
        let prefix = prefix(name);
        let key = key(&prefix, lease);
        let (answer, revision) = self.write(entry::create_or_get(&key, lease, value)).await?;
        QueueEntry::new(prefix, key, lease, answer, revision)
            .ok_or_else(|| status::unexpected(&"a key that is not there"))
    }

    /// Waits until this place is the first, and no earlier call can delete it any more. A `value`
    /// replaces that of an earlier call.
    pub(super) async fn wait(
        &self,
        place: &QueueEntry,
        value: Option<Bytes>,
    ) -> Result<Waited, Status> {
        let mut waited = self.until_first(place).await;
        // The place could not be given up during a doubt anyway.
        while waited.is_err() && self.handle().is_in_doubt() && self.outlasts_doubt().await {
            waited = self.until_first(place).await;
        }
        let waited = waited?;
        let confirmation = place.confirmation(value).filter(|_| waited != Waited::Gone);
        let Some(Confirmation { request, changes_value }) = confirmation else {
            return Ok(waited);
        };
        // Users and roles may have changed during the wait. A write that changes nothing is the
        // member's own, and must not fail for that.
        let own = self.acting_for(self.requester.for_cleanup(self.handle()));
        let writer = if changes_value { self } else { &own };
        let (answer, revision) = writer.write(request).await?;
        Ok(if answer.succeeded { Waited::First(revision) } else { Waited::Gone })
    }

    async fn until_first(&self, place: &QueueEntry) -> Result<Waited, Status> {
        loop {
            let view = self.read().await?;
            // The revision is read first, so that the watch covers all changes after it.
            let revision = self.sound(view.revision())?;
            if !self.has(&view, place)? {
                return Ok(Waited::Gone);
            }
            let Some(before) = self.before(view, place).await? else {
                return Ok(Waited::First(revision));
            };
            if self.until_gone(before.key, place, revision).await? == OWN {
                return Ok(Waited::Gone);
            }
        }
    }

    /// Releases what a call has taken. Retries if that fails.
    pub(super) async fn leave(&self, taken: Taken<'_>) {
        for attempt in 1..=LEAVE_TRIES {
            // The user may have lost its rights while the call waited. Its place must not outlive it.
            let etcd = self.acting_for(self.requester.for_cleanup(self.handle()));
            let left = match taken {
                Taken::QueueEntry(place) => match place.cleanup() {
                    Some(request) => etcd.write(request).await.map(drop),
                    None => Ok(()),
                },
                Taken::Lease(id) => {
                    etcd.submit(Op::RevokeLease(RevokeLease { id })).await.map(drop)
                }
            };
            match left {
                Ok(()) => return,
                Err(gone) if gone.message() == status::Error::LeaseNotFound.text() => return,
                Err(why) => {
                    debug!(self.shared.logger, "cannot leave a line"; "error" => %why);
                    tokio::time::sleep(self.handle().election_timeout() * attempt).await;
                }
            }
        }
    }

    /// Submits a transaction. Also returns the store's revision after it.
    pub(super) async fn write(&self, request: TxnRequest) -> Result<(TxnResponse, u64), Status> {
        checks::txn(&request, MAX_TXN_OPS)?;
        checks::size(&request, self.shared.limits.max_request_bytes)?;
        match self.submit(Op::Txn(request)).await? {
            (Is::Txn(answer), revision) => Ok((answer, revision)),
            (other, _) => Err(status::unexpected(&other)),
        }
    }

    /// Returns the first key-value of a small range, and the revision of the read.
    pub(super) async fn first(
        &self,
        view: View<RocksEngine>,
        request: RangeRequest,
    ) -> Result<(Option<KeyValue>, u64), Status> {
        let max_bytes = self.shared.limits.max_response_bytes;
        let slot = self.reads().line_slot().await;
        let answer = self.read_with(slot, move || Ok(view.range(&request, max_bytes))).await?;
        let answer = self.ruled(answer)?;
        let revision = answer.header.map_or(0, |header| header.revision);
        Ok((answer.kvs.into_iter().next(), u64::try_from(revision).unwrap_or_default()))
    }

    /// Waits until a member in doubt has a leader again. Returns `false` if the node stops first.
    async fn outlasts_doubt(&self) -> bool {
        let handle = self.handle();
        // Raft learns of the doubt a moment later, and only then forgets its leader.
        while handle.until_led(true).await {
            if !handle.is_in_doubt() {
                return true;
            }
            tokio::time::sleep(handle.election_timeout()).await;
        }
        false
    }

    fn has(&self, view: &View<RocksEngine>, place: &QueueEntry) -> Result<bool, Status> {
        let record = self.sound(view.get(&place.key))?;
        Ok(record.is_some_and(|record| record.create_revision == place.revision))
    }

    /// Returns the next older key in the queue.
    async fn before(
        &self,
        view: View<RocksEngine>,
        place: &QueueEntry,
    ) -> Result<Option<KeyValue>, Status> {
        let Some(older) = place.revision.checked_sub(1).filter(|older| *older > 0) else {
            return Ok(None);
        };
        let request = RangeRequest {
            sort_order: SortOrder::Descend.into(),
            max_create_revision: super::to_wire(older),
            keys_only: true,
            ..oldest(&place.prefix)
        };
        Ok(self.first(view, request).await?.0)
    }

    /// Waits until the key before the place or the key of the place itself is deleted. Returns the
    /// id of the watch that reported it.
    async fn until_gone(
        &self,
        before: Bytes,
        place: &QueueEntry,
        since: u64,
    ) -> Result<i64, Status> {
        let (control, mut notices, _stream_place) = self.watch_stream()?;
        let mut watch_places = Vec::new();
        for (number, key) in [(BEFORE, before), (OWN, place.key.clone())] {
            let start_revision = since.saturating_add(1);
            let spec = Spec { key, start_revision, no_put: true, ..Spec::default() };
            watch_places.push(self.requester.client().reserve_watch(spec.bytes())?);
            control.open(number, spec).await;
        }
        loop {
            match notices.next().await {
                Some(Notice::Events { watch, .. }) => return Ok(watch),
                // Missed changes are covered by reading the queue again.
                Some(Notice::Compacted { .. }) => return Ok(BEFORE),
                Some(Notice::Refused { .. }) => return Err(status::Error::TooManyRequests.into()),
                Some(_) => {}
                None => return Err(self.no_more_notices()),
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_queue_key_ends_with_the_lease_id_in_hexadecimal() {
        let prefix = prefix(b"name");
        assert_eq!(prefix, "name/");
        assert_eq!(key(&prefix, 0x1234_abcd), "name/1234abcd");
        assert_eq!(key(&prefix, -10), "name/-a");
        assert_eq!(key(&prefix, i64::MIN), "name/-8000000000000000");
        assert_eq!(end_of(&prefix), "name0");
    }
}
