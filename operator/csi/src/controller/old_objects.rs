//! Stored objects that release 0.1.0 has left behind. A stopped cluster of that release may be started with
//! this one, and a Volume outlasts every upgrade.

use basalt_crds::restore::NOT_RESTORED;
use basalt_crds::{MANAGED_BY_CSI, Snapshot, Volume};
use kube::api::{ListParams, Patch, PatchParams};
use kube::{Api, ResourceExt};
use serde_json::json;
use tonic::Status;

use super::CALL_TIME_MAX;
use super::objects::{NO_BACKUP, Object, title, unless_changed};
use crate::errors::apiserver;

/// Labels the objects of 0.1.0 so that Velero does not back them up. Retries until that is done.
pub async fn label_old_objects(kube: kube::Client) {
    let label = async || {
        exclude_from_backups::<Volume>(kube.clone()).await?;
        exclude_from_backups::<Snapshot>(kube.clone()).await
    };
    while let Err(error) = label().await {
        tracing::warn!(reason = error.message(), "old objects are not labelled yet; will try again");
        tokio::time::sleep(CALL_TIME_MAX).await;
    }
}

/// Refuses a volume that was created without the data of its backup.
pub(super) fn check_not_created_empty(volume: &Volume) -> Result<(), Status> {
    if volume.conditions().iter().any(|it| it.reason == NOT_RESTORED) {
        return Err(Status::failed_precondition(format!(
            "the operator of release 0.1.0 has created {} empty: restore the backup into another Volume",
            title(volume)
        )));
    }
    Ok(())
}

/// Adds [`NO_BACKUP`] to the driver's objects of a kind that lack that label. Another value of it stays.
async fn exclude_from_backups<K: Object>(kube: kube::Client) -> Result<(), Status> {
    let api = Api::<K>::all(kube);
    let lacking =
        ListParams::default().labels(&format!("{}={},!{}", MANAGED_BY_CSI.0, MANAGED_BY_CSI.1, NO_BACKUP.0));
    let patch = Patch::Merge(json!({"metadata": {"labels": {NO_BACKUP.0: NO_BACKUP.1}}}));
    for object in api.list_metadata(&lacking).await.map_err(apiserver)? {
        unless_changed(api.patch(&object.name_any(), &PatchParams::default(), &patch).await)?;
    }
    Ok(())
}
