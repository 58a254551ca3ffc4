//! Findings of nodes, pools, disks and drains.

use std::cell::OnceCell;
use std::collections::BTreeSet;
use std::slice;

use basalt_model::{
    CacheState, DiskHealth, DiskObserved, DiskPath, Liveness, Node, NodeName, Placement, PoolName,
    PoolObserved, Problem, Reason, space,
};

use crate::finding::id;
use crate::{Finding, Records, Subject, by_cause, manual};

const LOST: &str = "its disks were declared lost";

/// Indexes of the data on all nodes. Each is built by one pass over the records, when a node first needs it.
pub(crate) struct Holdings<'a> {
    records: Records<'a>,
    /// Silent nodes that have the only copy of something.
    sole_holders: OnceCell<BTreeSet<&'a NodeName>>,
    /// Pools with a thin volume or a snapshot.
    growing_pools: OnceCell<BTreeSet<(&'a NodeName, &'a PoolName)>>,
}

impl<'a> Holdings<'a> {
    pub(crate) fn new(records: Records<'a>) -> Self {
        Self { records, sole_holders: OnceCell::new(), growing_pools: OnceCell::new() }
    }

    fn sole_holders(&self) -> &BTreeSet<&'a NodeName> {
        self.sole_holders.get_or_init(|| {
            let Records { nodes, volumes, snapshots, .. } = self.records;
            let silent: BTreeSet<_> =
                nodes.iter().filter(|it| !it.liveness.is_live()).map(|it| &it.name).collect();
            let mut holders = BTreeSet::new();
            let mut note = |one: Records<'a>, own: &'a Placement| {
                if silent.contains(&own.node) && !one.only_copies(|at| at.node == own.node).is_empty() {
                    holders.insert(&own.node);
                }
            };
            for volume in volumes {
                let one = Records { volumes: slice::from_ref(volume), ..Records::default() };
                volume.placements().for_each(|own| note(one, own));
            }
            for snapshot in snapshots {
                let one = Records { snapshots: slice::from_ref(snapshot), ..Records::default() };
                snapshot.placements().for_each(|own| note(one, own));
            }
            holders
        })
    }

    fn growing_pools(&self) -> &BTreeSet<(&'a NodeName, &'a PoolName)> {
        self.growing_pools.get_or_init(|| {
            let Records { volumes, snapshots, .. } = self.records;
            let thin = volumes.iter().filter(|it| it.spec.thin).flat_map(|it| it.placements());
            thin.chain(snapshots.iter().flat_map(|it| it.placements()))
                .map(|at| (&at.node, &at.pool))
                .collect()
        })
    }
}

/// Returns the phase of a node as its custom resource names it.
pub fn node_phase(node: &Node) -> &'static str {
    let harmless = node.observed.problems.iter().filter(|problem| problem.is_about_rdma()).count();
    match node.liveness {
        Liveness::Never => "Pending",
        Liveness::Live { .. } if faults(node).len() == harmless => "Online",
        Liveness::Live { .. } => "Degraded",
        Liveness::Lost { .. } => "Offline",
    }
}

pub(crate) fn findings(node: &Node, holdings: &Holdings<'_>) -> Vec<Finding> {
    let (subject, Records { volumes, snapshots, .. }) = (Subject::new("node", &node.name), holdings.records);
    let mut all = Vec::from_iter(absence(node));
    if let Some(silence) = all.first_mut().filter(|it| it.reason == "NodeNotConnected")
        && holdings.sole_holders().contains(&node.name)
    {
        silence.advice = manual::ONLY_COPY;
    }
    all.extend(faults(node));
    for (name, pool) in pools(node) {
        all.extend(fullness(node, name, pool, holdings));
        // A lost cache is the problem of its pool.
        all.extend(pool.cache.iter().filter(|cache| cache.state == CacheState::Offline).map(|cache| {
            let why = cache.problem.as_ref().map_or("the pool serves without its cache", |it| &it.message);
            Finding::new(&Subject::pool(&node.name, name), "CacheOffline", why)
        }));
    }
    if !node.drains.is_empty() {
        let left = node.undrained(volumes, snapshots).0.len();
        all.extend((left > 0).then(|| Finding::new(&subject, "Draining", &format!("{left} left to move"))));
        all.extend(
            by_cause(&node.drain_obstacles(volumes, snapshots)).iter().map(|why| {
                Finding::new(&subject, "DrainBlocked", why).because(absence(node).map(|it| it.id()))
            }),
        );
    }
    all.extend(node.disk_notices(volumes, snapshots).iter().map(|it| Finding::reported(&subject, it)));
    all
}

/// Returns the id of the finding that would explain why a replica in this pool has this reason.
pub(crate) fn cause(node: &Node, pool: &PoolName, reason: &str) -> String {
    let problem = node.observed.pools.get(pool).and_then(|pool| pool.problem.as_ref());
    let reason = match problem {
        _ if node.abandoned_pools.contains(pool) => "PoolAbandoned",
        Some(problem) if node.hindrance(pool).is_some() => problem.reason.as_str(),
        _ if reason == Reason::OutOfSpace.as_str() => "Full",
        _ => reason,
    };
    absence(node).map_or_else(|| id(&Subject::pool(&node.name, pool), reason), |absence| absence.id())
}

pub(crate) fn absence(node: &Node) -> Option<Finding> {
    let (reason, message) = match node.liveness {
        Liveness::Live { .. } => return None,
        Liveness::Never => ("NeverConnected", "its daemon has never connected"),
        _ if node.abandoned => ("Abandoned", LOST),
        Liveness::Lost { .. } => ("NodeNotConnected", "its daemon is not connected"),
    };
    let subject = Subject::new("node", &node.name);
    Some(Finding::worded(&subject, reason, message).because([id(&subject, "DaemonRefused")]))
}

/// Returns the findings that make a live node degraded, and those of RDMA.
fn faults(node: &Node) -> Vec<Finding> {
    let subject = Subject::new("node", &node.name);
    let mut all: Vec<_> = node.observed.problems.iter().map(|it| Finding::reported(&subject, it)).collect();
    let lost = node.abandoned_pools.iter();
    all.extend(lost.map(|pool| Finding::worded(&Subject::pool(&node.name, pool), "PoolAbandoned", LOST)));
    all.extend(pools(node).flat_map(|(name, pool)| pool_faults(node, name, pool)));
    all
}

/// Returns the findings of a pool and its disks. If the pool's problem comes from one disk, it stands for
/// that disk. If it may come from several, they are its effects, because it may name only the first.
fn pool_faults(node: &Node, name: &PoolName, pool: &PoolObserved) -> Vec<Finding> {
    let subject = Subject::pool(&node.name, name);
    let own = pool.problem.as_ref().map(|problem| Finding::reported(&subject, problem));
    let faulty = pool.disks.iter().filter(|(_, disk)| disk.health != DiskHealth::Online);
    let (related, others): (Vec<_>, Vec<_>) = faulty.partition(|(_, disk)| is_passed_on(pool, disk));
    let of_disk = |(path, disk): (&DiskPath, &DiskObserved)| {
        let subject = Subject::disk(&node.name, name, path);
        match &disk.problem {
            // The daemon begins many messages with the path.
            Some(Problem { reason, message }) => Finding::new(
                &subject,
                reason.as_str(),
                message.strip_prefix(&format!("{path}: ")).unwrap_or(message),
            ),
            None => Finding::worded(&subject, "DiskFailed", "not online"),
        }
    };
    let mut all = Vec::from_iter(own.clone());
    if related.len() > 1 {
        all.extend(related.into_iter().map(|disk| of_disk(disk).because(own.as_ref().map(Finding::id))));
    }
    all.extend(others.into_iter().map(of_disk));
    all
}

/// Returns true if the daemon reports such a problem of a disk as that of its pool too. It keeps the reason,
/// except for a disk that an open pool does not run on (dataplane/node/agent/src/pools/report.rs).
fn is_passed_on(pool: &PoolObserved, disk: &DiskObserved) -> bool {
    let (Some(of_pool), Some(of_disk)) = (&pool.problem, &disk.problem) else { return false };
    let is_about_unused_disks = of_pool.reason.is_among(&[Reason::DiskMissing, Reason::DiskNotAdded]);
    of_pool.reason == of_disk.reason || (is_about_unused_disks && disk.health != DiskHealth::Suspected)
}

/// Returns the reported pools. The last report of an absent daemon is out of date.
fn pools(node: &Node) -> impl Iterator<Item = (&PoolName, &PoolObserved)> {
    node.observed.pools.iter().filter(|_| node.liveness.is_live())
}

/// Returns the finding of a pool that is running out of space. A pool with only thick volumes and no
/// snapshots may be full without harm.
fn fullness(node: &Node, name: &PoolName, pool: &PoolObserved, holdings: &Holdings<'_>) -> Option<Finding> {
    let needs_space = || holdings.growing_pools().contains(&(&node.name, name));
    let is_full = space::is_full(pool);
    ((is_full || space::is_near_full(pool.used, pool.capacity)) && needs_space()).then(|| {
        let details = format!(
            "{}% is used, and first writes are refused at {}%: trim file systems, delete snapshots or \
             volumes, or grow the pool",
            u128::from(pool.used.0) * 100 / u128::from(pool.capacity.0.max(1)),
            space::FULL
        );
        Finding::new(&Subject::pool(&node.name, name), if is_full { "Full" } else { "NearFull" }, &details)
    })
}
