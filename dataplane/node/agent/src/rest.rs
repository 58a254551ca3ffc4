//! Rest of the reconciler between two passes, and the time of the next sweep.
//!
//! The sweep is a whole pass, which finds the news for which no event exists. It follows a poll of the disks:
//! every poll on a node that has few volumes, requests or changes, and every few seconds on an idle node with
//! many volumes. The other polls make a cheap check of pools, mirrors and hosts. The timer for silent targets
//! starts a whole pass only if one has become silent.

use std::time::Duration;

use basalt_clock::Instant;
use basalt_desired::{NodeReport, VolumeReport};

use crate::node::Node;
use crate::{replication, report};

/// Longest time for which polls cause no sweep. Other news, such as a refused host, is reported that late.
const IDLE_MAX: Duration = Duration::from_secs(5);

/// State of the node since its last whole pass.
pub(crate) struct Rest {
    began: Instant,
    /// Time at which a part of the node needs a pass.
    deadline: Instant,
    next_poll: Instant,
    sweep_at: Instant,
    /// Requests of the disks at the last whole pass. Any later one may have found a bad block.
    disk_requests: u64,
}

impl Rest {
    /// Begins a rest after a whole pass. Polls need no sweep for `idle`, if the node stays idle.
    pub(crate) fn begin(node: &Node, report: &NodeReport, idle: Duration) -> Self {
        let began = node.handle.now();
        Self {
            began,
            deadline: Instant::FAR_FUTURE,
            next_poll: node.pools.poll_disks(),
            sweep_at: began + idle.min(IDLE_MAX),
            disk_requests: disk_requests(node, report),
        }
    }

    /// Records the end of any pass. Keyed passes put off neither the poll nor the sweep.
    pub(crate) fn resume(&mut self, deadline: Instant, is_idle: bool) {
        self.deadline = deadline;
        if !is_idle {
            self.sweep_at = self.began;
        }
    }

    /// Returns the time of the next check. Returns `None` if a pass is due, and marks its entries.
    pub(crate) fn check(&mut self, node: &Node, report: &NodeReport) -> Option<Instant> {
        let (now, silence) = (node.handle.now(), node.replication.next_silence(self.began));
        if now >= silence.min(self.next_poll.max(self.sweep_at)) {
            node.changed.mark_all();
            return None;
        }
        if now >= self.next_poll && self.poll(node, report) {
            return None;
        }
        let next = self.deadline.min(self.next_poll).min(silence);
        (next > now).then_some(next)
    }

    /// Polls the disks and the hosts, and marks what has changed. Returns true if a pass is due.
    fn poll(&mut self, node: &Node, report: &NodeReport) -> bool {
        self.next_poll = node.pools.poll_disks();
        if disk_requests(node, report) != self.disk_requests
            || node.desired.current().is_none_or(|desired| report::pools(node, &desired) != report.pools)
        {
            node.changed.mark_all();
            return true;
        }
        let mut is_due = false;
        for volume in report.volumes.iter().filter(|volume| !is_calm(node, volume)) {
            node.changed.mark(volume.id);
            is_due = true;
        }
        is_due
    }
}

fn disk_requests(node: &Node, report: &NodeReport) -> u64 {
    report.pools.iter().map(|pool| node.pools.requests(&pool.name)).sum()
}

/// True if the facts by which the control plane moves a volume's target are as reported, and its mirror
/// waits for nothing.
fn is_calm(node: &Node, volume: &VolumeReport) -> bool {
    volume.replica.as_ref().is_none_or(|replica| {
        let (heard, silent) = replication::hosts(&node.exports, volume.id);
        !node.replication.is_mirror_stalled(volume.id)
            && replica.silent_target.is_none()
            && heard == replica.hosts
            && silent == replica.silent_hosts
    })
}
