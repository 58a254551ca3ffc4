//! End of an episode: the cluster must become whole by itself, and its copies must be equal.

use super::audit::{Image, check_hot_spots};
use super::everything::Objects;
use super::excuses::Damage;
use super::hosts::REGION_BYTES;
use super::volume::{Roles, node_number};
use super::world::World;
use crate::control::invariants::broken;
use crate::control::{node_name, pool_name};
use crate::data::volume::Ask;
use crate::event;
use crate::run::Violation;
use basalt_desired::MirrorPhase;
use basalt_model::{
    PoolHealth, ProblemReason, Replica, ReplicaRole, Snapshot, Volume, VolumeId, VolumeState,
};
use std::collections::BTreeSet;
use std::time::Duration;

/// Time in which the cluster must be whole after the last fault.
const RECOVERY_MAX: Duration = Duration::from_secs(120);

/// Time after which the administrator restarts a node whose disk has failed, and works again.
const RESTART_AFTER: Duration = Duration::from_secs(4);

/// Interval of looks at the cluster.
const LOOK: Duration = Duration::from_millis(100);

/// Comparisons, at growing intervals, until copies must be equal. Dirty regions are made equal in the
/// background.
const COMPARISONS_MAX: u32 = 8;

/// Rule that a cluster breaks by not becoming whole in time.
pub const REDUNDANCY: &str = "redundancy returns";

impl World {
    /// Waits for the end of all faults and repairs, and checks all data.
    pub(super) fn recover(&mut self) -> Result<(), Violation> {
        self.wait(RECOVERY_MAX, |world| world.faults.are_over(world.now()))?;
        event!("all faults are over");
        self.finish_actions()?;
        if !self.damage.failing.is_empty() {
            self.pass(RESTART_AFTER)?;
            for node in self.damage.failing.keys().copied().collect::<Vec<_>>() {
                // A pool may refuse changes until its machine has restarted, if it finds less than its cache
                // should have.
                self.end_node(node, self.damage.deceived.contains_key(&node));
                self.start_node(node);
            }
            self.pass(RESTART_AFTER)?;
        }
        self.expect_with(RECOVERY_MAX, REDUNDANCY, Self::unrepaired, Self::decide_doubts)?;
        self.decide_doubts();
        self.next_requests = None;
        self.compare_replicas()?;
        self.compare_snapshots()?;
        self.damage = Damage::default();
        for volume in &mut self.volumes {
            volume.repaired();
            volume.hosts.sweep(Some(volume.roles.target), Ask::Read);
        }
        self.check_access()?;
        self.expect_service(RECOVERY_MAX, "volumes are served again")?;
        self.expect(RECOVERY_MAX, "hosts see the size that was ordered", |world| {
            world.volumes.iter().find_map(|volume| {
                let (seen, ordered) =
                    (volume.hosts.volume.bytes.get(), world.state.volumes()[&volume.id].size.0);
                (seen != ordered).then(|| format!("{} has {seen} of {ordered} bytes", volume.name))
            })
        })?;
        self.expect(RECOVERY_MAX, REDUNDANCY, Self::restless)
    }

    /// Checks that the requests of the multipath hosts end in time, and a new write does.
    pub(super) fn expect_service(&mut self, limit: Duration, rule: &'static str) -> Result<(), Violation> {
        self.volumes.iter().for_each(|volume| volume.hosts.ask(Ask::Write { fua: false }));
        self.expect(limit, rule, |world| {
            world.volumes.iter().find_map(|volume| volume.hosts.multipath_waits())
        })
    }

    /// Waits until `obstacle` names none; `rule` is broken if that takes longer than `limit`.
    pub(super) fn expect(
        &mut self,
        limit: Duration,
        rule: &'static str,
        obstacle: impl Fn(&Self) -> Option<String>,
    ) -> Result<(), Violation> {
        self.expect_with(limit, rule, obstacle, |_| ())
    }

    /// Like [`Self::expect`], and acts at each look.
    pub(super) fn expect_with(
        &mut self,
        limit: Duration,
        rule: &'static str,
        obstacle: impl Fn(&Self) -> Option<String>,
        at_each_look: impl Fn(&mut Self),
    ) -> Result<(), Violation> {
        let end = self.now() + limit;
        while let Some(detail) = obstacle(self) {
            if self.now() >= end {
                tracing::debug!(state = ?self.state.volumes(), snapshots = ?self.state.snapshots());
                self.nodes.iter().for_each(|node| tracing::debug!(node.number, report = ?node.report()));
                return Err(broken(rule, format!("after {limit:?}, {detail}")));
            }
            self.volumes.iter().for_each(|volume| volume.hosts.connect());
            self.wake_hosts();
            at_each_look(self);
            self.pass(LOOK)?;
        }
        Ok(())
    }

    /// Names a repair or an order that is not finished.
    pub(super) fn unrepaired(&self) -> Option<String> {
        if self.control.leader().is_none() || !self.control.admin.is_idle() {
            return Some("the control plane does not answer".to_owned());
        }
        if let Some(edit) = self.objects.as_ref().and_then(Objects::unfinished) {
            return Some(edit);
        }
        if let Some(node) = self.administrator.losers.first() {
            return Some(format!("the copy that has lost a choice on node {node} is not in the trash"));
        }
        for volume in self.state.volumes().values() {
            let roles = Roles::new(volume.epoch, &volume.placement, volume.replication.as_ref());
            let grown = volume.replication.iter().all(|all| all.served_size == volume.spec.size);
            let counted = roles.replicas.len() == usize::from(volume.spec.replicas);
            let expected = if self.is_former(volume) { VolumeState::Released } else { VolumeState::Online };
            let mut due = Roles { replicas: roles.replicas.clone(), ..roles };
            due.replicas.retain(|node, _| !self.stays_blank(volume, *node));
            if volume.state != expected || !grown || !counted || !self.is_placed(&due) {
                return Some(format!("{} is {:?} with {roles:?}, grown: {grown}", volume.name, volume.state));
            }
        }
        for volume in self.volumes.iter().filter(|volume| volume.roles.version.is_some()) {
            let calm = volume.mirror.as_ref().is_some_and(|mirror| {
                (mirror.epoch, Some(mirror.stored_version)) == (volume.roles.epoch, volume.roles.version)
                    && self.state.volumes().get(&volume.id).is_some_and(|known| known.epoch == mirror.epoch)
                    && mirror.phase == MirrorPhase::Serving
                    && mirror.request.is_none()
            });
            if !calm {
                return Some(format!("{} has {:?}", volume.name, volume.mirror));
            }
        }
        for snapshot in self.state.snapshots().values() {
            let roles = Roles::new(snapshot.epoch, &snapshot.placement, snapshot.replication.as_ref());
            let counted = self.state.volumes().get(&snapshot.source).is_none_or(|source| {
                // One copy lies beside each replica of its volume, and any other beside a clone.
                let clones =
                    self.state.volumes().values().filter(|clone| clone.restored_from == Some(snapshot.id));
                let allowed: Vec<_> = clones.chain([source]).flat_map(|volume| volume.placements()).collect();
                (self.is_apart(source) && snapshot.placements().count() == 1)
                    || self.makes_up_for_missing(snapshot, source)
                    || (source.placements().all(|at| snapshot.placements().any(|copy| copy == at))
                        && snapshot.placements().all(|copy| allowed.contains(&copy)))
            });
            if snapshot.state != VolumeState::Online || !counted || !self.is_placed(&roles) {
                return Some(format!("{} is {:?} with {roles:?}", snapshot.name, snapshot.state));
            }
        }
        self.living()
            .into_iter()
            .find_map(|node| self.disorder(node).map(|detail| format!("node {node} {detail}")))
            .or_else(|| self.unbalanced())
            .or_else(|| super::encryption::unfinished(&self.state))
            .or_else(|| super::upgrade::expired_key(&self.state))
    }

    fn is_former(&self, volume: &Volume) -> bool {
        self.objects.is_some() && volume.name.as_str() == format!("former-{}", volume.id)
    }

    /// Returns true for a volume without a mirror that a restore has brought back from the trash. Its
    /// snapshots may have moved meanwhile, and they follow only a mirror.
    fn is_apart(&self, source: &Volume) -> bool {
        source.replication.is_none() && self.administrator.forgotten_trash.contains(&source.id)
    }

    /// Returns true for a copy of discarded content that was gone before a restore listed it again. It may
    /// have been the last one in sync, so it is not replaced until a person adopts the volume and chooses.
    fn stays_missing(&self, volume: &Volume, node: usize) -> bool {
        self.is_former(volume)
            && self.administrator.gone_copies.contains(&(volume.id, node))
            && volume.replication.as_ref().is_none_or(|all| {
                // No replica is shown as in sync while the set is unverified.
                all.as_shown(volume.epoch).members().next().is_none()
                    && all.on(&node_name(node)).is_some_and(Replica::is_lost)
            })
    }

    /// Returns true for such a copy after a recovery from the disks, which lists it as out of sync. It is not
    /// rebuilt while the volume says that it waits for that choice.
    fn stays_blank(&self, volume: &Volume, node: usize) -> bool {
        self.is_former(volume)
            && self.administrator.gone_copies.contains(&(volume.id, node))
            && volume.replication.as_ref().is_some_and(|all| {
                all.misplaced.as_ref().is_some_and(|it| it.reason == ProblemReason::SetUnverified)
                    && all.on(&node_name(node)).is_some_and(|copy| copy.role == ReplicaRole::OutOfSync)
            })
    }

    /// Returns true if a replica of `source` stays missing, and its snapshot has enough copies all the same,
    /// with one beside each other replica. Copies elsewhere are kept until the volume is whole.
    fn makes_up_for_missing(&self, snapshot: &Snapshot, source: &Volume) -> bool {
        let (missing, left): (Vec<_>, Vec<_>) =
            source.placements().partition(|at| self.stays_missing(source, node_number(&at.node)));
        source.replication.is_some()
            && !missing.is_empty()
            && left.into_iter().all(|at| snapshot.placements().any(|copy| copy == at))
            && snapshot.placements().count() >= usize::from(source.spec.replicas)
    }

    fn is_placed(&self, roles: &Roles) -> bool {
        roles.replicas.iter().all(|(node, role)| {
            *role == ReplicaRole::InSync
                && self.faults.lost != Some(*node)
                && self.users.drained != Some(*node)
        })
    }

    /// Lists the volumes and snapshots in a node's pool, with those in its trash. `None` if it is not open.
    pub(super) fn held_by(&self, node: usize) -> Option<BTreeSet<VolumeId>> {
        let pool = self.nodes[node].agent()?.pool(pool_name().as_str())?;
        Some(pool.volumes().into_iter().map(|(id, _)| id).collect())
    }

    /// Says how a node differs from the committed state: it must hold its copies, and no others.
    fn disorder(&self, node: usize) -> Option<String> {
        let name = node_name(node);
        let known = self.state.nodes().get(&name).and_then(|node| node.pool(&pool_name()));
        let Some(held) = self
            .held_by(node)
            .filter(|_| self.is_heard(node) && known.is_some_and(|pool| pool.health == PoolHealth::Online))
        else {
            return Some(format!("is not in service: {known:?}"));
        };
        let snapshots = self.state.snapshots_on(&name).map(|snapshot| snapshot.id);
        // Users of objects keep the default retention. All others wait for the end of a short one.
        let trash =
            self.state.trash().on(&name).filter(|entry| self.objects.is_some() && entry.purge.is_none());
        let volumes = self
            .state
            .volumes_on(&name)
            .filter(|volume| held.contains(&volume.id) || !self.stays_missing(volume, node))
            .map(|volume| volume.id);
        let wanted: BTreeSet<VolumeId> =
            volumes.chain(snapshots).chain(trash.map(|entry| entry.id())).collect();
        (held != wanted).then(|| format!("holds {held:?}, not {wanted:?}"))
    }

    pub(super) fn restless(&self) -> Option<String> {
        let auditing = (!self.audits.is_empty()).then(|| "a member cannot be read".to_owned());
        auditing
            .or_else(|| self.volumes.iter().find_map(|volume| volume.hosts.waits()))
            .or_else(|| self.unrepaired())
    }

    fn compare_replicas(&mut self) -> Result<(), Violation> {
        for index in 0..self.volumes.len() {
            for comparison in 1.. {
                self.pass(LOOK * (1 << comparison))?;
                self.expect(RECOVERY_MAX, REDUNDANCY, Self::restless)?;
                let volume = &self.volumes[index];
                match self.common_image(volume.id, &volume.roles.members())? {
                    Ok(_) => break,
                    Err(_) if comparison < COMPARISONS_MAX => {}
                    Err(detail) => {
                        return Err(broken(
                            "replicas are equal at rest",
                            format!("{}: {detail}", self.volumes[index].name),
                        ));
                    }
                }
            }
        }
        Ok(())
    }

    fn compare_snapshots(&mut self) -> Result<(), Violation> {
        for known in self.users.snapshots.clone() {
            let Some(snapshot) = self.state.snapshot_named(&known.name) else { continue };
            let holders =
                Roles::new(snapshot.epoch, &snapshot.placement, snapshot.replication.as_ref()).members();
            let violation = |rule, detail| broken(rule, format!("{}: {detail}", known.name));
            let image = self
                .common_image(snapshot.id, &holders)?
                .map_err(|detail| violation("copies of a snapshot are equal", detail))?;
            check_hot_spots(
                &image,
                known.block_bytes,
                |_| false,
                |block, stamp| {
                    known
                        .holding
                        .borrow_mut()
                        .saw(block, stamp)
                        .map_err(|wrong| format!("block {block} is {stamp:?}: {wrong:?}"))
                },
            )
            .map_err(|detail| violation("a snapshot is of one moment", detail))?;
        }
        Ok(())
    }

    /// Reads the copies on these nodes. Gives their content, or says where they differ.
    fn common_image(
        &mut self,
        id: VolumeId,
        nodes: &BTreeSet<usize>,
    ) -> Result<Result<Image, String>, Violation> {
        let reads: Vec<_> = nodes.iter().map(|node| self.read_copy(*node, id, REGION_BYTES / 2)).collect();
        self.wait(RECOVERY_MAX, |_| reads.iter().flatten().all(|read| read.is_done()))?;
        let mut common: Option<Image> = None;
        for (node, read) in nodes.iter().zip(reads) {
            let Some(image) = read.and_then(|mut read| read.take_output()?) else {
                return Ok(Err(format!("the copy on node {node} cannot be read")));
            };
            if let Some(sector) = common.and_then(|common| first_difference(&common, &image)) {
                return Ok(Err(format!("of {nodes:?}, node {node} differs at sector {sector}")));
            }
            common = Some(image);
        }
        Ok(common.ok_or_else(|| "there is no copy".to_owned()))
    }
}

/// Number of the first sector that differs, or that only one image has.
fn first_difference(one: &Image, other: &Image) -> Option<usize> {
    let [one, other] =
        [one, other].map(|image| image.iter().flat_map(|(_, part)| part.chunks(512)).map(Some).chain([None]));
    one.zip(other).position(|(one, other)| one != other)
}
