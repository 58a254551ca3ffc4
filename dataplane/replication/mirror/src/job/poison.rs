//! Lost pages in a rebuild or resync: the destination gets poison, and the pass goes on
//! (docs/internals/repair.md).

use basalt_bdev::IoError;
use basalt_clock::{mark, planted};
use basalt_dma::Payload;
use basalt_replica_wire::{Call, CallError, PageCheck, ScrubCall, is_self_checksummed};
use tracing::warn;

use super::pages::Repaired;
use super::repair::Repair;
use super::{Job, bytes};
use crate::shared::ReplicaMask;
use crate::span::{PAGE_BYTES, Span};

impl Job {
    /// Copies a locked span with unreadable or tied pages from the in-sync replicas to the `destinations`.
    /// Fails with [`IoError::Medium`] while an unreadable page may yet become readable.
    pub(super) async fn copy_with_poison(
        &self,
        span: Span,
        destinations: ReplicaMask,
    ) -> Result<(), IoError> {
        let suspect = if self.needs_resync(span) { ReplicaMask::MAX } else { destinations };
        let Repaired { unreadable, conflicts, .. } = self.repair_pages(span, suspect).await?;
        self.withhold(&conflicts, destinations).await?;
        let is_lost =
            |page: &&Span| self.shared().integrity.note_unreadable(page.start, self.queue.handle.now());
        if unreadable.iter().filter(is_lost).count() < unreadable.len() {
            return Err(IoError::Medium);
        }
        let block = u64::from(self.shared().block_size.bytes());
        for page in unreadable {
            self.poison(page, suspect).await?;
            // A host may have written single sectors since the page was lost.
            for sector in page.chunks(block).filter(|_| block < PAGE_BYTES) {
                match self.equalize_from_one(sector, Repair { preferred: 0, suspect, unreadable: 0 }).await {
                    Ok(_) | Err(IoError::Medium) => {}
                    Err(error) => return Err(error),
                }
            }
        }
        self.flush().await
    }

    /// Poisons locked pages on rebuilding replicas. Their copy of one side would decide a conflict. A witness
    /// keeps its page, which is one of the sides.
    async fn withhold(
        &self,
        conflicts: &[(Span, ReplicaMask)],
        destinations: ReplicaMask,
    ) -> Result<(), IoError> {
        for (page, witnesses) in conflicts {
            self.send_poison(*page, destinations & !self.queue.replica_set().in_sync & !witnesses).await?;
        }
        Ok(())
    }

    /// Poisons a page that is bad on all in-sync replicas, where a destination may hold other data than they
    /// should.
    async fn poison(&self, page: Span, destinations: ReplicaMask) -> Result<(), IoError> {
        self.mark(page).await?;
        let in_sync = self.queue.replica_set().readable();
        // A replica whose disk is gone fails this call. The relay logs the cause, and the pass retries.
        let checks = self.verify(in_sync | destinations, page).await.map_err(|_| IoError::Medium)?;
        let sources =
            || checks.of(page).filter(|(index, _)| in_sync & 1 << index != 0).map(|(_, check)| check);
        if self.queue.replica_set().readable() != in_sync || sources().any(|check| check.content().is_some())
        {
            return Err(IoError::Medium);
        }
        let expected = sources().find_map(PageCheck::expected);
        let mut mask = 0;
        for (index, check) in checks.of(page).filter(|(index, _)| destinations & 1 << index != 0) {
            let differs = match (check.content(), check.expected()) {
                (Some(own), _) => Some(own) != expected || !self.may_keep(index, page, own).await?,
                (None, Some(own)) => Some(own) != expected,
                (None, None) => in_sync & 1 << index == 0,
            };
            mask |= ReplicaMask::from(differs) << index;
        }
        if planted!("mirror-lost-page-not-poisoned") {
            return Ok(());
        }
        self.send_poison(page, mask).await
    }

    /// True if a replica's page with the checksum of a lost one can be taken for the same version.
    async fn may_keep(&self, index: usize, page: Span, crc: u32) -> Result<bool, IoError> {
        let mut outcome = self.read_from(index, page, Payload::None).await;
        let peer = self.queue.peer(index).filter(|_| outcome.done != 0).ok_or(IoError::Medium)?;
        if is_self_checksummed(bytes(&self.share(&mut outcome.payload)), crc) {
            return Ok(false);
        }
        warn!(
            replica = peer.device.info().name(),
            offset = page.start,
            "a lost block is taken from an outdated replica, where it has the same checksum; check its data"
        );
        Ok(true)
    }

    async fn send_poison(&self, pages: Span, mask: ReplicaMask) -> Result<(), IoError> {
        let answers = self.relay(mask, &Call::Scrub(ScrubCall::Poison(pages.whole_pages()))).await?;
        for (index, answer) in answers {
            if let Err(error @ CallError::Failed(_)) = &answer {
                self.fail_replicas(1 << index, &error.to_string());
            }
            answer.map_err(|_| IoError::Medium)?;
            mark!("rot-poison-copied");
        }
        Ok(())
    }
}
