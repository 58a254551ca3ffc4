//! Layers: code that sees each request to a device on its way down, and each completion on its way up
//! (docs/internals/layers.md).
//!
//! A [`Layer`] is shared by all reactors and gives each channel a [`Filter`]. The forwarding channel does
//! what all layers have in common: it maps tags, holds the filter's state for each request, and passes aborts
//! on. It is generic over the filter, so a layer costs one virtual call per submission and one per poll.
//!
//! A [`LayeredDevice`] has one top layer for its whole life, and may have [`LowerLayers`] that change while
//! it serves. After a change, each channel rejects new requests until its earlier ones have completed. It
//! then exchanges its filters and keeps its channel to the device, so the exchange cannot fail, and every
//! request returns through the filters that it went down through.

use std::any::Any;
use std::fmt;
use std::mem;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use basalt_ids::Epoch;
use basalt_reactor::Handle;
use slab::Slab;

use crate::device::{BlockDevice, Channel, DeviceInfo, EpochError, OpenError};
use crate::device_stats::DeviceStats;
use crate::limits::Limiter;
use crate::request::{Completion, Rejected, Request};

/// Shared part of a layer. A layer does not change the properties of the device below it.
pub trait Layer: Send + Sync + fmt::Debug + 'static {
    /// Part of the layer that belongs to one channel.
    type Filter: Filter;

    /// Makes the filter for a channel on the reactor of `handle`.
    fn filter(&self, handle: &Handle, device: &DeviceInfo) -> Self::Filter;

    /// Adds the layer's own statistics to those from below.
    fn device_stats(&self, below: DeviceStats) -> DeviceStats {
        below
    }
}

/// Part of a layer that belongs to one channel. Its methods run for every request, so they must not block,
/// lock or allocate. They must leave the tag alone.
pub trait Filter: 'static {
    /// State that the channel holds for the filter while a request is in flight.
    type State;

    /// Inspects or changes a request on its way down.
    fn submit(&mut self, request: &mut Request) -> Self::State;

    /// Inspects or changes a completion on its way up.
    fn complete(&mut self, state: Self::State, completion: &mut Completion);

    /// Undoes [`Filter::submit`] for a request that the queue below had no room for. The consumer will submit
    /// it again.
    fn rejected(&mut self, state: Self::State, request: &mut Request);
}

/// Layer that does nothing. It is the top layer where all others may come and go.
#[derive(Clone, Copy, Debug)]
pub struct PassThrough;

impl Layer for PassThrough {
    type Filter = Self;

    fn filter(&self, _: &Handle, _: &DeviceInfo) -> Self {
        Self
    }
}

impl Filter for PassThrough {
    type State = ();

    fn submit(&mut self, _: &mut Request) {}

    fn complete(&mut self, (): (), _: &mut Completion) {}

    fn rejected(&mut self, (): (), _: &mut Request) {}
}

/// [`Layer`] of any type, for lists of layers. Every layer implements it, and [`Any`] leads back to its type.
pub trait AnyLayer: Any + Send + Sync + fmt::Debug {
    /// Puts the layer on a channel.
    #[doc(hidden)]
    fn wrap(&self, below: Chain, handle: &Handle, device: &DeviceInfo, watch: Option<Watch>) -> Chain;

    /// Calls [`Layer::device_stats`].
    #[doc(hidden)]
    fn add_stats(&self, below: DeviceStats) -> DeviceStats;
}

impl<L: Layer> AnyLayer for L {
    fn wrap(&self, below: Chain, handle: &Handle, device: &DeviceInfo, watch: Option<Watch>) -> Chain {
        let channel = ForwardingChannel { below, filter: self.filter(handle, device), slots: Slab::new() };
        Chain(match watch {
            None => Link::Layer(Box::new(channel)),
            Some(watch) => Link::Device(Box::new(TopChannel { channel, watch })),
        })
    }

    fn add_stats(&self, below: DeviceStats) -> DeviceStats {
        self.device_stats(below)
    }
}

/// Exchangeable layers below the top layer of one or several devices, from top to bottom.
#[derive(Debug, Default)]
pub struct LowerLayers {
    /// Number of changes. Channels load it for each request, and lock only when it has changed.
    version: AtomicU64,
    layers: Mutex<Vec<Arc<dyn AnyLayer>>>,
}

impl LowerLayers {
    /// Replaces the layers. Requests that are submitted after this call pass through the new ones. The same
    /// layers again disturb no channel.
    pub fn set(&self, layers: Vec<Arc<dyn AnyLayer>>) {
        let mut current = self.lock();
        if current.len() != layers.len() || current.iter().zip(&layers).any(|(a, b)| !Arc::ptr_eq(a, b)) {
            *current = layers;
            self.version.fetch_add(1, Ordering::Relaxed);
        }
    }

    /// Puts the current layers on a device's channel, and returns their version.
    fn wrap(&self, channel: Box<dyn Channel>, handle: &Handle, device: &DeviceInfo) -> (Chain, u64) {
        let layers = self.lock();
        let bottom = Chain(Link::Device(channel));
        let chain = layers.iter().rfold(bottom, |below, layer| layer.wrap(below, handle, device, None));
        (chain, self.version.load(Ordering::Relaxed))
    }

    fn lock(&self) -> MutexGuard<'_, Vec<Arc<dyn AnyLayer>>> {
        self.layers.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Device with layers on it.
#[derive(Debug)]
pub struct LayeredDevice<L: AnyLayer + ?Sized> {
    device: Arc<dyn BlockDevice>,
    top: Arc<L>,
    lower: Option<Arc<LowerLayers>>,
}

impl<L: AnyLayer + ?Sized> LayeredDevice<L> {
    /// Puts one layer on a device.
    #[must_use]
    pub fn new(device: Arc<dyn BlockDevice>, top: Arc<L>) -> Self {
        Self { device, top, lower: None }
    }

    /// Adds exchangeable layers between the top layer and the device.
    #[must_use]
    pub fn with_lower(self, lower: Arc<LowerLayers>) -> Self {
        Self { lower: Some(lower), ..self }
    }

    fn wrap(&self, channel: Box<dyn Channel>, handle: &Handle) -> Box<dyn Channel> {
        let info = self.device.info();
        let (below, watch) = match self.lower.clone() {
            None => (Chain(Link::Device(channel)), None),
            Some(lower) => {
                let (below, version) = lower.wrap(channel, handle, info);
                let (handle, device) = (handle.clone(), Arc::clone(&self.device));
                (below, Some(Watch { lower, version, handle, device }))
            }
        };
        match self.top.wrap(below, handle, info, watch).0 {
            Link::Device(channel) => channel,
            Link::Layer(channel) => channel,
        }
    }
}

impl<L: AnyLayer + ?Sized> BlockDevice for LayeredDevice<L> {
    fn info(&self) -> &DeviceInfo {
        self.device.info()
    }

    fn device_stats(&self) -> DeviceStats {
        let lower = self.lower.as_ref().map(|lower| lower.lock().clone()).unwrap_or_default();
        self.top
            .add_stats(lower.iter().rfold(self.device.device_stats(), |below, layer| layer.add_stats(below)))
    }

    fn limiter(&self) -> Option<&Arc<Limiter>> {
        self.device.limiter()
    }

    fn check_epoch(&self, epoch: Epoch) -> Result<(), EpochError> {
        self.device.check_epoch(epoch)
    }

    fn open(&self, handle: &Handle) -> Result<Box<dyn Channel>, OpenError> {
        Ok(self.wrap(self.device.open(handle)?, handle))
    }

    fn open_at(&self, handle: &Handle, epoch: Epoch) -> Result<Box<dyn Channel>, OpenError> {
        Ok(self.wrap(self.device.open_at(handle, epoch)?, handle))
    }
}

/// Channel to a device, with any number of layers on it.
#[doc(hidden)]
pub struct Chain(Link);

enum Link {
    /// Channel that is never taken apart.
    Device(Box<dyn Channel>),
    Layer(Box<dyn LayerChannel>),
}

impl Chain {
    #[inline]
    fn channel(&mut self) -> &mut dyn Channel {
        match &mut self.0 {
            Link::Device(channel) => &mut **channel,
            Link::Layer(channel) => &mut **channel,
        }
    }

    /// Drops the filters, and returns the channel to the device.
    fn into_device(self) -> Box<dyn Channel> {
        match self.0 {
            Link::Device(channel) => channel,
            Link::Layer(channel) => channel.into_below().into_device(),
        }
    }
}

trait LayerChannel: Channel {
    fn into_below(self: Box<Self>) -> Chain;
}

/// Channel that passes requests through a filter to the channel below.
struct ForwardingChannel<F: Filter> {
    below: Chain,
    filter: F,
    /// Consumer's tag and filter's state of each request in flight. The key is the tag that the channel below
    /// sees, and the queue below bounds the number.
    slots: Slab<(u64, F::State)>,
}

impl<F: Filter> LayerChannel for ForwardingChannel<F> {
    fn into_below(self: Box<Self>) -> Chain {
        self.below
    }
}

impl<F: Filter> Channel for ForwardingChannel<F> {
    #[inline]
    fn submit(&mut self, mut request: Request) -> Result<(), Rejected> {
        let slot = self.slots.insert((request.tag, self.filter.submit(&mut request)));
        request.tag = slot as u64;
        self.below.channel().submit(request).map_err(|Rejected(mut request)| {
            let (tag, state) = self.slots.remove(slot);
            request.tag = tag;
            self.filter.rejected(state, &mut request);
            Rejected(request)
        })
    }

    #[inline]
    fn poll(&mut self, completions: &mut Vec<Completion>) -> usize {
        let before = completions.len();
        let count = self.below.channel().poll(completions);
        for completion in &mut completions[before..] {
            let slot = usize::try_from(completion.tag).ok().and_then(|slot| self.slots.try_remove(slot));
            let Some((tag, state)) = slot else { panic!("the device below completed an unknown tag") };
            completion.tag = tag;
            self.filter.complete(state, completion);
        }
        count
    }

    fn abort(&mut self, tag: u64) {
        for (slot, _) in self.slots.iter().filter(|(_, (own, _))| *own == tag) {
            self.below.channel().abort(slot as u64);
        }
    }
}

/// Version of the lower layers that a channel uses, and all that it needs to exchange them.
#[doc(hidden)]
pub struct Watch {
    lower: Arc<LowerLayers>,
    version: u64,
    handle: Handle,
    device: Arc<dyn BlockDevice>,
}

/// Forwarding channel of a top layer that has exchangeable layers below it.
struct TopChannel<F: Filter> {
    channel: ForwardingChannel<F>,
    watch: Watch,
}

impl<F: Filter> TopChannel<F> {
    #[cold]
    fn exchange_layers(&mut self) {
        let Watch { lower, version, handle, device } = &mut self.watch;
        let old = mem::replace(&mut self.channel.below, Chain(Link::Device(Box::new(Detached))));
        (self.channel.below, *version) = lower.wrap(old.into_device(), handle, device.info());
    }
}

impl<F: Filter> Channel for TopChannel<F> {
    fn submit(&mut self, request: Request) -> Result<(), Rejected> {
        // Relaxed is enough: the lock that the exchange takes orders the list itself.
        if self.watch.lower.version.load(Ordering::Relaxed) != self.watch.version {
            if !self.channel.slots.is_empty() {
                return Err(Rejected(request));
            }
            self.exchange_layers();
        }
        self.channel.submit(request)
    }

    fn poll(&mut self, completions: &mut Vec<Completion>) -> usize {
        self.channel.poll(completions)
    }

    fn abort(&mut self, tag: u64) {
        self.channel.abort(tag);
    }
}

/// Placeholder for the channel below during an exchange.
struct Detached;

impl Channel for Detached {
    fn submit(&mut self, request: Request) -> Result<(), Rejected> {
        Err(Rejected(request))
    }

    fn poll(&mut self, _: &mut Vec<Completion>) -> usize {
        0
    }
}

impl fmt::Debug for Chain {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Chain").finish_non_exhaustive()
    }
}

impl fmt::Debug for Watch {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Watch").field("version", &self.version).finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests {
    use basalt_reactor::sim::{World, WorldOptions};
    use basalt_reactor::{Reactor, ReactorOptions};
    use uuid::Uuid;

    use super::*;
    use crate::error::IoError;
    use crate::units::{BlockCount, BlockSize, Lba};

    type Log = Arc<Mutex<Vec<String>>>;

    /// Device whose queue holds two requests.
    #[derive(Debug)]
    struct Device(DeviceInfo, Log);

    struct Queue(Vec<Completion>, Log);

    impl BlockDevice for Device {
        fn info(&self) -> &DeviceInfo {
            &self.0
        }

        fn open(&self, _: &Handle) -> Result<Box<dyn Channel>, OpenError> {
            self.1.lock().unwrap().push("open".into());
            Ok(Box::new(Queue(Vec::new(), Arc::clone(&self.1))))
        }
    }

    impl Channel for Queue {
        fn submit(&mut self, request: Request) -> Result<(), Rejected> {
            if self.0.len() == 2 {
                return Err(Rejected(request));
            }
            self.1.lock().unwrap().push(format!("block {}", request.lba.0));
            self.0.push(request.complete(Ok(())));
            Ok(())
        }

        fn poll(&mut self, completions: &mut Vec<Completion>) -> usize {
            let count = self.0.len();
            completions.append(&mut self.0);
            count
        }

        fn abort(&mut self, tag: u64) {
            self.0
                .iter_mut()
                .filter(|done| done.tag == tag)
                .for_each(|done| done.result = Err(IoError::Aborted));
        }
    }

    /// Layer that adds a number to each address.
    #[derive(Clone, Debug)]
    struct Shift(u64, Log);

    impl Layer for Shift {
        type Filter = Self;

        fn filter(&self, _: &Handle, _: &DeviceInfo) -> Self {
            self.clone()
        }
    }

    impl Filter for Shift {
        type State = Lba;

        fn submit(&mut self, request: &mut Request) -> Lba {
            let shifted = Lba(request.lba.0 + self.0);
            mem::replace(&mut request.lba, shifted)
        }

        fn complete(&mut self, lba: Lba, _: &mut Completion) {
            self.1.lock().unwrap().push(format!("{} + {}", lba.0, self.0));
        }

        fn rejected(&mut self, lba: Lba, request: &mut Request) {
            request.lba = lba;
        }
    }

    fn run(test: impl FnOnce(&mut dyn Channel, &LowerLayers, &Log)) {
        let world = World::new(1, WorldOptions::default());
        let driver = world.driver(world.add_node([10, 0, 0, 1].into()));
        let reactor = Reactor::new(Box::new(driver), &ReactorOptions::default());
        let (log, lower) = (Log::default(), Arc::<LowerLayers>::default());
        let info = DeviceInfo::new("test", Uuid::nil(), BlockSize::B512, BlockCount(1000));
        let device = LayeredDevice::new(Arc::new(Device(info, log.clone())), Arc::new(Shift(1, log.clone())));
        test(&mut *device.with_lower(Arc::clone(&lower)).open(&reactor.handle()).unwrap(), &lower, &log);
    }

    fn request(tag: u64) -> Request {
        Request::unmap(tag, Lba(0), BlockCount(1))
    }

    fn completed(channel: &mut dyn Channel) -> Vec<(u64, Result<(), IoError>)> {
        let mut completions = Vec::new();
        channel.poll(&mut completions);
        completions.iter().map(|done| (done.tag, done.result)).collect()
    }

    #[test]
    fn tags_aborts_and_rejected_requests_pass_through_all_layers() {
        run(|channel, lower, log| {
            lower.set(vec![Arc::new(Shift(10, log.clone()))]);
            channel.submit(request(70)).unwrap();
            channel.submit(request(80)).unwrap();
            let Rejected(back) = channel.submit(request(90)).unwrap_err();
            assert_eq!((back.tag, back.lba), (90, Lba(0)));
            channel.abort(80);
            assert_eq!(completed(channel), [(70, Ok(())), (80, Err(IoError::Aborted))]);
        });
    }

    #[test]
    fn layers_are_exchanged_between_requests_on_the_same_channel_to_the_device() {
        run(|channel, lower, log| {
            let layers: Vec<Arc<dyn AnyLayer>> =
                vec![Arc::new(Shift(10, log.clone())), Arc::new(Shift(100, log.clone()))];
            lower.set(layers.clone());
            channel.submit(request(1)).unwrap();
            lower.set(Vec::new());
            assert!(channel.submit(request(2)).is_err(), "the first request is still in flight");
            assert_eq!(completed(channel), [(1, Ok(()))]);
            channel.submit(request(2)).unwrap();
            assert_eq!(completed(channel), [(2, Ok(()))]);
            let expected = ["open", "block 111", "11 + 100", "1 + 10", "0 + 1", "block 1", "0 + 1"];
            assert_eq!(*log.lock().unwrap(), expected);

            lower.set(layers.clone());
            channel.submit(request(3)).unwrap();
            lower.set(layers);
            assert!(channel.submit(request(4)).is_ok(), "the same layers need no exchange");
        });
    }
}
