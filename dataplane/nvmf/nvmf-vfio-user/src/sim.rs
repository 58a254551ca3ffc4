//! A client with an NVMe driver, and a server on a simulated reactor, for tests and the fuzzer.
//!
//! The server gets a turn only when a real one would wake, so a lost notification shows.

use std::fs::File;
use std::net::Ipv4Addr;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::os::unix::fs::FileExt;
use std::os::unix::net::UnixStream;
use std::sync::Arc;
use std::time::Duration;

use basalt_bdev::BlockDevice;
use basalt_clock::Instant;
use basalt_nvme_wire::opcode::Io;
use basalt_nvme_wire::pcie::{self, DataPointer, QueueCommand, QueueLayout};
use basalt_nvme_wire::register::{Configuration, ControllerStatus, Property};
use basalt_nvme_wire::{Cqe, ReadWrite, Sqe, Status};
use basalt_reactor::sim::{World, WorldOptions};
use basalt_reactor::{Progress, Reactor, ReactorOptions};
use basalt_vmm::{ServerHandle, receive_with, send_with};
use rustix::fs::{MemfdFlags, memfd_create};
use zerocopy::{FromBytes, IntoBytes};

use crate::connection::{DMA_MAP, Header, NO_REPLY, REGION_READ, REGION_WRITE, VERSION};
use crate::controller::Controller;
use crate::controller::admin::DOORBELL_BUFFER_CONFIG;
use crate::{NvmeOptions, WriteData};

/// Entries of the admin queue and of the I/O queue.
pub const ENTRIES: u16 = 16;
/// Start of the region for data. Queues lie in the region before it. Addresses are offsets of the file.
pub const DATA: u64 = 0x10000;
/// End of guest memory. One page before and after the guest's is not shared.
pub const END: u64 = 0x50000;
const START: u64 = 0x1000;
const SHADOWS: u64 = 0x5000;
const EVENTS: u64 = 0x6000;
/// Turns after which a server counts as sleepless.
const TURNS_MAX: u32 = 100_000;

/// A command with PRP entries and the dwords 10 and 11.
#[must_use]
pub fn command(opcode: u8, [first, second]: [u64; 2], [cdw10, cdw11]: [u32; 2]) -> Sqe {
    Sqe {
        opcode,
        sgl: DataPointer::Prp(first, second).descriptor(),
        cdw10: cdw10.into(),
        cdw11: cdw11.into(),
        ..Sqe::default()
    }
}

/// An I/O command.
#[must_use]
pub fn io(opcode: Io, first_block: u64, blocks: u32, pointers: [u64; 2]) -> Sqe {
    let mut sqe = Sqe { nsid: 1.into(), ..command(opcode.code(), pointers, [0; 2]) };
    ReadWrite::new(first_block, blocks).emit(&mut sqe);
    sqe
}

/// The bytes of a client's message.
#[must_use]
pub fn message(command: u16, payload: &[u8]) -> Vec<u8> {
    Header { command, ..Header::default() }.frame(payload)
}

/// Addresses of a pair of queues.
#[must_use]
pub fn layout(id: u16) -> QueueLayout {
    let submission = START + 0x2000 * u64::from(id);
    QueueLayout { id, entries: ENTRIES, submission, completion: submission + 0x1000 }
}

/// A guest, its client and the server. Methods panic if the server misbehaves.
pub struct Rig {
    /// Memory of the guest.
    pub memory: File,
    pub(crate) server: ServerHandle<Controller>,
    pub(crate) next_timer: Option<Instant>,
    /// File of the doorbells, if the client has mapped them.
    pub(crate) doorbells: Option<File>,
    /// Descriptors that replies have brought.
    pub(crate) fds: Vec<OwnedFd>,
    reactor: Reactor,
    world: World,
    socket: UnixStream,
    is_awake: bool,
    has_shadows: bool,
    /// Entries that the driver has passed, by doorbell.
    counts: [u32; 4],
}

impl Rig {
    /// A running guest with one I/O queue.
    #[must_use]
    pub fn new(device: Arc<dyn BlockDevice>, write_data: WriteData) -> Self {
        let world = World::new(0, WorldOptions::default());
        let driver = world.driver(world.add_node(Ipv4Addr::LOCALHOST.into()));
        let reactor = Reactor::new(Box::new(driver), &ReactorOptions::default());
        let options = NvmeOptions { write_data, ..NvmeOptions::default() };
        let controller = Controller::open(&reactor.handle(), device, options).expect("the device opens");
        let mut rig = Self {
            memory: memfd_create("guest", MemfdFlags::CLOEXEC).expect("a file").into(),
            server: ServerHandle::open(&reactor.handle(), None, controller),
            next_timer: None,
            doorbells: None,
            fds: Vec::new(),
            reactor,
            world,
            socket: UnixStream::pair().expect("a socket pair").0,
            is_awake: true,
            has_shadows: false,
            counts: [0; 4],
        };
        rig.connect(b"{}\0");
        rig.boot();
        rig
    }

    /// Drops the connection, makes another and proposes a version.
    pub fn connect(&mut self, capabilities: &[u8]) {
        let (socket, served) = UnixStream::pair().expect("a socket pair");
        self.socket = socket;
        self.server.adopt(served.into());
        self.send(&message(VERSION, &[&[0; 4], capabilities].concat()), &[]);
    }

    /// Shares memory over a new connection, and starts the driver.
    pub fn boot(&mut self) {
        self.reply().expect("a version").expect("a version that fits");
        self.memory.set_len(END + START).expect("memory");
        assert_eq!([self.map(START, DATA), self.map(DATA, END)], [Ok(()); 2]);
        self.set(7, 4, 0b110);
        self.enable();
    }

    pub(crate) fn map(&mut self, start: u64, end: u64) -> Result<(), u32> {
        let file = self.memory.try_clone().expect("a descriptor");
        self.ask(DMA_MAP, [3 << 32 | 32, start, start, end - start].as_bytes(), &[file.as_fd()]).map(drop)
    }

    /// Enables the controller, and creates the I/O queue.
    pub fn enable(&mut self) {
        (self.has_shadows, self.counts) = (false, [0; 4]);
        self.write(START, &[0; 0x6000]);
        self.set(0, pcie::ADMIN_QUEUE_SIZES, u32::from(ENTRIES - 1) * 0x1_0001);
        for (register, address) in [
            (pcie::ADMIN_SUBMISSION_QUEUE, layout(0).submission),
            (pcie::ADMIN_COMPLETION_QUEUE, layout(0).completion),
        ] {
            self.set(0, register, u32::try_from(address).expect("a low address"));
        }
        self.configure(Configuration::ENABLE.0);
        for command in [QueueCommand::CreateCompletion, QueueCommand::CreateSubmission] {
            assert_eq!(self.run(0, layout(1).command(command)), Status::SUCCESS);
        }
    }

    /// Turns shadow doorbells on.
    pub fn use_shadows(&mut self) {
        assert_eq!(self.run(0, command(DOORBELL_BUFFER_CONFIG, [SHADOWS, EVENTS], [0; 2])), Status::SUCCESS);
        self.has_shadows = true;
    }

    /// Writes CC, and returns CSTS.
    pub fn configure(&mut self, value: u32) -> ControllerStatus {
        self.set(0, Property::Configuration as u32, value);
        self.settle();
        let reply =
            self.ask(REGION_READ, [Property::Status as u32, 0, 0, 4].as_bytes(), &[]).expect("a register");
        ControllerStatus::parse(reply[16].into())
    }

    /// Posts a write to a region.
    pub fn set(&mut self, region: u32, offset: u32, value: u32) {
        let header = Header { command: REGION_WRITE, flags: NO_REPLY, ..Header::default() };
        self.send(&header.frame([offset, 0, region, 4, value].as_bytes()), &[]);
    }

    /// Sends any bytes; false if the server has hung up.
    pub fn send(&mut self, bytes: &[u8], fds: &[BorrowedFd<'_>]) -> bool {
        self.is_awake = true;
        send_with(self.socket.as_fd(), bytes, fds).is_ok()
    }

    pub(crate) fn ask(
        &mut self,
        command: u16,
        payload: &[u8],
        fds: &[BorrowedFd<'_>],
    ) -> Result<Vec<u8>, u32> {
        self.send(&message(command, payload), fds);
        self.reply().expect("a reply")
    }

    /// The payload or error of a reply, if one comes.
    pub(crate) fn reply(&mut self) -> Option<Result<Vec<u8>, u32>> {
        self.settle();
        let mut bytes = [0; 512];
        let count = receive_with(self.socket.as_fd(), &mut bytes, &mut self.fds).ok()?;
        let (header, payload) = Header::read_from_prefix(&bytes[..count]).ok()?;
        Some(if header.error == 0 { Ok(payload.to_vec()) } else { Err(header.error) })
    }

    /// Submits a command to queue 0 or 1.
    pub fn submit(&mut self, queue: u16, sqe: Sqe) {
        let tail = self.counts[usize::from(2 * queue)] % u32::from(ENTRIES);
        self.write(layout(queue).submission + u64::from(tail) * 64, sqe.as_bytes());
        self.ring(2 * queue);
    }

    /// Takes a completion, if one comes.
    pub fn completion(&mut self, queue: u16) -> Option<Cqe> {
        self.settle();
        let (count, entries) = (u64::from(self.counts[usize::from(2 * queue + 1)]), u64::from(ENTRIES));
        let cqe =
            Cqe::read_from_bytes(&self.read(layout(queue).completion + count % entries * 16, 16)).ok()?;
        if u64::from(cqe.status_field.get() & 1) == count / entries % 2 {
            return None;
        }
        self.ring(2 * queue + 1);
        Some(cqe)
    }

    /// Runs a command to its end.
    pub fn run(&mut self, queue: u16, sqe: Sqe) -> Status {
        self.submit(queue, sqe);
        self.completion(queue).expect("a completion").status()
    }

    /// Advances a doorbell by one entry.
    fn ring(&mut self, doorbell: u16) {
        let (count, offset) = (&mut self.counts[usize::from(doorbell)], 4 * u32::from(doorbell));
        let [old, new] = [*count, *count + 1].map(|count| count % u32::from(ENTRIES));
        *count += 1;
        if self.has_shadows && doorbell > 1 {
            self.write(SHADOWS + u64::from(offset), new.as_bytes());
            if self.read(EVENTS + u64::from(offset), 4) != old.as_bytes() {
                return;
            }
        }
        match &self.doorbells {
            Some(file) => {
                file.write_all_at(new.as_bytes(), (pcie::DOORBELLS + offset).into()).expect("a doorbell")
            }
            None => self.set(0, pcie::DOORBELLS + offset, new),
        }
    }

    /// Writes to guest memory.
    pub fn write(&self, address: u64, bytes: &[u8]) {
        self.memory.write_all_at(bytes, address).expect("memory");
    }

    /// Reads from guest memory.
    #[must_use]
    pub fn read(&self, address: u64, len: usize) -> Vec<u8> {
        let mut bytes = vec![0; len];
        self.memory.read_exact_at(&mut bytes, address).expect("memory");
        bytes
    }

    /// Runs the server for 20 simulated milliseconds, or until nothing would wake it.
    pub fn settle(&mut self) {
        self.pass(Duration::from_millis(20));
    }

    pub(crate) fn pass(&mut self, time: Duration) {
        let end = self.world.now() + time;
        for _ in 0..TURNS_MAX {
            if !self.is_awake {
                let Some(timer) = self.next_timer.filter(|timer| *timer <= end) else { return };
                self.world.advance_to(timer.max(self.world.now()));
            }
            let turn = self.reactor.turn();
            (self.next_timer, self.is_awake) = (turn.next_timer, turn.progress == Progress::Busy);
        }
        panic!("the server never sleeps");
    }
}
