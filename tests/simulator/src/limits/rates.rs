//! Checks of the rate that hosts get, and of all that a limit must leave alone.

use super::rig::{KEEP_ALIVE, LIMITED, NEIGHBOUR, Rig, read, write};
use crate::event;
use crate::run::Seed;
use basalt_bdev::Rates;
use basalt_clock::Random;
use basalt_nvmf_host::{Command, Data, IoCommand};
use std::cell::Cell;
use std::time::Duration;

/// Commands that a load has outstanding on each queue.
const DEPTH: usize = 16;
/// Time after which a change has reached all waiting requests.
const SETTLED: Duration = Duration::from_millis(150);
/// Size of the largest command.
const TRANSFER_BYTES: u32 = 128 << 10;

/// Commands that a limit counts, in the order of [`Rates`].
#[derive(Debug, Clone, Copy)]
enum Direction {
    Both,
    Read,
    Write,
}

/// One of the six limits, and the size of the commands that meet it.
#[derive(Debug, Clone, Copy)]
pub(super) struct Limit {
    direction: Direction,
    is_bandwidth: bool,
    bytes: u32,
}

impl Limit {
    pub(super) fn of(seed: Seed) -> Self {
        let direction = match seed.0 % 3 {
            0 => Direction::Both,
            1 => Direction::Write,
            _ => Direction::Read,
        };
        // The larger writes do not fit into a capsule.
        Self { direction, is_bandwidth: seed.0 % 2 == 1, bytes: if seed.0 % 12 < 6 { 1536 } else { 9216 } }
    }

    /// Returns the rates that allow so many commands per second.
    fn allowing(self, commands: u64) -> Rates {
        let mut rates = Rates::default();
        if self.is_bandwidth {
            rates.bandwidth[self.direction as usize] = commands * u64::from(self.bytes);
        } else {
            rates.iops[self.direction as usize] = commands;
        }
        rates
    }

    fn command(self, queue: usize) -> Command {
        match (self.direction, queue) {
            (Direction::Read, _) | (Direction::Both, 0) => read(0, self.bytes),
            _ => write(0, self.bytes),
        }
    }
}

/// A limit is set, raised, lowered and removed under load. Two reactors share it.
pub(super) fn follows_changes(rig: &mut Rig, limit: Limit) {
    let (host, low) = (rig.connect(LIMITED, 1), rig.random.within(100..130));
    rig.load(&host, DEPTH, move |queue| limit.command(queue));
    rig.pass(Duration::from_millis(1));
    // At the high rate, reactors draw several commands at once.
    for (rate, millis) in [(low, 10_000), (8_000, 200), (200, 1_500)] {
        rig.set_limits(limit.allowing(rate));
        rig.pass(SETTLED);
        expect(rig, &format!("{limit:?} at {rate} commands/s"), millis, rate * millis / 1000);
    }
    rig.set_limits(Rates::default());
    let is_free = (0..SETTLED.as_millis()).any(|_| count(rig, 1).iter().all(|count| *count >= 8));
    assert!(is_free, "{limit:?} still throttles {SETTLED:?} after its removal");
}

/// An idle volume saves up its burst and no more, and then falls back to its rate.
pub(super) fn saves_up_a_burst(rig: &mut Rig, limit: Limit) {
    let host = rig.connect(LIMITED, 1);
    rig.set_limits(Rates { burst_seconds: 1, ..limit.allowing(200) });
    // These commands empty the bucket, which begins full.
    for _ in 0..250 {
        rig.run("a single command", &host.queues[0], limit.command(0));
    }
    rig.pass(Duration::from_secs(3));
    rig.load(&host, DEPTH, move |queue| limit.command(queue));
    // A bucket holds 50 ms besides the burst.
    expect(rig, &format!("{limit:?} with a burst of 1 s"), 450, 300);
    expect(rig, &format!("{limit:?} after its burst"), 1_500, 300);
}

/// Queues that are full of large commands hold no buffers, and delay nothing else.
pub(super) fn spares_others(rig: &mut Rig, limit: Limit) {
    let limit = Limit { bytes: TRANSFER_BYTES, is_bandwidth: true, ..limit };
    let (host, neighbour) = (rig.connect(LIMITED, 1), rig.connect(NEIGHBOUR, 2));
    let before = rig.buffer_bytes();
    rig.set_limits(limit.allowing(4));
    rig.load(&host, 120, move |queue| limit.command(queue));
    rig.pass(KEEP_ALIVE * 3);
    assert_eq!(host.controller.over(), None, "a throttled host loses its controller");
    let held = rig.buffer_bytes().saturating_sub(before);
    assert!(held <= 1 << 20, "waiting commands of 30 MiB hold {held} bytes under {limit:?}");
    for (throttled, free) in host.queues.iter().zip(&neighbour.queues) {
        rig.run("a neighbour's read", free, read(0, TRANSFER_BYTES));
        rig.run("a neighbour's write", free, write(0, TRANSFER_BYTES));
        rig.run("a flush behind waiting commands", throttled, IoCommand::Flush.with(1, Data::None));
        match limit.direction {
            Direction::Read => rig.run("a write behind waiting reads", throttled, write(0, 512)),
            Direction::Write => rig.run("a read behind waiting writes", throttled, read(0, 512)),
            Direction::Both => continue,
        };
    }
}

/// Checks that the commands of the next `millis` are within 2 % of `expected`, and that no reactor starves.
fn expect(rig: &mut Rig, what: &str, millis: u64, expected: u64) {
    let [first, second] = count(rig, millis);
    let found = format!("{what}: {first} + {second} commands in {millis} ms, of {expected}");
    event!("{found}");
    assert!((first + second).abs_diff(expected) * 50 <= expected, "the rate is off by over 2 %: {found}");
    assert!(first.min(second) >= expected / 4, "a reactor starves: {found}");
}

/// Returns the commands that each reactor completes in the next `millis`.
fn count(rig: &mut Rig, millis: u64) -> [u64; 2] {
    let before = rig.completed.each_ref().map(Cell::get);
    rig.pass(Duration::from_millis(millis));
    [0, 1].map(|index| rig.completed[index].get() - before[index])
}
