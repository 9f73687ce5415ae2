//! In-memory engine for the simulator: ordered maps, and simulated crashes that can lose writes
//! that were not yet durable.

use std::{collections::BTreeMap, ops::Bound, sync::Arc};

use bytes::Bytes;
use parking_lot::Mutex;

use super::{
    Batch, BatchOp, Engine, Family, Floor, KeyBounds, Pair, Reader, floor::is_forgotten, half_open,
};
use crate::error::Fatal;

type Map = BTreeMap<Bytes, Bytes>;

/// Kind of simulated disk failure.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Breakdown {
    /// Every write fails, with or without a sync.
    Writes,
    /// Every sync fails. The data is written, but may be lost.
    Syncs,
}

/// In-memory database. It is deterministic: its behavior depends only on the calls made.
#[derive(Clone, Default)]
pub struct MemoryEngine {
    // A lock, because clones of an engine share one database, and readers run on other threads than
    // the writer. Held for single operations only.
    inner: Arc<Mutex<Inner>>,
    floor: Floor,
    onlooker: Arc<Mutex<Option<Onlooker>>>,
}

/// Callback that reads the database after each write, as another thread could.
type Onlooker = Box<dyn FnMut() + Send>;

#[derive(Default)]
struct Inner {
    /// The content that reads return: `durable` with `unsynced` applied.
    live: Families,
    /// The content of the simulated disk after the last sync.
    durable: Families,
    /// The batches written since the last sync, oldest first.
    unsynced: Vec<Batch>,
    breakdown: Option<Breakdown>,
    /// Number of scans of each family.
    scans: BTreeMap<Family, u64>,
}

impl Inner {
    fn sync(&mut self) -> Result<(), Fatal> {
        if self.breakdown.is_some() {
            return Err(Fatal::new("the disk refuses to sync", "replace the disk"));
        }
        for batch in self.unsynced.drain(..) {
            self.durable.apply(&batch);
        }
        Ok(())
    }
}

/// The maps of all families. Cloning shares them; a write to a shared map
/// copies it first.
#[derive(Clone, Default)]
struct Families(BTreeMap<Family, Arc<Map>>);

impl Families {
    fn apply(&mut self, batch: &Batch) {
        for op in &batch.ops {
            match op {
                BatchOp::Put(family, key, value) => {
                    self.map_mut(*family).insert(key.clone(), value.clone());
                }
                BatchOp::Delete(family, key) => {
                    self.map_mut(*family).remove(key);
                }
                BatchOp::DeleteRange(family, from, to) if from < to => {
                    let map = self.map_mut(*family);
                    let doomed: Vec<Bytes> =
                        map.range::<Bytes, _>(from..to).map(|(key, _)| key.clone()).collect();
                    for key in &doomed {
                        map.remove(key);
                    }
                }
                BatchOp::DeleteRange(..) => {}
            }
        }
    }

    fn map_mut(&mut self, family: Family) -> &mut Map {
        Arc::make_mut(self.0.entry(family).or_default())
    }

    fn get(&self, family: Family, key: &[u8]) -> Option<Bytes> {
        self.0.get(&family)?.get(key).cloned()
    }

    fn scan(&self, family: Family, range: KeyBounds) -> Scan {
        let (from, to) = half_open(range);
        let map = self.0.get(&family).cloned().unwrap_or_default();
        Scan { map, from: Bound::Included(from), to }
    }
}

/// Iterator over a shared map that stores its position as a key.
struct Scan {
    map: Arc<Map>,
    from: Bound<Bytes>,
    to: Option<Bytes>,
}

impl Iterator for Scan {
    type Item = Result<Pair, Fatal>;

    fn next(&mut self) -> Option<Self::Item> {
        // Unbounded above, because `range` panics if a range ends before it begins.
        let (key, value) = self.map.range((self.from.clone(), Bound::Unbounded)).next()?;
        if self.to.as_ref().is_some_and(|to| key >= to) {
            return None;
        }
        self.from = Bound::Excluded(key.clone());
        Some(Ok((key.clone(), value.clone())))
    }
}

impl MemoryEngine {
    /// Creates an empty database.
    pub fn new() -> Self {
        Self::default()
    }

    /// Simulates a crash and returns the database that a restart finds: all durable data, and the
    /// oldest `keep(count)` of the unsynced batches, each complete. `count` is the number of
    /// unsynced batches; a larger result of `keep` means all of them.
    ///
    /// This engine does not change; the caller drops it.
    pub fn crash(&self, keep: impl FnOnce(usize) -> usize) -> Self {
        let inner = self.inner.lock();
        let kept = keep(inner.unsynced.len());
        let mut durable = inner.durable.clone();
        for batch in inner.unsynced.iter().take(kept) {
            durable.apply(batch);
        }
        Self::holding(durable)
    }

    /// Returns an independent database that durably holds the current content of this one. Does not
    /// make anything durable in this one.
    pub fn checkpoint(&self) -> Self {
        Self::holding(self.inner.lock().live.clone())
    }

    /// Breaks the simulated disk, or repairs it.
    pub fn break_down(&self, breakdown: Option<Breakdown>) {
        self.inner.lock().breakdown = breakdown;
    }

    /// Returns how often a family was scanned, except through snapshots.
    pub fn scans(&self, family: Family) -> u64 {
        self.inner.lock().scans.get(&family).copied().unwrap_or(0)
    }

    /// Returns the number of operations in the largest batch that is not durable.
    pub fn largest_unsynced(&self) -> usize {
        let inner = self.inner.lock();
        inner.unsynced.iter().map(|batch| batch.ops.len()).max().unwrap_or_default()
    }

    /// Runs `write`, and calls `look` after each write to the database meanwhile.
    pub fn watched<T>(&self, look: impl FnMut() + Send + 'static, write: impl FnOnce() -> T) -> T {
        *self.onlooker.lock() = Some(Box::new(look));
        let written = write();
        *self.onlooker.lock() = None;
        written
    }

    /// Returns whether the simulated disk is broken.
    pub fn is_broken(&self) -> bool {
        self.inner.lock().breakdown.is_some()
    }

    fn holding(durable: Families) -> Self {
        let inner = Inner { live: durable.clone(), durable, ..Inner::default() };
        Self { inner: Arc::new(Mutex::new(inner)), ..Self::default() }
    }

    /// Removes the obsolete history up to the [`Floor`], which RocksDB may do at any time. A crash
    /// does not restore it.
    pub fn forget(&self) {
        let mut inner = self.inner.lock();
        let Inner { live, durable, .. } = &mut *inner;
        for families in [live, durable] {
            for family in [Family::Changes, Family::Deleted, Family::History] {
                let floor = self.floor.of(family);
                let map = families.map_mut(family);
                map.retain(|key, value| !is_forgotten(family, key, value, floor));
            }
        }
    }
}

impl Reader for MemoryEngine {
    fn get(&self, family: Family, key: &[u8]) -> Result<Option<Bytes>, Fatal> {
        Ok(self.inner.lock().live.get(family, key))
    }

    fn scan(
        &self,
        family: Family,
        range: KeyBounds,
    ) -> Box<dyn Iterator<Item = Result<Pair, Fatal>> + Send + '_> {
        let mut inner = self.inner.lock();
        *inner.scans.entry(family).or_default() += 1;
        Box::new(inner.live.scan(family, range))
    }

    fn count(&self, family: Family, range: KeyBounds) -> Result<u64, Fatal> {
        Ok(self.inner.lock().live.scan(family, range).count() as u64)
    }
}

impl Engine for MemoryEngine {
    type Frozen<'a> = MemoryFrozen;

    fn get_durable(&self, family: Family, key: &[u8]) -> Result<Option<Bytes>, Fatal> {
        Ok(self.inner.lock().durable.get(family, key))
    }

    fn value_bytes(&self, family: Family, key: &[u8]) -> Result<Option<usize>, Fatal> {
        Ok(self.get(family, key)?.map(|value| value.len()))
    }

    fn write(&self, batch: Batch, sync: bool) -> Result<(), Fatal> {
        {
            let mut inner = self.inner.lock();
            if inner.breakdown == Some(Breakdown::Writes) {
                return Err(Fatal::new("the disk refuses to write", "replace the disk"));
            }
            inner.live.apply(&batch);
            inner.unsynced.push(batch);
        }
        if let Some(look) = &mut *self.onlooker.lock() {
            look();
        }
        if sync { self.flush() } else { Ok(()) }
    }

    fn flush(&self) -> Result<(), Fatal> {
        self.floor.across_flush(|| self.inner.lock().sync())
    }

    fn freeze(&self) -> MemoryFrozen {
        MemoryFrozen(self.inner.lock().live.clone())
    }

    fn floor(&self) -> &Floor {
        &self.floor
    }

    fn size_bytes(&self) -> u64 {
        let inner = self.inner.lock();
        let pairs = inner.live.0.values().flat_map(|map| map.iter());
        pairs.map(|(key, value)| (key.len() + value.len()) as u64).sum()
    }
}

/// Snapshot of a [`MemoryEngine`].
pub struct MemoryFrozen(Families);

impl Reader for MemoryFrozen {
    fn get(&self, family: Family, key: &[u8]) -> Result<Option<Bytes>, Fatal> {
        Ok(self.0.get(family, key))
    }

    fn scan(
        &self,
        family: Family,
        range: KeyBounds,
    ) -> Box<dyn Iterator<Item = Result<Pair, Fatal>> + Send + '_> {
        Box::new(self.0.scan(family, range))
    }

    fn count(&self, family: Family, range: KeyBounds) -> Result<u64, Fatal> {
        Ok(self.0.scan(family, range).count() as u64)
    }
}
