//! Scan: a walk that reads and checks the items of some trees, and goes on after damage.
//!
//! The trees are walked side by side in ascending order, so an item that they share is read once.

use std::collections::BTreeSet;
use std::ops::Range;

use basalt_calls::Failure;
use futures::{StreamExt, TryStreamExt, stream};

use crate::Result;
use crate::pack;
use crate::page::{self, Page, Pointer, ROOT_LEVEL, span};
use crate::reader::Reader;
use crate::suspects::{Ranges, Suspects};

/// Items at which a step takes no further place of the volume.
const ITEMS_PER_STEP: usize = 512;
/// Reads of up to 4 MiB, and their number in flight.
const ITEMS_PER_READ: usize = 64;
const READS_IN_FLIGHT: usize = 3;

/// Page or chunk at its place in the volume.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Item {
    level: u32,
    first: u64,
    pointer: Pointer,
}

pub(crate) struct Scan<'a> {
    reader: &'a Reader<'a>,
    scope: &'a Suspects,
    /// Unread items, the first on top.
    stack: Vec<Item>,
}

impl Item {
    pub(crate) fn chunks(&self) -> Range<u64> {
        self.first..self.first + span(self.level)
    }

    pub(crate) fn run(&self) -> Range<u64> {
        let run = u64::from(self.pointer.pack.run);
        run..run + 1
    }
}

impl<'a> Scan<'a> {
    /// Begins a scan of the chunks in `scope`, and of the pages above them.
    pub(crate) fn new(
        reader: &'a Reader<'a>,
        roots: impl IntoIterator<Item = Pointer>,
        scope: &'a Suspects,
    ) -> Self {
        let mut scan = Self { reader, scope, stack: Vec::new() };
        scan.push(roots.into_iter().map(|pointer| Item { level: ROOT_LEVEL, first: 0, pointer }).collect());
        scan
    }

    /// Returns the chunk below which all is checked, or `None` at the end.
    pub(crate) fn position(&self) -> Option<u64> {
        self.stack.last().map(|item| item.first)
    }

    /// Checks the next items, and returns the damaged ones.
    pub(crate) async fn step(&mut self) -> Result<Vec<(Item, Failure)>> {
        let mut items = Vec::from_iter(self.stack.pop());
        while let Some(&last) = items.last()
            && let Some(item) = self.stack.pop_if(|next| {
                next.level == last.level && (next.first == last.first || items.len() < ITEMS_PER_STEP)
            })
        {
            items.push(item);
        }
        items.sort_unstable_by_key(|item| item.pointer);
        let reader = self.reader;
        let reads = stream::iter(items.chunks(ITEMS_PER_READ)).map(|items| async move {
            let pointers = Vec::from_iter(items.iter().map(|item| item.pointer));
            reader.each(&pointers, if items[0].level == 0 { check_chunk } else { page::parse }).await
        });
        let results: Vec<_> = reads.buffered(READS_IN_FLIGHT).try_concat().await?;
        let (mut damage, mut below) = (Vec::new(), BTreeSet::new());
        for (item, result) in items.iter().zip(results) {
            match result {
                Err(failure) => damage.push((*item, failure)),
                Ok(page) => below.extend((0..).zip(page).filter_map(|(slot, pointer): (u64, _)| {
                    let (pointer, level) = (pointer?, item.level - 1);
                    Some(Item { level, first: item.first + slot * span(level), pointer })
                })),
            }
        }
        self.push(below);
        Ok(damage)
    }

    pub(crate) async fn first_damage(mut self) -> Result<Option<Failure>> {
        while self.position().is_some() {
            if let Some((_, failure)) = self.step().await?.into_iter().next() {
                return Ok(Some(failure));
            }
        }
        Ok(None)
    }

    /// Returns the chunks that are damaged, or lie below a damaged page.
    pub(crate) async fn damaged_chunks(mut self) -> Result<Ranges> {
        let mut chunks = Ranges::default();
        while self.position().is_some() {
            self.step().await?.iter().for_each(|(item, _)| chunks.insert(item.chunks()));
        }
        Ok(chunks)
    }

    fn push(&mut self, items: BTreeSet<Item>) {
        let Suspects { chunks, runs } = self.scope;
        let is_wanted = |it: &Item| chunks.overlaps(it.chunks()) && (it.level > 0 || runs.overlaps(it.run()));
        self.stack.extend(items.into_iter().rev().filter(is_wanted));
    }
}

/// Gives an empty page for an intact chunk, because nothing lies below it.
fn check_chunk(bytes: &[u8], pointer: &Pointer) -> Option<Page> {
    let mut content = Vec::new();
    (pack::expand_chunk(bytes, &mut content) && pack::is_intact(&content, pointer)).then(Page::default)
}
