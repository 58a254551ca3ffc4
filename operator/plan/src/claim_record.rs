//! Record of a volume's object, PersistentVolume and claim. The control plane stores it, so that they can be
//! created again after a deletion, or after Kubernetes was lost. docs/internals/disasters.md has the rules.

use std::collections::BTreeMap;

use basalt_crds::{self as crds, GROUP, OWNER_UID_ANNOTATION, Retention, format_bytes};
use basalt_model::{Attachment, Mutation, RunningTime, Volume, VolumeChange, VolumeSpec};
use k8s_openapi::api::core::v1::{
    ObjectReference, PersistentVolume, PersistentVolumeClaim, PersistentVolumeSpec,
};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use crate::Intent;
use crate::object::Facts;
use crate::saved_settings::longest;

/// Annotation without which the provisioner never deletes a volume (`shouldDelete` in
/// sig-storage-lib-external-provisioner, `controller/controller.go`).
const PROVISIONED_BY: &str = "pv.kubernetes.io/provisioned-by";
/// Annotation of a `Volume` that has taken a claim's name over from other volumes. Its backups have it too.
pub const SUCCESSION_ANNOTATION: &str = "basalt.storage/succession";
/// Labels and annotations that the CSI driver or the plugin has put on a `Volume` and reads again.
pub(crate) const DRIVER_KEYS: [&str; 8] = [
    basalt_crds::MANAGED_BY_CSI.0,
    "velero.io/exclude-from-backup",
    "basalt.storage/attach",
    "basalt.storage/authentication",
    "basalt.storage/access-mode",
    crds::CLAIM_ANNOTATION,
    basalt_crds::firewall::EXPOSE_ANNOTATION,
    SUCCESSION_ANNOTATION,
];

/// Stored form, as JSON. Fields are only ever added.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct ClaimRecord {
    /// Settings of the `Volume` object.
    pub volume: VolumeSettings,
    /// The bound PersistentVolume; `None` once it or its claim was deleted.
    pub binding: Option<Binding>,
    /// Last labels of the claim. They outlast the binding.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub claim_labels: BTreeMap<String, String>,
    /// Last annotations of the claim, without those of its binding.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub claim_annotations: BTreeMap<String, String>,
    /// True if some labels or annotations were left out for their length.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub is_cut: bool,
    /// True if no PersistentVolume was ever seen for the volume.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub is_plain: bool,
}

/// Settings of a `Volume` object that are no part of the control plane's specification.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct VolumeSettings {
    pub(crate) labels: BTreeMap<String, String>,
    pub(crate) annotations: BTreeMap<String, String>,
    trash_retention: Option<Retention>,
    /// Value of the field. The control plane has only the group that follows from it.
    #[serde(skip_serializing_if = "Option::is_none")]
    spread_group: Option<String>,
}

/// PersistentVolume with a claim.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct Binding {
    /// Name of the PersistentVolume.
    pub name: String,
    /// Namespace of the claim.
    pub namespace: String,
    /// Name of the claim.
    pub claim: String,
    provisioned: bool,
    /// Specification without the capacity and the reference to the claim.
    pub(crate) spec: PersistentVolumeSpec,
}

/// Reason why an object cannot be made from a record.
#[derive(Debug, thiserror::Error)]
pub enum RestoreError {
    /// Record or object that does not parse.
    #[error("its record cannot be read: {0}")]
    Record(#[from] serde_json::Error),
    /// Volume with a setting that the new object would reset.
    #[error("it has settings that this version cannot restore: apply its Volume yourself, and adopt again")]
    Settings,
}

impl ClaimRecord {
    /// Reads the record of a volume. One that is absent or unreadable is empty.
    #[must_use]
    pub fn of(volume: &Volume) -> Self {
        let stored = volume.claim_record.as_ref().and_then(|it| serde_json::from_str(it.as_str()).ok());
        stored.unwrap_or(Self { is_plain: volume.claim_record.is_none(), ..Self::default() })
    }

    /// Returns the volume's own retention in the trash, which overrides the cluster's.
    #[must_use]
    pub fn retention(&self) -> Option<RunningTime> {
        self.volume.trash_retention.as_ref().and_then(|it| it.to_string().parse().ok())
    }

    /// Returns the stored text. Where it would be too long, the claim's longest annotations are left out, and
    /// then the longest labels.
    #[must_use]
    pub fn encode(mut self) -> String {
        let retention = self.retention();
        loop {
            let mut record = json!(self);
            if let Some(RunningTime(millis)) = retention {
                record["retentionMs"] = json!(millis);
            }
            let text = record.to_string();
            let labels = self.volume.labels.iter().chain(&self.claim_labels);
            let of_users = labels.filter(|(key, _)| !DRIVER_KEYS.contains(&key.as_str()));
            match (longest(self.claim_annotations.iter()), longest(of_users)) {
                _ if text.len() <= Volume::CLAIM_RECORD_BYTES_MAX => return text,
                (Some(key), _) => _ = self.claim_annotations.remove(&key),
                (None, Some(key)) => {
                    self.volume.labels.remove(&key);
                    self.claim_labels.remove(&key);
                }
                (None, None) => return text,
            }
            self.is_cut = true;
        }
    }

    /// Returns the request that stores the settings of a volume's object, unless its record has them.
    #[must_use]
    pub fn update(object: &crds::Volume, volume: &Volume) -> Option<Intent> {
        let facts = Facts::of(&object.metadata, 0)?;
        let (stored, settings) = (Self::of(volume), VolumeSettings::of(object));
        if volume.uid.as_ref() != Some(&facts.owner) || volume.is_going() {
            return None;
        }
        let is_empty = volume.claim_record.is_none() && settings == VolumeSettings::default();
        let record = Self { volume: settings, ..stored }.encode();
        (!is_empty && volume.claim_record.as_ref().is_none_or(|it| it.as_str() != record)).then(|| {
            let change =
                Mutation::SetClaimRecord { name: volume.name.clone(), uid: volume.uid.clone(), record };
            Intent::new(&facts, volume.modified.0, change)
        })
    }
}

impl VolumeSettings {
    /// Takes the settings from an object.
    #[must_use]
    pub fn of(object: &crds::Volume) -> Self {
        let mut annotations = object.metadata.annotations.clone().unwrap_or_default();
        annotations.retain(|key, _| DRIVER_KEYS.contains(&key.as_str()));
        let labels = object.metadata.labels.clone().unwrap_or_default();
        let spread_group = crate::spread_group::stated(object).map(str::to_owned);
        Self { labels, annotations, trash_retention: object.spec.trash_retention.clone(), spread_group }
    }

    /// Returns the claim that the object's annotation names.
    #[must_use]
    pub fn claim(&self) -> Option<&str> {
        self.annotations.get(crds::CLAIM_ANNOTATION).map(String::as_str)
    }

    /// Returns the fields of an object's `spec` that say how a volume behaves, with nulls for absent ones.
    pub(crate) fn spec(&self, spec: &VolumeSpec) -> BTreeMap<&'static str, Value> {
        let mut stated = spec.clone();
        stated.replica_policy.group = self.spread_group.as_ref().and_then(|name| name.parse().ok());
        let mut fields = crate::settings::fields(&stated);
        fields.insert("trashRetention", json!(self.trash_retention));
        fields
    }

    /// Returns the same fields, and those that say what the volume is and whom it admits.
    pub(crate) fn whole_spec(&self, spec: &VolumeSpec) -> BTreeMap<&'static str, Value> {
        let mut fields = self.spec(spec);
        fields.extend([
            ("size", json!(format_bytes(spec.size.0))),
            ("replicas", json!(spec.stated_replicas())),
            ("thin", json!(spec.thin)),
            ("encrypted", json!(spec.encrypted)),
            ("allowedHosts", json!(spec.allowed_hosts)),
            ("reclaimPolicy", json!(format!("{:?}", spec.reclaim))),
        ]);
        fields
    }

    /// Returns an object that owns `volume` and asks for no change of it. Only the nodes for which `stays` is
    /// true keep their access.
    ///
    /// # Errors
    /// [`RestoreError::Settings`] if the operator would change the volume for that object.
    pub fn object(
        &self,
        volume: &Volume,
        stays: impl Fn(&Attachment) -> bool,
    ) -> Result<crds::Volume, RestoreError> {
        let (spec, wanted) = (&volume.spec, volume.attachments.wanted());
        let attachments = wanted.iter().filter(|one| stays(one)).map(|one| {
            json!({"node": one.node, "hostNqn": one.host_nqn, "hostId": one.host_id, "readOnly": one.read_only})
        });
        let mut fields = self.whole_spec(spec);
        fields.extend([
            ("hostSecrets", json!(Vec::from_iter(volume.attachments.secrets.keys()))),
            ("attachments", json!(Vec::from_iter(attachments))),
            ("initialized", json!(!volume.blank)),
        ]);
        let mut annotations = json!(self.annotations);
        annotations[OWNER_UID_ANNOTATION] = json!(volume.uid);
        let object: crds::Volume = parse(json!({
            "metadata": {"name": volume.name, "labels": self.labels, "annotations": annotations},
            "spec": fields,
        }))?;
        let is_same = |mut asked: VolumeSpec| {
            asked.replica_policy.group.clone_from(&spec.replica_policy.group);
            spec.change_to(&asked) == VolumeChange::default()
        };
        let fits = crate::volume_spec(&object.spec).is_ok_and(is_same);
        (fits && volume.attachments.sockets().next().is_none())
            .then_some(object)
            .ok_or(RestoreError::Settings)
    }
}

impl Binding {
    /// Returns the name of the volume behind a PersistentVolume of the driver, and its binding if it has one.
    /// Returns `None` for a PersistentVolume that was never bound, which must not erase a record: it may just
    /// have been created from one.
    #[must_use]
    pub fn of(object: &PersistentVolume) -> Option<(String, Option<Self>)> {
        let mut spec = object.spec.clone()?;
        let volume = spec.csi.as_ref().filter(|source| source.driver == GROUP)?.volume_handle.clone();
        match object.status.as_ref()?.phase.as_deref()? {
            "Bound" => (),
            "Released" | "Failed" => return Some((volume, None)),
            _ => return None,
        }
        let ObjectReference { namespace, name: claim, .. } = spec.claim_ref.take()?;
        spec.capacity = None;
        let provisioned =
            object.metadata.annotations.as_ref().is_some_and(|all| all.contains_key(PROVISIONED_BY));
        let name = object.metadata.name.clone()?;
        Some((volume, Some(Self { name, namespace: namespace?, claim: claim?, provisioned, spec })))
    }

    /// Returns the PersistentVolume and its claim. Each names the other, so neither binds to a third object
    /// (`syncUnboundClaim` in Kubernetes, `pkg/controller/volume/persistentvolume/pv_controller.go`).
    ///
    /// # Errors
    /// [`RestoreError::Record`].
    pub fn objects(
        &self,
        volume: &Volume,
    ) -> Result<(PersistentVolume, PersistentVolumeClaim), RestoreError> {
        let size = json!({"storage": format_bytes(volume.size.0)});
        let mut spec = json!(self.spec);
        spec["capacity"] = size.clone();
        spec["claimRef"] = json!({"namespace": self.namespace, "name": self.claim});
        let annotations = self.provisioned.then(|| json!({PROVISIONED_BY: GROUP}));
        let claim = json!({
            "metadata": {"name": self.claim, "namespace": self.namespace},
            "spec": {
                "volumeName": self.name,
                // An absent class would become the default class.
                "storageClassName": self.spec.storage_class_name.as_deref().unwrap_or_default(),
                // A claim binds only to a PersistentVolume with the same class of attributes.
                "volumeAttributesClassName": self.spec.volume_attributes_class_name,
                "accessModes": self.spec.access_modes,
                "volumeMode": self.spec.volume_mode,
                "resources": {"requests": size},
            },
        });
        let persistent = json!({"metadata": {"name": self.name, "annotations": annotations}, "spec": spec});
        Ok((parse(persistent)?, parse(claim)?))
    }
}

fn parse<T: DeserializeOwned>(value: Value) -> Result<T, RestoreError> {
    Ok(serde_json::from_value(value)?)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Record as level 11 first stored it.
    const STORED: &str = r#"{"volume":{"labels":{"app.kubernetes.io/managed-by":"basalt-csi"},"annotations":{"basalt.storage/attach":"fuse"},"trashRetention":"7d"},"binding":{"name":"pv","namespace":"shop","claim":"data","provisioned":true,"spec":{"csi":{"driver":"basalt.storage","fsType":"xfs","volumeHandle":"pvc-1"},"storageClassName":"fast"}}}"#;

    fn binding(driver: &str, phase: &str) -> Option<(String, Option<Binding>)> {
        let object = json!({
            "metadata": {"name": "pv", "annotations": {PROVISIONED_BY: driver}},
            "spec": {
                "csi": {"driver": driver, "volumeHandle": "pvc-1", "fsType": "xfs"}, "storageClassName": "fast",
                "capacity": {"storage": "1Gi"}, "claimRef": {"namespace": "shop", "name": "data", "uid": "u"},
            },
            "status": {"phase": phase},
        });
        Binding::of(&parse(object).unwrap())
    }

    #[test]
    fn the_stored_form_stays_readable() {
        let object = json!({
            "metadata": {
                "labels": {DRIVER_KEYS[0]: "basalt-csi"},
                "annotations": {DRIVER_KEYS[2]: "fuse", OWNER_UID_ANNOTATION: "u"},
            },
            "spec": {"size": "1Gi", "trashRetention": "7d"},
        });
        let volume = VolumeSettings::of(&parse(object).unwrap());
        let record =
            ClaimRecord { volume, binding: binding(GROUP, "Bound").unwrap().1, ..ClaimRecord::default() };
        assert_eq!(serde_json::from_str::<ClaimRecord>(STORED).unwrap(), record);
    }

    #[test]
    fn a_record_has_its_retention_and_as_many_labels_as_fit() {
        let mut record: ClaimRecord = serde_json::from_str(STORED).unwrap();
        record.claim_labels.extend((0..100).map(|number| (format!("example.com/{number:063}"), "x".into())));
        record.claim_labels.insert("backups".into(), "hourly".into());
        record.claim_annotations.insert("note".into(), "goes before any label".into());
        let text = record.encode();
        assert!(!text.contains("note") && text.contains(r#""isCut":true"#), "{text}");
        assert!((4000..=Volume::CLAIM_RECORD_BYTES_MAX).contains(&text.len()), "{text}");
        assert!([r#""retentionMs":604800000"#, "hourly", "basalt-csi"].iter().all(|it| text.contains(it)));
    }

    #[test]
    fn only_the_deletion_of_its_claim_ends_a_binding() {
        assert_eq!(binding(GROUP, "Released"), Some(("pvc-1".to_owned(), None)));
        assert_eq!(binding(GROUP, "Failed"), Some(("pvc-1".to_owned(), None)));
        assert_eq!(binding(GROUP, "Available"), None);
        assert_eq!(binding("other.example", "Bound"), None);
    }
}
