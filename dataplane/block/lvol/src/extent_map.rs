//! Extent map of a volume in memory: a copy-on-write tree. Snapshots, clones and the state on disk share its
//! nodes.
//!
//! A change copies each node on its path that something else refers to as well. So a snapshot is one more
//! link to the root. A node counts its links from the maps of volumes: they tell whether data is shared. It
//! also counts the *active* ones, from volumes that are not in the trash: a node without active links is
//! there for deleted volumes alone, and its space is reclaimable. The state on disk refers to nodes too. That
//! keeps their pages allocated, and shares no data.

mod difference;
mod disk_counts;
mod node;
mod relocation;
#[cfg(test)]
mod tests;

use std::collections::BTreeSet;
use std::rc::Rc;

use crate::layout::{Chunks, LEVELS_MAX, Leaf, MapRoot, PagePointer};
use crate::page_allocator::PageAllocator;
use disk_counts::DiskCounts;
pub(crate) use node::{Body, Node, covered, leaf_index};
use node::{child_index, empty};
pub(crate) use relocation::{Relocation, Rewrite, Transfer};

/// Counts references to space: the leaves that name it, and those among them that belong only to trashed
/// volumes.
pub(crate) trait ReferenceCounter {
    /// Records that a leaf has other chunks for one of its extents.
    fn replace(&mut self, before: &Chunks, after: &Chunks, is_trashed: bool);
    /// Records that a leaf with these chunks belongs only to trashed volumes now, or no longer does.
    fn set_trashed(&mut self, chunks: &Chunks, is_trashed: bool);

    /// Counts the references of a new leaf.
    fn add_leaf(&mut self, leaf: &Leaf, is_trashed: bool) {
        leaf.mapped().for_each(|(_, chunks)| self.replace(&Chunks::UNMAPPED, &chunks, is_trashed));
    }
}

/// Counter that ignores all references. An import counts them at its end.
pub(crate) struct NotCounted;

impl ReferenceCounter for NotCounted {
    fn replace(&mut self, _: &Chunks, _: &Chunks, _: bool) {}
    fn set_trashed(&mut self, _: &Chunks, _: bool) {}
    fn add_leaf(&mut self, _: &Leaf, _: bool) {}
}

/// Map of one volume. Not `Clone`, because links are counted: [`ExtentMap::share`] adds a map, and
/// [`ExtentMap::release`] removes one.
#[derive(Debug)]
pub(crate) struct ExtentMap {
    pages: Rc<PageAllocator>,
    root: Option<Rc<Node>>,
    levels: u16,
    mapped_chunks: u64,
    disks: DiskCounts,
    /// The volume is not in the trash.
    active: bool,
}

/// Copy of a map at one moment, for a checkpoint. Later changes of the map leave it alone.
#[derive(Clone, Debug, Default)]
pub(crate) struct FrozenMap {
    pub(crate) root: Option<Rc<Node>>,
    pub(crate) levels: u16,
}

impl ExtentMap {
    /// Returns an empty map.
    pub(crate) fn new(pages: &Rc<PageAllocator>) -> Self {
        Self::loaded(pages, None, 0)
    }

    /// Returns the map with a root that was read from disk.
    pub(crate) fn loaded(pages: &Rc<PageAllocator>, root: Option<Rc<Node>>, levels: u16) -> Self {
        if let Some(root) = &root {
            root.link();
        }
        let (mut mapped_chunks, mut disks) = (0, DiskCounts::default());
        if let Some(root) = &root {
            root.each(&mut |_, chunks| {
                mapped_chunks += chunks.mapped();
                disks.replace(0, chunks.disks());
            });
        }
        Self { pages: Rc::clone(pages), root, levels, mapped_chunks, disks, active: true }
    }

    /// Levels of nodes above the leaves.
    pub(crate) fn levels(&self) -> u16 {
        self.levels
    }

    /// Number of mapped chunks, shared or not.
    pub(crate) fn mapped_chunks(&self) -> u64 {
        self.mapped_chunks
    }

    /// Bits of the disks that hold its chunks.
    pub(crate) fn disks(&self) -> u64 {
        self.disks.mask()
    }

    /// Returns the chunks of an extent, and whether the leaf that holds them belongs to this map alone.
    pub(crate) fn get(&self, extent: u64) -> (Chunks, bool) {
        self.find(extent, Node::links)
    }

    /// Same as [`Self::get`], but ignores the links of trashed volumes.
    pub(crate) fn get_without_trash(&self, extent: u64) -> (Chunks, bool) {
        self.find(extent, Node::active_links)
    }

    fn find(&self, extent: u64, links: impl Fn(&Node) -> u32) -> (Chunks, bool) {
        let unmapped = (Chunks::UNMAPPED, true);
        let Some(mut node) = self.root.as_ref().filter(|_| extent < covered(self.levels)) else {
            return unmapped;
        };
        let mut sole = true;
        loop {
            sole &= links(node) == 1;
            match &node.body {
                Body::Leaf(leaf) => return (leaf.get(leaf_index(extent)), sole),
                Body::Inner { level, children } => match &children[child_index(*level, extent)] {
                    Some(child) => node = child,
                    None => return unmapped,
                },
            }
        }
    }

    /// Replaces the chunks of an extent.
    pub(crate) fn set(&mut self, extent: u64, chunks: &Chunks, refcounts: &mut impl ReferenceCounter) {
        assert!(extent < covered(LEVELS_MAX), "the size of a volume is bounded");
        while extent >= covered(self.levels) {
            self.levels += 1;
            if let Some(below) = self.root.take() {
                let mut body = empty(self.levels);
                if let Body::Inner { children, .. } = &mut body {
                    children[0] = Some(below);
                }
                self.root = Some(Node::new(&self.pages, 0, body, self.active));
            }
        }
        let active = self.active;
        let root = self.root.get_or_insert_with(|| Node::new(&self.pages, 0, empty(self.levels), active));
        let root = Node::writable(root, active, &self.pages, refcounts);
        let old = root.set(extent, chunks, &self.pages, refcounts);
        self.mapped_chunks = self.mapped_chunks + chunks.mapped() - old.mapped();
        self.disks.replace(old.disks(), chunks.disks());
    }

    /// Marks a node and its ancestors dirty, because its page on disk is corrupt. The next checkpoint writes
    /// them again. False if this map has no node with that level, first extent and page.
    pub(crate) fn rewrite(
        &mut self,
        level: u16,
        first: u64,
        pointer: PagePointer,
        refcounts: &mut impl ReferenceCounter,
    ) -> bool {
        let Some(root) = self.root.as_mut().filter(|_| first < covered(self.levels)) else { return false };
        let mut node = &*root;
        while node.level() > level {
            let Body::Inner { level: own, children } = &node.body else { return false };
            let Some(child) = &children[child_index(*own, first)] else { return false };
            node = child;
        }
        if node.level() != level || node.first != first || node.pointer() != Some(pointer) {
            return false;
        }
        let root = Node::writable(root, self.active, &self.pages, refcounts);
        root.rewrite(level, first, &self.pages, refcounts);
        true
    }

    /// Returns the leaf that covers an extent, or the next one after it, with its first extent.
    pub(crate) fn leaf_from(&self, extent: u64) -> Option<(u64, &Leaf)> {
        self.root.as_ref()?.leaf_from(extent)
    }

    /// Returns the leaf that covers an extent.
    pub(crate) fn leaf_of(&self, extent: u64) -> Option<&Leaf> {
        self.leaf_from(extent).filter(|(first, _)| *first <= extent).map(|(_, leaf)| leaf)
    }

    /// Returns a second map that shares all nodes: a snapshot or clone.
    pub(crate) fn share(&self) -> Self {
        if let Some(root) = &self.root {
            root.add_link(self.active);
        }
        let Self { levels, mapped_chunks, active, .. } = *self;
        let (root, disks) = (self.root.clone(), self.disks.clone());
        Self { pages: Rc::clone(&self.pages), root, levels, mapped_chunks, disks, active }
    }

    /// Returns whether the volume is not in the trash.
    pub(crate) fn is_active(&self) -> bool {
        self.active
    }

    /// Notes that the volume is in the trash. Walks over the nodes that no other active volume has.
    pub(crate) fn mark_trashed(&mut self, refcounts: &mut impl ReferenceCounter) {
        if std::mem::replace(&mut self.active, false)
            && let Some(root) = &self.root
        {
            root.mark_trashed(refcounts);
        }
    }

    /// Notes that the volume is back from the trash.
    pub(crate) fn unmark_trashed(&mut self, refcounts: &mut impl ReferenceCounter) {
        if !std::mem::replace(&mut self.active, true)
            && let Some(root) = &self.root
        {
            root.unmark_trashed(refcounts);
        }
    }

    /// Releases the map of a deleted volume. Leaves that no other map shares drop their references.
    pub(crate) fn release(self, refcounts: &mut impl ReferenceCounter) {
        if let Some(root) = &self.root {
            root.release(self.active, refcounts);
        }
    }

    /// Returns a copy for a checkpoint.
    pub(crate) fn freeze(&self) -> FrozenMap {
        FrozenMap { root: self.root.clone(), levels: self.levels }
    }

    /// Calls `call` for each mapped extent, in order.
    pub(crate) fn each(&self, mut call: impl FnMut(u64, &Chunks)) {
        if let Some(root) = &self.root {
            root.each(&mut call);
        }
    }

    /// Calls `call` with the first extent of each leaf that no other active map has.
    pub(crate) fn each_own_leaf(&self, mut call: impl FnMut(u64)) {
        if let Some(root) = &self.root {
            root.each_leaf(u32::from(self.active), &mut |first, _| call(first));
        }
    }

    /// Calls `call` with each leaf and its first extent.
    pub(crate) fn each_leaf<'a>(&'a self, mut call: impl FnMut(u64, &'a Leaf)) {
        if let Some(root) = &self.root {
            root.each_leaf(u32::MAX, &mut call);
        }
    }

    /// Counts the references of all leaves that were not `seen` in other maps.
    pub(crate) fn count_into(&self, seen: &mut Seen, refcounts: &mut impl ReferenceCounter) {
        if let Some(root) = &self.root {
            count(root, seen, refcounts);
        }
    }
}

/// Nodes whose references were counted. Holds only those that several maps share.
pub(crate) type Seen = BTreeSet<*const Node>;

fn count(node: &Rc<Node>, seen: &mut Seen, refcounts: &mut impl ReferenceCounter) {
    if node.links() > 1 && !seen.insert(Rc::as_ptr(node)) {
        return;
    }
    match &node.body {
        Body::Leaf(leaf) => refcounts.add_leaf(leaf, false),
        Body::Inner { children, .. } => {
            children.iter().flatten().for_each(|child| count(child, seen, refcounts));
        }
    }
}

impl FrozenMap {
    /// Calls `call` for each mapped extent, in order.
    pub(crate) fn each(&self, mut call: impl FnMut(u64, &Chunks)) {
        if let Some(root) = &self.root {
            root.each(&mut call);
        }
    }

    /// Returns the root pointer for the volume's page. The root node must have a page by then.
    pub(crate) fn map_root(&self) -> MapRoot {
        MapRoot { levels: self.levels, page: self.root.as_ref().and_then(|root| root.pointer()) }
    }
}

#[cfg(test)]
impl crate::footprint::Footprint for ExtentMap {
    fn heap_bytes(&self) -> usize {
        self.root.as_ref().map_or(0, Rc::heap_bytes)
    }
}
