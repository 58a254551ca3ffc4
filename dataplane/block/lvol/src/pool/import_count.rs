//! Import count: distinguishes a disk from an old copy of it, such as a restored backup.
//!
//! The root counts the imports of a pool that has several disks, and records for each member disk the last
//! import at which it was present. The member's superblock records the same number. An import first writes a
//! root with the new count, then the members' superblocks, then a root with their new numbers. A pool of one
//! disk has nothing to compare, so there the node remembers the last checkpoint. See
//! docs/internals/disk-format.md, "Import count".

use basalt_clock::{mark, planted};

use super::disk_discovery::DiscoveredDisk;
use super::{Inner, Pool};
use crate::error::DiskRefusal;
use crate::layout::{DiskRecord, Root, Superblock};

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
        if is_stale(last_import, record) {
            mark!("lvol-old-copy-left-out");
            stale.push(DiskRefusal::Outdated { disk: name, last_import, expected: record.last_import });
            *disk = None;
        } else if record.last_import != 0
            && last_import > root.import_count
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
        let record = records.iter().find(|record| record.id == found.disk)?;
        let (disk, last_import, expected) = (name.to_owned(), found.last_import, record.last_import);
        is_stale(last_import, record).then_some(DiskRefusal::Outdated { disk, last_import, expected })
    }
}

impl Inner {
    /// Increments the import count in memory. False if no member disk is present, so that no count is needed.
    pub(super) fn count_import(&self) -> bool {
        let counts = self.disks.borrow().iter().skip(1).any(Option::is_some);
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
            let Some(disk) = disk else { continue };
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
