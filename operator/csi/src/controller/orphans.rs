//! Groups that Kubernetes has forgotten, and the collection of groups that hold nothing of use.
//!
//! Velero deletes a VolumeGroupSnapshotContent with the policy `Retain`, and keeps only the handles of the
//! members (v1.18, `getVolumeSnapshotReference` in `pkg/backup/actions/csi/pvc_action.go`). It deletes them
//! later through new VolumeSnapshotContents. The snapshotter sends no `DeleteSnapshot` for one that the
//! driver lists with a group (v8.4, `syncContent` in `pkg/sidecar-controller/snapshot_controller.go`). So the
//! members of such an *orphan* count as independent snapshots, and the group goes after the last of them.

use std::collections::BTreeSet;
use std::time::Duration;

use basalt_crds::backup::BackupPhase;
use basalt_crds::group_snapshot::{GROUP_LABEL, GroupPhase};
use basalt_crds::{Backup, GroupSnapshot, Snapshot};
use kube::api::{DeleteParams, ListParams, Preconditions};
use kube::{Api, ResourceExt};
use serde_json::Value;
use tokio::time::{sleep, timeout};
use tonic::Status;

use super::group_backups::TARGET_ANNOTATION;
use super::groups::members;
use super::objects::{Object, unless_changed};
use super::{CALL_TIME_MAX, Call};
use crate::errors::apiserver;
use crate::v1;

/// Pause between two collections.
const COLLECTION_PAUSE: Duration = Duration::from_secs(60);

/// Deletes the driver's spent groups, until the future is dropped.
pub async fn collect_groups(kube: kube::Client) {
    loop {
        match timeout(CALL_TIME_MAX, collect(&kube)).await {
            Ok(Ok(())) => (),
            Ok(Err(error)) => {
                tracing::warn!(reason = error.message(), "cannot collect groups; will try again")
            }
            Err(_) => tracing::warn!("the collection of groups has timed out; will try again"),
        }
        sleep(COLLECTION_PAUSE).await;
    }
}

/// Removes the group from those snapshots whose group is an orphan.
pub(super) async fn release(call: &Call, snapshots: &mut [v1::Snapshot]) -> Result<(), Status> {
    let mut names: BTreeSet<_> = snapshots.iter().map(|it| it.group_snapshot_id.clone()).collect();
    names.remove("");
    if names.is_empty() {
        return Ok(());
    }
    let contents = Contents::read(&call.kube).await?;
    for name in names {
        if call.groups.get(&name).await?.is_some_and(|group| contents.is_orphan(&group)) {
            let own = snapshots.iter_mut().filter(|it| it.group_snapshot_id == name);
            own.for_each(|it| it.group_snapshot_id.clear());
        }
    }
    Ok(())
}

/// All VolumeGroupSnapshotContents; `None` without their definition, or without the right to list them.
pub(super) struct Contents(Option<Vec<Value>>);

impl Contents {
    pub(super) async fn read(kube: &kube::Client) -> Result<Self, Status> {
        for version in ["v1beta2", "v1", "v1beta1"] {
            let path = format!("/apis/groupsnapshot.storage.k8s.io/{version}/volumegroupsnapshotcontents");
            let request = kube::core::Request::new(path).list(&ListParams::default());
            let request = request.map_err(|error| Status::internal(error.to_string()))?;
            match kube.request::<Value>(request).await {
                Ok(list) => return Ok(Self(list["items"].as_array().cloned())),
                Err(kube::Error::Api(refusal)) if matches!(refusal.code, 403 | 404) => (),
                Err(error) => return Err(apiserver(error)),
            }
        }
        Ok(Self(None))
    }

    /// Returns true if Kubernetes has recorded the handles of a group.
    pub(super) fn has_handles(&self, group: &str) -> bool {
        self.0.iter().flatten().any(|content| content["status"]["volumeGroupSnapshotHandle"] == group)
    }

    fn is_orphan(&self, group: &GroupSnapshot) -> bool {
        group.is_made_by_driver() && self.0.as_ref().is_some_and(|all| !all.iter().any(|it| owns(it, group)))
    }
}

/// Returns true if a content may be the one that has asked for a group, or will delete it.
fn owns(content: &Value, group: &GroupSnapshot) -> bool {
    let (source, name) = (&content["spec"]["source"], group.name_any());
    let deletes = content["spec"]["deletionPolicy"] == "Delete";
    let Some(volumes) = source["volumeHandles"].as_array() else {
        // Velero's restore imports the group with `Retain` (`ensureStubVGSCExists`).
        return deletes && source["groupSnapshotHandles"]["volumeGroupSnapshotHandle"] == name;
    };
    match content["status"]["volumeGroupSnapshotHandle"].as_str() {
        Some(handle) => handle == name && (deletes || content["metadata"]["deletionTimestamp"].is_null()),
        None => group.spec.volumes.iter().all(|own| volumes.iter().any(|volume| volume == own)),
    }
}

async fn collect(kube: &kube::Client) -> Result<(), Status> {
    let api = Api::<GroupSnapshot>::all(kube.clone());
    let mut groups = api.list(&ListParams::default()).await.map_err(apiserver)?.items;
    groups.retain(|group| group.is_made_by_driver() && !group.is_deleted());
    if groups.is_empty() {
        return Ok(());
    }
    // A content is older than its group, and is given up only after the group's backups exist. So the order
    // of these reads matters.
    let contents = Contents::read(kube).await?;
    let labelled = ListParams::default().labels(GROUP_LABEL);
    let backups = Api::<Backup>::all(kube.clone()).list(&labelled).await.map_err(apiserver)?.items;
    let snapshots = Api::<Snapshot>::all(kube.clone());
    for group in groups {
        let is_orphan = contents.is_orphan(&group);
        let mut is_spent = is_spent(&group, is_orphan, &backups);
        if group.annotation(TARGET_ANNOTATION).is_none() {
            for member in members(&group) {
                is_spent = is_spent
                    && snapshots.get_metadata_opt(&member.snapshot).await.map_err(apiserver)?.is_none();
            }
        }
        if is_spent {
            tracing::info!(group = group.name_any(), is_orphan, "deleting a spent group");
            let same = Preconditions { uid: group.uid(), resource_version: group.resource_version() };
            unless_changed(
                api.delete(&group.name_any(), &DeleteParams::default().preconditions(same)).await,
            )?;
        }
    }
    Ok(())
}

/// Returns true if a group may go. One without a target must also have no Snapshot left.
fn is_spent(group: &GroupSnapshot, is_orphan: bool, backups: &[Backup]) -> bool {
    if group.annotation(TARGET_ANNOTATION).is_none() {
        let phase = group.status.as_ref().and_then(|status| status.phase);
        return is_orphan && phase != Some(GroupPhase::Creating);
    }
    let own = backups.iter().filter(|it| it.labels().get(GROUP_LABEL) == group.metadata.name.as_ref());
    let phases: Vec<_> = own.map(|backup| backup.status.as_ref()?.phase).collect();
    (is_orphan || phases.len() == group.spec.volumes.len())
        && phases.iter().all(|phase| matches!(phase, Some(BackupPhase::Ready | BackupPhase::Failed)))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::super::objects::metadata;
    use super::*;

    fn group(target: Option<&str>) -> GroupSnapshot {
        let metadata = metadata("g", &[(TARGET_ANNOTATION, target)]);
        serde_json::from_value(json!({"metadata": metadata, "spec": {"volumes": ["a", "b"]}})).unwrap()
    }

    #[test]
    fn a_group_is_an_orphan_once_velero_has_given_up_its_content() {
        let is_orphan = |content: &Value| Contents(Some(vec![content.clone()])).is_orphan(&group(None));
        let mut content =
            json!({"spec": {"deletionPolicy": "Retain", "source": {"volumeHandles": ["b", "a"]}}});
        assert!(!is_orphan(&content));
        content["status"]["volumeGroupSnapshotHandle"] = json!("other");
        assert!(is_orphan(&content));
        content["status"]["volumeGroupSnapshotHandle"] = json!("g");
        assert!(!is_orphan(&content));
        content["metadata"]["deletionTimestamp"] = json!("2030-01-01T00:00:00Z");
        assert!(is_orphan(&content));
        for policy in ["Retain", "Delete"] {
            let source = json!({"groupSnapshotHandles": {"volumeGroupSnapshotHandle": "g"}});
            let imported = json!({"spec": {"deletionPolicy": policy, "source": source}});
            assert_eq!(is_orphan(&imported), policy == "Retain");
        }
        assert!(!Contents(None).is_orphan(&group(None)));
        assert!(!Contents(Some(Vec::new())).is_orphan(&GroupSnapshot::new("g", group(None).spec)));
    }

    #[test]
    fn snapshots_stay_until_all_backups_have_ended() {
        let backup = |phase: &&str| {
            let metadata = json!({"labels": {GROUP_LABEL: "g"}});
            let object = json!({"metadata": metadata, "spec": {"target": "t"}, "status": {"phase": phase}});
            serde_json::from_value(object).unwrap()
        };
        for (phases, is_orphan, expected) in [
            (&["Ready", "Running"][..], true, false),
            (&["Ready"], false, false),
            (&["Ready"], true, true),
            (&["Ready", "Failed"], false, true),
        ] {
            let backups: Vec<Backup> = phases.iter().map(backup).collect();
            assert_eq!(is_spent(&group(Some("t")), is_orphan, &backups), expected, "{phases:?}");
        }
    }
}
