//! Format version of a state database.

use crate::{
    error::Fatal,
    storage::{Batch, Family, Reader, keys},
    version::{self, APART, AUTH, KEY_INDEX, POINTERS, PROTOCOL, REPLICATION, STAMPS, STEPS},
};

/// First format in which changes reference the previous state of their key instead of copying it.
const APART_FORMAT: u32 = 2;

/// First format in which large records are stored only in their changes.
pub(in crate::machine) const POINTED: u32 = 3;

/// First format in which deletions may be unfinished.
const STEPPED: u32 = 4;

/// First format with users and roles.
pub(in crate::machine) const WITH_AUTH: u32 = 5;

/// First format with a key index.
pub(in crate::machine) const INDEXED: u32 = 6;

/// First format in which a cluster may be read-only.
const WITH_REPLICATION: u32 = 7;

/// First format in which revisions have a stamp.
const STAMPED: u32 = 8;

/// Returns the format version that a state database has stored, if any.
///
/// # Errors
/// When this program does not support the version, or the database cannot be read.
pub fn stored_format(reader: &impl Reader) -> Result<Option<u32>, Fatal> {
    let Some(stored) = reader.get(Family::Meta, keys::FORMAT)? else { return Ok(None) };
    let stored = <[u8; 4]>::try_from(stored.as_ref())
        .map_err(|_| Fatal::corrupt("the format version of the state database is damaged"))?;
    let stored = u32::from_be_bytes(stored);
    let readable = keys::OLDEST_STATE_FORMAT..=keys::STATE_FORMAT_VERSION;
    version::check_stored("the state database", stored, readable)?;
    Ok(Some(stored))
}

/// Returns the format of a state database after an entry of this protocol was applied to it.
pub(in crate::machine) const fn since(protocol: u32) -> u32 {
    match protocol {
        ..APART => keys::OLDEST_STATE_FORMAT,
        APART..POINTERS => APART_FORMAT,
        POINTERS..STEPS => POINTED,
        STEPS..AUTH => STEPPED,
        AUTH..KEY_INDEX => WITH_AUTH,
        KEY_INDEX..REPLICATION => INDEXED,
        REPLICATION..STAMPS => WITH_REPLICATION,
        STAMPS.. => STAMPED,
    }
}

/// Returns the oldest protocol that every member supports whose state database has this format.
/// Otherwise the member could not have applied the log up to here.
pub(in crate::machine) const fn protocol_of(format: u32) -> u32 {
    match format {
        ..APART_FORMAT => PROTOCOL.oldest(),
        APART_FORMAT => APART,
        POINTED => POINTERS,
        STEPPED => STEPS,
        WITH_AUTH => AUTH,
        INDEXED => KEY_INDEX,
        WITH_REPLICATION => REPLICATION,
        STAMPED.. => STAMPS,
    }
}

const _: () = assert!(since(version::PROTOCOL.newest()) == keys::STATE_FORMAT_VERSION);

/// Adds the format version of the database to a batch.
pub(in crate::machine) fn put(batch: &mut Batch, format: u32) {
    batch.put(Family::Meta, keys::FORMAT, format.to_be_bytes().to_vec());
}
