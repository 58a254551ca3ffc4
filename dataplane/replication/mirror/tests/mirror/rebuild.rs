//! Rebuilds: their extent, their pace and their failures.

use std::rc::Rc;

use basalt_bdev::{BlockCount, BlockDevice, IoError, Lba};
use basalt_desired::ReplicaRole;
use basalt_ids::{ReplicaId, VolumeId};

use crate::replica::Fault;
use crate::rig::{BLOCKS, REGION, Rig, SECOND, run, serving};

/// Runs a test on a single copy with `blocks` mapped blocks, which has just become a mirror.
fn raised(blocks: u64, test: impl AsyncFnOnce(Rc<Rig>) + 'static) {
    run(async move |rig| {
        rig.replica(1).blocks = (0..blocks).map(|lba| (lba, 1)).collect();
        (2..=3).for_each(|id| rig.set_role(id, ReplicaRole::OutOfSync));
        rig.take_over().await;
        test(rig).await;
    });
}

#[test]
fn a_full_rebuild_copies_what_is_mapped_also_of_a_read_only_volume() {
    raised(100, async |rig| {
        rig.device.info().set_read_only(true);
        assert_eq!(rig.begin_write(0, 0..1, 2).await, Err(IoError::ReadOnly));
        assert_eq!(rig.rebuild(2).await, 100);
        rig.settle().await;
    });
}

#[test]
fn a_rebuild_passes_over_holes_and_misses_no_write_into_them() {
    const LARGE: u64 = 1 << 32;
    run(async |rig| {
        rig.resize(LARGE);
        rig.replica(1).blocks =
            [0, 1 << 15, (1 << 20) - 1, 1 << 20, LARGE / 3, LARGE - 1].map(|lba| (lba, 1)).into();
        rig.replica(2).blocks.insert(LARGE / 2, 9);
        (2..=3).for_each(|id| rig.set_role(id, ReplicaRole::OutOfSync));
        rig.take_over().await;
        assert_eq!(rig.rebuild(2).await, 7);
        assert!(rig.replica(2).questions < 50, "{}", rig.replica(2).questions);
        rig.set_role(3, ReplicaRole::Rebuilding);
        let began = rig.world.now();
        rig.load(LARGE, || rig.world.now() - began > SECOND / 50).await;
        rig.rebuild(3).await;
        rig.settle().await;
    });
}

#[test]
fn rebuilds_under_load_end_equal() {
    raised(128, async |rig| {
        (2..=3).for_each(|id| rig.set_role(id, ReplicaRole::Rebuilding));
        rig.load(160, || rig.members().len() == 3).await;
        rig.settle().await;
    });
}

#[test]
fn writes_skip_the_replica_only_where_the_copy_follows() {
    raised(320, async |rig| {
        rig.order(|order| order.rebuild_bandwidth = Some(128 << 10));
        rig.set_role(2, ReplicaRole::Rebuilding);
        rig.sleep(SECOND).await;
        // Copied, planned, found unmapped, not yet asked about.
        for (lba, arrives) in [(0, true), (319, false), (320, true), (BLOCKS - 1, false)] {
            rig.write(lba..lba + 1, 2).await;
            assert_eq!(rig.replica(2).blocks.get(&lba) == Some(&2), arrives, "block {lba}");
        }
        rig.rebuild(2).await;
        rig.settle().await;
    });
}

#[test]
fn a_skipped_write_that_is_under_way_is_copied() {
    raised(96, async |rig| {
        let lba = BLOCKS / 4;
        rig.order(|order| order.rebuild_bandwidth = Some(512 << 10));
        rig.set_role(2, ReplicaRole::Rebuilding);
        rig.sleep(SECOND / 10).await;
        rig.replica(1).fault = Some(Fault::HungBlock(lba));
        let write = rig.begin_write(1, lba..lba + 1, 2);
        rig.sleep(SECOND).await;
        rig.replica(1).fault = None;
        write.await.unwrap();
        rig.rebuild(2).await;
        rig.settle().await;
    });
}

#[test]
fn a_rebuild_that_slows_hosts_keeps_to_its_floor() {
    const MIB: u32 = 16;
    raised(u64::from(MIB) << 8, async |rig| {
        rig.replica(1).read_time = SECOND / 100;
        rig.set_role(2, ReplicaRole::Rebuilding);
        let took = rig.time(rig.load(16, || rig.members().len() == 2)).await;
        assert!((SECOND * MIB / 64..SECOND * MIB / 32).contains(&took), "{took:?}");
        rig.settle().await;
    });
}

#[test]
fn missed_regions_outlive_takeover_and_growth() {
    serving(async |rig| {
        rig.write(0..10 * REGION, 1).await;
        rig.settle().await;
        rig.drop_member(3).await;
        rig.hosts[0].unmap(Lba(5 * REGION), BlockCount(REGION)).await.unwrap();
        rig.settle().await;
        rig.device.info().set_blocks(BlockCount(2 * BLOCKS));
        let beyond = rig.begin_write(1, 2 * BLOCKS - 1..2 * BLOCKS, 2);
        rig.order(|order| order.served_size *= 2);
        beyond.await.unwrap();
        rig.take_over().await;
        rig.settle().await;
        assert_eq!(rig.rebuild(3).await, REGION + 1);
        rig.settle().await;
    });
}

#[test]
fn without_a_log_a_common_snapshot_bounds_the_copy() {
    serving(async |rig| {
        let id = VolumeId::from_bytes([1; 16]);
        rig.write(0..100, 1).await;
        rig.order(|order| order.snapshots_to_take = vec![id]);
        rig.until(|| !rig.report().snapshots.is_empty()).await;
        let holders = rig.report().snapshots;
        rig.order(|order| (order.snapshots_to_take, order.snapshots) = (Vec::new(), Vec::from_iter(holders)));
        for replica in 2..=3 {
            rig.drop_member(replica).await;
            rig.replica(replica).record = None;
        }
        rig.write(7..9, 2).await;
        rig.replica(3).snapshots.clear();
        assert_eq!((rig.rebuild(2).await, rig.rebuild(3).await), (2, 100));
        rig.settle().await;
    });
}

#[test]
fn an_accepted_loss_voids_the_logs() {
    serving(async |rig| {
        rig.drop_member(3).await;
        rig.write(0..4, 1).await;
        rig.settle().await;
        rig.mirror.take();
        (1..=2).for_each(|id| rig.set_role(id, ReplicaRole::OutOfSync));
        rig.set_role(3, ReplicaRole::InSync);
        rig.order(|order| order.set_version.0 += 2);
        rig.take_over().await;
        assert_eq!((rig.rebuild(1).await, rig.read(0..4).await.unwrap()), (4, vec![0; 4]));
        rig.settle().await;
    });
}

#[test]
fn a_throttled_rebuild_resumes_after_a_restart_of_either_side() {
    raised(320, async |rig| {
        rig.order(|order| order.rebuild_bandwidth = Some(128 << 10));
        rig.set_role(2, ReplicaRole::Rebuilding);
        rig.sleep(7 * SECOND / 2).await;
        assert_eq!(rig.replica(2).blocks.len(), 128);
        rig.replica(2).lose_power();
        rig.sleep(3 * SECOND).await;
        rig.take_over().await;
        assert!(rig.rebuild(2).await < 192);
        rig.settle().await;
    });
}

#[test]
fn rebuilds_share_the_nodes_bandwidth() {
    raised(128, async |rig| {
        rig.limiter.set_bandwidth(Some(256 << 10));
        let took = rig.time(futures::future::join(rig.rebuild(2), rig.rebuild(3))).await;
        assert!((3 * SECOND..5 * SECOND).contains(&took), "{took:?}");
    });
}

#[test]
fn an_unreadable_block_keeps_a_replica_out_until_it_is_overwritten() {
    raised(100, async |rig| {
        rig.replica(1).unreadable.insert(3);
        rig.set_role(2, ReplicaRole::Rebuilding);
        rig.sleep(SECOND).await;
        assert!(rig.report().failures[&ReplicaId(2)].contains("no in-sync replica can read"));
        assert!(rig.members() == [1] && rig.replica(2).durable.contains_key(&99));
        rig.write(3..4, 2).await;
        rig.rebuild(2).await;
        rig.settle().await;
    });
}

#[test]
fn a_replica_that_keeps_failing_is_tried_ever_less() {
    raised(1, async |rig| {
        rig.replica(2).fault = Some(Fault::Full);
        rig.set_role(2, ReplicaRole::Rebuilding);
        rig.sleep(15 * SECOND).await;
        assert!((4..=7).contains(&rig.replica(2).fences));
        rig.replica(2).fault = Some(Fault::HungDisk);
        rig.until(|| rig.replica(2).leased).await;
        assert!(rig.report().failures[&ReplicaId(2)].contains("full"), "a session alone is no success");
    });
}
