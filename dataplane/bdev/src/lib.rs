//! Block devices: the interface between targets and storage.
//!
//! This page is the consumer's view. A [`BlockDevice`] is shared between reactors; [`BlockDevice::open`]
//! gives one reactor's [`Channel`], a queue pair: requests go in, completions come out, nothing blocks and
//! nothing is called back. [`AsyncChannel`] adapts a channel to futures. To implement a device, begin reading
//! at [`provider`]; to implement a layer on top of devices, at [`Layer`].
//!
//! Guarantees of every device:
//! * A request that was accepted by [`Channel::submit`] completes exactly once, with its tag and its memory,
//!   in any order with respect to others. Overlapping requests that are in flight together are not ordered:
//!   consumers order them by waiting.
//! * A write is durable once a flush that was submitted after its completion has completed, or, with FUA,
//!   once it has completed itself. On devices without a volatile write cache every completed write is
//!   durable.
//! * After a crash, each atomic write unit of a write that was not durable holds the old or the new data.
//! * Unmapped blocks read as zeroes unless the device says otherwise.

mod async_channel;
mod condition;
#[cfg(feature = "testing")]
pub mod conformance;
mod device;
mod device_channels;
mod device_stats;
mod error;
mod faults;
mod histogram;
mod io_stats;
mod layer;
mod limits;
pub mod load;
mod metered;
pub mod provider;
pub mod relay;
mod request;
mod swap_lock;
mod units;
mod write_cache;
mod zeroing;

pub use async_channel::AsyncChannel;
pub use condition::Condition;
pub use device::{BlockDevice, Capabilities, Channel, DeviceInfo, DeviceState, EpochError, OpenError};
pub use device_channels::{ChannelId, DeviceChannels, SubmitError};
pub use device_stats::{DeviceStats, Work};
pub use error::IoError;
pub use faults::{DeviceFaults, FaultCounts};
pub use histogram::{HistogramSnapshot, LatencyHistogram};
pub use io_stats::{IoSnapshot, IoStats, MeteredKind};
pub use layer::{AnyLayer, Filter, Layer, LayeredDevice, LowerLayers, PassThrough};
pub use limits::{Cost, LimitCounts, LimitedDevice, Limiter, Rates, Throttle, WindowedThrottle, WriteHolds};
pub use metered::{MeterFilter, MeteredDevice};
pub use request::{Completion, Operation, Rejected, Request};
pub use units::{BlockCount, BlockSize, Lba};
pub use write_cache::{FlushGeneration, WriteCache};
pub use zeroing::zero_range;
