//! Scenario `limits`: a volume with I/O limits behind an NVMe/TCP target with two reactors. Each check has a
//! target of its own, and a violation is a panic.

mod fences;
mod holds;
mod rates;
mod retries;
mod rig;

use self::fences::Fence;
use self::rig::Rig;
use crate::control::invariants::broken;
use crate::event;
use crate::run::{FAULTS_MIN, Seed, Tally, Violation};
use basalt_bdev::{BlockDevice, LimitedDevice, Limiter, Rates};
use basalt_clock::{SeededRandom, fault};
use basalt_reactor::Handle;
use std::sync::Arc;

/// Returns true if the mark or planted bug of this name belongs to this scenario.
pub fn owns(name: &str) -> bool {
    name.starts_with("limit-")
}

/// Runs the scenario. Seeds take the six limits in turn.
pub fn run(seed: Seed) -> Tally {
    let (mut random, mut tally) = (SeededRandom::new(seed.0 ^ 0x11_3175), Tally::default());
    let limit = rates::Limit::of(seed);
    event!("{limit:?}");
    for check in [rates::follows_changes, rates::saves_up_a_burst, rates::spares_others] {
        let mut rig = Rig::new(&mut random);
        check(&mut rig, limit);
        rig.finish(&mut tally);
    }
    while tally.faults_total() < FAULTS_MIN {
        for (name, fence) in Fence::ALL {
            let mut rig = Rig::new(&mut random);
            fence.stops_waiting_writes(&mut rig);
            rig.finish(&mut tally);
            tally.fault(name, 1);
        }
    }
    let mut rig = Rig::new(&mut random);
    retries::keeps_newer_data(&mut rig);
    rig.finish(&mut tally);
    let mut rig = Rig::new(&mut random);
    holds::give_snapshots_one_moment(&mut rig);
    rig.finish(&mut tally);
    tally
}

/// Gives the device of another scenario limits that are far below its load.
pub(crate) fn limited(handle: &Handle, device: Arc<dyn BlockDevice>) -> Arc<dyn BlockDevice> {
    let limiter = Arc::new(Limiter::default());
    limiter.set(
        handle.precise_now(),
        Rates { iops: [300, 0, 150], bandwidth: [10 << 20, 0, 0], burst_seconds: 0 },
    );
    Arc::new(LimitedDevice::new(device, limiter))
}

/// Checks that the limits of another scenario had an effect.
pub(crate) fn expect_waits(tally: Tally) -> Result<Tally, Violation> {
    match fault::times_reached("limit-request-waits") {
        0 => Err(broken("limits throttle", format!("none of {} requests has waited", tally.operations))),
        _ => Ok(tally),
    }
}
