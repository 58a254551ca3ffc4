//! Counts of the writes to Kubernetes.

use basalt_model::SpaceReport;
use basalt_plan::{Plan, Progress, Urgency, plan_volume};

use super::*;

fn next_plan(world: &World) -> Plan<VolumeStatus> {
    let object = &world.volumes["v"];
    let seen = world.control.see_volume(object);
    plan_volume(object, &world.definition, &seen, &Progress::default(), Default::default())
}

#[test]
fn an_outage_writes_nothing_to_volumes_and_snapshots_without_a_pending_change() {
    let mut world = online();
    world.create_snapshot("s", "v", ReclaimPolicy::Delete);
    attachments::attach(&mut world, "a");
    world.come_to_rest();
    for reachable in [false, true] {
        world.control.reachable = reachable;
        assert!(!world.reconcile_volume("v", Crash::Never));
        assert!(!world.reconcile_snapshot("s", Crash::Never));
    }
}

#[test]
fn a_shared_volume_shows_an_outage_so_that_its_server_stays() {
    let mut world = online();
    let annotations = world.volumes.get_mut("v").unwrap().metadata.annotations.get_or_insert_default();
    annotations.insert(basalt_crds::share::STATE_ANNOTATION.to_owned(), "{}".to_owned());
    world.control.reachable = false;
    world.reconcile_volume("v", Crash::Never);
    assert_eq!(condition(&volume(&world).conditions, "Ready").0, "Unknown");
}

#[test]
fn an_attachment_that_is_under_way_shows_an_outage() {
    let mut world = online();
    attachments::attach(&mut world, "a");
    world.reconcile_volume("v", Crash::Never);
    world.control.reachable = false;
    world.reconcile_volume("v", Crash::Never);
    assert_eq!(condition(&volume(&world).conditions, "Synced").1, "ControlPlaneUnreachable");
}

#[test]
fn a_new_replicated_volume_costs_six_writes_in_any_order_of_reports() {
    for order in [["m", "n", "o"], ["n", "o", "m"], ["o", "m", "n"]] {
        let mut world = World::new();
        for node in order {
            world.create_node(node);
        }
        world.come_to_rest();
        world.create_volume("v", ReclaimPolicy::Delete);
        world.change_volume("v", |spec| spec.replicas = Some(3));
        world.reconcile_volume("v", Crash::Never);
        // The finalizer and the first status.
        let mut writes = 2;
        for node in [order; 3].concat() {
            world.decide();
            world.control.report(&node.parse().unwrap());
            let plan = next_plan(&world);
            if plan.status.is_some() && plan.urgency == Urgency::Prompt {
                world.reconcile_volume("v", Crash::Never);
                assert_eq!(condition(&volume(&world).conditions, "Ready").0, "True", "a passing state");
                writes += 1;
            }
            let is_served = world.control.state.volumes().values().all(|it| it.state.is_served());
            assert_eq!(condition(&volume(&world).conditions, "Ready").0 == "True", is_served);
        }
        assert_eq!(volume(&world).phase, Some(VolumePhase::Online));
        assert_eq!(volume(&world).in_sync.as_deref(), Some("3/3"));
        assert!(writes + world.events["v"].len() <= 6, "{writes} and {:#?}", world.events["v"]);
    }
}

#[test]
fn only_a_volume_of_the_csi_driver_may_skip_the_phase_creating() {
    let mut world = World::new();
    world.create_node("n");
    world.come_to_rest();
    world.create_volume("v", ReclaimPolicy::Delete);
    world.reconcile_volume("v", Crash::Never);
    world.volumes.get_mut("v").unwrap().status = None;
    let first = |world: &World| {
        let plan = next_plan(world);
        (plan.status.unwrap().phase.unwrap(), plan.urgency)
    };
    assert_eq!(first(&world), (VolumePhase::Creating, Urgency::Prompt));
    let (key, driver) = basalt_crds::MANAGED_BY_CSI;
    world.volumes.get_mut("v").unwrap().metadata.labels = Some([(key.to_owned(), driver.to_owned())].into());
    assert_eq!(first(&world), (VolumePhase::Creating, Urgency::Passing));
    world.decide();
    world.control.report(&"n".parse().unwrap());
    assert_eq!(first(&world), (VolumePhase::Online, Urgency::Prompt));
}

#[test]
fn a_volume_is_settled_only_while_nothing_is_to_be_said_of_it() {
    let changes: [fn(&mut World); 6] = [
        |world| world.change_volume("v", |spec| spec.size = Size::Text("2Ti".to_owned())),
        |world| attachments::attach(world, "a"),
        |world| {
            attachments::attach(world, "a");
            world.come_to_rest();
            assert!(volume(world).settled);
            world.delete_volume("v");
        },
        |world| world.control.refused_host = Some("nqn.2026-01.example:stranger".to_owned()),
        |world| {
            world.control.shortfall = Some(Problem { reason: "PoolReadOnly".into(), message: "m".into() })
        },
        |world| {
            let annotations =
                world.volumes.get_mut("v").unwrap().metadata.annotations.get_or_insert_default();
            annotations.insert(basalt_crds::share::STATE_ANNOTATION.to_owned(), "{}".to_owned());
        },
    ];
    for (index, change) in changes.into_iter().enumerate() {
        let mut world = online();
        assert!(volume(&world).settled);
        change(&mut world);
        world.control.report(&"n".parse().unwrap());
        world.reconcile_volume("v", Crash::Never);
        assert!(!volume(&world).settled, "change {index}: {:#?}", volume(&world).conditions);
    }
}

#[test]
fn usage_may_wait_unless_something_else_has_changed() {
    let mut world = online();
    world.control.space = Some(SpaceReport { charged: 3 << 20, exclusive: 0, reserved: 0 });
    world.control.report(&"n".parse().unwrap());
    assert_eq!(next_plan(&world).urgency, Urgency::Usage);
    let mut deleted = world.clone();
    deleted.delete_volume("v");
    assert_eq!(next_plan(&deleted).urgency, Urgency::Prompt);
    attachments::attach(&mut world, "a");
    assert_eq!(next_plan(&world).urgency, Urgency::Prompt);
}
