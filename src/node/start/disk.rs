//! Reads the durable state of the [`Lifecycle`](crate::lifecycle::Lifecycle), and carries out its
//! durable effects.

use std::{path::PathBuf, sync::Arc};

use raft::{
    GetEntriesContext, Storage as _,
    eraftpb::{ConfState, HardState},
};

use super::{own_address::read_known_urls, term::term_after_break};
use crate::{
    config::ClusterEntry,
    error::Fatal,
    lifecycle::{Effect, Forks, Lineage, Mark, Replicated, Stored, forced_members},
    machine::{self, StateMachine},
    node::{data_dir::DataDir, markers::Marker, replacement},
    proto::Identity,
    raftlog::{self, Agreement, FOUNDING_POSITION, LogWriter, Persist, RaftLog, Recovered},
    storage::rocks::RocksEngine,
};

/// Maximum bytes of entries that a force applies at once.
const BATCH_BYTES: u64 = 16 << 20;

/// Log and state of a member that belongs to a cluster, before its threads take them over.
pub(in crate::node) struct Opened {
    pub identity: Identity,
    pub recovered: Recovered,
    pub machine: StateMachine<RocksEngine>,
}

impl Opened {
    pub fn summary(&self) -> Replicated {
        let id = self.identity.member_id;
        let mut term_history = self.recovered.term_history.clone();
        term_history.commit_to(self.machine.position().index);
        Replicated {
            cluster_id: self.identity.cluster_id,
            members: self.machine.members(),
            applied_index: self.machine.position().index,
            durable_state: self.recovered.durable_state(),
            peer_states: Arc::new(self.recovered.peer_states.clone()),
            term_history,
            has_leader: false,
            is_marked_corrupt: machine::is_marked_corrupt(&self.machine.alarms(), id),
        }
    }
}

/// Files and databases of a member.
pub(in crate::node) struct Disk {
    /// Directory of the markers.
    pub dir: PathBuf,
    /// This member's id.
    pub id: u64,
    pub data_dir: DataDir,
    pub raft: RocksEngine,
    /// `None` before the member belongs to a cluster, and once it runs.
    pub opened: Option<Opened>,
}

impl Disk {
    /// Opens the state, if the member belongs to a cluster, and returns the rest. Draws the
    /// incarnation at the very first start.
    pub fn read(&mut self, recovered: Recovered) -> Result<Stored, Fatal> {
        let mut stored = Stored {
            agreement: self.read_agreement(&recovered)?,
            lineage: self.read_lineage()?,
            contacts: Marker::CONTACTS.parse(&self.dir, parse_contacts)?,
            ..Stored::default()
        };
        for mark in [Mark::Removed, Mark::FoundedTwice, Mark::Forcing] {
            stored.marks.extend(marker(mark).read(&self.dir)?.map(|_| mark));
        }
        // The mark holds even if its fork cannot be read.
        let fork = |text: String| u64::from_str_radix(text.trim(), 16).unwrap_or_default();
        stored.marks.extend(Marker::SUPERSEDED.read(&self.dir)?.map(fork).map(Mark::Superseded));
        self.open(recovered)?;
        Ok(stored)
    }

    /// Returns as much as can be read of a member with damaged data. The members that it has last
    /// reached are its contacts.
    pub fn read_damaged(&self, recovered: &Recovered) -> Result<Stored, Fatal> {
        let mut contacts = Marker::CONTACTS.parse(&self.dir, parse_contacts).unwrap_or_default();
        let reached = read_known_urls(&self.dir).reached;
        contacts.extend(reached.into_iter().map(|(id, url)| ClusterEntry { id, url }));
        Ok(Stored {
            agreement: self.read_agreement(recovered)?,
            lineage: self.read_lineage().unwrap_or_default(),
            contacts,
            ..Stored::default()
        })
    }

    /// Reads the lineage. It matters only towards other members, so the last copy can do without it.
    fn read_lineage(&self) -> Result<Lineage, Fatal> {
        Marker::LINEAGE.parse(&self.dir, parse_lineage).map_err(|mut fatal| {
            if fatal.is_damage() {
                fatal.what +=
                    " (if no other member has the data, move this file away and start again)";
            }
            fatal
        })
    }

    fn read_agreement(&self, recovered: &Recovered) -> Result<Agreement, Fatal> {
        let incarnation = recovered.incarnation.unwrap_or_else(|| rand::random_range(1..u64::MAX));
        if recovered.incarnation.is_none() {
            raftlog::store_incarnation(&self.raft, incarnation)?;
        }
        Agreement::read(&self.raft, incarnation, recovered)
    }

    /// Carries out an effect if it is a durable one. `own_url` is this member's peer URL.
    pub fn write(&mut self, effect: &Effect, own_url: &str) -> Result<(), Fatal> {
        let first_state = raftlog::state_dir(FOUNDING_POSITION.index);
        match effect {
            Effect::StoreAgreement(agreement) => return agreement.store(&self.raft),
            Effect::StoreLineage(lineage) => {
                return Marker::LINEAGE.write(&self.dir, &print_lineage(lineage));
            }
            Effect::StoreContacts(contacts) => {
                let lines = contacts.iter().map(|it| format!("{:x}={}", it.id, it.url));
                return Marker::CONTACTS.write(&self.dir, &Vec::from_iter(lines).join("\n"));
            }
            Effect::Mark(Mark::Superseded(fork)) => {
                return Marker::SUPERSEDED.write(&self.dir, &format!("{fork:x}"));
            }
            Effect::Mark(mark) => return marker(*mark).write(&self.dir, ""),
            Effect::Unmark(mark) => return marker(*mark).delete(&self.dir),
            Effect::DeleteCopy(copy) => return replacement::delete_copy(&self.dir, copy),
            Effect::SetAside(lineage) => {
                return replacement::begin_setting_aside(&self.dir, self.id, lineage);
            }
            Effect::AssignId(id) => {
                return Marker::ASSIGNED_ID.write(&self.dir, &format!("{id:x}"));
            }
            Effect::FoundUnanimously(identity, record) => {
                StateMachine::bootstrap(&self.data_dir.create_state(&first_state)?, record)?;
                raftlog::found(&self.raft, identity, &first_state)?;
            }
            Effect::FoundByMajority(identity, founders) => {
                let engine = self.data_dir.create_state(&first_state)?;
                machine::store_founders(&engine, founders, FOUNDING_POSITION)?;
                raftlog::found(&self.raft, identity, &first_state)?;
            }
            Effect::Join(identity) => {
                let name = raftlog::state_dir(0);
                drop(self.data_dir.create_state(&name)?);
                raftlog::join(&self.raft, identity, &name)?;
            }
            Effect::Force(identity, forks) => self.force(identity, forks, own_url)?,
            _ => return Ok(()),
        }
        self.open(Recovered::read(&self.raft)?)
    }

    /// Returns the log and the state for the threads.
    pub fn take_opened(&mut self) -> Result<Opened, Fatal> {
        self.opened.take().ok_or_else(|| Fatal::corrupt("the stored identity cannot be read back"))
    }

    fn open(&mut self, recovered: Recovered) -> Result<(), Fatal> {
        let Some(identity) = recovered.identity else { return Ok(()) };
        let live = recovered.live_state.as_deref().ok_or_else(|| {
            Fatal::corrupt("the raft database does not name the current state directory")
        })?;
        let machine =
            StateMachine::open(self.data_dir.open_state(live, recovered.truncated.index)?)?;
        let cluster_id = machine.members().cluster_id;
        if cluster_id != identity.cluster_id && Marker::FORCING.read(&self.dir)?.is_some() {
            // A force stores a new cluster id in the state. The identity follows here, so that a
            // crash in between does no harm.
            raftlog::join(&self.raft, &Identity { cluster_id, ..identity }, live)?;
            drop(machine);
            return self.open(Recovered::read(&self.raft)?);
        }
        if cluster_id != 0 && cluster_id != identity.cluster_id {
            return Err(Fatal::corrupt(format!(
                "the state directory {live} belongs to cluster {cluster_id}, but the raft database \
                 to cluster {}",
                identity.cluster_id
            )));
        }
        self.opened = Some(Opened { identity, recovered, machine });
        Ok(())
    }

    /// Applies the whole log, because entries beyond the stored commit index may have been
    /// acknowledged. Then replaces the members in the state. That needs no log entry: everyone who
    /// joins later begins with a snapshot.
    fn force(&mut self, identity: &Identity, forks: &Forks, own_url: &str) -> Result<(), Fatal> {
        let Opened { recovered, mut machine, .. } = self.take_opened()?;
        let commit = recovered.last.index;
        let term = term_after_break(recovered.hard_state.term);
        let hard_state = Some(HardState { term, commit, ..HardState::default() });
        let persist = Persist { hard_state, sync: true, ..Persist::default() };
        LogWriter::new(self.raft.clone(), &recovered).write(&[persist])?;

        let committed = Recovered::read(&self.raft)?;
        let log = RaftLog::open(
            self.raft.clone(),
            &committed,
            ConfState::default(),
            &machine.position(),
        )?;
        while machine.position().index < commit {
            let next = machine.position().index + 1;
            let read = log.entries(next, commit + 1, BATCH_BYTES, GetEntriesContext::empty(false));
            machine.apply(&read.map_err(|cause| Fatal::storage("read the raft log", cause))?)?;
        }
        machine.flush()?;
        let members = forced_members(&machine.members(), identity, own_url, forks);
        machine::store_founders(machine.engine(), &members, machine.position())
    }
}

fn marker(mark: Mark) -> Marker {
    match mark {
        Mark::Removed => Marker::REMOVED,
        Mark::FoundedTwice => Marker::FOUNDED_TWICE,
        Mark::Superseded(_) => Marker::SUPERSEDED,
        Mark::Forcing => Marker::FORCING,
    }
}

/// Prints a lineage twice, so that a changed digit shows as damage and not as another founding.
/// Earlier versions would refuse a checksum, but read repeated pairs.
fn print_lineage(lineage: &Lineage) -> String {
    format!("{lineage}\n{lineage}")
}

/// Parses a lineage whose lines all agree. Earlier versions wrote only one.
fn parse_lineage(text: &str) -> Option<Lineage> {
    let whole = Lineage::parse(text)?;
    let mut lines = text.lines().filter(|line| !line.trim().is_empty());
    lines.all(|line| Lineage::parse(line).as_ref() == Some(&whole)).then_some(whole)
}

/// Parses lines of the form `id=URL`, with hexadecimal ids.
fn parse_contacts(text: &str) -> Option<Vec<ClusterEntry>> {
    let contact = |line: &str| {
        let (id, url) = line.split_once('=')?;
        Some(ClusterEntry { id: u64::from_str_radix(id, 16).ok()?, url: url.to_owned() })
    };
    text.lines().filter(|line| !line.is_empty()).map(contact).collect()
}

#[cfg(test)]
mod tests {
    use proptest::{collection::vec, prelude::*};

    use super::*;

    proptest! {
        #![proptest_config(crate::seeded())]

        #[test]
        fn a_changed_digit_never_gives_another_lineage(
            line in "[0-9a-f]{1,9}=[0-9a-f]{1,16}( [0-9a-f]{1,9}=[0-9a-f]{1,16}){0,4}",
            place in any::<prop::sample::Index>(),
            digit in "[0-9a-f]",
        ) {
            let lineage = Lineage::parse(&line).expect("pairs");
            let mut text = print_lineage(&lineage);
            prop_assert_eq!(parse_lineage(&line), Some(lineage.clone()));
            prop_assert_eq!(parse_lineage(&text.replace('\n', "\r\n\r\n")), Some(lineage.clone()));
            let at = place.index(text.len());
            text.replace_range(at..=at, &digit);
            prop_assert!(parse_lineage(&text).is_none_or(|read| read == lineage));
        }

        #[test]
        fn contacts_are_read_whole_or_refused(
            contacts in vec((any::<u64>(), "(http|unix)://[a-z=é/ ]{1,9}"), 0..5),
            end in "\r?\n",
        ) {
            let text: String = contacts.iter().map(|(id, url)| format!("{id:x}={url}{end}")).collect();
            let expected = contacts.into_iter().map(|(id, url)| ClusterEntry { id, url }).collect();
            prop_assert_eq!(parse_contacts(&(text.clone() + "x=http://a")), None);
            prop_assert_eq!(parse_contacts(&text), Some(expected));
        }
    }
}
