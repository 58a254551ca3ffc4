//! Accounting: the space that each volume and snapshot takes, and that its deletion would free.
//!
//! Both follow from the maps of its family. A *measurement* walks over those that have changed, a slice at a
//! time, so writes pay nothing for it. The result is exact for a family at rest.

use std::collections::{BTreeMap, BTreeSet};
use std::rc::{Rc, Weak};
use std::time::Duration;

use basalt_reactor::Handle;

use super::{Inner, Pool, State, Volume};
use crate::extent_map::leaf_index;
use crate::id::VolumeId;
use crate::layout::{ChunkSet, Chunks, ExtentAddress, LEAF_EXTENTS, Leaf};

/// Entries of leaves that a slice examines, and the pause after it.
const SLICE_ENTRIES: usize = 1024;
const SLICE_PAUSE: Duration = Duration::from_millis(5);

/// Space of a volume or snapshot in bytes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct VolumeSpace {
    /// Space that no older volume or snapshot has. That of all adds up to the pool's data in use.
    pub charged: u64,
    /// Space that its deletion would free.
    pub exclusive: u64,
    /// Free space that is held for its overwrites.
    pub reserved: u64,
}

/// Results of the last measurements.
#[derive(Default)]
pub(super) struct Accounts {
    /// By family.
    measured: BTreeMap<VolumeId, Vec<Account>>,
    is_measuring: bool,
}

/// Account of one member of a family, in chunks.
#[derive(Clone, Copy)]
struct Account {
    /// Checkpoint of its creation, id, and number of changes at the start.
    state: (u64, VolumeId, u64),
    charged: u64,
    exclusive: u64,
}

/// Measurement of one family.
struct Measurement {
    family: VolumeId,
    /// The oldest first.
    accounts: Vec<Account>,
    /// Next extent.
    extent: u64,
}

impl Pool {
    /// Space of each volume and snapshot outside the trash, as it was last measured. A small change is
    /// measured at once, and a large one in the background: a volume that is not measured yet is missing.
    #[must_use]
    pub fn volume_space(&self) -> Vec<(VolumeId, VolumeSpace)> {
        let state = &mut *self.inner.state.borrow_mut();
        if !state.accounts.is_measuring {
            let mut due = state.due_measurements();
            if !state.measure_slice(&mut due) {
                drop(self.inner.handle.spawn(measure(
                    self.inner.handle.clone(),
                    Rc::downgrade(&self.inner),
                    due,
                )));
            }
        }
        let (bytes, mut all) = (|chunks: u64| chunks * state.chunk_bytes, Vec::new());
        for accounts in state.accounts.measured.values() {
            // Until the next measurement, the shared data of a deleted member counts for the next one.
            let mut inherited = 0;
            for &Account { state: (_, id, ..), charged, exclusive } in accounts {
                if !state.volumes.get(&id).is_some_and(is_counted) {
                    inherited += charged.saturating_sub(exclusive);
                    continue;
                }
                let charged = bytes(charged + std::mem::take(&mut inherited));
                let (exclusive, reserved) = (bytes(exclusive), bytes(state.reservations.of(id)));
                all.push((id, VolumeSpace { charged, exclusive, reserved }));
            }
        }
        all
    }

    /// Returns whether a volume has come or gone since the measurement that [`Self::volume_space`] gives.
    #[must_use]
    pub fn is_space_provisional(&self) -> bool {
        let state = self.inner.state.borrow();
        let measured: BTreeSet<_> =
            state.accounts.measured.values().flatten().map(|it| &it.state.1).collect();
        state.listed().filter(|(_, volume)| is_counted(volume)).map(|(id, _)| id).ne(measured)
    }
}

async fn measure(handle: Handle, pool: Weak<Inner>, mut due: Vec<Measurement>) {
    loop {
        handle.sleep(SLICE_PAUSE).await;
        if pool.upgrade().is_none_or(|pool| pool.state.borrow_mut().measure_slice(&mut due)) {
            return;
        }
    }
}

fn is_counted(volume: &Volume) -> bool {
    matches!(volume, Volume::Committing(_) | Volume::Ready(_) | Volume::Isolated(..))
}

impl State {
    /// Returns a measurement for each family that has changed, and forgets those that are gone.
    fn due_measurements(&mut self) -> Vec<Measurement> {
        let mut families: BTreeMap<VolumeId, Vec<Account>> = BTreeMap::new();
        for data in
            self.listed().filter(|(_, volume)| is_counted(volume)).filter_map(|(_, volume)| volume.data())
        {
            let state = (data.record.created, data.record.id, data.changes);
            families.entry(data.record.family).or_default().push(Account { state, charged: 0, exclusive: 0 });
        }
        self.accounts.measured.retain(|family, _| families.contains_key(family));
        let due = families.into_iter().filter_map(|(family, mut accounts)| {
            accounts.sort_unstable_by_key(|account| account.state);
            let before = self.accounts.measured.get(&family).into_iter().flatten();
            let is_same =
                before.map(|account| account.state).eq(accounts.iter().map(|account| account.state));
            (!is_same).then_some(Measurement { family, accounts, extent: 0 })
        });
        due.collect()
    }

    /// Goes on with the measurements. True if all have ended.
    fn measure_slice(&mut self, due: &mut Vec<Measurement>) -> bool {
        let mut budget = SLICE_ENTRIES;
        while budget > 0
            && let Some(mut measurement) = due.pop()
        {
            match self.measure_leaf(&mut measurement, &mut budget) {
                Some(()) => due.push(measurement),
                None => drop(self.accounts.measured.insert(measurement.family, measurement.accounts)),
            }
        }
        self.accounts.is_measuring = !due.is_empty();
        due.is_empty()
    }

    /// Measures the next leaves of a family, as far as the budget goes. `None`: there are none.
    fn measure_leaf(&self, measurement: &mut Measurement, budget: &mut usize) -> Option<()> {
        let next =
            |account: &Account| self.volumes.get(&account.state.1)?.data()?.map.leaf_from(measurement.extent);
        let found: Vec<_> = measurement.accounts.iter().map(next).collect();
        let first = found.iter().flatten().map(|(first, _)| *first).min()?;
        // Each leaf once, with its oldest holder.
        let (mut leaves, mut seen, mut shared) =
            (Vec::new(), BTreeSet::<*const Leaf>::new(), BTreeSet::<*const Leaf>::new());
        for (holder, found) in found.iter().enumerate() {
            match found.filter(|(at, _)| *at == first) {
                Some((_, leaf)) if seen.insert(leaf) => leaves.push((holder, leaf)),
                Some((_, leaf)) => drop(shared.insert(leaf)),
                None => {}
            }
        }
        measurement.extent = measurement.extent.max(first);
        *budget = budget.saturating_sub(found.len());
        loop {
            let all = leaves.iter().map(|(holder, leaf)| Held {
                holder: *holder,
                is_single: !shared.contains(&std::ptr::from_ref(*leaf)),
                chunks: leaf.get(leaf_index(measurement.extent)),
            });
            let all: Vec<_> = all.filter(|held| !held.chunks.is_unmapped()).collect();
            charge(&all, &mut measurement.accounts);
            (measurement.extent, *budget) = (measurement.extent + 1, budget.saturating_sub(all.len().max(1)));
            if *budget == 0 || measurement.extent == first + LEAF_EXTENTS as u64 {
                return Some(());
            }
        }
    }
}

/// Chunks of one extent in one leaf.
struct Held {
    /// Index of the oldest volume with the leaf.
    holder: usize,
    /// No other volume has the leaf.
    is_single: bool,
    chunks: Chunks,
}

/// Charges the space of one extent. A source that no other has is freed by a deletion even if others inherit
/// from it, as compaction then merges it with one of theirs.
fn charge(all: &[Held], accounts: &mut [Account]) {
    // Bits of the chunks that are named, that are a source, and that are one in several leaves.
    let mut seen: BTreeMap<ExtentAddress, [u16; 3]> = BTreeMap::new();
    for Held { holder, chunks, .. } in all {
        let sets = chunks.sources().map(|set| (set, true));
        for (set, is_source) in sets.chain(chunks.bases().map(|set| (set, false))) {
            let [named, once, again] = seen.entry(set.extent).or_default();
            accounts[*holder].charged += u64::from((set.chunks & !*named).count_ones());
            *named |= set.chunks;
            if is_source {
                *again |= *once & set.chunks;
                *once |= set.chunks;
            }
        }
    }
    for Held { holder, chunks, .. } in all.iter().filter(|held| held.is_single) {
        let exclusive = |set: ChunkSet| u64::from((set.chunks & !seen[&set.extent][2]).count_ones());
        accounts[*holder].exclusive += chunks.sources().map(exclusive).sum::<u64>();
    }
}
