//! Tests of the rules, on records and objects that are written down.

mod remedies;

use basalt_model::{
    Bytes, DiskHealth, DiskObserved, Drain, Lifecycle, Liveness, Node, PoolHealth, PoolObserved, Problem,
    Replica, ReplicaId, ReplicaRole, Replication, RevertAction, RevertRequest, Reverts, Snapshot, Volume,
    VolumeHealth, VolumeId, VolumeState,
};
use serde_json::{Value, json};

use super::*;

/// Stored state with the node `n1`, its pool `p` and a volume.
const STATE: &[u8] = include_bytes!("../../model/tests/golden/state-1");
const CLUSTER: &str = "00000000-0000-4000-8000-000000000001";
const START: &str = "1970-01-01T00:00:00Z";

/// Healthy cluster with the volume `db` and its snapshot `s`. All objects are from the start of 1970.
struct World {
    node: Node,
    volume: Volume,
    snapshot: Snapshot,
    objects: Vec<Object>,
    lease: Option<Lease>,
    minute: i64,
}

impl World {
    fn new() -> Self {
        let json = &STATE[STATE.iter().position(|byte| *byte == b'{').unwrap()..];
        let state: Value = serde_json::from_slice(json).unwrap();
        let stored = state["volumes"].as_object().unwrap().values().next().unwrap().clone();
        let stored = serde_json::from_value(stored).unwrap();
        let (name, lifecycle) = ("db".parse().unwrap(), Lifecycle::Active);
        let mut volume = Volume { name, lifecycle, state: VolumeState::Online, ..stored };
        let seen = json!({"health": "online", "size": volume.size, "generation": 1, "paths": []});
        volume.observed = serde_json::from_value(seen).unwrap();
        let mut snapshot = json!(volume);
        (snapshot["name"], snapshot["volume"], snapshot["source"]) =
            (json!("s"), json!("db"), json!(volume.id));
        snapshot["taken_at"] = json!(1);
        let node = serde_json::from_value(state["nodes"]["n1"].clone()).unwrap();
        let snapshot = serde_json::from_value(snapshot).unwrap();
        Self { node, volume, snapshot, objects: Vec::new(), lease: None, minute: 0 }
    }

    fn with(mut self, kind: &str, name: &str, spec: &Value, status: &Value) -> Self {
        let metadata = json!({"name": name, "creationTimestamp": START});
        self.objects.push(Object::of(kind, &json!({"metadata": metadata, "spec": spec, "status": status})));
        self
    }

    fn at(self, minute: i64) -> Self {
        Self { minute, ..self }
    }

    fn pool(&mut self) -> &mut PoolObserved {
        self.node.observed.pools.values_mut().next().unwrap()
    }

    fn findings(&self) -> Vec<Finding> {
        let records = Some(Records {
            cluster: CLUSTER.parse().ok(),
            nodes: std::slice::from_ref(&self.node),
            volumes: std::slice::from_ref(&self.volume),
            snapshots: std::slice::from_ref(&self.snapshot),
            ..Records::default()
        });
        let (objects, now) =
            (self.objects.iter().collect(), Timestamp::from_second(self.minute * 60).unwrap());
        Observed { records, objects, has_targets: true, lease: self.lease, ..Observed::at(now) }.findings()
    }

    /// Asserts all entries, as `SEVERITY SUBJECT: REASON > EFFECT > EFFECT`.
    #[track_caller]
    fn has(self, expected: &[&str]) -> Self {
        let words = |it: &Finding| {
            let effects = BTreeMap::from_iter(it.affects.iter().map(|effect| (effect.id(), &effect.subject)));
            let entry = format!("{} {}", it.severity.as_str(), it.id());
            effects.values().fold(entry, |line, subject| format!("{line} > {subject}"))
        };
        assert_eq!(self.findings().iter().map(words).collect::<Vec<_>>(), expected);
        self
    }
}

fn condition(kind: &str, status: &str, reason: &str) -> Value {
    json!({"type": kind, "status": status, "reason": reason, "message": "a\nb", "lastTransitionTime": START})
}

fn unmet(kind: &str, reason: &str) -> Value {
    json!({"conditions": [condition(kind, "False", reason)]})
}

fn unavailable(reason: &str) -> VolumeState {
    VolumeState::Unavailable { reason: reason.into(), message: "m".into() }
}

fn problem(reason: &str, message: &str) -> Option<Problem> {
    Some(Problem { reason: reason.into(), message: message.into() })
}

fn replicas(all: &[(&str, ReplicaRole, VolumeHealth)]) -> Option<Replication> {
    let replicas = all.iter().map(|(node, role, health)| Replica {
        id: ReplicaId(1),
        placement: basalt_model::Placement { node: node.parse().unwrap(), pool: "p".parse().unwrap() },
        role: *role,
        health: health.clone(),
        progress: Some(40),
        failure: None,
        in_sync_until: None,
        internal: Default::default(),
    });
    Some(Replication { replicas: replicas.collect(), ..Replication::default() })
}

#[test]
fn every_reason_of_the_manual_is_one_entry_with_its_remedy_and_reaches_the_metric() {
    let (mut asked_for, none) = (Vec::new(), json!({}));
    assert!(manual::REASONS.len() > 170, "{}", manual::REASONS.len());
    for (reason, rows) in manual::REASONS.iter() {
        // Objects with a record and without one, of every kind.
        let kinds =
            KINDS.iter().map(|(kind, _)| (*kind, "x")).chain([("Volume", "db"), ("StorageNode", "n1")]);
        let is_true = ["HostNotAllowed", "PutAside", "ReadyWithHoles"].contains(reason);
        let both =
            ["Ready", "Synced"].map(|kind| condition(kind, if is_true { "True" } else { "False" }, reason));
        let status = json!({"conditions": both});
        let mut worlds: Vec<_> =
            kinds.map(|(kind, name)| World::new().with(kind, name, &none, &status)).collect();
        if worlds.iter().all(|world| world.findings().is_empty()) {
            asked_for.push(*reason);
            continue;
        }
        let mut standalone = [World::new(), World::new(), World::new()];
        standalone[0].node.observed.problems.extend(problem(reason, "m"));
        standalone[1].pool().problem = problem(reason, "m");
        standalone[2].volume.observed.as_mut().unwrap().shortfall = problem(reason, "m");
        worlds.extend(standalone);
        for found in worlds.iter().map(World::findings) {
            assert!(found.len() == 1 && found[0].reason == *reason, "{reason}: {found:?}");
            let is_problem = found[0].severity != Severity::Progress;
            let fits = |(_, row): &(&str, Advice)| match is_problem {
                true => *row == found[0].advice,
                false => row.remedy.is_empty() || row.remedy.starts_with("Wait"),
            };
            assert!(rows.iter().any(fits) && !found[0].line().contains('\n'), "{found:?}");
            let mut metric = Exposition::default();
            Counts::of(&found).expose(&mut metric);
            assert_eq!(metric.as_str().contains(&format!("reason=\"{reason}\"}} 1\n")), is_problem);
        }
    }
    assert_eq!(asked_for, ["AnyHost", "Disabled", "InTrash", "PutAside", "Standby", "Suspended"]);
}

#[test]
fn no_remedy_gives_data_up_without_a_condition() {
    for (_, Advice { remedy, .. }) in manual::REASONS.values().flatten() {
        let text = remedy.to_lowercase();
        let is_final =
            ["abandon", "wipe", "accept the loss", "recreate"].iter().any(|word| text.contains(word));
        assert!(!is_final || text.contains("only if"), "{remedy}");
    }
    assert_eq!(plain("[a](b#c) `[\"*\"]` [d](e)."), "a `[\"*\"]` d.");
}

#[test]
fn no_remedy_only_points_at_the_message() {
    let rows = manual::REASONS.values().flatten().map(|(_, advice)| advice);
    for Advice { remedy, .. } in rows.chain([&manual::OTHER, &manual::STUCK, &manual::ONLY_COPY]) {
        let text = plain(remedy).to_lowercase();
        let pointers = ["follow the message", "read the message", "the message says", "the message has"];
        assert!(pointers.iter().all(|words| !text.contains(words)), "{remedy}");
        // A remedy begins with a step. One that only names another view sends the user in a circle.
        let begins = |starts: &[&str]| starts.iter().any(|start| text.starts_with(start));
        let is_one_clause = !text.contains(". ") && !text.contains(", ");
        assert!(!begins(&["`kubectl", "the condition"]), "{remedy}");
        assert!(!(is_one_clause && begins(&["look at the", "look at `", "see ", "read "])), "{remedy}");
    }
}

#[test]
fn a_silent_node_is_one_entry_and_its_only_copies_change_the_advice() {
    let (none, silent) = (json!({}), "NodeNotConnected");
    let mut world = World::new()
        .with("StorageNode", "n1", &none, &unmet("Connected", silent))
        .with("Volume", "db", &none, &unmet("Ready", silent))
        .with("Backup", "b", &json!({"volume": "db"}), &unmet("Ready", "MoverUnreachable"));
    world.node.liveness = Liveness::Lost { since: basalt_model::Timestamp(0) };
    (world.volume.state, world.snapshot.state) = (unavailable(silent), unavailable(silent));
    let mut world = world.has(&["critical node n1: NodeNotConnected > backup b > snapshot s > volume db"]);
    assert_eq!(world.findings()[0].advice, manual::ONLY_COPY);

    let away = VolumeHealth::Unavailable { reason: silent.into(), message: "m".into() };
    let set =
        replicas(&[("n1", ReplicaRole::InSync, away), ("n2", ReplicaRole::InSync, VolumeHealth::Online)]);
    (world.volume.replication, world.snapshot.replication) = (set.clone(), set);
    world.volume.state = VolumeState::Degraded { reason: "ReplicaUnavailable".into(), message: "m".into() };
    world.snapshot.state = VolumeState::Online;
    let mut world = world.has(&["warning node n1: NodeNotConnected > backup b > volume db"]);
    assert_ne!(world.findings()[0].advice, manual::ONLY_COPY);
    let damage = json!([{"snapshot": "s", "node": "n2", "blocks": 1, "offsets": [0], "lost_offsets": []}]);
    let damage = serde_json::from_value(damage).unwrap();
    world.snapshot.integrity = Some(basalt_model::Integrity { damage, ..Default::default() });
    assert_eq!(world.findings()[0].advice, manual::ONLY_COPY);
    world.snapshot.integrity = None;
    world.node.observed.problems.extend(problem("DaemonRefused", "m"));
    world.has(&["warning node n1: DaemonRefused > backup b > node n1 > volume db"]);
}

#[test]
fn a_silent_node_explains_the_conditions_of_the_cluster_whose_fields_name_it() {
    for (kind, reason, field, node, is_effect) in [
        ("Ready", "Degraded", "awaitedNodes", "n1", true),
        ("Ready", "Degraded", "awaitedNodes", "n2", false),
        ("Ready", "Degraded", "unprotectedNodes", "n1", false),
        ("StorageIsolated", "Incomplete", "unprotectedNodes", "n1", true),
        ("StorageIsolated", "Incomplete", "awaitedNodes", "n1", false),
        ("StorageIsolated", "Bypassed", "awaitedNodes", "n1", false),
    ] {
        let mut status = unmet(kind, reason);
        status["conditions"][0]["message"] = json!("daemon/n1: its node is not ready");
        status[field] = json!([node]);
        let mut world = World::new().with("StorageCluster", "basalt", &json!({}), &status);
        world.node.liveness = Liveness::Lost { since: basalt_model::Timestamp(0) };
        let found = world.findings();
        assert_eq!(found.len(), if is_effect { 1 } else { 2 }, "{status}");
        assert_eq!(found.iter().flat_map(|it| &it.affects).any(|it| it.reason == reason), is_effect);
    }
}

#[test]
fn a_pool_explains_only_the_failures_that_follow_from_it() {
    let mut world = World::new();
    (world.pool().problem, world.volume.state) = (problem("ReserveMissing", "m"), unavailable("LayerFailed"));
    let mut world =
        world.has(&["critical volume db: LayerFailed", "warning node n1, pool p: ReserveMissing"]);
    (world.pool().problem, world.volume.state) = (problem("PoolMissing", "m"), unavailable("PoolNotReady"));
    world.pool().health = PoolHealth::Faulted;
    world.has(&["critical node n1, pool p: PoolMissing > volume db"]);
}

#[test]
fn a_pool_stands_for_the_disk_that_its_problem_comes_from() {
    use DiskHealth::{Faulted, Offline, Suspected};
    // Each entry is its reason, and the number of its effects.
    let entries = |of_pool: &str, disks: &[(DiskHealth, &str)]| {
        let mut world = World::new();
        world.pool().problem = problem(of_pool, "m");
        for (index, (health, reason)) in disks.iter().enumerate() {
            let problem = problem(reason, "m");
            let disk = DiskObserved { health: *health, capacity: Bytes(1), problem, nvme: None };
            world.pool().disks.insert(basalt_model::DiskPath::new(format!("/dev/x{index}")).unwrap(), disk);
        }
        let found = world.findings();
        let mut all = Vec::from_iter(found.iter().map(|it| format!("{} {}", it.reason, it.affects.len())));
        all.sort();
        all
    };
    assert_eq!(entries("DiskErrors", &[(Faulted, "DiskErrors")]), ["DiskErrors 0"]);
    assert_eq!(entries("DiskErrors", &[(Faulted, "DiskErrors"); 2]), ["DiskErrors 2"]);
    assert_eq!(entries("DiskNotAdded", &[(Faulted, "DiskNotInUse")]), ["DiskNotAdded 0"]);
    assert_eq!(entries("PoolDamaged", &[(Faulted, "DiskErrors")]), ["DiskErrors 0", "PoolDamaged 0"]);
    let disks = [(Offline, "DiskMissing"), (Suspected, "DiskCorrupts")];
    assert_eq!(entries("DiskMissing", &disks), ["DiskCorrupts 0", "DiskMissing 0"]);
}

#[test]
fn all_that_is_unfinished_has_its_line() {
    let check = |words: &str, change: fn(&mut World)| {
        let mut world = World::new().has(&[]);
        change(&mut world);
        let found = world.findings();
        let mut all = found.iter().flat_map(|it| it.affects.iter().chain([it]));
        assert!(all.any(|it| it.line().contains(words)), "{found:?}");
    };
    check("pool p: NearFull: 87% is used", |it| it.pool().used = Bytes(it.pool().capacity.0 / 8 * 7));
    check("node n1: Draining: 2 left to move", |it| it.node.drains = [Drain::Node].into());
    check("DrainBlocked: db, snapshot s: pool p: gone", |it| {
        (it.node.drains, it.pool().health) = ([Drain::Node].into(), PoolHealth::Faulted);
        it.pool().problem = problem("PoolMissing", "gone");
    });
    check("volume db: Applying", |it| it.volume.size.0 *= 2);
    check("volume db: the replica on node n1: cut", |it| {
        let cut = VolumeHealth::Unavailable { reason: "R".into(), message: "cut".into() };
        it.volume.replication = replicas(&[("n1", ReplicaRole::Rebuilding, cut)]);
        it.volume.state = VolumeState::Released;
    });
    check("volume db: OutOfSpace: full", |it| {
        it.volume.state = VolumeState::Degraded { reason: "R".into(), message: "m".into() };
        it.volume.observed.as_mut().unwrap().shortfall = problem("OutOfSpace", "full");
    });
    check("snapshot s: Creating: waiting for node n1", |it| it.snapshot.state = VolumeState::Creating);
    check("snapshot s: being copied to n1 (40%)", |it| {
        it.snapshot.replication = replicas(&[("n1", ReplicaRole::Rebuilding, VolumeHealth::Online)]);
    });
    check("pool p, disk /dev/x: DiskCorrupts: replace it", |it| {
        let problem = problem("DiskCorrupts", "/dev/x: replace it");
        let disk = DiskObserved { health: DiskHealth::Suspected, capacity: Bytes(1), problem, nvme: None };
        it.pool().disks.insert(basalt_model::DiskPath::new("/dev/x").unwrap(), disk);
    });
}

#[test]
fn a_mistyped_name_is_the_cause() {
    let (none, typo) = (json!({}), json!({"target": "ofsite"}));
    World::new()
        .with("Schedule", "night", &typo, &none)
        .with("Backup", "b", &typo, &unmet("Ready", "TargetNotFound"))
        .has(&["warning backuptarget ofsite: TargetNotFound > backup b > schedule night"]);
    World::new()
        .with("Schedule", "night", &typo, &none)
        .with("BackupTarget", "ofsite", &none, &unmet("Ready", "StoreDenied"))
        .has(&["warning backuptarget ofsite: StoreDenied > schedule night"]);
    for (node, pool, reason) in [("n9", "p", "NoSuchNode"), ("n1", "q", "NoSuchPool"), ("n1", "p", "NoRoom")]
    {
        let spec = json!({"topology": {"node": node, "pool": pool}});
        World::new()
            .with("Volume", "v", &spec, &unmet("Synced", "NoRoom"))
            .with("Snapshot", "of-v", &json!({"volume": "v"}), &unmet("Synced", "NotFound"))
            .has(&[&format!("warning volume v: {reason} > snapshot of-v")]);
    }
}

#[test]
fn a_placed_volume_is_not_told_to_correct_its_immutable_topology() {
    World::new()
        .with("Volume", "db", &json!({"topology": {"node": "removed"}}), &unmet("Synced", "NoRoom"))
        .has(&["warning volume db: NoRoom"]);
}

#[test]
fn a_volume_without_a_mirror_reports_that_it_shares_its_node() {
    let mut world = World::new();
    world.volume.node_problem = problem("NodeShared", "with another volume");
    world.has(&["warning volume db: NodeShared"]);
}

#[test]
fn a_replica_that_blocks_a_drain_is_no_entry_of_its_own() {
    let mut world = World::new();
    world.volume.replication = replicas(&[("n1", ReplicaRole::InSync, VolumeHealth::Online)]);
    world.volume.replication.as_mut().unwrap().misplaced = problem("NoPoolFits", "no other node");
    world = world.has(&["warning volume db: NoPoolFits"]);
    world.node.drains = [Drain::Node].into();
    let mut found = world.findings();
    found.retain(|it| it.severity != Severity::Progress);
    assert_eq!(Vec::from_iter(found.iter().map(Finding::id)), ["node n1: DrainBlocked"]);
    assert_eq!(Vec::from_iter(found[0].affects.iter().map(Finding::id)), ["volume db: NoPoolFits"]);
}

#[test]
fn a_delayed_replacement_is_an_entry_beside_the_state_of_its_volume() {
    let mut world = World::new();
    world.volume.state =
        VolumeState::Degraded { reason: "ReplicaUnavailable".into(), message: String::new() };
    world.volume.replication = replicas(&[("n1", ReplicaRole::InSync, VolumeHealth::Online)]);
    world.volume.replication.as_mut().unwrap().misplaced = problem("ReplacementDelayed", "many are lost");
    let found = BTreeMap::from_iter(world.findings().into_iter().map(|it| (it.id(), it.advice.remedy)));
    assert_eq!(
        Vec::from_iter(found.keys()),
        ["control plane: ReplacementDelayed", "volume db: ReplicaUnavailable"]
    );
    assert!(found["control plane: ReplacementDelayed"].contains("Bring the nodes back"));
}

#[test]
fn a_volume_for_a_closed_pool_is_told_to_open_it_and_not_to_add_a_disk() {
    type Cause = fn(&mut Node);
    let causes: [(&str, Cause); 3] = [
        ("--cancel", |node| node.drains = [Drain::Node].into()),
        ("--cancel", |node| node.drains = [Drain::Pool("p".parse().unwrap())].into()),
        ("spec.unschedulable", |node| node.spec.unschedulable = true),
    ];
    for (words, cause) in causes {
        let (spec, refused) = (json!({"topology": {"pool": "p"}}), unmet("Synced", "NoRoom"));
        let mut world = World::new().with("Volume", "v", &spec, &refused);
        world = world.with("Volume", "db", &spec, &refused);
        cause(&mut world.node);
        let found = world.findings();
        let of = |name: &str| found.iter().find(|it| it.subject.volume() == Some(name)).unwrap();
        assert_eq!([&of("v").reason, &of("db").reason], ["PoolsClosed", "NoRoom"]);
        let remedy = of("v").advice.remedy;
        assert!(remedy.contains(words) && !remedy.to_lowercase().contains("add a disk"), "{remedy}");
    }
}

#[test]
fn a_snapshot_of_a_pending_volume_names_the_cause() {
    let world = World::new().with("Volume", "v", &json!({}), &unmet("Synced", "NoRoom"));
    let world = world.with("Snapshot", "of-v", &json!({"volume": "v"}), &unmet("Synced", "NotFound"));
    assert_eq!(world.findings()[0].affects[0].message, "NotFound: volume v is not created yet (NoRoom)");
}

#[test]
fn a_claim_whose_volume_is_gone_is_named_until_the_volume_is_back() {
    let World { volume, objects, .. } = World::new().with("Volume", "back", &json!({}), &json!({}));
    let lines = |objects: Vec<&Object>, is_read: bool| {
        let records = Records { volumes: std::slice::from_ref(&volume), ..Records::default() };
        let (records, claims) = (is_read.then_some(records), vec![("db", "shop/a"), ("back", "shop/b")]);
        let found = Observed { records, objects, claims, ..Observed::at(Timestamp::UNIX_EPOCH) }.findings();
        found.iter().filter(|it| it.object().0 == "claim").map(Finding::line).collect::<Vec<_>>()
    };
    let gone = "claim shop/b: VolumeGone: it is bound to volume back, which does not exist";
    assert_eq!(lines(Vec::new(), true), [gone]);
    assert_eq!(lines(objects.iter().collect(), true), [""; 0]);
    assert_eq!(lines(Vec::new(), false), [""; 0]);
}

#[test]
fn an_unavailable_store_affects_its_ready_backups() {
    World::new()
        .with("Backup", "b", &json!({"target": "t"}), &json!({"phase": "Ready"}))
        .with("BackupTarget", "t", &json!({}), &unmet("Ready", "StoreUnavailable"))
        .has(&["warning backuptarget t: StoreUnavailable > backup b"]);
}

#[test]
fn the_control_plane_knows_connections_better_than_a_stopped_operator() {
    let mut world = World::new().with("StorageNode", "n1", &json!({}), &unmet("Synced", "NodeNotConnected"));
    world.lease = Lease::of(&json!({"spec": {"renewTime": START, "leaseDurationSeconds": 30}}));
    world.at(2).has(&["critical operator: OperatorDown"]);
}

#[test]
fn volumes_are_the_first_effects() {
    let cause = Finding::new(&Subject::new("node", "n1"), "R", "");
    let effect = |noun, name| Finding::new(&Subject::new(noun, name), "R", "").because([cause.id()]);
    let entries = fold(vec![effect("snapshot", "a"), effect("volume", "z"), cause.clone()]);
    assert_eq!(entries[0].affects[0].subject, Subject::new("volume", "z"));
}

#[test]
fn work_without_an_answer_becomes_stuck_or_belongs_to_the_operator() {
    let world = World::new().with("Volume", "v", &json!({}), &Value::Null);
    let mut world =
        world.at(4).has(&["progress volume v: Pending"]).at(5).has(&["warning volume v: Pending"]);
    world.lease = Lease::of(&json!({"spec": {"renewTime": START, "leaseDurationSeconds": 30}}));
    world
        .at(1)
        .has(&["progress volume v: Pending"])
        .at(2)
        .has(&["critical operator: OperatorDown > volume v"]);
    let mut world = World::new().with("Volume", "db", &json!({}), &unmet("Synced", "Applying"));
    world.volume.size.0 *= 2;
    world.has(&["progress volume db: Applying"]).at(5).has(&["warning volume db: Applying"]);
}

#[test]
fn a_volume_that_the_control_plane_forgot_is_found_without_the_operator() {
    let world = |name, cluster: &str| {
        let status = json!({"clusterId": cluster, "conditions": [condition("Ready", "True", "Online")]});
        World::new().with("Volume", name, &json!({}), &status).has(&[]).at(2)
    };
    world("db", CLUSTER).has(&[]);
    world("v", "other").has(&[]);
    world("v", CLUSTER).has(&["critical volume v: NoRecord"]);
}

#[test]
fn a_failed_backup_is_a_problem_until_a_later_one_of_its_volume_is_ready() {
    let ready = json!({"phase": "Ready", "takenAt": "1970-01-01T01:00:00Z"});
    let mut ahead = ready.clone();
    ahead["conditions"] = json!([condition("Ready", "True", "Ready")]);
    for (reason, volume, later, count) in [
        ("StoreDenied", "log", &ready, 1),
        ("StoreDenied", "db", &ready, 0),
        ("StoreDenied", "db", &ahead, 1),
        ("BackupDamaged", "db", &ready, 1),
    ] {
        let world = World::new().with("Backup", "a", &json!({"volume": "db"}), &unmet("Ready", reason));
        assert_eq!(
            world.with("Backup", "b", &json!({"volume": volume}), later).at(600).findings().len(),
            count
        );
    }
    let mut holed = ready;
    holed["conditions"] = json!([{"type": "Ready", "status": "True", "reason": "ReadyWithHoles"}]);
    World::new().with("Backup", "a", &json!({}), &holed).has(&["warning backup a: ReadyWithHoles"]);
}

#[test]
fn unfinished_backups_and_standbys_become_problems_with_age() {
    let world = |kind, status| World::new().with(kind, "x", &json!({}), &status);
    let backup = world("Backup", unmet("Ready", "Sending"));
    backup.at(360).has(&["progress backup x: Sending"]).at(361).has(&["warning backup x: BackupLate"]);
    world("Volume", json!({"restore": {"phase": "Standby"}})).has(&["warning restore x: StandbyEmpty"]);
    let standby =
        world("Volume", json!({"restore": {"phase": "Standby", "reason": "Standby", "takenAt": START}}));
    standby.at(1800).has(&[]).at(1801).has(&["warning restore x: StandbyOld"]);
}

#[test]
fn snapshots_stay_with_a_reverted_volume_and_an_import_has_no_deleted_one() {
    let World { volume: former, mut snapshot, .. } = World::new();
    let (old, id) = (former.id, VolumeId::from_random(99));
    let owner = |kept, count: usize| {
        let last = RevertRequest { volume: old, number: 1, action: RevertAction::Undo };
        let reverts = Some(Reverts { last, kept, history: old, earlier: vec![old] });
        let volumes = [Volume { id, reverts, ..former.clone() }, former.clone()];
        Owners::new(&volumes[..count]).of(&snapshot).volume().map(|volume| volume.id)
    };
    // The former content is kept, discarded, and adopted.
    assert_eq!([owner(Some(old), 2), owner(None, 1), owner(None, 2)], [id, id, old].map(Some));
    assert_eq!(Owners::new(&[]).of(&snapshot).note(), Some("deleted"));
    snapshot.import = Some(Default::default());
    assert_eq!(Owners::new(&[]).of(&snapshot).note(), Some("standby or restore"));
}

#[test]
fn a_share_is_down_once_a_move_would_have_ended() {
    let found = |phase: &str, message: &str, minute| {
        let state = json!({"phase": phase, "message": message, "since": 0, "clients": {"a": {}}});
        let metadata = json!({"name": "db", "annotations": {"basalt.storage/share": state.to_string()}});
        let mut world = World::new().at(minute);
        world.objects.push(Object::of("Volume", &json!({"metadata": metadata, "status": {}})));
        world.findings().pop().map(|it| format!("{} {}", it.severity.as_str(), it.message))
    };
    assert_eq!(found("Serving", "", 9), None);
    assert_eq!(found("Serving", "x", 0).unwrap(), "warning ShareImpaired: its share is Serving: x");
    assert_eq!(found("Fencing", "", 1).unwrap(), "progress Attaching: its share is Fencing");
    assert_eq!(found("Placing", "x", 2).unwrap(), "critical ShareDown: its share is Placing: x");
}

#[test]
fn a_share_shows_the_traffic_of_its_present_server() {
    let traffic = |node: &str| {
        let state = json!({"phase": "Serving", "since": 0, "node": node, "clients": {}}).to_string();
        let attachments =
            json!([{"node": "a", "authentication": "Tls"}, {"node": "b", "authentication": "DhChap"}]);
        let metadata = json!({"name": "db", "annotations": {"basalt.storage/share": state}});
        let volume = json!({"metadata": metadata, "status": {"attachments": attachments}});
        Object::of("Volume", &volume).share.unwrap().traffic
    };
    assert_eq!(traffic("a"), "NFS in clear text, volume by TLS");
    assert_eq!(traffic("b"), "NFS and volume in clear text");
}

#[test]
fn a_share_is_exposed_where_the_firewall_is_bypassed() {
    let reasons = |isolation: &str, accepts: &str| {
        let state = json!({"phase": "Serving", "since": 0, "clients": {"a": {}}}).to_string();
        let annotations = json!({"basalt.storage/share": state, "basalt.storage/expose-to-pods": accepts});
        let condition = json!({"type": "StorageIsolated", "status": "False", "reason": isolation});
        let mut world =
            World::new().with("StorageCluster", "basalt", &json!({}), &json!({"conditions": [condition]}));
        let volume = json!({"metadata": {"name": "db", "annotations": annotations}, "status": {}});
        world.objects.push(Object::of("Volume", &volume));
        let mut reasons = Vec::from_iter(world.findings().into_iter().map(|it| it.reason));
        reasons.sort();
        reasons
    };
    assert_eq!(reasons("Bypassed", ""), ["Bypassed", "ShareExposed"]);
    assert_eq!(reasons("Bypassed", "true"), ["Bypassed"]);
    assert_eq!(reasons("Disabled", ""), [""; 0]);
}

#[test]
fn the_damage_of_one_history_is_one_entry() {
    let damage = json!({"type": "Ready", "phase": "Restoring", "reason": "BackupDamaged", "message": "m"});
    let backup = |id: &str| json!({"backupId": id, "conditions": [damage]});
    let (spec, restore) = (json!({"target": "t"}), json!({"restore": {"target": "t", "backupId": "h1"}}));
    World::new()
        .with("Volume", "v", &restore, &json!({"restore": damage}))
        .with("Backup", "b", &json!({"target": "t", "backupId": "h1.2"}), &unmet("Ready", "BackupDamaged"))
        .with("Backup", "a", &spec, &backup("h1.1"))
        .with("Backup", "c", &spec, &backup("h2.1"))
        .with("Backup", "d", &json!({"target": "copy"}), &backup("h1.1"))
        .has(&[
            "warning backup a: BackupDamaged > backup b > restore v",
            "warning backup c: BackupDamaged",
            "warning backup d: BackupDamaged",
        ]);
}

#[test]
fn both_conditions_of_a_mistyped_node_are_one_entry() {
    let conditions = [condition("Ready", "False", "NoSuchPool"), condition("Synced", "False", "NoRoom")];
    World::new()
        .with("Volume", "v", &json!({"topology": {"node": "n9"}}), &json!({"conditions": conditions}))
        .has(&["warning volume v: NoSuchNode"]);
}

#[test]
fn labels_that_no_pool_has_are_found_in_the_records() {
    let spec = json!({"topology": {"poolLabels": {"disk": "tape"}}});
    World::new()
        .with("Volume", "v", &spec, &unmet("Synced", "NoRoom"))
        .has(&["warning volume v: NoSuchPool"]);
}
