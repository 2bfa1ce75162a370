//! A map that remembers the order of insertion, which is the order of the file.

use std::collections::HashMap;
use std::hash::Hash;

pub(super) struct OrderedMap<K, V> {
    /// A removed value leaves a gap, so that the indices stay valid.
    values: Vec<Option<V>>,
    indices: HashMap<K, usize>,
}

impl<K, V> Default for OrderedMap<K, V> {
    fn default() -> Self {
        OrderedMap {
            values: Vec::new(),
            indices: HashMap::new(),
        }
    }
}

impl<K: Eq + Hash, V> OrderedMap<K, V> {
    pub(super) fn get(&mut self, key: K) -> Option<&mut V> {
        let index = *self.indices.get(&key)?;
        self.values[index].as_mut()
    }

    /// Appends the value of a key that the map does not have.
    pub(super) fn add(&mut self, key: K, value: V) {
        self.indices.insert(key, self.values.len());
        self.values.push(Some(value));
    }

    pub(super) fn remove(&mut self, key: K) -> Option<V> {
        let index = self.indices.remove(&key)?;
        self.values[index].take()
    }

    pub(super) fn is_empty(&self) -> bool {
        self.indices.is_empty()
    }

    pub(super) fn into_values(self) -> impl Iterator<Item = V> {
        self.values.into_iter().flatten()
    }
}
