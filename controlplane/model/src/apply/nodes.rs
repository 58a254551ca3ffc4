//! Commands about nodes.

use super::Context;
use crate::command::{FeatureLevel, Receipt, ReportNode};
use crate::desired::addresses;
use crate::ids::{InstanceId, NodeName, ObjectUid, VolumeId};
use crate::index::edit;
use crate::merge::Evidence;
use crate::node::{Liveness, Node, NodeSpec};
use crate::old_levels::{self, OldRule};
use crate::refusal::{Field, Limited, Refusal, Rule};
use crate::replication::Drain;
use crate::space::OverProvisioning;
use crate::state::{Change, State};
use crate::volume::{VolumeHealth, VolumeObserved};
use basalt_desired::{Cores, Transport};
use std::collections::{BTreeMap, BTreeSet};

/// Maximum number of pools of a node.
const POOLS_MAX: usize = 32;
/// Maximum number of disks of a pool.
const DISKS_MAX: usize = 64;
/// Maximum number of listeners of a node.
const LISTENERS_MAX: usize = 16;
/// Maximum number of reactor cores of a node.
const CORES_MAX: u32 = 1_024;
/// Maximum number of labels of a pool.
const LABELS_MAX: usize = 64;

impl State {
    pub(super) fn put_node(
        &mut self,
        context: &mut Context<'_>,
        name: &NodeName,
        uid: Option<&ObjectUid>,
        spec: &NodeSpec,
    ) -> Result<Receipt, Refusal> {
        check_spec(spec)?;
        spec.check_caches()?;
        let Some(node) = self.nodes.get(name) else {
            return self.create_node(context, name, uid, spec);
        };
        check_uid(node.uid.as_ref(), uid, name)?;
        check_immutable(node, spec)?;
        self.check_pools(node, spec)?;
        self.check_write_back(node, spec)?;
        let node = self.nodes.get_mut(name).ok_or_else(|| Refusal::NoSuchNode { node: name.clone() })?;
        let adopted = node.uid.is_none() && uid.is_some();
        if node.spec == *spec && !adopted {
            return Ok(Receipt::Done);
        }
        let reached_at = addresses(node);
        let frees_pool = node.pool_ids.keys().any(|pool| !spec.pools.contains_key(pool));
        if adopted {
            node.uid = uid.cloned();
        }
        if node.spec != *spec {
            node.pool_ids.retain(|pool, _| spec.pools.contains_key(pool));
            node.observed.pools.retain(|pool, _| spec.pools.contains_key(pool));
            node.abandoned_pools.retain(|pool| spec.pools.contains_key(pool));
            node.forgotten.retain(|tombstone| spec.pools.contains_key(&tombstone.pool));
            node.drains.retain(|drain| !matches!(drain, Drain::Pool(pool) if !spec.pools.contains_key(pool)));
            edit(&mut self.dropped, name, |dropped| {
                dropped.retain(|_, copy| spec.pools.contains_key(&copy.tombstone.pool))
            });
            if !OldRule::NoReplacements.holds_at(self.level) {
                node.note_disk_changes(spec);
            }
            node.spec = spec.clone();
            context.desired(name);
        }
        node.modified = context.revision;
        context.changed(Change::Node(name.clone()));
        if addresses(node) != reached_at {
            self.mark_peers_changed(context, name);
        }
        if frees_pool {
            self.mark_owners_changed(context);
        }
        self.drop_trash(context, name, |placement| !spec.pools.contains_key(&placement.pool));
        Ok(Receipt::Done)
    }

    fn create_node(
        &mut self,
        context: &mut Context<'_>,
        name: &NodeName,
        uid: Option<&ObjectUid>,
        spec: &NodeSpec,
    ) -> Result<Receipt, Refusal> {
        if self.nodes.len() >= Self::MAX_NODES {
            return Err(Refusal::LimitReached { what: Limited::Nodes, limit: Self::MAX_NODES as u64 });
        }
        let node = Node::new(name.clone(), uid.cloned(), spec.clone(), context.revision);
        self.nodes.insert(name.clone(), node);
        self.refresh_sockets(context, name);
        context.changed(Change::Node(name.clone()));
        context.desired(name);
        Ok(Receipt::Done)
    }

    pub(super) fn delete_node(
        &mut self,
        context: &mut Context<'_>,
        name: &NodeName,
        uid: Option<&ObjectUid>,
    ) -> Result<Receipt, Refusal> {
        let node = self.node(name)?;
        check_uid(node.uid.as_ref(), uid, name)?;
        let volumes = self.occupants(node).count();
        if volumes > 0 {
            return Err(Refusal::NodeHoldsVolumes { node: name.clone(), volumes: volumes as u64 });
        }
        self.drop_trash(context, name, |_| true);
        self.dropped.remove(name);
        self.nodes.remove(name);
        self.mark_owners_changed(context);
        self.refresh_sockets(context, name);
        context.changed(Change::NodeRemoved(name.clone()));
        Ok(Receipt::Done)
    }

    pub(super) fn unbind_node(
        &mut self,
        context: &mut Context<'_>,
        name: &NodeName,
    ) -> Result<Receipt, Refusal> {
        if self.node(name)?.binding.is_some() {
            self.touch_node(context, name, |node| node.binding = None);
        }
        Ok(Receipt::Done)
    }

    pub(super) fn abandon_node(
        &mut self,
        context: &mut Context<'_>,
        name: &NodeName,
    ) -> Result<Receipt, Refusal> {
        let node = self.node(name)?;
        if node.liveness.is_live() {
            return Err(Refusal::NodeConnected { node: name.clone() });
        }
        if !node.abandoned {
            self.touch_node(context, name, |node| {
                node.abandoned = true;
                node.binding = None;
            });
        }
        for id in Vec::from_iter(self.datasets_on(name).filter(|it| it.is_going()).map(|it| it.id)) {
            self.remove(context, id);
        }
        self.detach_from_lost(context, name);
        self.refresh_copies(context, name);
        self.abandon_trashed_replicas(context, name);
        self.drop_trash(context, name, |_| true);
        Ok(Receipt::Done)
    }

    pub(super) fn bind_node(
        &mut self,
        context: &mut Context<'_>,
        name: &NodeName,
        instance: InstanceId,
    ) -> Result<Receipt, Refusal> {
        match self.node(name)?.binding {
            Some(bound) if bound == instance => Ok(Receipt::Done),
            Some(bound) => Err(Refusal::OtherInstance { node: name.clone(), bound }),
            None => {
                self.touch_node(context, name, |node| {
                    node.binding = Some(instance);
                    node.abandoned = false;
                });
                self.refresh_copies(context, name);
                Ok(Receipt::Done)
            }
        }
    }

    pub(super) fn report_node(
        &mut self,
        context: &mut Context<'_>,
        report: &ReportNode,
    ) -> Result<Receipt, Refusal> {
        self.check_daemon(&report.node, report.instance)?;
        let Some(changed) = self.news(report) else { return Ok(Receipt::Done) };
        if let Some(observed) = changed.observed {
            let node = self.node(&report.node)?;
            let (reached_at, had_abandoned) = (addresses(node), !node.abandoned_pools.is_empty());
            let (new_ids, was_told) = (self.new_pool_ids(node, &observed), self.is_told_of_owners(node));
            if !new_ids.is_empty() {
                context.desired(&report.node);
                self.mark_owners_changed(context);
            }
            observed.unlisted_keys.iter().for_each(|stored| self.adopt_wrap(context, stored));
            self.touch_node(context, &report.node, |node| {
                node.observed = observed;
                for (pool, id) in new_ids {
                    if node.pool_ids.insert(pool.clone(), id).is_some() {
                        // These records were about the pool that it has replaced.
                        node.replacements.remove(&pool);
                        node.evacuations.remove(&pool);
                    }
                }
                let mut abandoned = std::mem::take(&mut node.abandoned_pools);
                abandoned.retain(|pool| !node.has_online(pool));
                node.abandoned_pools = abandoned;
            });
            if self.nodes.get(&report.node).is_some_and(|node| self.is_told_of_owners(node) != was_told) {
                context.desired(&report.node);
            }
            self.refresh_sockets(context, &report.node);
            if had_abandoned {
                self.refresh_copies(context, &report.node);
            }
            if self.nodes.get(&report.node).is_some_and(|node| addresses(node) != reached_at) {
                self.mark_peers_changed(context, &report.node);
            }
        }
        for (id, space) in changed.space {
            self.report_space(context, &report.node, id, space);
        }
        for (id, observed) in changed.volumes {
            match (self.snapshots.contains_key(&id), self.replication(id).is_some()) {
                _ if self.is_expended(id, &observed) => self.expend(context, id),
                (_, false) => self.report_only_replica(context, &report.node, id, observed),
                (false, true) => self.report_replica(context, &report.node, id, observed),

                (true, true) => self.report_copy(context, &report.node, id, observed),
            }
        }
        for (id, seen) in changed.trash {
            self.report_trash(context, &report.node, id, seen);
        }
        for (id, copy) in changed.newer {
            self.merge(context, &Evidence::reported(id, &copy));
        }
        Ok(Receipt::Done)
    }

    /// Records a node's changed report about a volume or snapshot without a mirror.
    fn report_only_replica(
        &mut self,
        context: &mut Context<'_>,
        node: &NodeName,
        id: VolumeId,
        observed: VolumeObserved,
    ) {
        let first = observed.health == VolumeHealth::Online
            && self.dataset(id).is_some_and(|dataset| !dataset.replicas.main().provisioned);
        if first {
            context.desired(node);
        }
        self.touch_volume(context, id, |volume| {
            volume.attachments.confirm(&observed);
            volume.observed = Some(observed.clone());
            volume.provisioned |= first;
        });
        let now = context.command.issued_at;
        self.touch_snapshot(context, id, |snapshot| {
            if first {
                (snapshot.taken_at, snapshot.size) = (Some(now), observed.size);
            }
            snapshot.observed = Some(observed);
        });
    }

    /// Refuses a message from a daemon that the node is not bound to.
    pub(super) fn check_daemon(&self, name: &NodeName, instance: InstanceId) -> Result<(), Refusal> {
        match self.node(name)?.binding {
            Some(bound) if bound == instance => Ok(()),
            Some(bound) => Err(Refusal::OtherInstance { node: name.clone(), bound }),
            None => Err(Refusal::NotBound { node: name.clone() }),
        }
    }

    /// Returns the part of a report that would change the state; `None` if there is none.
    pub fn news(&self, report: &ReportNode) -> Option<ReportNode> {
        let stored = old_levels::storable(self.level, report);
        let report: &ReportNode = &stored;
        let node = self.nodes.get(&report.node)?;
        let observed = report.observed.as_ref().map(|observed| {
            let mut observed = observed.clone();
            observed.boot = Some(report.boot);
            observed.pools.retain(|pool, _| node.spec.pools.contains_key(pool));
            if self.level < FeatureLevel::POOL_OWNERS {
                observed.pools.values_mut().for_each(|pool| pool.foreign_id = None);
            }
            observed.unlisted.retain(|id, _| self.volumes.contains_key(id));
            observed.unlisted_keys.retain(|key| self.keys.contains_key(&key.id));
            observed.sockets.retain(|id, _| {
                self.volumes.get(id).is_some_and(|volume| volume.sockets.contains_key(&node.name))
            });
            observed
        });
        let observed = observed.filter(|o| node.observed != *o || !self.new_pool_ids(node, o).is_empty());
        let volumes: BTreeMap<_, _> = report
            .volumes
            .iter()
            .filter_map(|(id, seen)| Some((*id, self.volume_changes(&report.node, *id, seen)?)))
            .collect();
        let trash = self.trash_changes(&report.node, &report.trash);
        let space = self.space_changes(&report.node, &report.space);
        let mut newer = report.newer.clone();
        newer.retain(|id, copy| self.lags(&report.node, &Evidence::reported(*id, copy)));
        if observed.is_none()
            && volumes.is_empty()
            && trash.is_empty()
            && space.is_empty()
            && newer.is_empty()
        {
            return None;
        }
        Some(ReportNode { node: report.node.clone(), observed, volumes, trash, space, newer, ..*report })
    }

    /// Returns a node's report about its replica of a volume or snapshot, if it has changed.
    fn volume_changes(&self, node: &NodeName, id: VolumeId, seen: &VolumeObserved) -> Option<VolumeObserved> {
        let replicas = self.dataset(id)?.replicas;
        let replica = replicas.on(node)?;
        let known = replica.observed;
        // The report may be about an earlier replica on that node. A report without replica state predates
        // the first mirror.
        let is_ours = match &seen.replica {
            Some(report) => report.id == replica.id,
            None => known.is_some_and(|known| known.replica.is_none()),
        };
        let differs = |seen: &VolumeObserved| known != Some(seen);
        let seen = match replicas.mirror() {
            Some(_) => (is_ours && differs(seen)).then(|| seen.clone())?,
            None => VolumeObserved { replica: None, ..seen.clone() },
        };
        self.coarse(seen, known).after(known).filter(differs)
    }

    pub(super) fn set_liveness(
        &mut self,
        context: &mut Context<'_>,
        name: &NodeName,
        liveness: Liveness,
    ) -> Result<Receipt, Refusal> {
        if self.node(name)?.liveness == liveness {
            return Ok(Receipt::Done);
        }
        self.touch_node(context, name, |node| node.liveness = liveness);
        self.refresh_sockets(context, name);
        self.refresh_copies(context, name);
        Ok(Receipt::Done)
    }

    /// Marks the desired state as changed on the nodes that connect to this one.
    fn mark_peers_changed(&self, context: &mut Context<'_>, name: &NodeName) {
        let has_sockets =
            |id: &VolumeId| self.volumes.get(id).is_some_and(|volume| !volume.sockets.is_empty());
        self.ids_on(name)
            .filter(|id| self.replication(*id).is_some() || has_sockets(id))
            .for_each(|id| self.mark_desired_changed(context, id));
    }

    /// Recomputes the states of the volumes with a socket on a node.
    fn refresh_sockets(&mut self, context: &mut Context<'_>, name: &NodeName) {
        let ids: Vec<_> = self.sockets_on(name).collect();
        for id in ids {
            self.refresh(context, id);
        }
    }

    /// Recomputes the states of the volumes and snapshots with a replica on a node.
    pub(super) fn refresh_copies(&mut self, context: &mut Context<'_>, name: &NodeName) {
        let ids: Vec<_> = self.ids_on(name).collect();
        for id in ids {
            self.refresh(context, id);
        }
    }

    pub(super) fn node(&self, name: &NodeName) -> Result<&Node, Refusal> {
        self.nodes.get(name).ok_or_else(|| Refusal::NoSuchNode { node: name.clone() })
    }

    pub(super) fn touch_node(
        &mut self,
        context: &mut Context<'_>,
        name: &NodeName,
        change: impl FnOnce(&mut Node),
    ) {
        if let Some(node) = self.nodes.get_mut(name) {
            change(node);
            node.modified = context.revision;
            context.changed(Change::Node(name.clone()));
        }
    }
}

/// Checks that the caller's UID is the object's, once that is known.
fn check_uid(present: Option<&ObjectUid>, given: Option<&ObjectUid>, name: &NodeName) -> Result<(), Refusal> {
    match (present, given) {
        (Some(present), Some(given)) if present != given => {
            Err(Refusal::NameTaken { name: name.to_string() })
        }
        (Some(_), None) => Err(Refusal::NameTaken { name: name.to_string() }),
        _ => Ok(()),
    }
}

/// Refuses a change of the layout or allocation unit of an existing pool.
pub(super) fn check_immutable(node: &Node, spec: &NodeSpec) -> Result<(), Refusal> {
    let made = node.spec.pools.iter().filter(|(pool, _)| node.pool_ids.contains_key(*pool));
    for (before, pool) in made.filter_map(|(pool, before)| Some((before, spec.pools.get(pool)?))) {
        let field = match () {
            () if before.layout != pool.layout => Field::Layout,
            () if before.allocation_unit != pool.allocation_unit => Field::AllocationUnit,
            () => continue,
        };
        return Err(Refusal::OutOfRange { field, rule: Rule::Kept });
    }
    Ok(())
}

fn check_spec(spec: &NodeSpec) -> Result<(), Refusal> {
    let out_of_range = |field, rule| Err(Refusal::OutOfRange { field, rule });
    if spec.listeners.is_empty() {
        return out_of_range(Field::Listeners, Rule::AtLeastOne);
    }
    if !spec.listens_by(Transport::Tcp) {
        return out_of_range(Field::Listeners, Rule::OneOfTcp);
    }
    if spec.listeners.len() > LISTENERS_MAX {
        return out_of_range(Field::Listeners, Rule::NotTooMany);
    }
    if spec.pools.len() > POOLS_MAX {
        return out_of_range(Field::Pools, Rule::NotTooMany);
    }
    let mut disks = BTreeSet::new();
    for pool in spec.pools.values() {
        if pool.disks.is_empty() {
            return out_of_range(Field::Disks, Rule::AtLeastOne);
        }
        if pool.disks.len() > DISKS_MAX || pool.labels.len() > LABELS_MAX {
            return out_of_range(Field::Disks, Rule::NotTooMany);
        }
        if !(OverProvisioning::MIN.0..=OverProvisioning::MAX.0).contains(&pool.over_provisioning.0) {
            return out_of_range(Field::OverProvisioning, Rule::Percentage);
        }
        if !pool.allocation_unit.is_possible() {
            return out_of_range(Field::AllocationUnit, Rule::Unit);
        }
        if !pool.disks.iter().all(|disk| disks.insert(disk)) {
            return out_of_range(Field::Disks, Rule::Distinct);
        }
    }
    match &spec.cores {
        Cores::Count(0) => out_of_range(Field::Cores, Rule::AtLeastOne),
        Cores::Count(count) if *count > CORES_MAX => out_of_range(Field::Cores, Rule::NotTooMany),
        Cores::Count(_) => Ok(()),
        Cores::List(list) if list.is_empty() => out_of_range(Field::Cores, Rule::AtLeastOne),
        Cores::List(list) if list.len() > CORES_MAX as usize => out_of_range(Field::Cores, Rule::NotTooMany),
        Cores::List(list) if list.iter().collect::<BTreeSet<_>>().len() != list.len() => {
            out_of_range(Field::Cores, Rule::Distinct)
        }
        Cores::List(_) => Ok(()),
    }
}
