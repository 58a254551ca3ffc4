//! Import: takes an existing pool into service.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use basalt_clock::{mark, planted};
use basalt_reactor::Handle;

use super::checkpoint::{DurableState, DurableVolume};
use super::coverage::Exposed;
use super::disk_discovery::DiscoveredDisk;
use super::import_count::{as_member, is_of_earlier_lead};
use super::isolation::IsolationCauses;
use super::metadata_image::{LoadedVolume, MetadataImage};
use super::page_encoder::TopPages;
use super::salvaged_pages::RetainedPages;
use super::state::{Checkpoints, Journal, Members, Position, Space};
use super::{Inner, Pool, State, Volume, metadata_server};
use crate::disk::PoolDisk;
use crate::error::{ImportError, VolumeError};
use crate::extent_allocator::ExtentAllocator;
use crate::extent_map::Seen;
use crate::group_commit::GroupCommitLock;
use crate::id::{ClusterId, VolumeId};
use crate::layout::{AllocationBitmap, ChunkSet, DiskLayout, DiskRecord, JournalRecord, Role, Superblock};
use crate::metadata_client::metadata_queue;
use crate::pool_shared::{MappedDisk, PoolShared};

impl Pool {
    /// Imports a pool. `disks` may come in any order. The lead must be present. Member disks may be missing,
    /// which isolates the volumes on them. Releases before 0.3.0 refuse a pool that was imported writable.
    ///
    /// # Errors
    /// The disk that was refused or failed. After a refusal nothing was written.
    pub async fn import(
        handle: &Handle,
        cluster: ClusterId,
        disks: Vec<PoolDisk>,
    ) -> Result<Self, ImportError> {
        Self::import_image(handle, MetadataImage::read(handle, cluster, disks).await?, BTreeSet::new()).await
    }

    /// Same as [`Self::import`], for a pool whose missing members are not expected back. Unflushed writes
    /// whose journal groups depend on them are lost as in a power failure, so that the pool is writable.
    ///
    /// # Errors
    /// As for [`Self::import`].
    pub async fn import_without_missing(
        handle: &Handle,
        cluster: ClusterId,
        disks: Vec<PoolDisk>,
    ) -> Result<Self, ImportError> {
        let mut image = MetadataImage::read(handle, cluster, disks).await?;
        // A pool that stays read-only keeps the groups, so their volumes stay isolated. So does one that was
        // given an old copy of a member, because nobody has given the real one up.
        let mut shortened = std::mem::take(&mut image.replay.undecided);
        if image.stale_disks().is_empty() {
            // A failure here makes the pool read-only too.
            image.poison_unreadable().await;
        }
        if image.read_only().is_some() || !image.stale_disks().is_empty() {
            image.replay.undecided = std::mem::take(&mut shortened);
        }
        Self::import_image(handle, image, shortened).await
    }

    /// Opens the pool of an image. The volumes in `shortened` lose writes by that.
    async fn import_image(
        handle: &Handle,
        mut image: MetadataImage,
        shortened: BTreeSet<VolumeId>,
    ) -> Result<Self, ImportError> {
        image.poison_unreadable().await;
        let (needs_checkpoint, is_converted) = (image.needs_checkpoint(), image.convert());
        let pool = assemble(image, handle);
        pool.inner.start_log().await;
        if pool.inner.state.borrow().read_only.is_some() {
            return Ok(pool);
        }
        for id in shortened {
            // With the disk back, the old boot id would vouch for the lost writes.
            if let Err(VolumeError::Disk(fault)) = pool.erase_boot_id(id).await {
                return Err(fault.into());
            }
        }
        pool.inner.complete_members().await?;
        let counted = pool.inner.count_import();
        if needs_checkpoint {
            mark!("lvol-journal-replayed");
        }
        if needs_checkpoint || is_converted || counted {
            // After a failure the pool is read-only, which its health reports.
            if pool.inner.checkpoint().await.is_err() {
                mark!("lvol-catch-up-failed");
                return Ok(pool);
            }
            pool.inner.reclaim_ready().await;
        }
        if counted {
            pool.inner.store_import_count().await;
        }
        pool.complete_table().await;
        Ok(pool)
    }
}

/// Builds a pool from a metadata image. Nothing is written.
fn assemble(image: MetadataImage, handle: &Handle) -> Pool {
    let read_only = image.read_only();
    let causes = image.isolation_causes();
    // A bitmap that is wrong about intact volumes may be wrong about damaged ones.
    let bitmap_valid = image.loaded().all(|(_, loaded)| loaded.is_ok()) || !image.contradicts_bitmap();
    let MetadataImage { superblock, loader, present, top, replay, volumes, replaced, .. } = image;
    let mapped = mapped_disks(&loader.records, &present);
    let block = causes.blocks[0].expect("the lead was found");
    let (extent_bytes, vacant) = (superblock.geometry.extent_bytes, top.root.vacant());
    let shared = Arc::new(PoolShared::new(superblock.pool, block, extent_bytes, mapped, vacant));
    let (metadata, calls) = metadata_queue();
    let first = top.root.first_group;
    let position = Position { used: 0, sequence: replay.next, checkpoint: superblock.sequence, first };
    let state = State {
        volumes: BTreeMap::new(),
        journal: Journal::new(position, !replay.records.is_empty()),
        intents: Default::default(),
        checkpoints: Checkpoints::new(superblock.clone()),
        grants: Default::default(),
        space: Space::new(allocator_of(top.root.layout, &loader.records, &present)),
        members: Members::new(vacant),
        chunk_bytes: shared.chunk_bytes(),
        pages: Rc::clone(&loader.pages),
        reservations: Default::default(),
        accounts: Default::default(),
        held: 0,
        expendable_dropped: 0,
        space_waiters: Default::default(),
        compaction: Default::default(),
        import_count: top.root.import_count,
        revision: top.root.revision,
        boot: shared.lasting_boot_id(),
        read_only: read_only.clone(),
    };
    let inner = Rc::new(Inner {
        handle: handle.clone(),
        cluster: superblock.cluster,
        id: superblock.pool,
        name: top.root.name.clone(),
        block,
        disks: RefCell::new(present.into_iter().map(|disk| disk.map(|disk| disk.io)).collect()),
        records: RefCell::new(loader.records),
        shared,
        metadata,
        pages: loader.pages,
        state: RefCell::new(state),
        checkpoint_lock: GroupCommitLock::default(),
        journal_lock: GroupCommitLock::default(),
        unmap_failures: Cell::new(0),
        unmapping: Cell::new(0),
        awaiting_extents: Cell::new(0),
        scrub: RefCell::default(),
        regions: Default::default(),
        log: Default::default(),
        exposed: RefCell::default(),
        table_lock: GroupCommitLock::default(),
        table_users: Cell::new(0),
        enabling: GroupCommitLock::default(),
        compaction_lock: GroupCommitLock::default(),
        checkpoint_wanted: Cell::new(false),
        purging: Cell::new(false),
        growing: Cell::new(false),
    });
    inner.adopt_volumes(volumes, top.pages, &causes, read_only.is_some());
    inner.state.borrow_mut().adopt_intents(&replay.intents, inner.shared.chunk_units());
    inner.exposed.replace(Exposed::of(&inner.state.borrow()));
    inner.mark_all_trashed();
    inner.hold_replaced(&replaced);
    inner.count_all_reservations();
    inner.withhold(top.root.allocation_bitmap.as_ref().filter(|_| bitmap_valid), &replay.records);
    drop(handle.spawn(metadata_server::serve(Rc::downgrade(&inner), calls)));
    Pool { inner }
}

fn mapped_disks(records: &[DiskRecord], present: &[Option<DiscoveredDisk>]) -> Vec<Option<MappedDisk>> {
    let mapped = |(disk, record): (&Option<DiscoveredDisk>, &DiskRecord)| {
        Some(MappedDisk::of(&disk.as_ref()?.io, record.data_offset))
    };
    present.iter().zip(records).map(mapped).collect()
}

/// Allocator of all disks. All extents are free.
fn allocator_of(
    layout: DiskLayout,
    records: &[DiskRecord],
    present: &[Option<DiscoveredDisk>],
) -> ExtentAllocator {
    let mut allocator = ExtentAllocator::new(layout);
    for (record, disk) in records.iter().zip(present) {
        allocator.add_disk(record.extents, disk.is_some());
    }
    allocator
}

impl Inner {
    /// Takes over the volumes of an image: counts their references, allocates their extents, and opens
    /// devices for those in service.
    fn adopt_volumes(
        &self,
        volumes: Vec<LoadedVolume>,
        top: TopPages,
        causes: &IsolationCauses,
        read_only: bool,
    ) {
        let mut state = self.state.borrow_mut();
        let state = &mut *state;
        self.shared.extent_changes.note_all(state.journal.last());
        let mut seen = Seen::new();
        let mut on_disk = DurableState { top, ..DurableState::default() };

        for LoadedVolume { directory, loaded, retained } in volumes {
            let mut data = match loaded {
                Ok(data) => data,
                Err(reason) => {
                    mark!("lvol-volume-isolated");
                    let retained = Rc::new(retained);
                    on_disk.damaged.push(Rc::clone(&retained));
                    state.volumes.insert(directory.volume, Volume::Damaged { directory, retained, reason });
                    continue;
                }
            };
            data.map.count_into(&mut seen, &mut state.space);
            data.map.each_leaf(|first, leaf| {
                // Of two volumes that share data, at least one has an origin.
                if leaf.is_scattered() || data.record.origin.is_some() {
                    state.compaction.note(data.record.family, first);
                }
            });
            let RetainedPages { page, map, .. } = retained;
            on_disk.volumes.push(DurableVolume {
                id: directory.volume,
                page,
                map,
                record_pages: data.record_pages.clone(),
            });
            let volume = match causes.of(&data) {
                isolated if data.record.deleted.is_some() => Volume::Trash(Box::new(data), isolated),
                Some(reason) => Volume::Isolated(Box::new(data), reason),
                None => {
                    let device = self.device_of(&data);
                    if read_only {
                        device.shared().info.set_read_only(true);
                    }
                    device.shared().last_change.store(state.journal.last(), Ordering::Release);
                    data.device = Some(device);
                    Volume::Ready(Box::new(data))
                }
            };
            state.volumes.insert(directory.volume, volume);
        }
        if !planted!("lvol-import-forgets-space") {
            state.space.adopt(&self.pages.borrowed_chunks());
        }
        state.checkpoints.note_durable(state.checkpoints.superblock().clone(), 0, on_disk);
    }

    /// Defers the free chunks that a power failure may bring back, so that the first checkpoint borrows none.
    fn hold_replaced(&self, replaced: &[ChunkSet]) {
        let mut state = self.state.borrow_mut();
        let chunks = replaced.iter().flat_map(|set| set.addresses());
        let held = chunks.filter(|chunk| state.space.claim(*chunk)).map(ChunkSet::from).collect();
        let change = state.journal.last();
        state.space.defer(held, change, &self.shared.grace_periods);
    }

    /// Withholds the extents that a damaged volume may use: those that were allocated at the checkpoint and
    /// that no intact volume has, and those that the journal has given it since.
    fn withhold(&self, bitmap: Option<&AllocationBitmap>, records: &[JournalRecord]) {
        let mut state = self.state.borrow_mut();
        let state = &mut *state;
        if state.damaged().is_none() {
            return;
        }
        let of_damaged = records
            .iter()
            .filter(|record| matches!(state.volumes.get(&record.volume), Some(Volume::Damaged { .. })));
        state.space.withhold(
            bitmap,
            of_damaged.flat_map(|record| record.chunks.named().map(|set| set.extent)).collect(),
        );
    }

    /// Finishes an interrupted creation, and a change of the lead: makes members in creation full members,
    /// and has all members outrank the former lead. One that cannot is suspended, so that none of its space
    /// is reused.
    async fn complete_members(&self) -> Result<(), ImportError> {
        if self.state.borrow().read_only.is_some() {
            return Ok(());
        }
        let (members, count) = (self.disks.borrow().clone(), self.state.borrow().import_count);
        for (index, disk) in members.iter().enumerate().skip(1) {
            let Some(disk) = disk else { continue };
            let Ok(found) = disk.read_superblock().await? else { continue };
            let sequence = found.sequence + 1;
            if is_of_earlier_lead(found.last_import, count) {
                let member = Superblock { last_import: count, sequence, ..as_member(&found, index) };
                if disk.write_superblock(&member).await.is_err() {
                    self.shared.suspend(1 << index);
                    self.update_closed_disks();
                }
            } else if found.role == Role::MemberInCreation {
                disk.write_superblock(&Superblock { role: Role::Member, sequence, ..found }).await?;
            }
        }
        Ok(())
    }
}
