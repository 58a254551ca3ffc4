//! Difference of two extent maps. Nodes that both share are skipped.

use std::rc::Rc;

use super::{Body, ExtentMap, Node, covered};
use crate::layout::{Chunks, LEAF_EXTENTS, Leaf, NODE_CHILDREN};

impl ExtentMap {
    /// Calls `call` for each extent whose chunks differ between the two maps, in order.
    pub(crate) fn each_difference(&self, other: &Self, mut call: impl FnMut(u64)) {
        let levels = self.levels.max(other.levels);
        differ(self.part(levels), other.part(levels), &mut call);
    }

    /// Returns the first extent of the next leaf that the maps do not share, beginning with the leaf that
    /// covers `from`.
    pub(crate) fn next_unshared_leaf(&self, other: &Self, from: u64) -> Option<u64> {
        let levels = self.levels.max(other.levels);
        next_unshared(self.part(levels), other.part(levels), from)
    }

    fn part(&self, levels: u16) -> Part<'_> {
        Part { node: self.root.as_ref(), first: 0, level: levels }
    }
}

/// Range of a map at some level, which may be above its root.
#[derive(Clone, Copy)]
struct Part<'a> {
    node: Option<&'a Rc<Node>>,
    first: u64,
    level: u16,
}

impl<'a> Part<'a> {
    fn child(self, index: usize) -> Self {
        let level = self.level - 1;
        let first = self.first + index as u64 * covered(level);
        let node = match self.node {
            Some(node) if node.level() < self.level => (index == 0).then_some(node),
            Some(node) => match &node.body {
                Body::Inner { children, .. } => children[index].as_ref(),
                Body::Leaf(_) => None,
            },
            None => None,
        };
        Self { node, first, level }
    }

    fn leaf(self) -> Option<&'a Leaf> {
        match &self.node?.body {
            Body::Leaf(leaf) => Some(leaf),
            Body::Inner { .. } => None,
        }
    }
}

fn next_unshared(a: Part<'_>, b: Part<'_>, from: u64) -> Option<u64> {
    if a.node.map(Rc::as_ptr) == b.node.map(Rc::as_ptr) || a.first + covered(a.level) <= from {
        return None;
    }
    if a.level == 0 {
        return Some(a.first);
    }
    (0..NODE_CHILDREN).find_map(|index| next_unshared(a.child(index), b.child(index), from))
}

fn differ(a: Part<'_>, b: Part<'_>, call: &mut impl FnMut(u64)) {
    match (a.node, b.node) {
        (None, None) => return,
        (Some(left), Some(right)) if Rc::ptr_eq(left, right) => return,
        _ => {}
    }
    if a.level > 0 {
        (0..NODE_CHILDREN).for_each(|index| differ(a.child(index), b.child(index), call));
        return;
    }
    let chunks = |leaf: Option<&Leaf>, index| leaf.map_or(Chunks::UNMAPPED, |leaf| leaf.get(index));
    for index in 0..LEAF_EXTENTS {
        if chunks(a.leaf(), index) != chunks(b.leaf(), index) {
            call(a.first + index as u64);
        }
    }
}
