//! Verdicts that a peer node is down (docs/internals/replication-protocol.md, "Nodes that are down").
//!
//! A verdict needs two witnesses. The control plane has taken a target away from the node, and this node has
//! not been asked for a lease by any target there. All mirrors here then stop waiting for the node.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::time::Duration;

use basalt_clock::Instant;
use basalt_desired::DesiredNode;
use basalt_ids::VolumeId;
use basalt_reactor::Handle;
use basalt_replica_wire::{Call, CallError, Link, LocalFuture};

use super::path::Path;
use super::replicas::Replicas;
use super::spec::ReplicaSpec;

/// Time after which a verdict lapses. It outlasts the takeovers of all volumes of a node.
const VERDICT_LASTS: Duration = Duration::from_secs(10);

type Dial = LocalFuture<Result<Rc<dyn Link>, CallError>>;

/// Verdicts of this node on its peers.
pub(super) struct Verdicts {
    handle: Handle,
    /// Time at which each verdict lapses, by the name of its node.
    ends: RefCell<BTreeMap<String, Instant>>,
}

impl Verdicts {
    pub(super) fn new(handle: &Handle) -> Self {
        Self { handle: handle.clone(), ends: RefCell::default() }
    }

    pub(super) fn is_down(&self, node: &str) -> bool {
        self.ends.borrow().get(node).is_some_and(|end| self.handle.now() < *end)
    }

    /// Judges the nodes from which a new desired state takes a silent target, and tells the mirrors.
    ///
    /// Call it before the members learn of the new epochs: a successor's fence ends the silence.
    pub(super) fn judge(&self, desired: &DesiredNode, paths: &BTreeMap<VolumeId, Path>, replicas: &Replicas) {
        let now = self.handle.now();
        let deposed = |spec: ReplicaSpec<'_>| {
            let silent = replicas.silent_target(spec.volume.id)?;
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
            paths.values().filter_map(|path| path.with_spec(heard)).any(|at| now < at + Call::LEASE)
        };
        let mut nodes: BTreeSet<String> = ReplicaSpec::of_volumes(desired).filter_map(deposed).collect();
        nodes.retain(|node| !self.is_down(node) && !renews(node.as_str()));
        if nodes.is_empty() {
            return;
        }
        tracing::info!(?nodes, "silent nodes have lost their targets; mirrors stop waiting for them");
        self.ends.borrow_mut().retain(|_, end| now < *end);
        self.ends.borrow_mut().extend(nodes.into_iter().map(|node| (node, now + VERDICT_LASTS)));
        for mirror in paths.values().filter_map(Path::mirror) {
            mirror.apply_verdicts();
        }
    }

    /// Wraps a dial of a node, so that an answer ends the verdict on that node.
    pub(super) fn watch(self: &Rc<Self>, node: &str, dial: Dial) -> Dial {
        let (this, node) = (Rc::clone(self), node.to_owned());
        Box::pin(async move {
            let outcome = dial.await;
            if matches!(outcome, Ok(_) | Err(CallError::NotReady)) {
                this.ends.borrow_mut().remove(&node);
            }
            outcome
        })
    }
}
