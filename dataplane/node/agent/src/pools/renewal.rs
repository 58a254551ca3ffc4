//! The node's part in the replacement of a disk (docs/internals/balance.md): it finds out whether a new disk
//! is blank, and wipes the remaining disks of a pool that the control plane has emptied.
//!
//! A control plane that was restored does not know all volumes, so the node has the last word: a pool is
//! closed and wiped only if each of its volumes has a tombstone or is in the trash.

use std::collections::{BTreeMap, BTreeSet};

use basalt_desired::{
    DesiredNode, DesiredPool, DiskHealth, DiskReport, PoolReport, Problem, Reason, Renewal,
};
use basalt_ids::{ClusterId, Generation, VolumeId};
use basalt_lvol::layout::{Role, Superblock};
use basalt_lvol::{DiskContent, ImportError, PoolDisk, VolumeStatus, examine, inspect, remove_labels};
use basalt_reactor::Handle;
use basalt_replica::partial_id;

use super::Pools;
use super::cache::{PoolCache, wipe_cache};
use super::open::{Opening, open_disk};
use super::open_error::OpenError;
use super::report::not_in_use;
use crate::ports::DiskBinding;

/// End of the message about a pool whose replacement is refused.
const REMEDY: &str =
    "nothing is wiped: name its former disks again, or give its data up as docs/operate/disks.md says";

impl Pools {
    /// True if a pool is open, and a new one is to take its place.
    pub(crate) fn is_replaced(&self, wanted: &DesiredPool) -> bool {
        self.get(&wanted.name).is_some_and(|open| wanted.renewal == Some(Renewal::Replaces(open.id())))
    }

    /// Problem of an open pool that is to be replaced, and holds volumes that this would destroy.
    pub(crate) fn renewal_obstacle(&self, wanted: &DesiredPool, desired: &DesiredNode) -> Option<Problem> {
        let is_affected = wanted.renewal == Some(Renewal::Proposed) || self.is_replaced(wanted);
        let pool = self.get(&wanted.name).filter(|_| is_affected)?;
        let hidden: BTreeSet<_> = pool.hidden_volumes().into_iter().collect();
        let held = pool.volumes().into_iter().filter_map(|(id, status)| match status {
            VolumeStatus::Ready(record, _) => Some((id, record.generation)),
            VolumeStatus::Isolated(generation, _) => Some((id, generation)),
            VolumeStatus::Changing => Some((id, Generation::default())),
            VolumeStatus::Trash(_) => None,
        });
        unknown_volumes(held.filter(|(id, _)| !hidden.contains(id)), pool.cluster(), wanted, desired)
    }

    /// True if the pool that `wanted` replaces was last seen with volumes that this would destroy.
    pub(super) fn refuses_renewal(&self, wanted: &DesiredPool, desired: &DesiredNode) -> bool {
        if self.is_replaced(wanted) {
            return self.renewal_obstacle(wanted, desired).is_some();
        }
        let verdict = self.entry(&wanted.name).and_then(|entry| entry.refuses_renewal);
        wanted.renewal.is_some() && verdict.unwrap_or(wanted.refuses_renewal)
    }

    /// Reports that obstacle in place of `DiskBlank`, so that the control plane does not begin to empty the
    /// pool.
    pub(super) fn add_obstacle(&self, wanted: &DesiredPool, desired: &DesiredNode, report: &mut PoolReport) {
        let Some(obstacle) = self.renewal_obstacle(wanted, desired) else { return };
        let problems = report.disks.iter_mut().filter_map(|disk| disk.problem.as_mut());
        for problem in problems.filter(|problem| problem.reason == Reason::DiskBlank) {
            problem.clone_from(&obstacle);
        }
        if self.is_replaced(wanted) {
            report.problem = Some(obstacle);
        }
    }

    /// True if an open pool holds on to a disk that is to be replaced.
    pub(crate) fn awaits_renewal(&self, wanted: &DesiredPool) -> bool {
        self.entry(&wanted.name).is_some_and(|entry| entry.awaits_renewal(wanted))
    }

    /// Examines the listed disks that such a pool does not use. Returns the pool's problem, so that the job
    /// looks again.
    pub(crate) async fn examine_idle_disks(&self, wanted: &DesiredPool, desired: &DesiredNode) -> Problem {
        let (driver, idle) = self.update(&wanted.name, |entry| (entry.driver, entry.idle_disks(wanted)));
        for path in idle {
            let binding = DiskBinding::new(desired, driver);
            let (disk, mut report) = open_disk(&*self.disks, &path, true, &binding).await;
            let is_blank = !blank_disks(&self.handle, wanted, disk.as_slice()).await.is_empty();
            self.update(&wanted.name, |entry| {
                if is_blank && !entry.pool.as_ref().is_some_and(|pool| entry.may_replace_lead(pool, wanted)) {
                    mark_blank(&mut report);
                } else if report.problem.is_none() && !entry.runs_on(&path) {
                    (report.health, report.problem) = (DiskHealth::Offline, Some(not_in_use(&path)));
                }
                entry.note_disk(None, report);
            });
        }
        Problem::new(Reason::DiskMissing, "a disk of the pool is to be replaced")
    }
}

/// Returns the paths of the blank disks among these, if a replacement is proposed.
pub(super) async fn blank_disks(handle: &Handle, wanted: &DesiredPool, disks: &[PoolDisk]) -> Vec<String> {
    let mut blank = Vec::new();
    for disk in disks.iter().filter(|_| wanted.renewal == Some(Renewal::Proposed)) {
        if matches!(examine(handle, disk).await, Ok(DiskContent::Blank)) {
            blank.push(disk.name.clone());
        }
    }
    blank
}

/// Makes a report say that its disk can replace another.
pub(super) fn mark_blank(report: &mut DiskReport) {
    (report.health, report.problem) = (DiskHealth::Offline, Some(blank(&report.path)));
}

/// Problem of a blank disk that is listed in place of another.
pub(super) fn blank(path: &str) -> Problem {
    let message =
        format!("{path} is blank: the pool is created anew on it once it holds nothing that is needed");
    Problem::new(Reason::DiskBlank, message)
}

/// Frees the disks of the pool that `wanted` replaces, for the new pool. Any other content is left alone.
pub(super) async fn wipe_replaced(opening: &Opening<'_>, disks: &[PoolDisk]) -> Result<(), OpenError> {
    let &Opening { handle, opener, wanted, .. } = opening;
    let Some(Renewal::Replaces(former)) = wanted.renewal else { return Ok(()) };
    let (mut own, mut has_lead) = (Vec::new(), false);
    for disk in disks {
        match examine(handle, disk).await.map_err(OpenError::of_fault)? {
            // The lead goes first, so that an interruption leaves no pool that lacks some of its disks.
            DiskContent::Pool(found) if found.pool == former && found.role == Role::Lead => {
                has_lead = true;
                own.insert(0, (disk, *found));
            }
            DiskContent::Pool(found) if found.pool == former => own.push((disk, *found)),
            _ => {}
        }
    }
    // Only the lead lists the volumes. Without it, the pool was checked while it was open, or was abandoned.
    if has_lead {
        check_emptied(opening, &own).await?;
        // The refusal leaves the stored state first, or an interrupted wipe could not be finished.
        if wanted.refuses_renewal {
            return Err(OpenError::of(Problem::new(
                Reason::PoolNotReady,
                "the former pool is empty, and is wiped next",
            )));
        }
    } else if let Some((disk, _)) = own.first().filter(|_| wanted.refuses_renewal) {
        let message = format!(
            "the former pool held volumes that the control plane has not deleted, and its first disk is missing, so {} is not wiped: \
             name its former disks again, or give its data up as docs/operate/disks.md says",
            disk.name
        );
        return Err(OpenError::of(Problem::new(Reason::UnknownVolumes, message)));
    }
    for (disk, _) in own {
        tracing::info!(
            disk = disk.name,
            pool = wanted.name,
            "reformatting a disk of a pool that is replaced"
        );
        remove_labels(handle, disk).await.map_err(OpenError::of_fault)?;
    }
    wipe_cache((handle, opener), wanted, former).await;
    Ok(())
}

/// Returns true for a problem of [`wipe_replaced`] that refuses the wipe, and false for one that allows it.
pub(super) fn verdict(problem: &Problem) -> Option<bool> {
    matches!(problem.reason, Reason::UnknownVolumes | Reason::PoolNotReady)
        .then(|| problem.reason == Reason::UnknownVolumes)
}

/// Checks that the pool on these disks holds only deleted volumes.
async fn check_emptied(opening: &Opening<'_>, own: &[(&PoolDisk, Superblock)]) -> Result<(), OpenError> {
    let (&Opening { handle, opener, wanted, desired, .. }, cache) = (opening, PoolCache::default());
    let unreadable = |error: ImportError| {
        let message = format!("the volumes of the former pool cannot be listed ({error}); {REMEDY}");
        OpenError::of(Problem::new(Reason::UnknownVolumes, message))
    };
    // A cache cannot drain to a dead disk, so it may still hold the newest metadata.
    let disks = own.iter().map(|(disk, _)| cache.wrap((*disk).clone())).collect();
    let labelled = own.iter().map(|(disk, found)| (&*disk.name, found)).collect();
    cache.resume((handle, opener), wanted, labelled).await.map_err(OpenError::of)?;
    let found = inspect(handle, disks).await;
    cache.suspend().await;
    let found = found.map_err(unreadable)?;
    let held = (found.volumes.iter())
        .filter(|volume| {
            volume.detail.as_ref().is_none_or(|detail| !detail.hidden && detail.deleted.is_none())
        })
        .map(|volume| (volume.id, volume.generation));
    unknown_volumes(held, found.cluster, wanted, desired)
        .map_or(Ok(()), |problem| Err(OpenError::of(problem)))
}

/// Problem of a pool of `cluster` that holds volumes which the desired state does not delete. Until the last
/// step, listed volumes are left to the control plane.
fn unknown_volumes(
    held: impl Iterator<Item = (VolumeId, Generation)>,
    cluster: ClusterId,
    wanted: &DesiredPool,
    desired: &DesiredNode,
) -> Option<Problem> {
    let deleted = desired.tombstones.iter().map(|one| (one.cluster, &one.pool, one.volume, one.generation));
    let trashed = desired.trash.iter().map(|one| (one.cluster, &one.pool, one.volume, one.generation));
    let listed = desired.volumes.iter().filter(|_| wanted.renewal == Some(Renewal::Proposed));
    let listed = listed.map(|one| (desired.cluster, &one.pool, one.id, Generation(u64::MAX)));
    let known: BTreeMap<_, _> = (deleted.chain(trashed).chain(listed))
        .filter(|(issuer, pool, ..)| *issuer == cluster && **pool == wanted.name)
        .map(|(.., id, generation)| (id, generation))
        .collect();
    // A deletion with a lower generation is refused. A damaged partial copy is recognised only by its id.
    let mut unknown = held.filter(|(id, generation)| {
        known.get(id).is_none_or(|ordered| ordered < generation) && !known.contains_key(&partial_id(*id))
    });
    let (first, _) = unknown.next()?;
    let more = match unknown.count() {
        0 => String::new(),
        more => format!(" and {more} more"),
    };
    let message =
        format!("the pool holds volume {first}{more}, which the control plane has not deleted; {REMEDY}");
    Some(Problem::new(Reason::UnknownVolumes, message))
}
