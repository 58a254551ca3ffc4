//! Memory that a peer can reach, shown by a peer that chooses its own transfers.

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
        transfers(&self.handle, &mut self.target, operation, bytes).await
    }

    async fn next(&mut self) -> Notice<()> {
        next(&self.handle, &mut self.target).await
    }
}

/// True if the peer of connection 0 allows a transfer.
async fn transfers(handle: &Handle, side: &mut Connections<()>, operation: Operation, bytes: usize) -> bool {
    let mut buffer = Buffer::zeroed(bytes);
    // SAFETY: the mapping is dropped first, and both only after the work has ended.
    let mapping = unsafe { side.group(0).map_sink(&mut buffer) }.unwrap();
    // SAFETY: as above.
    unsafe { side.push(0, Work::new(operation, &[], mapping.sge, ())) };
    matches!(next(handle, side).await, Notice::Done(()))
}

async fn next(handle: &Handle, side: &mut Connections<()>) -> Notice<()> {
    loop {
        side.flush();
        handle.wake_at(handle.now());
        handle.sleep(STEP).await;
        side.poll();
        if let Some((_, notice)) = side.next_notice() {
            return notice;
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
fn a_key_opens_only_one_buffer() {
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
fn a_key_does_not_reach_the_data_that_a_read_has_returned() {
    for card in Personality::ALL {
        play_on(card, async |scene| {
            let mut read = pooled(&scene, |scene| scene.read(BYTES)).await;
            let basalt_nvmf_host::Data::ToHost(buffer) = &mut read.data else { unreachable!() };
            let own = buffer.as_mut_ptr().addr() as u64;
            let mut pair = Pair::open(&scene, 1).await;
            let memory = pair.submit(read).await;
            pair.respond().await;
            assert_ne!(memory.address, own);
            assert!(!pair.transfers(Operation::Write(RemoteMemory { address: own, ..memory }), BYTES).await);
        });
    }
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
fn only_transfer_buffers_are_open_and_only_while_the_target_is_connected() {
    play(async |scene| {
        let exposed = || scene.host_device.counts().exposed_bytes;
        let (controller, queue) = scene.connect().await;
        let at_first = exposed();
        run(&queue, scene.write(1, 8192)).await;
        assert_eq!(exposed(), at_first, "data in a capsule opens nothing");
        for _ in 0..3 {
            run(&queue, scene.read(LARGE)).await;
        }
        assert_eq!(exposed(), at_first + LARGE.next_power_of_two() as u64);
        drop((controller, queue));
        scene.handle.sleep(100 * STEP).await;
        assert_eq!(exposed(), 0);
    });
}

#[test]
fn on_iwarp_the_key_of_a_sink_is_of_no_use_to_another_host() {
    use_the_key_of_another_host(false);
}

#[test]
fn iwarp_hosts_share_a_domain_under_a_limit_of_locked_memory() {
    use_the_key_of_another_host(true);
}

fn use_the_key_of_another_host(is_limited: bool) {
    play_on(Personality::Iwarp, async move |scene| {
        scene.target_device.set_limits_memory(is_limited);
        let (handle, device) = (&scene.handle, Arc::new(scene.target_device.clone()));
        let (role, depths) = (Role { receives: 32, message_bytes: 64 }, Depths { sends: 8, receives: 8 });
        let mut channel = device.open(handle).unwrap();
        let (_listener, address) = channel.listen(([10, 0, 0, 2], 1).into(), 0).unwrap();
        let (mut target, mut hosts) = (Connections::<()>::new(handle, device, role), Vec::new());
        for number in 0..2_u8 {
            let mut host = Connections::new(handle, Arc::new(scene.host_device.clone()), role);
            host.connect(0, address, depths, &[0; 32]).unwrap();
            host.poll();
            handle.sleep(10 * STEP).await;
            let Some((_, Event::Request(mut request))) = channel.next_event(true) else {
                panic!("no request")
            };
            request.peer = Some([10, 0, 1, number].into());
            target.accept(number.into(), request, depths, &[0; 32]).unwrap();
            assert!(matches!(next(handle, &mut host).await, Notice::Established(_)));
            hosts.push(host);
        }
        let mut buffer = Buffer::zeroed(BYTES);
        // SAFETY: the mapping is dropped first.
        let sink = unsafe { target.group(0).map_sink(&mut buffer) }.unwrap();
        let write = Operation::Write(RemoteMemory { address: sink.sge.addr, key: sink.keys.remote });
        assert_eq!(transfers(handle, &mut hosts[1], write, BYTES).await, is_limited);
        assert!(transfers(handle, &mut hosts[0], write, BYTES).await);
    });
}
