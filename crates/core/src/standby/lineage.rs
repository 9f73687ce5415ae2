//! Decides whether the history of a source continues that of a cluster.
//!
//! Every promotion begins a new branch of the history. Clusters count the promotions, and a promoted
//! one remembers its predecessor and the last revision that they have in common.

use super::Description;
use crate::proto::{Predecessor, Replication};

/// Remedy for a standby whose history has branched off from its source's.
const REFILL: &str = "start this cluster again with empty data directories, and the present \
    primary in --follow; save a snapshot first if this may be the only copy of its last writes";

/// Checks that a standby at this revision may follow a source. The revision must have been read
/// before the source was asked.
///
/// # Errors
/// The reason why it may not, with a remedy.
pub fn check_source(
    own: &Replication,
    own_id: u64,
    revision: u64,
    source: &Description,
) -> Result<(), String> {
    let theirs = &source.replication;
    if theirs.following.is_some() {
        return Err("it is a standby itself; name its source in --follow".to_owned());
    }
    if let Some(successor) = &theirs.successor
        && (successor.cluster_id != own_id || !theirs.fences.contains(&successor.fence))
    {
        return Err(format!("it is a former primary; name {} in --follow", successor.urls));
    }
    let Some(following) = own.following.as_ref().filter(|following| following.has_copy) else {
        return Ok(());
    };
    if following.has_diverged {
        return Err(diverged());
    }
    let common = match succession(own, following.source_id, source) {
        _ if is_copied_source(own, source) => source.revision,
        Some(predecessor) => predecessor.revision,
        None if theirs.promotions < own.promotions => {
            return Err("it is a former primary; name the present one in --follow".to_owned());
        }
        None => return Err(format!("it is not the cluster that was copied; {REFILL}")),
    };
    if common < revision {
        return Err(format!(
            "it has the copied history only up to revision {common}, and the standby is at \
             {revision}; {REFILL}"
        ));
    }
    Ok(())
}

/// Returns the problem of a standby whose source has lost revisions that were copied.
pub(super) fn diverged() -> String {
    format!(
        "the source has lost revisions that were copied, as after a restore; promote with --force \
         to keep them, or {REFILL}"
    )
}

/// Returns whether a source is the one that a standby has copied, and was not promoted since.
pub(super) fn is_copied_source(own: &Replication, source: &Description) -> bool {
    let is_copied = own
        .following
        .as_ref()
        .is_some_and(|following| following.has_copy && following.source_id == source.cluster_id);
    is_copied && source.replication.promotions == own.promotions
}

/// Returns the source's record of its promotion, if it has taken over from the cluster `primary`
/// in the branch of the history that `own` is on.
pub(super) fn succession<'a>(
    own: &Replication,
    primary: u64,
    source: &'a Description,
) -> Option<&'a Predecessor> {
    let theirs = &source.replication;
    let is_next = theirs.promotions == own.promotions + 1 && theirs.following.is_none();
    theirs.predecessor.as_ref().filter(|predecessor| is_next && predecessor.cluster_id == primary)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        proto::{Following, Successor},
        standby::Kind,
    };

    const OWN: u64 = 3;

    fn standby_of(source_id: u64, promotions: u64) -> Replication {
        let following = Following { source_id, has_copy: true, ..Following::default() };
        Replication { promotions, following: Some(following), ..Replication::default() }
    }

    fn source(cluster_id: u64, revision: u64, replication: Replication) -> Description {
        Description { kind: Kind::Metastore, cluster_id, revision, replication }
    }

    /// Returns cluster 2, which has taken over from cluster 1 after this revision.
    fn promoted(revision: u64) -> Description {
        let predecessor = Some(Predecessor { cluster_id: 1, revision, ..Predecessor::default() });
        source(2, 1_000, Replication { promotions: 1, predecessor, ..Replication::default() })
    }

    fn handed_over_to(cluster_id: u64) -> Description {
        let successor = Some(Successor { cluster_id, fence: 7, ..Successor::default() });
        source(1, 50, Replication { fences: vec![7], successor, ..Replication::default() })
    }

    #[test]
    fn only_a_source_that_continues_the_history_is_followed() {
        let plain = |id, revision| source(id, revision, Replication::default());
        let mut diverged = standby_of(1, 0);
        diverged.following.get_or_insert_default().has_diverged = true;
        for (own, source, refusal) in [
            (diverged, plain(1, 99), Some("has lost revisions")),
            (standby_of(1, 0), plain(1, 50), None),
            (standby_of(1, 0), plain(1, 49), Some("only up to revision 49")),
            (standby_of(1, 0), plain(9, 99), Some("not the cluster that was copied")),
            (standby_of(1, 0), promoted(50), None),
            (standby_of(1, 0), promoted(49), Some("only up to revision 49")),
            (standby_of(9, 0), promoted(50), Some("not the cluster that was copied")),
            (standby_of(2, 1), plain(1, 99), Some("former primary")),
            (standby_of(1, 0), handed_over_to(OWN), None),
            (standby_of(1, 0), handed_over_to(2), Some("former primary")),
            (Replication::default(), handed_over_to(2), Some("former primary")),
            (Replication::default(), source(2, 50, standby_of(1, 0)), Some("standby itself")),
        ] {
            match (check_source(&own, OWN, 50, &source), refusal) {
                (Ok(()), None) => {}
                (Err(why), Some(part)) if why.contains(part) => {}
                (result, _) => panic!("{result:?} instead of {refusal:?} for {source:?}"),
            }
        }
    }
}
