//! Attachments and the other fields that the CSI driver relies on.

use basalt_crds::Volume;
use basalt_crds::volume::Attachment;
use basalt_crds::volume::AttachmentState::{self, Attached, Attaching, Detaching};
use basalt_plan::{Intent, Progress, plan_volume};
use proptest::prelude::*;

use super::*;

/// Writes `spec.attachments`; each letter is a node.
pub(super) fn attach(world: &mut World, nodes: &str) {
    let attachment = |node: char| Attachment {
        node: node.into(),
        host_nqn: format!("nqn.2026-01.example:{node}"),
        host_id: format!("00000000-0000-4000-8000-00000000000{node}"),
        read_only: false,
    };
    world.change_volume("v", |spec| spec.attachments = nodes.chars().map(attachment).collect());
}

fn attached() -> World {
    let mut world = online();
    attach(&mut world, "a");
    world.come_to_rest();
    assert_eq!(entries(&world), [("a", Attached)]);
    world
}

fn entries(world: &World) -> Vec<(&str, AttachmentState)> {
    volume(world).attachments.iter().map(|entry| (entry.node.as_str(), entry.state)).collect()
}

/// One step of an operator that has `copy` of the object. Returns the request, which is not sent yet.
fn plan_from(world: &mut World, copy: &Volume) -> Option<Intent> {
    let seen = world.control.see_volume(copy);
    let plan = plan_volume(copy, &world.definition, &seen, &Progress::default(), Default::default());
    if plan.status.is_some() {
        world.volumes.get_mut("v").filter(|stored| *stored == copy)?.status = plan.status;
    }
    plan.intent
}

#[test]
fn a_node_is_listed_until_its_target_confirms_the_detach() {
    let mut world = attached();
    attach(&mut world, "b");
    world.control.lose("n");
    for reachable in [false, true] {
        world.control.reachable = reachable;
        world.reconcile_volume("v", Crash::Never);
        assert_eq!(entries(&world), [("a", Detaching), ("b", Attaching)]);
    }
    let (_, reason, message) = condition(&volume(&world).conditions, "AttachmentsSynced");
    assert_eq!(reason, "TargetUnavailable");
    assert!(message.contains("node n to detach a and attach b: its daemon is not connected"), "{message}");
    world.come_to_rest();
    assert_eq!(entries(&world), [("b", Attached)]);
}

#[test]
fn a_failed_mount_is_a_condition_until_its_node_withdraws_the_report() {
    let mut world = attached();
    let mut has_failed = |node: &str, report: Option<&str>| {
        let annotations =
            report.map(|report| [(basalt_crds::mounts::annotation(node), report.to_owned())].into());
        world.volumes.get_mut("v").unwrap().metadata.annotations = annotations;
        world.come_to_rest();
        let found = volume(&world).conditions.iter().find(|it| it.type_ == "MountsWork");
        assert_eq!(volume(&world).settled, found.is_none());
        found.is_some_and(|it| it.status == "False" && it.message.contains("node a get I/O errors"))
    };
    let report = Some(r#"{"cause": "DeviceLost", "pods": []}"#);
    assert_eq!(
        [has_failed("b", report), has_failed("a", report), has_failed("a", None)],
        [false, true, false]
    );
    let told: Vec<_> =
        world.events["v"].iter().filter(|it| it.reason == "MountFailed").map(|it| it.kind).collect();
    assert_eq!(told, [basalt_plan::EventKind::Warning]);
}

#[test]
fn an_old_copy_of_the_object_lets_no_detached_node_in() {
    let mut world = attached();
    let old = world.volumes["v"].clone();
    attach(&mut world, "");
    world.come_to_rest();
    assert_eq!(plan_from(&mut world, &old), None);
}

#[test]
fn a_delayed_request_lets_no_detached_node_in() {
    let mut world = online();
    attach(&mut world, "a");
    let copy = world.volumes["v"].clone();
    let delayed = plan_from(&mut world, &copy).unwrap();
    attach(&mut world, "");
    world.come_to_rest();
    assert_eq!(entries(&world), []);
    assert!(world.control.carry_out(&delayed).is_err());
}

proptest! {
    /// Operators work from old copies and their requests arrive at any time, while the control plane comes
    /// and goes.
    #[test]
    fn every_node_that_may_write_is_listed(steps in prop::collection::vec((0..8_u8, 0..12_usize), 1..80)) {
        let mut world = online();
        let (mut copies, mut requests) = (Vec::new(), Vec::new());
        for (step, pick) in steps {
            copies.insert(0, world.volumes["v"].clone());
            match step {
                0 => attach(&mut world, ["", "a", "b", "ab"][pick % 4]),
                1 => requests.extend(plan_from(&mut world, &copies[0])),
                2 => requests.extend(plan_from(&mut world, &copies[pick % copies.len()])),
                3 | 4 if !requests.is_empty() => {
                    drop(world.control.carry_out(&requests.remove(pick % requests.len())));
                }
                5 => world.control.reachable = pick > 2,
                6 => drop(world.control.report(&NodeName::new("n").unwrap())),
                _ => drop(world.reconcile_volume("v", Crash::Never)),
            }
            for known in world.control.state.volumes().values().flat_map(|volume| volume.attachments.all()) {
                prop_assert!(entries(&world).iter().any(|(node, _)| *node == known.node.as_str()));
            }
        }
        world.control.reachable = true;
        world.come_to_rest();
        let asked = world.volumes["v"].spec.attachments.iter().map(|asked| (asked.node.as_str(), Attached));
        prop_assert_eq!(entries(&world), asked.collect::<Vec<_>>());
    }
}

#[test]
fn a_deleted_volume_is_served_until_it_is_detached() {
    let mut world = attached();
    world.delete_volume("v");
    world.come_to_rest();
    assert_eq!(volume(&world).phase, Some(VolumePhase::Online));
    assert_eq!(condition(&volume(&world).conditions, "Synced").1, "StillAttached");
    attach(&mut world, "");
    world.come_to_rest();
    assert!(world.volumes.is_empty() && world.control.state.volumes().is_empty());
}

#[test]
fn a_refused_growth_holds_no_attachment_back() {
    let mut world = attached();
    world.change_volume("v", |spec| spec.size = Size::Text("9Ti".to_owned()));
    attach(&mut world, "b");
    world.come_to_rest();
    assert_eq!(condition(&volume(&world).conditions, "Synced").1, "NoRoom");
    assert_eq!(entries(&world), [("b", Attached)]);
}

#[test]
fn an_object_that_was_lost_and_applied_again_lists_the_nodes_that_still_write() {
    let mut world = attached();
    world.wipe_apiserver();
    world.create_volume("v", ReclaimPolicy::Delete);
    world.come_to_rest();
    assert_eq!(entries(&world), [("a", Detaching)]);
    assert!(!volume(&world).blank);
}

#[test]
fn neither_a_restored_nor_an_initialized_volume_is_blank() {
    let mut world = attached();
    world.create_snapshot("s", "v", ReclaimPolicy::Delete);
    world.restore_volume("restored", "s");
    world.come_to_rest();
    let restored = world.volumes["restored"].status.as_ref().unwrap();
    assert_eq!((restored.phase, restored.blank), (Some(VolumePhase::Online), false));
    assert!(volume(&world).blank);
    for initialized in [true, false] {
        world.change_volume("v", |spec| spec.initialized = initialized);
        world.come_to_rest();
        assert!(!volume(&world).blank);
    }
}

#[test]
fn the_preferred_node_gets_the_volume_if_it_can() {
    let mut world = online();
    world.create_node("other");
    world.come_to_rest();
    for (name, size, preferred, placed) in [
        ("fits", "600Gi", "n", "n"),
        ("unknown", "1Gi", "diskless", "other"),
        ("full", "600Gi", "n", "other"),
    ] {
        world.create_volume(name, ReclaimPolicy::Delete);
        world.change_volume(name, |spec| {
            spec.replicas = Some(1);
            (spec.size, spec.preferred_node) = (Size::Text(size.into()), Some(preferred.into()))
        });
        world.come_to_rest();
        assert_eq!(
            world.volumes[name].status.as_ref().unwrap().target_node.as_deref(),
            Some(placed),
            "{name}"
        );
    }
}

#[test]
fn blank_disks_are_listed_unless_a_pool_names_them() {
    let world = online();
    let listed: Vec<_> = node(&world).blank_disks.iter().map(|disk| (&*disk.path, &*disk.capacity)).collect();
    assert_eq!(listed, [("/disks/spare", "1Ti")]);
}

#[test]
fn a_node_without_an_address_follows_the_one_of_its_machine() {
    let mut world = online();
    let listens_at =
        |world: &World| world.control.state.nodes().values().next().unwrap().spec.listeners[0].bind;
    world.change_node("n", |spec| (spec.address, spec.listeners) = Default::default());
    world.come_to_rest();
    let synced =
        node(&world).conditions.iter().find(|condition| condition.type_ == "Synced").cloned().unwrap();
    assert!(synced.status == "False" && synced.message.contains("spec.address is absent"), "{synced:?}");
    assert_eq!(listens_at(&world).to_string(), "127.0.0.1:4420", "the last address stays");
    for address in ["10.0.0.1", "10.1.0.1"] {
        let annotation = (basalt_crds::ADDRESS_ANNOTATION.to_owned(), address.to_owned());
        world.nodes.get_mut("n").unwrap().metadata.annotations = Some([annotation].into());
        world.come_to_rest();
        assert_eq!(listens_at(&world).to_string(), format!("{address}:4420"));
    }
}
