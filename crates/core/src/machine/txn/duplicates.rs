//! Finds keys that a transaction would change twice. A revision holds at most one change of a key.

use std::collections::BTreeSet;

use bytes::Bytes;

use crate::proto::{
    KeyRange,
    etcdserverpb::{RequestOp, request_op::Request},
};

/// Error: a branch of a transaction could change this key twice.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DuplicateKey(pub Bytes);

/// Checks one branch of a transaction, including its nested transactions.
///
/// # Errors
/// When the branch could put a key twice, or put a key that it deletes.
pub fn check_duplicates(branch: &[RequestOp]) -> Result<(), DuplicateKey> {
    branch_writes(branch).map(drop)
}

/// Keys that one branch of a transaction may write.
#[derive(Default)]
struct WriteSet {
    puts: BTreeSet<Bytes>,
    /// Ranges of deleted keys; none is empty.
    deletes: Vec<KeyRange>,
}

/// Returns the keys that a branch may write, including its nested transactions.
///
/// # Errors
/// When the branch could put a key twice, or put a key that it deletes.
fn branch_writes(operations: &[RequestOp]) -> Result<WriteSet, DuplicateKey> {
    let mut writes = WriteSet::default();
    for RequestOp { request } in operations {
        match request {
            Some(Request::RequestPut(put)) => writes.put(put.key.clone())?,
            Some(Request::RequestDeleteRange(delete)) => {
                writes.deletes.extend(KeyRange::from_etcd(&delete.key, &delete.range_end));
            }
            Some(Request::RequestTxn(nested)) => {
                let mut either = branch_writes(&nested.success)?;
                either.join(branch_writes(&nested.failure)?);
                writes.add(either)?;
            }
            Some(Request::RequestRange(_)) | None => {}
        }
    }
    let first_put = |range: &KeyRange| writes.puts.range(range.clone().into_bounds()).next();
    if let Some(key) = writes.deletes.iter().find_map(first_put) {
        return Err(DuplicateKey(key.clone()));
    }
    Ok(writes)
}

impl WriteSet {
    fn put(&mut self, key: Bytes) -> Result<(), DuplicateKey> {
        self.puts.replace(key).map_or(Ok(()), |key| Err(DuplicateKey(key)))
    }

    /// Adds writes that happen in the same branch.
    fn add(&mut self, mut other: Self) -> Result<(), DuplicateKey> {
        // The smaller set is merged into the larger one, which bounds the work by the nesting
        // depth.
        if other.puts.len() > self.puts.len() {
            std::mem::swap(&mut self.puts, &mut other.puts);
        }
        self.deletes.append(&mut other.deletes);
        other.puts.into_iter().try_for_each(|key| self.put(key))
    }

    /// Adds writes of the alternative branch, which may write the same keys.
    fn join(&mut self, mut other: Self) {
        self.deletes.append(&mut other.deletes);
        self.puts.append(&mut other.puts);
    }
}
