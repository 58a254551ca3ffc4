//! Block commands (SBC-3, 5): their fields are checked, and become jobs.

use basalt_bdev::{Capabilities, Lba};

use super::job::{Job, Work};
use super::{Action, Cdb, Disk, Expected, Plan, Transfer};
use crate::TRANSFER_BYTES_MAX;
use crate::sense::Sense;

/// Blocks of WRITE SAME. libiscsi's suite answers a limit of 65,536 with a WRITE of that length.
pub(super) const WRITE_SAME_BLOCKS_MAX: u64 = 1 << 15;
/// Blocks of VERIFY without data: all that VERIFY(10) can name.
pub(super) const VERIFY_BLOCKS_MAX: u64 = 1 << 16;

/// RDPROTECT, WRPROTECT or VRPROTECT. There is no protection information.
const PROTECT: u8 = 0xe0;
const FUA: u8 = 0x08;
/// BYTCHK: 01b compares with the initiator's data.
pub(super) const BYTE_CHECK: u8 = 0x02;
/// BYTCHK's upper bit, which is not supported.
const BYTE_CHECK_SAME: u8 = 0x04;

impl Disk<'_> {
    /// The blocks of a command, if they lie on the medium.
    #[inline]
    pub(super) fn range(&self, cdb: Cdb<'_>) -> Result<(Lba, u64), Sense> {
        let (first, blocks) = cdb.range();
        self.check_range(first, blocks)
    }

    #[inline]
    fn check_range(&self, first: u64, blocks: u64) -> Result<(Lba, u64), Sense> {
        match first.checked_add(blocks) {
            Some(end) if end <= self.info.blocks().0 => Ok((Lba(first), blocks)),
            _ => Err(Sense::OUT_OF_RANGE),
        }
    }

    /// First block and bytes of the rest of a command that moves all its blocks. `refused` are flags that are
    /// not supported.
    ///
    /// The limit of page B0h is not enforced: Windows' vioscsi and iPXE do not keep to it.
    #[inline]
    fn transfer(&self, cdb: Cdb<'_>, refused: u8, expected: Expected) -> Result<(Lba, u32), Sense> {
        if cdb.len() != 6 && cdb.flag(refused) {
            return Err(Sense::invalid_field(1));
        }
        let (lba, blocks) = self.range(cdb)?;
        let bytes = u32::try_from(blocks << self.info.block_size().shift()).ok();
        match bytes.and_then(|bytes| bytes.checked_sub(expected.offset)) {
            Some(rest) => Ok((lba + self.info.block_size().blocks_in(expected.offset.into()), rest)),
            None => Err(Sense::invalid_field(cdb.count_field())),
        }
    }

    #[inline]
    fn fua(&self, cdb: Cdb<'_>) -> bool {
        self.initiator.write_through || (cdb.len() != 6 && cdb.flag(FUA))
    }

    #[inline]
    pub(super) fn read(&self, cdb: Cdb<'_>, expected: Expected) -> Result<Plan, Sense> {
        let (lba, bytes) = self.transfer(cdb, PROTECT, expected)?;
        let wanted = bytes.min(expected.data_in).min(TRANSFER_BYTES_MAX);
        let blocks = (u64::from(wanted) + u64::from(self.info.block_size().bytes() - 1))
            >> self.info.block_size().shift();
        Ok(Plan::Task(Action::Block(Job::new(Work::Read { wanted }, lba, blocks)), Transfer::In(bytes)))
    }

    #[inline]
    pub(super) fn write(&self, cdb: Cdb<'_>, expected: Expected) -> Result<Plan, Sense> {
        self.with_data(Work::Write { fua: self.fua(cdb) }, self.transfer(cdb, PROTECT, expected)?, expected)
    }

    pub(super) fn write_and_verify(&self, cdb: Cdb<'_>, expected: Expected) -> Result<Plan, Sense> {
        self.with_data(
            Work::WriteAndVerify,
            self.transfer(cdb, PROTECT | BYTE_CHECK_SAME, expected)?,
            expected,
        )
    }

    /// A job for as many blocks as the initiator has data for, up to a part. The residual count tells of the
    /// rest.
    #[inline]
    fn with_data(&self, work: Work, transfer: (Lba, u32), expected: Expected) -> Result<Plan, Sense> {
        let (lba, bytes) = transfer;
        let offered = bytes.min(expected.data_out);
        let blocks = self.info.block_size().blocks_in(offered.min(TRANSFER_BYTES_MAX).into()).0;
        let is_whole = offered & (self.info.block_size().bytes() - 1) == 0;
        let job = if is_whole { Job::new(work, lba, blocks) } else { Job::new(Work::PartialBlock, lba, 0) };
        Ok(Plan::Task(Action::Block(job), Transfer::Out(bytes)))
    }

    pub(super) fn verify(&self, cdb: Cdb<'_>, expected: Expected) -> Result<Plan, Sense> {
        if cdb.flag(BYTE_CHECK | PROTECT | BYTE_CHECK_SAME) {
            let transfer = self.transfer(cdb, PROTECT | BYTE_CHECK_SAME, expected)?;
            if expected.data_out < transfer.1 {
                return Err(Sense::INVALID_TRANSFER);
            }
            return self.with_data(Work::Compare { has_differed: false }, transfer, expected);
        }
        let (lba, blocks) = self.range(cdb)?;
        if blocks > VERIFY_BLOCKS_MAX {
            return Err(Sense::invalid_field(cdb.count_field()));
        }
        Ok(Plan::Task(Action::Block(Job::new(Work::Scan, lba, blocks)), Transfer::None))
    }

    pub(super) fn compare_and_write(&self, cdb: Cdb<'_>, expected: Expected) -> Result<Plan, Sense> {
        if cdb.flag(PROTECT) {
            return Err(Sense::invalid_field(1));
        }
        // Data of another length would be cut at the wrong place.
        let bytes = 2 * u32::from(cdb.byte(13)) * self.info.block_size().bytes();
        if cdb.byte(13) > self.compare_and_write_max() || bytes != expected.data_out {
            return Err(Sense::invalid_field(13));
        }
        let (lba, blocks) = self.check_range(cdb.u64(2), cdb.byte(13).into())?;
        let job = Job::new(Work::CompareAndWrite { fua: self.fua(cdb) }, lba, blocks);
        Ok(Plan::Task(Action::Block(job), Transfer::Out(bytes)))
    }

    pub(super) fn write_same(&self, cdb: Cdb<'_>, expected: Expected) -> Result<Plan, Sense> {
        const ANCHOR: u8 = 0x10;
        const UNMAP: u8 = 0x08;
        /// PBDATA and LBDATA, which are obsolete.
        const STAMPS: u8 = 0x06;
        /// No data-out buffer: the block is zero.
        const NDOB: u8 = 0x01;
        let (unmap, has_data) = (cdb.flag(UNMAP), !cdb.flag(NDOB));
        if cdb.flag(PROTECT | ANCHOR | STAMPS) || (unmap && !self.is_thin()) || (!has_data && cdb.len() != 16)
        {
            return Err(Sense::invalid_field(1));
        }
        // WSNZ is set: zero does not stand for the rest of the medium.
        if !(1..=WRITE_SAME_BLOCKS_MAX).contains(&cdb.range().1) {
            return Err(Sense::invalid_field(cdb.count_field()));
        }
        let (lba, blocks) = self.range(cdb)?;
        let bytes = if has_data { self.info.block_size().bytes() } else { 0 };
        if expected.data_out != bytes {
            return Err(Sense::INVALID_TRANSFER);
        }
        let zeroes = self.can(Capabilities::WRITE_ZEROES).then_some(unmap);
        let work = Work::Same { zeroes, fua: self.initiator.write_through };
        Ok(Plan::Task(Action::Block(Job::new(work, lba, blocks)), Transfer::Out(bytes)))
    }

    pub(super) fn unmap(cdb: Cdb<'_>, expected: Expected) -> Result<Plan, Sense> {
        const ANCHOR: u8 = 0x01;
        match u32::from(cdb.u16(7)) {
            _ if cdb.flag(ANCHOR) => Err(Sense::invalid_field(1)),
            0 => Ok(Plan::GOOD),
            bytes if bytes < 8 || expected.data_out < bytes => Err(Sense::LIST_LENGTH),
            bytes => Ok(Plan::Task(Action::Block(Job::new(Work::Unmap, Lba::ZERO, 0)), Transfer::Out(bytes))),
        }
    }

    /// SYNCHRONIZE CACHE flushes the whole device, and waits for that also with IMMED.
    pub(super) fn synchronize(&self, cdb: Cdb<'_>) -> Result<Plan, Sense> {
        self.range(cdb).map(|_| flush())
    }

    /// START STOP UNIT. There is no motor, but a stop implies a flush (SBC-3, 5.25).
    pub(super) fn start_stop(cdb: Cdb<'_>) -> Result<Plan, Sense> {
        const START: u8 = 0x01;
        const EJECT: u8 = 0x02;
        const NO_FLUSH: u8 = 0x04;
        match cdb.byte(4) {
            flags if flags >> 4 == 0 && flags & EJECT != 0 => Err(Sense::invalid_field(4)),
            flags if flags & (START | NO_FLUSH) != 0 => Ok(Plan::GOOD),
            _ => Ok(flush()),
        }
    }
}

fn flush() -> Plan {
    Plan::Task(Action::Block(Job::new(Work::Flush, Lba::ZERO, 1)), Transfer::None)
}
