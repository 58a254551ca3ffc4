//! Fresh reads of the Kubernetes objects that an action changes.

use basalt_crds::is_object_name;
use basalt_model::VolumeId;
use kube::ResourceExt as _;
use kube::api::{Api, DynamicObject};
use serde_json::Value;

use super::ActionError;
use crate::kubernetes::{DRIVER, Kind, text};

/// Annotation of the VolumeSnapshotClass that a driver uses by default.
const DEFAULT_SNAPSHOT_CLASS: &str = "snapshot.storage.kubernetes.io/is-default-class";
/// Annotation of the default StorageClass.
const DEFAULT_CLASS: &str = "storageclass.kubernetes.io/is-default-class";

/// Object as it was just read.
pub(super) struct Found {
    pub(super) kind: Kind,
    pub(super) object: DynamicObject,
}

impl Found {
    pub(super) async fn read(
        kube: &kube::Client,
        kind: Kind,
        namespace: Option<&str>,
        name: &str,
    ) -> kube::Result<Option<Self>> {
        Ok(kind.api(kube, namespace).get_opt(name).await?.map(|object| Self { kind, object }))
    }

    /// Reads the object that stands for the data with this id, which a field of its status has.
    pub(super) async fn owner_of(
        kube: &kube::Client,
        kind: Kind,
        name: &str,
        field: &str,
        id: VolumeId,
    ) -> Result<Self, ActionError> {
        let found = Self::read(kube, kind, None, name).await?;
        let is_owner = |found: &Self| text(&found.object.data["status"][field]).parse().ok() == Some(id);
        found.filter(is_owner).ok_or(ActionError::NoObject(kind.name))
    }

    /// Reads the object of an ObjectReference, unless another one has taken its name.
    async fn referred(kube: &kube::Client, kind: Kind, reference: &Value) -> kube::Result<Option<Self>> {
        let (namespace, name) = (text(&reference["namespace"]), text(&reference["name"]));
        if !is_object_name(namespace) || !is_object_name(name) {
            return Ok(None);
        }
        let (found, uid) = (Self::read(kube, kind, Some(namespace), name).await?, reference["uid"].as_str());
        Ok(found.filter(|found| uid.is_none() || found.object.metadata.uid.as_deref() == uid))
    }

    /// Returns the name, after the namespace if there is one.
    pub(super) fn name(&self) -> String {
        let namespace = self.object.namespace().map(|namespace| namespace + "/");
        namespace.unwrap_or_default() + &self.object.name_any()
    }

    pub(super) fn spec(&self) -> &Value {
        &self.object.data["spec"]
    }

    pub(super) fn api(&self, kube: &kube::Client) -> Api<DynamicObject> {
        self.kind.api(kube, self.object.namespace().as_deref())
    }
}

/// Returns the claim that is bound to a volume's PersistentVolume.
pub(super) async fn claim_of(
    kube: &kube::Client,
    volume: &str,
    persistent_volume: &str,
) -> kube::Result<Option<Found>> {
    let found = Found::read(kube, Kind::PERSISTENT_VOLUME, None, persistent_volume).await?;
    let Some(found) = found.filter(|found| has_handle(&found.object, volume)) else { return Ok(None) };
    let claim = Found::referred(kube, Kind::CLAIM, &found.spec()["claimRef"]).await?;
    Ok(claim.filter(|claim| claim.spec()["volumeName"] == persistent_volume))
}

/// Refuses a volume that a PersistentVolume of any name refers to.
pub(super) async fn check_unreferenced(kube: &kube::Client, volume: &str) -> Result<(), ActionError> {
    let all = list(kube, Kind::PERSISTENT_VOLUME).await?;
    all.iter()
        .find(|it| has_handle(it, volume))
        .map_or(Ok(()), |it| Err(ActionError::Unclaimed(it.name_any())))
}

/// Returns Basalt's default VolumeSnapshotClass, or else its first one.
pub(super) async fn snapshot_class(kube: &kube::Client) -> Result<Option<String>, ActionError> {
    let classes = list(kube, Kind::SNAPSHOT_CLASS).await?;
    let ours = classes.iter().filter(|class| class.data["driver"] == DRIVER);
    Ok(ours.min_by_key(|class| !is_marked(class, DEFAULT_SNAPSHOT_CLASS)).map(|class| class.name_any()))
}

/// Returns Basalt's StorageClass of this name; without a name, its default or only one.
pub(super) async fn storage_class(kube: &kube::Client, name: &str) -> Result<String, ActionError> {
    let mut ours = list(kube, Kind::CLASS).await?;
    ours.retain(|class| class.data["provisioner"] == DRIVER);
    let is_meant = |class: &&DynamicObject| match name {
        "" => ours.len() == 1 || is_marked(class, DEFAULT_CLASS),
        _ => class.name_any() == name,
    };
    ours.iter().find(is_meant).map(|class| class.name_any()).ok_or_else(|| {
        let names = Vec::from_iter(ours.iter().map(|class| class.name_any())).join(", ");
        ActionError::NoClass(if ours.is_empty() { "the cluster has none yet".to_owned() } else { names })
    })
}

/// Returns the VolumeSnapshot of a snapshot.
pub(super) async fn claim_snapshot_of(kube: &kube::Client, name: &str) -> Result<Option<Found>, ActionError> {
    for content in list(kube, Kind::SNAPSHOT_CONTENT).await? {
        let (spec, status) = (&content.data["spec"], &content.data["status"]);
        if spec["driver"] == DRIVER
            && (status["snapshotHandle"] == name || spec["source"]["snapshotHandle"] == name)
            && let Some(owner) =
                Found::referred(kube, Kind::CLAIM_SNAPSHOT, &spec["volumeSnapshotRef"]).await?
            // A content may ask for a VolumeSnapshot that belongs to another one.
            && owner.object.data["status"]["boundVolumeSnapshotContentName"] == content.name_any()
        {
            return Ok(Some(owner));
        }
    }
    Ok(None)
}

/// Lists a kind. Without its definition there are no objects.
pub(super) async fn list(kube: &kube::Client, kind: Kind) -> Result<Vec<DynamicObject>, ActionError> {
    match basalt_crds::pages::all(kind.api(kube, None)).await {
        Err(kube::Error::Api(status)) if status.code == 404 => Ok(Vec::new()),
        other => Ok(other?),
    }
}

pub(super) fn has_handle(persistent_volume: &DynamicObject, volume: &str) -> bool {
    let source = &persistent_volume.data["spec"]["csi"];
    source["driver"] == DRIVER && source["volumeHandle"] == volume
}

fn is_marked(object: &DynamicObject, annotation: &str) -> bool {
    object.annotations().get(annotation).is_some_and(|value| value == "true")
}
