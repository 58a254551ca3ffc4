//! Verdicts that a peer node is down (docs/internals/replication-protocol.md, "Nodes that are down").
//!
//! A verdict needs two witnesses. The control plane has taken a target away from the node, and this node has
//! not been asked for a lease by any target there. All mirrors here then stop waiting for the node.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::time::Duration;

use basalt_clock::Instant;
use basalt_desired::{DesiredNode, DesiredVolume};
use basalt_ids::{Epoch, VolumeId};
use basalt_reactor::Handle;
use basalt_replica_wire::{Call, CallError, Link, LocalFuture};

use super::path::Path;
use super::replicas::Replicas;
use super::spec::ReplicaSpec;

/// Time after which a verdict lapses. It outlasts the takeovers of all volumes of a node.
const VERDICT_LASTS: Duration = Duration::from_secs(10);

/// Time without a renewal after which this node is a witness. It is shorter than a lease, because the standby
/// whose report has moved the target may have missed one renewal more.
const SILENCE_MIN: Duration = Call::LEASE.checked_div(2).unwrap();

type Dial = LocalFuture<Result<Rc<dyn Link>, CallError>>;

/// Verdicts of this node on its peers.
pub(super) struct Verdicts {
    handle: Handle,
    /// Verdicts by the name of their node.
    nodes: RefCell<BTreeMap<String, Verdict>>,
}

struct Verdict {
    end: Instant,
    /// Epochs of the volumes when the node last lost a silent target. The verdict holds for no later one: the
    /// node may be back by then, and a standby has no dial that would show it.
    epochs: BTreeMap<VolumeId, Epoch>,
}

impl Verdicts {
    pub(super) fn new(handle: &Handle) -> Self {
        Self { handle: handle.clone(), nodes: RefCell::default() }
    }

    /// True if the mirror of a volume need not wait for a node.
    pub(super) fn is_down(&self, node: &str, volume: &DesiredVolume) -> bool {
        self.nodes.borrow().get(node).is_some_and(|verdict| {
            self.handle.now() < verdict.end && verdict.epochs.get(&volume.id) == Some(&volume.epoch)
        })
    }

    /// Judges the nodes from which a new desired state takes a silent target, and tells the mirrors.
    /// `changed` are the replicas whose entries it has changed.
    ///
    /// Call it before the members learn of the new epochs: a successor's fence ends the silence.
    pub(super) fn judge(
        &self,
        desired: &DesiredNode,
        changed: &[ReplicaSpec<'_>],
        paths: &BTreeMap<VolumeId, Path>,
        replicas: &Replicas,
    ) {
        let now = self.handle.now();
        let deposed = |spec: ReplicaSpec<'_>| {
            let silent = replicas.target_silent_for(spec.volume.id, SILENCE_MIN)?;
            let node = paths.get(&spec.volume.id)?.with_spec(|former| {
                former.target_node().filter(|_| former.volume.epoch == silent).map(str::to_owned)
            })?;
            (spec.target_node()? != node.as_str()).then_some(node)
        };
        let renews = |node: &str| {
            let heard = |spec: ReplicaSpec<'_>| {
                spec.target_node().filter(|target| *target == node)?;
                let local = replicas.member(spec.volume.id)?;
                local.member.heard(spec.volume.epoch)
            };
            paths.values().filter_map(|path| path.with_spec(heard)).any(|at| now < at + SILENCE_MIN)
        };
        let epochs = || -> BTreeMap<VolumeId, Epoch> {
            ReplicaSpec::of_volumes(desired.volumes.iter())
                .map(|spec| (spec.volume.id, spec.volume.epoch))
                .collect()
        };
        self.nodes.borrow_mut().retain(|_, verdict| now < verdict.end);
        let nodes: BTreeSet<String> = changed.iter().copied().filter_map(deposed).collect();
        for node in nodes {
            if let Some(verdict) = self.nodes.borrow_mut().get_mut(&node) {
                verdict.epochs = epochs();
                continue;
            }
            if renews(node.as_str()) {
                continue;
            }
            tracing::info!(%node, "a silent node has lost its targets; mirrors stop waiting for it");
            self.nodes.borrow_mut().insert(node, Verdict { end: now + VERDICT_LASTS, epochs: epochs() });
            for mirror in paths.values().filter_map(Path::mirror) {
                mirror.apply_verdicts();
            }
        }
    }

    /// Wraps a dial of a node, so that an answer ends the verdict on that node.
    pub(super) fn watch(self: &Rc<Self>, node: &str, dial: Dial) -> Dial {
        let (this, node) = (Rc::clone(self), node.to_owned());
        Box::pin(async move {
            let outcome = dial.await;
            if matches!(outcome, Ok(_) | Err(CallError::NotReady)) {
                this.nodes.borrow_mut().remove(&node);
            }
            outcome
        })
    }
}
