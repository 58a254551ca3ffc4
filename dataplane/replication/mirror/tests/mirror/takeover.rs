//! Starts of mirrors after clean and unclean ends.

use basalt_bdev::IoError;
use basalt_desired::MirrorPhase;
use basalt_ids::{ReplicaId, SetVersion};

use crate::replica::{Fault, State};
use crate::rig::{SECOND, run, serving};

#[test]
fn a_stop_leaves_neither_marks_nor_leases() {
    serving(async |rig| {
        rig.write(0..1, 1).await;
        let write = rig.begin_write(1, 0..1, 2);
        rig.sleep(SECOND / 20_000).await;
        assert!(rig.time(rig.mirror.take().unwrap().stop()).await < SECOND / 100);
        assert_eq!((write.await, rig.read(0..1).await), (Ok(()), Err(IoError::Fenced)));
        assert!((1..=3).all(|id| !rig.replica(id).leased));
        rig.settle().await;
        rig.take_over().await;
        rig.write(0..1, 3).await;
        rig.replica(2).fault = Some(Fault::Silent);
        assert!(rig.time(rig.mirror.take().unwrap().stop()).await < SECOND / 2);
    });
}

#[test]
fn a_replica_is_not_dropped_for_the_time_that_its_dial_is_queued_on_this_node() {
    for (is_queued, members) in [(true, vec![1, 2, 3]), (false, vec![1])] {
        serving(async move |rig| {
            rig.write(0..1, 1).await;
            rig.dial_wait.set((12 * SECOND, is_queued));
            rig.take_over().await;
            assert_eq!(rig.members(), members);
        });
    }
}

#[test]
fn a_takeover_waits_for_a_slow_node_and_for_no_other() {
    serving(async |rig| {
        rig.slow.set(Some(ReplicaId(2)));
        rig.replica(3).fault = Some(Fault::Silent);
        rig.dial_wait.set((12 * SECOND, false));
        assert!(rig.time(rig.take_over()).await < 14 * SECOND);
        assert_eq!(rig.members(), [1, 2]);
    });
}

#[test]
fn a_new_volume_keeps_replicas_whose_dials_take_longer_than_the_deadline() {
    run(async |rig| {
        rig.dial_wait.set((4 * SECOND, false));
        assert!(rig.time(rig.take_over()).await < 5 * SECOND);
        assert_eq!((rig.members(), rig.report().failures.len()), (vec![1, 2, 3], 0));
    });
}

#[test]
fn a_lost_dial_is_repeated_after_one_deadline() {
    run(async |rig| {
        rig.dial_wait.set((100 * SECOND, false));
        rig.start();
        rig.sleep(SECOND).await;
        rig.dial_wait.take();
        rig.sleep(5 * SECOND / 2).await;
        assert_eq!((rig.report().phase, rig.members()), (MirrorPhase::Serving, vec![1, 2, 3]));
    });
}

#[test]
fn a_torn_fan_out_is_made_equal_before_it_is_read() {
    serving(async |rig| {
        rig.write(0..200, 1).await;
        rig.replica(2).fault = Some(Fault::HungDisk);
        let torn = [100, 190, 300].map(|lba| rig.begin_write(1, lba..lba + 1, 2));
        rig.sleep(SECOND / 10).await;
        rig.take_over().await;
        rig.replica(2).fault = None;
        assert_eq!(rig.read(300..301).await.unwrap(), [2]);
        assert!((1..=3).all(|id| rig.replica(id).durable[&300] == 2));
        rig.settle().await;
        assert_eq!(futures::future::join_all(torn).await, [Err(IoError::Fenced); 3]);
        assert_eq!(rig.members(), [1, 2, 3]);
    });
}

#[test]
fn a_dead_member_is_not_waited_for_and_a_silent_one_until_its_deadline() {
    serving(async |rig| {
        rig.replica(3).fault = Some(Fault::Dead);
        assert!(rig.time(rig.take_over()).await < SECOND / 4);
        rig.replica(2).fault = Some(Fault::Silent);
        assert!((3 * SECOND..4 * SECOND).contains(&rig.time(rig.take_over()).await));
        assert_eq!(rig.members(), [1]);
    });
}

#[test]
fn members_that_lost_their_cache_wait_for_an_intact_one() {
    serving(async |rig| {
        rig.write(0..1, 1).await;
        (1..=2).for_each(|id| rig.replica(id).lose_power());
        rig.replica(3).fault = Some(Fault::Dead);
        // The order says nothing about writes of the past.
        rig.mirror.take();
        rig.order(|order| order.write_through = true);
        rig.start();
        rig.sleep(200 * SECOND).await;
        assert_eq!((rig.report().phase, rig.report().awaited), (MirrorPhase::Fencing, [ReplicaId(3)].into()));
        rig.replica(3).fault = None;
        rig.until(|| rig.report().phase == MirrorPhase::Serving).await;
        assert_eq!((rig.read(0..1).await.unwrap(), rig.members()), (vec![1], vec![3]));
    });
}

#[test]
fn a_volume_that_is_written_through_waits_for_nobody() {
    serving(async |rig| {
        rig.order(|order| order.write_through = true);
        rig.write(0..1, 1).await;
        (1..=2).for_each(|id| rig.replica(id).lose_power());
        rig.replica(3).fault = Some(Fault::Dead);
        assert!(rig.time(rig.take_over()).await < SECOND);
        assert_eq!((rig.read(0..1).await.unwrap(), rig.members()), (vec![1], vec![1, 2]));
    });
}

#[test]
fn a_member_that_has_forgotten_its_failed_flush_overwrites_no_other() {
    for (all_restart, members) in [(false, vec![2, 3]), (true, vec![1, 2, 3])] {
        serving(async move |rig| {
            rig.write(0..1, 1).await;
            rig.replica(1).forget_failed_flush();
            (2..=3).for_each(|id| rig.replica(id).restarted = all_restart);
            rig.take_over().await;
            assert_eq!((rig.read(0..1).await.unwrap(), rig.members()), (vec![1], members));
        });
    }
}

#[test]
fn all_members_stay_after_a_power_loss_of_all() {
    for damaged in [false, true] {
        serving(async move |rig| {
            rig.write(0..4, 1).await;
            rig.hosts[0].flush().await.unwrap();
            rig.write(2..6, 2).await;
            rig.replica(2).durable.extend([(2, 2), (5, 2)]);
            for mut replica in (1..=3).map(|id| rig.replica(id)) {
                replica.lose_power();
                replica.damaged = replica.record.take_if(|_| damaged).is_some();
            }
            rig.replica(1).unreadable.insert(0);
            rig.take_over().await;
            rig.settle().await;
            assert_eq!((rig.read(0..2).await.unwrap(), rig.members().len()), (vec![1, 1], 3));
        });
    }
}

#[test]
fn a_blank_or_damaged_member_is_dropped() {
    serving(async |rig| {
        rig.write(0..1, 1).await;
        for damaged in [false, true] {
            rig.settle().await;
            *rig.replica(1) = State { damaged, ..State::default() };
            rig.take_over().await;
            assert_eq!((rig.read(0..1).await.unwrap(), rig.rebuild(1).await), (vec![1], 1));
        }
    });
}

#[test]
fn an_outdated_order_is_never_served() {
    serving(async |rig| {
        rig.replica(2).record.as_mut().unwrap().set_version = SetVersion(2);
        rig.start();
        rig.sleep(15 * SECOND).await;
        assert_eq!((rig.report().phase, rig.report().failures.len()), (MirrorPhase::Fencing, 1));
        rig.replica(2).session.as_mut().unwrap().epoch.counter += 1;
        rig.until(|| rig.report().phase == MirrorPhase::NeedsEpoch).await;
    });
}
