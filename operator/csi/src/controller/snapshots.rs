//! Snapshots: those of users, and the temporary ones that clones are restored from.

use std::collections::BTreeMap;

use basalt_crds::group_snapshot::GROUP_LABEL;
use basalt_crds::quiesce::{MODE_ANNOTATION, Mode};
use basalt_crds::snapshot::SnapshotPhase;
use basalt_crds::volume::ReclaimPolicy;
use basalt_crds::{Snapshot, SnapshotSpec};
use kube::ResourceExt;
use tonic::Status;

use super::backups::{self, Handle, TARGET_PARAMETER};
use super::objects::{Object, metadata, object_name, page, title};
use super::parameters::SIDECAR_PREFIX;
use super::size::bytes;
use super::{Call, orphans};
use crate::errors::required;
use crate::signed;
use crate::v1::volume_content_source::Type as Source;
use crate::v1::{self, list_snapshots_response::Entry};

/// Annotation of a temporary snapshot with the name of its clone.
const FOR_CLONE_ANNOTATION: &str = "basalt.storage/for-clone";
/// Parameter of a class with the [`Mode`].
const QUIESCE_PARAMETER: &str = "quiesce";

/// Checked parameters of a VolumeSnapshotClass or VolumeGroupSnapshotClass.
#[derive(Clone, Copy, Debug)]
pub(super) struct Class<'a> {
    pub(super) target: Option<&'a str>,
    pub(super) quiesce: Option<&'a str>,
}

impl<'a> Class<'a> {
    pub(super) fn parse(parameters: &'a BTreeMap<String, String>) -> Result<Self, Status> {
        let known = [TARGET_PARAMETER, QUIESCE_PARAMETER];
        let is_unknown =
            |name: &&String| !name.starts_with(SIDECAR_PREFIX) && !known.contains(&name.as_str());
        if let Some(parameter) = parameters.keys().find(is_unknown) {
            return Err(Status::invalid_argument(format!(
                "the class takes no parameters but {TARGET_PARAMETER} and {QUIESCE_PARAMETER}: remove {parameter}"
            )));
        }
        let [target, quiesce] = known.map(|name| parameters.get(name).map(String::as_str));
        if quiesce.is_some_and(|word| word.parse::<Mode>().is_err()) {
            let message = format!("the parameter {QUIESCE_PARAMETER} must be sync, freeze or none");
            return Err(Status::invalid_argument(message));
        }
        Ok(Self { target, quiesce })
    }
}

pub(super) async fn create(
    call: Call,
    request: v1::CreateSnapshotRequest,
) -> Result<v1::CreateSnapshotResponse, Status> {
    let name = object_name(required("name", &request.name)?);
    let volume = required("source_volume_id", &request.source_volume_id)?;
    let Class { target, quiesce } = Class::parse(&request.parameters)?;
    let snapshot = match target {
        Some(target) => backups::create(&call, &name, volume, target, quiesce, &request.parameters).await?,
        None => Some(describe(&take(&call, &name, volume, None, quiesce).await?)),
    };
    Ok(v1::CreateSnapshotResponse { snapshot })
}

pub(super) async fn delete(
    call: Call,
    request: v1::DeleteSnapshotRequest,
) -> Result<v1::DeleteSnapshotResponse, Status> {
    match Handle::parse(&request.snapshot_id) {
        Ok(Some(handle)) => backups::delete(&call, handle).await?,
        // A malformed handle names nothing, which counts as deleted.
        Ok(None) | Err(_) => remove(&call, required("snapshot_id", &request.snapshot_id)?, None).await?,
    }
    Ok(v1::DeleteSnapshotResponse {})
}

pub(super) async fn list(
    call: Call,
    request: v1::ListSnapshotsRequest,
) -> Result<v1::ListSnapshotsResponse, Status> {
    let listed = |snapshot: Snapshot| {
        let is_listed = taken_at(&snapshot).is_some() && snapshot.annotation(FOR_CLONE_ANNOTATION).is_none();
        is_listed.then(|| describe(&snapshot))
    };
    let mut all = match (request.snapshot_id.as_str(), Handle::parse(&request.snapshot_id)?) {
        (_, Some(handle)) => match backups::require(&call, handle).await {
            Err(error) if error.code() == tonic::Code::NotFound => Vec::new(),
            found => Vec::from_iter(backups::describe(&found?)),
        },
        ("", None) => {
            let backups = call.backups.list(Default::default(), |backup| backups::describe(&backup)).await?;
            [call.snapshots.list(Default::default(), listed).await?, backups].concat()
        }
        (name, None) => Vec::from_iter(call.snapshots.get(name).await?.and_then(listed)),
    };
    all.retain(|one| request.source_volume_id.is_empty() || request.source_volume_id == one.source_volume_id);
    let (mut snapshots, next_token) =
        page(all, |one| one.snapshot_id.clone(), request.max_entries, &request.starting_token)?;
    orphans::release(&call, &mut snapshots).await?;
    let entries = snapshots.into_iter().map(|snapshot| Entry { snapshot: Some(snapshot) }).collect();
    Ok(v1::ListSnapshotsResponse { entries, next_token })
}

/// Returns the snapshot from which the new volume `name` is restored, once it is ready. A snapshot with
/// several replicas is taken some time before that.
pub(super) async fn restorable(call: &Call, source: &Source, name: &str) -> Result<Snapshot, Status> {
    let snapshot = match source {
        Source::Snapshot(source) => call.snapshots.require(&source.snapshot_id).await?,
        Source::Volume(source) => {
            take(call, &temporary_name(name), &source.volume_id, Some(name), None).await?
        }
    };
    let decided = |it: &Snapshot| it.is_ready() || it.is_deleted() || failure(it).is_some();
    let snapshot = call.snapshots.wait(snapshot, "ready", decided).await?;
    if !snapshot.is_ready() {
        let message = format!("{} cannot be restored: {}", title(&snapshot), snapshot.unmet_conditions());
        return Err(Status::failed_precondition(message));
    }
    Ok(snapshot)
}

/// Begins the deletion of a clone's snapshot. The clone does not wait for it: the control plane keeps the
/// snapshot until the slowest replica is restored.
pub(super) async fn discard_temporary(call: &Call, clone: &str) -> Result<(), Status> {
    let is_own = |snapshot: &Snapshot| snapshot.annotation(FOR_CLONE_ANNOTATION) == Some(clone);
    while let Some(snapshot) = call.snapshots.get(&temporary_name(clone)).await?.filter(is_own) {
        if call.snapshots.begin_deletion(&snapshot).await? {
            break;
        }
    }
    Ok(())
}

pub(super) async fn delete_temporary(call: &Call, clone: &str) -> Result<(), Status> {
    remove(call, &temporary_name(clone), Some(clone)).await
}

pub(super) fn size(snapshot: &Snapshot) -> u64 {
    bytes(snapshot.status.as_ref().and_then(|status| status.size.as_ref()))
}

fn temporary_name(clone: &str) -> String {
    object_name(&format!("clone-{clone}"))
}

/// Takes a snapshot. Returns only when it is taken, because the caller may then thaw its application.
async fn take(
    call: &Call,
    name: &str,
    volume: &str,
    clone: Option<&str>,
    quiesce: Option<&str>,
) -> Result<Snapshot, Status> {
    let snapshot = match call.snapshots.earlier(name).await? {
        Some(snapshot) => snapshot,
        None => {
            let volume = call.volumes.require(volume).await?.name_any();
            let spec = SnapshotSpec { volume, reclaim_policy: ReclaimPolicy::Delete, snapshot_id: None };
            let metadata = metadata(name, &[(FOR_CLONE_ANNOTATION, clone), (MODE_ANNOTATION, quiesce)]);
            call.snapshots.create(&Snapshot { metadata, spec, status: None }).await?
        }
    };
    if !snapshot.is_made_by_driver()
        || snapshot.spec.volume != volume
        || snapshot.annotation(FOR_CLONE_ANNOTATION) != clone
    {
        let message = format!(
            "{} exists: another request took it of Volume {}",
            title(&snapshot),
            snapshot.spec.volume
        );
        return Err(Status::already_exists(message));
    }
    call.snapshots.finish(snapshot, |snapshot| taken_at(snapshot).is_some(), failure).await
}

/// Returns the reason why a snapshot cannot be taken.
fn failure(snapshot: &Snapshot) -> Option<Status> {
    match snapshot.status.as_ref()?.phase? {
        SnapshotPhase::Pending => snapshot.refusal(),
        SnapshotPhase::Faulted => Some(Status::internal(snapshot.unmet_conditions())),
        _ => None,
    }
}

/// Deletes a snapshot if it was taken for this clone; with `None`, if it is a user's.
async fn remove(call: &Call, name: &str, clone: Option<&str>) -> Result<(), Status> {
    while let Some(snapshot) = call.snapshots.get(name).await? {
        let mut described = [describe(&snapshot)];
        orphans::release(call, &mut described).await?;
        let group = &described[0].group_snapshot_id;
        if !group.is_empty() {
            let message = format!("{} is part of the group snapshot {group}: delete that", title(&snapshot));
            return Err(Status::invalid_argument(message));
        }
        if snapshot.annotation(FOR_CLONE_ANNOTATION) != clone || call.snapshots.delete(snapshot).await? {
            break;
        }
    }
    Ok(())
}

fn taken_at(snapshot: &Snapshot) -> Option<prost_types::Timestamp> {
    snapshot.status.as_ref()?.taken_at.as_ref()?.parse().ok()
}

pub(super) fn describe(snapshot: &Snapshot) -> v1::Snapshot {
    v1::Snapshot {
        size_bytes: signed(size(snapshot)),
        snapshot_id: snapshot.name_any(),
        source_volume_id: snapshot.spec.volume.clone(),
        creation_time: taken_at(snapshot),
        ready_to_use: snapshot.is_ready(),
        group_snapshot_id: snapshot.labels().get(GROUP_LABEL).cloned().unwrap_or_default(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_class_takes_only_the_known_modes_of_quiescing() {
        let with = |word: &str| BTreeMap::from([("quiesce".to_owned(), word.to_owned())]);
        for word in ["sync", "freeze", "none"] {
            let parameters = with(word);
            let class = Class::parse(&parameters).unwrap();
            assert_eq!((class.target, class.quiesce), (None, Some(word)));
        }
        let refusal = Class::parse(&with("true")).unwrap_err();
        assert_eq!(refusal.code(), tonic::Code::InvalidArgument);
        assert_eq!(refusal.message(), "the parameter quiesce must be sync, freeze or none");
    }
}
