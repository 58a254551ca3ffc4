//! Commands that report on the unit or the target.

use basalt_bdev::Capabilities;

use super::commands::{COMMANDS, Entry};
use super::{Cdb, Disk, Plan, put};
use crate::lun::Lun;
use crate::sense::Sense;

/// Seconds for which an initiator waits while a port group is in transition.
const TRANSITION_SECONDS: u8 = 60;
/// Blocks of an LBA status descriptor: a power of two that fits its field, so the next one stays aligned.
const LBA_STATUS_BLOCKS_MAX: u64 = 1 << 31;
/// Command timeouts descriptor that names no times (SPC-4, 6.35.4).
const NO_TIMEOUTS: [u8; 12] = [0, 0x0a, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0];

/// REPORT LUNS (SPC-4, 6.33).
pub(crate) fn report_luns(cdb: Cdb<'_>, luns: impl Iterator<Item = Lun>) -> Result<Plan, Sense> {
    let list: Vec<u8> = match cdb.byte(2) {
        0x00 | 0x02 => luns.flat_map(Lun::to_bytes).collect(),
        // There are no well-known units.
        0x01 => Vec::new(),
        _ => return Err(Sense::invalid_field(2)),
    };
    let mut header = [0; 8];
    put(&mut header[..4], list.len());
    Ok(Plan::answer([&header, &list[..]].concat(), cdb.u32(6)))
}

/// REQUEST SENSE (SPC-4, 6.39).
pub(crate) fn request_sense(cdb: Cdb<'_>, sense: Sense) -> Plan {
    const DESC: u8 = 0x01;
    let data = if cdb.flag(DESC) { sense.to_descriptor().to_vec() } else { sense.to_bytes().to_vec() };
    Plan::answer(data, cdb.byte(4))
}

/// READ DEFECT DATA (SBC-3, 5.17 and 5.18): the lists that were asked for, which are empty.
pub(super) fn defect_data(cdb: Cdb<'_>) -> Plan {
    match cdb.len() {
        10 => Plan::answer(vec![0, cdb.byte(2) & 0x1f, 0, 0], cdb.u16(7)),
        _ => Plan::answer(vec![0, cdb.byte(1) & 0x1f, 0, 0, 0, 0, 0, 0], cdb.u32(6)),
    }
}

/// REPORT SUPPORTED TASK MANAGEMENT FUNCTIONS (SPC-4, 6.36): those of every transport. ATS, ATSS, CTSS and
/// LURS.
pub(super) fn functions(cdb: Cdb<'_>) -> Plan {
    Plan::answer(vec![0xd8, 0, 0, 0], cdb.u32(6))
}

impl Disk<'_> {
    /// READ CAPACITY (SBC-3, 5.15 and 5.16). The short form says FFFFFFFFh for a larger disk.
    pub(super) fn read_capacity(&self, cdb: Cdb<'_>) -> Plan {
        let (last, block_bytes) = (self.info.blocks().0.saturating_sub(1), self.info.block_size().bytes());
        let (mut data, width) = if cdb.len() == 10 { (vec![0; 8], 4) } else { (vec![0; 32], 8) };
        put(&mut data[..width], last);
        put(&mut data[width..width + 4], block_bytes);
        if cdb.len() == 10 {
            return Plan::Answer(data);
        }
        if self.is_thin() {
            // LBPME and LBPRZ.
            data[14] = 0x80 | u8::from(self.can(Capabilities::UNMAP_ZEROES)) << 6;
        }
        Plan::answer(data, cdb.u32(10))
    }

    /// GET LBA STATUS (SBC-3): one descriptor with status 0, "mapped or unknown", since devices do not tell
    /// what is allocated. QEMU sends it to every thin disk, and needs the descriptor to begin at the block
    /// that it has named (block/iscsi.c, `iscsi_co_block_status`).
    pub(super) fn lba_status(&self, cdb: Cdb<'_>) -> Result<Plan, Sense> {
        let first = cdb.u64(2);
        let rest = self.info.blocks().0.checked_sub(first).filter(|rest| *rest > 0);
        let mut data = vec![0; 24];
        put(&mut data[..4], 20);
        put(&mut data[8..16], first);
        put(&mut data[16..20], rest.ok_or(Sense::OUT_OF_RANGE)?.min(LBA_STATUS_BLOCKS_MAX));
        Ok(Plan::answer(data, cdb.u32(10)))
    }

    /// REPORT TARGET PORT GROUPS (SPC-4, 6.37).
    pub(super) fn report_port_groups(&self, cdb: Cdb<'_>) -> Result<Plan, Sense> {
        /// T_SUP, U_SUP, S_SUP, AN_SUP and AO_SUP.
        const STATES: u8 = 0x8f;
        /// Status code: the state changes by implicit behaviour.
        const IMPLICIT: u8 = 0x02;
        let mut data = match cdb.byte(1) >> 5 {
            0 => vec![0; 4],
            1 => vec![0, 0, 0, 0, 0x10, TRANSITION_SECONDS, 0, 0],
            _ => return Err(Sense::invalid_field(1)),
        };
        for (id, state) in self.unit.port_groups() {
            let [high, low] = id.to_be_bytes();
            data.extend([state as u8, STATES, high, low, 0, IMPLICIT, 0, 1, 0, 0, high, low]);
        }
        let length = data.len() - 4;
        put(&mut data[..4], length);
        Ok(Plan::answer(data, cdb.u32(6)))
    }

    /// REPORT SUPPORTED OPERATION CODES (SPC-4, 6.35).
    pub(super) fn report_opcodes(&self, cdb: Cdb<'_>) -> Result<Plan, Sense> {
        let (option, has_timeouts) = (cdb.byte(2) & 0x07, cdb.byte(2) & 0x80 != 0);
        let timeouts = if has_timeouts { &NO_TIMEOUTS[..] } else { &[] };
        let supported = COMMANDS.iter().filter(|entry| self.supports(entry.kind));
        if option == 0 {
            let mut data = vec![0; 4];
            for entry in supported {
                let flags = u8::from(has_timeouts) << 1 | u8::from(entry.action().is_some());
                data.extend([
                    entry.opcode(),
                    0,
                    0,
                    entry.action().unwrap_or(0),
                    0,
                    flags,
                    0,
                    length_of(entry),
                ]);
                data.extend(timeouts);
            }
            let length = data.len() - 4;
            put(&mut data[..4], length);
            return Ok(Plan::answer(data, cdb.u32(6)));
        }
        let mut named = supported.filter(|entry| entry.opcode() == cdb.byte(3)).peekable();
        let has_actions = named.peek().map(|entry| entry.action().is_some());
        if matches!((option, has_actions), (1, Some(true)) | (2, Some(false)) | (4.., _)) {
            return Err(Sense::invalid_field(2));
        }
        let action = if option == 1 { 0 } else { cdb.u16(4) };
        // SUPPORT is 011b for a command of a standard, and 001b for none.
        let data = match named.find(|entry| u16::from(entry.action().unwrap_or(0)) == action) {
            Some(entry) => {
                [&[0, u8::from(has_timeouts) << 7 | 0x03, 0, length_of(entry)], entry.usage, timeouts]
                    .concat()
            }
            None => vec![0, 0x01, 0, 0],
        };
        Ok(Plan::answer(data, cdb.u32(6)))
    }
}

fn length_of(entry: &Entry) -> u8 {
    entry.usage.len().to_le_bytes()[0]
}
