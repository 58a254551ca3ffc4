//! State of one mirror that its coordinator and the queues of all reactors share.
//!
//! Requests read atomics only. A queue keeps a copy of the [`View`], and takes its mutex only after a
//! change. The [leases](crate::lease) are locked about once a second.

use std::collections::BTreeSet;
use std::sync::atomic::Ordering::{Relaxed, SeqCst};
use std::sync::atomic::{AtomicBool, AtomicU8, AtomicU64};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError};

use basalt_bdev::{BlockDevice, BlockSize, WriteCache};
use basalt_clock::{Instant, planted};
use basalt_ids::ReplicaId;
use basalt_reactor::Signal;

use crate::chunk_map::AtomicChunkMap;
use crate::doubts::Doubts;
use crate::integrity::Integrity;
use crate::latency_guard::LatencyGuard;
use crate::lease::RequiredLeases;
use crate::range_lock::RangeLock;
use crate::region_log::{AtomicRegions, Geometry};
use crate::settings::MirrorSettings;
use crate::shortage::Shortage;
use crate::uncopied::Uncopied;

/// Set of replicas, with one bit for each replica index. A replica has an index while it has a session or is
/// required.
pub(crate) type ReplicaMask = u8;
/// Number of replica indexes: more than a volume has replicas.
pub(crate) const MASK_BITS: usize = ReplicaMask::BITS as usize;
const _: () = assert!(MASK_BITS > ReplicaId::PER_VOLUME_MAX);

/// Iterates over the replica indexes in a mask.
pub(crate) fn indexes(mut mask: ReplicaMask) -> impl Iterator<Item = usize> {
    std::iter::from_fn(move || {
        let index = mask.trailing_zeros() as usize;
        mask &= mask.checked_sub(1)?;
        Some(index)
    })
}

/// Part of a session that the I/O path uses.
pub(crate) struct Peer {
    pub(crate) replica: ReplicaId,
    pub(crate) device: Arc<dyn BlockDevice>,
    pub(crate) is_local: bool,
    pub(crate) doubts: Doubts,
    pub(crate) uncopied: Uncopied,
    /// True for the last in-sync replica, if its pool is read-only. It cannot store a member record, so
    /// nothing may be written while it has a session.
    pub(crate) is_read_only: bool,
    /// Reason why the session has ended; unset while it is live.
    pub(crate) end_reason: OnceLock<EndReason>,
}

/// Reason why a session ended.
pub(crate) enum EndReason {
    /// The mirror closed it, usually because the desired state has no more use for the replica.
    Closed,
    /// The replica failed. The text goes into the report.
    Failed(String),
}

/// Phase of a mirror. It only advances.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Phase {
    #[default]
    Fencing,
    Serving,
    /// Orderly stop: requests in flight finish, and new ones are refused.
    Draining,
    Ended,
}

/// Phase of the mirror, and the role of each replica.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct ReplicaSet {
    pub(crate) phase: Phase,
    /// Replicas with a session. They get every write, except where their rebuild will copy it anyway.
    pub(crate) live: ReplicaMask,
    /// Replicas that a successor might take for in sync. Nothing is acknowledged without them.
    pub(crate) required: ReplicaMask,
    /// Newest committed in-sync set.
    pub(crate) in_sync: ReplicaMask,
    /// Replicas with a read-only session.
    pub(crate) read_only: ReplicaMask,
    /// Least number of in-sync replicas with which a write is acknowledged.
    pub(crate) min_in_sync: u32,
}

impl ReplicaSet {
    pub(crate) fn readable(self) -> ReplicaMask {
        self.live & self.in_sync
    }

    /// True if the owner of the volume prefers a stall to writes with this set. A takeover has no set yet.
    pub(crate) fn is_below_minimum(self) -> bool {
        (1..self.min_in_sync).contains(&self.in_sync.count_ones()) && !planted!("mixed-min-in-sync-ignored")
    }

    pub(crate) fn is_writable(self) -> bool {
        self.read_only == 0 && !self.is_below_minimum()
    }

    /// True if every required replica has a session.
    pub(crate) fn has_all_required(self) -> bool {
        self.required & !self.live == 0
    }
}

/// Replica set, and the session at each replica index.
#[derive(Clone, Default)]
pub(crate) struct View {
    pub(crate) replica_set: ReplicaSet,
    pub(crate) peers: [Option<Arc<Peer>>; MASK_BITS],
}

impl View {
    pub(crate) fn index_of(&self, peer: &Arc<Peer>) -> Option<usize> {
        self.peers.iter().position(|other| other.as_ref().is_some_and(|other| Arc::ptr_eq(other, peer)))
    }
}

/// State that all reactors share. Requests use the geometry and the bitmaps only under the range lock, and
/// growth locks the whole volume.
pub(crate) struct Shared {
    pub(crate) settings: MirrorSettings,
    pub(crate) block_size: BlockSize,
    view: Mutex<View>,
    /// Counter of the changes of the view.
    pub(crate) view_changes: AtomicU64,
    pub(crate) leases: RequiredLeases,
    size: AtomicU64,
    region_shift: AtomicU8,
    /// Regions whose dirty mark is durable on all required replicas.
    pub(crate) dirty_stored: AtomicRegions,
    /// Regions whose dirty mark a write is waiting for.
    pub(crate) dirty_requested: AtomicRegions,
    /// Regions that were written since the cleaner began its round.
    pub(crate) recently_written: AtomicRegions,
    /// Chunks that were written since the cleaner last took them.
    pub(crate) written_chunks: AtomicChunkMap,
    /// Write caches of all live replicas. They are dirty after a cached or refused request, and after a
    /// session has begun or ended.
    pub(crate) caches: WriteCache,
    /// Regions that were dirty at the takeover, and are not yet resynced.
    pub(crate) needs_resync: AtomicRegions,
    /// True while a snapshot has frozen writes.
    pub(crate) frozen: AtomicBool,
    /// True if the latest freeze has held back a write.
    pub(crate) write_waits: AtomicBool,
    /// True if every host write is sent with FUA.
    pub(crate) write_through: AtomicBool,
    /// `wants_cache` is set by the first write without FUA. `may_cache` is set once all required replicas
    /// have stored that such writes exist.
    pub(crate) wants_cache: AtomicBool,
    pub(crate) may_cache: AtomicBool,
    /// True if a replica may wrongly believe that its cache is intact. The resync then lets two replicas
    /// outvote the third.
    pub(crate) majority_vote: AtomicBool,
    pub(crate) integrity: Integrity,
    pub(crate) shortage: Shortage,
    pub(crate) locks: RangeLock,
    /// Signal for requests that wait: for a lock, a mark, a lease or a snapshot.
    pub(crate) wake_jobs: Signal,
    /// Signal for all queues, idle ones too, so that they close the channels of sessions that have ended.
    pub(crate) view_changed: Signal,
    /// Signal for the coordinator's tasks.
    pub(crate) wake_tasks: Signal,
    pub(crate) guard: Arc<LatencyGuard>,
    /// Time until which no replica is excused as slow, in nanoseconds. A request that has waited for longer
    /// than the deadline sets it.
    pub(crate) urgent_until: AtomicU64,
    pub(crate) repaired_reads: AtomicU64,
    pub(crate) member_failures: AtomicU64,
}

impl Shared {
    pub(crate) fn new(
        settings: MirrorSettings,
        block_size: BlockSize,
        geometry: Geometry,
        guard: Arc<LatencyGuard>,
    ) -> Self {
        Self {
            settings,
            block_size,
            view: Mutex::default(),
            view_changes: AtomicU64::new(0),
            leases: RequiredLeases::default(),
            size: AtomicU64::new(geometry.size),
            region_shift: AtomicU8::new(geometry.shift),
            dirty_stored: AtomicRegions::default(),
            dirty_requested: AtomicRegions::default(),
            recently_written: AtomicRegions::default(),
            written_chunks: AtomicChunkMap::new(),
            caches: WriteCache::dirty(),
            needs_resync: AtomicRegions::default(),
            frozen: AtomicBool::new(false),
            write_waits: AtomicBool::new(false),
            write_through: AtomicBool::new(false),
            wants_cache: AtomicBool::new(false),
            may_cache: AtomicBool::new(false),
            majority_vote: AtomicBool::new(false),
            integrity: Integrity::default(),
            shortage: Shortage::default(),
            locks: RangeLock::new(),
            wake_jobs: Signal::default(),
            view_changed: Signal::default(),
            wake_tasks: Signal::default(),
            guard,
            urgent_until: AtomicU64::new(0),
            repaired_reads: AtomicU64::new(0),
            member_failures: AtomicU64::new(0),
        }
    }

    pub(crate) fn geometry(&self) -> Geometry {
        Geometry { size: self.size.load(SeqCst), shift: self.region_shift.load(SeqCst) }
    }

    pub(crate) fn set_geometry(&self, geometry: Geometry) {
        self.region_shift.store(geometry.shift, SeqCst);
        self.size.store(geometry.size, SeqCst);
        self.wake_jobs.notify();
    }

    /// True if the mirror may serve at `now`: every required replica has a session and a valid lease. Then no
    /// successor can be serving, and any successor will find all that the live replicas have.
    pub(crate) fn has_authority(&self, replica_set: ReplicaSet, now: Instant) -> bool {
        let has_all_required = replica_set.has_all_required() || planted!("mirror-acknowledge-before-commit");
        has_all_required && (self.leases.are_valid(now) || planted!("mirror-lease-never-expires"))
    }

    /// Wakes those that may wait for a lease: requests, and of the tasks only the takeover.
    pub(crate) fn note_lease(&self) {
        self.wake_jobs.notify();
        if self.replica_set().phase == Phase::Fencing {
            self.wake_tasks.notify();
        }
    }

    pub(crate) fn view(&self) -> MutexGuard<'_, View> {
        self.view.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) fn replica_set(&self) -> ReplicaSet {
        self.view().replica_set
    }

    pub(crate) fn has_ended(&self) -> bool {
        self.replica_set().phase == Phase::Ended
    }

    /// Changes the view, and removes the sessions that have ended. The mirror ends when no in-sync replica
    /// has a session any more.
    pub(crate) fn change<T>(&self, change: impl FnOnce(&mut View) -> T) -> T {
        let mut view = self.view();
        // Increment first. An ended session releases its lease, so by the time the end is visible, every
        // queue must know that its copy of the view is stale.
        self.view_changes.fetch_add(1, SeqCst);
        let live = view.replica_set.live;
        let output = change(&mut view);
        let View { replica_set, peers } = &mut *view;
        (replica_set.live, replica_set.read_only) = (0, 0);
        for (index, peer) in peers.iter_mut().enumerate() {
            peer.take_if(|peer| peer.end_reason.get().is_some());
            replica_set.live |= ReplicaMask::from(peer.is_some()) << index;
            replica_set.read_only |=
                ReplicaMask::from(peer.as_ref().is_some_and(|peer| peer.is_read_only)) << index;
        }
        if replica_set.phase == Phase::Ended || (replica_set.required != 0 && replica_set.readable() == 0) {
            (replica_set.phase, replica_set.live, *peers) = (Phase::Ended, 0, Default::default());
        }
        if replica_set.live != live {
            self.caches.note_dirty();
        }
        drop(view);
        self.view_changed.notify();
        self.wake_tasks.notify();
        output
    }

    pub(crate) fn advance(&self, phase: Phase) {
        self.change(|view| view.replica_set.phase = view.replica_set.phase.max(phase));
    }

    /// Ends a session because its replica has failed.
    #[cold]
    pub(crate) fn fail(&self, peer: &Peer, reason: String) {
        self.change(|_| self.note_failure(peer, reason));
    }

    /// Ends a session because its replica has failed, unless that is the last in-sync replica. False in that
    /// case.
    #[cold]
    pub(crate) fn fail_unless_last(&self, peer: &Arc<Peer>, reason: &str) -> bool {
        self.change(|view| {
            let is_last = view.index_of(peer).is_some_and(|index| view.replica_set.readable() == 1 << index);
            if !is_last {
                self.note_failure(peer, reason.into());
            }
            !is_last
        })
    }

    /// Ends the sessions of replicas whose pools are full, if the volume can spare all of them. False if not.
    #[cold]
    pub(crate) fn fail_if_spare(&self, full: &[Arc<Peer>], reason: &str) -> bool {
        let ids: BTreeSet<_> = full.iter().map(|peer| peer.replica).collect();
        let is_spare = |view: &View| {
            let readable =
                indexes(view.replica_set.readable()).filter_map(|index| view.peers[index].as_ref());
            let staying = &readable.map(|peer| peer.replica).collect::<BTreeSet<_>>() - &ids;
            self.shortage.allows_drop(&ids, &staying, view.replica_set.min_in_sync)
        };
        // A change wakes all queues and tasks, so none is made in vain.
        if !is_spare(&self.view()) {
            return false;
        }
        self.change(|view| {
            let is_spare = is_spare(view);
            full.iter().filter(|_| is_spare).for_each(|peer| self.note_failure(peer, reason.into()));
            is_spare
        })
    }

    fn note_failure(&self, peer: &Peer, reason: String) {
        if peer.end_reason.set(EndReason::Failed(reason)).is_ok() {
            self.member_failures.fetch_add(1, Relaxed);
        }
    }
}
