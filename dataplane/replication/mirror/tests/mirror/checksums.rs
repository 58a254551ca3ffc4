//! Repairs and scrubs of volumes with checksums.

use std::cell::Cell;
use std::rc::Rc;

use basalt_bdev::{BlockCount, IoError, Lba};
use basalt_desired::{MirrorPhase, ReplicaRole};
use basalt_mirror::Scrubber;
use basalt_replica_wire::{CallError, LOST_AFTER, ScrubRecord, Scrubbed};

use crate::replica::Fault;
use crate::rig::{BLOCKS, REGION, Rig, SECOND, filled, serving};

pub(crate) const PAGE: u64 = 4096;

pub(crate) fn enable(rig: &Rig) -> Scrubber {
    (1..=3).for_each(|id| rig.replica(id).has_checksums = true);
    let mirror = rig.mirror.borrow();
    let policy = basalt_desired::VolumePolicy { checksums: true, ..Default::default() };
    mirror.as_ref().inspect(|mirror| mirror.apply_policy(&policy)).expect("a mirror runs").scrubber()
}

/// Changes a block of a replica where no checksum shows it.
pub(crate) fn rot_unseen(rig: &Rig, id: usize, lba: u64, byte: u8) {
    rig.replica(id).blocks.insert(lba, byte);
    rig.replica(id).unverified.insert(lba);
}

#[test]
fn a_read_rewrites_only_bad_pages_and_takes_them_from_a_verified_copy() {
    serving(async |rig| {
        enable(&rig);
        rig.write(0..8, 1).await;
        rig.replica(1).unreadable = [2, 5].into();
        rot_unseen(&rig, 2, 5, 9);
        let other = Rc::clone(&rig);
        let read = rig.handles[1]
            .spawn(async move { other.hosts[1].read(Lba(0), BlockCount(8), filled([0; 8])).await });
        assert!(read.await.unwrap().iter().all(|byte| *byte == 1));
        assert_eq!([1, 2, 3].map(|id| rig.replica(id).written), [10, 9, 8]);
        assert_eq!(rig.replica(1).announced, [2, 5]);
        rig.settle().await;
    });
}

#[test]
fn a_verified_copy_wins_a_resync_but_not_against_an_intact_cache() {
    for (loses_power, byte) in [(false, 1), (true, 9)] {
        serving(async move |rig| {
            rig.drop_member(3).await;
            rig.write(0..8, 1).await;
            rot_unseen(&rig, 1, 5, 9);
            if loses_power {
                rig.replica(2).lose_power();
            }
            rig.start();
            enable(&rig);
            rig.until(|| rig.report().phase == MirrorPhase::Serving).await;
            assert_eq!(rig.read(5..6).await, Ok(vec![byte]));
            rig.settle().await;
        });
    }
}

#[test]
fn unverified_data_of_a_clean_region_is_not_served_without_a_comparison() {
    for all_crashed in [false, true] {
        serving(async move |rig| {
            rig.write(0..2 * REGION, 1).await;
            rig.settle().await;
            for (id, byte) in [(1, 9), (2, 1), (3, 1)].into_iter().filter(|(id, _)| all_crashed || *id == 1) {
                rot_unseen(&rig, id, 5, byte);
            }
            rig.start();
            let scrubber = enable(&rig);
            rig.sleep(SECOND).await;
            let readers = async |lba| {
                (1..=3).for_each(|id| rig.replica(id).reads = 0);
                assert_eq!(rig.read(lba..lba + 1).await, Ok(vec![1]));
                [1, 2, 3].map(|id| rig.replica(id).reads)
            };
            assert_eq!(readers(5).await, if all_crashed { [1, 1, 1] } else { [0, 1, 0] });
            assert_eq!(readers(REGION).await, [1, 0, 0]);
            scrubber.scrub(0..8 * PAGE).await.unwrap();
            rig.sleep(11 * SECOND).await;
            assert_eq!(readers(5).await, [1, 0, 0]);
        });
    }
}

#[test]
fn only_a_write_that_waits_for_its_mark_is_announced_and_it_needs_no_answer() {
    serving(async |rig| {
        enable(&rig);
        rig.replica(2).fails_hints = true;
        for lba in [3, 4, REGION] {
            rig.replica(3).fault = (lba == REGION).then_some(Fault::SlowScrubs);
            assert!(rig.time(rig.write(lba..lba + 1, 1)).await < SECOND / 100);
        }
        rig.settle().await;
        assert_eq!(rig.replica(1).hints, [3 * PAGE, REGION * PAGE]);
        assert_eq!(rig.stats().member_failures, 0);
    });
}

#[test]
fn a_rebuild_takes_the_verified_copy() {
    serving(async |rig| {
        enable(&rig);
        rig.drop_member(3).await;
        rig.write(0..8, 1).await;
        rot_unseen(&rig, 1, 5, 9);
        rig.rebuild(3).await;
        assert_eq!([1, 2, 3].map(|id| rig.replica(id).blocks[&5]), [1; 3]);
    });
}

#[test]
fn a_rebuild_poisons_only_pages_that_stay_bad_and_that_the_replica_lacks() {
    serving(async |rig| {
        let scrubber = enable(&rig);
        rig.write(0..4, 1).await;
        rig.drop_member(2).await;
        rig.drop_member(3).await;
        rig.write(0..4, 2).await;
        rig.write(0..1, 1).await;
        rig.replica(1).unreadable = [0, 1, 2].into();
        rig.set_role(2, ReplicaRole::Rebuilding);
        rig.sleep(LOST_AFTER - SECOND).await;
        assert!(rig.members() == [1] && rig.replica(2).unreadable.is_empty());
        rig.replica(1).unreadable.remove(&2);
        rig.until(|| rig.members() == [1, 2]).await;
        assert_eq!(rig.replica(2).unreadable, [1].into());
        assert_eq!(scrubber.scrub(0..4 * PAGE).await, Ok(Scrubbed { repaired: 1, conflicts: 0, lost: 1 }));
        assert_eq!(rig.read(1..2).await, Err(IoError::Medium));
        rig.write(1..2, 3).await;
        assert_eq!(rig.read(0..4).await, Ok(vec![1, 3, 2, 2]));
        rig.settle().await;
    });
}

#[test]
fn a_resync_ends_despite_a_lost_page_and_no_scrub_runs_before() {
    serving(async |rig| {
        rig.write(0..4, 1).await;
        (1..=3).for_each(|id| rig.replica(id).unreadable = [1].into());
        rig.take_over().await;
        let scrubber = enable(&rig);
        assert_eq!(scrubber.scrub(0..4 * PAGE).await, Err(CallError::NotReady));
        rig.settle().await;
        assert_eq!(scrubber.scrub(0..4 * PAGE).await, Ok(Scrubbed { lost: 1, ..Scrubbed::default() }));
    });
}

#[test]
fn a_scrub_repairs_adopts_and_leaves_conflicts_alone() {
    serving(async |rig| {
        let scrubber = enable(&rig);
        rig.write(0..64, 1).await;
        rig.settle().await;
        let marks = rig.replica(1).marks;
        rig.replica(3).unreadable = [1].into();
        for (id, lba, byte) in [(1, 2, 9), (1, 3, 7), (2, 3, 8), (3, 3, 9), (2, 40, 1)] {
            rot_unseen(&rig, id, lba, byte);
        }
        assert_eq!(scrubber.suspects(0).await.unwrap().ranges, [PAGE..4 * PAGE, 40 * PAGE..41 * PAGE]);
        let mapped = scrubber.mapped(0).await.unwrap();
        assert_eq!(scrubber.mapped(mapped.next).await.unwrap().next, BLOCKS * PAGE);
        for repaired in [2, 0] {
            let scrubbed = scrubber.scrub(mapped.ranges[0].clone()).await;
            assert_eq!(scrubbed, Ok(Scrubbed { repaired, conflicts: 1, lost: 0 }));
        }
        assert_eq!(rig.replica(1).marks, marks + 1);
        assert_eq!([1, 2, 3].map(|id| rig.replica(id).blocks[&3]), [7, 8, 9]);
        assert!((1..=3).all(|id| rig.replica(id).unverified == [3].into()));
        assert!(rig.replica(3).unreadable.is_empty());
        let record = ScrubRecord { position: PAGE, ..ScrubRecord::default() };
        scrubber.store_scrub(record).await.unwrap();
        assert!((1..=3).all(|id| rig.replica(id).scrub == record));
    });
}

#[test]
fn a_scrub_beside_writes_finds_nothing() {
    serving(async |rig| {
        let (scrubber, is_over) = (enable(&rig), Cell::new(false));
        let scrubs = async {
            for _ in 0..20 {
                assert_eq!(scrubber.scrub(0..8 * PAGE).await, Ok(Scrubbed::default()));
            }
            is_over.set(true);
        };
        futures::future::join(scrubs, rig.load(8, || is_over.get())).await;
        rig.settle().await;
    });
}

#[test]
fn a_scrub_yields_to_hosts_and_speeds_up_when_they_rest() {
    serving(async |rig| {
        let scrubber = enable(&rig);
        // The hosts write elsewhere, so only its pauses can slow the scrub.
        let count_steps = async |has_load: bool| {
            let (end, mut steps) = (rig.world.now() + SECOND / 5, 0);
            let scrubs = async {
                while rig.world.now() < end {
                    assert_eq!(scrubber.scrub(1024 * PAGE..1025 * PAGE).await, Ok(Scrubbed::default()));
                    steps += 1;
                }
            };
            futures::future::join(scrubs, rig.load(8, || !has_load || rig.world.now() >= end)).await;
            steps
        };
        let (idle, busy) = (count_steps(false).await, count_steps(true).await);
        assert!((2..idle * 2 / 3).contains(&busy), "{busy} steps under load, {idle} without");
        // The pauses shrink gradually.
        count_steps(false).await;
        assert!(count_steps(false).await > idle * 3 / 4);
    });
}

#[test]
fn a_replica_that_cannot_scrub_gets_one_call_at_a_time_and_stays() {
    serving(async |rig| {
        let scrubber = enable(&rig);
        rig.replica(2).fault = Some(Fault::SlowScrubs);
        for _ in 0..20 {
            assert!(matches!(scrubber.scrub(0..PAGE).await, Err(CallError::Unreachable(_))));
        }
        assert_eq!(rig.replica(2).scrub_calls, 1);
        rig.replica(2).fault = None;
        rig.replica(2).has_checksums = false;
        rig.sleep(SECOND).await;
        assert_eq!(scrubber.scrub(0..PAGE).await, Err(CallError::NotReady));
        assert_eq!(rig.stats().member_failures, 0);
        rig.take_over().await;
        assert_eq!(scrubber.scrub(0..PAGE).await, Err(CallError::NoSession));
    });
}

#[test]
fn a_refused_announcement_does_not_stop_a_repair() {
    serving(async |rig| {
        enable(&rig);
        rig.write(0..1, 1).await;
        rig.replica(1).unreadable = [0].into();
        rig.replica(1).has_checksums = false;
        assert_eq!(rig.read(0..1).await, Ok(vec![1]));
        assert!(rig.replica(1).unreadable.is_empty());
        assert_eq!(rig.stats().member_failures, 0);
    });
}

#[test]
fn a_repair_in_a_resync_is_not_announced() {
    serving(async |rig| {
        rig.write(0..1, 1).await;
        rig.replica(2).unreadable = [0].into();
        rig.start();
        enable(&rig);
        rig.until(|| rig.replica(2).unreadable.is_empty()).await;
        assert!(rig.replica(2).announced.is_empty());
    });
}

#[test]
fn a_refused_write_is_rolled_back_from_a_replica_without_doubts() {
    serving(async |rig| {
        rig.write(5..6, 1).await;
        rig.settle().await;
        rot_unseen(&rig, 1, 5, 9);
        rig.start();
        enable(&rig);
        rig.sleep(SECOND).await;
        (1..=3).for_each(|id| rig.replica(id).fault = Some(Fault::Full));
        assert_eq!(rig.persist(4..6, 2).await, Err(IoError::CapacityExceeded));
        assert_eq!([1, 2, 3].map(|id| rig.replica(id).blocks[&5]), [1; 3]);
    });
}

#[test]
fn a_rollback_among_replicas_in_doubt_does_not_spread_rot() {
    // The first `full` replicas refuse. Block 5 is unverified on the first `unverified` ones.
    for (full, unverified, byte) in [(3, 1, 1), (3, 3, 1), (2, 1, 1), (2, 2, 2), (1, 1, 2)] {
        serving(async move |rig| {
            rig.write(5..8, 1).await;
            rig.settle().await;
            (1..=3).for_each(|id| rot_unseen(&rig, id, 7, 1));
            (2..=unverified).for_each(|id| rot_unseen(&rig, id, 5, 1));
            rot_unseen(&rig, 1, 5, 9);
            rig.start();
            enable(&rig);
            rig.sleep(SECOND).await;
            rig.require_in_sync(3);
            (1..=full).for_each(|id| rig.replica(id).fault = Some(Fault::Full));
            // The first attempt ends with a path error, and its rollback meets the doubts.
            assert_eq!(rig.begin_write(0, 4..7, 2).await, Err(IoError::Fenced));
            assert_eq!([1, 2, 3].map(|id| rig.replica(id).blocks[&5]), [byte; 3], "{full}, {unverified}");
            assert_eq!(rig.read(4..7).await, Ok(vec![0, byte, 1]));
            rig.settle().await;
            assert_eq!(rig.stats().member_failures, 0);
        });
    }
}

#[test]
fn a_rollback_does_not_spread_rot_if_a_replica_cannot_verify() {
    for failing in 1..=3 {
        serving(async move |rig| {
            rig.write(5..8, 1).await;
            rig.settle().await;
            (1..=3).for_each(|id| rot_unseen(&rig, id, 7, 1));
            rot_unseen(&rig, 1, 5, 9);
            rig.start();
            enable(&rig);
            rig.sleep(SECOND).await;
            (1..=3).for_each(|id| rig.replica(id).fault = Some(Fault::Full));
            rig.replica(failing).fails_to_verify = true;
            assert_eq!(rig.persist(4..7, 2).await, Err(IoError::CapacityExceeded));
            assert_eq!([1, 2, 3].map(|id| rig.replica(id).blocks[&5]), [1; 3], "{failing}");
        });
    }
}

#[test]
fn a_refused_write_to_a_lost_page_drops_no_replica() {
    serving(async |rig| {
        enable(&rig);
        rig.write(0..1, 1).await;
        for id in 1..=3 {
            rig.replica(id).unreadable = [1].into();
            rig.replica(id).fault = Some(Fault::Full);
        }
        assert_eq!(rig.persist(0..3, 2).await, Err(IoError::CapacityExceeded));
        rig.write(0..1, 3).await;
        assert_eq!(rig.members(), [1, 2, 3]);
        assert_eq!(rig.stats().member_failures, 0);
    });
}

#[test]
fn a_scrub_finds_a_stale_page_that_has_the_right_checksum() {
    serving(async |rig| {
        let scrubber = enable(&rig);
        rig.write(0..64, 1).await;
        rig.settle().await;
        let scrub = async || scrubber.scrub(0..64 * PAGE).await.unwrap();
        rig.replica(1).blocks.insert(41, 129);
        rig.replica(3).fails_to_verify = true;
        assert!(matches!(scrubber.scrub(0..64 * PAGE).await, Err(CallError::Failed(_))));
        rig.replica(3).fails_to_verify = false;
        assert_eq!(scrub().await, Scrubbed { repaired: 1, ..Scrubbed::default() });
        assert_eq!(rig.replica(1).blocks[&41], 1);

        rig.drop_member(3).await;
        rig.replica(1).blocks.insert(41, 129);
        assert_eq!(scrub().await, Scrubbed { conflicts: 1, ..Scrubbed::default() });
        assert_eq!([1, 2].map(|id| rig.replica(id).blocks[&41]), [129, 1]);
    });
}

#[test]
fn a_rebuild_does_not_give_a_stale_page_the_majority() {
    for stale in [1, 2] {
        serving(async move |rig| {
            let scrubber = enable(&rig);
            rig.drop_member(3).await;
            rig.write(0..8, 1).await;
            rig.replica(stale).blocks.insert(5, 129);
            rig.set_role(3, ReplicaRole::Rebuilding);
            rig.until(|| rig.members() == [1, 2, 3]).await;
            rig.sleep(SECOND).await;
            assert_eq!(scrubber.scrub(0..8 * PAGE).await.unwrap().conflicts, 1);
            assert_eq!(rig.replica(3 - stale).blocks[&5], 1);
            rig.write(5..6, 2).await;
            assert_eq!(scrubber.scrub(0..8 * PAGE).await, Ok(Scrubbed::default()));
        });
    }
}

#[test]
fn a_lost_page_is_not_replaced_by_an_older_version_with_its_checksum() {
    serving(async |rig| {
        enable(&rig);
        rig.write(0..1, 129).await;
        rig.drop_member(2).await;
        rig.drop_member(3).await;
        rig.write(0..1, 1).await;
        rig.replica(1).unreadable = [0].into();
        rig.replica(2).extent_block = Some(0);
        rig.set_role(2, ReplicaRole::Rebuilding);
        rig.sleep(LOST_AFTER).await;
        rig.until(|| rig.members() == [1, 2]).await;
        assert_eq!(rig.read(0..1).await, Err(IoError::Medium));
    });
}
