//! Makes the members of an imported cluster agree on the hashes of their users' passwords.
//!
//! Each member of etcd 3.4 salts a password itself, and later versions keep those hashes. So members
//! with the same passwords have different hashes, and none can compute another's. Their origin
//! leaves the hashes out, and raft picks one member's:
//!
//! Before its first election, each founder appends one entry that sets every password to its own
//! hash. The entry has a term that is reserved for this founder, and all founders then start above
//! the reserved terms. To raft this looks as if each had led for one term and replicated nothing.
//! The first leader therefore commits its own entry and overwrites the others, before any write of
//! a client and before any consistency check.
//!
//! This also hides passwords that really differ between etcd's members, as after a change during an
//! upgrade from 3.4. Hashes with different salts cannot be compared, so the manual asks for a check.

use std::path::Path;

use raft::eraftpb::{Entry, HardState};

use crate::{
    error::Fatal,
    machine::{StateMachine, command},
    raftlog::{FOUNDING_POSITION, LogWriter, Persist, Recovered},
    storage::Engine,
};

/// File of a founder whose origin leaves out the hashes. All founders with that origin have it, so
/// none of them holds an election in a reserved term.
pub(super) const OWN_SALTS: &str = "own-salts";

/// Appends this founder's hashes to its log, if they may differ from the others' and the log is
/// still empty. `dir` is the member's directory. Returns the log as it is afterwards.
///
/// # Errors
/// When the disk refuses the write.
pub(in crate::node) fn propose_own_hashes<E: Engine + Clone>(
    dir: &Path,
    raft: &E,
    log: Recovered,
    machine: &StateMachine<E>,
) -> Result<Recovered, Fatal> {
    if log.last != FOUNDING_POSITION || !dir.join(OWN_SALTS).exists() {
        return Ok(log);
    }
    let founders = machine.members();
    let id = log.identity.map_or(0, |identity| identity.member_id);
    let rank = founders.members.iter().filter(|founder| founder.id <= id).count() as u64;
    let entry = Entry {
        index: FOUNDING_POSITION.index + 1,
        term: FOUNDING_POSITION.term + rank,
        data: command::encode_payload(machine.auth().password_commands()).into(),
        ..Entry::default()
    };
    let last_reserved = FOUNDING_POSITION.term + founders.members.len() as u64;
    let term = log.hard_state.term.max(last_reserved);
    let hard_state = Some(HardState { term, ..log.hard_state.clone() });
    let persist = Persist { entries: vec![entry], hard_state, sync: true, ..Persist::default() };
    LogWriter::new(raft.clone(), &log).write(&[persist])?;
    Recovered::read(raft)
}
