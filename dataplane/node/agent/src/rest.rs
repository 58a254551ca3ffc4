//! Rest of the reconciler between two passes, and the sweep.
//!
//! The sweep finds the news for which no event exists, such as a refused host or a scrub that is due. It goes
//! round the volumes and round the snapshots, and each poll of the disks has a pass visit the next few of
//! both. So its cost does not grow with the node. On a small node, that pass is a whole one.
//!
//! Urgent news does not wait for the sweep: each poll checks all mirrors and hosts, and a mismatch of a
//! checksum starts a whole pass.

use std::ops::Bound;

use basalt_clock::Instant;
use basalt_desired::{KeyedReport, VolumeReport};
use basalt_ids::VolumeId;

use crate::listed::ById;
use crate::node::Node;
use crate::replication;

/// Timers of the reconciler, and the position of the sweep.
pub(crate) struct Rest {
    /// Volumes that the sweep visits at each poll, and as many snapshots.
    sweep_step: usize,
    /// Volume and snapshot that the sweep has visited last.
    swept: [Option<VolumeId>; 2],
    /// Time at which a part of the node needs a pass.
    deadline: Instant,
    next_poll: Instant,
    /// Blocks that had failed their checksums at the last poll.
    mismatches: u64,
}

impl Rest {
    pub(crate) fn new(sweep_step: usize) -> Self {
        let (deadline, next_poll) = (Instant::FAR_FUTURE, Instant::FAR_FUTURE);
        Self { sweep_step, swept: [None; 2], deadline, next_poll, mismatches: 0 }
    }

    /// Records the end of a pass. No pass puts off the poll.
    pub(crate) fn resume(&mut self, deadline: Instant, next_poll: Instant) {
        (self.deadline, self.next_poll) = (deadline, self.next_poll.min(next_poll));
    }

    /// Returns the time of the next check. Returns `None` if a pass is due, and marks its entries.
    pub(crate) fn check(&mut self, node: &Node, report: &KeyedReport) -> Option<Instant> {
        if node.handle.now() >= self.next_poll {
            self.poll(node, report);
            return None;
        }
        Some(self.deadline.min(self.next_poll)).filter(|next| *next > node.handle.now())
    }

    /// Polls the disks, the mirrors and the hosts, and takes the sweep's next step.
    fn poll(&mut self, node: &Node, report: &KeyedReport) {
        self.next_poll = node.pools.poll_disks();
        let (listed, mismatches) = (node.desired.listed(), node.pools.mismatches());
        let has_bad_block = std::mem::replace(&mut self.mismatches, mismatches) != mismatches;
        if has_bad_block || listed.volumes.len().max(listed.snapshots.len()) <= self.sweep_step {
            return node.changed.mark_all();
        }
        let volumes = listed.volumes.keys().filter_map(|id| report.volume(*id));
        volumes.filter(|volume| !is_calm(node, volume)).for_each(|volume| node.changed.mark(volume.id));
        for (entries, last) in [&listed.volumes, &listed.snapshots].into_iter().zip(&mut self.swept) {
            for id in round_after(entries, *last).take(self.sweep_step) {
                node.changed.mark(id);
                *last = Some(id);
            }
        }
    }
}

/// Returns each id once, beginning after `last`.
fn round_after(entries: &ById, last: Option<VolumeId>) -> impl Iterator<Item = VolumeId> {
    let later = entries.range((last.map_or(Bound::Unbounded, Bound::Excluded), Bound::Unbounded));
    later.chain(entries).map(|(id, _)| *id).take(entries.len())
}

/// True if the facts by which the control plane moves a volume's target are as reported, and its mirror
/// waits for nothing.
fn is_calm(node: &Node, volume: &VolumeReport) -> bool {
    volume.replica.as_ref().is_none_or(|replica| {
        let (heard, silent) = replication::hosts(&node.exports, volume.id);
        !node.replication.is_mirror_stalled(volume.id)
            && heard == replica.hosts
            && silent == replica.silent_hosts
    })
}
