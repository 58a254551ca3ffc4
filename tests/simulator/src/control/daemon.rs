//! The nodes' end of the sessions: finding the leader, heartbeats, reports. A node's handling of its desired
//! state is behind [`NodeBody`]: a stand-in here, the production agent in the whole-cluster scenario.

use crate::control::process::Life;
use crate::control::trash::Bin;
use crate::run::Violation;
use basalt_clock::{Instant, Random, SeededRandom};
use basalt_core::{Hello, NODE_PROTOCOL, SessionId};
use basalt_desired::{DesiredNode, Provision, Tombstone, TrashedVolume};
use basalt_model::{
    AnaState, BootId, Bytes, ClusterId, InstanceId, MemberId, NodeName, NodeObserved, PathObserved,
    PoolHealth, PoolId, PoolName, PoolObserved, Report, Revision, VolumeHealth, VolumeId, VolumeObserved,
};
use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Debug;
use std::net::SocketAddr;
use std::time::Duration;

/// Node behind a session.
pub trait NodeBody: Debug {
    /// The first message of a session.
    fn hello(&self) -> Hello;

    /// Notes that the cluster has admitted the node.
    fn welcomed(&mut self, cluster: ClusterId);

    /// Takes the desired state of the node.
    ///
    /// # Errors
    /// A desired state that the control plane should never have sent.
    fn desired(&mut self, now: Instant, desired: &DesiredNode) -> Result<(), Violation>;

    /// Takes the data keys of the node. A stand-in has no encrypted volumes.
    fn data_keys(&mut self, _: Vec<basalt_model::DataKey>) {}

    /// Everything, or what changed since the last report; `None` if nothing did.
    fn report(&mut self, now: Instant, full: bool) -> Option<Report>;

    /// The machine was switched off and on.
    fn restart(&mut self);
}

/// A daemon's session as the daemon sees it.
#[derive(Debug, Clone, Copy)]
pub struct Session {
    /// Its number.
    pub id: SessionId,
    /// The member at the other end.
    pub member: MemberId,
    /// The run of the member that it belongs to.
    pub life: Life,
    /// True once the first report was asked for.
    pub welcomed: bool,
    /// When something was heard last.
    pub heard: Instant,
    /// A message was lost: nothing arrives any more, in either direction.
    pub stalled: bool,
    /// Earliest arrival of the next message to the member, which keeps the stream in order.
    pub clear_to_member: Instant,
    /// The same for the other direction.
    pub clear_to_node: Instant,
}

/// A daemon.
#[derive(Debug)]
pub struct Daemon {
    /// Behaviour of the node.
    pub body: Box<dyn NodeBody>,
    /// Its session.
    pub session: Option<Session>,
    /// The member that it believes to lead.
    pub hint: Option<MemberId>,
    /// Off until then.
    pub off_until: Option<Instant>,
    /// Last desired state, which is the base of the next delta.
    pub desired: Option<DesiredNode>,
}

impl Daemon {
    /// Interval at which a daemon services its session.
    pub const PERIOD: Duration = Duration::from_millis(200);

    /// A daemon without a session.
    pub fn new(body: Box<dyn NodeBody>) -> Self {
        Self { body, session: None, hint: None, off_until: None, desired: None }
    }
}

/// A volume on a stand-in node.
#[derive(Debug, Clone)]
struct Held {
    size: Bytes,
    generation: u64,
    /// When it is complete.
    ready: Instant,
    serve: bool,
    /// True if the volume was purged before it was restored.
    missing: bool,
    told: Option<VolumeObserved>,
}

/// Stand-in for a node: holds volumes without data, and checks that its desired states are consistent.
#[derive(Debug)]
pub struct StandIn {
    name: NodeName,
    instance: InstanceId,
    boot: BootId,
    cluster: Option<ClusterId>,
    seen: Revision,
    pool: PoolName,
    pool_id: PoolId,
    capacity: Bytes,
    has_pool: bool,
    volumes: BTreeMap<VolumeId, Held>,
    bin: Bin,
    deleted: BTreeMap<VolumeId, u64>,
    /// Volumes whose data was deleted since the last report.
    unconfirmed: BTreeSet<VolumeId>,
    ever_deleted: BTreeSet<VolumeId>,
    /// Volumes that were in the trash once.
    trashed: BTreeSet<VolumeId>,
    told: Option<NodeObserved>,
    random: SeededRandom,
    address: SocketAddr,
}

impl StandIn {
    /// A node with one pool.
    pub fn new(
        name: NodeName,
        pool: PoolName,
        capacity: Bytes,
        address: SocketAddr,
        mut random: SeededRandom,
    ) -> Self {
        let mut bits = || u128::from(random.next_u64()) << 64 | u128::from(random.next_u64());
        Self {
            instance: InstanceId::from_random(bits()),
            boot: BootId::from_random(bits()),
            pool_id: PoolId::from_random(bits()),
            name,
            pool,
            capacity,
            cluster: None,
            seen: Revision(0),
            has_pool: false,
            volumes: BTreeMap::new(),
            bin: Bin::default(),
            deleted: BTreeMap::new(),
            unconfirmed: BTreeSet::new(),
            ever_deleted: BTreeSet::new(),
            trashed: BTreeSet::new(),
            told: None,
            random,
            address,
        }
    }

    fn broken(&self, invariant: &'static str, detail: &str) -> Violation {
        Violation::Invariant { invariant, detail: format!("node {}: {detail}", self.name) }
    }

    fn observed(&self) -> NodeObserved {
        let used = self.volumes.values().map(|held| held.size.0).sum();
        let pool = PoolObserved {
            id: Some(self.pool_id),
            health: PoolHealth::Online,
            capacity: self.capacity,
            used: Bytes(used),
            reclaimable: self.bin.size(),
            allocation_unit: Bytes(1 << 20),
            ..PoolObserved::default()
        };
        let pools = if self.has_pool { BTreeMap::from([(self.pool.clone(), pool)]) } else { BTreeMap::new() };
        NodeObserved {
            blank_disks: [].into(),
            vacant_disks: [].into(),
            version: "simulated".to_owned(),
            boot: Some(self.boot),
            pools,
            endpoints: vec![self.address],
            problems: Vec::new(),
            rdma_endpoints: Vec::new(),
            sockets: Default::default(),
            portals: Vec::new(),
            unlisted: Default::default(),
            unlisted_keys: Vec::new(),
            incarnation: None,
        }
    }

    fn volume(&self, held: &Held, now: Instant) -> VolumeObserved {
        let ready = held.ready <= now;
        let path = PathObserved { node: self.name.clone(), address: self.address, ana: AnaState::Optimized };
        VolumeObserved {
            health: match ready {
                _ if held.missing => Self::missing(),
                true => VolumeHealth::Online,
                false => VolumeHealth::Creating,
            },
            size: held.size,
            generation: held.generation,
            allocated: Some(held.size),
            shortfall: None,
            refused_host: None,
            integrity: None,
            attached_revision: None,
            replica: None,
            paths: if ready && held.serve && !held.missing { vec![path] } else { Vec::new() },
            rdma_paths: Vec::new(),
            portals: Vec::new(),
        }
    }

    fn take_volumes(&mut self, now: Instant, desired: &DesiredNode) -> Result<(), Violation> {
        for volume in &desired.volumes {
            if self.ever_deleted.contains(&volume.id) {
                return Err(self.broken("a deleted volume stays deleted", &volume.id.to_string()));
            }
            if let Some(held) = self.volumes.get_mut(&volume.id) {
                held.generation = volume.generation.0;
                held.serve = volume.serve;
                continue;
            }
            let kept = self.bin.take(volume.id);
            let missing = volume.provision == Provision::Expect && kept.is_none();
            if missing && !self.trashed.contains(&volume.id) {
                return Err(self.broken("what a node holds it has reported", &volume.id.to_string()));
            }
            let ready = now + Duration::from_millis(self.random.below(300));
            let (generation, serve) = (volume.generation.0, volume.serve);
            let size = Bytes(if missing { 0 } else { volume.size });
            self.volumes.insert(volume.id, Held { size, generation, ready, serve, missing, told: None });
        }
        let used: u64 = self.volumes.values().map(|held| held.size.0).sum();
        if used > self.capacity.0 {
            let detail = format!("{used} of {} bytes", self.capacity);
            return Err(self.broken("a pool is not over-committed", &detail));
        }
        self.bin.shrink(self.capacity.0 - used);
        Ok(())
    }

    fn take_trash(&mut self, orders: &[TrashedVolume]) {
        self.trashed.extend(orders.iter().map(|order| order.volume));
        let volumes = &mut self.volumes;
        self.bin.take_orders(orders, &mut self.random, |order| {
            let held = volumes.get(&order.volume).filter(|held| held.generation <= order.generation.0)?;
            let there = !held.missing;
            volumes.remove(&order.volume).map(|held| held.size).filter(|_| there)
        });
    }

    fn take_tombstones(&mut self, tombstones: &[Tombstone]) -> Result<(), Violation> {
        let pending: BTreeSet<VolumeId> = tombstones.iter().map(|tombstone| tombstone.volume).collect();
        if let Some(id) = self.unconfirmed.difference(&pending).next() {
            return Err(self.broken("a tombstone stays until its node confirms it", &id.to_string()));
        }
        self.deleted.retain(|id, _| pending.contains(id));
        for tombstone in tombstones {
            let held = self.volumes.remove(&tombstone.volume);
            if self.bin.take(tombstone.volume).is_some() || held.is_some_and(|held| !held.missing) {
                self.unconfirmed.insert(tombstone.volume);
            }
            self.deleted.insert(tombstone.volume, tombstone.generation.0);
            self.ever_deleted.insert(tombstone.volume);
        }
        Ok(())
    }
}

impl NodeBody for StandIn {
    fn hello(&self) -> Hello {
        Hello {
            cluster: self.cluster,
            node: self.name.clone(),
            instance: self.instance,
            boot: self.boot,
            version_min: NODE_PROTOCOL.0,
            version_max: NODE_PROTOCOL.1,
            features: BTreeSet::new(),
            revision: self.seen,
            is_urgent: false,
        }
    }

    fn welcomed(&mut self, cluster: ClusterId) {
        self.cluster = Some(cluster);
    }

    fn desired(&mut self, now: Instant, desired: &DesiredNode) -> Result<(), Violation> {
        let revision = Revision(desired.revision.index);
        if revision < self.seen {
            crate::event!("node {} refuses revision {revision} after {}", self.name, self.seen);
            return Ok(());
        }
        self.seen = revision;
        let pool = desired.pools.iter().find(|pool| pool.name == self.pool.as_str());
        self.has_pool = pool.is_some();
        if let Some(pool) = pool
            && pool.id.is_some_and(|id| id != self.pool_id)
        {
            return Err(self.broken("a pool keeps its identity", &format!("{:?}", pool.id)));
        }
        self.take_tombstones(&desired.tombstones)?;
        self.take_trash(&desired.trash);
        self.take_volumes(now, desired)
    }

    fn report(&mut self, now: Instant, full: bool) -> Option<Report> {
        let observed = self.observed();
        let changed = full || self.told.as_ref() != Some(&observed);
        let mut volumes = BTreeMap::new();
        let current: Vec<(VolumeId, VolumeObserved)> =
            self.volumes.iter().map(|(id, held)| (*id, self.volume(held, now))).collect();
        for (id, volume) in current {
            if let Some(held) = self.volumes.get_mut(&id)
                && (full || held.told.as_ref() != Some(&volume))
            {
                held.told = Some(volume.clone());
                volumes.insert(id, volume);
            }
        }
        let deleted = self.deleted.clone();
        self.unconfirmed.clear();
        let trash = self.bin.report(full);
        if !changed && volumes.is_empty() && deleted.is_empty() && trash.is_empty() {
            return None;
        }
        self.told = Some(observed.clone());
        Some(Report {
            gone: Vec::new(),
            full,
            revision: self.seen,
            observed: changed.then_some(observed),
            volumes,
            deleted,
            trash,
            space: BTreeMap::new(),
            newer: BTreeMap::new(),
            reservations: BTreeMap::new(),
        })
    }

    fn restart(&mut self) {
        self.boot = BootId::from_random(u128::from(self.random.next_u64()));
        self.told = None;
        // Interrupted creations start again.
        for held in self.volumes.values_mut() {
            held.told = None;
        }
    }
}
