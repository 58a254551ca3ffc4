//! Objects of one restore: the Volume, its PersistentVolume and its claim, and how they differ from what was
//! backed up.

use anyhow::{Context as _, ensure};
use basalt_calls::{BackupInfo, Description};
use basalt_crds::firewall::EXPOSE_ANNOTATION;
use basalt_crds::{CLAIM_ANNOTATION, Volume, format_bytes};
use basalt_model::{Node, Snapshot};
use basalt_plan::backup::ORIGIN_ANNOTATION;
use basalt_plan::saved_settings::SavedSettings;
use serde_json::{Value, json};

use super::catalogue::warn_of_holes;
use super::claim::{StaticClaim, bind, compare};
use super::objects::{Objects, connect, fresh_name, name_of};
use super::printable;
use super::restore::RestoreArguments;
use crate::access::Admission;
use crate::kubernetes::Kubernetes;
use crate::output::print_warning;
use crate::settings::Settings;

/// Cluster that gets the restored volumes.
pub(super) struct Destination {
    pub(super) kubernetes: Kubernetes,
    nodes: Vec<Node>,
}

/// Data that a new volume begins with.
pub(super) struct Content {
    /// Fields of the Volume's spec that name the data.
    spec: Value,
    size: u64,
    /// Volume and claim that the data belonged to.
    pub(super) about: Description,
}

/// Manifests of one restore.
pub(super) struct Blueprint {
    pub(super) volume: Value,
    /// PersistentVolume and claim.
    pub(super) binding: Option<[Value; 2]>,
    /// Sentence for each setting that differs from the saved one, or from the class's.
    pub(super) differences: Vec<String>,
}

impl Destination {
    pub(super) async fn read(settings: &Settings) -> anyhow::Result<Self> {
        let kubernetes = connect(settings).await?;
        Ok(Self { kubernetes, nodes: settings.client().await?.nodes().all().await?.items })
    }
}

impl Content {
    /// Takes a backup, or for a standby its whole history.
    pub(super) fn of_backup(target: &Value, backup: &BackupInfo, is_standby: bool) -> anyhow::Result<Self> {
        warn_of_holes(backup);
        let target_name = name_of(target);
        ensure!(
            backup.key.is_none() || target["spec"]["keySecret"].is_string(),
            "the volume was encrypted: put the backup key into a Secret, and name that in spec.keySecret of \
             BackupTarget {target_name}"
        );
        let id = if is_standby { backup.id.history.to_string() } else { backup.id.to_string() };
        let restore = json!({"target": target_name, "backupId": id, "standby": is_standby});
        let spec = json!({"encrypted": backup.key.is_some(), "restore": restore});
        Ok(Self { spec, size: backup.size, about: backup.description.clone() })
    }

    pub(super) fn of_snapshot(snapshot: &Snapshot, about: Description) -> Self {
        let spec = json!({"encrypted": snapshot.key.is_some(), "source": {"snapshot": snapshot.name}});
        Self { spec, size: snapshot.size.0, about }
    }

    pub(super) fn size(&self) -> u64 {
        self.size
    }
}

impl Blueprint {
    /// Makes the manifests. Nothing is created.
    pub(super) async fn new(
        asked: &RestoreArguments,
        destination: &Destination,
        content: &Content,
    ) -> anyhow::Result<Self> {
        let claim = asked.claim.resolve(&destination.kubernetes, &content.about).await?;
        Self::draw(asked, &destination.nodes, content, claim.as_ref())
    }

    fn draw(
        asked: &RestoreArguments,
        nodes: &[Node],
        content: &Content,
        claim: Option<&StaticClaim<'_>>,
    ) -> anyhow::Result<Self> {
        let Content { size: least, about, .. } = content;
        let (size, saved) = (asked.size.unwrap_or(*least), SavedSettings::of(about));
        ensure!(size >= *least, "--size must be at least the backup's {}", format_bytes(*least));
        let (mut spec, mut differences) = (policy(asked, saved.policy_on(nodes), claim), Vec::new());
        compare("the Volume's spec", &saved.policy(), &spec, saved.is_whole(), &mut differences);
        (spec["size"], spec["allowedHosts"]) =
            (json!(format_bytes(size)), json!(Admission::names(&asked.allow_host)));
        for (field, value) in content.spec.as_object().into_iter().flatten() {
            spec[field] = value.clone();
        }
        let name = asked.volume.clone().or_else(|| asked.claim.claim.as_deref().map(fresh_name));
        let mut metadata = json!({"name": name, "labels": saved.labels, "annotations": saved.annotations});
        // With the description, a promotion needs no store, which may be lost with the other site.
        metadata["annotations"][ORIGIN_ANNOTATION] = json!(json!(about).to_string());
        if let Some(consent) =
            about.annotations.get(EXPOSE_ANNOTATION).filter(|_| asked.claim.class.is_none())
        {
            metadata["annotations"][EXPOSE_ANNOTATION] = json!(consent);
        }
        if let Some(claim) = &asked.claim.claim {
            metadata["annotations"][CLAIM_ANNOTATION] = json!(claim);
            metadata["labels"]["velero.io/exclude-from-backup"] = json!("true");
        }
        let volume = json!({"metadata": metadata, "spec": spec});
        let binding = claim.map(|claim| claim.objects(&volume, about)).transpose()?;
        if let Some((claim, [persistent, _])) = claim.zip(binding.as_ref()) {
            differences.extend(claim.differences(&volume, persistent, about));
        }
        differences
            .extend(saved.is_cut.then(|| "its longest labels or annotations were not saved".to_owned()));
        Ok(Self { volume, binding, differences })
    }

    /// Prints the differences, each with its claim or else its volume.
    pub(super) fn warn(&self) {
        let subject = match self.volume["metadata"]["annotations"][CLAIM_ANNOTATION].as_str() {
            Some(claim) => format!("claim {claim}"),
            None => format!("volume {}", name_of(&self.volume)),
        };
        self.differences.iter().for_each(|it| print_warning(&printable(&format!("{subject}: {it}"))));
    }

    /// Creates the Volume alone.
    pub(super) async fn create_volume(&self, kubernetes: &Kubernetes, dry_run: bool) -> anyhow::Result<()> {
        let stored = Objects::of::<Volume>(kubernetes).create(&self.volume, dry_run).await?;
        ensure!(
            stored["spec"]["restore"].is_object() == self.volume["spec"]["restore"].is_object(),
            "the definition of Volume knows no restore: upgrade the CRDs"
        );
        Ok(())
    }

    /// Creates all objects, or only checks that they can be created.
    pub(super) async fn create(&self, kubernetes: &Kubernetes, only_check: bool) -> anyhow::Result<()> {
        let name = name_of(&self.volume);
        // The dry run finds a missing namespace or right, and a name that is taken, before anything exists.
        for dry_run in [true, false].into_iter().filter(|dry_run| *dry_run || !only_check) {
            self.create_volume(kubernetes, dry_run).await?;
            let Some(binding) = &self.binding else { continue };
            bind(kubernetes, binding, dry_run).await.with_context(|| match dry_run {
                true => "nothing was created".to_owned(),
                false => format!("volume {name} lacks its claim, which `backup promote {name} --claim` adds"),
            })?;
        }
        Ok(())
    }
}

/// Applies the class and the flags to a saved policy.
fn policy(asked: &RestoreArguments, mut spec: Value, claim: Option<&StaticClaim<'_>>) -> Value {
    if let Some(claim) = claim {
        claim.apply(&mut spec);
    }
    if let Some(replicas) = asked.replicas {
        spec["replicas"] = json!(replicas);
    }
    if let Some(least) = spec["minInSync"].as_u64() {
        spec["minInSync"] = json!(spec["replicas"].as_u64().unwrap_or(u64::MAX).min(least));
    }
    if let Some(transport) = &asked.transport {
        spec["transport"] = json!(transport);
    }
    if asked.thick || asked.thin || spec["thin"].is_null() {
        spec["thin"] = json!(!asked.thick);
    }
    spec
}

#[cfg(test)]
mod tests {
    use super::super::catalogue::tests::backup;
    use super::super::claim::tests::claim_of;
    use super::*;

    const WHOLE: &str = include_str!("../../../../operator/plan/tests/golden/saved-settings.json");

    fn content(settings: &str) -> Content {
        let mut backup = backup(1, 1000);
        backup.description.annotations.insert(SavedSettings::ANNOTATION.into(), settings.into());
        Content::of_backup(&json!({}), &backup, false).unwrap()
    }

    /// Draws the restore of a claim whose class has the saved name, and other settings.
    fn draw(asked: &RestoreArguments) -> Blueprint {
        let parameters = json!({"replicas": "3", "scrubInterval": "1d", "poolLabels": "tier=hdd"});
        let class =
            json!({"metadata": {"name": "fast"}, "reclaimPolicy": "Delete", "parameters": parameters});
        let content = content(WHOLE);
        Blueprint::draw(asked, &[], &content, Some(&claim_of(&asked.claim, class, &content.about))).unwrap()
    }

    #[test]
    fn a_restore_keeps_min_in_sync_and_the_spread_group() {
        let content = content(r#"{"minInSync":3,"spreadGroup":"pg"}"#);
        for (replicas, least) in [(None, 3), (Some(2), 2)] {
            let mut asked = RestoreArguments::default();
            asked.replicas = replicas;
            let spec = &Blueprint::draw(&asked, &[], &content, None).unwrap().volume["spec"];
            assert_eq!(
                (&spec["minInSync"], &spec["replication"]["spreadGroup"], &spec["thin"]),
                (&json!(least), &json!("pg"), &json!(true))
            );
        }
    }

    #[test]
    fn the_saved_policy_comes_before_its_class() {
        let Blueprint { volume, binding, differences } = draw(&RestoreArguments::of_claim("shop/db", None));
        let saved = SavedSettings::of(&content(WHOLE).about).policy_on(&[]);
        assert!(saved.as_object().unwrap().iter().all(|(field, value)| volume["spec"][field] == *value));
        assert_eq!(volume["metadata"]["annotations"]["ticket"], "42");
        let [persistent, claim] = binding.unwrap();
        assert_eq!(claim["metadata"]["annotations"], json!({"owner": "team-a"}));
        assert!([&persistent, &claim].iter().all(|it| it["spec"]["volumeAttributesClassName"] == "gold"));
        let spec = &persistent["spec"];
        assert!(spec["persistentVolumeReclaimPolicy"] == "Retain" && spec["mountOptions"][0] == "noatime");
        assert!(spec["csi"]["volumeAttributes"]["attach"] == "iscsi" && spec["nodeAffinity"].is_null());
        let lost = differences.iter().filter_map(|it| it.split_once(" was ")).map(|(field, _)| field);
        let places = ["replication.pinnedNode", "topology.node", "topology.pool", "topology.poolLabels.tier"];
        assert_eq!(Vec::from_iter(lost), places.map(|field| format!("the Volume's spec.{field}")));
    }

    #[test]
    fn flags_come_before_the_saved_policy_and_each_difference_is_named() {
        let mut asked = RestoreArguments::of_claim("shop/db", Some("fast".to_owned()));
        (asked.replicas, asked.thick) = (Some(1), true);
        let Blueprint { volume, differences, .. } = draw(&asked);
        assert_eq!(volume["spec"]["topology"], json!({"poolLabels": {"tier": "hdd"}}));
        assert_eq!(volume["spec"]["replication"]["replaceAfter"], "30m");
        for words in [
            "spec.replicas was 2, and is now 1",
            "spec.minInSync was 2, and is now 1",
            "spec.thin was true, and is now false",
            r#"spec.scrubInterval was "30d", and is now "1d""#,
            r#"persistentVolumeReclaimPolicy was "Retain", and is now "Delete""#,
            r#"mountOptions was ["noatime"], and is now not set"#,
        ] {
            assert!(differences.iter().any(|it| it.ends_with(words)), "{words}: {differences:#?}");
        }
    }
}
