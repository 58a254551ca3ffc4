//! Scrub of a copy that no mirror serves: a plain volume, or a snapshot (docs/internals/repair.md).

use std::cell::Cell;
use std::fmt;
use std::ops::Range;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use basalt_bdev::{BlockCount, BlockDevice, IoError, Lba};
use basalt_clock::mark;
use basalt_dma::{Buffer, crc32c};
use basalt_ids::VolumeId;
use basalt_lvol::{LogicalVolume, PoolClient, Verifier, VolumeStatus, aligned_parts};
use basalt_reactor::Handle;
use basalt_replica_wire::{
    Call, CallError, Digest, Link, PageCheck, PageHash, PageOutcome, PageSources, Reply, ScrubCall, Scrubbed,
    Suspects, VoteResult, judge, next_mapped, repair_pages, winning_copy,
};
use futures::future::{join, join_all};

use crate::changes::changes;
use crate::hashes::failed;
use crate::holder_channel::{HolderChannel, in_time};
use crate::scrub_calls::refusal;

/// Bytes that one checksum covers, and the block size of a holder.
pub(crate) const PAGE_BYTES: u64 = PageHash::PAGE_BYTES as u64;

/// One pass over a local copy. It changes no other copy. After an error, make a new one with new links.
pub struct LocalScrub {
    handle: Handle,
    pool: PoolClient,
    volume: Arc<LogicalVolume>,
    verifier: Verifier,
    holders: Vec<Source>,
    has_absent_peers: bool,
    has_optional_holders: bool,
    deadline: Duration,
}

/// Other holder of the snapshot.
struct Source {
    link: Rc<dyn Link>,
    channel: HolderChannel,
    is_given_up: Cell<bool>,
}

/// Digests of one range.
struct Copies<'a> {
    own: Digest,
    others: Vec<(&'a Source, Digest)>,
}

impl Copies<'_> {
    fn all(&self) -> impl Iterator<Item = &Digest> {
        [&self.own].into_iter().chain(self.others.iter().map(|(_, digest)| digest))
    }

    fn have_equal_hashes(&self) -> bool {
        self.all().all(|copy| copy.hashes == self.own.hashes)
    }

    /// States of a page on all copies, the local one first.
    fn checks(&self, nth: usize) -> Vec<PageCheck> {
        self.all().map(|copy| copy.checks[nth]).collect()
    }

    /// Index in [`Self::all`] of the first copy that has the winning content of a page.
    fn winner(&self, nth: usize) -> Option<usize> {
        winning_copy(&self.checks(nth), |index| self.all().nth(index)?.hashes_of(nth..nth + 1))
    }
}

impl LocalScrub {
    /// Begins a pass. `holders` are new links to the other holders of a snapshot, and `deadline` is the
    /// timeout for each of their replies.
    ///
    /// # Errors
    /// [`CallError::NotReady`] if the volume is not in service, or has no checksums.
    pub fn new(
        handle: &Handle,
        pool: &PoolClient,
        id: VolumeId,
        holders: Vec<Rc<dyn Link>>,
        deadline: Duration,
    ) -> Result<Self, CallError> {
        match pool.volume(id) {
            Some(VolumeStatus::Ready(_, volume)) if volume.has_checksums() => Ok(Self {
                handle: handle.clone(),
                pool: pool.clone(),
                verifier: volume.verifier(handle),
                volume,
                holders: holders
                    .into_iter()
                    .map(|link| Source {
                        link,
                        channel: HolderChannel::default(),
                        is_given_up: Cell::new(false),
                    })
                    .collect(),
                has_absent_peers: false,
                has_optional_holders: false,
                deadline,
            }),
            _ => Err(CallError::NotReady),
        }
    }

    /// Sets whether there are other copies besides the holders. Nothing is adopted then: a page that was
    /// adopted without a comparison would later win against theirs.
    #[must_use]
    pub fn with_absent_peers(self, has_absent_peers: bool) -> Self {
        Self { has_absent_peers, ..self }
    }

    /// Sets whether the pass goes on without a holder that fails a call.
    #[must_use]
    pub fn with_optional_holders(self, has_optional_holders: bool) -> Self {
        Self { has_optional_holders, ..self }
    }

    /// Lists the next mapped ranges, without those that the copy shares with the local volume or snapshot
    /// `except`.
    ///
    /// # Errors
    /// One of the two is gone.
    pub async fn mapped(&self, from: u64, except: Option<VolumeId>) -> Result<Suspects, CallError> {
        let differing =
            async |since, range| match changes(&self.handle, &self.pool, &self.volume, since, range).await? {
                Reply::Changes(ranges) => Ok(ranges),
                _ => Err(wrong_reply()),
            };
        let unshared = async |range: Range<u64>| {
            let mapped = differing(None, range.clone()).await?;
            if except.is_none() || mapped.is_empty() {
                return Ok(mapped);
            }
            Ok(intersection(&mapped, &differing(except, range).await?))
        };
        next_mapped(from, self.volume.info().bytes(), unshared).await
    }

    /// Lists the next ranges that are unverified or bad.
    ///
    /// # Errors
    /// The pool has failed, or the volume was fenced.
    pub async fn suspects(&self, from: u64) -> Result<Suspects, CallError> {
        self.verifier.suspects(from).await.map_err(refusal)
    }

    /// Verifies whole pages, at most 1 MiB, and fetches those that lose against the other holders.
    ///
    /// # Errors
    /// The pool or a link has failed, the volume was fenced, or a holder has no checksums yet.
    pub async fn scrub(&self, range: Range<u64>) -> Result<Scrubbed, CallError> {
        let copies = self.examine(range.clone()).await?;
        if copies.own.part_pages() == 1 || copies.have_equal_hashes() {
            return self.repair(range.start, &copies).await;
        }
        let mut scrubbed = Scrubbed::default();
        for segment in aligned_parts(range, PageHash::PER_CALL_MAX as u64 * PAGE_BYTES) {
            scrubbed += self.repair(segment.start, &self.examine(segment).await?).await?;
        }
        Ok(scrubbed)
    }

    /// Judges each page from the byte `start` on. The copies must have equal hashes, or one for each page.
    async fn repair(&self, start: u64, copies: &Copies<'_>) -> Result<Scrubbed, CallError> {
        let pages = 0..copies.own.checks.len();
        let scrubbed = repair_pages(&mut Repair { scrub: self, start, copies }, pages.clone()).await?;
        let adopted: Vec<_> =
            pages.map(|nth| judge(&copies.checks(nth)).adoption(copies.own.checks[nth])).collect();
        let have_all_answered = !self.has_absent_peers && copies.others.len() == self.holders.len();
        if have_all_answered && adopted.iter().any(Option::is_some) {
            self.verifier.adopt(start, &adopted).await.map_err(refusal)?;
        }
        Ok(scrubbed)
    }

    /// Verifies a range here and on the holders. One whose pool has failed is left out.
    async fn examine(&self, range: Range<u64>) -> Result<Copies<'_>, CallError> {
        let asked: Vec<_> = self.holders.iter().filter(|holder| !holder.is_given_up.get()).collect();
        let own = async {
            match asked.is_empty() {
                true => self.verifier.verify(range.clone()).await.map(Digest::from),
                false => self.verifier.digest(range.clone()).await,
            }
        };
        let call = Call::Scrub(ScrubCall::Digest(range.clone()));
        let calls =
            asked.iter().map(|holder| in_time(&self.handle, self.deadline, holder.link.call(call.clone())));
        let (own, answers) = join(own, join_all(calls)).await;
        let (own, mut others) = (own.map_err(refusal)?, Vec::new());
        for (holder, answer) in asked.into_iter().zip(answers) {
            match answer {
                Ok(Reply::Digest(digest))
                    if (digest.checks.len(), digest.hashes.len()) == (own.checks.len(), own.hashes.len()) =>
                {
                    others.push((holder, digest));
                }
                Ok(_) => return Err(wrong_reply()),
                Err(CallError::Failed(_)) => {}
                Err(_) if self.has_optional_holders => holder.is_given_up.set(true),
                Err(error) => return Err(error),
            }
        }
        Ok(Copies { own, others })
    }

    /// Reads a page of a holder.
    async fn read(&self, source: &Source, offset: u64) -> Result<Buffer, CallError> {
        let channel = source.channel.open(&self.handle, &*source.link, self.deadline).await?;
        let page = Buffer::zeroed(PageHash::PAGE_BYTES);
        channel.read(Lba(offset / PAGE_BYTES), BlockCount(1), page).await.map_err(failed)
    }
}

/// Repair of the examined pages from the byte `start` on. A page is named by its number among them.
struct Repair<'a> {
    scrub: &'a LocalScrub,
    start: u64,
    copies: &'a Copies<'a>,
}

impl Repair<'_> {
    fn offset(&self, nth: usize) -> u64 {
        self.start + nth as u64 * PAGE_BYTES
    }
}

impl PageSources for Repair<'_> {
    type Page = usize;
    /// Index among the other holders.
    type Source = usize;
    type Data = Buffer;
    type Error = CallError;

    /// The local copy comes first, so it is the winner if it has the winning content, and needs no source.
    fn sources(&self, nth: usize) -> Vec<usize> {
        self.copies.winner(nth).and_then(|winner| winner.checked_sub(1)).into_iter().collect()
    }

    async fn fetch(&self, index: usize, nth: usize) -> Result<Option<Buffer>, CallError> {
        let (scrub, (source, digest)) = (self.scrub, &self.copies.others[index]);
        let data = in_time(&scrub.handle, scrub.deadline, scrub.read(source, self.offset(nth))).await?;
        let exact = digest.hashes_of(nth..nth + 1).filter(|_| digest.part_pages() == 1);
        if Some(crc32c(&data)) != digest.checks[nth].content()
            || exact.is_some_and(|hash| hash != [PageHash::of(&data)])
        {
            return Err(failed("a block changed between two reads"));
        }
        Ok(Some(data))
    }

    async fn replace(&mut self, nth: usize, data: Buffer) -> Result<PageOutcome, CallError> {
        match self.scrub.verifier.replace(self.offset(nth), &data).await {
            Ok(()) => {
                mark!("rot-snapshot-repaired");
                Ok(PageOutcome::Repaired)
            }
            // A hole of a snapshot cannot be filled.
            Err(IoError::Unsupported) => Ok(PageOutcome::Conflict { has_bad_copy: false }),
            Err(error) => Err(refusal(error)),
        }
    }

    async fn settle(&mut self, nth: usize) -> Result<PageOutcome, CallError> {
        Ok(match (self.copies.winner(nth), judge(&self.copies.checks(nth))) {
            (Some(_), _) => PageOutcome::Intact,
            (None, VoteResult::Lost) => PageOutcome::Lost,
            (None, _) => {
                PageOutcome::Conflict { has_bad_copy: self.copies.own.checks[nth].content().is_none() }
            }
        })
    }
}

impl fmt::Debug for LocalScrub {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("LocalScrub").field("volume", &self.volume).finish_non_exhaustive()
    }
}

/// Returns the bytes that are in both of two ascending lists.
fn intersection(ones: &[Range<u64>], others: &[Range<u64>]) -> Vec<Range<u64>> {
    let parts = ones.iter().flat_map(|one| {
        let later = others[others.partition_point(|other| other.end <= one.start)..].iter();
        later
            .take_while(|other| other.start < one.end)
            .map(|other| one.start.max(other.start)..one.end.min(other.end))
    });
    parts.collect()
}

fn wrong_reply() -> CallError {
    failed("its reply does not match the call")
}
