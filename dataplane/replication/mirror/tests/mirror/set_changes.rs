//! Leases, deadlines, drops and joins.

use basalt_bdev::IoError;
use basalt_desired::{MirrorPhase, ReplicaRole};
use basalt_ids::{ReplicaId, SetVersion};

use crate::replica::Fault;
use crate::rig::{Rig, SECOND, serving};

#[test]
fn a_write_waits_until_the_drop_is_committed_and_stored() {
    serving(async |rig| {
        rig.set_control(false);
        rig.write(0..1, 1).await;
        rig.replica(3).fault = Some(Fault::FailingWrites);
        let write = rig.begin_write(1, 0..1, 2);
        rig.sleep(SECOND).await;
        assert!(!write.is_done() && rig.report().failures.contains_key(&ReplicaId(3)));
        rig.replica(2).fault = Some(Fault::HungCalls);
        rig.set_control(true);
        rig.sleep(SECOND / 2).await;
        assert!(!write.is_done() && rig.members() == [1, 2]);
        rig.replica(2).fault = None;
        assert_eq!((write.await, rig.report().stored_version), (Ok(()), SetVersion(2)));
    });
}

#[test]
fn a_hung_local_member_is_dropped_at_its_deadline() {
    serving(async |rig| {
        rig.write(0..1, 1).await;
        rig.replica(1).fault = Some(Fault::HungDisk);
        let write = rig.begin_write(1, 1..2, 2);
        let waited = rig.time(async { assert_eq!(rig.read(0..1).await.unwrap(), [1]) }).await;
        assert!((3 * SECOND..4 * SECOND).contains(&waited), "{waited:?}");
        assert_eq!((write.await, rig.members()), (Ok(()), vec![2, 3]));
    });
}

#[test]
fn no_member_is_blamed_if_all_are_slow_or_the_target_was_paused() {
    serving(async |rig| {
        (1..=3).for_each(|id| rig.replica(id).fault = Some(Fault::HungDisk));
        let write = rig.begin_write(1, 0..1, 1);
        rig.sleep(10 * SECOND).await;
        (1..=3).for_each(|id| rig.replica(id).fault = (id == 3).then_some(Fault::Silent));
        rig.sleep(SECOND).await;
        rig.world.advance_to(rig.world.now() + 60 * SECOND);
        rig.handles[0].yield_now().await;
        rig.sleep(SECOND / 10).await;
        rig.replica(3).fault = None;
        assert!(matches!(write.await, Ok(()) | Err(IoError::Fenced)));
        rig.write(0..1, 2).await;
        assert_eq!(rig.stats().member_failures, 0);
    });
}

#[test]
fn a_late_replica_on_a_slow_node_is_dropped_only_for_a_request_or_at_the_limit() {
    for (has_request, seconds) in [(true, 3..5), (false, 33..38)] {
        serving(async move |rig| {
            rig.slow.set(Some(ReplicaId(3)));
            rig.replica(3).fault = Some(Fault::HungCalls);
            let _write = has_request.then(|| rig.begin_write(1, 0..1, 1));
            let waited = rig.time(rig.until(|| rig.members() == [1, 2])).await;
            assert!(seconds.contains(&waited.as_secs()), "{waited:?}");
        });
    }
}

#[test]
fn reads_that_are_slow_on_all_members_drop_none() {
    serving(async |rig| {
        (1..=3).for_each(|id| rig.replica(id).fault = Some(Fault::HungDisk));
        let reads = futures::future::join_all((0..40).map(|lba| rig.read(lba..lba + 1)));
        assert!(rig.handles[0].timeout(10 * SECOND, reads).await.is_none());
        assert_eq!(rig.members(), [1, 2, 3]);
    });
}

#[test]
fn nothing_begins_or_completes_without_a_lease() {
    serving(async |rig| {
        rig.set_control(false);
        rig.write(0..1, 1).await;
        rig.replica(1).fault = Some(Fault::HungDisk);
        rig.replica(2).fault = Some(Fault::HungCalls);
        let early = rig.begin_write(1, 0..1, 2);
        rig.sleep(3 * SECOND / 2).await;
        rig.replica(1).fault = None;
        assert_eq!(rig.read(1..2).await, Err(IoError::Fenced));
        assert_eq!((early.await, rig.replica(1).reads), (Err(IoError::Fenced), 0));
    });
}

#[test]
fn acknowledged_writes_are_durable_before_a_drop_is_asked_for() {
    for is_planned in [false, true] {
        serving(async move |rig| {
            rig.set_control(false);
            rig.write(0..1, 1).await;
            match is_planned {
                true => rig.set_role(3, ReplicaRole::Leaving),
                false => rig.replica(3).fault = Some(Fault::Dead),
            }
            rig.until(|| rig.report().request.is_some()).await;
            assert_eq!(rig.replica(2).durable.get(&0), Some(&1));
            if is_planned {
                rig.write(0..1, 2).await;
                assert_eq!(rig.replica(2).durable.get(&0), Some(&2), "the drop may commit at any time");
            }
        });
    }
}

#[test]
fn the_last_member_is_never_dropped() {
    serving(async |rig| {
        rig.drop_member(2).await;
        rig.drop_member(3).await;
        rig.replica(1).fault = Some(Fault::Full);
        assert_eq!(rig.persist(0..1, 1).await, Err(IoError::CapacityExceeded));
        rig.replica(1).fault = Some(Fault::FailingWrites);
        assert_eq!(rig.begin_write(0, 0..1, 1).await, Err(IoError::Medium));
        assert_eq!(rig.read(0..1).await.unwrap(), [0]);
        assert_eq!(rig.hosts[0].flush().await, Err(IoError::Fenced));
        assert_eq!((rig.report().phase, rig.members()), (MirrorPhase::NeedsEpoch, vec![1]));
    });
}

/// Leaves replica 1 as the only member, with failing writes. Replica 3 has asked to join, and the control
/// plane is down.
async fn fail_last_member_during_a_join(rig: &Rig) {
    rig.drop_member(2).await;
    rig.drop_member(3).await;
    rig.write(0..1, 1).await;
    rig.set_control(false);
    rig.set_role(3, ReplicaRole::Rebuilding);
    rig.until(|| rig.report().request.is_some()).await;
    rig.replica(1).fault = Some(Fault::FailingWrites);
}

#[test]
fn a_write_that_fails_on_the_last_member_is_undone_on_a_joining_one() {
    serving(async |rig| {
        fail_last_member_during_a_join(&rig).await;
        assert_eq!(rig.begin_write(0, 0..1, 2).await, Err(IoError::Fenced));
        assert_eq!(rig.replica(3).blocks[&0], 1);
        rig.set_control(true);
        rig.write(0..1, 3).await;
        assert_eq!(rig.members(), [3]);
    });
}

#[test]
fn a_read_that_fails_on_the_last_member_succeeds_once_another_has_joined() {
    serving(async |rig| {
        fail_last_member_during_a_join(&rig).await;
        rig.replica(1).fault = None;
        rig.replica(1).unreadable.insert(0);
        let commit = async {
            rig.sleep(SECOND).await;
            rig.set_control(true);
        };
        assert_eq!(futures::future::join(rig.read(0..1), commit).await.0, Ok(vec![1]));
    });
}

#[test]
fn a_write_that_fails_on_the_last_member_succeeds_once_another_has_joined() {
    serving(async |rig| {
        fail_last_member_during_a_join(&rig).await;
        let write = rig.begin_write(0, 0..1, 2);
        rig.sleep(SECOND).await;
        rig.set_control(true);
        assert_eq!((write.await, rig.members(), rig.replica(3).blocks[&0]), (Ok(()), vec![3], 2));
    });
}

#[test]
fn a_replica_counts_while_its_join_may_commit() {
    serving(async |rig| {
        rig.drop_member(3).await;
        rig.set_control(false);
        rig.set_role(3, ReplicaRole::Rebuilding);
        rig.until(|| rig.report().request.is_some()).await;
        rig.write(0..1, 1).await;
        rig.replica(3).fault = Some(Fault::Dead);
        let write = rig.begin_write(0, 0..1, 2);
        rig.sleep(SECOND).await;
        assert!(!write.is_done());
        rig.set_control(true);
        assert_eq!(
            (write.await, rig.members(), rig.report().stored_version),
            (Ok(()), vec![1, 2], SetVersion(3))
        );
    });
}

#[test]
fn a_leaving_member_is_dropped_unless_it_is_the_targets() {
    serving(async |rig| {
        rig.set_role(1, ReplicaRole::Leaving);
        rig.set_role(2, ReplicaRole::Leaving);
        rig.load(16, || rig.report().stored_version == SetVersion(2)).await;
        rig.settle().await;
        assert_eq!((rig.members(), rig.stats().member_failures), (vec![1, 3], 0));
    });
}
