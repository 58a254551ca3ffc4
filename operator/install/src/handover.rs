//! Conditions that replicated volumes impose on the restart of a daemon.

use std::collections::BTreeSet;

use crate::upgrade::Step;

/// Most targets that one pass moves. The next pass goes on.
const MOVES_MAX: usize = 64;

/// Volume that is served to hosts and is to have more than one replica.
#[derive(Clone, Debug)]
pub struct ReplicatedVolume {
    /// Name of the volume.
    pub name: String,
    /// Node of the target.
    pub target: String,
    /// Nodes with an in-sync replica that is in service.
    pub in_sync: BTreeSet<String>,
    /// Nodes of `in_sync` without which the other replicas do not suffice to serve hosts.
    pub needed: BTreeSet<String>,
    /// Takeover, rebuild or change of the in-sync set that is in progress, as a noun phrase.
    pub in_progress: Option<String>,
    /// Reason why a rebuild is stuck, as a sentence.
    pub stuck: Option<String>,
}

/// Returns the step that must come before the daemon of `node` stops; `None` if it may stop now. During the
/// grace period a stuck rebuild does not pause the upgrade, because the previous daemon has only just come
/// back.
pub(crate) fn before_stop(
    node: &str,
    volumes: &[ReplicatedVolume],
    tolerated: &[String],
    in_grace_period: bool,
) -> Option<Step> {
    let here = || volumes.iter().filter(|volume| volume.in_sync.contains(node));
    let awaited = || here().filter(|volume| !tolerated.contains(&format!("volume/{}", volume.name)));
    for ReplicatedVolume { name, stuck, .. } in awaited() {
        if let Some(reason) = stuck.as_ref().filter(|_| !in_grace_period) {
            return Some(Step::Pause(format!(
                "daemon/{node} waits for a stuck rebuild of volume/{name}: {reason}; fix that, or add volume/{name} to spec.upgrade.tolerate"
            )));
        }
    }
    for ReplicatedVolume { name, in_progress, .. } in awaited() {
        if let Some(work) = in_progress {
            return Some(Step::Wait(format!("daemon/{node} waits for volume/{name}: {work}")));
        }
    }
    if let Some(ReplicatedVolume { name, .. }) = here().find(|volume| volume.needed.contains(node)) {
        return Some(Step::Pause(format!(
            "daemon/{node} cannot stop: it holds the last in-sync replica of volume/{name}; bring another replica back, or set \
             spec.replicas of that Volume to 1"
        )));
    }
    let targets = here().filter(|volume| volume.target == node).take(MOVES_MAX);
    let volumes: Vec<_> = targets.map(|volume| volume.name.clone()).collect();
    (!volumes.is_empty()).then(|| Step::MoveTargets { from: node.to_owned(), volumes })
}
