//! metastore: a replicated key-value store that you can `curl`.
//!
//! This is the tour of the source. One binary replicates keys to several machines. Raft orders the
//! writes, RocksDB stores them, and one port serves HTTP and every etcd v3 client.
//! `docs/architecture.md` follows each request function by function, and `docs/glossary.md`
//! explains the words.
//!
//! # The idea: a deterministic core
//!
//! Deterministic types make every decision: elections, commits, membership, the effect of a write
//! and the answer to a request. [`replica::Replica`] takes events and returns effects.
//! [`machine::StateMachine`] takes log entries and returns outcomes. Neither has a clock, a thread,
//! a socket or a source of randomness. The threads in [`node`] only move values: they deliver
//! events and carry out effects. The simulator in `crates/core` drives the same two types over a
//! network that loses messages and over disks that lose unsynced writes.
//!
//! # Crates
//!
//! | in `crates` | job |
//! |---|---|
//! | `proto` | messages of the log, of peers and of etcd's API |
//! | `core` | the deterministic core and its simulator, without RocksDB, tokio or hyper; re-exported here |
//! | `x509` | verifies certificates by etcd's rules, for members and clients |
//! | `client` | the one way to reach a cluster: endpoints, TLS, login, retries |
//! | `ctl`, `bench` | the commands for people, and the load generator; only [`cli`] uses them |
//! | `harness`, `proof`, `fuzz` | members as processes, faults for them, and bad input |
//!
//! # Layers
//!
//! A module uses only modules to its left. Modules of one layer do not use each other, except in
//! the first. `tests/tidy.rs` enforces this.
//!
//! ```text
//! error, config, proto <- storage | net <- machine | raftlog <- replica | lifecycle | watch | lease | check | standby | archive <- transport | bucket <- node <- api <- run | snapshot | backup | cert | playground <- cli, main
//! ```
//!
//! | module | job |
//! |---|---|
//! | [`error`] | [`Fatal`](error::Fatal) stops the process; [`Rejected`](error::Rejected) is an answer to a client |
//! | [`config`], [`cli`] | command line and environment, validated once |
//! | [`pinned_dir`] | paths that follow the data directory if somebody moves it |
//! | [`version`] | versions of formats and protocols, and their negotiation |
//! | [`metrics`], [`logging`] | Prometheus metrics; log lines on standard error |
//! | [`mutants`] | seeded bugs that the tests must find; absent from every shipped binary |
//! | [`storage`] | ordered databases with atomic batches: RocksDB, and one in memory that simulates crashes |
//! | [`machine`] | the replicated state machine: keys, revisions, leases, members, users |
//! | [`raftlog`] | the raft log, for raft to read and for the log thread to write |
//! | [`replica`] | raft and all decisions around it |
//! | [`lifecycle`] | decides when a member founds, joins, is forced, doubts itself, heals or leaves |
//! | [`watch`] | matches changes with watches, and feeds slow ones from the history |
//! | [`lease`] | the leader's clock for all leases |
//! | [`check`] | consistency check: compares the state hashes of the members |
//! | [`standby`] | follows another cluster, compares the hashes, and runs a promotion |
//! | [`archive`] | the continuous back-up: uploads the log and bases, prunes and restores them |
//! | [`bucket`] | the object store of an archive, and its encryption |
//! | [`net`] | listening, connections and TLS, for the client port and the peer port |
//! | [`transport`] | streams, calls and snapshots between members |
//! | [`node`] | threads, start and stop; [`Handle`](node::Handle) is the interface for the API |
//! | [`api`] | the client port: HTTP for curl, gRPC for etcd's clients, etcd's JSON gateway |
//! | [`run`] | runs a node and its API as one process |
//! | [`snapshot`] | the commands `snapshot save`, `status` and `restore` |
//! | [`backup`] | the commands `backup list`, `restore`, `verify` and `export` |
//! | [`cert`] | the commands `cert ca`, `member` and `client` |
//! | [`playground`] | the command `playground`: a local cluster to try and to break |
//!
//! # The path of a PUT
//!
//! 1. `api::http` parses the request and calls [`Handle::submit`](node::Handle::submit). This
//!    registers a waiter under a request id that no other start of any member ever uses.
//! 2. The raft task takes all waiting commands. The leader combines them into *one* log entry, as
//!    soon as no earlier write is on its way to the disk. On a follower, the handle forwards the
//!    command to the leader under the same id, and answers once this member has applied it.
//! 3. The leader sends the entry to the followers and to its log thread at the same time. The log
//!    thread writes everything that waits as one batch with one fsync. A follower confirms the
//!    entry only after its fsync.
//! 4. The entry is committed once a majority has it on disk. Followers learn this from the next
//!    append or a moment later. The apply thread writes the effect and the applied index as one
//!    batch of the state database. It seldom has to read a key's previous record from there,
//!    because a write-through cache has the recently written ones.
//! 5. The apply thread completes the waiter, and the client gets 204.
//!
//! # The path of a GET
//!
//! [`Handle::read_keys`](node::Handle::read_keys) asks for a linearizable read. The leader
//! confirms with a majority that it still leads, and returns its commit index (raft's ReadIndex).
//! One round serves all reads that were waiting. Once this member has applied that index, it serves
//! the read from its own database. `?consistency=stale` skips the ReadIndex. Behind a long entry,
//! a [`Poll`](replica::Poll) of all members lets reads go on until the first has finished it.
//!
//! # The path of a watch event
//!
//! The apply thread passes each batch of changes to the [`watch`] hub and never waits for it. A
//! synced watch gets the events at once, and each event is encoded once for all its watches. For a
//! watch that starts at an old revision, or whose client is slow, the hub stores only the next
//! revision that it wants. Such a watch reads pages of the history until it has caught up. A watch
//! of a single key that is far behind reads pages of that key's changes instead. If a member has
//! missed changes because it installed a snapshot, all its watches catch up in this way.
//!
//! # Why a lease never ends early
//!
//! Only the leader counts the time of leases, in ticks that stop while the leader is paused. It
//! renews a lease in memory if the next leader would give the lease its full time anyway. Otherwise
//! the renewal goes through the log. To end a lease, the leader proposes a command that names its
//! term and the last renewal that it saw. The command has no effect after a later renewal or under
//! a later leader. Behind a long entry, a renewal is answered as soon as it is committed.
//!
//! # Why there are two databases
//!
//! The raft database is small. Every batch of it is synced (fsync), unless it only advances the
//! commit index. The state database is synced only by a write that changes the members, changes
//! permissions that are enforced, or raises the CORRUPT alarm. The log replays all others. A crash
//! leaves its last flush: data, applied index and members of one moment. So a snapshot is a RocksDB checkpoint of the state database. It consists
//! of hard links, is made while the apply thread continues, and is streamed file by file. To
//! install a snapshot, a member moves the received directory into place, and then writes one synced
//! batch of the raft database that points at it.
//!
//! The log is truncated only up to the entries that the state database holds durably. While the
//! disk has room, it is kept behind a snapshot that is being sent, and for an absent member as long
//! as that is [cheaper than a copy](raftlog::Retention).
//!
//! # How an old copy of the data is detected
//!
//! A member on an older copy of its data could vote a second time in the same term, and would lack
//! entries that it has confirmed. Nothing in the copy itself shows that. So every member stores the
//! newest durable state that it knows of each peer: term, vote and last log entry. A member that
//! comes back with less is refused. Copies that form a quorum out of sight go on, and may repeat
//! the indexes and terms of the lost entries. The [`TermHistory`](raftlog::TermHistory) tells such logs
//! apart, so that no member follows a leader of the other one. [`lifecycle`] decides who serves then,
//! and when a cluster is founded twice, restored or forced.
//!
//! # How a member heals itself
//!
//! With `--auto-replace`, a member without usable data asks the leader for a place. The leader
//! removes its former id and adds a learner under a new one, by ordinary commands. Only then does the
//! member set its data aside. The program [starts again](run::restart_if_asked), and joins like any
//! new member. So no identity ever comes back without the votes and entries that it has promised.
//!
//! # How a diverged member is found
//!
//! From time to time the leader proposes a mark, a command that changes nothing. Every member ends
//! its apply batch with the mark's entry, so that all freeze their state at the same log position.
//! Each hashes the state on a separate thread and reports the hash to the leader. If a majority of
//! the voters has one hash and a member has another, the leader raises the CORRUPT alarm for that
//! member. The alarm goes through the log like a write. From then on the member answers no client
//! and does not lead. Its threads continue, but [`Handle`](node::Handle) gives its state to nobody.
//!
//! # How a standby follows its source
//!
//! With `--follow`, the leader watches all keys of another cluster through etcd's API, and proposes
//! each revision as a command that names the revision before it. A copy, or a revision that is too
//! large for one entry, is staged in parts and then shown at once. The replicated state is
//! read-only meanwhile, so nothing else makes a revision. [`standby`] explains why a promotion loses
//! nothing.
//!
//! # How any second is restored
//!
//! The leader writes its time into each entry, and the state machine keeps it with the user as the
//! stamp of the revisions. With `--backup-url`, the leader also uploads the applied entries every few
//! seconds, and a checkpoint as the log grows. A restore replays the entries up to a time on such a
//! base. [`archive`] explains why histories never mix, and why pruning deletes nothing that is needed.
//!
//! # Why a failed write gets 503 or 504
//!
//! 503 means "not applied" and guarantees that a retry is safe. It is given only if the command was
//! never proposed, or if another leader's entry was applied at its index. Every other failure is
//! 504, "outcome unknown".

#[macro_use]
extern crate metastore_core;

pub mod api;
pub mod backup;
pub mod bucket;
pub mod cert;
pub mod cli;
pub mod config;
pub mod error;
pub mod lifecycle;
pub mod logging;
pub mod metrics;
pub mod net;
pub mod node;
pub mod playground;
mod progress;
pub mod run;
mod scratch;
mod signals;
pub mod snapshot;
pub mod storage;
pub mod transport;
pub mod version;

pub use metastore_core::{
    archive, check, lease, machine, mutants, pinned_dir, raftlog, replica, standby, watch,
};

#[doc(hidden)]
pub use transport::fuzzing;

/// Messages of the log, of peers and of etcd's API. They have a crate of their own, so that thirty
/// thousand generated lines are compiled only once.
pub use metastore_proto as proto;

/// Returns the settings of property tests, which repeat the same cases in every run.
#[cfg(test)]
fn seeded() -> proptest::test_runner::Config {
    use proptest::test_runner::{Config, RngSeed};
    Config { rng_seed: RngSeed::Fixed(1), failure_persistence: None, ..Config::default() }
}
