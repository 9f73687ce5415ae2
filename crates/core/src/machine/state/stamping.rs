//! Writes the [`Stamp`]s of new revisions. They decide nothing.

use crate::{
    machine::writes::Writes,
    proto::{
        AppliedState, Command, Replicate, Stamp, command::Op, replicate::Change, stamp::Cause,
    },
    storage::Reader,
};

/// The time of the log, and the stamp that the next command of an entry may extend.
pub(super) struct Stamping {
    /// Latest time in the entries so far. A leader whose clock is behind leaves it standing.
    time_ms: u64,
    /// Time of the first entry that had one.
    first_time_ms: u64,
    open: Option<Stamp>,
}

impl Stamping {
    pub fn new(applied: &AppliedState) -> Self {
        Self { time_ms: applied.time_ms, first_time_ms: applied.first_time_ms, open: None }
    }

    /// Returns a state with the times after the entries so far.
    pub fn with_times(&self, applied: AppliedState) -> AppliedState {
        AppliedState { time_ms: self.time_ms, first_time_ms: self.first_time_ms, ..applied }
    }

    /// Begins an entry with this time, which is 0 if it has none.
    pub fn advance(&mut self, time_ms: u64) {
        self.time_ms = self.time_ms.max(time_ms);
        if self.first_time_ms == 0 {
            self.first_time_ms = time_ms;
        }
    }

    /// Stamps the revisions of a command that has found the store at the revision `before`.
    pub fn note<R: Reader>(&mut self, writes: &mut Writes<'_, R>, before: u64, command: &Command) {
        let (cause, last_revision) =
            match &command.op {
                Some(Op::ExpireLeases(_)) => (Cause::Expiry, writes.revision()),
                // An installation raises the revision only after the batch.
                Some(Op::Replicate(Replicate {
                    change: Some(Change::Install(install)), ..
                })) if writes.has_deferred() => (Cause::Copy, install.revision),
                Some(Op::Replicate(_)) => (Cause::Copy, writes.revision()),
                _ => (Cause::Request, writes.revision()),
            };
        if self.time_ms == 0 || last_revision == before {
            return;
        }
        let user = command.caller.as_ref().map_or("", |caller| &caller.user);
        match &mut self.open {
            Some(open) if open.user == user && open.cause() == cause => {
                open.last_revision = last_revision;
            }
            _ => {
                self.close(writes);
                self.open = Some(Stamp {
                    first_revision: before + 1,
                    last_revision,
                    time_ms: self.time_ms,
                    user: user.to_owned(),
                    cause: cause.into(),
                });
            }
        }
    }

    /// Writes the open stamp. Each entry ends with this, because members cut batches differently.
    pub fn close<R: Reader>(&mut self, writes: &mut Writes<'_, R>) {
        if let Some(stamp) = self.open.take() {
            writes.set_stamp(&stamp);
        }
    }
}
