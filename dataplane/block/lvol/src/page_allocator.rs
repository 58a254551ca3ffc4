//! Page allocator: tracks which pages of the metadata areas are in use. In memory only.
//!
//! A page is free once the last reference to its guard is dropped. The last durable checkpoint holds its
//! guards until the next one is durable, so none of its pages is overwritten.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::rc::Rc;

use crate::layout::{CHUNKS, ChunkAddress, DamageReason, ExtentAddress, PageNumber};
use crate::pool_shared::put;

/// One in this many of the lead's pages is reserved for root, directory and volume pages, so that extent maps
/// cannot use them all.
const TOP_SHARE: u32 = 4;

/// Metadata areas of all disks of a pool.
#[derive(Debug, Default)]
pub(crate) struct PageAllocator {
    areas: RefCell<Vec<Area>>,
    borrowed: RefCell<Borrowed>,
    /// Pages that the next checkpoint must write.
    dirty: Cell<usize>,
}

/// Metadata area of one disk.
#[derive(Debug)]
struct Area {
    pages: u32,
    free: u32,
    /// Bitmap of the pages in use.
    words: Vec<u64>,
    /// Word at which the search for a free page begins.
    next: usize,
}

/// Chunks of the data that hold pages of extent maps.
#[derive(Debug, Default)]
struct Borrowed {
    /// Pages of a chunk.
    chunk_pages: u32,
    /// Bits of the pages in use.
    chunks: BTreeMap<ChunkAddress, u16>,
    /// Chunks with a free page, by their number of free pages.
    open: BTreeSet<(u32, ChunkAddress)>,
    /// Bits of the disks that give out no page, here or in their areas.
    closed: u64,
    free: usize,
}

/// Page in use. Dropping the guard frees it.
pub(crate) struct PageGuard {
    pages: Rc<PageAllocator>,
    number: PageNumber,
}

/// Guard that counts the pages of a dirty node, which the next checkpoint must write.
#[derive(Debug)]
pub(crate) struct DirtyGuard {
    pages: Rc<PageAllocator>,
    count: usize,
}

impl PageAllocator {
    /// Returns an allocator without areas, for a pool whose chunks have so many pages.
    pub(crate) fn new(chunk_pages: u32) -> Self {
        Self { borrowed: RefCell::new(Borrowed { chunk_pages, ..Borrowed::default() }), ..Self::default() }
    }

    /// Adds the metadata area of the next disk. A missing disk has no pages.
    pub(crate) fn add_area(&self, pages: u32) {
        let next = self.areas.borrow().len();
        self.set_area(next, pages);
    }

    /// Sets the metadata area of the next disk, or of one without a page in use.
    pub(crate) fn set_area(&self, disk: usize, pages: u32) {
        let mut areas = self.areas.borrow_mut();
        let mut area = Area { pages, free: pages, words: vec![0; pages.div_ceil(64) as usize], next: 0 };
        if areas.is_empty() && pages > 0 {
            // Page 0 of the lead is never used: its number means "no page" on disk.
            area.words[0] = 1;
            area.free -= 1;
        }
        put(&mut areas, disk, area);
    }

    /// Closes the members with these bits, and opens all others. A closed one gives out no page, and its
    /// pages are not counted.
    pub(crate) fn close(&self, disks: u64) {
        let mut borrowed = self.borrowed.borrow_mut();
        if borrowed.closed != disks {
            let chunks = borrowed.chunks.clone();
            chunks.keys().for_each(|chunk| borrowed.update(*chunk, |_| None));
            borrowed.closed = disks;
            chunks.into_iter().for_each(|(chunk, used)| borrowed.update(chunk, |_| Some(used)));
        }
    }

    /// Returns whether a page of a member is in use.
    pub(crate) fn is_used(&self, disk: usize) -> bool {
        self.areas.borrow().get(disk).is_some_and(|area| area.free < area.pages)
            || self.borrowed.borrow().chunks.iter().any(|(chunk, used)| chunk.disk() == disk && *used != 0)
    }

    /// Removes the borrowed chunks of a disk that have no page in use.
    pub(crate) fn take_unused_on(&self, disk: usize) -> Vec<ChunkAddress> {
        let mut borrowed = self.borrowed.borrow_mut();
        let unused = borrowed.chunks.iter().filter(|(chunk, used)| chunk.disk() == disk && **used == 0);
        let unused: Vec<_> = unused.map(|(chunk, _)| *chunk).collect();
        unused.iter().for_each(|chunk| borrowed.update(*chunk, |_| None));
        unused
    }

    /// Sums a number up over the areas of the open disks.
    fn of_open_areas(&self, number: impl Fn(&Area) -> u32) -> usize {
        let (areas, borrowed) = (self.areas.borrow(), self.borrowed.borrow());
        let open = areas.iter().enumerate().filter(|(disk, _)| borrowed.is_open(*disk));
        open.map(|(_, area)| number(area) as usize).sum()
    }

    /// Allocates a page on any disk, in a borrowed chunk last. `top`: on the lead, and from its reserve if
    /// need be.
    pub(crate) fn allocate(self: &Rc<Self>, top: bool) -> Option<PageGuard> {
        let mut areas = self.areas.borrow_mut();
        for (disk, area) in areas.iter_mut().enumerate() {
            let reserved = if disk == 0 && !top { area.pages / TOP_SHARE } else { 0 };
            if area.free <= reserved || (top && disk > 0) || !self.borrowed.borrow().is_open(disk) {
                continue;
            }
            if let Some(number) = area.take_next().and_then(|index| PageNumber::new(disk, index.into())) {
                return Some(PageGuard { pages: Rc::clone(self), number });
            }
        }
        let mut borrowed = self.borrowed.borrow_mut();
        let (_, chunk) = *borrowed.open.first().filter(|_| !top)?;
        let page = borrowed.chunks[&chunk].trailing_ones();
        let index =
            u64::from(areas[chunk.disk()].pages + page) + chunk.index() * u64::from(borrowed.chunk_pages);
        let number = PageNumber::new(chunk.disk(), index)?;
        borrowed.update(chunk, |used| Some(used | 1 << page));
        Some(PageGuard { pages: Rc::clone(self), number })
    }

    /// Adds a chunk of the data, which the caller has allocated.
    pub(crate) fn borrow(&self, chunk: ChunkAddress) {
        self.borrowed.borrow_mut().update(chunk, Some);
    }

    /// Removes a borrowed chunk without a page in use.
    pub(crate) fn take_unused(&self) -> Option<ChunkAddress> {
        let mut borrowed = self.borrowed.borrow_mut();
        let (_, chunk) = *borrowed.open.last().filter(|(free, _)| *free == borrowed.chunk_pages)?;
        borrowed.update(chunk, |_| None);
        Some(chunk)
    }

    pub(crate) fn borrowed_chunks(&self) -> Vec<ChunkAddress> {
        self.borrowed.borrow().chunks.keys().copied().collect()
    }

    /// Number of the pages of the borrowed chunks, used or free.
    pub(crate) fn borrowed_pages(&self) -> usize {
        let borrowed = self.borrowed.borrow();
        borrowed.chunks.len() * borrowed.chunk_pages as usize
    }

    /// Allocates a specific page behind a disk's metadata area, and borrows its chunk. The caller has checked
    /// that the disk has that chunk.
    pub(crate) fn claim_borrowed(self: &Rc<Self>, number: PageNumber) -> Result<PageGuard, DamageReason> {
        let mut borrowed = self.borrowed.borrow_mut();
        let found = self.areas.borrow().get(number.disk()).and_then(|area| borrowed.locate(area, number));
        let (chunk, bit) = found.ok_or(DamageReason::Field("page beyond the metadata area"))?;
        if borrowed.chunks.get(&chunk).is_some_and(|used| used & bit != 0) {
            return Err(DamageReason::Field("page is referenced twice"));
        }
        borrowed.update(chunk, |used| Some(used | bit));
        Ok(PageGuard { pages: Rc::clone(self), number })
    }

    /// Allocates a specific page of a metadata area, which the checkpoint on disk refers to.
    ///
    /// # Errors
    /// The page does not exist, or is in use.
    pub(crate) fn claim(self: &Rc<Self>, number: PageNumber) -> Result<PageGuard, DamageReason> {
        let mut areas = self.areas.borrow_mut();
        let area = areas.get_mut(number.disk()).filter(|area| number.index() < area.pages.into());
        let area = area.ok_or(DamageReason::Field("page beyond the metadata area"))?;
        let (word, bit) = position(number);
        if area.words[word] & bit != 0 {
            return Err(DamageReason::Field("page is referenced twice"));
        }
        area.words[word] |= bit;
        area.free -= 1;
        Ok(PageGuard { pages: Rc::clone(self), number })
    }

    /// Number of free pages that maps may take, and of all free pages.
    pub(crate) fn free(&self) -> (usize, usize) {
        let areas = self.areas.borrow();
        let reserved = areas.first().map_or(0, |lead| lead.free.min(lead.pages / TOP_SHARE));
        let all = self.of_open_areas(|area| area.free) + self.borrowed.borrow().free;
        (all - reserved as usize, all)
    }

    /// Number of free pages that root, directory and volume pages may take.
    pub(crate) fn free_on_lead(&self) -> usize {
        self.areas.borrow().first().map_or(0, |lead| lead.free as usize)
    }

    /// Number of all pages.
    pub(crate) fn total(&self) -> usize {
        self.of_open_areas(|area| area.pages) + self.borrowed_pages()
    }

    /// Counts the pages of a dirty node.
    pub(crate) fn mark_dirty(self: &Rc<Self>, count: usize) -> DirtyGuard {
        self.dirty.set(self.dirty.get() + count);
        DirtyGuard { pages: Rc::clone(self), count }
    }

    /// Most pages of extent maps that the next checkpoint must write.
    pub(crate) fn dirty_count(&self) -> usize {
        self.dirty.get()
    }
}

/// Word and bit of a page in the bitmap of its area.
fn position(number: PageNumber) -> (usize, u64) {
    (usize::try_from(number.index() / 64).unwrap_or(usize::MAX), 1 << (number.index() % 64))
}

impl Borrowed {
    fn is_open(&self, disk: usize) -> bool {
        self.closed & 1 << disk == 0
    }

    /// Returns the chunk and the bit of a page. `None`: it lies in the disk's area.
    fn locate(&self, area: &Area, number: PageNumber) -> Option<(ChunkAddress, u16)> {
        let page = number.index().checked_sub(area.pages.into())?;
        let chunk = page.checked_div(self.chunk_pages.into())?;
        let extent = ExtentAddress::new(number.disk(), chunk / CHUNKS as u64)?;
        Some((
            extent.chunk(usize::try_from(chunk % CHUNKS as u64).ok()?),
            1 << (page % u64::from(self.chunk_pages)),
        ))
    }

    /// Changes the bits of a chunk, which are 0 for a new one. `None` removes it.
    fn update(&mut self, chunk: ChunkAddress, update: impl FnOnce(u16) -> Option<u16>) {
        let before = self.chunks.remove(&chunk);
        let is_open = self.is_open(chunk.disk());
        if let Some(free) = before.filter(|_| is_open).map(|used| self.chunk_pages - used.count_ones()) {
            self.open.remove(&(free, chunk));
            self.free -= free as usize;
        }
        let Some(used) = update(before.unwrap_or(0)) else { return };
        let free = if is_open { self.chunk_pages - used.count_ones() } else { 0 };
        self.chunks.insert(chunk, used);
        self.open.extend((free > 0).then_some((free, chunk)));
        self.free += free as usize;
    }
}

impl Area {
    fn take_next(&mut self) -> Option<u32> {
        let count = self.words.len();
        let at = (0..count).map(|step| (self.next + step) % count).find(|at| {
            let valid = self.pages - u32::try_from(at * 64).unwrap_or(self.pages);
            self.words[*at].trailing_ones() < valid.min(64)
        })?;
        let bit = self.words[at].trailing_ones();
        self.words[at] |= 1 << bit;
        self.free -= 1;
        self.next = at;
        u32::try_from(at * 64).ok().map(|first| first + bit)
    }
}

impl PageGuard {
    pub(crate) fn number(&self) -> PageNumber {
        self.number
    }
}

impl Drop for PageGuard {
    fn drop(&mut self) {
        let mut areas = self.pages.areas.borrow_mut();
        let area = &mut areas[self.number.disk()];
        let mut borrowed = self.pages.borrowed.borrow_mut();
        if let Some((chunk, bit)) = borrowed.locate(area, self.number) {
            return borrowed.update(chunk, |used| Some(used & !bit));
        }
        let (word, bit) = position(self.number);
        assert!(area.words[word] & bit != 0, "a page is freed once");
        area.words[word] &= !bit;
        area.free += 1;
    }
}

impl Drop for DirtyGuard {
    fn drop(&mut self) {
        self.pages.dirty.set(self.pages.dirty.get() - self.count);
    }
}

impl fmt::Debug for PageGuard {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.number.fmt(f)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pages_are_allocated_once_and_come_back() {
        let pages = Rc::new(PageAllocator::default());
        pages.add_area(100);
        pages.add_area(70);
        let mut guards = Vec::new();
        while let Some(page) = pages.allocate(false) {
            assert!(guards.iter().all(|other: &PageGuard| other.number != page.number));
            guards.push(page);
        }
        // A quarter of the lead is reserved, and its page 0 is never used.
        assert_eq!(guards.len(), 75 - 1 + 70);
        assert_eq!(pages.free(), (0, 25));
        let top: Vec<PageGuard> = std::iter::from_fn(|| pages.allocate(true)).collect();
        assert_eq!((top.len(), pages.free()), (25, (0, 0)));
        let number = guards.pop().unwrap().number;
        assert!(pages.claim(number).is_ok());
        assert_eq!(
            pages.claim(guards[0].number).unwrap_err(),
            DamageReason::Field("page is referenced twice")
        );
        assert!(pages.claim(PageNumber::new(2, 0).unwrap()).is_err());
        assert!(pages.claim(PageNumber::new(1, 70).unwrap()).is_err());
        drop((guards, top));
        assert_eq!(pages.free().1, 169);
    }

    #[test]
    fn a_borrowed_chunk_is_the_last_choice_and_goes_back_empty() {
        let (pages, chunk) = (Rc::new(PageAllocator::new(2)), ExtentAddress::new(0, 3).unwrap().chunk(1));
        pages.add_area(2);
        pages.borrow(chunk);
        let mut guards: Vec<_> = std::iter::from_fn(|| pages.allocate(false)).collect();
        assert_eq!(guards.iter().map(|guard| guard.number.index()).collect::<Vec<_>>(), [1, 100, 101]);
        assert!(pages.claim_borrowed(guards[1].number).is_err());
        guards.pop();
        assert_eq!((pages.free().0, pages.allocate(true).is_some(), pages.take_unused()), (1, false, None));
        guards.pop();
        assert_eq!((pages.take_unused(), pages.total()), (Some(chunk), 2));
    }
}
