//! Salvaged pages: the pages of a damaged volume that can still be read. They stay allocated, so that the
//! volume can recover, for example when a missing disk is back.
//!
//! A volume's map is not salvaged if it would come back with different data. That is the case if the journal
//! has records for it, because the next checkpoint drops them. It is also the case if another volume may
//! share its data, and so overwrite or free it.

use std::collections::BTreeMap;
use std::rc::Rc;

use super::StoredPage;
use super::load::{LoadError, Loader};
use crate::error::DiskFault;
use crate::extent_map::{FrozenMap, Node};
use crate::layout::{
    DirectoryRecord, Leaf, MapRoot, PageKind, PageNumber, PagePointer, VolumeRecord, decode_node,
};
use crate::page_allocator::PageGuard;

/// Pages of a volume in the state on disk. They stay allocated until the next checkpoint is durable.
#[derive(Default)]
pub(super) struct RetainedPages {
    pub(super) page: Option<Rc<StoredPage>>,
    pub(super) map: FrozenMap,
    /// Pages of a damaged volume.
    pub(super) salvaged: SalvagedPages,
}

/// Readable pages of a damaged volume.
#[derive(Default)]
pub(super) struct SalvagedPages {
    /// Pages that no intact volume has. Other damaged volumes may share them.
    pages: BTreeMap<PageNumber, Rc<PageGuard>>,
    /// Nodes that intact volumes have as well. They hold their pages.
    nodes: Vec<Rc<Node>>,
}

impl Loader {
    /// Reads the record of a damaged volume. `None`: its page is damaged as well.
    pub(super) async fn read_record(
        &self,
        directory: &DirectoryRecord,
    ) -> Result<Option<(VolumeRecord, MapRoot)>, DiskFault> {
        let page = self.intact(directory.page, PageKind::Volume).await?;
        Ok(page.and_then(|page| VolumeRecord::decode(&page).ok()))
    }

    /// Salvages a volume's page and the readable part of its map. Call it after all intact volumes have
    /// claimed their pages.
    pub(super) async fn salvage(&self, page: PageNumber, map: MapRoot) -> Result<SalvagedPages, DiskFault> {
        let mut salvaged = SalvagedPages::default();
        self.salvage_page(page, &mut salvaged);
        let mut open: Vec<(PagePointer, u16)> = map.page.map(|page| (page, map.levels)).into_iter().collect();
        while let Some((pointer, level)) = open.pop() {
            if !self.salvage_page(pointer.number, &mut salvaged) {
                continue;
            }
            if level == 0 {
                self.salvage_leaf(pointer, &mut salvaged).await?;
                continue;
            }
            let Some(page) = self.intact(pointer, PageKind::Node).await? else { continue };
            let children = decode_node(&page).into_iter().flatten().flatten();
            open.extend(children.map(|child| (child, level - 1)));
        }
        Ok(salvaged)
    }

    async fn salvage_leaf(
        &self,
        pointer: PagePointer,
        salvaged: &mut SalvagedPages,
    ) -> Result<(), DiskFault> {
        let Some(page) = self.intact(pointer, PageKind::Leaf).await? else { return Ok(()) };
        let Ok(mut leaf) = Leaf::decode(&page) else { return Ok(()) };
        while let Some(next) = leaf.next().filter(|next| self.salvage_page(next.number, salvaged)) {
            match self.intact(next, PageKind::Overflow).await? {
                Some(page) if leaf.overflow(&page).is_ok() => {}
                _ => break,
            }
        }
        Ok(())
    }

    /// Claims a page. False: it was salvaged before, belongs to an intact node, or has another use.
    fn salvage_page(&self, number: PageNumber, salvaged: &mut SalvagedPages) -> bool {
        if let Some(node) = self.nodes.borrow().get(&number) {
            salvaged.nodes.push(Rc::clone(node));
            return false;
        }
        let mut known = self.salvaged.borrow_mut();
        let guard = known.get(&number).cloned().or_else(|| self.claim_map_page(number).ok().map(Rc::new));
        let Some(guard) = guard else { return false };
        known.insert(number, Rc::clone(&guard));
        salvaged.pages.insert(number, guard).is_none()
    }

    /// Reads a page. `None`: it is not the one that the pointer names.
    async fn intact(&self, pointer: PagePointer, kind: PageKind) -> Result<Option<Vec<u8>>, DiskFault> {
        match self.checked(pointer, kind).await {
            Ok((page, _)) => Ok(Some(page)),
            Err(LoadError::Damage(_)) => Ok(None),
            Err(LoadError::Fault(fault)) => Err(fault),
        }
    }
}
