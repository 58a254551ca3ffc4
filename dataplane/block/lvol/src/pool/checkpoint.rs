//! Checkpoint: makes the whole state of a pool durable. Changed metadata is written to free pages, then the
//! disks are flushed, then the superblock is switched to the new root.
//!
//! A crash therefore leaves the old state or the new one. Pages of the old state are reused only when the new
//! one is durable.

use std::rc::Rc;
use std::sync::Arc;

use basalt_clock::{mark, planted};
use futures::StreamExt;
use futures::stream;

use super::checksum_table::table_id;
use super::page_encoder::{PageBytes, PageEncoder, TopPages};
use super::record_pages::RecordPages;
use super::salvaged_pages::RetainedPages;
use super::suspension::Failed;
use super::{Inner, State, StoredPage, Volume, VolumeData};
use crate::disk::DiskIo;
use crate::error::ReadOnlyReason;
use crate::extent_map::FrozenMap;
use crate::id::{Generation, VolumeId};
use crate::layout::{
    DirectoryRecord, DiskRecord, PAGE_BYTES, PageNumber, Root, Superblock, TwinPointer, VolumeRecord,
};

/// Page writes in flight.
const WRITE_DEPTH: usize = 16;
/// Pages that are encoded before other tasks get a turn.
const ENCODE_BATCH: usize = 64;

/// Captured state of the pool that is being written.
pub(crate) struct Checkpoint {
    pub(super) superblock: Superblock,
    pub(super) root: Root,
    /// By id.
    pub(super) volumes: Vec<FrozenVolume>,
    /// Encoded pages; `None` until they are encoded.
    encoded: Option<Encoded>,
    /// Last change that it holds.
    changes: u64,
    /// Last map change that it holds.
    map_changes: u64,
}

/// Volume in a checkpoint.
pub(super) enum FrozenVolume {
    Intact {
        id: VolumeId,
        generation: Generation,
        page: FrozenPage,
        map: FrozenMap,
        record_pages: Option<Rc<RecordPages>>,
    },
    /// Damaged: the directory points to its old page.
    Damaged(DirectoryRecord, Rc<RetainedPages>),
}

/// Page of an intact volume in a checkpoint.
pub(super) enum FrozenPage {
    Stored(Rc<StoredPage>),
    /// The volume has changed, and gets a new page with this record.
    Changed(Box<VolumeRecord>),
}

/// Encoded checkpoint.
pub(super) struct Encoded {
    pub(super) pages: PageBytes,
    state: DurableState,
    /// New pages of volumes.
    volume_pages: Vec<(VolumeId, FrozenMap, Rc<StoredPage>)>,
    pub(super) root: TwinPointer,
}

/// State on disk. Keeps its pages allocated.
#[derive(Default)]
pub(crate) struct DurableState {
    /// By id.
    pub(super) volumes: Vec<DurableVolume>,
    pub(super) top: TopPages,
    pub(super) damaged: Vec<Rc<RetainedPages>>,
}

/// Volume in the state on disk.
pub(super) struct DurableVolume {
    pub(super) id: VolumeId,
    pub(super) page: Option<Rc<StoredPage>>,
    pub(super) map: FrozenMap,
    #[allow(dead_code, reason = "held for its drop")]
    pub(super) record_pages: Option<Rc<RecordPages>>,
}

impl DurableState {
    pub(super) fn volume(&self, id: VolumeId) -> Option<&DurableVolume> {
        let at = self.volumes.binary_search_by_key(&id, |volume| volume.id).ok()?;
        self.volumes.get(at)
    }
}

impl Inner {
    /// Commits a change of the pool with a checkpoint.
    ///
    /// Group commit: changes that arrive while a checkpoint is written share the next one. After a failure
    /// the pool is read-only, because the disk may hold the old state or the new one.
    pub(super) async fn commit(&self) -> Result<(), ReadOnlyReason> {
        let change = self.state.borrow_mut().checkpoints.request();
        loop {
            if self.state.borrow().checkpoints.is_durable(change) {
                mark!("lvol-group-commit");
                return Ok(());
            }
            let Some(_lock) = self.checkpoint_lock.try_lock() else {
                self.checkpoint_lock.released().await;
                continue;
            };
            self.check_writable()?;
            let checkpoint = self.capture(false).await;
            return self.write(checkpoint).await;
        }
    }

    /// Writes a checkpoint although nothing waits for one: that empties the journal and frees old pages.
    pub(super) async fn checkpoint(&self) -> Result<(), ReadOnlyReason> {
        let seen = self.state.borrow().checkpoints.last();
        let _lock = self.checkpoint_lock.lock().await;
        self.check_writable()?;
        if self.state.borrow().checkpoints.last() > seen + 1 {
            // Another checkpoint began after this call and has ended.
            return Ok(());
        }
        let checkpoint = self.capture(false).await;
        self.write(checkpoint).await
    }

    /// Writes a checkpoint with a change of extent maps that has no journal records, unless `change` returns
    /// false. It is made in the step of the capture, so all earlier groups precede the checkpoint.
    pub(super) async fn checkpoint_with(
        &self,
        change: impl FnOnce(&mut State) -> bool,
    ) -> Result<(), ReadOnlyReason> {
        let _lock = self.checkpoint_lock.lock().await;
        let journal_lock = self.journal_lock.lock().await;
        self.check_writable()?;
        if !change(&mut self.state.borrow_mut()) {
            return Ok(());
        }
        let checkpoint = self.capture_locked(false);
        drop(journal_lock);
        self.write(checkpoint).await
    }

    /// Writes the checkpoint of an export. The pool is read-only afterwards.
    pub(super) async fn export_checkpoint(&self) -> Result<(), ReadOnlyReason> {
        let _lock = self.checkpoint_lock.lock().await;
        self.check_writable()?;
        let checkpoint = self.capture(true).await;
        self.write(checkpoint).await?;
        self.state.borrow_mut().read_only = Some(ReadOnlyReason::Exported);
        Ok(())
    }

    pub(super) fn check_writable(&self) -> Result<(), ReadOnlyReason> {
        self.state.borrow().read_only.clone().map_or(Ok(()), Err)
    }

    /// Tries to make a pool writable again after a failed write of metadata.
    ///
    /// Repeats the failed checkpoint first: the same bytes at the same offsets, whichever of them were
    /// written before. Then it writes the state in memory as the next checkpoint, so the state on disk is
    /// known.
    pub(super) async fn resume(self: &Rc<Self>) -> Result<(), ReadOnlyReason> {
        let _lock = self.checkpoint_lock.lock().await;
        match self.check_writable() {
            Err(reason) if reason.is_resumable() => {}
            other => return other,
        }
        let unfinished = self.state.borrow_mut().checkpoints.take_unfinished();
        if let Some(unfinished) = unfinished {
            self.write(unfinished).await?;
        }
        let next = {
            let _lock = self.journal_lock.lock().await;
            // The capture may repeat a number. Groups that follow it would be replayed without the pending
            // records that it makes obsolete.
            self.state.borrow_mut().journal.restart();
            self.capture_locked(false)
        };
        self.write(next).await?;
        mark!("lvol-resumed");
        self.state.borrow_mut().read_only = None;
        self.finish_interrupted_changes().await;
        Ok(())
    }

    /// Captures the state in memory. Later journal groups follow the new checkpoint, in the other journal.
    async fn capture(&self, exported: bool) -> Checkpoint {
        let _lock = self.journal_lock.lock().await;
        self.capture_locked(exported)
    }

    pub(super) fn capture_locked(&self, exported: bool) -> Checkpoint {
        let mut state = self.state.borrow_mut();
        let state = &mut *state;
        let sequence = state.checkpoints.last() + 1;
        state.journal.follow(sequence);
        let last = state.checkpoints.superblock();
        let (mut has_replicas, mut has_keys, mut has_checksums) = (false, false, false);
        let mut volumes = Vec::with_capacity(state.volumes.len());
        for volume in state.volumes.values() {
            match volume {
                Volume::Preparing(_) | Volume::Deleting(_) => {}
                Volume::Committing(data)
                | Volume::Ready(data)
                | Volume::Isolated(data, _)
                | Volume::Trash(data, _) => {
                    has_replicas |= data.record.replica.membership.is_some();
                    has_keys |= data.record.key.is_some();
                    has_checksums |= data.record.checksums || data.record.id == table_id();
                    volumes.push(FrozenVolume::of(data));
                }
                Volume::Damaged { directory, retained, .. } => {
                    has_replicas |= last.has_replicas;
                    has_keys |= last.has_keys;
                    has_checksums |= last.has_checksums;
                    volumes.push(FrozenVolume::Damaged(*directory, Rc::clone(retained)));
                }
            }
        }
        let disks = self.records.borrow().clone();
        let extents: Vec<u64> = disks.iter().map(|disk| disk.extents).collect();
        let root = Root {
            name: self.name.clone(),
            layout: state.space.allocator().layout(),
            import_count: state.import_count,
            revision: state.revision,
            disks,
            volumes: u32::try_from(volumes.len()).expect("bounded by the metadata areas"),
            directory: None,
            first_group: state.journal.position().first,
            // Captured in the same step as the maps, so it covers every extent that they name.
            allocation_bitmap: Some(state.space.allocator().allocation_bitmap(&extents)),
        };
        Checkpoint {
            superblock: Superblock {
                sequence,
                exported,
                has_replicas,
                has_keys,
                has_checksums,
                // The log shows that no earlier release will have to write the pool again.
                allows_intents: has_replicas && last.logs_checksums,
                ..last.clone()
            },
            root,
            volumes,
            encoded: None,
            changes: state.checkpoints.requested(),
            map_changes: state.journal.last(),
        }
    }

    /// Writes a checkpoint. If only members fail, they are suspended, and it is captured again under the same
    /// number: no superblock names it yet. A resume cannot know that, and suspends none.
    async fn write(&self, mut checkpoint: Checkpoint) -> Result<(), ReadOnlyReason> {
        let mut journal_lock = None;
        loop {
            let encoded = match checkpoint.encoded.take() {
                Some(encoded) => encoded,
                None => self.encode(&mut checkpoint).await?,
            };
            checkpoint.superblock.root = Some(encoded.root);
            let Err(failed) = self.write_encoded(&checkpoint.superblock, &encoded.pages).await else {
                self.note_checkpoint(checkpoint, encoded);
                return Ok(());
            };
            if failed.spares_lead() && journal_lock.is_none() {
                journal_lock = Some(self.journal_lock.lock().await);
            }
            if failed.spares_lead() && self.check_writable().is_ok() {
                self.suspend(failed.disks).await;
                checkpoint = self.capture_locked(checkpoint.superblock.exported);
                continue;
            }
            mark!("lvol-commit-failed");
            let reason = ReadOnlyReason::MetadataWriteFailed(Arc::new(failed.fault));
            let mut state = self.state.borrow_mut();
            state.read_only = Some(reason.clone());
            checkpoint.encoded = Some(encoded);
            state.checkpoints.keep_unfinished(checkpoint);
            return Err(reason);
        }
    }

    /// Notes that a checkpoint is durable.
    fn note_checkpoint(&self, checkpoint: Checkpoint, encoded: Encoded) {
        {
            let mut state = self.state.borrow_mut();
            let state = &mut *state;
            for (id, map, page) in encoded.volume_pages {
                let at = checkpoint.volumes.binary_search_by_key(&id, FrozenVolume::id).ok();
                // A volume that has changed meanwhile needs another page.
                if let Some(data) = state.volumes.get_mut(&id).and_then(Volume::data_mut)
                    && is_same(data, &map, at.and_then(|at| checkpoint.volumes[at].record()))
                {
                    data.page = Some(page);
                }
            }
            state.checkpoints.note_durable(checkpoint.superblock, checkpoint.changes, encoded.state);
            state.note_written(checkpoint.map_changes);
        }
        self.note_durable(checkpoint.map_changes);
    }

    /// Allocates and encodes a page for everything that has none. The pool is read-only if too few pages are
    /// free.
    async fn encode(&self, checkpoint: &mut Checkpoint) -> Result<Encoded, ReadOnlyReason> {
        if !planted!("lvol-replay-lacks-pages") {
            self.borrow_for_checkpoint();
        }
        let mut encoder = PageEncoder {
            pages: &self.pages,
            pool: self.id,
            sequence: checkpoint.superblock.sequence,
            // If the last checkpoint ran out of space, some nodes already have pages that were never written.
            encoded: self.state.borrow_mut().checkpoints.take_leftover_pages(),
        };
        let encoded = self.encode_pages(checkpoint, &mut encoder).await;
        encoded.ok_or_else(|| {
            mark!("lvol-metadata-full");
            let mut state = self.state.borrow_mut();
            state.checkpoints.keep_leftover_pages(encoder.encoded);
            state.read_only = Some(ReadOnlyReason::MetadataFull);
            ReadOnlyReason::MetadataFull
        })
    }

    pub(super) async fn encode_pages(
        &self,
        checkpoint: &mut Checkpoint,
        encoder: &mut PageEncoder<'_>,
    ) -> Option<Encoded> {
        let mut state = DurableState::default();
        let mut directory = Vec::with_capacity(checkpoint.volumes.len());
        let mut volume_pages = Vec::new();
        for volume in &checkpoint.volumes {
            let (id, generation, page, map, record_pages) = match volume {
                FrozenVolume::Damaged(record, retained) => {
                    directory.push(*record);
                    state.damaged.push(Rc::clone(retained));
                    continue;
                }
                FrozenVolume::Intact { id, generation, page, map, record_pages } => {
                    (*id, *generation, page, map, record_pages.clone())
                }
            };
            let page = match page {
                FrozenPage::Stored(page) => Rc::clone(page),
                FrozenPage::Changed(record) => {
                    self.encode_map(map, encoder).await?;
                    let page = encoder.volume(record, map)?;
                    volume_pages.push((id, map.clone(), Rc::clone(&page)));
                    page
                }
            };
            directory.push(DirectoryRecord { volume: id, generation, page: page.pointer });
            state.volumes.push(DurableVolume { id, page: Some(page), map: map.clone(), record_pages });
        }
        state.top = encoder.directory(&directory)?;
        checkpoint.root.directory = state.top.directory.last().copied();
        let (root, guards) = encoder.root(&checkpoint.root)?;
        state.top.guards.extend(guards);
        Some(Encoded { pages: std::mem::take(&mut encoder.encoded), state, volume_pages, root })
    }

    async fn encode_map(&self, map: &FrozenMap, encoder: &mut PageEncoder<'_>) -> Option<()> {
        let mut dirty = Vec::new();
        if let Some(root) = &map.root {
            root.dirty(&mut dirty);
        }
        for (index, node) in dirty.iter().enumerate() {
            if index % ENCODE_BATCH == ENCODE_BATCH - 1 {
                self.handle.yield_now().await;
            }
            encoder.node(node)?;
        }
        Some(())
    }

    async fn write_encoded(&self, superblock: &Superblock, pages: &PageBytes) -> Result<(), Failed> {
        if planted!("lvol-superblock-before-pages") {
            self.lead().write_superblock(superblock).await.map_err(Failed::of_lead)?;
        }
        self.write_pages(pages).await?;
        // The superblock comes after the pages, and after the data that they name.
        if !planted!("lvol-no-flush-before-superblock") {
            self.flush_disks().await?;
        }
        self.lead().write_superblock(superblock).await.map_err(Failed::of_lead)
    }

    async fn write_pages(&self, pages: &PageBytes) -> Result<(), Failed> {
        let writes = pages.iter().map(|(number, bytes)| async move {
            let (disk, offset) = self.locate_page(*number).expect("pages are allocated on present disks");
            (number.disk(), disk.write(offset, bytes).await)
        });
        // Wait for all, even after an error: a late write could hit a page that is reused by then.
        Failed::among(stream::iter(writes).buffer_unordered(WRITE_DEPTH).collect::<Vec<_>>().await)
    }

    /// Returns the disk and byte offset of a page. `None`: the disk is missing.
    pub(super) fn locate_page(&self, number: PageNumber) -> Option<(Rc<DiskIo>, u64)> {
        let disk = self.disk(number.disk())?;
        let record = *self.records.borrow().get(number.disk())?;
        Some((disk, page_offset(&record, number)))
    }
}

/// Byte offset of a page on its disk.
pub(super) fn page_offset(record: &DiskRecord, number: PageNumber) -> u64 {
    let area = u64::from(record.metadata_pages) * PAGE_BYTES as u64;
    record.data_offset - area + number.index() * PAGE_BYTES as u64
}

/// Returns whether a volume is unchanged since a checkpoint captured it.
fn is_same(data: &VolumeData, map: &FrozenMap, record: Option<&VolumeRecord>) -> bool {
    let now = data.map.freeze();
    let same_root = match (&now.root, &map.root) {
        (Some(now), Some(then)) => Rc::ptr_eq(now, then),
        (None, None) => true,
        _ => false,
    };
    same_root && now.levels == map.levels && record == Some(&data.record)
}

impl FrozenVolume {
    fn of(data: &VolumeData) -> Self {
        let changed = || FrozenPage::Changed(Box::new(data.record.clone()));
        Self::Intact {
            id: data.record.id,
            generation: data.record.generation,
            page: data.page.clone().map_or_else(changed, FrozenPage::Stored),
            map: data.map.freeze(),
            record_pages: data.record_pages.clone(),
        }
    }

    fn id(&self) -> VolumeId {
        match self {
            Self::Intact { id, .. } => *id,
            Self::Damaged(directory, _) => directory.volume,
        }
    }

    /// Record of a volume that has changed.
    fn record(&self) -> Option<&VolumeRecord> {
        match self {
            Self::Intact { page: FrozenPage::Changed(record), .. } => Some(record),
            Self::Intact { .. } | Self::Damaged(..) => None,
        }
    }
}
