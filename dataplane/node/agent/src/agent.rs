//! Public interface of the agent: accepts desired states, and answers questions about the actual state.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::rc::Rc;
use std::sync::Arc;

use basalt_bdev::LimitCounts;
use basalt_clock::mark;
use basalt_desired::{DesiredNode, EntryChange, Inventory, KeyedReport, NodeReport, PoolDisks};
use basalt_ids::{ClusterId, DataKey, Epoch, Revision, VolumeId};
use basalt_lvol::Pool;
use basalt_reactor::Handle;
use futures::future::join_all;
use thiserror::Error;

use crate::access::SnapshotAccess;
use crate::config::AgentConfig;
use crate::listed::Listed;
use crate::node::Node;
use crate::pools::PoolCounts;
use crate::ports::{Ports, StoreError};
use crate::reconciler::Reconciler;
use crate::replication::{self, MirrorCounts};
use crate::{former_access, inventory, work};

/// Reason why a desired state was refused.
#[derive(Debug, Error)]
pub enum Refused {
    /// The node has seen a higher revision.
    #[error("revision {given} is older than {seen}, which this node has seen")]
    Stale {
        /// Revision of the refused state.
        given: Revision,
        /// Highest revision that the node has seen.
        seen: Revision,
    },
    /// The state is from another cluster than the one of this node.
    #[error("this node belongs to the cluster {own}, not to {given}")]
    OtherCluster {
        /// Cluster that sent the state.
        given: ClusterId,
        /// Cluster of the node.
        own: ClusterId,
    },
    /// The state contradicts itself.
    #[error("the desired state is malformed: {0}")]
    Malformed(&'static str),
    /// The state could not be stored, so it is not applied. The report says so until a state is stored. The
    /// caller should retry.
    #[error("the desired state could not be stored: {0}")]
    NotKept(#[from] StoreError),
}

/// Agent of a node. It lives on one reactor and is cheap to clone. Its work ends when [`Agent::stop`] is
/// called or the reactor ends.
#[derive(Clone)]
pub struct Agent {
    node: Rc<Node>,
    last_report: Rc<RefCell<KeyedReport>>,
}

impl Agent {
    /// Starts an agent with the desired state that was stored last.
    ///
    /// # Errors
    /// The stored state cannot be read. Going on would forget the highest revision, so an operator must
    /// decide.
    pub async fn start(handle: &Handle, config: AgentConfig, ports: Ports) -> Result<Self, StoreError> {
        let stored = ports.store.load().await?;
        if stored.is_some() {
            mark!("agent-restored");
        }
        let reporter = Rc::clone(&ports.reporter);
        let agent =
            Self { node: Rc::new(Node::new(handle, &config, ports, stored)), last_report: Rc::default() };
        let Self { node, last_report } = agent.clone();
        let AgentConfig { parallel, sweep_step, .. } = config;
        drop(handle.spawn(Reconciler { node, parallel, sweep_step, reporter, last_report }.run()));
        Ok(agent)
    }

    /// Stores a desired state and starts to reconcile it. Applying the current state again does no harm.
    ///
    /// # Errors
    /// The state is stale, from another cluster or malformed, or it could not be stored.
    pub async fn apply(&self, mut desired: DesiredNode) -> Result<(), Refused> {
        let node = &*self.node;
        let _updating = node.desired.lock().await;
        let known = node.desired.current().map(|current| current.volumes.clone()).unwrap_or_default();
        let changes = desired.volumes.changes_since(&known);
        validate(&desired, &changes, &node.desired.listed())?;
        let (reservations, committed) = (node.exports.reservations(), desired.reservations.clone());
        reservations.correct(&mut desired);
        if let Some(current) = node.desired.current() {
            if current.cluster != desired.cluster {
                return Err(Refused::OtherCluster { given: desired.cluster, own: current.cluster });
            }
            node.pools.carry_notes(&current, &mut desired);
            former_access::carry(&current, &mut desired, &changes, |id| node.volumes.is_gone(id));
            if *current == desired {
                reservations.commit(committed, &desired);
                node.desired.set_problem(None);
                node.replication.note_current();
                node.changed.ring();
                return Ok(());
            }
        }
        self.check_revision(desired.revision)?;
        node.replication.forward_set_changes(&desired, &changes);
        // A newer checkpoint is no change of a pool, so the settings are compared first.
        let before = node.desired.current().filter(|before| work::has_same_settings(before, &desired));
        node.pools.note_checkpoints(&mut desired);
        let desired = Arc::new(desired);
        node.desired.save(&desired).await?;
        reservations.commit(committed, &desired);
        work::retry_changed(node, before.as_deref(), &desired, &changes);
        node.pools.store_incarnation(desired.revision);
        if changes.iter().flat_map(|change| &change.before).any(|before| before.key.is_some()) {
            node.keyring.forget_unused(&desired);
        }
        node.desired.set(desired);
        node.replication.note_current();
        // The changed entries are marked. Other settings may concern all entries.
        if before.is_some() {
            node.changed.wake();
        } else {
            node.changed.ring();
        }
        Ok(())
    }

    /// Takes the data keys that the leader has for this node. They stay in memory while their volumes are
    /// served, and are never stored.
    pub fn unlock(&self, keys: &[DataKey]) {
        self.node.keyring.add(keys);
        self.desired().inspect(|desired| self.node.keyring.forget_unused(desired));
    }

    /// Last report.
    #[must_use]
    pub fn report(&self) -> NodeReport {
        self.last_report.borrow().whole()
    }

    /// Counters of the open pools.
    #[must_use]
    pub fn pool_counts(&self) -> Vec<PoolCounts> {
        self.node.pools.counts()
    }

    /// Counters of the running mirrors.
    #[must_use]
    pub fn mirror_counts(&self) -> Vec<MirrorCounts> {
        self.node.replication.mirror_counts()
    }

    /// Transport by which each socket currently reaches its volume: `local`, `rdma` or `tcp`.
    #[must_use]
    pub fn socket_transports(&self) -> BTreeMap<VolumeId, &'static str> {
        self.node.exports.socket_transports()
    }

    /// Limits and counters of the volumes that have I/O limits or were throttled.
    #[must_use]
    pub fn limit_counts(&self) -> BTreeMap<VolumeId, LimitCounts> {
        self.node.exports.limit_counts()
    }

    /// Makes new writes to volumes wait for a group snapshot, and returns the nonce of the hold. Returns
    /// `None` unless each mirror serves here at the given epoch: until then, its predecessor may take writes.
    #[must_use]
    pub fn hold_writes(&self, token: &str, volumes: &[(VolumeId, Epoch)]) -> Option<u64> {
        let listed = self.desired().map(|_| self.node.desired.listed())?;
        let served = volumes.iter().map(|&(id, epoch)| {
            let volume = listed.get(id)?;
            (volume.replication.is_none() || self.node.replication.scrubber(id)?.0 == epoch).then_some(id)
        });
        self.node.exports.hold_writes(token, &served.collect::<Option<Vec<_>>>()?)
    }

    /// Ends a write hold. Returns its nonce if it has stood until now.
    #[must_use]
    pub fn resume_writes(&self, token: &str) -> Option<u64> {
        self.node.exports.resume_writes(token)
    }

    /// Makes a handle by which other threads read and import snapshots.
    #[must_use]
    pub fn snapshot_access(&self) -> SnapshotAccess {
        SnapshotAccess::start(&self.node)
    }

    /// Pool of this name, if it is open and its owner runs on this thread, as in a simulation.
    #[must_use]
    pub fn pool(&self, name: &str) -> Option<Pool> {
        self.node.pools.get(name)?.on_this_thread()
    }

    /// Desired state that is in effect.
    #[must_use]
    pub fn desired(&self) -> Option<Arc<DesiredNode>> {
        self.node.desired.current()
    }

    /// Takes the inventory. The `named` disks are read if the node has no desired state.
    pub async fn inventory(&self, named: PoolDisks) -> Inventory {
        let desired = self.desired().as_deref().cloned();
        inventory::take(&self.node.handle, &self.node.pools, desired, &self.report(), named).await
    }

    /// Prepares for a shutdown of the machine: stops the agent and its mirrors, which ask for successors, and
    /// makes all acknowledged writes independent of write caches. Exports stay.
    pub async fn prepare_for_shutdown(&self) {
        self.stop();
        self.node.replication.stop_mirrors().await;
        self.flush_pools().await;
        work::store_checkpoints(&self.node).await;
    }

    /// Last step of a shutdown, after the handover: withdraws the volumes that have checksums, and stores the
    /// checksums of their last writes. Without it, those are unverified after the next start.
    pub async fn finish_shutdown(&self) {
        let Some(desired) = self.desired() else { return };
        let checked = desired.volumes.iter().filter(|volume| volume.policy.checksums);
        let withdrawn = join_all(checked.map(|volume| work::vacate_volume(&self.node, volume.id))).await;
        if !withdrawn.is_empty() {
            self.flush_pools().await;
        }
    }

    /// Starts no more jobs. Exports stay.
    pub fn stop(&self) {
        self.node.stopped.set(true);
        self.node.integrity.stop();
        self.node.exports.reservations().stop();
        self.node.changed.ring();
    }

    async fn flush_pools(&self) {
        for (name, pool) in self.node.pools.open_pools() {
            if let Err(reason) = pool.prepare_for_shutdown().await {
                tracing::warn!(pool = name, "unflushed writes may be lost if the machine stops: {reason}");
            }
        }
    }

    /// Refuses a revision below the highest that the node or one of its open pools has seen.
    fn check_revision(&self, given: Revision) -> Result<(), Refused> {
        match self.desired().map(|current| current.revision).max(self.node.pools.revision()) {
            Some(seen) if given < seen => {
                mark!("agent-stale-revision");
                Err(Refused::Stale { given, seen })
            }
            _ => Ok(()),
        }
    }
}

/// Checks a desired state. Its entries differ by `changes` from those that are `listed`, which are valid.
fn validate(desired: &DesiredNode, changes: &[EntryChange], listed: &Listed) -> Result<(), Refused> {
    let distinct = |count: usize, mut names: Vec<&str>| {
        names.sort_unstable();
        names.dedup();
        names.len() == count
    };
    if !distinct(desired.pools.len(), desired.pools.iter().map(|pool| pool.name.as_str()).collect()) {
        return Err(Refused::Malformed("two pools have the same name"));
    }
    let dropped: BTreeSet<_> = changes.iter().filter(|it| it.after.is_none()).map(|it| it.id).collect();
    let mut ids: Vec<_> = changes.iter().filter(|it| it.before.is_none()).map(|added| added.id).collect();
    ids.extend(desired.tombstones.iter().map(|tombstone| tombstone.volume));
    ids.extend(desired.trash.iter().map(|trashed| trashed.volume));
    let count = ids.len();
    ids.sort_unstable();
    ids.dedup();
    if ids.len() != count || ids.iter().any(|id| listed.get(*id).is_some() && !dropped.contains(id)) {
        return Err(Refused::Malformed("a volume is listed twice"));
    }
    let entries = || changes.iter().filter_map(|change| change.after.as_deref());
    if entries().any(|volume| volume.serial.len() > 20 || !volume.serial.is_ascii()) {
        return Err(Refused::Malformed("a serial number is longer than 20 ASCII characters"));
    }
    if entries().flat_map(|volume| &volume.key).any(|key| !key.is_valid()) {
        return Err(Refused::Malformed("a wrapped key is empty, too long or without a version"));
    }
    entries().try_for_each(replication::validate).map_err(Refused::Malformed)
}

impl fmt::Debug for Agent {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let revision = self.desired().map(|desired| desired.revision);
        f.debug_struct("Agent").field("revision", &revision).finish_non_exhaustive()
    }
}
