//! Maps of the state: [`Table`], whose clones share their records, and editing of maps without empty values.

use serde::de::{MapAccess, Visitor};
use serde::{Deserialize, Deserializer, Serialize, Serializer};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::{fmt, iter, ops, slice};

/// Most records in a leaf of a [`Table`]; a larger leaf is split in half.
const LEAF_RECORDS_MAX: usize = 128;

/// Sorted run of records; never empty.
type Leaf<K, V> = Arc<Vec<(K, Arc<V>)>>;

/// Iterator over one half of each pair of an [`Iter`].
type Halves<'a, K, V, T> = iter::Map<Iter<'a, K, V>, fn((&'a K, &'a V)) -> &'a T>;

/// Ordered copy-on-write map. A clone copies one pointer and one key for each leaf. The first change to a
/// shared record copies that record, and the keys and pointers of its leaf.
///
/// Order, equality and the stored form are those of a `BTreeMap`. None depends on the division into leaves.
#[derive(Clone)]
pub struct Table<K, V> {
    leaves: Vec<Leaf<K, V>>,
    /// Lower bound of the keys of each leaf but the first, so that a search reads only one leaf.
    bounds: Vec<K>,
    len: usize,
}

/// Iterator over the records of a [`Table`], by key.
#[derive(Debug, Clone)]
pub struct Iter<'a, K, V> {
    records: slice::Iter<'a, (K, Arc<V>)>,
    leaves: slice::Iter<'a, Leaf<K, V>>,
}

impl<K, V> Table<K, V> {
    /// Number of records.
    pub fn len(&self) -> usize {
        self.len
    }

    /// Returns true if there is no record.
    pub fn is_empty(&self) -> bool {
        self.len == 0
    }

    /// The keys with their records, by key.
    pub fn iter(&self) -> Iter<'_, K, V> {
        Iter { records: slice::Iter::default(), leaves: self.leaves.iter() }
    }

    /// The keys, in ascending order.
    pub fn keys(&self) -> Halves<'_, K, V, K> {
        self.iter().map(|(key, _)| key)
    }

    /// The records, by key.
    pub fn values(&self) -> Halves<'_, K, V, V> {
        self.iter().map(|(_, value)| value)
    }
}

impl<K: Ord + Clone, V: Clone> Table<K, V> {
    /// The record of a key.
    pub fn get(&self, key: &K) -> Option<&V> {
        self.find(key).map(|(leaf, slot)| &*self.leaves[leaf][slot].1)
    }

    /// The record of a key, without a copy. Later changes to the table do not affect it.
    pub fn shared(&self, key: &K) -> Option<Arc<V>> {
        self.find(key).map(|(leaf, slot)| Arc::clone(&self.leaves[leaf][slot].1))
    }

    /// Returns true if the key has a record.
    pub fn contains_key(&self, key: &K) -> bool {
        self.find(key).is_some()
    }

    /// Copies every record into a plain map.
    pub fn to_map(&self) -> BTreeMap<K, Arc<V>> {
        self.iter().map(|(key, value)| (key.clone(), Arc::new(value.clone()))).collect()
    }

    /// The records whose keys are above `key`; all of them for `None`.
    pub(crate) fn after(&self, key: Option<&K>) -> Iter<'_, K, V> {
        let Some(key) = key.filter(|_| !self.is_empty()) else { return self.iter() };
        let (leaf, slot) = self.search(key);
        let first = slot.map_or_else(|vacant| vacant, |found| found + 1);
        Iter { records: self.leaves[leaf][first..].iter(), leaves: self.leaves[leaf + 1..].iter() }
    }

    pub(crate) fn get_mut(&mut self, key: &K) -> Option<&mut V> {
        let (leaf, slot) = self.find(key)?;
        let records = Arc::make_mut(&mut self.leaves[leaf]);
        Some(Arc::make_mut(&mut records[slot].1))
    }

    /// The records, by key. Each one that is shared is copied.
    pub(crate) fn values_mut(&mut self) -> impl Iterator<Item = &mut V> {
        let records = self.leaves.iter_mut().flat_map(|leaf| Arc::make_mut(leaf).iter_mut());
        records.map(|(_, value)| Arc::make_mut(value))
    }

    /// Sets the record of a key, and returns the former one.
    pub(crate) fn insert(&mut self, key: K, value: V) -> Option<V> {
        let (leaf, slot) = self.search(&key);
        if self.leaves.is_empty() {
            self.leaves.push(Arc::default());
        }
        let (records, value) = (Arc::make_mut(&mut self.leaves[leaf]), Arc::new(value));
        match slot {
            Ok(slot) => return Some(Arc::unwrap_or_clone(std::mem::replace(&mut records[slot].1, value))),
            Err(slot) => records.insert(slot, (key, value)),
        }
        if records.len() > LEAF_RECORDS_MAX {
            let upper = records.split_off(LEAF_RECORDS_MAX / 2);
            records.shrink_to_fit();
            self.bounds.insert(leaf, upper[0].0.clone());
            self.leaves.insert(leaf + 1, Arc::new(upper));
        }
        self.len += 1;
        None
    }

    pub(crate) fn remove(&mut self, key: &K) -> Option<V> {
        let (leaf, slot) = self.find(key)?;
        let (_, value) = Arc::make_mut(&mut self.leaves[leaf]).remove(slot);
        if self.leaves[leaf].is_empty() {
            self.leaves.remove(leaf);
            if !self.bounds.is_empty() {
                self.bounds.remove(leaf.saturating_sub(1));
            }
        }
        self.len -= 1;
        Some(Arc::unwrap_or_clone(value))
    }

    /// Changes a record of a table in which an absent one stands for the default.
    pub(crate) fn edit<R>(&mut self, key: &K, change: impl FnOnce(&mut V) -> R) -> R
    where
        V: Default + PartialEq,
    {
        if let Some(value) = self.get_mut(key) {
            let result = change(value);
            if *value == V::default() {
                self.remove(key);
            }
            return result;
        }
        let mut value = V::default();
        let result = change(&mut value);
        if value != V::default() {
            self.insert(key.clone(), value);
        }
        result
    }

    /// Leaf and slot of a key that has a record.
    fn find(&self, key: &K) -> Option<(usize, usize)> {
        let (leaf, slot) = self.search(key);
        Some((leaf, slot.ok()?))
    }

    /// Returns the leaf to which a key belongs, and the result of a binary search in that leaf.
    fn search(&self, key: &K) -> (usize, Result<usize, usize>) {
        let leaf = self.bounds.partition_point(|bound| bound <= key);
        let Some(records) = self.leaves.get(leaf) else { return (0, Err(0)) };
        (leaf, records.binary_search_by(|(other, _)| other.cmp(key)))
    }
}

impl<'a, K, V> Iterator for Iter<'a, K, V> {
    type Item = (&'a K, &'a V);

    fn next(&mut self) -> Option<Self::Item> {
        if self.records.as_slice().is_empty() {
            self.records = self.leaves.next()?.iter();
        }
        self.records.next().map(|(key, value)| (key, &**value))
    }
}

impl<'a, K, V> IntoIterator for &'a Table<K, V> {
    type Item = (&'a K, &'a V);
    type IntoIter = Iter<'a, K, V>;

    fn into_iter(self) -> Self::IntoIter {
        self.iter()
    }
}

impl<K: Ord + Clone, V: Clone> ops::Index<&K> for Table<K, V> {
    type Output = V;

    /// Panics if the key has no record.
    fn index(&self, key: &K) -> &V {
        self.get(key).expect("the key has a record")
    }
}

impl<K, V> Default for Table<K, V> {
    fn default() -> Self {
        Self { leaves: Vec::new(), bounds: Vec::new(), len: 0 }
    }
}

impl<K: Ord + Clone, V: Clone> From<BTreeMap<K, V>> for Table<K, V> {
    fn from(map: BTreeMap<K, V>) -> Self {
        let mut table = Self::default();
        for (key, value) in map {
            table.insert(key, value);
        }
        table
    }
}

impl<K: PartialEq, V: PartialEq> PartialEq for Table<K, V> {
    fn eq(&self, other: &Self) -> bool {
        self.len == other.len && self.iter().eq(other.iter())
    }
}

impl<K: Eq, V: Eq> Eq for Table<K, V> {}

impl<K: fmt::Debug, V: fmt::Debug> fmt::Debug for Table<K, V> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_map().entries(self.iter()).finish()
    }
}

impl<K: Serialize, V: Serialize> Serialize for Table<K, V> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_map(self.iter())
    }
}

impl<'de, K, V> Deserialize<'de> for Table<K, V>
where
    K: Deserialize<'de> + Ord + Clone,
    V: Deserialize<'de> + Clone,
{
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_map(Self::default())
    }
}

/// A table takes its records one by one. A plain map in between would double the memory of a large state.
impl<'de, K, V> Visitor<'de> for Table<K, V>
where
    K: Deserialize<'de> + Ord + Clone,
    V: Deserialize<'de> + Clone,
{
    type Value = Self;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a map")
    }

    fn visit_map<A: MapAccess<'de>>(mut self, mut map: A) -> Result<Self, A::Error> {
        while let Some((key, value)) = map.next_entry()? {
            self.insert(key, value);
        }
        Ok(self)
    }
}

/// Changes the entry of a map in which an absent one stands for the default.
pub(crate) fn edit<K: Ord + Clone, V: Default + PartialEq, R>(
    map: &mut BTreeMap<K, V>,
    key: &K,
    change: impl FnOnce(&mut V) -> R,
) -> R {
    let value = map.entry(key.clone()).or_default();
    let result = change(value);
    if *value == V::default() {
        map.remove(key);
    }
    result
}

/// Moves the value of a key, if it has one, to another key.
pub(crate) fn rename_key<K: Ord + Clone, V>(map: &mut BTreeMap<K, V>, from: &K, to: &K) {
    if let Some(value) = map.remove(from) {
        map.insert(to.clone(), value);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use basalt_clock::{Random, SeededRandom};

    #[test]
    fn a_table_and_its_clones_behave_as_plain_maps() {
        let mut random = SeededRandom::new(1);
        let (mut table, mut map) = (Table::<u64, u64>::default(), BTreeMap::<u64, u64>::new());
        let mut views = vec![(table.clone(), map.clone())];
        for step in 0..20_000_u64 {
            let key = random.below(1_000);
            // The table grows for half of the steps, and then loses nearly all its records.
            match random.below(4) {
                0 | 1 if step < 10_000 => assert_eq!(table.insert(key, step), map.insert(key, step)),
                2 => {
                    assert_eq!(table.get_mut(&key).map(std::mem::take), map.get_mut(&key).map(std::mem::take))
                }
                _ => assert_eq!(table.remove(&key), map.remove(&key)),
            }
            assert_eq!(table.after(Some(&key)).next(), map.range(key + 1..).next());
            if step.is_multiple_of(500) {
                views.push((table.clone(), map.clone()));
            }
        }
        for (table, map) in views {
            assert!(table.len() == map.len() && table.iter().eq(&map));
            assert!(table.after(Some(&500)).eq(map.range(501..)));
            let stored = serde_json::to_string(&table).unwrap();
            assert_eq!(stored, serde_json::to_string(&map).unwrap());
            assert_eq!(serde_json::from_str::<Table<u64, u64>>(&stored).unwrap(), table);
        }
    }

    #[test]
    fn a_change_after_a_clone_copies_one_leaf_and_one_record() {
        let mut table = Table::from((0..10_000_u64).map(|key| (key, key)).collect::<BTreeMap<_, _>>());
        let view = table.clone();
        table.edit(&5_000, |value| *value += 1);
        let leaves = table.leaves.iter().zip(&view.leaves).filter(|(new, old)| !Arc::ptr_eq(new, old));
        let is_copy = |key: &u64| !Arc::ptr_eq(&table.shared(key).unwrap(), &view.shared(key).unwrap());
        assert_eq!((leaves.count(), (0..10_000).filter(is_copy).count()), (1, 1));
        assert_eq!((table[&5_000], view[&5_000]), (5_001, 5_000));
    }
}
