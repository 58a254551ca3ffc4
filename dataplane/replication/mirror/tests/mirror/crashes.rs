//! Rot that a crash has left unverified (docs/internals/repair.md).

use std::rc::Rc;

use basalt_bdev::IoError;
use basalt_desired::{MirrorPhase, ReplicaRole};
use basalt_ids::{ReplicaId, VolumeId};
use basalt_mirror::Scrubber;
use basalt_replica_wire::Scrubbed;

use crate::checksums::{PAGE, enable, rot_unseen};
use crate::replica::Fault;
use crate::rig::{REGION, Rig, SECOND, serving};

/// Leaves replicas 1 and 2 with ones in two regions. The first is `dirty` from a write to its block 0.
async fn two_replicas(rig: &Rig, dirty: bool) {
    rig.drop_member(3).await;
    rig.order(|order| order.write_through = true);
    rig.write(0..2 * REGION, 1).await;
    rig.settle().await;
    if dirty {
        rig.write(0..1, 1).await;
    }
}

/// Starts a mirror after a crash of all nodes, of which the `late` ones miss the takeover.
async fn restart(rig: &Rc<Rig>, late: &[usize]) -> Scrubber {
    late.iter().for_each(|id| rig.replica(*id).fault = Some(Fault::Dead));
    rig.start();
    let scrubber = enable(rig);
    rig.until(|| rig.report().phase == MirrorPhase::Serving).await;
    late.iter().for_each(|id| rig.replica(*id).fault = None);
    rig.sleep(SECOND / 10).await;
    scrubber
}

async fn scrub(scrubber: &Scrubber) -> Scrubbed {
    scrubber.scrub(0..2 * REGION * PAGE).await.expect("the mirror serves")
}

#[test]
fn a_replica_that_is_alone_for_a_moment_neither_serves_nor_adopts_its_rot() {
    for dirty in [false, true] {
        serving(async move |rig| {
            two_replicas(&rig, dirty).await;
            [5, 6].into_iter().for_each(|lba| rot_unseen(&rig, 1, lba, 9));
            let scrubber = restart(&rig, &[2]).await;
            scrub(&scrubber).await;
            assert_eq!(rig.replica(1).unverified, [5, 6].into());
            assert_eq!(rig.read(5..6).await, Err(IoError::Fenced));
            // A write beside the rot makes the rebuild visit it.
            rig.write(4..5, 2).await;
            assert_eq!(rig.read(3..5).await, Ok(vec![1, 2]));
            let (read, _) = futures::future::join(rig.read(5..6), rig.rebuild(2)).await;
            assert_eq!(read, Ok(vec![1]));
            assert_eq!(scrub(&scrubber).await.conflicts, 0);
            assert_eq!(rig.read(4..7).await, Ok(vec![2, 1, 1]));
            rig.hosts[0].flush().await.unwrap();
            rig.settle().await;
        });
    }
}

#[test]
fn a_rebuild_reports_that_it_waits_for_a_witness() {
    serving(async move |rig| {
        two_replicas(&rig, false).await;
        rot_unseen(&rig, 1, 5, 9);
        restart(&rig, &[2]).await;
        rig.set_role(3, ReplicaRole::Rebuilding);
        rig.sleep(5 * SECOND).await;
        let failure = rig.report().failures.get(&ReplicaId(3)).cloned();
        assert!(failure.as_ref().is_some_and(|it| it.contains("another replica")), "{failure:?}");
        rig.rebuild(2).await;
        rig.until(|| rig.members().contains(&3)).await;
        assert_eq!((rig.replica(3).blocks[&5], rig.report().failures.len()), (1, 0));
    });
}

#[test]
fn a_witness_keeps_its_vote_through_further_takeovers() {
    for pause in [SECOND / 10, 60 * SECOND] {
        serving(async move |rig| {
            two_replicas(&rig, true).await;
            rot_unseen(&rig, 1, 5, 9);
            for _ in 0..3 {
                let scrubber = restart(&rig, &[2]).await;
                rig.write(REGION..REGION + 1, 2).await;
                rig.sleep(pause).await;
                if pause > SECOND {
                    scrub(&scrubber).await;
                    assert_eq!(rig.read(5..6).await, Err(IoError::Fenced));
                }
                rig.replica(1).restarted = true;
            }
            rig.replica(2).lose_power();
            rig.rebuild(2).await;
            assert_eq!(rig.read(5..6).await, Ok(vec![1]));
            assert_eq!(rig.read(REGION..REGION + 1).await, Ok(vec![2]));
        });
    }
}

#[test]
fn a_witness_has_no_vote_on_a_write_between_two_takeovers() {
    // One region is dirty from the crash, and the other is clean.
    for lba in [5, REGION + 5] {
        serving(async move |rig| {
            two_replicas(&rig, true).await;
            restart(&rig, &[2]).await;
            rig.write(lba..lba + 1, 2).await;
            rot_unseen(&rig, 1, lba, 2);
            restart(&rig, &[2]).await;
            rig.rebuild(2).await;
            assert_eq!([1, 2].map(|id| rig.replica(id).blocks[&lba]), [2; 2]);
        });
    }
}

#[test]
fn different_rot_on_both_replicas_is_a_media_error_until_it_is_overwritten() {
    for late in [&[][..], &[2]] {
        serving(async move |rig| {
            two_replicas(&rig, false).await;
            rot_unseen(&rig, 1, 5, 8);
            rot_unseen(&rig, 2, 5, 9);
            let scrubber = restart(&rig, late).await;
            scrub(&scrubber).await;
            rig.write(4..5, 2).await;
            if !late.is_empty() {
                rig.rebuild(2).await;
            }
            assert_eq!(rig.read(5..6).await, Err(IoError::Medium));
            assert_eq!(scrub(&scrubber).await, Scrubbed { conflicts: 1, ..Scrubbed::default() });
            assert_eq!([1, 2].map(|id| rig.replica(id).blocks[&5]), [8, 9]);
            assert_eq!(rig.read(6..7).await, Ok(vec![1]));
            rig.write(5..6, 3).await;
            assert_eq!(rig.read(5..6).await, Ok(vec![3]));
            assert_eq!(scrub(&scrubber).await.conflicts, 0);
        });
    }
}

#[test]
fn rot_does_not_win_against_the_checksum_of_a_bad_copy() {
    serving(async |rig| {
        two_replicas(&rig, false).await;
        rot_unseen(&rig, 1, 5, 9);
        rig.replica(2).unreadable = [5].into();
        let scrubber = restart(&rig, &[]).await;
        assert_eq!(rig.read(5..6).await, Err(IoError::Medium));
        assert_eq!(scrub(&scrubber).await.conflicts, 1);
    });
}

#[test]
fn a_verified_copy_wins_against_two_unverified_ones_unless_its_cache_may_have_failed() {
    for (is_cached, byte) in [(false, 1), (true, 9)] {
        serving(async move |rig| {
            rig.write(0..8, 1).await;
            rig.settle().await;
            if is_cached {
                rig.write(5..6, 9).await;
                (1..=2).for_each(|id| rig.replica(id).restarted = true);
                rig.replica(3).forget_failed_flush();
            }
            (1..=2).for_each(|id| rot_unseen(&rig, id, 5, 9));
            let scrubber = restart(&rig, &[]).await;
            assert_eq!(rig.read(5..6).await, Ok(vec![byte]));
            scrub(&scrubber).await;
            assert_eq!([1, 2, 3].map(|id| rig.replica(id).blocks[&5]), [byte; 3]);
        });
    }
}

#[test]
fn a_recent_write_is_served_once_the_other_replica_confirms_it_or_is_given_up() {
    let ends: [fn(&Rig); 2] = [
        |rig| rig.set_role(2, ReplicaRole::Rebuilding),
        |rig| rig.order(|order| order.replicas.retain(|replica| replica.id != ReplicaId(2))),
    ];
    for end in ends {
        serving(async move |rig| {
            two_replicas(&rig, true).await;
            rig.order(|order| order.replicas.truncate(2));
            (1..=2).for_each(|id| rot_unseen(&rig, id, 0, 1));
            let scrubber = restart(&rig, &[2]).await;
            assert_eq!(rig.read(0..1).await, Err(IoError::Fenced));
            // Replica 3 was removed before the crash, and now stands for a replacement.
            rig.order(|order| {
                let mut new = order.replicas[1].clone();
                (new.id, new.slot, new.role) = (ReplicaId(3), 3, ReplicaRole::Rebuilding);
                order.replicas.push(new);
            });
            rig.sleep(60 * SECOND).await;
            assert_eq!(rig.read(0..1).await, Err(IoError::Fenced), "replica 2 may still return");
            end(&rig);
            assert_eq!(rig.read(0..1).await, Ok(vec![1]));
            rig.sleep(SECOND).await;
            scrub(&scrubber).await;
            assert!(rig.replica(1).unverified.is_empty());
        });
    }
}

#[test]
fn a_late_replica_has_no_vote_on_writes_that_it_may_lack() {
    // It has lost its cache, or it had left before the write.
    for has_left in [false, true] {
        serving(async move |rig| {
            two_replicas(&rig, false).await;
            rig.order(|order| order.write_through = false);
            if has_left {
                rig.drop_member(2).await;
            }
            rig.write(5..6, 2).await;
            rot_unseen(&rig, 1, 5, 2);
            if !has_left {
                rig.replica(2).lose_power();
            }
            restart(&rig, &[2]).await;
            rig.rebuild(2).await;
            assert_eq!([1, 2].map(|id| rig.replica(id).blocks[&5]), [2; 2]);
        });
    }
}

#[test]
fn a_replica_that_has_rejoined_with_rot_waits_for_the_one_that_left_next() {
    serving(async |rig| {
        two_replicas(&rig, false).await;
        enable(&rig);
        rig.drop_member(2).await;
        rot_unseen(&rig, 2, 5, 9);
        rig.rebuild(2).await;
        rig.drop_member(1).await;
        assert_eq!(rig.read(5..6).await, Err(IoError::Fenced));
        rig.rebuild(1).await;
        assert_eq!(rig.read(5..6).await, Ok(vec![1]));
    });
}

#[test]
fn data_without_a_checksum_is_served_but_not_adopted_while_a_replica_is_away() {
    serving(async |rig| {
        two_replicas(&rig, false).await;
        rot_unseen(&rig, 1, 5, 1);
        rig.replica(1).without_checksum = [5].into();
        let scrubber = restart(&rig, &[2]).await;
        assert_eq!(rig.read(5..6).await, Ok(vec![1]));
        scrub(&scrubber).await;
        assert_eq!(rig.replica(1).unverified, [5].into());
    });
}

#[test]
fn a_snapshot_waits_until_rot_can_be_compared() {
    serving(async |rig| {
        two_replicas(&rig, false).await;
        rot_unseen(&rig, 1, 5, 9);
        restart(&rig, &[2]).await;
        let id = VolumeId::from_bytes([7; 16]);
        rig.order(|order| order.snapshots_to_take = vec![id]);
        rig.sleep(30 * SECOND).await;
        assert!(rig.report().snapshots.is_empty());
        rig.rebuild(2).await;
        rig.until(|| !rig.report().snapshots.is_empty()).await;
        assert_eq!(rig.replica(2).snapshots[&id][&5], 1);
    });
}
