//! Settings of a mirror.

use std::time::Duration;

use crate::span::{CLEAR_EDGE_BYTES, SEGMENT_BYTES_MAX};

/// Timer ticks per deadline. A pause of the target's own process counts as one tick however long it lasts, so
/// no replica is blamed for it.
pub(crate) const DEADLINE_TICKS: u8 = 8;
/// Delay of a timer that shows a pause or a shortage of CPU time in this process.
pub(crate) const PAUSE_MIN: Duration = Duration::from_millis(50);

/// Timeouts and sizes of a mirror.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct MirrorSettings {
    /// Time by which a replica may lag behind another before it is dropped.
    pub deadline: Duration,
    /// Time that a takeover waits for silent replicas, if those that answer are blank: no mirror has served
    /// them.
    pub blank_wait: Duration,
    /// Time without writes after which a dirty mark is cleared, unless its region is hot.
    pub idle: Duration,
    /// Most bytes of hot regions. Beyond that, those that were written longest ago lose their marks.
    pub hot_bytes_max: u64,
    /// Least size of a region in bytes. Rounded up to a power of two, and to 4 KiB.
    pub region_bytes_min: u64,
    /// Bytes that a rebuild locks and copies at a time. Rounded to a multiple of 4 KiB, up to 128 KiB.
    pub segment_bytes: u64,
    /// Bytes that an unmap or a write of zeroes locks and sends at a time. A replica must clear them within
    /// the deadline.
    pub clear_bytes: u64,
}

impl Default for MirrorSettings {
    fn default() -> Self {
        Self {
            deadline: Duration::from_secs(3),
            blank_wait: Duration::from_secs(10),
            idle: Duration::from_secs(5),
            hot_bytes_max: 1 << 40,
            region_bytes_min: 4 << 20,
            segment_bytes: SEGMENT_BYTES_MAX,
            clear_bytes: CLEAR_EDGE_BYTES,
        }
    }
}

impl MirrorSettings {
    /// Settings for a thin or thick volume. Thin replicas clear a range by changing only their extent maps,
    /// while thick ones may have to write all of it.
    #[must_use]
    pub fn for_volume(self, thin: bool) -> Self {
        if thin { Self { clear_bytes: 1 << 30, ..self } } else { self }
    }

    /// Length of one tick of the deadline.
    pub(crate) fn tick(&self) -> Duration {
        (self.deadline / DEADLINE_TICKS.into()).max(Duration::from_millis(1))
    }
}
