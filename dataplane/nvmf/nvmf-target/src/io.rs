//! I/O commands: checked, and turned into block requests.

use std::sync::Arc;

use basalt_bdev::{BlockCount, Capabilities, IoError, Lba, Operation};
use basalt_nvme_wire::dsm::{ATTRIBUTE_DEALLOCATE, Range};
use basalt_nvme_wire::log::AnaState;
use basalt_nvme_wire::opcode::Io;
use basalt_nvme_wire::{ReadWrite, Sgl, Sqe, Status};
use basalt_nvmf_transport::HostId;

use crate::access::HostRule;
use crate::namespace::Namespace;
use crate::reply::{Reply, Step, give};
use crate::reservation::{self, Access, KnownRights, Pending};

/// Index of a namespace in the table that [`Queue::namespaces`](crate::Queue::namespaces) returns.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct NamespaceSlot(pub usize);

/// A valid I/O command as a request to a block device.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct BlockCommand {
    /// Namespace.
    pub slot: NamespaceSlot,
    /// Operation of the device.
    pub operation: Operation,
    /// First block.
    pub lba: Lba,
    /// Blocks.
    pub blocks: BlockCount,
    /// Bytes that move between host and device for this command; zero for commands without data.
    pub bytes: u32,
}

/// The ranges of a Dataset Management command, unmapped one after the other.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct UnmapRanges {
    /// Namespace.
    pub slot: NamespaceSlot,
    /// Ranges in the command's data.
    pub count: usize,
}

impl UnmapRanges {
    /// The request of range number `index` in the command's `data`; `None` for a range of no blocks and
    /// behind the last range.
    pub fn request(&self, data: &[u8], index: usize) -> Option<(Lba, BlockCount)> {
        let range = Range::list(data, self.count)?.get(index)?;
        let blocks = u64::from(range.block_count.get());
        if blocks == 0 { None } else { Some((Lba(range.first_block.get()), BlockCount(blocks))) }
    }
}

/// Properties of an I/O queue that commands are checked against.
#[derive(Debug)]
pub(crate) struct IoContext<'a> {
    pub(crate) namespaces: &'a [Arc<Namespace>],
    pub(crate) rights: &'a KnownRights,
    pub(crate) transfer_bytes_max: u32,
    /// True for an association with an epoch.
    pub(crate) has_epoch: bool,
    /// True until the host has answered the challenge of a takeover.
    pub(crate) challenged: bool,
    /// Access rule of the host.
    pub(crate) rule: &'a HostRule,
    /// Force Unit Access for every write.
    pub(crate) write_through: bool,
}

impl IoContext<'_> {
    /// Checks a command and returns the next step.
    pub(crate) fn command(&self, sqe: &Sqe) -> Step {
        let (opcode, operation) = match Io::from_code(sqe.opcode) {
            Some(Io::Read) => (Io::Read, Operation::Read),
            Some(Io::Write) => (Io::Write, Operation::Write { fua: self.fua(sqe) }),
            Some(other) => return self.check_other(other, sqe).unwrap_or_else(Step::complete),
            None => return Step::refuse(Status::INVALID_OPCODE),
        };
        // Build the result once, here. Copying it right after it was written field by field would stall the
        // processor on every command.
        let found = self.namespace(sqe.nsid.get(), opcode);
        match found.and_then(|(slot, namespace)| self.transfer(sqe, slot, namespace, operation)) {
            Ok(block) => Step::Block(block),
            Err(status) => Step::complete(status),
        }
    }

    /// Returns true if a write must be durable before it completes.
    fn fua(&self, sqe: &Sqe) -> bool {
        ReadWrite::parse(sqe).fua | self.write_through
    }

    /// Checks a half of a fused pair, of which the specification allows only `expected` there.
    pub(crate) fn half(&self, sqe: &Sqe, expected: Io) -> Result<BlockCommand, Status> {
        let Some(opcode) = Io::from_code(sqe.opcode) else { return Err(Status::INVALID_OPCODE.dnr()) };
        if opcode != expected {
            return Err(Status::INVALID_FIELD.dnr());
        }
        let (slot, namespace) = self.namespace(sqe.nsid.get(), opcode)?;
        if !namespace.fuses() {
            return Err(Status::INVALID_FIELD.dnr());
        }
        let operation = Operation::CompareAndWrite { fua: self.fua(sqe) };
        let block = self.transfer(sqe, slot, namespace, operation)?;
        if block.blocks > namespace.device().info().atomic_write() {
            return Err(Status::ATOMIC_WRITE_UNIT_EXCEEDED.dnr());
        }
        Ok(block)
    }

    /// Commands other than read and write, kept apart so that these stay small.
    #[inline(never)]
    fn check_other(&self, opcode: Io, sqe: &Sqe) -> Result<Step, Status> {
        let (slot, namespace) = self.namespace(sqe.nsid.get(), opcode)?;
        match opcode {
            Io::Compare => {
                requires(namespace, Capabilities::COMPARE)?;
                self.transfer(sqe, slot, namespace, Operation::Compare).map(Step::Block)
            }
            Io::Flush => Ok(Step::Block(BlockCommand {
                slot,
                operation: Operation::Flush,
                lba: Lba::ZERO,
                blocks: BlockCount(0),
                bytes: 0,
            })),
            Io::WriteZeroes => write_zeroes(sqe, slot, namespace, self.fua(sqe)),
            Io::DatasetManagement => dataset_management(sqe),
            Io::ReservationRegister | Io::ReservationAcquire | Io::ReservationRelease => {
                reservation::begin(opcode, sqe)
            }
            Io::ReservationReport => self.report(sqe, namespace),
            Io::Read | Io::Write | Io::WriteUncorrectable | Io::Verify => Err(Status::INVALID_OPCODE.dnr()),
        }
    }

    /// The namespace of a command, if it exists and lets the host's command through.
    #[inline]
    fn namespace(&self, nsid: u32, opcode: Io) -> Result<(NamespaceSlot, &Namespace), Status> {
        let place = self.namespaces.binary_search_by_key(&nsid, |namespace| namespace.nsid().0);
        let Ok(index) = place else { return Err(Status::INVALID_NAMESPACE.dnr()) };
        let namespace = &self.namespaces[index];
        if self.challenged || !namespace.access().load().is_open() {
            self.check_access(index, namespace, Access::of(opcode))?;
        }
        if self.rule.read_only
            && !matches!(opcode, Io::Read | Io::Compare | Io::Verify | Io::Flush | Io::ReservationReport)
        {
            return Err(Status::NAMESPACE_WRITE_PROTECTED);
        }
        Ok((NamespaceSlot(index), namespace))
    }

    /// Checks an admitted command again, because its data has only just arrived.
    pub(crate) fn may_run(&self, namespace: &Namespace, operation: Operation) -> Result<(), Status> {
        if !self.challenged && namespace.access().load().is_open() {
            return Ok(());
        }
        let access = Access::of_operation(operation);
        let listed = self.namespaces.iter().position(|listed| std::ptr::eq(&raw const **listed, namespace));
        match listed {
            Some(index) => self.check_access(index, namespace, access),
            None => self.rights.check_unlisted(namespace, access),
        }
    }

    /// The ANA state (Base 8.1.3), then the reservation.
    #[cold]
    fn check_access(&self, index: usize, namespace: &Namespace, access: Access) -> Result<(), Status> {
        let state = namespace.access().load();
        match state.ana_for(self.has_epoch) {
            AnaState::Optimized | AnaState::NonOptimized if self.challenged => {
                return Err(Status::ANA_TRANSITION);
            }
            AnaState::Optimized | AnaState::NonOptimized => {}
            AnaState::Inaccessible => return Err(Status::ANA_INACCESSIBLE),
            AnaState::PersistentLoss => return Err(Status::ANA_PERSISTENT_LOSS),
            AnaState::Change => return Err(Status::ANA_TRANSITION),
        }
        if state.is_reserved() { self.rights.check(index, namespace, access) } else { Ok(()) }
    }

    #[cold]
    fn report(&self, sqe: &Sqe, namespace: &Namespace) -> Result<Step, Status> {
        let data = reservation::report(&namespace.reservations().state(), sqe, self.transfer_bytes_max)?;
        give(sqe, data, Reply::SUCCESS)
    }

    /// A reservation command whose data is there.
    pub(crate) fn reserve(&self, host: HostId, pending: &mut Pending, sqe: &Sqe, data: &[u8]) -> Step {
        match self.namespace(sqe.nsid.get(), Io::ReservationReport) {
            Ok((_, namespace)) => pending.command(host, namespace, sqe, data),
            Err(status) => Step::complete(status),
        }
    }

    #[inline(always)]
    fn transfer(
        &self,
        sqe: &Sqe,
        slot: NamespaceSlot,
        namespace: &Namespace,
        operation: Operation,
    ) -> Result<BlockCommand, Status> {
        let fields = ReadWrite::parse(sqe);
        let blocks = BlockCount(u64::from(fields.block_count));
        check_range(namespace, &fields, blocks)?;
        let bytes = u64::from(fields.block_count) << namespace.device().info().block_size().shift();
        let Some(bytes) = u32::try_from(bytes).ok().filter(|bytes| *bytes <= self.transfer_bytes_max) else {
            return Err(Status::INVALID_FIELD.dnr());
        };
        let length = match operation {
            Operation::Read => Sgl::parse_room(&sqe.sgl)?,
            _ => Sgl::parse(&sqe.sgl)?.length(),
        };
        if length != bytes {
            return Err(Status::SGL_LENGTH_INVALID.dnr());
        }
        let lba = Lba(fields.first_block);
        Ok(BlockCommand { slot, operation, lba, blocks, bytes })
    }

    /// Dataset Management with its ranges.
    pub(crate) fn with_ranges(&self, sqe: &Sqe, data: &[u8]) -> Step {
        match self.check_ranges(sqe, data) {
            Ok(step) => step,
            Err(status) => Step::complete(status),
        }
    }

    fn check_ranges(&self, sqe: &Sqe, data: &[u8]) -> Result<Step, Status> {
        let (slot, namespace) = self.namespace(sqe.nsid.get(), Io::DatasetManagement)?;
        let count = range_count(sqe);
        let Some(ranges) = Range::list(data, count) else { return Err(Status::SGL_LENGTH_INVALID.dnr()) };
        let blocks = namespace.device().info().blocks().0;
        for range in ranges {
            let end = range.first_block.get().checked_add(u64::from(range.block_count.get()));
            if end.is_none_or(|end| end > blocks) {
                return Err(Status::LBA_OUT_OF_RANGE.dnr());
            }
        }
        // Other attributes are hints; so is deallocation where the device cannot (NVM 3.2.3).
        let deallocates = sqe.cdw11.get() & ATTRIBUTE_DEALLOCATE != 0;
        if !deallocates || !namespace.device().info().capabilities().contains(Capabilities::UNMAP) {
            return Ok(Step::DONE);
        }
        Ok(Step::Unmap(UnmapRanges { slot, count }))
    }
}

fn requires(namespace: &Namespace, capability: Capabilities) -> Result<(), Status> {
    if namespace.device().info().capabilities().contains(capability) {
        Ok(())
    } else {
        Err(Status::INVALID_OPCODE.dnr())
    }
}

fn check_range(namespace: &Namespace, fields: &ReadWrite, blocks: BlockCount) -> Result<(), Status> {
    // Namespaces have no protection information: PRACT and PRCHK mean nothing that we could do (NVM 5.3).
    if fields.protection != 0 {
        return Err(Status::INVALID_FIELD.dnr());
    }
    match Lba(fields.first_block).checked_add(blocks) {
        Some(end) if end.0 <= namespace.device().info().blocks().0 => Ok(()),
        _ => Err(Status::LBA_OUT_OF_RANGE.dnr()),
    }
}

fn write_zeroes(sqe: &Sqe, slot: NamespaceSlot, namespace: &Namespace, fua: bool) -> Result<Step, Status> {
    requires(namespace, Capabilities::WRITE_ZEROES)?;
    let fields = ReadWrite::parse(sqe);
    let blocks = BlockCount(u64::from(fields.block_count));
    check_range(namespace, &fields, blocks)?;
    let operation = Operation::WriteZeroes { unmap: fields.deallocate, fua };
    Ok(Step::Block(BlockCommand { slot, operation, lba: Lba(fields.first_block), blocks, bytes: 0 }))
}

/// Ranges of a Dataset Management command (0's based in dword 10, bits 7:0).
fn range_count(sqe: &Sqe) -> usize {
    usize::from(sqe.cdw10.get().to_le_bytes()[0]) + 1
}

fn dataset_management(sqe: &Sqe) -> Result<Step, Status> {
    let sgl = Sgl::parse(&sqe.sgl)?;
    let length = range_count(sqe) * size_of::<Range>();
    // Linux sends the data of all 256 ranges whatever their number.
    if (sgl.length() as usize) < length || sgl.length() as usize > 256 * size_of::<Range>() {
        return Err(Status::SGL_LENGTH_INVALID.dnr());
    }
    Ok(Step::ReceiveData { length: sgl.length() })
}

/// Returns the completion status for a block request of `operation`. Call [`Namespace::note_failure`] first,
/// which may return a status that makes the host wait instead.
pub fn status_of(operation: Operation, result: Result<(), IoError>) -> Status {
    let Err(error) = result else { return Status::SUCCESS };
    match error {
        IoError::OutOfRange => Status::LBA_OUT_OF_RANGE.dnr(),
        IoError::Malformed | IoError::TooLarge => Status::INVALID_FIELD.dnr(),
        IoError::Unsupported => Status::INVALID_OPCODE.dnr(),
        IoError::Medium | IoError::Shortened | IoError::DeviceGone => {
            let writes = operation.modifies() || operation == Operation::Flush;
            if writes { Status::WRITE_FAULT } else { Status::UNRECOVERED_READ }
        }
        // Space can be freed, and a volume made writable again.
        IoError::CapacityExceeded => Status::CAPACITY_EXCEEDED,
        IoError::ReadOnly => Status::NAMESPACE_WRITE_PROTECTED,
        IoError::Miscompare => Status::COMPARE_FAILURE.dnr(),
        IoError::Aborted => Status::ABORT_REQUESTED,
        IoError::Fenced => Status::ANA_INACCESSIBLE,
        IoError::TimedOut | IoError::NoMemory => Status::NAMESPACE_NOT_READY,
    }
}
