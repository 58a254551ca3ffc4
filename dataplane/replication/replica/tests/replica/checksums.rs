//! Rot in replicas and snapshots.

use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use basalt_bdev::{BlockDevice, BlockSize, IoError};
use basalt_device_mem::RamDevice;
use basalt_dma::crc32c;
use basalt_lvol::VolumeStatus;
use basalt_reactor::Handle;
use basalt_replica::{CopyError, LocalScrub, SnapshotCopy, Witness, copy_snapshot};
use basalt_replica_wire::{
    Call, CallError, Link, PageCheck, Reply, Responder, ScrubCall, ScrubRecord, Scrubbed,
};

use crate::snapshots::copy_of;
use crate::support::{Bytes, MIB, ram, run, snapshot, volume_id};
use crate::{DONE, Node, SIZE, session};

/// Node whose volume has checksums, and two pages of ones.
async fn written(handle: &Handle, disk: &Arc<dyn BlockDevice>) -> Node {
    let node = Node::create(handle, Arc::clone(disk)).await;
    node.raise(session(2, 1)).await;
    node.pool.enable_checksums(volume_id(1)).await.unwrap();
    node.bytes(session(2, 1)).write_durably(0, &[1; 8192]).await.unwrap();
    node
}

async fn rot_first_page(node: &Node, disk: &dyn BlockDevice) {
    let (_, at) = node.pool.locate_data(volume_id(1), 0).unwrap();
    Bytes::open(&node.handle, disk).write(at, &[9; 4096]).await.unwrap();
}

fn witness(holder: &Node) -> Witness {
    Witness::new("other".to_owned(), Some(Rc::new(copy_of(holder, 2, None).0)))
}

#[test]
fn scrub_calls_need_checksums_and_the_open_session() {
    run(1, |handle| async move {
        let node = Node::create(&handle, ram(16 * MIB)).await;
        node.raise(session(2, 1)).await;
        let (bytes, ones) = (node.bytes(session(2, 1)), crc32c(&[1; 4096]));
        bytes.write(0, &[1; 8192]).await.unwrap();
        let call = |call| node.member.call(session(2, 1), Call::Scrub(call));
        assert_eq!(call(ScrubCall::Suspects(0)).await, Err(CallError::NotReady));
        node.pool.enable_checksums(volume_id(1)).await.unwrap();
        assert_eq!(
            call(ScrubCall::Adopt { offset: 0, checksums: vec![Some(ones), Some(!ones)] }).await,
            DONE
        );
        let checks = vec![PageCheck::Verified(ones), PageCheck::Unverified(ones)];
        assert_eq!(call(ScrubCall::Verify(0..8192)).await, Ok(Reply::Checks(checks)));
        for range in [1..4097, 0..2 * MIB, SIZE..SIZE + 4096] {
            assert!(matches!(call(ScrubCall::Repair(range.clone())).await, Err(CallError::Failed(_))));
            assert!(matches!(call(ScrubCall::Poison(range)).await, Err(CallError::Failed(_))));
        }
        assert_eq!(call(ScrubCall::Poison(0..4096)).await, DONE);
        assert_eq!(bytes.read(0, 512).await, Err(IoError::Medium));
        let scrub = ScrubRecord { position: 4096, ..ScrubRecord::default() };
        assert_eq!(call(ScrubCall::Store(scrub)).await, DONE);
        let stored = node.pool.volume(volume_id(1));
        assert!(matches!(stored, Some(VolumeStatus::Ready(record, _)) if record.scrub == scrub));

        let overtaken = call(ScrubCall::Poison(4096..8192));
        node.raise(session(2, 2)).await;
        assert_eq!(overtaken.await, Err(CallError::NoSession));
        assert_eq!(node.bytes(session(2, 2)).read(4096, 512).await, Ok(vec![1; 512]));
    });
}

#[test]
fn sectors_are_written_beside_rot_and_do_not_bless_it() {
    for block in [BlockSize::B512, BlockSize::B4096] {
        run(2, |handle| async move {
            let disk: Arc<dyn BlockDevice> =
                Arc::new(RamDevice::new("ram", uuid::Uuid::nil(), block, 16 * MIB).unwrap());
            let node = written(&handle, &disk).await;
            rot_first_page(&node, &*disk).await;
            let bytes = node.bytes(session(2, 1));
            for offset in (0..4096).step_by(512) {
                assert_eq!(bytes.read(offset, 512).await, Err(IoError::Medium));
                bytes.write(offset, &[2; 512]).await.unwrap();
                assert_eq!(bytes.read(offset, 512).await, Ok(vec![2; 512]));
            }
            assert_eq!(bytes.read(0, 4096).await, Ok(vec![2; 4096]));
        });
    }
}

#[test]
fn a_bad_page_of_a_snapshot_is_copied_as_poison_and_repaired_from_another_holder() {
    run(3, |handle| async move {
        let disk = ram(16 * MIB);
        let (rotten, good) = (written(&handle, &disk).await, written(&handle, &ram(16 * MIB)).await);
        for holder in [&rotten, &good] {
            holder.pool.snapshot(volume_id(1), snapshot(2)).await.unwrap();
        }
        rot_first_page(&rotten, &*disk).await;
        let (new, (link, copy)) = (Node::create(&handle, ram(16 * MIB)).await, copy_of(&rotten, 2, None));
        copy_snapshot(
            &handle,
            &new.pool.client(),
            &link,
            SnapshotCopy { checksums: true, ..copy },
            async |_| (),
        )
        .await
        .unwrap();
        for node in [&new, &rotten] {
            let Some(VolumeStatus::Ready(_, device)) = node.pool.volume(volume_id(2)) else {
                panic!("no snapshot")
            };
            let scrub = async |holders: Vec<Rc<dyn Link>>| {
                let pass = LocalScrub::new(
                    &handle,
                    &node.pool.client(),
                    volume_id(2),
                    holders,
                    Duration::from_secs(3),
                )?;
                pass.scrub(pass.mapped(0, None).await?.ranges[0].clone()).await
            };
            assert_eq!(scrub(Vec::new()).await, Ok(Scrubbed { lost: 1, ..Scrubbed::default() }));
            let link: Rc<dyn Link> = Rc::new(copy_of(&good, 2, None).0);
            assert_eq!(scrub(vec![link]).await, Ok(Scrubbed { repaired: 1, ..Scrubbed::default() }));
            assert_eq!(Bytes::open(&handle, &*device).read(0, 8192).await, Ok(vec![1; 8192]));
        }
    });
}

#[test]
fn a_copy_asks_every_holder_for_a_bad_page_before_it_takes_poison() {
    run(7, |handle| async move {
        let disk = ram(16 * MIB);
        let (rotten, good) = (written(&handle, &disk).await, written(&handle, &ram(16 * MIB)).await);
        for holder in [&rotten, &good] {
            holder.pool.snapshot(volume_id(1), snapshot(2)).await.unwrap();
        }
        rot_first_page(&rotten, &*disk).await;
        let closed: Rc<dyn Link> = Rc::new(copy_of(&good, 2, None).0);
        closed.close();
        let away = |link| Witness::new("away".to_owned(), link);
        for (witnesses, needs_witnesses, page) in [
            (vec![away(None), witness(&good), witness(&rotten)], true, Some(Ok(vec![1; 4096]))),
            (vec![witness(&rotten)], true, Some(Err(IoError::Medium))),
            (vec![away(None)], true, None),
            (vec![witness(&rotten), away(Some(closed))], true, None),
            (vec![away(None)], false, Some(Err(IoError::Medium))),
        ] {
            let (new, (link, copy)) = (Node::create(&handle, ram(16 * MIB)).await, copy_of(&rotten, 2, None));
            let copy = SnapshotCopy { checksums: true, witnesses, needs_witnesses, ..copy };
            let copied = copy_snapshot(&handle, &new.pool.client(), &link, copy, async |_| ()).await;
            if let Some(VolumeStatus::Ready(_, device)) = new.pool.volume(volume_id(2)) {
                assert_eq!(Some(Bytes::open(&handle, &*device).read(0, 4096).await), page);
            } else {
                assert!(matches!(&copied, Err(CopyError::Unasked(node)) if node == "away"), "{copied:?}");
                assert_eq!(page, None);
            }
        }
    });
}

#[test]
fn a_holder_adopts_only_what_wins_a_comparison_with_all_others() {
    run(4, |handle| async move {
        let holder = async |byte: u8| {
            let node = Node::create(&handle, ram(16 * MIB)).await;
            node.raise(session(2, 1)).await;
            node.bytes(session(2, 1)).write_durably(0, &[byte; 4096]).await.unwrap();
            node.pool.enable_checksums(volume_id(1)).await.unwrap();
            node.pool.snapshot(volume_id(1), snapshot(2)).await.unwrap();
            node
        };
        let own = holder(1).await;
        for (byte, has_absent_peers, adopts) in [(9, false, false), (1, true, false), (1, false, true)] {
            let other = holder(byte).await;
            let link: Rc<dyn Link> = Rc::new(copy_of(&other, 2, None).0);
            let pass = LocalScrub::new(
                &handle,
                &own.pool.client(),
                volume_id(2),
                vec![link],
                Duration::from_secs(3),
            );
            let pass = pass.unwrap().with_absent_peers(has_absent_peers);
            assert_eq!(pass.scrub(0..4096).await.unwrap().conflicts, u64::from(byte != 1));
            assert_eq!(pass.suspects(0).await.unwrap().ranges.iter().all(|range| range.start > 0), adopts);
        }
    });
}

#[test]
fn a_holder_finds_a_stale_page_that_has_the_right_checksum() {
    run(5, |handle| async move {
        // The difference is the polynomial of CRC32C.
        let mut stale = [1; 4096];
        stale[..5].copy_from_slice(&[0xf1, 0x76, 0xec, 0x05, 0x01].map(|bits: u8| bits ^ 1));
        assert_eq!(crc32c(&stale), crc32c(&[1; 4096]));
        let (mut holders, disks) = (Vec::new(), [(); 3].map(|()| ram(16 * MIB)));
        for disk in &disks {
            let holder = written(&handle, disk).await;
            holder.pool.snapshot(volume_id(1), snapshot(2)).await.unwrap();
            holders.push(holder);
        }
        let (disk, (_, at)) =
            (Bytes::open(&handle, &*disks[0]), holders[0].pool.locate_data(volume_id(2), 4096).unwrap());
        disk.write(at, &stale).await.unwrap();
        let (new, (link, copy)) = (Node::create(&handle, ram(16 * MIB)).await, copy_of(&holders[0], 2, None));
        let witnesses = vec![witness(&holders[1])];
        let copy = SnapshotCopy { checksums: true, witnesses, ..copy };
        copy_snapshot(&handle, &new.pool.client(), &link, copy, async |_| ()).await.unwrap();
        holders.push(new);
        let scrub = async |own: usize, others: &[usize]| {
            let links =
                others.iter().map(|other| Rc::new(copy_of(&holders[*other], 2, None).0) as Rc<dyn Link>);
            let deadline = Duration::from_secs(3);
            let pass = LocalScrub::new(
                &handle,
                &holders[own].pool.client(),
                volume_id(2),
                links.collect(),
                deadline,
            );
            pass.unwrap().scrub(0..MIB).await.unwrap()
        };
        assert_eq!(scrub(0, &[1]).await, Scrubbed { conflicts: 1, ..Scrubbed::default() });
        assert_eq!(
            scrub(1, &[0, 3]).await,
            Scrubbed { conflicts: 1, ..Scrubbed::default() },
            "a copy has no vote"
        );
        assert_eq!(scrub(3, &[1, 2]).await, Scrubbed { repaired: 1, ..Scrubbed::default() });
        assert_eq!(scrub(1, &[0, 2]).await, Scrubbed::default());
        assert_eq!(scrub(0, &[1, 2]).await, Scrubbed { repaired: 1, ..Scrubbed::default() });
        assert_eq!(disk.read(at, 4096).await, Ok(vec![1; 4096]));
    });
}

#[test]
fn a_copy_does_not_keep_an_older_version_that_has_the_checksum_of_a_lost_page() {
    for inversion in [0, u32::MAX] {
        run(6, |handle| async move {
            let disk = ram(16 * MIB);
            let (holder, new) = (written(&handle, &disk).await, Node::create(&handle, ram(16 * MIB)).await);
            for (number, base) in [(2, None), (3, Some(2))] {
                let page =
                    [&[number; 4092][..], &(crc32c(&[number; 4092]) ^ inversion).to_le_bytes()].concat();
                holder.bytes(session(2, 1)).write_durably(0, &page).await.unwrap();
                holder.pool.snapshot(volume_id(1), snapshot(number)).await.unwrap();
                if base.is_some() {
                    rot_first_page(&holder, &*disk).await;
                }
                let (link, copy) = copy_of(&holder, number, base);
                let copy = SnapshotCopy { checksums: true, ..copy };
                copy_snapshot(&handle, &new.pool.client(), &link, copy, async |_| ()).await.unwrap();
            }
            let Some(VolumeStatus::Ready(_, copy)) = new.pool.volume(volume_id(3)) else { panic!("no copy") };
            assert_eq!(Bytes::open(&handle, &*copy).read(0, 4096).await, Err(IoError::Medium));
        });
    }
}
