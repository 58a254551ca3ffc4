//! Size of the repair after a replica was away, or a mirror has ended.

use std::rc::Rc;

use basalt_desired::ReplicaRole;
use basalt_ids::ReplicaId;

use crate::replica::Fault;
use crate::rig::{Rig, SECOND, run, serving};

/// Blocks of a volume of 1 TiB, and of its chunks.
const TIB: u64 = 1 << 28;
const CHUNK: u64 = 16;
/// Number of scattered writes: more than one part of a handover holds.
const WRITES: u64 = 300;

/// Runs a test on a volume whose extent maps narrow nothing down.
fn thick(test: impl AsyncFnOnce(Rc<Rig>) + 'static) {
    run(async |rig| {
        rig.resize(TIB);
        (1..=3).for_each(|id| rig.replica(id).is_thick = true);
        rig.take_over().await;
        test(rig).await;
    });
}

async fn scatter(rig: &Rig, byte: u8) {
    for lba in (0..WRITES).map(|nth| nth * (TIB / WRITES) + 100 * u64::from(byte)) {
        rig.write(lba..lba + 1, byte).await;
    }
}

/// Rebuilds the third replica, and returns the blocks that were copied and those that it has hashed.
async fn repair(rig: &Rig) -> (u64, u64) {
    let copied = rig.rebuild(3).await;
    rig.settle().await;
    (copied, std::mem::take(&mut rig.replica(3).hashed))
}

#[test]
fn a_replica_gets_only_what_it_has_missed_or_lost_from_its_cache() {
    thick(async |rig| {
        for byte in [1, 4] {
            scatter(&rig, byte).await;
            rig.settle().await;
            scatter(&rig, byte + 1).await;
            rig.replica(3).lose_power();
            rig.drop_member(3).await;
            rig.settle().await;
            scatter(&rig, byte + 2).await;
            assert_eq!(repair(&rig).await, (2 * WRITES, 2 * WRITES * CHUNK));
        }
    });
}

#[test]
fn missed_chunks_outlive_planned_moves() {
    thick(async |rig| {
        rig.replica(1).fails_hints = true;
        rig.drop_member(3).await;
        for byte in 1..=2 {
            scatter(&rig, byte).await;
            rig.mirror.take().unwrap().stop().await;
            rig.take_over().await;
        }
        assert_eq!(repair(&rig).await, (2 * WRITES, 2 * WRITES * CHUNK));
    });
}

#[test]
fn a_mirror_that_is_fenced_by_surprise_hands_its_unflushed_chunks_over() {
    thick(async |rig| {
        scatter(&rig, 1).await;
        rig.replica(1).session.as_mut().unwrap().epoch.counter += 1;
        rig.begin_write(0, 0..1, 2).await.unwrap_err();
        rig.sleep(SECOND).await;
        rig.take_over().await;
        rig.settle().await;
        assert_eq!(rig.replica(3).hashed, (WRITES + 1) * CHUNK);
    });
}

#[test]
fn a_resync_after_a_crash_moves_only_the_pages_that_differ() {
    serving(async |rig| {
        rig.write(0..200, 1).await;
        rig.mirror.take();
        rig.sleep(SECOND).await;
        (1..=3).for_each(|id| rig.replica(id).handover.clear());
        rig.replica(2).blocks.insert(77, 9);
        rig.take_over().await;
        rig.settle().await;
        let replica = rig.replica(3);
        assert_eq!((replica.hashed, replica.reads), (200, 1));
    });
}

#[test]
fn a_replica_that_cannot_read_a_missed_chunk_gets_all_of_it() {
    thick(async |rig| {
        rig.drop_member(3).await;
        rig.write(0..1, 1).await;
        rig.replica(3).unreadable.insert(5);
        assert_eq!(repair(&rig).await, (CHUNK, 0));
    });
}

#[test]
fn neither_the_cause_of_a_drop_nor_a_slow_dial_is_a_failure_of_the_rebuild() {
    serving(async |rig| {
        for _ in 0..2 {
            rig.drop_member(3).await;
            rig.sleep(2 * SECOND).await;
            assert_eq!(rig.report().failures.len(), 1);
            rig.dial_wait.set((8 * SECOND, false));
            rig.set_role(3, ReplicaRole::Rebuilding);
            rig.sleep(7 * SECOND).await;
            assert!(rig.report().failures.is_empty());
            rig.until(|| rig.members() == [1, 2, 3]).await;
        }
    });
}

#[test]
fn a_replica_is_reported_as_up_to_date_until_it_misses_a_write() {
    serving(async |rig| {
        rig.replica(3).fault = Some(Fault::Dead);
        rig.until(|| rig.members() == [1, 2]).await;
        assert_eq!(rig.report().rebuilds, [(ReplicaId(3), 100)].into());
        rig.write(0..1, 1).await;
        assert!(rig.report().rebuilds.is_empty());
        rig.settle().await;
        assert!(rig.report().rebuilds.is_empty());
    });
}

#[test]
fn a_replica_that_could_not_flush_while_read_only_gets_its_cached_writes_again() {
    serving(async |rig| {
        rig.drop_member(2).await;
        rig.drop_member(3).await;
        rig.write(0..1, 1).await;
        rig.replica(1).is_read_only = true;
        rig.take_over().await;
        rig.sleep(3 * SECOND).await;
        rig.rebuild(2).await;
        rig.write(1..2, 2).await;
        assert_eq!(rig.members(), [2]);
        rig.replica(1).lose_power();
        rig.replica(1).is_read_only = false;
        rig.rebuild(1).await;
        rig.settle().await;
    });
}

#[test]
fn a_hung_disk_does_not_hold_a_resync_in_which_no_other_replica_gives_hashes() {
    serving(async |rig| {
        rig.write(0..1, 1).await;
        (2..=3).for_each(|id| rig.replica(id).fails_to_hash = true);
        rig.replica(1).fault = Some(Fault::HungDisk);
        rig.take_over().await;
        rig.settle().await;
        assert_eq!(rig.members(), [2, 3]);
    });
}
