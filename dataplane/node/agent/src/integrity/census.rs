//! Task that gives a copy its checksums, and then counts its bad and unverified blocks whenever it is rung.

use std::rc::Rc;
use std::time::Duration;

use basalt_bdev::BlockDevice;
use basalt_desired::{IntegrityReport, Problem};
use basalt_lvol::{LogicalVolume, VolumeError};
use basalt_mirror::Priority;
use basalt_replica_wire::ScrubRecord;

use super::LocalCopy;
use crate::replication::ReplicaSpec;
use crate::volumes::volume_problem;

/// Delay of the next attempt after a failure.
const RETRY: Duration = Duration::from_secs(5);
/// Interval at which suspects are counted again, because nothing rings when a host overwrites them. It
/// doubles while the result stays the same.
const RECOUNT_MIN: Duration = Duration::from_secs(1);
/// Length of the pause after a census, in lengths of that census.
const PAUSE_FACTOR: u32 = 16;

/// Runs until it is aborted, or until a snapshot is clean and no other census is asked for.
pub(super) async fn run(copy: Rc<LocalCopy>) {
    let handle = &copy.shared.node.handle;
    while let Err(error) = enable(&copy).await {
        if !matches!(error, VolumeError::Busy(_)) {
            let Problem { reason, message } = volume_problem(&error);
            let message = format!("checksums cannot be enabled: {message}; the daemon keeps retrying");
            // The first message stays, because its figures may move.
            copy.problem.borrow_mut().take_if(|known| known.reason != reason);
            copy.problem.borrow_mut().get_or_insert(Problem { reason, message });
        }
        handle.sleep(RETRY).await;
    }
    copy.problem.take();
    let (mut recount, mut has_warned) = (RECOUNT_MIN, false);
    loop {
        let slot = copy.shared.counting.acquire((Priority::Normal, handle.now(), copy.id)).await;
        let began = handle.now();
        let counted = count(&copy).await;
        drop(slot);
        let Some(counted) = counted else {
            handle.sleep(RETRY).await;
            continue;
        };
        let is_clean = is_clean(&counted);
        recount = if *copy.counted.borrow() == counted {
            (recount * 2).min(copy.shared.settings.poll)
        } else {
            RECOUNT_MIN
        };
        has_warned = has_warned || warn_of_adoption(&copy, counted.adopted);
        publish(&copy, counted);
        handle.sleep((handle.now().since(began) * PAUSE_FACTOR).min(copy.shared.settings.poll)).await;
        if !is_clean {
            handle.timeout(recount, copy.census_doorbell.wait()).await;
        } else if !copy.is_snapshot() {
            copy.census_doorbell.wait().await;
        } else if !copy.census_doorbell.take_ring() {
            return;
        }
    }
}

/// Report of a copy without the results of a census.
pub(super) fn uncounted(record: ScrubRecord, device: &LogicalVolume) -> IntegrityReport {
    let (findings, last) = (device.findings(), record.last);
    let percent = u128::from(record.position) * 100 / u128::from(device.info().bytes().max(1));
    IntegrityReport {
        found: findings.found,
        adopted: findings.adopted,
        scrub_percent: u8::try_from(percent.min(99)).ok().filter(|_| record.running.time != 0),
        scrubbed_at: (last.time != 0).then_some(last.time),
        scrubbed_request: last.request,
        repaired: last.repaired,
        conflicts: last.conflicts,
        ..IntegrityReport::default()
    }
}

/// True if a copy is known to have no suspect blocks.
pub(super) fn is_clean(report: &IntegrityReport) -> bool {
    report.unverified == Some(0) && report.bad == 0
}

async fn enable(copy: &LocalCopy) -> Result<(), VolumeError> {
    if copy.device.has_checksums() {
        return Ok(());
    }
    let (handle, pool, id) = (&copy.shared.node.handle, copy.pool.clone(), copy.id);
    let _slot = copy.shared.enabling.acquire((Priority::Normal, handle.now(), id)).await;
    // A change of the pool must run to its end even if this task is aborted.
    handle.spawn(async move { pool.enable_checksums(id).await }).await
}

/// Takes a census. The record is read first, so the end of a scrub is never reported without its findings.
async fn count(copy: &LocalCopy) -> Option<IntegrityReport> {
    let record = copy.record()?;
    let census = copy.device.verifier(&copy.shared.node.handle).census().await;
    let census = census
        .inspect_err(|error| tracing::debug!(volume = %copy.id, %error, "cannot count bad blocks"))
        .ok()?;
    Some(IntegrityReport {
        unverified: Some(census.unverified),
        bad: census.bad,
        bad_offsets: census.bad_offsets,
        ..uncounted(record, &copy.device)
    })
}

/// Warns if the only in-sync copy has adopted blocks since the last census. True if it has.
fn warn_of_adoption(copy: &LocalCopy, adopted: u64) -> bool {
    let (spec, blocks_so_far) = (copy.spec.borrow(), adopted.saturating_sub(copy.counted.borrow().adopted));
    let warns = blocks_so_far > 0 && ReplicaSpec::of(&spec).is_none_or(ReplicaSpec::is_last_in_sync);
    if warns {
        let name = spec.name.clone();
        tracing::warn!(
            volume = %copy.id,
            name,
            blocks_so_far,
            "blocks without a matching checksum are accepted as data; this is expected for the last writes \
             before a crash and for data older than the checksums, but one replica cannot rule out corruption"
        );
    }
    warns
}

/// Records a census, logs new damage, and has new suspects settled.
fn publish(copy: &LocalCopy, now: IntegrityReport) {
    let before = copy.counted.take();
    let offset = now.bad_offsets.iter().copied().find(|offset| !before.bad_offsets.contains(offset));
    let is_worse = now.found > before.found || now.bad > before.bad;
    if is_worse {
        let (name, found, bad) = (copy.spec.borrow().name.clone(), now.found, now.bad);
        tracing::warn!(volume = %copy.id, name, offset, found, bad, "blocks have failed their checksums");
    }
    if !is_clean(&now) && (is_worse || is_clean(&before)) {
        copy.settles_now.set(true);
        copy.scrub_doorbell.ring();
        if copy.is_snapshot() {
            // The snapshot may have been idle, and only a pass starts its task.
            copy.shared.node.changed.ring_for(copy.id);
        }
    }
    if now != before {
        copy.shared.node.changed.mark(copy.id);
    }
    copy.counted.replace(now);
}
