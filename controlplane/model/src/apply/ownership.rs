//! Ownership of pools: a pool belongs to the node that has its UUID in `pool_ids`.
//!
//! A daemon that is given a pool's UUID opens only that pool. Without one, it takes the pool that it finds on
//! the disks, because it may have created that pool just before a crash. Such a daemon is therefore told
//! which pools belong to other nodes, and is told again whenever they change. So is a daemon that finds
//! another pool in place of its own, so that it can name the owner.

use super::Applier;

impl Applier<'_> {
    /// Marks the desired states that list foreign pools as changed, after a change of any node's `pool_ids`.
    pub(super) fn mark_owners_changed(&mut self) {
        let told = self.state.nodes().values().filter(|node| self.state.is_told_of_owners(node));
        told.for_each(|node| self.changes.desired(&node.name));
    }
}
