//! The term with which a forced, restored or imported cluster goes on under its former cluster id.
//!
//! Clients such as Patroni refuse a cluster whose term falls. But the members that had the highest
//! term are gone, and they may have been forced or restored themselves. Only the time is common to
//! all of them: no cluster holds an election every millisecond, so no term overtakes the clock.
//! Raft's safety does not depend on this, because any member may raise its term.

use std::time::{SystemTime, UNIX_EPOCH};

/// Number of terms that are skipped even if the clock is behind.
const MIN_SKIPPED_TERMS: u64 = 1000;

/// Returns a term above those of all earlier clusters. `known` is the highest that is stored.
pub(super) fn term_after_break(known: u64) -> u64 {
    let since_epoch = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    let milliseconds = u64::try_from(since_epoch.as_millis()).unwrap_or_default();
    milliseconds.max(known.saturating_add(MIN_SKIPPED_TERMS))
}
