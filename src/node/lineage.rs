//! Keeps apart two clusters that were founded with the same ids.
//!
//! With etcd's command line the ids follow from the flags, so a majority without data founds the
//! cluster a second time. Raft would take the two logs for one. But two majorities share a member,
//! and that member has another incarnation in each. So every stream carries the sender's *lineage*:
//! all incarnations that it has heard of. The receiver refuses a lineage that contradicts its own,
//! and stores any other before it reads a message. A sender that has heard of more since then opens
//! its stream again before the next message. The bindings in the log would not do, because a write
//! can be acknowledged before they are applied.

use std::{
    collections::{BTreeMap, BTreeSet},
    path::{Path, PathBuf},
    time::Duration,
};

use futures_util::future::join_all;
use parking_lot::Mutex;
use tokio::time::{sleep, timeout};

use super::{Parts, markers::Marker};
use crate::{
    error::Fatal,
    machine,
    proto::{Identity, Member, Members},
    transport::Directory,
};

/// Key of the first bytes of the cluster's origin. No member has this id.
const ORIGIN: u64 = 0;

/// Maximum entries, to bound a header. The earliest stay, because only founders share ids.
const MAX_ENTRIES: usize = 128;

/// Maximum time for a peer's answer, and the pause between two rounds of asking.
const ROUND: Duration = Duration::from_secs(1);

/// Incarnations by member id.
type Incarnations = BTreeMap<u64, u64>;

/// Incarnations that this member has heard of.
pub(super) struct Lineage {
    dir: PathBuf,
    // A lock because each stream has a task. Held during the rare disk write, so that no stream
    // relies on an entry that a crash could undo.
    known: Mutex<Incarnations>,
}

impl Lineage {
    pub fn new(dir: PathBuf) -> Self {
        Self { dir, known: Mutex::default() }
    }

    /// Reads the stored lineage, and adds the applied bindings. Returns it as text.
    pub fn load(&self, identity: &Identity, members: &Members) -> Result<String, Fatal> {
        if Marker::FOUNDED_TWICE.read(&self.dir)?.is_some() {
            return Err(wiped_founder(identity.member_id, &self.dir));
        }
        let text = Marker::LINEAGE.read(&self.dir)?.unwrap_or_default();
        let mut known = parse(&text).ok_or_else(|| {
            Fatal::corrupt(format!("{} is damaged", Marker::LINEAGE.path(&self.dir).display()))
        })?;
        // A repeated import replaces the identity.
        if known.get(&identity.member_id) != Some(&identity.incarnation) {
            known = Incarnations::from([(identity.member_id, identity.incarnation)]);
        }
        merge(&mut known, bindings(members));
        let text = print(&known);
        *self.known.lock() = known;
        Ok(text)
    }

    /// Returns the members with the known incarnations of those that are not bound yet.
    pub fn complete(&self, members: &Members) -> Members {
        let (known, mut members) = (self.known.lock(), members.clone());
        for member in members.members.iter_mut().filter(|member| member.incarnation == 0) {
            member.incarnation = known.get(&member.id).copied().unwrap_or_default();
        }
        members
    }

    /// Returns whether a sender's lineage fits this one. Stores it if the sender is a member.
    ///
    /// # Errors
    /// When the disk fails, and when this member turns out to be a wiped sole founder.
    pub fn admit(&self, text: &str, is_member: bool, directory: &Directory) -> Result<bool, Fatal> {
        let Some(theirs) = parse(text) else { return Ok(false) };
        let mut known = self.known.lock();
        let disputed = disputed(&known, &theirs);
        let (own, members) = (directory.identity().member_id, directory.applied());
        // A leftover member must not stop a cluster that was restored, or that has grown since.
        let is_alone = members.members.len() == 1 && members.removed_ids.is_empty();
        if is_alone && disputed.contains(&own) && known.get(&ORIGIN) == theirs.get(&ORIGIN) {
            Marker::FOUNDED_TWICE.write(&self.dir, "")?;
            return Err(wiped_founder(own, &self.dir));
        }
        if is_member && disputed.is_empty() {
            let mut merged = known.clone();
            merge(&mut merged, theirs);
            if merged != *known {
                let text = print(&merged);
                Marker::LINEAGE.write(&self.dir, &text)?;
                directory.set_lineage(text);
                *known = merged;
            }
        }
        Ok(disputed.is_empty())
    }

    /// Returns the ids that have another incarnation among a peer's members.
    pub fn disputes(&self, theirs: &Members) -> BTreeSet<u64> {
        disputed(&self.known.lock(), &bindings(theirs))
    }
}

impl Parts {
    /// Returns the members as each running peer with this cluster id knows them, by its id.
    pub(super) async fn ask_peers(&self, members: &Members) -> BTreeMap<u64, Members> {
        let others = members.members.iter().filter(|member| member.id != self.config.id);
        let urls: Vec<String> = others.flat_map(Member::peer_urls).collect();
        let questions = urls.into_iter().map(|url| async move {
            let hello = timeout(ROUND, self.client.hello(&url)).await.ok()?.ok()?;
            (hello.cluster_id == members.cluster_id).then_some((hello.member_id, hello.members?))
        });
        join_all(questions).await.into_iter().flatten().collect()
    }

    /// Fails if another founding has so many of the voters that this member's has no majority.
    pub(super) async fn check_founding(
        &self,
        members: &Members,
        is_starting: bool,
    ) -> Result<(), Fatal> {
        let Some(lineage) = &self.lineage else { return Ok(()) };
        let (answers, own) = (self.ask_peers(members).await, self.config.id);
        let mut lost = BTreeSet::new();
        for (peer, theirs) in &answers {
            // A wiped sole founder does not list this member, and ends once a stream reaches it.
            if theirs.members.len() == 1 && theirs.removed_ids.is_empty() {
                continue;
            }
            let disputed = lineage.disputes(theirs);
            lost.extend((!disputed.is_empty()).then_some(*peer));
            // Both sides claim a disputed member that is down. The side that runs already stays.
            if is_starting {
                lost.extend(disputed.iter().filter(|id| **id != own && !answers.contains_key(id)));
            }
        }
        let voters = machine::conf_state(members).voters;
        let left = voters.iter().filter(|id| !lost.contains(*id)).count();
        if lost.is_empty() || left > voters.len() / 2 {
            return Ok(());
        }
        Err(Fatal::new(
            format!("the cluster was founded twice: member {own:x} and its peers have other logs"),
            format!(
                "keep {}, which may hold writes that the others lack; to read them, start this \
                 member with --force-new-cluster and client URLs that no client uses",
                lineage.dir.display()
            ),
        ))
    }

    /// Repeats that check while this member lacks streams to a majority.
    pub(super) async fn watch_founding(&self, directory: Directory) -> Result<(), Fatal> {
        loop {
            sleep(ROUND).await;
            let members = directory.applied();
            let voters = machine::conf_state(&members).voters;
            let is_linked = |id| id == self.config.id || directory.connected_for(id).is_some();
            let linked = voters.iter().filter(|id| is_linked(**id)).count();
            if linked <= voters.len() / 2 {
                self.check_founding(&members, false).await?;
            }
        }
    }
}

fn wiped_founder(id: u64, dir: &Path) -> Fatal {
    Fatal::new(
        format!(
            "member {id:x} has already been bootstrapped, and members of that cluster still run"
        ),
        format!(
            "remove it there, add it again, and start it with an empty data directory; to keep the \
             new cluster instead, stop those members and delete {}",
            Marker::FOUNDED_TWICE.path(dir).display()
        ),
    )
}

fn bindings(members: &Members) -> Incarnations {
    let bound = members.members.iter().filter(|member| member.incarnation != 0);
    let origin = members.origin.first_chunk().map(|bytes| (ORIGIN, u64::from_be_bytes(*bytes)));
    bound.map(|member| (member.id, member.incarnation)).chain(origin).collect()
}

fn disputed(ours: &Incarnations, theirs: &Incarnations) -> BTreeSet<u64> {
    let differs = |id: &u64| theirs.contains_key(id) && theirs.get(id) != ours.get(id);
    ours.keys().copied().filter(differs).collect()
}

fn merge(known: &mut Incarnations, more: Incarnations) {
    for (id, incarnation) in more {
        if known.len() < MAX_ENTRIES {
            known.entry(id).or_insert(incarnation);
        }
    }
}

fn print(known: &Incarnations) -> String {
    Vec::from_iter(known.iter().map(|(id, incarnation)| format!("{id:x}={incarnation:x}")))
        .join(" ")
}

fn parse(text: &str) -> Option<Incarnations> {
    let pair = |pair: &str| {
        let (id, incarnation) = pair.split_once('=')?;
        u64::from_str_radix(id, 16).ok().zip(u64::from_str_radix(incarnation, 16).ok())
    };
    text.split_whitespace().map(pair).collect()
}

#[cfg(test)]
mod tests {
    use proptest::{collection::btree_map, prelude::*, test_runner::RngSeed};

    use super::*;

    proptest! {
        #![proptest_config(ProptestConfig {
            rng_seed: RngSeed::Fixed(1),
            failure_persistence: None,
            ..ProptestConfig::default()
        })]

        #[test]
        fn a_printed_lineage_is_read_back_whole_or_refused(
            known in btree_map(any::<u64>(), any::<u64>(), 0..9),
            damage in "[g-z=é]{1,4}",
        ) {
            let text = print(&known);
            prop_assert_eq!(parse(&format!("{text}\r\n")), Some(known));
            prop_assert_eq!(parse(&format!("{text}{damage}")), None);
        }
    }
}
