//! Coverage: which data a crash may leave unverified (docs/internals/checksums.md, "After a crash").
//!
//! A volume is *covered* if the table and the log together always have its checksums on disk. Every volume
//! is, except for a replica whose member record names other in-sync replicas. The writes of that one are not
//! logged, so a crash leaves the chunks that it can write in place *exposed*.
//!
//! An import derives the exposed chunks from the maps and the member records. So a replica is covered before
//! any record that takes chunks out of that set: a snapshot, a deletion into the trash, or a member record
//! without peers.

use std::cell::Cell;
use std::collections::BTreeSet;
use std::ops::Range;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::SeqCst;

use basalt_clock::{mark, planted};

use super::{Inner, State, Volume, VolumeData};
use crate::checksums::{disk_of, length};
use crate::error::VolumeError;
use crate::id::VolumeId;
use crate::layout::checksums::{DISK_UNITS, REGION_UNITS};
use crate::layout::{CHUNKS, DISKS_MAX, LEAF_EXTENTS, StoredRecord, UNIT_BYTES, ones};

/// Coverage of one volume.
pub(super) struct Coverage {
    /// True while its writes are logged. Its channels read this.
    pub(super) is_logged: Arc<AtomicBool>,
    /// True if its member record on disk is known to name other replicas.
    has_peers: Cell<bool>,
    /// True if all of its earlier writes are logged or in the table, durably.
    is_covered: Cell<bool>,
    /// Number of [`Covered`] guards.
    holds: Cell<u32>,
}

/// Guard that keeps a volume covered.
pub(super) struct Covered(Rc<Coverage>);

/// Chunks that were exposed at the import.
#[derive(Default)]
pub(super) struct Exposed {
    /// Bits of the chunks, by disk and extent. `None`: a damaged volume may have any.
    chunks: Option<Vec<Vec<u16>>>,
    chunk_units: u64,
}

impl Default for Coverage {
    fn default() -> Self {
        Self {
            is_logged: Arc::new(true.into()),
            has_peers: false.into(),
            is_covered: true.into(),
            holds: 0.into(),
        }
    }
}

impl Coverage {
    /// Notes that a member record is durable.
    pub(super) fn note_record(&self, has_peers: bool) {
        self.has_peers.set(has_peers);
        self.end_if_unneeded();
    }

    fn end_if_unneeded(&self) {
        if self.has_peers.get() && self.holds.get() == 0 {
            self.is_covered.set(false);
            self.is_logged.store(false, SeqCst);
        }
    }
}

impl Covered {
    /// Keeps the volume covered until it stores a member record with peers.
    pub(super) fn stay(self) {
        self.0.note_record(false);
    }
}

impl Drop for Covered {
    fn drop(&mut self) {
        self.0.holds.update(|holds| holds - 1);
        self.0.end_if_unneeded();
    }
}

impl VolumeData {
    /// True if a member record of this replica names another one as in sync.
    pub(super) fn has_peers_in(&self, stored: &StoredRecord) -> bool {
        let own = self.record.replica.membership.map(|membership| membership.replica);
        stored.record.iter().flat_map(|record| &record.members).any(|member| Some(*member) != own)
    }
}

impl Exposed {
    /// Sets the coverage of the volumes of an import, and collects their exposed chunks.
    pub(super) fn of(state: &State) -> Self {
        let (mut bits, sizes) = (vec![Vec::new(); DISKS_MAX], state.space.allocator().extents());
        for volume in state.volumes.values() {
            let Some(data) = volume.data().filter(|data| data.record.replica.membership.is_some()) else {
                continue;
            };
            match &data.record_pages {
                Some(pages) => data.coverage.note_record(data.has_peers_in(&pages.stored.borrow())),
                // The record is damaged, or a repair has removed it. It may have named peers.
                None => data.coverage.is_covered.set(false),
            }
            if data.coverage.is_covered.get() || !data.record.checksums || matches!(volume, Volume::Trash(..))
            {
                continue;
            }
            data.map.each(|extent, _| {
                let (chunks, writable) = data.writable_chunks(extent, state.space.refcounts());
                for source in ones(writable).filter_map(|nth| chunks.0[nth].source()) {
                    // An isolated volume may name extents that do not exist.
                    let (disk, extent) = (source.disk(), source.extent().extent());
                    if let Some(all) = sizes.get(disk).filter(|all| extent < **all) {
                        bits[disk].resize(length(*all), 0_u16);
                        bits[disk][length(extent)] |= 1 << source.position();
                    }
                }
            });
        }
        Self {
            chunks: state.damaged().is_none().then_some(bits),
            chunk_units: state.chunk_bytes / UNIT_BYTES,
        }
    }

    pub(super) fn contains(&self, unit: u64) -> bool {
        let Some(bits) = &self.chunks else { return true };
        let chunk = length(unit % DISK_UNITS / self.chunk_units);
        bits[disk_of(unit)].get(chunk / CHUNKS).is_some_and(|bits| bits & 1 << (chunk % CHUNKS) != 0)
    }

    fn touches(&self, units: Range<u64>) -> bool {
        units.step_by(length(self.chunk_units)).any(|unit| self.contains(unit))
    }
}

impl Inner {
    /// Covers a volume while the guard lives. `None` if the volume has no chunks that it could write.
    pub(super) async fn cover(self: &Rc<Self>, id: VolumeId) -> Result<Option<Covered>, VolumeError> {
        let coverage = match self.state.borrow().volumes.get(&id) {
            Some(Volume::Ready(data) | Volume::Isolated(data, _)) => Rc::clone(&data.coverage),
            _ => return Ok(None),
        };
        coverage.holds.update(|holds| holds + 1);
        coverage.is_logged.store(true, SeqCst);
        let covered = Covered(coverage);
        if covered.0.is_covered.get() {
            return Ok(Some(covered));
        }
        // The start of the log, or of the volume's checksums, covers it otherwise.
        let is_logged = self.shared.checksums.is_logging.load(SeqCst) && self.records_checksums(id);
        let may_have_intents = self.state.borrow().checkpoints.superblock().allows_intents;
        if is_logged && !planted!("lvol-replica-not-covered") {
            self.check_writable()?;
            self.drain_writes().await;
            let regions = self.regions_of(id).await;
            let is_exposed = |region: u64| {
                self.exposed.borrow().touches(region * REGION_UNITS..(region + 1) * REGION_UNITS)
            };
            let stored = match self.persist_regions(&regions, is_exposed).await {
                Ok(()) => self.void_records(&regions).await,
                // A volume on a failed disk must still be able to go to the trash.
                Err(_) => self.renew_log().await,
            };
            stored.map_err(|error| self.checksum_fault(error))?;
            mark!("rot-replica-covered");
        } else if may_have_intents {
            self.drain_writes().await;
        }
        if !covered.0.is_covered.get() {
            self.confirm_intents().await?;
        }
        covered.0.is_covered.set(true);
        Ok(Some(covered))
    }

    /// Returns the regions that a volume's data lies in.
    async fn regions_of(&self, id: VolumeId) -> BTreeSet<u64> {
        let (mut regions, mut extent) = (BTreeSet::new(), 0);
        while let Some(next) = self.visit_regions(id, extent, |region| _ = regions.insert(region)) {
            extent = next;
            self.handle.yield_now().await;
        }
        regions
    }

    /// Visits the regions that a volume's first leaf from `extent` on uses. Returns the extent after it.
    pub(super) fn visit_regions(&self, id: VolumeId, extent: u64, mut visit: impl FnMut(u64)) -> Option<u64> {
        let state = self.state.borrow();
        let (first, leaf) = state.volumes.get(&id)?.data()?.map.leaf_from(extent)?;
        for (_, chunks) in leaf.mapped() {
            for start in chunks.named().map(|set| self.shared.first_unit(set.extent.chunk(0))) {
                let end = start + self.shared.extent_bytes / UNIT_BYTES;
                (start / REGION_UNITS..end.div_ceil(REGION_UNITS)).for_each(&mut visit);
            }
        }
        Some(first + LEAF_EXTENTS as u64)
    }
}
