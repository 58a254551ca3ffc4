//! Counts of the writes to Kubernetes.

use super::*;

#[test]
fn an_outage_writes_nothing_to_objects_without_a_pending_change() {
    let mut world = online();
    world.create_snapshot("s", "v", ReclaimPolicy::Delete);
    attachments::attach(&mut world, "a");
    world.come_to_rest();
    for reachable in [false, true] {
        world.control.reachable = reachable;
        assert!(!world.reconcile_node("n", Crash::Never));
        assert!(!world.reconcile_volume("v", Crash::Never));
        assert!(!world.reconcile_snapshot("s", Crash::Never));
    }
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
