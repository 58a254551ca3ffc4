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
use basalt_lvol::{LogicalVolume, Pool, Verifier, VolumeStatus};
use basalt_reactor::Handle;
use basalt_replica_wire::{
    Call, CallError, Link, PageCheck, PageHash, Reply, ScrubCall, Scrubbed, Suspects, Verdict, judge,
    next_mapped,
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
    pool: Pool,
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

impl LocalScrub {
    /// Begins a pass. `holders` are new links to the other holders of a snapshot, and `deadline` is the
    /// timeout for each of their replies.
    ///
    /// # Errors
    /// [`CallError::NotReady`] if the volume is not in service, or has no checksums.
    pub fn new(
        handle: &Handle,
        pool: &Pool,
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

    /// Sets whether there are in-sync copies besides the holders. Nothing is adopted then: a page that was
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
        let own = self.verifier.verify(range.clone()).await.map_err(refusal)?;
        let others = self.verify_holders(&range, own.len()).await?;
        let (mut scrubbed, mut adopted) = (Scrubbed::default(), Vec::new());
        for (nth, own) in own.into_iter().enumerate() {
            let copies: Vec<_> = others.iter().map(|(_, checks)| checks[nth]).chain([own]).collect();
            let verdict = judge(&copies);
            adopted.push(verdict.adoption(own));
            let Verdict::Winner(winner) = verdict else {
                scrubbed.conflicts += u64::from(verdict == Verdict::Conflict);
                scrubbed.lost += u64::from(own.content().is_none());
                continue;
            };
            let source = others.iter().find(|(_, checks)| checks[nth].content() == Some(winner));
            let Some((source, _)) = source.filter(|_| own.content() != Some(winner)) else { continue };
            let offset = range.start + nth as u64 * PAGE_BYTES;
            let data = self.with_timeout(self.fetch(source, offset, winner)).await?;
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
        let have_all_answered = !self.has_absent_peers && others.len() == self.holders.len();
        if have_all_answered && adopted.iter().any(Option::is_some) {
            self.verifier.adopt(range.start, &adopted).await.map_err(refusal)?;
        }
        Ok(scrubbed)
    }

    /// Asks the holders for the states of their pages. One whose pool has failed is left out.
    async fn verify_holders(
        &self,
        range: &Range<u64>,
        pages: usize,
    ) -> Result<Vec<(&Source, Vec<PageCheck>)>, CallError> {
        let call = Call::Scrub(ScrubCall::Verify(range.clone()));
        let asked: Vec<_> = self.holders.iter().filter(|holder| !holder.is_given_up.get()).collect();
        let answers = join_all(asked.iter().map(|holder| self.with_timeout(holder.link.call(call.clone()))));
        let mut all = Vec::new();
        for (holder, answer) in asked.iter().copied().zip(answers.await) {
            match answer {
                Ok(Reply::Checks(checks)) if checks.len() == pages => all.push((holder, checks)),
                Ok(_) => return Err(wrong_reply()),
                Err(CallError::Failed(_)) => {}
                Err(_) if self.has_optional_holders => holder.is_given_up.set(true),
                Err(error) => return Err(error),
            }
        }
        Ok(all)
    }

    /// Reads a page that must have this checksum.
    async fn fetch(&self, source: &Source, offset: u64, checksum: u32) -> Result<Buffer, CallError> {
        let channel = match source.channel.get() {
            Some(channel) => channel,
            None => {
                source.link.call(Call::RaiseEpoch).await?;
                let channel = source.link.device().await?.open(&self.handle).map_err(failed)?;
                source.channel.get_or_init(|| AsyncChannel::new(&self.handle, channel))
            }
        };
        let read =
            channel.read(Lba(offset / PAGE_BYTES), BlockCount(1), Buffer::zeroed(PageHash::PAGE_BYTES));
        let data = read.await.map_err(failed)?;
        if crc32c(&data) == checksum { Ok(data) } else { Err(failed("a block changed between two reads")) }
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
