//! The state machine: applies committed log entries as one atomic batch.

mod conversion;
mod counting;
mod deleting;
mod relocation;
mod replicating;
mod restoring;
mod stamping;
mod step;

use std::sync::Arc;

use prost::Message;
use raft::eraftpb::Entry;

use counting::Counting;
use relocation::Relocation;
use step::{Decoded, Step};

use super::{
    AppliedBatch, Auth, Changes, SharedAuth, View, alarms,
    deletions::{self, Size},
    lookups::Lookups,
    members,
    store::{
        cache::{Prefetched, RecordCache},
        decode, format,
        key_index::{self, Progress},
        seqlock::{SeqLock, Writer},
    },
};
use crate::{
    error::Fatal,
    proto::{
        Alarms, AppliedState, FoundingRecord, LogPosition, Members, Replication,
        etcdserverpb::AlarmType,
    },
    storage::{Batch, Engine, Family, keys},
    version::PROTOCOL,
};

/// Maximum bytes of commands that join the first entry of a batch. The bounds on unapplied entries
/// count their compressed size, which may be 250 times smaller.
const MAX_DECODED_BYTES: usize = 4 << 20;

/// Applied position of a newly bootstrapped cluster. The log begins after this entry, which never
/// existed. So a member that joins later must install a snapshot, which contains the members.
const FOUNDING_POSITION: LogPosition = LogPosition { index: 1, term: 1 };

/// Maximum bytes of keys and values in the response to a transaction or a deletion in the log.
/// Every member builds the response, and it must fit into a message between members. Every member
/// refuses larger ones alike.
pub const MAX_RESPONSE_BYTES: u64 = 32 << 20;

/// Like [`MAX_RESPONSE_BYTES`], for all commands of one log entry together.
const MAX_ENTRY_RESPONSE_BYTES: u64 = 2 * MAX_RESPONSE_BYTES;

/// Maximum bytes of keys and values that one command could delete in protocols before [`STEPS`].
const MAX_DELETED_BYTES: usize = 256 << 20;

/// Response bytes after which a batch ends, so that many entries with large responses are not in
/// memory at once.
const MAX_BATCH_RESPONSE_BYTES: u64 = 4 << 20;

/// The replicated state machine over one state database. It is the only writer of that database.
///
/// After an error from [`StateMachine::apply`] the process must stop.
#[derive(Debug)]
pub struct StateMachine<E> {
    store: RecordCache<E>,
    /// Write half of the seqlock that views read under.
    epoch: Writer,
    applied: AppliedState,
    members: Arc<Members>,
    alarms: Arc<Alarms>,
    replication: Arc<Replication>,
    auth: Arc<SharedAuth>,
    /// Stored format version of the database, if it has one already.
    format: Option<u32>,
    relocation: Relocation,
    counting: Counting,
    /// Maximum size of the deletions in one batch.
    at_once: Size,
    /// Revision after which nothing more is applied.
    last_revision: u64,
}

impl<E: Engine> StateMachine<E> {
    /// Bootstraps the state database of a founding member, durably. Every founding member writes
    /// the same. The call is idempotent.
    ///
    /// # Errors
    /// When the founding record is invalid (no founder, an id or an incarnation of 0, a duplicate
    /// id or URL), when the database holds the state of another cluster or has applied entries, or
    /// when the disk refuses the write.
    pub fn bootstrap(engine: &E, founding: &FoundingRecord) -> Result<(), Fatal> {
        check_founding(founding)?;
        let present = Self::open(engine.clone())?;
        let members = members::founding_members(founding);
        if present.position() != LogPosition::default() {
            if present.position() == FOUNDING_POSITION && *present.members == members {
                return engine.flush();
            }
            return Err(Fatal::corrupt(
                "cannot bootstrap a cluster: the state database is not empty",
            ));
        }
        let LogPosition { index, term } = FOUNDING_POSITION;
        let mut batch = Batch::default();
        // A version without users would let everybody into restored data that have some.
        let format =
            if present.auth().is_used() { format::WITH_AUTH } else { keys::OLDEST_STATE_FORMAT };
        // Data from an archive have the rows of a later format.
        format::put(&mut batch, format.max(present.format.unwrap_or_default()));
        put_meta(&mut batch, keys::MEMBERS, &members);
        put_meta(&mut batch, keys::APPLIED, &AppliedState { index, term, ..present.applied });
        engine.write(batch, false)?;
        engine.flush()
    }

    /// Opens the state machine at the position that its database has reached. An empty database is
    /// at position 0 and revision 1, without members.
    ///
    /// # Errors
    /// When the database has an unsupported format or is damaged, or when the disk refuses the
    /// read.
    pub fn open(engine: E) -> Result<Self, Fatal> {
        let format = format::stored_format(&engine)?;
        let applied = decode::applied(&engine)?;
        let members = Arc::new(decode::members(&engine)?);
        let alarms = Arc::new(decode::alarms(&engine)?);
        let replication = Arc::new(decode::replication(&engine)?);
        if format.is_none() && applied.index != 0 {
            return Err(Fatal::corrupt("the state database has no format version"));
        }
        let epoch = Writer(Arc::new(SeqLock::new(applied.revision, applied.compacted)));
        let auth = Arc::new(SharedAuth::new(Arc::new(Auth::load(&engine)?)));
        let store = RecordCache::new(engine);
        let relocation = Relocation::default();
        let counting = Counting::default();
        let at_once = Size::OF_BATCH;
        let mut machine = Self {
            store,
            epoch,
            applied,
            members,
            alarms,
            replication,
            auth,
            format,
            relocation,
            counting,
            at_once,
            last_revision: u64::MAX,
        };
        machine.note_progress(&Progress::load(machine.engine())?);
        machine.finish_deletions()?;
        machine.reset_counts();
        machine.note_compaction()?;
        Ok(machine)
    }

    /// Applies committed entries as one atomic batch: after a crash, either all of it or nothing is
    /// there. The entries must follow the last applied one. The batch ends early when its responses
    /// or deletions grow large, and after an entry with a `CheckState` command; pass the remaining
    /// entries to the next call.
    ///
    /// # Errors
    /// When the entries do not follow the applied position, when one of them cannot be decoded, or
    /// when the disk refuses a read or the write.
    pub fn apply(&mut self, entries: &[Entry]) -> Result<AppliedBatch, Fatal> {
        self.apply_decoded(true, entries.iter().map(Decoded::new).collect())
    }

    /// Like [`StateMachine::apply`]. If `previous` is false, the returned changes may lack the
    /// previous states of their keys, which then need not be read. The batch also ends before an
    /// entry that may delete many keys, so that the answers to earlier entries do not wait for it.
    ///
    /// # Errors
    /// As [`StateMachine::apply`].
    pub fn apply_for(&mut self, previous: bool, entries: &[Entry]) -> Result<AppliedBatch, Fatal> {
        let mut decoded = entries.iter().map(Decoded::new);
        let first = decoded.next();
        let mut bytes = 0;
        let short = decoded.take_while(|entry| {
            bytes += entry.bytes;
            bytes <= MAX_DECODED_BYTES && !entry.may_delete_many()
        });
        self.apply_decoded(previous, first.into_iter().chain(short).collect())
    }

    fn apply_decoded(
        &mut self,
        previous: bool,
        decoded: Vec<Decoded<'_>>,
    ) -> Result<AppliedBatch, Fatal> {
        let ahead = self.look_up(previous, &decoded)?;
        let mut step = Step::new(self, &ahead);
        let mut bytes = 0;
        let mut applied_entries = Vec::with_capacity(decoded.len());
        for decoded in decoded {
            bytes += decoded.bytes;
            applied_entries.push(step.entry(decoded)?);
            if step.ends_batch() {
                break;
            }
        }
        let Step { writes, position, members, alarms, auth, tokens, mark, version, .. } = step;
        let replication = step.replication.map(Arc::new);
        let gap_until = step.gap_until;
        let stamping = step.stamping;
        let is_cut = writes.has_deferred() || gap_until.is_some();
        let written = writes.finish();
        ahead.remember_unwritten(&written.batch);
        self.range_counts().note(&written.existence);
        gap_until.inspect(|until| self.epoch.announce_gap(*until));
        let (members, alarms) = (members.map(Arc::new), alarms.map(Arc::new));
        if !applied_entries.is_empty() {
            let mut batch = written.batch;
            let LogPosition { index, term } = position;
            let applied = stamping.with_times(AppliedState { index, term, ..written.applied });
            let applied = deletions::defer(&mut batch, applied, written.deferred);
            self.raise_format(&mut batch, version);
            if let Some(members) = &members
                && !mutant!(ForgetMembers)
            {
                put_meta(&mut batch, keys::MEMBERS, members.as_ref());
            }
            if let Some(alarms) = &alarms {
                put_meta(&mut batch, keys::ALARMS, alarms.as_ref());
            }
            put_meta(
                &mut batch,
                keys::APPLIED,
                mutant!(IndexApartFromData, &applied, &self.applied),
            );
            self.write(batch, applied, members.clone(), alarms.clone(), auth)?;
        }
        if let Some(replication) = replication {
            self.replication = replication;
        }
        let changes = Changes {
            revisions: written.revisions,
            leases: written.leases,
            revision: self.applied.revision,
            compacted: self.applied.compacted,
            is_partial: !previous,
            is_cut,
        };
        let (entries, protocol) = (applied_entries, self.protocol());
        Ok(AppliedBatch {
            entries,
            position,
            members,
            alarms,
            tokens,
            protocol,
            mark,
            bytes,
            changes,
        })
    }

    /// Switches the database to the format of this protocol with the batch, unless it has that one.
    fn raise_format(&mut self, batch: &mut Batch, protocol: u32) {
        let format = self.format.unwrap_or_default().max(format::since(protocol));
        if self.format != Some(format) {
            format::put(batch, format);
            self.format = Some(format);
        }
    }

    /// Prefetches the records that the commands of a batch will read.
    fn look_up(&self, previous: bool, batch: &[Decoded<'_>]) -> Result<Prefetched<'_, E>, Fatal> {
        let mut lookups = Lookups { needs_previous: previous, ..Lookups::default() };
        for payload in batch.iter().filter_map(|decoded| decoded.payload.as_ref().ok()) {
            for command in &payload.commands {
                lookups.add(command, payload.version);
            }
        }
        self.store.look_up(lookups, self.applied.compacted)
    }

    /// Writes an apply batch and updates the state in memory to match.
    ///
    /// Invariant: the data and the applied index are in one atomic batch, so that the replay after a
    /// crash applies each entry exactly once.
    fn write(
        &mut self,
        mut batch: Batch,
        mut applied: AppliedState,
        members: Option<Arc<Members>>,
        alarms: Option<Arc<Alarms>>,
        auth: Option<Auth>,
    ) -> Result<(), Fatal> {
        // A removed member leaves for good once it is told of its removal. And a member that forgot
        // a change of permissions or a CORRUPT alarm in a crash would serve stale reads that it must
        // refuse, until it finds a leader. So these must be durable before anybody learns of them.
        let sync = members.is_some()
            || auth.as_ref().is_some_and(Auth::is_enabled)
            || alarms.as_deref().is_some_and(|all| alarms::is_raised(all, AlarmType::Corrupt));
        if let Some(auth) = auth {
            self.auth.set(Arc::new(auth));
        }
        if self.writes_index() {
            key_index::add_rows(&mut batch)?;
        }
        let point_from = self.point_from();
        self.relocation.note_written(batch.bytes());
        self.counting.note_written(batch.ops.len());
        // 1. Open the seqlock, so that readers notice the write.
        if applied.deleting {
            self.epoch.begin_steps()
        } else {
            self.epoch.begin()
        }
        // 2. Write.
        self.store.write(batch, point_from, sync)?;
        applied = self.delete_deferred(applied)?;
        // 3. Publish the new revision, now that all its changes are written.
        self.epoch.end(applied.revision, applied.compacted);
        let is_compacted = applied.compacted != self.applied.compacted;
        self.applied = applied;
        if is_compacted {
            self.note_compaction()?;
        }
        if let Some(members) = members {
            self.members = members;
        }
        if let Some(alarms) = alarms {
            self.alarms = alarms;
        }
        Ok(())
    }

    /// Returns the position of the last applied entry; index 0 if there is none.
    pub fn position(&self) -> LogPosition {
        decode::position(&self.applied)
    }

    /// Returns the index of the last applied entry that would survive a crash now, or of an earlier
    /// one.
    ///
    /// # Errors
    /// When the record is damaged or the disk refuses the read.
    pub fn durable_index(&self) -> Result<u64, Fatal> {
        let applied = self.engine().get_durable(Family::Meta, keys::APPLIED)?;
        let applied = applied.map(|row| decode::decode(Family::Meta, keys::APPLIED, row));
        let applied: AppliedState = applied.transpose()?.unwrap_or_default();
        Ok(mutant!(TrustUndurable, applied.index, self.applied.index))
    }

    /// Returns the revision of the store; 1 before the first write.
    pub fn revision(&self) -> u64 {
        self.applied.revision
    }

    /// Returns the members as of [`StateMachine::position`].
    pub fn members(&self) -> Arc<Members> {
        Arc::clone(&self.members)
    }

    /// Returns the raised alarms as of [`StateMachine::position`].
    pub fn alarms(&self) -> Arc<Alarms> {
        Arc::clone(&self.alarms)
    }

    /// Returns the replication record as of [`StateMachine::position`].
    pub fn replication(&self) -> Arc<Replication> {
        Arc::clone(&self.replication)
    }

    /// Returns the users and roles as of [`StateMachine::position`].
    pub fn auth(&self) -> Arc<Auth> {
        self.auth.get()
    }

    /// Returns the newest protocol version that every member is known to support, because the log up
    /// to [`StateMachine::position`] needs it.
    pub fn protocol(&self) -> u32 {
        self.format.map_or(PROTOCOL.oldest(), format::protocol_of)
    }

    /// Replaces the record cache by one that holds hardly any records.
    #[cfg(test)]
    pub(super) fn forgetful(self) -> Self {
        let store = RecordCache::with(self.engine().clone(), 200);
        Self { store, ..self }
    }

    /// Returns a view for reads from any thread. It sees each batch as soon as
    /// [`StateMachine::apply`] has returned.
    pub fn view(&self) -> View<E> {
        View::new(self.store.clone(), Arc::clone(&self.epoch.0), Arc::clone(&self.auth))
    }

    /// Makes everything applied so far durable.
    ///
    /// # Errors
    /// When the disk refuses the write.
    pub fn flush(&self) -> Result<(), Fatal> {
        mutant!(SnapshotWithoutFlush, self.engine().flush(), Ok(()))
    }

    /// Returns the state database.
    pub fn engine(&self) -> &E {
        self.store.engine()
    }
}

fn put_meta(batch: &mut Batch, key: &'static [u8], record: &impl Message) {
    batch.put(Family::Meta, key, record.encode_to_vec());
}

fn check_founding(founding: &FoundingRecord) -> Result<(), Fatal> {
    let founders = &founding.founders;
    let distinct = founders.iter().enumerate().all(|(place, founder)| {
        let others = &founders[..place];
        others.iter().all(|other| other.id != founder.id && other.peer_url != founder.peer_url)
    });
    let started = founders.iter().all(|founder| founder.id != 0 && founder.incarnation != 0);
    if founders.is_empty() || !distinct || !started {
        return Err(Fatal::corrupt(
            "the founding record is invalid: it has no founders, the same one twice, or one \
             without an id or incarnation",
        ));
    }
    Ok(())
}
