//! Decoders that run within this process.

mod backups;
mod commands;
mod frames;
mod logs;
mod messages;
mod records;
mod store;
mod transfers;

pub use backups::Backups;
pub use commands::Commands;
pub use frames::Frames;
pub use logs::Logs;
pub use messages::Messages;
pub use records::Records;
pub use transfers::{Transfers, transfer};

use std::{io, path::Path};

use metastore::storage::DiskSpace;
use tempfile::TempDir;

use crate::{dice::Dice, mutate::mutate};

/// Memory that the decoder of raft messages allocates for a length prefix without data behind it:
/// up to ten million bytes, which it frees at once.
const SET_ASIDE_BYTES: usize = 10_000_000;

/// Percentage of inputs that are random bytes.
const NOISE_PERCENT: u64 = 33;

/// Percentage of the other inputs that are left undamaged.
const VALID_PERCENT: u64 = 40;

/// Generates an input: the result of `make`, a damaged version of it, or random bytes.
fn input(dice: &mut Dice, make: &mut dyn FnMut(&mut Dice) -> Vec<u8>) -> Vec<u8> {
    if dice.percent(NOISE_PERCENT) {
        let length = dice.length();
        return dice.noise(length);
    }
    let mut input = make(dice);
    if !dice.percent(VALID_PERCENT) {
        let other = make(dice);
        mutate(dice, &mut input, &other);
    }
    input
}

/// Creates a directory for temporary files, in memory if possible.
pub fn scratch() -> io::Result<TempDir> {
    let memory = Path::new("/dev/shm");
    // Containers often have too little there for a member to accept a snapshot.
    let has_room = DiskSpace::of(memory).is_some_and(|space| space.free > 2 * DiskSpace::MIN_FREE);
    if has_room { tempfile::tempdir_in(memory) } else { tempfile::tempdir() }
}
