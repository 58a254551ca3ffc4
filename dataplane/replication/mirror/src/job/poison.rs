//! Lost pages in a rebuild or resync: the destination gets poison, and the pass goes on
//! (docs/internals/repair.md).

use basalt_bdev::IoError;
use basalt_clock::{mark, planted};
use basalt_replica_wire::{Call, CallError, PageCheck, ScrubCall};

use super::Job;
use super::repair::Repair;
use crate::shared::ReplicaMask;
use crate::span::{PAGE_BYTES, Span};

impl Job {
    /// Copies a locked span with unreadable pages from the in-sync replicas to the `destinations`. Fails with
    /// [`IoError::Medium`] while one of these pages may yet become readable.
    pub(super) async fn copy_with_poison(
        &self,
        span: Span,
        destinations: ReplicaMask,
    ) -> Result<(), IoError> {
        let suspect = if self.needs_resync(span) { ReplicaMask::MAX } else { destinations };
        let unreadable = self.repair_pages(span, suspect).await?.unreadable;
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
        let differs = |(index, check): &(usize, PageCheck)| match check.content().or(check.expected()) {
            Some(own) => Some(own) != expected,
            None => in_sync & 1 << index == 0,
        };
        let mask =
            destinations & checks.of(page).filter(differs).fold(0, |mask, (index, _)| mask | 1 << index);
        if planted!("mirror-lost-page-not-poisoned") {
            return Ok(());
        }
        let answers = self.relay(mask, &Call::Scrub(ScrubCall::Poison(page.whole_pages()))).await?;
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
