//! Map whose entries last only as long as somebody uses them.

use std::{
    collections::HashMap,
    hash::Hash,
    sync::{Arc, Weak},
};

use parking_lot::Mutex;

/// Number of entries from which on unused ones are removed. It doubles with the number of used
/// ones, so that a removal is rare.
const MIN_PURGE: usize = 256;

/// Shared values by key. Clients choose the keys, so the map keeps no value alive.
#[derive(Debug)]
pub(super) struct Registry<K, V>(Mutex<Entries<K, V>>);

#[derive(Debug)]
struct Entries<K, V> {
    values: HashMap<K, Weak<V>>,
    purge_at: usize,
}

impl<K, V> Default for Registry<K, V> {
    fn default() -> Self {
        Self(Mutex::new(Entries { values: HashMap::new(), purge_at: MIN_PURGE }))
    }
}

impl<K: Eq + Hash, V> Registry<K, V> {
    /// Returns the value that is in use for this key, or else a new one.
    pub(super) fn get(&self, key: K, create: impl FnOnce() -> V) -> Arc<V> {
        let mut entries = self.0.lock();
        if let Some(value) = entries.values.get(&key).and_then(Weak::upgrade) {
            return value;
        }
        if entries.values.len() >= entries.purge_at {
            entries.values.retain(|_, value| value.strong_count() > 0);
            entries.purge_at = (2 * entries.values.len()).max(MIN_PURGE);
        }
        let value = Arc::new(create());
        entries.values.insert(key, Arc::downgrade(&value));
        value
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_values_in_use_are_kept() {
        let registry = Registry::<usize, u8>::default();
        let used = registry.get(0, || 0);
        (1..10 * MIN_PURGE).for_each(|key| drop(registry.get(key, || 0)));
        assert!(Arc::ptr_eq(&used, &registry.get(0, || 0)));
        assert!(registry.0.lock().values.len() <= MIN_PURGE);
    }
}
