//! State of one pool, and its differences from the desired state.

use std::collections::BTreeSet;
use std::rc::Rc;

use basalt_desired::{
    DesiredDisk, DesiredPool, DiskDriver, DiskHealth, DiskReport, Problem, Reason, Renewal,
};
use basalt_ids::{PoolId, VolumeId};
use basalt_lvol::{DiskStatus, PoolClient, PoolHealth, ReadOnlyReason};
use basalt_reactor::Handle;

use super::cache::PoolCache;
use super::disk_health::DiskWatch;
use super::reimport::{Reimport, is_unreadable};
use crate::ports::{DiskBinding, DiskOpener};

/// Pool that is open or has failed to open.
#[derive(Default)]
pub(super) struct PoolEntry {
    pub(super) pool: Option<PoolClient>,
    /// Result of the last attempt to open each listed disk.
    pub(super) disks: Vec<DiskReport>,
    /// Health of each disk that the open pool runs on.
    pub(super) watches: Vec<DiskWatch>,
    /// Driver under which the pool is open.
    pub(super) driver: DiskDriver,
    /// Binding with which its disks were opened.
    pub(super) binding: Option<DiskBinding>,
    /// Paths of the disks that the import was given, and that have not changed since.
    pub(super) offered: Vec<String>,
    /// Paths of the disks that the pool ran on, while it is being reopened.
    pub(super) closed: Vec<String>,
    /// Volumes and snapshots of the desired state with which the pool was opened.
    pub(super) listed_at_opening: BTreeSet<VolumeId>,
    /// True if the preallocation of the metadata found no room and is to be retried.
    pub(super) unallocated: bool,
    /// Problem that did not prevent the pool from opening.
    pub(super) problem: Option<Problem>,
    pub(super) cache: Rc<PoolCache>,
    /// Loss of a dirty cache in service. The pool stays closed, or a bad block would make it come and go.
    pub(super) cache_loss: Option<Problem>,
    /// Verdict of the last attempt to open it on wiping the pool that it replaces, if it came to one.
    pub(super) refuses_renewal: Option<bool>,
    /// Pool of another node that the last attempt to open it has found.
    pub(super) foreign_id: Option<PoolId>,
    /// Path of the open pool's lead.
    pub(super) lead: String,
    /// Disks that were listed when it was opened.
    pub(super) listed_disks: Vec<DesiredDisk>,
    /// True while it has a member that was missing then.
    pub(super) lacks_disk: bool,
    /// True once that member was left out of the list.
    pub(super) has_left_out: bool,
    /// First opening that found a disk in use which was listed before.
    pub(super) former_busy_since: Option<basalt_clock::Instant>,
    /// Bits of the members that it was told to avoid.
    pub(super) avoided: u64,
    /// True between the steps that empty a member.
    pub(super) is_emptying: bool,
    /// True if its volumes may keep a disk open that has left it.
    pub(super) holds_former_disk: bool,
    /// Progress or obstacle of the replacement of its lead.
    pub(super) succession: Option<Problem>,
    /// Pool that was closed for a new lead, until that is written.
    pub(super) retired: Option<PoolClient>,
    pub(super) reimport: Reimport,
}

impl PoolEntry {
    /// Entry of a pool that was just opened, without the state of its disks.
    pub(super) fn opened(pool: &PoolClient, wanted: &DesiredPool) -> Self {
        let disks = pool.disks();
        Self {
            pool: Some(pool.clone()),
            driver: wanted.driver,
            lead: disks.first().and_then(|lead| lead.name.clone()).unwrap_or_default(),
            listed_disks: wanted.disks.clone(),
            lacks_disk: disks.iter().any(DiskStatus::is_missing),
            ..Self::default()
        }
    }

    /// True if the pool is open and is not the `wanted` one.
    pub(super) fn is_unwanted(&self, wanted: Option<&DesiredPool>) -> bool {
        let Some(open) = &self.pool else { return false };
        wanted.is_none_or(|wanted| match wanted.id {
            Some(id) => id != open.id() && wanted.newer != Some(open.id()),
            None if wanted.renewal == Some(Renewal::Replaces(open.id())) => true,
            None => !wanted.disks.iter().any(|disk| self.runs_on(&disk.path)),
        })
    }

    /// True if the pool is not open, or differs from its desired state.
    pub(super) fn is_pending(&self, wanted: &DesiredPool) -> bool {
        self.pool.as_ref().is_none_or(needs_resumption)
            || self.needs_reopening(wanted)
            || self.unallocated
            || self.cache.is_pending(wanted)
            || self.awaits_renewal(wanted)
            || self.new_disks(wanted).next().is_some()
            || self.is_emptying
            || self.succession.is_some()
            || !self.departures(wanted).is_empty()
    }

    /// True if a replacement is proposed, and the open pool holds on to a disk that is gone or not listed.
    pub(super) fn awaits_renewal(&self, wanted: &DesiredPool) -> bool {
        wanted.renewal == Some(Renewal::Proposed)
            && !self.keeps_pool(wanted)
            && self.watches.iter().any(|watch| watch.is_removed() || !is_listed(wanted, watch.path()))
    }

    /// True if the open pool runs on the disk at a path.
    pub(super) fn runs_on(&self, path: &str) -> bool {
        self.watches.iter().any(|watch| watch.path() == path)
    }

    /// Listed disks that the pool does not run on. There are none during a replacement that creates the pool
    /// anew.
    pub(super) fn new_disks<'a>(&'a self, wanted: &'a DesiredPool) -> impl Iterator<Item = &'a DesiredDisk> {
        let may_grow =
            self.watches.iter().all(|watch| is_listed(wanted, watch.path())) || self.keeps_pool(wanted);
        wanted.disks.iter().filter(move |disk| may_grow && !self.runs_on(&disk.path))
    }

    /// Drops the watches and reports of the disks that have left the pool.
    pub(super) fn forget_removed(&mut self) {
        let disks = self.pool.as_ref().map(PoolClient::disks).unwrap_or_default();
        let has_left =
            |watch: &mut DiskWatch| disks.iter().all(|it| it.name.as_deref() != Some(watch.path()));
        for watch in self.watches.extract_if(.., has_left) {
            self.disks.retain(|seen| seen.path != watch.path());
        }
        self.lacks_disk = disks.iter().any(DiskStatus::is_missing);
    }

    /// Tells each watch how many blocks of its disk have failed their checksums, and whether it is suspended.
    pub(super) fn inform_watches(&mut self) {
        let Some(pool) = &self.pool else { return };
        for (disk, count) in pool.disks().into_iter().zip(pool.checksum_stats().mismatches) {
            if let Some(watch) =
                self.watches.iter_mut().find(|watch| disk.name.as_deref() == Some(watch.path()))
            {
                (watch.mismatches, watch.is_suspended) = (count, disk.is_suspended);
                watch.has_undone_writes = disk.has_undone_writes;
            }
        }
    }

    /// Looks in the background for the disks that the kernel has lost.
    pub(super) fn search_disks(&self, handle: &Handle, opener: &dyn DiskOpener) {
        let (Some(pool), Some(binding), DiskDriver::Kernel) = (&self.pool, &self.binding, self.driver) else {
            return;
        };
        for search in self.watches.iter().filter_map(|watch| watch.search(handle, opener, binding, pool.id()))
        {
            drop(handle.spawn(search));
        }
    }

    /// Records the result of an attempt to add a disk.
    pub(super) fn note_disk(&mut self, watch: Option<DiskWatch>, report: DiskReport) {
        self.watches.extend(watch);
        if report.problem.as_ref().is_none_or(|problem| problem.reason != Reason::DiskAwaitsRestart) {
            self.offered.retain(|path| *path != report.path);
        }
        match self.disks.iter_mut().find(|seen| seen.path == report.path) {
            Some(seen) => *seen = report,
            None => self.disks.push(report),
        }
    }

    /// True if the open pool is to be reopened as soon as its disks allow it.
    pub(super) fn needs_reopening(&self, wanted: &DesiredPool) -> bool {
        let has_cache = self.cache.state().is_some();
        if has_cache && self.cache.loss().is_some() {
            return true;
        }
        // With another id or other disks, the same pool might not be found again.
        let same = self.pool.as_ref().is_some_and(|pool| wanted.id == Some(pool.id()))
            && !self.has_undone_writes()
            && self.watches.iter().all(|watch| watch.is_removed() || is_listed(wanted, watch.path()));
        same && ((self.driver != wanted.driver && !has_cache)
            || self.has_lost_disk(wanted)
            || self.has_late_disk()
            || self.needs_import(wanted))
    }

    /// True if a new import would serve older data to the hosts of a stopped volume. Only a person may decide
    /// that, by a restart of the daemon.
    pub(super) fn has_undone_writes(&self) -> bool {
        self.pool.iter().flat_map(PoolClient::disks).any(|disk| disk.has_undone_writes)
    }

    /// True if a new import would take a suspended disk back, release a former one, or make the pool
    /// writable. It would also forget a failed flush.
    fn needs_import(&self, wanted: &DesiredPool) -> bool {
        let gives_up = wanted.may_shrink
            && self.lacks_disk
            && self.listed_disks != wanted.disks
            && self.pool.as_ref().is_some_and(is_unreadable);
        (gives_up
            || self.reimport.is_due()
            || self.holds_former_disk
            || self.watches.iter().any(DiskWatch::has_recovered))
            && !self.watches.iter().any(DiskWatch::has_lost_writes)
    }

    /// True if the closed pool may still hold one of the disks. The new one must not start without it.
    pub(super) fn awaits_claim(&self, disks: &[DiskReport]) -> bool {
        let former = disks.iter().filter(|disk| self.closed.contains(&disk.path));
        former.flat_map(|disk| &disk.problem).any(|problem| problem.reason == Reason::DiskInUse)
    }

    /// True if a disk under the user-space driver was removed, or one under the kernel's has returned.
    pub(super) fn has_lost_disk(&self, wanted: &DesiredPool) -> bool {
        let is_removed = |watch: &DiskWatch| self.driver == DiskDriver::Vfio && watch.is_removed();
        // A reopening would make the pool forget a failed flush of another disk.
        let may_return = !self.watches.iter().any(|watch| watch.has_lost_writes() && !watch.has_returned());
        let has_departures = !self.departures(wanted).is_empty();
        let mut awaited =
            self.watches.iter().filter(|watch| !has_departures || is_listed(wanted, watch.path()));
        awaited.any(|watch| is_removed(watch) || (may_return && watch.has_returned()))
    }

    /// Listed disks that are not in service. A disk may come back under another path.
    pub(super) fn idle_disks(&self, wanted: &DesiredPool) -> Vec<String> {
        let serves = |path: &String| {
            self.watches
                .iter()
                .any(|watch| watch.path() == path && !watch.is_removed() && !watch.has_returned())
        };
        wanted.disks.iter().map(|disk| disk.path.clone()).filter(|path| !serves(path)).collect()
    }

    /// Problem of a disk whose requests fail.
    pub(super) fn failing_disk(&self) -> Option<Problem> {
        self.watches.iter().find_map(failing)
    }

    /// Problem of a disk that is not at its path any more.
    pub(super) fn displaced_disk(&self) -> Option<Problem> {
        self.watches.iter().filter(|watch| watch.is_displaced()).find_map(|watch| watch.health().1)
    }

    /// Problem of a disk whose requests fail and that a volume needs.
    pub(super) fn failing_disk_of(&self, volume: VolumeId) -> Option<Problem> {
        self.failing_disk()?;
        let pool = self.pool.as_ref()?;
        let disks = pool.disks();
        let needs = |watch: &&DiskWatch| {
            let at = disks.iter().position(|disk| disk.name.as_deref() == Some(watch.path()));
            at.is_none_or(|disk| pool.needs_disk(volume, disk))
        };
        self.watches.iter().filter(needs).find_map(failing)
    }

    /// True if a disk of the pool has appeared after the import. A reopening would make the pool forget a
    /// failed flush of another disk.
    fn has_late_disk(&self) -> bool {
        let unseen = self.disks.iter().filter(|disk| !self.offered.contains(&disk.path));
        let mut problems = unseen.filter_map(|disk| disk.problem.as_ref());
        problems.any(|problem| problem.reason == Reason::DiskAwaitsRestart)
            && !self.watches.iter().any(DiskWatch::has_lost_writes)
    }
}

/// True if a pool is read-only because a write of its metadata failed or found no room.
pub(crate) fn needs_resumption(pool: &PoolClient) -> bool {
    matches!(
        pool.health(),
        PoolHealth::ReadOnly(ReadOnlyReason::MetadataWriteFailed(_) | ReadOnlyReason::MetadataFull)
    )
}

pub(super) fn is_listed(wanted: &DesiredPool, path: &str) -> bool {
    wanted.disks.iter().any(|disk| disk.path == path)
}

pub(super) fn failing(watch: &DiskWatch) -> Option<Problem> {
    match watch.health() {
        (DiskHealth::Faulted | DiskHealth::Offline, problem) => problem,
        (DiskHealth::Online | DiskHealth::Suspected, _) => None,
    }
}
