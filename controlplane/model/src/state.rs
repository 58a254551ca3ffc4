//! The replicated state, which holds the rooms (docs/internals/model.md). [`State::apply`] is in `apply`.

use crate::command::{FeatureLevel, Receipt};
use crate::data::{
    Data, KeepReservation, Lifecycle, RepairPolicy, Snapshot, SpaceUse, Volume, VolumeObserved,
};
use crate::encoding::{DecodeError, EncodeError, Stored, document, read, write};
use crate::ids::{
    ClusterId, Epoch, Incarnation, MemberId, NodeName, RequestId, Revision, SnapshotName, VolumeId,
    VolumeName,
};
use crate::keys::{Key, Keys};
use crate::nodes::{CommittedSpace, Cordon, Node, Nodes, Placement, Room, Tombstone};
use crate::old_levels::{self, OldRule};
use crate::placement::{Policies, Pools};
use crate::quota::Quotas;
use crate::refusal::Refusal;
use crate::tables::Table;
use crate::trash::{DroppedReplicas, Trash};
use basalt_desired::Reservation;
use basalt_ids::{KeyId, WrappedKey};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

pub use crate::command::Member;

/// State of the cluster. Equal on all members at the same revision.
///
/// A clone is a cheap, immutable view: it shares the records of each [`Table`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(from = "Stored")]
pub struct State {
    pub(crate) cluster: Option<ClusterId>,
    pub(crate) incarnation: Incarnation,
    pub(crate) level: FeatureLevel,
    pub(crate) revision: Revision,
    pub(crate) epoch_counter: u64,
    pub(crate) members: BTreeMap<MemberId, Member>,
    pub(crate) retired: BTreeSet<MemberId>,
    #[serde(flatten)]
    pub(crate) nodes: Nodes,
    #[serde(flatten)]
    pub(crate) data: Data,
    #[serde(skip_serializing_if = "Trash::is_untouched")]
    pub(crate) trash: Trash,
    #[serde(skip_serializing_if = "DroppedReplicas::is_empty")]
    pub(crate) dropped: DroppedReplicas,
    #[serde(flatten)]
    pub(crate) policies: Policies,
    #[serde(skip_serializing_if = "Keys::is_empty")]
    pub(crate) keys: Keys,
    #[serde(skip_serializing_if = "Quotas::is_empty")]
    pub(crate) quotas: Quotas,
    pub(crate) requests: BTreeMap<RequestId, RequestRecord>,
    /// Index of the requests by revision.
    #[serde(skip)]
    pub(crate) expiry: BTreeMap<Revision, RequestId>,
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
    /// Change of the identity, incarnation, feature level, repair policy, retention or quotas.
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
    /// Entry of the trash that was added, changed or removed. The passing of its time is no change.
    Trash(VolumeId),
    /// Key that was added, changed or removed.
    Key(KeyId),
    /// Machine whose cordon was set, changed or removed.
    Cordon(NodeName),
    /// Change of the rebalance, or of the switch for evacuations.
    Balance,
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
    pub const MAX_VOLUMES: usize = Data::VOLUMES_MAX;
    /// Maximum number of snapshots, including those that are released or being deleted.
    pub const MAX_SNAPSHOTS: usize = 262_144;
    /// Maximum number of snapshots below [`FeatureLevel::MORE_SNAPSHOTS`].
    pub(crate) const MAX_SNAPSHOTS_AT_LEVEL_20: usize = 65_536;
    /// Maximum number of replicas of volumes and snapshots on one node. Only the leader checks it, before it
    /// proposes: entries of earlier releases may exceed it.
    pub const MAX_REPLICAS_ON_NODE: usize = Data::REPLICAS_ON_NODE_MAX;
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
            nodes: Nodes::default(),
            data: Data::default(),
            trash: Trash::default(),
            dropped: DroppedReplicas::default(),
            policies: Policies::default(),
            keys: Keys::default(),
            quotas: Quotas::default(),
            requests: BTreeMap::new(),
            expiry: BTreeMap::new(),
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
        self.nodes.all()
    }

    /// Deleted volumes and snapshots whose data is kept or being purged.
    pub fn trash(&self) -> &Trash {
        &self.trash
    }

    /// Returns the tombstones of a node: those of volumes, snapshots, the trash, abandoned pools and
    /// replicas, in this sequence.
    pub fn tombstones_on(&self, node: &NodeName) -> impl Iterator<Item = &Tombstone> {
        let forgotten = self.nodes.get(node).into_iter().flat_map(|node| &node.forgotten);
        let going = self.data.going_on(node).filter_map(|dataset| match dataset.lifecycle {
            Lifecycle::Deleting(tombstone) => Some(tombstone),
            Lifecycle::Active | Lifecycle::Released => None,
        });
        let purges = self.trash.on(node).filter_map(|entry| entry.purge.as_ref());
        going.chain(purges).chain(forgotten).chain(self.dropped.tombstones_on(node))
    }

    /// Rules for replacements and rebuilds.
    pub fn repair_policy(&self) -> RepairPolicy {
        self.policies.repair()
    }

    /// Returns true if a node has a replica of a volume or snapshot, or has yet to delete one.
    pub(crate) fn has_copy(&self, node: &NodeName, id: VolumeId) -> bool {
        self.data.replication(id).is_some_and(|replication| replication.on(node).is_some())
            || self.dropped.get(node, id).is_some()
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

    /// Origin of a clone, while that exists.
    pub(crate) fn origin_of(&self, clone: VolumeId) -> Option<&Snapshot> {
        self.data.origin_of(clone).filter(|_| self.has_origins())
    }

    /// Clones of a snapshot, by id.
    pub(crate) fn clones_of(&self, origin: VolumeId) -> impl Iterator<Item = &Volume> {
        self.data.clones_of(origin).filter(|_| self.has_origins())
    }

    /// Returns the view in which space is counted and replicas are placed.
    pub(crate) fn pools(&self) -> Pools<'_> {
        Pools::new(&self.nodes, &self.data, self.has_origins())
    }

    fn has_origins(&self) -> bool {
        !OldRule::NoOrigins.holds_at(self.level)
    }

    /// The keys by id.
    pub fn keys(&self) -> &BTreeMap<KeyId, Key> {
        self.keys.all()
    }

    /// The cordons by node.
    pub fn cordons(&self) -> &BTreeMap<NodeName, Cordon> {
        self.nodes.cordons()
    }

    /// Returns true if a node is released for a drain, is about to be, or has not caught up since.
    pub fn counts_as_down(&self, node: &NodeName) -> bool {
        self.nodes.counts_as_down(node)
    }

    /// Returns the space of a volume or snapshot in each pool that has measured it.
    pub fn space_of(&self, id: VolumeId) -> Vec<SpaceUse> {
        self.data.space_of(id)
    }

    /// Returns the ids of the measured volumes and snapshots after `after`, in ascending order.
    pub fn measured_ids(&self, after: Option<VolumeId>) -> impl Iterator<Item = VolumeId> {
        self.data.measured_ids(after)
    }

    /// Returns the reservation of a volume.
    pub fn reservation(&self, volume: VolumeId) -> Reservation {
        self.data.reservation(volume)
    }

    /// Returns true if a request would change anything: false for one that was applied, is late, or comes
    /// from a target that was replaced.
    pub fn lacks_reservation(&self, request: &KeepReservation) -> bool {
        self.data.lacks_reservation(request)
    }

    /// The volumes by id.
    pub fn volumes(&self) -> &Table<VolumeId, Volume> {
        self.data.volumes()
    }

    /// The volume of this name.
    pub fn volume_named(&self, name: &VolumeName) -> Option<&Volume> {
        self.data.volume_named(name)
    }

    /// The volumes that have a name, from the one after `after` on, by name.
    pub fn named_volumes(&self, after: Option<&VolumeName>) -> impl Iterator<Item = &Volume> {
        self.data.named_volumes(after)
    }

    /// The volumes that were released, from the one after `after` on, by id.
    pub fn released_volumes(&self, after: Option<VolumeId>) -> impl Iterator<Item = &Volume> {
        self.data.released_volumes(after)
    }

    /// The volumes whose data is on this node, by id.
    pub fn volumes_on(&self, node: &NodeName) -> impl Iterator<Item = &Volume> {
        self.data.volumes_on(node)
    }

    /// The encrypted volumes whose data is on this node, by id.
    pub fn encrypted_on(&self, node: &NodeName) -> impl Iterator<Item = &Volume> {
        self.data.encrypted_on(node)
    }

    /// The snapshots by id.
    pub fn snapshots(&self) -> &Table<VolumeId, Snapshot> {
        self.data.snapshots()
    }

    /// The snapshot of this name.
    pub fn snapshot_named(&self, name: &SnapshotName) -> Option<&Snapshot> {
        self.data.snapshot_named(name)
    }

    /// The snapshots that have a name, from the one after `after` on, by name.
    pub fn named_snapshots(&self, after: Option<&SnapshotName>) -> impl Iterator<Item = &Snapshot> {
        self.data.named_snapshots(after)
    }

    /// The snapshots that were released, from the one after `after` on, by id.
    pub fn released_snapshots(&self, after: Option<VolumeId>) -> impl Iterator<Item = &Snapshot> {
        self.data.released_snapshots(after)
    }

    /// The snapshots whose data is on this node, by id.
    pub fn snapshots_on(&self, node: &NodeName) -> impl Iterator<Item = &Snapshot> {
        self.data.snapshots_on(node)
    }

    /// Ids of the volumes, then of the snapshots with a replica on this node.
    pub fn ids_on(&self, node: &NodeName) -> impl Iterator<Item = VolumeId> {
        self.data.ids_on(node)
    }

    /// Returns the number of [`Self::ids_on`].
    pub fn count_on(&self, node: &NodeName) -> usize {
        self.data.count_on(node)
    }

    /// Returns true if a volume or snapshot has a replica on this node.
    pub fn has_replica(&self, node: &NodeName, id: VolumeId) -> bool {
        self.data.has_replica(node, id)
    }

    /// Last measurement of the space of a node's replica.
    pub fn last_space(&self, node: &NodeName, id: VolumeId) -> Option<basalt_desired::SpaceReport> {
        self.data.measured(id, node)
    }

    /// Last report of a node about its replica of a volume or snapshot that is in use.
    pub fn last_report(&self, node: &NodeName, id: VolumeId) -> Option<&VolumeObserved> {
        self.data.last_report(node, id)
    }

    /// Same as [`Self::last_report`], without a copy; `None` also for a volume or snapshot without a mirror.
    pub fn shared_report(&self, node: &NodeName, id: VolumeId) -> Option<&Arc<VolumeObserved>> {
        self.data.shared_report(node, id)
    }

    /// Claims of volumes and snapshots on a pool.
    pub fn claim(&self, placement: &Placement) -> CommittedSpace {
        self.data.claim(placement)
    }

    /// Returns true if a volume with this key is served.
    pub fn is_key_served(&self, id: KeyId) -> bool {
        self.data.is_key_served(id)
    }

    /// Newest wrap of a key.
    pub fn wrapped_key(&self, id: Option<KeyId>) -> Option<&WrappedKey> {
        self.keys.wrapped_key(id)
    }

    /// The keys from the one after `after` on, by id.
    pub fn keys_after(&self, after: Option<KeyId>) -> impl Iterator<Item = (&KeyId, &Key)> {
        self.keys.keys_after(after)
    }

    /// The room of a pool, from its node's last report; `None` for an unknown pool.
    pub fn room(&self, placement: &Placement) -> Option<Room> {
        self.pools().room(placement)
    }

    /// The bytes that go into a snapshot.
    pub fn encode(&self) -> Result<Vec<u8>, EncodeError> {
        let mut bytes = Vec::new();
        self.write_to(&mut bytes)?;
        Ok(bytes)
    }

    /// Writes the bytes of [`State::encode`] without holding them in memory.
    pub fn write_to(&self, out: impl std::io::Write) -> serde_json::Result<()> {
        if basalt_clock::planted!("request-ids-lost-in-snapshot") {
            let mut forgetful = self.clone();
            forgetful.requests.clear();
            return write(&forgetful, out);
        }
        write(self, out)
    }

    /// Decodes the bytes of [`State::encode`] without holding them in memory.
    pub fn read_from(stream: impl std::io::Read) -> Result<Self, DecodeError> {
        read(stream)
    }

    /// Decodes the bytes of [`State::encode`].
    pub fn decode(bytes: &[u8]) -> Result<Self, DecodeError> {
        Ok(serde_json::from_slice(document(bytes)?)?)
    }
}
