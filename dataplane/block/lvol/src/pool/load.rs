//! Loader: reads root, directory, volumes and extent maps. Each page is checked against the checksum in its
//! parent.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::Rc;

use basalt_bdev::IoError;
use futures::future::LocalBoxFuture;
use futures::stream::{self, StreamExt, TryStreamExt};

use super::StoredPage;
use super::checkpoint::page_offset;
use super::page_encoder::TopPages;
use crate::disk::DiskIo;
use crate::error::{DiskFault, FaultCause, ImportError};
use crate::extent_map::{Body, ExtentMap, Node, covered};
use crate::id::PoolId;
use crate::layout::{
    CHUNKS, DIRECTORY_RECORDS, DamageReason, DirectoryRecord, DiskGeometry, DiskRecord, LEAF_EXTENTS, Leaf,
    MapRoot, NODE_CHILDREN, PAGE_BYTES, PageHeader, PageKind, PageNumber, PagePointer, Root, RootError,
    Superblock, TwinPointer, VolumeRecord, decode_directory, decode_node,
};
use crate::page_allocator::{PageAllocator, PageGuard};

/// Page reads in flight.
const READ_DEPTH: usize = 32;
/// Most pages of a directory. A longer chain counts as damage.
const DIRECTORY_PAGES_MAX: usize = 1 << 16;

/// Reason why a volume could not be loaded.
#[derive(Debug)]
pub(super) enum LoadError {
    /// The metadata is damaged, or cannot be read.
    Damage(DamageReason),
    /// A disk failed.
    Fault(DiskFault),
}

impl From<DamageReason> for LoadError {
    fn from(reason: DamageReason) -> Self {
        Self::Damage(reason)
    }
}

impl From<DiskFault> for LoadError {
    fn from(fault: DiskFault) -> Self {
        Self::Fault(fault)
    }
}

/// Reader of one pool's metadata.
pub(super) struct Loader {
    pub(super) pool: PoolId,
    pub(super) disks: Vec<Option<Rc<DiskIo>>>,
    pub(super) records: Vec<DiskRecord>,
    pub(super) pages: Rc<PageAllocator>,
    /// Number of the checkpoint.
    pub(super) sequence: u64,
    /// Pages of an extent. The metadata may borrow its chunks.
    extent_pages: u64,
    /// Nodes that were read, by page. Volumes share them.
    pub(super) nodes: RefCell<BTreeMap<PageNumber, Rc<Node>>>,
    /// Salvaged pages. Damaged volumes may share them.
    pub(super) salvaged: RefCell<BTreeMap<PageNumber, Rc<PageGuard>>>,
    /// True if a page could not be read. Its content may still be intact.
    pub(super) unreadable: Cell<bool>,
}

/// Root and directory of a pool.
pub(super) struct Top {
    pub(super) root: Root,
    pub(super) directory: Vec<DirectoryRecord>,
    pub(super) pages: TopPages,
    /// One copy of a page is damaged, and the other is intact.
    pub(super) copy_damaged: bool,
}

/// Reads the root from the lead. The superblock points to it.
pub(super) async fn read_root(lead: &DiskIo, superblock: &Superblock) -> Result<(Root, bool), ImportError> {
    let twin = superblock.root.ok_or(ImportError::Damaged(RootError::Field("no root")))?;
    let geometry = &superblock.geometry;
    let header = header_of(superblock.pool, superblock.sequence, PageKind::Root, &twin);
    let (mut copy_damaged, mut found) = (false, None);
    // Read both copies, so that damage is noticed while one is intact.
    for (copy, number) in twin.numbers.into_iter().enumerate() {
        let page = match number.disk() == 0 && number.index() < geometry.metadata_pages().into() {
            true => read_page(lead, lead_offset(geometry, number)).await?,
            false => None,
        };
        match page.filter(|page| twin.is_intact(page, copy, &header)) {
            Some(page) => found = Some(page),
            None => copy_damaged = true,
        }
    }
    let page = found.ok_or(ImportError::Damaged(RootError::BothCopies("root")))?;
    Ok((Root::decode(&page).map_err(ImportError::Damaged)?, copy_damaged))
}

pub(super) fn header_of(pool: PoolId, sequence: u64, kind: PageKind, twin: &TwinPointer) -> PageHeader {
    PageHeader { kind, level: 0, sequence, pool, number: twin.numbers[0], first: 0 }
}

fn lead_offset(geometry: &DiskGeometry, number: PageNumber) -> u64 {
    geometry.metadata_offset + number.index() * PAGE_BYTES as u64
}

/// Reads a page. `None`: a medium error.
pub(super) async fn read_page(disk: &DiskIo, offset: u64) -> Result<Option<Vec<u8>>, DiskFault> {
    match disk.read(offset, PAGE_BYTES as u64).await {
        Ok(page) => Ok(Some(page)),
        Err(fault) if matches!(fault.source, FaultCause::Io(IoError::Medium)) => Ok(None),
        Err(fault) => Err(fault),
    }
}

impl Loader {
    pub(super) fn new(lead: &Superblock, disks: Vec<Option<Rc<DiskIo>>>, records: Vec<DiskRecord>) -> Self {
        let (pool, sequence, extent_pages) =
            (lead.pool, lead.sequence, lead.geometry.extent_bytes / PAGE_BYTES as u64);
        let pages = Rc::new(PageAllocator::new(u32::try_from(extent_pages / CHUNKS as u64).unwrap_or(0)));
        for (disk, record) in disks.iter().zip(&records) {
            pages.add_area(if disk.is_some() { record.metadata_pages } else { 0 });
        }
        Self {
            pool,
            disks,
            records,
            pages,
            sequence,
            extent_pages,
            nodes: RefCell::default(),
            salvaged: RefCell::default(),
            unreadable: Cell::new(false),
        }
    }

    /// Returns the disk of a page that exists: in its metadata area, or in a chunk that may be borrowed.
    fn record_of(&self, number: PageNumber) -> Result<&DiskRecord, DamageReason> {
        let pages = |record: &DiskRecord| {
            record.extents.saturating_mul(self.extent_pages).saturating_add(record.metadata_pages.into())
        };
        let record = self.records.get(number.disk()).filter(|record| number.index() < pages(record));
        record.ok_or(DamageReason::Field("page beyond the metadata area"))
    }

    /// Allocates a page of an extent map.
    pub(super) fn claim_map_page(&self, number: PageNumber) -> Result<PageGuard, DamageReason> {
        match number.index() >= self.record_of(number)?.metadata_pages.into()
            && self.disks[number.disk()].is_some()
        {
            true => self.pages.claim_borrowed(number),
            false => self.pages.claim(number),
        }
    }

    /// Reads a page, and notes a medium error. `None`: there was one.
    async fn page(&self, number: PageNumber) -> Result<Option<Vec<u8>>, LoadError> {
        let record = self.record_of(number)?;
        let Some(disk) = &self.disks[number.disk()] else {
            // The page may be intact. So no volume may be recorded as damaged, and no page that only this one
            // points to may be reused.
            self.unreadable.set(true);
            return Err(DamageReason::DiskMissing(u32::try_from(number.disk()).unwrap_or(u32::MAX)).into());
        };
        let page = read_page(disk, page_offset(record, number)).await?;
        if page.is_none() {
            self.unreadable.set(true);
        }
        Ok(page)
    }

    /// Reads a page and checks it against its pointer.
    pub(super) async fn checked(
        &self,
        pointer: PagePointer,
        kind: PageKind,
    ) -> Result<(Vec<u8>, PageHeader), LoadError> {
        let page = self.page(pointer.number).await?.ok_or(DamageReason::Unreadable)?;
        let header = PageHeader::decode(&page, pointer, self.pool, kind)?;
        Ok((page, header))
    }

    /// Reads the directory.
    pub(super) async fn top(
        &self,
        root: Root,
        twin: &TwinPointer,
        mut copy_damaged: bool,
    ) -> Result<Top, ImportError> {
        let damaged = |reason| ImportError::Damaged(RootError::Field(reason));
        let mut pages = TopPages { guards: self.claim_twin(twin)?, directory: Vec::new() };
        let mut directory: Vec<DirectoryRecord> = Vec::new();
        let mut next = root.directory;
        for _ in 0..DIRECTORY_PAGES_MAX {
            let Some(twin) = next else { break };
            pages.guards.extend(self.claim_twin(&twin)?);
            pages.directory.push(twin);
            let header = header_of(self.pool, self.sequence, PageKind::Directory, &twin);
            let mut found = None;
            for (copy, number) in twin.numbers.into_iter().enumerate() {
                let page = match self.page(number).await {
                    Ok(page) => page,
                    Err(LoadError::Damage(_)) => None,
                    Err(LoadError::Fault(fault)) => return Err(fault.into()),
                };
                match page.filter(|page| twin.is_intact(page, copy, &header)) {
                    Some(page) => found = Some(page),
                    None => copy_damaged = true,
                }
            }
            let page = found.ok_or(ImportError::Damaged(RootError::BothCopies("directory")))?;
            let (records, following) = decode_directory(&page).map_err(ImportError::Damaged)?;
            assert!(records.len() <= DIRECTORY_RECORDS, "decoded within bounds");
            directory.extend(records);
            next = following;
        }
        // Each page could be read from one of its copies.
        self.unreadable.set(false);
        if directory.len() != root.volumes as usize || !directory.is_sorted_by(|a, b| a.volume < b.volume) {
            return Err(damaged("order or number of volumes"));
        }
        Ok(Top { root, directory, pages, copy_damaged })
    }

    fn claim_twin(&self, twin: &TwinPointer) -> Result<Vec<PageGuard>, ImportError> {
        let claim = |number| {
            self.pages
                .claim(number)
                .map_err(|_| ImportError::Damaged(RootError::Field("page is referenced twice")))
        };
        twin.numbers.into_iter().map(claim).collect()
    }

    /// Reads a volume's page.
    pub(super) async fn volume(
        &self,
        directory: &DirectoryRecord,
    ) -> Result<(VolumeRecord, MapRoot, Rc<StoredPage>), LoadError> {
        let (page, _) = self.checked(directory.page, PageKind::Volume).await?;
        let (record, map) = VolumeRecord::decode(&page)?;
        if record.id != directory.volume || record.generation != directory.generation {
            return Err(DamageReason::Field("contradicts the directory").into());
        }
        let guard = self.pages.claim(directory.page.number)?;
        Ok((record, map, Rc::new(StoredPage { pointer: directory.page, guard })))
    }

    /// Reads a volume's extent map.
    pub(super) async fn map(&self, map: MapRoot) -> Result<ExtentMap, LoadError> {
        let root = match map.page {
            None => None,
            Some(pointer) => Some(self.node(pointer, map.levels, 0).await?),
        };
        Ok(ExtentMap::loaded(&self.pages, root, map.levels))
    }

    fn node(
        &self,
        pointer: PagePointer,
        level: u16,
        first: u64,
    ) -> LocalBoxFuture<'_, Result<Rc<Node>, LoadError>> {
        Box::pin(async move {
            let known = self.nodes.borrow().get(&pointer.number).cloned();
            if let Some(node) = known {
                let same = node.pointer() == Some(pointer) && node.level() == level && node.first == first;
                return if same {
                    Ok(node)
                } else {
                    Err(DamageReason::Field("page is referenced twice").into())
                };
            }
            let (body, guards) = match level {
                0 => self.leaf(pointer, first).await?,
                _ => self.inner(pointer, level, first).await?,
            };
            let node = Node::loaded(first, body, pointer, guards);
            self.nodes.borrow_mut().insert(pointer.number, Rc::clone(&node));
            Ok(node)
        })
    }

    async fn inner(
        &self,
        pointer: PagePointer,
        level: u16,
        first: u64,
    ) -> Result<(Body, Vec<PageGuard>), LoadError> {
        let (page, header) = self.checked(pointer, PageKind::Node).await?;
        if header.level != level || header.first != first {
            return Err(DamageReason::Field("misplaced node").into());
        }
        let guard = self.claim_map_page(pointer.number)?;
        let pointers = decode_node(&page)?;
        let below = covered(level - 1);
        let reads = (0_u64..).zip(pointers).filter_map(|(index, child)| {
            child.map(|child| async move {
                let node = self.node(child, level - 1, first + index * below).await?;
                Ok::<_, LoadError>((usize::try_from(index).unwrap_or(NODE_CHILDREN), node))
            })
        });
        let mut children = Box::new([const { None }; NODE_CHILDREN]);
        let mut running = stream::iter(reads).buffer_unordered(READ_DEPTH);
        while let Some((index, node)) = running.try_next().await? {
            children[index] = Some(node);
        }
        Ok((Body::Inner { level, children }, vec![guard]))
    }

    async fn leaf(&self, pointer: PagePointer, first: u64) -> Result<(Body, Vec<PageGuard>), LoadError> {
        let (page, header) = self.checked(pointer, PageKind::Leaf).await?;
        if header.first != first || !first.is_multiple_of(LEAF_EXTENTS as u64) {
            return Err(DamageReason::Field("misplaced leaf").into());
        }
        let mut guards = vec![self.claim_map_page(pointer.number)?];
        let mut reader = Leaf::decode(&page)?;
        while let Some(next) = reader.next() {
            let (page, _) = self.checked(next, PageKind::Overflow).await?;
            guards.push(self.claim_map_page(next.number)?);
            reader.overflow(&page)?;
        }
        Ok((Body::Leaf(reader.finish()?), guards))
    }

    /// Drops all nodes and pages that no volume has.
    pub(super) fn forget_nodes(&self) {
        self.nodes.borrow_mut().clear();
        self.salvaged.borrow_mut().clear();
    }
}
