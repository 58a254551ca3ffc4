//! Page allocator: tracks which pages of the metadata areas are in use. In memory only.
//!
//! A page is free once the last reference to its guard is dropped. The last durable checkpoint holds its
//! guards until the next one is durable, so none of its pages is overwritten.

use std::cell::{Cell, RefCell};
use std::fmt;
use std::rc::Rc;

use crate::layout::{DamageReason, PageNumber};

/// One in this many of the lead's pages is reserved for root, directory and volume pages, so that extent maps
/// cannot use them all.
const TOP_SHARE: u32 = 4;

/// Metadata areas of all disks of a pool.
#[derive(Debug, Default)]
pub(crate) struct PageAllocator {
    areas: RefCell<Vec<Area>>,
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
    /// Adds the metadata area of the next disk. A missing disk has no pages.
    pub(crate) fn add_area(&self, pages: u32) {
        let mut areas = self.areas.borrow_mut();
        let mut area = Area { pages, free: pages, words: vec![0; pages.div_ceil(64) as usize], next: 0 };
        if areas.is_empty() && pages > 0 {
            // Page 0 of the lead is never used: its number means "no page" on disk.
            area.words[0] = 1;
            area.free -= 1;
        }
        areas.push(area);
    }

    /// Allocates a page on any disk. `top`: on the lead, and from its reserve if need be.
    pub(crate) fn allocate(self: &Rc<Self>, top: bool) -> Option<PageGuard> {
        let mut areas = self.areas.borrow_mut();
        for (disk, area) in areas.iter_mut().enumerate() {
            let reserved = if disk == 0 && !top { area.pages / TOP_SHARE } else { 0 };
            if area.free <= reserved || (top && disk > 0) {
                continue;
            }
            if let Some(number) = area.take_next().and_then(|index| PageNumber::new(disk, index)) {
                return Some(PageGuard { pages: Rc::clone(self), number });
            }
        }
        None
    }

    /// Allocates a specific page, which the checkpoint on disk refers to.
    ///
    /// # Errors
    /// The page does not exist, or is in use.
    pub(crate) fn claim(self: &Rc<Self>, number: PageNumber) -> Result<PageGuard, DamageReason> {
        let mut areas = self.areas.borrow_mut();
        let area = areas.get_mut(number.disk()).filter(|area| number.index() < area.pages);
        let area = area.ok_or(DamageReason::Field("page beyond the metadata area"))?;
        let (word, bit) = (number.index() as usize / 64, 1 << (number.index() % 64));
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
        let all: u32 = areas.iter().map(|area| area.free).sum();
        let reserved = areas.first().map_or(0, |lead| lead.free.min(lead.pages / TOP_SHARE));
        ((all - reserved) as usize, all as usize)
    }

    /// Number of all pages.
    pub(crate) fn total(&self) -> usize {
        self.areas.borrow().iter().map(|area| area.pages as usize).sum()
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
        let (word, bit) = (self.number.index() as usize / 64, 1 << (self.number.index() % 64));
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
}
