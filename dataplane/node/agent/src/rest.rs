//! Rest of the reconciler between two passes, and the time of the next sweep.
//!
//! The sweep is a whole pass, which finds the news for which no event exists. It follows a poll of the disks:
//! every poll on a node that has few volumes, requests or changes, and every few seconds on an idle node with
//! many volumes. The other polls make a cheap check of pools, mirrors and hosts. The timer for silent targets
//! starts a whole pass only if one has become silent.
//!
//! A node is quiet once its sweeps have found nothing for a while, and its disks have had no request. Only
//! hosts can have news for it, so it visits its volumes every few seconds, and its snapshots more rarely.

use std::time::Duration;

use basalt_clock::Instant;
use basalt_desired::{DesiredNode, NodeReport, VolumeReport};

use crate::node::Node;
use crate::{replication, report};

/// Longest time between two visits of a volume. Other news, such as a refused host, is reported that late.
const IDLE_MAX: Duration = Duration::from_secs(5);
/// Longest time between two sweeps of a quiet node. The scheduled scrub of a snapshot begins that late.
const QUIET_MAX: Duration = Duration::from_secs(30);
/// Undisturbed rests after which a node is quiet. One sweep asks for a census, and the next one shows it.
const QUIET_RESTS: u8 = 2;

/// State of the node since its last whole pass.
pub(crate) struct Rest {
    began: Instant,
    /// Time at which a part of the node needs a pass.
    deadline: Instant,
    next_poll: Instant,
    sweep_at: Instant,
    /// Time at which all volumes are visited, without the snapshots, unless the sweep comes first.
    volumes_at: Instant,
    /// Consecutive undisturbed rests before this one.
    undisturbed: u8,
    /// Requests of the disks at the last whole pass. Any later one may have found a bad block.
    disk_requests: u64,
}

impl Rest {
    /// Begins a rest after a whole pass. Polls need no sweep for `idle`, if the node stays idle. `last` is
    /// the rest before that pass.
    pub(crate) fn begin(node: &Node, report: &NodeReport, idle: Duration, last: Option<&Self>) -> Self {
        let (began, disk_requests) = (node.handle.now(), disk_requests(node, report));
        let undisturbed = last
            .filter(|last| last.began < last.sweep_at && last.sweep_at <= began)
            .filter(|last| last.disk_requests == disk_requests)
            .map_or(0, |last| last.undisturbed.saturating_add(1));
        Self {
            began,
            deadline: Instant::FAR_FUTURE,
            next_poll: node.pools.poll_disks(),
            sweep_at: began + idle.min(if undisturbed >= QUIET_RESTS { QUIET_MAX } else { IDLE_MAX }),
            volumes_at: began + IDLE_MAX,
            undisturbed,
            disk_requests,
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
        let is_same = |desired: &DesiredNode| {
            disk_requests(node, report) == self.disk_requests && report::pools(node, desired) == report.pools
        };
        let Some(desired) = node.desired.current().filter(|desired| is_same(desired)) else {
            node.changed.mark_all();
            return true;
        };
        let visits_volumes = node.handle.now() >= self.volumes_at;
        if visits_volumes {
            self.volumes_at = node.handle.now() + IDLE_MAX;
        }
        let mut is_due = visits_volumes;
        for (at, volume) in report.volumes.iter().enumerate() {
            // A snapshot has neither hosts nor a mirror. The report may be of an earlier desired state.
            let is_snapshot =
                desired.volumes.get(at).is_some_and(|it| it.id == volume.id && it.content.is_snapshot());
            if !is_snapshot && (visits_volumes || !is_calm(node, volume)) {
                node.changed.mark(volume.id);
                is_due = true;
            }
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
