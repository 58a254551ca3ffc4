//! vhost-user: a guest's driver over simulated memory, on a simulated disk. The driver and its checks are in
//! [`basalt_vhost::sim`].

use std::path::Path;
use std::sync::Arc;

use basalt_bdev::BlockDevice;
use basalt_clock::Instant;
use basalt_device_uring::{UringDevice, UringOptions};
use basalt_reactor::{DiskOptions, Handle};
use basalt_vhost::sim::{self, Event};
use uuid::Uuid;

use crate::run::{Seed, Tally, Violation};
use crate::{event, limits, trace};

/// Runs the scenario with virtio-blk. A violation is a panic.
pub fn run(seed: Seed) -> Tally {
    tally_of(seed, sim::run)
}

/// Runs it with virtio-scsi.
pub fn run_scsi(seed: Seed) -> Tally {
    tally_of(seed, sim::run_scsi)
}

/// Runs it with live migrations.
pub fn run_migration(seed: Seed) -> Tally {
    tally_of(seed, sim::run_migration)
}

/// Runs it with virtio-blk and I/O limits.
///
/// # Errors
/// No request was throttled.
pub fn run_limited(seed: Seed) -> Result<Tally, Violation> {
    limits::expect_waits(tally_of(seed, |seed, open, observe| {
        sim::run(seed, Box::new(move |handle| limits::limited(handle, open(handle))), observe);
    }))
}

/// Runs it with virtio-scsi and I/O limits.
///
/// # Errors
/// No request was throttled.
pub fn run_limited_scsi(seed: Seed) -> Result<Tally, Violation> {
    limits::expect_waits(tally_of(seed, |seed, open, observe| {
        sim::run_scsi(seed, Box::new(move |handle| limits::limited(handle, open(handle))), observe);
    }))
}

fn tally_of(seed: Seed, run: impl FnOnce(u64, sim::DeviceOpener, &mut dyn FnMut(Instant, Event))) -> Tally {
    let mut tally = Tally::default();
    run(seed.0, Box::new(open), &mut |now, step| {
        trace::set_now(now);
        event!("{step:?}");
        tally.simulated = now.since(Instant::ORIGIN);
        match step {
            Event::Completed(_) => tally.operations += 1,
            Event::Fault(kind) => tally.fault(kind, 1),
        }
    });
    tally
}

fn open(handle: &Handle) -> Arc<dyn BlockDevice> {
    let disk = DiskOptions { create_with_length: Some(sim::DISK_BYTES), ..DiskOptions::default() };
    let options = UringOptions { name: "disk".to_owned(), uuid: Uuid::nil(), block_size: None, disk };
    Arc::new(UringDevice::open(handle, Path::new(sim::DISK_PATH), &options).expect("the disk opens"))
}
