//! Scrub of pages and of the journal, against the pointers that name them.

use std::collections::BTreeSet;
use std::fmt;
use std::rc::{Rc, Weak};

use basalt_bdev::IoError;

use super::{ScrubError, ScrubRun};
use crate::error::FaultCause;
use crate::extent_map::{Body, Node};
use crate::id::VolumeId;
use crate::layout::{
    DamageReason, GroupId, Leaf, PAGE_BYTES, PageHeader, PageKind, PageNumber, PagePointer, SparePage,
    TwinPointer, copies_of_group, decode_node,
};
use crate::pool::checkpoint::{DurableState, DurableVolume};
use crate::pool::inspect::Remedy;
use crate::pool::load::{header_of, read_page};
use crate::pool::record_pages::read_pair;
use crate::pool::{Inner, StoredPage, Volume};

/// Size of one read of the journal in bytes.
const JOURNAL_READ_BYTES: u64 = 64 << 10;

/// Result for a node or leaf.
type Checked = Result<(), DamageReason>;

impl ScrubRun {
    /// Checks both copies of the root and of each directory page.
    pub(super) async fn check_top(&mut self) -> Result<(), ScrubError> {
        let (written, root, sequence) = {
            let pool = self.pool()?;
            let state = pool.state.borrow();
            (
                Rc::clone(state.checkpoints.on_disk()),
                state.checkpoints.superblock().root,
                state.checkpoints.last(),
            )
        };
        let directory = written.top.directory.iter();
        let directory = directory.map(|twin| (*twin, PageKind::Directory));
        for (twin, kind) in root.map(|twin| (twin, PageKind::Root)).into_iter().chain(directory) {
            self.check_twin(&twin, kind, sequence).await?;
            self.spent(2 * PAGE_BYTES as u64).await;
        }
        // Held until here, so that the pages could not be reused.
        drop::<Rc<DurableState>>(written);
        Ok(())
    }

    /// Checks both copies of a page.
    async fn check_twin(
        &mut self,
        twin: &TwinPointer,
        kind: PageKind,
        sequence: u64,
    ) -> Result<(), ScrubError> {
        let pool = self.pool()?;
        let header = header_of(pool.id, sequence, kind, twin);
        let mut wrong = Vec::new();
        for (copy, number) in twin.numbers.into_iter().enumerate() {
            let page = read(&pool, number).await?.unwrap_or_default();
            if !twin.is_intact(&page, copy, &header) {
                wrong.push(number);
            }
        }
        drop(pool);
        for number in wrong {
            let what = if kind == PageKind::Root { "root" } else { "directory" };
            self.rewrites = true;
            self.found(
                "pool",
                format!("{number}, a copy of the {what}, is damaged; the next checkpoint rewrites it"),
                Remedy::Rewrite,
            );
        }
        Ok(())
    }

    /// Checks the page of each volume and its extent map. Shared nodes are checked once.
    pub(super) async fn check_volumes(&mut self) -> Result<(), ScrubError> {
        let ids: Vec<VolumeId> = self.pool()?.state.borrow().volumes.keys().copied().collect();
        let mut seen = BTreeSet::new();
        for id in ids {
            let (page, root) = {
                let pool = self.pool()?;
                let state = pool.state.borrow();
                let on_disk = state.checkpoints.on_disk().volume(id);
                let Some(DurableVolume { page, map, .. }) = on_disk else { continue };
                (page.clone(), map.root.as_ref().map(Rc::downgrade))
            };
            if let Some(page) = page {
                self.check_volume_page(id, page).await?;
            }
            self.check_record_pages(id).await?;
            let mut rest = Vec::from_iter(root);
            while let Some(node) = rest.pop() {
                rest.extend(self.check_map_node(id, node, &mut seen).await?);
            }
        }
        Ok(())
    }

    async fn check_volume_page(&mut self, id: VolumeId, page: Rc<StoredPage>) -> Result<(), ScrubError> {
        let pool = self.pool()?;
        let checked = check_page(&pool, page.pointer, PageKind::Volume).await?.map(drop);
        if let Err(reason) = checked {
            if let Some(data) = pool.state.borrow_mut().volumes.get_mut(&id).and_then(Volume::data_mut) {
                data.touch();
            }
            self.rewrites = true;
            self.found(
                format!("volume {id}"),
                damaged_page("its page", page.pointer.number, reason),
                Remedy::Rewrite,
            );
        }
        drop((page, pool));
        self.spent(PAGE_BYTES as u64).await;
        Ok(())
    }

    /// Checks the record pages of a replica, and replaces a corrupt pair.
    async fn check_record_pages(&mut self, id: VolumeId) -> Result<(), ScrubError> {
        let pool = self.pool()?;
        let Ok(lock) = pool.record_lock(id) else { return Ok(()) };
        let held = lock.lock().await;
        let Some(pages) = pool.record_pages(id) else { return Ok(()) };
        let found = read_pair(&pages.pointer, |number| pool.locate_page(number)).await?;
        let stored = pages.stored.borrow().clone();
        if found.is_none_or(|found| found.spare == SparePage::Corrupt || found.stored != stored) {
            pages.sound.set(false);
            let (outcome, remedy) = match pool.replace_record_pages(id, stored, |_| ()).await {
                Ok(()) => ("it was rewritten from memory".to_owned(), Remedy::Rewrite),
                Err(error) => (format!("it cannot be rewritten: {error}"), Remedy::ByHand),
            };
            self.found(
                format!("volume {id}"),
                format!("a page of its member record is damaged; {outcome}"),
                remedy,
            );
        }
        drop((held, pages, pool));
        self.spent(2 * PAGE_BYTES as u64).await;
        Ok(())
    }

    /// Checks a node or leaf and returns its children. Returns none if the node was replaced since its parent
    /// was checked.
    async fn check_map_node(
        &mut self,
        id: VolumeId,
        node: Weak<Node>,
        seen: &mut BTreeSet<PageNumber>,
    ) -> Result<Vec<Weak<Node>>, ScrubError> {
        // Held from here on, so that its pages cannot be reused.
        let Some(node) = node.upgrade() else { return Ok(Vec::new()) };
        let Some(pointer) = node.pointer().filter(|pointer| seen.insert(pointer.number)) else {
            return Ok(Vec::new());
        };
        let pool = self.pool()?;
        let (checked, pages) = check_node(&pool, &node, pointer).await?;
        if let Err(reason) = checked {
            let what = if node.level() == 0 { "a leaf of its map" } else { "a node of its map" };
            let words = damaged_page(what, pointer.number, reason);
            match pool.rewrite_node(&node, pointer) {
                true => {
                    self.rewrites = true;
                    self.found(format!("volume {id}"), words, Remedy::Rewrite);
                }
                false => self.found(
                    format!("volume {id}"),
                    format!("{words}, once the metadata areas have room"),
                    Remedy::ByHand,
                ),
            }
        }
        let children = match &node.body {
            Body::Leaf(_) => Vec::new(),
            Body::Inner { children, .. } => children.iter().rev().flatten().map(Rc::downgrade).collect(),
        };
        drop((node, pool));
        self.spent(pages * PAGE_BYTES as u64).await;
        Ok(children)
    }

    /// Checks the groups that follow the last checkpoint.
    pub(super) async fn check_journal(&mut self) -> Result<(), ScrubError> {
        let (start, journal) = {
            let pool = self.pool()?;
            let state = pool.state.borrow();
            let geometry = &state.checkpoints.superblock().geometry;
            let half = state.journal.position().checkpoint % 2 * geometry.journal_bytes;
            (geometry.journal_offset + half, state.journal.position())
        };
        let mut bytes = Vec::new();
        let mut unreadable = false;
        for at in (0..journal.used).step_by(usize::try_from(JOURNAL_READ_BYTES).unwrap_or(usize::MAX)) {
            let count = JOURNAL_READ_BYTES.min(journal.used - at);
            let pool = self.pool()?;
            match pool.lead().read(start + at, count).await {
                Ok(part) => bytes.extend(part),
                Err(fault) if matches!(fault.source, FaultCause::Io(IoError::Medium)) => unreadable = true,
                Err(fault) => return Err(fault.into()),
            }
            drop(pool);
            self.spent(count).await;
        }
        let pool = self.pool()?;
        if pool.state.borrow().checkpoints.last() > journal.checkpoint {
            // A later checkpoint has replaced these groups.
            return Ok(());
        }
        let block = pool.lead().block().bytes() as usize;
        let id = |sequence| GroupId { pool: pool.id, checkpoint: journal.checkpoint, sequence };
        let (mut at, mut wrong) = (0, unreadable);
        for sequence in journal.first..journal.sequence {
            if wrong {
                break;
            }
            match copies_of_group(&bytes[at.min(bytes.len())..], id(sequence), block) {
                Some((length, 2)) => at += length,
                _ => wrong = true,
            }
        }
        drop(pool);
        if wrong {
            self.rewrites = true;
            let words = "a copy of a group is damaged or cannot be read; a checkpoint replaces the journal";
            self.found("journal", words, Remedy::Rewrite);
        }
        Ok(())
    }
}

impl Inner {
    /// Makes a node dirty in all maps that have it, so that the next checkpoint writes it again. False: the
    /// metadata areas have no room for that.
    fn rewrite_node(&self, node: &Rc<Node>, pointer: PagePointer) -> bool {
        let mut state = self.state.borrow_mut();
        if !self.has_metadata_room(&state) {
            return false;
        }
        let state = &mut *state;
        for volume in state.volumes.values_mut() {
            if let Volume::Committing(data)
            | Volume::Ready(data)
            | Volume::Isolated(data, _)
            | Volume::Trash(data, _) = volume
                && data.map.rewrite(node.level(), node.first, pointer, &mut state.space)
            {
                data.touch();
            }
        }
        true
    }
}

fn damaged_page(what: &str, number: PageNumber, reason: DamageReason) -> impl fmt::Display {
    format!("{number}, {what}, is damaged ({reason}); the next checkpoint rewrites it from memory")
}

/// Reads a page. `None`: a medium error.
async fn read(pool: &Inner, number: PageNumber) -> Result<Option<Vec<u8>>, ScrubError> {
    match pool.locate_page(number) {
        Some((disk, offset)) => Ok(read_page(&disk, offset).await?),
        None => Ok(None),
    }
}

/// Reads a page and checks it against its pointer.
async fn check_page(
    pool: &Inner,
    pointer: PagePointer,
    kind: PageKind,
) -> Result<Result<(Vec<u8>, PageHeader), DamageReason>, ScrubError> {
    let Some(page) = read(pool, pointer.number).await? else { return Ok(Err(DamageReason::Checksum)) };
    Ok(PageHeader::decode(&page, pointer, pool.id, kind).map(|header| (page, header)))
}

/// Checks the page of a node, or all pages of a leaf. Returns their number as well.
async fn check_node(pool: &Inner, node: &Node, pointer: PagePointer) -> Result<(Checked, u64), ScrubError> {
    let kind = if node.level() == 0 { PageKind::Leaf } else { PageKind::Node };
    let (page, header) = match check_page(pool, pointer, kind).await? {
        Ok(found) => found,
        Err(reason) => return Ok((Err(reason), 1)),
    };
    if (header.level, header.first) != (node.level(), node.first) {
        return Ok((Err(DamageReason::Field("misplaced page")), 1));
    }
    if kind == PageKind::Node {
        return Ok((decode_node(&page).map(drop), 1));
    }
    let mut reader = match Leaf::decode(&page) {
        Ok(reader) => reader,
        Err(reason) => return Ok((Err(reason), 1)),
    };
    let mut pages = 1;
    while let Some(next) = reader.next() {
        pages += 1;
        let checked = check_page(pool, next, PageKind::Overflow).await?;
        if let Err(reason) = checked.and_then(|(page, _)| reader.overflow(&page)) {
            return Ok((Err(reason), pages));
        }
    }
    Ok((reader.finish().map(drop), pages))
}
