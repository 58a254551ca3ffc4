//! Volumes by their claims. Only Kubernetes knows the claims: a bound PersistentVolume names its claim, and
//! its CSI handle is the name of the volume.

use std::collections::BTreeMap;
use std::time::Duration;

use anyhow::{Context as _, anyhow, bail};
use basalt_model::{Volume, VolumeId, VolumeState, former_name};
use basalt_plan::saved_settings::lasting;
use basalt_problems::Finding;
use k8s_openapi::api::core::v1::{PersistentVolume, PersistentVolumeClaim};
use kube::api::{Api, ListParams};
use serde_json::{Value, json};

use crate::kubernetes::{KubeError, Kubernetes, object_name};
use crate::output::Format;
use crate::output::NotFound;
use crate::settings::Settings;
use crate::{document, wording};

/// Time for reading claims that only messages need. After it, messages go without them.
const LEARN_TIMEOUT: Duration = Duration::from_secs(3);

/// Names by which users know volumes.
#[derive(Debug, Default)]
pub(crate) struct Claims {
    /// Claims as `namespace/name`, by the name of their volume.
    bound: BTreeMap<String, String>,
    /// Names of reverted volumes, by the ids of the content that they had before.
    replaced: BTreeMap<VolumeId, String>,
}

impl Claims {
    /// Reads all claims that are bound to Basalt's volumes.
    pub(crate) async fn read(kubernetes: &Kubernetes) -> Result<Self, KubeError> {
        let (mut claims, api) = (BTreeMap::new(), Api::all(kubernetes.client.clone()));
        let add = |volume: PersistentVolume| claims.extend(binding(&volume));
        kubernetes.visit(&api, "persistentvolumes", ListParams::default(), add).await?;
        Ok(Self::new(claims))
    }

    /// Reads at least the claim of one volume. A provisioned PersistentVolume has the name of its volume, so
    /// only other volumes need the list of all.
    async fn read_for(kubernetes: &Kubernetes, volume: &str) -> Result<Self, KubeError> {
        if object_name(volume).is_ok() {
            let api = Api::<PersistentVolume>::all(kubernetes.client.clone());
            let namesake = match kubernetes.ask("read a PersistentVolume", api.get_opt(volume)).await {
                Err(KubeError::Forbidden { .. }) => None,
                answer => answer?,
            };
            if let Some(claims) = namesake.and_then(|found| Self::if_bound_to(&found, volume)) {
                return Ok(claims);
            }
        }
        Self::read(kubernetes).await
    }

    /// Returns the claim of a PersistentVolume, if that stands for this volume.
    fn if_bound_to(persistent: &PersistentVolume, volume: &str) -> Option<Self> {
        binding(persistent).filter(|(handle, _)| handle == volume).map(|pair| Self::new([pair].into()))
    }

    /// Takes claims by the name of their volume. From now on, messages name them.
    pub(crate) fn new(claims: BTreeMap<String, String>) -> Self {
        for (volume, claim) in &claims {
            wording::remember(volume, format!("claim {claim}"));
        }
        Self { bound: claims, replaced: BTreeMap::new() }
    }

    /// Adds the content that reverts of these volumes have replaced. Adopted content is a volume of its own.
    pub(crate) fn with_replaced(mut self, volumes: &[Volume]) -> Self {
        for volume in volumes.iter().filter(|volume| volume.state != VolumeState::Released) {
            let earlier = volume.reverts.iter().flat_map(|reverts| &reverts.earlier).copied();
            for id in earlier.chain(volume.kept()) {
                wording::remember(
                    former_name(id).as_str(),
                    format!("replaced content of {}", self.title(volume)),
                );
                self.replaced.insert(id, volume.name.to_string());
            }
        }
        self
    }

    /// Returns the volume that had this content before a revert.
    pub(crate) fn replaced_in(&self, id: VolumeId, name: &str) -> Option<&str> {
        self.replaced.get(&id).filter(|_| name == former_name(id).as_str()).map(String::as_str)
    }

    /// Describes content that a revert has replaced, by the claim or else the name of its volume.
    pub(crate) fn replaced_title(&self, id: VolumeId, name: &str) -> Option<String> {
        let volume = self.replaced_in(id, name)?;
        Some(format!("{} (replaced content)", self.named(volume).unwrap_or(volume)))
    }

    /// Returns the claim of a volume, or the description of replaced content.
    pub(crate) fn owner(&self, volume: &Volume) -> Option<String> {
        self.of(volume).map(str::to_owned).or_else(|| self.replaced_title(volume.id, volume.name.as_str()))
    }

    /// Returns the name by which users know a volume.
    pub(crate) fn title(&self, volume: &Volume) -> String {
        self.owner(volume).unwrap_or_else(|| volume.name.to_string())
    }

    /// Reads the claims for a list that is useful without them.
    pub(crate) async fn if_known(settings: &Settings) -> Self {
        settings.read_optional("claims", Self::read).await
    }

    /// Returns the claim of the volume with this name.
    pub(crate) fn named(&self, volume: &str) -> Option<&str> {
        self.bound.get(volume).map(String::as_str)
    }

    /// Returns each volume's name with its claim.
    pub(crate) fn pairs(&self) -> impl Iterator<Item = (&str, &str)> {
        self.bound.iter().map(|(volume, claim)| (volume.as_str(), claim.as_str()))
    }

    /// Returns the claim of a volume. A released volume has none: its name may belong to another one.
    pub(crate) fn of(&self, volume: &Volume) -> Option<&str> {
        self.named(volume.name.as_str()).filter(|_| volume.state != VolumeState::Released)
    }

    /// Returns the document of a volume, with its claim.
    pub(crate) fn document(&self, volume: &Volume) -> Value {
        let mut document = document::volume(volume);
        document["claim"] = field(self.of(volume));
        if let Some(name) = self.replaced_in(volume.id, volume.name.as_str()) {
            document["replacedContentOf"] = json!({ "volume": name, "claim": field(self.named(name)) });
        }
        document
    }

    /// Returns a line for the JSON of `status`. The claim goes last, because scripts read the start.
    pub(crate) fn annotate(&self, finding: &Finding) -> String {
        let line = finding.line();
        match finding.subject.volume().and_then(|name| self.named(name)) {
            Some(claim) => format!("{line} (claim {claim})"),
            None => line,
        }
    }
}

/// Returns true for `NAMESPACE/`, which stands for all claims of a namespace.
pub(crate) fn is_namespace(name: &str) -> bool {
    name.find('/').is_some_and(|at| at + 1 == name.len())
}

/// Returns a claim as a field of a document.
pub(crate) fn field(claim: Option<&str>) -> Value {
    let parts = claim.and_then(|claim| claim.split_once('/'));
    parts.map_or(Value::Null, |(namespace, name)| json!({ "namespace": namespace, "name": name }))
}

/// Returns true for the spec of a claim or PersistentVolume that nodes mount by NFS.
pub(crate) fn is_share(spec: &Value) -> bool {
    let mut modes = spec["accessModes"].as_array().into_iter().flatten();
    spec["volumeMode"] != "Block" && modes.any(|mode| mode == "ReadWriteMany")
}

/// Refuses the spec of a claim that no node could mount under its class.
pub(crate) fn check_share(spec: &Value, class: &Value) -> anyhow::Result<()> {
    if is_share(spec) && class["parameters"]["authentication"].as_str().is_some_and(|word| word != "auto") {
        bail!("the class requires authentication, which NFS lacks: give another --class or --access-mode");
    }
    Ok(())
}

/// Returns the names of the claims that a pod uses. One that is not scheduled uses none yet.
pub(crate) fn used_by(pod: &Value) -> impl Iterator<Item = String> {
    let volumes = pod["spec"]["volumes"].as_array().filter(|_| pod["spec"]["nodeName"].is_string());
    volumes.into_iter().flatten().filter_map(|volume| match volume["ephemeral"].is_object() {
        // Kubernetes names it so (its manual, "Ephemeral Volumes", "PersistentVolumeClaim naming").
        true => Some(format!("{}-{}", pod["metadata"]["name"].as_str()?, volume["name"].as_str()?)),
        false => volume["persistentVolumeClaim"]["claimName"].as_str().map(str::to_owned),
    })
}

/// Returns the refusal of a claim that these pods use.
pub(crate) fn in_use(users: &[String]) -> String {
    format!(
        "pods use the claim ({}): scale their workload to 0, and delete those that stay; first make sure \
         that no StatefulSet's `whenScaled: Delete` then deletes the claim",
        users.join(", ")
    )
}

/// Returns the metadata for a claim that takes the place of this one.
pub(crate) fn lasting_metadata(claim: &Value) -> Value {
    let metadata = &claim["metadata"];
    let annotations = serde_json::from_value(metadata["annotations"].clone()).unwrap_or_default();
    json!({
        "name": metadata["name"], "labels": metadata["labels"], "annotations": lasting(annotations),
        "ownerReferences": metadata["ownerReferences"],
    })
}

/// Returns the name of the volume that the user means: `name` itself, or the volume of `namespace/claim`.
pub(crate) async fn resolve(settings: &Settings, name: &str) -> anyhow::Result<String> {
    let (volume, claims) = find(settings, name).await?;
    if claims.is_none() {
        learn_of(settings, Some(&volume)).await;
    }
    Ok(volume)
}

/// Reads the claims for the messages of a command that works without them, and so reports no failure.
pub(crate) async fn learn(settings: &Settings) {
    learn_of(settings, None).await;
}

/// Reads the claim of one volume, or all claims. Output for programs has no messages that need them.
async fn learn_of(settings: &Settings, volume: Option<&str>) {
    if settings.format == Format::Table && settings.uses_kubernetes() {
        let read = async {
            let kubernetes = settings.kubernetes().await?;
            anyhow::Ok(match volume {
                Some(volume) => Claims::read_for(&kubernetes, volume).await?,
                None => Claims::read(&kubernetes).await?,
            })
        };
        drop(tokio::time::timeout(LEARN_TIMEOUT, Box::pin(read)).await);
    }
}

/// Resolves a name as [`resolve`] does, and returns the volume's claim with it.
pub(crate) async fn resolve_with_claim(settings: &Settings, name: &str) -> anyhow::Result<(String, Claims)> {
    match find(settings, name).await? {
        (volume, Some(claims)) => Ok((volume, claims)),
        (volume, None) => Ok((volume, Claims::if_known(settings).await)),
    }
}

async fn find(settings: &Settings, name: &str) -> anyhow::Result<(String, Option<Claims>)> {
    let Some((namespace, claim)) = name.split_once('/') else { return Ok((name.to_owned(), None)) };
    let checked = object_name(namespace).and(object_name(claim));
    checked.map_err(|why| anyhow!("{name} is not NAMESPACE/CLAIM: {why}"))?;
    let kubernetes = settings.kubernetes().await?;
    if settings.is_direct() {
        crate::same_cluster::check(&settings.client().await?, settings).await?;
    }
    let claims = Api::<PersistentVolumeClaim>::namespaced(kubernetes.client.clone(), namespace);
    let object = kubernetes.ask(&format!("read claim {name}"), claims.get_opt(claim)).await?;
    let object = object
        .with_context(|| NotFound(format!("there is no claim {name}; `kubectl get pvc -A` lists them")))?;
    let unbound = || {
        NotFound(format!("claim {name} is not bound; `kubectl -n {namespace} describe pvc {claim}` says why"))
    };
    let bound_to = object.spec.and_then(|spec| spec.volume_name).with_context(unbound)?;
    let volumes = Api::<PersistentVolume>::all(kubernetes.client.clone());
    let volume =
        kubernetes.ask(&format!("read the volume of claim {name}"), volumes.get_opt(&bound_to)).await?;
    let volume = volume.with_context(unbound)?;
    if handle(&volume).is_none() {
        bail!("claim {name} is not on Basalt: its PersistentVolume {bound_to} belongs to another driver");
    }
    // A claim may ask for a PersistentVolume that belongs to another claim.
    let (handle, claim) = binding(&volume).filter(|(_, claim)| claim == name).with_context(unbound)?;
    Ok((handle.clone(), Some(Claims::new([(handle, claim)].into()))))
}

fn handle(volume: &PersistentVolume) -> Option<&str> {
    let source = volume.spec.as_ref()?.csi.as_ref()?;
    (source.driver == basalt_crds::GROUP).then_some(&source.volume_handle)
}

/// Returns the volume and the claim of a bound PersistentVolume of Basalt.
fn binding(volume: &PersistentVolume) -> Option<(String, String)> {
    // The reference stays after the claim is deleted.
    volume.status.as_ref()?.phase.as_ref().filter(|phase| *phase == "Bound")?;
    let claim = volume.spec.as_ref()?.claim_ref.as_ref()?;
    Some((handle(volume)?.to_owned(), format!("{}/{}", claim.namespace.as_ref()?, claim.name.as_ref()?)))
}

#[cfg(test)]
mod tests {
    use basalt_problems::Subject;

    use super::*;
    use crate::document::tests::a_volume;

    #[test]
    fn a_claim_stands_beside_its_volume_unless_that_is_released() {
        let claims = Claims::new([("data".to_owned(), "shop/db".to_owned())].into());
        assert_eq!(claims.document(&a_volume())["claim"], json!({ "namespace": "shop", "name": "db" }));
        assert_eq!(claims.of(&Volume { state: VolumeState::Released, ..a_volume() }), None);
        let line = |noun| claims.annotate(&Finding::new(&Subject::new(noun, "data"), "A", "b"));
        assert_eq!(line("volume"), "volume data: A: b (claim shop/db)");
        assert_eq!(line("snapshot"), "snapshot data: A: b");
    }

    #[test]
    fn replaced_content_names_its_volume_until_it_is_adopted() {
        let (mut volume, id) = (a_volume(), VolumeId::from_random(99));
        let last = volume.next_revert(basalt_model::RevertAction::Undo);
        volume.reverts = Some(basalt_model::Reverts { last, kept: Some(id), history: id, earlier: vec![id] });
        let former = Volume { id, name: former_name(id), ..a_volume() };
        let claims = Claims::new([("data".to_owned(), "shop/db".to_owned())].into()).with_replaced(&[volume]);
        assert_eq!(claims.title(&former), "shop/db (replaced content)");
        assert_eq!(claims.document(&former)["replacedContentOf"]["volume"], "data");
        let line = wording::with_claims(&format!("volume {}: lost", former.name));
        assert!(line.ends_with(" (replaced content of shop/db): lost"), "{line}");
        assert_eq!(claims.title(&Volume { name: "own".parse().unwrap(), ..former }), "own");
    }

    #[test]
    fn only_one_final_slash_names_a_namespace() {
        assert_eq!(["shop/", "shop", "shop/db", "shop/db/"].map(is_namespace), [true, false, false, false]);
    }

    #[test]
    fn a_persistent_volume_with_the_name_of_a_volume_may_stand_for_another() {
        let csi = json!({"driver": basalt_crds::GROUP, "volumeHandle": "data"});
        let spec = json!({"csi": csi, "claimRef": {"namespace": "shop", "name": "db"}});
        let object = json!({"metadata": {"name": "logs"}, "spec": spec, "status": {"phase": "Bound"}});
        let persistent: PersistentVolume = serde_json::from_value(object).unwrap();
        assert_eq!(Claims::if_bound_to(&persistent, "data").unwrap().named("data"), Some("shop/db"));
        assert!(Claims::if_bound_to(&persistent, "logs").is_none());
    }
}
