//! Scrub of the superblocks: both slots of each disk.

use std::fmt;

use super::{ScrubError, ScrubRun};
use crate::disk::{DiskContent, DiskIo};
use crate::error::DiskFault;
use crate::layout::{DiskGeometry, PAGE_BYTES, Role, Superblock, SuperblockError};
use crate::pool::Inner;
use crate::pool::grow::GrowthLock;
use crate::pool::inspect::Remedy;

/// Content of a slot.
type Slot = Result<Superblock, SuperblockError>;

/// Sequence number of a member's superblock that is rewritten from memory. Both slots are lost then, so any
/// number will do.
const MEMBER_SEQUENCE: u64 = 2;

impl ScrubRun {
    /// Checks that both slots of the lead hold the last superblock.
    pub(super) async fn check_lead(&mut self) -> Result<(), ScrubError> {
        let pool = self.pool()?;
        let lead = pool.lead();
        let (written, slots, foreign) = {
            // Locked, so that no checkpoint writes them meanwhile.
            let _lock = pool.checkpoint_lock.lock().await;
            pool.may_be_scrubbed()?;
            let written = pool.state.borrow().checkpoints.superblock().clone();
            let slots = [lead.read_slot(0).await?, lead.read_slot(1).await?];
            let foreign = foreign_content(&lead, &slots, &written).await?;
            (written, slots, foreign)
        };
        drop(pool);
        match foreign {
            Some(what) => {
                let words = format!(
                    "{what}: another system has written to a disk of the running pool, and may have overwritten data. An import would \
                     refuse the disk until the pool's next change has rewritten its superblocks"
                );
                self.found(&lead.name, words, Remedy::ByHand);
            }
            None => self.check_lead_slots(&lead.name, &written, slots),
        }
        self.spent(2 * PAGE_BYTES as u64).await;
        Ok(())
    }

    fn check_lead_slots(&mut self, name: &str, written: &Superblock, slots: [Slot; 2]) {
        let same = |found: &Superblock| found.sequence == written.sequence && found.root == written.root;
        for (slot, found) in (0..).zip(slots) {
            match found {
                Ok(found) if is_of(&found, written) && same(&found) => continue,
                // Power failed between the two writes. That is not reported as a finding.
                Ok(found) if is_of(&found, written) && found.sequence < written.sequence => {}
                Ok(_) => self.found(name, unusable_slot(slot, &"not of this disk"), Remedy::Rewrite),
                Err(error) => self.found(name, unusable_slot(slot, &error), Remedy::Rewrite),
            }
            self.rewrites = true;
        }
    }

    /// Checks that both slots of each member are intact and equal. A damaged one is rewritten from the other
    /// one, or from memory.
    pub(super) async fn check_members(&mut self) -> Result<(), ScrubError> {
        let count = self.pool()?.records.borrow().len();
        for index in 1..count {
            let pool = self.pool()?;
            let is_dead = pool.dead_disks(&pool.state.borrow()) & 1 << index != 0;
            let Some(disk) = pool.disk(index).filter(|_| !is_dead) else { continue };
            // Only growth writes them. If the pool is growing, the next scrub checks them.
            let Ok(lock) = GrowthLock::begin(&pool) else { continue };
            let known = pool.member_superblock(index);
            let slots = [disk.read_slot(0).await?, disk.read_slot(1).await?];
            let findings = match foreign_content(&disk, &slots, &known).await? {
                Some(what) => {
                    let words = format!(
                        "{what}: another system has written to a disk of the running pool. The scrub does not overwrite that, and the next \
                         import will refuse the disk. Move the pool's volumes to another one. If the other content is not needed, write \
                         zeroes over the first MiB of the disk instead: the next scrub then rewrites its superblocks"
                    );
                    vec![(words, Remedy::ByHand)]
                }
                None => repair_slots(&disk, slots, known).await,
            };
            drop(lock);
            drop(pool);
            for (words, remedy) in findings {
                self.found(&disk.name, words, remedy);
            }
            self.spent(2 * PAGE_BYTES as u64).await;
        }
        Ok(())
    }
}

/// Rewrites the wrong slots of a member and returns the findings.
async fn repair_slots(disk: &DiskIo, slots: [Slot; 2], known: Superblock) -> Vec<(String, Remedy)> {
    let own = |found: &&Superblock| is_of(found, &known);
    let intact = slots.iter().flatten().filter(own).max_by_key(|found| found.sequence).cloned();
    let good = intact.unwrap_or_else(|| known.clone());
    let mut findings = Vec::new();
    for (slot, found) in (0..).zip(slots) {
        if found.as_ref() == Ok(&good) {
            continue;
        }
        let written = !good.read_only && disk.write_slot(slot, &good).await.is_ok();
        let words = match found {
            // Power failed between the two writes. That is not reported as a finding.
            Ok(found) if is_of(&found, &known) && written => continue,
            Ok(_) => unusable_slot(slot, &"not of this disk"),
            Err(error) => unusable_slot(slot, &error),
        };
        findings.push((words, if written { Remedy::Rewrite } else { Remedy::ByHand }));
    }
    findings
}

/// Returns the foreign content of a disk that another system has taken over. `None`: a slot is the disk's
/// own, or all are merely damaged.
async fn foreign_content(
    disk: &DiskIo,
    slots: &[Slot; 2],
    known: &Superblock,
) -> Result<Option<String>, DiskFault> {
    if slots.iter().flatten().any(|found| is_of(found, known)) {
        return Ok(None);
    }
    for slot in slots {
        match slot {
            Ok(found) if found.pool == known.pool => {
                return Ok(Some(format!(
                    "it has the superblock of another disk of the pool ({}, not {})",
                    found.disk, known.disk
                )));
            }
            Ok(found) => {
                return Ok(Some(format!("it has the superblock of another pool ({})", found.pool)));
            }
            Err(error) if error.is_foreign() => return Ok(Some(error.to_string())),
            Err(_) => {}
        }
    }
    Ok(match disk.examine().await? {
        DiskContent::Foreign(content) if content.is_another_systems() => Some(format!("it holds {content}")),
        _ => None,
    })
}

fn is_of(found: &Superblock, disk: &Superblock) -> bool {
    (found.pool, found.disk) == (disk.pool, disk.disk)
}

fn unusable_slot(slot: u32, what: &dyn fmt::Display) -> String {
    format!("superblock slot {slot} is unusable: {what}")
}

impl Inner {
    /// Reconstructs the superblock of a member disk from the state in memory.
    fn member_superblock(&self, index: usize) -> Superblock {
        let record = self.records.borrow()[index];
        let metadata_bytes = u64::from(record.metadata_pages) * PAGE_BYTES as u64;
        Superblock {
            cluster: self.cluster,
            pool: self.id,
            disk: record.id,
            sequence: MEMBER_SEQUENCE,
            role: Role::Member,
            disk_index: u32::try_from(index).unwrap_or(u32::MAX),
            geometry: DiskGeometry {
                block_bytes: self.block.bytes(),
                device_bytes: record.device_bytes,
                extent_bytes: self.shared.extent_bytes,
                data_offset: record.data_offset,
                extents: record.extents,
                journal_offset: 0,
                journal_bytes: 0,
                metadata_offset: record.data_offset - metadata_bytes,
                metadata_bytes,
            },
            root: None,
            exported: false,
            last_import: record.last_import,
            has_replicas: false,
            has_keys: false,
            has_checksums: false,
            allocates_by_chunk: false,
            logs_checksums: false,
            allows_intents: false,
            cache: None,
            read_only: false,
        }
    }
}
