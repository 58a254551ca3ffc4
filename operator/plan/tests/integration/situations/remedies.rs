//! Problems of volumes, snapshots and nodes end when a user does what their remedies say.

use std::collections::BTreeSet;

use basalt_model::{Drain, NodeObserved, PoolId, RevertAction, VolumeHealth};
use basalt_problems::{Object, Observed, Records, Severity, plain};
use serde_json::json;

use super::*;

/// Reason, its cause, words of its remedy, and the action that these words ask for.
type Case = (&'static str, fn(&mut World), &'static str, fn(&mut World));

/// Each case begins with the node `n` and the volume `v`.
const CASES: &[Case] = &[
    (
        "NoSuchNode",
        |world| ask(world, |spec| spec.topology.get_or_insert_default().node = Some("m".to_owned())),
        "create the StorageNode",
        |world| world.create_node("m"),
    ),
    (
        "NoSuchPool",
        |world| ask(world, |spec| spec.topology.get_or_insert_default().pool = Some("other".to_owned())),
        "Correct `spec.topology`",
        |world| world.change_volume("w", |spec| spec.topology = None),
    ),
    (
        "PoolsClosed",
        |world| {
            world.change_node("n", |spec| spec.unschedulable = true);
            ask(world, |_| ());
        },
        "clear the node's `spec.unschedulable`",
        |world| world.change_node("n", |spec| spec.unschedulable = false),
    ),
    (
        "PoolsClosed",
        |world| {
            set_drain(world, true);
            ask(world, |_| ());
        },
        "--cancel",
        |world| set_drain(world, false),
    ),
    (
        "NoRoom",
        |world| ask(world, |spec| spec.size = Size::Text("10Ti".to_owned())),
        "ask for less",
        |world| world.change_volume("w", |spec| spec.size = Size::Text("1Gi".to_owned())),
    ),
    (
        "QuotaExceeded",
        |world| {
            set_quota(world, 0);
            ask(world, |_| ());
            let claim = (basalt_crds::CLAIM_ANNOTATION.to_owned(), "shop/db".to_owned());
            world.volumes.get_mut("w").unwrap().metadata.annotations = Some([claim].into());
        },
        "raise its quota",
        |world| set_quota(world, 1 << 40),
    ),
    (
        "NotFound",
        |world| world.create_snapshot("s", "w", ReclaimPolicy::Delete),
        "Create it",
        |world| ask(world, |_| ()),
    ),
    ("DrainBlocked", |world| set_drain(world, true), "--cancel", |world| set_drain(world, false)),
    ("DrainBlocked", |world| set_drain(world, true), "Add a node", |world| world.create_node("m")),
    (
        "SingleCopiesLeft",
        |world| {
            world.create_node("m");
            world.command(Body::SetDrain { node: "n".parse().unwrap(), drain: Drain::Targets, active: true });
        },
        "Raise their `spec.replicas`",
        |world| world.change_volume("v", |spec| spec.replicas = Some(2)),
    ),
    (
        "NodeHoldsVolumes",
        |world| {
            world.create_node("m");
            world.delete_node("n");
        },
        "Drain the node",
        |world| set_drain(world, true),
    ),
    (
        "Invalid",
        |world| world.change_volume("v", |spec| spec.scrub_interval = Some("weekly".to_owned())),
        "Correct the field",
        |world| world.change_volume("v", |spec| spec.scrub_interval = Some("1d".to_owned())),
    ),
    (
        "Conflict",
        |world| {
            let id = volume(world).volume_id.clone();
            ask(world, |_| ());
            world.change_volume("w", |spec| spec.volume_id = id);
        },
        "Choose another name, id",
        |world| world.change_volume("w", |spec| spec.volume_id = None),
    ),
    (
        "RevertIgnored",
        |world| {
            world.revert_volume("v", RevertAction::Undo);
            world.change_volume("v", |spec| spec.revert.as_mut().unwrap().number += 5);
        },
        "Remove it",
        |world| world.change_volume("v", |spec| spec.revert = None),
    ),
    (
        "SecretUnusable",
        |world| {
            world.control.proofs.secrets.insert("s".to_owned(), Err("it is missing".to_owned()));
            world.change_volume("v", |spec| spec.host_secrets = ["s".to_owned()].into());
        },
        "remove it from `spec.hostSecrets`",
        |world| {
            // The operator reads only the Secrets that are listed.
            world.control.proofs.secrets.clear();
            world.change_volume("v", |spec| spec.host_secrets.clear());
        },
    ),
    (
        "Replaced",
        |world| {
            let status = world.volumes.get_mut("v").unwrap().status.as_mut().unwrap();
            status.volume_id = Some("0f0f0f0f-0000-4000-8000-000000000001".to_owned());
        },
        "Delete the object",
        recreate,
    ),
    (
        "DeletedByOther",
        |world| {
            let held = world.control.state.volumes().values().next().unwrap().clone();
            world.control.delete_by_hand(held.name, held.uid);
        },
        "Delete the object",
        recreate,
    ),
    (
        "Released",
        |world| {
            let held = world.control.state.volumes().values().next().unwrap().clone();
            world.command(Body::ReleaseVolume { name: held.name, uid: held.uid });
        },
        "Delete the object",
        recreate,
    ),
    (
        "NeverConnected",
        |world| {
            stop_daemon(world, "m");
            world.create_node("m");
        },
        "Start `basaltd`",
        start_daemons,
    ),
    ("NodeNotConnected", |world| stop_daemon(world, "n"), "Bring it back", start_daemons),
    (
        "WaitingForPool",
        |world| {
            stop_daemon(world, "n");
            ask(world, |spec| spec.replicas = Some(1));
        },
        "Bring a node or pool back",
        start_daemons,
    ),
    (
        "Abandoned",
        |world| {
            stop_daemon(world, "n");
            world.control.abandon("n");
        },
        "Then delete the StorageNode",
        |world| {
            world.delete_volume("v");
            world.delete_node("n");
        },
    ),
    (
        "PoolAbandoned",
        |world| {
            fault_pool(world);
            world.control.abandon_pool("n");
        },
        "Then remove the pool",
        |world| {
            world.delete_volume("v");
            world.change_node("n", |spec| spec.pools.clear());
        },
    ),
    ("PoolFaulted", fault_pool, "Repair or return each disk", |world| world.control.machine = |_| ()),
    (
        "OtherPool",
        |world| {
            world.control.machine =
                |seen| seen.pools.values_mut().for_each(|pool| pool.id = Some(PoolId::from_random(10)));
        },
        "Attach the right disks",
        |world| world.control.machine = |_| (),
    ),
    (
        "NearFull",
        |world| fill(world, |seen| set_use(seen, 88, 1)),
        "add a disk",
        |world| world.control.machine = |seen| set_use(seen, 88, 2),
    ),
    (
        "Full",
        |world| fill(world, |seen| set_use(seen, 96, 1)),
        "add a disk",
        |world| world.control.machine = |seen| set_use(seen, 96, 2),
    ),
    ("VolumeMissing", |world| lose_data(world, "VolumeMissing"), "delete this object", delete),
    ("VolumeDamaged", |world| lose_data(world, "VolumeDamaged"), "delete this object", delete),
    ("Purged", |world| lose_data(world, "Purged"), "Delete the object", delete),
];

fn delete(world: &mut World) {
    world.delete_volume("v");
}

/// Deletes the Volume `v`, and creates it again with the id of its data.
fn recreate(world: &mut World) {
    let named = world.control.state.volume_named(&"v".parse().unwrap()).map(|it| it.id.to_string());
    let id = named.or_else(|| volume(world).volume_id.clone());
    delete(world);
    world.come_to_rest();
    world.create_volume("v", ReclaimPolicy::Delete);
    world.change_volume("v", |spec| spec.volume_id.clone_from(&id));
    world.come_to_rest();
    assert_eq!(volume(world).volume_id, id);
}

fn stop_daemon(world: &mut World, name: &str) {
    world.control.silent.insert(name.parse().unwrap());
    world.control.lose(name);
}

fn start_daemons(world: &mut World) {
    world.control.silent.clear();
}

fn fault_pool(world: &mut World) {
    world.control.machine = |seen| seen.pools.values_mut().for_each(|pool| pool.health = PoolHealth::Faulted);
    world.come_to_rest();
}

fn lose_data(world: &mut World, reason: &str) {
    world.control.health = VolumeHealth::Faulted { reason: reason.into(), message: "m".to_owned() };
}

/// Creates a thin volume, whose data then takes the space that `machine` reports.
fn fill(world: &mut World, machine: fn(&mut NodeObserved)) {
    ask(world, |spec| spec.thin = true);
    world.come_to_rest();
    world.control.machine = machine;
}

/// Reports a pool of several equal disks, whose data would take a percentage of one disk.
fn set_use(seen: &mut NodeObserved, percent: u64, disks: u64) {
    for pool in seen.pools.values_mut() {
        pool.used.0 = pool.capacity.0 / 100 * percent;
        pool.capacity.0 *= disks;
    }
}

/// Creates the Volume `w`.
fn ask(world: &mut World, change: fn(&mut VolumeSpec)) {
    world.create_volume("w", ReclaimPolicy::Delete);
    world.change_volume("w", change);
}

fn set_quota(world: &mut World, bytes: u64) {
    let quotas = basalt_model::Quotas { default: Some(basalt_model::Bytes(bytes)), ..Default::default() };
    world.command(Body::SetQuotas { quotas });
}

fn set_drain(world: &mut World, active: bool) {
    world.command(Body::SetDrain { node: "n".parse().unwrap(), drain: Drain::Node, active });
}

/// Returns the reason and the remedy of each problem that `status` would list, as a cause or an effect.
fn problems(world: &World) -> BTreeSet<(String, String)> {
    let state = &world.control.state;
    let nodes: Vec<_> = state.nodes().values().cloned().collect();
    let volumes: Vec<_> = state.volumes().values().cloned().collect();
    let snapshots: Vec<_> = state.snapshots().values().cloned().collect();
    let mut objects = Vec::from_iter(world.volumes.values().map(|it| Object::of("Volume", &json!(it))));
    objects.extend(world.nodes.values().map(|it| Object::of("StorageNode", &json!(it))));
    objects.extend(world.snapshots.values().map(|it| Object::of("Snapshot", &json!(it))));
    let observed = Observed {
        records: Some(Records {
            nodes: &nodes,
            volumes: &volumes,
            snapshots: &snapshots,
            ..Records::default()
        }),
        objects: objects.iter().collect(),
        ..Observed::at(k8s_openapi::jiff::Timestamp::UNIX_EPOCH)
    };
    let found = observed.unfolded().into_iter().filter(|it| it.severity != Severity::Progress);
    found.map(|it| (it.reason, plain(it.advice.remedy))).collect()
}

#[test]
fn following_its_remedy_clears_each_problem() {
    for &(reason, cause, words, action) in CASES {
        let mut world = online();
        world.change_volume("v", |spec| spec.replicas = Some(1));
        world.schedule();
        assert_eq!(problems(&world), BTreeSet::new());
        cause(&mut world);
        world.schedule();
        let found = problems(&world);
        assert!(
            found.iter().any(|(its, remedy)| its == reason && remedy.contains(words)),
            "{reason}: {found:?}"
        );
        action(&mut world);
        world.schedule();
        assert_eq!(problems(&world), BTreeSet::new(), "{reason}");
        let mut phases = world.volumes.values().map(|it| it.status.as_ref().unwrap().phase);
        assert!(phases.all(|phase| phase == Some(VolumePhase::Online)), "{reason}");
    }
}
