//! Cache of one pool (docs/internals/cache.md).
//!
//! A cache that the lead names is opened before the pool's import. All other changes happen while the pool
//! serves: a cache on other disks than the desired ones drains and detaches, and then a new one is made.

mod anchor;
mod offline;
mod report;

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Display;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use basalt_cache::{Cache, CacheError, FastDisk, Mode, Settings, Setup, SlowDisk, State, Stats};
use basalt_desired::{CacheMode, DesiredCache, DesiredPool, Problem, Reason};
use basalt_ids::PoolId;
use basalt_lvol::layout::{CacheLabel, Role, Superblock};
use basalt_lvol::{PoolClient, PoolDisk};
use basalt_reactor::{DiskError, Handle};

use self::anchor::LeadAnchor;
pub use self::offline::{OfflineDisks, OfflineError};
use self::report::Sample;
use crate::ports::DiskOpener;

/// Time that the cache of a removed pool gets to drain. After that it stays attached.
const LAST_DRAIN: Duration = Duration::from_secs(60);

#[derive(Default)]
pub(super) struct PoolCache {
    /// Switches of the pool's disks, by path.
    switches: RefCell<BTreeMap<String, SlowDisk>>,
    running: RefCell<Option<Cache>>,
    /// Settings of the running cache; `None` while it drains in order to detach.
    applied: RefCell<Option<DesiredCache>>,
    /// Disks of a cache that has failed without dirty data. They are not used again while they stay listed.
    dropped: RefCell<Option<(Vec<String>, Problem)>>,
    sample: Cell<Option<Sample>>,
}

impl PoolCache {
    /// Puts a disk of the pool behind a switch.
    pub(super) fn wrap(&self, PoolDisk { name, device }: PoolDisk) -> PoolDisk {
        let switch = SlowDisk::new(device);
        self.switches.borrow_mut().insert(name.clone(), switch.clone());
        PoolDisk { name, device: Arc::new(switch) }
    }

    /// Returns the label of the lead among `disks`, and the switches that its cache covers.
    fn labelled(&self, mut disks: Vec<(&str, &Superblock)>) -> Option<(CacheLabel, Vec<(u8, SlowDisk)>)> {
        // The import takes the latest copy of a member, and refuses two leads. A disk whose addition was cut
        // short may have the index of a later member.
        disks.sort_by_key(|(_, found)| {
            (found.disk_index, found.role == Role::MemberInCreation, std::cmp::Reverse(found.last_import))
        });
        let leads = disks.partition_point(|(_, found)| found.disk_index == 0);
        let [(_, Superblock { cache: Some(label), .. })] = disks[..leads] else { return None };
        disks.dedup_by_key(|(_, found)| found.disk_index);
        let slow = disks.iter().filter_map(|(path, found)| self.switch(found.disk_index as usize, path));
        Some((*label, slow.collect()))
    }

    /// Opens the cache that the lead among `disks` names, if it names one.
    pub(super) async fn resume(
        &self,
        (handle, opener): (&Handle, &dyn DiskOpener),
        wanted: &DesiredPool,
        disks: Vec<(&str, &Superblock)>,
    ) -> Result<(), Problem> {
        let Some((label, slow)) = self.labelled(disks) else { return Ok(()) };
        let paths = wanted.cache.iter().flat_map(|cache| &cache.disks).chain(&wanted.former_cache);
        let (fast, missing) = open_fast(opener, paths).await;
        let opened = Cache::open(handle, setup(handle, fast, slow), anchor::for_cache(label)).await;
        self.running.replace(opened.map_err(|error| match missing {
            _ if !label.dirty => Problem::new(Reason::DiskFailed, error),
            Some(missing) => lost(format_args!("{error} ({missing})")),
            None => lost(error),
        })?);
        self.loss().map_or(Ok(()), Err)
    }

    /// Lets the cache cover and clean the disks that the pool runs on, and releases all others.
    pub(super) fn follow(&self, pool: &PoolClient) {
        let names: BTreeSet<_> = pool.disks().into_iter().filter_map(|disk| disk.name).collect();
        self.switches.borrow_mut().retain(|path, _| names.contains(path));
        if let Some(Err(error)) =
            self.running.borrow().as_ref().map(|cache| cache.cover(&self.disks_of(pool)))
        {
            tracing::warn!(pool = pool.name(), "a new disk is not cached: {error}");
        }
    }

    /// True if [`Self::reconcile`] has work to do.
    pub(super) fn is_pending(&self, wanted: &DesiredPool) -> bool {
        match &*self.running.borrow() {
            Some(cache) => {
                cache.state() != State::Online || self.applied.borrow().as_ref() != goal(cache, wanted)
            }
            None => match &*self.dropped.borrow() {
                Some((disks, _)) => wanted.cache.as_ref().is_none_or(|cache| !is_same(disks, &cache.disks)),
                // The node keeps its notes on a pool, such as former cache disks, only once it has an id.
                None => wanted.cache.is_some() && wanted.id.is_some(),
            },
        }
    }

    /// Takes the cache of an open pool one step towards the desired one.
    pub(super) async fn reconcile(
        &self,
        (handle, opener): (&Handle, &dyn DiskOpener),
        pool: &PoolClient,
        wanted: &DesiredPool,
    ) -> Result<(), Problem> {
        self.forget_ended(&wanted.name);
        if self.state().is_none() && self.is_pending(wanted) {
            self.dropped.take();
            let Some(DesiredCache { disks, .. }) = &wanted.cache else { return Ok(()) };
            let offline = |cause: &dyn Display| {
                Problem::new(Reason::CacheOffline, format!("the pool runs without its cache: {cause}"))
            };
            let (fast, missing) = open_fast(opener, disks.iter()).await;
            missing.map_or(Ok(()), |cause| Err(offline(&cause)))?;
            // A file system that fills up must not fail a cache with dirty data.
            for FastDisk { name, device } in &fast {
                if let Err(error @ DiskError::NoSpace) = opener.allocate(name, device.info().bytes()).await {
                    return Err(offline(&format_args!("{name}: {error}")));
                }
            }
            let made =
                Cache::create(handle, setup(handle, fast, self.disks_of(pool)), pool.id().to_bytes()).await;
            self.running.replace(Some(made.map_err(|error| offline(&error))?));
            tracing::info!(pool = wanted.name, ?disks, "attached a cache");
        }
        self.configure(wanted);
        Ok(())
    }

    /// Gives a running cache its desired settings, or lets it drain.
    pub(super) fn configure(&self, wanted: &DesiredPool) {
        if let Some(cache) = &*self.running.borrow() {
            cache.configure(goal(cache, wanted).map(cache_settings));
            self.applied.replace(goal(cache, wanted).cloned());
        }
    }

    /// Detaches the cache of a pool that was closed.
    pub(super) async fn close(&self, handle: &Handle) {
        let Some(cache) = self.running.take() else { return };
        cache.configure(None);
        if handle.timeout(LAST_DRAIN, cache.ended()).await.is_none() {
            tracing::warn!(disks = ?cache.disks(), "the cache of a removed pool still holds data");
        }
    }

    /// Closes the cache, and leaves it attached.
    pub(super) async fn suspend(&self) {
        if let Some(cache) = self.running.take() {
            cache.close().await;
        }
    }

    pub(super) fn state(&self) -> Option<State> {
        self.running.borrow().as_ref().map(Cache::state)
    }

    pub(super) fn stats(&self) -> Option<Stats> {
        self.running.borrow().as_ref()?.meter().stats()
    }

    pub(super) fn runs_on(&self, path: &String) -> bool {
        self.running.borrow().as_ref().is_some_and(|cache| cache.disks().contains(path))
    }

    /// Problem of a cache that has failed, and has taken the pool out of service.
    pub(super) fn loss(&self) -> Option<Problem> {
        match self.state()? {
            State::Lost(error @ CacheError::Label(_)) => Some(Problem::new(Reason::DiskFailed, error)),
            State::Lost(error) => Some(lost(error)),
            _ => None,
        }
    }

    fn forget_ended(&self, pool: &str) {
        let has_left = |cache: &mut Cache| matches!(cache.state(), State::Detached | State::Dropped(_));
        let Some(cache) = self.running.borrow_mut().take_if(has_left) else { return };
        self.sample.take();
        let State::Dropped(error) = cache.state() else { return tracing::info!(pool, "detached the cache") };
        let message = format!(
            "the cache has failed ({error}), and the pool runs without it; no data is lost: list another disk, or \
             remove the cache and add it again"
        );
        tracing::warn!(pool, "{message}");
        self.dropped.replace(Some((cache.disks().to_vec(), Problem::new(Reason::CacheOffline, message))));
    }

    fn disks_of(&self, pool: &PoolClient) -> Vec<(u8, SlowDisk)> {
        pool.disks()
            .into_iter()
            .enumerate()
            .filter_map(|(index, disk)| self.switch(index, &disk.name?))
            .collect()
    }

    fn switch(&self, index: usize, path: &str) -> Option<(u8, SlowDisk)> {
        Some((index.try_into().ok()?, self.switches.borrow().get(path)?.clone()))
    }
}

/// Wipes the listed cache disks that belong to a pool which is gone.
pub(super) async fn wipe_cache(
    (handle, opener): (&Handle, &dyn DiskOpener),
    wanted: &DesiredPool,
    gone: PoolId,
) {
    for disk in open_fast(opener, wanted.cache.iter().flat_map(|cache| &cache.disks)).await.0 {
        if let Err(error) = disk.wipe_cache_of(handle, gone.to_bytes()).await {
            tracing::warn!(pool = wanted.name, "cannot wipe the cache of a pool that is replaced: {error}");
        }
    }
}

/// Converts the settings of a cache.
#[must_use]
pub fn cache_settings(wanted: &DesiredCache) -> Settings {
    let mode = match wanted.mode {
        CacheMode::WriteThrough => Mode::WriteThrough,
        CacheMode::WriteBack => Mode::WriteBack,
        CacheMode::WriteAround => Mode::WriteAround,
        CacheMode::PassThrough => Mode::PassThrough,
    };
    Settings {
        mode,
        sequential_cutoff: wanted.sequential_cutoff,
        dirty_limit_percent: wanted.dirty_limit_percent,
    }
}

/// The desired cache, if it is on the disks of the running one.
fn goal<'a>(cache: &Cache, wanted: &'a DesiredPool) -> Option<&'a DesiredCache> {
    wanted.cache.as_ref().filter(|wanted| is_same(cache.disks(), &wanted.disks))
}

fn is_same(disks: &[String], others: &[String]) -> bool {
    BTreeSet::from_iter(disks) == BTreeSet::from_iter(others)
}

/// Parts of a cache for slow disks of which the first is the lead.
fn setup(handle: &Handle, fast: Vec<FastDisk>, slow: Vec<(u8, SlowDisk)>) -> Setup {
    let device = Arc::clone(slow[0].1.inner());
    let lead = PoolDisk { name: device.info().name().to_owned(), device };
    Setup {
        fast,
        slow,
        anchor: Rc::new(LeadAnchor { handle: handle.clone(), lead }),
        settings: Settings::DORMANT,
    }
}

/// Returns the disks that open, and the first failure.
async fn open_fast(
    opener: &dyn DiskOpener,
    paths: impl Iterator<Item = &String>,
) -> (Vec<FastDisk>, Option<String>) {
    let (mut disks, mut failure) = (Vec::new(), None);
    for path in paths {
        match opener.open(path).await {
            Ok(device) => disks.push(FastDisk { name: path.clone(), device }),
            Err(error) => failure = failure.or_else(|| Some(format!("{path}: {error}"))),
        }
    }
    (disks, failure)
}

fn lost(cause: impl Display) -> Problem {
    let message = format!(
        "the pool's newest data is in its cache, which cannot be used: {cause}; bring its disks back, list them in \
         spec.pools[].cache and restart the daemon, or give the pool up as docs/guide/cache.md says"
    );
    Problem::new(Reason::CacheLost, message)
}
