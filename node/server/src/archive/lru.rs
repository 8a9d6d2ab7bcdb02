//! A small LRU cache, bounded by the total weight of its entries.

use std::collections::VecDeque;

use parking_lot::Mutex;

pub struct LruCache<K, V> {
    max_weight: usize,
    /// Keys, values and weights, most recently used first.
    entries: Mutex<VecDeque<(K, V, usize)>>,
}

impl<K: PartialEq, V: Clone> LruCache<K, V> {
    pub fn new(max_weight: usize) -> Self {
        Self { max_weight, entries: Mutex::default() }
    }

    pub fn get(&self, key: &K) -> Option<V> {
        self.find(|other, value| (other == key).then(|| value.clone()))
    }

    /// Returns the first `Some` from `select`, trying recently used entries first, and marks that entry as used.
    pub fn find<T>(&self, mut select: impl FnMut(&K, &V) -> Option<T>) -> Option<T> {
        let mut entries = self.entries.lock();
        let (index, found) =
            entries.iter().enumerate().find_map(|(index, (key, value, _))| Some((index, select(key, value)?)))?;
        let entry = entries.remove(index)?;
        entries.push_front(entry);
        Some(found)
    }

    pub fn put(&self, key: K, value: V, weight: usize) {
        let mut entries = self.entries.lock();
        entries.retain(|(other, ..)| *other != key);
        entries.push_front((key, value, weight));

        let mut total = 0;
        entries.retain(|(.., weight)| {
            total += weight;
            total <= self.max_weight
        });
    }
}
