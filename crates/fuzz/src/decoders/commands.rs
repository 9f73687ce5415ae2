//! Fuzzes decoding commands of the raft log. Applies every command that can be decoded.

use metastore::{
    error::Fatal,
    machine::{StateMachine, command},
    storage::memory::MemoryEngine,
};
use raft::eraftpb::{Entry, EntryType};

use super::{input, store};
use crate::{
    dice::Dice,
    raft_message::payload,
    run::{Decoder, Verdict, within},
};

/// Memory limit for a payload. An empty command takes two bytes in the payload and some hundreds in
/// memory, and the list of commands grows by doubling.
const MEMORY: (usize, usize) = (1024, 1 << 20);

/// One in this many inputs is applied twice, to check that the result is deterministic.
const REPEATED: u8 = 8;

/// Decoder that decodes and applies log entries.
pub struct Commands {
    store: MemoryEngine,
}

impl Commands {
    /// Creates the store to which commands are applied.
    ///
    /// # Errors
    /// When the store cannot be created.
    pub fn new() -> Result<Self, Fatal> {
        Ok(Self { store: store::full()? })
    }

    /// Applies the entries to a copy of the store. Returns the hash of the result.
    fn apply(&self, entries: &[Entry]) -> Result<String, String> {
        let fatal = |fatal: Fatal| format!("what can be read cannot be applied: {fatal}");
        let mut machine = StateMachine::open(self.store.checkpoint()).map_err(fatal)?;
        for entry in entries {
            let (revision, position) = (machine.revision(), machine.position());
            let entry = Entry { index: position.index + 1, term: position.term, ..entry.clone() };
            machine.apply(&[entry]).map_err(fatal)?;
            if machine.revision() < revision {
                return Err(format!("the revision fell from {revision}"));
            }
        }
        machine.view().hash().map(|hash| hash.to_string()).map_err(fatal)
    }
}

impl Decoder for Commands {
    fn name(&self) -> &'static str {
        "commands"
    }

    /// Generates an input: the first byte selects the kind of entry, and the rest is its content.
    fn input(&mut self, dice: &mut Dice) -> Vec<u8> {
        let kind = dice.byte();
        let mut data = input(dice, &mut payload);
        data.insert(0, kind);
        data
    }

    fn read(&mut self, input: &[u8]) -> Result<Verdict, String> {
        let Some((&kind, data)) = input.split_first() else { return Ok(Verdict::Refused) };
        let mut entry = Entry::default();
        let is_change = kind.is_multiple_of(4);
        let decoded = within(data.len(), MEMORY, || {
            if is_change {
                command::decode_command(data).map(|command| vec![command])
            } else {
                command::decode_payload(data).map(|payload| payload.commands)
            }
        })?;
        if is_change {
            entry.set_entry_type(EntryType::EntryConfChangeV2);
            entry.context = data.to_vec().into();
        } else {
            entry.data = data.to_vec().into();
        }
        if decoded.is_err() {
            // Raft itself appends empty entries.
            let applied = if data.is_empty() { Err(String::new()) } else { self.apply(&[entry]) };
            return match applied {
                Ok(_) => Err("what cannot be read was applied".to_owned()),
                Err(_) => Ok(Verdict::Refused),
            };
        }
        let entries = [entry.clone(), entry];
        let hash = self.apply(&entries)?;
        if kind % REPEATED == 1 && self.apply(&entries)? != hash {
            return Err("the same commands came to different states".to_owned());
        }
        Ok(Verdict::Accepted)
    }
}
