//! State of the member disks: those that take no new data, and the changes that a failed flush would undo.

use std::collections::{BTreeMap, VecDeque};

use crate::id::{DiskId, VolumeId};
use crate::layout::Chunk;
use crate::pool::suspension::indexes;

#[derive(Debug, Default)]
pub(crate) struct Members {
    /// Bits of the members that the pool's user has found dead.
    pub(crate) avoided: u64,
    /// Bits of the indexes that were vacant at the import. No channel or cache remembers a disk there.
    pub(crate) reusable: u64,
    pub(crate) leaving: Option<Leaving>,
    /// Disks that were written as the next lead, one for each attempt.
    pub(crate) successors: Vec<DiskId>,
    /// Undo log, in the order of the changes. A flush empties it, so the size of the journal bounds it.
    unflushed: VecDeque<Unflushed>,
    /// Volumes and the disks that they have left, each with that map change, until a flush of the disk.
    left: BTreeMap<(VolumeId, usize), u64>,
}

/// Progress of a pass over all extent maps that empties a member.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Leaving {
    pub(crate) disk: usize,
    /// Volume and extent at which the pass goes on.
    pub(crate) next: (VolumeId, u64),
    pub(crate) has_moved: bool,
    /// First volume with an extent that did not move.
    pub(crate) stuck: Option<VolumeId>,
}

/// Change of a chunk whose data may be only in the write cache of a disk.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Unflushed {
    pub(crate) disk: usize,
    /// Number of the map change.
    pub(crate) change: u64,
    pub(crate) volume: VolumeId,
    pub(crate) extent: u64,
    pub(crate) chunk: usize,
    pub(crate) before: Chunk,
}

impl Leaving {
    /// Begins a pass.
    pub(crate) fn new(disk: usize) -> Self {
        Self { disk, next: (VolumeId::from_bytes([0; 16]), 0), has_moved: false, stuck: None }
    }
}

impl Members {
    pub(crate) fn new(reusable: u64) -> Self {
        Self { reusable, ..Self::default() }
    }

    /// Bit of the member that is being emptied, or 0.
    pub(crate) fn leaving_mask(&self) -> u64 {
        self.leaving.map_or(0, |leaving| 1 << leaving.disk)
    }

    pub(crate) fn note_unflushed(&mut self, unflushed: Unflushed) {
        self.unflushed.push_back(unflushed);
    }

    /// Notes a flush of the disks with these bits that began after a map change.
    pub(crate) fn note_flushed(&mut self, disks: u64, change: u64) {
        self.unflushed.retain(|it| it.change > change || disks & 1 << it.disk == 0);
    }

    /// Notes that a map change has left a volume without data on the disks with these bits. False if there
    /// are none.
    pub(crate) fn note_left(&mut self, volume: VolumeId, disks: u64, change: u64) -> bool {
        if disks != 0 {
            self.left.extend(indexes(disks).map(|disk| ((volume, disk), change)));
        }
        disks != 0
    }

    /// Takes the volumes that have left the disks with these bits up to a map change, each with its disk.
    pub(crate) fn take_left(&mut self, disks: u64, change: u64) -> Vec<(VolumeId, usize)> {
        let left = self.left.extract_if(.., |(_, disk), at| *at <= change && disks & 1 << *disk != 0);
        left.map(|(key, _)| key).collect()
    }

    /// Returns whether a disk has unflushed data of a map change up to this one.
    pub(crate) fn has_unflushed(&self, disk: usize, change: u64) -> bool {
        self.unflushed.iter().any(|it| it.disk == disk && it.change <= change)
    }

    /// Takes the changes of the disks with these bits, the latest first.
    pub(crate) fn take_unflushed(&mut self, disks: u64) -> Vec<Unflushed> {
        let taken = self.unflushed.iter().rev().filter(|it| disks & 1 << it.disk != 0).copied().collect();
        self.note_flushed(disks, u64::MAX);
        taken
    }
}
