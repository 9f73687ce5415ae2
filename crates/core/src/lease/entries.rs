//! Tells from a log entry alone which leases it may grant or end.

use raft::eraftpb::{Entry, EntryType};

use crate::{error::Fatal, machine::command, proto::command::Op};

/// Stands for all leases. No lease has this id.
pub const EVERY_LEASE: i64 = 0;

/// Returns the leases that an entry may grant or end. Every other lease exists after the entry if
/// and only if it existed before.
///
/// # Errors
/// When the entry cannot be decoded.
pub fn granted_or_ended(entry: &Entry) -> Result<Vec<i64>, Fatal> {
    let mut leases = Vec::new();
    if entry.get_entry_type() != EntryType::EntryNormal || entry.data.is_empty() {
        return Ok(leases);
    }
    for command in command::decode_payload(entry.data.clone())?.commands {
        match command.op {
            Some(Op::GrantLease(grant)) => leases.push(grant.id),
            Some(Op::RevokeLease(revoke)) => leases.push(revoke.id),
            Some(Op::ExpireLeases(expire)) if expire.term == entry.term => {
                leases.extend(expire.leases.iter().map(|lease| lease.id));
            }
            // After these, the cluster may have to refuse every keep-alive.
            Some(Op::Replicate(_) | Op::SetRole(_)) => leases.push(EVERY_LEASE),
            _ => {}
        }
    }
    Ok(leases)
}
