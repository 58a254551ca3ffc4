//! Kinds of objects that the operator reconciles, with the queries that each needs.

use std::fmt::Debug;
use std::future::Future;

use basalt_crds::{
    CLAIM_ANNOTATION, Snapshot, SnapshotStatus, StorageNode, StorageNodeStatus, Volume, VolumeStatus,
};
use basalt_model::{Lifecycle, NodeName, SnapshotName, VolumeId, VolumeName};
use basalt_plan::claim_record::ClaimRecord;
use basalt_plan::{
    Definition, Intent, ObservedNode, ObservedSnapshot, ObservedTrash, ObservedVolume, Plan, Progress,
    Removal, Seen, plan_snapshot, plan_storage_node, plan_volume,
};
use k8s_openapi::jiff::Timestamp;
use kube::{Resource, ResourceExt as _};
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::Value;

use crate::control_plane::{ControlPlane, ControlPlaneError};
use crate::proofs::ProofReader;

/// A kind of object that the operator reconciles.
pub trait Managed:
    Resource<DynamicType = (), Scope = kube::core::ClusterResourceScope>
    + Clone
    + Debug
    + DeserializeOwned
    + Serialize
    + Send
    + Sync
    + 'static
{
    /// State of the control plane that concerns one object.
    type Observed: Send + Sync;
    /// Status of the object.
    type Status: Serialize + Clone + Debug + PartialEq + Send + Sync;
    /// A bounded word for metrics and logs.
    const WORD: &'static str;

    /// Asks the control plane about this object.
    fn observe<C: ControlPlane>(
        &self,
        control: &C,
        proofs: &ProofReader,
    ) -> impl Future<Output = Result<Self::Observed, ControlPlaneError>> + Send;
    /// Plans the next step. `definition` matters only for an object that is being deleted.
    fn plan(
        &self,
        definition: &Definition,
        seen: &Seen<Self::Observed>,
        progress: &Progress,
        now: Timestamp,
    ) -> Plan<Self::Status>;
    /// Returns a merge patch with what a new object takes from the data that it brings back.
    fn inheritance<C: ControlPlane>(
        &self,
        _control: &C,
    ) -> impl Future<Output = Result<Option<Value>, ControlPlaneError>> + Send {
        async { Ok(None) }
    }
    /// Returns a merge patch with a setting that the control plane has fixed and the object leaves out.
    fn amendment(&self, _found: &Self::Observed) -> Option<Value> {
        None
    }
    /// Returns the request that stores what a later object inherits, unless the control plane has that.
    fn record(&self, _found: &Self::Observed) -> Option<Intent> {
        None
    }
    /// Returns true if the object takes a pool from its node.
    fn removes_pool(&self, _found: &Self::Observed) -> bool {
        false
    }
    /// Returns the claim that the object's events name, for an object without the annotation of a claim.
    fn claim<C: ControlPlane>(
        &self,
        _control: &C,
        _found: &Self::Observed,
    ) -> impl Future<Output = Option<String>> + Send {
        async { None }
    }
    /// Returns the claim that is bound to the object, as `NAMESPACE/NAME`.
    fn bound_claim(&self, _found: Option<&Self::Observed>) -> Option<String> {
        None
    }
    /// The status word, for metrics.
    fn phase(&self) -> &'static str;
}

impl Managed for Volume {
    type Observed = ObservedVolume;
    type Status = VolumeStatus;
    const WORD: &'static str = "volume";

    fn bound_claim(&self, found: Option<&ObservedVolume>) -> Option<String> {
        let recorded = found.and_then(|found| found.by_id.as_ref().or(found.by_name.as_ref())?.last_claim());
        recorded.map(str::to_owned).or_else(|| self.annotations().get(CLAIM_ANNOTATION).cloned())
    }

    async fn observe<C: ControlPlane>(
        &self,
        control: &C,
        proofs: &ProofReader,
    ) -> Result<ObservedVolume, ControlPlaneError> {
        // A name that the control plane cannot have is not there; the plan says what is wrong with it.
        let (by_name, released) = match VolumeName::new(self.name_any()) {
            Ok(name) => (control.volume(&name).await?, control.released_volumes(&name)),
            Err(_) => (None, None),
        };
        let recorded = self.status.as_ref().and_then(|status| status.volume_id.as_ref());
        let recorded: Option<VolumeId> = recorded.and_then(|id| id.parse().ok());
        let by_id = match recorded {
            None => None,
            Some(id) if by_name.as_ref().is_some_and(|volume| volume.id == id) => by_name.clone(),
            Some(id) => control.volume_by_id(id).await?,
        };
        let waits = |volume: &&basalt_model::Volume| {
            let attachments = &volume.attachments;
            volume.is_going()
                || !attachments.detaching.is_empty()
                || !attachments.attaching.is_empty()
                || basalt_plan::may_be_getting_mirror(volume)
        };
        let node = match [&by_id, &by_name].into_iter().flatten().find(waits) {
            Some(volume) => control.node(&volume.placement.node).await?,
            None => None,
        };
        let trashed = match recorded.filter(|_| by_id.is_none()) {
            Some(id) => control.trashed(id).await?,
            None => None,
        };
        let proofs = proofs.read(self, by_id.as_ref().or(by_name.as_ref()), control.level()).await;
        let space = match by_name.as_ref().filter(|volume| volume.provisioned) {
            Some(volume) => control.space(volume.id).await?,
            None => None,
        };
        Ok(ObservedVolume { by_name, by_id, released, trashed, node, proofs, space })
    }

    fn plan(
        &self,
        definition: &Definition,
        seen: &Seen<ObservedVolume>,
        progress: &Progress,
        now: Timestamp,
    ) -> Plan<VolumeStatus> {
        plan_volume(self, definition, seen, progress, now)
    }

    async fn inheritance<C: ControlPlane>(&self, control: &C) -> Result<Option<Value>, ControlPlaneError> {
        let Some(id) = self.spec.volume_id.as_ref().and_then(|id| id.parse().ok()) else { return Ok(None) };
        let former = match control.volume_by_id(id).await? {
            Some(volume) => Some(volume).filter(|volume| volume.lifecycle == Lifecycle::Released),
            None => control.trashed_volume(id).await?,
        };
        Ok(former.map(|former| basalt_plan::inheritance(self, &former)))
    }

    fn amendment(&self, found: &ObservedVolume) -> Option<Value> {
        basalt_plan::fixed_replicas(self, found.by_name.as_ref()?)
    }

    fn record(&self, found: &ObservedVolume) -> Option<Intent> {
        ClaimRecord::update(self, found.by_name.as_ref()?)
    }

    fn phase(&self) -> &'static str {
        self.status.as_ref().and_then(|status| status.phase).map_or("Pending", |phase| phase.as_str())
    }
}

impl Managed for Snapshot {
    type Observed = ObservedSnapshot;
    type Status = SnapshotStatus;
    const WORD: &'static str = "snapshot";

    async fn observe<C: ControlPlane>(
        &self,
        control: &C,
        _: &ProofReader,
    ) -> Result<ObservedSnapshot, ControlPlaneError> {
        let (by_name, released) = match SnapshotName::new(self.name_any()) {
            Ok(name) => (control.snapshot(&name).await?, control.released_snapshots(&name)),
            Err(_) => (None, None),
        };
        let recorded = self.status.as_ref().and_then(|status| status.snapshot_id.as_ref());
        let recorded: Option<VolumeId> = recorded.and_then(|id| id.parse().ok());
        let by_id = match recorded {
            None => None,
            Some(id) if by_name.as_ref().is_some_and(|snapshot| snapshot.id == id) => by_name.clone(),
            Some(id) => control.snapshot_by_id(id).await?,
        };
        let going = [&by_id, &by_name].into_iter().flatten().find(|snapshot| snapshot.is_going());
        let node = match going {
            Some(snapshot) => control.node(&snapshot.placement.node).await?,
            None => None,
        };
        let trashed = match recorded.filter(|_| by_id.is_none()) {
            Some(id) => control.trashed(id).await?,
            None => None,
        };
        let space = match by_name.as_ref().filter(|snapshot| snapshot.is_usable()) {
            Some(snapshot) => control.space(snapshot.id).await?,
            None => None,
        };
        Ok(ObservedSnapshot { by_name, by_id, released, trashed, node, proofs: Default::default(), space })
    }

    fn plan(
        &self,
        definition: &Definition,
        seen: &Seen<ObservedSnapshot>,
        progress: &Progress,
        now: Timestamp,
    ) -> Plan<SnapshotStatus> {
        plan_snapshot(self, definition, seen, progress, now)
    }

    async fn claim<C: ControlPlane>(&self, control: &C, found: &ObservedSnapshot) -> Option<String> {
        if self.annotations().contains_key(CLAIM_ANNOTATION) {
            return None;
        }
        let name = VolumeName::new(self.spec.volume.clone()).ok()?;
        // An event without its claim is better than none.
        let volume = control.volume(&name).await.ok().flatten()?;
        // The name may belong to another volume by now.
        let source = found.by_id.as_ref().or(found.by_name.as_ref()).map(|snapshot| snapshot.source);
        volume.last_claim().filter(|_| source.is_none_or(|id| volume.is_or_was(id))).map(str::to_owned)
    }

    fn phase(&self) -> &'static str {
        self.status.as_ref().and_then(|status| status.phase).map_or("Pending", |phase| phase.as_str())
    }
}

impl Managed for StorageNode {
    type Observed = ObservedNode;
    type Status = StorageNodeStatus;
    const WORD: &'static str = "storage_node";

    async fn observe<C: ControlPlane>(
        &self,
        control: &C,
        _: &ProofReader,
    ) -> Result<ObservedNode, ControlPlaneError> {
        let Ok(name) = NodeName::new(self.name_any()) else { return Ok(ObservedNode::default()) };
        let Some(node) = control.node(&name).await? else { return Ok(ObservedNode::default()) };
        let volumes = control.volumes_on(&name).await?;
        let snapshots = control.snapshots_on(&name).await?;
        // The trash is read last, so a volume that is deleted meanwhile is in one of the lists.
        let trash = match Removal::of(self, &node).filter(|removal| !removal.discards_trash()) {
            Some(removal) => observe_trash(control, &removal).await?,
            None => ObservedTrash::default(),
        };
        Ok(ObservedNode { node: Some(node), volumes, snapshots, trash })
    }

    fn removes_pool(&self, found: &ObservedNode) -> bool {
        found.node.as_ref().is_some_and(|node| Removal::of(self, node).is_some())
    }

    fn plan(
        &self,
        definition: &Definition,
        seen: &Seen<ObservedNode>,
        progress: &Progress,
        now: Timestamp,
    ) -> Plan<StorageNodeStatus> {
        plan_storage_node(self, definition, seen, progress, now)
    }

    fn phase(&self) -> &'static str {
        self.status.as_ref().and_then(|status| status.phase).map_or("Pending", |phase| phase.as_str())
    }
}

/// Reads the trash, and the replicas of the entries that a removal may lose.
async fn observe_trash<C: ControlPlane>(
    control: &C,
    removal: &Removal<'_>,
) -> Result<ObservedTrash, ControlPlaneError> {
    let mut trash = ObservedTrash { items: control.trash().await?, ..ObservedTrash::default() };
    if !trash.items.is_empty() {
        trash.nodes = control.nodes().await?;
    }
    for id in removal.volumes_at_risk(&trash) {
        if let Some(volume) = control.trashed_volume(id).await? {
            trash.volumes.insert(id, volume);
        }
    }
    Ok(trash)
}
