//! Full pools, and the least number of in-sync replicas.

use basalt_bdev::IoError;
use basalt_ids::{ReplicaId, VolumeId};

use crate::replica::{Blocks, Fault};
use crate::rig::{Rig, SECOND, serving};

fn fill(rig: &Rig, ids: impl IntoIterator<Item = usize>) {
    ids.into_iter().for_each(|id| rig.replica(id).fault = Some(Fault::Full));
}

#[test]
fn one_full_pool_costs_its_replica_and_no_write() {
    for full in 1..=3 {
        serving(async move |rig| {
            fill(&rig, [full]);
            assert!(rig.time(rig.write(0..3, 2)).await < SECOND / 10);
            assert_eq!(rig.members(), Vec::from_iter((1..=3).filter(|id| *id != full)));
            assert!(rig.report().failures[&ReplicaId(full.try_into().unwrap())].contains("pool is full"));
            rig.replica(full).fault = None;
            assert!(rig.rebuild(full).await >= 3);
            rig.settle().await;
            assert_eq!(rig.replica(full).blocks, Blocks::from([(0, 2), (1, 2), (2, 2)]));
        });
    }
}

#[test]
fn a_write_that_too_many_pools_refuse_waits_and_is_undone() {
    for full in [2..=3, 1..=3] {
        serving(async |rig| {
            rig.write(0..1, 1).await;
            fill(&rig, full);
            let refused = async || assert_eq!(rig.persist(0..3, 2).await, Err(IoError::CapacityExceeded));
            assert!((10 * SECOND..11 * SECOND).contains(&rig.time(refused()).await));
            assert!(rig.time(refused()).await < SECOND / 10, "later writes do not wait again");
            assert!((1..=3).all(|id| rig.replica(id).blocks == Blocks::from([(0, 2)])));
            rig.write(0..1, 3).await;
            assert_eq!(rig.members(), [1, 2, 3]);
            rig.sleep(10 * SECOND).await;
            assert!(rig.time(refused()).await >= 10 * SECOND, "a new shortage gets the whole wait");
        });
    }
}

#[test]
fn a_waiting_write_goes_on_with_room_or_a_replacement() {
    for has_room in [true, false] {
        serving(async move |rig| {
            rig.drop_member(3).await;
            fill(&rig, [2]);
            let write = rig.begin_write(0, 0..1, 2);
            rig.sleep(2 * SECOND).await;
            assert!(!write.is_done());
            match has_room {
                true => rig.replica(2).fault = None,
                false => rig.order(|order| order.has_replacement = true),
            }
            assert_eq!(write.await, Ok(()));
            assert_eq!(rig.members().contains(&2), has_room);
            rig.settle().await;
            assert_eq!(rig.read(0..1).await, Ok(vec![2]));
        });
    }
}

#[test]
fn pools_that_refuse_different_writes_at_once_cost_one_replica() {
    serving(async |rig| {
        rig.write(0..2, 1).await;
        rig.replica(2).blocks.remove(&0);
        rig.replica(3).blocks.remove(&1);
        fill(&rig, [2, 3]);
        let writes = [rig.begin_write(0, 0..1, 2), rig.begin_write(1, 1..2, 2)];
        let results = futures::future::join_all(writes).await;
        assert_eq!((results.iter().filter(|it| it.is_ok()).count(), rig.members().len()), (1, 2));
    });
}

#[test]
fn no_drop_for_space_takes_the_last_replica_a_snapshot_or_the_minimum() {
    for case in 0..3 {
        serving(async move |rig| {
            rig.order(|order| order.has_replacement = true);
            let snapshot = (VolumeId::from_bytes([1; 16]), [ReplicaId(3)].into());
            match case {
                0 => fill(&rig, [1, 2]),
                1 => rig.order(|order| order.snapshots = vec![snapshot]),
                _ => rig.require_in_sync(3),
            }
            fill(&rig, [3]);
            assert_eq!(rig.persist(0..1, 2).await, Err(IoError::CapacityExceeded), "{case}");
            assert_eq!(rig.members(), [1, 2, 3]);
        });
    }
}

#[test]
fn a_snapshot_on_a_replica_that_has_left_allows_no_drop() {
    serving(async |rig| {
        rig.drop_member(2).await;
        let snapshot = (VolumeId::from_bytes([1; 16]), [ReplicaId(2), ReplicaId(3)].into());
        rig.order(|order| (order.has_replacement, order.snapshots) = (true, vec![snapshot]));
        fill(&rig, [3]);
        assert_eq!(rig.persist(0..1, 2).await, Err(IoError::CapacityExceeded));
        assert_eq!(rig.members(), [1, 3]);
    });
}

#[test]
fn writes_wait_below_the_minimum_and_reads_go_on() {
    serving(async |rig| {
        rig.require_in_sync(2);
        rig.drop_member(3).await;
        rig.write(0..1, 1).await;
        rig.replica(2).fault = Some(Fault::Dead);
        assert_eq!(rig.begin_write(0, 1..2, 2).await, Err(IoError::Fenced), "only one replica has it");
        assert_eq!((rig.members(), rig.read(0..1).await), (vec![1], Ok(vec![1])));
        assert_eq!(rig.begin_write(0, 0..1, 3).await, Err(IoError::Fenced));
        assert_eq!(rig.read(0..1).await, Ok(vec![1]), "a write that waits changes nothing");
        let write = rig.begin_write(0, 0..1, 4);
        rig.rebuild(3).await;
        assert_eq!((write.await, rig.replica(3).blocks[&0]), (Ok(()), 4));
    });
}

#[test]
fn a_lower_minimum_releases_the_writes_that_wait() {
    serving(async |rig| {
        rig.drop_member(3).await;
        rig.require_in_sync(3);
        let write = rig.begin_write(0, 0..1, 1);
        rig.sleep(SECOND).await;
        assert!(!write.is_done());
        rig.require_in_sync(2);
        assert_eq!(write.await, Ok(()));
    });
}
