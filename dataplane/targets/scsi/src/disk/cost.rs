//! Costs of commands against a volume's I/O limits (docs/internals/io-limits.md).

use basalt_bdev::{BlockCount, Cost};
use basalt_dma::Payload;

use super::Cdb;
use super::block::{BYTE_CHECK, VERIFY_BLOCKS_MAX, WRITE_SAME_BLOCKS_MAX};
use super::commands::{Kind, identify};
use crate::unit::LogicalUnit;

impl LogicalUnit {
    /// Cost of a command, or of a part of one, that moves `bytes`; `None` if it is never throttled.
    #[must_use]
    #[inline]
    pub fn cost(&self, cdb: &[u8; 16], bytes: u64) -> Option<Cost> {
        let cdb = Cdb(cdb);
        let write = |bytes| {
            let (first, blocks) = cdb.range();
            // A WRITE SAME of no blocks may reach to the end of the disk.
            Cost::write(bytes).at(first, if blocks == 0 { u64::MAX } else { blocks })
        };
        match identify(cdb).ok()? {
            Kind::Verify if !cdb.flag(BYTE_CHECK) => self.range_bytes(cdb, VERIFY_BLOCKS_MAX).map(Cost::read),
            Kind::Read | Kind::Verify => Some(Cost::read(bytes)),
            Kind::Write | Kind::WriteAndVerify | Kind::CompareAndWrite => Some(write(bytes)),
            Kind::WriteSame => Some(write(0)),
            // Its ranges are in its data.
            Kind::Unmap => Some(Cost::write(0).at(0, u64::MAX)),
            _ => None,
        }
    }

    /// Further cost that only a command's data shows: WRITE SAME of a pattern writes its whole range.
    #[must_use]
    #[inline]
    pub fn cost_of_data(&self, cdb: &[u8; 16], data: &Payload) -> Option<Cost> {
        if identify(Cdb(cdb)) != Ok(Kind::WriteSame) || data.to_vec().iter().all(|byte| *byte == 0) {
            return None;
        }
        self.range_bytes(Cdb(cdb), WRITE_SAME_BLOCKS_MAX).map(Cost::write)
    }

    /// Bytes of a command's range; `None` if the command will be refused as too long.
    fn range_bytes(&self, cdb: Cdb<'_>, blocks_max: u64) -> Option<u64> {
        let (_, blocks) = cdb.range();
        (blocks <= blocks_max).then(|| self.device().info().block_size().bytes_of(BlockCount(blocks)))
    }
}
