//! Checksums of whole volumes: switching them on, and setting those of space that the owner fills.

use std::cell::Cell;
use std::collections::BTreeSet;
use std::ops::Range;
use std::rc::Rc;
use std::sync::atomic::Ordering::SeqCst;

use basalt_bdev::IoError;
use basalt_replica_wire::ScrubRecord;
use futures::future::join_all;
use futures::{StreamExt, stream};

use super::metadata_server::reply;
use super::regions::REGION_DEPTH;
use super::{Inner, Pool, State, Volume, VolumeData};
use crate::checksums::cache::SLOT_BYTES;
use crate::checksums::checker::lock_units;
use crate::checksums::{disk_of, length, zeroes_crc};
use crate::error::{DiskFault, VolumeError};
use crate::extent_allocator::{ExtentRun, in_order};
use crate::id::VolumeId;
use crate::layout::checksums::{DISK_UNITS, Entry, PAGE_UNITS, REGION_UNITS, sector_offset};
use crate::layout::{ChunkAddress, ChunkSet, Chunks, LEAF_EXTENTS, PAGE_BYTES, UNIT_BYTES};
use crate::metadata_client::{MetadataCall, MetadataResponse, TableRequest};
use crate::ranges::aligned_parts;

/// Statistics of a pool's checksums since its import.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ChecksumStats {
    /// Units that have failed their checksums, by the index of their disk.
    pub mismatches: Vec<u64>,
    /// Bytes of memory for pages of the table.
    pub memory: u64,
    /// Pages that were read from the table.
    pub loads: u64,
    /// Regions that are open: a crash would leave the exposed data in them unverified.
    pub open_regions: u64,
    /// Counter that moves when a volume may have gained suspects, or a scrub has settled some.
    pub changes: u64,
}

impl Pool {
    /// Bounds the memory for checksums. It has no effect once one was used.
    pub fn set_checksum_memory(&self, bytes: u64) {
        self.inner.shared.checksums.cache.set_bytes_max(bytes);
    }

    /// Bounds the bytes of hot regions, which stay open between the writes of replicas. The default is 0.
    pub fn set_hot_bytes_max(&self, bytes: u64) {
        self.inner.regions.hot_bytes_max.set(bytes);
    }

    /// Gives checksums to a volume in service, and to all that may share data with it. Their data is
    /// unverified until it is written or adopted.
    ///
    /// # Errors
    /// The pool has no room for the table, or cannot be changed. The call can be repeated.
    pub async fn enable_checksums(&self, id: VolumeId) -> Result<(), VolumeError> {
        let inner = &self.inner;
        let family = || {
            let mut state = inner.state.borrow_mut();
            let data = state.ready_mut(id).ok_or(VolumeError::NotFound(id))?;
            Ok::<_, VolumeError>((!data.checksums.checks()).then_some(data.record.family))
        };
        if family()?.is_none() {
            return Ok(());
        }
        let _lock = inner.enabling.lock().await;
        let Some(family) = family()? else { return Ok(()) };
        let _table = self.reserve_table().await?;
        inner.state.borrow_mut().unchecked(family).for_each(|data| data.checksums.start_recording());
        inner.drain_writes().await;
        // All writes are recorded from here on. Older data may lie under the entries of a former owner.
        let mut extent = 0;
        while let Some((next, units)) = inner.next_unchecked(family, extent) {
            inner.check_writable()?;
            inner.set_entries(units, |_| Entry::UNKNOWN).await?;
            extent = next;
        }
        for data in inner.state.borrow_mut().recording(family) {
            data.record.checksums = true;
            data.touch();
        }
        inner.commit().await?;
        inner.state.borrow_mut().recording(family).for_each(|data| data.checksums.start_checking());
        inner.shared.checksums.changes.fetch_add(1, SeqCst);
        Ok(())
    }

    /// Stores the state of a volume's scrubs.
    ///
    /// # Errors
    /// The reason why not.
    pub async fn store_scrub(&self, id: VolumeId, scrub: ScrubRecord) -> Result<(), VolumeError> {
        self.inner.change(id, |data| data.record.scrub = scrub).await
    }

    /// Statistics of the checksums.
    #[must_use]
    pub fn checksum_stats(&self) -> ChecksumStats {
        let Inner { shared, regions, records, .. } = &*self.inner;
        let mismatches = &shared.checksums.mismatches[..records.borrow().len()];
        ChecksumStats {
            mismatches: mismatches.iter().map(|count| count.load(SeqCst)).collect(),
            memory: regions.slots.get() * SLOT_BYTES,
            loads: regions.loads.get(),
            open_regions: regions.open(),
            changes: shared.checksums.changes.load(SeqCst),
        }
    }

    /// Index of the disk and offset there of a volume's byte, if it is mapped.
    #[must_use]
    pub fn locate_data(&self, id: VolumeId, offset: u64) -> Option<(usize, u64)> {
        let unit = self.inner.unit_at(&self.inner.chunks_at(id, offset)?, offset)?;
        let start = self.inner.records.borrow()[disk_of(unit)].data_offset;
        Some((disk_of(unit), start + unit % DISK_UNITS * UNIT_BYTES + offset % UNIT_BYTES))
    }

    /// The same for the sector of the table that has its checksum.
    #[must_use]
    pub fn locate_checksum(&self, id: VolumeId, offset: u64) -> Option<(usize, u64)> {
        let unit = self.inner.unit_at(&self.inner.chunks_at(id, offset)?, offset)?;
        let (disk, start) = self.inner.locate_region(unit / REGION_UNITS)?;
        Some((disk, start + unit % REGION_UNITS / PAGE_UNITS * PAGE_BYTES as u64 + sector_offset(unit)))
    }
}

impl State {
    /// Volumes of a family whose reads are not checked.
    fn unchecked(&mut self, family: VolumeId) -> impl Iterator<Item = &mut VolumeData> {
        let volumes = self.volumes.values_mut().filter_map(Volume::data_mut);
        volumes.filter(move |data| data.record.family == family && !data.checksums.checks())
    }

    /// Unchecked volumes whose writes are recorded.
    fn recording(&mut self, family: VolumeId) -> impl Iterator<Item = &mut VolumeData> {
        self.unchecked(family).filter(|data| data.checksums.records())
    }
}

impl Inner {
    /// Answers a call about the table, in a task.
    pub(super) fn handle_table_call(self: &Rc<Self>, request: TableRequest, call: MetadataCall) {
        let inner = Rc::clone(self);
        drop(self.handle.spawn(async move {
            let response = match request {
                TableRequest::Pin { page, write } => {
                    inner.pin_page(page, write).await.map(MetadataResponse::Pinned)
                }
                TableRequest::BeginDeferred { units } => {
                    let page = inner.begin_deferred(units).await;
                    page.map(|page| page.map_or(MetadataResponse::Done, MetadataResponse::Pinned))
                }
                TableRequest::EndDeferred { first, entries } => {
                    inner.end_deferred(first, &entries);
                    Ok(MetadataResponse::Done)
                }
                TableRequest::Prepare { offsets } => {
                    inner.prepare_writes(call.volume, &offsets).await.map(|()| MetadataResponse::Done)
                }
                TableRequest::Log { records, durably } => {
                    inner.append_to_log(&records, durably).await.map(MetadataResponse::Logged)
                }
                TableRequest::Store { page } => {
                    inner.store_pinned(page).await.map(|()| MetadataResponse::Done)
                }
                TableRequest::Suspects { from } => {
                    inner.suspects(call.volume, from).await.map(MetadataResponse::Suspects)
                }
            };
            reply(call, response);
        }));
    }

    /// Records the zeroes in new space of a volume, if it has checksums.
    pub(super) async fn record_zeroes(
        self: &Rc<Self>,
        id: VolumeId,
        runs: &[ExtentRun],
    ) -> Result<(), DiskFault> {
        let zeroes = Entry::trusted(zeroes_crc());
        let units = in_order(runs).iter().map(|run| self.units_of(run)).collect();
        if self.records_checksums(id) { self.set_entries(units, |_| zeroes).await } else { Ok(()) }
    }

    pub(super) fn records_checksums(&self, id: VolumeId) -> bool {
        self.state
            .borrow()
            .volumes
            .get(&id)
            .and_then(Volume::data)
            .is_some_and(|data| data.checksums.records())
    }

    /// Sets and stores the entries of units, without opening their regions. The checkpoint that gives them
    /// a meaning flushes them.
    pub(super) async fn set_entries(
        self: &Rc<Self>,
        units: Vec<Range<u64>>,
        entry: impl Fn(u64) -> Entry,
    ) -> Result<(), DiskFault> {
        let result = Cell::new(Ok(()));
        let parts: Vec<_> = units.into_iter().flat_map(|units| aligned_parts(units, REGION_UNITS)).collect();
        let regions = parts.chunk_by(|one, next| one.start / REGION_UNITS == next.start / REGION_UNITS);
        let set = async |parts: &[Range<u64>]| {
            for part in parts.iter().flat_map(|units| aligned_parts(units.clone(), PAGE_UNITS)) {
                let page = self.pin_page(part.start / PAGE_UNITS, false).await?;
                let lock = lock_units(&self.handle, page, part.clone()).await;
                let former = part.clone().map(|unit| (unit, lock.page.entry(unit)));
                let bad: Vec<_> = former.filter(|(_, former)| former.is_bad()).collect();
                part.clone().for_each(|unit| lock.set(unit, entry(unit)));
                // An entry that is unknown only because its read failed must not come back.
                lock.page.set_dirty();
                // The checkpoint may never come. A bad flag left on disk would condemn the next data here.
                if !bad.is_empty()
                    && let Err(error) = self.store_pinned(part.start / PAGE_UNITS).await
                {
                    for (unit, former) in bad {
                        lock.set(unit, former);
                    }
                    return Err(error);
                }
            }
            self.store_region(parts[0].start / REGION_UNITS).await
        };
        let mut running = stream::iter(regions.take_while(|_| result.get().is_ok()).map(&set))
            .buffer_unordered(REGION_DEPTH);
        while let Some(stored) = running.next().await {
            result.set(result.get().and(stored));
        }
        result.get().map_err(|error| self.checksum_fault(error))?;
        let regions = parts.iter().map(|units| units.start / REGION_UNITS).collect();
        self.void_records(&regions).await.map_err(|error| self.checksum_fault(error))
    }

    pub(super) fn checksum_fault(&self, error: IoError) -> DiskFault {
        DiskFault {
            disk: format!("of pool {}", self.name),
            operation: "write of checksums",
            source: error.into(),
        }
    }

    pub(super) fn units_of(&self, run: &ExtentRun) -> Range<u64> {
        let units = self.shared.extent_bytes / UNIT_BYTES;
        let first = u64::from(run.disk) * DISK_UNITS + run.first * units;
        first..first + u64::from(run.extents) * units
    }

    /// Chunks of the extent with a volume's byte.
    pub(super) fn chunks_at(&self, id: VolumeId, offset: u64) -> Option<Chunks> {
        Some(self.state.borrow().volumes.get(&id)?.data()?.map.get(offset / self.shared.extent_bytes).0)
    }

    /// Opens the regions that writes in place to these offsets of a volume will need.
    async fn prepare_writes(self: &Rc<Self>, id: VolumeId, offsets: &[u64]) -> Result<(), IoError> {
        let pages: BTreeSet<_> =
            offsets.iter().filter_map(|offset| self.page_to_write(id, *offset)).collect();
        let opened = pages.into_iter().map(async |page| match self.open_without_page(page).await? {
            true => Ok(()),
            false => self.pin_page(page, true).await.map(drop),
        });
        join_all(opened).await.into_iter().collect()
    }

    /// Page of the table for a volume's byte, if a write would go into its present chunk.
    fn page_to_write(&self, id: VolumeId, offset: u64) -> Option<u64> {
        let state = self.state.borrow();
        let data = state
            .volumes
            .get(&id)?
            .data()
            .filter(|data| offset < data.record.size && data.checksums.records())?;
        let (chunks, writable) = state.cached_chunks(data, offset / self.shared.extent_bytes);
        let nth = length(offset % self.shared.extent_bytes / self.shared.chunk_bytes());
        let chunk = chunks.0[nth].source().filter(|_| writable & 1 << nth != 0)?;
        Some(self.shared.first_unit(chunk) / PAGE_UNITS)
    }

    /// Physical unit of a byte of that extent, if it is mapped.
    pub(super) fn unit_at(&self, chunks: &Chunks, offset: u64) -> Option<u64> {
        let chunk = chunks.0[length(offset % self.shared.extent_bytes / self.shared.chunk_bytes())];
        let unit = offset / UNIT_BYTES % self.shared.chunk_units();
        Some(self.shared.first_unit(chunk.locate(unit).0?) + unit)
    }

    /// Units of a family's recording volumes in their first leaf from `extent` on, and the extent after it.
    /// All are taken in one step, because a new snapshot may get data that its origin then drops.
    fn next_unchecked(&self, family: VolumeId, extent: u64) -> Option<(u64, Vec<Range<u64>>)> {
        let mut state = self.state.borrow_mut();
        let leaves: Vec<_> = state.recording(family).filter_map(|data| data.map.leaf_from(extent)).collect();
        let first = leaves.iter().map(|(first, _)| *first).min()?;
        let mut addresses: BTreeSet<ChunkAddress> = BTreeSet::new();
        for (_, leaf) in leaves.iter().filter(|(at, _)| *at == first) {
            leaf.mapped()
                .for_each(|(_, chunks)| addresses.extend(chunks.named().flat_map(ChunkSet::addresses)));
        }
        let units = addresses.into_iter().map(|chunk| self.shared.first_unit(chunk));
        Some((
            first + LEAF_EXTENTS as u64,
            units.map(|unit| unit..unit + self.shared.chunk_units()).collect(),
        ))
    }
}
