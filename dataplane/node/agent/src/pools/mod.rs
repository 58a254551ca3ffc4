//! Pools of the node and their disks.
//!
//! A pool is closed, open, or being reopened. Opening imports the pool from its disks, or creates it if it
//! has never existed (`open`). An open pool takes in disks that are listed later (`growth`), and the error
//! counters of its disks are polled to judge their health (`disk_health`).
//!
//! A pool is reopened to change its driver, or to take back a disk that was removed
//! (docs/guide/user-space-disks.md). To hosts and mirrors that looks like a restart of the daemon. Disks are
//! claimed exclusively, so the old pool and the new one never write together.
//!
//! This module knows no volumes: its caller withdraws them before a pool closes.

mod cache;
mod disk_health;
mod entry;
mod features;
mod growth;
mod members;
mod notes;
mod open;
mod open_error;
mod reimport;
mod renewal;
mod report;
mod shares;
mod succession;
mod usage;

use std::cell::{Cell, Ref, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use basalt_clock::Instant;
use basalt_desired::{DesiredNode, DesiredPool, DiskHealth, DiskReport, PoolReport, Problem, Reason};
use basalt_ids::{Revision, VolumeId};
use basalt_lvol::{
    ChecksumStats, DiskContent, Finding, PoolClient, PoolDisk, PoolUsage, Remedy, ScrubSettings, ScrubStatus,
    examine,
};
use basalt_reactor::{DiskError, Handle};
use basalt_replica::{discard_partial_copies, is_copied};
use futures::future::join_all;

use self::cache::PoolCache;
pub use self::cache::{OfflineDisks, OfflineError, cache_settings};
use self::disk_health::{DiskWatch, POLL_INTERVAL, PROBE_INTERVAL, add_nvme, probe};
use self::entry::PoolEntry;
pub(crate) use self::entry::needs_resumption;
use self::members::{Gathered, check_undone_writes};
use self::open::{Opening, open_disk, open_pool};
use self::open_error::OpenError;
use self::shares::Shares;
pub(crate) use self::succession::Succession;
pub use self::usage::SpaceCounts;
use self::usage::Usage;
pub(crate) use self::usage::stops_rebuilds;
use crate::config::AgentConfig;
use crate::jobs::ReconcileError;
use crate::ports::{DiskBinding, DiskOpener};

/// Longest wait of a pass for the owners of pools. It then goes on with their last state.
const REFRESH_MAX: Duration = Duration::from_millis(20);

/// Counters of an open pool.
#[derive(Clone, Debug)]
pub struct PoolCounts {
    /// Name of the pool.
    pub name: String,
    /// Use of the pool's space.
    pub usage: PoolUsage,
    /// Space of its volumes and snapshots. May lag by a few seconds.
    pub space: Arc<[SpaceCounts]>,
    /// State of the scrub of its metadata.
    pub scrub: ScrubStatus,
    /// Time since the last complete scrub.
    pub scrubbed: Option<Duration>,
    /// Figures of its cache, while that is in service.
    pub cache: Option<basalt_cache::Stats>,
    /// Stats of the checksums of its data.
    pub checksums: ChecksumStats,
    /// Limit in bytes of the memory for them.
    pub checksum_memory: u64,
    /// Paths of its disks by index; `None` for one that is missing.
    pub disks: Vec<Option<String>>,
}

/// Pools that are open or have failed to open.
pub(crate) struct Pools {
    handle: Handle,
    disks: Rc<dyn DiskOpener>,
    scrub: ScrubSettings,
    hot_bytes_max: u64,
    shares: RefCell<Shares>,
    entries: RefCell<BTreeMap<String, PoolEntry>>,
    /// Volumes that have lost acknowledged writes when their pool was closed.
    stopped: RefCell<BTreeSet<VolumeId>>,
    usage: RefCell<Usage>,
    next_poll: Cell<Instant>,
    /// Time at which faulted disks are probed again.
    next_probe: Cell<Instant>,
}

impl Pools {
    pub(crate) fn new(handle: &Handle, disks: Rc<dyn DiskOpener>, config: &AgentConfig) -> Self {
        Self {
            handle: handle.clone(),
            disks,
            scrub: config.scrub,
            hot_bytes_max: config.mirror.hot_bytes_max,
            shares: RefCell::new(Shares::new(config)),
            entries: RefCell::default(),
            stopped: RefCell::default(),
            usage: RefCell::new(Usage::new(config.sweep_step)),
            next_poll: Cell::new(Instant::ORIGIN),
            next_probe: Cell::new(handle.now()),
        }
    }

    /// Opener of the node's disks.
    pub(crate) fn disks(&self) -> &dyn DiskOpener {
        &*self.disks
    }

    /// Pool of this name, if it is open.
    pub(crate) fn get(&self, name: &str) -> Option<PoolClient> {
        self.entry(name)?.pool.clone()
    }

    /// True if a volume has entered the desired state while its pool was open.
    pub(crate) fn is_newer_than_opening(&self, name: &str, id: VolumeId) -> bool {
        self.entry(name).is_some_and(|entry| entry.pool.is_some() && !entry.listed_at_opening.contains(&id))
    }

    /// All open pools with their names.
    pub(crate) fn open_pools(&self) -> Vec<(String, PoolClient)> {
        let entries = self.entries.borrow();
        entries.iter().filter_map(|(name, entry)| Some((name.clone(), entry.pool.clone()?))).collect()
    }

    /// Highest revision that an open pool has recorded.
    pub(crate) fn revision(&self) -> Option<Revision> {
        self.open_pools().iter().map(|(_, pool)| pool.revision()).max()
    }

    /// Starts a checkpoint in each open pool that does not know this incarnation. A recovery from the disks
    /// would begin the same one again if the data directories were lost too.
    pub(crate) fn store_incarnation(&self, revision: Revision) {
        for (_, pool) in self.open_pools() {
            if pool.revision().incarnation < revision.incarnation {
                pool.note_revision(revision);
                // The pool's health shows a failure.
                drop(self.handle.spawn(async move { pool.outdate_copies().await }));
            }
        }
    }

    /// True if a pool is open, and the desired state omits it or has another pool under its name.
    pub(crate) fn is_unwanted(&self, name: &str, desired: &DesiredNode) -> bool {
        let wanted = desired.pools.iter().find(|pool| pool.name == name);
        self.entry(name).is_some_and(|entry| entry.is_unwanted(wanted))
    }

    /// True if a pool is open, and belongs to another node by now.
    pub(crate) fn is_foreign(&self, name: &str, desired: &DesiredNode) -> bool {
        self.get(name).is_some_and(|open| desired.foreign_pools.contains_key(&open.id()))
    }

    /// True if a pool is not open, or differs from its desired state.
    pub(crate) fn is_pending(&self, wanted: &DesiredPool, desired: &DesiredNode) -> bool {
        let is_to_switch = |pool: &PoolClient| features::is_to_switch(pool, desired);
        self.entry(&wanted.name)
            .is_none_or(|entry| entry.is_pending(wanted) || entry.pool.as_ref().is_some_and(is_to_switch))
    }

    /// True if an open pool is to be reopened as soon as its disks allow it.
    pub(crate) fn needs_reopening(&self, wanted: &DesiredPool) -> bool {
        self.entry(&wanted.name).is_some_and(|entry| entry.needs_reopening(wanted))
    }

    /// Opens a pool. Returns it, with the problem of a step that is to be retried.
    pub(crate) async fn open(
        &self,
        wanted: &DesiredPool,
        desired: &DesiredNode,
    ) -> Result<(PoolClient, Option<Problem>), ReconcileError> {
        let (name, cache) = (wanted.name.as_str(), Rc::<PoolCache>::default());
        if let Some(loss) = wanted.id.and_then(|_| self.entry(name)?.cache_loss.clone()) {
            return Err(loss.into());
        }
        let (handle, owner) = (&self.handle, &self.shares.borrow_mut().assign_owner(name));
        let binding = DiskBinding::new(desired, wanted.driver);
        self.hand_over(wanted, &binding).await?;
        let Gathered { devices, mut reports, readable: offered, is_former_busy } =
            self.gather_disks(wanted, &binding).await;
        let is_early = self.entry(name).is_some_and(|entry| entry.awaits_claim(&reports));
        let watch = |disk: &PoolDisk| DiskWatch::new(disk.name.clone(), Arc::clone(&disk.device));
        let mut watches: Vec<DiskWatch> = devices.iter().map(watch).collect();
        let missing = reports.iter().find_map(|report| report.problem.clone());
        let blank = renewal::blank_disks(&self.handle, wanted, &devices).await;
        let opener = &*self.disks;
        let opening =
            Opening { handle, owner, opener, cache: &cache, wanted, desired, blank: &blank, is_former_busy };
        let opened = match &missing {
            // A new pool is never created from only some of its disks.
            Some(problem) if wanted.id.is_none() || is_early => Err(OpenError::of(problem.clone())),
            _ => open_pool(&opening, devices).await.and_then(|pool| self.check_unique(name, pool)),
        };
        let pool =
            match opened.and_then(|it| if is_former_busy { self.await_former(name, it) } else { Ok(it) }) {
                Ok(pool) => pool,
                Err(error) => {
                    for report in reports.iter_mut().filter(|report| error.disks.contains(&report.path)) {
                        (report.health, report.problem) = (DiskHealth::Faulted, Some(error.problem.clone()));
                    }
                    reports
                        .iter_mut()
                        .filter(|report| blank.contains(&report.path))
                        .for_each(renewal::mark_blank);
                    let refuses = renewal::verdict(&error.problem);
                    self.update(name, |entry| (entry.disks, entry.refuses_renewal) = (reports, refuses));
                    self.update(name, |entry| entry.foreign_id = error.foreign_id);
                    return Err(error.explain(missing, &wanted.former));
                }
            };
        // Disks that the pool does not know yet are added by the next job.
        let names: Vec<_> = pool.disks().into_iter().filter_map(|disk| disk.name).collect();
        watches.retain(|watch| names.iter().any(|name| name == watch.path()));
        let newcomer = Some((name.to_owned(), pool.clone()));
        self.shares.borrow_mut().divide_memory(newcomer, self.open_pools(), desired.pools.len());
        let hot_bytes = self.hot_bytes_max;
        pool.tell(move |pool| pool.set_hot_bytes_max(hot_bytes));
        cache.follow(&pool);
        cache.configure(wanted);
        let problem = growth::grow_disks(&pool).await;
        self.prepare(name, &pool, desired).await;
        let unallocated = self.allocate(&pool).await.err();
        let unswitched = features::switch(name, &pool, desired).await.err();
        let entry = PoolEntry {
            disks: reports,
            watches,
            binding: Some(binding),
            offered,
            listed_at_opening: desired.volumes.iter().map(|volume| volume.id).collect(),
            unallocated: unallocated.is_some(),
            problem,
            cache,
            reimport: self.update(name, |entry| entry.reimport).after(&pool, self.handle.now()),
            ..PoolEntry::opened(&pool, wanted)
        };
        self.entries.borrow_mut().insert(name.to_owned(), entry);
        Ok((pool, unallocated.or(unswitched)))
    }

    /// Reconciles the cache of an open pool, adds and removes disks, preallocates its metadata, and switches
    /// it to new features. Fails with one of the problems.
    pub(crate) async fn grow(
        &self,
        pool: &PoolClient,
        wanted: &DesiredPool,
        desired: &DesiredNode,
    ) -> Result<(), Problem> {
        let (driver, disks, may_replace) = self.update(&wanted.name, |entry| {
            let may_replace = entry.keeps_pool(wanted) && (wanted.renewal.is_some() || entry.has_left_out);
            (entry.driver, entry.new_disks(wanted).cloned().collect::<Vec<_>>(), may_replace)
        });
        let joining = growth::Joining { pool: wanted, may_replace };
        let (binding, mut not_added) = (DiskBinding::new(desired, driver), None);
        let cache = self.update(&wanted.name, |entry| Rc::clone(&entry.cache));
        let uncached = cache.reconcile((&self.handle, &*self.disks), pool, wanted).await.err();
        for disk in disks {
            let (watch, report) =
                growth::add_disk(&self.handle, &*self.disks, pool, &cache, &disk, &binding, joining).await;
            let message = report.problem.as_ref().map(|problem| &problem.message);
            not_added =
                not_added.or_else(|| message.map(|message| Problem::new(Reason::DiskNotAdded, message)));
            self.update(&wanted.name, |entry| entry.note_disk(watch, report));
        }
        let unremoved = self.shrink(pool, wanted).await.err();
        self.shares.borrow_mut().divide_memory(None, self.open_pools(), desired.pools.len());
        let unallocated = self.allocate(pool).await.err();
        self.update(&wanted.name, |entry| entry.unallocated = unallocated.is_some());
        let unswitched = features::switch(&wanted.name, pool, desired).await.err();
        not_added.or(unremoved).or(unallocated).or(unswitched).or(uncached).map_or(Ok(()), Err)
    }

    /// Closes a pool that is not desired any more, and frees its disks. Its data is not touched.
    pub(crate) async fn close(&self, name: &str) {
        // No job finds the pool from here on.
        let entry = self.entries.borrow_mut().remove(name);
        let Some((pool, cache)) = entry.and_then(|entry| Some((entry.pool?, entry.cache))) else { return };
        match pool.export().await {
            Ok(()) => tracing::info!(pool = name, "closed a pool that is no longer in the desired state"),
            Err(reason) => tracing::warn!(pool = name, "closed a read-only pool uncleanly: {reason}"),
        }
        cache.close(&self.handle).await;
    }

    /// Takes a pool out of service if it is likely to open again; after an error it serves on. The caller
    /// then withdraws its volumes, closes it, and runs the result, which closes its cache.
    pub(crate) async fn begin_reopening(
        &self,
        pool: &PoolClient,
        wanted: &DesiredPool,
        desired: &DesiredNode,
    ) -> Result<impl Future<Output = ()> + use<>, Problem> {
        let (driver, idle) = self.update(&wanted.name, |entry| {
            (entry.driver, entry.has_lost_disk(wanted).then(|| entry.idle_disks(wanted)))
        });
        let binding = DiskBinding::new(desired, wanted.driver);
        let loss = self.update(&wanted.name, |entry| entry.cache.loss());
        if let Some(loss) = &loss {
            tracing::error!(pool = wanted.name, "{}", loss.message);
        } else if let Some(paths) = idle {
            self.find_returned(pool, wanted, &paths, &binding).await?;
            check_undone_writes(pool).await?;
        } else if driver != wanted.driver {
            self.prepare_driver_change(pool, wanted, &binding).await.map_err(
                |Problem { reason, message }| {
                    Problem::new(reason, format!("the pool stays with the driver {driver}: {message}"))
                },
            )?;
        }
        tracing::info!(pool = wanted.name, driver = %wanted.driver, "reopening the pool");
        // No job finds the pool from here on.
        let closed = pool.disks().into_iter().filter_map(|disk| disk.name).collect();
        // A sound cache serves the last requests of the hosts, and the pool's last checkpoint.
        let cache = loss.is_none().then(|| self.update(&wanted.name, |entry| Rc::clone(&entry.cache)));
        let cache_loss = loss.filter(|loss| loss.reason == Reason::CacheLost);
        self.update(&wanted.name, |entry| {
            *entry = PoolEntry { closed, cache_loss, reimport: entry.reimport, ..PoolEntry::default() };
        });
        Ok(async move {
            if let Some(cache) = cache {
                cache.suspend().await;
            }
        })
    }

    /// Polls the health of all disks if that is due, and probes the faulted ones. Returns the time of the
    /// next poll.
    pub(crate) fn poll_disks(&self) -> Instant {
        let now = self.handle.now();
        if now < self.next_poll.get() {
            return self.next_poll.get();
        }
        let mut entries = self.entries.borrow_mut();
        entries.values_mut().for_each(PoolEntry::inform_watches);
        let mut watches: Vec<_> = entries.values_mut().flat_map(|entry| &mut entry.watches).collect();
        watches.iter_mut().for_each(|watch| watch.poll(now));
        self.next_poll.set(now + POLL_INTERVAL);
        let is_empty = watches.is_empty();
        if now >= self.next_probe.get() {
            self.next_probe.set(now + PROBE_INTERVAL);
            for disk in watches.iter().filter_map(|watch| watch.to_probe()) {
                let handle = self.handle.clone();
                drop(self.handle.spawn(async move { probe(&handle, disk).await }));
            }
            for heartbeat in watches.iter().filter_map(|watch| watch.heartbeat(&self.handle)) {
                drop(self.handle.spawn(heartbeat));
            }
            entries.values().for_each(|entry| entry.search_disks(&self.handle, &*self.disks));
        }
        for entry in entries.values_mut() {
            entry.avoid_dead_members();
            entry.reimport.poll(now);
        }
        if is_empty { Instant::FAR_FUTURE } else { self.next_poll.get() }
    }

    /// True if requests fail on any disk of a pool.
    pub(crate) fn has_failing_disk(&self, name: &str) -> bool {
        self.entry(name).is_some_and(|entry| entry.failing_disk().is_some())
    }

    /// Problem of a failing disk that a volume needs.
    pub(crate) fn failing_disk_of(&self, name: &str, volume: VolumeId) -> Option<Problem> {
        self.entry(name)?.failing_disk_of(volume)
    }

    /// Reads and writes that the disks of a pool have completed, as far as they count them.
    pub(crate) fn requests(&self, name: &str) -> u64 {
        self.entry(name).map_or(0, |entry| entry.watches.iter().map(DiskWatch::requests).sum())
    }

    /// True if all disks of a pool can still be read.
    pub(crate) fn is_readable(&self, name: &str) -> bool {
        self.entry(name).is_some_and(|entry| entry.watches.iter().all(DiskWatch::is_readable))
    }

    /// Blocks of all open pools that have failed their checksums.
    pub(crate) fn mismatches(&self) -> u64 {
        self.open_pools().iter().flat_map(|(_, pool)| pool.checksum_stats().mismatches).sum()
    }

    /// Learns what the pools on other reactors have changed by themselves. Their owners compare all volumes
    /// only for a whole pass and for a measurement.
    pub(crate) async fn refresh_views(&self, is_whole: bool) {
        let (pools, with_space) = (self.open_pools(), self.usage.borrow_mut().begin_pass(self.handle.now()));
        let refresh = async |(_, pool): &(String, PoolClient)| {
            if is_whole || with_space { pool.refresh(with_space).await } else { pool.refresh_briefly().await }
        };
        self.handle.timeout(REFRESH_MAX, join_all(pools.iter().map(refresh))).await;
    }

    /// Forgets closed pools that are not desired any more, and measures the use of space if that is due.
    pub(crate) fn refresh(&self, desired: &DesiredNode) {
        let listed = |name: &String| desired.pools.iter().any(|pool| pool.name == *name);
        self.entries.borrow_mut().retain(|name, entry| entry.pool.is_some() || listed(name));
        self.shares.borrow_mut().retain(|name| listed(name) || self.get(name).is_some());
        self.usage.borrow_mut().measure(self.handle.now(), &self.open_pools(), desired);
    }

    /// Last measurement of the use of space.
    pub(crate) fn usage(&self) -> Ref<'_, Usage> {
        self.usage.borrow()
    }

    /// Has [`Self::refresh`] measure again.
    pub(crate) fn invalidate_usage(&self) {
        self.usage.borrow_mut().invalidate();
    }

    /// Report of a pool. `failure` is the problem of its last job.
    pub(crate) fn report(
        &self,
        wanted: &DesiredPool,
        desired: &DesiredNode,
        failure: Option<&Problem>,
    ) -> PoolReport {
        let mut report =
            report::pool_report(self.entry(&wanted.name).as_deref(), wanted, failure, &self.usage());
        report.cache =
            self.entry(&wanted.name).and_then(|entry| entry.cache.report(self.handle.now(), wanted, failure));
        // The control plane would record a foreign pool that is still open as this node's.
        report.id = report.id.filter(|id| !desired.foreign_pools.contains_key(id));
        report::add_abandon_hint(&mut report, &desired.node);
        self.add_obstacle(wanted, desired, &mut report);
        let add = |disk: &mut DiskReport| add_nvme(disk, self.disks.nvme(&disk.path));
        report.disks.iter_mut().for_each(add);
        report
    }

    /// Counters of the open pools.
    pub(crate) fn counts(&self) -> Vec<PoolCounts> {
        let counts = self.open_pools().into_iter().map(|(name, pool)| {
            let scrub = pool.scrub_status();
            let scrubbed = scrub.ended.map(|ended| self.handle.now() - ended);
            let cache = self.entry(&name).and_then(|entry| entry.cache.stats());
            let disks = pool.disks().into_iter().map(|disk| disk.name).collect();
            PoolCounts {
                space: self.usage().space_in(&name),
                checksum_memory: self.shares.borrow().checksum_memory(&name),
                name,
                usage: pool.usage(),
                scrub,
                scrubbed,
                cache,
                checksums: pool.checksum_stats(),
                disks,
            }
        });
        counts.collect()
    }

    fn entry(&self, name: &str) -> Option<Ref<'_, PoolEntry>> {
        Ref::filter_map(self.entries.borrow(), |entries| entries.get(name)).ok()
    }

    fn update<T>(&self, name: &str, change: impl FnOnce(&mut PoolEntry) -> T) -> T {
        change(self.entries.borrow_mut().entry(name.to_owned()).or_default())
    }

    /// Refuses a pool that is already open under another name.
    fn check_unique(&self, name: &str, pool: PoolClient) -> Result<PoolClient, OpenError> {
        match self.open_pools().into_iter().find(|(other, open)| open.id() == pool.id() && other != name) {
            None => Ok(pool),
            Some((other, _)) => {
                let message = format!("these are the disks of the pool {other}, which is open");
                Err(OpenError::of(Problem::new(Reason::DiskInUse, message)))
            }
        }
    }

    /// Does the housekeeping of a pool that was just opened, and starts its scrub.
    async fn prepare(&self, name: &str, pool: &PoolClient, desired: &DesiredNode) {
        pool.note_revision(desired.revision);
        // After a failure the pool's health shows it, and old copies are recognised by the earlier
        // checkpoint.
        if let Err(reason) = pool.outdate_copies().await {
            tracing::warn!(
                pool = name,
                "cannot mark earlier copies of the pool's disks as outdated: {reason}"
            );
        }
        let is_obsolete = |id| is_copied(pool, id) || desired.volumes.iter().all(|volume| volume.id != id);
        if let Err(error) = discard_partial_copies(pool, is_obsolete).await {
            tracing::warn!(pool = name, %error, "cannot free the space of partial snapshot copies");
        }
        let (name, settings) = (name.to_owned(), self.scrub);
        let report = move |Finding { subject, explanation, remedy }: &Finding| match remedy {
            Remedy::Rewrite => tracing::warn!(pool = name, "{subject}: {explanation}"),
            Remedy::AcceptLoss | Remedy::ByHand => tracing::error!(pool = name, "{subject}: {explanation}"),
        };
        pool.tell(move |pool| pool.scrub_every(settings, report));
    }

    /// Preallocates a pool's metadata in the file systems below its disks. A pool that cannot write metadata
    /// becomes read-only, and then nothing can be trimmed or deleted to free space.
    async fn allocate(&self, pool: &PoolClient) -> Result<(), Problem> {
        for disk in pool.disks() {
            let Some(path) = disk.name else { continue };
            match self.disks.allocate(&path, disk.record.data_offset).await {
                Ok(()) => {}
                Err(DiskError::NoSpace) => {
                    let message = format!(
                        "the file system that holds {path} has no room for the pool's {} MiB of metadata; once \
                         it is full, nothing can be written, trimmed or deleted: free space on it; the daemon \
                         keeps retrying",
                        disk.record.data_offset >> 20
                    );
                    return Err(Problem::new(Reason::FileSystemFull, message));
                }
                Err(error) => tracing::warn!(disk = path, %error, "cannot preallocate the pool's metadata"),
            }
        }
        Ok(())
    }

    /// Succeeds if one of `paths` leads to a disk of the pool.
    async fn find_returned(
        &self,
        pool: &PoolClient,
        wanted: &DesiredPool,
        paths: &[String],
        binding: &DiskBinding,
    ) -> Result<(), Problem> {
        let is_renewed = wanted.renewal.is_some() && !self.update(&wanted.name, |it| it.keeps_pool(wanted));
        for path in paths {
            let (disk, report) = open_disk(&*self.disks, path, true, binding).await;
            let mut problem = report.problem;
            if let Some(disk) = disk {
                problem = Some(match examine(&self.handle, &disk).await {
                    Ok(DiskContent::Pool(found)) if found.pool == pool.id() => return Ok(()),
                    Ok(DiskContent::Blank) if is_renewed => renewal::blank(path),
                    Ok(_) => Problem::new(
                        Reason::DiskMissing,
                        format!("{path} is not the disk that was removed: bring that one back"),
                    ),
                    Err(fault) => OpenError::of_fault(fault).problem,
                });
            }
            self.update(&wanted.name, |entry| match entry.disks.iter_mut().find(|seen| seen.path == *path) {
                Some(seen) => seen.problem = problem,
                None if is_renewed => {
                    entry.disks.push(DiskReport { health: DiskHealth::Offline, problem, ..report });
                }
                None => {}
            });
        }
        Err(Problem::new(Reason::DiskMissing, "a disk of the pool was removed: bring it back"))
    }

    /// Checks the disks, and makes all writes durable: unflushed journal groups do not count under another
    /// driver.
    async fn prepare_driver_change(
        &self,
        pool: &PoolClient,
        wanted: &DesiredPool,
        binding: &DiskBinding,
    ) -> Result<(), Problem> {
        for disk in &wanted.disks {
            self.disks.check(&disk.path, binding).await?;
        }
        pool.prepare_for_shutdown().await.map_err(|reason| Problem::new(Reason::PoolReadOnly, reason))
    }
}
