//! Switch in front of a slow disk: requests go straight to the disk, or to the cache that covers it.

use std::cell::Cell;
use std::fmt;
use std::rc::{self, Rc};
use std::sync::atomic::Ordering::{Relaxed, Release, SeqCst};
use std::sync::atomic::{AtomicBool, AtomicU64};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};

use basalt_bdev::provider::check;
use basalt_bdev::relay::Inbox;
use basalt_bdev::{
    BlockDevice, Channel, Completion, DeviceInfo, DeviceStats, IoError, OpenError, Operation, Rejected,
    Request,
};
use basalt_dma::Payload;
use basalt_reactor::{Handle, Progress};

use crate::format::Poison;
use crate::hits::HitReader;
use crate::shared::{Access, Shared, address};
use crate::to_usize;

/// Value of [`Switch::version`] while requests go straight to the disk.
const DIRECT: u64 = 0;

/// Device that a cache can cover and leave while it is in use. It has the properties of the disk below.
/// Clones share the switch.
#[derive(Clone)]
pub struct SlowDisk(Arc<Switch>);

struct Switch {
    inner: Arc<dyn BlockDevice>,
    /// Pattern that fails a direct request. `None` if the layer above looks for it.
    poison: Option<Poison>,
    /// [`DIRECT`], or a number that changes with the route.
    version: AtomicU64,
    /// Locked when a channel opens and after a change of the route.
    state: Mutex<SwitchState>,
}

#[derive(Default)]
struct SwitchState {
    route: Route,
    changes: u64,
    /// Flag of each channel: true while it may have requests at the disk itself.
    channels: Vec<Weak<AtomicBool>>,
}

#[derive(Clone, Default)]
pub(crate) enum Route {
    #[default]
    Direct,
    /// Cache, and the disk's index there.
    Cache(Arc<Shared>, u8),
    /// Every request fails, because the disk may be outdated without its cache.
    Blocked,
}

impl SlowDisk {
    /// Wraps a disk, which nobody else may write from now on.
    #[must_use]
    pub fn new(inner: Arc<dyn BlockDevice>) -> Self {
        Self(Arc::new(Switch { inner, poison: None, version: DIRECT.into(), state: Mutex::default() }))
    }

    /// Same as [`Self::new`], for a disk without a pool. Lines that a cache of this owner has lost stay media
    /// errors while no cache covers the disk.
    #[must_use]
    pub fn owned_by(inner: Arc<dyn BlockDevice>, owner: [u8; 16]) -> Self {
        let poison = Some(Poison::of(owner));
        Self(Arc::new(Switch { inner, poison, version: DIRECT.into(), state: Mutex::default() }))
    }

    /// Disk below the switch, for an [`crate::Anchor`].
    #[must_use]
    pub fn inner(&self) -> &Arc<dyn BlockDevice> {
        &self.0.inner
    }

    pub(crate) fn set_route(&self, route: Route) {
        let mut state = self.state();
        state.changes += 1;
        self.0.version.store(if matches!(route, Route::Direct) { DIRECT } else { state.changes }, SeqCst);
        state.route = route;
    }

    /// True while a request that went straight to the disk may be under way.
    pub(crate) fn has_direct_requests(&self) -> bool {
        self.state().channels.iter().filter_map(Weak::upgrade).any(|is_busy| is_busy.load(SeqCst))
    }

    fn state(&self) -> MutexGuard<'_, SwitchState> {
        self.0.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl BlockDevice for SlowDisk {
    fn info(&self) -> &DeviceInfo {
        self.0.inner.info()
    }

    fn device_stats(&self) -> DeviceStats {
        self.0.inner.device_stats()
    }

    fn open(&self, handle: &Handle) -> Result<Box<dyn Channel>, OpenError> {
        self.open_with_hint(handle, &Arc::default())
    }

    fn open_with_hint(
        &self,
        handle: &Handle,
        uncached: &Arc<AtomicBool>,
    ) -> Result<Box<dyn Channel>, OpenError> {
        let direct = Direct { channel: self.0.inner.open(handle)?, requests: 0, is_busy: Arc::default() };
        let channels = &mut self.state().channels;
        if channels.len() == channels.capacity() {
            channels.retain(|channel| channel.strong_count() > 0);
        }
        channels.push(Arc::downgrade(&direct.is_busy));
        Ok(Box::new(SwitchChannel {
            disk: self.clone(),
            handle: handle.clone(),
            direct: Some(direct),
            uncached: Arc::clone(uncached),
            reader: (DIRECT, rc::Weak::new(), 0),
            inbox: Inbox::default(),
        }))
    }
}

impl fmt::Debug for SlowDisk {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("SlowDisk").field(&self.0.inner).finish()
    }
}

struct SwitchChannel {
    disk: SlowDisk,
    handle: Handle,
    /// `None` only during the drop.
    direct: Option<Direct>,
    uncached: Arc<AtomicBool>,
    /// Version of the route, its reader, and the disk's index.
    reader: (u64, rc::Weak<HitReader>, u8),
    /// Requests that do not go straight to the disk.
    inbox: Inbox,
}

/// Channel to the disk itself.
struct Direct {
    channel: Box<dyn Channel>,
    requests: usize,
    is_busy: Arc<AtomicBool>,
}

impl Direct {
    #[inline]
    fn poll(&mut self, completions: &mut Vec<Completion>) {
        let count = self.channel.poll(completions);
        self.end(count);
    }

    #[inline]
    fn end(&mut self, count: usize) {
        self.requests -= count;
        if count > 0 && self.requests == 0 {
            self.is_busy.store(false, Release);
        }
    }
}

impl SwitchChannel {
    fn submit_cached(&mut self, request: Request, version: u64) -> Result<(), Rejected> {
        let mut reader = self.reader.1.upgrade().filter(|_| self.reader.0 == version);
        if reader.is_none() {
            let route = self.disk.state().route.clone();
            match route {
                Route::Direct => return self.submit(request),
                Route::Cache(shared, index) => {
                    self.reader =
                        (version, Rc::downgrade(reader.insert(HitReader::of(&self.handle, &shared))), index);
                }
                Route::Blocked => {}
            }
        }
        let mut call = self.inbox.admit(request)?;
        let request = &mut call.request;
        let block = self.disk.info().block_size();
        match check(self.disk.info(), request).and(reader.ok_or(IoError::DeviceGone)) {
            Ok(reader) => {
                let (offset, len) = match request.operation {
                    Operation::Flush => (0, 0),
                    _ => (block.offset_of(request.lba), block.bytes_of(request.blocks)),
                };
                // A view of the fast disk would change when its slot is reused.
                if request.operation == Operation::Read && matches!(request.payload, Payload::None) {
                    request.payload = self.handle.buffers().take_or_allocate(to_usize(len)).into();
                }
                let (start, is_uncached) = (address(self.reader.2, offset), self.uncached.load(Relaxed));
                reader.submit(call, Access { bytes: start..start + len, is_uncached });
            }
            Err(error) => call.complete(Err(error)),
        }
        Ok(())
    }

    fn poll_inbox(&mut self, completions: &mut Vec<Completion>) {
        for request in self.inbox.take_unserved() {
            match self.submit(request) {
                Ok(()) => self.handle.wake_at(self.handle.now()),
                Err(Rejected(request)) => {
                    self.inbox.admit(request).expect("it was just taken out").hand_back()
                }
            }
        }
        self.inbox.poll(completions);
    }
}

impl Channel for SwitchChannel {
    fn submit(&mut self, request: Request) -> Result<(), Rejected> {
        let mut version = self.disk.0.version.load(SeqCst);
        if let Some(direct) = self.direct.as_mut().filter(|_| version == DIRECT) {
            // A cache sets the route and then reads the flag. So it sees this flag, or we see its route.
            direct.requests += 1;
            if direct.requests == 1 {
                direct.is_busy.store(true, SeqCst);
                version = self.disk.0.version.load(SeqCst);
            }
            if version == DIRECT {
                return direct.channel.submit(request).inspect_err(|_| direct.end(1));
            }
            direct.end(1);
        }
        self.submit_cached(request, version)
    }

    fn poll(&mut self, completions: &mut Vec<Completion>) -> usize {
        let before = completions.len();
        self.direct.iter_mut().for_each(|direct| direct.poll(completions));
        if let Some(poison) = &self.disk.0.poison {
            // A host's write of the pattern fails too, since it could not be read back.
            for completion in &mut completions[before..] {
                if completion.result.is_ok() && poison.is_in_payload(&completion.payload) {
                    completion.result = Err(IoError::Medium);
                }
            }
        }
        if !self.inbox.is_idle() {
            self.poll_inbox(completions);
        }
        completions.len() - before
    }

    fn abort(&mut self, tag: u64) {
        self.direct.iter_mut().for_each(|direct| direct.channel.abort(tag));
    }
}

impl Drop for SwitchChannel {
    /// Leaves a poller behind until the direct requests have ended, because a new cache must wait for them.
    fn drop(&mut self) {
        let Some(mut direct) = self.direct.take().filter(|direct| direct.requests > 0) else { return };
        let own = Rc::new(Cell::new(None));
        let (handle, id) = (self.handle.clone(), Rc::clone(&own));
        own.set(Some(self.handle.add_poller(move || {
            direct.poll(&mut Vec::new());
            if let Some(id) = id.get().filter(|_| direct.requests == 0) {
                handle.remove_poller(id);
            }
            Progress::Idle
        })));
    }
}
