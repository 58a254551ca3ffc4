//! Node with two reactors, three replicas, and a control plane that commits what the mirror asks for.

use std::cell::{Cell, RefCell};
use std::future::ready;
use std::net::IpAddr;
use std::ops::Range;
use std::rc::Rc;
use std::sync::{Arc, MutexGuard};
use std::time::Duration;

use basalt_bdev::{AsyncChannel, BlockCount, BlockDevice, BlockSize, IoError, Lba};
use basalt_desired::{DesiredReplica, DesiredReplication, MirrorPhase, MirrorReport, ReplicaRole};
use basalt_dma::Buffer;
use basalt_ids::{Epoch, ReplicaId, SetVersion};
use basalt_mirror::{Mirror, MirrorDevice, MirrorSettings, MirrorSetup, MirrorStats, RebuildLimiter};
use basalt_reactor::sim::{World, WorldOptions};
use basalt_reactor::{Handle, Progress, Reactor, ReactorOptions, Task};
use basalt_replica_wire::{CallError, Dialer, Link, LocalFuture, Session};

use crate::pairs::Grantor;
use crate::replica::{BLOCK, Fault, MemoryLink, Replica, State};

/// Blocks of a region, and of the volume.
pub(crate) const REGION: u64 = 16;
pub(crate) const BLOCKS: u64 = 4096 * REGION;
pub(crate) const SECOND: Duration = Duration::from_secs(1);

pub(crate) struct Rig {
    pub(crate) world: World,
    pub(crate) handles: [Handle; 2],
    pub(crate) device: Arc<MirrorDevice>,
    pub(crate) hosts: [AsyncChannel; 2],
    pub(crate) mirror: RefCell<Option<Mirror>>,
    pub(crate) limiter: Rc<RebuildLimiter>,
    /// Devices to use in place of the replicas' blocks.
    pub(crate) devices: RefCell<Vec<Arc<dyn BlockDevice>>>,
    /// Time for which a dial of another replica than the first waits, and true if it counts as queued then.
    pub(crate) dial_wait: Cell<(Duration, bool)>,
    /// Replica whose node grants leases late.
    pub(crate) slow: Cell<Option<ReplicaId>>,
    /// Replica whose node is judged to be down.
    pub(crate) down: Cell<Option<ReplicaId>>,
    /// Process that grants a pair for all replicas. Without one, links have no pairs.
    pub(crate) grantor: RefCell<Option<Rc<Grantor>>>,
    /// Number of the dials that wait.
    waiting_dials: Rc<Cell<usize>>,
    replicas: [Replica; 3],
    order: RefCell<DesiredReplication>,
    epoch: Cell<u64>,
    control_is_up: Cell<bool>,
}

/// Runs a test whose mirror serves three members.
pub(crate) fn serving(test: impl AsyncFnOnce(Rc<Rig>) + 'static) {
    run(async |rig| {
        rig.take_over().await;
        test(rig).await;
    });
}

pub(crate) fn run(test: impl AsyncFnOnce(Rc<Rig>) + 'static) {
    let world = World::new(1, WorldOptions::default());
    let node = world.add_node(IpAddr::from([10, 0, 0, 1]));
    let mut reactors = [0, 1].map(|_| Reactor::new(Box::new(world.driver(node)), &ReactorOptions::default()));
    let rig = Rc::new(Rig::new(world.clone(), reactors.each_ref().map(Reactor::handle)));
    let task = reactors[0].handle().spawn(async move { test(rig).await });
    let end = world.now() + 300 * SECOND;
    let mut idle_rounds = 0;
    while !task.is_done() {
        let turns = reactors.each_mut().map(Reactor::turn);
        // The second idle round shows that neither reactor has woken the other.
        idle_rounds =
            if turns.iter().any(|turn| turn.progress == Progress::Busy) { 0 } else { idle_rounds + 1 };
        if idle_rounds == 2 {
            let next = turns.iter().filter_map(|turn| turn.next_timer).min().filter(|next| *next < end);
            world.advance_to(next.expect("the test waits for something that never happens").max(world.now()));
            idle_rounds = 0;
        }
    }
}

pub(crate) fn filled(blocks: impl IntoIterator<Item = u8>) -> Buffer {
    Buffer::copy_of(&blocks.into_iter().map(|byte| [byte; BLOCK]).collect::<Vec<_>>().concat())
}

impl Rig {
    pub(crate) fn new(world: World, handles: [Handle; 2]) -> Self {
        let served_size = BLOCKS * BLOCK as u64;
        let device = Arc::new(MirrorDevice::new("volume", uuid::Uuid::nil(), BlockSize::B4096, served_size));
        let replica = |slot: u8| DesiredReplica {
            id: ReplicaId(slot.into()),
            node: slot.to_string(),
            addresses: Vec::new(),
            slot,
            role: ReplicaRole::InSync,
            rdma_addresses: Vec::new(),
        };
        let order = DesiredReplication {
            local: ReplicaId(1),
            target: Some(ReplicaId(1)),
            set_version: SetVersion(1),
            replicas: (1..=3).map(replica).collect(),
            block_size: Some(4096),
            served_size,
            key: basalt_desired::LinkKey::default(),
            authenticated: true,
            rebuild_bandwidth: None,
            snapshots_to_take: Vec::new(),
            snapshots: Vec::new(),
            write_through: false,
            has_replacement: false,
        };
        Self {
            hosts: handles
                .each_ref()
                .map(|handle| AsyncChannel::new(handle, device.open(handle).expect("opens"))),
            world,
            handles,
            device,
            mirror: RefCell::default(),
            limiter: Rc::new(RebuildLimiter::new(None)),
            devices: RefCell::default(),
            dial_wait: Cell::default(),
            slow: Cell::default(),
            down: Cell::default(),
            grantor: RefCell::default(),
            waiting_dials: Rc::default(),
            replicas: Default::default(),
            order: RefCell::new(order),
            epoch: Cell::new(0),
            control_is_up: Cell::new(true),
        }
    }

    /// Ends the mirror uncleanly, and starts one at the next epoch.
    pub(crate) fn start(self: &Rc<Self>) {
        self.epoch.update(|epoch| epoch + 1);
        let rig = Rc::clone(self);
        let setup = MirrorSetup {
            device: Arc::clone(&self.device),
            dialer: Rc::<Self>::clone(self),
            epoch: Epoch { incarnation: 1, counter: self.epoch.get() },
            settings: MirrorSettings {
                region_bytes_min: 0,
                idle: SECOND,
                ..MirrorSettings::default().for_volume(true)
            },
            limiter: Rc::clone(&self.limiter),
            changed: Box::new(move || rig.commit()),
        };
        self.mirror.replace(Some(Mirror::start(&self.handles[0], setup, &self.order.borrow())));
    }

    pub(crate) async fn take_over(self: &Rc<Self>) {
        self.start();
        self.until(|| self.report().phase == MirrorPhase::Serving).await;
    }

    pub(crate) fn set_control(&self, is_up: bool) {
        self.control_is_up.set(is_up);
        self.commit();
    }

    fn commit(&self) {
        let request = self.mirror.borrow().as_ref().and_then(|mirror| mirror.report().request);
        let Some(request) = request.filter(|_| self.control_is_up.get()) else { return };
        self.order(|order| {
            assert_eq!(request.from, order.set_version);
            order.set_version.0 += 1;
            for replica in &mut order.replicas {
                match (replica.role.is_member(), request.members.contains(&replica.id)) {
                    (true, false) => replica.role = ReplicaRole::OutOfSync,
                    (false, true) => replica.role = ReplicaRole::InSync,
                    _ => {}
                }
            }
        });
    }

    pub(crate) fn order(&self, change: impl FnOnce(&mut DesiredReplication)) {
        change(&mut self.order.borrow_mut());
        self.mirror.borrow().iter().for_each(|mirror| mirror.update(&self.order.borrow()));
    }

    /// Sets the size of the volume in blocks, before a mirror starts.
    pub(crate) fn resize(&self, blocks: u64) {
        self.device.info().set_blocks(BlockCount(blocks));
        self.order(|order| order.served_size = blocks * BLOCK as u64);
    }

    pub(crate) fn set_role(&self, id: usize, role: ReplicaRole) {
        self.order(|order| order.replicas[id - 1].role = role);
    }

    pub(crate) fn require_in_sync(&self, count: u32) {
        let policy = basalt_desired::VolumePolicy { min_in_sync: Some(count), ..Default::default() };
        self.mirror.borrow().as_ref().expect("a mirror runs").apply_policy(&policy);
    }

    pub(crate) fn members(&self) -> Vec<usize> {
        (1..=3).filter(|id| self.order.borrow().replicas[id - 1].role.is_member()).collect()
    }

    pub(crate) fn replica(&self, id: usize) -> MutexGuard<'_, State> {
        self.replicas[id - 1].state()
    }

    pub(crate) fn report(&self) -> MirrorReport {
        self.mirror.borrow().as_ref().expect("a mirror runs").report()
    }

    pub(crate) fn stats(&self) -> MirrorStats {
        self.mirror.borrow().as_ref().expect("a mirror runs").stats()
    }

    /// Kills a replica until it is dropped.
    pub(crate) async fn drop_member(&self, id: usize) {
        self.replica(id).fault = Some(Fault::Dead);
        // A flush finds the fault at once if anything is cached, and else the next lease does.
        assert_eq!(self.hosts[0].flush().await, Ok(()));
        if self.members().contains(&id) {
            self.until(|| !self.members().contains(&id)).await;
            assert_eq!(self.hosts[0].flush().await, Ok(()));
        }
        self.replica(id).fault = None;
    }

    /// Rebuilds a replica, and returns the blocks that were copied.
    pub(crate) async fn rebuild(&self, id: usize) -> u64 {
        let before = self.stats().rebuilt_bytes;
        self.set_role(id, ReplicaRole::Rebuilding);
        self.until(|| self.members().contains(&id)).await;
        (self.stats().rebuilt_bytes - before) / BLOCK as u64
    }

    /// Waits until no mark is left, and checks that all members hold the same, durably.
    pub(crate) async fn settle(&self) {
        let is_clean = |id| self.replica(id).record.as_ref().is_some_and(|record| record.dirty.is_empty());
        self.until(|| self.members().into_iter().all(is_clean)).await;
        let first = self.replica(self.members()[0]).blocks.clone();
        for id in self.members() {
            let replica = self.replica(id);
            assert_eq!((&replica.blocks, &replica.durable), (&first, &first), "replica {id}");
        }
    }

    pub(crate) fn begin_write(&self, host: usize, blocks: Range<u64>, byte: u8) -> Task<Result<(), IoError>> {
        let (channel, lba, count) =
            (self.hosts[host].clone(), Lba(blocks.start), BlockCount(blocks.end - blocks.start));
        self.handles[host].spawn(async move {
            channel.write(lba, count, filled(blocks.map(|_| byte)), false).await.map(drop)
        })
    }

    /// Writes as a host does, which repeats a request after a path error.
    pub(crate) async fn persist(&self, blocks: Range<u64>, byte: u8) -> Result<(), IoError> {
        loop {
            let result = self.begin_write(0, blocks.clone(), byte).await;
            if result != Err(IoError::Fenced) || self.report().phase != MirrorPhase::Serving {
                return result;
            }
        }
    }

    pub(crate) async fn write(&self, blocks: Range<u64>, byte: u8) {
        assert_eq!(self.begin_write(1, blocks, byte).await, Ok(()));
    }

    pub(crate) async fn read(&self, blocks: Range<u64>) -> Result<Vec<u8>, IoError> {
        let (lba, count) = (Lba(blocks.start), BlockCount(blocks.end - blocks.start));
        let data = self.hosts[0].read(lba, count, filled(blocks.map(|_| 0xee))).await?;
        Ok(data.iter().step_by(BLOCK).copied().collect())
    }

    /// Writes single blocks from both reactors until `is_over`.
    pub(crate) async fn load(&self, blocks: u64, is_over: impl Fn() -> bool) {
        let writer = async |writer: usize| {
            for byte in (1..=u8::MAX).cycle().take_while(|_| !is_over()) {
                let lba = self.handles[0].random_u64() % blocks;
                assert_eq!(self.begin_write(writer % 2, lba..lba + 1, byte).await, Ok(()));
            }
        };
        futures::future::join_all((0..4).map(writer)).await;
    }

    pub(crate) async fn sleep(&self, duration: Duration) {
        self.handles[0].sleep(duration).await;
    }

    pub(crate) async fn until(&self, condition: impl Fn() -> bool) {
        let began = self.world.now();
        while !condition() {
            self.sleep((self.world.now() - began) / 8 + Duration::from_micros(100)).await;
        }
    }

    /// Simulated time that `work` takes.
    pub(crate) async fn time(&self, work: impl Future) -> Duration {
        let began = self.world.now();
        work.await;
        self.world.now() - began
    }
}

impl Dialer for Rig {
    fn dial(&self, replica: ReplicaId, session: Session) -> LocalFuture<Result<Rc<dyn Link>, CallError>> {
        let nth = replica.0 as usize - 1;
        let (handle, replica) = (self.handles[0].clone(), self.replicas[nth].clone());
        let link: Rc<dyn Link> =
            Rc::new(MemoryLink { handle, replica, session, device: self.devices.borrow().get(nth).cloned() });
        let link = self.grantor.borrow().iter().fold(link, |link, grantor| grantor.wrap(nth + 1, link));
        let (wait, _) = self.dial_wait.get();
        if nth == 0 || wait.is_zero() {
            return Box::pin(ready(Ok(link)));
        }
        let (handle, waiting) = (self.handles[0].clone(), Rc::clone(&self.waiting_dials));
        waiting.update(|dials| dials + 1);
        Box::pin(self.handles[0].spawn(async move {
            handle.sleep(wait).await;
            waiting.update(|dials| dials - 1);
            Ok(link)
        }))
    }

    fn is_queued(&self) -> bool {
        self.dial_wait.get().1 && self.waiting_dials.get() > 0
    }

    fn is_slow(&self, replica: ReplicaId) -> bool {
        self.slow.get() == Some(replica)
    }

    fn is_down(&self, replica: ReplicaId) -> bool {
        self.down.get() == Some(replica)
    }
}
