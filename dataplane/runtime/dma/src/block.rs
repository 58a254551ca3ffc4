use std::any::Any;
use std::ptr::NonNull;
use std::rc::{Rc, Weak};

use crate::checksums::Checksums;
use crate::pages::Pages;
use crate::pool::FreeList;
use crate::slab::{RegionId, Slab};

/// One contiguous block of memory. Buffers hold disjoint ranges of it, lent views any ranges.
pub(crate) struct Block {
    memory: Memory,
    /// Free list that takes the block back after its last use; dangling for blocks outside any pool.
    pub(crate) home: Weak<FreeList>,
    /// Checksums of its pages; always empty for foreign memory.
    pub(crate) checksums: Checksums,
}

enum Memory {
    /// Pages of the block alone.
    Own(Pages),
    /// A part of a pool's memory, from here and of this size.
    Slab { slab: Rc<Slab>, start: NonNull<u8>, size: usize },
    /// Owned by something else, which is kept alive here. Never written through a block.
    Foreign { _owner: Box<dyn Any> },
}

impl Block {
    /// Zeroed memory of at least `bytes` bytes, rounded up to whole pages, of no pool.
    pub(crate) fn zeroed(bytes: usize) -> Self {
        let pages = Pages::zeroed(bytes);
        let checksums = Checksums::new(pages.start(), pages.size());
        Self { memory: Memory::Own(pages), home: Weak::new(), checksums }
    }

    /// The next `size` bytes of a slab; none when it is used up.
    pub(crate) fn cut(slab: &Rc<Slab>, size: usize, home: Weak<FreeList>) -> Option<Self> {
        let start = slab.cut(size)?;
        Some(Self {
            memory: Memory::Slab { slab: Rc::clone(slab), start, size },
            home,
            checksums: Checksums::new(start, size),
        })
    }

    /// A block that only keeps `owner` alive.
    pub(crate) fn foreign(owner: Box<dyn Any>) -> Self {
        Self { memory: Memory::Foreign { _owner: owner }, home: Weak::new(), checksums: Checksums::default() }
    }

    /// First byte and size in bytes; `None` for foreign memory.
    pub(crate) fn heap(&self) -> Option<(NonNull<u8>, usize)> {
        match &self.memory {
            Memory::Own(pages) => Some((pages.start(), pages.size())),
            Memory::Slab { start, size, .. } => Some((*start, *size)),
            Memory::Foreign { .. } => None,
        }
    }

    /// True for memory that a pool took before it began to use arenas.
    pub(crate) fn predates_arenas(&self) -> bool {
        matches!(&self.memory, Memory::Slab { slab, .. } if slab.predates_arenas)
    }

    /// The region that the memory lies in.
    pub(crate) fn region(&self) -> Option<RegionId> {
        match &self.memory {
            Memory::Slab { slab, .. } => slab.region(),
            Memory::Own(_) | Memory::Foreign { .. } => None,
        }
    }
}
