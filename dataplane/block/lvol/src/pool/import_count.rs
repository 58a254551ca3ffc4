//! Import count: distinguishes a disk from an old copy of it, such as a restored backup.
//!
//! The root counts the imports of a pool that has several disks, and records for each member disk the last
//! import at which it was present. The member's superblock records the same number. An import first writes a
//! root with the new count, then the members' superblocks, then a root with their new numbers. A pool of one
//! disk has nothing to compare, so there the node remembers the last checkpoint. See
//! docs/internals/disk-format.md, "Import count".
//!
//! The upper bits of a count are the *generation*, which a new lead raises. Its import gives the members that
//! generation before anything else is written to them, and so outranks the old lead.

use basalt_clock::{mark, planted};

use super::disk_discovery::DiscoveredDisk;
use super::load::read_root;
use super::{Inner, Pool};
use crate::error::DiskRefusal;
use crate::layout::{DiskRecord, Role, Root, Superblock};

/// Bits of a count below its generation.
const GENERATION_SHIFT: u32 = 20;

/// First count of a new lead. Each attempt gets its own generation, so that the last one outranks the others.
pub(super) fn next_generation(count: u32, attempts: usize) -> u32 {
    let generation = (count >> GENERATION_SHIFT).saturating_add(u32::try_from(attempts).unwrap_or(u32::MAX));
    generation.saturating_mul(1 << GENERATION_SHIFT)
}

/// Returns whether a count is of an earlier lead than another.
pub(super) fn is_of_earlier_lead(count: u32, other: u32) -> bool {
    count >> GENERATION_SHIFT < other >> GENERATION_SHIFT
}

/// Superblock of a former lead as the member with this index.
pub(super) fn as_member(lead: &Superblock, index: usize) -> Superblock {
    Superblock {
        role: Role::Member,
        disk_index: u32::try_from(index).unwrap_or(u32::MAX),
        geometry: lead.geometry.as_member(),
        root: None,
        exported: false,
        has_replicas: false,
        has_keys: false,
        has_checksums: false,
        allocates_by_chunk: false,
        logs_checksums: false,
        allows_intents: false,
        ..lead.clone()
    }
}

/// Lets former leads stand for the members that the root lists in their place. One that was imported on its
/// own since, or whose root cannot be read, gets no count, and so is stale.
pub(super) async fn demote_former_leads(found: &mut [DiscoveredDisk], root: &Root) {
    for disk in found.iter_mut().filter(|disk| disk.superblock.role == Role::Lead) {
        let index = root.disks.iter().position(|record| record.id == disk.superblock.disk);
        let Some(index) = index.filter(|index| *index > 0) else { continue };
        let count = read_root(&disk.io, &disk.superblock).await.ok().map(|(own, _)| own.import_count);
        let last_import = count.filter(|count| *count == root.disks[index].last_import).unwrap_or(0);
        disk.superblock = Superblock { last_import, ..as_member(&disk.superblock, index) };
    }
}

/// Excludes stale members, as if they were missing, and returns a refusal for each. If the lead itself is
/// stale, the pool is refused.
pub(super) fn exclude_stale_disks(
    present: &mut [Option<DiscoveredDisk>],
    root: &Root,
) -> Result<Vec<DiskRefusal>, DiskRefusal> {
    let mut stale = Vec::new();
    if root.import_count == 0 || planted!("lvol-old-copy-believed") {
        return Ok(stale);
    }
    let lead = present[0].as_ref().map(|lead| lead.io.name.clone());
    for (disk, record) in present.iter_mut().zip(&root.disks).skip(1) {
        let Some((name, last_import)) =
            disk.as_ref().map(|disk| (disk.io.name.clone(), disk.superblock.last_import))
        else {
            continue;
        };
        // The old lead has gone on with this member after the root was written to its successor.
        let is_of_rival =
            last_import > record.last_import && is_of_earlier_lead(last_import, root.import_count);
        if is_stale(last_import, record) {
            mark!("lvol-old-copy-left-out");
            stale.push(DiskRefusal::Outdated { disk: name, last_import, expected: record.last_import });
            *disk = None;
        } else if record.last_import != 0
            && (last_import > root.import_count || is_of_rival)
            && let Some(disk) = &lead
        {
            mark!("lvol-old-lead-refused");
            let (disk, expected) = (disk.clone(), last_import);
            return Err(DiskRefusal::Outdated { disk, last_import: root.import_count, expected });
        }
    }
    Ok(stale)
}

/// Returns whether a member disk is older than the root's record of it. A record of 0 means unknown.
fn is_stale(last_import: u32, record: &DiskRecord) -> bool {
    record.last_import != 0 && last_import < record.last_import
}

impl Pool {
    /// Returns the refusal of a disk that claims to belong to this pool and is an old copy of its member.
    #[must_use]
    pub fn outdated(&self, name: &str, found: &Superblock) -> Option<DiskRefusal> {
        let records = self.inner.records.borrow();
        let record = records.iter().find(|record| record.id == found.disk && found.role != Role::Lead)?;
        let (disk, last_import, expected) = (name.to_owned(), found.last_import, record.last_import);
        is_stale(last_import, record).then_some(DiskRefusal::Outdated { disk, last_import, expected })
    }
}

impl Inner {
    /// Increments the import count in memory. False if the pool has no member, so that no count is needed.
    pub(super) fn count_import(&self) -> bool {
        let counts = self.records.borrow().iter().skip(1).any(|record| !record.is_vacant());
        if counts {
            self.raise_import_count();
        }
        counts
    }

    /// Raises the import count in memory above that of every member.
    pub(super) fn raise_import_count(&self) {
        let known = self.records.borrow().iter().map(|record| record.last_import).max();
        let mut state = self.state.borrow_mut();
        state.import_count = state.import_count.max(known.unwrap_or(0)).saturating_add(1);
    }

    /// Writes the import count to the member disks, then a root that records it for each. A member that
    /// cannot be written keeps its old number.
    pub(super) async fn store_import_count(&self) {
        let last_import = self.state.borrow().import_count;
        let members = self.disks.borrow().clone();
        for (index, disk) in members.iter().enumerate().skip(1) {
            let Some(disk) = disk.as_ref().filter(|_| self.shared.suspended() & 1 << index == 0) else {
                continue;
            };
            let Ok(Ok(found)) = disk.read_superblock().await else { continue };
            let sequence = found.sequence + 1;
            if disk.write_superblock(&Superblock { last_import, sequence, ..found }).await.is_ok() {
                self.records.borrow_mut()[index].last_import = last_import;
            }
        }
        // After a failure the pool is read-only, and its members may be ahead of the root. That is no sign of
        // a stale disk.
        if self.checkpoint().await.is_err() {
            mark!("lvol-catch-up-failed");
        }
    }
}
