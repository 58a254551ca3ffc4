//! Changes that the page makes.
//!
//! [`Plan::of`] checks a form against the monitor, and [`Plan::run`] makes the requests with the user's own
//! clients. A form names its object by id. The monitor may lag, so each change reads the object again, checks
//! that it stands for that id, and has the object's UID as a precondition.
//!
//! A claim owns its volume: growth, snapshots and deletion go through the claim, or Kubernetes would be left
//! with a wrong size or a PersistentVolume without data.

use axum::http::StatusCode;
use basalt_client::ClientError;
use basalt_crds::{Size, SizeError, format_bytes, is_object_name};
use basalt_model::{
    Bytes, Drain, FormerSpec, InvalidName, Mutation, Node, Replication, Snapshot, Volume, VolumeId,
    VolumeName, VolumeState,
};
use kube::ResourceExt as _;
use kube::api::{
    Api, DeleteParams, DynamicObject, ListParams, Patch, PatchParams, PostParams, Preconditions,
};
use serde_json::{Value, json};

use super::Clients;
use super::query::{Query, link};
use super::volumes::pods;
use super::widgets::{node_address, volume_address};
use crate::kubernetes::{DRIVER, Kind, api_words, text};
use crate::monitor::State;
use crate::words::size;

/// Name under which Kubernetes records the page's changes.
const FIELD_MANAGER: &str = "kubectl-basalt";
/// Annotation of the VolumeSnapshotClass that a driver uses by default.
const DEFAULT_CLASS: &str = "snapshot.storage.kubernetes.io/is-default-class";

/// Object of an action.
pub(super) enum Subject<'a> {
    Volume(&'a Volume),
    Snapshot(&'a Snapshot),
    Node(&'a Node),
    Deleted(Deleted<'a>),
}

/// Volume or snapshot that is in the trash or released.
pub(super) struct Deleted<'a> {
    id: VolumeId,
    pub(super) name: &'a str,
    pub(super) size: Bytes,
    pub(super) snapshot_of: Option<&'a VolumeName>,
    former: Option<FormerSpec>,
    pub(super) is_in_trash: bool,
}

/// Checked action.
pub(super) struct Plan {
    change: Change,
    /// Address of the page that shows the result.
    next: String,
}

/// Result of an action.
pub(super) struct Done {
    pub(super) notice: String,
    pub(super) next: String,
}

enum Change {
    Volume(VolumeKey, VolumeChange),
    DeleteSnapshot { id: VolumeId, name: String },
    Create { kind: Kind, name: String, spec: Value },
    ControlPlane { mutations: Vec<Mutation>, notice: String },
}

struct VolumeKey {
    id: VolumeId,
    name: String,
    /// Name of its PersistentVolume, if it has one. The CSI driver gives both the same name.
    persistent_volume: String,
    /// Name that the user saw and may have confirmed.
    title: String,
}

enum VolumeChange {
    Snapshot(String),
    Grow(u64),
    Replicas { count: u8, is_confirmed: bool },
    Delete,
}

/// Object as it was just read, with its API.
struct Found {
    api: Api<DynamicObject>,
    object: DynamicObject,
}

#[derive(Debug, thiserror::Error)]
pub(super) enum ActionError {
    #[error("There is no such action.")]
    NoSuchAction,
    #[error("The object of this action does not exist any more.")]
    Gone,
    #[error("Nothing was changed: type {0} to confirm.")]
    Unconfirmed(String),
    #[error("{0:?} cannot be a name: use lower-case letters, digits, dashes and dots.")]
    NotAName(String),
    #[error(transparent)]
    Name(#[from] InvalidName),
    #[error("The name {0} is taken: choose another one.")]
    NameTaken(String),
    #[error(transparent)]
    Size(#[from] SizeError),
    #[error("The volume has {} already, and cannot shrink: ask for more.", size(*.0))]
    NotLarger(Bytes),
    #[error("Choose one of the options.")]
    NoChoice,
    #[error("The volume is in use by {0}: stop that first.")]
    InUse(String),
    #[error("The volume belongs to the PersistentVolume {0}, which has no claim: delete that instead.")]
    Unclaimed(String),
    #[error(
        "The claims are not known, so the right object cannot be chosen: check that you may watch PersistentVolumes."
    )]
    ClaimsUnknown,
    #[error("The volume's claim has just changed: open its page again.")]
    ClaimChanged,
    #[error(
        "No {0} object stands for this data: `kubectl basalt adopt` gives a re-created object its data back."
    )]
    NoObject(&'static str),
    #[error(
        "The control plane is too old to say how the volume was made: restore it as docs/guide/deletion.md describes."
    )]
    FormerSpecUnknown,
    #[error("Kubernetes has not made the change: {}", api_words(.0))]
    Kubernetes(#[from] kube::Error),
    #[error("The control plane has not confirmed the change: {}", basalt_telemetry::sentence(.0))]
    ControlPlane(#[from] ClientError),
    #[error("There was no answer in time. The change may have been made: look before you repeat it.")]
    Timeout,
}

impl ActionError {
    pub(super) fn status(&self) -> StatusCode {
        match self {
            Self::Kubernetes(kube::Error::Api(status)) if status.code == 403 => StatusCode::FORBIDDEN,
            Self::Timeout => StatusCode::GATEWAY_TIMEOUT,
            _ => StatusCode::UNPROCESSABLE_ENTITY,
        }
    }
}

impl<'a> Subject<'a> {
    /// Finds the object that a query names: a node by name, all else by id.
    pub(super) fn of(state: &'a State, query: &Query) -> Result<Self, ActionError> {
        let (records, on) = (&state.records, query.get("on"));
        if query.get("do").ends_with("drain") {
            return records.node(on).map(Self::Node).ok_or(ActionError::Gone);
        }
        let id = on.parse().map_err(|_| ActionError::Gone)?;
        let deleted = |name, size, snapshot_of, former, is_in_trash| {
            Self::Deleted(Deleted { id, name, size, snapshot_of, former, is_in_trash })
        };
        Ok(match (records.volumes.get(id), records.snapshots.get(id)) {
            (Some(it), _) if it.state == VolumeState::Released => {
                let former = FormerSpec {
                    replicas: it.spec.replicas,
                    thin: it.spec.thin,
                    encrypted: it.spec.encrypted,
                };
                deleted(it.name.as_str(), it.size, None, Some(former), false)
            }
            (_, Some(it)) if it.state == VolumeState::Released => {
                deleted(it.name.as_str(), it.size, Some(&it.volume), None, false)
            }
            (Some(volume), _) => Self::Volume(volume),
            (_, Some(snapshot)) => Self::Snapshot(snapshot),
            (None, None) => {
                let it = state
                    .trash
                    .iter()
                    .find(|item| item.id == id && !item.purging)
                    .ok_or(ActionError::Gone)?;
                deleted(&it.name, it.size, it.snapshot_of.as_ref(), it.former, true)
            }
        })
    }
}

impl Plan {
    pub(super) fn of(state: &State, query: &Query, form: &Query) -> Result<Self, ActionError> {
        let action = query.get("do");
        let (change, next) = match (action, Subject::of(state, query)?) {
            ("move", Subject::Volume(volume)) => {
                let to = Some(form.get("to")).filter(|node| !node.is_empty()).map(str::parse).transpose()?;
                let mutations = vec![Mutation::MoveTarget { name: volume.name.clone(), to }];
                (
                    Change::ControlPlane { mutations, notice: "The target is moving.".into() },
                    volume_address(volume),
                )
            }
            ("scrub", Subject::Volume(volume)) => {
                let mutations = vec![Mutation::ScrubVolume { name: volume.name.clone() }];
                let notice = "The scrub is requested.".into();
                (Change::ControlPlane { mutations, notice }, volume_address(volume))
            }
            (_, Subject::Volume(volume)) => {
                let next = if action == "delete" { "volumes".to_owned() } else { volume_address(volume) };
                (change_volume(state, volume, action, form)?, next)
            }
            (_, Subject::Node(node)) => (drain(node, action, form)?, node_address(node.name.as_str())),
            ("delete-snapshot", Subject::Snapshot(snapshot)) => {
                confirm(form, snapshot.name.as_str())?;
                (
                    Change::DeleteSnapshot { id: snapshot.id, name: snapshot.name.to_string() },
                    "snapshots".into(),
                )
            }
            ("purge", Subject::Deleted(Deleted { id, name, is_in_trash: true, .. })) => {
                confirm(form, name)?;
                let mutations = vec![Mutation::PurgeTrash { id: Some(id) }];
                (
                    Change::ControlPlane { mutations, notice: format!("{name} is being purged.") },
                    "trash".into(),
                )
            }
            ("restore", Subject::Deleted(deleted)) => restore(&deleted, new_name(form)?)?,
            _ => return Err(ActionError::NoSuchAction),
        };
        Ok(Self { change, next })
    }

    pub(super) async fn run(self, clients: &Clients) -> Result<Done, ActionError> {
        let kube = &clients.kubernetes;
        let notice = match self.change {
            Change::Volume(key, change) => run_on_volume(kube, &key, change).await?,
            Change::DeleteSnapshot { id, name } => delete_snapshot(kube, id, &name).await?,
            Change::Create { kind, name, spec } => create(kube, kind, None, &name, &spec).await?,
            Change::ControlPlane { mutations, notice } => {
                for mutation in &mutations {
                    clients.control_plane.change_once(mutation).await?;
                }
                notice
            }
        };
        Ok(Done { notice, next: self.next })
    }
}

fn confirm(form: &Query, name: &str) -> Result<(), ActionError> {
    let typed = form.get("confirm");
    if !typed.is_empty() && typed == name { Ok(()) } else { Err(ActionError::Unconfirmed(name.to_owned())) }
}

fn new_name(form: &Query) -> Result<String, ActionError> {
    let name = form.get("name").to_owned();
    if is_object_name(&name) { Ok(name) } else { Err(ActionError::NotAName(name)) }
}

fn change_volume(state: &State, volume: &Volume, action: &str, form: &Query) -> Result<Change, ActionError> {
    let title = state.title(volume);
    let change = match action {
        "snapshot" => VolumeChange::Snapshot(new_name(form)?),
        "grow" => match Size::Text(form.get("size").to_owned()).bytes()? {
            bytes if bytes > volume.size.0 => VolumeChange::Grow(bytes),
            _ => return Err(ActionError::NotLarger(volume.size)),
        },
        "replicas" => {
            let count =
                form.get("replicas").parse().ok().filter(|it| (1..=Replication::COUNT_MAX).contains(it));
            VolumeChange::Replicas {
                count: count.ok_or(ActionError::NoChoice)?,
                is_confirmed: confirm(form, title).is_ok(),
            }
        }
        "delete" => {
            confirm(form, title)?;
            // Kubernetes would accept the deletion, and carry it out whenever the pod restarts.
            let pod = pods(state, volume).next().map(|pod| format!("pod {}", pod.name));
            let node = volume.attachments.attached.first().map(|it| format!("a pod on node {}", it.node));
            if let Some(user) = pod.or(node) {
                return Err(ActionError::InUse(user));
            }
            VolumeChange::Delete
        }
        _ => return Err(ActionError::NoSuchAction),
    };
    if !state.objects.bindings.is_loaded {
        return Err(ActionError::ClaimsUnknown);
    }
    let name = volume.name.to_string();
    let persistent_volume = state.claims(volume).next().map_or(&name, |it| &it.persistent_volume).clone();
    Ok(Change::Volume(VolumeKey { id: volume.id, name, persistent_volume, title: title.to_owned() }, change))
}

fn drain(node: &Node, action: &str, form: &Query) -> Result<Change, ActionError> {
    let (drains, active, notice) = match (action, form.get("scope")) {
        ("undrain", _) => (Vec::from_iter(node.drains.iter().cloned()), false, "The drain has ended."),
        ("drain", scope) => {
            let drain = match scope {
                "targets" => Drain::Targets,
                "node" => Drain::Node,
                _ => Drain::Pool(scope.strip_prefix("pool/").ok_or(ActionError::NoChoice)?.parse()?),
            };
            (vec![drain], true, "The drain has begun.")
        }
        _ => return Err(ActionError::NoSuchAction),
    };
    let mutations =
        drains.into_iter().map(|drain| Mutation::SetDrain { node: node.name.clone(), drain, active });
    Ok(Change::ControlPlane { mutations: mutations.collect(), notice: notice.to_owned() })
}

fn restore(deleted: &Deleted<'_>, name: String) -> Result<(Change, String), ActionError> {
    // Data that was retained once stays so.
    let policy = if deleted.is_in_trash { "Delete" } else { "Retain" };
    let (kind, page, spec) = match (deleted.snapshot_of, deleted.former) {
        (Some(volume), _) => (
            Kind::SNAPSHOT,
            "snapshots",
            json!({"snapshotId": deleted.id, "volume": volume, "reclaimPolicy": policy}),
        ),
        (None, Some(FormerSpec { replicas, thin, encrypted })) => {
            let mut spec = json!({
                "volumeId": deleted.id, "size": format_bytes(deleted.size.0), "replicas": replicas, "thin": thin,
                "reclaimPolicy": policy,
            });
            if encrypted {
                spec["encrypted"] = json!(true);
            }
            (Kind::VOLUME, "volumes", spec)
        }
        (None, None) => return Err(ActionError::FormerSpecUnknown),
    };
    let next = link(page, &[("q", &name)]);
    Ok((Change::Create { kind, name, spec }, next))
}

async fn run_on_volume(
    kube: &kube::Client,
    key: &VolumeKey,
    change: VolumeChange,
) -> Result<String, ActionError> {
    let volume = Found::owner_of(kube, Kind::VOLUME, &key.name, "volumeId", key.id).await?;
    let claim = claim_of(kube, key).await?;
    if claim.as_ref().is_some_and(|claim| claim.name() != key.title) {
        return Err(ActionError::ClaimChanged);
    }
    match (change, claim) {
        (VolumeChange::Replicas { count, is_confirmed }, _) => {
            if !is_confirmed && volume.object.data["spec"]["replicas"].as_u64() > Some(count.into()) {
                return Err(ActionError::Unconfirmed(key.title.clone()));
            }
            volume.patch(json!({"replicas": count})).await?;
            Ok(format!("The replica count of Volume {} is set to {count}.", key.name))
        }
        (VolumeChange::Grow(bytes), Some(claim)) => {
            claim.patch(json!({"resources": {"requests": {"storage": format_bytes(bytes)}}})).await?;
            Ok(format!("Claim {} asks for {}.", key.title, size(Bytes(bytes))))
        }
        (VolumeChange::Grow(bytes), None) => {
            volume.patch(json!({"size": format_bytes(bytes)})).await?;
            Ok(format!("Volume {} asks for {}.", key.name, size(Bytes(bytes))))
        }
        (VolumeChange::Snapshot(name), claim) => {
            if let Some(Found { object: claim, .. }) = claim
                && let Some(class) = snapshot_class(kube).await?
            {
                let source = json!({"persistentVolumeClaimName": claim.name_any()});
                let spec = json!({"volumeSnapshotClassName": class, "source": source});
                return create(kube, Kind::CLAIM_SNAPSHOT, claim.namespace().as_deref(), &name, &spec).await;
            }
            create(kube, Kind::SNAPSHOT, None, &name, &json!({"volume": key.name})).await
        }
        (VolumeChange::Delete, Some(claim)) => claim.delete("Claim").await,
        (VolumeChange::Delete, None) => {
            // A PersistentVolume without a claim may have any name.
            let all = list(kube, Kind::PERSISTENT_VOLUME).await?;
            match all.iter().find(|object| key.is_handle_of(object)) {
                Some(unclaimed) => Err(ActionError::Unclaimed(unclaimed.name_any())),
                None => volume.delete("Volume").await,
            }
        }
    }
}

impl VolumeKey {
    fn is_handle_of(&self, persistent_volume: &DynamicObject) -> bool {
        let source = &persistent_volume.data["spec"]["csi"];
        source["driver"] == DRIVER && source["volumeHandle"] == self.name
    }
}

/// Returns the claim that is bound to the volume's PersistentVolume.
async fn claim_of(kube: &kube::Client, key: &VolumeKey) -> Result<Option<Found>, ActionError> {
    let found = Found::read(kube, Kind::PERSISTENT_VOLUME, None, &key.persistent_volume).await?;
    let Some(found) = found.filter(|found| key.is_handle_of(&found.object)) else { return Ok(None) };
    let claim = Found::referred(kube, Kind::CLAIM, &found.object.data["spec"]["claimRef"]).await?;
    Ok(claim.filter(|claim| claim.object.data["spec"]["volumeName"] == key.persistent_volume))
}

/// Returns Basalt's default VolumeSnapshotClass, or else its first one.
async fn snapshot_class(kube: &kube::Client) -> Result<Option<String>, ActionError> {
    let classes = list(kube, Kind::SNAPSHOT_CLASS).await?;
    let ours = classes.iter().filter(|class| class.data["driver"] == DRIVER);
    let class = ours.min_by_key(|class| class.annotations().get(DEFAULT_CLASS).is_none_or(|it| it != "true"));
    Ok(class.map(|class| class.name_any()))
}

async fn delete_snapshot(kube: &kube::Client, id: VolumeId, name: &str) -> Result<String, ActionError> {
    let snapshot = Found::owner_of(kube, Kind::SNAPSHOT, name, "snapshotId", id).await?;
    for content in list(kube, Kind::SNAPSHOT_CONTENT).await? {
        let (spec, status) = (&content.data["spec"], &content.data["status"]);
        if spec["driver"] == DRIVER
            && (status["snapshotHandle"] == name || spec["source"]["snapshotHandle"] == name)
            && let Some(owner) =
                Found::referred(kube, Kind::CLAIM_SNAPSHOT, &spec["volumeSnapshotRef"]).await?
            // A content may ask for a VolumeSnapshot that belongs to another one.
            && owner.object.data["status"]["boundVolumeSnapshotContentName"] == content.name_any()
        {
            return owner.delete("VolumeSnapshot").await;
        }
    }
    snapshot.delete("Snapshot").await
}

/// Lists a kind. Without its definition there are no objects.
async fn list(kube: &kube::Client, kind: Kind) -> Result<Vec<DynamicObject>, ActionError> {
    match kind.api(kube, None).list(&ListParams::default()).await {
        Err(kube::Error::Api(status)) if status.code == 404 => Ok(Vec::new()),
        other => Ok(other?.items),
    }
}

async fn create(
    kube: &kube::Client,
    kind: Kind,
    namespace: Option<&str>,
    name: &str,
    spec: &Value,
) -> Result<String, ActionError> {
    let object = DynamicObject::new(name, &kind.resource()).data(json!({"spec": spec}));
    let parameters = PostParams { field_manager: Some(FIELD_MANAGER.to_owned()), ..PostParams::default() };
    let api = kind.api(kube, namespace);
    match api.create(&parameters, &object).await {
        Err(kube::Error::Api(status)) if status.code == 409 => Err(ActionError::NameTaken(name.to_owned())),
        other => Ok(format!("{} {} is created.", kind.name, Found { api, object: other? }.name())),
    }
}

impl Found {
    async fn read(
        kube: &kube::Client,
        kind: Kind,
        namespace: Option<&str>,
        name: &str,
    ) -> kube::Result<Option<Self>> {
        let api = kind.api(kube, namespace);
        Ok(api.get_opt(name).await?.map(|object| Self { api, object }))
    }

    /// Reads the object that stands for the data with this id, which a field of its status has.
    async fn owner_of(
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
    fn name(&self) -> String {
        let namespace = self.object.namespace().map(|namespace| namespace + "/");
        namespace.unwrap_or_default() + &self.object.name_any()
    }

    async fn patch(&self, spec: Value) -> kube::Result<()> {
        // The UID cannot change, so the apiserver refuses the patch if the name has a new object.
        let patch = Patch::Merge(json!({"metadata": {"uid": self.object.uid()}, "spec": spec}));
        let parameters =
            PatchParams { field_manager: Some(FIELD_MANAGER.to_owned()), ..PatchParams::default() };
        self.api.patch(&self.object.name_any(), &parameters, &patch).await.map(drop)
    }

    async fn delete(&self, noun: &str) -> Result<String, ActionError> {
        let preconditions = Preconditions { uid: self.object.uid(), resource_version: None };
        self.api
            .delete(&self.object.name_any(), &DeleteParams::default().preconditions(preconditions))
            .await?;
        Ok(format!("{noun} {} is being deleted.", self.name()))
    }
}
