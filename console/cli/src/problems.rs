//! Problems of pools, drains, volumes and snapshots, as `status` lists them.
//!
//! A single sample cannot tell slow work from stuck work, so every unfinished operation is listed.

use basalt_client::Client;
use basalt_model::{
    DiskPath, FeatureLevel, Integrity, KeyStage, KeyView, Node, Placement, PoolName, PoolObserved, Problem,
    Replication, Snapshot, Volume, VolumeState, space,
};

use crate::cluster::{phase, snapshot_phase};
use crate::document::why;

/// Returns a line for each problem and for each unfinished operation.
pub(crate) fn of_data(nodes: &[Node], volumes: &[Volume], snapshots: &[Snapshot]) -> Vec<String> {
    let mut lines = Vec::new();
    for node in nodes {
        let pools = node.observed.pools.iter().filter(|_| node.liveness.is_live());
        lines.extend(pools.filter_map(|(name, pool)| space_problem(node, name, pool, volumes, snapshots)));
        lines.extend(crate::cache::problems(node));
        lines.extend(drain(node, volumes, snapshots));
        let notices = node.disk_notices(volumes, snapshots);
        lines.extend(notices.iter().map(|notice| format!("node {}: {}", node.name, problem_line(notice))));
    }
    for volume in volumes {
        lines.extend(of_volume(volume, nodes).iter().map(|line| format!("volume {}: {line}", volume.name)));
        lines.extend(damage(volume.integrity.as_ref()).map(|line| format!("volume {}: {line}", volume.name)));
    }
    for snapshot in snapshots {
        lines.extend(of_snapshot(snapshot, nodes).map(|line| format!("snapshot {}: {line}", snapshot.name)));
        // The line of a volume covers its snapshots.
        let own = damage(snapshot.integrity.as_ref().filter(|_| !snapshot.is_going()))
            .filter(|_| volumes.iter().all(|it| it.id != snapshot.source));
        lines.extend(own.map(|line| format!("snapshot {}: {line}", snapshot.name)));
    }
    lines
}

/// Returns a line for each node that is cordoned, or has not caught up since.
pub(crate) async fn of_cordons(client: &Client, level: FeatureLevel) -> anyhow::Result<Vec<String>> {
    if level < FeatureLevel::MAINTENANCE {
        return Ok(Vec::new());
    }
    let cordons = client.cordons().await?;
    Ok(cordons
        .iter()
        .map(|(node, it)| format!("drain of node {node}: {}", problem_line(&it.summary())))
        .collect())
}

/// Returns the lines of the keys that the operator cannot use.
pub(crate) async fn of_keys(client: &Client, level: FeatureLevel) -> anyhow::Result<Vec<String>> {
    if level < FeatureLevel::SECURITY {
        return Ok(Vec::new());
    }
    Ok(client.keys().all().await?.items.iter().flat_map(of_key).collect())
}

/// Returns a line for work on a key that fails, and one for each volume and snapshot that is at risk.
pub(crate) fn of_key(view: &KeyView) -> Vec<String> {
    const REMEDY: &str = "if the key is lost, copy the data out now, before a restart locks it";
    let (Some(problem), stage) = (&view.problem, view.key.stage) else { return Vec::new() };
    let stuck = (stage != KeyStage::Ready)
        .then(|| format!("key {}: KeyStuck: it stays {stage} ({problem})", view.id));
    let at_risk = view.family.iter().filter(|_| !matches!(stage, KeyStage::Creating | KeyStage::Destroying));
    at_risk.map(|user| format!("{user}: KeyUnavailable: {problem}; {REMEDY}")).chain(stuck).collect()
}

/// Describes a disk that is not online. The daemon begins many messages with the path, which is not repeated.
pub(crate) fn of_disk(path: &DiskPath, problem: Option<&Problem>) -> String {
    let Some(Problem { reason, message }) = problem else { return format!("disk {path}: not online") };
    format!("disk {path}: {reason}: {}", message.strip_prefix(&format!("{path}: ")).unwrap_or(message))
}

/// Returns the problem of a pool that is running out of space. A pool with only thick volumes and no
/// snapshots may be full without harm.
fn space_problem(
    node: &Node,
    name: &PoolName,
    pool: &PoolObserved,
    volumes: &[Volume],
    snapshots: &[Snapshot],
) -> Option<String> {
    let here = |at: &Placement| at.node == node.name && at.pool == *name;
    let needs_space = || {
        volumes.iter().any(|volume| volume.spec.thin && volume.placements().any(here))
            || snapshots.iter().any(|snapshot| snapshot.placements().any(here))
    };
    let is_full = space::is_full(pool);
    ((is_full || space::is_near_full(pool.used, pool.capacity)) && needs_space()).then(|| {
        format!(
            "node {}, pool {name}: {}: {}% is used, and first writes are refused at {}%: trim file systems, delete snapshots or volumes, or grow the pool",
            node.name,
            if is_full { "Full" } else { "NearFull" },
            u128::from(pool.used.0) * 100 / u128::from(pool.capacity.0.max(1)),
            space::FULL
        )
    })
}

fn drain(node: &Node, volumes: &[Volume], snapshots: &[Snapshot]) -> Vec<String> {
    if node.drains.is_empty() {
        return Vec::new();
    }
    let (name, left) = (&node.name, node.undrained(volumes, snapshots).0.len());
    let blockers = node.drain_obstacles(volumes, snapshots).into_iter();
    let left = (left > 0).then(|| format!("node {name}: Draining: {left} left to move"));
    left.into_iter().chain(blockers.map(|why| format!("node {name}: DrainBlocked: {why}"))).collect()
}

fn of_volume(volume: &Volume, nodes: &[Node]) -> Vec<String> {
    let (state, set) = (&volume.state, volume.replication.as_ref());
    match state {
        VolumeState::Creating => vec![format!("Creating: {}", awaited(&volume.placement, nodes))],
        VolumeState::Deleting => vec![format!("Deleting: {}", awaited(&volume.placement, nodes))],
        VolumeState::Unavailable { .. } | VolumeState::Faulted { .. } => {
            Vec::from_iter(state_line(phase(state), state))
        }
        VolumeState::Degraded { .. } => {
            state_line(phase(state), state).into_iter().chain(volume.shortfall().map(problem_line)).collect()
        }
        VolumeState::Released => Vec::from_iter(set.and_then(misplaced)),
        VolumeState::Online => {
            let problems = [volume.shortfall(), set.and_then(|set| set.cut_link.as_ref())];
            let lines: Vec<_> =
                problems.into_iter().flatten().map(problem_line).chain(set.and_then(misplaced)).collect();
            if lines.is_empty() { Vec::from_iter(unapplied(volume)) } else { lines }
        }
    }
}

/// Describes a change of a served volume that is not in effect yet.
fn unapplied(volume: &Volume) -> Option<String> {
    let seen = volume.observed.as_ref()?;
    let socket = volume.sockets.iter().find_map(|(node, socket)| Some((node, socket.problem.as_ref()?)));
    let (attaching, detaching) = (&volume.attachments.attaching, &volume.attachments.detaching);
    if let Some((node, problem)) = socket {
        Some(format!("socket on node {node}: {}", problem_line(problem)))
    } else if let Some(attachment) = detaching.first() {
        Some(format!("Detaching: node {} still has access", attachment.node))
    } else if let Some(attachment) = attaching.first() {
        Some(format!("Attaching: node {} has no access yet", attachment.node))
    } else {
        let is_behind = seen.size < volume.size || seen.generation < volume.generation;
        is_behind.then(|| "Applying: its last change is not in effect yet".to_owned())
    }
}

fn of_snapshot(snapshot: &Snapshot, nodes: &[Node]) -> Option<String> {
    let state = &snapshot.state;
    // A standby fills imports all the time, and its Volume reports on them.
    if snapshot.import.is_some() && *state == VolumeState::Creating {
        return None;
    }
    if matches!(state, VolumeState::Creating | VolumeState::Deleting) {
        return Some(format!("{}: {}", phase(state), awaited(&snapshot.placement, nodes)));
    }
    state_line(snapshot_phase(state), state)
        .or_else(|| snapshot.copy_progress())
        .or_else(|| misplaced(snapshot.replication.as_ref()?))
}

/// Describes blocks that are bad, lost or in conflict.
fn damage(integrity: Option<&Integrity>) -> Option<String> {
    integrity?.problem().as_ref().map(problem_line)
}

/// Reason why replicas are not where they should be.
fn misplaced(set: &Replication) -> Option<String> {
    set.misplaced.as_ref().map(problem_line).or_else(|| set.obstacle())
}

/// Names the node that is to create or delete something, with the reason for the delay if that is known.
fn awaited(Placement { node: name, pool }: &Placement, nodes: &[Node]) -> String {
    let why = nodes.iter().find(|node| node.name == *name).and_then(|node| node.hindrance(pool));
    format!("waiting for node {name}{}", why.map_or_else(String::new, |why| format!(": {why}")))
}

fn state_line(phase: &str, state: &VolumeState) -> Option<String> {
    let (reason, message) = why(state);
    Some(format!("{phase}: {}: {}", reason?, message?))
}

fn problem_line(problem: &Problem) -> String {
    format!("{}: {}", problem.reason, problem.message)
}

#[cfg(test)]
mod tests {
    use basalt_model::{
        Bytes, Drain, Lifecycle, Liveness, PoolHealth, Replica, ReplicaId, ReplicaRole, Timestamp,
        VolumeHealth,
    };

    use super::*;
    use crate::document::tests::{a_node, a_volume};

    type Cluster = (Node, Volume, Snapshot);

    /// Returns the lines for a healthy cluster after `change`.
    fn lines(change: impl FnOnce(&mut Cluster)) -> String {
        let mut node = Node { liveness: Liveness::Live { since: Timestamp(1) }, ..a_node() };
        node.observed.pools.values_mut().for_each(|pool| pool.health = PoolHealth::Online);
        let volume = Volume { state: VolumeState::Online, ..a_volume() };
        let Volume { id, name, size, identity, placement, epoch, created, modified, .. } = volume.clone();
        let snapshot = Snapshot {
            key: None,
            id,
            name: "s".parse().unwrap(),
            uid: None,
            volume: name,
            source: id,
            size,
            footprint: Bytes(0),
            identity,
            placement,
            replication: None,
            epoch,
            generation: 1,
            lifecycle: Lifecycle::Active,
            state: VolumeState::Online,
            observed: None,
            taken_at: Some(Timestamp(1)),
            import: None,
            policy: Default::default(),
            integrity: None,
            created_at: Timestamp(1),
            created,
            modified,
        };
        let mut cluster = (node, volume, snapshot);
        change(&mut cluster);
        of_data(&[cluster.0], &[cluster.1], &[cluster.2]).join("\n")
    }

    /// Replicas of which the only one is being rebuilt.
    fn rebuilding(failure: Option<&str>) -> Option<Replication> {
        let replica = Replica {
            id: ReplicaId(2),
            placement: a_volume().placement,
            role: ReplicaRole::Rebuilding,
            health: VolumeHealth::Online,
            progress: Some(40),
            failure: failure.map(str::to_owned),
            in_sync_until: None,
            internal: Default::default(),
        };
        Some(Replication { replicas: vec![replica], ..Replication::default() })
    }

    #[test]
    fn all_that_is_unfinished_has_a_line() {
        assert_eq!(lines(|_| ()), "");
        let check = |words: &str, change: fn(&mut Cluster)| {
            assert!(lines(change).contains(words), "{}", lines(change))
        };
        check("pool fast: NearFull: 87% is used", |(node, ..)| {
            node.observed.pools.values_mut().for_each(|pool| pool.used = Bytes(7 << 27));
        });
        check("Draining: 2 left to move", |(node, ..)| node.drains = [Drain::Node].into());
        check("DrainBlocked: data: pool fast: it is gone", |(node, ..)| {
            *node = Node { drains: [Drain::Node].into(), liveness: node.liveness, ..a_node() };
        });
        check("volume data: Applying", |(_, volume, _)| volume.size.0 *= 2);
        check("volume data: the replica on node node-1: cut", |(_, volume, _)| {
            (volume.state, volume.replication) = (VolumeState::Released, rebuilding(Some("cut")));
        });
        check("volume data: OutOfSpace: full", |(_, volume, _)| {
            volume.state = VolumeState::Degraded { reason: "R".into(), message: "m".into() };
            volume.observed.as_mut().unwrap().shortfall =
                Some(Problem { reason: "OutOfSpace".into(), message: "full".into() });
        });
        check("snapshot s: Creating: waiting for node node-1", |(.., snapshot)| {
            snapshot.state = VolumeState::Creating
        });
        check("snapshot s: being copied to node-1 (40%)", |(.., snapshot)| {
            snapshot.replication = rebuilding(None)
        });
    }

    #[test]
    fn a_disk_is_named_once_and_with_its_reason() {
        let problem = Problem { reason: "DiskCorrupts".into(), message: "/dev/x: replace it".into() };
        let line = of_disk(&DiskPath::new("/dev/x").unwrap(), Some(&problem));
        assert_eq!(line, "disk /dev/x: DiskCorrupts: replace it");
    }
}
