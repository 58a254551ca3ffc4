//! Replicas of volumes and snapshots, and the policies for them
//! (docs/internals/control-plane-replication.md).

use super::{Need, ReplicaView, VolumeHealth, VolumeObserved, suffices};
use crate::ids::{Bytes, Epoch, GroupName, NodeName, RunningTime, VolumeName};
use crate::nodes::{NoFit, Nodes, Placement, Problem};
use crate::refusal_kind::RefusalKind;
use basalt_desired::{
    AttachedHosts, DesiredReplica, MirrorPhase, MirrorReport, Reason, ReplicaReport, ReplicaRole, StoredSet,
};
use basalt_ids::{ReplicaId, SetVersion};
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;
use std::sync::Arc;

pub use basalt_desired::LinkKey;

/// Replicas of a volume or snapshot. The members of a snapshot are its holders.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Replication {
    /// Replicas, ascending by id, each on another node. At least one, and more than are asked for while one
    /// is being replaced.
    pub replicas: Vec<Replica>,
    /// Replica whose node runs the mirror at the volume's epoch.
    pub target: Option<ReplicaId>,
    /// Version of the in-sync set.
    pub set_version: SetVersion,
    /// Block size in bytes that hosts see; `None` until the first replicas have reported theirs.
    pub block_size: Option<u32>,
    /// Size that hosts see. It follows the volume's size once all in-sync replicas have grown.
    pub served_size: Bytes,
    /// Cause of the present epoch; `None` for the first target.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub last_move: Option<Problem>,
    /// Reason why the replicas are not where the count, the spread rule or a drain want them.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub misplaced: Option<Problem>,
    /// Host that reaches a standby and not the target.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cut_link: Option<Problem>,
    /// True from a request to rotate the link key until the key is replaced.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub link_key_expired: bool,
    /// Fields that no API shows.
    pub internal: ReplicationInternal,
}

/// Part of [`Replication`] that stays in the control plane. Clients have the default.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReplicationInternal {
    #[serde(flatten)]
    pub(crate) links: Links,
    pub(crate) stage: Stage,
    /// Highest replica id that was issued.
    pub(crate) last_id: u32,
    /// Number of replicas that a snapshot keeps once its volume is gone.
    pub(crate) copies: u8,
    /// True if hosts saw the unreplicated volume without a write cache. They may never send a flush, even if
    /// later paths advertise a cache.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(crate) write_through: bool,
    /// Node that a recovery went without, and that may hold a replica which is not listed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) unread: Option<NodeName>,
    /// Highest replica id that the state knew when its set became unverified.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) last_known_id: Option<u32>,
    /// Attached hosts that only lost members knew. They hold until the attachments change again.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) attached: Option<AttachedHosts>,
    /// True if a pool can take the replacement of an in-sync replica whose pool is full.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(crate) has_replacement: bool,
}

/// Key of links, with its history (docs/internals/links.md).
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Links {
    pub(crate) key: LinkKey,
    /// True if the key has never travelled in clear text. Without the flag, no link opens.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(crate) authenticated: bool,
}

impl Links {
    /// Links with a key that was just drawn.
    pub(crate) fn fresh(key: LinkKey) -> Self {
        Self { key, authenticated: true }
    }
}

/// Degree to which the in-sync set can be trusted.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Stage {
    /// Set that never had a target: all members have their first content.
    #[default]
    Forming,
    /// Set whose members have every acknowledged write.
    Running,
    /// Set from before a recovery of the control plane. The replicas may know a newer one.
    Verifying,
}

/// Replica of a volume or snapshot.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Replica {
    /// Number within the volume or snapshot.
    pub id: ReplicaId,
    /// Node and pool of its data.
    pub placement: Placement,
    /// Role in the mirror.
    pub role: ReplicaRole,
    /// Health of the replica, in sync or not: derived from its report and its node.
    pub health: VolumeHealth,
    /// Rebuild progress in percent; for a snapshot, copy progress.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub progress: Option<u8>,
    /// Reason why the mirror has no session with it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub failure: Option<String>,
    /// Last set version that had it as a member; `None` for a member, and for a replica that was never
    /// complete.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub in_sync_until: Option<SetVersion>,
    /// Fields that no API shows.
    pub internal: ReplicaInternal,
}

/// Part of a [`Replica`] that stays in the control plane. Clients have the default.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReplicaInternal {
    /// Number of its range of controller ids.
    pub(crate) slot: u8,
    /// True once the data was reported to exist. From then on it is never created again.
    pub(crate) provisioned: bool,
    /// Last report, which views of the state and the leader's session with its node share.
    pub(crate) observed: Option<Arc<VolumeObserved>>,
    /// True if the replica was found on its node after a recovery. Its role says nothing until the set is
    /// verified.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(crate) is_found: bool,
}

impl Replication {
    /// Maximum number of replicas that a user can ask for.
    pub const COUNT_MAX: u8 = 3;

    /// Members of the in-sync set.
    pub fn members(&self) -> impl Iterator<Item = &Replica> {
        self.replicas.iter().filter(|replica| replica.role.is_member())
    }

    /// Returns the in-sync replicas that are online.
    pub fn online_members(&self) -> impl Iterator<Item = &Replica> {
        self.members().filter(|replica| replica.is_online())
    }

    /// The replica of this id.
    pub fn get(&self, id: ReplicaId) -> Option<&Replica> {
        self.replicas.iter().find(|replica| replica.id == id)
    }

    /// The replica on this node.
    pub fn on(&self, node: &NodeName) -> Option<&Replica> {
        self.replicas.iter().find(|replica| replica.node() == node)
    }

    /// The replica of the target.
    pub fn target_replica(&self) -> Option<&Replica> {
        self.get(self.target?)
    }

    /// First set, without replicas yet.
    pub(crate) fn new(links: Links, stage: Stage, served_size: Bytes, block_size: Option<u32>) -> Self {
        let internal = ReplicationInternal { links, stage, ..ReplicationInternal::default() };
        Self { set_version: SetVersion(1), served_size, block_size, internal, ..Self::default() }
    }

    /// Returns true if the link key has travelled in clear text, or has expired.
    pub(crate) fn needs_link_key(&self) -> bool {
        self.is_keyless() || self.link_key_expired
    }

    /// Returns true if the only key is one that an old release sent in clear text. The links are closed then.
    pub(crate) fn is_keyless(&self) -> bool {
        !self.internal.links.authenticated
    }

    /// Returns true if the target is on a replica that is out of sync.
    pub(crate) fn is_target_stale(&self) -> bool {
        self.target_replica().is_some_and(|target| !target.role.is_member())
    }

    /// Last report of the target's mirror, if it is about this epoch.
    pub fn mirror(&self, epoch: Epoch) -> Option<&MirrorReport> {
        self.target_replica()?.report()?.mirror.as_ref().filter(|mirror| mirror.epoch == epoch)
    }

    /// Returns true if the target has reported that it serves at this epoch.
    pub(crate) fn serves(&self, epoch: Epoch) -> bool {
        self.mirror(epoch).is_some_and(|mirror| mirror.phase == MirrorPhase::Serving)
    }

    /// Returns true if the mirror of this epoch has stored the committed set, and requests no other.
    pub(crate) fn is_set_stable(&self, epoch: Epoch) -> bool {
        self.mirror(epoch)
            .is_some_and(|mirror| mirror.stored_version == self.set_version && mirror.request.is_none())
    }

    /// Unresponsive in-sync replicas that the takeover of this epoch waits for.
    pub fn awaited(&self, epoch: Epoch) -> impl Iterator<Item = &Replica> {
        let mirror = self.mirror(epoch);
        self.members().filter(move |member| mirror.is_some_and(|mirror| mirror.awaited.contains(&member.id)))
    }

    /// Target of a takeover that waits only for members which are reported or declared lost.
    pub(crate) fn awaits_only_lost(&self, epoch: Epoch) -> Option<ReplicaId> {
        self.target
            .filter(|_| self.awaited(epoch).next().is_some() && self.awaited(epoch).all(Replica::is_lost))
    }

    /// Returns the in-sync set that a mirror requests, if its compare-and-swap holds. A set with no surviving
    /// replica is refused, because it would drop replicas that still have every write.
    pub(crate) fn asked_by<'a>(&self, mirror: &'a MirrorReport) -> Option<&'a BTreeSet<ReplicaId>> {
        let request = mirror.request.as_ref()?;
        let asked = request.members.iter().filter_map(|id| self.get(*id));
        let exists = suffices(Need::Write, asked.map(|it| ReplicaView { in_sync: true, ..it.view(None) }));
        let current =
            request.from == self.set_version || basalt_clock::planted!("failover-request-not-compared");
        (exists && current).then_some(&request.members)
    }

    /// Returns true if the target itself may be cut off: it wants to drop an online standby while no standby
    /// hears it, or while a standby has a host that the target lacks.
    pub(crate) fn is_isolated(&self, mirror: &MirrorReport) -> bool {
        let Some(kept) = self.asked_by(mirror) else { return false };
        let standbys = || self.online_members().filter(|member| Some(member.id) != self.target);
        // A takeover requests no lease before it drops members, so the silence of a remaining member means
        // nothing then.
        let telling =
            mirror.phase == MirrorPhase::Serving || standbys().all(|member| !kept.contains(&member.id));
        let is_missed = telling
            && standbys().any(|member| !kept.contains(&member.id))
            && standbys().all(|member| member.misses_target(mirror.epoch));
        // Connections that are reset end before any standby misses a lease.
        let reaches =
            |host| self.target_replica().is_some_and(|target| target.hosts().any(|other| other == host));
        let is_cut_off = standbys().all(|member| !kept.contains(&member.id))
            && standbys().any(|member| member.role == ReplicaRole::InSync && !member.hosts().all(reaches));
        is_missed || is_cut_off
    }

    /// Returns true if all members were purged before they could be brought back from the trash.
    pub(crate) fn is_purged(&self) -> bool {
        self.members()
            .all(|member| member.internal.observed.as_deref().is_some_and(VolumeObserved::is_purged))
    }

    /// The replica in this pool.
    pub(crate) fn at(&self, placement: &Placement) -> Option<&Replica> {
        self.replicas.iter().find(|replica| replica.placement == *placement)
    }

    pub(crate) fn get_mut(&mut self, id: ReplicaId) -> Option<&mut Replica> {
        self.replicas.iter_mut().find(|replica| replica.id == id)
    }

    /// Adds a replica under a new id. Slots are assigned round-robin: a host may still have a controller of a
    /// replica that is gone.
    pub(crate) fn add(&mut self, placement: Placement, role: ReplicaRole) -> &mut Replica {
        let turn = (self.internal.last_id % u32::from(DesiredReplica::SLOTS)) as usize;
        let mut slots = (0..DesiredReplica::SLOTS).cycle().skip(turn).take(DesiredReplica::SLOTS.into());
        let slot = slots.find(|slot| self.replicas.iter().all(|other| other.internal.slot != *slot));
        self.internal.last_id += 1;
        let index = self.replicas.len();
        self.replicas.reserve_exact(1);
        self.replicas.push(Replica {
            id: ReplicaId(self.internal.last_id),
            placement,
            role,
            health: VolumeHealth::Creating,
            progress: None,
            failure: None,
            in_sync_until: None,
            internal: ReplicaInternal { slot: slot.unwrap_or_default(), ..ReplicaInternal::default() },
        });
        &mut self.replicas[index]
    }

    /// Takes the chosen replicas out. The loss of a member makes a new set version, unless that could outrank
    /// a newer set.
    pub(crate) fn remove(&mut self, goes: impl Fn(&Replica) -> bool) -> Vec<Replica> {
        let gone: Vec<_> = self.replicas.extract_if(.., |replica| goes(replica)).collect();
        let trusted = self.internal.stage != Stage::Verifying;
        if let Some(replica) = gone.first().filter(|_| !trusted) {
            self.internal.unread = Some(replica.node().clone());
        }
        self.set_version.0 += u64::from(trusted && gone.iter().any(|replica| replica.role.is_member()));
        gone
    }

    /// Makes these replicas the members of the next set version.
    pub(crate) fn commit(&mut self, members: &BTreeSet<ReplicaId>) {
        for replica in &mut self.replicas {
            match (replica.role.is_member(), members.contains(&replica.id)) {
                (true, false) => {
                    (replica.role, replica.in_sync_until) = (ReplicaRole::OutOfSync, Some(self.set_version));
                }
                (false, true) => {
                    (replica.role, replica.in_sync_until) = (ReplicaRole::InSync, None);
                    replica.internal.provisioned = true;
                }
                _ => {}
            }
        }
        self.set_version.0 += 1;
    }

    /// Raises the size that hosts see to that of the smallest member: a lost control plane may have committed
    /// as much.
    pub(crate) fn serve_reported_size(&mut self) {
        self.served_size = self.served_size.max(self.members().map(Replica::size).min().unwrap_or_default());
    }

    /// Sets another target, or none. Rebuilds and removals belonged to the former target, so they are
    /// cancelled and scheduled again.
    pub(crate) fn retarget(&mut self, target: Option<ReplicaId>) {
        (self.target, self.cut_link) = (target, None);
        for replica in &mut self.replicas {
            replica.role =
                if replica.role.is_member() { ReplicaRole::InSync } else { ReplicaRole::OutOfSync };
        }
    }

    /// Returns true if the replicas that `counts` accepts meet a need.
    pub(crate) fn suffices(&self, need: Need, counts: impl Fn(&Replica) -> bool) -> bool {
        suffices(need, self.replicas.iter().filter(|replica| counts(replica)).map(|it| it.view(self.target)))
    }

    /// Returns true if the loss of the data is reported or declared.
    pub(crate) fn is_lost(&self) -> bool {
        !self.suffices(Need::Keep, |_| true)
    }

    /// Returns true if the replicas that are in service can serve hosts and rebuilds.
    pub(crate) fn can_serve(&self) -> bool {
        self.suffices(Need::Serve, |_| true)
    }
}

impl Replica {
    /// Name of its node.
    pub fn node(&self) -> &NodeName {
        &self.placement.node
    }

    /// Returns true if the replica is in service, in sync or not.
    pub fn is_online(&self) -> bool {
        self.health == VolumeHealth::Online
    }

    /// Returns true if the replica is in service, or lacks only the key to serve hosts.
    pub(crate) fn is_intact(&self) -> bool {
        self.is_online() || self.health.is_locked()
    }

    /// Returns true if its data is lost, or was declared so.
    pub fn is_lost(&self) -> bool {
        matches!(self.health, VolumeHealth::Faulted { .. })
    }

    /// Returns true if its pool refuses the writes that need new space.
    pub(crate) fn is_full(&self) -> bool {
        let shortfall = self.internal.observed.as_ref().and_then(|seen| seen.shortfall.as_ref());
        shortfall.is_some_and(|problem| problem.reason == Reason::OutOfSpace)
    }

    pub(crate) fn report(&self) -> Option<&ReplicaReport> {
        self.internal.observed.as_ref()?.replica.as_deref()
    }

    /// Set that it has stored, as reported behind the fence of this epoch.
    pub(crate) fn stored(&self, epoch: Epoch) -> Option<&StoredSet> {
        self.report()?.stored.as_ref().filter(|stored| stored.epoch == epoch)
    }

    /// Reason why it is out of service, or why its rebuild fails.
    pub(crate) fn trouble(&self) -> Option<&str> {
        match &self.health {
            VolumeHealth::Unavailable { message, .. } | VolumeHealth::Faulted { message, .. } => {
                Some(message)
            }
            VolumeHealth::Creating | VolumeHealth::Online => {
                self.failure.as_deref().filter(|_| self.role == ReplicaRole::Rebuilding)
            }
        }
    }

    /// Returns true if it has reported that the target of this epoch asks for no lease.
    pub(crate) fn misses_target(&self, epoch: Epoch) -> bool {
        self.report().is_some_and(|report| report.silent_target == Some(epoch))
    }

    /// NQNs of the hosts that are connected to its path.
    pub(crate) fn hosts(&self) -> impl Iterator<Item = &String> {
        self.report().into_iter().flat_map(|report| &report.hosts)
    }

    /// Size that its node has reported.
    pub(crate) fn size(&self) -> Bytes {
        self.internal.observed.as_ref().map_or(Bytes(0), |observed| observed.size)
    }
}

/// Rules for the replicas of one volume.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReplicaPolicy {
    /// Label of pools that names their zone. Replicas go to different zones as far as there is room, and move
    /// there later. `None`: [`Self::ZONE_LABEL`], where pools have it.
    pub spread_label: Option<String>,
    /// Absence after which a replica is replaced; `None`: the cluster's.
    pub replace_after: Option<RunningTime>,
    /// Limit of its rebuilds in bytes per second; `None`: the cluster's.
    pub rebuild_bandwidth: Option<Bytes>,
    /// True if a replica and the target move to the storage node that has the volume attached.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub follow_pod: bool,
    /// Spread group. The only replicas of its volumes, and otherwise their targets, go to different nodes.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub group: Option<GroupName>,
    /// Node that is to have a replica and the target. An only replica leaves it only if a person asks.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub pinned_node: Option<NodeName>,
}

impl ReplicaPolicy {
    /// Standard Kubernetes label for zones.
    pub const ZONE_LABEL: &str = Nodes::ZONE_LABEL;
    /// Longest label key of Kubernetes: a prefix of 253 characters, a slash and a name of 63.
    const LABEL_MAX: usize = 317;

    /// Returns true if nothing is asked for.
    pub fn is_default(&self) -> bool {
        *self == Self::default()
    }

    pub(crate) fn check(&self) -> Result<(), ReplicaRefusal> {
        let fits = |label: &String| (1..=Self::LABEL_MAX).contains(&label.len());
        match () {
            () if !self.spread_label.iter().all(fits) => Err(ReplicaRefusal::SpreadLabel),
            () if self.replace_after.is_some_and(|time| time.0 < 1_000) => Err(ReplicaRefusal::ReplaceAfter),
            () if self.rebuild_bandwidth == Some(Bytes(0)) => Err(ReplicaRefusal::Bandwidth),
            () => Ok(()),
        }
    }
}

/// Rules of the cluster for replacements and rebuilds.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct RepairPolicy {
    /// Absence after which a replica is replaced; at least 1 s.
    pub replace_after: RunningTime,
    /// Maximum number of rebuilds to one node, and from one node; others queue. From 1 to
    /// [`Self::REBUILDS_MAX`].
    pub rebuilds_per_node: u32,
    /// Limit of each volume's rebuilds in bytes per second.
    pub rebuild_bandwidth: Option<Bytes>,
}

impl RepairPolicy {
    /// Highest limit of rebuilds per node.
    pub const REBUILDS_MAX: u32 = 64;

    pub(crate) fn is_default(&self) -> bool {
        *self == Self::default()
    }

    pub(crate) fn check(&self) -> Result<(), ReplicaRefusal> {
        let Self { replace_after, rebuilds_per_node, rebuild_bandwidth } = *self;
        if !(1..=Self::REBUILDS_MAX).contains(&rebuilds_per_node) {
            return Err(ReplicaRefusal::Rebuilds);
        }
        ReplicaPolicy { replace_after: Some(replace_after), rebuild_bandwidth, ..ReplicaPolicy::default() }
            .check()
    }
}

impl Default for RepairPolicy {
    fn default() -> Self {
        Self { replace_after: RunningTime(10 * 60_000), rebuilds_per_node: 4, rebuild_bandwidth: None }
    }
}

/// Reason why a command about replicas is refused.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
#[serde(rename_all = "snake_case")]
pub enum ReplicaRefusal {
    /// More than [`Replication::COUNT_MAX`].
    #[error("spec.replicas is out of its range: it must be from 1 to {}", Replication::COUNT_MAX)]
    Count,
    /// Least number of in-sync replicas that the volume can never have.
    #[error("minInSync must be from 1 to the number of replicas, which is {replicas}: change one of the two")]
    MinInSync {
        /// Replicas of the volume.
        replicas: u8,
    },
    /// Label that no pool can have.
    #[error("the label to spread replicas by must have 1 to {} characters", ReplicaPolicy::LABEL_MAX)]
    SpreadLabel,
    /// Time that is too short.
    #[error("the time after which a replica is replaced must be at least 1s")]
    ReplaceAfter,
    /// Bandwidth of 0.
    #[error("a rebuild bandwidth of 0 would never end a rebuild: leave it out for no limit")]
    Bandwidth,
    /// Limit of rebuilds out of its range.
    #[error("the number of rebuilds per node must be from 1 to {}", RepairPolicy::REBUILDS_MAX)]
    Rebuilds,
    /// Lack of nodes for a new volume.
    #[error(
        "{wanted} replicas need {wanted} nodes, and {found} can take one: add nodes, or lower spec.replicas ({no_fit})"
    )]
    TooFewNodes {
        /// Replicas that are asked for.
        wanted: u8,
        /// Replicas that have a pool.
        found: u8,
        /// Reasons why the next one has none.
        no_fit: NoFit,
    },
    /// Volume without a mirror.
    #[error("volume {volume} has a single replica: raise spec.replicas first")]
    NotReplicated {
        /// The volume.
        volume: VolumeName,
    },
    /// Node without a replica of the volume.
    #[error(
        "node {node} holds no replica of volume {volume}: `kubectl basalt volume show {volume}` lists them"
    )]
    NoReplica {
        /// The volume.
        volume: VolumeName,
        /// The node.
        node: NodeName,
    },
    /// Move of a target that is not possible now.
    #[error("the target of volume {volume} cannot move: {why}")]
    CannotMove {
        /// The volume.
        volume: VolumeName,
        /// Cause and remedy.
        why: String,
    },
    /// Loss that is not certain, or a replica that cannot take over.
    #[error("no loss is accepted for volume {volume}: {why}")]
    CannotAccept {
        /// The volume.
        volume: VolumeName,
        /// Cause and remedy.
        why: String,
    },
}

impl ReplicaRefusal {
    pub(crate) fn kind(&self) -> RefusalKind {
        match self {
            Self::Count
            | Self::MinInSync { .. }
            | Self::SpreadLabel
            | Self::ReplaceAfter
            | Self::Bandwidth
            | Self::Rebuilds => RefusalKind::Invalid,
            Self::TooFewNodes { no_fit, .. } if no_fit.too_small + no_fit.near_full == 0 => {
                RefusalKind::NoPool
            }
            Self::TooFewNodes { .. } => RefusalKind::Exhausted,
            Self::NoReplica { .. } => RefusalKind::NotFound,
            Self::NotReplicated { .. } | Self::CannotMove { .. } | Self::CannotAccept { .. } => {
                RefusalKind::Precondition
            }
        }
    }
}
