//! Block devices without hardware: RAM, null, and layers that delay, fail or record.
//!
//! Owns [`RamDevice`] and [`NullDevice`]. The feature `testing` adds the layers `DelayDevice`,
//! `FaultyDevice`, `PlainDevice` and `RecordingDevice` over any device, and `ImageDevice` with `Crashes` for
//! images that a power failure leaves. Knows no files. Begin reading at [`RamDevice`].

#[cfg(feature = "testing")]
mod delay;
#[cfg(feature = "testing")]
mod faulty;
#[cfg(feature = "testing")]
mod image;
mod immediate;
mod null;
#[cfg(feature = "testing")]
mod plain;
mod ram;
#[cfg(feature = "testing")]
mod recording;
mod swap_lock;

#[cfg(feature = "testing")]
pub use delay::{DelayDevice, Delays};
#[cfg(feature = "testing")]
pub use faulty::{Fault, Faults, FaultyDevice, OperationKind};
#[cfg(feature = "testing")]
pub use image::ImageDevice;
pub use null::NullDevice;
#[cfg(feature = "testing")]
pub use plain::PlainDevice;
pub use ram::{RamDevice, RamError};
#[cfg(feature = "testing")]
pub use recording::{CrashState, Crashes, Recording, RecordingDevice};
