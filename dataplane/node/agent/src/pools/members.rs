//! Changes of a pool's member disks that leave the pool as it is (docs/internals/balance.md, "Removal of a
//! member").
//!
//! A member *departs* once it is no longer listed and the pool runs on all listed disks. One that works is
//! emptied. The volumes with data on a dead one are reported as lost, so that the control plane replaces
//! their replicas, and the disk leaves with the last of them. The node itself gives up no volume, so listing
//! the disk again ends its departure.

use std::time::Duration;

use basalt_bdev::AsyncChannel;
use basalt_desired::{DesiredNode, DesiredPool, DiskHealth, DiskReport, Problem, Reason};
use basalt_ids::VolumeId;
use basalt_lvol::layout::{Role, Superblock};
use basalt_lvol::{
    DiskContent, DiskFault, DiskStatus, PoolClient, PoolDisk, PoolHealth, Removal, RemoveError, VolumeStatus,
    examine,
};
use basalt_reactor::Handle;

use super::Pools;
use super::disk_health::DiskWatch;
use super::entry::{PoolEntry, is_listed, needs_resumption};
use super::open::{open_disk, open_disks};
use super::open_error::OpenError;
use crate::ports::DiskBinding;

/// Time for which a pool waits for a departing member that another process holds.
const BUSY_WAIT: Duration = Duration::from_secs(60);

/// Disks with which a pool is to open.
pub(super) struct Gathered {
    pub(super) devices: Vec<PoolDisk>,
    /// Report for each listed disk.
    pub(super) reports: Vec<DiskReport>,
    /// Paths that can be read.
    pub(super) readable: Vec<String>,
    /// True if a path that was listed before is in use: by another process, or under a listed path.
    pub(super) is_former_busy: bool,
}

/// Member that is to leave its pool.
pub(super) struct Departure {
    index: usize,
    /// Path, or the id of a missing disk.
    pub(super) name: String,
    is_dead: bool,
}

impl Departure {
    /// Problem of the pool while all goes well.
    pub(super) fn progress(&self) -> Problem {
        let state = match self.is_dead {
            true => {
                "does not work, and leaves the pool once no volume, snapshot or trash entry has data on it"
            }
            false => "is being emptied, and then leaves the pool: keep it attached until then",
        };
        Problem::new(Reason::DiskLeaving, format!("disk {} {state}", self.name))
    }

    fn problem(&self, error: &RemoveError) -> Problem {
        let remedy = match error {
            RemoveError::Needed { .. } | RemoveError::Busy => return self.progress(),
            RemoveError::NoRoom { .. } => "list it again, add a disk, or move volumes to another pool",
            RemoveError::Stuck(_) => {
                "the daemon keeps retrying; overwrite data that is damaged, or delete it and purge it from the \
                 trash; or list the disk again to keep it"
            }
            _ => "the daemon keeps retrying; list it again to keep it",
        };
        let reason = if self.is_dead { Reason::DiskLeaving } else { Reason::DiskNotNamed };
        Problem::new(reason, format!("disk {} cannot leave the pool: {error}; {remedy}", self.name))
    }
}

impl PoolEntry {
    /// True if the open pool takes changes of its members without being created anew.
    pub(super) fn keeps_pool(&self, wanted: &DesiredPool) -> bool {
        let Some(pool) = self.pool.as_ref().filter(|pool| wanted.may_shrink && wanted.id == Some(pool.id()))
        else {
            return false;
        };
        is_listed(wanted, &self.lead)
            && self.watches.iter().any(|watch| watch.path() == self.lead && watch.is_readable())
            && (matches!(pool.health(), PoolHealth::Online) || needs_resumption(pool))
    }

    /// True if such a pool lacks a member, or has one that is not listed.
    pub(super) fn has_unlisted_member(&self, wanted: &DesiredPool) -> bool {
        (self.lacks_disk || self.watches.iter().any(|watch| !is_listed(wanted, watch.path())))
            && self.keeps_pool(wanted)
    }

    /// Members that are to leave, those that work first. While a listed disk is not in the pool there are
    /// none, because it may be one of them under another path.
    pub(super) fn departures(&self, wanted: &DesiredPool) -> Vec<Departure> {
        let is_due = self.has_unlisted_member(wanted) && wanted.disks.iter().all(|it| self.runs_on(&it.path));
        let disks = self.pool.iter().filter(|_| is_due).flat_map(PoolClient::disks).enumerate();
        let departure = |(index, disk): (usize, DiskStatus)| match &disk.name {
            None => disk.is_missing().then(|| Departure {
                index,
                name: disk.record.id.to_string(),
                is_dead: true,
            }),
            Some(path) if is_listed(wanted, path) => None,
            Some(path) => {
                let works = self.watches.iter().any(|watch| watch.path() == path && watch.is_readable());
                Some(Departure { index, name: path.clone(), is_dead: disk.is_suspended || !works })
            }
        };
        let mut departures: Vec<_> = disks.filter_map(departure).collect();
        departures.sort_by_key(|departure| departure.is_dead);
        departures
    }

    /// Keeps new data off the members that cannot be read.
    pub(super) fn avoid_dead_members(&mut self) {
        let Some(pool) = &self.pool else { return };
        let is_dead = |path: &String| self.watches.iter().any(|it| it.path() == path && !it.is_readable());
        let disks = (0..).zip(pool.disks()).filter(|(_, disk)| disk.name.as_ref().is_some_and(is_dead));
        let avoided = disks.map(|(index, _)| 1_u64 << index).sum();
        if std::mem::replace(&mut self.avoided, avoided) != avoided {
            pool.tell(move |pool| pool.avoid_disks(avoided));
        }
    }

    /// True if requests fail only on members that the pool goes on without.
    pub(super) fn is_spared(&self, wanted: &DesiredPool) -> bool {
        let is_harmless = |watch: &DiskWatch| {
            !watch.is_readable() || matches!(watch.health().0, DiskHealth::Online | DiskHealth::Suspected)
        };
        self.keeps_pool(wanted) && self.watches.iter().all(is_harmless)
    }
}

impl Pools {
    /// True if an open pool has a member that may have to leave.
    pub(crate) fn has_unlisted_member(&self, wanted: &DesiredPool) -> bool {
        self.entry(&wanted.name).is_some_and(|entry| entry.has_unlisted_member(wanted))
    }

    /// Problem of a volume with data on a dead member that is to leave.
    pub(crate) fn loss_of(&self, desired: &DesiredNode, name: &str, id: VolumeId) -> Option<Problem> {
        let (entry, wanted) = (self.entry(name)?, desired.pools.iter().find(|pool| pool.name == name)?);
        let (departures, pool) = (entry.departures(wanted), entry.pool.as_ref()?);
        let dead = departures.iter().find(|it| it.is_dead && pool.needs_disk(id, it.index))?;
        // A read-only pool needs all disks for the changes that it could not commit.
        let is_certain = matches!(pool.health(), PoolHealth::Online)
            && matches!(pool.volume(id), Some(VolumeStatus::Ready(..) | VolumeStatus::Isolated(..)));
        is_certain.then(|| {
            let message = format!(
                "it has data on disk {} of pool {name}, which does not work and is no longer listed; if that disk \
                 works again, list it again",
                dead.name
            );
            Problem::new(Reason::DiskMissing, message)
        })
    }

    /// Takes the departures of a pool one step further, or ends one that was withdrawn.
    pub(super) async fn shrink(&self, pool: &PoolClient, wanted: &DesiredPool) -> Result<(), Problem> {
        let (departures, was_emptying, has_cache) = self.update(&wanted.name, |entry| {
            entry.avoid_dead_members();
            let departures = entry.departures(wanted);
            entry.has_left_out =
                departures.iter().any(|it| it.is_dead) || (entry.has_left_out && entry.lacks_disk);
            (departures, std::mem::take(&mut entry.is_emptying), entry.cache.state().is_some())
        });
        if was_emptying && departures.first().is_none_or(|first| first.is_dead) {
            pool.call(async |pool| pool.stop_removal().await).await;
        }
        let mut result = Ok(());
        for departure in departures {
            if has_cache {
                let message = format!("disk {} leaves the pool once its cache has drained", departure.name);
                return Err(Problem::new(Reason::DiskLeaving, message));
            }
            match pool.remove_disk(departure.index).await {
                Ok(Removal::Emptying { .. }) => {
                    self.update(&wanted.name, |entry| entry.is_emptying = true);
                    return Ok(());
                }
                Ok(Removal::Done { is_held }) => {
                    tracing::info!(disk = departure.name, pool = wanted.name, "removed a disk from the pool");
                    self.update(&wanted.name, |entry| {
                        entry.holds_former_disk |= is_held && !departure.is_dead;
                        // The disk's switch would keep it open.
                        entry.cache.follow(pool);
                    });
                }
                Err(error) => result = result.and(Err(departure.problem(&error))),
            }
        }
        self.update(&wanted.name, PoolEntry::forget_removed);
        result
    }

    /// Opens the disks of a pool: the listed ones, and the members that are no longer listed.
    pub(super) async fn gather_disks(&self, wanted: &DesiredPool, binding: &DiskBinding) -> Gathered {
        let (devices, reports) = open_disks(&*self.disks, wanted, binding).await;
        let mut gathered = Gathered { devices, reports, readable: Vec::new(), is_former_busy: false };
        if wanted.may_shrink && wanted.id.is_some() {
            self.choose_disks(wanted, binding, &mut gathered).await;
        }
        gathered.readable.extend(gathered.devices.iter().map(|disk| disk.name.clone()));
        gathered
    }

    /// Adds the pool's disks that are no longer listed. Leaves out the listed ones that fail, so that a dead
    /// member does not keep the pool closed.
    async fn choose_disks(&self, wanted: &DesiredPool, binding: &DiskBinding, gathered: &mut Gathered) {
        let (mut own, mut failing, mut former) = (Vec::new(), Vec::new(), Vec::new());
        for disk in &gathered.devices {
            match label_of(&self.handle, disk, wanted).await {
                Ok(label) => own.extend(label),
                Err(fault) => failing.push(fault),
            }
        }
        for path in &wanted.former {
            let (disk, report) = open_disk(&*self.disks, path, true, binding).await;
            gathered.is_former_busy |= report.problem.is_some_and(|it| it.reason == Reason::DiskInUse);
            // The lead stays until a successor is written, unless the pool goes with it.
            let leads = |label: &Superblock| {
                (wanted.renewal.is_none() || !own.is_empty())
                    && own.iter().all(|it: &Superblock| it.role != Role::Lead || it.sequence < label.sequence)
            };
            if let Some(disk) = disk
                && let Ok(Some(label)) = label_of(&self.handle, &disk, wanted).await
                && (label.role == Role::Member || (label.role == Role::Lead && leads(&label)))
                && own.iter().all(|other| other.disk != label.disk)
            {
                own.push(label);
                former.push(disk);
            }
        }
        if !own.iter().any(|label| label.role == Role::Lead) {
            return;
        }
        gathered.devices.retain(|disk| failing.iter().all(|(fault, _)| fault.disk != disk.name));
        gathered.devices.extend(former);
        for (fault, is_readable) in failing {
            for report in gathered.reports.iter_mut().filter(|report| report.path == fault.disk) {
                let problem = OpenError::of_fault(fault.clone()).problem;
                (report.health, report.problem) = (DiskHealth::Faulted, Some(problem));
            }
            gathered.readable.extend(is_readable.then_some(fault.disk));
        }
    }

    /// Refuses, for a time, a pool that lacks a member while a disk that it has listed before is in use. The
    /// requests of a killed daemon hold a disk for a moment, and a missing member would depart as a dead one.
    pub(super) fn await_former(&self, name: &str, pool: PoolClient) -> Result<PoolClient, OpenError> {
        let now = self.handle.now();
        let since = self.update(name, |entry| *entry.former_busy_since.get_or_insert(now));
        if now < since + BUSY_WAIT && pool.disks().iter().any(DiskStatus::is_missing) {
            let problem = Problem::new(Reason::DiskInUse, "a disk that is leaving the pool is still in use");
            return Err(OpenError::of(problem));
        }
        Ok(pool)
    }
}

impl Pools {
    /// Keeps the volumes of a closed pool stopped that have lost acknowledged writes. Hosts take a reopening
    /// for a pause, and would go on with older data.
    pub(crate) async fn keep_stopped(&self, pool: &PoolClient) {
        let stopped = pool.call(async |pool| pool.stopped_volumes()).await;
        self.stopped.borrow_mut().extend(stopped);
    }

    /// Lets a later replica of a volume run, after the node has deleted its copy.
    pub(crate) fn forget_stopped(&self, id: VolumeId) {
        self.stopped.borrow_mut().remove(&id);
    }

    /// Fails for a volume that is kept stopped. One that is isolated has a problem of its own.
    pub(crate) fn check_running(&self, pool: &PoolClient, id: VolumeId) -> Result<(), Problem> {
        let message = "it has lost unflushed writes with a disk: stop its hosts, and restart the daemon";
        match self.stopped.borrow().contains(&id) && matches!(pool.volume(id), Some(VolumeStatus::Ready(..)))
        {
            true => Err(Problem::new(Reason::IoError, message)),
            false => Ok(()),
        }
    }
}

/// Refuses to reopen a pool whose lost member has taken acknowledged writes with it. Only a checkpoint finds
/// that out, and the one of the export would be too late.
pub(super) async fn check_undone_writes(pool: &PoolClient) -> Result<(), Problem> {
    if pool.disks().len() > 1 {
        // A failure shows in the pool's health.
        drop(pool.outdate_copies().await);
    }
    match pool.disks().iter().any(|disk| disk.has_undone_writes) {
        true => Err(Problem::new(Reason::DiskErrors, "a disk has lost writes: restart the daemon")),
        false => Ok(()),
    }
}

/// Returns the superblock of a disk of the pool, which must take a flush too. An error tells whether the disk
/// could be read.
async fn label_of(
    handle: &Handle,
    disk: &PoolDisk,
    wanted: &DesiredPool,
) -> Result<Option<Superblock>, (DiskFault, bool)> {
    let label = match examine(handle, disk).await.map_err(|fault| (fault, false))? {
        DiskContent::Pool(label) if Some(label.pool) == wanted.id => *label,
        _ => return Ok(None),
    };
    let fault = |source| (DiskFault { disk: disk.name.clone(), operation: "flush", source }, true);
    let channel = disk.device.open(handle).map_err(|error| fault(error.into()))?;
    AsyncChannel::new(handle, channel).flush().await.map_err(|error| fault(error.into()))?;
    Ok(Some(label))
}
