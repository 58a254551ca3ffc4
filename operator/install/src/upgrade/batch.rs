//! Batches: daemons of one zone that restart together (docs/decisions/0380-batches-of-an-upgrade.md).
//!
//! The nodes of a batch share no volume and no snapshot. Each gets a cordon in the control plane, which moves
//! its targets away and keeps new replicas off it. The daemons restart when all cordons are released, and the
//! cordons end when the cluster is healthy again. A node that is not released in time goes alone. A batch of
//! one node has no cordon.
//!
//! The CSI node services go in batches of the same size. No I/O passes through them, so they need no cordon
//! and no stored batch (docs/decisions/0430-node-services-limits-and-unreadable-objects.md).

use basalt_crds::StorageClusterStatus;
use basalt_crds::storage_cluster::UpgradeStatus;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;

use super::{Health, Situation, Step, Unit};
use crate::workloads::Component;
use crate::{ControlView, handover};

/// Most pods in a batch. The others of the zone form further batches.
const BATCH_MAX: usize = 32;
/// Divisor of the number of nodes that gives the most that may be down. The control plane takes the loss of
/// more for an outage (docs/decisions/0290-replacements-in-an-outage.md).
const DOWN_NODES_DIVISOR: usize = 10;

/// Returns the nodes whose cordons in the control plane belong to an upgrade.
#[must_use]
pub fn upgrade_cordons(status: &StorageClusterStatus) -> &[String] {
    status.upgrade.as_ref().map(cordoned).unwrap_or_default()
}

pub(super) fn cordoned(progress: &UpgradeStatus) -> &[String] {
    if progress.batch.len() > 1 { &progress.batch } else { &[] }
}

impl Situation<'_> {
    /// Returns the daemons of the batch that have yet to restart, with their indexes.
    pub(super) fn batch(&self, progress: &UpgradeStatus) -> Vec<(usize, &Unit)> {
        let is_listed =
            |unit: &Unit| unit.storage_node.as_ref().is_some_and(|it| progress.batch.contains(it));
        self.candidates().filter(|(_, unit)| is_listed(unit)).collect()
    }

    /// Returns the due units that may be in a batch. The cordon of a drained node belongs to its drain.
    fn candidates(&self) -> impl Iterator<Item = (usize, &Unit)> {
        self.due().filter(|(_, unit)| !unit.is_drained)
    }

    /// Removes the nodes that have restarted, or that may no longer go with the others. Returns a wait if
    /// that ends cordons.
    pub(super) fn trim_batch(&self, progress: &mut UpgradeStatus, are_daemons_next: bool) -> Option<Step> {
        let left = self.batch(progress).into_iter().filter(|_| are_daemons_next);
        let kept = select(self.control?, left.filter_map(|(_, unit)| unit.storage_node.as_ref()), |_| true);
        let had_cordons = !cordoned(progress).is_empty();
        let before = std::mem::replace(&mut progress.batch, kept);
        let ended: Vec<_> = before.iter().filter(|it| !cordoned(progress).contains(it)).cloned().collect();
        (had_cordons && !ended.is_empty())
            .then(|| Step::Wait(format!("ending the cordons of the nodes {}", ended.join(", "))))
    }

    /// Returns the next step of the batch, which it forms around `first` if there is none. Returns `None` if
    /// `first` goes alone.
    pub(super) fn advance_batch(&self, first: &Unit, progress: &mut UpgradeStatus) -> Option<Step> {
        let control = self.control?;
        if progress.batch.is_empty() {
            progress.batch = self.form_batch(first, control)?;
            if progress.batch.len() > 1 {
                (progress.step, progress.since) = (None, Time(self.now));
            }
        }
        let nodes = cordoned(progress);
        if nodes.is_empty() {
            return None;
        }
        let names = nodes.join(", ");
        let missing: Vec<_> = nodes.iter().filter(|it| !control.cordons.contains_key(*it)).cloned().collect();
        let blocked = nodes.iter().find_map(|node| Some((node.clone(), self.obstacle(node, control)?)));
        let Some((node, why)) = blocked else {
            return Some(Step::Restart(self.batch(progress).into_iter().map(|(index, _)| index).collect()));
        };
        Some(if !self.is_in_grace_period(progress) {
            let message = format!("daemon/{node} was not released, and will restart alone: {why}");
            progress.batch = vec![node];
            Step::Wait(message)
        } else if missing.is_empty() {
            Step::Wait(format!("the daemons of the nodes {names} wait for the release of {node}: {why}"))
        } else {
            Step::Cordon(missing)
        })
    }

    /// Returns `first` and the daemons of its zone that can go with it. The first daemon of an upgrade goes
    /// alone, so that a broken program reaches only one node. So does a lagging node: its cordon would last
    /// until its replicas are in sync, which may be never.
    fn form_batch(&self, first: &Unit, control: &ControlView) -> Option<Vec<String>> {
        let (head, zone) = first.storage_node.as_ref().zip(first.zone.as_ref())?;
        let is_tried = self.units.iter().any(|unit| {
            let is_storage = unit.storage_node.as_ref().is_some_and(|node| control.nodes.contains(node));
            is_storage && unit.outdated.is_none() && unit.health == Health::Ready
        });
        let is_fit = |node: &str| {
            control.nodes.contains(node)
                && !control.cordons.contains_key(node)
                && !control.lagging.contains(node)
                && !control.guests.contains_key(node)
                && !["daemon", "node"]
                    .iter()
                    .any(|kind| self.problems.contains_key(&format!("{kind}/{node}")))
                && !matches!(self.before_stop(node), Some(Step::Wait(_) | Step::Pause(_)))
        };
        let others = self.candidates().filter(|(_, unit)| unit.zone.as_ref() == Some(zone));
        let others = others.filter_map(|(_, unit)| unit.storage_node.as_ref()).filter(|node| *node != head);
        (is_tried && !first.is_drained && is_fit(head))
            .then(|| select(control, std::iter::once(head).chain(others), is_fit))
    }

    /// Returns the index `first` of a node service, and those of its zone that restart with it. It goes alone
    /// until one node service is ready with the new settings.
    pub(super) fn node_services(&self, first: usize) -> Vec<usize> {
        let all = || self.units.iter().filter(|unit| unit.component == Component::CsiNode);
        let is_tried = all().any(|unit| unit.outdated.is_none() && unit.health == Health::Ready);
        let limit = if is_tried { (all().count() / DOWN_NODES_DIVISOR).clamp(1, BATCH_MAX) } else { 1 };
        let others = self.due().filter(|(index, unit)| {
            *index != first && unit.component == Component::CsiNode && unit.zone == self.units[first].zone
        });
        std::iter::once(first).chain(others.map(|(index, _)| index)).take(limit).collect()
    }

    /// Returns the reason why the daemon of a cordoned node may not stop yet.
    fn obstacle(&self, node: &str, control: &ControlView) -> Option<String> {
        let Some(cordon) = control.cordons.get(node) else { return Some("it has no cordon".to_owned()) };
        cordon.obstacle.clone().or_else(|| match self.before_stop(node)? {
            Step::Wait(why) | Step::Pause(why) => Some(why),
            _ => Some("it still has targets".to_owned()),
        })
    }

    fn before_stop(&self, node: &str) -> Option<Step> {
        handover::before_stop(node, self.replicated(), &self.policy.tolerate, true)
    }
}

/// Returns the first fit nodes that share no data, as many as may be down together.
fn select<'a>(
    control: &ControlView,
    nodes: impl Iterator<Item = &'a String>,
    is_fit: impl Fn(&str) -> bool,
) -> Vec<String> {
    let lost = control.nodes.iter().filter(|it| control.problems.contains_key(&format!("node/{it}"))).count();
    let limit = (control.nodes.len() / DOWN_NODES_DIVISOR).saturating_sub(lost).clamp(1, BATCH_MAX);
    let mut chosen: Vec<String> = Vec::new();
    for node in nodes {
        let shares = control.peers.get(node).is_some_and(|peers| chosen.iter().any(|it| peers.contains(it)));
        if chosen.len() < limit && !shares && is_fit(node) {
            chosen.push(node.clone());
        }
    }
    chosen
}
