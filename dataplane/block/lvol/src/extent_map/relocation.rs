//! Relocation: one change of a leaf for all maps that share it. Each node on the way is replaced once, so
//! maps that shared a node share its successor.

use std::collections::BTreeMap;
use std::rc::Rc;

use super::node::child_index;
use super::{Body, ExtentMap, FrozenMap, Node, ReferenceCounter, covered};
use crate::layout::{Chunks, Leaf};
use crate::page_allocator::PageAllocator;

/// Function that returns the extents of a leaf that change, each with its new chunks.
type Changes<'a> = &'a dyn Fn(&Leaf) -> Vec<(u64, Chunks)>;

/// Change of the leaves that cover an extent. A successor inherits all links of its node, so the change must
/// be applied to every map of the family in one step. It must keep the same chunks mapped.
pub(crate) struct Relocation<'a> {
    extent: u64,
    changes: Changes<'a>,
    /// Visited nodes with their successors. Each is held, so that no new node gets its address.
    visited: BTreeMap<*const Node, (Rc<Node>, Option<Rc<Node>>)>,
}

/// Replacement of all nodes with a page on some disks by dirty ones. Like a relocation, it must be applied to
/// every map in one step.
pub(crate) struct Rewrite {
    /// Bits of the disks.
    disks: u64,
    /// Visited nodes that several maps share, with their successors.
    visited: BTreeMap<*const Node, (Rc<Node>, Option<Rc<Node>>)>,
}

/// Copy of all maps of a pool for a new lead, with dirty nodes. Maps that shared a node share its copy.
pub(crate) struct Transfer<'a> {
    pages: &'a Rc<PageAllocator>,
    /// Index that the old lead has in the copies.
    index: usize,
    /// Visited nodes that several maps share, with their copies.
    visited: BTreeMap<*const Node, (Rc<Node>, Rc<Node>)>,
}

impl<'a> Transfer<'a> {
    pub(crate) fn new(pages: &'a Rc<PageAllocator>, index: usize) -> Self {
        Self { pages, index, visited: BTreeMap::new() }
    }

    pub(crate) fn map(&mut self, map: &FrozenMap) -> FrozenMap {
        FrozenMap { root: map.root.as_ref().map(|root| self.copy(root)), levels: map.levels }
    }

    fn copy(&mut self, node: &Rc<Node>) -> Rc<Node> {
        if let Some((_, copy)) = self.visited.get(&Rc::as_ptr(node)) {
            return Rc::clone(copy);
        }
        let mut body = node.body.clone();
        match &mut body {
            Body::Inner { children, .. } => {
                children.iter_mut().flatten().for_each(|child| *child = self.copy(child));
            }
            Body::Leaf(leaf) => {
                let on_lead: Vec<_> = leaf.mapped().filter(|(_, chunks)| chunks.disks() & 1 != 0).collect();
                on_lead.iter().for_each(|(at, chunks)| leaf.set(*at, &chunks.with_lead_at(self.index)));
            }
        }
        let copy = Rc::new(node.successor(body, self.pages));
        if node.links() > 1 {
            self.visited.insert(Rc::as_ptr(node), (Rc::clone(node), Rc::clone(&copy)));
        }
        copy
    }
}

impl Rewrite {
    pub(crate) fn new(disks: u64) -> Self {
        Self { disks, visited: BTreeMap::new() }
    }

    /// Returns the node that replaces one. `None`: it stays.
    fn successor(&mut self, node: &Rc<Node>, pages: &Rc<PageAllocator>) -> Option<Rc<Node>> {
        if let Some((_, successor)) = self.visited.get(&Rc::as_ptr(node)) {
            return successor.clone();
        }
        let mut body = node.lies_on(self.disks).then(|| node.body.clone());
        if let Body::Inner { children, .. } = &node.body {
            for (index, child) in children.iter().enumerate() {
                if let Some(successor) = child.as_ref().and_then(|child| self.successor(child, pages))
                    && let Body::Inner { children, .. } = body.get_or_insert_with(|| node.body.clone())
                {
                    children[index] = Some(successor);
                }
            }
        }
        let successor = body.map(|body| Rc::new(node.successor(body, pages)));
        if node.links() > 1 {
            self.visited.insert(Rc::as_ptr(node), (Rc::clone(node), successor.clone()));
        }
        successor
    }
}

impl ExtentMap {
    /// Applies a rewrite, and returns whether the map has changed.
    pub(crate) fn rewrite_all(&mut self, rewrite: &mut Rewrite) -> bool {
        let Some(root) = &mut self.root else { return false };
        rewrite.successor(root, &self.pages).map(|successor| *root = successor).is_some()
    }

    /// Applies a relocation, and returns whether the map has changed.
    pub(crate) fn relocate(
        &mut self,
        relocation: &mut Relocation<'_>,
        refcounts: &mut impl ReferenceCounter,
    ) -> bool {
        let Some(root) = self.root.clone().filter(|_| relocation.extent < covered(self.levels)) else {
            return false;
        };
        let Some(successor) = relocation.successor(&root, &self.pages, refcounts) else { return false };
        let leaves = root.leaf_from(relocation.extent).zip(successor.leaf_from(relocation.extent));
        let ((_, before), (_, after)) = leaves.expect("a relocation keeps its leaf");
        for (index, chunks) in after.mapped() {
            self.disks.replace(before.get(index).disks(), chunks.disks());
        }
        self.root = Some(successor);
        true
    }
}

impl<'a> Relocation<'a> {
    pub(crate) fn new(extent: u64, changes: Changes<'a>) -> Self {
        Self { extent, changes, visited: BTreeMap::new() }
    }

    /// Returns the node that replaces one. `None`: it stays.
    fn successor(
        &mut self,
        node: &Rc<Node>,
        pages: &Rc<PageAllocator>,
        refcounts: &mut impl ReferenceCounter,
    ) -> Option<Rc<Node>> {
        if let Some((_, successor)) = self.visited.get(&Rc::as_ptr(node)) {
            return successor.clone();
        }
        let successor = match &node.body {
            Body::Leaf(leaf) => {
                Some((self.changes)(leaf)).filter(|changes| !changes.is_empty()).map(|changes| {
                    let mut successor = node.successor(node.body.clone(), pages);
                    for (extent, chunks) in changes {
                        successor.set(extent, &chunks, pages, refcounts);
                    }
                    Rc::new(successor)
                })
            }
            Body::Inner { level, children } => {
                let index = child_index(*level, self.extent);
                self.successor(children[index].as_ref()?, pages, refcounts).map(|child| {
                    let mut children = children.clone();
                    children[index] = Some(child);
                    Rc::new(node.successor(Body::Inner { level: *level, children }, pages))
                })
            }
        };
        self.visited.insert(Rc::as_ptr(node), (Rc::clone(node), successor.clone()));
        successor
    }
}
