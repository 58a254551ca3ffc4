//! Guard of the trash, for the removal of a pool and the deletion of a node.
//!
//! The control plane refuses to remove a pool that holds volumes, but forgets the pool's trash unasked. A
//! replicated entry then survives if it has an in-sync replica elsewhere. So the operator holds a removal
//! back if it takes an in-sync replica of an entry, and leaves none in a pool that is in service.
//!
//! The list of the trash has one in-sync replica of each entry. The API shows the other replicas of a volume,
//! but not those of a snapshot, so a snapshot counts as having only the listed one.
//!
//! The annotation that gives the trash up names one `metadata.generation`. Each change of the spec raises the
//! generation, and so does the deletion (`markAsDeleting` in k8s.io/apiserver). An annotation that stays on
//! the object, or in its manifest, therefore allows no later removal.

use std::collections::BTreeMap;

use basalt_crds::{DISCARD_TRASH_ANNOTATION, StorageNode};
use basalt_model::{Need, Node, Placement, PoolHealth, PoolName, Refusal, TrashItem, Volume, VolumeId};

use crate::ObservedNode;

/// Trash of the cluster, with the facts that tell which entries a removal would lose. Linearizable reads.
#[derive(Debug, Clone, Default)]
pub struct ObservedTrash {
    /// All entries.
    pub items: Vec<TrashItem>,
    /// All nodes, if there are entries.
    pub nodes: Vec<Node>,
    /// The deleted volumes that [`Removal::volumes_at_risk`] names.
    pub volumes: BTreeMap<VolumeId, Volume>,
}

/// Pools that are taken from a node. The operator, the command line and Ansible all judge the trash by it.
#[derive(Debug)]
pub struct Removal<'a> {
    node: &'a Node,
    pools: Vec<&'a PoolName>,
    discards_trash: bool,
}

impl<'a> Removal<'a> {
    /// Returns the removal that `object` asks for: of the pools that its spec leaves out, or of all on a
    /// deletion. `None` if all pools stay.
    #[must_use]
    pub fn of(object: &StorageNode, node: &'a Node) -> Option<Self> {
        let metadata = &object.metadata;
        let is_deleted = metadata.deletion_timestamp.is_some();
        let is_named = |name: &PoolName| object.spec.pools.iter().any(|pool| pool.name == name.as_str());
        let pools: Vec<_> = node.spec.pools.keys().filter(|name| is_deleted || !is_named(name)).collect();
        let value = metadata.annotations.as_ref().and_then(|all| all.get(DISCARD_TRASH_ANNOTATION));
        let discards_trash = value
            .zip(metadata.generation)
            .is_some_and(|(value, generation)| *value == generation.to_string());
        (!pools.is_empty()).then_some(Self { node, pools, discards_trash })
    }

    /// Returns the removal of these pools, which may lose no trash.
    #[must_use]
    pub fn of_pools(node: &'a Node, pools: Vec<&'a PoolName>) -> Self {
        Self { node, pools, discards_trash: false }
    }

    /// Returns true if the annotation gives up the trash for this removal.
    #[must_use]
    pub fn discards_trash(&self) -> bool {
        self.discards_trash
    }

    /// Returns the deleted volumes whose replicas decide whether they survive.
    #[must_use]
    pub fn volumes_at_risk(&self, trash: &ObservedTrash) -> Vec<VolumeId> {
        let at_risk = trash.items.iter().filter(|item| self.is_at_risk(item, trash));
        at_risk.filter(|item| item.snapshot_of.is_none()).map(|item| item.id).collect()
    }

    /// Returns the control plane's refusal of a pool that holds volumes or snapshots. The operator does not
    /// ask for it, because a volume may reach the trash between the read of the trash and the request.
    pub(crate) fn pool_in_use(&self, state: &ObservedNode) -> Option<Refusal> {
        self.pools.iter().find_map(|&pool| {
            let volumes = state.volumes.iter().flat_map(|it| it.placements());
            let all = volumes.chain(state.snapshots.iter().flat_map(|it| it.placements()));
            let count = all.filter(|at| at.node == self.node.name && at.pool == *pool).count();
            (count > 0).then(|| Refusal::PoolHoldsVolumes {
                node: self.node.name.clone(),
                pool: pool.clone(),
                volumes: count as u64,
            })
        })
    }

    /// Returns the entries that hold the removal back; `None` if it loses none, or may discard them.
    #[must_use]
    pub fn blocking_trash<'t>(&self, trash: &'t ObservedTrash) -> Option<Vec<&'t TrashItem>> {
        if self.discards_trash() {
            return None;
        }
        let lost: Vec<_> = trash.items.iter().filter(|item| self.loses(item, trash)).collect();
        (!lost.is_empty()).then_some(lost)
    }

    fn loses(&self, item: &TrashItem, trash: &ObservedTrash) -> bool {
        if !self.is_at_risk(item, trash) {
            return false;
        }
        let Some(set) = trash.volumes.get(&item.id).map(Volume::replicas) else {
            return self.takes(&item.placement);
        };
        set.members().any(|member| self.takes(member.placement))
            && !set.suffices(Need::Keep, |at| self.leaves_in_service(at, trash))
    }

    /// Returns true if an entry can be restored, and its listed replica does not ensure that it survives.
    fn is_at_risk(&self, item: &TrashItem, trash: &ObservedTrash) -> bool {
        !item.purging && !Need::Keep.is_met_by(self.leaves_in_service(&item.placement, trash).into())
    }

    fn takes(&self, at: &Placement) -> bool {
        at.node == self.node.name && self.pools.contains(&&at.pool)
    }

    /// Returns true if a pool is in service, and stays. A pool that is away may never return.
    fn leaves_in_service(&self, at: &Placement, trash: &ObservedTrash) -> bool {
        let node = trash.nodes.iter().find(|node| node.name == at.node && node.liveness.is_live());
        let health = node.and_then(|node| node.pool(&at.pool)).map(|pool| pool.health);
        !self.takes(at) && matches!(health, Some(PoolHealth::Online | PoolHealth::ReadOnly))
    }
}
