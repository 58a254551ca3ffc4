//! Description of a backup's origin. It is stored on the Backup with the snapshot, because the volume and its
//! claim may be gone by the time that the data is sent.

use basalt_calls::{BackupId, BackupOrder, Description};
use basalt_crds::Backup;
use basalt_crds::backup::BACKUP_ID_ANNOTATION;
use basalt_crds::group_snapshot::GROUP_LABEL;
use basalt_model::{Snapshot, Volume};
use serde_json::json;

use super::backups::is_own;
use super::{ORIGIN_ANNOTATION, Pass, annotation, name};
use crate::claim_record::ClaimRecord;

impl Pass<'_> {
    /// Returns the description to store, unless the object has it. It is final once the status names the
    /// snapshot.
    pub(super) fn new_origin(&self, backup: &Backup, id: BackupId) -> Option<Description> {
        if !is_own(backup, id) || backup.status.as_ref().is_some_and(|it| it.snapshot_id.is_some()) {
            return None;
        }
        // A new object may be a copy of another, with its origin.
        let stored = annotation(&backup.metadata, BACKUP_ID_ANNOTATION).and(stored(backup));
        let mut origin = match (self.present_origin(id), &stored) {
            (Some(present), Some(stored)) if present.claim.is_none() && stored.claim.is_some() => {
                stored.clone()
            }
            (present, _) => present.or_else(|| stored.clone()).unwrap_or_default(),
        };
        if let Some(order) = self.snapshot_of(backup, id).and_then(|it| order(backup, it)) {
            origin.annotations.insert(BackupOrder::ANNOTATION.to_owned(), json!(order).to_string());
        }
        if let Some(group) = backup.metadata.labels.as_ref().and_then(|labels| labels.get(GROUP_LABEL)) {
            origin.annotations.insert(GROUP_LABEL.to_owned(), group.clone());
        }
        (stored.as_ref() != Some(&origin)).then_some(origin)
    }

    /// Returns the description to send. A Backup that an older operator has begun has none stored.
    pub(super) fn describe(&self, backup: &Backup, id: BackupId, snapshot: &Snapshot) -> Description {
        let (name, volume) = (name(&backup.metadata).to_owned(), snapshot.volume.to_string());
        Description { name, volume, ..stored(backup).or_else(|| self.present_origin(id)).unwrap_or_default() }
    }

    fn present_origin(&self, id: BackupId) -> Option<Description> {
        let volume = self.view.records.volumes.values().find(|volume| volume.history() == id.history)?;
        let object = self.view.objects.iter().find(|it| name(&it.metadata) == volume.name.as_str());
        let annotations = object.and_then(|it| it.metadata.annotations.clone()).unwrap_or_default();
        let mut origin = ClaimRecord::of(volume).description(&volume.spec, annotations);
        if let Some(source) = object.and_then(|object| source_backup(volume, object)) {
            origin.set_restored_from(source);
        }
        Some(origin)
    }
}

/// Returns the backup that a volume began with. The import is the proof: `spec.restore` alone may stand on a
/// volume that was created empty or adopted, and a standby goes on to later backups.
fn source_backup(volume: &Volume, object: &basalt_crds::Volume) -> Option<BackupId> {
    let import = volume.spec.source.as_ref()?.as_str();
    let restore = object.status.as_ref()?.restore.as_ref()?;
    restore.backup_id.as_ref().filter(|_| restore.snapshot.as_deref() == Some(import))?.parse().ok()
}

/// Returns the order that a Backup has recorded. One that has adopted its backup has none.
pub(super) fn stored_order(backup: &Backup, id: BackupId) -> Option<BackupOrder> {
    BackupOrder::of(&stored(backup).filter(|_| is_own(backup, id))?.annotations)
}

fn stored(backup: &Backup) -> Option<Description> {
    serde_json::from_str(annotation(&backup.metadata, ORIGIN_ANNOTATION)?).ok()
}

/// Returns the logical time of a snapshot. One that was recovered from the disks has a single time for its
/// command and its data, and its revision is not that of a command in this incarnation.
fn order(backup: &Backup, snapshot: &Snapshot) -> Option<BackupOrder> {
    let is_fresh = backup.spec.volume.is_some();
    let revision = snapshot.created.min(snapshot.modified).0;
    (is_fresh || snapshot.taken_at != Some(snapshot.created_at))
        .then(|| BackupOrder::new(snapshot.epoch.incarnation, revision, is_fresh))
}
