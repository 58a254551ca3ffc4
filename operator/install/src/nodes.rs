//! Changes that follow the machines of the cluster: their addresses, their blank disks, and the loss of a
//! member's machine (docs/internals/machines.md).

use std::collections::{BTreeMap, BTreeSet};

use basalt_crds::StorageClusterStatus;
use k8s_openapi::jiff::{SignedDuration, Timestamp};
use serde_json::Value;

use crate::{
    Action, Candidate, LocalVolume, Observed, Problems, addresses, claims, replacement, sizing, upgrade,
};

/// Times since which conditions have held without a break, by the name of the condition.
pub type Timers = BTreeMap<String, Timestamp>;

/// State that the operator's process keeps between passes. Its loss only makes a change wait longer.
#[derive(Clone, Debug, Default)]
pub struct Memory {
    /// The timers of the last plan.
    pub timers: Timers,
    /// PersistentVolumes that may name a disk. A plan that [claims a disk](NodeAction::ClaimDisk) may be
    /// carried out only if this list was read after the control plane.
    pub local_volumes: Vec<LocalVolume>,
}

/// The control plane's knowledge of machines.
#[derive(Clone, Debug, Default)]
pub struct MachinesView {
    /// Highest id that a member has or had.
    pub highest_member: i64,
    /// Nodes that a person has declared lost.
    pub abandoned: BTreeSet<String>,
    /// Vacant disks of the nodes whose daemon is connected.
    pub disks: BTreeMap<String, Vec<Candidate>>,
    /// Claimed pools that were never created because their disk is in use, on the same nodes.
    pub refused_claims: BTreeMap<String, BTreeSet<String>>,
}

/// Change of a StorageNode or of the members. Each can be repeated.
#[derive(Clone, Debug, PartialEq)]
pub enum NodeAction {
    /// Update of a StorageNode's [`basalt_crds::ADDRESS_ANNOTATION`].
    RecordAddress {
        /// Name of the StorageNode.
        node: String,
        /// IP address of its machine.
        address: String,
    },
    /// Creation of a StorageNode of this name, without pools.
    Create(String),
    /// Change of a new StorageNode's `spec.cores`, if the object has not changed.
    SetCores {
        /// Name of the StorageNode.
        node: String,
        /// Its resource version.
        version: Option<String>,
        /// Number of reactors.
        cores: u32,
    },
    /// Addition of a pool to a StorageNode, if the object has not changed.
    ClaimDisk {
        /// Name of the StorageNode.
        node: String,
        /// Its resource version.
        version: Option<String>,
        /// Entry of `spec.pools`.
        pool: Value,
    },
    /// Removal of a claimed pool that was never created, if the StorageNode has not changed.
    WithdrawClaim {
        /// Name of the StorageNode.
        node: String,
        /// Its resource version.
        version: Option<String>,
        /// Name of the pool.
        pool: String,
        /// Its position in `spec.pools`.
        index: usize,
    },
    /// Request for a new member that takes the place of another once it has caught up.
    ReplaceMember {
        /// Id of the lost member.
        old: i64,
        /// Id of the successor.
        new: i64,
        /// Address of the successor for members.
        peer_address: String,
        /// Address of the successor for clients.
        api_address: String,
    },
    /// Removal of the successor with this id, which was lost before it could vote.
    RemoveMember(i64),
}

/// Output of this part of a plan.
#[derive(Debug, Default)]
pub(crate) struct Changes {
    pub(crate) actions: Vec<Action>,
    pub(crate) timers: Timers,
    /// Reasons why something waits, by subject.
    pub(crate) notes: Problems,
}

impl Changes {
    /// Records that a condition holds, and returns for how long it has.
    pub(crate) fn held(&mut self, condition: String, observed: &Observed) -> SignedDuration {
        let since = observed.memory.timers.get(&condition).copied().unwrap_or(observed.now);
        self.timers.insert(condition, since);
        observed.now.duration_since(since)
    }

    pub(crate) fn act(&mut self, action: NodeAction) {
        self.actions.push(Action::Node(action));
    }

    /// Returns `message` with the notes.
    pub(crate) fn annotate(&self, message: &str) -> String {
        upgrade::summary(self.notes.iter())
            .map_or_else(|| message.to_owned(), |notes| format!("{message}; {notes}"))
    }
}

/// Plans the changes, and updates the members in `status`. Claims come last, so that one which is refused
/// holds nothing else up.
pub(crate) fn follow(observed: &Observed, status: &mut StorageClusterStatus) -> Changes {
    let mut changes = Changes::default();
    addresses::follow(observed, &mut changes);
    if let Ok(control) = &observed.control {
        replacement::advance(observed, control, status, &mut changes);
        sizing::plan(observed, control, &mut changes);
        claims::withdraw(observed, control, &mut changes);
        claims::plan(observed, control, &mut changes);
    }
    changes
}
