//! Decisions of the operator: from an object as the apiserver has it and the state of the control plane, to a
//! [`Plan`].
//!
//! Owns: every decision of the operator. Pure: no clock, no network, no state of its own; calling it twice
//! with the same input gives the same plan, and once a plan is carried out the next one is empty. Never:
//! deletes because something is absent or because a definition (CRD) goes, takes over data that another
//! object's UID owns, or creates data again that a status says existed.
//!
//! A plan has at most one [`Intent`] for the control plane. The caller sends it, and observes again and plans
//! again until no intent is left, so that a crash between any two steps leaves nothing that the next plan
//! does not see.
//!
//! Begin with [`plan_volume`], [`plan_snapshot`] and [`plan_storage_node`].

mod attachments;
pub mod backup;
mod cache;
pub mod claim_record;
mod condition_reason;
pub mod dead_nodes;
mod definition;
mod draft;
pub mod drains;
mod drift;
mod drivers;
mod events;
pub mod failed_mounts;
pub mod group;
mod immutable;
mod inheritance;
mod integrity;
mod intent;
mod iscsi;
mod key;
mod kind;
mod object;
mod old_objects;
mod ownership;
mod ownership_reasons;
mod proofs;
pub mod quiesce;
mod quota;
mod rdma;
mod release_0_3;
mod removal;
mod replicas;
mod revert;
pub mod saved_settings;
pub mod schedule;
pub mod settings;
mod snapshot;
mod snapshot_status;
mod sockets;
mod space;
mod spec;
pub mod spread_group;
mod storage_node;
mod storage_node_status;
mod volume;
mod volume_status;

pub use cache::{cache_resource, cache_status};
pub use definition::Definition;
pub use drivers::nvme_status;
pub use events::{Event, EventKind};
pub use immutable::contradiction;
pub use inheritance::{fixed_replicas, inheritance};
pub use integrity::integrity_status;
pub use intent::{Intent, Rejection, RejectionKind};
pub use proofs::Proofs;
pub use quota::quotas;
pub use removal::{ObservedTrash, Removal};
pub use replicas::may_be_getting_mirror;
pub use replicas::target_change;
pub use revert::revert_resource;
pub use snapshot::plan_snapshot;
pub use sockets::{asked as socket_attachments, socket_statuses};
pub use spec::{InvalidSpec, node_spec, repair_policy, volume_spec};
pub use storage_node::plan_storage_node;
pub use volume::plan_volume;

use std::sync::Arc;

use basalt_model::{ClusterId, Mutation, Node, Snapshot, TrashItem, Volume};

/// Answer of the control plane to a query about one object.
#[derive(Debug, Clone)]
pub enum Seen<T> {
    /// No answer; a sentence says why.
    Unreachable {
        /// Human-readable reason.
        message: String,
    },
    /// An answer.
    Answered {
        /// The cluster that answered.
        cluster: ClusterId,
        /// State of the control plane that concerns the object.
        found: T,
    },
}

impl<T> Seen<T> {
    fn found(&self) -> Option<&T> {
        match self {
            Self::Unreachable { .. } => None,
            Self::Answered { found, .. } => Some(found),
        }
    }
}

/// State of the control plane that concerns one `Volume` or `Snapshot` object. Linearizable reads.
#[derive(Debug, Clone)]
pub struct ObservedData<T> {
    /// Data that has the object's name.
    pub by_name: Option<T>,
    /// Data that has the id in the object's status, whatever its name; may be the same one.
    pub by_id: Option<T>,
    /// Data that was released when earlier objects of this name were deleted, in a fixed order; `None` when
    /// that is not known yet. May lag by a few seconds.
    pub released: Option<Vec<T>>,
    /// Trash that has the id in the object's status and can still be brought back.
    pub trashed: Option<TrashItem>,
    /// The node that is to delete it, to cut a host off, or to give it a mirror.
    pub node: Option<Node>,
    /// Secrets and logins that the object names; none for a snapshot.
    pub proofs: Proofs,
    /// Space of the data in its pool, once that has measured it.
    pub space: Option<basalt_model::SpaceUse>,
}

/// State of the control plane that concerns one `Volume` object.
pub type ObservedVolume = ObservedData<Volume>;

/// State of the control plane that concerns one `Snapshot` object.
pub type ObservedSnapshot = ObservedData<Snapshot>;

/// State of the control plane that concerns one `StorageNode` object.
#[derive(Debug, Clone, Default)]
pub struct ObservedNode {
    /// The node of the object's name. A linearizable read.
    pub node: Option<Node>,
    /// The volumes whose data is on it, in a fixed order. May be a little old; the control plane itself
    /// refuses to remove a node that holds volumes.
    pub volumes: Vec<Arc<Volume>>,
    /// The snapshots whose data is on it, likewise.
    pub snapshots: Vec<Arc<Snapshot>>,
    /// The cluster's trash, if the object asks for a [`Removal`] that may not discard trash.
    pub trash: ObservedTrash,
}

/// Results of the reads, and of the intents of earlier plans, within one reconciliation.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Progress {
    /// Number of accepted intents.
    pub accepted: u32,
    /// True if the reads of this object keep failing although the control plane answers.
    pub is_unreadable: bool,
    /// Refused changes with their answers, oldest first. None is asked for again in this reconciliation.
    refused: Vec<(Mutation, Rejection)>,
}

impl Progress {
    /// Records the control plane's answer to an intent.
    pub fn record(&mut self, intent: Intent, answer: Result<(), Rejection>) {
        match answer {
            Ok(()) => self.accepted += 1,
            Err(rejection) => self.refused.push((intent.mutation, rejection)),
        }
    }

    fn last_rejection(&self) -> Option<&Rejection> {
        self.rejection_of(|_| true)
    }

    /// Returns the last refusal among the changes that `chosen` is true of.
    fn rejection_of(&self, chosen: impl Fn(&Mutation) -> bool) -> Option<&Rejection> {
        self.refused.iter().rev().find(|(mutation, _)| chosen(mutation)).map(|(_, rejection)| rejection)
    }
}

/// Next steps for one object. The status is written before the intent is sent, and only if the object has not
/// changed meanwhile.
#[derive(Debug, Clone, PartialEq)]
pub struct Plan<S> {
    /// Change of our finalizer. Adding comes before anything else, removing after everything else.
    pub finalizer: Finalizer,
    /// Request to the control plane. Afterwards: observe and plan again, with the answer in [`Progress`].
    pub intent: Option<Intent>,
    /// Events for users, each emitted once.
    pub events: Vec<Event>,
    /// The status that the object should have; `None` leaves it.
    pub status: Option<S>,
    /// Urgency of `status`. Only a plan with nothing else to do may wait.
    pub urgency: Urgency,
    /// Time of the next reconciliation.
    pub requeue: Requeue,
}

impl<S> Plan<S> {
    /// Plan with nothing to do until something changes.
    fn idle() -> Self {
        Self {
            finalizer: Finalizer::Keep,
            intent: None,
            events: Vec::new(),
            status: None,
            urgency: Urgency::Prompt,
            requeue: Requeue::OnChange,
        }
    }
}

/// Urgency of the write of a status.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Urgency {
    /// Somebody may wait for the change.
    Prompt,
    /// The change is a step within a creation. It is worth a write only if the creation lasts.
    Passing,
    /// Only measurements of used space have changed.
    Usage,
}

/// Change of our finalizer.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Finalizer {
    /// Left as it is.
    Keep,
    /// Added.
    Add,
    /// Removed: the control plane has deleted or released the record.
    Remove,
}

/// Time of the next reconciliation.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Requeue {
    /// After a change of the object or of the control plane's state.
    OnChange,
    /// Also after a delay that grows from try to try.
    Backoff,
}
