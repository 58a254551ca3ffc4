//! Repair of a snapshot from its other holders, before a backup or restore takes its data
//! (docs/internals/repair.md). A copy has no holders of its own that it could ask later.

use std::mem::discriminant;
use std::ops::Range;
use std::rc::Rc;

use basalt_bdev::{BlockDevice, IoError};
use basalt_desired::{Content, DesiredNode, DesiredVolume, Problem, Provision, Reason};
use basalt_ids::VolumeId;
use basalt_lvol::layout::{PAGE_BYTES, UNIT_BYTES};
use basalt_lvol::{PoolClient, Verifier, VolumeStatus, aligned_parts};
use basalt_replica::LocalScrub;
use basalt_replica_wire::{CallError, PageCheck, SCRUB_BYTES_MAX, Suspects};

use super::source::{ATTEMPTS_WITH_ALL, Source};
use super::{Integrity, LocalCopy};
use crate::replication::{ReplicaSpec, holds};

impl Integrity {
    /// Repairs the pages of a snapshot at these offsets, and returns those that no holder can settle.
    ///
    /// Fails if such a page is left while a holder does not answer.
    pub(crate) async fn repair(&self, id: VolumeId, pages: &[u64]) -> Result<Vec<u64>, CallError> {
        let copy = self.entries.borrow().get(&id).map(|entry| Rc::clone(&entry.copy));
        let copy = copy.ok_or_else(|| CallError::Failed("it has no checksums".to_owned()))?;
        let absence = match scrub_pages(&copy, pages, 0).await {
            Err(absence) => absence,
            unsettled => return unsettled,
        };
        scrub_pages(&copy, pages, ATTEMPTS_WITH_ALL).await?;
        let verifier = copy.device.verifier(&self.shared.node.handle);
        for offset in pages {
            if !damaged_pages(&verifier, *offset..offset + UNIT_BYTES).await.map_err(failed)?.is_empty() {
                return Err(absence);
            }
        }
        Ok(Vec::new())
    }

    /// Repairs the snapshot that a new volume is about to be restored from. A thick volume copies all of it.
    /// A thin one shares its data, and so its later repairs: only known suspects are examined.
    pub(crate) async fn repair_origin(
        &self,
        pool: &PoolClient,
        wanted: &DesiredVolume,
        desired: &DesiredNode,
    ) -> Result<(), Problem> {
        let Content::RestoredFrom(id) = wanted.content else { return Ok(()) };
        let is_new = wanted.provision == Provision::Create && pool.volume(wanted.id).is_none();
        let is_rebuilt = ReplicaSpec::of(wanted).is_some_and(|spec| !spec.is_in_sync());
        let has_others = |spec: &ReplicaSpec<'_>| holds(pool, *spec) && !spec.is_last_in_sync();
        let origin = ReplicaSpec::find(desired, id).filter(|spec| is_new && !is_rebuilt && has_others(spec));
        let Some(origin) = origin else { return Ok(()) };
        self.repair_snapshot(pool, id, wanted.thin).await.map_err(|cause| {
            let message = format!(
                "snapshot {} may have bad blocks here, and not all of its other replicas could be asked for \
                 them: {cause}; bring their nodes back or declare them lost (docs/operate/corruption.md)",
                origin.volume.name
            );
            Problem::new(Reason::CopyFailed, message)
        })
    }

    async fn repair_snapshot(
        &self,
        pool: &PoolClient,
        id: VolumeId,
        only_suspects: bool,
    ) -> Result<(), CallError> {
        let device = match pool.volume(id) {
            Some(VolumeStatus::Ready(_, device)) if device.has_checksums() => device,
            _ => return Ok(()),
        };
        let handle = &self.shared.node.handle;
        let local = LocalScrub::new(handle, pool, id, Vec::new(), self.shared.deadline)?;
        let (verifier, mut from) = (device.verifier(handle), 0);
        while from < device.info().bytes() {
            let Suspects { ranges, next } =
                if only_suspects { local.suspects(from).await? } else { local.mapped(from, None).await? };
            for part in ranges.into_iter().flat_map(|range| aligned_parts(range, SCRUB_BYTES_MAX)) {
                let damaged = damaged_pages(&verifier, part).await.map_err(failed)?;
                if !damaged.is_empty() {
                    self.repair(id, &damaged).await?;
                }
            }
            from = next;
            handle.yield_now().await;
        }
        Ok(())
    }
}

/// Lists the offsets of the unverified pages in a range that fail their stored checksums.
pub(crate) async fn mismatched_pages(verifier: &Verifier, range: Range<u64>) -> Result<Vec<u64>, IoError> {
    let mut pages = Vec::new();
    for part in aligned_parts(range, SCRUB_BYTES_MAX) {
        pages.extend(verifier.mismatches(part).await?.into_iter().flat_map(|run| run.step_by(PAGE_BYTES)));
    }
    Ok(pages)
}

/// Reads a range, and lists the offsets of the pages that are bad or fail their stored checksums.
async fn damaged_pages(verifier: &Verifier, range: Range<u64>) -> Result<Vec<u64>, IoError> {
    let (checks, mut pages, mut start) = (verifier.verify(range.clone()).await?, Vec::new(), range.start);
    for run in checks.chunk_by(|one, next| discriminant(one) == discriminant(next)) {
        let bytes = start..start + run.len() as u64 * UNIT_BYTES;
        start = bytes.end;
        match run[0] {
            PageCheck::Verified(_) => {}
            PageCheck::Bad(_) => pages.extend(bytes.step_by(PAGE_BYTES)),
            // The check does not tell a page without a checksum from one that fails an untrusted checksum.
            PageCheck::Unverified(_) => pages.extend(mismatched_pages(verifier, bytes).await?),
        }
    }
    Ok(pages)
}

/// Scrubs single pages as a pass does after so many `failures`. Returns those that stay lost or in conflict.
async fn scrub_pages(copy: &LocalCopy, pages: &[u64], failures: u32) -> Result<Vec<u64>, CallError> {
    let (mut source, mut unsettled) = (Source::new(copy, None, failures)?, Vec::new());
    for offset in pages {
        let found = source.step(*offset..offset + UNIT_BYTES).await?;
        unsettled.extend((found.lost + found.conflicts > 0).then_some(offset));
    }
    Ok(unsettled)
}

fn failed(error: IoError) -> CallError {
    CallError::Failed(error.to_string())
}
