//! Verifier: the access of scrubs and repairs to the checksums of a volume.

use std::cell::RefCell;
use std::fmt;
use std::ops::Range;
use std::rc::Rc;
use std::sync::Arc;

use basalt_bdev::IoError;
use basalt_dma::Buffer;
use basalt_reactor::Handle;
use basalt_replica_wire::{Digest, PageCheck, PageHash, Suspects};

use super::SlowPath;
use crate::checksums::checker::Checker;
use crate::checksums::{length, zeroes_crc};
use crate::layout::{PAGE_BYTES, UNIT_BYTES};
use crate::metadata_client::{MetadataRequest, MetadataResponse, SuspectRuns, TableRequest};
use crate::ranges::aligned_parts;
use crate::split_payload::SplitPayload;
use crate::volume_shared::{Lookup, VolumeShared};

/// Most offsets in a [`Census`].
const OFFSETS_MAX: usize = 16;

/// Access to units, which holds no grant.
#[derive(Clone, Copy)]
enum Access {
    Read,
    Change,
}

/// Verifier of a volume on one reactor. Cheap to clone.
///
/// Ranges are bytes of the volume in whole pages of 4 KiB. Each method fails like a request: with
/// [`IoError::Fenced`] after the next fence, and with [`IoError::Unsupported`] without checksums. It runs to
/// its end even if its future is dropped.
#[derive(Clone)]
pub struct Verifier(Rc<SlowPath>);

/// Suspects of a whole volume.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Census {
    /// Pages without a trusted checksum.
    pub unverified: u64,
    /// Pages that read as a media error.
    pub bad: u64,
    /// Offsets of the first 16 of them.
    pub bad_offsets: Vec<u64>,
}

impl Verifier {
    /// Longest range.
    pub const BYTES_MAX: u64 = 1 << 20;

    pub(crate) fn new(volume: &Arc<VolumeShared>, handle: &Handle, fence_count: u64) -> Self {
        let in_flight = Rc::new(RefCell::new(volume.pool.grace_periods.register()));
        Self(Rc::new(SlowPath::new(Rc::new(Checker::of_verifier(volume, handle)), in_flight, fence_count)))
    }

    /// Reads and checks pages. One that matches an untrusted checksum is trusted from then on.
    pub async fn verify(&self, range: Range<u64>) -> Result<Vec<PageCheck>, IoError> {
        let checks = vec![PageCheck::Verified(zeroes_crc()); self.pages(&range)?];
        let found = self.fold(Access::Read, range.clone(), checks, async |checker, checks, pages, units| {
            checks[pages].copy_from_slice(&checker.verify(units).await?);
            Ok(())
        });
        let mut checks = found.await?;
        self.0.volume.doubts.apply(range.start / UNIT_BYTES, &mut checks);
        Ok(checks)
    }

    /// Same as [`Self::verify`], and hashes the data that it has read.
    pub async fn digest(&self, range: Range<u64>) -> Result<Digest, IoError> {
        let (mut data, mut checks) = match self.salvage_with_checks(range.clone()).await {
            Err(IoError::Medium) => self.salvage_page_by_page(range.clone()).await?,
            found => found?,
        };
        self.0.volume.doubts.apply(range.start / UNIT_BYTES, &mut checks);
        // Poison differs from pool to pool.
        let bad = data.chunks_mut(PAGE_BYTES).zip(&checks).filter(|(_, check)| check.content().is_none());
        bad.for_each(|(page, _)| page.fill(0));
        let mut digest = Digest::from(checks);
        for part in data.chunks(digest.part_pages() * PAGE_BYTES) {
            digest.hashes.push(PageHash::of(part));
            self.0.handle.yield_now().await;
        }
        Ok(digest)
    }

    /// Lists the unverified pages that have a stored checksum, and fail it. Only a crash or a failed write
    /// leaves such pages. Data is read only where a checksum is not trusted.
    pub async fn mismatches(&self, range: Range<u64>) -> Result<Vec<Range<u64>>, IoError> {
        let (start, none) = (range.start, Vec::<Range<u64>>::new());
        self.fold(Access::Read, range, none, async move |checker, runs, pages, units| {
            let entries = checker.entries(units.clone()).await?;
            if entries.iter().all(|entry| entry.is_trusted() || entry.crc().is_none()) {
                return Ok(());
            }
            for ((page, entry), check) in pages.zip(entries).zip(checker.verify(units).await?) {
                let at = start + page as u64 * UNIT_BYTES;
                match runs.last_mut() {
                    _ if entry.crc().is_none() || !matches!(check, PageCheck::Unverified(_)) => {}
                    Some(run) if run.end == at => run.end += UNIT_BYTES,
                    _ => runs.push(at..at + UNIT_BYTES),
                }
            }
            Ok(())
        })
        .await
    }

    /// Trusts each unverified page whose content still has the given CRC, and returns their number.
    pub async fn adopt(&self, offset: u64, crcs: &[Option<u32>]) -> Result<u64, IoError> {
        let (range, sums) = (offset..offset.saturating_add(crcs.len() as u64 * UNIT_BYTES), crcs.to_vec());
        let adopted = self.fold(Access::Change, range, 0, async move |checker, adopted, pages, mut units| {
            for run in sums[pages].chunk_by(|one, next| one.is_some() == next.is_some()) {
                if run[0].is_some() {
                    *adopted += checker.adopt(units.start, run).await?;
                }
                units.start += run.len() as u64;
            }
            Ok(())
        });
        adopted.await.inspect(|_| self.0.volume.doubts.end(offset / UNIT_BYTES, crcs))
    }

    /// Verifies pages, and announces that their next write under this fence has the content that they should
    /// have now. That write repairs bad ones in place, for snapshots too. No other write may come before it.
    /// Nothing is announced if this fails or is dropped.
    pub async fn announce_repair(&self, range: Range<u64>) -> Result<(), IoError> {
        self.verify(range.clone()).await?;
        self.0.volume.repairs.arm(self.0.fence_count, range)
    }

    /// Opens the regions of checksums that writes in place to these offsets will need. Offsets without such
    /// a place are ignored.
    pub async fn prepare_writes(&self, offsets: Vec<u64>) -> Result<(), IoError> {
        self.pages(&(0..0))?;
        // An export waits for this request before it closes the regions.
        let _begun = self.0.begin()?;
        self.0.checker.call(TableRequest::Prepare { offsets }).await.map(drop)
    }

    /// Writes poison, which reads as a media error until it is overwritten.
    pub async fn poison(&self, range: Range<u64>) -> Result<(), IoError> {
        let (mut poison, slow) = (Buffer::zeroed(self.pages(&range)? * PAGE_BYTES), Rc::clone(&self.0));
        if slow.volume.info.read_only() {
            return Err(IoError::ReadOnly);
        }
        slow.checker.checksums().poison(&mut poison);
        let write = async move {
            let mut payload = SplitPayload::of(poison.into());
            for blocks in aligned_parts(slow.blocks_of(&range), slow.volume.chunk_blocks()) {
                slow.write(blocks, &mut payload, false).await?;
            }
            Ok(())
        };
        self.0.handle.spawn(write).await
    }

    /// Overwrites mapped pages of a snapshot in place and durably, also for the volumes that share them.
    pub async fn replace(&self, offset: u64, data: &[u8]) -> Result<(), IoError> {
        let (range, data) = (offset..offset.saturating_add(data.len() as u64), data.to_vec());
        let pages = self.pages(&range)?;
        if !self.0.volume.is_snapshot {
            return Err(IoError::Unsupported);
        }
        let unmapped = self.fold(Access::Change, range, pages, async move |checker, left, pages, units| {
            *left -= pages.len();
            for (page, unit) in pages.zip(units) {
                checker.overwrite(unit, Buffer::copy_of(&data[page * PAGE_BYTES..][..PAGE_BYTES])).await?;
            }
            Ok(())
        });
        // The map may name the copies of a compaction whose checkpoint has failed.
        if unmapped.await? == 0 { self.0.sync_pending().await } else { Err(IoError::Unsupported) }
    }

    /// Reads pages, with poison in place of corrupt ones. It stays poison when it is written to this pool.
    pub async fn salvage(&self, range: Range<u64>) -> Result<Buffer, IoError> {
        Ok(self.salvage_with_checks(range).await?.0)
    }

    pub(crate) async fn salvage_with_checks(
        &self,
        range: Range<u64>,
    ) -> Result<(Buffer, Vec<PageCheck>), IoError> {
        let pages = self.pages(&range)?;
        let mut data = self.0.handle.buffers().take_or_allocate(pages * PAGE_BYTES);
        data.fill(0);
        let zeroes = (data, vec![PageCheck::Verified(zeroes_crc()); pages]);
        self.fold(Access::Read, range, zeroes, async |checker, (data, checks), pages, units| {
            let found = checker.salvage(units, 0).await?;
            data[pages.start * PAGE_BYTES..pages.end * PAGE_BYTES].copy_from_slice(&found.0);
            checks[pages].copy_from_slice(&found.1);
            Ok(())
        })
        .await
    }

    /// Same as [`Self::salvage_with_checks`], but a page that the disk cannot read is bad.
    async fn salvage_page_by_page(&self, range: Range<u64>) -> Result<(Buffer, Vec<PageCheck>), IoError> {
        let (mut data, mut checks) = (Buffer::zeroed(self.pages(&range)? * PAGE_BYTES), Vec::new());
        for (page, content) in aligned_parts(range, UNIT_BYTES).zip(data.chunks_mut(PAGE_BYTES)) {
            checks.push(match self.salvage_with_checks(page.clone()).await {
                Ok((found, checks)) => {
                    content.copy_from_slice(&found);
                    checks[0]
                }
                Err(IoError::Medium) => PageCheck::Bad(self.verify(page).await?[0].expected()),
                Err(error) => return Err(error),
            });
        }
        Ok((data, checks))
    }

    /// True if one of these whole sectors is poison.
    #[must_use]
    pub fn is_poison(&self, sectors: &[u8]) -> bool {
        self.0.checker.checksums().poisoned(sectors) > 0
    }

    /// Returns the next pages that are unverified or known to be bad, with bounded work.
    pub async fn suspects(&self, from: u64) -> Result<Suspects, IoError> {
        let SuspectRuns { runs, next } = self.suspect_runs(from).await?;
        let mut suspects = Suspects { ranges: runs.into_iter().map(|(run, _)| run).collect(), next };
        self.0.volume.doubts.merge_into(from, &mut suspects);
        Ok(suspects)
    }

    /// Lists the pages that are known to be bad.
    pub async fn bad_ranges(&self) -> Result<Vec<Range<u64>>, IoError> {
        let mut bad = Vec::new();
        self.visit_suspects(|run, is_bad| bad.extend(is_bad.then_some(run))).await?;
        Ok(bad)
    }

    /// Counts all suspects.
    pub async fn census(&self) -> Result<Census, IoError> {
        let mut census = Census { unverified: self.0.volume.doubts.count(), ..Census::default() };
        let count = |run: Range<u64>, is_bad| {
            let pages = (run.end - run.start) / UNIT_BYTES;
            if is_bad {
                census.bad += pages;
                let room = OFFSETS_MAX - census.bad_offsets.len();
                census.bad_offsets.extend(run.step_by(PAGE_BYTES).take(room));
            } else {
                census.unverified += pages;
            }
        };
        self.visit_suspects(count).await?;
        Ok(census)
    }

    /// Calls `visit` with each run of suspects, and whether it is bad.
    async fn visit_suspects(&self, mut visit: impl FnMut(Range<u64>, bool)) -> Result<(), IoError> {
        let mut from = 0;
        while from < self.0.volume.info.bytes() {
            let SuspectRuns { runs, next } = self.suspect_runs(from).await?;
            runs.into_iter().for_each(|(run, is_bad)| visit(run, is_bad));
            from = next;
            self.0.handle.yield_now().await;
        }
        Ok(())
    }

    async fn suspect_runs(&self, from: u64) -> Result<SuspectRuns, IoError> {
        self.pages(&(from..from))?;
        match self.0.checker.call(TableRequest::Suspects { from }).await? {
            MetadataResponse::Suspects(runs) => Ok(runs),
            _ => Err(IoError::Aborted),
        }
    }

    /// Checks a range, and returns the number of its pages.
    fn pages(&self, range: &Range<u64>) -> Result<usize, IoError> {
        self.0.check()?;
        match range.end.checked_sub(range.start) {
            _ if !self.0.volume.checksums.checks() => Err(IoError::Unsupported),
            _ if range.end > self.0.volume.info.bytes() => Err(IoError::OutOfRange),
            Some(bytes) if bytes > Self::BYTES_MAX => Err(IoError::TooLarge),
            Some(bytes) if (range.start | bytes).is_multiple_of(UNIT_BYTES) => Ok(length(bytes / UNIT_BYTES)),
            _ => Err(IoError::Malformed),
        }
    }

    /// Calls `step` in a task for each mapped run of a range, with its pages in the range and its units.
    async fn fold<T: 'static>(
        &self,
        access: Access,
        range: Range<u64>,
        mut value: T,
        step: impl AsyncFn(&Checker, &mut T, Range<usize>, Range<u64>) -> Result<(), IoError> + 'static,
    ) -> Result<T, IoError> {
        self.pages(&range)?;
        let (slow, all) = (Rc::clone(&self.0), self.0.blocks_of(&range));
        let walk = async move {
            let (mut at, unit_blocks) = (all.start, slow.volume.unit_blocks());
            while at < all.end {
                let (_begun, found) = match access {
                    Access::Read => (slow.begin()?, slow.volume.lookup(at, all.end - at, false)),
                    Access::Change => slow.begin_in_place(at..all.end, false).await?,
                };
                match found {
                    Lookup::Mapped { disk, lba, blocks } => {
                        let (unit, count) =
                            (slow.volume.pool.position(disk, lba) / UNIT_BYTES, blocks / unit_blocks);
                        let page = length((at - all.start) / unit_blocks);
                        step(&slow.checker, &mut value, page..page + length(count), unit..unit + count)
                            .await?;
                        at += blocks;
                    }
                    Lookup::Unmapped { blocks } | Lookup::NeedsGrant { blocks } => at += blocks,
                    Lookup::NotCached { extent } => {
                        drop(slow.call(MetadataRequest::LoadExtents { extent }).await?)
                    }
                }
            }
            Ok(value)
        };
        self.0.handle.spawn(walk).await
    }
}

impl SlowPath {
    fn blocks_of(&self, bytes: &Range<u64>) -> Range<u64> {
        let block = self.volume.pool.block;
        block.blocks_in(bytes.start).0..block.blocks_in(bytes.end).0
    }
}

impl fmt::Debug for Verifier {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Verifier").field(&self.0.volume).finish()
    }
}
