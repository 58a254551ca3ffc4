//! Actions of users. They go through the control plane, which may refuse them.

use super::access::{REGISTRANT, host_nqn};
use super::hosts::Hosts;
use super::squeeze::squeeze;
use super::volume::{Volume, node_number};
use super::world::{World, pick};
use crate::blocks::Blocks;
use crate::control::world::Caller;
use crate::control::{Event, node_name, pool_name};
use crate::data::volume::HostVolume;
use crate::holding::Shared;
use crate::run::Violation;
use basalt_clock::Random;
use basalt_model::{
    AllowedHosts, Bytes, Drain, IoLimits, Mutation, ObjectUid, Placement, Quotas, ReclaimPolicy,
    RepairPolicy, ReplicaPolicy, RunningTime, Selector, SnapshotName, VolumeChange, VolumeName, VolumeSpec,
    VolumeState,
};
use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

const MIB: u64 = 1 << 20;

/// Size up to which a volume grows.
const VOLUME_BYTES_MAX: u64 = 3 * MIB;

/// Most snapshots at a time. The oldest is deleted to make room.
const SNAPSHOTS_MAX: usize = 2;

/// Time in which a control plane without faults answers.
const ANSWER_MAX: Duration = Duration::from_secs(60);

/// Action of a user.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Action {
    /// Change of the number of replicas.
    Count,
    /// Change to this number of replicas.
    Replicas(u8),
    /// Planned move of the target.
    Move,
    /// Drain of a node, until the next one.
    Drain,
    Grow,
    Snapshot,
    DeleteSnapshot,
    /// New volume from a snapshot. Its origin is deleted an episode or two later.
    Restore,
    /// Thick volume that takes the free space of a node's pool, until the episode ends.
    FillPool,
}

impl Action {
    /// Actions of random episodes, the frequent ones repeated.
    pub(super) const RANDOM: &[Self] = &[
        Self::Count,
        Self::Count,
        Self::Move,
        Self::Move,
        Self::Drain,
        Self::Grow,
        Self::Snapshot,
        Self::Snapshot,
        Self::DeleteSnapshot,
        Self::Restore,
        Self::FillPool,
    ];
}

/// Snapshot that was asked for.
#[derive(Clone)]
pub(super) struct Snapshot {
    pub(super) name: SnapshotName,
    pub(super) holding: Shared,
    pub(super) block_bytes: u64,
    /// Number of copies that it is meant to have: the last replica count of its volume.
    pub(super) copies: Option<u8>,
    /// Volume that it is of, until it is taken.
    origin: Option<Rc<HostVolume>>,
}

impl Snapshot {
    pub(super) fn is_taken(&self) -> bool {
        self.origin.is_none()
    }
}

/// Wishes of users.
#[derive(Default)]
pub(super) struct Users {
    /// Volume that was asked for and is not in use yet, with the content that it begins with.
    pub(super) awaited: Option<(VolumeName, Option<Shared>)>,
    /// Content of that volume, if hosts have used it before.
    pub(super) returning: Option<Rc<HostVolume>>,
    /// Former content of each volume that was reverted.
    pub(super) kept: BTreeMap<VolumeName, Rc<HostVolume>>,
    /// Number of names that were given.
    pub(super) names: u64,
    pub(super) snapshots: Vec<Snapshot>,
    /// Node that all replicas must leave.
    pub(super) drained: Option<usize>,
    /// Node whose disk reports its wear.
    pub(super) worn: Option<usize>,
    /// Limits of new volumes.
    pub(super) limits: IoLimits,
    /// `minInSync` of new volumes, as far as they have the replicas.
    pub(super) min_in_sync: Option<u32>,
    /// Quotas that were last asked for.
    pub(super) quotas: Option<Quotas>,
    fillers: Vec<VolumeName>,
    /// Specification of the volume that was deleted last in order to be brought back.
    trashed: Option<VolumeSpec>,
}

impl Users {
    pub(super) fn name(&mut self, kind: &str) -> String {
        self.names += 1;
        format!("{kind}-{}", self.names)
    }
}

impl World {
    pub(super) fn create_first_volume(&mut self) {
        let policy = RepairPolicy {
            replace_after: RunningTime(pick(&mut self.random, &[2_000, 8_000, 20_000])),
            rebuilds_per_node: pick(&mut self.random, &[1, 4]),
            rebuild_bandwidth: pick(&mut self.random, &[None, None, Some(Bytes(MIB))]),
        };
        self.order(Mutation::SetRepairPolicy { policy });
        self.order(Mutation::Balance(basalt_model::BalanceRequest::EvacuateDisks(false)));
        self.order(Mutation::SetRetention { retention: RunningTime(0) });
        let (size, replicas) = (MIB, pick(&mut self.random, &[1, 2, 3, 3, 3]));
        let thin = self.random.chance(2, 3);
        let selector = Selector { preferred: Some(node_name(0)), ..Selector::default() };
        self.users.awaited =
            Some((self.create("volume", VolumeSpec { thin, selector, ..spec(size, replicas) }), None));
    }

    /// Acts on the volume at which episodes aim, or on `node`.
    pub(super) fn act(&mut self, action: Action, node: usize) {
        let volume = &self.state.volumes()[&self.subject().id];
        let (name, size, count) = (volume.name.clone(), volume.spec.size, volume.spec.replicas);
        let update = |change| Mutation::UpdateVolume { name: name.clone(), uid: None, change };
        match action {
            Action::Count => {
                let others: Vec<u8> = [1, 2, 3, 3, 3].into_iter().filter(|other| *other != count).collect();
                let replicas = Some(pick(&mut self.random, &others));
                self.order(update(VolumeChange { replicas, ..VolumeChange::default() }));
            }
            Action::Replicas(count) => {
                self.order(update(VolumeChange { replicas: Some(count), ..VolumeChange::default() }))
            }
            Action::Move => {
                let to = (node != self.subject().roles.target).then(|| node_name(node));
                self.order(Mutation::MoveTarget { name, to });
            }
            Action::Drain => {
                self.end_drain();
                if self.has_spare_node() {
                    self.users.drained = Some(node);
                    self.order(Mutation::SetDrain {
                        node: node_name(node),
                        drain: Drain::Node,
                        active: true,
                    });
                }
            }
            Action::Grow => self.order(update(VolumeChange {
                size: Some(Bytes((size.0 + MIB).min(VOLUME_BYTES_MAX))),
                ..VolumeChange::default()
            })),
            Action::Snapshot => self.take_snapshot(name),
            Action::DeleteSnapshot => self.delete_snapshot(),
            Action::Restore => self.restore(size),
            Action::FillPool => self.fill_pool(node),
        }
    }

    pub(super) fn end_drain(&mut self) {
        if let Some(node) = self.users.drained.take() {
            self.order(Mutation::SetDrain { node: node_name(node), drain: Drain::Node, active: false });
        }
    }

    /// Tells oracles of the snapshots that raft has committed.
    pub(super) fn follow_snapshots(&mut self) {
        for known in &mut self.users.snapshots {
            let Some(snapshot) = self.state.snapshot_named(&known.name) else { continue };
            if let Some(source) = self.state.volumes().get(&snapshot.source) {
                known.copies = Some(source.spec.replicas);
            }
            let taken = snapshot.state == VolumeState::Online;
            if let Some(origin) = known.origin.take_if(|_| taken) {
                origin.tell(|oracle| oracle.snapshot_reported(&known.holding));
            }
        }
    }

    /// Empties the pools that were filled, and waits for the answers to all actions.
    pub(super) fn finish_actions(&mut self) -> Result<(), Violation> {
        for name in self.users.fillers.clone() {
            self.delete(name, RunningTime(0));
        }
        self.await_answers()?;
        // A filler can still move while its deletion waits behind other requests.
        self.users.fillers.clear();
        self.users.awaited.take_if(|(name, _)| self.state.volume_named(name).is_none());
        self.users.snapshots.retain(|known| self.state.snapshot_named(&known.name).is_some());
        Ok(())
    }

    pub(super) fn await_answers(&mut self) -> Result<(), Violation> {
        self.expect(ANSWER_MAX, "users are answered", |world| {
            let queued = world.control.admin.queue.front().map(|first| format!("{first:?} waits"));
            queued.or_else(|| world.objects.as_ref()?.unanswered())
        })
    }

    /// Stops the hosts of the volume at which episodes aim, and deletes it for a time.
    pub(super) fn trash(&mut self) -> Result<(), Violation> {
        self.next_requests = None;
        self.expect(ANSWER_MAX, "volumes are served again", |world| world.subject().hosts.waits())?;
        let volume = &self.state.volumes()[&self.subject().id];
        let checksums = Some(volume.spec.has_checksums());
        self.users.trashed =
            Some(VolumeSpec { source: None, ..volume.spec.clone() }.with_checksums(checksums));
        self.subject().hosts.set_paths(&BTreeMap::new());
        let (name, kept) = (volume.name.clone(), volume.kept().and_then(|id| self.state.volumes().get(&id)));
        kept.into_iter().for_each(|kept| self.control.oracle.deletion_asked(&kept.name));
        self.delete(name, RunningTime(600_000));
        self.await_answers()
    }

    /// Brings that volume back. Its hosts connect anew: they have given it up as deleted.
    pub(super) fn restore_volume(&mut self) -> Result<(), Violation> {
        let (id, name) = (self.subject().id, self.subject().name.clone());
        let spec = self.users.trashed.take().expect("a script deletes first");
        // A return is refused while a pool is away.
        self.wait(ANSWER_MAX, |world| world.faults.are_over(world.now()))?;
        self.administrator.expiries.return_asked(id);
        self.order(Mutation::CreateVolume { name, uid: None, adopt: Some(id), spec });
        self.expect(ANSWER_MAX, "a volume comes back from the trash", |world| {
            let state = world.state.volumes().get(&id).map(|volume| &volume.state);
            (state != Some(&VolumeState::Online)).then(|| format!("it is {state:?}"))
        })?;
        let Volume { hosts: former, roles, .. } = self.subject();
        let hosts =
            Hosts::new(Rc::clone(&former.volume), self.host_handles.clone(), self.address(roles.target));
        hosts.block_bytes.set(former.block_bytes.get());
        hosts.set_paths(&self.paths(roles));
        former.set_paths(&BTreeMap::new());
        self.volumes.last_mut().expect("the subject is the last volume").hosts = hosts;
        self.next_requests = Some(self.now());
        Ok(())
    }

    /// Deletes the oldest volume. Its hosts must be idle.
    pub(super) fn delete_volume(&mut self) {
        let volume = self.volumes.remove(0);
        self.control.tally.operations += volume.hosts.volume.made.get();
        self.delete(volume.name, RunningTime(0));
    }

    pub(super) fn delete_all(&mut self) {
        while !self.volumes.is_empty() {
            self.delete_volume();
        }
        self.delete_snapshots();
    }

    pub(super) fn delete_snapshots(&mut self) {
        for known in std::mem::take(&mut self.users.snapshots) {
            self.order(Mutation::DeleteSnapshot { name: known.name, uid: None });
        }
    }

    /// Asks for a snapshot of a volume in use, and tells its oracle.
    pub(super) fn order_snapshot(&mut self, name: SnapshotName, uid: Option<ObjectUid>, volume: VolumeName) {
        let known = self.volumes.iter().find(|known| known.name == volume).expect("the volume is in use");
        let hosts = Rc::clone(&known.hosts);
        let Some(holding) = hosts.volume.tell(Blocks::snapshot_ordered) else { return };
        self.order(Mutation::CreateSnapshot { name: name.clone(), uid, volume, adopt: None });
        let (block_bytes, origin) = (hosts.block_bytes.get(), Some(Rc::clone(&hosts.volume)));
        self.users.snapshots.push(Snapshot { name, holding, block_bytes, copies: None, origin });
    }

    fn take_snapshot(&mut self, volume: VolumeName) {
        let name = SnapshotName::new(self.users.name("snapshot")).expect("a valid name");
        self.order_snapshot(name, None, volume);
        if self.users.snapshots.len() > SNAPSHOTS_MAX {
            self.delete_snapshot();
        }
    }

    fn delete_snapshot(&mut self) {
        if let Some(oldest) = self.users.snapshots.first() {
            self.order(Mutation::DeleteSnapshot { name: oldest.name.clone(), uid: None });
        }
    }

    fn restore(&mut self, size: Bytes) {
        let taken = self.users.snapshots.iter().rfind(|known| known.origin.is_none()).cloned();
        let Some(source) = taken.filter(|_| self.users.awaited.is_none() && self.volumes.len() < 2) else {
            return;
        };
        let spec = VolumeSpec {
            thin: true,
            source: Some(source.name),
            ..spec(size.0, pick(&mut self.random, &[1, 2, 3, 3]))
        };
        self.users.awaited = Some((self.create("volume", spec), Some(source.holding)));
    }

    fn fill_pool(&mut self, node: usize) {
        let Some(pool) = self.nodes[node].agent().and_then(|agent| agent.pool(pool_name().as_str())) else {
            return;
        };
        let selector = Selector { node: Some(node_name(node)), ..Selector::default() };
        // The rest is about the 5 % that first writes do not get.
        let mut size = pool.free().saturating_sub(pool.reserved());
        if pool.reserved() > 0 {
            // The control plane guarantees each snapshot of a thick volume its whole size.
            let room = self.state.room(&Placement { node: node_name(node), pool: pool_name() });
            size = size.min(room.map_or(size, |room| room.for_guarantee().0));
            if let Some((handle, agent)) = self.nodes[node].handle().zip(self.nodes[node].agent()) {
                drop(handle.spawn(squeeze(handle.clone(), agent)));
                self.fleet.poke(self.nodes[node].machine);
            }
        }
        let size = size / MIB * MIB;
        let name = self.create("filler", VolumeSpec { selector, ..spec(size, 1) });
        self.users.fillers.push(name);
        self.control.tally.fault("full pool", 1);
        self.damage.full.insert(node);
    }

    /// Watches the pools that fillers move to. A drain moves a filler like any other volume, and it may fill
    /// its new pool too.
    pub(super) fn follow_fillers(&mut self) {
        let fillers = self.users.fillers.iter().filter_map(|name| self.state.volume_named(name));
        let pools = fillers.flat_map(|filler| filler.placements());
        self.damage.full.extend(pools.map(|pool| node_number(&pool.node)));
    }

    pub(super) fn create(&mut self, kind: &str, spec: VolumeSpec) -> VolumeName {
        let name = VolumeName::new(self.users.name(kind)).expect("a valid name");
        let checksums = (!self.has_checksums).then_some(false);
        let policy = basalt_model::VolumePolicy {
            limits: self.users.limits,
            min_in_sync: self.users.min_in_sync.filter(|least| *least <= spec.replicas.into()),
            // Hosts choose FUA for some writes, so the cache exercises both kinds. Earlier levels refuse it.
            unsafe_write_cache: self.state.level() >= basalt_model::FeatureLevel::WRITE_CACHE,
            ..spec.policy()
        };
        let spec = VolumeSpec { encrypted: self.key_service.is_some(), ..spec };
        let spec = spec.with_policy(policy).with_checksums(checksums);
        self.order(Mutation::CreateVolume { name: name.clone(), uid: None, adopt: None, spec });
        name
    }

    pub(super) fn delete(&mut self, name: VolumeName, retention: RunningTime) {
        self.control.oracle.deletion_asked(&name);
        let now = self.now();
        // The former content of a reverted volume is deleted with it.
        let ids = self.state.volume_named(&name).map(|volume| [Some(volume.id), volume.kept()]);
        for id in ids.into_iter().flatten().flatten() {
            self.administrator.expiries.deletion_asked(id, retention, now);
        }
        self.order(Mutation::DeleteVolume { name, uid: None, retention: Some(retention) });
    }

    /// Makes a user's request: by an object, if the world has objects and one stands for it.
    pub(super) fn order(&mut self, mutation: Mutation) {
        self.edit_objects(mutation).into_iter().for_each(|mutation| self.ask(mutation));
    }

    /// Sends a request to the control plane.
    pub(super) fn ask(&mut self, mutation: Mutation) {
        if let Mutation::AcceptLoss { name, .. } = &mutation {
            self.damage.accepted.insert(name.clone());
        }
        self.control.admin.queue.push_back(mutation);
        self.control.scheduler.after(Duration::ZERO, Event::Wake(Caller::Admin, 0));
    }
}

/// Specification of a thick volume for the hosts that need no attachment.
pub(super) fn spec(size: u64, replicas: u8) -> VolumeSpec {
    VolumeSpec {
        size: Bytes(size),
        replicas,
        replica_policy: ReplicaPolicy::default(),
        thin: false,
        allowed_hosts: AllowedHosts((0..=REGISTRANT).map(host_nqn).collect()),
        selector: Selector::default(),
        reclaim: ReclaimPolicy::Delete,
        source: None,
        ..VolumeSpec::default()
    }
}
