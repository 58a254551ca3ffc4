//! The NVMe driver against a simulated controller. Load, faults and checks are in the driver's crate; a
//! violation is a panic.

use basalt_device_nvme::sim::scenario;

use crate::event;
use crate::run::{Seed, Tally, Violation};

/// Runs one seed.
pub fn run(seed: Seed) -> Result<Tally, Violation> {
    let report = scenario::run(seed.0);
    event!("{report:?}");
    Ok(Tally {
        operations: report.requests,
        faults: report.faults,
        simulated: report.simulated,
        ..Tally::default()
    })
}
