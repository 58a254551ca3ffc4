//! Calls and limits of scrubs (docs/internals/repair.md).

use std::ops::{AddAssign, Range};
use std::time::Duration;

use crate::check::{ScrubRecord, Suspects};
use crate::skip::skip_unchanged;

/// Most bytes that one call or one step of a scrub covers.
pub const SCRUB_BYTES_MAX: u64 = 1 << 20;
/// Time for which a page must be unreadable before it is copied as poison.
pub const LOST_AFTER: Duration = Duration::from_secs(5);
/// Most pages that a copy poisons. More suggest a failed disk, which may return, so the copy waits.
pub const LOST_PAGES_MAX: u64 = 4096;
/// Bytes of a volume whose mapped ranges are listed at a time.
const WINDOW_BYTES: u64 = 64 << 20;

/// Call about checksums. Ranges are whole pages of 4 KiB, and at most [`SCRUB_BYTES_MAX`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ScrubCall {
    /// Query for the suspects from this offset on; answered by [`Reply::Suspects`](crate::Reply::Suspects).
    Suspects(u64),
    /// Bytes to read and check; answered by [`Reply::Checks`](crate::Reply::Checks).
    Verify(Range<u64>),
    /// Bytes to read, check and hash; answered by [`Reply::Digest`](crate::Reply::Digest).
    Digest(Range<u64>),
    /// Query for the unverified pages that have a stored checksum, and fail it; answered by
    /// [`Reply::Changes`](crate::Reply::Changes).
    Mismatches(Range<u64>),
    /// Request to trust unverified pages.
    Adopt {
        /// Offset of the first page.
        offset: u64,
        /// CRC32C that each page must still have; `None` skips a page.
        checksums: Vec<Option<u32>>,
    },
    /// Bytes that are to read as a media error until they are overwritten. Like a write, it needs a flush.
    Poison(Range<u64>),
    /// Record to store durably.
    Store(ScrubRecord),
    /// Bytes whose next write in this session is a repair, which may go into data that snapshots share.
    Repair(Range<u64>),
    /// Hint of coming writes at up to [`ScrubCall::HINTS_MAX`] offsets. The replica opens the regions of
    /// their checksums.
    Prepare(Vec<u64>),
}

impl ScrubCall {
    /// Most offsets of a [`ScrubCall::Prepare`].
    pub const HINTS_MAX: usize = 128;

    /// True if the call must not land after its caller has released the range lock.
    #[must_use]
    pub fn needs_lock(&self) -> bool {
        matches!(self, Self::Poison(_) | Self::Repair(_))
    }
}

/// Findings of a step of a scrub, in pages.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Scrubbed {
    /// Pages that were rewritten on at least one copy.
    pub repaired: u64,
    /// Pages in which the copies differ, with nothing to tell which is right.
    pub conflicts: u64,
    /// Pages that stay bad on a copy.
    pub lost: u64,
}

impl AddAssign for Scrubbed {
    fn add_assign(&mut self, other: Self) {
        self.repaired += other.repaired;
        self.conflicts += other.conflicts;
        self.lost += other.lost;
    }
}

/// Lists the next mapped ranges of a volume of `size` bytes. `mapped` answers as
/// [`Call::Changes`](crate::Call::Changes) does without a snapshot.
///
/// # Errors
/// The first error of `mapped`.
pub async fn next_mapped<E>(
    from: u64,
    size: u64,
    mapped: impl AsyncFn(Range<u64>) -> Result<Vec<Range<u64>>, E>,
) -> Result<Suspects, E> {
    let first = async |part| Ok::<_, E>(mapped(part).await?.first().map(|range| range.start));
    let start = skip_unchanged(from.min(size)..size, WINDOW_BYTES, first).await?;
    let next = start.saturating_add(WINDOW_BYTES).min(size);
    Ok(Suspects { ranges: mapped(start..next).await?, next })
}
