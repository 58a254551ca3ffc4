//! Registers, queues and faults of the simulated controller.
//!
//! The controller is as adversarial as the specification allows. Commands run in any order, also after a
//! shutdown notification and until a reset has completed. Every reset drops the write cache.

use std::cell::RefCell;
use std::collections::{BTreeMap, VecDeque};
use std::io;
use std::ops::Range;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use basalt_clock::{Instant, Random, SeededRandom};
use basalt_dma::{Arena, Payload};
use basalt_nvme_wire::identify::{ONCS_COMPARE, ONCS_DATASET_MANAGEMENT, ONCS_WRITE_ZEROES};
use basalt_nvme_wire::pcie::{self, MemoryCapabilities, QueueLayout};
use basalt_nvme_wire::register::{
    Capabilities, Configuration, ControllerStatus, Property, ShutdownNotice, ShutdownStatus,
};
use basalt_nvme_wire::{Cqe, Sqe, Status};
use basalt_reactor::sim::World;
use zerocopy::IntoBytes;

use super::host_memory::{Chunk, HostMemory};
use super::{IO_TIMEOUT, Quirk};
use crate::NvmeError;
use crate::doorbells::Doorbells;
use crate::function::{self, Function, Region};
use crate::mapping::Mapping;

const DOORBELL_STRIDE_BYTES: usize = 16;

/// Properties of a simulated controller.
#[derive(Debug, Clone)]
pub struct DiskModel {
    /// Size of its memory pages.
    pub page_bytes: usize,
    /// Largest transfer as a power of two of pages; 0 is no limit.
    pub mdts: u8,
    /// I/O queue pairs.
    pub queues: u16,
    /// Entries of a queue.
    pub entries: u16,
    /// True if it takes SGLs.
    pub sgl: bool,
    /// True if it has a volatile write cache.
    pub volatile_cache: bool,
    /// ONCS bits.
    pub optional_commands: u16,
    /// Memory that can be mapped for it.
    pub memlock_bytes: usize,
    /// Quirk of the controller, if it has one.
    pub quirk: Option<Quirk>,
}

impl Default for DiskModel {
    fn default() -> Self {
        Self {
            page_bytes: 4096,
            mdts: 5,
            queues: 8,
            entries: 1024,
            sgl: false,
            volatile_cache: true,
            optional_commands: ONCS_COMPARE | ONCS_DATASET_MANAGEMENT | ONCS_WRITE_ZEROES,
            memlock_bytes: usize::MAX,
            quirk: None,
        }
    }
}

/// Format and content of a namespace.
pub struct Medium {
    /// Size of a block.
    pub block_bytes: usize,
    /// Metadata of a block.
    pub metadata_bytes: u16,
    /// Content as reads see it.
    pub visible: Vec<u8>,
    /// Content without the write cache.
    pub durable: Vec<u8>,
    pub(super) cached: Vec<Range<usize>>,
}

impl Medium {
    pub(super) const BYTES: usize = 2 << 20;

    fn new(block_bytes: usize) -> Self {
        Self {
            block_bytes,
            metadata_bytes: 0,
            visible: vec![0; Self::BYTES],
            durable: vec![0; Self::BYTES],
            cached: Vec::new(),
        }
    }

    pub(super) fn flush(&mut self) {
        self.cached
            .drain(..)
            .for_each(|range| self.durable[range.clone()].copy_from_slice(&self.visible[range]));
    }

    fn drop_cache(&mut self) {
        self.cached
            .drain(..)
            .for_each(|range| self.visible[range.clone()].copy_from_slice(&self.durable[range]));
    }
}

/// Fault of one command.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum CommandFault {
    /// The command ends with this status and does not run.
    Fails(Status),
    /// The command waits until it is aborted.
    Stuck,
    /// The command ignores aborts, and runs at some time around the reset that follows.
    Late,
    /// The command runs, and has no completion.
    Lost,
    /// The completion comes again later.
    Duplicated,
}

/// Fault of the whole controller.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum DiskFault {
    /// The controller does nothing until it is reset.
    Hang,
    /// The controller reports a fatal status, and goes on running commands.
    Fatal,
    /// The controller loses power for a moment.
    PowerLoss,
    /// The controller ignores resets, and hangs.
    Dead,
    /// The disk is pulled.
    Removal,
    /// The kernel asks for the device.
    Unbind,
}

pub(super) struct Queue {
    pub(super) layout: QueueLayout,
    head: u16,
    /// Completions that were posted.
    posted: u64,
    /// Completions that wait for their time, or for room.
    pub(super) unposted: Vec<(Instant, Cqe)>,
}

/// A command that was fetched and has not run.
pub(super) struct Command {
    pub(super) queue: u16,
    pub(super) sqe: Sqe,
    pub(super) data: Vec<Chunk>,
    pub(super) due: Instant,
    pub(super) fault: Option<CommandFault>,
}

/// A simulated NVMe disk.
pub struct SimDisk {
    /// Properties of the controller.
    pub model: DiskModel,
    /// Namespaces by identifier. At first 1 has blocks of 512 bytes, and 3 of 4096.
    pub media: BTreeMap<u32, Medium>,
    /// Faults of the next I/O commands.
    pub io_faults: VecDeque<CommandFault>,
    /// Faults of the next admin commands.
    pub admin_faults: VecDeque<CommandFault>,
    /// Critical Warning of the health log.
    pub critical_warning: u8,
    /// Codes of the states of the zones of namespace 1; empty if that is not zoned.
    pub zone_states: Vec<u8>,
    /// True if Identify Namespace of the zoned command set is refused.
    pub refuses_zoned_identify: bool,
    pub(super) memory: HostMemory,
    pub(super) queues: BTreeMap<u16, Queue>,
    pub(super) commands: Vec<Command>,
    pub(super) fault: Option<DiskFault>,
    world: World,
    random: SeededRandom,
    doorbells: Mapping,
    /// Registers as the host wrote them, by offset.
    written: BTreeMap<u32, u32>,
    pci_command: u32,
    status: ControllerStatus,
    /// Time at which a reset completes.
    reset_due: Option<Instant>,
    /// Times at which it was last opened, and last enabled or disabled.
    opened: Instant,
    switched: Instant,
}

impl SimDisk {
    pub(super) fn new(model: DiskModel, world: World) -> Self {
        Self {
            model,
            media: [(1, Medium::new(512)), (3, Medium::new(4096))].into(),
            io_faults: VecDeque::new(),
            admin_faults: VecDeque::new(),
            critical_warning: 0,
            zone_states: Vec::new(),
            refuses_zoned_identify: false,
            memory: HostMemory::default(),
            queues: BTreeMap::new(),
            commands: Vec::new(),
            fault: None,
            random: world.fork_random(),
            world,
            doorbells: Mapping {
                arena: Arc::new(Arena::new(1).expect("memory for doorbells")),
                pages: Vec::new(),
            },
            written: BTreeMap::new(),
            pci_command: 0,
            status: ControllerStatus::default(),
            reset_due: None,
            opened: Instant::ORIGIN,
            switched: Instant::ORIGIN,
        }
    }

    /// Lets a fault strike, unless another one lasts.
    pub fn strike(&mut self, fault: DiskFault) {
        if self.fault.is_some() {
            return;
        }
        if matches!(fault, DiskFault::PowerLoss | DiskFault::Removal) {
            self.reset();
        }
        self.status.fatal = fault == DiskFault::Fatal;
        self.fault = Some(fault);
    }

    /// True if a command may still read or write some of this memory.
    #[must_use]
    pub fn may_access(&self, payload: &Payload) -> bool {
        payload.segments().any(|part| {
            let (start, end) = (part.as_ptr().addr(), part.as_ptr().addr() + part.len());
            let mut places = self
                .commands
                .iter()
                .flat_map(|command| &command.data)
                .map(|chunk| self.memory.translate(*chunk));
            places.any(|place| place.start.addr() < end && start < place.end.addr())
        })
    }

    pub(super) fn plug_in(&mut self) {
        self.reset();
        (self.fault, self.pci_command, self.memory) = (None, 0, HostMemory::default());
        self.opened = self.world.now();
    }

    /// Takes the commands that the doorbells announce.
    pub(super) fn fetch(&mut self) {
        let mut fetched = Vec::new();
        for (&id, queue) in &mut self.queues {
            let tail = self.doorbells.load::<u16>(doorbell(id));
            assert!(tail < queue.layout.entries, "a tail beyond the queue");
            while queue.head != tail {
                assert_ne!(self.pci_command & u32::from(function::PCI_COMMAND_MASTER), 0, "bus mastering");
                fetched.push((
                    id,
                    self.memory.load::<Sqe>(queue.layout.submission + 64 * u64::from(queue.head)),
                ));
                queue.head = (queue.head + 1) % queue.layout.entries;
            }
        }
        for (queue, sqe) in fetched {
            let conflict = self
                .commands
                .iter()
                .any(|other| other.queue == queue && other.sqe.command_id == sqe.command_id);
            assert!(!conflict, "a command identifier that is in use");
            let fault = if queue == 0 { self.admin_faults.pop_front() } else { self.io_faults.pop_front() };
            let due = match fault {
                Some(CommandFault::Stuck) => Instant::FAR_FUTURE,
                Some(CommandFault::Late) => self.within(IO_TIMEOUT) + IO_TIMEOUT,
                _ => self.within(Duration::from_micros(150)),
            };
            let data = if queue == 0 { Vec::new() } else { self.data_of(&sqe) };
            self.commands.push(Command { queue, sqe, data, due, fault });
        }
    }

    /// Runs the commands that are due, and posts completions.
    pub(super) fn work(&mut self) {
        let now = self.world.now();
        self.commands.sort_by_key(|command| std::cmp::Reverse(command.due));
        while !self.hangs()
            && let Some(command) = self.commands.pop_if(|command| command.due <= now)
        {
            let result = match command.fault {
                Some(CommandFault::Fails(status)) => Err(status),
                _ if command.queue == 0 => self.run_admin(&command.sqe),
                _ => self.run_io(&command).map(|()| 0),
            };
            let mut cqe = Cqe::new(command.sqe.command_id.get(), 0, result.err().unwrap_or(Status::SUCCESS));
            cqe.dw0 = result.unwrap_or(0).into();
            let times = match command.fault {
                Some(CommandFault::Lost) => vec![],
                Some(CommandFault::Duplicated) => vec![now, self.within(Duration::from_millis(2))],
                _ => vec![now],
            };
            let queue = self.queues.get_mut(&command.queue).expect("commands end with their queue");
            queue.unposted.extend(times.into_iter().map(|time| (time, cqe)));
        }
        self.post(now);
        if self.reset_due.is_some_and(|due| due <= now) {
            self.reset();
        }
    }

    pub(super) fn create_queue(&mut self, layout: QueueLayout) {
        assert_eq!(
            (layout.submission | layout.completion) as usize % self.model.page_bytes,
            0,
            "offset of a queue"
        );
        self.doorbells.store(doorbell(layout.id), [0_u8; 2 * DOORBELL_STRIDE_BYTES]);
        let earlier =
            self.queues.insert(layout.id, Queue { layout, head: 0, posted: 0, unposted: Vec::new() });
        assert!(earlier.is_none(), "a queue that exists already");
    }

    fn post(&mut self, now: Instant) {
        for (&id, queue) in &mut self.queues {
            let head = u64::from(self.doorbells.load::<u16>(doorbell(id) + DOORBELL_STRIDE_BYTES));
            let entries = u64::from(queue.layout.entries);
            while (queue.posted + 1) % entries != head
                && let Some(place) = queue.unposted.iter().position(|(due, _)| *due <= now)
            {
                let (_, mut cqe) = queue.unposted.remove(place);
                (cqe.sq_id, cqe.sq_head) = (id.into(), queue.head.into());
                cqe.status_field |= u16::from((queue.posted / entries).is_multiple_of(2));
                self.memory
                    .write(&[(queue.layout.completion + queue.posted % entries * 16, 16)], cqe.as_bytes());
                queue.posted += 1;
            }
        }
    }

    fn hangs(&self) -> bool {
        matches!(self.fault, Some(DiskFault::Hang | DiskFault::Dead))
    }

    fn within(&mut self, limit: Duration) -> Instant {
        self.world.now() + Duration::from_nanos(self.random.below(limit.as_nanos() as u64))
    }

    fn reset(&mut self) {
        self.queues.clear();
        self.commands.clear();
        self.media.values_mut().for_each(Medium::drop_cache);
        self.fault
            .take_if(|fault| matches!(fault, DiskFault::Hang | DiskFault::Fatal | DiskFault::PowerLoss));
        (self.status, self.reset_due) = (ControllerStatus::default(), None);
    }

    fn configure(&mut self, configuration: Configuration) {
        assert!(!self.is_within(Quirk::FragileAtStart, self.opened, Quirk::FRAGILITY), "configured too soon");
        if configuration.shutdown() == ShutdownNotice::None {
            self.switched = self.world.now();
            self.written.insert(Property::Configuration as u32, configuration.0);
        }
        if !configuration.enabled() {
            match self.status.ready {
                true => self.reset_due = Some(self.within(IO_TIMEOUT / 2)),
                false => self.reset(),
            }
        } else if configuration.shutdown() == ShutdownNotice::None {
            assert!(!self.status.ready, "enabled before the reset has completed");
            assert_eq!(4096 << configuration.page_size(), self.model.page_bytes, "memory page size");
            assert_eq!(
                configuration.0 >> 4 & 7,
                if self.zone_states.is_empty() { 0 } else { 6 },
                "command sets"
            );
            let address = |at| u64::from(self.written[&at]) | u64::from(self.written[&(at + 4)]) << 32;
            let [submission, completion] =
                [pcie::ADMIN_SUBMISSION_QUEUE, pcie::ADMIN_COMPLETION_QUEUE].map(address);
            self.create_queue(QueueLayout {
                id: 0,
                entries: self.written[&pcie::ADMIN_QUEUE_SIZES] as u16 + 1,
                submission,
                completion,
            });
            self.status.ready = true;
        } else if !self.hangs() {
            self.media.values_mut().for_each(Medium::flush);
            self.status.shutdown = ShutdownStatus::Complete;
        }
    }

    /// True if the controller has this quirk, and less than `length` has passed since `start`.
    fn is_within(&self, quirk: Quirk, start: Instant, length: Duration) -> bool {
        self.model.quirk == Some(quirk) && self.world.now() < start + length
    }

    fn status_register(&self) -> u32 {
        let is_disabled = self.written.get(&(Property::Configuration as u32)).is_some_and(|cc| cc & 1 == 0);
        let is_fragile = self.is_within(Quirk::FragileInReset, self.switched, Quirk::FRAGILITY);
        assert!(!(is_disabled && is_fragile), "the status was read too soon");
        if self.is_within(Quirk::SilentInReset, self.switched, Quirk::SILENCE) {
            return u32::MAX;
        }
        let slow_start = Duration::from_secs(Quirk::SLOW_START_SECONDS.into());
        let is_starting = !is_disabled && self.is_within(Quirk::SlowToBeReady, self.switched, slow_start);
        ControllerStatus { ready: self.status.ready && !is_starting, ..self.status }.emit()
    }

    fn capabilities(&self) -> u64 {
        let (queue_entries_max, page_bytes) = (self.model.entries, self.model.page_bytes);
        Capabilities {
            queue_entries_max,
            contiguous_queues: true,
            ready_timeout_half_seconds: 1,
            command_sets: if self.zone_states.is_empty() { 1 } else { 0x41 },
        }
        .emit()
            | MemoryCapabilities { doorbell_stride_bytes: DOORBELL_STRIDE_BYTES, page_bytes }.emit()
            | if self.model.quirk == Some(Quirk::SlowToBeReady) { pcie::HAS_READY_TIMEOUTS } else { 0 }
    }
}

fn doorbell(queue: u16) -> usize {
    2 * usize::from(queue) * DOORBELL_STRIDE_BYTES
}

impl Function for Rc<RefCell<SimDisk>> {
    fn read(&mut self, region: Region, offset: u32, value: &mut [u8]) -> io::Result<()> {
        let disk = self.borrow();
        let found = match (region, offset) {
            _ if disk.fault == Some(DiskFault::Removal) => u32::MAX,
            (Region::Config, function::PCI_IDS) => disk.model.quirk.map_or(0, Quirk::pci_ids),
            (Region::Config, function::PCI_COMMAND) => disk.pci_command,
            (Region::Config, function::PCI_CLASS_REVISION) => function::PCI_CLASS_NVME << 8,
            (Region::Registers, 0 | 4) => (disk.capabilities() >> (8 * offset)) as u32,
            (Region::Registers, _) if offset == Property::Status as u32 => disk.status_register(),
            (Region::Registers, pcie::READY_TIMEOUTS) if disk.model.quirk == Some(Quirk::SlowToBeReady) => {
                2 * Quirk::SLOW_START_SECONDS
            }
            _ => return Err(io::ErrorKind::InvalidInput.into()),
        };
        value.copy_from_slice(&found.to_le_bytes()[..value.len()]);
        Ok(())
    }

    fn write(&mut self, region: Region, offset: u32, value: &[u8]) -> io::Result<()> {
        let mut disk = self.borrow_mut();
        let value = value.iter().rfold(0, |high, byte| high << 8 | u32::from(*byte));
        match region {
            _ if matches!(disk.fault, Some(DiskFault::Removal | DiskFault::Dead)) => {}
            Region::Config => disk.pci_command = value,
            Region::Registers if offset == Property::Configuration as u32 => {
                disk.configure(Configuration(value))
            }
            Region::Registers => drop(disk.written.insert(offset, value)),
        }
        Ok(())
    }

    fn map_doorbells(&mut self) -> io::Result<Doorbells> {
        Doorbells::map(self.borrow().doorbells.arena.file(), 0, 4096)
    }

    fn map_memory(&mut self, arena: &Arc<Arena>) -> Result<Vec<u64>, NvmeError> {
        let mut disk = self.borrow_mut();
        let fits = disk.memory.bytes() + arena.size() <= disk.model.memlock_bytes;
        fits.then(|| disk.memory.map(arena)).ok_or(NvmeError::MemoryLimit)
    }

    fn release_requested(&mut self) -> bool {
        self.borrow().fault == Some(DiskFault::Unbind)
    }

    fn stop_dma(&mut self) -> bool {
        let mut disk = self.borrow_mut();
        let stops = disk.random.chance(1, 2);
        if stops {
            disk.reset();
        }
        stops
    }
}
