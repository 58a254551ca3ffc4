//! Backups as CSI snapshots, and volumes that are restored from them.
//!
//! A handle names the backup in its store instead of an object, so it is valid in every cluster that has a
//! BackupTarget of that name. A backup without an object is adopted when a call first names it.

use std::collections::BTreeMap;
use std::fmt;

use basalt_crds::backup::{Backup, BackupPhase, BackupSpec};
use basalt_crds::quiesce::MODE_ANNOTATION;
use basalt_crds::{Condition, Volume};
use basalt_model::VolumeId;
use kube::ResourceExt;
use kube::api::{GetParams, ListParams};
use serde_json::{Value, json};
use tonic::{Code, Status};

use super::Call;
use super::objects::{Object, metadata, object_name, title};
use super::size::bytes;
use crate::errors::{apiserver, is_object_name};
use crate::{signed, v1};

/// Parameter of a VolumeSnapshotClass with the name of a BackupTarget.
pub(super) const TARGET_PARAMETER: &str = "backupTarget";

/// Parameter in which the snapshotter names the VolumeSnapshotContent.
const CONTENT_PARAMETER: &str = "csi.storage.k8s.io/volumesnapshotcontent/name";

/// Beginning of a handle. No name of a Snapshot has a colon.
const HANDLE_PREFIX: &str = "backup:";

/// Snapshot handle of a backup: `backup:TARGET/HISTORY.BACKUP`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Handle<'a> {
    pub(super) target: &'a str,
    pub(super) id: &'a str,
}

impl<'a> Handle<'a> {
    /// Returns `None` for the handle of a Snapshot.
    pub(super) fn parse(text: &'a str) -> Result<Option<Self>, Status> {
        let Some(rest) = text.strip_prefix(HANDLE_PREFIX) else { return Ok(None) };
        let is_uuid = |part: &str| part.parse::<VolumeId>().is_ok_and(|id| id.to_string() == part);
        let is_id = |id: &str| id.split_once('.').is_some_and(|(one, other)| is_uuid(one) && is_uuid(other));
        match rest.split_once('/') {
            Some((target, id)) if is_object_name(target) && is_id(id) => Ok(Some(Self { target, id })),
            _ => Err(Status::invalid_argument(format!(
                "{text:?} is not backup:TARGET/ID, with a BackupTarget and an id of `kubectl basalt backup list`"
            ))),
        }
    }

    pub(super) fn of(backup: &'a Backup) -> Option<Self> {
        let id = backup.spec.backup_id.as_deref().or_else(|| backup.status.as_ref()?.backup_id.as_deref())?;
        Some(Self { target: &backup.spec.target, id })
    }
}

impl fmt::Display for Handle<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{HANDLE_PREFIX}{}/{}", self.target, self.id)
    }
}

impl Object for Backup {
    fn conditions(&self) -> &[Condition] {
        self.status.as_ref().map_or(&[], |status| &status.conditions)
    }
}

/// Starts a backup, and returns once its snapshot is taken. The snapshotter repeats the call until the backup
/// is ready. A problem that the operator retries is no error, because Velero may fail its backup on one
/// (`Progress` in `pkg/backup/actions/csi/volumesnapshot_action.go`).
pub(super) async fn create(
    call: &Call,
    name: &str,
    volume: &str,
    target: &str,
    quiesce: Option<&str>,
    parameters: &BTreeMap<String, String>,
) -> Result<Option<v1::Snapshot>, Status> {
    let backup = match call.backups.earlier(name).await? {
        Some(backup) => backup,
        None => {
            check_first(call, parameters).await?;
            let volume = Some(call.volumes.require(volume).await?.name_any());
            let spec = BackupSpec { target: target.to_owned(), volume, ..BackupSpec::default() };
            let metadata = metadata(name, &[(MODE_ANNOTATION, quiesce)]);
            call.backups.create(&Backup { metadata, spec, status: None }).await?
        }
    };
    if !backup.is_made_by_driver()
        || backup.spec.target != target
        || backup.spec.volume.as_deref() != Some(volume)
    {
        return Err(Status::already_exists(format!("{} exists: another request made it", title(&backup))));
    }
    let backup = call.backups.finish(backup, |backup| describe(backup).is_some(), failure).await?;
    // The object stays, since another attempt would hold later data under another handle.
    if has_failed(&backup) { Err(Status::internal(backup.unmet_conditions())) } else { Ok(describe(&backup)) }
}

/// Returns the object of a backup, or `NOT_FOUND` if the store lacks the backup.
pub(super) async fn require(call: &Call, handle: Handle<'_>) -> Result<Backup, Status> {
    let found = objects(call, handle).await?.into_iter().max_by_key(Object::is_ready);
    match found {
        Some(backup) if backup.name_any() != adopted_name(handle) => Ok(backup),
        _ => call.backups.finish(adopt(call, handle).await?, Object::is_ready, failure).await,
    }
}

/// Returns a backup once its upload has ended.
pub(super) async fn restorable(call: &Call, handle: Handle<'_>) -> Result<Backup, Status> {
    let decided = |it: &Backup| it.is_ready() || it.is_deleted() || failure(it).is_some();
    call.backups.wait(require(call, handle).await?, "ready", decided).await
}

/// Deletes the objects of a backup. The data goes with the last one, unless that has `reclaimPolicy: Retain`.
pub(super) async fn delete(call: &Call, handle: Handle<'_>) -> Result<(), Status> {
    let mut found = objects(call, handle).await?;
    if found.is_empty() {
        found.push(adopt(call, handle).await?);
    }
    for name in found.iter().map(ResourceExt::name_any) {
        while let Some(backup) = call.backups.get(&name).await?.filter(|it| Handle::of(it) == Some(handle)) {
            if backup.status.is_none() {
                // Without the operator's finalizer, the object would go and the data stay.
                call.backups.wait(backup, "adopted", |backup| backup.status.is_some()).await?;
            } else if backup.spec.reclaim_policy.is_none() {
                call.backups.patch(&backup, json!({"spec": {"reclaimPolicy": "Delete"}})).await?;
            } else if call.backups.delete(backup).await? {
                break;
            }
        }
    }
    Ok(())
}

/// Converts a backup to its CSI message; `None` until its snapshot is taken.
pub(super) fn describe(backup: &Backup) -> Option<v1::Snapshot> {
    let status = backup.status.as_ref()?;
    let seconds = status.taken_at.as_ref()?.0.as_second();
    Some(v1::Snapshot {
        size_bytes: signed(bytes(status.size.as_ref())),
        snapshot_id: Handle::of(backup)?.to_string(),
        source_volume_id: backup.spec.volume.as_ref().or(status.volume.as_ref()).cloned().unwrap_or_default(),
        creation_time: Some(prost_types::Timestamp { seconds, nanos: 0 }),
        ready_to_use: backup.is_ready(),
        group_snapshot_id: String::new(),
    })
}

/// Returns the size of a backup that a class with this encryption can restore.
pub(super) fn size_to_restore(backup: &Backup, encrypted: bool) -> Result<u64, Status> {
    let title = title(backup);
    match backup.status.as_ref().filter(|_| backup.is_ready()) {
        Some(status) if status.encrypted == encrypted => Ok(bytes(status.size.as_ref())),
        Some(_) => Err(Status::invalid_argument(format!(
            "{title} needs a StorageClass with encrypted: \"{}\", as its volume had",
            !encrypted
        ))),
        None => {
            Err(Status::failed_precondition(format!("{title} is not ready: {}", backup.unmet_conditions())))
        }
    }
}

/// Returns the error for which a pending restore is given up. Fetched data is dropped only if its backup is
/// gone, because the next call would fetch it all again.
pub(super) fn restore_failure(volume: &Volume) -> Option<Status> {
    let restore = volume.status.as_ref()?.restore.as_ref();
    let has_data = restore.is_some_and(|it| it.backup_id.is_some() || it.progress > Some(0));
    let refusal = refusal(volume.condition("Ready")?).or_else(|| volume.refusal())?;
    (!has_data || refusal.code() == Code::NotFound).then_some(refusal)
}

/// Refuses to replace a Backup that was deleted during its upload. The VolumeSnapshotContent keeps its first
/// handle, and would become ready with a handle that names nothing.
async fn check_first(call: &Call, parameters: &BTreeMap<String, String>) -> Result<(), Status> {
    let Some(name) = parameters.get(CONTENT_PARAMETER).filter(|name| is_object_name(name)) else {
        return Ok(());
    };
    let contents = kube::core::Request::new("/apis/snapshot.storage.k8s.io/v1/volumesnapshotcontents");
    let request =
        contents.get(name, &GetParams::default()).map_err(|error| Status::internal(error.to_string()))?;
    let content: Value = call.kube.request(request).await.map_err(apiserver)?;
    content["status"]["snapshotHandle"].as_str().map_or(Ok(()), |handle| {
        Err(Status::failed_precondition(format!("{handle} was deleted: create another VolumeSnapshot")))
    })
}

async fn objects(call: &Call, handle: Handle<'_>) -> Result<Vec<Backup>, Status> {
    let mut found = BTreeMap::new();
    for field in ["spec.backupId", "status.backupId"] {
        let params = ListParams::default().fields(&format!("{field}={}", handle.id));
        let named = |it: Backup| (Handle::of(&it) == Some(handle)).then(|| (it.name_any(), it));
        found.extend(call.backups.list(params, named).await?);
    }
    Ok(found.into_values().collect())
}

fn adopted_name(handle: Handle<'_>) -> String {
    object_name(&handle.to_string())
}

async fn adopt(call: &Call, handle: Handle<'_>) -> Result<Backup, Status> {
    let name = adopted_name(handle);
    if let Some(backup) = call.backups.earlier(&name).await? {
        return Ok(backup);
    }
    let (target, backup_id) = (handle.target.to_owned(), Some(handle.id.to_owned()));
    let spec = BackupSpec { target, backup_id, ..BackupSpec::default() };
    match call.backups.create(&Backup { metadata: metadata(&name, &[]), spec, status: None }).await {
        // Claims that are restored from one backup share its object.
        Err(error) if error.code() == Code::Aborted => call.backups.get(&name).await?.ok_or(error),
        created => created,
    }
}

pub(super) fn has_failed(backup: &Backup) -> bool {
    backup.status.as_ref().is_some_and(|status| status.phase == Some(BackupPhase::Failed))
}

/// Returns the reason why a backup cannot be taken or adopted.
fn failure(backup: &Backup) -> Option<Status> {
    let ready = backup.condition("Ready")?;
    refusal(ready).or_else(|| has_failed(backup).then(|| Status::internal(&ready.message)))
}

/// Returns the error for a condition `Ready` that only a user can repair.
fn refusal(ready: &Condition) -> Option<Status> {
    let code = match ready.reason.as_str() {
        "BackupNotFound" => Code::NotFound,
        "BackupMismatch" | "Invalid" => Code::InvalidArgument,
        "NoRoom" | "QuotaExceeded" => Code::ResourceExhausted,
        "Unsupported" | "TargetReadOnly" | "TargetNotFound" | "TargetInvalid" | "BackupKeyNeeded"
        | "StoreDenied" => Code::FailedPrecondition,
        _ => return None,
    };
    Some(Status::new(code, &ready.message))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn ready(reason: &str) -> Value {
        let status = if reason == "Ready" { "True" } else { "False" };
        let time = "2026-01-01T00:00:00Z";
        json!([{"type": "Ready", "status": status, "reason": reason, "message": "", "lastTransitionTime": time}])
    }

    #[test]
    fn a_handle_names_one_backup() {
        let (history, backup) = (VolumeId::from_random(1), VolumeId::from_random(2));
        let text = format!("backup:far/{history}.{backup}");
        assert_eq!(Handle::parse(&text).unwrap().unwrap().to_string(), text);
        assert_eq!(Handle::parse("backup-1").unwrap(), None);
        for wrong in [format!("backup:far/{history}"), text.replace("far", ""), text.replace('-', "")] {
            assert_eq!(Handle::parse(&wrong).unwrap_err().code(), Code::InvalidArgument);
        }
    }

    #[test]
    fn a_backup_has_its_handle_before_it_can_be_restored() {
        let [waiting, done]: [Backup; 2] = ["StoreUnavailable", "Ready"].map(|reason| {
            let mut status = json!({"backupId": "a.b", "takenAt": "2026-01-01T00:00:00Z", "size": "1Mi"});
            status["conditions"] = ready(reason);
            let object = json!({"metadata": {}, "spec": {"target": "far"}, "status": status});
            serde_json::from_value(object).unwrap()
        });
        assert_eq!(
            describe(&waiting),
            Some(v1::Snapshot { ready_to_use: false, ..describe(&done).unwrap() })
        );
        assert_eq!(size_to_restore(&waiting, false).unwrap_err().code(), Code::FailedPrecondition);
        assert_eq!(size_to_restore(&done, true).unwrap_err().code(), Code::InvalidArgument);
        assert_eq!(size_to_restore(&done, false).unwrap(), 1 << 20);
    }

    #[test]
    fn fetched_data_is_dropped_only_with_its_backup() {
        for (reason, progress, code) in [
            ("StoreUnavailable", 0, None),
            ("StoreDenied", 0, Some(Code::FailedPrecondition)),
            ("StoreDenied", 40, None),
            ("BackupNotFound", 40, Some(Code::NotFound)),
        ] {
            let status = json!({"restore": {"progress": progress}, "conditions": ready(reason)});
            let volume = json!({"metadata": {}, "spec": {"size": "1Gi"}, "status": status});
            let failure = restore_failure(&serde_json::from_value(volume).unwrap());
            assert_eq!(failure.map(|failure| failure.code()), code, "{reason}");
        }
    }
}
