//! One replica in the form that unreplicated and replicated sets share, and what statuses and commands say
//! about replicas.

use super::{
    Lifecycle, Need, Replica, Replication, Snapshot, Volume, VolumeHealth, VolumeObserved, VolumeState,
};
use crate::ids::{Bytes, PoolName};
use crate::nodes::{Drain, Node, Placement, Problem, ProblemReason};
use basalt_desired::{IntegrityReport, ReplicaRole};
use basalt_ids::{ReplicaId, SetVersion};
use std::borrow::Borrow;

/// One replica of a [`ReplicaSet`](crate::ReplicaSet).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ReplicaView<'a> {
    /// Number within the volume.
    pub id: ReplicaId,
    /// Node and pool of its data.
    pub placement: &'a Placement,
    /// One word for its role and health.
    pub state: ReplicaState,
    /// Role in the set, whatever its health.
    pub role: ReplicaRole,
    /// Membership of the in-sync set, in service or not.
    pub in_sync: bool,
    /// Last set version that had it as a member, if it was dropped.
    pub in_sync_until: Option<SetVersion>,
    /// True if its node is the target.
    pub is_target: bool,
    /// Progress of its rebuild.
    pub rebuild_percent: Option<u8>,
    /// Problem of the replica.
    pub message: Option<&'a str>,
    /// True while its node has it in service, in sync or not.
    pub is_online: bool,
    /// True once its data was reported to exist.
    pub(crate) provisioned: bool,
    /// Last report of its node.
    pub(crate) observed: Option<&'a VolumeObserved>,
}

impl<'a> ReplicaView<'a> {
    pub(crate) fn is_lost(self) -> bool {
        self.state == ReplicaState::Faulted
    }

    /// Returns the bytes that it maps in its pool; 0 without a report.
    pub(crate) fn mapped(self) -> Bytes {
        self.observed.and_then(|observed| observed.allocated).unwrap_or_default()
    }

    pub(crate) fn integrity(self) -> Option<&'a IntegrityReport> {
        self.observed?.integrity.as_ref()
    }
}

/// One word for the role and health of a replica.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ReplicaState {
    /// Being created.
    Creating,
    /// In sync and in service.
    Online,
    /// In sync and in service, and to be removed.
    Leaving,
    /// Being brought in sync.
    Rebuilding,
    /// Waiting for its rebuild.
    OutOfSync,
    /// On a node or pool that cannot be reached.
    Unknown,
    /// Lost.
    Faulted,
}

impl ReplicaState {
    /// Returns true for a replica that is in sync and in service.
    pub fn is_usable(self) -> bool {
        matches!(self, Self::Online | Self::Leaving)
    }
}

impl VolumeState {
    /// Returns true if hosts can use the volume.
    pub fn is_served(&self) -> bool {
        matches!(self, Self::Online | Self::Degraded { .. })
    }
}

impl Volume {
    /// Returns true if it has or wants a mirror.
    pub fn is_replicated(&self) -> bool {
        self.is_mirrored() || self.spec.replicas > 1
    }

    /// Returns the number of replicas that are in sync and in service.
    pub fn in_sync_count(&self) -> usize {
        self.replica_views().filter(|view| view.state.is_usable()).count()
    }

    /// Returns all replicas, ascending by id.
    pub fn replica_views(&self) -> impl Iterator<Item = ReplicaView<'_>> {
        self.replicas().all()
    }
}

impl Snapshot {
    /// Returns the replicas that have yet to be copied from the holders.
    pub fn incomplete_copies(&self) -> impl Iterator<Item = &Replica> {
        let copies = self.replication.iter().flat_map(|set| &set.replicas);
        copies.filter(|copy| self.taken_at.is_some() && !copy.role.is_member())
    }

    /// Returns the progress of the incomplete replicas in words; `None` without one.
    pub fn copy_progress(&self) -> Option<String> {
        let words = |copy: &Replica| match (copy.trouble(), copy.progress) {
            (Some(trouble), _) => format!("{} ({trouble})", copy.node()),
            (None, Some(percent)) => format!("{} ({percent}%)", copy.node()),
            (None, None) => format!("{} (queued)", copy.node()),
        };
        let copies: Vec<_> = self.incomplete_copies().map(words).collect();
        (!copies.is_empty()).then(|| format!("being copied to {}", copies.join(", ")))
    }

    /// Returns true if a pool may have the only good copy of a block: the other holders are away, or have bad
    /// blocks that are not bad everywhere. This estimate is for messages; the scheduler decides by the
    /// reports of the replicas, which clients do not get.
    pub fn awaits_repair_from(&self, pool: &Placement) -> bool {
        let Some(found) = &self.integrity else { return false };
        let lacks_blocks = |holder: ReplicaView<'_>| {
            found.damage.iter().any(|it| it.node == holder.placement.node && it.blocks > found.lost)
        };
        let others = || self.replicas().members().filter(|it| it.placement != pool);
        self.replicas().is_held_in(pool)
            && others().any(lacks_blocks)
            && others().all(|it| lacks_blocks(it) || !it.is_online)
    }
}

impl Node {
    /// Names the part that its drains empty: `node n1`, or `pool p of node n1` if only pools are drained.
    pub fn drained_part(&self) -> String {
        let pools = self.drains.iter().map(|drain| match drain {
            Drain::Pool(pool) => Some(pool.as_str()),
            Drain::Targets | Drain::Node => None,
        });
        match pools.collect::<Option<Vec<_>>>().as_deref() {
            None | Some([]) => format!("node {}", self.name),
            Some([pool]) => format!("pool {pool} of node {}", self.name),
            Some(pools) => format!("pools {} of node {}", pools.join(", "), self.name),
        }
    }

    /// Returns the names of the volumes and snapshots that its drains have not moved, in two lists: those
    /// that must move, and unreplicated volumes, which a drain of targets leaves.
    pub fn undrained(
        &self,
        volumes: &[impl Borrow<Volume>],
        snapshots: &[impl Borrow<Snapshot>],
    ) -> (Vec<String>, Vec<String>) {
        let drained = |placement: &Placement| placement.node == self.name && self.is_drained(&placement.pool);
        let (mut moving, mut staying) = (Vec::new(), Vec::new());
        for volume in each::<Volume>(volumes) {
            let serves = volume.placement.node == self.name && volume.lifecycle == Lifecycle::Active;
            if volume.placements().any(drained) {
                moving.push(volume.name.to_string());
            } else if serves && self.drains.contains(&Drain::Targets) {
                let list = if volume.spec.replicas > 1 { &mut moving } else { &mut staying };
                list.push(volume.name.to_string());
            }
        }
        for snapshot in each::<Snapshot>(snapshots).filter(|snapshot| snapshot.placements().any(drained)) {
            moving.push(format!("snapshot {}", snapshot.name));
        }
        (moving, staying)
    }

    /// Returns the volumes and snapshots that its drains cannot move now, each as its name with the reason.
    pub fn drain_obstacles(
        &self,
        volumes: &[impl Borrow<Volume>],
        snapshots: &[impl Borrow<Snapshot>],
    ) -> Vec<String> {
        const AWAITED: &str = "this pool may have the only good copy of a block, and must be readable for the \
            repair. If its disk is lost, delete the snapshot, or take the pool out of service and abandon it \
            (docs/operate/disks.md)";
        let drained =
            |placement: &&Placement| placement.node == self.name && self.is_drained(&placement.pool);
        let of_volume = |volume: &Volume| match volume.placements().find(drained) {
            Some(at) if volume.is_pinned_in(self, &at.pool) => Some(format!(
                "it is pinned to this node, and moves only with `kubectl basalt drain {} --pool {}`",
                at.node, at.pool
            )),
            Some(_) => outage(&volume.state).or_else(|| volume.replicas().obstacle(self)),
            None => match &volume.state {
                VolumeState::Degraded { message, .. } if self.lacks_successor(volume) => {
                    Some(message.clone())
                }
                _ => None,
            },
        };
        let volumes = each::<Volume>(volumes)
            .filter_map(|volume| Some(format!("{}: {}", volume.name, of_volume(volume)?)));
        let snapshots = each::<Snapshot>(snapshots).filter_map(|snapshot| {
            let placement = snapshot.placements().find(drained)?;
            let why = outage(&snapshot.state).or_else(|| snapshot.replicas().obstacle(self));
            let why = snapshot.awaits_repair_from(placement).then(|| AWAITED.to_owned()).or(why)?;
            Some(format!("snapshot {}: {why}", snapshot.name))
        });
        volumes.chain(snapshots).collect()
    }

    /// Returns true if a volume's target is to leave this node, and no other replica can take over.
    fn lacks_successor(&self, volume: &Volume) -> bool {
        self.drains.contains(&Drain::Targets)
            && volume.placement.node == self.name
            && !volume.replicas().suffices(Need::Redundancy(2), |_| true)
    }

    /// Describes each evacuation and each replacement of a disk, with what a person has to do.
    pub fn disk_notices(
        &self,
        volumes: &[impl Borrow<Volume>],
        snapshots: &[impl Borrow<Snapshot>],
    ) -> Vec<Problem> {
        let notice = |pool: &PoolName| {
            let left = || self.left_in(pool, volumes, snapshots);
            let replacement =
                self.replacements.get(pool).and_then(|one| self.replacement_notice(pool, one, left));
            replacement.or_else(|| self.evacuation_notice(pool, self.evacuations.get(pool)?, left))
        };
        self.spec.pools.keys().filter_map(notice).collect()
    }

    /// Returns the number of volumes and snapshots in a drained pool, and one reason why some cannot move.
    fn left_in(
        &self,
        pool: &PoolName,
        volumes: &[impl Borrow<Volume>],
        snapshots: &[impl Borrow<Snapshot>],
    ) -> (usize, Option<String>) {
        let here = |at: &Placement| at.node == self.name && at.pool == *pool;
        let volumes: Vec<_> = each::<Volume>(volumes).filter(|one| one.placements().any(here)).collect();
        let snapshots: Vec<_> =
            each::<Snapshot>(snapshots).filter(|one| one.placements().any(here)).collect();
        (volumes.len() + snapshots.len(), self.drain_obstacles(&volumes, &snapshots).into_iter().min())
    }
}

/// Returns the records of a list that owns or shares them.
fn each<'a, T: 'a>(records: &'a [impl Borrow<T>]) -> impl Iterator<Item = &'a T> {
    records.iter().map(Borrow::borrow)
}

impl Replication {
    /// Returns the reason why a replica cannot move or return to the in-sync set.
    pub fn obstacle(&self) -> Option<String> {
        // A shared zone or a pool that is filling up does not block a replica.
        let blocks = |problem: &&Problem| {
            [ProblemReason::NoPoolFits, ProblemReason::HostLacksPath, ProblemReason::AwaitingRepair]
                .contains(&problem.reason)
        };
        let misplaced = self.misplaced.as_ref().filter(blocks).map(|problem| problem.message.clone());
        let mut others = self.replicas.iter().filter(|replica| !replica.role.is_member());
        misplaced.or_else(|| {
            others.find_map(|copy| Some(format!("the replica on node {}: {}", copy.node(), copy.trouble()?)))
        })
    }
}

/// Reason why no replica can be read. A failover is transient, and does not count.
fn outage(state: &VolumeState) -> Option<String> {
    match state {
        VolumeState::Unavailable { reason, message } if *reason != ProblemReason::FailingOver => {
            Some(message.clone())
        }
        VolumeState::Faulted { message, .. } => Some(message.clone()),
        _ => None,
    }
}

impl Replica {
    pub(crate) fn view(&self, target: Option<ReplicaId>) -> ReplicaView<'_> {
        let failure = self.failure.as_ref();
        let (state, message) = match (&self.health, self.role) {
            (VolumeHealth::Creating, _) => (ReplicaState::Creating, None),
            (VolumeHealth::Unavailable { message, .. }, _) => (ReplicaState::Unknown, Some(message)),
            (VolumeHealth::Faulted { message, .. }, _) => (ReplicaState::Faulted, Some(message)),
            (VolumeHealth::Online, ReplicaRole::InSync) => (ReplicaState::Online, failure),
            (VolumeHealth::Online, ReplicaRole::Leaving) => (ReplicaState::Leaving, failure),
            (VolumeHealth::Online, ReplicaRole::Rebuilding) => (ReplicaState::Rebuilding, failure),
            (VolumeHealth::Online, ReplicaRole::OutOfSync) => (ReplicaState::OutOfSync, failure),
        };
        ReplicaView {
            id: self.id,
            placement: &self.placement,
            state,
            role: self.role,
            in_sync: self.role.is_member(),
            in_sync_until: self.in_sync_until,
            is_target: target == Some(self.id),
            rebuild_percent: self.progress.filter(|_| state == ReplicaState::Rebuilding),
            message: message.map(String::as_str),
            is_online: self.is_online(),
            provisioned: self.internal.provisioned,
            observed: self.internal.observed.as_deref(),
        }
    }
}
