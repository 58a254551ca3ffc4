//! Hosts' requests while the set stays the same.

use std::rc::Rc;
use std::sync::Arc;

use basalt_bdev::{
    AsyncChannel, BlockCount, BlockDevice, BlockSize, IoError, Lba, Operation, Request, conformance,
};
use basalt_device_mem::RamDevice;
use basalt_dma::Payload;
use basalt_ids::VolumeId;
use futures::future::{join, join_all};

use crate::replica::{Blocks, Fault};
use crate::rig::{BLOCKS, Rig, SECOND, filled, run, serving};

#[test]
fn a_mirror_is_a_block_device() {
    run(async |rig| {
        rig.device.info().set_blocks(BlockCount(256));
        for _ in 0..3 {
            let ram = RamDevice::new("ram", uuid::Uuid::nil(), BlockSize::B4096, 1 << 20).unwrap();
            rig.devices.borrow_mut().push(Arc::new(ram));
        }
        assert_eq!(rig.read(0..1).await, Err(IoError::Fenced));
        rig.take_over().await;
        conformance::run(rig.handles[0].clone(), &*rig.device, 1).await;
    });
}

#[test]
fn overlapping_requests_of_two_reactors_take_one_order() {
    serving(async |rig| {
        // The second place is where the lock table wraps.
        for middle in [32, 1021 * 32] {
            let write = |n: u8| {
                rig.begin_write(
                    usize::from(n % 2),
                    middle - 2 - u64::from(n % 5)..middle + 40 - u64::from(n),
                    n,
                )
            };
            let reads = async {
                for _ in 0..8 {
                    let found = rig.read(middle - 2..middle + 2).await.unwrap();
                    assert_eq!(found, [found[0]; 4], "a read saw half a write");
                }
            };
            assert!(join(join_all((1..30).map(write)), reads).await.0.iter().all(Result::is_ok));
        }
        rig.settle().await;
    });
}

#[test]
fn neighbours_do_not_wait_and_long_writes_do_not_starve() {
    serving(async |rig| {
        rig.write(0..8, 1).await;
        let neighbours = join_all((0..8).map(|lba| rig.begin_write(0, lba..lba + 1, 2)));
        assert!(rig.time(neighbours).await <= SECOND / 2500);
        let long = async {
            rig.sleep(SECOND / 1000).await;
            assert!(rig.time(rig.write(0..32, 3)).await < SECOND / 200);
        };
        let end = rig.world.now() + SECOND / 100;
        join(rig.load(32, || rig.world.now() > end), long).await;
    });
}

#[test]
fn a_dropped_channel_finishes_its_writes_on_all() {
    serving(async |rig| {
        let mut channel = rig.device.open(&rig.handles[1]).unwrap();
        for lba in 0..200 {
            channel.submit(Request::write(0, Lba(lba), BlockCount(1), filled([7]))).unwrap();
        }
        channel.abort(0);
        drop(channel);
        assert_eq!(rig.read(0..200).await.unwrap(), [7; 200]);
        rig.settle().await;
    });
}

#[test]
fn flush_and_fua_reach_all_members() {
    serving(async |rig| {
        rig.write(0..1, 1).await;
        rig.hosts[0].write(Lba(1), BlockCount(1), filled([2]), true).await.unwrap();
        assert!((1..=3).all(|id| rig.replica(id).durable == Blocks::from([(1, 2)])));
        rig.hosts[0].flush().await.unwrap();
        assert!((1..=3).all(|id| rig.replica(id).durable.len() == 2));
    });
}

#[test]
fn a_write_through_volume_needs_no_flush() {
    run(async |rig| {
        rig.order(|order| order.write_through = true);
        rig.take_over().await;
        rig.write(0..2, 1).await;
        rig.hosts[0].unmap(Lba(0), BlockCount(1)).await.unwrap();
        assert!((1..=3).all(|id| rig.replica(id).durable == Blocks::from([(1, 1)])));
    });
}

#[test]
fn long_and_scattered_requests_keep_their_order() {
    serving(async |rig| {
        let parts =
            |first| Payload::Scattered(vec![filled(first..first + 30), filled(first + 30..first + 70)]);
        rig.hosts[0].write(Lba(5), BlockCount(70), parts(1), false).await.unwrap();
        rig.replica(1).unreadable.insert(40);
        let read = rig.hosts[0].run(Request::read(0, Lba(5), BlockCount(70), parts(100))).await;
        assert!(read.result.is_ok() && read.payload.to_vec() == parts(1).to_vec());
        rig.hosts[0].unmap(Lba(6), BlockCount(BLOCKS - 6)).await.unwrap();
        rig.settle().await;
        assert_eq!(rig.replica(3).blocks, [(5, 1)].into());
    });
}

#[test]
fn one_of_many_compare_and_writes_wins() {
    serving(async |rig| {
        let swap = |byte: u8| {
            let write = Request::write(0, Lba(0), BlockCount(1), filled([0, byte]));
            rig.hosts[usize::from(byte % 2)]
                .run(Request { operation: Operation::CompareAndWrite { fua: false }, ..write })
        };
        let results: Vec<_> = join_all((1..=6).map(swap)).await.into_iter().map(|done| done.result).collect();
        assert_eq!(results.iter().filter(|result| **result == Err(IoError::Miscompare)).count(), 5);
        assert_eq!(results[usize::from(rig.read(0..1).await.unwrap()[0]) - 1], Ok(()));
    });
}

#[test]
fn reads_stay_local_until_that_member_is_busy() {
    serving(async |rig| {
        join_all((0..20).map(|lba| rig.read(lba..lba + 1))).await;
        assert_eq!([1, 2, 3].map(|id| rig.replica(id).reads), [20, 0, 0]);
        join_all((0..50).map(|lba| rig.read(lba..lba + 1))).await;
        assert!((2..=3).all(|id| rig.replica(id).reads > 0));
    });
}

#[test]
fn read_errors_are_answered_and_repaired() {
    serving(async |rig| {
        rig.write(0..8, 1).await;
        (1..=3).for_each(|id| rig.replica(id).unreadable = [id as u64, 7].into());
        assert_eq!(rig.read(0..4).await.unwrap(), [1; 4]);
        assert_eq!(rig.replica(1).unreadable, [7].into());
        assert_eq!(rig.read(6..8).await, Err(IoError::Medium));
        assert_eq!((rig.stats().repaired_reads, rig.members().len()), (1, 3));
    });
}

#[test]
fn snapshots_under_load_are_equal() {
    serving(async |rig| {
        let ids = [1, 2, 3].map(|n| VolumeId::from_bytes([n; 16]));
        rig.order(|order| order.snapshots_to_take = ids.into());
        rig.load(16, || rig.report().snapshots.len() == 3).await;
        let taken = [1, 2, 3].map(|id| rig.replica(id).snapshots.clone());
        assert!(taken[0] == taken[1] && taken[0] == taken[2] && taken[0][&ids[1]] != taken[0][&ids[2]]);
    });
}

#[test]
fn a_slow_snapshot_is_aborted_and_taken_again() {
    serving(async |rig| {
        let id = VolumeId::from_bytes([1; 16]);
        rig.replica(2).fault = Some(Fault::SlowSnapshots);
        rig.order(|order| order.snapshots_to_take = vec![id]);
        rig.until(|| !rig.replica(1).snapshots.is_empty()).await;
        assert!((SECOND..2 * SECOND).contains(&rig.time(rig.write(0..1, 1)).await));
        rig.replica(2).fault = None;
        rig.until(|| rig.report().snapshots.contains_key(&id)).await;
        // A gap in the orders must not have it taken a third time.
        rig.order(|order| order.snapshots_to_take.clear());
        rig.write(1..2, 1).await;
        rig.order(|order| order.snapshots_to_take = vec![id]);
        rig.sleep(SECOND).await;
        assert!((1..=3).all(|replica| rig.replica(replica).snapshots[&id].len() == 1));
    });
}

#[test]
fn a_snapshot_of_an_idle_volume_waits_for_a_slow_or_unready_replica() {
    for is_slow in [true, false] {
        serving(async move |rig| {
            let id = VolumeId::from_bytes([1; 16]);
            rig.replica(2).fault = is_slow.then_some(Fault::SlowSnapshots);
            rig.replica(2).refuses_snapshots = !is_slow;
            rig.order(|order| order.snapshots_to_take = vec![id]);
            rig.sleep(2 * SECOND).await;
            rig.replica(2).fault = None;
            rig.replica(2).refuses_snapshots = false;
            rig.until(|| rig.report().snapshots.contains_key(&id)).await;
            assert_eq!([1, 2, 3].map(|replica| rig.replica(replica).snapshots_taken), [1; 3]);
        });
    }
}

#[test]
fn a_burst_of_snapshots_is_taken_in_turns() {
    run(async |first| {
        let new_rig = |_| Rc::new(Rig::new(first.world.clone(), first.handles.clone()));
        let rigs: Vec<_> = (0..40).map(new_rig).collect();
        for rig in &rigs {
            rig.take_over().await;
        }
        for (number, rig) in (1..).zip(&rigs) {
            rig.replica(2).fault = Some(Fault::SlowSnapshots);
            rig.order(|order| order.snapshots_to_take = vec![VolumeId::from_bytes([number; 16])]);
        }
        first.sleep(SECOND).await;
        assert_eq!(rigs.iter().filter(|rig| rig.replica(1).snapshots_taken > 0).count(), 32);
        for rig in &rigs {
            rig.replica(2).fault = None;
        }
        first.until(|| rigs.iter().all(|rig| !rig.report().snapshots.is_empty())).await;
    });
}

#[test]
fn a_write_ends_the_wait_of_a_snapshot_for_an_unready_replica() {
    serving(async |rig| {
        let id = VolumeId::from_bytes([1; 16]);
        rig.replica(2).refuses_snapshots = true;
        rig.order(|order| order.snapshots_to_take = vec![id]);
        rig.sleep(3 * SECOND).await;
        assert!(rig.time(rig.write(0..1, 1)).await < SECOND / 2);
        rig.replica(2).refuses_snapshots = false;
        rig.until(|| rig.report().snapshots.contains_key(&id)).await;
        assert!((1..=3).all(|replica| rig.replica(replica).snapshots[&id].len() == 1));
    });
}

#[test]
fn a_thin_volume_is_unmapped_a_gibibyte_at_a_time() {
    const GIB: u64 = 1 << 18;
    run(async |rig| {
        rig.resize(8 * GIB);
        rig.take_over().await;
        for lba in [0, 1, 1 << 13, 3 * GIB, 8 * GIB - 2, 8 * GIB - 1] {
            rig.write(lba..lba + 1, 1).await;
        }
        rig.hosts[0].unmap(Lba(1), BlockCount(8 * GIB - 2)).await.unwrap();
        assert_eq!(rig.replica(2).unmaps, 8 + 2, "the edges go by themselves");
        assert_eq!(rig.replica(2).blocks, Blocks::from([(0, 1), (8 * GIB - 1, 1)]));
        rig.settle().await;
    });
}

#[test]
fn queues_to_remote_replicas_open_at_the_attach_and_not_under_the_first_write() {
    serving(async |rig| {
        let (handle, opened) = (&rig.handles[0], || [2, 3].map(|id| rig.replica(id).opened));
        let one_more = opened().map(|count| count + 1);
        let host = AsyncChannel::new(handle, rig.device.open(handle).unwrap());
        assert_eq!(opened(), one_more);
        host.run(Request::write(0, Lba(0), BlockCount(1), filled([1]))).await.result.unwrap();
        assert_eq!(opened(), one_more);
    });
}
