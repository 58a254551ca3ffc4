//! Ways in which real controllers depart from what emulators do.

use std::time::Duration;

/// Quirk of a simulated controller.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Quirk {
    /// The registers read as all ones for a while after it is enabled or disabled.
    SilentInReset,
    /// The controller takes longer to become ready than CAP.TO says, as its CRTO announces.
    SlowToBeReady,
    /// The controller must not be configured soon after it is opened.
    FragileAtStart,
    /// The status must not be read soon after it is disabled.
    FragileInReset,
    /// Write Zeroes succeeds and does nothing.
    BrokenWriteZeroes,
    /// The controller offers SGLs, and must get none.
    BrokenSgls,
    /// The controller loses data with more than one command at a time.
    OneCommand,
}

impl Quirk {
    /// All quirks that the driver works around.
    pub const ALL: [Self; 6] = [
        Self::SilentInReset,
        Self::SlowToBeReady,
        Self::FragileAtStart,
        Self::FragileInReset,
        Self::BrokenWriteZeroes,
        Self::BrokenSgls,
    ];
    pub(super) const SILENCE: Duration = Duration::from_millis(400);
    pub(super) const FRAGILITY: Duration = Duration::from_secs(2);
    pub(super) const SLOW_START_SECONDS: u32 = 5;

    /// Vendor and device id of a real model with this quirk, as configuration space has them. Any model may
    /// have the first two quirks.
    pub(super) fn pci_ids(self) -> u32 {
        match self {
            Self::SilentInReset | Self::SlowToBeReady => 0,
            Self::FragileAtStart => 0x0953_8086,
            Self::FragileInReset => 0xa821_144d,
            Self::BrokenWriteZeroes => 0x1504_1c5c,
            Self::BrokenSgls => 0x0001_19e5,
            Self::OneCommand => 0x2001_106b,
        }
    }
}
