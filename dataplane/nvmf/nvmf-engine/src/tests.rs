//! Queue pairs over a transport in memory that moves data as RDMA does: by itself, in any order, into buffers
//! that it was given.

mod limits;

use std::sync::Arc;
use std::time::Duration;

use basalt_bdev::{BlockSize, LimitedDevice, Limiter};
use basalt_clock::Instant;
use basalt_device_mem::RamDevice;
use basalt_dma::{BufferBudget, BufferPool, BufferQuota, Payload, PeerUsage};
use basalt_nvme_wire::fabrics::{CONTROLLER_ANY, Command as Fabrics, Connect, ConnectData};
use basalt_nvme_wire::log::AnaState;
use basalt_nvme_wire::opcode::{Admin, Io};
use basalt_nvme_wire::{Cqe, Fuse, ReadWrite, Sgl, Sqe, Status};
use basalt_nvmf_target::{
    AllowedHosts, HostRule, NamespaceIdentity, Nsid, Queue, SubsystemConfig, Target, TargetOptions,
};
use basalt_nvmf_transport::{HostId, Nqn, TransportKind, TransportLimits};
use basalt_reactor::real::RealDriver;
use basalt_reactor::{Reactor, ReactorOptions};
use uuid::Uuid;
use zerocopy::IntoBytes;
use zerocopy::little_endian::U32;

use crate::{Context, DataRequest, NamespaceChannels, QueueFull, QueuePair, Transport};

const VOLUME: &str = "nqn.2026-01.io.basalt:volume";
const HOST: &str = "nqn.2026-01.io.basalt:host";
const LARGE: u32 = 128 << 10;
const LIMITS: TransportLimits = TransportLimits {
    kind: TransportKind::Tcp,
    in_capsule_bytes_max: 8192,
    transfer_bytes_max: LARGE,
    queue_entries_max: 64,
};

/// Messages that a host has got.
#[derive(Default)]
struct Memory {
    /// Tags of transfers from the host that were asked for.
    requested: Vec<u16>,
    data: Vec<Payload>,
    completions: Vec<Cqe>,
}

impl Transport for Memory {
    fn copies_lent_data(&self) -> bool {
        true
    }

    fn has_host_left(&mut self) -> bool {
        false
    }

    fn request_data(&mut self, request: DataRequest<'_>) {
        assert_eq!(Sgl::parse(&request.sqe.sgl).unwrap().length() as usize, request.buffer.len());
        self.requested.push(request.tag);
    }

    fn send_data(&mut self, _: &Sqe, data: Payload, completion: &Cqe, _: bool) {
        self.data.push(data);
        self.completions.push(*completion);
    }

    fn send_bytes(&mut self, _: &Sqe, _: &[u8], completion: &Cqe) {
        self.completions.push(*completion);
    }

    fn send_completion(&mut self, completion: &Cqe) {
        self.completions.push(*completion);
    }
}

/// A host with its admin queue and one I/O queue of eight entries.
struct Host {
    _reactor: Reactor,
    target: Arc<Target>,
    limiter: Arc<Limiter>,
    pool: BufferPool,
    channels: NamespaceChannels,
    now: Instant,
    pairs: [QueuePair; 2],
    memory: [Memory; 2],
}

const ADMIN: usize = 0;
const IO: usize = 1;

impl Host {
    fn new(pool_bytes: usize) -> Self {
        Self::allowed_by(AllowedHosts::Any, pool_bytes)
    }

    fn allowed_by(allowed: AllowedHosts, pool_bytes: usize) -> Self {
        let options = ReactorOptions { buffer_bytes: pool_bytes, ..ReactorOptions::default() };
        let reactor = Reactor::new(Box::new(RealDriver::new().unwrap()), &options);
        let target = Target::new(TargetOptions::default());
        let nqn = Nqn::new(VOLUME).unwrap();
        let config = SubsystemConfig::new(nqn.clone(), "BSLT0001", "Basalt volume");
        target.add_subsystem(config, allowed).unwrap();
        let identity = NamespaceIdentity { uuid: [1; 16], nguid: [1; 16] };
        let ram = RamDevice::new("ram", Uuid::nil(), BlockSize::B512, 1 << 20).unwrap();
        let limiter = Arc::<Limiter>::default();
        let ram = LimitedDevice::new(Arc::new(ram), Arc::clone(&limiter));
        target.add_namespace(&nqn, Nsid(1), identity, Arc::new(ram), AnaState::Optimized).unwrap();
        let handle = reactor.handle();
        let pool = handle.buffers().clone();
        let budget = BufferBudget::new(pool.stats().limit_bytes, LARGE as usize);
        let pairs = [ADMIN, IO].map(|connection| {
            let quota = BufferQuota::new(&budget, &PeerUsage::default());
            QueuePair::new(Queue::new(Arc::clone(&target), LIMITS), connection, quota)
        });
        let mut host = Self {
            channels: NamespaceChannels::new(handle.clone()),
            _reactor: reactor,
            target,
            limiter,
            pool,
            now: Instant::ORIGIN + Duration::from_secs(1),
            pairs,
            memory: Default::default(),
        };
        host.connect(ADMIN, 0, CONTROLLER_ANY);
        host.send(
            ADMIN,
            &Fabrics::PropertySet { wide: false, offset: 0x14, value: 0x0046_0001 }.emit(2),
            &[],
        );
        host.connect(IO, 1, 1);
        assert!(host.pairs[IO].queue().is_io());
        host.memory = Default::default();
        host
    }

    fn connect(&mut self, pair: usize, queue_id: u16, controller: u16) {
        let fields = Connect { format: 0, queue_id, queue_size: 8, attributes: 0, keep_alive_ms: 0 };
        let mut sqe = Fabrics::Connect(fields).emit(1);
        sqe.sgl = Sgl::InCapsule { offset: 0, length: 1024 }.emit();
        let data = ConnectData::new([5; 16], controller, VOLUME, HOST).unwrap();
        self.send(pair, &sqe, data.as_bytes());
    }

    fn with<R>(&mut self, pair: usize, run: impl FnOnce(&mut QueuePair, &mut Context<'_, Memory>) -> R) -> R {
        let (now, pool, channels) = (self.now, &self.pool, &mut self.channels);
        run(&mut self.pairs[pair], &mut Context { now, pool, channels, transport: &mut self.memory[pair] })
    }

    fn try_send(&mut self, pair: usize, sqe: &Sqe, capsule: &[u8]) -> Result<(), QueueFull> {
        self.with(pair, |pair, context| {
            if let Some(write) = pair.command(sqe, capsule, context)? {
                pair.submit_copied(write, &capsule[write.at..][..write.len], context);
            }
            Ok(())
        })
    }

    fn send(&mut self, pair: usize, sqe: &Sqe, capsule: &[u8]) {
        self.try_send(pair, sqe, capsule).unwrap();
        self.turn();
    }

    /// Moves the data of a transfer.
    fn deliver(&mut self, tag: u16, byte: u8, intact: bool) {
        let length = self.pairs[IO].transfer(tag).unwrap().length;
        self.pairs[IO].transfer_buffer(tag).fill(byte);
        self.with(IO, |pair, context| pair.data_received(tag, length, intact, context));
        self.turn();
    }

    fn turn(&mut self) {
        let mut completions = Vec::new();
        self.channels.poll(&mut completions);
        for completion in completions {
            let pair = QueuePair::connection_of(completion.tag);
            self.with(pair, |pair, context| pair.completed(completion, context));
        }
        self.with(IO, |pair, context| {
            pair.retry_devices(context);
            pair.retry_memory(context);
        });
    }

    /// Identifiers and statuses of the commands that have ended since the last call.
    fn ended(&mut self, pair: usize) -> Vec<(u16, Status)> {
        let ended = std::mem::take(&mut self.memory[pair].completions);
        ended.iter().map(|entry| (entry.command_id.get(), entry.status())).collect()
    }

    fn requested(&mut self) -> Vec<u16> {
        std::mem::take(&mut self.memory[IO].requested)
    }
}

fn command(opcode: Io, id: u16, sgl: Sgl) -> Sqe {
    let mut sqe = Sqe::new(opcode.code(), id);
    sqe.nsid = U32::new(1);
    sqe.sgl = sgl.emit();
    ReadWrite::new(0, sgl.length() / 512).emit(&mut sqe);
    sqe
}

fn on_host(length: u32) -> Sgl {
    Sgl::Transport { length }
}

#[test]
fn data_is_pulled_for_writes_and_pushed_for_reads() {
    let mut host = Host::new(16 << 20);
    host.send(IO, &command(Io::Write, 4, on_host(4096)), &[]);
    assert!(host.ended(IO).is_empty());
    let requested = host.requested();
    assert_eq!(requested.len(), 1);
    host.deliver(requested[0], 7, true);
    assert_eq!(host.ended(IO), [(4, Status::SUCCESS)]);
    let capsule = command(Io::Write, 5, Sgl::InCapsule { offset: 0, length: 512 });
    host.send(IO, &capsule, &[8; 512]);
    host.send(IO, &command(Io::Read, 6, on_host(1024)), &[]);
    assert_eq!(host.ended(IO), [(5, Status::SUCCESS), (6, Status::SUCCESS)]);
    assert_eq!(host.memory[IO].data[0].to_vec(), [[8; 512], [7; 512]].concat());
    assert_eq!(host.pairs[IO].submitted(), 0);
}

#[test]
fn damaged_data_and_damaged_capsules_reach_no_device() {
    damage_is_refused(Host::new(16 << 20), Status::TRANSIENT_TRANSPORT);
}

#[test]
fn an_attached_host_gets_a_path_error_for_damage() {
    let rule = HostRule { id: Some(HostId([5; 16])), ..HostRule::default() };
    let allowed = AllowedHosts::Only([(Nqn::new(HOST).unwrap(), rule)].into());
    damage_is_refused(Host::allowed_by(allowed, 16 << 20), Status::INTERNAL_PATH_ERROR);
}

fn damage_is_refused(mut host: Host, damaged: Status) {
    host.send(IO, &command(Io::Write, 1, on_host(512)), &[]);
    let requested = host.requested();
    host.deliver(requested[0], 9, false);
    let capsule = command(Io::Write, 2, Sgl::InCapsule { offset: 0, length: 512 });
    host.with(IO, |pair, context| pair.damaged_command(&capsule, context.transport)).unwrap();
    host.send(IO, &command(Io::Read, 3, on_host(512)), &[]);
    assert_eq!(host.ended(IO), [(1, damaged), (2, damaged), (3, Status::SUCCESS)]);
    assert_eq!(host.memory[IO].data[0].to_vec(), [0; 512]);
}

#[test]
fn a_queue_takes_as_many_commands_as_it_has_entries_and_each_identifier_once() {
    let mut host = Host::new(16 << 20);
    let write = |id| command(Io::Write, id, on_host(512));
    host.send(IO, &write(0), &[]);
    host.send(IO, &write(0), &[]);
    assert_eq!(host.ended(IO), [(0, Status::COMMAND_ID_CONFLICT)]);
    (1..8).for_each(|id| host.send(IO, &write(id), &[]));
    assert_eq!(host.try_send(IO, &write(8), &[]), Err(QueueFull));
}

#[test]
fn commands_wait_for_memory_in_order() {
    // Room for two transfers beside what is kept back.
    let mut host = Host::new(512 << 10);
    (0..6).for_each(|id| host.send(IO, &command(Io::Write, id, on_host(LARGE)), &[]));
    let mut requested = host.requested();
    assert!((1..6).contains(&requested.len()), "{}", requested.len());
    let mut ended = Vec::new();
    while !requested.is_empty() {
        host.deliver(requested.remove(0), 1, true);
        ended.extend(host.ended(IO));
        requested.extend(host.requested());
    }
    assert!(ended.into_iter().eq((0..6).map(|id| (id, Status::SUCCESS))));
}

#[test]
fn memory_of_reads_is_the_hosts_until_it_is_sent() {
    let mut host = Host::new(512 << 10);
    (0..6).for_each(|id| host.send(IO, &command(Io::Read, id, on_host(LARGE)), &[]));
    let mut ended = 0;
    while ended < 6 {
        let sent = host.ended(IO).len();
        assert!((1..6).contains(&sent), "{ended} have ended, and {sent} more");
        ended += sent;
        for data in std::mem::take(&mut host.memory[IO].data) {
            host.pairs[IO].data_sent(data.pool_bytes());
        }
        // One turn submits, the next one completes.
        (0..2).for_each(|_| host.turn());
    }
}

#[test]
fn a_fused_pair_runs_once_the_data_of_both_halves_is_there_in_any_order() {
    for reversed in [false, true] {
        let mut host = Host::new(16 << 20);
        let [mut compare, mut write] =
            [(Io::Compare, 1), (Io::Write, 2)].map(|(opcode, id)| command(opcode, id, on_host(512)));
        compare.set_fuse(Fuse::First);
        write.set_fuse(Fuse::Second);
        host.send(IO, &compare, &[]);
        host.send(IO, &write, &[]);
        let requested = host.requested();
        let mut transfers = [(requested[0], 0), (requested[1], 5)];
        if reversed {
            transfers.reverse();
        }
        host.deliver(transfers[0].0, transfers[0].1, true);
        assert!(host.ended(IO).is_empty());
        host.deliver(transfers[1].0, transfers[1].1, true);
        assert_eq!(host.ended(IO), [(1, Status::SUCCESS), (2, Status::SUCCESS)]);
        host.send(IO, &command(Io::Read, 3, on_host(512)), &[]);
        assert_eq!(host.memory[IO].data[0].to_vec(), [5; 512]);
    }
}

#[test]
fn an_aborted_write_ends_without_its_data_which_is_dropped_when_it_comes() {
    let mut host = Host::new(16 << 20);
    host.send(IO, &command(Io::Write, 3, on_host(512)), &[]);
    let tag = host.requested()[0];
    let mut abort = Sqe::new(Admin::Abort.code(), 9);
    abort.cdw10 = U32::new(3 << 16 | 1);
    host.send(ADMIN, &abort, &[]);
    assert!(host.with(IO, |pair, context| pair.handle_abort_requests(context)));
    assert!(host.ended(IO).is_empty(), "the host may still send the data");
    host.now += Duration::from_secs(2);
    host.with(IO, |pair, context| pair.tick(context)).unwrap();
    assert_eq!(host.ended(IO), [(3, Status::ABORT_REQUESTED)]);
    host.with(ADMIN, |pair, context| pair.refresh(context)).unwrap();
    assert_eq!(host.ended(ADMIN), [(9, Status::SUCCESS)]);
    host.deliver(tag, 6, true);
    host.send(IO, &command(Io::Read, 3, on_host(512)), &[]);
    assert_eq!(host.ended(IO), [(3, Status::SUCCESS)]);
    assert_eq!(host.memory[IO].data[0].to_vec(), [0; 512]);
}

#[test]
fn a_closed_pair_keeps_only_what_devices_have() {
    let mut host = Host::new(16 << 20);
    host.send(IO, &command(Io::Write, 1, on_host(4096)), &[]);
    host.try_send(IO, &command(Io::Read, 2, on_host(512)), &[]).unwrap();
    assert_eq!(host.pairs[IO].submitted(), 1);
    host.pairs[IO].close(&mut host.channels);
    assert_eq!((host.pairs[IO].submitted(), host.channels.running()), (1, 1));
    let mut completions = Vec::new();
    host.channels.poll(&mut completions);
    completions.into_iter().for_each(|completion| host.pairs[IO].discard(completion));
    assert!(!host.pairs[IO].has_work());
    assert!(host.ended(IO).is_empty());
}
