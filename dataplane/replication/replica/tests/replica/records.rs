//! Member record and boot id through crashes, rot and failed disks.

use std::sync::Arc;
use std::time::Duration;

use basalt_bdev::{BlockDevice, BlockSize, Condition, IoError};
use basalt_clock::SeededRandom;
use basalt_device_mem::{Fault, FaultyDevice, ImageDevice, OperationKind, RecordingDevice};
use basalt_ids::{Generation, PurgeOrder};
use basalt_lvol::{DiskContent, Remedy, VolumeStatus, examine, inspect};
use basalt_replica_wire::{Call, CallError, Responder};

use crate::support::{MIB, flip, in_life, named, ram, run, snapshot, volume_id};
use crate::{Node, record, session};

/// Byte offsets of the record pages.
fn pages(node: &Node) -> [u64; 2] {
    let Some(VolumeStatus::Ready(volume, _)) = node.pool.volume(volume_id(1)) else { panic!("in service") };
    let lead = node.pool.disks()[0].record;
    let numbers = volume.replica.pages.unwrap().numbers;
    numbers.map(|page| lead.data_offset - (u64::from(lead.metadata_pages) - page.index()) * 4096)
}

#[test]
fn a_store_is_one_write_and_a_power_failure_leaves_it_or_the_one_before() {
    run(1, |handle| async move {
        let mut image = vec![0; 8 << 20];
        let disk = Arc::new(RecordingDevice::new(in_life(image.clone(), 1)));
        let node = Node::create(&handle, disk.clone()).await;
        node.raise(session(2, 1)).await;
        node.store(session(2, 1), 1).await;
        let began = disk.recording().len();
        node.store(session(2, 1), 2).await;
        assert_eq!(disk.recording().len(), began + 2, "one submission, one completion");
        for seed in 0..12 {
            let completed = seed < 3;
            image.fill(0);
            let point = began + 1 + usize::from(completed);
            disk.recording().crash(&mut image, BlockSize::B512, point, &mut SeededRandom::new(seed));
            let after = in_life(image.clone(), 2);
            let node = Node::import(&handle, after.clone()).await;
            let found = node.raise(session(3, 1)).await.record;
            assert!(
                found == Some(record(2)) || (!completed && found == Some(record(1))),
                "{seed}: {found:?}"
            );
            node.store(session(3, 1), 3).await;
            assert_eq!(Node::import(&handle, after).await.raise(session(4, 1)).await.record, Some(record(3)));
        }
    });
}

#[test]
fn a_member_is_intact_only_while_its_cache_is_known_to_live() {
    run(2, |handle| async move {
        let disk = in_life(vec![0; 8 << 20], 1);
        let node = Node::create(&handle, disk.clone()).await;
        assert!(!node.raise(session(2, 1)).await.intact);
        node.store(session(2, 1), 1).await;
        let unknown = Arc::new(ImageDevice::new(Arc::new(disk.to_vec()), BlockSize::B512, true));
        for (after, intact) in [
            (in_life(disk.to_vec(), 1), true),
            (in_life(disk.to_vec(), 2), false),
            (unknown.clone(), false),
            (unknown, false),
        ] {
            let node = Node::import(&handle, after).await;
            let counter = node.pool.last_checkpoint() + 2;
            for number in [1, 2] {
                assert_eq!(
                    node.raise(session(counter, number)).await.intact,
                    intact,
                    "only a store changes it"
                );
            }
            node.store(session(counter, 2), 2).await;
            assert!(node.raise(session(counter, 3)).await.intact);
        }
        disk.info().set_condition(Condition::WritesLost("a flush failed".into()));
        assert_eq!(node.member.call(session(2, 1), Call::Lease).await, Err(CallError::NoSession));
        handle.sleep(Duration::from_millis(1)).await;
        let raised = Node::import(&handle, in_life(disk.to_vec(), 1)).await.raise(session(3, 1)).await;
        assert_eq!((raised.intact, raised.record), (false, Some(record(1))));
    });
}

#[test]
fn failed_writes_move_the_record_and_keep_the_boot_id() {
    run(3, |handle| async move {
        let disk = Arc::new(FaultyDevice::new(ram(12 * MIB)));
        let node = Node::create(&handle, disk.clone()).await;
        node.raise(session(2, 1)).await;
        node.store(session(2, 1), 1).await;
        let before = pages(&node);
        disk.faults().inject(Fault::always(OperationKind::Write, IoError::Medium));
        for (session, call) in [(session(2, 1), Call::Store(record(2))), (session(2, 2), Call::RaiseEpoch)] {
            assert!(matches!(node.member.call(session, call).await, Err(CallError::Failed(_))));
        }
        disk.faults().clear();
        node.pool.resume().await.unwrap();
        assert!(node.raise(session(2, 3)).await.intact);
        node.store(session(2, 3), 3).await;
        assert_ne!(pages(&node), before);
        let raised = Node::import(&handle, disk).await.raise(session(3, 1)).await;
        assert_eq!((raised.intact, raised.record), (true, Some(record(3))));
    });
}

#[test]
fn rot_is_repaired_by_a_scrub_or_told_to_the_mirror() {
    run(4, |handle| async move {
        let disk = ram(12 * MIB);
        let findings = async || inspect(&handle, vec![named("disk", &disk)]).await.unwrap().findings.len();
        let node = Node::create(&handle, disk.clone()).await;
        node.raise(session(2, 1)).await;
        node.store(session(2, 1), 1).await;
        for copy in [1, 1, 0] {
            flip(&handle, &*disk, pages(&node)[copy] + 700).await;
            let found = node.pool.scrub(1 << 30).await.unwrap();
            assert_eq!(Vec::from_iter(found.iter().map(|finding| finding.remedy)), [Remedy::Rewrite]);
            assert_eq!((node.pool.scrub(1 << 30).await.unwrap().len(), findings().await), (0, 0));
        }
        node.store(session(2, 1), 2).await;
        flip(&handle, &*disk, pages(&node)[0] + 700).await;
        assert_eq!(findings().await, 1);
        for counter in [3, 4] {
            let raised = Node::import(&handle, disk.clone()).await.raise(session(counter, 1)).await;
            assert_eq!((raised.record, raised.damaged, raised.intact), (None, true, false));
        }
        let node = Node::import(&handle, disk.clone()).await;
        node.raise(session(5, 1)).await;
        node.store(session(5, 1), 3).await;
        assert_eq!(findings().await, 0);
    });
}

#[test]
fn the_record_and_the_feature_bit_last_until_the_replica_is_purged() {
    run(5, |handle| async move {
        let (disk, id) = (ram(12 * MIB), volume_id(1));
        let guarded = async || match examine(&handle, &named("disk", &disk)).await.unwrap() {
            DiskContent::Pool(superblock) => superblock.has_replicas,
            other => panic!("{other:?}"),
        };
        let node = Node::create(&handle, disk.clone()).await;
        node.raise(session(2, 1)).await;
        node.store(session(2, 1), 7).await;
        node.pool.snapshot(id, snapshot(2)).await.unwrap();
        node.pool.trash_volume(id, Generation(11), PurgeOrder(1)).await.unwrap();
        assert!(matches!(node.member.call(session(2, 1), Call::Lease).await, Err(CallError::Failed(_))));
        assert!(guarded().await);
        node.pool.restore_volume(id, Generation(12), session(3, 1).epoch).await.unwrap();
        let node = Node::import(&handle, disk.clone()).await;
        assert_eq!(node.raise(session(3, 1)).await.record, Some(record(7)));
        node.pool.delete_volume(id, Generation(13)).await.unwrap();
        assert!(!guarded().await);
    });
}
