//! Initial state of a cluster whose ids are known in advance, as with etcd's command line.

use prost::Message as _;
use sha2::{Digest, Sha256};

use super::store::{decode, format};
use crate::{
    error::Fatal,
    proto::{AppliedState, LogPosition, Members},
    storage::{Batch, Engine, Family, keys},
    version::NAMES,
};

/// Returns the founders with their origin, which covers them and the hash of their initial data.
pub fn with_origin(founders: Members, data_hash: &[u8]) -> Members {
    let origin = Sha256::new().chain_update(founders.encode_to_vec()).chain_update(data_hash);
    Members { origin: origin.finalize().to_vec().into(), ..founders }
}

/// Stores the founders and the applied position, durably, in a state database that is new, was
/// just imported, or begins a new cluster.
///
/// # Errors
/// When the disk refuses a read or the write.
pub fn store_founders<E: Engine>(
    engine: &E,
    founders: &Members,
    LogPosition { index, term }: LogPosition,
) -> Result<(), Fatal> {
    let applied = AppliedState { index, term, ..decode::applied(engine)? };
    let mut batch = Batch::default();
    // Earlier versions would drop the names at their next change of the members. A later format
    // must stay, because the rows are in it.
    let stored = format::stored_format(engine)?.unwrap_or_default();
    format::put(&mut batch, stored.max(format::since(NAMES)));
    batch.put(Family::Meta, keys::MEMBERS, founders.encode_to_vec());
    batch.put(Family::Meta, keys::APPLIED, applied.encode_to_vec());
    engine.write(batch, false)?;
    engine.flush()
}
