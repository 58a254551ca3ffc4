//! Pool: the disks of one node that hold logical volumes.
//!
//! A pool lives on one reactor, its *owner*. Only the owner changes metadata, so its state needs no locks.
//! Where to read on:
//!
//! | module | holds |
//! |---|---|
//! | `state` | the parts of the state in memory: journal, checkpoints, grants, space |
//! | `create`, `grow`, `import`, `isolation`, `import_count` | how a pool comes into service |
//! | `suspension`, `removal` | how it goes on without a member disk |
//! | `succession` | how another disk becomes its lead |
//! | `load`, `journal_replay`, `intent_replay`, `conversion` | how its stored state is read |
//! | `volumes`, `deletion`, `snapshots`, `full_copy`, `trash` | operations on volumes |
//! | `replicas`, `record_pages`, `changes` | state of replicas, and plans of rebuilds |
//! | `metadata_server`, `grants`, `write_plan`, `space_waiters` | requests of channels |
//! | `client` | use of a pool from another reactor |
//! | `journal`, `intents`, `checkpoint` | how changes become durable |
//! | `quiesce`, `reclaim` | when space may be reused |
//! | `reservations`, `metadata_room`, `expendable`, `disk_choice` | who may take which space |
//! | `compaction` | how the space of deleted snapshots comes back |
//! | `checksum_table`, `regions`, `integrity`, `suspects` | checksums of data |
//! | `checksum_log`, `coverage` | how these survive a crash |
//! | `inspect`, `scrub`, `usage`, `accounting` | health |

mod accounting;
mod changes;
mod checkpoint;
mod checksum_log;
mod checksum_table;
mod client;
mod compaction;
mod conversion;
mod coverage;
mod create;
mod deletion;
mod disk_choice;
mod disk_discovery;
mod expendable;
mod full_copy;
mod grants;
mod grow;
mod import;
mod import_count;
mod inspect;
mod integrity;
mod intent_replay;
mod intents;
mod isolation;
mod journal;
mod journal_replay;
mod lifecycle;
mod load;
mod metadata_image;
mod metadata_room;
mod metadata_server;
mod page_encoder;
mod provenance;
mod purge;
mod quiesce;
mod reclaim;
mod record_fields;
mod record_pages;
mod references;
mod regions;
mod removal;
mod replicas;
mod reservations;
mod salvaged_pages;
mod scrub;
mod snapshots;
mod space_waiters;
mod state;
mod succession;
mod suspects;
mod suspension;
mod trash;
mod usage;
mod volumes;
mod writable_chunks;
mod write_plan;

use std::cell::{Cell, RefCell};
use std::collections::VecDeque;
use std::fmt;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use basalt_bdev::BlockSize;
use basalt_reactor::Handle;
use futures::channel::oneshot;

pub use accounting::VolumeSpace;
pub use changes::Change;
pub use client::{Owner, PoolClient};
pub use compaction::CompactionStats;
pub use create::{NewPool, NewPoolDisk};
pub use inspect::{
    Finding, InspectedDisk, InspectedVolume, Inspection, Remedy, ReplicaDetail, VolumeDetail, difference,
    inspect, repair,
};
pub use integrity::ChecksumStats;
pub use removal::Removal;
pub use scrub::{ScrubError, ScrubSettings, ScrubStatus};
pub use snapshots::{NewSnapshot, SnapshotDifference};
pub use trash::TrashedVolume;
pub use usage::{PoolUsage, RESERVE_LIMIT, VolumeUsage};
pub use volumes::{NewVolume, VolumeStatus};

use crate::checksums::Switch;
use crate::disk::DiskIo;
use crate::error::ReadOnlyReason;
use crate::extent_map::{ExtentMap, ReferenceCounter};
use crate::group_commit::GroupCommitLock;
use crate::id::{ClusterId, Epoch, Generation, PoolId, Revision};
use crate::layout::{
    Chunks, DamageReason, DirectoryRecord, DiskLayout, DiskRecord, PagePointer, VolumeRecord,
};
use crate::metadata_client::{MetadataCall, MetadataClient};
use crate::page_allocator::{PageAllocator, PageGuard};
use crate::pool_shared::PoolShared;
use crate::volume::LogicalVolume;
use checksum_log::ChecksumLog;
use compaction::Backlog;
use coverage::{Coverage, Exposed};
use record_pages::RecordPages;
use regions::Regions;
use salvaged_pages::RetainedPages;
use state::State;
use suspects::Walked;

/// Imported pool. It lives on one reactor; its volumes are block devices for all.
///
/// Cheap to clone. A change is durable when its future has ended; concurrent changes share their writes. A
/// future that is dropped before its end may leave space allocated until the next import, and does no other
/// harm.
#[derive(Clone)]
pub struct Pool {
    inner: Rc<Inner>,
}

struct Inner {
    handle: Handle,
    cluster: ClusterId,
    id: PoolId,
    name: String,
    block: BlockSize,
    /// By index. `None`: missing.
    disks: RefCell<Vec<Option<Rc<DiskIo>>>>,
    records: RefCell<Vec<DiskRecord>>,
    shared: Arc<PoolShared>,
    metadata: MetadataClient,
    pages: Rc<PageAllocator>,
    state: RefCell<State>,
    /// Held while a checkpoint is written.
    checkpoint_lock: GroupCommitLock,
    /// Held while a journal group is written.
    journal_lock: GroupCommitLock,
    unmap_failures: Cell<u64>,
    /// Tasks that are unmapping freed extents on their disks.
    unmapping: Cell<u32>,
    /// Operations that wait for compaction to free whole extents.
    awaiting_extents: Cell<u32>,
    scrub: RefCell<ScrubStatus>,
    regions: Regions,
    log: ChecksumLog,
    exposed: RefCell<Exposed>,
    /// Held while the checksum table is extended or deleted.
    table_lock: GroupCommitLock,
    /// Operations that are about to need the table.
    table_users: Cell<u32>,
    /// Held while a family of volumes gets checksums, and while compaction copies some.
    enabling: GroupCommitLock,
    /// Held during a step of compaction.
    compaction_lock: GroupCommitLock,
    // Flags of background tasks, each of which runs at most once at a time.
    checkpoint_wanted: Cell<bool>,
    purging: Cell<bool>,
    growing: Cell<bool>,
}

/// State of a volume.
enum Volume {
    /// Being created: its space is being zeroed, and no checkpoint has it.
    Preparing(Box<VolumeData>),
    /// Created: the next checkpoint has it for the first time.
    Committing(Box<VolumeData>),
    /// In service.
    Ready(Box<VolumeData>),
    /// Intact, and out of service for this reason: a missing disk, for example.
    Isolated(Box<VolumeData>, DamageReason),
    /// Deleted, with its data until the pool needs the space. The reason would isolate it after a restore.
    Trash(Box<VolumeData>, Option<DamageReason>),
    /// Metadata that cannot be read. Its pages stay as they are.
    Damaged { directory: DirectoryRecord, retained: Rc<RetainedPages>, reason: DamageReason },
    /// Being deleted: the next checkpoint does not have it. `None`: it was damaged.
    Deleting(Option<Box<VolumeData>>),
}

/// Volume with intact metadata.
struct VolumeData {
    record: VolumeRecord,
    map: ExtentMap,
    /// Mask of the disks that it depends on: those of its map, and those that the map has left since their
    /// last flush. A flush of the volume must report their failure, because lost writes may have been copied.
    disks: u64,
    /// Mask of the disks that it has depended on earlier. Its channels may keep them open.
    former_disks: u64,
    /// Disk of a concatenated pool from which it takes new space.
    home_disk: Cell<Option<usize>>,
    /// Page with the record and the map's root. `None`: the next checkpoint writes one.
    page: Option<Rc<StoredPage>>,
    device: Option<Arc<LogicalVolume>>,
    /// Pages of a replica's member record, unless they are damaged.
    record_pages: Option<Rc<RecordPages>>,
    /// Held while the record pages are read, written or replaced.
    record_lock: Rc<GroupCommitLock>,
    /// Calls that wait for a lock or for the end of a freeze, in order.
    waiting: VecDeque<MetadataCall>,
    /// Snapshots in progress. No grant is given meanwhile.
    frozen: u32,
    /// Chunks that became reclaimable when it was moved to the trash.
    reclaimable: u64,
    /// Counter of the changes of the record and the map.
    changes: u64,
    /// Number of the last map change that has undone another one, for a suspension.
    last_undo: u64,
    /// True for a thick volume that is about to be deleted, and so has no reservation.
    is_waived: bool,
    checksums: Arc<Switch>,
    coverage: Rc<Coverage>,
    /// Dropped by the next snapshot. That ends the coverage which its announcement has begun.
    announced: Option<oneshot::Sender<()>>,
    walked: Walked,
}

/// Page of a checkpoint.
#[derive(Debug)]
struct StoredPage {
    pointer: PagePointer,
    #[allow(dead_code, reason = "held for its drop")]
    guard: PageGuard,
}

/// Health of a pool.
#[derive(Clone, Debug)]
pub enum PoolHealth {
    /// The pool accepts changes.
    Online,
    /// The pool accepts no changes, for this reason.
    ReadOnly(ReadOnlyReason),
}

/// Disk of a pool.
#[derive(Clone, Debug)]
pub struct DiskStatus {
    /// Record in the pool's root.
    pub record: DiskRecord,
    /// Name as the caller gave it. `None`: the disk is missing, or the index is vacant.
    pub name: Option<String>,
    /// True if the disk has failed, and the pool goes on without it until its next import.
    pub is_suspended: bool,
    /// True if that has undone acknowledged writes of a volume that no other replica has. The volume is
    /// stopped, and the next import would serve its older data.
    pub has_undone_writes: bool,
}

impl DiskStatus {
    /// True if the pool lists the disk, and was imported without it.
    #[must_use]
    pub fn is_missing(&self) -> bool {
        self.name.is_none() && !self.record.is_vacant()
    }
}

impl Pool {
    /// Cluster that the pool belongs to.
    #[must_use]
    pub fn cluster(&self) -> ClusterId {
        self.inner.cluster
    }

    /// Id of the pool.
    #[must_use]
    pub fn id(&self) -> PoolId {
        self.inner.id
    }

    /// Name of the pool.
    #[must_use]
    pub fn name(&self) -> &str {
        &self.inner.name
    }

    /// Logical block of the pool's disks and volumes.
    #[must_use]
    pub fn block_size(&self) -> BlockSize {
        self.inner.block
    }

    /// Size of an extent in bytes.
    #[must_use]
    pub fn extent_bytes(&self) -> u64 {
        self.inner.shared.extent_bytes
    }

    /// Layout of the disks.
    #[must_use]
    pub fn layout(&self) -> DiskLayout {
        self.inner.state.borrow().space.allocator().layout()
    }

    /// Number of the last durable checkpoint. Disks with a lower one are an older copy.
    #[must_use]
    pub fn last_checkpoint(&self) -> u64 {
        self.inner.state.borrow().checkpoints.last()
    }

    /// Bytes for data on the disks that are present, used or free.
    #[must_use]
    pub fn capacity(&self) -> u64 {
        self.inner.state.borrow().space.allocator().total() * self.extent_bytes()
    }

    /// Bytes that are not in use, including those that are reserved or that only trashed volumes hold.
    #[must_use]
    pub fn free(&self) -> u64 {
        self.inner.state.borrow().space.available() * self.inner.shared.chunk_bytes()
    }

    /// Health of the pool.
    #[must_use]
    pub fn health(&self) -> PoolHealth {
        match &self.inner.state.borrow().read_only {
            None => PoolHealth::Online,
            Some(reason) => PoolHealth::ReadOnly(reason.clone()),
        }
    }

    /// Disks of the pool by index, the lead first. An index whose disk was removed is vacant.
    #[must_use]
    pub fn disks(&self) -> Vec<DiskStatus> {
        let disks = self.inner.disks.borrow();
        let names = disks.iter().map(|disk| disk.as_ref().map(|disk| disk.name.clone()));
        let records = self.inner.records.borrow();
        let (suspended, undone) = (self.inner.shared.suspended(), self.inner.disks_with_undone_writes());
        let status = |((record, name), index): ((&DiskRecord, _), u32)| DiskStatus {
            record: *record,
            name,
            is_suspended: suspended & 1 << index != 0,
            has_undone_writes: undone & 1 << index != 0,
        };
        records.iter().zip(names).zip(0..).map(status).collect()
    }

    /// Highest desired-state revision that the pool knows.
    #[must_use]
    pub fn revision(&self) -> Revision {
        self.inner.state.borrow().revision
    }

    /// Notes a desired-state revision. The next checkpoint stores it.
    pub fn note_revision(&self, revision: Revision) {
        let mut state = self.inner.state.borrow_mut();
        state.revision = state.revision.max(revision);
    }

    /// Number of failed unmaps of freed space. Harmless, except that a sparse disk keeps the space.
    #[must_use]
    pub fn unmap_failures(&self) -> u64 {
        self.inner.unmap_failures.get()
    }
}

impl Inner {
    fn disk(&self, index: usize) -> Option<Rc<DiskIo>> {
        self.disks.borrow().get(index)?.clone()
    }

    fn lead(&self) -> Rc<DiskIo> {
        self.disk(0).expect("a pool without its lead is not imported")
    }

    fn present_disks(&self) -> Vec<Rc<DiskIo>> {
        self.disks.borrow().iter().flatten().cloned().collect()
    }
}

impl VolumeData {
    fn new(record: VolumeRecord, map: ExtentMap, page: Option<Rc<StoredPage>>) -> Self {
        Self {
            checksums: Arc::new(Switch::new(record.checksums)),
            coverage: Rc::default(),
            announced: None,

            walked: Walked::default(),
            record,
            disks: map.disks(),
            former_disks: 0,
            map,
            home_disk: Cell::new(None),
            page,
            device: None,
            record_pages: None,
            record_lock: Rc::default(),
            waiting: VecDeque::new(),
            frozen: 0,
            reclaimable: 0,
            changes: 0,
            last_undo: 0,
            is_waived: false,
        }
    }

    /// Marks the record or the map as changed, so that the next checkpoint writes a new volume page.
    fn touch(&mut self) {
        self.page = None;
        self.changes += 1;
    }

    /// Returns whether a suspension has undone an acknowledged write, so that the volume serves no more.
    fn is_rolled_back(&self) -> bool {
        self.device.as_ref().is_some_and(|device| device.shared().is_rolled_back.load(Ordering::Acquire))
    }

    /// Notes the leaves that no other volume outside the trash has. The holders of their chunks are changing.
    fn note_own_leaves(&self, backlog: &mut Backlog) {
        self.map.each_own_leaf(|first| backlog.note(self.record.family, first));
    }

    /// Notes the scattered leaves for a later pass. Their holders may be left with chunks to gather.
    fn note_scattered_leaves(&self, backlog: &mut Backlog) {
        self.map.each_leaf(|first, leaf| {
            if leaf.is_scattered() {
                backlog.postpone(self.record.family, first);
            }
        });
    }

    /// Replaces the chunks of an extent.
    fn set(&mut self, extent: u64, chunks: &Chunks, refcounts: &mut impl ReferenceCounter) {
        self.map.set(extent, chunks, refcounts);
        self.disks |= chunks.disks();
    }
}

impl Volume {
    fn data(&self) -> Option<&VolumeData> {
        match self {
            Self::Preparing(data) | Self::Committing(data) | Self::Ready(data) => Some(data),
            Self::Isolated(data, _) | Self::Trash(data, _) => Some(data),
            Self::Deleting(data) => data.as_deref(),
            Self::Damaged { .. } => None,
        }
    }

    fn data_mut(&mut self) -> Option<&mut VolumeData> {
        match self {
            Self::Preparing(data) | Self::Committing(data) | Self::Ready(data) => Some(data),
            Self::Isolated(data, _) | Self::Trash(data, _) => Some(data),
            Self::Deleting(data) => data.as_deref_mut(),
            Self::Damaged { .. } => None,
        }
    }

    fn generation(&self) -> Option<Generation> {
        match self {
            Self::Damaged { directory, .. } => Some(directory.generation),
            Self::Deleting(_) => None,
            _ => self.data().map(|data| data.record.generation),
        }
    }

    fn epoch(&self) -> Epoch {
        match self {
            Self::Damaged { .. } | Self::Deleting(_) => Epoch::default(),
            _ => self.data().map_or_else(Epoch::default, |data| data.record.epoch),
        }
    }
}

impl fmt::Debug for Pool {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Pool")
            .field("id", &self.inner.id)
            .field("name", &self.inner.name)
            .finish_non_exhaustive()
    }
}
