//! The loads of the comparison, and the state in which each finds its volume.

use std::time::Duration;

use anyhow::Result;
use basalt_nvmf_tcp::host::{Load, Work};

use super::contender::Contender;
use crate::subject::Figures;

/// Size of the volume that is read and overwritten. A short run overwrites only a small part of it.
const WRITTEN_BYTES: u64 = 256 << 20;
/// Size of the blank volume that each run of first writes fills.
const BLANK_BYTES: u64 = 16 << 20;
/// Size of the blank volume over which each run of first writes is scattered.
const SPARSE_BYTES: u64 = 256 << 20;

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum State {
    /// All blocks are written, and none is shared.
    Steady,
    /// A snapshot shares all blocks.
    Shared,
    /// Nothing is written. Each run has a new volume of this size.
    Blank(u64),
}

/// A load, of 4 KiB commands unless its name has a size.
pub(super) struct Case {
    pub(super) name: &'static str,
    pub(super) state: State,
    pub(super) load: Load,
    /// Bar of the IOPS to Vitastor's, or in another state to the own ones in the steady state.
    pub(super) bar: Option<f64>,
}

/// The steady cases come first, because the others are compared with them.
pub(super) fn all(duration: Duration) -> [Case; 8] {
    let random = |read_percent| Load::new(1, Work::Random { read_percent, duration });
    let (single, large) = (Load { depth: 1, ..random(0) }, Load { bytes: 128 << 10, depth: 8, ..random(0) });
    [
        ("read, depth 32", State::Steady, random(100), Some(2.5)),
        ("overwrite, depth 32", State::Steady, random(0), Some(2.25)),
        ("overwrite, depth 1", State::Steady, single.clone(), Some(2.0)),
        ("128 KiB write, depth 8", State::Steady, large, Some(1.5)),
        ("after a snapshot, depth 32", State::Shared, random(0), Some(0.6)),
        ("first write, depth 32", State::Blank(SPARSE_BYTES), random(0), Some(0.6)),
        ("first write, depth 1", State::Blank(SPARSE_BYTES), single, Some(0.7)),
        ("sequential first write, depth 32", State::Blank(BLANK_BYTES), Load::new(1, Work::Fill), None),
    ]
    .map(|(name, state, load, bar)| Case { name, state, load, bar })
}

/// Returns the sizes of the volumes that the cases need. The first is the written one, and the blank ones of
/// each case follow in order.
pub(super) fn sizes(cases: &[Case], rounds: u32) -> Vec<u64> {
    let blanks = cases.iter().flat_map(|case| match case.state {
        State::Blank(bytes) => vec![bytes; rounds as usize],
        State::Steady | State::Shared => Vec::new(),
    });
    std::iter::once(WRITTEN_BYTES).chain(blanks).collect()
}

/// Returns the length of a disk that has room for so many rounds of all cases.
pub(super) fn disk_bytes(rounds: u32) -> u64 {
    (2 << 30) + u64::from(rounds) * (WRITTEN_BYTES + 2 * SPARSE_BYTES + BLANK_BYTES)
}

/// Writes all of the first volume, which then shares nothing with its snapshots.
pub(super) fn fill(contender: &Contender) -> Result<()> {
    contender.run(0, &Load { bytes: 128 << 10, depth: 16, ..Load::new(1, Work::Fill) }).map(drop)
}

impl Case {
    /// Runs one round. `blank` is the number of a volume that no run has used.
    pub(super) fn run(&self, contender: &Contender, round: u32, blank: usize) -> Result<Figures> {
        match self.state {
            State::Steady => warmed_up(&self.load, round, |load| contender.run(0, load)),
            State::Blank(_) => contender.run(blank, &self.load),
            State::Shared => {
                fill(contender)?;
                contender.snapshot(0, &format!("round{round}"))?;
                contender.run(0, &Load { seed: round.into(), ..self.load.clone() })
            }
        }
    }
}

/// Runs a random load after a warm-up of a quarter of its time: dirty marks are cleared and regions close
/// while the others have their turns. Each run has new offsets, or their checksums would be in memory.
pub(super) fn warmed_up(load: &Load, round: u32, run: impl Fn(&Load) -> Result<Figures>) -> Result<Figures> {
    let seed = 2 * u64::from(round);
    if let Work::Random { read_percent, duration } = load.work {
        let work = Work::Random { read_percent, duration: duration / 4 };
        run(&Load { work, seed: seed + 1, ..load.clone() })?;
    }
    run(&Load { seed, ..load.clone() })
}
