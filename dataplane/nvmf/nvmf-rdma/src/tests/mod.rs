//! Target and host over the fake provider, in simulated time. The simulator's `rdma` scenario adds random
//! faults.

mod cards;
mod commands;
mod lifetimes;
mod raw;
mod reach;

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use basalt_device_uring::{UringDevice, UringOptions};
use basalt_dma::Buffer;
use basalt_nvme_wire::ReadWrite;
use basalt_nvme_wire::log::AnaState;
use basalt_nvmf_host::{Command, Data, HostOptions, HostTransport, IoCommand};
use basalt_nvmf_target::{
    AllowedHosts, ListenerAddress, NamespaceIdentity, NewNamespace, Nsid, SubsystemConfig, Target,
    TargetOptions,
};
use basalt_nvmf_tcp::host::{AsyncIoQueue, Controller, TcpHostOptions, connect};
use basalt_nvmf_transport::{HostId, Nqn};
use basalt_reactor::sim::{Chance, NodeId, World, WorldOptions};
use basalt_reactor::{Handle, Progress, Reactor, ReactorOptions};

use crate::fake::{FakeProvider, Personality};
use crate::{RdmaConnector, RdmaMeter, RdmaTarget};

const SECOND: Duration = Duration::from_secs(1);
const LARGE: usize = 128 << 10;
/// Time that the device takes for a write.
const WRITE_TIME: Duration = Duration::from_millis(200);

/// A target with two reactors, and a host.
struct Scene {
    world: World,
    /// Machines of the target and of the host.
    nodes: [NodeId; 2],
    target: Arc<Target>,
    served: RdmaTarget,
    reactors: [Handle; 2],
    meter: RdmaMeter,
    target_device: FakeProvider,
    host_device: FakeProvider,
    handle: Handle,
    options: TcpHostOptions,
}

/// Runs a test on the host.
fn play(test: impl AsyncFnOnce(Scene) + 'static) {
    play_on(Personality::Complete, test);
}

/// Runs a test with such a card in both machines.
fn play_on(card: Personality, test: impl AsyncFnOnce(Scene) + 'static) {
    let mut model = WorldOptions::default();
    (model.disk.write, model.disk.stall) = (WRITE_TIME..WRITE_TIME, Chance::NEVER);
    let world = World::new(1, model);
    let nodes = [1, 2].map(|last| world.add_node([10, 0, 0, last].into()));
    let small = ReactorOptions { buffer_bytes: 2 << 20, ..ReactorOptions::default() };
    let mut reactors = [0, 0, 1].map(|node| Reactor::new(Box::new(world.driver(nodes[node])), &small));
    let scene = Scene::new(&world, card, nodes, reactors.each_ref().map(Reactor::handle));
    let task = reactors[2].handle().spawn(async { test(scene).await });
    let limit = world.now() + 300 * SECOND;
    while !task.is_done() {
        let turns = reactors.each_mut().map(Reactor::turn);
        if turns.iter().all(|turn| turn.progress == Progress::Idle) {
            let due = turns.iter().filter_map(|turn| turn.next_timer).chain(world.next_event()).min();
            world.advance_to(due.filter(|due| *due < limit).expect("the test hangs").max(world.now()));
        }
    }
}

impl Scene {
    fn new(
        world: &World,
        card: Personality,
        nodes: [NodeId; 2],
        [first, second, handle]: [Handle; 3],
    ) -> Self {
        let nqn = Nqn::new("nqn.2026-01.io.basalt:volume").unwrap();
        let mut host =
            HostOptions::new(nqn.clone(), Nqn::new("nqn.2026-01.io.basalt:host").unwrap(), HostId([1; 16]));
        world.create_disk(nodes[0], "/disk", 1 << 20);
        let disk = UringOptions {
            name: "disk".into(),
            uuid: uuid::Uuid::nil(),
            block_size: None,
            disk: Default::default(),
        };
        let device = Arc::new(UringDevice::open(&first, "/disk".as_ref(), &disk).unwrap());
        let identity = NamespaceIdentity { uuid: [1; 16], nguid: [1; 16] };
        let config = SubsystemConfig::new(nqn, "1", "test");
        let target = Target::new(TargetOptions::default());
        target
            .add_subsystem_with(
                config,
                AllowedHosts::Any,
                NewNamespace { nsid: Nsid(1), identity, device, ana: AnaState::Optimized },
            )
            .unwrap();
        let (target_device, host_device, meter) =
            (FakeProvider::new(card), FakeProvider::new(card), RdmaMeter::default());
        let served = RdmaTarget::start(
            &first,
            &[second.remote()],
            Arc::clone(&target),
            Arc::new(target_device.clone()),
            meter.clone(),
        );
        let address =
            served.listen(ListenerAddress::new(SocketAddr::new(world.address(nodes[0]), 4420))).unwrap();
        host.transport = HostTransport::Other(Arc::new(RdmaConnector::new(Arc::new(host_device.clone()))));
        let options = TcpHostOptions { address, host, digests: Default::default() };
        Self {
            world: world.clone(),
            nodes,
            target,
            served,
            reactors: [first, second],
            meter,
            target_device,
            host_device,
            handle,
            options,
        }
    }

    async fn connect(&self) -> (Controller, AsyncIoQueue) {
        let (controller, mut queues) = connect(&self.handle, &self.options).await.unwrap();
        (controller, queues.remove(0).into_async(&self.handle))
    }

    fn write(&self, byte: u8, len: usize) -> Command {
        IoCommand::Write(blocks(len)).with(1, Data::ToController(self.filled(byte, len).into()))
    }

    fn read(&self, len: usize) -> Command {
        IoCommand::Read(blocks(len)).with(1, Data::ToHost(self.filled(0xee, len)))
    }

    fn filled(&self, byte: u8, len: usize) -> Buffer {
        let mut buffer = self.handle.buffers().take_or_allocate(len);
        buffer.fill(byte);
        buffer
    }
}

fn blocks(len: usize) -> ReadWrite {
    ReadWrite::new(0, u32::try_from(len / 512).unwrap())
}

/// Runs a command that must succeed, and returns its data.
async fn run(queue: &AsyncIoQueue, command: Command) -> Vec<u8> {
    let outcome = queue.run(command, None).await.unwrap();
    assert!(outcome.result.unwrap().status().is_success(), "{outcome:?}");
    outcome.payload.to_vec()
}
