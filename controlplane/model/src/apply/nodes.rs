//! Commands about nodes.

use super::Applier;
use crate::command::{FeatureLevel, Receipt, ReportNode};
use crate::data::merge::Evidence;
use crate::data::{VolumeHealth, VolumeObserved};
use crate::desired::addresses;
use crate::ids::{InstanceId, NodeName, ObjectUid, VolumeId};
use crate::nodes::{Drain, Liveness, Node, NodeSpec, OverProvisioning};
use crate::old_levels::OldRule;
use crate::refusal::{Field, Limited, Refusal, Rule};
use crate::state::{Change, State};
use basalt_desired::{Cores, SpaceReport, Transport};
use std::collections::BTreeSet;

/// Maximum number of disks of a pool.
const DISKS_MAX: usize = 64;
/// Maximum number of listeners of a node.
const LISTENERS_MAX: usize = 16;
/// Maximum number of reactor cores of a node.
const CORES_MAX: u32 = 1_024;
/// Maximum number of labels of a pool.
const LABELS_MAX: usize = 64;

impl Applier<'_> {
    pub(super) fn put_node(
        &mut self,
        name: &NodeName,
        uid: Option<&ObjectUid>,
        spec: &NodeSpec,
    ) -> Result<Receipt, Refusal> {
        check_spec(spec, self.state.level)?;
        spec.check_caches()?;
        let Some(node) = self.state.nodes.get(name) else {
            return self.create_node(name, uid, spec);
        };
        check_uid(node.uid.as_ref(), uid, name)?;
        check_immutable(node, spec)?;
        self.check_pools(node, spec)?;
        self.state.check_write_back(node, spec)?;
        let node =
            self.state.nodes.get_mut(name).ok_or_else(|| Refusal::NoSuchNode { node: name.clone() })?;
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
            self.state.dropped.retain_pools(name, |pool| spec.pools.contains_key(pool));
            if !OldRule::NoReplacements.holds_at(self.state.level) {
                node.note_disk_changes(spec);
            }
            node.spec = spec.clone();
            self.changes.desired(name);
        }
        node.modified = self.revision;
        self.changes.push(Change::Node(name.clone()));
        if addresses(node) != reached_at {
            self.mark_peers_changed(name);
        }
        if frees_pool {
            self.mark_owners_changed();
        }
        self.drop_trash(name, |placement| !spec.pools.contains_key(&placement.pool));
        Ok(Receipt::Done)
    }

    fn create_node(
        &mut self,
        name: &NodeName,
        uid: Option<&ObjectUid>,
        spec: &NodeSpec,
    ) -> Result<Receipt, Refusal> {
        if self.state.nodes().len() >= State::MAX_NODES {
            return Err(Refusal::LimitReached { what: Limited::Nodes, limit: State::MAX_NODES as u64 });
        }
        let node = Node::new(name.clone(), uid.cloned(), spec.clone(), self.revision);
        self.state.nodes.insert(node);
        self.refresh_sockets(name);
        self.changes.push(Change::Node(name.clone()));
        self.changes.desired(name);
        Ok(Receipt::Done)
    }

    pub(super) fn delete_node(
        &mut self,
        name: &NodeName,
        uid: Option<&ObjectUid>,
    ) -> Result<Receipt, Refusal> {
        let node = self.node(name)?;
        check_uid(node.uid.as_ref(), uid, name)?;
        let volumes = self.occupants(node).count();
        if volumes > 0 {
            return Err(Refusal::NodeHoldsVolumes { node: name.clone(), volumes: volumes as u64 });
        }
        self.drop_trash(name, |_| true);
        self.state.dropped.retain_pools(name, |_| false);
        self.state.nodes.remove(name);
        self.mark_owners_changed();
        self.refresh_sockets(name);
        self.changes.push(Change::NodeRemoved(name.clone()));
        Ok(Receipt::Done)
    }

    pub(super) fn unbind_node(&mut self, name: &NodeName) -> Result<Receipt, Refusal> {
        if self.node(name)?.binding.is_some() {
            self.touch_node(name, |node| node.binding = None);
        }
        Ok(Receipt::Done)
    }

    pub(super) fn abandon_node(&mut self, name: &NodeName) -> Result<Receipt, Refusal> {
        let node = self.node(name)?;
        if node.liveness.is_live() {
            return Err(Refusal::NodeConnected { node: name.clone() });
        }
        if !node.abandoned {
            self.touch_node(name, |node| {
                node.abandoned = true;
                node.binding = None;
            });
        }
        for id in Vec::from_iter(self.state.data.datasets_on(name).filter(|it| it.is_going()).map(|it| it.id))
        {
            self.remove(id);
        }
        self.detach_from_lost(name);
        self.refresh_copies(name);
        self.abandon_trashed_replicas(name);
        self.drop_trash(name, |_| true);
        Ok(Receipt::Done)
    }

    pub(super) fn bind_node(&mut self, name: &NodeName, instance: InstanceId) -> Result<Receipt, Refusal> {
        match self.node(name)?.binding {
            Some(bound) if bound == instance => Ok(Receipt::Done),
            Some(bound) => Err(Refusal::OtherInstance { node: name.clone(), bound }),
            None => {
                self.touch_node(name, |node| {
                    node.binding = Some(instance);
                    node.abandoned = false;
                });
                self.refresh_copies(name);
                Ok(Receipt::Done)
            }
        }
    }

    pub(super) fn report_node(&mut self, report: &ReportNode) -> Result<Receipt, Refusal> {
        self.check_daemon(&report.node, report.instance)?;
        let Some(changed) = self.state.news(report) else { return Ok(Receipt::Done) };
        if let Some(observed) = changed.observed {
            let node = self.node(&report.node)?;
            let (reached_at, had_abandoned) = (addresses(node), !node.abandoned_pools.is_empty());
            let (new_ids, was_told) =
                (self.state.new_pool_ids(node, &observed), self.state.is_told_of_owners(node));
            if !new_ids.is_empty() {
                self.changes.desired(&report.node);
                self.mark_owners_changed();
            }
            observed.unlisted_keys.iter().for_each(|stored| self.adopt_wrap(stored));
            self.touch_node(&report.node, |node| {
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
            if self
                .state
                .nodes
                .get(&report.node)
                .is_some_and(|node| self.state.is_told_of_owners(node) != was_told)
            {
                self.changes.desired(&report.node);
            }
            self.refresh_sockets(&report.node);
            if had_abandoned {
                self.refresh_copies(&report.node);
            }
            if self.state.nodes.get(&report.node).is_some_and(|node| addresses(node) != reached_at) {
                self.mark_peers_changed(&report.node);
            }
        }
        for (id, space) in changed.space {
            self.report_space(&report.node, id, space);
        }
        for (id, observed) in changed.volumes {
            match (self.state.snapshots().contains_key(&id), self.state.data.replication(id).is_some()) {
                _ if self.state.data.is_expended(id, &observed) => self.expend(id),
                (_, false) => self.report_only_replica(&report.node, id, observed),
                (false, true) => self.report_replica(&report.node, id, observed),

                (true, true) => self.report_copy(&report.node, id, observed),
            }
        }
        for (id, seen) in changed.trash {
            self.report_trash(&report.node, id, seen);
        }
        for (id, copy) in changed.newer {
            self.merge(&Evidence::reported(id, &copy));
        }
        Ok(Receipt::Done)
    }

    /// Records a node's changed report about a volume or snapshot without a mirror.
    fn report_only_replica(&mut self, node: &NodeName, id: VolumeId, observed: VolumeObserved) {
        let first = observed.health == VolumeHealth::Online
            && self.state.data.dataset(id).is_some_and(|dataset| !dataset.replicas.main().provisioned);
        if first {
            self.changes.desired(node);
        }
        self.touch_volume(id, |volume| {
            volume.attachments.confirm(&observed);
            volume.observed = Some(observed.clone());
            volume.provisioned |= first;
        });
        let now = self.command.issued_at;
        self.touch_snapshot(id, |snapshot| {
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

    pub(super) fn set_liveness(&mut self, name: &NodeName, liveness: Liveness) -> Result<Receipt, Refusal> {
        if self.node(name)?.liveness == liveness {
            return Ok(Receipt::Done);
        }
        self.touch_node(name, |node| node.liveness = liveness);
        self.refresh_sockets(name);
        self.refresh_copies(name);
        Ok(Receipt::Done)
    }

    /// Marks the desired state as changed on the nodes that connect to this one.
    fn mark_peers_changed(&mut self, name: &NodeName) {
        let has_sockets =
            |id: &VolumeId| self.state.volumes().get(id).is_some_and(|volume| !volume.sockets.is_empty());
        self.state
            .ids_on(name)
            .filter(|id| self.state.data.replication(*id).is_some() || has_sockets(id))
            .for_each(|id| self.changes.desired_for(self.state, id));
    }

    /// Recomputes the states of the volumes with a socket on a node.
    fn refresh_sockets(&mut self, name: &NodeName) {
        let ids: Vec<_> = self.state.data.sockets_on(name).collect();
        for id in ids {
            self.refresh(id);
        }
    }

    /// Recomputes the states of the volumes and snapshots with a replica on a node.
    pub(super) fn refresh_copies(&mut self, name: &NodeName) {
        let ids: Vec<_> = self.state.ids_on(name).collect();
        for id in ids {
            self.refresh(id);
        }
    }

    pub(super) fn node(&self, name: &NodeName) -> Result<&Node, Refusal> {
        self.state.nodes.get(name).ok_or_else(|| Refusal::NoSuchNode { node: name.clone() })
    }

    pub(super) fn touch_node(&mut self, name: &NodeName, change: impl FnOnce(&mut Node)) {
        if let Some(node) = self.state.nodes.get_mut(name) {
            change(node);
            node.modified = self.revision;
            self.changes.push(Change::Node(name.clone()));
        }
    }

    /// Records a changed measurement, and tells the watchers of all that it counts for.
    fn report_space(&mut self, node: &NodeName, id: VolumeId, report: SpaceReport) {
        self.state.data.record_space(id, node, report);
        self.note_modified(id);
        if let Some(snapshot) = self.state.snapshots().get(&id) {
            self.note_modified(snapshot.source);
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

fn check_spec(spec: &NodeSpec, level: FeatureLevel) -> Result<(), Refusal> {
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
    if spec.pools.len() > NodeSpec::POOLS_MAX || spec.level() > level {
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
