//! Registers and the admin queue of a controller (Base 3.5.1, 3.6.1, 3.7.2).

use std::sync::Arc;
use std::time::Duration;

use basalt_clock::Instant;
use basalt_dma::{Arena, HUGE_PAGE_BYTES};
use basalt_nvme_wire::feature::{FeatureId, QueueCount};
use basalt_nvme_wire::identify::Cns;
use basalt_nvme_wire::log::{self, GetLogPage, LogId};
use basalt_nvme_wire::pcie::{self, DataPointer, MemoryCapabilities, QueueCommand, QueueLayout};
use basalt_nvme_wire::register::{Capabilities, Configuration, ControllerStatus, Property, ShutdownStatus};
use basalt_nvme_wire::{Cqe, NSID_ALL, Sqe, opcode};
use basalt_reactor::Handle;
use zerocopy::FromBytes;

use crate::doorbells::Doorbells;
use crate::error::{NvmeError, cannot};
use crate::function::{self, Function, Region};
use crate::health::Health;
use crate::mapping::{Mapping, layout};
use crate::queue_pair::{ENTRIES_MAX, QueuePair, abort_timeout};
use crate::quirks::Quirks;
use crate::zns;

/// Time for which a disk may read as all ones after it is opened.
const SILENCE_MAX: Duration = Duration::from_secs(10);
/// Entries of the admin queue, which has one command at a time. They fill a page of 4 KiB.
const ADMIN_ENTRIES: u16 = 64;
/// Bounds of the interval between two polls.
const PAUSE_MIN: Duration = Duration::from_micros(100);
const PAUSE_MAX: Duration = Duration::from_millis(50);
/// Bits of CAP.CSS (Base 3.1.3.1), and CC.CSS for all supported I/O command sets (Base 3.1.3.5).
const CAP_NVM: u8 = 1;
const CAP_IO_COMMAND_SETS: u8 = 1 << 6;
const CC_ALL_COMMAND_SETS: u32 = 0b110 << 4;

/// The supervisor's end of a controller. After a command has timed out, the controller must be reset or
/// closed.
pub(crate) struct Admin {
    handle: Handle,
    pub(crate) function: Box<dyn Function>,
    pub(crate) doorbells: Arc<Doorbells>,
    capabilities: Capabilities,
    memory_capabilities: MemoryCapabilities,
    pub(crate) quirks: Quirks,
    /// Time in which the controller must stop, or become ready.
    ready_timeout: Duration,
    timeout: Duration,
    queue: QueuePair<()>,
    memory: Arc<Mapping>,
    /// Memory that the device can reach. Dropped after the function is closed.
    mapped: Vec<Arc<Arena>>,
    io_queues: Vec<QueueLayout>,
}

impl Admin {
    /// Checks the function and sets up the admin queue's memory. Changes nothing on the controller.
    pub(crate) async fn new(
        handle: Handle,
        mut function: Box<dyn Function>,
        timeout: Duration,
    ) -> Result<Self, NvmeError> {
        if class(&mut *function)? != function::PCI_CLASS_NVME {
            return Err(NvmeError::NotNvme);
        }
        let polled = function::PCI_COMMAND_MEMORY | function::PCI_COMMAND_INTX_DISABLE;
        function.change_command(polled, 0).map_err(cannot("enable the device"))?;
        // A disk may still read all ones after the reset with which VFIO hands it over.
        let given_up = handle.now() + SILENCE_MAX;
        while read(&mut *function, Region::Registers, Property::Capabilities as u32)? == u32::MAX
            && handle.now() < given_up
        {
            handle.sleep(SILENCE_MAX / 100).await;
        }
        let mut half =
            |at| read(&mut *function, Region::Registers, Property::Capabilities as u32 + at).map(u64::from);
        let register = half(0)? | half(4)? << 32;
        let (capabilities, memory_capabilities) =
            (Capabilities::parse(register), MemoryCapabilities::parse(register));
        let ready_timeout = ready_timeout(&mut *function, register)?;
        let [vendor_low, vendor_high, device_low, device_high] =
            read(&mut *function, Region::Config, function::PCI_IDS)?.to_le_bytes();
        let quirks = Quirks::of(
            u16::from_le_bytes([vendor_low, vendor_high]),
            u16::from_le_bytes([device_low, device_high]),
        );
        if quirks.is_unsafe {
            return Err(NvmeError::Unsupported("is of a model that would lose data with this driver"));
        }
        let doorbells = Arc::new(function.map_doorbells().map_err(cannot("map the doorbells"))?);
        let stride_bytes = memory_capabilities.doorbell_stride_bytes;
        if capabilities.command_sets & (CAP_NVM | CAP_IO_COMMAND_SETS) == 0 {
            return Err(NvmeError::Unsupported("lacks the NVM command set"));
        }
        if memory_capabilities.page_bytes > layout::PAGE_BYTES_MAX {
            return Err(NvmeError::Unsupported("needs memory pages above 64 KiB"));
        }
        if capabilities.queue_entries_max < 2 || doorbells.bytes() < 4 * stride_bytes {
            return Err(NvmeError::Unsupported("has no room for an I/O queue"));
        }
        let arena = queue_arena()?;
        let memory = Arc::new(Mapping { pages: function.map_memory(&arena)?, arena });
        let queue =
            QueuePair::new(0, ADMIN_ENTRIES, Arc::clone(&memory), Arc::clone(&doorbells), stride_bytes);
        let (mapped, io_queues) = (Vec::new(), Vec::new());
        Ok(Self {
            handle,
            function,
            doorbells,
            capabilities,
            memory_capabilities,
            quirks,
            ready_timeout,
            timeout,
            queue,
            memory,
            mapped,
            io_queues,
        })
    }

    /// Size of the controller's memory pages: its smallest, whatever the system's is.
    pub(crate) fn page_bytes(&self) -> usize {
        self.memory_capabilities.page_bytes
    }

    pub(crate) fn map(&mut self, arena: Arc<Arena>) -> Result<Mapping, NvmeError> {
        let pages = self.function.map_memory(&arena)?;
        self.mapped.push(Arc::clone(&arena));
        Ok(Mapping { arena, pages })
    }

    /// Fails unless the controller is ready.
    pub(crate) fn check(&mut self) -> Result<ControllerStatus, NvmeError> {
        Some(self.status()?).filter(|status| status.ready && !status.fatal).ok_or(NvmeError::Fatal)
    }

    /// Disables and enables the controller. It forgets all commands and I/O queues.
    pub(crate) async fn reset(&mut self) -> Result<(), NvmeError> {
        let enable = self.configuration();
        self.write(Property::Configuration as u32, enable & !1)?;
        if !self.quirks.disable_delay.is_zero() {
            self.handle.sleep(self.quirks.disable_delay).await;
        }
        self.wait_for_ready("stop", false).await?;
        self.queue.clear(drop);
        self.io_queues.clear();
        // Enable bus mastering only after the controller is disabled: the queues of an earlier driver point
        // into memory that has been reused.
        self.function.change_command(function::PCI_COMMAND_MASTER, 0).map_err(cannot("enable the device"))?;
        let queue = self.queue.layout();
        self.write(pcie::ADMIN_QUEUE_SIZES, u32::from(queue.entries - 1) * 0x1_0001)?;
        for (offset, address) in [
            (pcie::ADMIN_SUBMISSION_QUEUE, queue.submission),
            (pcie::ADMIN_COMPLETION_QUEUE, queue.completion),
        ] {
            self.write(offset, (address & 0xffff_ffff) as u32)?;
            self.write(offset + 4, (address >> 32) as u32)?;
        }
        self.write(Property::Configuration as u32, enable)?;
        self.wait_for_ready("become ready", true).await
    }

    /// True if namespaces may have other command sets than NVM.
    pub(crate) fn has_command_sets(&self) -> bool {
        self.capabilities.command_sets & CAP_IO_COMMAND_SETS != 0
    }

    /// CC of the running controller. Zoned namespaces are inactive unless all command sets are selected, as
    /// Linux does wherever it can (`nvme_enable_ctrl`).
    fn configuration(&self) -> u32 {
        self.memory_capabilities.enable().0 | if self.has_command_sets() { CC_ALL_COMMAND_SETS } else { 0 }
    }

    /// Waits for CSTS.RDY. A controller may answer no read of a register while it resets (SPDK,
    /// `nvme_ctrlr_process_init_wait_for_ready_0`), so it counts as pulled only if its configuration space is
    /// silent too.
    async fn wait_for_ready(&mut self, action: &'static str, ready: bool) -> Result<(), NvmeError> {
        let has_changed = |admin: &mut Self| match admin.status() {
            Err(NvmeError::Gone) => class(&mut *admin.function).map(|_| None),
            status => Ok((status?.ready == ready).then_some(())),
        };
        self.wait(action, self.ready_timeout, has_changed).await
    }

    /// Sends the shutdown notification. Success means that the write cache is on the medium.
    pub(crate) async fn shut_down(&mut self, timeout: Duration) -> Result<(), NvmeError> {
        self.check()?;
        let notice = self.configuration() | Configuration::SHUTDOWN_NORMAL;
        self.write(Property::Configuration as u32, notice)?;
        let complete = |admin: &mut Self| match admin.status()? {
            status if status.fatal => Err(NvmeError::Fatal),
            status => Ok((status.shutdown == ShutdownStatus::Complete).then_some(())),
        };
        self.wait("shut down", timeout, complete).await
    }

    /// Asks for I/O queue pairs, and returns how many of them may be created.
    pub(crate) async fn negotiate_queues(&mut self, wanted: usize) -> Result<u16, NvmeError> {
        let with_doorbells =
            self.doorbells.bytes() / (2 * self.memory_capabilities.doorbell_stride_bytes) - 1;
        let wanted = u16::try_from(wanted.min(with_doorbells)).unwrap_or(u16::MAX);
        let mut sqe = command(opcode::Admin::SetFeatures, 0, FeatureId::NumberOfQueues.code().into());
        sqe.cdw11 = QueueCount { submission: wanted.into(), completion: wanted.into() }.emit().into();
        let granted = QueueCount::parse(self.run(sqe, self.timeout).await?.dw0.get());
        let granted = granted.and_then(|count| u16::try_from(count.submission.min(count.completion)).ok());
        Ok(granted.unwrap_or(1).min(wanted))
    }

    /// An I/O queue pair in `memory`, which the controller does not know yet.
    pub(crate) fn queue_pair<T>(&self, id: u16, memory: Arc<Mapping>) -> QueuePair<T> {
        let entries = self.capabilities.queue_entries_max.min(ENTRIES_MAX);
        QueuePair::new(
            id,
            entries,
            memory,
            Arc::clone(&self.doorbells),
            self.memory_capabilities.doorbell_stride_bytes,
        )
    }

    pub(crate) async fn create_queue(&mut self, queue: QueueLayout) -> Result<(), NvmeError> {
        self.run(queue.command(QueueCommand::CreateCompletion), self.timeout).await?;
        self.run(queue.command(QueueCommand::CreateSubmission), self.timeout).await?;
        self.io_queues.push(queue);
        Ok(())
    }

    pub(crate) async fn delete_queues(&mut self) -> Result<(), NvmeError> {
        while let Some(queue) = self.io_queues.pop() {
            self.run(queue.command(QueueCommand::DeleteSubmission), abort_timeout(self.timeout)).await?;
            self.run(queue.command(QueueCommand::DeleteCompletion), abort_timeout(self.timeout)).await?;
        }
        Ok(())
    }

    /// Asks for an abort. Only the command's own completion tells that it has ended (Base 5.1).
    pub(crate) async fn abort(&mut self, queue_id: u16, command_id: u16) -> Result<(), NvmeError> {
        let sqe = command(opcode::Admin::Abort, 0, u32::from(command_id) << 16 | u32::from(queue_id));
        optional(self.run(sqe, abort_timeout(self.timeout)).await).map(drop)
    }

    pub(crate) async fn identify<T: FromBytes>(&mut self, cns: Cns, nsid: u32) -> Result<T, NvmeError> {
        self.fetch(command(opcode::Admin::Identify, nsid, cns.code().into())).await
    }

    pub(crate) async fn identify_zoned(&mut self, nsid: u32) -> Result<zns::IdentifyZoned, NvmeError> {
        let sqe = command(opcode::Admin::Identify, nsid, Cns::CommandSetNamespace.code().into());
        self.fetch(Sqe { cdw11: (u32::from(zns::COMMAND_SET) << 24).into(), ..sqe }).await
    }

    pub(crate) async fn health(&mut self) -> Result<Health, NvmeError> {
        let mut sqe = command(opcode::Admin::GetLogPage, NSID_ALL, 0);
        let (page, length) = (LogId::Health.code(), size_of::<log::Health>() as u64);
        GetLogPage { page, specific: 0, retain_event: false, length, offset: 0, index_offset: false }
            .emit(&mut sqe);
        Ok(Health::parse(&self.fetch(sqe).await?))
    }

    /// Runs a command that returns at most 4 KiB.
    async fn fetch<T: FromBytes>(&mut self, mut sqe: Sqe) -> Result<T, NvmeError> {
        self.memory.store(layout::DATA, [0_u8; 4096]);
        DataPointer::Prp(self.memory.address(layout::DATA), 0).emit(&mut sqe);
        self.run(sqe, self.timeout).await?;
        // SAFETY: the address is mapped, the controller has finished with it, and any bytes are a `T`.
        Ok(unsafe { self.memory.at(layout::DATA, size_of::<T>()).cast::<T>().read_unaligned() })
    }

    async fn run(&mut self, sqe: Sqe, timeout: Duration) -> Result<Cqe, NvmeError> {
        self.queue.submit(sqe, (), Instant::ORIGIN);
        let completed = |admin: &mut Self| {
            let cqe = admin.queue.reap().map(|((), cqe)| cqe);
            admin.queue.ring();
            if cqe.is_none() {
                admin.check()?;
            }
            Ok(cqe)
        };
        let cqe = self.wait("complete an admin command", timeout, completed).await?;
        match cqe.status() {
            status if status.is_success() => Ok(cqe),
            status => Err(NvmeError::Refused { opcode: sqe.opcode, status }),
        }
    }

    /// Polls with exponential backoff. Only the pauses count towards the timeout, so a process that was
    /// stopped does not blame the controller.
    async fn wait<T>(
        &mut self,
        action: &'static str,
        timeout: Duration,
        poll: impl Fn(&mut Self) -> Result<Option<T>, NvmeError>,
    ) -> Result<T, NvmeError> {
        let mut waited = Duration::ZERO;
        while waited <= timeout {
            let pause = waited.clamp(PAUSE_MIN, PAUSE_MAX);
            self.handle.sleep(pause).await;
            waited += pause;
            if let Some(found) = poll(self)? {
                return Ok(found);
            }
        }
        Err(NvmeError::TimedOut { action, waited: timeout })
    }

    fn status(&mut self) -> Result<ControllerStatus, NvmeError> {
        // PCI reads all ones where no device answers.
        match read(&mut *self.function, Region::Registers, Property::Status as u32)? {
            u32::MAX => Err(NvmeError::Gone),
            value => Ok(ControllerStatus::parse(value)),
        }
    }

    fn write(&mut self, offset: u32, value: u32) -> Result<(), NvmeError> {
        self.function
            .write(Region::Registers, offset, &value.to_le_bytes())
            .map_err(cannot("write a register"))
    }
}

/// Memory for one [`layout`].
pub(crate) fn queue_arena() -> Result<Arc<Arena>, NvmeError> {
    Arena::new(HUGE_PAGE_BYTES).map(Arc::new).map_err(cannot("allocate memory for a queue"))
}

/// Turns the controller's refusal of an optional command into `None`.
pub(crate) fn optional<T>(result: Result<T, NvmeError>) -> Result<Option<T>, NvmeError> {
    match result {
        Err(NvmeError::Refused { .. }) => Ok(None),
        other => other.map(Some),
    }
}

fn command(opcode: opcode::Admin, nsid: u32, cdw10: u32) -> Sqe {
    Sqe { opcode: opcode.code(), nsid: nsid.into(), cdw10: cdw10.into(), ..Sqe::default() }
}

fn class(function: &mut dyn Function) -> Result<u32, NvmeError> {
    match read(function, Region::Config, function::PCI_CLASS_REVISION)? {
        u32::MAX => Err(NvmeError::Gone),
        register => Ok(register >> 8),
    }
}

/// CAP.TO ends at 127.5 s, and CRTO.CRWMT goes on. Some controllers have the smaller value in CRTO (Linux,
/// `nvme_enable_ctrl`).
fn ready_timeout(function: &mut dyn Function, capabilities: u64) -> Result<Duration, NvmeError> {
    let mut half_seconds = u32::from(Capabilities::parse(capabilities).ready_timeout_half_seconds);
    if capabilities & pcie::HAS_READY_TIMEOUTS != 0 {
        let timeouts =
            Some(read(function, Region::Registers, pcie::READY_TIMEOUTS)?).filter(|value| *value != u32::MAX);
        half_seconds = half_seconds.max(timeouts.unwrap_or(0) & 0xffff);
    }
    Ok(Duration::from_millis(500) * (half_seconds + 1))
}

fn read(function: &mut dyn Function, region: Region, offset: u32) -> Result<u32, NvmeError> {
    let mut value = [0; 4];
    function.read(region, offset, &mut value).map_err(cannot("read a register"))?;
    Ok(u32::from_le_bytes(value))
}
