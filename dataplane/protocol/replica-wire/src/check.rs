//! Results of checking data against its checksums (docs/internals/checksums.md).

use std::ops::Range;

/// State of one page of a copy. The numbers are CRC32Cs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PageCheck {
    /// Content that matches its stored checksum. An unmapped page is verified zeroes.
    Verified(u32),
    /// Content without a trusted checksum.
    Unverified(u32),
    /// Page that reads as a media error, with the checksum that it should have if that is known.
    Bad(Option<u32>),
}

/// Pages of a copy that are unverified or known to be bad.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Suspects {
    /// Their bytes, ascending: at most [`Self::RANGES_MAX`] ranges.
    pub ranges: Vec<Range<u64>>,
    /// Offset up to which the list is complete.
    pub next: u64,
}

impl Suspects {
    /// Most ranges of one answer.
    pub const RANGES_MAX: usize = 200;
}

/// Stored state of the scrubs of a volume or snapshot. Times are seconds since 1970, and 0 is none.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ScrubRecord {
    /// Time from which the first interval counts.
    pub since: u64,
    /// Offset up to which the running scrub has come.
    pub position: u64,
    /// Running scrub, with the time of its start.
    pub running: ScrubRun,
    /// Last complete scrub, with the time of its end.
    pub last: ScrubRun,
}

/// One scrub and its findings.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ScrubRun {
    /// Start or end; 0 if there is no such scrub.
    pub time: u64,
    /// Number of the last request when it began.
    pub request: u64,
    /// Pages that it repaired.
    pub repaired: u64,
    /// Pages in which the copies differ, with nothing to tell which is right.
    pub conflicts: u64,
}

impl ScrubRecord {
    /// Fields in the order in which they are stored and sent.
    #[must_use]
    pub fn to_words(self) -> [[u64; 2]; 5] {
        let Self { since, position, running, last } = self;
        [
            [since, position],
            [running.time, running.request],
            [running.repaired, running.conflicts],
            [last.time, last.request],
            [last.repaired, last.conflicts],
        ]
    }

    /// Inverse of [`Self::to_words`].
    #[must_use]
    pub fn from_words(words: [[u64; 2]; 5]) -> Self {
        let run = |[time, request]: [u64; 2], [repaired, conflicts]: [u64; 2]| ScrubRun {
            time,
            request,
            repaired,
            conflicts,
        };
        let [since, position] = words[0];
        Self { since, position, running: run(words[1], words[2]), last: run(words[3], words[4]) }
    }
}
