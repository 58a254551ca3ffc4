//! A cache on model disks, and a reactor with simulated time.

use std::cell::Cell;
use std::net::Ipv4Addr;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result, bail};
use basalt_bdev::{AsyncChannel, BlockCount, BlockDevice, Lba};
use basalt_cache::{Anchor, Cache, FastDisk, Label, Mode, Settings, Setup, SlowDisk, Stats, Stored};
use basalt_desired::DesiredCache;
use basalt_dma::Buffer;
use basalt_reactor::sim::{World, WorldOptions};
use basalt_reactor::{Handle, Progress, Reactor, ReactorOptions};

use super::disk::{BLOCK_BYTES, ModelDisk};

pub(super) const DEFAULTS: Settings = Settings {
    mode: Mode::WriteThrough,
    sequential_cutoff: DesiredCache::SEQUENTIAL_CUTOFF_DEFAULT,
    dirty_limit_percent: DesiredCache::DIRTY_LIMIT_DEFAULT,
};
/// Time in which a cache appends its waiting lines, stores its label, or closes.
pub(super) const SETTLE: Duration = Duration::from_millis(1200);
/// Simulated time after which a measurement fails.
const SIMULATED_MAX: Duration = Duration::from_secs(7200);

/// Slow disk with its cache.
pub(super) struct Cached {
    pub(super) cache: Cache,
    pub(super) disk: SlowDisk,
    pub(super) channel: AsyncChannel,
    anchor: Rc<MemoryAnchor>,
    handle: Handle,
}

impl Cached {
    /// Makes an empty cache. In write-back, a first write sets the label that later ones need.
    pub(super) async fn create(
        handle: Handle,
        fast: ModelDisk,
        slow_bytes: u64,
        settings: Settings,
    ) -> Result<Self> {
        let cached = Self::start(handle, fast, slow_bytes, settings, None).await?;
        if settings.mode == Mode::WriteBack {
            cached.channel.write(Lba(0), BlockCount(1), Buffer::zeroed(4096), true).await?;
            cached.handle.sleep(SETTLE).await;
        }
        Ok(cached)
    }

    /// Opens the cache of `label`, or makes one.
    pub(super) async fn start(
        handle: Handle,
        fast: ModelDisk,
        slow_bytes: u64,
        settings: Settings,
        label: Option<Label>,
    ) -> Result<Self> {
        let disk = SlowDisk::new(Arc::new(ModelDisk::slow(slow_bytes)));
        let anchor = Rc::new(MemoryAnchor(Cell::new(label)));
        let fast = vec![FastDisk { name: "fast".into(), device: Arc::new(fast) }];
        let setup = Setup { fast, slow: vec![(0, disk.clone())], anchor: anchor.clone(), settings };
        let cache = match label {
            Some(label) => Cache::open(&handle, setup, label).await?.context("the cache was given up")?,
            None => Cache::create(&handle, setup, [1; 16]).await?,
        };
        let channel = AsyncChannel::new(&handle, disk.open(&handle)?);
        Ok(Self { cache, disk, channel, anchor, handle })
    }

    pub(super) fn label(&self) -> Option<Label> {
        self.anchor.0.get()
    }

    pub(super) fn stats(&self) -> Result<Stats> {
        self.cache.meter().stats().with_context(|| format!("the cache has ended: {:?}", self.cache.state()))
    }

    /// Reads, and returns true if the slow disk was not needed. No other read may be under way.
    pub(super) async fn read(&self, offset: u64, bytes: u64) -> Result<bool> {
        let misses = self.stats()?.read_misses;
        let buffer = self.handle.buffers().take_or_allocate(bytes.try_into()?);
        self.channel.read(Lba(offset / BLOCK_BYTES), BlockCount(bytes / BLOCK_BYTES), buffer).await?;
        Ok(self.stats()?.read_misses == misses)
    }

    /// Reads the first bytes of the disk in order, and waits until they are in the log.
    pub(super) async fn fill(&self, bytes: u64) -> Result<()> {
        for offset in (0..bytes).step_by(64 << 10) {
            self.read(offset, 64 << 10).await?;
        }
        self.handle.sleep(SETTLE).await;
        Ok(())
    }
}

/// Runs a future on a reactor whose clock skips all waits.
pub(super) fn simulate<T: 'static, F: Future<Output = Result<T>> + 'static>(
    body: impl FnOnce(Handle) -> F,
) -> Result<T> {
    let world = World::new(1, WorldOptions::default());
    let driver = world.driver(world.add_node(Ipv4Addr::LOCALHOST.into()));
    let mut reactor = Reactor::new(Box::new(driver), &ReactorOptions::default());
    let (mut task, end) = (reactor.handle().spawn(body(reactor.handle())), world.now() + SIMULATED_MAX);
    while world.now() < end {
        let turn = reactor.turn();
        if let Some(output) = task.take_output() {
            return output;
        }
        if turn.progress == Progress::Idle {
            world.advance_to(turn.next_timer.unwrap_or(world.now() + SETTLE).max(world.now()));
        }
    }
    bail!("the measurement has not ended after {SIMULATED_MAX:?} of simulated time")
}

struct MemoryAnchor(Cell<Option<Label>>);

impl Anchor for MemoryAnchor {
    fn store(&self, label: Option<Label>) -> Stored<'_> {
        self.0.set(label);
        Box::pin(async { Ok(()) })
    }
}
