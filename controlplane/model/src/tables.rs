//! Editing of maps that hold no empty values.

use std::collections::BTreeMap;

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
