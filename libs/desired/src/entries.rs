//! List of the volumes and snapshots in a desired state.
//!
//! Successive states share their unchanged entries. So a copy of the list costs one pointer, and the
//! comparison of two lists reads only the entries that differ.

use std::collections::BTreeMap;
use std::ops::{Deref, DerefMut, Index, IndexMut};
use std::sync::Arc;

use basalt_ids::VolumeId;
use serde::{Deserialize, Serialize};

use crate::DesiredVolume;

/// Volumes and snapshots of a desired state. The list and each entry are copied when they are changed.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(transparent)]
pub struct Entries(Arc<Vec<Arc<DesiredVolume>>>);

/// Entry that was added, changed or dropped.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct EntryChange {
    /// Id of the volume or snapshot.
    pub id: VolumeId,
    /// Entry of the earlier list; `None` if it was added.
    pub before: Option<Arc<DesiredVolume>>,
    /// Entry of the later list; `None` if it was dropped.
    pub after: Option<Arc<DesiredVolume>>,
}

impl Entries {
    /// Appends an entry.
    pub fn push(&mut self, entry: DesiredVolume) {
        self.insert(self.len(), entry);
    }

    /// Inserts an entry at an index.
    pub fn insert(&mut self, index: usize, entry: DesiredVolume) {
        Arc::make_mut(&mut self.0).insert(index, Arc::new(entry));
    }

    /// Returns all entries for a change. None of them is shared afterwards.
    pub fn iter_mut(&mut self) -> impl Iterator<Item = &mut DesiredVolume> {
        Arc::make_mut(&mut self.0).iter_mut().map(Arc::make_mut)
    }

    /// Returns the entries that differ from those of an earlier list.
    #[must_use]
    pub fn changes_since(&self, before: &Self) -> Vec<EntryChange> {
        let (mut changes, mut is_dropped) = (Vec::new(), vec![true; before.len()]);
        for (entry, at) in self.iter().zip(self.former_indexes(before)) {
            at.inspect(|at| is_dropped[*at] = false);
            let former = at.map(|at| &before.0[at]);
            if former != Some(entry) {
                let (before, after) = (former.cloned(), Some(Arc::clone(entry)));
                changes.push(EntryChange { id: entry.id, before, after });
            }
        }
        let dropped = before.iter().zip(is_dropped).filter(|(_, is_dropped)| *is_dropped);
        let drop = |(it, _): (&Arc<DesiredVolume>, _)| EntryChange {
            id: it.id,
            before: Some(Arc::clone(it)),
            after: None,
        };
        changes.extend(dropped.map(drop));
        changes
    }

    /// Replaces each entry that equals one of an earlier list by that one.
    pub(crate) fn share_with(&mut self, before: &Self) {
        let former = self.former_indexes(before);
        for (entry, at) in self.deref_mut().iter_mut().zip(former) {
            if let Some(same) = at.map(|at| &before.0[at]).filter(|same| **same == *entry) {
                *entry = Arc::clone(same);
            }
        }
    }

    /// Returns for each entry the index of its id in an earlier list, whose ids are unique. Of two entries
    /// with the same id, only one gets the index.
    ///
    /// Both lists are walked side by side. An entry without a partner waits for one, and the walk is in step
    /// again once one list has caught up with the other.
    pub(crate) fn former_indexes(&self, before: &Self) -> Vec<Option<usize>> {
        let mut former = vec![None; self.len()];
        let (mut waiting_old, mut waiting_new) = (BTreeMap::new(), BTreeMap::new());
        let (mut from, mut to) = (0, 0);
        while from < before.len() || to < self.len() {
            let (old, new) = (before.get(from), self.get(to));
            if old.zip(new).is_some_and(|(old, new)| Arc::ptr_eq(old, new) || old.id == new.id) {
                former[to] = Some(from);
                (from, to) = (from + 1, to + 1);
            } else if let Some(earlier) = new.and_then(|new| waiting_old.remove(&new.id)) {
                former[to] = Some(earlier);
                to += 1;
            } else if let Some(earlier) = old.and_then(|old| waiting_new.remove(&old.id)) {
                former[earlier] = Some(from);
                from += 1;
            } else {
                waiting_old.extend(old.map(|old| (old.id, from)));
                waiting_new.extend(new.map(|new| (new.id, to)));
                (from, to) = (from + 1, to + 1);
            }
        }
        former
    }
}

impl Deref for Entries {
    type Target = Vec<Arc<DesiredVolume>>;

    fn deref(&self) -> &Self::Target {
        &self.0
    }
}

impl DerefMut for Entries {
    fn deref_mut(&mut self) -> &mut Self::Target {
        Arc::make_mut(&mut self.0)
    }
}

impl Index<usize> for Entries {
    type Output = DesiredVolume;

    fn index(&self, index: usize) -> &DesiredVolume {
        &self.0[index]
    }
}

impl IndexMut<usize> for Entries {
    fn index_mut(&mut self, index: usize) -> &mut DesiredVolume {
        Arc::make_mut(&mut self.deref_mut()[index])
    }
}

impl<T: Into<Arc<DesiredVolume>>> FromIterator<T> for Entries {
    fn from_iter<I: IntoIterator<Item = T>>(entries: I) -> Self {
        Self(Arc::new(entries.into_iter().map(Into::into).collect()))
    }
}

impl<T: Into<Arc<DesiredVolume>>> Extend<T> for Entries {
    fn extend<I: IntoIterator<Item = T>>(&mut self, entries: I) {
        self.deref_mut().extend(entries.into_iter().map(Into::into));
    }
}

impl From<Vec<DesiredVolume>> for Entries {
    fn from(entries: Vec<DesiredVolume>) -> Self {
        entries.into_iter().collect()
    }
}

impl IntoIterator for Entries {
    type Item = DesiredVolume;
    type IntoIter = std::vec::IntoIter<DesiredVolume>;

    fn into_iter(self) -> Self::IntoIter {
        Vec::from_iter(Arc::unwrap_or_clone(self.0).into_iter().map(Arc::unwrap_or_clone)).into_iter()
    }
}

impl<'a> IntoIterator for &'a Entries {
    type Item = &'a Arc<DesiredVolume>;
    type IntoIter = std::slice::Iter<'a, Arc<DesiredVolume>>;

    fn into_iter(self) -> Self::IntoIter {
        self.0.iter()
    }
}

#[cfg(test)]
mod tests {
    use basalt_ids::{Epoch, Generation};

    use super::*;
    use crate::{AllowedHosts, Provision};

    fn entry(number: u8) -> DesiredVolume {
        DesiredVolume {
            id: VolumeId::from_bytes([number; 16]),
            generation: Generation(1),
            epoch: Epoch::default(),
            name: String::new(),
            claim: None,
            pool: String::new(),
            size: 4096,
            thin: true,
            key: None,
            policy: Default::default(),
            content: Default::default(),
            provision: Provision::Create,
            expendable: false,
            in_backup: false,
            provenance: None,
            nqn: String::new(),
            nsid: 1,
            uuid: [number; 16],
            nguid: [number; 16],
            serial: String::new(),
            serve: true,
            allowed_hosts: AllowedHosts::Any,
            attached: Default::default(),
            replication: None,
        }
    }

    fn list(numbers: &[u8]) -> Entries {
        numbers.iter().copied().map(entry).collect()
    }

    #[test]
    fn former_indexes_equal_those_of_a_search() {
        // All lists of up to four distinct entries out of four.
        let digits = |code: u32| (0..4).map(move |place| u8::try_from(code / 5_u32.pow(place) % 5).unwrap());
        let lists = (0..625).map(|code| Vec::from_iter(digits(code).filter(|digit| *digit > 0)));
        let is_distinct = |list: &Vec<u8>| list.iter().enumerate().all(|(at, it)| !list[..at].contains(it));
        let lists: std::collections::BTreeSet<_> = lists.filter(is_distinct).collect();
        for (before, after) in lists.iter().flat_map(|before| lists.iter().map(move |after| (before, after)))
        {
            let found: Vec<_> = after.iter().map(|new| before.iter().position(|old| old == new)).collect();
            assert_eq!(list(after).former_indexes(&list(before)), found, "{before:?} to {after:?}");
        }
    }

    #[test]
    fn changes_are_the_added_changed_and_dropped_entries() {
        let before = list(&[1, 2, 3, 4]);
        let mut after = before.clone();
        after[2].size *= 2;
        after.remove(0);
        after.push(entry(5));
        after.push(entry(4));
        let brief = |it: EntryChange| (it.id.0.as_bytes()[0], it.before.is_some(), it.after.is_some());
        let changes = Vec::from_iter(after.changes_since(&before).into_iter().map(brief));
        assert_eq!(changes, [(3, true, true), (5, false, true), (4, false, true), (1, true, false)]);
        assert_eq!(before, list(&[1, 2, 3, 4]), "the earlier list is as it was");
    }

    #[test]
    fn a_list_that_arrives_whole_shares_its_equal_entries() {
        let (before, mut after) = (list(&[1, 2]), list(&[0, 1, 2]));
        after[2].size *= 2;
        after.share_with(&before);
        assert!(Arc::ptr_eq(&before.0[0], &after.0[1]));
        assert_eq!(after[2].size, 8192);
    }
}
