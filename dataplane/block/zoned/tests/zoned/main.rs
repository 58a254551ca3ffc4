//! The translation layer on a simulated zoned disk.
#![allow(clippy::unwrap_used, reason = "a test may panic")]

mod amplification;
mod contract;
mod crashes;
mod faults;
mod sim;
#[path = "../../../lvol/tests/integration/support/mod.rs"]
mod support;
mod unreadable;

use std::rc::Rc;
use std::sync::Arc;

use basalt_bdev::BlockDevice;
use basalt_clock::{Random, SeededRandom};
use basalt_reactor::Handle;
use basalt_zoned::{Options, TranslatedDisk, ZonedError};

const BLOCK: usize = 4096;

async fn open(handle: &Handle, disk: &sim::SimDisk) -> Result<Arc<TranslatedDisk>, ZonedError> {
    TranslatedDisk::open(handle, Rc::new(disk.clone()), Options::default()).await
}

fn blocks_of(device: &dyn BlockDevice) -> usize {
    usize::try_from(device.info().blocks().0).unwrap()
}

fn at(block: usize) -> u64 {
    (block * BLOCK) as u64
}

fn below(random: &mut SeededRandom, limit: usize) -> usize {
    usize::try_from(random.below(limit as u64)).unwrap()
}
