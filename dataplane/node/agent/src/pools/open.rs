//! Opening of a pool: the import of one that exists, or the creation of one that never has.

use basalt_clock::{mark, planted};
use basalt_desired::{DesiredNode, DesiredPool, DiskHealth, DiskReport, Problem, Reason, is_claimed_pool};
use basalt_ids::PoolId;
use basalt_lvol::layout::{Role, Superblock};
use basalt_lvol::{
    CreateError, DiskContent, NewPool, NewPoolDisk, Owner, Pool, PoolClient, PoolDisk, examine,
};
use basalt_reactor::{DiskError, Handle};

use super::cache::PoolCache;
use super::open_error::{OpenError, of_another_pool};
use crate::ports::{DiskBinding, DiskOpener, OpenFailure};

/// Superblock of a disk; `None` if it belongs to no pool.
type Found = Option<Box<Superblock>>;

/// Opens the listed disks of a pool. Returns those that opened, and a report for each.
pub(super) async fn open_disks(
    opener: &dyn DiskOpener,
    wanted: &DesiredPool,
    binding: &DiskBinding,
) -> (Vec<PoolDisk>, Vec<DiskReport>) {
    let (mut devices, mut reports) = (Vec::new(), Vec::new());
    for disk in &wanted.disks {
        let (mut device, mut report) = open_disk(opener, &disk.path, wanted.id.is_some(), binding).await;
        // A rule has chosen this disk from a report, which may be minutes old. A person names a replacement.
        if device.is_some()
            && wanted.renewal.is_none()
            && wanted.id.is_none()
            && is_claimed_pool(&wanted.name)
            && let Err(problem) = opener.check_vacant(&disk.path).await
        {
            (device, report.health, report.problem) = (None, DiskHealth::Faulted, Some(problem));
        }
        devices.extend(device);
        reports.push(report);
    }
    (devices, reports)
}

/// Opens one disk, and returns its report too. One that `may_be_member` of a pool may have moved.
pub(super) async fn open_disk(
    opener: &dyn DiskOpener,
    path: &str,
    may_be_member: bool,
    binding: &DiskBinding,
) -> (Option<PoolDisk>, DiskReport) {
    let outcome = opener.open_as(path, binding).await;
    let path = path.to_owned();
    match outcome {
        Ok(device) => {
            let capacity = device.info().bytes();
            let disk = PoolDisk { name: path.clone(), device };
            (Some(disk), DiskReport { path, health: DiskHealth::Online, capacity, problem: None, nvme: None })
        }
        Err(failure) => {
            let problem = match failure {
                OpenFailure::Controller(problem) => problem,
                OpenFailure::Disk(error) => {
                    let reason = reason_of(error);
                    let remedy = match reason {
                        Reason::DiskMissing if may_be_member => {
                            ": bring the disk back, or list its current path"
                        }
                        _ => "",
                    };
                    Problem::new(reason, format!("{path}: {error}{remedy}"))
                }
            };
            let health =
                if problem.reason == Reason::DiskMissing { DiskHealth::Offline } else { DiskHealth::Faulted };
            (None, DiskReport { path, health, capacity: 0, problem: Some(problem), nvme: None })
        }
    }
}

/// Context in which a pool opens.
pub(super) struct Opening<'a> {
    pub(super) handle: &'a Handle,
    pub(super) owner: &'a Owner,
    pub(super) opener: &'a dyn DiskOpener,
    pub(super) cache: &'a PoolCache,
    pub(super) wanted: &'a DesiredPool,
    pub(super) desired: &'a DesiredNode,
    /// Paths of the blank disks that are listed in place of others.
    pub(super) blank: &'a [String],
    /// True if a path that was listed before is in use, and so may lead to a member.
    pub(super) is_former_busy: bool,
}

/// Imports or creates a pool on disks that are open.
pub(super) async fn open_pool(
    opening: &Opening<'_>,
    devices: Vec<PoolDisk>,
) -> Result<PoolClient, OpenError> {
    let devices = devices.into_iter().map(|disk| opening.cache.wrap(disk)).collect();
    match opening.wanted.id {
        Some(id) => import_known(opening, id, devices).await,
        None => import_or_create(opening, devices).await,
    }
}

/// Opens the cache of the pool `id`, and imports that pool through it.
async fn import(
    opening: &Opening<'_>,
    id: PoolId,
    devices: Vec<PoolDisk>,
    found: &[Found],
) -> Result<PoolClient, OpenError> {
    let &Opening { handle, owner, opener, cache, wanted, desired, .. } = opening;
    let labelled =
        devices.iter().zip(found).filter_map(|(disk, found)| Some((&*disk.name, found.as_deref()?)));
    let own = labelled.filter(|(_, found)| (found.cluster, found.pool) == (desired.cluster, id)).collect();
    cache.resume((handle, opener), wanted, own).await.map_err(OpenError::of)?;
    // No listed path may lead to a missing member: each has a disk of the pool, or its blank replacement.
    let (cluster, disks) = (desired.cluster, own_disks(id, devices, found));
    let is_known =
        |path: &String| opening.blank.contains(path) || disks.iter().any(|disk| disk.name == *path);
    let gives_up =
        wanted.may_shrink && !opening.is_former_busy && wanted.disks.iter().all(|disk| is_known(&disk.path));
    let import = async move |owner: Handle| match gives_up {
        true => Pool::import_without_missing(&owner, cluster, disks).await,
        false => Pool::import(&owner, cluster, disks).await,
    };
    let pool = PoolClient::open(handle, owner, import).await;
    pool.map_err(|error| cache.loss().map_or_else(|| OpenError::of_import(error), OpenError::of))
}

async fn import_known(
    opening: &Opening<'_>,
    id: PoolId,
    devices: Vec<PoolDisk>,
) -> Result<PoolClient, OpenError> {
    let found = superblocks(opening.handle, &devices).await?;
    let newer = opening.wanted.newer.filter(|newer| found.iter().flatten().any(|disk| disk.pool == *newer));
    let newer = newer.filter(|_| !planted!("mixed-newer-pool-refused"));
    let (id, checkpoint) = newer.map_or((id, opening.wanted.checkpoint), |newer| (newer, 0));
    let (devices, found) = without_old_leads(id, checkpoint, devices, found)?;
    refuse_stranger(opening, id, &devices, &found)?;
    let pool = import(opening, id, devices, &found).await?;
    if pool.id() != id {
        // The disks have changed since they were examined.
        return Err(in_place_of(opening, id, &first_disk(&pool), pool.id()));
    }
    mark!("agent-pool-imported");
    Ok(pool)
}

/// Refuses disks that hold another pool of this cluster in place of the pool `id`. The check precedes the
/// import, which writes to the disks. An import without a lead disk fails before it writes.
fn refuse_stranger(
    opening: &Opening<'_>,
    id: PoolId,
    devices: &[PoolDisk],
    found: &[Found],
) -> Result<(), OpenError> {
    if found.iter().flatten().any(|disk| disk.pool == id) {
        return Ok(());
    }
    let desired = opening.desired;
    let stranger = devices.iter().zip(found).find_map(|(disk, found)| {
        let found = found.as_deref().filter(|found| found.cluster == desired.cluster)?;
        match desired.foreign_pools.get(&found.pool) {
            Some(owner) => Some(OpenError::of_swapped_disk(&disk.name, found.pool, owner, id)),
            None => (found.role == Role::Lead).then(|| in_place_of(opening, id, &disk.name, found.pool)),
        }
    });
    stranger.map_or(Ok(()), Err)
}

fn in_place_of(opening: &Opening<'_>, expected: PoolId, disk: &str, pool: PoolId) -> OpenError {
    unexpected_pool(
        opening,
        &format!("the disks hold the pool {pool}, not the expected {expected}"),
        disk,
        pool,
    )
}

fn first_disk(pool: &PoolClient) -> String {
    pool.disks().into_iter().find_map(|disk| disk.name).unwrap_or_default()
}

/// Superblocks of disks.
async fn superblocks(handle: &Handle, devices: &[PoolDisk]) -> Result<Vec<Found>, OpenError> {
    let mut pools = Vec::with_capacity(devices.len());
    for device in devices {
        let content = examine(handle, device).await.map_err(OpenError::of_fault)?;
        pools.push(match content {
            DiskContent::Pool(found) => Some(found),
            _ => None,
        });
    }
    Ok(pools)
}

/// Opens a pool that the control plane has not heard of. It may exist anyway, if the previous process created
/// it and ended before its report.
async fn import_or_create(opening: &Opening<'_>, devices: Vec<PoolDisk>) -> Result<PoolClient, OpenError> {
    let &Opening { handle, wanted, desired, .. } = opening;
    super::renewal::wipe_replaced(opening, &devices).await?;
    let found = superblocks(handle, &devices).await?;
    refuse_foreign(desired, &devices, &found)?;
    if let Some(known) = found.iter().flatten().find(|disk| disk.role != Role::MemberInCreation) {
        let pool = import(opening, known.pool, devices, &found).await?;
        if pool.name() != wanted.name {
            let message = format!("the disks hold the pool {} ({})", pool.name(), pool.id());
            return Err(unexpected_pool(opening, &message, &first_disk(&pool), pool.id()));
        }
        mark!("agent-pool-adopted");
        return Ok(pool);
    }
    let overwrite = |device: &PoolDisk| {
        wanted.disks.iter().any(|disk| disk.path == device.name && disk.overwrite_foreign_data)
    };
    let disks = devices
        .into_iter()
        .map(|disk| NewPoolDisk { overwrite_foreign_data: overwrite(&disk), disk })
        .collect();
    let (cluster, name, revision) = (desired.cluster, wanted.name.clone(), desired.revision);
    let (extent_bytes, layout) = (wanted.extent_bytes, wanted.layout);
    let new = NewPool { cluster, name, revision, extent_bytes, layout, disks };
    let logs_checksums = desired.log_checksums;
    let create = async move |owner: Handle| match logs_checksums {
        true => Pool::create(&owner, new).await,
        false => Pool::create_without_checksum_log(&owner, new).await,
    };
    let pool = PoolClient::open(handle, opening.owner, create).await;
    pool.map_err(|error| match error {
        CreateError::Disk(refusal) => OpenError::of_refusal(&refusal),
        CreateError::NotReadBack(_) => OpenError::of(Problem::new(Reason::PoolDamaged, &error)),
        CreateError::DiskCount(_)
        | CreateError::NameTooLong(_)
        | CreateError::ExtentBytes(_)
        | CreateError::MixedBlocks(_) => OpenError::of(Problem::new(Reason::DiskFailed, &error)),
    })
}

/// Refuses disks of another node's pool. The check precedes the import, which writes to the disks.
fn refuse_foreign(desired: &DesiredNode, devices: &[PoolDisk], found: &[Found]) -> Result<(), OpenError> {
    let foreign = devices.iter().zip(found).find_map(|(disk, found)| {
        let pool = found.as_ref()?.pool;
        Some(OpenError::of_another_node(&disk.name, pool, desired.foreign_pools.get(&pool)?, &desired.node))
    });
    foreign.map_or(Ok(()), Err)
}

/// Disks whose superblock names this pool; the others are to be added to it later. If none does, all are
/// returned, so that the import says what is wrong with them.
fn own_disks(id: PoolId, devices: Vec<PoolDisk>, found: &[Found]) -> Vec<PoolDisk> {
    let own = |found: &Found| found.as_ref().is_some_and(|found| found.pool == id);
    if !found.iter().any(own) {
        return devices;
    }
    devices.into_iter().zip(found).filter_map(|(device, found)| own(found).then_some(device)).collect()
}

/// Leaves out copies of the lead that are older than `checkpoint`. Fails if no current lead remains. A former
/// lead is left to the import, which may know it as a member.
fn without_old_leads(
    id: PoolId,
    checkpoint: u64,
    devices: Vec<PoolDisk>,
    found: Vec<Found>,
) -> Result<(Vec<PoolDisk>, Vec<Found>), OpenError> {
    let lead = |found: &Found| {
        found
            .as_ref()
            .filter(|found| found.pool == id && found.role == Role::Lead)
            .map(|found| found.sequence)
    };
    let is_old = |found: &Found| lead(found).is_some_and(|sequence| sequence < checkpoint);
    let old = devices.iter().zip(&found).find(|(_, found)| is_old(found));
    if let Some((device, disk)) = old {
        mark!("agent-old-copy-refused");
        let current = found.iter().any(|found| lead(found).is_some_and(|sequence| sequence >= checkpoint));
        if !current {
            return Err(OpenError::of_old_copy(&device.name, lead(disk).unwrap_or(0), checkpoint));
        }
    }
    let current: Vec<_> = found.iter().filter(|it| !is_old(it)).flatten().map(|found| found.disk).collect();
    let is_copy = |found: &Found| is_old(found) && found.iter().any(|found| current.contains(&found.disk));
    Ok(devices.into_iter().zip(found).filter(|(_, found)| !is_copy(found)).unzip())
}

/// Error for disks that hold a whole pool of this cluster. After a recovery of the control plane they may be
/// newer than it, so nobody is told to wipe them. The same holds for a pool that has an id: its node is told
/// which pools belong to other nodes only after this error.
fn unexpected_pool(opening: &Opening<'_>, what: &str, disk: &str, pool: PoolId) -> OpenError {
    if opening.desired.revision.incarnation <= 1 || planted!("mixed-newer-pool-refused") {
        if opening.wanted.id.is_none() {
            return OpenError::of(of_another_pool(what, disk, pool));
        }
        let message = format!(
            "{what}: list the disks of the expected pool, or their current paths. {disk} may belong to another \
             node, and hold its volumes (docs/operate/nodes.md)"
        );
        return OpenError::of(Problem::new(Reason::DiskOfAnotherPool, message));
    }
    let message = format!(
        "{what}: list another disk, or list this one in that pool. If the control plane was restored from a copy that is older than \
         that pool, run kubectl basalt recover --from-disks (docs/operate/recovery.md)"
    );
    OpenError::of(Problem::new(Reason::DiskOfAnotherPool, message))
}

fn reason_of(error: DiskError) -> Reason {
    match error {
        DiskError::NotFound | DiskError::Gone => Reason::DiskMissing,
        DiskError::InUse => Reason::DiskInUse,
        DiskError::TooSmall { .. } => Reason::DiskTooSmall,
        _ => Reason::DiskFailed,
    }
}
