//! Zone management of the simulated controller. Zones have states, but no data and no write pointers.

use basalt_nvme_wire::identify::Cns;
use basalt_nvme_wire::{ReadWrite, Sqe, Status};

use super::disk::SimDisk;

/// Opcodes of Zone Management Send and Receive.
pub(super) const SEND: u8 = 0x79;
pub(super) const RECEIVE: u8 = 0x7a;

impl SimDisk {
    /// Identify data of the zoned namespace.
    pub(super) fn zoned_page(&self, cns: Cns, sqe: &Sqe) -> Option<Vec<u8>> {
        if self.zone_states.is_empty() || sqe.nsid.get() != 1 {
            return None;
        }
        let mut page = vec![0; 4096];
        match (cns, sqe.cdw11.get() >> 24) {
            (Cns::NamespaceDescriptors, 0) => page[..5].copy_from_slice(&[4, 1, 0, 0, 2]),
            (Cns::CommandSetNamespace, 2) if !self.refuses_zoned_identify => {
                page[2832..2840].copy_from_slice(&self.zone_blocks().to_le_bytes());
            }
            _ => return None,
        }
        Some(page)
    }

    pub(super) fn run_zoned(&mut self, sqe: &Sqe) -> Result<(), Status> {
        let (start, size) = (ReadWrite::parse(sqe).first_block, self.zone_blocks());
        let first = (start / size) as usize;
        match (sqe.opcode, sqe.cdw13.get(), start % size) {
            (SEND, 2, 0) => self.zone_states[first] = 0xe,
            (SEND, 4, 0) => self.zone_states[first] = 0x1,
            (RECEIVE, 0x1_0000, _) => {
                let bytes = (sqe.cdw12.get() as usize + 1) * 4;
                let mut rows = vec![[0; 8]];
                for (index, state) in (0..).zip(&self.zone_states).skip(first).take(bytes / 64 - 1) {
                    rows.push([
                        2 | u64::from(*state) << 12,
                        size - 1,
                        index * size,
                        index * size,
                        0,
                        0,
                        0,
                        0,
                    ]);
                    rows[0][0] += 1;
                }
                let mut data: Vec<u8> = rows.into_iter().flatten().flat_map(u64::to_le_bytes).collect();
                data.resize(bytes, 0);
                self.memory.write(&self.memory.chunks(sqe, bytes, &self.model), &data);
            }
            _ => return Err(Status::INVALID_FIELD.dnr()),
        }
        Ok(())
    }

    fn zone_blocks(&self) -> u64 {
        let medium = &self.media[&1];
        (medium.visible.len() / medium.block_bytes / self.zone_states.len()) as u64
    }
}
