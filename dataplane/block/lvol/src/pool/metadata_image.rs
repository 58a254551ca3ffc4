//! Metadata image: all metadata on the disks of a pool, read and checked. Nothing is written.
//!
//! An import builds a pool from it; an inspection reports on it.

use std::rc::Rc;

use basalt_clock::{mark, planted};
use basalt_reactor::Handle;

use super::VolumeData;
use super::disk_discovery::{DiscoveredDisk, assign_disks, check_same_pool};
use super::import_count::{demote_former_leads, exclude_stale_disks};
use super::inspect::{InspectedDisk, Inspection};
use super::isolation::IsolationCauses;
use super::journal_replay::{Replay, is_valid, read_journals};
use super::load::{LoadError, Loader, Top, read_root};
use super::references::ImportedSpace;
use super::salvaged_pages::RetainedPages;
use crate::disk::PoolDisk;
use crate::error::{DiskRefusal, ImportError, ReadOnlyReason};
use crate::extent_map::NotCounted;
use crate::id::ClusterId;
use crate::layout::{
    ChunkSet, Chunks, DamageReason, DirectoryRecord, JournalRecord, MapRoot, Role, Superblock,
};

/// Metadata of a pool.
pub(crate) struct MetadataImage {
    pub(super) superblock: Superblock,
    pub(super) loader: Loader,
    /// By index in the pool. `None`: missing.
    pub(super) present: Vec<Option<DiscoveredDisk>>,
    pub(super) top: Top,
    pub(super) replay: Replay,
    pub(super) volumes: Vec<LoadedVolume>,
    /// Space that the replay has replaced, and that a power failure before the next checkpoint brings back.
    pub(super) replaced: Vec<ChunkSet>,
    /// Refusals of stale disks, which count as missing.
    stale_disks: Vec<DiskRefusal>,
}

/// Volume of an image.
pub(super) struct LoadedVolume {
    pub(super) directory: DirectoryRecord,
    /// Volume with the journal's changes, or the reason why it is damaged.
    pub(super) loaded: Result<VolumeData, DamageReason>,
    /// Pages of the checkpoint, before the journal's changes. They stay allocated until the next one.
    pub(super) retained: RetainedPages,
}

impl MetadataImage {
    /// Reads and checks the metadata.
    pub(crate) async fn read(
        handle: &Handle,
        cluster: ClusterId,
        disks: Vec<PoolDisk>,
    ) -> Result<Self, ImportError> {
        let mut found = Vec::with_capacity(disks.len());
        for disk in &disks {
            found.push(DiscoveredDisk::read(handle, disk, cluster).await?);
        }
        check_same_pool(&mut found)?;
        // A lead has a higher sequence number than the one that it has replaced.
        let leads = found.iter().filter(|disk| disk.superblock.role == Role::Lead);
        let Some(lead) = leads.max_by_key(|disk| disk.superblock.sequence) else {
            return Err(ImportError::LeadMissing);
        };
        let superblock = lead.superblock.clone();
        let (root, copy_damaged) = read_root(&lead.io, &superblock).await?;
        demote_former_leads(&mut found, &root).await;
        // The root lists no disk whose addition was interrupted, and none that was removed. A disk that
        // joined after this root was written has no lower import count, and shows that the lead is a stale
        // copy.
        found.retain(|DiscoveredDisk { superblock: disk, .. }| {
            let listed = root.disks.iter().any(|record| record.id == disk.disk);
            let was_removed = disk.role == Role::Member
                && (disk.disk_index as usize) < root.disks.len()
                && disk.last_import < root.import_count;
            listed || !(was_removed || disk.role != Role::Member)
        });
        let mut present = assign_disks(found, &root.disks)?;
        let stale_disks = exclude_stale_disks(&mut present, &root)?;
        let disks: Vec<_> =
            present.iter().map(|disk| disk.as_ref().map(|disk| Rc::clone(&disk.io))).collect();
        let loader = Loader::new(&superblock, disks, root.disks.clone());
        let twin = superblock.root.ok_or(ImportError::LeadMissing)?;
        let top = loader.top(root, &twin, copy_damaged).await?;
        let mut volumes = Vec::with_capacity(top.directory.len());
        for directory in &top.directory {
            volumes.push(LoadedVolume::load(&loader, *directory).await?);
        }
        let lead = Rc::clone(&present[0].as_ref().ok_or(ImportError::LeadMissing)?.io);
        let devices: Vec<_> =
            present.iter().map(|disk| disk.as_ref().map(|disk| disk.io.device.info())).collect();
        let valid = |validity| is_valid(&devices, top.root.vacant(), validity);
        let replay = read_journals(&lead, &superblock, &top.root, valid).await?;
        salvage_damaged(&loader, &mut volumes, &replay.records).await?;
        loader.forget_nodes();
        for data in volumes.iter_mut().filter_map(|volume| volume.loaded.as_mut().ok()) {
            if let Some(pointer) = data.record.replica.pages {
                data.record_pages = loader.record_pages(pointer).await?;
            }
        }
        let mut image =
            Self { superblock, loader, present, top, replay, volumes, replaced: Vec::new(), stale_disks };
        if !planted!("lvol-journal-not-replayed") {
            image.apply_journal();
        }
        image.check_references();
        Ok(image)
    }

    /// Applies the journal's records to the extent maps.
    fn apply_journal(&mut self) {
        for (index, record) in self.replay.records.iter().enumerate() {
            let volume = self.volumes.iter_mut().find(|volume| volume.directory.volume == record.volume);
            // A volume that does not exist was deleted after the change.
            let Some(LoadedVolume { loaded: Ok(data), .. }) = volume else { continue };
            if record.extent >= data.record.extents(self.superblock.geometry.extent_bytes) {
                continue;
            }
            if index >= self.replay.durable_records {
                self.replaced.extend(data.map.get(record.extent).0.named());
            }
            data.set(record.extent, &record.chunks, &mut NotCounted);
            data.touch();
            data.disks = data.map.disks();
        }
    }

    /// Isolates volumes with space that does not exist, or that is another's.
    fn check_references(&mut self) {
        let borrowed = &self.loader.pages.borrowed_chunks();
        let space = ImportedSpace { disks: &self.loader.records, borrowed };
        let intact = self
            .volumes
            .iter()
            .enumerate()
            .filter_map(|(index, volume)| Some((index, volume.loaded.as_ref().ok()?)))
            .map(|(index, data)| (index, data.record.family, &data.map));
        let reasons = space.check(&intact.collect::<Vec<_>>());
        for (index, reason) in reasons {
            if let Ok(data) = std::mem::replace(&mut self.volumes[index].loaded, Err(reason)) {
                data.map.release(&mut NotCounted);
            }
        }
    }

    /// Returns whether an import must write a checkpoint: to replace the journal, a damaged copy, or the mark
    /// of an export.
    pub(super) fn needs_checkpoint(&self) -> bool {
        self.replay.used || self.top.copy_damaged || self.superblock.exported
    }

    /// Volumes, or the reasons why they are damaged.
    pub(super) fn loaded(
        &self,
    ) -> impl Iterator<Item = (&DirectoryRecord, Result<&VolumeData, DamageReason>)> {
        let volumes = self.volumes.iter();
        volumes.map(|volume| (&volume.directory, volume.loaded.as_ref().map_err(|reason| *reason)))
    }

    pub(super) fn extent_bytes(&self) -> u64 {
        self.superblock.geometry.extent_bytes
    }

    /// Reason why a volume is isolated, if it is.
    pub(super) fn isolated(&self, loaded: Result<&VolumeData, DamageReason>) -> Option<DamageReason> {
        match loaded {
            Err(reason) => Some(reason),
            Ok(data) => self.isolation_causes().of(data),
        }
    }

    pub(super) fn isolation_causes(&self) -> IsolationCauses {
        let block = |disk: &Option<DiscoveredDisk>| disk.as_ref().map(|disk| disk.io.block());
        let mut disks = (0..).zip(self.present.iter().zip(&self.loader.records));
        let missing = disks.find(|(_, (disk, record))| disk.is_none() && !record.is_vacant()).map(|it| it.0);
        IsolationCauses {
            blocks: self.present.iter().map(block).collect(),
            missing,
            undecided: self.replay.undecided.clone(),
            journal_damaged: self.replay.damaged,
        }
    }

    /// Returns whether a map of the checkpoint points to an extent that the root's allocation bitmap marks as
    /// free.
    pub(super) fn contradicts_bitmap(&self) -> bool {
        let Some(bitmap) = &self.top.root.allocation_bitmap else { return false };
        let mut contradicts = false;
        for volume in &self.volumes {
            let allocated = |chunks: &Chunks| chunks.named().all(|set| bitmap.may_be_allocated(set.extent));
            volume.retained.map.each(|_, chunks| contradicts |= !allocated(chunks));
        }
        contradicts
    }

    /// Report on the pool as a whole, without its volumes.
    pub(super) fn summary(&self) -> Inspection {
        let records = self.loader.records.iter().zip(&self.present);
        let disks: Vec<InspectedDisk> = records
            .map(|(record, disk)| InspectedDisk {
                id: record.id,
                name: disk.as_ref().map(|disk| disk.io.name.clone()),
                device_bytes: record.device_bytes,
                data_offset: record.data_offset,
                extents: record.extents,
                metadata_pages: record.metadata_pages,
                last_import: record.last_import,
            })
            .collect();
        let there = disks.iter().filter(|disk| disk.name.is_some());
        let (pages, free) = (self.loader.pages.total(), self.loader.pages.free().1);
        Inspection {
            version: 0,
            cluster: self.superblock.cluster,
            pool: self.superblock.pool,
            name: self.top.root.name.clone(),
            checkpoint: self.superblock.sequence,
            import_count: self.top.root.import_count,
            exported: self.superblock.exported,
            revision: self.top.root.revision,
            extent_bytes: self.superblock.geometry.extent_bytes,
            layout: self.top.root.layout,
            extents: there.map(|disk| disk.extents).sum(),
            extents_used: 0,
            metadata_pages: pages as u64,
            metadata_pages_used: (pages - free) as u64,
            journal_records: self.replay.records.len() as u64,
            journal_next: self.replay.next,
            disks,
            volumes: Vec::new(),
            findings: Vec::new(),
        }
    }

    pub(super) fn stale_disks(&self) -> &[DiskRefusal] {
        &self.stale_disks
    }

    /// Names of the disks with ro-compat features that this program does not know.
    pub(super) fn unknown_features(&self) -> impl Iterator<Item = &str> {
        let unknown = self.present.iter().flatten().filter(|disk| disk.superblock.read_only);
        unknown.map(|disk| disk.io.name.as_str())
    }

    /// Reason why an imported pool is read-only, if it is.
    pub(super) fn read_only(&self) -> Option<ReadOnlyReason> {
        // Checked first, because neither a repair nor another import clears it.
        if self.unknown_features().next().is_some() {
            return Some(ReadOnlyReason::UnknownFeature);
        }
        if self.loader.unreadable.get() {
            // A checkpoint would write the volume as damaged, although a later read may succeed.
            mark!("lvol-metadata-unreadable");
            return Some(ReadOnlyReason::Unreadable);
        }
        if !self.replay.undecided.is_empty() {
            // A checkpoint would drop groups that may be valid once the missing disk is back.
            return Some(ReadOnlyReason::Unreadable);
        }
        self.replay.damaged.then_some(ReadOnlyReason::JournalDamaged)
    }
}

impl LoadedVolume {
    async fn load(loader: &Loader, directory: DirectoryRecord) -> Result<Self, ImportError> {
        match load_volume(loader, &directory).await {
            Ok((data, retained)) => Ok(Self { directory, loaded: Ok(data), retained }),
            Err(LoadError::Damage(reason)) => {
                Ok(Self { directory, loaded: Err(reason), retained: RetainedPages::default() })
            }
            Err(LoadError::Fault(fault)) => Err(fault.into()),
        }
    }
}

async fn load_volume(
    loader: &Loader,
    directory: &DirectoryRecord,
) -> Result<(VolumeData, RetainedPages), LoadError> {
    let (record, map, page) = loader.volume(directory).await?;
    let map = loader.map(map).await?;
    let retained =
        RetainedPages { page: Some(Rc::clone(&page)), map: map.freeze(), ..RetainedPages::default() };
    Ok((VolumeData::new(record, map, Some(page)), retained))
}

/// Salvages the pages of those damaged volumes that would have the same data if they became readable again.
async fn salvage_damaged(
    loader: &Loader,
    volumes: &mut [LoadedVolume],
    records: &[JournalRecord],
) -> Result<(), ImportError> {
    if volumes.iter().all(|volume| volume.loaded.is_ok()) {
        return Ok(());
    }
    // `None`: unknown, so the volume may share data with any other one.
    let mut families = Vec::with_capacity(volumes.len());
    let mut damaged = Vec::new();
    for (index, volume) in volumes.iter().enumerate() {
        families.push(match &volume.loaded {
            Ok(data) => Some(data.record.family),
            Err(_) => {
                let record = loader.read_record(&volume.directory).await?;
                let family = record.as_ref().map(|(record, _)| record.family);
                damaged.push((index, record));
                family
            }
        });
    }
    for (index, record) in damaged {
        let volume = &mut volumes[index];
        let page = volume.directory.page.number;
        let in_journal = records.iter().any(|record| record.volume == volume.directory.volume);
        let related =
            |family| families.iter().filter(|other| other.is_none_or(|other| other == family)).count() > 1;
        let map = record.filter(|(record, _)| !in_journal && !related(record.family)).map(|(_, map)| map);
        volume.retained.salvaged =
            loader.salvage(page, map.unwrap_or(MapRoot { page: None, levels: 0 })).await?;
    }
    Ok(())
}
