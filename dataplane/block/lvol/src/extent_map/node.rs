//! Node or leaf of an extent map: copy-on-write, link counts, and the pages that hold it.

use std::cell::{Cell, RefCell};
use std::rc::Rc;

use super::ReferenceCounter;
use crate::layout::{Children, Chunks, LEAF_EXTENTS, Leaf, NODE_CHILDREN, PagePointer};
use crate::page_allocator::{DirtyGuard, PageAllocator, PageGuard};

/// Node of a map, or a leaf. Immutable once something else refers to it.
#[derive(Debug)]
pub(crate) struct Node {
    /// Links from maps of volumes, and from nodes that have links.
    links: Cell<u32>,
    /// Links among them from volumes that are not in the trash.
    active_links: Cell<u32>,
    stored: RefCell<Stored>,
    /// First extent that it covers.
    pub(crate) first: u64,
    pub(crate) body: Body,
}

/// State of a node on disk.
#[derive(Debug)]
enum Stored {
    /// The next checkpoint must write it.
    Dirty(#[allow(dead_code, reason = "held for its drop")] DirtyGuard),
    /// Pages hold it, or a checkpoint is writing them.
    Pages {
        pointer: PagePointer,
        #[allow(dead_code, reason = "held for its drop")]
        guards: Vec<PageGuard>,
    },
}

impl Stored {
    fn dirty(body: &Body, pages: &Rc<PageAllocator>) -> Self {
        Self::Dirty(pages.mark_dirty(match body {
            Body::Inner { .. } => 1,
            Body::Leaf(leaf) => leaf.pages_max(0),
        }))
    }
}

#[derive(Clone, Debug)]
pub(crate) enum Body {
    Inner { level: u16, children: Box<[Option<Rc<Node>>; NODE_CHILDREN]> },
    Leaf(Leaf),
}

/// Number of extents that a node of a level covers. Level 0 is a leaf.
pub(crate) fn covered(level: u16) -> u64 {
    LEAF_EXTENTS as u64 * (NODE_CHILDREN as u64).pow(u32::from(level))
}

pub(super) fn child_index(level: u16, extent: u64) -> usize {
    usize::try_from(extent % covered(level) / covered(level - 1)).unwrap_or(0)
}

pub(crate) fn leaf_index(extent: u64) -> usize {
    usize::try_from(extent % LEAF_EXTENTS as u64).unwrap_or(0)
}

pub(super) fn empty(level: u16) -> Body {
    match level {
        0 => Body::Leaf(Leaf::default()),
        _ => Body::Inner { level, children: Box::new([const { None }; NODE_CHILDREN]) },
    }
}

impl Node {
    /// Returns a node that was read from its pages. It has no links yet.
    pub(crate) fn loaded(first: u64, body: Body, pointer: PagePointer, guards: Vec<PageGuard>) -> Rc<Self> {
        Rc::new(Self {
            links: Cell::new(0),
            active_links: Cell::new(0),
            stored: RefCell::new(Stored::Pages { pointer, guards }),
            first,
            body,
        })
    }

    /// Returns a dirty node with one link.
    pub(super) fn new(pages: &Rc<PageAllocator>, first: u64, body: Body, active: bool) -> Rc<Self> {
        Rc::new(Self {
            links: Cell::new(1),
            active_links: Cell::new(u32::from(active)),
            stored: RefCell::new(Stored::dirty(&body, pages)),
            first,
            body,
        })
    }

    /// Returns a dirty node that takes over all links to this one and from it.
    pub(super) fn successor(&self, body: Body, pages: &Rc<PageAllocator>) -> Self {
        let (links, active_links) = (self.links.clone(), self.active_links.clone());
        Self {
            links,
            active_links,
            stored: RefCell::new(Stored::dirty(&body, pages)),
            first: self.first,
            body,
        }
    }

    pub(super) fn links(&self) -> u32 {
        self.links.get()
    }

    pub(super) fn active_links(&self) -> u32 {
        self.active_links.get()
    }

    fn is_active(&self) -> bool {
        self.active_links.get() > 0
    }

    /// Returns the pointer to its page. `None`: it is dirty.
    pub(crate) fn pointer(&self) -> Option<PagePointer> {
        match &*self.stored.borrow() {
            Stored::Dirty(_) => None,
            Stored::Pages { pointer, .. } => Some(*pointer),
        }
    }

    /// Returns whether one of its pages lies on a disk with these bits.
    pub(super) fn lies_on(&self, disks: u64) -> bool {
        match &*self.stored.borrow() {
            Stored::Dirty(_) => false,
            Stored::Pages { guards, .. } => guards.iter().any(|page| disks & 1 << page.number().disk() != 0),
        }
    }

    /// Returns the level above the leaves.
    pub(crate) fn level(&self) -> u16 {
        match &self.body {
            Body::Inner { level, .. } => *level,
            Body::Leaf(_) => 0,
        }
    }

    /// Notes the pages that a checkpoint writes for it.
    pub(crate) fn set_stored(&self, pointer: PagePointer, guards: Vec<PageGuard>) {
        *self.stored.borrow_mut() = Stored::Pages { pointer, guards };
    }

    /// Returns the pointers to its children's pages. `None`: a child is dirty.
    pub(crate) fn children(&self) -> Option<Children> {
        let Body::Inner { children, .. } = &self.body else { return None };
        let mut pointers = [None; NODE_CHILDREN];
        for (pointer, child) in pointers.iter_mut().zip(children.iter()) {
            if let Some(child) = child {
                *pointer = Some(child.pointer()?);
            }
        }
        Some(pointers)
    }

    /// Collects the dirty nodes from here down, children before their parents. A clean node has clean
    /// children only.
    pub(crate) fn dirty(self: &Rc<Self>, found: &mut Vec<Rc<Self>>) {
        if self.pointer().is_some() {
            return;
        }
        if let Body::Inner { children, .. } = &self.body {
            for child in children.iter().flatten() {
                child.dirty(found);
            }
        }
        found.push(Rc::clone(self));
    }

    pub(super) fn add_link(&self, active: bool) {
        self.links.set(self.links.get() + 1);
        self.active_links.set(self.active_links.get() + u32::from(active));
    }

    fn drop_link(&self, active: bool) {
        let left = self.links.get().checked_sub(1).expect("a link is dropped once");
        self.links.set(left);
        self.active_links.set(self.active_links.get() - u32::from(active));
    }

    /// Adds an active link to a node that was read. Its first link adds one to each child.
    pub(super) fn link(self: &Rc<Self>) {
        self.add_link(true);
        if self.links.get() == 1
            && let Body::Inner { children, .. } = &self.body
        {
            children.iter().flatten().for_each(Node::link);
        }
    }

    /// Drops a link. Its last link drops one from each child, and the references of a leaf.
    pub(super) fn release(&self, active: bool, refcounts: &mut impl ReferenceCounter) {
        let was_active = self.is_active();
        self.drop_link(active);
        if self.links.get() > 0 {
            if was_active && !self.is_active() {
                self.mark_trashed_below(refcounts);
            }
            return;
        }
        match &self.body {
            Body::Inner { children, .. } => {
                children.iter().flatten().for_each(|child| child.release(was_active, refcounts));
            }
            Body::Leaf(leaf) => leaf
                .mapped()
                .for_each(|(_, chunks)| refcounts.replace(&chunks, &Chunks::UNMAPPED, !was_active)),
        }
    }

    /// Makes an active link inactive. The last one does so for each child.
    pub(super) fn mark_trashed(&self, refcounts: &mut impl ReferenceCounter) {
        let left = self.active_links.get().checked_sub(1).expect("an active link is trashed once");
        self.active_links.set(left);
        if left == 0 {
            self.mark_trashed_below(refcounts);
        }
    }

    fn mark_trashed_below(&self, refcounts: &mut impl ReferenceCounter) {
        match &self.body {
            Body::Inner { children, .. } => {
                children.iter().flatten().for_each(|child| child.mark_trashed(refcounts));
            }
            Body::Leaf(leaf) => leaf.mapped().for_each(|(_, chunks)| refcounts.set_trashed(&chunks, true)),
        }
    }

    /// Makes a link active again. The first one does so for each child.
    pub(super) fn unmark_trashed(&self, refcounts: &mut impl ReferenceCounter) {
        self.active_links.set(self.active_links.get() + 1);
        if self.active_links.get() > 1 {
            return;
        }
        match &self.body {
            Body::Inner { children, .. } => {
                children.iter().flatten().for_each(|child| child.unmark_trashed(refcounts));
            }
            Body::Leaf(leaf) => leaf.mapped().for_each(|(_, chunks)| refcounts.set_trashed(&chunks, false)),
        }
    }

    /// Copy-on-write: returns the node itself if nothing else refers to it, or a copy that takes its place
    /// behind this link.
    pub(super) fn writable<'a>(
        this: &'a mut Rc<Self>,
        active: bool,
        pages: &Rc<PageAllocator>,
        refcounts: &mut impl ReferenceCounter,
    ) -> &'a mut Self {
        let shared = this.links.get() > 1;
        if shared || Rc::get_mut(this).is_none() {
            let body = this.body.clone();
            if shared {
                this.drop_link(active);
                this.share_below(active && this.is_active(), refcounts);
            }
            *this = Self::new(pages, this.first, body, active);
        }
        let node = Rc::get_mut(this).expect("nothing else refers to a new copy");
        if matches!(node.stored.get_mut(), Stored::Pages { .. }) {
            *node.stored.get_mut() = Stored::dirty(&node.body, pages);
        }
        node
    }

    /// Accounts for a new copy of this node: adds a link to each child, or a leaf's references to its
    /// extents. `active` is true if both the copy and this node are active.
    fn share_below(&self, active: bool, refcounts: &mut impl ReferenceCounter) {
        match &self.body {
            Body::Inner { children, .. } => {
                children.iter().flatten().for_each(|child| child.add_link(active));
            }
            Body::Leaf(leaf) => refcounts.add_leaf(leaf, !active),
        }
    }

    /// Replaces the chunks of an extent and returns the old ones.
    pub(super) fn set(
        &mut self,
        extent: u64,
        chunks: &Chunks,
        pages: &Rc<PageAllocator>,
        refcounts: &mut impl ReferenceCounter,
    ) -> Chunks {
        let active = self.is_active();
        match &mut self.body {
            Body::Leaf(leaf) => {
                let index = leaf_index(extent);
                let old = leaf.get(index);
                refcounts.replace(&old, chunks, !active);
                leaf.set(index, chunks);
                *self.stored.get_mut() = Stored::dirty(&self.body, pages);
                old
            }
            Body::Inner { level, children } => {
                let index = child_index(*level, extent);
                let below = covered(*level - 1);
                let first = extent / below * below;
                let child =
                    children[index].get_or_insert_with(|| Self::new(pages, first, empty(*level - 1), active));
                Self::writable(child, active, pages, refcounts).set(extent, chunks, pages, refcounts)
            }
        }
    }

    /// Marks the path from this node to the one with this level and first extent as dirty, including that
    /// node.
    pub(super) fn rewrite(
        &mut self,
        level: u16,
        first: u64,
        pages: &Rc<PageAllocator>,
        refcounts: &mut impl ReferenceCounter,
    ) {
        let active = self.is_active();
        let Body::Inner { level: own, children } = &mut self.body else { return };
        if *own > level
            && let Some(child) = &mut children[child_index(*own, first)]
        {
            Self::writable(child, active, pages, refcounts).rewrite(level, first, pages, refcounts);
        }
    }

    /// Returns the leaf below this node that covers an extent, or the next one after it.
    pub(super) fn leaf_from(&self, extent: u64) -> Option<(u64, &Leaf)> {
        match &self.body {
            Body::Leaf(leaf) => (extent < self.first + covered(0)).then_some((self.first, leaf)),
            Body::Inner { level, .. } if extent >= self.first + covered(*level) => None,
            Body::Inner { level, children } => {
                let from = if extent > self.first { child_index(*level, extent) } else { 0 };
                children[from..].iter().flatten().find_map(|child| child.leaf_from(extent))
            }
        }
    }

    /// Calls `call` for each mapped extent below this node, in order.
    pub(super) fn each(&self, call: &mut impl FnMut(u64, &Chunks)) {
        self.each_leaf(u32::MAX, &mut |first, leaf| {
            leaf.mapped().for_each(|(index, chunks)| call(first + index as u64, &chunks));
        });
    }

    /// Calls `call` with each leaf and its first extent, in order. Nodes with more active links than
    /// `links_max` are skipped with all below them.
    pub(super) fn each_leaf<'a>(&'a self, links_max: u32, call: &mut impl FnMut(u64, &'a Leaf)) {
        match &self.body {
            _ if self.active_links() > links_max => {}
            Body::Leaf(leaf) => call(self.first, leaf),
            Body::Inner { children, .. } => {
                children.iter().flatten().for_each(|child| child.each_leaf(links_max, call))
            }
        }
    }
}

#[cfg(test)]
impl crate::footprint::Footprint for Rc<Node> {
    fn heap_bytes(&self) -> usize {
        use crate::footprint::{REFCOUNTS_BYTES, allocation, allocation_of};

        let body = match &self.body {
            Body::Inner { children, .. } => {
                allocation_of(&**children) + children.iter().flatten().map(Self::heap_bytes).sum::<usize>()
            }
            Body::Leaf(leaf) => leaf.heap_bytes(),
        };
        (allocation(REFCOUNTS_BYTES + size_of::<Node>()) + body) / Rc::strong_count(self)
    }
}
