//! State of a pool in memory. Each part keeps one invariant, does no I/O, and can be read alone.

mod checkpoints;
mod grants;
mod intents;
mod journal;
mod members;
mod reservations;
mod space;

use std::collections::BTreeMap;
use std::rc::Rc;

pub(super) use checkpoints::Checkpoints;
pub(super) use grants::{Grants, OpenGrant};
pub(super) use intents::{Intents, Reach};
pub(super) use journal::{Journal, Position, Until};
pub(super) use members::{Leaving, Members, Unflushed};
pub(super) use reservations::Reservations;
pub(super) use space::{EXTENT, Space};

use super::accounting::Accounts;
use super::compaction::Backlog;

use super::space_waiters::SpaceWaiters;
use super::{Volume, VolumeData};
use crate::error::ReadOnlyReason;
use crate::id::{Revision, VolumeId};
use crate::layout::BootId;
use crate::page_allocator::PageAllocator;

pub(super) struct State {
    pub(super) volumes: BTreeMap<VolumeId, Volume>,
    pub(super) journal: Journal,
    pub(super) intents: Intents,
    pub(super) checkpoints: Checkpoints,
    pub(super) grants: Grants,
    pub(super) space: Space,
    pub(super) members: Members,
    pub(super) pages: Rc<PageAllocator>,
    pub(super) chunk_bytes: u64,
    pub(super) reservations: Reservations,
    pub(super) accounts: Accounts,
    /// Chunks that an operation has deleted data for, and has yet to take. Only writes may take them first.
    pub(super) held: u64,
    /// Expendable snapshots that were deleted for their space.
    pub(super) expendable_dropped: u64,
    pub(super) space_waiters: SpaceWaiters,
    pub(super) compaction: Backlog,
    pub(super) import_count: u32,
    pub(super) revision: Revision,
    /// Boot id. If `None`, the next call of [`super::Pool::boot_id`] draws a random one.
    pub(super) boot: Option<BootId>,
    pub(super) read_only: Option<ReadOnlyReason>,
}

impl State {
    /// Returns a volume in service.
    pub(super) fn ready_mut(&mut self, id: VolumeId) -> Option<&mut VolumeData> {
        match self.volumes.get_mut(&id) {
            Some(Volume::Ready(data)) => Some(data),
            _ => None,
        }
    }

    /// Mask of the disks for [`super::Pool::needs_disk`].
    pub(super) fn needed_disks(&self, volume: &Volume) -> u64 {
        let Some(data) = volume.data() else { return u64::MAX };
        let stuck = self.read_only.is_some()
            && data.device.as_ref().is_some_and(|device| device.shared().has_pending_changes());
        if stuck { u64::MAX } else { data.disks }
    }

    /// Returns a damaged volume, if there is one. Its extents are unknown, also while it is being deleted.
    pub(super) fn damaged(&self) -> Option<VolumeId> {
        let damaged = |(_, volume): &(&VolumeId, &Volume)| {
            matches!(volume, Volume::Damaged { .. } | Volume::Deleting(None))
        };
        self.volumes.iter().find(damaged).map(|(id, _)| *id)
    }
}
