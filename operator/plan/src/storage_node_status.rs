//! The status of one `StorageNode`: computed from observations, never from the specification.

use std::collections::BTreeMap;

use std::sync::Arc;

use basalt_crds as crds;
use basalt_crds::storage_node::{BlankDisk, DiskState, DiskStatus, NodePhase, PoolState, PoolStatus};
use basalt_crds::{Condition, Status, StorageNodeStatus, format_bytes};
use basalt_model::{
    CommittedSpace, DiskHealth, Lifecycle, Liveness, Node, PoolHealth, PoolName, PoolObserved, PoolSpec,
    ProblemReason, TrashItem, space,
};
use k8s_openapi::jiff::Timestamp;

use crate::condition_reason::{
    ConditionReason, definition_removed, definition_unknown, of_problem, other_cluster, refused, unreachable,
};
use crate::draft::{Draft, READY, ResourceStatus, SYNCED, SharedFields};
use crate::intent::{Rejection, RejectionKind};
use crate::kind::Pass;
use crate::object::Facts;
use crate::storage_node::{Deletion, Situation};
use crate::{ObservedNode, drivers, rdma};

const CONNECTED: &str = "Connected";
const DELETABLE: &str = "Deletable";
pub(crate) const DRAINED: &str = "Drained";
pub(crate) const DISKS_SOUND: &str = "DisksSound";
const POOLS_READY: &str = "PoolsReady";
const ROOM: &str = "PoolsHaveRoom";
/// Maximum number of volumes that a message names as holding a node back.
const NAMES_MAX: usize = 5;

impl ResourceStatus for StorageNodeStatus {
    type Phase = NodePhase;
    const PENDING: NodePhase = NodePhase::Pending;
    const BLOCKED: NodePhase = NodePhase::Offline;
    const DELETING: NodePhase = NodePhase::Deleting;
    const KEPT_WHILE_UNREACHABLE: &'static [&'static str] =
        &[POOLS_READY, DISKS_SOUND, ROOM, DELETABLE, DRAINED, rdma::READY, drivers::READY];

    fn conditions(&self) -> &[Condition] {
        &self.conditions
    }

    fn shared_fields(&mut self) -> SharedFields<'_, NodePhase> {
        let Self { phase, observed_generation, conditions, name_taken_by, .. } = self;
        SharedFields { phase, observed_generation, conditions, name_taken_by }
    }

    fn was_recorded(&self) -> bool {
        self.cluster_id.is_some()
    }

    fn without_usage(&self) -> Self {
        let mut status = Self { used: None, volumes: None, ..self.clone() };
        for pool in &mut status.pools {
            (pool.used, pool.committed, pool.provisioned) = (None, None, None);
        }
        status
    }
}

/// Returns the status of an object that is not being deleted.
pub(crate) fn live(
    pass: &Pass<'_, crds::StorageNode>,
    situation: &Situation<'_>,
    rejection: Option<&Rejection>,
) -> StorageNodeStatus {
    let mut draft = pass.draft();
    match situation {
        Situation::Unreachable(message) => draft.connection_unknown(message),
        Situation::OtherCluster { recorded, answering } => draft.blocked(&other_cluster(recorded, *answering)),
        Situation::NoRecord => draft.blocked(&ConditionReason::new(
            "NoRecord",
            "the control plane has no record of this node, which was registered: restore the control plane; or, if \
             its data is no longer needed, delete this object and create it again",
        )),
        Situation::NameTaken(node) => {
            draft.blocked(&name_taken(node));
            draft.status.name_taken_by = node.uid.as_ref().map(ToString::to_string);
        }
        Situation::Invalid { error, present } => {
            let reason = ConditionReason::new("Invalid", error.to_string());
            match present {
                Some(present) => draft.observe(present),
                None => draft.not_ready(NodePhase::Pending, &reason),
            }
            draft.not_synced(&reason);
        }
        Situation::Wanted(_) => draft.pending(rejection),
        Situation::Drifted { present, .. } => {
            draft.observe(present);
            match rejection {
                Some(rejection) => draft.not_synced(&refused(rejection)),
                None => draft.synced(),
            }
        }
        Situation::PoolInUse(present, refusal) => {
            draft.observe(present);
            let reason = ConditionReason::new(RejectionKind::Precondition.reason(), refusal.to_string());
            draft.not_synced(&reason);
        }
        Situation::PoolHoldsTrash(present, trash) => {
            draft.observe(present);
            let message = loses_trash("the change of spec.pools", &pass.facts, trash);
            draft.not_synced(&ConditionReason::new("PoolHoldsTrash", message));
        }
        Situation::Settled(present) => {
            draft.observe(present);
            draft.synced();
        }
    }
    draft.finish()
}

/// Returns the status of an object that is being deleted.
pub(crate) fn deleted(
    pass: &Pass<'_, crds::StorageNode>,
    deletion: &Deletion<'_>,
    rejection: Option<&Rejection>,
) -> StorageNodeStatus {
    let mut draft = pass.draft();
    match deletion {
        Deletion::Unreachable(message) => draft.connection_unknown(message),
        Deletion::OtherCluster { recorded, answering } => {
            let reason = other_cluster(recorded, *answering);
            draft.not_synced(&reason);
            draft.held_back(&reason);
        }
        Deletion::Cordon(_) | Deletion::Requested(_) => {
            let reason = rejection
                .map_or_else(|| ConditionReason::new("Deleting", "the node is to be deleted"), refused);
            draft.not_synced(&reason);
            draft.held_back(&reason);
        }
        Deletion::InUse(state) => {
            draft.observe(state);
            draft.synced();
            draft.held_back(&in_use(state));
        }
        Deletion::HoldsTrash(state, trash) => {
            draft.observe(state);
            draft.synced();
            let message = loses_trash("the deletion", &pass.facts, trash);
            draft.held_back(&ConditionReason::new("NodeHoldsTrash", message));
        }
        Deletion::DefinitionUnknown(why) => {
            let reason = definition_unknown("StorageNode", why);
            draft.unknown(&reason);
            draft.set(DELETABLE, Status::Unknown, &reason);
        }
        Deletion::DefinitionRemoved => {
            let name = pass.facts.name;
            let outcome = format!("node {name} stays as it is, and its volumes are still served");
            draft.set(READY, Status::False, &definition_removed("StorageNode", &outcome, name));
        }
        Deletion::Done => draft.conditions.set(READY, Status::False, "Deleting", "nothing is left"),
    }
    draft.set_phase(NodePhase::Deleting);
    draft.finish()
}

impl Draft<'_, StorageNodeStatus> {
    /// Records that the control plane is unreachable, so that the daemon's session is unknown too.
    fn connection_unknown(&mut self, message: &str) {
        self.unreachable(message);
        self.set(CONNECTED, Status::Unknown, &unreachable(message));
    }

    fn synced(&mut self) {
        self.conditions.set(
            SYNCED,
            Status::True,
            "Synced",
            "the control plane has accepted the specification",
        );
    }

    fn held_back(&mut self, reason: &ConditionReason) {
        self.set(DELETABLE, Status::False, reason);
        self.conditions.set(READY, Status::False, "Deleting", reason.message.clone());
    }

    /// Records evacuations and replacements of disks. The condition appears with the first one.
    fn observe_disks(&mut self, node: &Node, state: &ObservedNode) {
        let notices = node.disk_notices(&state.volumes, &state.snapshots);
        if let Some(first) = notices.first() {
            let messages = listed(notices.iter().map(|notice| notice.message.clone()).collect());
            self.conditions.set(DISKS_SOUND, Status::False, first.reason.as_str(), messages);
        } else if self.status.conditions.iter().any(|old| old.type_ == DISKS_SOUND) {
            self.conditions.set(DISKS_SOUND, Status::True, "Sound", "no disk is evacuated or being replaced");
        }
    }

    /// Records the control plane's view of our node.
    fn observe(&mut self, state: &ObservedNode) {
        let Some(node) = &state.node else { return };
        let live = node.liveness.is_live();
        let observed = &node.observed;
        self.status.cluster_id = self.cluster_id.clone();
        self.status.version = Some(observed.version.clone()).filter(|version| !version.is_empty());
        self.status.endpoint = observed.endpoints.first().map(ToString::to_string);
        self.status.rdma_endpoints = observed.rdma_endpoints.iter().map(ToString::to_string).collect();
        self.status.portals = observed.portals.iter().map(ToString::to_string).collect();
        self.status.volumes = Some(i64::try_from(state.volumes.len()).unwrap_or(i64::MAX));
        self.status.pools = pools(state, node);
        self.status.disks = disks(node);
        self.status.blank_disks = blank_disks(node);
        let sum = |field: fn(&PoolObserved) -> u64| -> Option<String> {
            let total: u64 = observed.pools.values().map(field).sum();
            (!observed.pools.is_empty()).then(|| format_bytes(total))
        };
        self.status.capacity = sum(|pool| pool.capacity.0);
        self.status.used = sum(|pool| pool.used.0);

        let connection = connection(node);
        self.set(CONNECTED, live.into(), &connection);
        let trouble = pool_trouble(node);
        let (pools_ready, reason) = match &trouble {
            _ if !live => (Status::Unknown, connection.clone()),
            None => (Status::True, ConditionReason::new("Online", "every pool is online")),
            Some(trouble) => (Status::False, trouble.clone()),
        };
        self.set(POOLS_READY, pools_ready, &reason);
        let (have_room, reason) = if live { room(node) } else { (Status::Unknown, connection.clone()) };
        self.set(ROOM, have_room, &reason);
        self.observe_disks(node, state);
        if !node.drains.is_empty() {
            let (done, reason) = drained(node, state);
            self.set(DRAINED, done, &reason);
        }
        for (type_, condition) in
            [(rdma::READY, rdma::of_node(node)), (drivers::READY, drivers::condition(node))]
        {
            let Some(condition) = condition else { continue };
            let (status, reason) = if live { condition } else { (Status::Unknown, connection.clone()) };
            self.set(type_, status, &reason);
        }
        let fault = observed.fault().map(of_problem).or(trouble);
        match (node.liveness, fault) {
            (Liveness::Never | Liveness::Lost { .. }, _) => {
                let refused =
                    observed.problems.iter().find(|problem| problem.reason == ProblemReason::DaemonRefused);
                let phase =
                    if node.liveness == Liveness::Never { NodePhase::Pending } else { NodePhase::Offline };
                self.not_ready(phase, &refused.map_or(connection, of_problem));
            }
            (Liveness::Live { .. }, Some(fault)) => self.not_ready(NodePhase::Degraded, &fault),
            (Liveness::Live { .. }, None) => {
                self.status.phase = Some(NodePhase::Online);
                self.conditions.set(
                    READY,
                    Status::True,
                    "Online",
                    "the daemon is connected and all pools are online",
                );
            }
        }
    }
}

fn connection(node: &Node) -> ConditionReason {
    match node.liveness {
        Liveness::Never => ConditionReason::new(
            "NeverConnected",
            format!(
                "no daemon has connected as {0} yet: start basaltd for node {0} on its machine",
                node.name
            ),
        ),
        Liveness::Live { .. } => {
            ConditionReason::new("Connected", "the daemon has a session with the control plane")
        }
        _ if node.abandoned => ConditionReason::new(
            "Abandoned",
            "its disks were declared lost: deletions of its volumes do not wait for it",
        ),
        Liveness::Lost { since } => {
            let since = i64::try_from(since.0).ok().and_then(|ms| Timestamp::from_millisecond(ms).ok());
            let since = since.map_or_else(String::new, |since| format!(" since {since}"));
            ConditionReason::new("NodeNotConnected", format!("the daemon has not responded{since}"))
        }
    }
}

/// The first pool that is not online, with all that are named.
fn pool_trouble(node: &Node) -> Option<ConditionReason> {
    let mut troubles = node.spec.pools.keys().filter_map(|name| trouble_of(node, name));
    let first = troubles.next()?;
    let more = troubles.count();
    if more == 0 {
        return Some(first);
    }
    Some(ConditionReason::new(first.name, format!("{}; and {more} more pools are not online", first.message)))
}

/// Condition of the pools' free space: true while every pool has room, otherwise with the consequences for
/// the fullest one.
fn room(node: &Node) -> (Status, ConditionReason) {
    let filled = |pool: &PoolObserved| space::is_near_full(pool.used, pool.capacity) || space::is_full(pool);
    let pools = node.observed.pools.iter().filter(|(_, pool)| filled(pool));
    let percent = |pool: &PoolObserved| u128::from(pool.used.0) * 100 / u128::from(pool.capacity.0.max(1));
    let fullest = pools.max_by_key(|(_, pool)| percent(pool));
    let Some((name, pool)) = fullest else {
        return (Status::True, ConditionReason::new("HaveRoom", "no pool is nearly full"));
    };
    let (reason, follows) = match space::is_full(pool) {
        true => (
            "Full",
            "writes to unallocated blocks of thin volumes fail (Capacity Exceeded), and allocated blocks can still be overwritten",
        ),
        false => ("NearFull", "no thin volume is placed on it"),
    };
    let message = format!(
        "{}% of pool {name} is used: {follows}; discard or delete data that is not needed, or add a disk to the pool",
        percent(pool)
    );
    (Status::False, ConditionReason::new(reason, message))
}

fn trouble_of(node: &Node, name: &PoolName) -> Option<ConditionReason> {
    let Some(observed) = node.observed.pools.get(name) else {
        return Some(ConditionReason::new("PoolPending", format!("pool {name} has not been reported yet")));
    };
    let problem = observed.problem.as_ref().map(of_problem);
    let disk = observed.disks.values().find_map(|disk| disk.problem.as_ref()).map(of_problem);
    let said = |reason: &str, what: &str| {
        let cause = problem.clone().or_else(|| disk.clone());
        cause.map_or_else(
            || ConditionReason::new(reason, format!("pool {name} {what}")),
            |cause| ConditionReason::new(cause.name, format!("pool {name} {what}: {}", cause.message)),
        )
    };
    if node.abandoned_pools.contains(name) {
        let what = "was declared lost, so deletions of its volumes do not wait for it; delete the \
                    volumes and snapshots that have no replica elsewhere, then remove it from spec.pools";
        return Some(said("PoolAbandoned", what));
    }
    match observed.health {
        PoolHealth::Pending => Some(said("PoolPending", "is being created or imported")),
        PoolHealth::ReadOnly => Some(said("PoolReadOnly", "is in service for reading only")),
        PoolHealth::Faulted => Some(said("PoolFaulted", "is not in service")),
        PoolHealth::Online if node.pool(name).is_none() => Some(ConditionReason::new(
            "OtherPool",
            format!(
                "the disks of pool {name} hold another pool than the one that belongs here: attach the right disks"
            ),
        )),
        PoolHealth::Online => {
            let reason = problem.or(disk);
            reason.map(|reason| ConditionReason::new(reason.name, format!("pool {name}: {}", reason.message)))
        }
    }
}

fn pools(state: &ObservedNode, node: &Node) -> Vec<PoolStatus> {
    let mut claims: BTreeMap<&PoolName, CommittedSpace> = BTreeMap::new();
    let volumes = state.volumes.iter().flat_map(|volume| volume.placements().map(|at| (at, volume.claim())));
    let snapshots =
        state.snapshots.iter().flat_map(|snapshot| snapshot.placements().map(|at| (at, snapshot.claim())));
    for (at, claim) in volumes.chain(snapshots).filter(|(at, _)| at.node == node.name) {
        claims.entry(&at.pool).or_default().add(claim);
    }
    let status = |(name, _): (&PoolName, &PoolSpec)| {
        let observed = node.observed.pools.get(name);
        let trouble = trouble_of(node, name);
        let claim = claims.get(name).copied().unwrap_or_default();
        let state = match observed.map(|observed| observed.health) {
            None => PoolState::Pending,
            Some(_) if !node.liveness.is_live() => PoolState::Unknown,
            Some(PoolHealth::Pending) => PoolState::Pending,
            Some(PoolHealth::Online) if trouble.is_none() => PoolState::Online,
            Some(PoolHealth::Online | PoolHealth::ReadOnly) => PoolState::Degraded,
            Some(PoolHealth::Faulted) => PoolState::Faulted,
        };
        PoolStatus {
            name: name.to_string(),
            state,
            capacity: observed.map(|observed| format_bytes(observed.capacity.0)),
            used: observed.map(|observed| format_bytes(observed.used.0)),
            committed: Some(format_bytes(claim.guaranteed.0)),
            provisioned: Some(format_bytes(claim.total().0)),
            allocation_unit: observed.map(|observed| format_bytes(observed.allocation_unit.0)),
            message: trouble.map(|trouble| trouble.message),
            cache: observed
                .and_then(|observed| observed.cache.as_ref())
                .map(|cache| crate::cache_status(cache, node.liveness.is_live())),
        }
    };
    node.spec.pools.iter().map(status).collect()
}

fn disks(node: &Node) -> Vec<DiskStatus> {
    let live = node.liveness.is_live();
    let of_pool = |(name, spec): (&PoolName, &PoolSpec)| {
        let observed = node.observed.pools.get(name);
        let status = |path: &basalt_model::DiskPath| {
            let disk = observed.and_then(|observed| observed.disks.get(path));
            DiskStatus {
                path: path.to_string(),
                pool: name.to_string(),
                state: match disk.map(|disk| disk.health) {
                    _ if !live => DiskState::Offline,
                    None | Some(DiskHealth::Offline) => DiskState::Offline,
                    Some(DiskHealth::Online) => DiskState::Online,
                    Some(DiskHealth::Suspected) => DiskState::Suspected,
                    Some(DiskHealth::Faulted) => DiskState::Faulted,
                },
                message: disk.and_then(|disk| disk.problem.as_ref()).map(|problem| problem.message.clone()),
                nvme: disk.and_then(|disk| disk.nvme.as_ref()).map(drivers::nvme_status),
            }
        };
        spec.disks.iter().map(status).collect::<Vec<_>>()
    };
    let mut disks: Vec<_> = node.spec.pools.iter().flat_map(of_pool).collect();
    disks.sort_by(|a, b| a.path.cmp(&b.path));
    disks
}

/// Condition of the node's drains.
fn drained(node: &Node, state: &ObservedNode) -> (Status, ConditionReason) {
    let (moving, staying) = node.undrained(&state.volumes, &state.snapshots);
    // A single copy is out of service for a moment while it gets the mirror that moves it.
    let is_settled =
        |volume: &&Arc<basalt_model::Volume>| !crate::replicas::is_getting_mirror(volume, Some(node));
    let settled: Vec<_> = state.volumes.iter().filter(is_settled).cloned().collect();
    let blocked = node.drain_obstacles(&settled, &state.snapshots);
    if let Some(first) = blocked.iter().min() {
        let message =
            format!("left to move: {}; {} cannot move now, such as {first}", listed(moving), blocked.len());
        (Status::False, ConditionReason::new("DrainBlocked", message))
    } else if !moving.is_empty() {
        (Status::False, ConditionReason::new("Draining", format!("left to move: {}", listed(moving))))
    } else if !staying.is_empty() {
        let message =
            format!("single copies stay until spec.replicas of their volumes is raised: {}", listed(staying));
        (Status::False, ConditionReason::new("SingleCopiesLeft", message))
    } else {
        let message = format!("nothing is left to move from {}", node.drained_part());
        (Status::True, ConditionReason::new("Drained", message))
    }
}

/// The first names, and the number of the others.
fn listed(mut names: Vec<String>) -> String {
    names.sort();
    match names.len().saturating_sub(NAMES_MAX) {
        0 => names.join("; "),
        more => format!("{} and {more} more", names[..NAMES_MAX].join("; ")),
    }
}

/// Message for a removal that waits for trash, with its remedies.
fn loses_trash(removal: &str, facts: &Facts<'_>, trash: &[&TrashItem]) -> String {
    let names = listed(trash.iter().map(|item| item.name.clone()).collect());
    format!(
        "{removal} would lose the trash of {names}: restore or purge those entries of \
         `kubectl basalt trash`, wait until they expire, or give them up with kubectl annotate --overwrite \
         storagenode {} {}={}",
        facts.name,
        crds::DISCARD_TRASH_ANNOTATION,
        facts.generation
    )
}

fn in_use(state: &ObservedNode) -> ConditionReason {
    let count = state.volumes.len() + state.snapshots.len();
    let name = |volume: &basalt_model::Volume| match volume.lifecycle {
        Lifecycle::Released => format!("{}, released as {}", volume.name, volume.id),
        Lifecycle::Active | Lifecycle::Deleting(_) => volume.name.to_string(),
    };
    let snapshot = |snapshot: &basalt_model::Snapshot| match snapshot.lifecycle {
        Lifecycle::Released => format!("snapshot {}, released as {}", snapshot.name, snapshot.id),
        Lifecycle::Active | Lifecycle::Deleting(_) => format!("snapshot {}", snapshot.name),
    };
    let snapshots = state.snapshots.iter().map(Arc::as_ref).map(snapshot);
    let names = listed(state.volumes.iter().map(Arc::as_ref).map(name).chain(snapshots).collect());
    let movable = state.node.as_ref().filter(|_| state.volumes.iter().any(|it| it.is_replicated()));
    let or_moved =
        movable.map_or_else(String::new, |node| format!(", or moved by kubectl basalt drain {}", node.name));
    let lost = state.node.as_ref().filter(|node| !node.liveness.is_live() && !node.abandoned);
    let remedy = lost.map_or_else(String::new, |node| {
        format!(
            ". Its daemon is not connected; if its disks are permanently lost: kubectl basalt abandon-node {} --disks-are-lost",
            node.name
        )
    });
    ConditionReason::new(
        "NodeHoldsVolumes",
        format!(
            "{count} {} are on it ({names}): the node stays until they are deleted{or_moved}{remedy}",
            if state.snapshots.is_empty() { "volumes" } else { "volumes and snapshots" },
        ),
    )
}

fn name_taken(node: &Node) -> ConditionReason {
    let uid = node.uid.as_ref().map_or_else(String::new, ToString::to_string);
    ConditionReason::new(
        "NameTaken",
        format!(
            "node {0} belongs to an earlier object (UID {uid}); it is left as it is. If that object is permanently gone, take the node \
             over: kubectl basalt adopt {0}. Otherwise choose another name",
            node.name
        ),
    )
}

/// Blank disks that no pool names.
fn blank_disks(node: &Node) -> Vec<BlankDisk> {
    let is_named = |path| node.spec.pools.values().any(|pool| pool.all_disks().any(|disk| disk == path));
    let free = node.observed.blank_disks.iter().filter(|(path, _)| !is_named(*path));
    free.map(|(path, size)| BlankDisk { path: path.to_string(), capacity: format_bytes(size.0) }).collect()
}
