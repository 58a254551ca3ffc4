//! Live rates, from the daemons' Prometheus metrics.
//!
//! [`scrape`] reads all daemons in rounds, [`counters`] parses each answer, and the differences between two
//! rounds are a [`Frame`]. [`History`] keeps the frames of the last minutes for the charts.

mod counters;
mod scrape;

use std::collections::{BTreeMap, HashMap, VecDeque};
use std::ops::AddAssign;
use std::time::{Duration, Instant};

use basalt_model::VolumeId;

pub use scrape::MetricsSource;

/// Age at which a frame is dropped.
pub(crate) const WINDOW: Duration = Duration::from_secs(300);

/// Frames of the last [`WINDOW`], the oldest first.
#[derive(Default)]
pub(crate) struct History {
    pub(crate) frames: VecDeque<Frame>,
    /// Errors of the last round.
    pub(crate) errors: Vec<String>,
    /// Number of finished rounds.
    pub(crate) rounds: u64,
}

/// Rates between two rounds.
pub(crate) struct Frame {
    pub(crate) at: Instant,
    /// Hosts' I/O of the volumes that had any.
    pub(crate) volumes: HashMap<VolumeId, Io>,
    /// Nodes that answered in both rounds.
    pub(crate) nodes: BTreeMap<String, NodeRates>,
}

/// Rates of one daemon.
#[derive(Debug, Default, PartialEq)]
pub(crate) struct NodeRates {
    /// Hosts' I/O of the volumes whose target it is.
    pub(crate) io: Io,
    /// I/O of each pool's disks.
    pub(crate) pools: BTreeMap<String, Io>,
    pub(crate) reactors: BTreeMap<u32, Reactor>,
}

/// Counters of reads and writes, or their increase per second.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub(crate) struct Io {
    pub(crate) read: Flow,
    pub(crate) write: Flow,
    /// Failed requests of any kind.
    pub(crate) errors: f64,
    /// Requests that have waited for a volume's I/O limit.
    pub(crate) throttled: f64,
}

/// One direction of [`Io`].
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub(crate) struct Flow {
    pub(crate) operations: f64,
    pub(crate) bytes: f64,
    /// Sum of the latencies of the successful requests.
    seconds: f64,
    /// Number of the successful requests.
    timed: f64,
}

/// Counters of a reactor, or their increase per second.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub(crate) struct Reactor {
    /// Time in turns that did work; as a rate, the busy part of its core.
    pub(crate) busy: f64,
    pub(crate) turns: f64,
    pub(crate) sleeps: f64,
    pub(crate) wakeups: f64,
    /// Waiting messages: a gauge in both forms.
    pub(crate) ring_depth: f64,
}

impl History {
    /// Returns the frame of the last round, if any daemon answered in it.
    pub(crate) fn latest(&self) -> Option<&Frame> {
        self.frames.back().filter(|frame| !frame.nodes.is_empty())
    }

    fn push(&mut self, frame: Frame, errors: Vec<String>) {
        self.frames.retain(|old| frame.at.duration_since(old.at) < WINDOW);
        self.frames.push_back(frame);
        (self.errors, self.rounds) = (errors, self.rounds + 1);
    }
}

impl Frame {
    /// Returns the hosts' I/O of the whole cluster; `None` if no daemon answered.
    pub(crate) fn total(&self) -> Option<Io> {
        self.nodes.values().map(|node| node.io).reduce(|mut sum, io| {
            sum += io;
            sum
        })
    }

    /// Returns the I/O of a volume whose target is on `node`; `None` if that daemon did not answer.
    pub(crate) fn volume(&self, id: VolumeId, node: &str) -> Option<Io> {
        self.volumes.get(&id).copied().or_else(|| self.nodes.contains_key(node).then(Io::default))
    }
}

impl NodeRates {
    /// Returns the mean busy part of the reactors.
    pub(crate) fn busy(&self) -> Option<f64> {
        let sum: f64 = self.reactors.values().map(|reactor| reactor.busy).sum();
        (!self.reactors.is_empty()).then(|| sum / self.reactors.len() as f64)
    }
}

impl Io {
    /// Returns reads and writes together.
    pub(crate) fn both(self) -> Flow {
        let mut sum = self.read;
        sum += self.write;
        sum
    }
}

impl Flow {
    /// Returns the mean latency in seconds; `None` without requests.
    pub(crate) fn latency(self) -> Option<f64> {
        (self.timed > 0.0).then(|| self.seconds / self.timed)
    }

    fn combine(self, other: Self, each: impl Fn(f64, f64) -> f64) -> Self {
        Self {
            operations: each(self.operations, other.operations),
            bytes: each(self.bytes, other.bytes),
            seconds: each(self.seconds, other.seconds),
            timed: each(self.timed, other.timed),
        }
    }
}

impl AddAssign for Flow {
    fn add_assign(&mut self, other: Self) {
        *self = self.combine(other, |left, right| left + right);
    }
}

impl AddAssign for Io {
    fn add_assign(&mut self, other: Self) {
        self.read += other.read;
        self.write += other.write;
        self.errors += other.errors;
        self.throttled += other.throttled;
    }
}
