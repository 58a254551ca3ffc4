//! Decisions of the scheduler, in the form in which the raft log stores them.

use crate::data::{DatasetRef, LinkKey, Links};
use crate::ids::{Epoch, NodeName, VolumeId};
use crate::nodes::{Placement, Problem};
use crate::state::State;
use basalt_desired::ReplicaRole;
use basalt_ids::{ReplicaId, SetVersion};
use serde::{Deserialize, Serialize};

/// Steps that one review has decided for one volume or snapshot.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Decision {
    pub(crate) id: VolumeId,
    pub(crate) basis: Basis,
    pub(crate) steps: Vec<Step>,
}

/// Precondition of a decision: the counters at the time of the review. If one has changed, the decision is
/// dropped.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Basis {
    epoch: Epoch,
    generation: u64,
    set_version: Option<SetVersion>,
}

/// One change to the replicas of a volume or snapshot.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Step {
    /// Turns an unreplicated volume or snapshot into a replicated one, with its data as the first replica.
    Replicate(Links),
    /// Raises a default replica count, because storage nodes have come.
    Raise { count: u8 },
    /// Replaces a clear-text key, and names the target again at a new epoch.
    Rekey { key: LinkKey },
    /// Adopts the newest in-sync set that the replicas have persisted, after a recovery of the control plane.
    Verify,
    /// Adopts a replica that a node holds and its desired state does not list. `key` is used if the volume is
    /// not replicated yet, and `trash_id` if the replica goes to the trash.
    Unlisted { node: NodeName, key: LinkKey, trash_id: VolumeId },
    /// Drops the lost replicas that a takeover waits for from the in-sync set.
    GiveUp,
    /// Issues a new epoch with this in-sync replica as the target.
    Target { replica: ReplicaId, cause: Option<Problem> },
    /// Commits the change of the in-sync set that an isolated mirror has requested, and that was held back.
    Commit,
    /// Adds a replica.
    Add { placement: Placement },
    /// Adds a replica of a clone's origin snapshot to the pool of the clone's new replica. `key` is used if
    /// the origin is not replicated yet.
    AddOrigin { placement: Placement, key: LinkKey },
    /// Starts or stops a rebuild, or marks an in-sync replica as leaving or staying. Never changes the
    /// in-sync set.
    Role { replica: ReplicaId, role: ReplicaRole },
    /// Removes a replica, and leaves a tombstone for its node. With a `trash_id`, its data goes to the trash.
    Remove {
        replica: ReplicaId,
        #[serde(default, skip_serializing_if = "Option::is_none")]
        trash_id: Option<VolumeId>,
    },
    /// Records the number of copies that a snapshot keeps once its volume is deleted.
    Copies { count: u8 },
    /// Sets or clears the reason why the replicas are not placed as specified.
    Misplaced(Option<Problem>),
    /// Sets or clears the report that a host cannot reach the target.
    CutLink(Option<Problem>),
    /// Tells the mirror whether a pool can take the replacement of a replica whose pool is full.
    HasReplacement(bool),
    /// Sets or clears the reason why a volume's node does not suit its spread group or its pinned node.
    NodeProblem(Option<Problem>),
}

impl Decision {
    /// Returns a decision based on the current state; `None` if there are no steps.
    pub(super) fn new(state: &State, id: VolumeId, steps: Vec<Step>) -> Option<Self> {
        if steps.is_empty() { None } else { Some(Self { id, basis: Basis::of(state, id)?, steps }) }
    }
}

impl Basis {
    pub(crate) fn of(state: &State, id: VolumeId) -> Option<Self> {
        let DatasetRef { epoch, generation, replicas, .. } = state.data.dataset(id)?;
        Some(Self { epoch, generation, set_version: replicas.mirror().map(|known| known.set_version) })
    }
}
