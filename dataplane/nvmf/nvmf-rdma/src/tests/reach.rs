//! Memory of the host that a target can reach, shown by a target that chooses its own transfers.

use basalt_nvme_wire::rdma::{AcceptData, KeyedSgl};
use basalt_nvme_wire::{Cqe, Sqe, Status};
use basalt_nvmf_host::{Connector, HostQueue, QueueSetup};
use basalt_nvmf_transport::QueueId;
use zerocopy::{FromBytes, IntoBytes};

use super::*;
use crate::Provider;
use crate::connections::{Connections, Depths, Notice, Work};
use crate::poll_group::Role;
use crate::verbs::{Event, Operation, RemoteMemory, Sge};

const BYTES: usize = 4096;
const STEP: Duration = Duration::from_millis(10);

/// One queue of the host, and the target's end of it.
struct Pair {
    host: Box<dyn HostQueue>,
    target: Connections<()>,
    handle: Handle,
}

impl Pair {
    async fn open(scene: &Scene, port: u16) -> Self {
        let (handle, device) = (scene.handle.clone(), Arc::new(scene.target_device.clone()));
        let mut channel = device.open(&handle).unwrap();
        let (_listener, address) = channel.listen(([10, 0, 0, 2], port).into(), 0).unwrap();
        let setup = QueueSetup { address, id: QueueId(1), controller: None, depth: 8 };
        let host = RdmaConnector::new(Arc::new(scene.host_device.clone())).connect(&handle, setup).unwrap();
        handle.sleep(10 * STEP).await;
        let Some((_, Event::Request(request))) = channel.next_event(true) else { panic!("no request") };
        let role = Role { receives: 32, message_bytes: size_of::<Sqe>() };
        let mut target = Connections::new(&handle, device, role);
        let data = AcceptData { format: 0.into(), receive_size: 8.into(), reserved: [0; 28] };
        target.accept(0, request, Depths { sends: 8, receives: 8 }, data.as_bytes()).unwrap();
        handle.sleep(10 * STEP).await;
        Self { host, target, handle }
    }

    /// Sends a command, and returns the memory that it names.
    async fn submit(&mut self, command: Command) -> RemoteMemory {
        self.host.submit(0, command).unwrap();
        self.host.poll(&mut Vec::new());
        let Notice::Received(capsule) = self.next().await else { panic!("no command") };
        let keyed = KeyedSgl::parse(&Sqe::read_from_bytes(&capsule).unwrap().sgl).unwrap();
        RemoteMemory { address: keyed.address, key: keyed.key }
    }

    /// Answers the only command. The host's user has not polled yet.
    async fn respond(&mut self) {
        let response = Cqe::new(0, 0, Status::SUCCESS);
        // SAFETY: the work has no data.
        unsafe {
            self.target.push(0, Work::new(Operation::Send(None), response.as_bytes(), Sge::default(), ()));
        }
        assert!(matches!(self.next().await, Notice::Done(())));
    }

    /// True if the host's device allows a transfer. A refusal ends the connection.
    async fn transfers(&mut self, operation: Operation, bytes: usize) -> bool {
        let mut buffer = Buffer::zeroed(bytes);
        // SAFETY: the mapping is dropped first, and both only after the work has ended.
        let mapping = unsafe { self.target.group(0).map_sink(&mut buffer) }.unwrap();
        // SAFETY: as above.
        unsafe { self.target.push(0, Work::new(operation, &[], mapping.sge, ())) };
        matches!(self.next().await, Notice::Done(()))
    }

    async fn next(&mut self) -> Notice<()> {
        loop {
            self.target.flush();
            self.handle.wake_at(self.handle.now());
            self.handle.sleep(STEP).await;
            self.target.poll();
            if let Some((_, notice)) = self.target.next_notice() {
                return notice;
            }
        }
    }
}

type Transfer = fn(RemoteMemory) -> Operation;

/// Runs a test on every card for a read and a write, with the transfer that it needs and the opposite one.
fn for_each_command(test: impl AsyncFn(Scene, Command, [Transfer; 2]) + Copy + 'static) {
    for card in Personality::ALL {
        play_on(card, async move |scene| {
            let read = pooled(&scene, |scene| scene.read(BYTES)).await;
            test(scene, read, [Operation::Write, Operation::Read]).await;
        });
        play_on(card, async move |scene| {
            let write = pooled(&scene, |scene| scene.write(1, BYTES)).await;
            test(scene, write, [Operation::Read, Operation::Write]).await;
        });
    }
}

/// Makes a command in the pool's arenas, which begin with the first connection.
async fn pooled(scene: &Scene, command: fn(&Scene) -> Command) -> Command {
    drop(scene.connect().await);
    command(scene)
}

#[test]
fn a_command_opens_only_its_own_bytes() {
    for_each_command(async |scene, command, [needed, _]| {
        let mut pair = Pair::open(&scene, 1).await;
        let memory = pair.submit(command).await;
        assert!(pair.transfers(needed(memory), BYTES).await);
        assert!(!pair.transfers(needed(memory), BYTES + 1).await);
    });
}

#[test]
fn a_command_opens_its_bytes_in_one_direction() {
    for_each_command(async |scene, command, [_, opposite]| {
        let mut pair = Pair::open(&scene, 1).await;
        let memory = pair.submit(command).await;
        assert!(!pair.transfers(opposite(memory), BYTES).await);
    });
}

#[test]
fn the_response_closes_the_memory() {
    for_each_command(async |scene, command, [needed, _]| {
        let mut pair = Pair::open(&scene, 1).await;
        let memory = pair.submit(command).await;
        pair.respond().await;
        assert!(!pair.transfers(needed(memory), BYTES).await);
    });
}

#[test]
fn a_key_is_of_no_use_to_another_target() {
    for_each_command(async |scene, command, [needed, _]| {
        let (mut pair, mut other) = (Pair::open(&scene, 1).await, Pair::open(&scene, 2).await);
        let memory = pair.submit(command).await;
        assert!(!other.transfers(needed(memory), BYTES).await);
        assert!(pair.transfers(needed(memory), BYTES).await);
    });
}

#[test]
fn an_idle_host_and_data_in_a_capsule_open_nothing() {
    play(async |scene| {
        let (_controller, queue) = scene.connect().await;
        run(&queue, scene.read(LARGE)).await;
        assert!(scene.handle.timeout(WRITE_TIME / 2, run(&queue, scene.write(1, 8192))).await.is_none());
        assert_eq!(scene.host_device.counts().exposed_bytes, 0);
    });
}

#[test]
fn the_end_of_a_queue_closes_its_memory_to_the_targets_other_queues() {
    play(async |scene| {
        let (_controller, mut queues) = connect(&scene.handle, &scene.options).await.unwrap();
        queues[0].submit(1, scene.read(LARGE)).unwrap();
        queues[0].poll(&mut Vec::new());
        assert_eq!(scene.host_device.counts().exposed_bytes, LARGE as u64);
        queues[0].close();
        assert_eq!(scene.host_device.counts().exposed_bytes, 0);
    });
}
