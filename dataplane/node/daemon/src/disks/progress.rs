//! Progress of a wipe, in words.

use std::time::{Duration, Instant};

/// Least time between two reports.
const INTERVAL: Duration = Duration::from_secs(2);

/// Returns a receiver of the bytes that are zeroed so far. It passes words to `report` from time to time.
pub(crate) fn zeroing(total_bytes: u64, mut report: impl FnMut(&str)) -> impl FnMut(u64) {
    let mut due = Instant::now() + INTERVAL;
    move |done| {
        if Instant::now() >= due {
            due = Instant::now() + INTERVAL;
            let percent = done / total_bytes.div_ceil(100);
            report(&format!("zeroed {} of {} MiB ({percent} %)", done >> 20, total_bytes >> 20));
        }
    }
}
