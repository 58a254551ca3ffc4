//! Kubernetes as a move uses it.

use anyhow::{Context as _, ensure};
use basalt_crds::{GROUP, Snapshot, Volume};
use k8s_openapi::api::core::v1::{ConfigMap, PersistentVolume, PersistentVolumeClaim, Pod};
use k8s_openapi::api::storage::v1::StorageClass;
use serde_json::Value;

use super::driver::Cluster;
use super::steps::Kind;
use crate::backup::objects::{Objects, name_of};
use crate::kubernetes::Kubernetes;
use crate::settings::Settings;

pub(super) struct Apiserver {
    pub(super) kubernetes: Kubernetes,
    /// Namespace of the worker and the claims.
    pub(super) namespace: String,
    /// Flags that lead kubectl to the same cluster.
    pub(super) kubectl_flags: Vec<std::ffi::OsString>,
    /// Basalt's namespace, which has the records.
    release: String,
    is_verbose: bool,
}

impl Apiserver {
    /// Connects for a move in `namespace`, or else in Basalt's.
    pub(super) async fn connect(
        settings: &Settings,
        namespace: Option<&str>,
        is_verbose: bool,
    ) -> anyhow::Result<Self> {
        ensure!(
            settings.uses_kubernetes(),
            "this command runs a pod: name a cluster with KUBECONFIG; without Kubernetes, connect a host to \
             the volume and use qemu-img"
        );
        let release = settings.release_if_installed().await?.context(
            "this command runs a pod, and needs a cluster with Basalt's Helm chart: choose another \
             --context, or connect a host to the volume and use qemu-img",
        )?;
        // A user may take -n for the claim's namespace, where a later run would not find the record.
        ensure!(
            !release.pods(None).await?.is_empty(),
            "Basalt has no pods in namespace {}: install the Helm chart, or leave -n out",
            release.namespace
        );
        Ok(Self {
            namespace: namespace.unwrap_or(&release.namespace).to_owned(),
            kubectl_flags: settings.kubernetes.for_kubectl(),
            kubernetes: release.kubernetes,
            release: release.namespace,
            is_verbose,
        })
    }

    pub(super) fn objects(&self, kind: Kind) -> Objects {
        let Self { kubernetes, namespace, release, .. } = self;
        match kind {
            Kind::ConfigMap => Objects::of::<ConfigMap>(kubernetes).within(release),
            Kind::Pod => Objects::of::<Pod>(kubernetes).within(namespace),
            Kind::PersistentVolumeClaim => Objects::of::<PersistentVolumeClaim>(kubernetes).within(namespace),
            Kind::PersistentVolume => Objects::of::<PersistentVolume>(kubernetes),
            Kind::Volume => Objects::of::<Volume>(kubernetes),
            Kind::Snapshot => Objects::of::<Snapshot>(kubernetes),
        }
    }

    /// Returns Basalt's class of this name, or else its default or only class.
    pub(super) async fn class(&self, name: Option<&str>) -> anyhow::Result<Value> {
        let all =
            Objects::of::<StorageClass>(&self.kubernetes).list(&|it| it["provisioner"] == GROUP).await?;
        crate::backup::choose_class(&all, name).cloned().with_context(|| {
            format!(
                "give --class with one of Basalt's classes: {:?}",
                Vec::from_iter(all.iter().map(name_of))
            )
        })
    }

    fn note(&self, verb: &str, kind: Kind, object: &Value) {
        if self.is_verbose {
            eprintln!("{verb} {kind:?} {}", name_of(object));
        }
    }
}

impl Cluster for Apiserver {
    async fn get(&self, kind: Kind, name: &str) -> anyhow::Result<Value> {
        Ok(self.objects(kind).get(name).await?.unwrap_or_default())
    }

    async fn users(&self, claim: &str) -> anyhow::Result<Vec<String>> {
        let is_user = |pod: &Value| crate::claims::used_by(pod).any(|used| used == claim);
        Ok(self.objects(Kind::Pod).list(&is_user).await?.iter().map(|pod| name_of(pod).to_owned()).collect())
    }

    async fn create(&self, kind: Kind, manifest: &Value) -> anyhow::Result<()> {
        // The next step judges a claim that a StatefulSet has created first.
        let is_created = match kind {
            Kind::PersistentVolumeClaim => self.objects(kind).create_unless_raced(manifest).await?,
            _ => self.objects(kind).create(manifest, false).await.map(|_| true)?,
        };
        if is_created {
            self.note("created", kind, manifest);
        }
        Ok(())
    }

    async fn patch(&self, kind: Kind, seen: &Value, change: Value) -> anyhow::Result<bool> {
        let is_changed = self.objects(kind).merge_unless_changed(seen, change).await?;
        if is_changed {
            self.note("changed", kind, seen);
        }
        Ok(is_changed)
    }

    async fn delete(&self, kind: Kind, seen: &Value) -> anyhow::Result<()> {
        self.objects(kind).delete_exactly(seen).await.map(|()| self.note("deleted", kind, seen))
    }
}
