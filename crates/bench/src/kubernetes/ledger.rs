//! Verifies the watches of one kind of object.
//!
//! The watch that is furthest ahead extends a common history. That history must contain every
//! acknowledged write, and every other watch must receive exactly the same. So a write with an
//! unknown outcome, or the end of a lease, must reach either all watches or none.

use std::{
    collections::{BTreeSet, VecDeque},
    time::{Duration, Instant},
};

use metastore_proto::mvccpb::{Event, event::EventType};

/// Number of revisions that the history keeps at least. A write's answer may arrive long after its
/// event, and is checked against them.
const KEPT_REVISIONS: usize = 1 << 20;

/// Time without an event after which a watch that is behind counts as lost.
const STALL_LIMIT: Duration = Duration::from_secs(120);

/// Revision, and the number of its events.
#[derive(Debug, Clone, Copy)]
struct Change {
    revision: u64,
    events: usize,
}

#[derive(Debug, Clone, Copy)]
struct Watch {
    /// Revision up to which the watch has received everything.
    position: u64,
    /// Time at which the watch was first seen to be behind since its last event.
    behind_since: Option<Instant>,
}

/// Acknowledged writes and received events of one kind.
#[derive(Debug)]
pub struct Ledger {
    /// Changes after the revision `forgotten`, in order. No watch is before `forgotten`.
    history: VecDeque<Change>,
    forgotten: u64,
    /// Revisions of acknowledged writes that are beyond the history.
    awaited: BTreeSet<u64>,
    newest_acknowledged: u64,
    watches: Vec<Watch>,
}

impl Ledger {
    /// Creates the ledger of watches that begin after the revision `start`.
    pub fn new(start: u64, watches: usize) -> Self {
        Self {
            history: VecDeque::new(),
            forgotten: start,
            awaited: BTreeSet::new(),
            newest_acknowledged: start,
            watches: vec![Watch { position: start, behind_since: None }; watches],
        }
    }

    /// Records that a write was acknowledged.
    ///
    /// # Errors
    /// When the watches have passed its revision without an event.
    pub fn acknowledge(&mut self, revision: u64) -> Result<(), String> {
        self.newest_acknowledged = self.newest_acknowledged.max(revision);
        if revision <= self.forgotten {
            return Ok(());
        }
        match self.first_after(revision - 1) {
            Some(change) if change.revision == revision => {}
            Some(_) => return Err(lost(revision)),
            None => drop(self.awaited.insert(revision)),
        }
        Ok(())
    }

    /// Records the events of one response to a watch. A response holds whole revisions.
    ///
    /// # Errors
    /// When an event is lost, doubled, out of order, or without its previous value.
    pub fn receive(&mut self, watch: usize, events: &[Event]) -> Result<(), String> {
        for events in events.chunk_by(|one, next| revision_of(one) == revision_of(next)) {
            let change = Change { revision: revision_of(&events[0]), events: events.len() };
            check_events(events, change.revision)?;
            self.follow(self.watches[watch].position, change)?;
            self.watches[watch] = Watch { position: change.revision, behind_since: None };
        }
        let slowest = self.slowest();
        while self.history.len() > KEPT_REVISIONS && self.history[0].revision <= slowest {
            self.forgotten = self.history[0].revision;
            self.history.pop_front();
        }
        Ok(())
    }

    /// Checks that `change` is the next one after `position`, and extends the history by it.
    fn follow(&mut self, position: u64, change: Change) -> Result<(), String> {
        let Change { revision, events } = change;
        if revision <= position {
            return Err(format!("revision {revision} came after revision {position}"));
        }
        let Some(expected) = self.first_after(position) else {
            if let Some(skipped) = self.awaited.first().filter(|first| **first < revision) {
                return Err(lost(*skipped));
            }
            self.awaited.remove(&revision);
            self.history.push_back(change);
            return Ok(());
        };
        if expected.revision != revision {
            return Err(lost(expected.revision.min(revision)));
        }
        if expected.events != events {
            let others = expected.events;
            return Err(format!("revision {revision} came with {events} and {others} events"));
        }
        Ok(())
    }

    fn first_after(&self, revision: u64) -> Option<Change> {
        let at = self.history.partition_point(|change| change.revision <= revision);
        self.history.get(at).copied()
    }

    /// Checks that no watch waits for ever. The caller repeats this at short intervals.
    ///
    /// # Errors
    /// When a watch has been behind for [`STALL_LIMIT`] without receiving an event.
    pub fn check_progress(&mut self, now: Instant) -> Result<(), String> {
        let newest = self.newest_acknowledged;
        for watch in self.watches.iter_mut().filter(|watch| watch.position < newest) {
            if now - *watch.behind_since.get_or_insert(now) >= STALL_LIMIT {
                let position = watch.position;
                return Err(format!("no event followed revision {position} for {STALL_LIMIT:?}"));
            }
        }
        Ok(())
    }

    /// Returns the revision up to which a watch has received everything.
    pub fn position(&self, watch: usize) -> u64 {
        self.watches[watch].position
    }

    /// Returns the position of the slowest watch; the greatest revision if there is no watch.
    pub fn slowest(&self) -> u64 {
        self.watches.iter().map(|watch| watch.position).min().unwrap_or(u64::MAX)
    }

    /// Returns by how many revisions the slowest watch is behind the acknowledged writes.
    pub fn lag(&self) -> u64 {
        self.newest_acknowledged.saturating_sub(self.slowest())
    }
}

fn lost(revision: u64) -> String {
    format!("the event of revision {revision} was lost")
}

fn revision_of(event: &Event) -> u64 {
    event.kv.as_ref().map_or(0, |kv| kv.mod_revision.unsigned_abs())
}

/// Checks that the events of one revision have different keys, and the right previous values.
fn check_events(events: &[Event], revision: u64) -> Result<(), String> {
    let mut keys = BTreeSet::new();
    for event in events {
        let kv = event.kv.as_ref().ok_or("an event came without a key")?;
        if !keys.insert(&kv.key) {
            return Err(format!("an event of revision {revision} was doubled"));
        }
        let is_deletion = event.r#type() == EventType::Delete;
        let is_right = match &event.prev_kv {
            Some(previous) => {
                previous.key == kv.key && (is_deletion || previous.version + 1 == kv.version)
            }
            None => !is_deletion && kv.version == 1,
        };
        if !is_right {
            return Err(format!("the previous value at revision {revision} is missing or wrong"));
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use metastore_proto::mvccpb::KeyValue;

    use super::*;

    fn event(key: &'static str, mod_revision: i64) -> Event {
        let previous = KeyValue { key: key.into(), version: 1, ..KeyValue::default() };
        let kv = KeyValue { mod_revision, version: 2, ..previous.clone() };
        Event { kv: Some(kv), prev_kv: Some(previous), ..Event::default() }
    }

    fn events(revisions: &[i64]) -> Vec<Event> {
        revisions.iter().map(|revision| event("a", *revision)).collect()
    }

    #[test]
    fn answers_may_come_before_or_after_their_events_or_never() {
        let mut ledger = Ledger::new(10, 2);
        assert_eq!(ledger.acknowledge(15), Ok(()));
        assert_eq!(ledger.receive(0, &events(&[12, 13, 15])), Ok(()));
        assert_eq!(ledger.acknowledge(12), Ok(()));
        assert_eq!(ledger.lag(), 5);
        assert_eq!(ledger.receive(1, &events(&[12, 13, 15, 16])), Ok(()));
        assert_eq!((ledger.lag(), ledger.slowest()), (0, 15));
    }

    #[test]
    fn lost_event_is_found_whoever_knows_of_it() {
        let mut ledger = Ledger::new(10, 2);
        assert_eq!(ledger.acknowledge(11), Ok(()));
        assert_eq!(ledger.receive(0, &events(&[12])), Err(lost(11)));
        let mut ledger = Ledger::new(10, 2);
        assert_eq!(ledger.receive(0, &events(&[12, 14])), Ok(()));
        assert_eq!(ledger.acknowledge(13), Err(lost(13)));
        assert_eq!(ledger.receive(1, &events(&[11])), Err(lost(11)));
        assert_eq!(ledger.receive(1, &events(&[14])), Err(lost(12)));
    }

    #[test]
    fn doubled_reordered_and_incomplete_events_are_found() {
        let bare = Event { prev_kv: None, ..event("a", 12) };
        for (received, why) in [
            (events(&[12, 12]), "doubled"),
            (events(&[12, 13, 12]), "12 came after revision 13"),
            (events(&[10]), "10 came after revision 10"),
            (vec![bare], "previous value"),
            (vec![event("a", 12), event("b", 12)], "with 2 and 1 events"),
        ] {
            let mut ledger = Ledger::new(10, 2);
            assert_eq!(ledger.receive(0, &events(&[12])), Ok(()));
            let found = ledger.receive(1, &received).expect_err(why);
            assert!(found.contains(why), "{found}");
        }
    }

    #[test]
    fn only_a_watch_that_is_behind_and_silent_has_stalled() {
        let mut ledger = Ledger::new(10, 1);
        let start = Instant::now();
        let check =
            |ledger: &mut Ledger, limits| ledger.check_progress(start + STALL_LIMIT * limits);
        assert_eq!((check(&mut ledger, 0), check(&mut ledger, 1)), (Ok(()), Ok(())));
        assert_eq!((ledger.acknowledge(12), check(&mut ledger, 2)), (Ok(()), Ok(())));
        assert_eq!((ledger.receive(0, &events(&[11])), check(&mut ledger, 3)), (Ok(()), Ok(())));
        assert!(check(&mut ledger, 4).is_err());
    }
}
