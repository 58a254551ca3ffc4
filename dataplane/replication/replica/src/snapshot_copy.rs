//! Copy of a committed snapshot from a node that holds it.
//!
//! The data goes into a hidden volume, the *partial copy*. When that is complete, the snapshot is taken from
//! it, so the snapshot never exists with only part of its data. The name of the partial copy records the
//! offset up to which it is durable, and the next attempt resumes there.
//!
//! With checksums, a page that the holder cannot read comes from another holder. If none gives it, it becomes
//! poison, which a scrub repairs once a holder that has the page answers.

use std::cell::Cell;
use std::fmt;
use std::ops::Range;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use basalt_bdev::{AsyncChannel, BlockCount, BlockDevice, BlockSize, IoError, Lba, OpenError};
use basalt_clock::mark;
use basalt_dma::Buffer;
use basalt_ids::{Generation, VolumeId, WrappedKey};
use basalt_lvol::layout::{CHUNKS, UNIT_BYTES, VolumeIdentity};
use basalt_lvol::{
    LogicalVolume, NewSnapshot, NewVolume, PoolClient, Verifier, VolumeError, VolumeStatus, aligned_parts,
};
use basalt_reactor::Handle;
use basalt_replica_wire::{
    Call, CallError, LOST_AFTER, LOST_PAGES_MAX, Link, PageCheck, PageHash, PageOutcome, PageSources, Reply,
    ScrubCall, is_self_checksummed, repair_pages, skip_unchanged,
};
use futures::{StreamExt, stream};

use crate::holder_channel::HolderChannel;
use crate::local_scrub::PAGE_BYTES;
use crate::partial_blocks::length;

/// Bytes of the snapshot that are queried for changes and copied at a time.
const WINDOW_BYTES: u64 = 64 << 20;
/// Most chunks in flight.
const COPY_DEPTH: usize = 8;
/// Interval at which progress is saved, at the end of a window. Each save costs a checkpoint of the pool.
const SAVE_INTERVAL: Duration = Duration::from_secs(2);
/// Generation of all partial copies. The desired state never lists them.
const PARTIAL_GENERATION: Generation = Generation(0);

/// Parameters of a snapshot copy.
#[derive(Clone, Debug)]
pub struct SnapshotCopy {
    /// Snapshot to create. This node must not already hold it, except from an earlier copy.
    pub snapshot: NewSnapshot,
    /// Key of the snapshot, if it is encrypted.
    pub key: Option<WrappedKey>,
    /// True if the snapshot has checksums.
    pub checksums: bool,
    /// Older snapshot that both nodes hold. Only changes since then are copied, and the rest is shared with
    /// it.
    pub base: Option<VolumeId>,
    /// Other holders of a snapshot with checksums. The copy goes on without those that fail.
    pub witnesses: Vec<Witness>,
    /// True to fail instead of poisoning a page for which a witness could not be asked.
    pub needs_witnesses: bool,
    /// Timeout for each reply of the holder.
    pub deadline: Duration,
    /// Output: the part of the snapshot's size that is done, in percent.
    pub percent: Rc<Cell<u8>>,
}

/// Further holder, which gives the pages that the source cannot read. The copy is also compared with the
/// first that answers. Pages that it contradicts are poisoned, or the copy of a stale page would outvote it
/// in the next scrub.
#[derive(Clone)]
pub struct Witness {
    node: String,
    link: Option<Rc<dyn Link>>,
    channel: Rc<HolderChannel>,
    has_failed: Cell<bool>,
}

impl Witness {
    /// Describes the holder on a node. It has no link if it could not be dialled.
    #[must_use]
    pub fn new(node: String, link: Option<Rc<dyn Link>>) -> Self {
        Self { node, link, channel: Rc::default(), has_failed: Cell::new(false) }
    }

    fn link(&self) -> Option<&Rc<dyn Link>> {
        self.link.as_ref().filter(|_| !self.has_failed.get())
    }
}

impl fmt::Debug for Witness {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Witness").field(&self.node).finish_non_exhaustive()
    }
}

/// Reason why a snapshot was not copied.
#[derive(Clone, Debug, thiserror::Error)]
pub enum CopyError {
    /// Failed call.
    #[error(transparent)]
    Call(#[from] CallError),
    /// Missed deadline.
    #[error("the node that holds the snapshot did not answer in time")]
    TimedOut,
    /// Reply that does not match its call.
    #[error("the node that holds the snapshot sent an invalid reply")]
    Answer,
    /// Failure to open a channel.
    #[error("the snapshot or its copy cannot be opened: {0}")]
    Open(#[from] OpenError),
    /// Failed read.
    #[error("the source snapshot cannot be read: {0}")]
    Read(IoError),
    /// Bad page for which the holder on this node could not be asked.
    #[error("a block is bad there, and node {0}, which may have it, does not answer: bring that node back")]
    Unasked(String),
    /// Failed write.
    #[error("the copy cannot be written: {0}")]
    Write(IoError),
    /// Failure of this node's pool.
    #[error(transparent)]
    Pool(#[from] VolumeError),
}

impl CopyError {
    /// True unless this node's pool has failed, which leaves the content of the partial copy unknown.
    fn is_resumable(&self) -> bool {
        !matches!(self, Self::Write(_) | Self::Pool(_))
    }
}

/// Copies a snapshot over a link to its [`crate::Holder`], durably. It replaces a snapshot that an aborted
/// attempt has left, and keeps a finished copy.
///
/// `pace` is awaited before each read, with its size in bytes. To cancel, close the link and await the
/// future.
///
/// # Errors
/// The first failure.
pub async fn copy_snapshot(
    handle: &Handle,
    pool: &PoolClient,
    link: &dyn Link,
    request: SnapshotCopy,
    pace: impl AsyncFn(u64),
) -> Result<(), CopyError> {
    let partial = partial_id(request.snapshot.id);
    let copied = match is_copied(pool, request.snapshot.id) {
        true => Ok(()),
        false => Copier { handle, pool, link, request, size: 0, has_warned: false.into() }.run(&pace).await,
    };
    if copied.as_ref().is_err_and(CopyError::is_resumable) {
        return copied;
    }
    let deleted = delete(pool, partial, PARTIAL_GENERATION).await;
    copied.and(deleted.map_err(CopyError::Pool))
}

/// True if the pool got this snapshot through [`copy_snapshot`]. One that the replica took itself may be left
/// from an aborted attempt.
#[must_use]
pub fn is_copied(pool: &PoolClient, id: VolumeId) -> bool {
    matches!(pool.volume(id), Some(VolumeStatus::Ready(record, _)) if record.origin == Some(partial_id(id)))
}

/// Deletes the partial copies of the chosen snapshots. No copy of them may be running.
///
/// # Errors
/// The pool cannot be changed.
pub async fn discard_partial_copies(
    pool: &PoolClient,
    chosen: impl Fn(VolumeId) -> bool,
) -> Result<(), VolumeError> {
    for id in pool.hidden_volumes().into_iter().filter(|id| chosen(partial_id(*id))) {
        delete(pool, id, PARTIAL_GENERATION).await?;
    }
    Ok(())
}

/// Maps the id of a snapshot to that of its partial copy, and back, by inverting all bits. The result has
/// another UUID variant, so it collides with no volume.
#[must_use]
pub fn partial_id(snapshot: VolumeId) -> VolumeId {
    VolumeId::from_bytes(snapshot.to_bytes().map(|byte| !byte))
}

/// Describes the partial copy of a snapshot, without checksums or a key.
#[must_use]
pub fn partial_volume(snapshot: &NewSnapshot, name: String, size: u64) -> NewVolume {
    let NewSnapshot { id, epoch, identity, .. } = snapshot.clone();
    NewVolume {
        id: partial_id(id),
        generation: PARTIAL_GENERATION,
        epoch,
        name,
        identity: VolumeIdentity { nqn: format!("partial copy of {id}"), ..identity },
        size,
        thin: true,
        hidden: true,
        checksums: false,
        key: None,
    }
}

async fn delete(pool: &PoolClient, id: VolumeId, generation: Generation) -> Result<(), VolumeError> {
    if pool.volume(id).is_some() { pool.delete_volume(id, generation).await } else { Ok(()) }
}

struct Copier<'a> {
    handle: &'a Handle,
    pool: &'a PoolClient,
    link: &'a dyn Link,
    request: SnapshotCopy,
    /// Size of the snapshot in bytes, once the holder has told it.
    size: u64,
    /// True once the log names a page that was poisoned without a witness.
    has_warned: Cell<bool>,
}

impl Copier<'_> {
    async fn run(mut self, pace: &impl AsyncFn(u64)) -> Result<(), CopyError> {
        let Reply::Raised(raised) = self.with_timeout(self.link.call(Call::RaiseEpoch)).await?? else {
            return Err(CopyError::Answer);
        };
        self.size = raised.size;
        self.request.witnesses.iter().filter(|it| it.link.is_none()).for_each(|it| self.give_up(it));
        let source = self.with_timeout(self.link.device()).await??;
        if source.info().block_size() != BlockSize::B4096 {
            return Err(CopyError::Answer);
        }
        if !self.has_base(raised.size).await? {
            self.request.base = None;
        }
        let (partial, mut reached) = self.open_partial(raised.size).await?;
        if self.request.checksums {
            self.pool.enable_checksums(partial.id()).await?;
        }
        let from = AsyncChannel::new(self.handle, source.open(self.handle)?);
        let to = AsyncChannel::new(self.handle, partial.open(self.handle)?);
        let (mut saved, mut saved_at) = (reached, self.handle.now());
        while reached < self.size {
            let copied = self.copy_window((&from, &to), &mut reached, pace).await;
            let is_due = copied
                .as_ref()
                .map_or_else(CopyError::is_resumable, |()| self.handle.now() - saved_at >= SAVE_INTERVAL);
            if is_due && (saved + 1..self.size).contains(&reached) {
                to.flush().await.map_err(CopyError::Write)?;
                self.pool.rename(partial.id(), &self.name(reached)).await?;
                (saved, saved_at) = (reached, self.handle.now());
            }
            copied?;
        }
        let snapshot = self.request.snapshot;
        delete(self.pool, snapshot.id, snapshot.generation).await?;
        self.pool.snapshot(partial.id(), snapshot).await?;
        Ok(())
    }

    /// Returns the partial copy, and the offset up to which it is complete. One with another base is
    /// recreated.
    async fn open_partial(&self, size: u64) -> Result<(Arc<LogicalVolume>, u64), VolumeError> {
        let new = self.partial_copy(size);
        if let Some((record, partial)) = self.pool.hidden_volume(new.id)
            && let Some(Ok(reached)) = record.name.rsplit(' ').next().map(str::parse)
            && (record.name, record.size) == (self.name(reached), size)
        {
            return Ok((partial, reached));
        }
        delete(self.pool, new.id, PARTIAL_GENERATION).await?;
        let partial = match self.request.base {
            Some(base) => self.pool.clone_snapshot(base, new).await?,
            None => self.pool.create_volume(new).await?,
        };
        Ok((partial, 0))
    }

    /// Name of the partial copy (docs/internals/disk-format.md).
    fn name(&self, reached: u64) -> String {
        let base = self.request.base.map_or_else(|| "zeroes".to_owned(), |base| base.to_string());
        format!("partial copy of {} over {base} up to {reached}", self.request.snapshot.id)
    }

    /// Copies the next window that has changes. Advances `reached` past each chunk, up to the first that
    /// fails.
    async fn copy_window(
        &self,
        (from, to): (&AsyncChannel, &AsyncChannel),
        reached: &mut u64,
        pace: &impl AsyncFn(u64),
    ) -> Result<(), CopyError> {
        let first_change =
            async |part| Ok::<_, CopyError>(self.changes(part).await?.first().map(|change| change.start));
        let start = skip_unchanged(*reached..self.size, WINDOW_BYTES, first_change).await?;
        let window = start..(start - start % WINDOW_BYTES + WINDOW_BYTES).min(self.size);
        let chunk_bytes = self.pool.extent_bytes() / CHUNKS as u64;
        let chunks = self
            .changes(window.clone())
            .await?
            .into_iter()
            .flat_map(|range| aligned_parts(range, chunk_bytes));
        // After an error, start no more chunks, and wait for those in flight.
        let (mut result, has_failed) = (Ok(()), Cell::new(false));
        let copies = chunks
            .take_while(|_| !has_failed.get())
            .map(async |chunk| (chunk.end, self.copy(from, to, chunk, pace).await));
        let mut running = stream::iter(copies).buffered(COPY_DEPTH);
        while let Some((end, copied)) = running.next().await {
            match copied {
                Ok(()) if result.is_ok() => {
                    *reached = end;
                    let percent = (u128::from(end) * 100).checked_div(self.size.into()).unwrap_or(0);
                    self.request.percent.set(u8::try_from(percent).unwrap_or(100));
                }
                Err(error) if result.is_ok() || !error.is_resumable() => result = Err(error),
                _ => {}
            }
            has_failed.set(result.is_err());
        }
        result.map(|()| *reached = window.end)
    }

    /// True if both sides have the base in service. It may have been damaged or deleted since the copy was
    /// requested.
    async fn has_base(&self, size: u64) -> Result<bool, CopyError> {
        let here = self.request.base.and_then(|base| self.pool.volume(base));
        if !matches!(here, Some(VolumeStatus::Ready(record, _)) if record.size <= size) {
            return Ok(false);
        }
        match self.changes(0..0).await {
            Err(CopyError::Call(CallError::NotReady)) => Ok(false),
            there => there.map(|_| true),
        }
    }

    fn partial_copy(&self, size: u64) -> NewVolume {
        let plain = partial_volume(&self.request.snapshot, self.name(0), size);
        NewVolume { checksums: self.request.checksums, key: self.request.key.clone(), ..plain }
    }

    async fn changes(&self, window: Range<u64>) -> Result<Vec<Range<u64>>, CopyError> {
        let call = Call::Changes { since: self.request.base, range: window.clone() };
        let fits = |range: &Range<u64>| {
            window.start <= range.start
                && range.end <= window.end
                && (range.start | range.end).is_multiple_of(UNIT_BYTES)
        };
        match self.with_timeout(self.link.call(call)).await?? {
            Reply::Changes(ranges) if ranges.iter().all(fits) => Ok(ranges),
            _ => Err(CopyError::Answer),
        }
    }

    async fn copy(
        &self,
        from: &AsyncChannel,
        to: &AsyncChannel,
        chunk: Range<u64>,
        pace: &impl AsyncFn(u64),
    ) -> Result<(), CopyError> {
        pace(chunk.end - chunk.start).await;
        match self.read(from, chunk.clone()).await {
            Ok(data) => return self.write(to, chunk, data).await,
            Err(CopyError::Read(IoError::Medium)) if self.request.checksums => {}
            Err(error) => return Err(error),
        }
        self.handle.sleep(LOST_AFTER).await;
        let pages = aligned_parts(chunk, PAGE_BYTES).map(|page| (page.start, page.end));
        Box::pin(repair_pages(&mut Repair { copier: self, from, to }, pages)).await.map(drop)
    }

    async fn read_witness(&self, witness: &Witness, page: Range<u64>) -> Result<Buffer, CopyError> {
        let link = witness.link().ok_or(CallError::NoSession)?;
        self.read(witness.channel.open(self.handle, &**link, self.request.deadline).await?, page).await
    }

    fn give_up(&self, witness: &Witness) {
        if !witness.has_failed.replace(true) {
            let (snapshot, node) = (self.request.snapshot.id, &witness.node);
            tracing::warn!(%snapshot, %node, "a copy goes on without a holder that does not answer");
        }
    }

    /// Poisons a page that is bad on the holder, unless the base has given the copy the right content.
    async fn poison(&self, page: Range<u64>) -> Result<PageOutcome, CopyError> {
        // A holder whose disk is gone fails this call.
        let verify = self.link.call(Call::Scrub(ScrubCall::Verify(page.clone())));
        let Reply::Checks(checks) = self.with_timeout(verify).await?? else { return Err(CopyError::Answer) };
        let [source] = checks[..] else { return Err(CopyError::Answer) };
        let verifier = self.verifier()?;
        let own = verifier.verify(page.clone()).await.map_err(CopyError::Write)?;
        if let Some(crc) = source.expected()
            && own.iter().all(|own| own.content() == Some(crc))
            && !is_self_checksummed(&verifier.salvage(page.clone()).await.map_err(CopyError::Write)?, crc)
        {
            tracing::warn!(
                snapshot = %self.request.snapshot.id,
                offset = page.start,
                "a lost block is taken from an older snapshot, where it has the same checksum; check its data"
            );
            return Ok(PageOutcome::Intact);
        }
        if source.content().is_some()
            || verifier.census().await.map_err(CopyError::Write)?.bad >= LOST_PAGES_MAX
        {
            return Err(CopyError::Read(IoError::Medium));
        }
        if let Some(absent) = self.request.witnesses.iter().find(|witness| witness.link().is_none()) {
            if self.request.needs_witnesses {
                return Err(CopyError::Unasked(absent.node.clone()));
            }
            if !self.has_warned.replace(true) {
                tracing::warn!(
                    snapshot = %self.request.snapshot.id,
                    offset = page.start,
                    node = %absent.node,
                    "a copy lacks blocks that only an absent holder may have; bring its node back"
                );
            }
        }
        mark!("rot-poison-copied");
        verifier.poison(page).await.map_err(CopyError::Write)?;
        Ok(PageOutcome::Lost)
    }

    fn verifier(&self) -> Result<Verifier, VolumeError> {
        let id = partial_id(self.request.snapshot.id);
        Ok(self.pool.hidden_volume(id).ok_or(VolumeError::NotFound(id))?.1.verifier(self.handle))
    }

    /// Lists the pages of a chunk for which the first witness has other data, unless only the source's is
    /// verified.
    async fn contradicted(&self, chunk: Range<u64>, data: &[u8]) -> Vec<Range<u64>> {
        let Some((witness, link)) = self.request.witnesses.iter().find_map(|it| Some((it, it.link()?)))
        else {
            return Vec::new();
        };
        let answer = self.with_timeout(link.call(Call::Scrub(ScrubCall::Digest(chunk.clone())))).await;
        let Ok(Ok(Reply::Digest(digest))) = answer else {
            self.give_up(witness);
            return Vec::new();
        };
        let hashes = PageHash::of_pages(data);
        let mut contradicted = Vec::new();
        let pages =
            aligned_parts(chunk, PAGE_BYTES).zip(hashes).zip(digest.checks.iter().zip(&digest.hashes));
        for ((page, own), (check, other)) in pages.filter(|_| digest.part_pages() == 1) {
            let counts = match check {
                _ if own == *other => false,
                PageCheck::Verified(_) => true,
                PageCheck::Unverified(_) => !self.is_verified(page.clone()).await,
                PageCheck::Bad(_) => false,
            };
            contradicted.extend(counts.then_some(page));
        }
        contradicted
    }

    /// True if the source says that a page matches its checksum.
    async fn is_verified(&self, page: Range<u64>) -> bool {
        let answer = self.with_timeout(self.link.call(Call::Scrub(ScrubCall::Verify(page)))).await;
        matches!(answer, Ok(Ok(Reply::Checks(checks))) if matches!(checks[..], [PageCheck::Verified(_)]))
    }

    async fn read(&self, from: &AsyncChannel, chunk: Range<u64>) -> Result<Buffer, CopyError> {
        let (lba, blocks) = blocks_of(&chunk, BlockSize::B4096);
        let read = from.read(lba, blocks, Buffer::zeroed(length(chunk.start, chunk.end)));
        self.with_timeout(read).await?.map_err(CopyError::Read)
    }

    /// Writes a chunk, and poisons the pages that a witness contradicts.
    async fn write(&self, to: &AsyncChannel, chunk: Range<u64>, data: Buffer) -> Result<(), CopyError> {
        let contradicted = self.contradicted(chunk.clone(), &data).await;
        let (lba, blocks) = blocks_of(&chunk, self.pool.block_size());
        // Zeroes become holes.
        let written = match data.iter().all(|byte| *byte == 0) {
            true => to.write_zeroes(lba, blocks).await,
            false => to.write(lba, blocks, data, false).await.map(drop),
        };
        written.map_err(CopyError::Write)?;
        for page in contradicted {
            self.verifier()?.poison(page).await.map_err(CopyError::Write)?;
        }
        Ok(())
    }

    async fn with_timeout<T>(&self, future: impl Future<Output = T>) -> Result<T, CopyError> {
        self.handle.timeout(self.request.deadline, future).await.ok_or(CopyError::TimedOut)
    }
}

fn blocks_of(bytes: &Range<u64>, block: BlockSize) -> (Lba, BlockCount) {
    (Lba(block.blocks_in(bytes.start).0), block.blocks_in(bytes.end - bytes.start))
}

/// Copy, page by page, of a chunk that the holder cannot read as a whole.
struct Repair<'a> {
    copier: &'a Copier<'a>,
    from: &'a AsyncChannel,
    to: &'a AsyncChannel,
}

impl<'a> PageSources for Repair<'a> {
    /// First byte and end.
    type Page = (u64, u64);
    /// Witness, or `None` for the holder.
    type Source = Option<&'a Witness>;
    type Data = Buffer;
    type Error = CopyError;

    /// The first witness comes last, so that it can contradict the others.
    fn sources(&self, _: Self::Page) -> Vec<Self::Source> {
        [None].into_iter().chain(self.copier.request.witnesses.iter().rev().map(Some)).collect()
    }

    async fn fetch(
        &self,
        source: Self::Source,
        (start, end): Self::Page,
    ) -> Result<Option<Buffer>, CopyError> {
        let read = match source {
            Some(witness) => self.copier.read_witness(witness, start..end).await,
            None => self.copier.read(self.from, start..end).await,
        };
        match (read, source) {
            (Err(CopyError::Read(IoError::Medium)), _) => Ok(None),
            (Err(_), Some(witness)) => {
                self.copier.give_up(witness);
                Ok(None)
            }
            (read, _) => read.map(Some),
        }
    }

    async fn replace(&mut self, (start, end): Self::Page, data: Buffer) -> Result<PageOutcome, CopyError> {
        self.copier.write(self.to, start..end, data).await.map(|()| PageOutcome::Repaired)
    }

    async fn settle(&mut self, (start, end): Self::Page) -> Result<PageOutcome, CopyError> {
        self.copier.poison(start..end).await
    }
}
