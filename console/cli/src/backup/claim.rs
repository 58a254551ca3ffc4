//! Claim for a restored volume, bound to a static PersistentVolume. That needs no snapshot controller, and
//! also works for a standby, whose Volume exists long before its claim.

use std::collections::BTreeSet;

use anyhow::{Context as _, anyhow, bail, ensure};
use basalt_calls::Description;
use basalt_crds::GROUP;
use basalt_plan::saved_settings::SavedSettings;
use k8s_openapi::api::core::v1::{PersistentVolume, PersistentVolumeClaim};
use k8s_openapi::api::storage::v1::StorageClass;
use serde_json::{Map, Value, json};

use super::objects::{Objects, name_of, text};
use crate::kubernetes::{Kubernetes, object_name};
use crate::output::print_warning;

/// Parameters of a class that reach the node through the PersistentVolume.
const OF_NODE: [&str; 3] = ["attach", "authentication", "transport"];
const FS_TYPE: &str = "csi.storage.k8s.io/fstype";

// Flags of the commands that can create a claim.
#[derive(Debug, Default, clap::Args)]
pub(super) struct ClaimArguments {
    /// Create this claim for the volume
    #[arg(long, value_name = "NAMESPACE/CLAIM")]
    pub(super) claim: Option<String>,
    /// StorageClass of the claim [default: as in the backup, else Basalt's default or only class]
    #[arg(long, value_name = "NAME", requires = "claim")]
    pub(super) class: Option<String>,
    /// Volume mode of the claim [default: as in the backup, else Filesystem]
    #[arg(long, requires = "claim", value_parser = ["Filesystem", "Block"])]
    pub(super) volume_mode: Option<String>,
    /// File system on the volume [default: as in the backup, else the class's]
    #[arg(long, requires = "claim", value_parser = ["ext4", "xfs"])]
    fs_type: Option<String>,
    /// Access mode of the claim [default: as in the backup, else ReadWriteOnce]
    #[arg(long, requires = "claim")]
    #[arg(value_parser = ["ReadWriteOnce", "ReadWriteOncePod", "ReadOnlyMany", "ReadWriteMany"])]
    access_mode: Option<String>,
}

/// Claim that is to be created and bound to a static PersistentVolume.
pub(super) struct StaticClaim<'a> {
    flags: &'a ClaimArguments,
    namespace: &'a str,
    name: &'a str,
    /// Null in a cluster without a class of Basalt.
    class: Value,
    /// True if the class comes before the saved settings: the user has named it, or they are not whole.
    is_class_first: bool,
}

impl ClaimArguments {
    /// Finds the class. Returns `None` without `--claim`.
    pub(super) async fn resolve(
        &self,
        kubernetes: &Kubernetes,
        about: &Description,
    ) -> anyhow::Result<Option<StaticClaim<'_>>> {
        let Some(claim) = &self.claim else { return Ok(None) };
        let (namespace, name) = claim.split_once('/').context("--claim takes NAMESPACE/CLAIM")?;
        object_name(namespace).and(object_name(name)).map_err(|why| anyhow!("--claim: {why}"))?;
        let all =
            Objects::of::<StorageClass>(kubernetes).list(&|class| class["provisioner"] == GROUP).await?;
        let saved = SavedSettings::of(about);
        let mut own = saved.class.as_deref().filter(|name| self.class.is_none() && !name.is_empty());
        if let Some(absent) = own.take_if(|name| all.iter().all(|class| name_of(class) != *name)) {
            print_warning(&format!("this cluster lacks the backup's class {}", super::printable(absent)));
        }
        let class = match choose_class(&all, self.class.as_deref().or(own)) {
            Some(class) => class.clone(),
            None if all.is_empty() && self.class.is_none() => Value::Null,
            None => bail!(
                "give --class with one of Basalt's classes: {:?}",
                Vec::from_iter(all.iter().map(name_of))
            ),
        };
        let is_class_first = self.class.is_some() || !saved.is_whole();
        Ok(Some(StaticClaim { flags: self, namespace, name, class, is_class_first }))
    }
}

/// Returns the class of this name, or else the default or only one.
pub(crate) fn choose_class<'a>(all: &'a [Value], name: Option<&str>) -> Option<&'a Value> {
    all.iter().find(|class| match name {
        Some(name) => name_of(class) == name,
        None if all.len() == 1 => true,
        None => class["metadata"]["annotations"]["storageclass.kubernetes.io/is-default-class"] == "true",
    })
}

impl StaticClaim<'_> {
    /// Sets the class's parameters in the spec of a new Volume, and returns the names of those left out.
    pub(super) fn shape(&self, spec: &mut Value) -> Vec<&str> {
        let mut left_out = Vec::new();
        for (name, value) in self.class["parameters"].as_object().into_iter().flatten() {
            match name.as_str() {
                "attach" | "transport" if value == "iscsi" => spec["transport"] = value.clone(),
                "replicas" => spec[name] = text(value).parse().unwrap_or(value.clone()),
                name if OF_NODE.contains(&name) || [FS_TYPE, "encrypted"].contains(&name) => {}
                name if basalt_plan::settings::set(spec, name, text(value)) == Ok(true) => {}
                name => left_out.push(name),
            }
        }
        left_out
    }

    /// Applies the class to a saved policy. A class that comes second only adds the transport that its nodes
    /// need.
    pub(super) fn apply(&self, spec: &mut Value) {
        let mut wanted = json!({});
        self.shape(&mut wanted);
        for (name, value) in wanted.as_object().into_iter().flatten() {
            match (name.as_str(), value.as_object()) {
                ("transport", _) => spec[name] = value.clone(),
                _ if !self.is_class_first => {}
                ("replication", Some(rules)) => {
                    rules.iter().for_each(|(rule, it)| spec[name][rule] = it.clone())
                }
                _ => spec[name] = value.clone(),
            }
        }
    }

    /// Returns a sentence for each way in which a PersistentVolume differs from the saved one, and its Volume
    /// from the class.
    pub(super) fn differences(&self, volume: &Value, persistent: &Value, about: &Description) -> Vec<String> {
        let saved = SavedSettings::of(about);
        let mut was = json!({
            "storageClassName": saved.class,
            "accessModes": (!saved.access_modes.is_empty()).then_some(&saved.access_modes),
        });
        if let Some(saved) = &saved.persistent {
            was["persistentVolumeReclaimPolicy"] = json!(saved.reclaim_policy);
            was["mountOptions"] = json!(saved.mount_options);
            was["csi"]["volumeAttributes"] = json!(of_node(&json!(saved.attributes)));
        }
        let mut differences = Vec::new();
        compare("the PersistentVolume's spec", &was, &persistent["spec"], false, &mut differences);
        differences.extend(self.warnings(&volume["spec"]));
        differences
    }

    /// Returns a warning for each way in which a Volume's spec differs from what the class would give.
    fn warnings(&self, spec: &Value) -> Vec<String> {
        let (mut wanted, mut warnings) = (json!({}), Vec::new());
        let is_missing =
            |name: &&str| self.is_class_first && !(name.ends_with("Limit") && spec["limits"].is_object());
        for name in self.shape(&mut wanted).into_iter().filter(is_missing) {
            let remedy = match name {
                "strictLocality" => "no pod has chosen a node yet",
                _ => "set it on the Volume",
            };
            warnings.push(format!("the class's parameter {name} is not applied: {remedy}"));
        }
        for (name, value) in wanted.as_object().into_iter().flatten().filter(|it| !has(&spec[it.0], it.1)) {
            warnings.push(format!("the Volume's spec.{name} differs from the class's {value}"));
        }
        warnings
    }

    /// Returns the PersistentVolume and the claim. Each names the other, so neither binds to a third object.
    pub(super) fn objects(&self, volume: &Value, about: &Description) -> anyhow::Result<[Value; 2]> {
        let (Self { flags, class, .. }, parameters) = (self, &self.class["parameters"]);
        ensure!(
            parameters["encrypted"] != "true" || volume["spec"]["encrypted"] == true,
            "class {} promises encryption, and the backup's volume was not encrypted: give another --class",
            name_of(class)
        );
        let mode = flags.volume_mode.as_deref().or(about.volume_mode.as_deref()).unwrap_or("Filesystem");
        let saved = SavedSettings::of(about);
        let access = match flags.access_mode.as_deref() {
            None if !saved.access_modes.is_empty() => saved.access_modes.iter().map(String::as_str).collect(),
            given => vec![given.unwrap_or("ReadWriteOnce")],
        };
        crate::claims::check_share(&json!({"volumeMode": mode, "accessModes": access}), class)?;
        let fs_type =
            flags.fs_type.as_deref().or(about.file_system.as_deref()).or(parameters[FS_TYPE].as_str());
        let former = saved.persistent.as_ref().filter(|_| !self.is_class_first);
        let mut attributes = of_node(&json!(former.map(|it| &it.attributes)));
        // The class's demand for authentication holds in any case.
        attributes.extend(of_node(parameters));
        let policy = former.and_then(|it| it.reclaim_policy.as_deref()).or(class["reclaimPolicy"].as_str());
        let options = former.map_or_else(|| class["mountOptions"].clone(), |it| json!(it.mount_options));
        let is_pinned = volume["spec"]["replication"]["pinnedNode"].is_string();
        let affinity = saved.persistent.as_ref().filter(|_| is_pinned).map(|it| &it.node_affinity);
        let (name, size) = (name_of(volume), json!({"storage": volume["spec"]["size"]}));
        let reference = json!({"namespace": self.namespace, "name": self.name});
        let persistent = json!({
            // Without the annotation, the provisioner ignores the reclaim policy.
            "metadata": {"name": name, "annotations": {"pv.kubernetes.io/provisioned-by": GROUP}},
            "spec": {
                "storageClassName": name_of(class), "accessModes": access, "volumeMode": mode,
                "capacity": size, "claimRef": reference, "mountOptions": options, "nodeAffinity": affinity,
                "persistentVolumeReclaimPolicy": policy.unwrap_or("Retain"),
                "volumeAttributesClassName": saved.attributes_class,
                "csi": {
                    "driver": GROUP, "volumeHandle": name, "volumeAttributes": attributes,
                    "fsType": (mode != "Block").then(|| fs_type.unwrap_or("ext4")),
                },
            },
        });
        let spec = json!({
            "storageClassName": name_of(class), "accessModes": access, "volumeMode": mode,
            "resources": {"requests": size}, "volumeName": name,
            "volumeAttributesClassName": saved.attributes_class,
        });
        let mut metadata = reference;
        for (field, entries) in [("labels", &saved.claim_labels), ("annotations", &saved.claim_annotations)] {
            if !entries.is_empty() {
                metadata[field] = json!(entries);
            }
        }
        Ok([persistent, json!({"metadata": metadata, "spec": spec})])
    }
}

/// Returns those of a class's parameters or a PersistentVolume's attributes that the nodes act on.
fn of_node(all: &Value) -> Map<String, Value> {
    OF_NODE.into_iter().filter_map(|key| Some((key.to_owned(), all.get(key)?.clone()))).collect()
}

/// Adds a sentence for each field that differs. Unless the saved value `is_whole`, only its own fields count.
pub(super) fn compare(path: &str, was: &Value, is: &Value, is_whole: bool, differences: &mut Vec<String>) {
    if was.is_object() || is.is_object() {
        let fields = [was, is].into_iter().filter_map(Value::as_object).flat_map(|fields| fields.keys());
        for field in BTreeSet::from_iter(fields) {
            compare(&format!("{path}.{field}"), &was[field], &is[field], is_whole, differences);
        }
    } else if was != is && (is_whole || !was.is_null()) {
        let words = |value: &Value| if value.is_null() { "not set".to_owned() } else { value.to_string() };
        differences.push(format!("{path} was {}, and is now {}", words(was), words(is)));
    }
}

/// Returns true if a value has all that is wanted, and perhaps further fields.
fn has(value: &Value, wanted: &Value) -> bool {
    wanted.as_object().map_or(value == wanted, |fields| fields.iter().all(|(name, it)| has(&value[name], it)))
}

/// Creates a PersistentVolume and its claim. An interrupted call can be repeated.
pub(super) async fn bind(
    kubernetes: &Kubernetes,
    [persistent, claim]: &[Value; 2],
    dry_run: bool,
) -> anyhow::Result<()> {
    let (name, volumes) = (name_of(persistent), Objects::of::<PersistentVolume>(kubernetes));
    let namespace = text(&claim["metadata"]["namespace"]);
    let claims = Objects::of::<PersistentVolumeClaim>(kubernetes).within(namespace);
    if let Some(existing) = claims.get(name_of(claim)).await? {
        ensure!(
            existing["spec"]["volumeName"] == name,
            "claim {namespace}/{} exists, and is never overwritten: choose another name, or delete it",
            name_of(claim)
        );
        return Ok(());
    }
    let is_user =
        |it: &Value| it["spec"]["csi"]["driver"] == GROUP && it["spec"]["csi"]["volumeHandle"] == name;
    match &volumes.list(&is_user).await?[..] {
        [] => drop(volumes.create(persistent, dry_run).await?),
        [own] if name_of(own) == name && own["spec"]["claimRef"] == persistent["spec"]["claimRef"] => {}
        [other, ..] => bail!("volume {name} has the PersistentVolume {} already", name_of(other)),
    }
    claims.create(claim, dry_run).await.map(drop)
}

#[cfg(test)]
pub(super) mod tests {
    use super::*;

    /// Returns the claim `shop/db` in a cluster that has the class.
    pub(in crate::backup) fn claim_of<'a>(
        flags: &'a ClaimArguments,
        class: Value,
        about: &Description,
    ) -> StaticClaim<'a> {
        let saved = SavedSettings::of(about);
        let is_class_first = flags.class.is_some() || !saved.is_whole();
        StaticClaim { flags, namespace: "shop", name: "db", class, is_class_first }
    }

    #[test]
    fn no_protection_of_the_class_is_dropped_silently() {
        let class = json!({"parameters": {"replicas": "3", "spreadLabel": "rack", "authentication": "tls"}});
        let flags = ClaimArguments::default();
        let claim = claim_of(&flags, class, &Description::default());
        let mut spec = json!({"replicas": 1});
        assert_eq!(claim.warnings(&spec).len(), 2);
        claim.shape(&mut spec);
        assert_eq!(spec, json!({"replicas": 3, "replication": {"spreadLabel": "rack"}}));
        assert!(claim.warnings(&spec).is_empty());
        let [persistent, _] = claim.objects(&json!({"spec": spec}), &Description::default()).unwrap();
        assert_eq!(persistent["spec"]["csi"]["volumeAttributes"]["authentication"], "tls");
    }

    #[test]
    fn a_claim_follows_its_class_and_keeps_the_backups_file_system() {
        let parameters = json!({"replicas": "3", "thin": "false", "pool": "1", "attach": "fuse", "iopsLimit": "5k", FS_TYPE: "ext4"});
        let class =
            json!({"metadata": {"name": "fast"}, "reclaimPolicy": "Delete", "parameters": parameters});
        let flags = ClaimArguments::default();
        let mut claim = claim_of(&flags, class, &Description::default());
        let mut volume = json!({"metadata": {"name": "again"}, "spec": {"size": "1Gi"}});
        assert_eq!(claim.shape(&mut volume["spec"]), ["iopsLimit"]);
        assert_eq!(
            volume["spec"],
            json!({"size": "1Gi", "replicas": 3, "thin": false, "topology": {"pool": "1"}})
        );

        let about = Description { file_system: Some("xfs".to_owned()), ..Description::default() };
        let [persistent, object] = claim.objects(&volume, &about).unwrap();
        let source = json!({"driver": GROUP, "volumeHandle": "again", "fsType": "xfs", "volumeAttributes": {"attach": "fuse"}});
        assert_eq!(persistent["spec"]["csi"], source);
        assert_eq!(persistent["spec"]["claimRef"], object["metadata"]);
        assert_eq!(object["spec"]["volumeName"], "again");

        let stored = r#"{"accessModes":["ReadWriteOncePod"],"claimLabels":{"backups":"hourly"}}"#;
        let about =
            Description { annotations: [(SavedSettings::ANNOTATION.into(), stored.into())].into(), ..about };
        let both = claim.objects(&volume, &about).unwrap();
        assert!(both.iter().all(|it| it["spec"]["accessModes"] == json!(["ReadWriteOncePod"])));
        assert_eq!(both[1]["metadata"]["labels"], json!({"backups": "hourly"}));

        claim.class["parameters"]["encrypted"] = json!("true");
        assert!(claim.objects(&volume, &about).unwrap_err().to_string().contains("not encrypted"));
    }
}
