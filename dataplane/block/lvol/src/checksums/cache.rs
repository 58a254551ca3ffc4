//! Set-associative cache of the checksum table's pages, which all reactors use without a lock.
//!
//! A request *pins* a page, and the owner replaces only pages without pins. A write needs a *writable* page,
//! whose region is durably marked open. Flags and pins share one word, so the owner either sees a pin or
//! keeps it from being taken. Each entry has a bit that locks its unit ([`super::entry_group`]).

use std::fmt;
use std::ops::{Deref, Range};
use std::ptr::NonNull;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::SeqCst;
use std::sync::{Arc, OnceLock};

use basalt_dma::prefetch;
use basalt_reactor::sync;

use super::entry_group::{EntryCell, EntryGroup, GROUP_ENTRIES};
use super::length;
use crate::layout::checksums::{Entries, Entry, PAGE_ENTRIES, entry_index};

/// Slots that a page may be in.
pub(crate) const WAYS: usize = 8;
/// Memory of a page with its share of the index.
pub(crate) const SLOT_BYTES: u64 = size_of::<EntryGroups>() as u64 + 64;
const _: () = assert!(SLOT_BYTES <= 5 * PAGE_ENTRIES as u64);
/// Fewest and most sets, whatever the setting is: 67 KiB and 133 GiB.
const SETS: (u64, u64) = (2, 1 << 22);

// State of a page.
const READY: u64 = 1;
const WRITABLE: u64 = 2;
/// The entries differ from those on disk.
const DIRTY: u64 = 4;
/// A write has pinned the page since the owner's last poll.
const WRITTEN: u64 = 8;
/// Reference bit of the clock algorithm.
const USED: u64 = 16;
const PIN: u64 = 1 << 8;
const WRITE_PIN: u64 = 1 << 36;

type EntryGroups = [EntryGroup; PAGE_ENTRIES.div_ceil(GROUP_ENTRIES)];

/// Slots that are allocated together. They are small and close, so that finding a page seldom misses the
/// processor's cache.
type Group = Arc<[Page; GROUP_SLOTS]>;
const GROUP_SLOTS: usize = 128;

/// Cache of one pool. Its memory is allocated on first use.
#[derive(Debug)]
pub(crate) struct PageCache {
    bytes_max: AtomicU64,
    /// Number of sets, and the slots, way after way.
    slots: OnceLock<(usize, Box<[OnceLock<Group>]>)>,
}

/// Slot with one page.
#[derive(Default)]
pub(crate) struct Page {
    number: sync::AtomicU64,
    state: sync::AtomicU64,
    /// Plain atomics, because they are too many for a model.
    entries: OnceLock<Box<EntryGroups>>,
}

/// Page that stays in its slot.
#[derive(Debug)]
pub(crate) struct Pinned {
    group: Group,
    index: usize,
    weight: u64,
}

/// Lock of neighbouring units in one page.
#[derive(Debug)]
pub(crate) struct UnitLock {
    pub(crate) page: Pinned,
    pub(crate) units: Range<u64>,
    /// True from the start of a write until it has succeeded. A drop meanwhile ends the trust in the entries.
    pub(crate) is_writing: bool,
}

impl PageCache {
    pub(crate) fn new(bytes_max: u64) -> Self {
        Self { bytes_max: AtomicU64::new(bytes_max), slots: OnceLock::new() }
    }

    /// Sets the size, unless the cache is in use.
    pub(crate) fn set_bytes_max(&self, bytes: u64) {
        self.bytes_max.store(bytes, SeqCst);
    }

    /// Number of slots.
    pub(crate) fn capacity(&self) -> u64 {
        (self.layout().0 * WAYS) as u64
    }

    /// True if a page would evict none, and fits the setting beside the `used` slots.
    pub(crate) fn has_room(&self, number: u64, used: u64) -> bool {
        used * SLOT_BYTES < self.bytes_max.load(SeqCst)
            && (0..WAYS).any(|way| !self.slot(number, way).is_allocated())
    }

    /// True if one of the slots for a page holds a dirty one.
    pub(crate) fn has_dirty_rival(&self, number: u64) -> bool {
        let slots = (0..WAYS).map(|way| self.slot(number, way));
        slots.take_while(|slot| slot.is_allocated()).any(|slot| slot.state.load(SeqCst) & DIRTY != 0)
    }

    /// One of the slots for a page.
    pub(crate) fn slot(&self, number: u64, way: usize) -> &Page {
        let (group, index) = self.place(number, way);
        &group[index]
    }

    /// Finds a page. Only the owner may rely on the result without a pin.
    pub(crate) fn find(&self, number: u64) -> Option<&Page> {
        self.locate(number).map(|(group, index)| &group[index])
    }

    /// Searches the ways of a set, which are allocated in order.
    fn locate(&self, number: u64) -> Option<(&Group, usize)> {
        let places = (0..WAYS).map(|way| self.place(number, way));
        places
            .take_while(|(group, index)| group[*index].is_allocated())
            .find(|(group, index)| group[*index].number() == Some(number))
    }

    fn layout(&self) -> &(usize, Box<[OnceLock<Group>]>) {
        self.slots.get_or_init(|| {
            let sets = length((self.bytes_max.load(SeqCst) / SLOT_BYTES / WAYS as u64).clamp(SETS.0, SETS.1));
            (sets, vec![OnceLock::new(); (sets * WAYS).div_ceil(GROUP_SLOTS)].into())
        })
    }

    fn place(&self, number: u64, way: usize) -> (&Group, usize) {
        let (sets, groups) = self.layout();
        // Neighbours get neighbouring sets, and each disk begins at another one.
        let slot = way * sets + length(number + (number >> 30) * 7919) % sets;
        (
            groups[slot / GROUP_SLOTS].get_or_init(|| Arc::new(std::array::from_fn(|_| Page::default()))),
            slot % GROUP_SLOTS,
        )
    }

    /// Pins a page if it is in memory, and writable for a write.
    pub(crate) fn pin(&self, number: u64, write: bool) -> Option<Pinned> {
        let (group, index) = self.locate(number)?;
        let page = &group[index];
        let (needed, flags, weight) =
            if write { (READY | WRITABLE, USED | WRITTEN, WRITE_PIN) } else { (READY, USED, PIN) };
        page.state
            .fetch_update(SeqCst, SeqCst, |state| {
                (state & needed == needed).then_some((state | flags) + weight)
            })
            .ok()?;
        // The slot may have got another page since it was found.
        Some(Pinned { group: Arc::clone(group), index, weight })
            .filter(|pinned| pinned.number.load(SeqCst) == number)
    }
}

impl Page {
    /// Number of the page; `None` for a vacant slot.
    pub(crate) fn number(&self) -> Option<u64> {
        (self.state.load(SeqCst) & READY != 0).then(|| self.number.load(SeqCst))
    }

    pub(crate) fn entry(&self, unit: u64) -> Entry {
        self.cell(unit).get()
    }

    /// Asks the processor to fetch a unit's entry.
    pub(crate) fn prefetch(&self, unit: u64) {
        prefetch(NonNull::from(self.group(unit)).cast(), size_of::<EntryGroup>());
    }

    /// True if the slot has memory for entries, which it keeps.
    pub(crate) fn is_allocated(&self) -> bool {
        self.entries.get().is_some()
    }

    fn group(&self, unit: u64) -> &EntryGroup {
        &self.entries.get().expect("a page in use was filled")[entry_index(unit) / GROUP_ENTRIES]
    }

    fn cell(&self, unit: u64) -> EntryCell<'_> {
        self.group(unit).cell(entry_index(unit) % GROUP_ENTRIES)
    }

    /// Puts a page into a vacant slot.
    pub(crate) fn fill(&self, number: u64, entries: &Entries) {
        let groups = self.entries.get_or_init(|| Box::new(std::array::from_fn(|_| EntryGroup::default())));
        groups.iter().zip(entries.chunks(GROUP_ENTRIES)).for_each(|(group, entries)| group.fill(entries));
        self.number.store(number, SeqCst);
        self.state.store(READY, SeqCst);
    }

    /// Vacates the slot, unless the page is pinned or dirty.
    pub(crate) fn evict(&self) -> bool {
        self.state
            .fetch_update(SeqCst, SeqCst, |state| (state < PIN && state & DIRTY == 0).then_some(0))
            .is_ok()
    }

    /// True if the page has no pin, and has had none since the last call.
    pub(crate) fn is_cold(&self) -> bool {
        let state = self.state.fetch_and(!USED, SeqCst);
        state < PIN && state & USED == 0
    }

    /// True if the page is dirty or may become so.
    pub(crate) fn may_change(&self) -> bool {
        let state = self.state.load(SeqCst);
        state >= PIN || state & DIRTY != 0
    }

    pub(crate) fn allow_writes(&self) {
        self.state.fetch_or(WRITABLE, SeqCst);
    }

    /// Sends further writes to the owner. False if one is in flight.
    pub(crate) fn forbid_writes(&self) -> bool {
        self.state.fetch_and(!WRITABLE, SeqCst) < WRITE_PIN
    }

    /// True if a write has begun since the last call.
    pub(crate) fn take_written(&self) -> bool {
        self.state.fetch_and(!WRITTEN, SeqCst) & WRITTEN != 0
    }

    /// Returns the entries of a dirty page, which is clean then.
    pub(crate) fn take_dirty(&self) -> Option<Box<Entries>> {
        (self.state.fetch_and(!DIRTY, SeqCst) & DIRTY != 0)
            .then(|| Box::new(std::array::from_fn(|at| self.entry(at as u64))))
    }

    pub(crate) fn set_dirty(&self) {
        if self.state.load(SeqCst) & DIRTY == 0 {
            self.state.fetch_or(DIRTY, SeqCst);
        }
    }
}

impl UnitLock {
    /// Returns a lock of no units, which grows from `first` on.
    pub(crate) fn new(page: Pinned, first: u64) -> Self {
        Self { page, units: first..first, is_writing: false }
    }

    /// Locks the units up to `end` in ascending order, which rules out a deadlock. False if one is taken, or
    /// is wanted by another and the caller has not waited.
    pub(crate) fn extend(&mut self, end: u64, has_waited: bool) -> bool {
        while self.units.end < end && self.page.cell(self.units.end).try_lock(has_waited) {
            self.units.end += 1;
        }
        self.units.end == end
    }

    /// Announces that the caller waits for the next unit.
    pub(crate) fn want_next(&self) {
        self.page.cell(self.units.end).want();
    }

    pub(crate) fn set(&self, unit: u64, entry: Entry) {
        assert!(self.units.contains(&unit), "only the holder of its lock changes an entry");
        let cell = self.page.cell(unit);
        // An entry that stays unknown may be so only because its read failed, and must not come back.
        if self.is_writing || cell.get() != entry {
            cell.set(entry);
            self.page.set_dirty();
        }
    }
}

impl Drop for UnitLock {
    fn drop(&mut self) {
        for unit in self.units.clone() {
            if self.is_writing {
                self.set(unit, self.page.entry(unit).doubted());
            }
            self.page.cell(unit).unlock();
        }
    }
}

impl Deref for Pinned {
    type Target = Page;

    fn deref(&self) -> &Page {
        &self.group[self.index]
    }
}

impl Drop for Pinned {
    fn drop(&mut self) {
        self.state.fetch_sub(self.weight, SeqCst);
    }
}

impl fmt::Debug for Page {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Page").field("number", &self.number()).finish_non_exhaustive()
    }
}
