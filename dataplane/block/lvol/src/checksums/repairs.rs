//! Announced repairs: the pages of a volume whose next write may go into data that snapshots share.
//!
//! A matching checksum does not tell a repair from a host's write. Pages that end in their own CRC32C, as the
//! metadata of ext4 does, have the same checksum in all versions.

use std::collections::BTreeSet;
use std::ops::Range;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::SeqCst;
use std::sync::{Mutex, PoisonError};

use basalt_bdev::IoError;

use super::length;
use crate::layout::UNIT_BYTES;

/// Most armed pages of a volume. Further announcements are refused.
const PAGES_MAX: usize = 4096;

#[derive(Default)]
pub(crate) struct Repairs {
    is_armed: AtomicBool,
    /// Value of the fence counter, and the pages that were armed at it.
    armed: Mutex<(u64, BTreeSet<u64>)>,
}

impl Repairs {
    /// True if any page is armed. Writes then take the slow path one by one, which disarms their pages.
    #[inline]
    pub(crate) fn is_armed(&self) -> bool {
        self.is_armed.load(SeqCst)
    }

    /// Arms whole pages.
    pub(crate) fn arm(&self, fence_count: u64, bytes: Range<u64>) -> Result<(), IoError> {
        self.change(fence_count, |armed| {
            let has_room = armed.len() + length((bytes.end - bytes.start) / UNIT_BYTES) <= PAGES_MAX;
            has_room.then(|| armed.extend(bytes.start / UNIT_BYTES..bytes.end / UNIT_BYTES))
        })?
        .ok_or(IoError::NoMemory)
    }

    /// Disarms the pages that some bytes touch. True if these are whole pages, and all were armed.
    pub(crate) fn disarm(&self, fence_count: u64, bytes: Range<u64>) -> bool {
        let remove = |armed: &mut BTreeSet<u64>| {
            let (pages, before) = (bytes.start / UNIT_BYTES..bytes.end.div_ceil(UNIT_BYTES), armed.len());
            armed.retain(|page| !pages.contains(page));
            (before - armed.len()) as u64 * UNIT_BYTES
        };
        self.is_armed()
            && self.change(fence_count, remove) == Ok(bytes.end - bytes.start)
            && bytes.start.is_multiple_of(UNIT_BYTES)
    }

    fn change<T>(
        &self,
        fence_count: u64,
        change: impl FnOnce(&mut BTreeSet<u64>) -> T,
    ) -> Result<T, IoError> {
        let mut guard = self.armed.lock().unwrap_or_else(PoisonError::into_inner);
        let (armed_at, pages) = &mut *guard;
        if fence_count < *armed_at {
            return Err(IoError::Fenced);
        }
        if std::mem::replace(armed_at, fence_count) != fence_count {
            pages.clear();
        }
        let result = change(pages);
        self.is_armed.store(!pages.is_empty(), SeqCst);
        Ok(result)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_bounded_number_of_pages_is_armed_for_one_write_under_one_fence() {
        let (repairs, full) = (Repairs::default(), PAGES_MAX as u64 * UNIT_BYTES);
        repairs.arm(1, 0..full).unwrap();
        assert_eq!(repairs.arm(1, full..full + 4096), Err(IoError::NoMemory));
        assert_eq!([0, 1, 1].map(|fence| repairs.disarm(fence, 0..4096)), [false, true, false]);
        assert_eq!([512..4608, 4096..8192].map(|bytes| repairs.disarm(1, bytes)), [false; 2]);
        assert!(!repairs.disarm(2, 8192..12288) && !repairs.is_armed());
        assert_eq!(repairs.arm(1, 0..4096), Err(IoError::Fenced));
    }
}
