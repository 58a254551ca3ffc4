//! Replicas on a node that is judged to be down.

use basalt_desired::MirrorPhase;
use basalt_ids::ReplicaId;

use crate::replica::Fault;
use crate::rig::{SECOND, serving};

#[test]
fn a_takeover_does_not_wait_for_a_node_that_is_down() {
    serving(async |rig| {
        rig.write(0..1, 1).await;
        rig.replica(3).fault = Some(Fault::Silent);
        rig.down.set(Some(ReplicaId(3)));
        assert!(rig.time(rig.take_over()).await < SECOND / 2);
        assert_eq!((rig.read(0..1).await.unwrap(), rig.members()), (vec![1], vec![1, 2]));
    });
}

#[test]
fn a_verdict_shortens_no_wait_for_another_node() {
    serving(async |rig| {
        rig.replica(3).fault = Some(Fault::Silent);
        rig.down.set(Some(ReplicaId(3)));
        rig.dial_wait.set((SECOND, false));
        assert!(rig.time(rig.take_over()).await < 2 * SECOND);
        assert_eq!(rig.members(), [1, 2]);
    });
}

#[test]
fn a_takeover_waits_for_a_slow_node_in_spite_of_a_verdict() {
    serving(async |rig| {
        rig.drop_member(2).await;
        rig.down.set(Some(ReplicaId(3)));
        rig.slow.set(Some(ReplicaId(3)));
        rig.dial_wait.set((2 * SECOND, false));
        rig.take_over().await;
        assert_eq!(rig.members(), [1, 3]);
    });
}

#[test]
fn a_pause_of_the_target_does_not_use_up_the_time_to_disprove_a_verdict() {
    serving(async |rig| {
        rig.drop_member(2).await;
        rig.down.set(Some(ReplicaId(3)));
        rig.dial_wait.set((SECOND / 20, false));
        rig.start();
        rig.sleep(SECOND / 50).await;
        rig.world.advance_to(rig.world.now() + SECOND / 3);
        rig.until(|| rig.report().phase == MirrorPhase::Serving).await;
        assert_eq!(rig.members(), [1, 3]);
    });
}

#[test]
fn a_takeover_waits_for_the_only_intact_cache_in_spite_of_a_verdict() {
    serving(async |rig| {
        rig.write(0..1, 1).await;
        (1..=2).for_each(|id| rig.replica(id).lose_power());
        rig.replica(3).fault = Some(Fault::Silent);
        rig.down.set(Some(ReplicaId(3)));
        rig.start();
        rig.sleep(20 * SECOND).await;
        assert_eq!((rig.report().phase, rig.report().awaited), (MirrorPhase::Fencing, [ReplicaId(3)].into()));
    });
}

#[test]
fn a_serving_mirror_drops_a_replica_on_a_node_that_is_down_unless_it_answers() {
    for (is_silent, members) in [(true, vec![1, 2]), (false, vec![1, 2, 3])] {
        serving(async move |rig| {
            rig.write(0..1, 1).await;
            rig.replica(3).fault = is_silent.then_some(Fault::Silent);
            rig.down.set(Some(ReplicaId(3)));
            rig.mirror.borrow().as_ref().unwrap().apply_verdicts();
            assert!(rig.time(rig.write(0..1, 2)).await < SECOND / 2);
            rig.sleep(SECOND).await;
            assert_eq!(rig.members(), members);
        });
    }
}
