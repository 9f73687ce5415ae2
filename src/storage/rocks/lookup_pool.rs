//! Thread pool for parallel key lookups in a database that may be larger than memory.

use std::{
    sync::{
        OnceLock,
        atomic::{AtomicU64, Ordering},
        mpsc,
    },
    time::{Duration, Instant},
};

use bytes::Bytes;
use tokio::runtime::{Builder, Runtime};

/// Average lookup time above which some lookups wait for the disk, so that handing them to another
/// thread costs less. A lookup from memory takes a few microseconds.
const WAITS: Duration = Duration::from_micros(25);

/// Expected work per piece when a batch of keys is split among threads.
const PIECE: Duration = Duration::from_micros(400);

/// Divisor of the moving average: each lookup contributes one part in this many.
const WEIGHT: u64 = 64;

/// Maximum time that a lookup contributes to the average: a longer one may have waited for a
/// processor instead.
const LONGEST: Duration = Duration::from_millis(1);

/// Maximum number of pieces, each with a thread that may wait for the disk. Solid-state disks need
/// about this many concurrent requests for their full throughput.
const LOOKERS: usize = 32;

/// Lookup times of one database, and the threads that help when lookups are slow.
#[derive(Debug, Default)]
pub(super) struct LookupPool {
    /// Moving average of the lookup time, in nanoseconds.
    mean_ns: AtomicU64,
    /// Tokio runtime used only for its pool of blocking threads, which grows on demand. `None`
    /// inside if the system refused to start it.
    lookers: OnceLock<Option<Runtime>>,
}

impl Drop for LookupPool {
    fn drop(&mut self) {
        // Dropping the runtime normally would wait for its threads, wherever the drop happens.
        if let Some(Some(lookers)) = self.lookers.take() {
            lookers.shutdown_background();
        }
    }
}

impl LookupPool {
    /// Returns whether recent lookups waited for the disk.
    pub fn waits(&self) -> bool {
        u128::from(self.mean_ns.load(Ordering::Relaxed)) > WAITS.as_nanos()
    }

    /// Runs one lookup of `keys` keys on this thread, and records how long it took.
    pub fn look<T>(&self, keys: usize, look: impl FnOnce() -> T) -> T {
        let begun = Instant::now();
        let found = look();
        self.note(begun.elapsed() / u32::try_from(keys.max(1)).unwrap_or(u32::MAX));
        found
    }

    /// Looks up keys, in several pieces in parallel if that is likely to take long. All clones of
    /// `look` are dropped when this returns.
    pub fn look_for_all<T: Send + 'static, E: Send + 'static>(
        &self,
        keys: &[Bytes],
        look: impl Fn(&[Bytes]) -> Result<Vec<T>, E> + Clone + Send + 'static,
    ) -> Result<Vec<T>, E> {
        let pieces = self.pieces(keys.len());
        let Some(lookers) = (if pieces > 1 { self.lookers() } else { None }) else {
            return look(keys);
        };
        let (tell, told) = mpsc::channel();
        let pieces = keys.chunks(keys.len().div_ceil(pieces)).enumerate();
        let count = pieces.len();
        for (place, keys) in pieces {
            let (keys, look, tell) = (keys.to_vec(), look.clone(), tell.clone());
            lookers.spawn_blocking(move || {
                let found = look(&keys);
                drop(look);
                // The receiver lives until all pieces have answered.
                let _ = tell.send((place, found));
            });
        }
        drop((look, tell));
        let mut found: Vec<_> = told.iter().collect();
        assert_eq!(found.len(), count, "a thread that looked for keys has panicked");
        found.sort_unstable_by_key(|(place, _)| *place);
        let found: Result<Vec<_>, E> = found.into_iter().map(|(_, found)| found).collect();
        Ok(found?.into_iter().flatten().collect())
    }

    /// Returns the number of pieces into which to split a lookup of this many keys.
    fn pieces(&self, keys: usize) -> usize {
        let expected = self.mean_ns.load(Ordering::Relaxed).saturating_mul(keys as u64);
        let pieces = usize::try_from(expected / PIECE.as_nanos() as u64).unwrap_or(usize::MAX);
        pieces.min(keys).min(LOOKERS)
    }

    /// Returns the thread pool, or `None` if the system refused to start it.
    fn lookers(&self) -> Option<&Runtime> {
        let start = || {
            let mut lookers = Builder::new_current_thread();
            lookers.max_blocking_threads(LOOKERS).thread_name("lookup").build().ok()
        };
        self.lookers.get_or_init(start).as_ref()
    }

    /// Adds a lookup time to the average. Of two concurrent updates one may be lost, which does no
    /// harm.
    fn note(&self, took: Duration) {
        let took = took.min(LONGEST).as_nanos() as u64;
        let mean = self.mean_ns.load(Ordering::Relaxed);
        self.mean_ns.store(mean - mean / WEIGHT + took / WEIGHT, Ordering::Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use std::{
        sync::{Arc, atomic::AtomicUsize},
        thread,
    };

    use super::*;

    const FROM_MEMORY: Duration = Duration::from_micros(5);
    const FROM_DISK: Duration = Duration::from_micros(500);

    fn waiting() -> LookupPool {
        let lookups = LookupPool::default();
        (0..1000).for_each(|_| lookups.note(FROM_DISK));
        lookups
    }

    fn keys(count: usize) -> Vec<Bytes> {
        (0..count).map(|key| key.to_string().into()).collect()
    }

    #[test]
    fn waits_for_the_disk_are_detected_and_forgotten_quickly() {
        let lookups = waiting();
        assert!(lookups.waits());
        (0..300).for_each(|_| lookups.note(FROM_MEMORY));
        assert!(!lookups.waits());
        lookups.note(Duration::from_secs(1));
        assert!(!lookups.waits(), "that was something else");
    }

    #[test]
    fn keys_on_disk_are_looked_up_in_parallel() {
        let (come, begun) = (Arc::new(AtomicUsize::new(0)), Instant::now());
        let all = Arc::clone(&come);
        // No thread continues before all have started.
        let look = move |keys: &[Bytes]| {
            all.fetch_add(1, Ordering::SeqCst);
            while all.load(Ordering::SeqCst) < LOOKERS {
                if begun.elapsed() > Duration::from_secs(60) {
                    return Err("some wait for others");
                }
                thread::yield_now();
            }
            Ok(keys.to_vec())
        };
        assert_eq!(waiting().look_for_all(&keys(LOOKERS), look), Ok(keys(LOOKERS)));
        assert_eq!(Arc::strong_count(&come), 1, "nobody holds what is over");
    }

    #[test]
    fn keys_in_memory_are_looked_up_on_the_calling_thread() {
        let own = thread::current().id();
        let look = |keys: &[Bytes]| Ok::<_, ()>(vec![(keys.len(), thread::current().id())]);
        assert_eq!(LookupPool::default().look_for_all(&keys(3), look), Ok(vec![(3, own)]));
        assert_eq!(waiting().look_for_all(&keys(1), look), Ok(vec![(1, own)]), "nobody can help");
        assert_eq!(waiting().look_for_all(&[], look), Ok(vec![(0, own)]));
    }

    #[test]
    fn one_failed_lookup_fails_the_whole_call() {
        let look =
            |keys: &[Bytes]| if keys.contains(&"70".into()) { Err(70) } else { Ok(keys.to_vec()) };
        assert_eq!(waiting().look_for_all(&keys(100), look), Err(70));
        assert_eq!(waiting().look_for_all(&keys(70), look), Ok(keys(70)), "in their order");
    }
}
