//! Settings of a volume and its claim that a backup stores, and that its restore gives back
//! (docs/internals/backup-format.md, "Annotations").

use std::collections::BTreeMap;

use basalt_calls::Description;
use basalt_crds::GROUP;
use basalt_model::{Node, Selector, VolumeSpec};
use k8s_openapi::api::core::v1::VolumeNodeAffinity;
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value, json};

use crate::claim_record::{Binding, ClaimRecord, DRIVER_KEYS, VolumeSettings};

/// Fields of a Volume's spec that are no policy. They name its data or its hosts, so a restore decides them
/// anew. Every other field travels with a backup.
const NO_POLICY: [&str; 13] = [
    "allowedHosts",
    "attachments",
    "encrypted",
    "hostSecrets",
    "initialized",
    "logins",
    "preferredNode",
    "restore",
    "revert",
    "size",
    "source",
    "vhost",
    "volumeId",
];
/// Prefixes of the annotations that describe one object or its binding, and would be wrong on another.
const OF_ONE_OBJECT: [&str; 4] = [
    "pv.kubernetes.io/",
    "volume.kubernetes.io/",
    "volume.beta.kubernetes.io/",
    "kubectl.kubernetes.io/last-applied-configuration",
];
/// Most bytes of a Volume's annotations in a backup. Beyond it, the longest are left out.
const ANNOTATION_BYTES_MAX: usize = 16 << 10;

/// Stored form, as JSON. Fields are only ever added.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct SavedSettings {
    /// StorageClass of the claim.
    pub class: Option<String>,
    /// VolumeAttributesClass of the claim.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub attributes_class: Option<String>,
    /// Access modes of the claim.
    pub access_modes: Vec<String>,
    /// Labels of the claim.
    pub claim_labels: BTreeMap<String, String>,
    /// Annotations of the claim.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub claim_annotations: BTreeMap<String, String>,
    /// Settings of the PersistentVolume.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub persistent: Option<PersistentSettings>,
    /// Labels of the `Volume`, without the driver's.
    pub labels: BTreeMap<String, String>,
    /// Annotations of the `Volume`, without Basalt's.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub annotations: BTreeMap<String, String>,
    /// True if some labels or annotations were left out for their length.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub is_cut: bool,
    /// Fields of the Volume's spec, under their own names.
    #[serde(flatten)]
    fields: Map<String, Value>,
}

/// Settings of a PersistentVolume that its class or its user has chosen.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct PersistentSettings {
    /// `Delete` or `Retain`.
    pub reclaim_policy: Option<String>,
    /// Options of its mounts.
    pub mount_options: Option<Vec<String>>,
    /// Attributes that the nodes get.
    pub attributes: BTreeMap<String, String>,
    /// Nodes on which pods can use it.
    pub node_affinity: Option<VolumeNodeAffinity>,
}

impl SavedSettings {
    /// Annotation of a backup's description with the settings as JSON.
    pub const ANNOTATION: &str = "basalt.storage/settings";

    /// Reads the settings of a backup. An older release has stored only some of them, or none.
    #[must_use]
    pub fn of(about: &Description) -> Self {
        let text = about.annotations.get(Self::ANNOTATION);
        text.and_then(|text| serde_json::from_str(text).ok()).unwrap_or_default()
    }

    /// Returns true if they have the whole policy, so that an absent field means its default.
    #[must_use]
    pub fn is_whole(&self) -> bool {
        self.fields.contains_key("thin")
    }

    /// Returns the count of replicas; `None` for the default.
    #[must_use]
    pub fn replicas(&self) -> Option<u8> {
        self.fields.get("replicas")?.as_u64()?.try_into().ok()
    }

    /// Returns the policy as a part of a Volume's spec. Whatever the store says, it admits no host.
    #[must_use]
    pub fn policy(&self) -> Value {
        let mut fields = self.fields.clone();
        fields.retain(|name, value| !value.is_null() && !NO_POLICY.contains(&name.as_str()));
        fields
            .retain(|name, value| value.is_object() || !["replication", "topology"].contains(&name.as_str()));
        // Earlier backups have this rule of replication at the top.
        let group = fields.remove("spreadGroup");
        let mut spec = Value::from(fields);
        if let Some(group) = group {
            spec["replication"]["spreadGroup"] = group;
        }
        spec
    }

    /// Returns the policy without the places that these nodes do not offer now. A volume that asks for a lost
    /// node or site would never be created.
    #[must_use]
    pub fn policy_on(&self, nodes: &[Node]) -> Value {
        let mut spec = self.policy();
        let live = || nodes.iter().filter(|node| node.liveness.is_live());
        let topology = &spec["topology"];
        let selector = json!({
            "node": topology["node"], "pool": topology["pool"],
            "labels": topology.get("poolLabels").unwrap_or(&json!({})),
        });
        let is_offered = serde_json::from_value(selector).is_ok_and(|selector: Selector| {
            live().any(|node| node.spec.pools.iter().any(|(pool, it)| selector.chooses(&node.name, pool, it)))
        });
        if let Some(fields) = spec.as_object_mut().filter(|_| !is_offered) {
            fields.remove("topology");
        }
        if let Some(rules) = spec.get_mut("replication").and_then(Value::as_object_mut) {
            rules
                .retain(|name, value| name != "pinnedNode" || live().any(|node| value == node.name.as_str()));
        }
        spec
    }
}

/// Returns the annotations of a claim or a Volume that also hold for its successor.
#[must_use]
pub fn lasting(mut annotations: BTreeMap<String, String>) -> BTreeMap<String, String> {
    annotations.retain(|key, _| !OF_ONE_OBJECT.iter().any(|prefix| key.starts_with(prefix)));
    annotations
}

/// Returns the key of the longest entry.
pub(crate) fn longest<'a>(entries: impl Iterator<Item = (&'a String, &'a String)>) -> Option<String> {
    entries.max_by_key(|(key, value)| key.len() + value.len()).map(|(key, _)| key.clone())
}

impl ClaimRecord {
    /// Returns the facts about a volume and its claim that a backup stores. `annotations` are those of the
    /// volume's object.
    #[must_use]
    pub fn description(self, volume: &VolumeSpec, annotations: BTreeMap<String, String>) -> Description {
        let persistent = self.binding.as_ref().map(|binding| &binding.spec);
        let mut saved = SavedSettings {
            class: persistent.and_then(|spec| spec.storage_class_name.clone()),
            attributes_class: persistent.and_then(|spec| spec.volume_attributes_class_name.clone()),
            access_modes: persistent.and_then(|spec| spec.access_modes.clone()).unwrap_or_default(),
            claim_labels: self.claim_labels,
            claim_annotations: self.claim_annotations,
            persistent: persistent.map(|spec| PersistentSettings {
                reclaim_policy: spec.persistent_volume_reclaim_policy.clone(),
                mount_options: spec.mount_options.clone(),
                attributes: spec.csi.as_ref().and_then(|it| it.volume_attributes.clone()).unwrap_or_default(),
                node_affinity: spec.node_affinity.clone(),
            }),
            labels: self.volume.labels.clone(),
            annotations: lasting(annotations),
            is_cut: self.is_cut,
            fields: policy_fields(&self.volume, volume),
        };
        saved.labels.retain(|key, _| !DRIVER_KEYS.contains(&key.as_str()));
        saved.annotations.retain(|key, _| key.split('/').next().is_none_or(|it| !it.ends_with(GROUP)));
        let mut bytes: usize = saved.annotations.iter().map(|(key, value)| key.len() + value.len()).sum();
        while bytes > ANNOTATION_BYTES_MAX
            && let Some(key) = longest(saved.annotations.iter())
        {
            bytes -= key.len() + saved.annotations.remove(&key).map_or(0, |value| value.len());
            saved.is_cut = true;
        }
        let mut annotations = self.volume.annotations;
        annotations.insert(SavedSettings::ANNOTATION.to_owned(), json!(saved).to_string());
        let Some(Binding { namespace, claim, spec, .. }) = self.binding else {
            return Description { annotations, ..Description::default() };
        };
        Description {
            claim: Some(format!("{namespace}/{claim}")),
            volume_mode: spec.volume_mode,
            file_system: spec.csi.and_then(|source| source.fs_type),
            annotations,
            ..Description::default()
        }
    }
}

fn policy_fields(settings: &VolumeSettings, volume: &VolumeSpec) -> Map<String, Value> {
    let mut all = settings.whole_spec(volume);
    // The control plane stores no refusal of checksums, and a new volume would get them.
    all.insert("checksums", json!(volume.has_checksums()));
    let policy = all.into_iter().filter(|(name, value)| !value.is_null() && !NO_POLICY.contains(name));
    policy.map(|(name, value)| (name.to_owned(), value)).collect()
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use basalt_crds as crds;
    use kube::CustomResourceExt as _;

    use super::*;

    /// Value of each field of the policy, none of which is the default.
    fn unusual_policy() -> Value {
        json!({
            "replicas": 2, "minInSync": 2, "thin": true, "readOnly": true, "cache": false, "checksums": false,
            "writeCache": "Unsafe", "scrubInterval": "30d", "limits": {"iops": 5000}, "transport": "iscsi",
            "reclaimPolicy": "Retain", "trashRetention": "3d",
            "topology": {"node": "node-1", "pool": "main", "poolLabels": {"tier": "nvme"}},
            "replication": {
                "spreadLabel": "rack", "rebuildBandwidth": "100Mi", "replaceAfter": "30m", "followPod": true,
                "spreadGroup": "pg", "pinnedNode": "node-1",
            },
        })
    }

    fn saved(mut spec: Value, annotations: &Value) -> SavedSettings {
        (spec["size"], spec["allowedHosts"]) = (json!("1Gi"), json!(["*"]));
        let object: crds::Volume = serde_json::from_value(json!({"metadata": {}, "spec": spec})).unwrap();
        let record = ClaimRecord { volume: VolumeSettings::of(&object), ..ClaimRecord::default() };
        let annotations = serde_json::from_value(annotations.clone()).unwrap();
        SavedSettings::of(&record.description(&crate::volume_spec(&object.spec).unwrap(), annotations))
    }

    fn stored(text: &str) -> SavedSettings {
        let annotations = [(SavedSettings::ANNOTATION.to_owned(), text.to_owned())].into();
        SavedSettings::of(&Description { annotations, ..Description::default() })
    }

    #[test]
    fn every_field_of_a_volume_comes_back_or_is_no_policy() {
        let (definition, policy) = (json!(crds::Volume::crd()), unusual_policy());
        let spec = &definition["spec"]["versions"][0]["schema"]["openAPIV3Schema"]["properties"]["spec"];
        let names = |fields: &Value| BTreeSet::from_iter(fields.as_object().unwrap().keys().cloned());
        let known = names(&policy).into_iter().chain(NO_POLICY.map(str::to_owned));
        assert_eq!(names(&spec["properties"]), known.collect(), "give a new field a value, or exclude it");
        for part in ["replication", "topology"] {
            assert_eq!(names(&spec["properties"][part]["properties"]), names(&policy[part]));
        }
        assert_eq!(saved(policy.clone(), &json!({})).policy(), policy);
    }

    #[test]
    fn places_that_the_cluster_lacks_are_left_out() {
        let found = saved(unusual_policy(), &json!({})).policy_on(&[]);
        assert!(found["topology"].is_null() && found["replication"]["pinnedNode"].is_null(), "{found}");
        assert_eq!(found["replication"]["replaceAfter"], "30m");
    }

    #[test]
    fn only_the_users_annotations_are_saved_as_far_as_they_fit() {
        let mut annotations = json!({
            "owner": "team-a", "basalt.storage/retry": "1", "attach.basalt.storage/quiesce-1": "{}",
            OF_ONE_OBJECT[3]: "{}",
        });
        for is_cut in [false, true] {
            let found = saved(json!({}), &annotations);
            assert_eq!((json!(found.annotations), found.is_cut), (json!({"owner": "team-a"}), is_cut));
            annotations["long"] = json!("x".repeat(ANNOTATION_BYTES_MAX));
        }
    }

    #[test]
    fn the_stored_forms_stay_readable() {
        let earlier =
            stored(r#"{"class":"fast","limits":null,"replicas":2,"minInSync":2,"spreadGroup":"pg"}"#);
        assert!(!earlier.is_whole() && earlier.replicas() == Some(2));
        assert_eq!(
            earlier.policy(),
            json!({"replicas": 2, "minInSync": 2, "replication": {"spreadGroup": "pg"}})
        );

        let golden = include_str!("../tests/golden/saved-settings.json");
        let whole = stored(golden);
        assert!(whole.is_whole() && whole.attributes_class.as_deref() == Some("gold"));
        assert_eq!(whole.policy(), unusual_policy());
        assert_eq!(json!(whole), golden.parse::<Value>().unwrap());
    }

    #[test]
    fn a_store_cannot_admit_hosts() {
        let found =
            stored(r#"{"allowedHosts":["*"],"hostSecrets":["a"],"replication":7,"spreadGroup":"pg"}"#);
        assert_eq!(found.policy(), json!({"replication": {"spreadGroup": "pg"}}));
    }
}
