//! Report of a node, as the control plane compares it with its state.

use crate::data::VolumeObserved;
use crate::ids::{Epoch, Revision, VolumeId};
use crate::nodes::NodeObserved;
use crate::trash::TrashObserved;
use basalt_desired::{NewerCopy, Reservation, SpaceReport};
use std::collections::BTreeMap;

/// Report of a daemon about its node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Report {
    /// True for a full report. The first report of a session must be full.
    pub full: bool,
    /// In a report that is not full, the ids about which the session's earlier reports no longer hold.
    pub gone: Vec<VolumeId>,
    /// Revision of the desired state that the report is about.
    pub revision: Revision,
    /// Node and pools; `None` when unchanged.
    pub observed: Option<NodeObserved>,
    /// Volumes; in a report that is not full, those that changed.
    pub volumes: BTreeMap<VolumeId, VolumeObserved>,
    /// Tombstones that were carried out, by volume and generation. Repeated until they are gone from the
    /// desired state.
    pub deleted: BTreeMap<VolumeId, u64>,
    /// Reservations to persist, with the epoch at which the node serves the volume. Repeated until the
    /// desired state has them.
    pub reservations: BTreeMap<VolumeId, (Epoch, Reservation)>,
    /// Trash entries that still exist, or were purged because their space was needed. The state of an
    /// unlisted entry is unknown.
    pub trash: BTreeMap<VolumeId, TrashObserved>,
    /// Space of the volumes and snapshots that have been measured.
    pub space: BTreeMap<VolumeId, SpaceReport>,
    /// All copies that are newer than what the desired state says about them.
    pub newer: BTreeMap<VolumeId, NewerCopy>,
}
