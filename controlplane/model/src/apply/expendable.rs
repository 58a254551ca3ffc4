//! Expendable snapshots: idle bases of backups, which give way when their space is needed.
//!
//! The operator marks the snapshot of a complete backup, and its holders store the mark. A pool that lacks
//! space deletes its copy and reports that. The snapshot is then deleted everywhere, so that nobody copies it
//! back. The control plane also deletes expendable snapshots to admit a volume, its growth or a snapshot.
//!
//! The snapshot of an unfinished backup gives way only to writes, so only a pool deletes it. Its record stays
//! until the operator has written the reason into the Backup.

use super::Applier;
use crate::admission::Displaced;
use crate::command::Receipt;
use crate::ids::{Bytes, VolumeId};
use crate::refusal::Refusal;

impl Applier<'_> {
    pub(super) fn mark_expendable(&mut self, id: VolumeId) -> Result<Receipt, Refusal> {
        let Some(snapshot) = self.state.snapshots().get(&id).filter(|snapshot| !snapshot.is_going()) else {
            return Ok(Receipt::Done);
        };
        // An import is the only data of its standby or restore.
        if !snapshot.is_internal() || snapshot.import.is_some() {
            return Err(Refusal::NameTaken { name: snapshot.name.to_string() });
        }
        if !snapshot.is_usable() {
            return Err(Refusal::SnapshotNotReady { snapshot: snapshot.name.clone() });
        }
        if self.state.data.set_expendable(id, true) {
            self.touch_snapshot(id, |_| ());
            self.mark_desired_changed(id);
        }
        Ok(Receipt::Done)
    }

    /// Clears the mark of a snapshot that changes its owner.
    pub(super) fn clear_expendable(&mut self, id: VolumeId) {
        if self.state.data.set_expendable(id, false)
            || self.state.snapshots().get(&id).is_some_and(|it| self.state.is_of_backup(it))
        {
            self.mark_desired_changed(id);
        }
    }

    /// Deletes an expendable snapshot permanently, in all its pools. Its claim ends at once.
    pub(super) fn expend(&mut self, id: VolumeId) {
        if self.state.data.set_expendable(id, false)
            && self.state.data.dataset(id).is_some_and(|snapshot| !snapshot.is_going())
        {
            self.destroy(id);
            self.touch_snapshot(id, |snapshot| snapshot.footprint = Bytes(0));
        }
    }

    pub(super) fn displace(&mut self, displaced: Displaced) {
        displaced.bases.into_iter().for_each(|base| self.expend(base));
    }
}
