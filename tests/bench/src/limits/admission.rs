//! Timing of the limiter alone, on one reactor.

use std::hint::black_box;
use std::sync::Arc;
use std::time::Instant;

use basalt_bdev::{Cost, Limiter, Rates, Throttle};
use basalt_reactor::Handle;

/// Requests of one run. The reactor's clock stands still, so the burst must cover them all.
const REQUESTS: u32 = 2_000_000;

/// Names of the cases, and their IOPS. The lower a limit is, the fewer requests share a batch of tokens.
pub(crate) const CASES: [(&str, u64); 4] = [
    ("admission without limits", 0),
    ("admission below limits of 1,000,000 IOPS and 10 GB/s", 1_000_000),
    ("admission below limits of 100,000 IOPS and 1 GB/s", 100_000),
    ("admission below limits of 1,000 IOPS and 10 MB/s", 1_000),
];

/// Returns the nanoseconds that a read of 4 KiB takes to be admitted, or `None` if one was throttled.
pub(crate) fn nanoseconds(handle: &Handle, iops: u64) -> Option<f64> {
    let limiter = Arc::new(Limiter::default());
    limiter.set(
        handle.now(),
        Rates { iops: [iops, 0, 0], bandwidth: [iops * 10_000, 0, 0], burst_seconds: 3600 },
    );
    let mut throttle = Throttle::new(handle, &limiter);
    let began = Instant::now();
    let are_admitted = (0..REQUESTS).all(|_| black_box(&mut throttle).admit(Cost::read(black_box(4096))));
    are_admitted.then(|| began.elapsed().as_secs_f64() * 1e9 / f64::from(REQUESTS))
}
