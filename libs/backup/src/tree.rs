//! Copy-on-write editor of an index tree. Edits ascend, so only a window of its pages is in memory.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use crate::Result;
use crate::pack::PackWriter;
use crate::page::{Page, Pointer, ROOT_LEVEL, SLOTS, span};
use crate::reader::Reader;
use crate::suspects::Ranges;

/// Changed pages at which a pack is closed, however little data it has.
const DIRTY_PAGES_MAX: usize = 2048;

/// Level and first chunk of a page.
type Place = (u32, u64);

pub(crate) struct Tree {
    root: Option<Pointer>,
    pages: BTreeMap<Place, Box<Page>>,
    /// Changed pages, with all pages above them.
    dirty: BTreeSet<Place>,
    /// Chunks whose items are dropped when they are reached.
    damage: Ranges,
}

impl Tree {
    /// Opens a tree. The caller must set or clear every chunk of `damage`.
    pub(crate) fn new(root: Option<Pointer>, damage: Ranges) -> Self {
        Self { root, pages: BTreeMap::new(), dirty: BTreeSet::new(), damage }
    }

    /// Loads the pages above `chunks` and above the chunk before `position`, and drops earlier clean pages. A
    /// written page is never read again, so its pack may still be in flight.
    pub(crate) async fn load(&mut self, reader: &Reader<'_>, position: u64, chunks: &[u64]) -> Result<()> {
        let edge = position.saturating_sub(1);
        self.pages.retain(|at, _| at.1 + span(at.0) > edge || self.dirty.contains(at));
        for level in (1..=ROOT_LEVEL).rev() {
            let mut places: Vec<_> = [edge].iter().chain(chunks).map(|chunk| place(level, *chunk)).collect();
            places.dedup();
            places.retain(|at| !self.pages.contains_key(at));
            places.iter().for_each(|at| self.drop_if_damaged(*at));
            let pointers: Vec<_> = places.iter().filter_map(|at| *self.slot(*at)).collect();
            let mut pages = reader.pages(&pointers).await?.into_iter();
            for at in places {
                let page = self.slot(at).and_then(|_| pages.next()).unwrap_or_default();
                self.pages.insert(at, Box::new(page));
            }
        }
        chunks.iter().for_each(|chunk| self.drop_if_damaged((0, *chunk)));
        Ok(())
    }

    pub(crate) fn hash(&mut self, chunk: u64) -> Option<[u8; 32]> {
        self.slot((0, chunk)).map(|pointer| pointer.sha256)
    }

    pub(crate) fn set(&mut self, chunk: u64, pointer: Option<Pointer>) {
        self.replace((0, chunk), pointer);
    }

    /// Makes a range of chunks zero. The chunks on both sides must be loaded: only their pages overlap it in
    /// part.
    pub(crate) fn clear(&mut self, gap: Range<u64>) {
        if gap.is_empty() {
            return;
        }
        for edge in [gap.start.saturating_sub(1), gap.end].into_iter().filter(|edge| *edge < span(ROOT_LEVEL))
        {
            for level in 0..ROOT_LEVEL {
                for slot in 0..SLOTS as u64 {
                    let first = place(level + 1, edge).1 + slot * span(level);
                    if gap.start <= first && first + span(level) <= gap.end {
                        self.replace((level, first), None);
                    }
                }
            }
        }
    }

    pub(crate) fn is_full(&self) -> bool {
        self.dirty.len() >= DIRTY_PAGES_MAX
    }

    /// Writes the changed pages from the bottom up, and returns the root.
    pub(crate) fn write(&mut self, pack: &mut PackWriter) -> Option<Pointer> {
        while let Some(at) = self.dirty.pop_first() {
            *self.slot(at) = pack.add_page(&self.pages[&at]);
        }
        self.root
    }

    fn drop_if_damaged(&mut self, at: Place) {
        if self.damage.covers(at.1..at.1 + span(at.0)) {
            self.replace(at, None);
        }
    }

    fn replace(&mut self, at: Place, pointer: Option<Pointer>) {
        if std::mem::replace(self.slot(at), pointer) != pointer {
            for level in at.0 + 1..=ROOT_LEVEL {
                if !self.dirty.insert(place(level, at.1)) {
                    break;
                }
            }
        }
    }

    /// The slot that points to an item.
    fn slot(&mut self, (level, first): Place) -> &mut Option<Pointer> {
        if level == ROOT_LEVEL {
            return &mut self.root;
        }
        let page = self.pages.get_mut(&place(level + 1, first)).expect("the pages above an edit are loaded");
        &mut page[usize::try_from(first / span(level)).expect("a chunk's number has 32 bits") % SLOTS]
    }
}

fn place(level: u32, chunk: u64) -> Place {
    (level, chunk - chunk % span(level))
}
