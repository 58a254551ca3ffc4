//! Growth of an open pool: by disks that are listed later, and by disks that have become larger.

use std::sync::Arc;

use basalt_desired::{DesiredDisk, DesiredPool, DiskHealth, DiskReport, Problem, Reason};
use basalt_lvol::layout::{Role, Superblock};
use basalt_lvol::{
    DiskContent, DiskRefusal, DiskStatus, GrowError, NewPoolDisk, PoolClient, PoolDisk, PoolHealth, examine,
};
use basalt_reactor::Handle;

use super::cache::PoolCache;
use super::disk_health::DiskWatch;
use super::entry::is_listed;
use super::open::open_disk;
use super::open_error::OpenError;
use crate::ports::{DiskBinding, DiskOpener};

/// Circumstances in which a disk joins a pool.
#[derive(Clone, Copy)]
pub(super) struct Joining<'a> {
    pub(super) pool: &'a DesiredPool,
    /// True if a blank disk may join while a member is missing.
    pub(super) may_replace: bool,
}

/// Opens a disk and adds it to a pool. Returns its watch, or a report with the problem.
pub(super) async fn add_disk(
    handle: &Handle,
    opener: &dyn DiskOpener,
    pool: &PoolClient,
    cache: &PoolCache,
    wanted: &DesiredDisk,
    binding: &DiskBinding,
    joining: Joining<'_>,
) -> (Option<DiskWatch>, DiskReport) {
    // If no disk of the pool is missing, this one is certainly not among them.
    let may_be_member = pool.disks().iter().any(DiskStatus::is_missing);
    let (device, mut report) = open_disk(opener, &wanted.path, may_be_member, binding).await;
    if let Some(device) = device {
        let watch = DiskWatch::new(wanted.path.clone(), Arc::clone(&device.device));
        let added =
            add_opened(handle, pool, cache.wrap(device), wanted.overwrite_foreign_data, joining).await;
        cache.follow(pool);
        match added {
            Ok(()) => {
                tracing::info!(disk = wanted.path, pool = pool.name(), "added a disk to the pool");
                return (Some(watch), report);
            }
            Err(problem) => (report.health, report.problem) = (DiskHealth::Faulted, Some(problem)),
        }
    }
    if let Some(problem) = report.problem.as_mut().filter(|_| !may_be_member) {
        problem.reason = Reason::DiskNotInUse;
    }
    (None, report)
}

async fn add_opened(
    handle: &Handle,
    pool: &PoolClient,
    disk: PoolDisk,
    overwrite: bool,
    joining: Joining<'_>,
) -> Result<(), Problem> {
    let path = disk.name.clone();
    let content = examine(handle, &disk).await.map_err(|fault| OpenError::of_fault(fault).problem)?;
    if let DiskContent::Pool(found) = &content
        && found.pool == pool.id()
        && found.role != Role::MemberInCreation
    {
        return Err(of_the_pool(pool, joining.pool, &path, found).await);
    }
    // An addition that a crash has interrupted leaves a label which the pool does not know.
    let is_unfinished = matches!(&content, DiskContent::Pool(found)
        if found.pool == pool.id() && pool.disks().iter().all(|disk| disk.record.id != found.disk));
    let replaces = joining.may_replace && (is_unfinished || matches!(content, DiskContent::Blank));
    if let Some(missing) = pool.disks().iter().find(|disk| disk.is_missing() && !replaces) {
        if joining.pool.renewal.is_some() && matches!(content, DiskContent::Blank) {
            return Err(super::renewal::blank(&path));
        }
        if let Some(damage) = damage_of(&path, content) {
            let message =
                format!("{damage}; it may be disk {} of the pool, which is missing", missing.record.id);
            return Err(Problem::new(Reason::PoolDamaged, message));
        }
        let message = format!(
            "{path} is not added while disk {} of the pool is missing: bring that back first, or replace it as \
             docs/operate/disks.md says",
            missing.record.id
        );
        return Err(Problem::new(Reason::DiskNotAdded, message));
    }
    let added = pool.add_disk(NewPoolDisk { disk, overwrite_foreign_data: overwrite }).await;
    added.map_err(|error| Problem::new(Reason::DiskNotInUse, format!("{path} is not added: {error}")))
}

/// Damage of a disk that held a pool of ours and cannot be read.
fn damage_of(path: &str, content: DiskContent) -> Option<DiskRefusal> {
    let disk = path.to_owned();
    match content {
        DiskContent::Foreign(content) if content.is_damaged_pool() => {
            Some(DiskRefusal::Foreign { disk, content })
        }
        DiskContent::Unusable(source) => Some(DiskRefusal::Unusable { disk, source }),
        DiskContent::Blank | DiskContent::Foreign(_) | DiskContent::Pool(_) => None,
    }
}

/// Problem of a disk whose superblock names the pool, although the pool does not run on it.
async fn of_the_pool(pool: &PoolClient, wanted: &DesiredPool, path: &str, found: &Superblock) -> Problem {
    let known = pool.disks().into_iter().find(|disk| disk.record.id == found.disk);
    let known = known.map(|disk| disk.name);
    let (name, superblock) = (path.to_owned(), found.clone());
    let outdated = pool.call(async move |pool| pool.outdated(&name, &superblock)).await;
    if let (Some(None), Some(outdated)) = (&known, outdated) {
        return Problem::new(Reason::DiskOutdated, outdated);
    }
    match known {
        Some(None) => {
            let message = format!(
                "{path} is a disk of the pool that was missing when the pool was opened: wait until the pool is reopened, and restart the daemon if that does not happen"
            );
            Problem::new(Reason::DiskAwaitsRestart, message)
        }
        Some(Some(original)) if !is_listed(wanted, &original) => {
            let message = format!(
                "{path} is the disk that the pool runs on as {original}, or a copy of it: restart the daemon to use \
                 the new path, or list {original} again"
            );
            Problem::new(Reason::DiskAwaitsRestart, message)
        }
        // A restart would find two disks with the same id, and could not tell which one is current.
        Some(Some(original)) => {
            let message = format!(
                "{path} is a copy of {original}, which the pool runs on, or another path to it: remove {path} from \
                 spec.pools[].disks before the daemon next starts; if it is a separate disk that you want to reuse, \
                 wipe it afterwards: basaltd pool wipe {path} \
                 --destroy-pool {}",
                pool.id()
            );
            Problem::new(Reason::DiskNotInUse, message)
        }
        None => {
            let message = format!(
                "{path} is labelled as a disk of the pool, but the pool does not know it: it was removed from the \
                 pool, or belongs to another state or a copy of it. Remove {path} from spec.pools[].disks before the \
                 daemon restarts; a removed disk can be added again once it is wiped"
            );
            Problem::new(Reason::DiskNotInUse, message)
        }
    }
}

/// Extends a newly imported pool to the current size of its disks. After a problem it keeps its size.
pub(super) async fn grow_disks(pool: &PoolClient) -> Option<Problem> {
    if !matches!(pool.health(), PoolHealth::Online) {
        return None;
    }
    let mut problem = None;
    for (index, disk) in (0..).zip(pool.disks()) {
        let Some(name) = disk.name else { continue };
        if let Err(error) = pool.grow_disk(index).await {
            problem = problem.or_else(|| Some(not_grown(&name, &error)));
        }
    }
    problem
}

fn not_grown(path: &str, error: &GrowError) -> Problem {
    Problem::new(Reason::DiskFailed, format!("{path} cannot be used to its full size: {error}"))
}
