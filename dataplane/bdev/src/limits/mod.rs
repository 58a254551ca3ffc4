//! I/O limits (docs/internals/io-limits.md).
//!
//! A [`Limiter`] holds the token buckets of one volume, and is shared by all reactors. Each queue of a target
//! has a [`Throttle`], which draws tokens in small batches and holds the requests that wait. Targets
//! throttle, and not devices, because a request that reaches a device already has its buffer.

mod holds;
mod limiter;
mod order;
#[cfg(test)]
mod tests;
mod throttle;

use std::sync::Arc;
use std::sync::atomic::AtomicBool;

use basalt_ids::Epoch;
use basalt_reactor::Handle;

pub use self::holds::WriteHolds;
pub use self::limiter::{LimitCounts, Limiter, Rates};
pub use self::throttle::{Cost, Throttle, WindowedThrottle};
use crate::device::{BlockDevice, Channel, DeviceInfo, EpochError, OpenError};
use crate::device_stats::DeviceStats;

/// Device that has a [`BlockDevice::limiter`]. Its channels are those of the device below.
#[derive(Debug)]
pub struct LimitedDevice {
    device: Arc<dyn BlockDevice>,
    limiter: Arc<Limiter>,
}

impl LimitedDevice {
    /// Attaches a limiter to a device.
    #[must_use]
    pub fn new(device: Arc<dyn BlockDevice>, limiter: Arc<Limiter>) -> Self {
        Self { device, limiter }
    }
}

impl BlockDevice for LimitedDevice {
    fn info(&self) -> &DeviceInfo {
        self.device.info()
    }

    fn device_stats(&self) -> DeviceStats {
        self.device.device_stats()
    }

    fn limiter(&self) -> Option<&Arc<Limiter>> {
        Some(&self.limiter)
    }

    fn check_epoch(&self, epoch: Epoch) -> Result<(), EpochError> {
        self.device.check_epoch(epoch)
    }

    fn open(&self, handle: &Handle) -> Result<Box<dyn Channel>, OpenError> {
        self.device.open(handle)
    }

    fn open_with_hint(
        &self,
        handle: &Handle,
        uncached: &Arc<AtomicBool>,
    ) -> Result<Box<dyn Channel>, OpenError> {
        self.device.open_with_hint(handle, uncached)
    }

    fn open_at(&self, handle: &Handle, epoch: Epoch) -> Result<Box<dyn Channel>, OpenError> {
        self.device.open_at(handle, epoch)
    }
}
