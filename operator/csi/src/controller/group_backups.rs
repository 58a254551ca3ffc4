//! Groups of a class with `backupTarget`: each member's snapshot becomes a `Backup` with the group's label.
//!
//! The `GroupSnapshot` is collected once the backups have ended. From then on they alone stand for the group.

use std::collections::BTreeSet;

use basalt_crds::group_snapshot::GROUP_LABEL;
use basalt_crds::quiesce::OUTCOME_ANNOTATION;
use basalt_crds::{Backup, BackupSpec};
use kube::ResourceExt;
use kube::api::{GetParams, ListParams};
use serde_json::Value;
use tonic::Status;

use super::Call;
use super::backups::{self, Handle};
use super::groups::{self, Wanted};
use super::objects::{Object, metadata, title};
use super::orphans::Contents;
use crate::errors::{apiserver, is_object_name};
use crate::v1;

/// Annotation of a GroupSnapshot that is taken only to be backed up, with the name of the BackupTarget.
pub(super) const TARGET_ANNOTATION: &str = "basalt.storage/for-backup-target";

/// Starts the backups, and returns once all are ready. Until then the call times out and is repeated.
///
/// An earlier answer is unsafe. Velero takes the VolumeSnapshots out of their group as soon as they exist
/// (`updateVGSCreatedVS`), and the snapshot controller takes a new snapshot for one that is then not ready
/// (v8.4, `syncUnreadySnapshot` in `pkg/common-controller/snapshot_controller.go`).
pub(super) async fn create(
    call: &Call,
    wanted: &Wanted<'_>,
    target: &str,
) -> Result<v1::VolumeGroupSnapshot, Status> {
    let name = wanted.name;
    let mut found = labelled(call, name).await?;
    if let Some(failed) = found.iter().find(|it| backups::has_failed(it)) {
        return Err(give_up(call, name, failed).await?);
    }
    if found.len() < wanted.volumes.len() {
        // Another backup would have another handle, and another group another moment.
        let is_collected = !found.is_empty() && call.groups.earlier(name).await?.is_none();
        if is_collected || Contents::read(&call.kube).await?.has_handles(name) {
            let message = format!("a backup of {name} was deleted: create another VolumeGroupSnapshot");
            return Err(Status::failed_precondition(message));
        }
        check_target(call, target).await?;
        found = start(call, wanted, target).await?;
    }
    let mut started = Vec::new();
    for backup in found {
        let is_decided = |it: &Backup| it.is_ready() || backups::has_failed(it);
        let backup = call.backups.wait(backup, "ready", is_decided).await?;
        if backups::has_failed(&backup) {
            return Err(give_up(call, name, &backup).await?);
        }
        started.push(backup);
    }
    let group = describe(name, &started);
    let sources = group.snapshots.iter().map(|it| &it.source_volume_id);
    if !sources.eq(wanted.volumes) || started.iter().any(|it| it.spec.target != target) {
        return Err(Status::already_exists(format!("another request made the backups of {name}")));
    }
    Ok(group)
}

/// Describes a group by its backups; `None` if it has none. Given handles also work in another cluster.
pub(super) async fn get(
    call: &Call,
    name: &str,
    given: &[String],
) -> Result<Option<v1::VolumeGroupSnapshot>, Status> {
    let mut found = Vec::new();
    for handle in handles(call, name, given).await? {
        if let Some(handle) = Handle::parse(&handle)? {
            found.push(backups::require(call, handle).await?);
        }
    }
    Ok((!found.is_empty()).then(|| describe(name, &found)))
}

/// Deletes the backups of a group, if it has any.
pub(super) async fn delete(call: &Call, name: &str, given: &[String]) -> Result<(), Status> {
    for handle in handles(call, name, given).await? {
        if let Some(handle) = Handle::parse(&handle)? {
            backups::delete(call, handle).await?;
        }
    }
    Ok(())
}

/// Returns the caller's handles, which must include all that the group still has; else the group's own.
async fn handles(call: &Call, name: &str, given: &[String]) -> Result<BTreeSet<String>, Status> {
    let found = labelled(call, name).await?;
    let own: BTreeSet<_> = found.iter().filter_map(Handle::of).map(|handle| handle.to_string()).collect();
    if given.is_empty() {
        Ok(own)
    } else if own.iter().all(|handle| given.contains(handle)) {
        Ok(given.iter().cloned().collect())
    } else {
        Err(Status::invalid_argument(format!("snapshot_ids must be those of the group {name}: {own:?}")))
    }
}

async fn labelled(call: &Call, name: &str) -> Result<Vec<Backup>, Status> {
    // No other name is the value of a label, or fit for a selector.
    if !is_object_name(name) || name.len() > 63 {
        return Ok(Vec::new());
    }
    let of_group = ListParams::default().labels(&format!("{GROUP_LABEL}={name}"));
    call.backups.list(of_group, |backup| backup.is_made_by_driver().then_some(backup)).await
}

/// Takes the group, and creates the Backups that it lacks. Each has the name of its Snapshot.
async fn start(call: &Call, wanted: &Wanted<'_>, target: &str) -> Result<Vec<Backup>, Status> {
    let (group, mut all) = (groups::take(call, wanted).await?, Vec::new());
    for member in groups::members(&group) {
        let name = &member.snapshot;
        if let Some(backup) = call.backups.earlier(name).await? {
            all.push(backup);
            continue;
        }
        let snapshot = call.snapshots.require(name).await?;
        let mut metadata = metadata(name, &[(OUTCOME_ANNOTATION, snapshot.annotation(OUTCOME_ANNOTATION))]);
        metadata.labels.get_or_insert_default().insert(GROUP_LABEL.to_owned(), group.name_any());
        let spec =
            BackupSpec { target: target.to_owned(), snapshot: Some(name.clone()), ..Default::default() };
        all.push(call.backups.create(&Backup { metadata, spec, status: None }).await?);
    }
    Ok(all)
}

/// Returns the error for a failed backup, which stays as the group's verdict. Deletes the rest of a group
/// whose handles Kubernetes lacks, because no call would.
async fn give_up(call: &Call, name: &str, failed: &Backup) -> Result<Status, Status> {
    if !Contents::read(&call.kube).await?.has_handles(name) {
        for other in labelled(call, name).await?.iter().map(ResourceExt::name_any) {
            while let Some(backup) = call.backups.get(&other).await?.filter(|it| it.uid() != failed.uid()) {
                call.backups.delete(backup).await?;
            }
        }
        while let Some(group) = call.groups.get(name).await? {
            call.groups.delete(group).await?;
        }
    }
    Ok(Status::internal(format!("{}: {}", title(failed), failed.unmet_conditions())))
}

/// Refuses a target that takes no backups, before any pod is stalled for it.
async fn check_target(call: &Call, name: &str) -> Result<(), Status> {
    let refusal =
        |why| Err(Status::failed_precondition(format!("BackupTarget {name:?} {why}: see `kubectl get bbt`")));
    if !is_object_name(name) {
        return refusal("does not exist");
    }
    let path = format!("/apis/{}/{}/backuptargets", basalt_crds::GROUP, basalt_crds::VERSION);
    let request = kube::core::Request::new(path).get(name, &GetParams::default());
    match call.kube.request::<Value>(request.map_err(|error| Status::internal(error.to_string()))?).await {
        Ok(target) if target["spec"]["readOnly"] == true => refusal("is read-only"),
        Err(kube::Error::Api(answer)) if answer.code == 404 => refusal("does not exist"),
        other => other.map(drop).map_err(apiserver),
    }
}

fn describe(name: &str, all: &[Backup]) -> v1::VolumeGroupSnapshot {
    let member = |it| Some(v1::Snapshot { group_snapshot_id: name.to_owned(), ..backups::describe(it)? });
    let mut snapshots: Vec<_> = all.iter().filter_map(member).collect();
    snapshots.sort_by(|one, other| one.source_volume_id.cmp(&other.source_volume_id));
    v1::VolumeGroupSnapshot {
        group_snapshot_id: name.to_owned(),
        creation_time: snapshots.iter().filter_map(|it| it.creation_time).min_by_key(|time| time.seconds),
        ready_to_use: all.iter().all(Object::is_ready),
        snapshots,
    }
}
