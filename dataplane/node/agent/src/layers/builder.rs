//! Interface by which a process adds a kind of layer.

use std::fmt;
use std::sync::Arc;

use basalt_bdev::AnyLayer;
use basalt_desired::{Reason, VolumePolicy};
use basalt_ids::{KeyCheck, VolumeId};
use basalt_replica_wire::LocalFuture;

/// Builder of one kind of layer. It runs on the agent's reactor and must not block.
pub trait LayerBuilder {
    /// Name of the layer in messages, such as `metering`.
    fn name(&self) -> &'static str;

    /// Builds the layer for one volume and place. It is called again after each change of the policy, and
    /// after a failure.
    fn build(&self, request: &LayerRequest<'_>) -> Build;

    /// True if the answer never depends on the policy. Such a builder is not asked again after a change.
    fn is_fixed(&self) -> bool {
        false
    }

    /// Reason that the volume reports while this builder waits.
    fn waiting_reason(&self) -> Reason {
        Reason::LayerWaiting
    }
}

/// Position of a layer on the way of a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Place {
    /// Above the mirror, on the node that hosts connect to. It sees each request of a host once.
    Volume,
    /// At each replica, on the replica's node. It sees the requests of the mirror, rebuilds included, but no
    /// snapshots or their copies.
    Replica,
}

/// Input of a [`LayerBuilder`].
#[derive(Clone, Copy, Debug)]
pub struct LayerRequest<'a> {
    /// Id of the volume.
    pub volume: VolumeId,
    /// Place of the layer.
    pub place: Place,
    /// False for a volume without a mirror. Its two places see the same requests.
    pub is_replicated: bool,
    /// Policy of the volume.
    pub policy: &'a VolumePolicy,
    /// Check value of the data key of an encrypted volume. It never changes.
    pub key: Option<KeyCheck>,
    /// Layer that this builder returned last. Returning it again, changed in place or not, disturbs no I/O.
    pub current: Option<&'a Arc<dyn AnyLayer>>,
}

/// Answer of a [`LayerBuilder`]. Causes are shown in the volume's status, so they never hold a secret.
pub enum Build {
    /// The volume does not use this layer at this place.
    Unused,
    /// The layer is ready.
    Ready(Arc<dyn AnyLayer>),
    /// The layer needs something that takes time.
    Waiting {
        /// Object of the wait, such as `its data key`.
        cause: String,
        /// Future of the layer, or of the cause of its failure. It is dropped if the policy changes or the
        /// volume is withdrawn.
        layer: LocalFuture<Result<Arc<dyn AnyLayer>, String>>,
    },
    /// The layer cannot be built, for this cause.
    Failed(String),
}

impl fmt::Debug for Build {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Unused => f.write_str("Unused"),
            Self::Ready(layer) => f.debug_tuple("Ready").field(layer).finish(),
            Self::Waiting { cause, .. } => f.debug_tuple("Waiting").field(cause).finish(),
            Self::Failed(cause) => f.debug_tuple("Failed").field(cause).finish(),
        }
    }
}
