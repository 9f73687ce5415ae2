//! The lease keeper: tracks the remaining time of every lease on the leader.
//!
//! A [`Keeper`] takes [`Event`]s and returns [`Effect`]s, like
//! [`Replica`](crate::replica::Replica): it has no clock, no thread and no disk. Time enters as
//! ticks. The replicated part of a lease is its [`LeaseRecord`](crate::proto::LeaseRecord). Only
//! the leader knows how much of its time has passed, and this module is the leader's part.
//!
//! # Guarantees for clients
//!
//! * **Never early.** Once a keep-alive has been answered, the lease lives for its full TTL from
//!   the moment the request *arrived* at the leader. As long as the same member leads, it lives for
//!   its full TTL from the moment of the answer. No leader change, pause, stall or late message
//!   shortens it.
//! * **Not for ever.** While one member leads and has a quorum, a lease that is not renewed expires
//!   after its TTL. The delay is at most [`SLACK_TICKS`], one confirmation round, and the wait in
//!   the queue of expiries ([`EXPIRED_PER_SECOND`]). A leader change prolongs a lease by the time
//!   without a leader, plus at most the time since the lease's last checkpoint. The first
//!   checkpoint comes after half the TTL or 60 s, whichever is less. Further ones come after an
//!   eighth of the TTL, at least 1 s and at most 60 s.
//!   A read-only cluster ends no lease, and all have their full TTL when it takes writes again.
//! * **Not behind a long entry.** While the state machine is busy, as with a large deletion, a
//!   keep-alive waits for a third of an election timeout and one commit. The exception is a lease
//!   that an entry which is not applied yet grants or ends.
//!
//! # Time
//!
//! `now` counts the ticks that were delivered. A tick that was not delivered (the process was
//! paused, the thread starved) does not count, so every lease lives longer by that gap. Late ticks
//! are delivered one by one and never in a burst. Between any two moments there are at most
//! [`SLACK_TICKS`] more ticks than whole tick lengths, and every expiry waits for that many more.
//!
//! # Leases in the log
//!
//! The `renewal` of a lease is a number that grows whenever the lease gets its full TTL back
//! *through the log*. An expiry and a checkpoint name the `renewal` that the leader saw, and the
//! term of that leader. They are void for a lease with another `renewal`, and altogether void in an
//! entry of another term. `RenewLeases` names neither, because the full TTL is never wrong.
//!
//! Most renewals never reach the log: the keeper moves its own deadline and nothing else. That is
//! safe exactly while the next leader cannot find less than the full TTL:
//!
//! * the record has its full TTL (no checkpoint has reduced it), and
//! * no expiry or checkpoint that names the current `renewal` can still be applied: none is in
//!   flight, and none has an unknown outcome.
//!
//! Otherwise the keep-alive is answered only after a `RenewLeases` was applied. Its new `renewal`
//! makes everything void that was in flight.
//!
//! # Every interleaving
//!
//! *Keep-alive and leader change.* A request is answered after a confirmation round (ReadIndex)
//! that began after the request had arrived. So a quorum accepted this member as its leader after
//! the arrival, and any later leader was elected after that. The later leader starts its clock even
//! later: once a round of its own term is confirmed and applied on it, which means that all entries
//! of earlier terms are applied. It gives the lease the time in the record. That is the full TTL
//! (the rule above), or the time in a checkpoint that the former leader proposed *after* the
//! renewal. The time in the checkpoint was counted down from the renewal and rounded up, and the
//! new clock starts after the checkpoint was proposed. So the lease does not expire early. A keeper
//! that has lost its leadership meanwhile has no round to confirm in the new term. It answers "not
//! the leader", and the request goes on to the new leader. Renewal is idempotent, so a second one
//! does no harm. None of this assumes any time between two leaders: the next one may be elected
//! right after the round, without an election timeout.
//!
//! *Keep-alive and a long entry.* Rounds, proposals and the start of a term all end only when the
//! state machine has caught up. Once one of them is overdue, waiting keep-alives also take a
//! *shortcut*: a `RenewLeases` that is proposed after their arrival and reported when it is
//! committed. The report covers the leases that no entry between the applied state and the renewal
//! [grants or ends](granted_or_ended), with their records from that state or a later one. Such a
//! lease exists at the renewal if it exists in the state. It gets its full TTL when the renewal is
//! applied, under whichever leader, and every expiry or checkpoint that follows with an older
//! `renewal` is void. The shortcut needs no table, so a new leader can take it at once. A request
//! stays on its ordinary way meanwhile, and gets the answer that comes first.
//!
//! *Keep-alive and expiry.* While a keep-alive waits, its lease is not proposed for expiry, however
//! late the answer is. If the expiry was proposed before the request arrived, the renewal follows
//! it in the log and finds no lease. The answer is then that the lease does not exist, which is
//! true. If the expiry does not make it into the log, the renewal finds the lease.
//!
//! *Keep-alive and checkpoint.* A checkpoint in flight makes the keep-alive go through the log.
//! Whichever is applied first, the lease ends up with its full TTL: a renewal after the checkpoint
//! overwrites it, and a checkpoint after the renewal names an old `renewal`. A checkpoint with an
//! unknown outcome counts as in flight until the lease's `renewal` changes.
//!
//! *Expiry and an older term.* Entries that an old leader had in its log before the new one was
//! elected are applied before the new clock starts. Entries that it has appended since are never
//! committed. Proposals that its keeper had only queued are void because of their term, even if the
//! same member leads again.
//!
//! *Expiry and a lost quorum.* Before an expiry is proposed, a round that began after the deadline
//! must be confirmed. So a leader without a quorum proposes no expiry, and the requests that
//! clients sent meanwhile are served first. If the round took long, no lease expires for as long
//! again, once, so that clients that could not get through have the time they lost. If the quorum
//! stays away for an election timeout, the leader steps down and the next one starts from the
//! records.
//!
//! *Grant, revoke, grant again under the same id.* The table follows
//! [`LeaseChange`](crate::machine::LeaseChange)s in the order of the log. When a lease is removed,
//! its deadline and its proposals in flight are forgotten. Confirmations and the outcomes of
//! proposals are delivered after everything that was applied before them. So a lease whose grant
//! was acknowledged is never reported as missing. The state machine ensures that an expiry of the
//! first lease does not hit the second: a grant must assign a `renewal` that the id never had.
//!
//! *Lost changes.* If the queue from the apply thread was full, or a snapshot replaced the state,
//! all leases are read again. The read is of one moment, with its log index: changes up to that
//! index are ignored, later ones count. A lease with an unchanged `renewal` keeps its deadline.
//! Meanwhile no request is answered and no lease expires.
//!
//! *Failed proposals.* They are repeated if there is still a reason to. Those with an unknown
//! outcome are repeated, too, because each of them is idempotent.
//!
//! # Cost
//!
//! A renewal is a lookup and a new deadline. A lease has one entry in each of two ordered sets. A
//! renewal that moves the deadline leaves the entry where it is, to be moved when its turn comes.
//! Every batch, round and queue is bounded by a constant of this module.

mod entries;
mod event;
mod keeper;
mod requests;
mod schedule;
mod table;
mod time;

#[cfg(test)]
mod tests;

pub use entries::{EVERY_LEASE, granted_or_ended};
pub use event::{Effect, Event, Fate, Question, Reply};
pub use keeper::{Keeper, Options};
pub use requests::MAX_WAITING;

/// Number of ticks by which every expiry is delayed, because ticks do not come at exact intervals.
/// One may be late, one may have waited to be handled, and the moment of a renewal lies between
/// two.
pub const SLACK_TICKS: u64 = 3;

/// Rate limit: the maximum number of leases proposed for expiry per second, so that a mass expiry
/// leaves room in the log for other writes.
pub const EXPIRED_PER_SECOND: u64 = 5000;

/// Maximum number of leases in one command.
pub const MAX_BATCH: usize = 1000;
