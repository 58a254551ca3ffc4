//! Place of a volume's hosts: its Volume object and Secrets, or without an operator the control plane.

use std::collections::BTreeMap;

use anyhow::{Context as _, ensure};
use basalt_client::Client;
use basalt_host_secret::{Host, SECRET_TYPE};
use basalt_model::{AttachmentChange, HostSecret, Mutation, Volume};
use basalt_problems::LEASE_LABEL;
use k8s_openapi::ByteString;
use k8s_openapi::api::coordination::v1::Lease;
use k8s_openapi::api::core::v1::{PersistentVolume, Secret};
use kube::ResourceExt as _;
use kube::api::Api;
use serde_json::{Value, json};

use super::admission::{Files, digest, key_of};
use super::plan::{Listed, Plan, Stored};
use crate::backup::objects::{Objects, name_of, text};
use crate::kubernetes::Kubernetes;
use crate::settings::Settings;

/// Volume as it was just read. Writing fails if its hosts have changed since.
pub(super) enum Store {
    ControlPlane(Box<Volume>),
    Object(Box<Object>),
}

/// Volume object.
pub(super) struct Object {
    kubernetes: Kubernetes,
    volume: Value,
}

impl Store {
    /// Finds the volume. The operator may not have made its `record` yet.
    pub(super) async fn read(
        settings: &Settings,
        name: &str,
        record: Option<&Volume>,
    ) -> anyhow::Result<Self> {
        if let Some(record) = record.filter(|record| record.uid.is_none()) {
            return Ok(Self::ControlPlane(Box::new(record.clone())));
        }
        let missing = format!("there is no volume {name}; `kubectl basalt volumes` lists them");
        ensure!(record.is_some() || settings.uses_kubernetes(), "{missing}");
        // The UID below shows whether the default kubeconfig is that of this cluster.
        let kubernetes = settings.kubernetes().await.context("an operator manages this volume")?;
        let volume = Objects::of::<basalt_crds::Volume>(&kubernetes).get(name).await?.context(missing)?;
        let owner = record.and_then(|record| record.uid.as_ref());
        ensure!(
            owner.is_none_or(|owner| owner.as_str() == text(&volume["metadata"]["uid"])),
            "the Volume {name} at {} does not own this volume: choose another --context, or adopt the data",
            kubernetes.server()
        );
        Ok(Self::Object(Box::new(Object { kubernetes, volume })))
    }

    /// Returns a text that changes with the stored hosts.
    pub(super) fn version(&self) -> String {
        match self {
            Self::ControlPlane(volume) => volume.attachments.version.to_string(),
            Self::Object(object) => text(&object.volume["metadata"]["resourceVersion"]).to_owned(),
        }
    }

    pub(super) fn has_iscsi(&self) -> bool {
        match self {
            Self::ControlPlane(volume) => volume.spec.iscsi,
            Self::Object(object) => object.volume["spec"]["transport"] == "iscsi",
        }
    }

    /// Returns the name of the Secret that these commands make for a host.
    pub(super) fn secret_name(&self, host: &String) -> String {
        let (name, owner) = match self {
            Self::ControlPlane(volume) => (volume.name.as_str(), volume.id.to_string()),
            Self::Object(it) => (name_of(&it.volume), text(&it.volume["metadata"]["uid"]).to_owned()),
        };
        format!("{name}-host-{}", digest([&owner, host]))
    }

    pub(super) async fn listed(
        &self,
        settings: &Settings,
        record: Option<&Volume>,
    ) -> anyhow::Result<Listed> {
        let known = record.iter().flat_map(|record| &record.attachments.secrets);
        let known = known.map(|(name, HostSecret { host, version, .. })| {
            (host.clone(), Stored { name: name.clone(), digest: version.clone(), key: None })
        });
        let mut secrets = BTreeMap::from_iter(known);
        let object = match self {
            Self::ControlPlane(volume) => {
                let names = volume.spec.allowed_hosts.0.iter().map(ToString::to_string).collect();
                return Ok(Listed { names, secrets });
            }
            Self::Object(object) => object,
        };
        // The control plane keeps the host of a Secret that is missing or has a mistake.
        let wanted = object.list("hostSecrets");
        secrets.retain(|_, stored| wanted.contains(&stored.name));
        if !wanted.is_empty() {
            let namespace = object.namespace(settings).await?;
            for name in wanted {
                let files = object.files(&namespace, &name).await?;
                let Ok(host) = Host::parse(&files).map(|host| host.name().to_owned()) else { continue };
                let key = key_of(&host, &files);
                secrets.insert(host, Stored { name, digest: digest(files.values()), key });
            }
        }
        Ok(Listed { names: object.list("allowedHosts"), secrets })
    }

    pub(super) async fn write(
        &self,
        settings: &Settings,
        client: &Client,
        plan: &Plan,
    ) -> anyhow::Result<()> {
        match self {
            Self::ControlPlane(volume) => write_record(client, volume, plan).await,
            Self::Object(object) => object.write(settings, plan, |host| self.secret_name(host)).await,
        }
    }
}

async fn write_record(client: &Client, volume: &Volume, plan: &Plan) -> anyhow::Result<()> {
    let names = crate::manage::naming(volume, plan.after.names.clone())?;
    let mut change = AttachmentChange::next(volume.attachments.version, volume.attachments.wanted());
    change.removed_secrets = plan.removed();
    for (host, files) in &plan.written {
        let Stored { name, digest, .. } = plan.after.secrets[host].clone();
        change.secrets.insert(name, HostSecret { host: host.clone(), version: digest, files: files.clone() });
    }
    let secrets = Some(change).filter(AttachmentChange::is_about_proofs);
    let secrets =
        secrets.map(|change| Mutation::SetAttachments { name: volume.name.clone(), uid: None, change });
    // A Secret overrides a name. So a host that gains one stays connected, and one that loses it is not let
    // in by its name meanwhile.
    let steps = if plan.written.is_empty() { [names, secrets] } else { [secrets, names] };
    for mutation in steps.into_iter().flatten() {
        client.change_once(&mutation).await?;
    }
    Ok(())
}

impl Object {
    async fn write(
        &self,
        settings: &Settings,
        plan: &Plan,
        secret_name: impl Fn(&String) -> String,
    ) -> anyhow::Result<()> {
        let (removed, mut listed) = (plan.removed(), self.list("hostSecrets"));
        listed.retain(|name| !removed.contains(name));
        if !plan.written.is_empty() || plan.after.names.iter().any(|it| !plan.before.names.contains(it)) {
            self.check_formatted().await?;
        }
        let secrets = async || {
            anyhow::Ok(Objects::of::<Secret>(&self.kubernetes).within(&self.namespace(settings).await?))
        };
        let metadata = &self.volume["metadata"];
        let owner = json!({
            "apiVersion": self.volume["apiVersion"], "kind": "Volume",
            "name": metadata["name"], "uid": metadata["uid"],
        });
        for (host, files) in &plan.written {
            let (name, secrets) = (secret_name(host), secrets().await?);
            delete(&secrets, &name).await?;
            let metadata = json!({"name": name, "ownerReferences": [owner]});
            secrets
                .create(&json!({"metadata": metadata, "type": SECRET_TYPE, "stringData": files}), false)
                .await?;
            if !listed.contains(&name) {
                listed.push(name);
            }
        }
        // The operator answers a replaced Secret with a new status, which would void a needless patch. The
        // next attempt would then find no change, and not wait for the target.
        if listed == self.list("hostSecrets") && plan.after.names == plan.before.names {
            return Ok(());
        }
        let patch = json!({
            "metadata": {"resourceVersion": metadata["resourceVersion"]},
            "spec": {"allowedHosts": plan.after.names, "hostSecrets": (!listed.is_empty()).then_some(listed)},
        });
        Objects::of::<basalt_crds::Volume>(&self.kubernetes).merge(&self.volume, patch).await?;
        // Other volumes may list a Secret that the user has made.
        for name in plan.before.secrets.keys().map(secret_name).filter(|name| removed.contains(name)) {
            delete(&secrets().await?, &name).await?;
        }
        Ok(())
    }

    /// Refuses a claim that no pod has used: no node formats a volume that a host may have written.
    async fn check_formatted(&self) -> anyhow::Result<()> {
        if self.volume["status"]["blank"] != true {
            return Ok(());
        }
        let name = name_of(&self.volume);
        let needs_format =
            |it: &Value| it["spec"]["csi"]["volumeHandle"] == name && it["spec"]["volumeMode"] != "Block";
        ensure!(
            Objects::of::<PersistentVolume>(&self.kubernetes).list(&needs_format).await?.is_empty(),
            "its claim has no file system yet, and would get none after a host was let in: start a pod with it first"
        );
        Ok(())
    }

    fn list(&self, field: &str) -> Vec<String> {
        self.volume["spec"][field].as_array().into_iter().flatten().map(|it| text(it).to_owned()).collect()
    }

    /// Returns the texts of a Secret; none if it is missing.
    async fn files(&self, namespace: &str, name: &str) -> anyhow::Result<Files> {
        let api = Api::<Secret>::namespaced(self.kubernetes.client.clone(), namespace);
        let secret = self.kubernetes.ask(&format!("read Secret {name}"), api.get_opt(name)).await?;
        let text = |(key, ByteString(bytes))| Some((key, basalt_input::decode_lines(&bytes).ok()?));
        Ok(secret.and_then(|secret| secret.data).into_iter().flatten().filter_map(text).collect())
    }

    /// Returns the namespace in which the operator reads Secrets. Without the chart, its Lease tells.
    async fn namespace(&self, settings: &Settings) -> anyhow::Result<String> {
        if let Some(release) = settings.release_if_installed().await? {
            return Ok(release.namespace);
        }
        let api = Api::<Lease>::all(self.kubernetes.client.clone());
        let leases = self.kubernetes.list(&api, LEASE_LABEL).await?;
        leases.first().and_then(Lease::namespace).context("cannot find the operator's namespace: give -n")
    }
}

async fn delete(secrets: &Objects, name: &str) -> anyhow::Result<()> {
    match secrets.get(name).await? {
        Some(secret) => secrets.delete_exactly(&secret).await,
        None => Ok(()),
    }
}
