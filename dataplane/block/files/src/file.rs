//! Reads and writes of one file.
//!
//! A small write becomes inline data, which the journal carries. Any other write goes to free blocks and is
//! mapped once it has completed. No block that a file uses is ever written, so a torn or failed write cannot
//! damage older data. A read holds the file's lock, which keeps its blocks from being released.

use std::cell::Ref;
use std::ops::Range;
use std::rc::Rc;

use basalt_bdev::IoError;
use basalt_dma::Buffer;

use crate::content::{Content, Source, end_of};
use crate::disk::split_front;
use crate::error::{FilesError, Result};
use crate::format::{Record, index};
use crate::lock::{Access, FileLock};
use crate::store::Store;
use crate::{ATOMIC_WRITE_BYTES, BLOCK_BYTES, FileId, Files};

/// Longest write that becomes inline data.
const SMALL_WRITE_BYTES: usize = 32 << 10;
/// Most inline data of one file. The write that exceeds it moves all of it to extents.
const FILE_INLINE_BYTES_MAX: u64 = 256 << 10;
/// Most files whose inline data one write evicts. If that makes no room, the write goes to extents.
const EVICTIONS_MAX: usize = 4;

/// An open file. Cheap to clone. Reads run concurrently, and writes one at a time.
#[derive(Clone)]
pub struct File(pub(crate) Rc<OpenFile>);

pub(crate) struct OpenFile {
    pub(crate) files: Files,
    pub(crate) id: FileId,
    pub(crate) lock: FileLock,
}

impl File {
    /// The file's id.
    #[must_use]
    pub fn id(&self) -> FileId {
        self.0.id
    }

    /// Size in bytes.
    #[must_use]
    pub fn size(&self) -> u64 {
        self.content().size
    }

    /// Reads at a byte offset. Returns the number of bytes, which is short only at the end of the file.
    pub async fn read_at(&self, offset: u64, target: &mut [u8]) -> Result<usize> {
        let _guard = self.0.lock.acquire(Access::Read).await;
        let length = index(self.size().saturating_sub(offset).min(target.len() as u64));
        self.read(offset, &mut target[..length]).await?;
        Ok(length)
    }

    /// Writes at a byte offset. A gap before it reads as zeroes and takes no space.
    ///
    /// # Errors
    /// [`FilesError::NoSpace`], also for an overwrite, or the device's error. The file is unchanged then,
    /// except that a write of more than [`ATOMIC_WRITE_BYTES`] may have stored its beginning.
    pub async fn write_at(&self, offset: u64, data: &[u8]) -> Result<()> {
        self.make_inline_room(data.len()).await;
        let _guard = self.0.lock.acquire(Access::Write).await;
        self.write(offset, data).await
    }

    /// Writes at the end, and returns the offset of the data. Errors are those of [`File::write_at`].
    pub async fn append(&self, data: &[u8]) -> Result<u64> {
        self.make_inline_room(data.len()).await;
        let _guard = self.0.lock.acquire(Access::Write).await;
        let offset = self.size();
        self.write(offset, data).await.map(|()| offset)
    }

    /// Sets the size in bytes. It needs no space. New bytes read as zeroes.
    pub async fn truncate(&self, size: u64) -> Result<()> {
        let _guard = self.0.lock.acquire(Access::Write).await;
        let resized = self.store().change(|state| {
            state.log(self.id(), Record::Resize { size })?;
            state.touch(self.id())
        });
        resized.await
    }

    /// Makes the file and its name durable: the same as [`Files::sync`].
    pub async fn sync(&self) -> Result<()> {
        self.store().sync().await
    }

    fn store(&self) -> &Store {
        &self.0.files.0.store
    }

    fn content(&self) -> Ref<'_, Content> {
        Ref::map(self.store().state.borrow(), |state| &state.tree.nodes[&self.id()].content)
    }

    async fn read(&self, mut offset: u64, mut target: &mut [u8]) -> Result<()> {
        while !target.is_empty() {
            let (chunk, mut address);
            {
                let content = self.content();
                let (source, end) = content.source(offset);
                (chunk, target) = target.split_at_mut(index((end - offset).min(target.len() as u64)));
                address = None;
                match source {
                    Source::Inline(bytes) => chunk.copy_from_slice(&bytes[..chunk.len()]),
                    Source::Hole => chunk.fill(0),
                    Source::Device(start) => address = Some(start),
                }
            }
            if let Some(address) = address {
                self.store().disk.read(address, chunk).await?;
            }
            offset += chunk.len() as u64;
        }
        Ok(())
    }

    async fn write(&self, mut offset: u64, mut data: &[u8]) -> Result<()> {
        end_of(offset, data.len() as u64)?;
        while data.len() > ATOMIC_WRITE_BYTES {
            let (chunk, rest) = data.split_at(ATOMIC_WRITE_BYTES - index(offset % BLOCK_BYTES));
            self.write_blocks(offset, chunk).await?;
            (offset, data) = (offset + chunk.len() as u64, rest);
        }
        if data.is_empty() || (data.len() <= SMALL_WRITE_BYTES && self.write_inline(offset, data).await?) {
            return Ok(());
        }
        self.write_blocks(offset, data).await
    }

    /// Stores a write as inline data. False if it does not fit there.
    async fn write_inline(&self, offset: u64, data: &[u8]) -> Result<bool> {
        let range = offset..offset + data.len() as u64;
        // Appends gain the most from being inline, so they displace data elsewhere in the file.
        if range.end >= self.size() && self.content().join_inline(range.clone()).is_none() {
            self.evict().await?;
        }
        let Some(joined) = self.content().join_inline(range) else { return Ok(false) };
        let stored = self.store().change_adding(data.len() as u64, |state| {
            let fits = joined.end - joined.start <= FILE_INLINE_BYTES_MAX.min(state.inline_bytes_max() / 2)
                && state.has_inline_room(data.len() as u64)
                && state.check_room(data.len() as u64).is_ok();
            if fits {
                state.log(self.id(), Record::Inline { offset, data })?;
                state.touch(self.id())?;
            }
            Ok(fits)
        });
        stored.await
    }

    /// Evicts inline data of any files before a small write. The caller holds no lock.
    async fn make_inline_room(&self, bytes: usize) {
        if bytes > SMALL_WRITE_BYTES {
            return;
        }
        let files = &self.0.files;
        for _ in 0..EVICTIONS_MAX {
            let Some(Ok(victim)) = files.victim(bytes as u64).map(|id| files.file(id)) else { return };
            let _guard = victim.0.lock.acquire(Access::Write).await;
            // The victim keeps its data, and its bad block must not fail a write to another file.
            if victim.evict().await.is_err() {
                return;
            }
        }
    }

    /// Moves the inline data to extents.
    async fn evict(&self) -> Result<()> {
        let Some(inline) = self.content().inline_range() else { return Ok(()) };
        self.write_blocks(inline.start, &[]).await
    }

    async fn write_blocks(&self, offset: u64, data: &[u8]) -> Result<()> {
        let result = self.try_write_blocks(offset, data).await;
        // A full thin pool has room again once deleted data is discarded.
        if result == Err(FilesError::NoSpace) && self.store().finish_reclaiming().await? {
            return self.try_write_blocks(offset, data).await;
        }
        result
    }

    /// Writes `data` to new blocks, with the rest of its first and last block and inline data next to them.
    async fn try_write_blocks(&self, offset: u64, data: &[u8]) -> Result<()> {
        let end = offset + data.len() as u64;
        let blocks = whole_blocks(offset..end);
        let blocks = self.content().join_inline(blocks.clone()).map_or(blocks, whole_blocks);
        let range = blocks.start..blocks.end.min(self.size().max(end));
        let length = index(range.end - range.start);
        let mut buffer = self.store().disk.buffer(length);
        let (head, rest) = buffer[..length].split_at_mut(index(offset - range.start));
        self.read(range.start, head).await?;
        rest[..data.len()].copy_from_slice(data);
        self.read(end, &mut rest[data.len()..]).await?;

        let runs = self.store().allocate(buffer.len() as u64).await?;
        let result = match self.write_runs(&runs, buffer).await {
            Ok(()) => self.map_runs(&runs, range, !data.is_empty()).await,
            Err(IoError::CapacityExceeded) => {
                self.store().note_full_pool();
                Err(FilesError::NoSpace)
            }
            // The blocks may be bad, or still be written later. They stay unused until the next opening.
            Err(error @ (IoError::Medium | IoError::TimedOut)) => return Err(error.into()),
            Err(error) => Err(error.into()),
        };
        if result.is_err() {
            for run in runs {
                self.store().state.borrow_mut().free.insert(run);
            }
        }
        result
    }

    async fn write_runs(&self, runs: &[Range<u64>], mut buffer: Buffer) -> Result<(), IoError> {
        for run in runs {
            let chunk = split_front(&mut buffer, index(run.end - run.start));
            self.store().disk.write(run.start, chunk, false).await?;
        }
        Ok(())
    }

    async fn map_runs(&self, runs: &[Range<u64>], range: Range<u64>, is_modified: bool) -> Result<()> {
        let inline = self.content().inline_range().filter(|inline| range.contains(&inline.start));
        let evicted_bytes = inline.map_or(0, |inline| inline.end - inline.start);
        // An older extent may be split in two.
        let bytes = ((runs.len() as u64 + 1) * Record::EXTENT_BYTES).saturating_sub(evicted_bytes);
        let length = range.end - range.start;
        let mapped = self.store().change_adding(bytes, |state| {
            state.check_room(bytes)?;
            let mut offset = range.start;
            for run in runs {
                let length = (run.end - run.start).min(range.end - offset);
                state.log(self.id(), Record::Extent { offset, length, address: run.start })?;
                offset += length;
            }
            if is_modified { state.touch(self.id()) } else { Ok(()) }
        });
        mapped.await.inspect(|()| self.store().count_data(length))
    }
}

impl Drop for OpenFile {
    fn drop(&mut self) {
        self.files.0.open.borrow_mut().remove(&self.id);
        self.files.0.store.close_file(self.id);
    }
}

fn whole_blocks(range: Range<u64>) -> Range<u64> {
    range.start / BLOCK_BYTES * BLOCK_BYTES..range.end.next_multiple_of(BLOCK_BYTES)
}
