//! Reverts, with an operator that crashes and objects that come back from the past.

use basalt_model::RevertAction::{self, Discard, Undo};

use super::*;

fn with_snapshot() -> (World, RevertAction) {
    let mut world = online();
    world.create_snapshot("s", "v", ReclaimPolicy::Delete);
    world.come_to_rest();
    (world, RevertAction::To("s".parse().unwrap()))
}

#[test]
fn no_crash_and_no_old_object_repeats_an_action() {
    for crash in [Crash::Never, Crash::AfterIntent, Crash::BeforeStatus] {
        let (mut world, to) = with_snapshot();
        let mut old_objects = Vec::new();
        for (number, action) in (1..).zip([to.clone(), Undo, Discard, to, Undo, Undo, Discard]) {
            world.revert_volume("v", action);
            old_objects.push(world.volumes["v"].clone());
            world.reconcile_volume("v", crash);
            world.come_to_rest();
            let (state, id) = (world.control.state.volumes().clone(), volume(&world).volume_id.clone());
            for old in &old_objects {
                world.volumes.insert("v".to_owned(), old.clone());
                world.come_to_rest();
                let status = volume(&world);
                assert_eq!((world.control.state.volumes(), &status.volume_id), (&state, &id));
                assert_eq!(status.revert.as_ref().unwrap().number, number);
                assert_eq!(condition(&status.conditions, "Synced").0, "True");
                let is_ignored = status.conditions.iter().any(|it| it.reason == "RevertIgnored");
                assert_eq!(is_ignored, Some(old) != old_objects.last());
            }
        }
    }
}

#[test]
fn a_revert_waits_until_the_hosts_are_cut_off() {
    let (mut world, to) = with_snapshot();
    world.change_volume("v", |spec| spec.allowed_hosts = vec!["*".to_owned()]);
    world.come_to_rest();
    world.change_volume("v", |spec| spec.allowed_hosts.clear());
    world.revert_volume("v", to);
    world.reconcile_volume("v", Crash::Never);
    assert!(world.volumes["v"].awaits_revert());
    assert_eq!(condition(&volume(&world).conditions, "Synced").1, "NotPossibleNow");
    world.come_to_rest();
    assert!(!world.volumes["v"].awaits_revert() && !volume(&world).blank);
    assert_eq!(world.events["v"].iter().filter(|event| event.reason == "Reverted").count(), 1);
}

#[test]
fn a_control_plane_that_has_forgotten_an_undo_does_not_get_the_object() {
    let (mut world, to) = with_snapshot();
    world.revert_volume("v", to);
    world.come_to_rest();
    let copy = world.control.clone();
    for action in [Undo, Discard] {
        world.revert_volume("v", action);
        world.come_to_rest();
    }
    let id = volume(&world).volume_id.clone();
    world.control = copy;
    world.reconcile_volume("v", Crash::Never);
    let status = volume(&world);
    assert_eq!((&status.volume_id, status.revert.as_ref().unwrap().number), (&id, 3));
    assert_eq!(condition(&status.conditions, "Synced").1, "RevertUnknown");
    assert_ne!(condition(&status.conditions, "Ready").0, "True");
}
