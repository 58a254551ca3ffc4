//! The replicated state and its queries. [`State::apply`] is in the module `apply`.

use crate::balance::Balance;
use crate::command::{FeatureLevel, Receipt};
use crate::cordon::Cordon;
use crate::ids::{
    Bytes, ClusterId, DiskId, Epoch, Incarnation, MemberId, NodeName, RequestId, Revision, SnapshotName,
    VolumeId, VolumeName,
};
use crate::index::{Index, Listing};
use crate::key::Key;
use crate::node::Node;
use crate::old_levels;
use crate::placement::{Demand, Placement};
use crate::refusal::Refusal;
use crate::replication::{Drain, RepairPolicy, ReplicaPolicy, Replication};
use crate::snapshot::Snapshot;
use crate::space::{CommittedSpace, Room};
use crate::trash::Trash;
use crate::volume::{Lifecycle, Tombstone, Volume, VolumeObserved};
use basalt_desired::{Reservation, SpaceReport};
use basalt_ids::{KeyId, ReplicaId};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;

/// State of the cluster. Equal on all members at the same revision.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct State {
    pub(crate) cluster: Option<ClusterId>,
    pub(crate) incarnation: Incarnation,
    pub(crate) level: FeatureLevel,
    pub(crate) revision: Revision,
    pub(crate) epoch_counter: u64,
    pub(crate) members: BTreeMap<MemberId, Member>,
    pub(crate) retired: BTreeSet<MemberId>,
    pub(crate) nodes: BTreeMap<NodeName, Node>,
    /// Cordons by machine. One that runs only a member is not among the nodes.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub(crate) cordons: BTreeMap<NodeName, Cordon>,
    pub(crate) volumes: BTreeMap<VolumeId, Volume>,
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub(crate) snapshots: BTreeMap<VolumeId, Snapshot>,
    /// Snapshots that are deleted when their space is needed.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub(crate) expendable: BTreeSet<VolumeId>,
    /// Last measurement of each replica of a volume or snapshot, by its node.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub(crate) space: BTreeMap<VolumeId, BTreeMap<NodeName, SpaceReport>>,
    /// Reservations by volume; a volume without one has the default.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub(crate) reservations: BTreeMap<VolumeId, Reservation>,
    #[serde(default, skip_serializing_if = "Trash::is_untouched")]
    pub(crate) trash: Trash,
    /// Tombstones of replicas by node, until the node confirms them.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub(crate) dropped: BTreeMap<NodeName, BTreeMap<VolumeId, Dropped>>,
    #[serde(default, skip_serializing_if = "RepairPolicy::is_default")]
    pub(crate) repair: RepairPolicy,
    #[serde(default, skip_serializing_if = "Balance::is_default")]
    pub(crate) balance: Balance,
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub(crate) keys: BTreeMap<KeyId, Key>,
    pub(crate) requests: BTreeMap<RequestId, RequestRecord>,
    /// Index that is derived from the rest: rebuilt after decoding.
    #[serde(skip)]
    pub(crate) index: Index,
}

/// Replica of a volume or snapshot that its node must delete.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Dropped {
    pub(crate) tombstone: Tombstone,
    /// Id of the replica, if the volume itself is not deleted.
    pub(crate) replica: Option<ReplicaId>,
    /// Snapshot that the node takes of the replica first. It goes to the trash once the replica is deleted.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) saved_as: Option<Box<Snapshot>>,
}

/// A member of the raft group, as the others reach it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Member {
    /// Id.
    pub id: MemberId,
    /// The disk that it is bound to; `None` until it first announced itself. It joins the group only after
    /// that.
    pub disk: Option<DiskId>,
    /// The member that it replaces once it has caught up.
    pub replaces: Option<MemberId>,
    /// Address for the other members: `host:port`.
    pub peer_address: String,
    /// Address for clients and daemons: `host:port`.
    pub api_address: String,
    /// The highest feature level that it supports.
    pub supports: FeatureLevel,
    /// Version of its program.
    pub version: String,
}

impl Member {
    /// Returns the refusal if one of these members has an address of this one. A member may have those of the
    /// one that it replaces.
    pub fn address_taken<'a>(&self, others: impl IntoIterator<Item = &'a Member>) -> Option<Refusal> {
        let ours = [&self.peer_address, &self.api_address];
        others.into_iter().filter(|other| other.id != self.id && Some(other.id) != self.replaces).find_map(
            |other| {
                let theirs = [&other.peer_address, &other.api_address];
                let taken = ours.into_iter().find(|address| theirs.contains(address))?;
                Some(Refusal::AddressTaken { address: taken.clone(), member: other.id })
            },
        )
    }
}

/// Outcome of a request, kept for [`State::REQUEST_WINDOW`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct RequestRecord {
    pub(crate) revision: Revision,
    pub(crate) digest: u64,
    pub(crate) receipt: Receipt,
}

/// Outcome of a command.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Outcome {
    /// Answer to the client. A refused command changed nothing.
    pub result: Result<Receipt, Refusal>,
    /// True when the request had been applied before, and this was a repetition without effect.
    pub repeated: bool,
    /// The revision at which the command (or the first of its repetitions) took effect.
    pub revision: Revision,
    /// Changes in a fixed order, for watchers.
    pub changes: Vec<Change>,
}

/// Change to the state.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub enum Change {
    /// Change of the identity, incarnation or feature level.
    Cluster,
    /// Member that was added or changed.
    Member(MemberId),
    /// Member that was removed.
    MemberRemoved(MemberId),
    /// Node that was created or changed.
    Node(NodeName),
    /// Node that was removed.
    NodeRemoved(NodeName),
    /// Node whose desired state changed.
    Desired(NodeName),
    /// Volume that was created or changed.
    Volume(VolumeId),
    /// Volume that is gone, data included.
    VolumeRemoved(VolumeId, VolumeName),
    /// Snapshot that was created or changed.
    Snapshot(VolumeId),
    /// Snapshot that is gone.
    SnapshotRemoved(VolumeId, SnapshotName),
}

impl Default for State {
    fn default() -> Self {
        Self::new()
    }
}

impl State {
    /// Number of revisions for which a request id is remembered. A client must not retry a request for longer
    /// than the cluster takes to apply this many commands. Only requests count, so that no failover pushes
    /// one out.
    pub const REQUEST_WINDOW: u64 = 16_384;
    /// Number of revisions that a recovery from a lost majority skips, so that none is ever used twice.
    /// Skipped revisions were never issued, and make no request id older.
    pub const RECOVERY_JUMP: u64 = 1 << 40;
    /// Maximum number of nodes.
    pub const MAX_NODES: usize = 1_024;
    /// Maximum number of volumes, including those that are released or being deleted.
    pub const MAX_VOLUMES: usize = 131_072;
    /// Maximum number of snapshots, including those that are released or being deleted.
    pub const MAX_SNAPSHOTS: usize = 65_536;
    /// Maximum number of members ever listed at once.
    pub const MAX_MEMBERS: usize = 16;

    /// The state before the first command.
    pub fn new() -> Self {
        Self {
            cluster: None,
            incarnation: Incarnation(1),
            level: old_levels::FIRST,
            revision: Revision(0),
            epoch_counter: 0,
            members: BTreeMap::new(),
            retired: BTreeSet::new(),
            nodes: BTreeMap::new(),
            cordons: BTreeMap::new(),
            volumes: BTreeMap::new(),
            snapshots: BTreeMap::new(),
            expendable: BTreeSet::new(),
            space: BTreeMap::new(),
            reservations: BTreeMap::new(),
            trash: Trash::default(),
            dropped: BTreeMap::new(),
            repair: RepairPolicy::default(),
            balance: Balance::default(),
            keys: BTreeMap::new(),
            requests: BTreeMap::new(),
            index: Index::default(),
        }
    }

    /// The state before the first command of a cluster whose members all support this level.
    pub fn at_level(level: FeatureLevel) -> Self {
        Self { level, ..Self::new() }
    }

    /// The cluster's identity; `None` before the bootstrap.
    pub fn cluster(&self) -> Option<ClusterId> {
        self.cluster
    }

    /// Number of recoveries from a lost majority, plus one.
    pub fn incarnation(&self) -> Incarnation {
        self.incarnation
    }

    /// The committed feature level.
    pub fn level(&self) -> FeatureLevel {
        self.level
    }

    /// The revision of the last command that was applied.
    pub fn revision(&self) -> Revision {
        self.revision
    }

    /// The members that made themselves known.
    pub fn members(&self) -> &BTreeMap<MemberId, Member> {
        &self.members
    }

    /// Returns the highest id that a member has or had.
    pub fn highest_member_id(&self) -> Option<MemberId> {
        self.members.keys().chain(&self.retired).max().copied()
    }

    /// Returns true for the id of a removed member.
    pub fn is_retired(&self, id: MemberId) -> bool {
        self.retired.contains(&id)
    }

    /// The nodes by name.
    pub fn nodes(&self) -> &BTreeMap<NodeName, Node> {
        &self.nodes
    }

    /// The volumes by id.
    pub fn volumes(&self) -> &BTreeMap<VolumeId, Volume> {
        &self.volumes
    }

    /// The volume of this name.
    pub fn volume_named(&self, name: &VolumeName) -> Option<&Volume> {
        self.index.by_name.get(name).and_then(|id| self.volumes.get(id))
    }

    /// The volumes that have a name, from the one after `after` on, by name.
    pub fn named_volumes(&self, after: Option<&VolumeName>) -> impl Iterator<Item = &Volume> {
        let start = after.map_or(Bound::Unbounded, Bound::Excluded);
        self.index.by_name.range((start, Bound::Unbounded)).filter_map(|(_, id)| self.volumes.get(id))
    }

    /// The volumes that were released, from the one after `after` on, by id.
    pub fn released_volumes(&self, after: Option<VolumeId>) -> impl Iterator<Item = &Volume> {
        let start = after.map_or(Bound::Unbounded, Bound::Excluded);
        let rest = self.volumes.range((start, Bound::Unbounded));
        rest.map(|(_, volume)| volume).filter(|volume| volume.lifecycle == Lifecycle::Released)
    }

    /// The volumes whose data is on this node, by id.
    pub fn volumes_on(&self, node: &NodeName) -> impl Iterator<Item = &Volume> {
        self.index.by_node.get(node).into_iter().flatten().filter_map(|id| self.volumes.get(id))
    }

    /// The snapshots by id.
    pub fn snapshots(&self) -> &BTreeMap<VolumeId, Snapshot> {
        &self.snapshots
    }

    /// The snapshot of this name.
    pub fn snapshot_named(&self, name: &SnapshotName) -> Option<&Snapshot> {
        self.index.snapshots_by_name.get(name).and_then(|id| self.snapshots.get(id))
    }

    /// The snapshots that have a name, from the one after `after` on, by name.
    pub fn named_snapshots(&self, after: Option<&SnapshotName>) -> impl Iterator<Item = &Snapshot> {
        let start = after.map_or(Bound::Unbounded, Bound::Excluded);
        let named = self.index.snapshots_by_name.range((start, Bound::Unbounded));
        named.filter_map(|(_, id)| self.snapshots.get(id))
    }

    /// The snapshots that were released, from the one after `after` on, by id.
    pub fn released_snapshots(&self, after: Option<VolumeId>) -> impl Iterator<Item = &Snapshot> {
        let start = after.map_or(Bound::Unbounded, Bound::Excluded);
        let rest = self.snapshots.range((start, Bound::Unbounded)).map(|(_, snapshot)| snapshot);
        rest.filter(|snapshot| snapshot.lifecycle == Lifecycle::Released)
    }

    /// The snapshots whose data is on this node, by id.
    pub fn snapshots_on(&self, node: &NodeName) -> impl Iterator<Item = &Snapshot> {
        let ids = self.index.snapshots_by_node.get(node).into_iter().flatten();
        ids.filter_map(|id| self.snapshots.get(id))
    }

    /// Deleted volumes and snapshots whose data is kept or being purged.
    pub fn trash(&self) -> &Trash {
        &self.trash
    }

    /// Returns the tombstones of a node: those of volumes, snapshots, the trash, abandoned pools and
    /// replicas, in this sequence.
    pub fn tombstones_on(&self, node: &NodeName) -> impl Iterator<Item = &Tombstone> {
        let forgotten = self.nodes.get(node).into_iter().flat_map(|node| &node.forgotten);
        let going = self.datasets_on(node).filter_map(|dataset| match dataset.lifecycle {
            Lifecycle::Deleting(tombstone) => Some(tombstone),
            Lifecycle::Active | Lifecycle::Released => None,
        });
        let purges = self.trash.on(node).filter_map(|entry| entry.purge.as_ref());
        going.chain(purges).chain(forgotten).chain(self.dropped_on(node))
    }

    /// Tombstones of replicas that a node has not confirmed.
    pub(crate) fn dropped_on(&self, node: &NodeName) -> impl Iterator<Item = &Tombstone> {
        self.dropped.get(node).into_iter().flatten().map(|(_, copy)| &copy.tombstone)
    }

    /// Rules for replacements and rebuilds.
    pub fn repair_policy(&self) -> RepairPolicy {
        self.repair
    }

    /// The snapshots of a volume, by id.
    pub fn snapshots_of(&self, volume: VolumeId) -> impl Iterator<Item = &Snapshot> {
        let ids = self.index.snapshots_by_source.get(&volume).into_iter().flatten();
        ids.filter_map(|id| self.snapshots.get(id))
    }

    /// Ids of the volumes, then of the snapshots with a replica on this node.
    pub fn ids_on(&self, node: &NodeName) -> impl Iterator<Item = VolumeId> {
        let sets = [self.index.by_node.get(node), self.index.snapshots_by_node.get(node)];
        sets.into_iter().flatten().flatten().copied()
    }

    /// Last report of a node about its replica of a volume or snapshot that is in use.
    pub fn last_report(&self, node: &NodeName, id: VolumeId) -> Option<&VolumeObserved> {
        self.dataset(id)
            .filter(|dataset| *dataset.lifecycle == Lifecycle::Active)?
            .replicas
            .on(node)?
            .observed
    }

    /// Record of the mirror of a volume or snapshot, if it has one.
    pub(crate) fn replication(&self, id: VolumeId) -> Option<&Replication> {
        self.dataset(id)?.replicas.mirror()
    }

    /// Returns true if a node has a replica of a volume or snapshot, or has yet to delete one.
    pub(crate) fn has_copy(&self, node: &NodeName, id: VolumeId) -> bool {
        self.replication(id).is_some_and(|replication| replication.on(node).is_some())
            || self.dropped.get(node).is_some_and(|dropped| dropped.contains_key(&id))
    }

    pub(crate) fn is_live(&self, node: &NodeName) -> bool {
        self.nodes.get(node).is_some_and(|node| node.liveness.is_live())
    }

    /// Number of replicated volumes whose target a node is.
    pub(crate) fn targets_on(&self, node: &NodeName) -> u32 {
        self.index.targets.get(node).copied().unwrap_or_default()
    }

    /// Returns true if a drain or cordon moves targets away from the replicas in this pool.
    pub(crate) fn sheds_targets(&self, placement: &Placement) -> bool {
        let node = self.nodes.get(&placement.node);
        node.is_some_and(|node| node.drains.contains(&Drain::Targets) || node.is_drained(&placement.pool))
            || self.cordons.contains_key(&placement.node)
    }

    /// Zone of a pool: the value of this label. Pools without it count as one zone.
    pub(crate) fn zone(&self, placement: &Placement, label: Option<&str>) -> Option<&String> {
        let label = label.unwrap_or(ReplicaPolicy::ZONE_LABEL);
        self.nodes.get(&placement.node)?.spec.pools.get(&placement.pool)?.labels.get(label)
    }

    /// Claim that a new replica would have on a pool.
    pub(crate) fn claim_of(&self, placement: &Placement, demand: Demand) -> CommittedSpace {
        let pool = self.nodes.get(&placement.node).and_then(|node| node.pool(&placement.pool));
        demand.claim(pool.map_or(Volume::SIZE_UNIT, |pool| pool.allocation_unit)).unwrap_or_default()
    }

    /// Claims of volumes and snapshots on a pool.
    pub fn claim(&self, placement: &Placement) -> CommittedSpace {
        self.index.claims.get(placement).copied().unwrap_or_default()
    }

    /// Space that the snapshots of a volume claim in a pool. Their copies outlast the volume's replica there
    /// while the volume lacks redundancy.
    pub(crate) fn claimed_by_snapshots(&self, volume: VolumeId, placement: &Placement) -> Bytes {
        let present =
            self.snapshots_of(volume).filter(|snapshot| snapshot.placements().any(|at| at == placement));
        Bytes(present.map(|snapshot| snapshot.footprint.0).fold(0, u64::saturating_add))
    }

    /// The room of a pool, from its node's last report; `None` for an unknown pool.
    pub fn room(&self, placement: &Placement) -> Option<Room> {
        let node = self.nodes.get(&placement.node)?;
        let spec = node.spec.pools.get(&placement.pool)?;
        Some(Room::new(node.pool(&placement.pool)?, spec.over_provisioning, self.claim(placement)))
    }

    /// Outcome of a request that was applied within the window: revision, checksum of the request, answer.
    pub fn request(&self, id: &RequestId) -> Option<(Revision, u64, &Receipt)> {
        self.requests.get(id).map(|record| (record.revision, record.digest, &record.receipt))
    }

    /// The next epoch; each is issued once.
    pub(crate) fn issue_epoch(&mut self) -> Epoch {
        self.epoch_counter += 1;
        Epoch { incarnation: self.incarnation.0, counter: self.epoch_counter }
    }

    /// Recomputes the derived fields.
    pub(crate) fn reindex(&mut self) {
        let mut index = Index::default();
        let datasets =
            self.volumes.values().map(Volume::dataset).chain(self.snapshots.values().map(Snapshot::dataset));
        datasets.for_each(|dataset| index.note(dataset, Listing::Add));
        self.trash.reindex();
        index.expiry = self.requests.iter().map(|(id, record)| (record.revision, id.clone())).collect();
        self.index = index;
    }
}
