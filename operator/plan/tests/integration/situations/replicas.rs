//! Status and events of replicated volumes, and of drained nodes.

use basalt_model::{Drain, FeatureLevel};

use super::*;

/// A volume with one replica that was placed on node n by its topology, beside a node m.
fn single(rebuilt_percent: u8) -> World {
    let mut world = World::new();
    world.control.rebuilt_percent = rebuilt_percent;
    world.create_node("n");
    world.create_node("m");
    world.create_volume("v", ReclaimPolicy::Delete);
    world.change_volume("v", |spec| {
        spec.replicas = Some(1);
        spec.topology = Some(Topology { node: Some("n".to_owned()), ..Topology::default() })
    });
    world.come_to_rest();
    world
}

/// The same volume, raised to two replicas.
pub(super) fn raised(rebuilt_percent: u8) -> World {
    let mut world = single(rebuilt_percent);
    world.change_volume("v", |spec| spec.replicas = Some(2));
    world.schedule();
    world
}

#[track_caller]
fn was_told(world: &World, kind: EventKind, reason: &str, words: &str) {
    let events = &world.events["v"];
    let fits = |event: &&Event| event.kind == kind && event.reason == reason && event.note.contains(words);
    assert_eq!(events.iter().filter(fits).count(), 1, "{reason} in {events:#?}");
}

fn drain(world: &mut World) {
    world.command(Body::SetDrain { node: "n".parse().unwrap(), drain: Drain::Node, active: true });
    world.schedule();
}

#[test]
fn a_volume_is_degraded_and_ready_until_its_rebuild_ends() {
    let mut world = raised(40);
    let status = volume(&world);
    assert_eq!((status.phase, status.in_sync.as_deref()), (Some(VolumePhase::Degraded), Some("1/2")));
    assert!(matches!(condition(&status.conditions, "Ready"), ("True", "Degraded", _)));
    assert!(matches!(condition(&status.conditions, "Redundant"), ("False", "Rebuilding", _)));
    assert_eq!(
        (status.replicas[1].state, status.replicas[1].rebuild_percent),
        (ReplicaState::Rebuilding, Some(40))
    );
    assert_eq!(world.nodes["m"].status.as_ref().unwrap().pools[0].committed.as_deref(), Some("1Gi"));

    world.control.rebuilt_percent = 100;
    world.schedule();
    let status = volume(&world);
    assert_eq!((status.phase, status.in_sync.as_deref()), (Some(VolumePhase::Online), Some("2/2")));
    assert!(status.conditions.iter().all(|condition| condition.status == "True"), "{status:#?}");
    was_told(&world, EventKind::Normal, "Rebuilding", "1 of 2");
    was_told(&world, EventKind::Normal, "ReplicaRebuilding", "node m");
    was_told(&world, EventKind::Normal, "ReplicaInSync", "node m");

    world.change_volume("v", |spec| spec.replicas = Some(1));
    world.schedule();
    assert_eq!(volume(&world).in_sync.as_deref(), Some("1/1"));
    was_told(&world, EventKind::Normal, "ReplicaRemoved", "node m");
}

#[test]
fn a_new_mirror_and_a_new_replica_give_no_warning() {
    let mut world = single(40);
    world.events.clear();
    world.change_volume("v", |spec| spec.replicas = Some(2));
    world.come_to_rest();
    world.decide();
    let (reason, message) = ("PoolNotReady".into(), "the volume is being opened".to_owned());
    world.control.health = basalt_model::VolumeHealth::Unavailable { reason, message };
    world.control.report(&"n".parse().unwrap());
    world.reconcile_volume("v", Crash::Never);
    assert!(matches!(condition(&volume(&world).conditions, "Ready"), ("False", "FailingOver", _)));
    let warnings = Vec::from_iter(world.events["v"].iter().filter(|event| event.kind == EventKind::Warning));
    assert!(warnings.is_empty(), "{warnings:#?}");

    let mut later = world.clone();
    later.control.health = basalt_model::VolumeHealth::Online;
    later.schedule();
    assert_eq!(condition(&volume(&later).conditions, "Ready").0, "True");

    world.control.break_pool("n", PoolHealth::Faulted, "PoolFaulted", "its disk has failed");
    world.reconcile_volume("v", Crash::Never);
    assert!(matches!(condition(&volume(&world).conditions, "Ready"), ("False", "NoInSyncReplica", _)));
}

#[test]
fn a_volume_says_that_the_full_pool_of_a_standby_refuses_its_writes() {
    let mut world = raised(100);
    let (reason, message) = ("OutOfSpace", "pool p of node m is full");
    world.control.shortfall = Some(basalt_model::Problem { reason: reason.into(), message: message.into() });
    world.control.report(&"m".parse().unwrap());
    world.reconcile_volume("v", Crash::Never);
    let conditions = &volume(&world).conditions;
    assert_eq!(condition(conditions, "PoolsHaveRoom"), ("False", reason, message));
    assert_eq!(
        (condition(conditions, "Ready"), condition(conditions, "Synced").0),
        (("True", reason, message), "True")
    );
    was_told(&world, EventKind::Warning, reason, message);

    world.control.shortfall = None;
    world.come_to_rest();
    assert!(volume(&world).conditions.iter().all(|condition| condition.status == "True"));
}

#[test]
fn lost_nodes_take_a_volume_from_degraded_to_faulted() {
    let mut world = raised(100);
    for (name, phase) in [("m", VolumePhase::Degraded), ("n", VolumePhase::Unavailable)] {
        world.control.lose(name);
        world.reconcile_volume("v", Crash::Never);
        assert_eq!(volume(&world).phase, Some(phase));
        was_told(&world, EventKind::Warning, "ReplicaUnreachable", &format!("of node {name}"));
    }
    assert_eq!((volume(&world).paths.len(), &volume(&world).target_node), (2, &None));
    world.control.abandon("m");
    world.control.abandon("n");
    world.reconcile_volume("v", Crash::Never);
    assert_eq!(volume(&world).phase, Some(VolumePhase::Faulted));
    was_told(&world, EventKind::Warning, "InSyncReplicasLost", "volume recover v");
}

#[test]
fn a_drain_moves_the_target_at_once_and_the_replica_when_there_is_room() {
    let mut world = raised(100);
    drain(&mut world);
    let paths: Vec<_> =
        volume(&world).paths.iter().map(|path| (path.node.as_str(), path.ana_state)).collect();
    assert_eq!(paths, [("m", AnaState::Optimized), ("n", AnaState::Inaccessible)]);
    was_told(&world, EventKind::Normal, "TargetChanged", "node n was drained");
    assert_eq!(condition(&volume(&world).conditions, "Placed").0, "False");
    let (status, reason, message) = condition(&node(&world).conditions, "Drained");
    assert_eq!((status, reason), ("False", "DrainBlocked"));
    assert!(
        message.starts_with("left to move: v; ") && message.contains("v: a replica is needed"),
        "{message}"
    );

    world.create_node("o");
    world.schedule();
    assert_eq!(condition(&node(&world).conditions, "Drained").0, "True");
    let status = volume(&world);
    assert!(status.conditions.iter().all(|condition| condition.status == "True"), "{status:#?}");
}

#[test]
fn a_single_copy_that_gets_its_mirror_does_not_block_a_drain() {
    let mut world = single(40);
    world.change_volume("v", |spec| spec.replicas = Some(2));
    world.come_to_rest();
    world.decide();
    world.command(Body::SetDrain { node: "n".parse().unwrap(), drain: Drain::Node, active: true });
    let (reason, message) = ("PoolNotReady".into(), "the volume is being opened".to_owned());
    world.control.health = basalt_model::VolumeHealth::Unavailable { reason, message };
    world.control.report(&"n".parse().unwrap());
    world.reconcile_node("n", Crash::Never);
    assert_eq!(condition(&node(&world).conditions, "Drained").1, "Draining");
}

#[test]
fn a_node_with_a_single_copy_is_not_called_drained() {
    let mut world = online();
    world.control.rebuilt_percent = 40;
    world.change_volume("v", |spec| spec.replicas = Some(1));
    world.create_node("m");
    drain(&mut world);
    assert_eq!(condition(&node(&world).conditions, "Drained"), ("False", "Draining", "left to move: v"));
}

#[test]
fn a_volume_that_states_no_count_gains_a_replica_with_each_node() {
    let mut world = online();
    world.control.rebuilt_percent = 100;
    for (node, count) in [("m", 2), ("o", 3), ("p", 3)] {
        world.create_node(node);
        world.schedule();
        let status = volume(&world);
        assert_eq!(
            (status.desired_replicas, status.in_sync.clone()),
            (Some(count), Some(format!("{count}/{count}")))
        );
    }
    let present = world.control.state.volumes().values().next().unwrap();
    assert_eq!(basalt_plan::fixed_replicas(&world.volumes["v"], present), None);
}

/// Below level 21 the default is fixed at creation, and a rollback would read an absent count as 1.
#[test]
fn a_fixed_count_that_the_object_leaves_out_is_kept_and_written_back() {
    let mut world = World::new();
    world.control = Control::at_level(1, FeatureLevel::RELEASE_0_3);
    ["n", "m"].into_iter().for_each(|node| world.create_node(node));
    world.come_to_rest();
    world.create_volume("v", ReclaimPolicy::Delete);
    world.schedule();
    world.create_node("o");
    world.schedule();
    let present = world.control.state.volumes().values().next().unwrap();
    let patch = basalt_plan::fixed_replicas(&world.volumes["v"], present);
    assert_eq!(patch, Some(serde_json::json!({"spec": {"replicas": 2}})));
}

#[test]
fn claims_of_a_stateful_set_become_a_group_at_level_21_and_report_a_shared_node() {
    let mut world = World::new();
    world.create_node("n");
    for (name, claim) in [("v", "shop/data-db-0"), ("w", "shop/data-db-1")] {
        world.create_volume(name, ReclaimPolicy::Delete);
        let annotations = [(basalt_crds::CLAIM_ANNOTATION.to_owned(), claim.to_owned())];
        world.volumes.get_mut(name).unwrap().metadata.annotations = Some(annotations.into());
    }
    world.schedule();
    assert!(volume(&world).conditions.iter().all(|it| it.type_ != "Placed"));
    world.control.proofs.level = Some(FeatureLevel::RELEASE_0_4);
    world.schedule();
    assert!(matches!(condition(&volume(&world).conditions, "Placed"), ("False", "NodeShared", _)));
    was_told(&world, EventKind::Warning, "NodeShared", "spread group shop/data-db");

    world.change_volume("w", |spec| {
        spec.replication.get_or_insert_default().spread_group = Some("none".into())
    });
    world.schedule();
    assert_eq!(condition(&volume(&world).conditions, "Placed").0, "True");

    // An object that is made from the record states what the original stated.
    for (name, stated) in [("v", None), ("w", Some("none".to_owned()))] {
        let present = world.control.state.volume_named(&name.parse().unwrap()).unwrap();
        let settings = basalt_plan::claim_record::VolumeSettings::of(&world.volumes[name]);
        let again = settings.object(present, |_| true).unwrap();
        assert_eq!(again.spec.replication.and_then(|rules| rules.spread_group), stated);
    }
}

#[test]
fn pools_are_in_the_zone_of_their_storage_node_unless_they_name_one() {
    let zone = basalt_crds::ZONE_LABEL;
    let mut world = raised(100);
    let zone_of_n = |world: &mut World| {
        world.come_to_rest();
        let node = &world.control.state.nodes()[&"n".parse::<NodeName>().unwrap()];
        node.spec.pools.values().next().unwrap().labels.get(zone).cloned()
    };
    assert_eq!(zone_of_n(&mut world), None);
    for node in world.nodes.values_mut() {
        node.metadata.labels = Some([(zone.to_owned(), "east".to_owned())].into());
    }
    assert_eq!(zone_of_n(&mut world).as_deref(), Some("east"));
    world.schedule();
    assert!(matches!(condition(&volume(&world).conditions, "Placed"), ("False", "ZoneShared", _)));
    world.change_node("n", |spec| drop(spec.pools[0].labels.insert(zone.to_owned(), "west".to_owned())));
    assert_eq!(zone_of_n(&mut world).as_deref(), Some("west"));
}

#[test]
fn the_condition_of_the_disks_appears_with_an_evacuation_and_outlasts_it() {
    let mut world = online();
    assert!(node(&world).conditions.iter().all(|condition| condition.type_ != "DisksSound"));
    world.control.machine = |seen| {
        let problem = Some(basalt_model::Problem { reason: "DiskErrors".into(), message: "m".into() });
        let (health, capacity) = (basalt_model::DiskHealth::Suspected, basalt_model::Bytes(1));
        let disk = basalt_model::DiskObserved { health, capacity, problem, nvme: None };
        seen.pools.values_mut().next().unwrap().disks.insert("/disks/n".parse().unwrap(), disk);
    };
    world.come_to_rest();
    let mut scheduler = basalt_model::Scheduler::new(&world.control.state);
    let mut survey = |seconds| {
        scheduler.survey(&world.control.state, std::time::Duration::from_secs(seconds), Default::default)
    };
    let actions = survey(0).or_else(|| survey(61)).unwrap();
    world.command(Body::Survey(actions));
    world.come_to_rest();
    let (status, reason, message) = condition(&node(&world).conditions, "DisksSound");
    assert_eq!((status, reason), ("False", "EvacuationHeld"));
    assert!(message.starts_with("disk /disks/n of pool pool has failed requests"), "{message}");
    assert!(world.events["n"].iter().any(|event| event.reason == "EvacuationHeld"));

    world.command(Body::SetDrain {
        node: "n".parse().unwrap(),
        drain: Drain::Pool("pool".parse().unwrap()),
        active: false,
    });
    world.come_to_rest();
    assert!(matches!(condition(&node(&world).conditions, "DisksSound"), ("True", "Sound", _)));
}
