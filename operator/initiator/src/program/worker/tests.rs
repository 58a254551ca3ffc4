//! Scenarios in a simulated world: a volume against the real target, with cuts of the network and restarts.

use std::cell::RefCell;
use std::net::SocketAddr;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use basalt_bdev::BlockSize;
use basalt_clock::Random;
use basalt_device_mem::RamDevice;
use basalt_dma::Buffer;
use basalt_initiator::{Attach, Method, State};
use basalt_nvme_wire::log::AnaState;
use basalt_nvme_wire::{ReadWrite, Status};
use basalt_nvmf_target::{
    AllowedHosts, Hosts, ListenerAddress, NamespaceIdentity, Nsid, SubsystemConfig, Target, TargetOptions,
};
use basalt_nvmf_tcp::{TcpTarget, TcpTargetOptions};
use basalt_nvmf_transport::{ControllerIdRange, Nqn};
use basalt_reactor::sim::{NodeId, World, WorldOptions};
use basalt_reactor::{Progress, Reactor, ReactorOptions};
use rustix::io::Errno;
use uuid::Uuid;

use super::fuse::block_request;
use super::fuse_wire::{self as wire, Head};
use super::request::{Disposition, Operation, Request};
use super::{Volume, Wanted};

const NQN: &str = "nqn.2026-01.io.basalt:volume";
const WRITE: Operation = Operation::Write { fua: false };
const MINUTE: Duration = Duration::from_secs(60);

/// A host, and a target with two addresses whose links fail apart.
struct Scene {
    volume: Rc<RefCell<Volume>>,
    host: Reactor,
    ports: Vec<(TcpTarget, Reactor)>,
    target: Arc<Target>,
    disk: Arc<RamDevice>,
    /// The two addresses, then the host.
    nodes: [NodeId; 3],
    world: World,
}

fn nqn() -> Nqn {
    Nqn::new(NQN).unwrap()
}

fn address(index: u8) -> SocketAddr {
    SocketAddr::from(([10, 0, 0, 1 + index], 4420))
}

impl Scene {
    fn new(seed: u64) -> Self {
        Self::with(seed, false)
    }

    fn with(seed: u64, write_through: bool) -> Self {
        let world = World::new(seed, WorldOptions::default());
        let nodes = [0, 1, 2].map(|index| world.add_node(address(index).ip()));
        let host = Reactor::new(Box::new(world.driver(nodes[2])), &ReactorOptions::default());
        let attach = Attach {
            volume: "volume".to_owned(),
            method: Method::Fuse,
            nqn: NQN.to_owned(),
            uuid: Uuid::from_bytes([1; 16]),
            host_nqn: "nqn.2026-01.io.basalt:host".to_owned(),
            host_id: Uuid::from_bytes([5; 16]),
            paths: vec![address(0)],
            rdma_paths: Vec::new(),
            read_only: false,
            key: None,
        };
        let volume = Rc::new(RefCell::new(Volume::new(&host.handle(), &attach, None).unwrap()));
        let polled = Rc::clone(&volume);
        host.handle().add_poller(move || polled.borrow_mut().poll());
        let disk = Arc::new(RamDevice::new("ram", Uuid::nil(), BlockSize::B512, 1 << 20).unwrap());
        let target = Target::new(TargetOptions::default());
        let mut scene = Self { volume, host, ports: Vec::new(), target, disk, nodes, world };
        scene.restart([1; 16]);
        scene.target.set_hosts(&nqn(), Hosts { write_through, ..AllowedHosts::Any.into() }).unwrap();
        scene.pass(Duration::from_secs(1));
        assert_eq!(scene.state().0, State::Connected);
        scene
    }

    /// Kills the target and starts one whose namespace has this UUID.
    fn restart(&mut self, uuid: [u8; 16]) {
        self.nodes[..2].iter().for_each(|node| self.world.kill(*node));
        self.ports.clear();
        self.target = Target::new(TargetOptions::default());
        let config = SubsystemConfig {
            nqn: nqn(),
            serial: "1".to_owned(),
            model: "test".to_owned(),
            controller_ids: ControllerIdRange::ALL,
        };
        self.target.add_subsystem(config, AllowedHosts::Any).unwrap();
        let identity = NamespaceIdentity { uuid, nguid: uuid };
        self.target.add_namespace(&nqn(), Nsid(1), identity, self.disk.clone(), AnaState::Optimized).unwrap();
        for (index, node) in (0..2).zip(self.nodes) {
            let reactor = Reactor::new(Box::new(self.world.driver(node)), &ReactorOptions::default());
            let port =
                TcpTarget::start(&reactor.handle(), Arc::clone(&self.target), TcpTargetOptions::default());
            port.listen(ListenerAddress::new(address(index))).unwrap();
            self.ports.push((port, reactor));
        }
    }

    fn pass(&mut self, time: Duration) {
        let until = self.world.now() + time;
        while self.world.now() < until {
            let turns: Vec<_> =
                self.ports.iter_mut().map(|(_, reactor)| reactor.turn()).chain([self.host.turn()]).collect();
            if turns.iter().all(|turn| turn.progress == Progress::Idle) {
                let due = turns.iter().filter_map(|turn| turn.next_timer).chain(self.world.next_event());
                self.world.advance_to(due.fold(until, Ord::min).max(self.world.now()));
            }
        }
    }

    fn submit(&self, operation: Operation, block: u64, byte: u8) {
        let buffer = Buffer::copy_of(&[byte; 4096]);
        self.volume.borrow_mut().submit(Request {
            tag: block,
            operation,
            offset: block * 4096,
            bytes: 4096,
            buffer,
        });
    }

    /// Returns the first byte of the next request that ends within a minute.
    fn finish(&mut self) -> Option<Result<u8, Errno>> {
        (0..1200).find_map(|_| {
            self.pass(MINUTE / 1200);
            self.volume
                .borrow_mut()
                .next_finished()
                .map(|(request, result)| result.map(|()| request.buffer[0]))
        })
    }

    fn run(&mut self, operation: Operation, block: u64, byte: u8) -> Option<Result<u8, Errno>> {
        self.submit(operation, block, byte);
        self.finish()
    }

    fn set_path(&self, index: u8) {
        self.volume.borrow_mut().want(Wanted {
            paths: vec![address(index)],
            rdma_paths: Vec::new(),
            key: None,
            measurement: 0,
        });
    }

    fn state(&self) -> (State, String) {
        let report = self.volume.borrow_mut().take_report().unwrap();
        (report.state, report.message)
    }
}

#[test]
fn a_write_that_the_network_held_back_never_replaces_a_newer_one() {
    for seed in 0..8 {
        let mut scene = Scene::new(seed);
        scene.world.partition(scene.nodes[0], scene.nodes[2]);
        scene.submit(WRITE, 0, 1);
        scene.pass(Duration::from_millis(10));
        scene.set_path(1);
        assert_eq!(scene.finish(), Some(Ok(1)));
        assert_eq!(scene.run(WRITE, 0, 2), Some(Ok(2)));
        scene.world.heal_all();
        scene.pass(Duration::from_secs(1));
        assert_eq!(scene.run(Operation::Read, 0, 0), Some(Ok(2)), "seed {seed}");
    }
}

#[test]
fn no_write_fails_or_is_lost_through_restarts_cuts_and_moves() {
    for seed in 0..20 {
        let mut scene = Scene::new(seed);
        let mut random = scene.world.fork_random();
        for round in 1..=10 {
            (0..8).for_each(|block| scene.submit(WRITE, block, round));
            for _ in 0..3 {
                scene.pass(Duration::from_micros(1 << (random.next_u64() % 25)));
                let side = random.next_u64().to_le_bytes()[0] % 2;
                match random.next_u64() % 4 {
                    0 => scene.restart([1; 16]),
                    1 => scene.world.block(scene.nodes[2], scene.nodes[usize::from(side)]),
                    2 => scene.world.block(scene.nodes[usize::from(side)], scene.nodes[2]),
                    _ => scene.set_path(side),
                }
            }
            scene.world.heal_all();
            (0..8).for_each(|_| assert_eq!(scene.finish(), Some(Ok(round)), "seed {seed}"));
            (0..8).for_each(|block| {
                assert_eq!(scene.run(Operation::Read, block, 0), Some(Ok(round)), "seed {seed}")
            });
        }
    }
}

#[test]
fn a_host_that_was_cut_off_stays_out_when_it_is_let_in_again() {
    let mut scene = Scene::new(1);
    scene.world.partition(scene.nodes[0], scene.nodes[2]);
    assert_eq!(scene.run(WRITE, 0, 1), None);
    scene.target.set_allowed_hosts(&nqn(), AllowedHosts::default()).unwrap();
    scene.world.heal_all();
    assert_eq!(scene.finish(), Some(Err(Errno::IO)));
    scene.target.set_allowed_hosts(&nqn(), AllowedHosts::Any).unwrap();
    scene.set_path(1);
    scene.pass(MINUTE);
    assert_eq!(scene.run(WRITE, 0, 2), Some(Err(Errno::IO)));
    assert_eq!((scene.state().0, scene.target.subsystem(NQN).unwrap().controllers()), (State::Lost, 0));
}

#[test]
fn requests_wait_for_the_right_namespace_and_fail_once_it_is_deleted() {
    let mut scene = Scene::new(2);
    scene.restart([9; 16]);
    assert_eq!(scene.run(WRITE, 0, 1), None);
    assert!(scene.state().1.contains("no namespace with the UUID"));
    scene.restart([1; 16]);
    scene.target.set_ana(&nqn(), Nsid(1), AnaState::Inaccessible).unwrap();
    assert_eq!(scene.finish(), None);
    scene.target.set_ana(&nqn(), Nsid(1), AnaState::Optimized).unwrap();
    assert_eq!(scene.finish(), Some(Ok(1)));
    assert_eq!(scene.run(WRITE, 256, 1), Some(Err(Errno::IO)), "beyond the end");
    scene.target.delete_subsystem(&nqn());
    assert_eq!(scene.run(WRITE, 0, 2), Some(Err(Errno::IO)));
    assert!(scene.state().1.contains("deleted"));
}

#[test]
fn fuse_sends_flushes_or_forces_every_change_whatever_the_target_does_later() {
    for write_through in [false, true] {
        let mut scene = Scene::with(3, write_through);
        scene.restart([1; 16]);
        scene
            .target
            .set_hosts(&nqn(), Hosts { write_through: !write_through, ..AllowedHosts::Any.into() })
            .unwrap();
        assert_eq!(scene.run(WRITE, 0, 1), Some(Ok(1)));
        let operations = [wire::WRITE, wire::FALLOCATE, wire::FSYNC].map(|opcode| {
            let mut head = Head::default();
            (head.opcode, head.fallocate_mode) = (opcode, libc::FALLOC_FL_PUNCH_HOLE);
            block_request(&head, scene.volume.borrow().writes_through()).map(|request| request.0)
        });
        let (fua, flush) = (write_through, (!write_through).then_some(Operation::Flush));
        let zeroes = Operation::WriteZeroes { deallocate: true, fua };
        assert_eq!(operations, [Some(Operation::Write { fua }), Some(zeroes), flush]);
    }
}

#[test]
fn commands_keep_their_flags_and_long_ranges_are_cut() {
    let request =
        |operation, bytes| Request { tag: 0, operation, offset: 512, bytes, buffer: Buffer::zeroed(512) };
    assert!(ReadWrite::parse(&request(Operation::Write { fua: true }, 512).command(9).sqe).fua);
    let mut zeroes = request(Operation::WriteZeroes { deallocate: true, fua: true }, 64 << 20);
    for (first, count, verdict) in [
        (1, 65_535, Disposition::Continue),
        (65_536, 65_536, Disposition::Continue),
        (131_072, 1, Disposition::Done(Ok(()))),
    ] {
        let expected = ReadWrite { deallocate: true, fua: true, ..ReadWrite::new(first, count) };
        assert_eq!(ReadWrite::parse(&zeroes.command(9).sqe), expected);
        assert_eq!(zeroes.complete(Status::SUCCESS), verdict);
    }
    assert_eq!(
        request(WRITE, 512).complete(Status::CAPACITY_EXCEEDED.dnr()),
        Disposition::Done(Err(Errno::NOSPC))
    );
}
