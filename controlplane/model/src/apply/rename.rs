//! Renaming of a node: its pools, with all that is on them, go to the node that has their disks now.
//!
//! No data moves, and no replica changes its id, role or epoch. To mirrors and hosts it is a restart of the
//! daemon with a new data directory, perhaps at another address. A replica that has missed writes meanwhile
//! is out of sync, and is rebuilt as usual.
//!
//! The former node stays without pool ids, so that a daemon which returns under its name closes the pools.

use super::Applier;
use super::nodes::check_immutable;
use crate::command::Receipt;
use crate::data::{DatasetMut, Lifecycle, VolumeObserved};
use crate::ids::{NodeName, PoolName, VolumeId};
use crate::nodes::Node;
use crate::refusal::Refusal;
use crate::state::Change;
use crate::tables::rename_key;
use crate::trash::Trashed;
use serde::{Deserialize, Serialize};
use std::mem::take;

/// Reason why a node is not renamed.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
#[serde(rename_all = "snake_case")]
pub enum RenameRefusal {
    /// Former node whose daemon runs.
    #[error("the daemon of node {0} is connected: give the former name first, and stop its daemon")]
    Connected(NodeName),
    /// New node whose daemon does not run.
    #[error("the daemon of node {0} is not connected: start it on the machine that has the disks")]
    NotConnected(NodeName),
    /// Former node without pools.
    #[error("node {0} has no pool to hand over: if it was renamed already, delete it")]
    NoPools(NodeName),
    /// New node with data of its own. It could end up with two replicas of one volume.
    #[error("node {0} holds volumes, snapshots or trash of its own: drain it, and purge its trash")]
    NotEmpty(NodeName),
    /// Pool whose disks the new node has not found.
    #[error(
        "node {to} has not found the pool {pool} of node {from}: list that pool in spec.pools of {to}, with the \
         same name and disks, and wait until it reports DiskOfAnotherNode with the owner {from}. If it \
         names another owner, give that name as the former one. If the pool's disks are lost, remove it from \
         {from} first"
    )]
    PoolNotFound {
        /// The former node.
        from: NodeName,
        /// The new node.
        to: NodeName,
        /// The pool.
        pool: PoolName,
    },
}

/// Former and present name of a machine.
#[derive(Clone, Copy)]
struct Rename<'a> {
    from: &'a NodeName,
    to: &'a NodeName,
}

impl Applier<'_> {
    pub(super) fn rename_node(&mut self, from: &NodeName, to: &NodeName) -> Result<Receipt, Refusal> {
        self.check_rename(self.node(from)?, self.node(to)?)?;
        let rename = Rename { from, to };
        self.hand_over_pools(rename);
        let ids: Vec<VolumeId> = self.state.ids_on(from).collect();
        for &id in &ids {
            self.touch(id, |dataset| rename.dataset(dataset, outlasts_daemon));
        }
        ids.into_iter().for_each(|id| self.mark_desired_changed(id));
        self.state.data.rename_in_space(from, to);
        let trashed: Vec<VolumeId> = self.state.trash.on(from).map(Trashed::id).collect();
        for id in trashed {
            self.changes.push(Change::Trash(id));
            self.state.trash.edit(id, |entry| rename.trashed(entry));
        }
        self.state.dropped.rename_node(from, to);
        self.changes.desired(from);
        self.changes.desired(to);
        self.mark_owners_changed();
        Ok(Receipt::Done)
    }

    fn check_rename(&self, old: &Node, new: &Node) -> Result<(), Refusal> {
        let (from, to) = (old.name.clone(), new.name.clone());
        let holds_data = self.state.ids_on(&to).next().is_some()
            || self.state.trash.on(&to).next().is_some()
            || self.state.tombstones_on(&to).next().is_some();
        let missing = old.spec.pools.keys().find(|pool| !has_found(new, old, pool)).cloned();
        let refusal = match missing {
            _ if old.liveness.is_live() => RenameRefusal::Connected(from),
            _ if !new.liveness.is_live() => RenameRefusal::NotConnected(to),
            _ if old.pool_ids.is_empty() => RenameRefusal::NoPools(from),
            _ if holds_data => RenameRefusal::NotEmpty(to),
            Some(pool) => RenameRefusal::PoolNotFound { from, to, pool },
            // The pools get the new node's specification, as if by an edit.
            None => {
                check_immutable(old, &new.spec)?;
                return self.state.check_write_back(old, &new.spec).map_err(Into::into);
            }
        };
        Err(refusal.into())
    }

    /// Moves the node's own records of its pools.
    fn hand_over_pools(&mut self, rename: Rename<'_>) {
        let Some(old) = self.state.nodes.get_mut(rename.from) else { return };
        let (ids, drains) = (take(&mut old.pool_ids), take(&mut old.drains));
        let (evacuations, replacements) = (take(&mut old.evacuations), take(&mut old.replacements));
        let mut forgotten = take(&mut old.forgotten);
        forgotten.iter_mut().for_each(|tombstone| rename.name(&mut tombstone.node));
        self.touch_node(rename.from, |old| old.observed.pools.clear());
        self.touch_node(rename.to, |new| {
            new.abandoned_pools.retain(|pool| !ids.contains_key(pool));
            new.pool_ids.extend(ids);
            new.drains.extend(drains);
            new.evacuations.extend(evacuations);
            new.replacements.extend(replacements);
            new.forgotten.extend(forgotten);
        });
    }
}

/// Returns true if the new node lists a pool of the old one, and has its disks if it was ever created. A node
/// may have opened the pool as its own before the cluster had the level that prevents this.
fn has_found(new: &Node, old: &Node, pool: &PoolName) -> bool {
    match (old.pool_ids.get(pool), new.pool_ids.get(pool)) {
        (None, _) => new.spec.pools.contains_key(pool),
        (Some(id), Some(own)) => id == own,
        (Some(id), None) => new.observed.pools.get(pool).is_some_and(|seen| seen.foreign_id == Some(*id)),
    }
}

impl Rename<'_> {
    fn name(self, node: &mut NodeName) {
        if *node == *self.from {
            node.clone_from(self.to);
        }
    }

    fn trashed(self, entry: &mut Trashed) {
        self.dataset(entry.data.get_mut(), |_| true);
        rename_key(&mut entry.reported, self.from, self.to);
        entry.purge.iter_mut().for_each(|tombstone| self.name(&mut tombstone.node));
    }

    /// Renames a replica. Its report stays only if `keeps` accepts it.
    fn dataset(self, dataset: DatasetMut<'_>, keeps: fn(&VolumeObserved) -> bool) {
        if let Lifecycle::Deleting(tombstone) = dataset.lifecycle {
            self.name(&mut tombstone.node);
        }
        dataset.replicas.rename_node(self.from, self.to, keeps);
    }
}

/// Returns false for the former daemon's report about a renamed replica. It would show the replica as online
/// before the new daemon has opened it, and the scheduler could delete another replica for that.
fn outlasts_daemon(seen: &VolumeObserved) -> bool {
    // The record of a return from the trash is the control plane's own, and never says "online".
    seen.is_returning() || seen.is_purged()
}
