//! The file system and its names.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::{Rc, Weak};
use std::sync::Arc;
use std::time::SystemTime;

use basalt_bdev::BlockDevice;
use basalt_reactor::Handle;

use crate::disk::Disk;
use crate::error::{FilesError, Result};
use crate::file::{File, OpenFile};
use crate::format::Record;
use crate::journal::Journal;
use crate::lock::FileLock;
use crate::store::Store;
use crate::{FileId, Kind, Metadata, Space};

/// An open file system. Cheap to clone; it stays on its reactor, where calls may run concurrently.
///
/// Dropping the last clone and the last [`File`] without [`Files::close`] is like a crash.
#[derive(Clone)]
pub struct Files(pub(crate) Rc<Shared>);

pub(crate) struct Shared {
    pub(crate) store: Rc<Store>,
    pub(crate) open: RefCell<BTreeMap<FileId, Weak<OpenFile>>>,
    /// Clock hand: the lowest id whose inline data may be evicted next.
    next_victim: Cell<FileId>,
}

impl Files {
    /// Makes an empty file system on a blank device.
    ///
    /// # Errors
    /// [`FilesError::AlreadyFormatted`] or [`FilesError::Foreign`] unless the device is blank.
    pub async fn format(handle: &Handle, device: Arc<dyn BlockDevice>) -> Result<()> {
        Journal::format(&Disk::open(handle, device)?).await
    }

    /// Checks that a device holds a file system. Writes nothing, so another machine may be using it.
    ///
    /// # Errors
    /// As [`Files::open`].
    pub async fn probe(handle: &Handle, device: Arc<dyn BlockDevice>) -> Result<()> {
        Journal::find(&Disk::open(handle, device)?).await.map(drop)
    }

    /// Opens a file system, also after a crash. The caller must be the device's only user, which a
    /// [`crate::MountLock`] ensures. `clock` gives modification times: usually [`SystemTime::now`].
    ///
    /// # Errors
    /// [`FilesError::NotFormatted`], [`FilesError::Foreign`], [`FilesError::Damaged`] or the device's error.
    pub async fn open(
        handle: &Handle,
        device: Arc<dyn BlockDevice>,
        clock: fn() -> SystemTime,
    ) -> Result<Self> {
        let store = Store::open(Disk::open(handle, device)?, clock).await?;
        Ok(Self(Rc::new(Shared { store, open: RefCell::default(), next_victim: Cell::new(FileId::ROOT) })))
    }

    /// Finds a name in a folder, or fails with [`FilesError::NotFound`].
    pub fn lookup(&self, folder: FileId, name: &[u8]) -> Result<Metadata> {
        self.metadata(self.0.store.state.borrow().tree.lookup(folder, name)?)
    }

    /// Properties of a file or folder. A deleted file has them while it is open.
    pub fn metadata(&self, id: FileId) -> Result<Metadata> {
        self.0.store.state.borrow().tree.metadata(id)
    }

    /// Folder that lists `id`. The root is its own parent.
    pub fn parent(&self, id: FileId) -> Result<FileId> {
        self.0.store.state.borrow().tree.node(id)?.parent.ok_or(FilesError::NotFound)
    }

    /// Entries of a folder, sorted by name.
    pub fn list(&self, folder: FileId) -> Result<Vec<(Vec<u8>, Metadata)>> {
        let tree = &self.0.store.state.borrow().tree;
        tree.entries(folder)?.iter().map(|(name, id)| Ok((name.clone(), tree.metadata(*id)?))).collect()
    }

    /// Total and free space, at the device's present size.
    #[must_use]
    pub fn space(&self) -> Space {
        self.0.store.space()
    }

    /// Opens a file. A folder gives [`FilesError::IsFolder`].
    pub fn file(&self, id: FileId) -> Result<File> {
        if self.metadata(id)?.kind == Kind::Folder {
            return Err(FilesError::IsFolder);
        }
        let mut open = self.0.open.borrow_mut();
        Ok(File(open.get(&id).and_then(Weak::upgrade).unwrap_or_else(|| {
            let file = Rc::new(OpenFile { files: self.clone(), id, lock: FileLock::default() });
            self.0.store.state.borrow_mut().tree.set_open(id, true);
            open.insert(id, Rc::downgrade(&file));
            file
        })))
    }

    /// Makes an empty file or folder, or fails with [`FilesError::Exists`].
    pub async fn create(&self, folder: FileId, name: &[u8], kind: Kind, mode: u16) -> Result<Metadata> {
        let bytes = Record::NODE_BYTES + name.len() as u64;
        let created = self.0.store.change_adding(bytes, |state| {
            if state.tree.lookup(folder, name) == Err(FilesError::NotFound) {
                state.check_room(bytes)?;
            }
            let id = FileId(state.tree.last_id.0 + 1);
            state.log(id, Record::Create { folder, kind, name })?;
            state.set_attributes(id, mode, state.now())?;
            state.touch(folder)?;
            state.tree.metadata(id)
        });
        created.await
    }

    /// Deletes a file or an empty folder. It needs no space. An open file keeps its data until it is dropped.
    pub async fn delete(&self, folder: FileId, name: &[u8]) -> Result<()> {
        let deleted = self.0.store.change(|state| {
            state.log(state.tree.lookup(folder, name)?, Record::Delete)?;
            state.touch(folder)
        });
        deleted.await
    }

    /// Renames atomically. A file replaces a file, and a folder an empty folder.
    pub async fn rename(&self, folder: FileId, name: &[u8], to_folder: FileId, to_name: &[u8]) -> Result<()> {
        let bytes = to_name.len().saturating_sub(name.len()) as u64;
        let renamed = self.0.store.change_adding(bytes, |state| {
            let id = state.tree.lookup(folder, name)?;
            if state.tree.lookup(to_folder, to_name) == Err(FilesError::NotFound) {
                state.check_room(bytes)?;
            }
            state.log(id, Record::Rename { folder: to_folder, name: to_name })?;
            state.touch(folder)?;
            state.touch(to_folder)
        });
        renamed.await
    }

    /// Sets the attributes that are given. Times are clamped to the years 1970 to 2554.
    pub async fn set_attributes(
        &self,
        id: FileId,
        mode: Option<u16>,
        modified: Option<SystemTime>,
    ) -> Result<()> {
        let changed = self.0.store.change(|state| {
            let old = state.tree.metadata(id)?;
            state.set_attributes(id, mode.unwrap_or(old.mode), modified.unwrap_or(old.modified))
        });
        changed.await
    }

    /// Makes every completed change durable.
    ///
    /// # Errors
    /// [`FilesError::NoSpace`] if a full pool refuses the commit. It is tried again each second, and by the
    /// next sync. [`FilesError::Failed`] is final.
    pub async fn sync(&self) -> Result<()> {
        self.0.store.sync().await
    }

    /// Syncs, writes a checkpoint and waits for discards. Later changes fail with [`FilesError::Closed`].
    pub async fn close(&self) -> Result<()> {
        self.0.store.close().await
    }

    pub(crate) fn name(&self, id: FileId) -> Result<Vec<u8>> {
        Ok(self.0.store.state.borrow().tree.node(id)?.name.clone())
    }

    /// File whose inline data should be evicted, unless `bytes` more fit.
    pub(crate) fn victim(&self, bytes: u64) -> Option<FileId> {
        let state = self.0.store.state.borrow();
        if state.has_inline_room(bytes) {
            return None;
        }
        let id =
            *state.tree.inlined.range(self.0.next_victim.get()..).next().or(state.tree.inlined.first())?;
        self.0.next_victim.set(FileId(id.0 + 1));
        Some(id)
    }
}

impl Drop for Shared {
    fn drop(&mut self) {
        self.store.stop(FilesError::Closed);
    }
}
