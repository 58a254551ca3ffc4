//! Walk over the differences between two trees, in ascending order. Shared pages are not read.

use std::collections::BTreeSet;
use std::ops::Range;

use basalt_clock::{mark, planted};

use crate::Result;
use crate::failure::is_damage;
use crate::page::{PAGES_PER_READ, Pointer, ROOT_LEVEL, SLOTS, span};
use crate::reader::Reader;

/// Most chunks of a step: 4 MiB.
const CHUNKS_PER_STEP: usize = 64;

/// Content of the image before the restore.
#[derive(Clone, Copy)]
pub(super) enum Old {
    /// An item of the base, or zeroes.
    Known(Option<Pointer>),
    /// The base is deleted or damaged here, so the image itself is compared.
    Unknown,
}

/// Range of chunks that differs.
pub(super) struct Change {
    pub(super) chunks: Range<u64>,
    pub(super) is_zero: bool,
    /// True if the image may have this content already.
    pub(super) may_be_equal: bool,
}

/// Changes that are fetched together, and the pointers to their data.
#[derive(Default)]
pub(super) struct Step {
    pub(super) changes: Vec<Change>,
    pub(super) pointers: Vec<Pointer>,
}

#[derive(Clone, Copy)]
struct Node {
    level: u32,
    first: u64,
    new: Option<Pointer>,
    old: Old,
}

pub(super) struct Diff<'a> {
    new: &'a Reader<'a>,
    old: &'a Reader<'a>,
    chunks: Range<u64>,
    /// Chunks in which the image differs from the old tree.
    stale: BTreeSet<u64>,
    /// Items that differ, the first on top.
    stack: Vec<Node>,
}

impl Old {
    pub(super) fn lost() -> Self {
        mark!("backup-base-backup-lost");
        if planted!("backup-lost-base-taken-for-zeroes") { Self::Known(None) } else { Self::Unknown }
    }

    fn pointer(self) -> Option<Pointer> {
        match self {
            Self::Known(pointer) => pointer,
            Self::Unknown => None,
        }
    }
}

impl Node {
    fn page(&self) -> Option<Pointer> {
        self.new.filter(|_| self.level > 0)
    }
}

impl<'a> Diff<'a> {
    pub(super) fn new(
        new: (&'a Reader<'a>, Option<Pointer>),
        old: (&'a Reader<'a>, Old),
        chunks: Range<u64>,
        stale: BTreeSet<u64>,
    ) -> Self {
        let mut diff = Self { new: new.0, old: old.0, chunks, stale, stack: Vec::new() };
        diff.push(Node { level: ROOT_LEVEL, first: 0, new: new.1, old: old.1 });
        diff
    }

    pub(super) async fn step(&mut self) -> Result<Option<Step>> {
        let mut step = Step::default();
        while step.pointers.len().max(step.changes.len()) < CHUNKS_PER_STEP
            && let Some(&node) = self.stack.last()
        {
            if node.page().is_some() {
                self.descend(node.level).await?;
                continue;
            }
            self.stack.pop();
            step.pointers.extend(node.new);
            let (chunks, is_zero) = (self.chunks_of(&node), node.new.is_none());
            let may_be_equal =
                !is_zero && matches!(node.old, Old::Unknown) && !self.stale.contains(&node.first);
            match step.changes.last_mut() {
                Some(last)
                    if (last.is_zero, last.may_be_equal) == (is_zero, may_be_equal)
                        && last.chunks.end == chunks.start =>
                {
                    last.chunks.end = chunks.end
                }
                _ => step.changes.push(Change { chunks, is_zero, may_be_equal }),
            }
        }
        Ok((!step.changes.is_empty()).then_some(step))
    }

    /// Replaces the pages of one level on top of the stack by their slots.
    async fn descend(&mut self, level: u32) -> Result<()> {
        let top = self.stack.iter().rev().take(PAGES_PER_READ);
        let count = top.take_while(|node| node.level == level || node.new.is_none()).count();
        let nodes = self.stack.split_off(self.stack.len() - count);
        let new: Vec<_> = nodes.iter().filter_map(Node::page).collect();
        let old: Vec<_> = nodes.iter().filter_map(|node| node.page().and(node.old.pointer())).collect();
        let mut new = self.new.pages(&new).await?.into_iter();
        let mut old = match self.old.pages(&old).await {
            Err(failure) if is_damage(&failure) => Vec::new().into_iter(),
            pages => pages?.into_iter(),
        };
        for node in nodes {
            let Some(page) = node.page().and_then(|_| new.next()) else {
                self.stack.push(node);
                continue;
            };
            let before = match node.old.pointer() {
                Some(_) => old.next().map_or_else(|| [Old::lost(); SLOTS], |page| page.map(Old::Known)),
                None => [node.old; SLOTS],
            };
            for (slot, (new, old)) in page.into_iter().zip(before).enumerate().rev() {
                self.push(Node {
                    level: level - 1,
                    first: node.first + slot as u64 * span(level - 1),
                    new,
                    old,
                });
            }
        }
        Ok(())
    }

    fn push(&mut self, node: Node) {
        let hash = |pointer: Option<Pointer>| pointer.map(|pointer| pointer.sha256);
        let is_same = matches!(node.old, Old::Known(old) if hash(old) == hash(node.new));
        let chunks = self.chunks_of(&node);
        if !chunks.is_empty() && (!is_same || self.stale.range(chunks).next().is_some()) {
            self.stack.push(node);
        }
    }

    fn chunks_of(&self, node: &Node) -> Range<u64> {
        self.chunks.start.max(node.first)..self.chunks.end.min(node.first + span(node.level))
    }
}
