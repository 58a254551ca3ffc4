//! Interface of the control plane as the operator uses it.

use std::future::Future;
use std::sync::Arc;

use basalt_calls::{Answer, Call};
use basalt_model::{
    ClusterId, FeatureLevel, Node, NodeName, Snapshot, SnapshotName, SpaceUse, TrashItem, Volume, VolumeId,
    VolumeName,
};
use basalt_plan::{Intent, Rejection};

/// The control plane, as the operator uses it. Reads are linearizable where the method does not say
/// otherwise.
pub trait ControlPlane: Send + Sync + 'static {
    /// The identity of the cluster that answers.
    fn cluster(&self) -> impl Future<Output = Result<ClusterId, ControlPlaneError>> + Send;
    /// The feature level at the last answer of [`Self::cluster`].
    fn level(&self) -> FeatureLevel;
    /// The node of this name.
    fn node(&self, name: &NodeName) -> impl Future<Output = Result<Option<Node>, ControlPlaneError>> + Send;
    /// The volumes whose data is on a node, by id. May lag by a few seconds.
    fn volumes_on(
        &self,
        node: &NodeName,
    ) -> impl Future<Output = Result<Vec<Arc<Volume>>, ControlPlaneError>> + Send;
    /// The volume of this name.
    fn volume(
        &self,
        name: &VolumeName,
    ) -> impl Future<Output = Result<Option<Volume>, ControlPlaneError>> + Send;
    /// The volume of this id, whatever its name.
    fn volume_by_id(
        &self,
        id: VolumeId,
    ) -> impl Future<Output = Result<Option<Volume>, ControlPlaneError>> + Send;
    /// The snapshot of this name.
    fn snapshot(
        &self,
        name: &SnapshotName,
    ) -> impl Future<Output = Result<Option<Snapshot>, ControlPlaneError>> + Send;
    /// The snapshot of this id, whatever its name.
    fn snapshot_by_id(
        &self,
        id: VolumeId,
    ) -> impl Future<Output = Result<Option<Snapshot>, ControlPlaneError>> + Send;
    /// The deleted volume or snapshot of this id, if it can still be brought back.
    fn trashed(
        &self,
        id: VolumeId,
    ) -> impl Future<Output = Result<Option<TrashItem>, ControlPlaneError>> + Send;
    /// All deleted volumes and snapshots.
    fn trash(&self) -> impl Future<Output = Result<Vec<TrashItem>, ControlPlaneError>> + Send;
    /// All nodes.
    fn nodes(&self) -> impl Future<Output = Result<Vec<Node>, ControlPlaneError>> + Send;
    /// The volume of this id as it was, if it is in the trash.
    fn trashed_volume(
        &self,
        id: VolumeId,
    ) -> impl Future<Output = Result<Option<Volume>, ControlPlaneError>> + Send;
    /// The space of a volume or snapshot in the first pool that has measured it.
    fn space(&self, id: VolumeId)
    -> impl Future<Output = Result<Option<SpaceUse>, ControlPlaneError>> + Send;
    /// The volumes that were released when objects of this name were deleted, by id; `None` when that is not
    /// known yet. May lag by a few seconds.
    fn released_volumes(&self, name: &VolumeName) -> Option<Vec<Volume>>;
    /// The released snapshots of this name, likewise.
    fn released_snapshots(&self, name: &SnapshotName) -> Option<Vec<Snapshot>>;
    /// The snapshots whose data is on a node, by id. May lag by a few seconds.
    fn snapshots_on(
        &self,
        node: &NodeName,
    ) -> impl Future<Output = Result<Vec<Arc<Snapshot>>, ControlPlaneError>> + Send;
    /// Calls the daemon of a node. A daemon that is absent or silent causes a rejection.
    fn call_node(
        &self,
        node: &NodeName,
        call: &Call,
    ) -> impl Future<Output = Result<Answer, ControlPlaneError>> + Send;

    /// Asks for a mutation. After [`ControlPlaneError::Unavailable`] it is not known whether it happened.
    fn carry_out(&self, intent: &Intent) -> impl Future<Output = Result<(), ControlPlaneError>> + Send;
}

/// Reason why the control plane did not do what was asked.
#[derive(Debug, thiserror::Error)]
pub enum ControlPlaneError {
    /// The control plane refused the request.
    #[error(transparent)]
    Rejected(#[from] Rejection),
    /// No usable answer.
    #[error("{message}")]
    Unavailable {
        /// Human-readable reason.
        message: String,
    },
}
