//! Scrub of a copy that no mirror serves: a plain volume, or a snapshot (docs/internals/repair.md).

use std::cell::{Cell, OnceCell};
use std::fmt;
use std::ops::Range;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use basalt_bdev::{AsyncChannel, BlockCount, BlockDevice, IoError, Lba};
use basalt_clock::mark;
use basalt_dma::{Buffer, crc32c};
use basalt_ids::VolumeId;
use basalt_lvol::{LogicalVolume, PoolClient, Verifier, VolumeStatus, aligned_parts};
use basalt_reactor::Handle;
use basalt_replica_wire::{
    Call, CallError, Digest, Link, PageHash, Reply, ScrubCall, Scrubbed, Suspects, Verdict, judge,
    next_mapped, winning_copy,
};
use futures::future::join_all;

use crate::changes::changes;
use crate::hashes::failed;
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
    /// Channel, opened for the first repair.
    channel: OnceCell<AsyncChannel>,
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
                    .map(|link| Source { link, channel: OnceCell::new(), is_given_up: Cell::new(false) })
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

    /// Lists the next mapped ranges.
    ///
    /// # Errors
    /// The volume is gone.
    pub async fn mapped(&self, from: u64) -> Result<Suspects, CallError> {
        let mapped = async |range| match changes(&self.handle, &self.pool, &self.volume, None, range).await? {
            Reply::Changes(ranges) => Ok(ranges),
            _ => Err(wrong_reply()),
        };
        next_mapped(from, self.volume.info().bytes(), mapped).await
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
        let (mut scrubbed, mut adopted) = (Scrubbed::default(), Vec::new());
        let all = Vec::from_iter(copies.all());
        for (nth, own) in copies.own.checks.iter().copied().enumerate() {
            let checks: Vec<_> = all.iter().map(|copy| copy.checks[nth]).collect();
            let hash = |index: usize| all[index].hashes_of(nth..nth + 1);
            let verdict = judge(&checks);
            adopted.push(verdict.adoption(own));
            let Some(winner) = winning_copy(&checks, hash) else {
                scrubbed.conflicts += u64::from(verdict != Verdict::Lost);
                scrubbed.lost += u64::from(own.content().is_none());
                continue;
            };
            // The local copy comes first, so it is the winner if it has the winning content.
            let Some((source, _)) = winner.checked_sub(1).map(|index| &copies.others[index]) else {
                continue;
            };
            let offset = start + nth as u64 * PAGE_BYTES;
            let data = self.with_timeout(self.fetch(source, offset)).await?;
            let exact = hash(winner).filter(|_| copies.own.part_pages() == 1);
            if Some(crc32c(&data)) != checks[winner].content()
                || exact.is_some_and(|hash| hash != [PageHash::of(&data)])
            {
                return Err(failed("a block changed between two reads"));
            }
            match self.verifier.replace(offset, &data).await {
                Ok(()) => {
                    mark!("rot-snapshot-repaired");
                    scrubbed.repaired += 1;
                }
                // A hole of a snapshot cannot be filled.
                Err(IoError::Unsupported) => scrubbed.conflicts += 1,
                Err(error) => return Err(refusal(error)),
            }
        }
        let have_all_answered = !self.has_absent_peers && copies.others.len() == self.holders.len();
        if have_all_answered && adopted.iter().any(Option::is_some) {
            self.verifier.adopt(start, &adopted).await.map_err(refusal)?;
        }
        Ok(scrubbed)
    }

    /// Verifies a range here and on the holders. One whose pool has failed is left out.
    async fn examine(&self, range: Range<u64>) -> Result<Copies<'_>, CallError> {
        let asked: Vec<_> = self.holders.iter().filter(|holder| !holder.is_given_up.get()).collect();
        let own = match asked.is_empty() {
            true => self.verifier.verify(range.clone()).await.map(Digest::from),
            false => self.verifier.digest(range.clone()).await,
        };
        let (own, mut others) = (own.map_err(refusal)?, Vec::new());
        let call = Call::Scrub(ScrubCall::Digest(range));
        let calls = asked.iter().map(|holder| self.with_timeout(holder.link.call(call.clone())));
        let answers = join_all(calls).await;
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
    async fn fetch(&self, source: &Source, offset: u64) -> Result<Buffer, CallError> {
        let channel = match source.channel.get() {
            Some(channel) => channel,
            None => {
                source.link.call(Call::RaiseEpoch).await?;
                let channel = source.link.device().await?.open(&self.handle).map_err(failed)?;
                source.channel.get_or_init(|| AsyncChannel::new(&self.handle, channel))
            }
        };
        let page = Buffer::zeroed(PageHash::PAGE_BYTES);
        channel.read(Lba(offset / PAGE_BYTES), BlockCount(1), page).await.map_err(failed)
    }

    async fn with_timeout<T>(
        &self,
        call: impl Future<Output = Result<T, CallError>>,
    ) -> Result<T, CallError> {
        let answer = self.handle.timeout(self.deadline, call).await;
        answer.unwrap_or_else(|| Err(CallError::Unreachable(format!("no answer within {:?}", self.deadline))))
    }
}

impl fmt::Debug for LocalScrub {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("LocalScrub").field("volume", &self.volume).finish_non_exhaustive()
    }
}

fn wrong_reply() -> CallError {
    failed("its reply does not match the call")
}
