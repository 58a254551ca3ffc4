//! Part of `adopt --all` that creates the Volumes, PersistentVolumes and claims that Kubernetes has lost,
//! from the control plane's records. It changes no object that exists, so a repeated run finishes an
//! interrupted one.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Debug;

use anyhow::{Context as _, bail, ensure};
use basalt_client::Client;
use basalt_crds::share::is_companion;
use basalt_crds::{self as crds, GROUP};
use basalt_model::{Attachment, Lifecycle, Volume};
use basalt_plan::claim_record::{Binding, ClaimRecord};
use k8s_openapi::api::core::v1::{Namespace, PersistentVolume, PersistentVolumeClaim};
use k8s_openapi::api::storage::v1::VolumeAttachment;
use kube::api::{Api, ListParams, ObjectMeta, PostParams};
use kube::{Resource, ResourceExt as _};
use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::kubernetes::Kubernetes;
use crate::wait::Progress;

/// Result for one volume that lacked an object.
#[derive(Debug, Default, Serialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Restored {
    pub(crate) volume: String,
    /// Claim as `namespace/name`.
    pub(crate) claim: Option<String>,
    /// Kinds of the objects that were created.
    pub(crate) created: Vec<String>,
    /// Nodes that lose their access, because Kubernetes would never detach them.
    pub(crate) detached: Vec<String>,
    /// Reason why an object is still missing.
    pub(crate) problem: Option<String>,
}

/// Objects that Kubernetes has.
struct Present<'a> {
    kubernetes: &'a Kubernetes,
    volumes: BTreeSet<String>,
    persistent: BTreeMap<String, PersistentVolume>,
    /// Names of the volumes that a PersistentVolume refers to.
    handles: BTreeSet<String>,
    /// Claims by namespace and name.
    claims: BTreeMap<(String, String), ExistingClaim>,
    /// PersistentVolume and node of each VolumeAttachment.
    attachments: BTreeSet<(String, String)>,
}

/// Claim that exists.
#[derive(Default)]
struct ExistingClaim {
    /// Name of its PersistentVolume; `None` while it has none.
    persistent: Option<String>,
    uid: Option<String>,
    is_deleted: bool,
}

/// Creates the missing objects of all volumes that have a record.
pub(crate) async fn run(client: &Client, kubernetes: &Kubernetes) -> anyhow::Result<Vec<Restored>> {
    let is_active = |volume: &Volume| volume.lifecycle == Lifecycle::Active;
    // The provisioner names its volumes pvc-UID.
    let had_claim = |volume: &Volume| is_of_claim(volume) || volume.name.as_str().starts_with("pvc-");
    if !client.volumes().all().await?.items.iter().any(|volume| is_active(volume) && had_claim(volume)) {
        return Ok(Vec::new());
    }
    let mut present = Present::read(kubernetes).await?;
    // Read after the objects: a volume whose object was deleted meanwhile is then no longer active.
    let mut volumes = client.volumes().all().await?.items;
    volumes.retain(|volume| is_active(volume) && had_claim(volume));
    // Of two volumes whose records name one claim, the newer had it last. The companions of shares come after
    // their volumes, without which the operator would delete them.
    volumes.sort_by_key(|volume| (is_companion(volume.name.as_str()), std::cmp::Reverse(volume.created)));
    let (mut all, mut progress) = (Vec::new(), Progress::new());
    for (index, volume) in volumes.iter().enumerate() {
        let mut result = Restored { volume: volume.name.to_string(), ..Restored::default() };
        result.problem = present.complete(volume, &mut result).await.err().map(|error| format!("{error:#}"));
        if result.problem.is_some() || !result.created.is_empty() {
            progress.show(&format!("restoring claims: {index} of {}", volumes.len()));
            all.push(result);
        }
    }
    all.sort_by(|one, other| one.volume.cmp(&other.volume));
    Ok(all)
}

fn is_of_claim(volume: &Volume) -> bool {
    !ClaimRecord::of(volume).is_plain || is_companion(volume.name.as_str())
}

impl<'a> Present<'a> {
    async fn read(kubernetes: &'a Kubernetes) -> anyhow::Result<Self> {
        let (volumes, persistent, handles, claims, attachments) = Default::default();
        let mut all = Self { kubernetes, volumes, persistent, handles, claims, attachments };
        each(kubernetes, |object: crds::Volume| all.volumes.extend([object.name_any()])).await?;
        each(kubernetes, |object: PersistentVolume| {
            all.handles.extend(handle(&object).map(str::to_owned));
            all.persistent
                .insert(object.name_any(), PersistentVolume { spec: object.spec, ..Default::default() });
        })
        .await?;
        each(kubernetes, |claim: PersistentVolumeClaim| {
            let key = (claim.namespace().unwrap_or_default(), claim.name_any());
            let (uid, is_deleted) = (claim.uid(), claim.metadata.deletion_timestamp.is_some());
            let persistent = claim.spec.and_then(|spec| spec.volume_name).filter(|name| !name.is_empty());
            all.claims.insert(key, ExistingClaim { persistent, uid, is_deleted });
        })
        .await?;
        each(kubernetes, |VolumeAttachment { spec, .. }| {
            all.attachments.extend(spec.source.persistent_volume_name.map(|name| (name, spec.node_name)));
        })
        .await?;
        Ok(all)
    }

    async fn complete(&mut self, volume: &Volume, result: &mut Restored) -> anyhow::Result<()> {
        let has_object = self.volumes.contains(volume.name.as_str());
        let Some(record) = volume.claim_record.as_ref().filter(|_| is_of_claim(volume)) else {
            ensure!(
                has_object,
                "the control plane has no record of its claim: apply a Volume of this name and a PersistentVolume for \
                 it, and adopt again"
            );
            return Ok(());
        };
        let ClaimRecord { volume: settings, binding, .. } =
            serde_json::from_str(record.as_str()).context("its record cannot be read")?;
        result.claim = binding.as_ref().map(|binding| format!("{}/{}", binding.namespace, binding.claim));
        if !has_object {
            let stays = |attachment: &Attachment| {
                let key = |binding: &Binding| (binding.name.clone(), attachment.node.to_string());
                binding.as_ref().is_some_and(|binding| self.attachments.contains(&key(binding)))
            };
            self.create(self.global(), &settings.object(volume, stays)?, result).await?;
            let gone = volume.attachments.wanted().into_iter().filter(|attachment| !stays(attachment));
            result.detached = gone.map(|attachment| attachment.node.to_string()).collect();
        }
        match binding {
            Some(binding) => self.bind(volume, &binding, result).await,
            None => Ok(()),
        }
    }

    /// Creates the PersistentVolume, and then the claim for which it is reserved.
    async fn bind(
        &mut self,
        volume: &Volume,
        binding: &Binding,
        result: &mut Restored,
    ) -> anyhow::Result<()> {
        let Binding { name, namespace, .. } = binding;
        let (mut persistent, mut claim) = binding.objects(volume)?;
        let ClaimRecord { claim_labels, claim_annotations, .. } = ClaimRecord::of(volume);
        (claim.metadata.labels, claim.metadata.annotations) = (Some(claim_labels), Some(claim_annotations));
        let reserved_for =
            |object: &PersistentVolume| object.spec.as_ref().and_then(|spec| spec.claim_ref.clone());
        match self.persistent.get(name) {
            Some(other) if handle(other) != Some(volume.name.as_str()) => {
                bail!("PersistentVolume {name} exists for other data")
            }
            // A PersistentVolume that has been bound since, or was given to another claim, is complete.
            Some(own) if reserved_for(own) != reserved_for(&persistent) => return Ok(()),
            None if self.handles.contains(volume.name.as_str()) => return Ok(()),
            _ => (),
        }
        let key = (namespace.clone(), binding.claim.clone());
        match self.claims.get(&key) {
            // Bound to this claim, the PersistentVolume would be reclaimed with it.
            Some(ExistingClaim { is_deleted: true, .. }) => {
                bail!("the claim is being deleted: adopt again when it is gone")
            }
            Some(ExistingClaim { persistent: Some(other), .. }) if other != name => bail!(
                "the claim exists, and has PersistentVolume {other}: if its data may go, stop what would create the \
                 claim again, delete the claim and adopt again"
            ),
            // A claim that was bound before stays lost unless the reference has its UID (`syncBoundClaim` in
            // Kubernetes, `pkg/controller/volume/persistentvolume/pv_controller.go`).
            Some(ExistingClaim { persistent: Some(_), uid, .. }) => {
                if let Some(reference) = persistent.spec.as_mut().and_then(|spec| spec.claim_ref.as_mut()) {
                    reference.uid.clone_from(uid);
                }
            }
            // Kubernetes binds a pending claim to the PersistentVolume that is reserved for it.
            Some(_) | None => (),
        }
        if !self.persistent.contains_key(name) {
            self.create(self.global(), &persistent, result).await?;
        }
        let own = ExistingClaim { persistent: Some(name.clone()), ..ExistingClaim::default() };
        if let Some(existing) = self.claims.get_mut(&key) {
            *existing = own;
            return Ok(());
        }
        let namespaces = self.global::<Namespace>();
        if self.kubernetes.ask("read a namespace", namespaces.get_opt(namespace)).await?.is_none() {
            let metadata = ObjectMeta { name: Some(namespace.clone()), ..ObjectMeta::default() };
            self.create(namespaces, &Namespace { metadata, ..Namespace::default() }, result).await?;
        }
        self.create(Api::namespaced(self.kubernetes.client.clone(), namespace), &claim, result).await?;
        self.claims.insert(key, own);
        Ok(())
    }

    fn global<K: Resource<DynamicType = ()>>(&self) -> Api<K> {
        Api::all(self.kubernetes.client.clone())
    }

    async fn create<K>(&self, api: Api<K>, object: &K, result: &mut Restored) -> anyhow::Result<()>
    where
        K: Resource<DynamicType = ()> + Clone + Debug + Serialize + DeserializeOwned,
    {
        let action = format!("create {} {}", K::kind(&()), object.name_any());
        self.kubernetes.ask(&action, api.create(&PostParams::default(), object)).await?;
        result.created.push(K::kind(&()).into_owned());
        Ok(())
    }
}

impl Restored {
    /// Returns the result in words.
    pub(crate) fn describe(&self) -> String {
        let list = |verb: &str, names: &[String]| {
            (!names.is_empty()).then(|| format!("{verb} {}", names.join(", ")))
        };
        let problem = self.problem.as_ref().map(|why| format!("incomplete: {why}"));
        let parts = [list("created", &self.created), list("detached from", &self.detached), problem];
        parts.into_iter().flatten().collect::<Vec<_>>().join("; ")
    }
}

/// Returns the first of the restored claims that Kubernetes has not bound, as `namespace/name`.
pub(crate) async fn first_unbound(
    kubernetes: &Kubernetes,
    restored: &[Restored],
) -> anyhow::Result<Option<String>> {
    let mut left: BTreeSet<_> = restored.iter().filter_map(|one| one.claim.clone()).collect();
    if !left.is_empty() {
        each(kubernetes, |claim: PersistentVolumeClaim| {
            if claim.status.as_ref().and_then(|status| status.phase.as_deref()) == Some("Bound") {
                left.remove(&format!("{}/{}", claim.namespace().unwrap_or_default(), claim.name_any()));
            }
        })
        .await?;
    }
    Ok(left.pop_first())
}

/// Hands every object of a kind to `visit`.
pub(crate) async fn each<K>(kubernetes: &Kubernetes, visit: impl FnMut(K)) -> anyhow::Result<()>
where
    K: Resource<DynamicType = ()> + Clone + Debug + DeserializeOwned,
{
    let api = Api::all(kubernetes.client.clone());
    Ok(kubernetes.visit(&api, &K::plural(&()), ListParams::default(), visit).await?)
}

/// Returns the name of the volume behind a PersistentVolume of the driver.
fn handle(object: &PersistentVolume) -> Option<&str> {
    let source = object.spec.as_ref()?.csi.as_ref().filter(|source| source.driver == GROUP)?;
    Some(&source.volume_handle)
}
