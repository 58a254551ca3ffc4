//! A front end that acts as QEMU does, and a daemon that can be killed.

use std::cell::Cell;
use std::fs::File;
use std::net::Ipv4Addr;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::os::unix::net::UnixStream;
use std::sync::Arc;

use basalt_bdev::BlockDevice;
use basalt_clock::{Instant, Random, SeededRandom};
use basalt_reactor::sim::{Chance, NodeId, World, WorldOptions};
use basalt_reactor::{Handle, Progress, Reactor, ReactorOptions};
use basalt_scsi::{AccessState, Identity, LogicalUnit, Lun, Reservations, Target, UnitConfig};
use vhost::vhost_user::message::{FrontendReq, VhostUserHeaderFlag, VhostUserVirtioFeatures};
use vm_memory::ByteValued;

use super::guest::{Answer, Guest, QUEUE_SIZE, REGIONS, take_signal};
use crate::block::{BlockOptions, Disk, WriteData};
use crate::scsi::{Controller, ScsiOptions};
use crate::transport::{ServerHandle, SocketStatus, frame, receive_with, send_with};

/// Distance of the front end's addresses from the guest's.
const USER_OFFSET: u64 = 0x7f00_0000_0000;
const LOG_ALL: u64 = VhostUserVirtioFeatures::LOG_ALL.bits();
/// Steps after which a wait counts as endless.
const STEPS_MAX: u32 = 1_000_000;

/// Function that opens the device whenever the daemon starts.
pub type DeviceOpener = Box<dyn Fn(&Handle) -> Arc<dyn BlockDevice>>;

/// Function that makes the SCSI target whenever the daemon starts.
pub type TargetOpener = Box<dyn Fn(&Handle) -> Arc<Target>>;

/// A target whose LUNs are these devices.
#[must_use]
pub fn target_of(devices: impl IntoIterator<Item = Arc<dyn BlockDevice>>) -> Arc<Target> {
    let target = Target::new();
    for (lun, device) in (0..).zip(devices) {
        let identity = Identity { uuid: [lun; 16], serial: "simulated".to_owned(), model: String::new() };
        let reservations = Reservations::open(identity.uuid, None, false).expect("there is no store to fail");
        let config =
            UnitConfig { identity, device, reservations, port_group: 1, access: AccessState::Optimized };
        target.add_unit(Lun(lun.into()), LogicalUnit::new(config)).expect("the LUN is free");
    }
    target
}

enum Opener {
    Block(DeviceOpener),
    Scsi(TargetOpener),
}

enum AnyServer {
    Block(ServerHandle<Disk>),
    Scsi(ServerHandle<Controller>),
}

impl Opener {
    fn open(&self, handle: &Handle, write_data: WriteData) -> AnyServer {
        match self {
            Self::Block(open) => {
                let options = BlockOptions { serial: "simulated".to_owned(), read_only: false, write_data };
                let disk = Disk::open(handle, open(handle), options).expect("the device opens");
                AnyServer::Block(ServerHandle::open(handle, None, disk))
            }
            Self::Scsi(open) => {
                let options = ScsiOptions { initiator: "simulated".to_owned(), write_data };
                AnyServer::Scsi(ServerHandle::open(
                    handle,
                    None,
                    Controller::new(handle, open(handle), options),
                ))
            }
        }
    }
}

struct Daemon {
    server: AnyServer,
    reactor: Reactor,
    next_timer: Option<Instant>,
}

/// A guest, its front end and a daemon. The daemon gets a turn only when a real one would wake, so a lost
/// notification shows.
pub struct Rig {
    /// The guest.
    pub guest: Guest,
    pub(super) world: World,
    pub(super) node: NodeId,
    pub(super) random: SeededRandom,
    open: Opener,
    daemon: Option<Daemon>,
    awake: Cell<bool>,
    /// The front end's side of the connection, and of the back end's channel.
    socket: Option<UnixStream>,
    channel: Option<UnixStream>,
    /// Description and file of the in-flight log.
    log: Option<(Vec<u8>, OwnedFd)>,
    pub(super) dirty_log: Option<File>,
}

impl Rig {
    /// A running guest that has accepted all features.
    #[must_use]
    pub fn new(seed: u64, open: DeviceOpener) -> Self {
        Self::with(seed, Opener::Block(open))
    }

    /// The same with virtio-scsi.
    #[must_use]
    pub fn scsi(seed: u64, open: TargetOpener) -> Self {
        Self::with(seed, Opener::Scsi(open))
    }

    fn with(seed: u64, open: Opener) -> Self {
        let mut options = WorldOptions::default();
        options.disk.stall = Chance { numerator: 1, denominator: 20 };
        let (world, mut random) = (World::new(seed, options), SeededRandom::new(seed));
        let (node, guest) = (
            world.add_node(Ipv4Addr::LOCALHOST.into()),
            Guest::new(matches!(open, Opener::Scsi(_)), 0, 0, random.fork()),
        );
        let awake = Cell::new(true);
        let mut rig = Self {
            guest,
            world,
            node,
            random,
            open,
            daemon: None,
            awake,
            socket: None,
            channel: None,
            log: None,
            dirty_log: None,
        };
        rig.connect();
        rig.boot(0, 0);
        rig
    }

    /// State of the socket.
    #[must_use]
    pub fn status(&self) -> SocketStatus {
        match self.daemon.as_ref().map(|daemon| &daemon.server) {
            Some(AnyServer::Block(server)) => server.status(),
            Some(AnyServer::Scsi(server)) => server.status(),
            None => SocketStatus::default(),
        }
    }

    /// Sets the hook of the running daemon for the starts of its device.
    pub fn on_start(&self, hook: Box<dyn Fn()>) {
        match self.daemon.as_ref().map(|daemon| &daemon.server) {
            Some(AnyServer::Block(server)) => server.on_start(hook),
            Some(AnyServer::Scsi(server)) => server.on_start(hook),
            None => {}
        }
    }

    /// Kills the daemon.
    pub fn kill(&mut self) {
        self.world.kill(self.node);
        self.daemon = None;
    }

    /// Drops the connection and makes another. Starts the daemon if it is dead.
    pub fn connect(&mut self) {
        let daemon = self.daemon.get_or_insert_with(|| {
            let reactor = Reactor::new(Box::new(self.world.driver(self.node)), &ReactorOptions::default());
            let write_data = if self.random.chance(1, 2) { WriteData::Copied } else { WriteData::InPlace };
            Daemon { server: self.open.open(&reactor.handle(), write_data), reactor, next_timer: None }
        });
        let [(socket, served), (channel, told)] =
            [(); 2].map(|()| UnixStream::pair().expect("a socket pair"));
        (self.socket, self.channel) = (Some(socket), Some(channel));
        match &daemon.server {
            AnyServer::Block(server) => server.adopt(served.into()),
            AnyServer::Scsi(server) => server.adopt(served.into()),
        }
        self.tell(FrontendReq::SET_BACKEND_REQ_FD, &[], &[told.as_fd()]);
    }

    /// Starts a new guest on stopped queues. It declines the features `declined`, and its rings begin at
    /// `first_index`.
    pub fn boot(&mut self, declined: u64, first_index: u16) {
        let offered =
            u64::from_ne_bytes(self.ask(FrontendReq::GET_FEATURES, &[]).0.try_into().expect("a number"));
        self.guest =
            Guest::new(self.guest.is_scsi, offered & !declined & !LOG_ALL, first_index, self.random.fork());
        self.start_with_new_log();
    }

    pub(super) fn start_with_new_log(&mut self) {
        let shape = [0, 0, 0, 0, 0, 0, 0, 0, self.guest.queue_count(), QUEUE_SIZE, 0, 0];
        let (shape, mut files) = self.ask(FrontendReq::GET_INFLIGHT_FD, ByteValued::as_slice(&shape));
        self.log = Some((shape, files.remove(0)));
        self.start();
    }

    /// Starts the queues at their used indices, which is all that a front end knows after a crash.
    pub fn start(&mut self) {
        // QEMU reads a dirty log for the last time when the device stops.
        self.copy_dirty_pages();
        self.tell_features();
        if let Some((shape, file)) = &self.log {
            self.tell(FrontendReq::SET_INFLIGHT_FD, shape, &[file.as_fd()]);
        }
        self.tell_region(FrontendReq::SET_MEM_TABLE, 0);
        self.tell_region(FrontendReq::ADD_MEM_REG, 1);
        for (index, queue) in (0..).zip(&self.guest.queues) {
            let [.., used] = Guest::ring(index);
            self.tell(FrontendReq::SET_VRING_NUM, &state(index, QUEUE_SIZE), &[]);
            self.tell(FrontendReq::SET_VRING_BASE, &state(index, self.guest.word(used + 2)), &[]);
            self.tell_addresses(index);
            self.tell(FrontendReq::SET_VRING_KICK, &u64::from(index).to_ne_bytes(), &[queue.kick.as_fd()]);
            self.tell(FrontendReq::SET_VRING_CALL, &u64::from(index).to_ne_bytes(), &[queue.call.as_fd()]);
            self.tell(FrontendReq::SET_VRING_ENABLE, &state(index, 1), &[]);
        }
        if self.is_migrating() {
            self.replace_dirty_log();
        }
        self.ask(FrontendReq::GET_FEATURES, &[]);
    }

    /// Stops the queues, as for a pause or reset of the guest.
    pub fn stop(&mut self) {
        for index in 0..self.guest.queue_count() {
            let base = self.ask(FrontendReq::GET_VRING_BASE, &state(index, 0)).0;
            let used_index = self.guest.word(Guest::ring(index)[2] + 2);
            assert_eq!(base, state(index, used_index), "a queue stops with nothing in flight");
        }
    }

    /// Removes a memory region and adds it again.
    pub(super) fn remap(&mut self, region: usize) {
        self.tell_region(FrontendReq::REM_MEM_REG, region);
        self.tell_region(FrontendReq::ADD_MEM_REG, region);
        self.ask(FrontendReq::GET_FEATURES, &[]);
    }

    /// The capacity in sectors, if the back end has announced a change.
    pub fn announced_capacity(&mut self) -> Option<u64> {
        self.settle();
        receive_with(self.channel.as_ref()?.as_fd(), &mut [0; 12], &mut Vec::new()).ok()?;
        let config = self.ask(FrontendReq::GET_CONFIG, ByteValued::as_slice(&[0_u32, 8, 0, 0, 0])).0;
        config.last_chunk().copied().map(u64::from_le_bytes)
    }

    /// Sends any bytes; false if the back end has hung up.
    pub fn send(&self, bytes: &[u8], fds: &[BorrowedFd<'_>]) -> bool {
        self.awake.set(true);
        self.socket.as_ref().is_some_and(|socket| send_with(socket.as_fd(), bytes, fds).is_ok())
    }

    /// Runs one request to its end.
    pub fn request(&mut self, kind: u32, sector: u64, data: &[u8], room: usize) -> Answer {
        self.guest.submit(0, kind, sector, data, room);
        self.until(|rig| rig.guest.answers().pop())
    }

    /// Wakes the daemon, and runs it until nothing is left to happen.
    pub fn settle(&mut self) {
        self.awake.set(true);
        assert!((0..STEPS_MAX).any(|_| !self.step()), "the daemon never sleeps");
    }

    /// Runs the daemon until `found` has a value.
    pub(super) fn until<T>(&mut self, mut found: impl FnMut(&mut Self) -> Option<T>) -> T {
        for _ in 0..STEPS_MAX {
            match found(self) {
                Some(value) => return value,
                None if self.step() => {}
                None => break,
            }
        }
        panic!("no answer comes: {:?}", self.status());
    }

    /// Simulated time.
    #[must_use]
    pub fn now(&self) -> Instant {
        self.world.now()
    }

    /// Gives the daemon one turn, after its sleep if it sleeps. False if nothing would wake it.
    pub fn step(&mut self) -> bool {
        let Some(daemon) = &mut self.daemon else { return false };
        let kicks = self.guest.queues.iter().filter(|queue| take_signal(&queue.kick)).count();
        if kicks == 0 && !self.awake.get() {
            let Some(time) = self.world.next_event().into_iter().chain(daemon.next_timer).min() else {
                return false;
            };
            self.world.advance_to(time.max(self.world.now()));
        }
        let turn = daemon.reactor.turn();
        daemon.next_timer = turn.next_timer;
        self.awake.set(turn.progress == Progress::Busy);
        true
    }

    pub(super) fn tell_features(&self) {
        let features = self.guest.features | if self.is_migrating() { LOG_ALL } else { 0 };
        self.tell(FrontendReq::SET_FEATURES, &features.to_ne_bytes(), &[]);
    }

    pub(super) fn tell_addresses(&self, index: u16) {
        let [table, available, used] = Guest::ring(index).map(|address| address + USER_OFFSET);
        let addresses = [table, used, available, used - USER_OFFSET].map(u64::to_ne_bytes).concat();
        self.tell(
            FrontendReq::SET_VRING_ADDR,
            &[state(index, self.is_migrating().into()), addresses].concat(),
            &[],
        );
    }

    fn tell_region(&self, request: FrontendReq, region: usize) {
        let (start, end) = REGIONS[region];
        let fields = [start, end - start, start + USER_OFFSET, start].map(u64::to_ne_bytes);
        self.tell(request, &[state(1, 0), fields.concat()].concat(), &[self.guest.memory.as_fd()]);
    }

    pub(super) fn tell(&self, request: FrontendReq, payload: &[u8], fds: &[BorrowedFd<'_>]) {
        let sent = self.send(&frame(request.into(), VhostUserHeaderFlag::empty(), payload), fds);
        assert!(sent, "the back end has hung up: {:?}", self.status());
    }

    pub(super) fn ask(&mut self, request: FrontendReq, payload: &[u8]) -> (Vec<u8>, Vec<OwnedFd>) {
        self.tell(request, payload, &[]);
        self.reply(request)
    }

    pub(super) fn reply(&mut self, request: FrontendReq) -> (Vec<u8>, Vec<OwnedFd>) {
        let (mut bytes, mut fds) = ([0; 64], Vec::new());
        let count = self.until(|rig| {
            receive_with(rig.socket.as_ref()?.as_fd(), &mut bytes, &mut fds).ok().filter(|count| *count > 0)
        });
        assert_eq!(bytes[..count], frame(request.into(), VhostUserHeaderFlag::REPLY, &bytes[12..count]));
        (bytes[12..count].to_vec(), fds)
    }
}

/// Two numbers of 32 bits, with which most payloads begin.
fn state(index: u16, number: u16) -> Vec<u8> {
    [index, number].map(|word| u32::from(word).to_ne_bytes()).concat()
}
