//! Groups of snapshots. Only Kubernetes knows which snapshots are confirmed members.

use std::collections::BTreeMap;

use basalt_crds::GroupSnapshot;
use basalt_crds::group_snapshot::TOKEN_PREFIX;
use basalt_model::{Snapshot, VolumeId};
use kube::ResourceExt as _;
use kube::api::{Api, ApiResource, DynamicObject, ListParams};

use crate::kubernetes::{KubeError, Kubernetes};
use crate::settings::Settings;

/// Names of the groups, by the ids of their members.
#[derive(Default)]
pub(crate) struct Groups(BTreeMap<String, String>);

impl Groups {
    /// Reads the groups, if one of the snapshots was taken for a group.
    pub(crate) async fn if_known(settings: &Settings, snapshots: &[Snapshot]) -> Self {
        if snapshots.iter().any(is_for_group) {
            settings.read_optional("groups", read).await
        } else {
            Self::default()
        }
    }

    /// Reads the groups for a command that cannot do without them.
    pub(crate) async fn required(kubernetes: &Kubernetes, snapshots: &[Snapshot]) -> Result<Self, KubeError> {
        if snapshots.iter().any(is_for_group) { read(kubernetes).await } else { Ok(Self::default()) }
    }

    /// Returns the name of the group that lists a snapshot as its member.
    pub(crate) fn of(&self, snapshot: &Snapshot) -> Option<&str> {
        self.of_id(snapshot.id)
    }

    /// Same as [`Self::of`], for the id of a snapshot.
    pub(crate) fn of_id(&self, snapshot: VolumeId) -> Option<&str> {
        self.0.get(&snapshot.to_string()).map(String::as_str)
    }

    /// Returns true for a snapshot that was taken for a group, and may be from a failed attempt.
    pub(crate) fn is_unconfirmed(&self, snapshot: &Snapshot) -> bool {
        is_for_group(snapshot) && self.of(snapshot).is_none()
    }

    /// Returns the text for a table.
    pub(crate) fn cell(&self, snapshot: &Snapshot) -> String {
        self.of(snapshot).unwrap_or(if is_for_group(snapshot) { "(unconfirmed)" } else { "" }).to_owned()
    }
}

fn is_for_group(snapshot: &Snapshot) -> bool {
    snapshot.uid.as_ref().is_some_and(|uid| uid.as_str().starts_with(TOKEN_PREFIX))
}

async fn read(kubernetes: &Kubernetes) -> Result<Groups, KubeError> {
    let api =
        Api::<DynamicObject>::all_with(kubernetes.client.clone(), &ApiResource::erase::<GroupSnapshot>(&()));
    let mut groups = BTreeMap::new();
    let add = |group: DynamicObject| {
        for member in group.data["status"]["members"].as_array().into_iter().flatten() {
            groups.extend(member["snapshotId"].as_str().map(|id| (id.to_owned(), group.name_any())));
        }
    };
    kubernetes.visit(&api, "groupsnapshots", ListParams::default(), add).await?;
    Ok(Groups(groups))
}
