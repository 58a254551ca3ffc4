//! The meaning of a CDB: an answer, or a job.

mod block;
mod cdb;
pub(crate) mod commands;
mod cost;
mod inquiry;
pub(crate) mod job;
mod mode;
mod reports;
mod reserve;

use basalt_bdev::{BlockCount, Capabilities, DeviceInfo};
pub(crate) use cdb::Cdb;
use commands::Kind;
pub(crate) use inquiry::inquiry_without_unit;
use job::Job;
pub(crate) use mode::ModeSelect;
pub(crate) use reports::{report_luns, request_sense};
pub(crate) use reserve::{ReserveOut, failure_of};

use crate::TRANSFER_BYTES_MAX;
use crate::sense::{Failure, Sense};
use crate::target::Initiator;
use crate::unit::LogicalUnit;

/// A unit as one initiator sees it.
pub(crate) struct Disk<'a> {
    pub(crate) unit: &'a LogicalUnit,
    pub(crate) info: &'a DeviceInfo,
    pub(crate) initiator: &'a Initiator,
}

/// Lengths that the initiator still expects, in bytes.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Expected {
    pub(crate) data_in: u32,
    pub(crate) data_out: u32,
    /// Bytes that earlier parts of the command have moved.
    pub(crate) offset: u32,
}

/// Meaning of a valid command.
#[derive(Debug)]
pub(crate) enum Plan {
    /// Data for the initiator, within the allocation length. It is empty for a command that has only a
    /// status.
    Answer(Vec<u8>),
    Task(Action, Transfer),
    /// RESERVE or RELEASE.
    Exclusive(bool),
    /// REQUEST SENSE and REPORT LUNS: the nexus knows their answers.
    Sense,
    Luns,
}

/// Work that ends later.
#[derive(Debug)]
pub(crate) enum Action {
    Block(Job),
    ModeSelect(ModeSelect),
    Reserve(ReserveOut),
    /// Reservation command for the node that serves, and the initiator's room for its answer.
    Forward {
        cdb: [u8; 16],
        room: u32,
    },
}

/// Data of a task, in bytes, as its CDB has it, less that of earlier parts.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Transfer {
    None,
    In(u32),
    Out(u32),
}

impl Plan {
    pub(crate) const GOOD: Self = Self::Answer(Vec::new());

    /// An answer, cut to the allocation length.
    fn answer(mut data: Vec<u8>, allocation: impl Into<u32>) -> Self {
        data.truncate(allocation.into() as usize);
        Self::Answer(data)
    }
}

impl Disk<'_> {
    /// Checks the fields of a command that may run.
    #[inline]
    pub(crate) fn plan(&self, kind: Kind, cdb: Cdb<'_>, expected: Expected) -> Result<Plan, Failure> {
        match kind {
            Kind::Read => Ok(self.read(cdb, expected)?),
            Kind::Write => Ok(self.write(cdb, expected)?),
            _ => self.plan_other(kind, cdb, expected),
        }
    }

    /// Commands other than read and write, kept apart so that these stay small.
    #[inline(never)]
    fn plan_other(&self, kind: Kind, cdb: Cdb<'_>, expected: Expected) -> Result<Plan, Failure> {
        Ok(match kind {
            _ if !self.supports(kind) => Err(Sense::INVALID_OPCODE),
            Kind::Read => self.read(cdb, expected),
            Kind::Write => self.write(cdb, expected),
            Kind::WriteAndVerify => self.write_and_verify(cdb, expected),
            Kind::Verify => self.verify(cdb, expected),
            Kind::CompareAndWrite => self.compare_and_write(cdb, expected),
            Kind::WriteSame => self.write_same(cdb, expected),
            Kind::Unmap => Self::unmap(cdb, expected),
            Kind::Synchronize => self.synchronize(cdb),
            Kind::Prefetch => self.range(cdb).map(|_| Plan::GOOD),
            Kind::StartStop => Self::start_stop(cdb),
            // The medium cannot be removed, so it is as good as locked.
            Kind::TestUnitReady | Kind::PreventAllow => Ok(Plan::GOOD),
            Kind::Inquiry => self.inquiry(cdb),
            Kind::RequestSense => Ok(Plan::Sense),
            Kind::ReportLuns => Ok(Plan::Luns),
            Kind::ReadCapacity => Ok(self.read_capacity(cdb)),
            Kind::GetLbaStatus => self.lba_status(cdb),
            Kind::ReadDefectData => Ok(reports::defect_data(cdb)),
            Kind::ReportPortGroups => self.report_port_groups(cdb),
            Kind::ReportOpcodes => self.report_opcodes(cdb),
            Kind::ReportFunctions => Ok(reports::functions(cdb)),
            Kind::ModeSense => self.mode_sense(cdb),
            Kind::ModeSelect => ModeSelect::plan(cdb, expected),
            Kind::Reserve => reserve::exclusive(cdb, true),
            Kind::Release => reserve::exclusive(cdb, false),
            Kind::ReserveIn | Kind::ReserveOut => return self.persistent_reserve(kind, cdb, expected),
        }?)
    }

    /// True if the device can do what the command needs.
    fn supports(&self, kind: Kind) -> bool {
        match kind {
            Kind::Unmap => self.is_thin(),
            Kind::Reserve | Kind::Release | Kind::ReserveIn | Kind::ReserveOut => !self.unit.is_proxy,
            Kind::CompareAndWrite => self.can(Capabilities::COMPARE_AND_WRITE),
            _ => true,
        }
    }

    fn can(&self, capability: Capabilities) -> bool {
        self.info.capabilities().contains(capability)
    }

    fn is_thin(&self) -> bool {
        self.can(Capabilities::UNMAP)
    }

    #[inline]
    pub(crate) fn is_write_protected(&self) -> bool {
        self.initiator.read_only || self.info.read_only()
    }

    #[inline]
    fn transfer_max(&self) -> BlockCount {
        self.info.block_size().blocks_in(TRANSFER_BYTES_MAX.into())
    }

    /// Blocks of COMPARE AND WRITE: the atomic unit, as for NVMe's fused pair.
    fn compare_and_write_max(&self) -> u8 {
        let blocks = self.info.atomic_write().min(self.info.max_transfer()).0.min(self.transfer_max().0 / 2);
        if self.supports(Kind::CompareAndWrite) { u8::try_from(blocks).unwrap_or(u8::MAX) } else { 0 }
    }
}

/// Writes a big-endian number into all of `field`. One that does not fit becomes the highest that does.
fn put(field: &mut [u8], value: impl TryInto<u64>) {
    let max = u64::MAX >> (64 - 8 * field.len());
    let bytes = value.try_into().unwrap_or(max).min(max).to_be_bytes();
    field.copy_from_slice(&bytes[8 - field.len()..]);
}

/// Reads all of `field` as a big-endian number.
#[inline]
fn number(field: &[u8]) -> u64 {
    field.iter().fold(0, |value, byte| value << 8 | u64::from(*byte))
}
