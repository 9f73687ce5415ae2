//! Read view: the keys of a store at one revision.

use std::{
    cell::Cell,
    iter,
    ops::{Bound, ControlFlow},
};

use bytes::Bytes;

use super::{
    decode,
    keys_at_revision::{self, Last, State},
    kv_ref::PairRef,
    large_values::{POINTED_BYTES, without_value},
};
use crate::{
    error::Fatal,
    machine::stop::Stopped,
    proto::{AppliedState, KeyRange, KeyRecord, Refused},
    storage::{Family, KeyBounds, KnownCount, Reader, Values},
};

/// The keys that a request selects.
#[derive(Debug, Clone)]
pub(in crate::machine) enum Keys {
    One(Bytes),
    Range(KeyBounds),
}

impl Keys {
    /// Selects the keys that etcd's `key` and `range_end` mean.
    pub fn new(key: &Bytes, range_end: &Bytes) -> Self {
        match KeyRange::from_etcd(key, range_end) {
            Some(KeyRange::Key(key)) => Self::One(key),
            Some(range) => Self::Range(range.into_bounds()),
            // No key lies between these bounds.
            None => Self::Range((Bound::Included(key.clone()), Bound::Excluded(range_end.clone()))),
        }
    }

    /// Selects all keys.
    pub fn all() -> Self {
        Self::Range((Bound::Unbounded, Bound::Unbounded))
    }

    /// Returns the part of the range after a key.
    fn after(&self, key: &Bytes) -> Option<KeyBounds> {
        match self {
            Self::One(_) => None,
            Self::Range((_, upper)) => Some((Bound::Excluded(key.clone()), upper.clone())),
        }
    }
}

/// Consistent view of the store. The reader must not change while it is in use.
pub(in crate::machine) struct ReadView<'a, R> {
    pub reader: &'a R,
    /// Revision of the store.
    pub revision: u64,
    /// Last compacted revision.
    pub compacted: u64,
    /// Whether a deletion is in progress. Its keys still exist at this revision.
    pub is_deleting: bool,
}

impl<'a, R: Reader> ReadView<'a, R> {
    /// Creates the view of a reader whose store is in the state `applied`.
    pub fn of(reader: &'a R, applied: &AppliedState) -> Self {
        let AppliedState { revision, compacted, deleting, .. } = *applied;
        Self { reader, revision, compacted, is_deleting: deleting && !mutant!(ShowHalfDeletion) }
    }

    /// Checks whether a revision can be read; 0 and below mean the newest.
    pub fn check(&self, revision: i64) -> Result<(), Refused> {
        match u64::try_from(revision) {
            Err(_) | Ok(0) => Ok(()),
            Ok(revision) if revision > self.revision => Err(Refused::FutureRevision),
            Ok(revision) if revision < self.compacted => Err(Refused::Compacted),
            Ok(_) => Ok(()),
        }
    }

    /// Returns the keys at a revision; 0 and below mean the newest.
    pub fn at(&self, revision: i64) -> Stopped<RevisionReader<'a, R>> {
        self.check(revision)?;
        let past = u64::try_from(revision).ok().filter(|&past| past != 0 && past < self.revision);
        let newest = self.newest();
        Ok(RevisionReader { past: past.or(newest.past), ..newest })
    }

    /// Returns the keys at the revision of the store.
    pub fn newest(&self) -> RevisionReader<'a, R> {
        let past = self.is_deleting.then_some(self.revision);
        RevisionReader {
            reader: self.reader,
            store_revision: self.revision,
            past,
            values: Values::Read,
        }
    }
}

/// The keys at one revision.
pub(in crate::machine) struct RevisionReader<'a, R> {
    reader: &'a R,
    store_revision: u64,
    /// The revision, if it differs from that of the newest records.
    past: Option<u64>,
    /// Whether [`RevisionReader::visit`] reads values before it knows that they are wanted.
    values: Values,
}

type Records<'a> = Box<dyn Iterator<Item = Result<(Bytes, KeyRecord), Fatal>> + 'a>;

impl<'a, R: Reader> RevisionReader<'a, R> {
    /// Sets whether visits read values before they know that they are wanted. By default they do.
    pub fn with_values(self, values: Values) -> Self {
        Self { values, ..self }
    }

    /// Returns the selected keys that existed, with their states, ascending.
    pub fn records(&self, keys: &Keys) -> Records<'a> {
        match keys {
            Keys::One(key) => {
                let record = self.get(key).transpose();
                let key = key.clone();
                Box::new(iter::once_with(move || record).flatten().map(move |record| {
                    let key = key.clone();
                    record.map(|record| (key, record))
                }))
            }
            Keys::Range(range) => self.records_in(range.clone()),
        }
    }

    /// Passes the selected keys that existed to `show`, with their states, ascending, until `show`
    /// breaks. Returns the value of the break. `wants` gets each pair without its value and returns
    /// whether `show` needs the value; if not, it may be missing.
    pub fn visit<B>(
        &self,
        keys: &Keys,
        wants: impl Fn(&PairRef<'_>) -> bool,
        mut show: impl FnMut(PairRef<'_>) -> ControlFlow<B>,
    ) -> Result<Option<B>, Fatal> {
        let range = match keys {
            Keys::One(key) => {
                let Some(mut record) = self.get_without_value(key)? else { return Ok(None) };
                if wants(&PairRef::new(key, &record)) {
                    record = self.get(key)?.unwrap_or(record);
                }
                return Ok(show(PairRef::new(key, &record)).break_value());
            }
            Keys::Range(range) => range.clone(),
        };
        if let Some(revision) = self.past {
            let known = keys_at_revision::known(self.reader, range, self.values);
            return self.visit_past(known, revision, &wants, &mut show);
        }
        let mut end = Ok(None);
        self.reader.visit_stored(Family::Current, range, self.values, &mut |key, row| {
            end = match self.show_row(key, row, &wants, &mut show) {
                Ok(ControlFlow::Continue(())) => return ControlFlow::Continue(()),
                Ok(ControlFlow::Break(end)) => Ok(Some(end)),
                Err(fatal) => Err(fatal),
            };
            ControlFlow::Break(())
        })?;
        end
    }

    /// Like [`RevisionReader::visit`], but continues at the later key with which `show` breaks.
    pub fn visit_seeking(
        &self,
        keys: &Keys,
        wants: impl Fn(&PairRef<'_>) -> bool,
        mut show: impl FnMut(PairRef<'_>) -> ControlFlow<Option<Bytes>>,
    ) -> Result<(), Fatal> {
        let Keys::Range(range) = keys else { return self.visit(keys, wants, show).map(drop) };
        let Some(revision) = self.past else {
            let mut rest = keys.clone();
            while let Some(key) = self.visit(&rest, &wants, &mut show)?.flatten() {
                rest = Keys::Range((Bound::Included(key), range.1.clone()));
            }
            return Ok(());
        };
        let target = Cell::new(None::<Bytes>);
        let mut known =
            keys_at_revision::known_seeking(self.reader, range.clone(), self.values, || {
                target.take()
            });
        while let Some(key) = self.visit_past(&mut known, revision, &wants, &mut show)?.flatten() {
            target.set(Some(key));
        }
        Ok(())
    }

    /// Like [`RevisionReader::visit`], at a past revision.
    fn visit_past<B>(
        &self,
        known: impl Iterator<Item = Result<(Bytes, Last), Fatal>>,
        revision: u64,
        wants: &impl Fn(&PairRef<'_>) -> bool,
        show: &mut impl FnMut(PairRef<'_>) -> ControlFlow<B>,
    ) -> Result<Option<B>, Fatal> {
        for found in known {
            let (key, last) = found?;
            let shown = match last.at(self.reader, &key, revision)? {
                Some(State::Unchanged(row)) => self.show_row(&key, &row, wants, show)?,
                Some(State::Former(record)) => show(PairRef::new(&key, &record)),
                None => continue,
            };
            if let ControlFlow::Break(end) = shown {
                return Ok(Some(end));
            }
        }
        Ok(None)
    }

    /// Passes the pair of a stored row to `show`, with its value if `wants` asks for it or the row
    /// is a small record. A large record looks the same whether or not its row is a pointer.
    fn show_row<B>(
        &self,
        key: &[u8],
        row: &[u8],
        wants: &impl Fn(&PairRef<'_>) -> bool,
        show: &mut impl FnMut(PairRef<'_>) -> ControlFlow<B>,
    ) -> Result<ControlFlow<B>, Fatal> {
        let Some(numbers) = without_value(row) else {
            let pair = PairRef::stored(key, row)?;
            let has_value = row.len() < POINTED_BYTES || wants(&pair);
            return Ok(show(if has_value { pair } else { PairRef { value: &[], ..pair } }));
        };
        let pair = PairRef::stored(key, numbers)?;
        if !wants(&pair) {
            return Ok(show(pair));
        }
        let row = Bytes::copy_from_slice(row);
        let record = self.reader.resolve(Family::Current, key, row)?;
        Ok(show(PairRef::stored(key, &record)?))
    }

    /// Returns the number of selected keys after `key` that existed.
    pub fn count_after(&self, keys: &Keys, key: &Bytes) -> Result<u64, Fatal> {
        keys.after(key).map_or(Ok(0), |range| self.count_in(range))
    }

    /// Returns the number of selected keys that existed, without holding them in memory.
    pub fn count(&self, keys: &Keys) -> Result<u64, Fatal> {
        match keys {
            Keys::One(key) => Ok(self.get_without_value(key)?.is_some().into()),
            Keys::Range(range) => self.count_in(range.clone()),
        }
    }

    /// Returns the state of a key.
    pub fn get(&self, key: &[u8]) -> Result<Option<KeyRecord>, Fatal> {
        let Some(revision) = self.past else {
            return decode::read(self.reader, Family::Current, key);
        };
        // If the key has changed since, its newest value is not read.
        let state = self.state_at(key, revision)?;
        state.map(|state| state.whole(self.reader, key)).transpose()
    }

    /// Returns the state of a key. Its value may be missing.
    pub fn get_without_value(&self, key: &[u8]) -> Result<Option<KeyRecord>, Fatal> {
        let state = match self.past {
            Some(revision) => self.state_at(key, revision)?,
            None => self.reader.get_stored(Family::Current, key)?.map(State::Unchanged),
        };
        state.map(|state| state.at_hand(key)).transpose()
    }

    fn state_at(&self, key: &[u8], revision: u64) -> Result<Option<State>, Fatal> {
        let Some(last) = Last::of(self.reader, key)? else { return Ok(None) };
        last.at(self.reader, key, revision)
    }

    /// Returns the revision of these keys.
    pub fn revision(&self) -> u64 {
        self.past.unwrap_or(self.store_revision)
    }

    fn records_in(&self, range: KeyBounds) -> Records<'a> {
        match self.past {
            Some(revision) => Box::new(keys_at_revision::records(self.reader, range, revision)),
            None => Box::new(self.reader.scan(Family::Current, range).map(|pair| {
                let (key, value) = pair?;
                let record = decode::decode(Family::Current, &key, value)?;
                Ok((key, record))
            })),
        }
    }

    /// Returns the number of keys in a range that existed.
    pub fn count_in(&self, range: KeyBounds) -> Result<u64, Fatal> {
        let KnownCount { mut keys, gaps } = self.reader.known_count(range, self.revision());
        for gap in gaps {
            keys += match self.past {
                Some(revision) => keys_at_revision::count(self.reader, gap, revision)?,
                None => self.reader.count(Family::Current, gap)?,
            };
        }
        Ok(keys)
    }
}
