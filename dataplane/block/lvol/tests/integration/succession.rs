//! A blank disk takes the lead's place: the members keep their data, at every point of a power failure.

use std::sync::Arc;
use std::time::Duration;

use basalt_bdev::{BlockDevice, IoError};
use basalt_device_mem::{
    DelayDevice, Delays, Fault, Faults, FaultyDevice, ImageDevice, OperationKind, Recording, RecordingDevice,
};
use basalt_lvol::id::Generation;
use basalt_lvol::layout::{DamageReason, Role};
use basalt_lvol::{
    DiskContent, DiskRefusal, GrowError, ImportError, NewVolume, Pool, PoolHealth, VolumeStatus, examine,
    inspect,
};
use basalt_reactor::Handle;
use futures::future::join;

use crate::leaving::{EXTENT, STEP, byte_at, crashing, import, open, page, remove, used_disk};
use crate::members::set_members;
use crate::support::{
    Bytes, CLUSTER, MIB, create_of, in_life, named, named_all, new_disk, run, snapshot, thin, volume_id,
};

const OLD: usize = 0;
const MEMBER: usize = 1;
const NEW: usize = 2;

/// Pool of a lead that was given a member, and a blank disk. Volume 1 lies on the lead and the replica 2 on
/// the member. Their snapshots 3 and 4 have that number in the first page, and the volumes also in the
/// second.
struct Rig {
    handle: Handle,
    pool: Pool,
    images: [Arc<ImageDevice>; 3],
    disks: [Arc<dyn BlockDevice>; 3],
    recordings: [Arc<Recording>; 3],
    faults: [Arc<Faults>; 3],
}

fn with_rig(test: impl AsyncFnOnce(&Rig) + 'static) {
    run(1, async move |handle| {
        let images = [OLD, MEMBER, NEW].map(|index| in_life(used_disk(index), 1));
        let faulty = images.each_ref().map(|image| Arc::new(FaultyDevice::new(Arc::clone(image) as _)));
        let delays = Delays { read: Duration::ZERO, write: STEP, flush: STEP };
        let slow = |disk| Arc::new(DelayDevice::new(Arc::<FaultyDevice>::clone(disk), delays));
        let disks = faulty.each_ref().map(|disk| Arc::new(RecordingDevice::new(slow(disk))));
        let recordings = disks.each_ref().map(|disk| Arc::clone(disk.recording()));
        let disks = disks.map(|disk| disk as Arc<dyn BlockDevice>);
        let pool = create_of(&handle, vec![new_disk("old", Arc::clone(&disks[OLD]))], EXTENT).await.unwrap();
        pool.add_disk(new_disk("member", Arc::clone(&disks[MEMBER]))).await.unwrap();
        for number in [1, 2] {
            let device =
                pool.create_volume(NewVolume { checksums: true, ..thin(number, 8 * MIB) }).await.unwrap();
            let bytes = Bytes::open(&handle, &*device);
            bytes.write_durably(0, &page(number)).await.unwrap();
            pool.snapshot(volume_id(number), snapshot(number + 2)).await.unwrap();
            bytes.write_durably(4096, &page(number)).await.unwrap();
            assert_eq!(pool.needs_disk(volume_id(number), 1), number == 2);
        }
        set_members(&pool, volume_id(2), &[1, 5], &[7]).await.unwrap();
        let faults = faulty.each_ref().map(|disk| Arc::clone(disk.faults()));
        test(&Rig { handle, pool, images, disks, recordings, faults }).await;
    });
}

impl Rig {
    async fn hand_over(&self) -> Result<(), GrowError> {
        self.pool.hand_over(new_disk("new", Arc::clone(&self.disks[NEW]))).await
    }

    async fn import(&self, chosen: &[usize]) -> Result<Pool, ImportError> {
        let disks: Vec<_> = chosen.iter().map(|at| Arc::clone(&self.disks[*at])).collect();
        Pool::import(&self.handle, CLUSTER, named_all(&disks)).await
    }

    fn fail(&self, disk: usize, kind: OperationKind) {
        self.faults[disk].inject(Fault::always(kind, IoError::Medium));
    }
}

/// Imports copies of the chosen disks, without those that have no labels.
async fn import_copies(
    handle: &Handle,
    images: &[Arc<ImageDevice>],
    chosen: &[usize],
) -> Result<Pool, ImportError> {
    let mut disks = Vec::new();
    for copy in chosen.iter().map(|at| in_life(images[*at].to_vec(), 2) as Arc<dyn BlockDevice>) {
        let content = examine(handle, &named("copy", &copy)).await.unwrap();
        disks.extend(matches!(content, DiskContent::Pool(_)).then_some(copy));
    }
    Pool::import(handle, CLUSTER, named_all(&disks)).await
}

/// Checks a volume and its snapshot.
async fn assert_whole(handle: &Handle, pool: &Pool, number: u8) {
    for (volume, offset, byte) in [(0, 0, number), (0, 4096, number), (2, 0, number), (2, 4096, 0)] {
        assert_eq!(byte_at(handle, pool, number + volume, offset).await, byte);
    }
    let stored = pool.member_record(volume_id(2)).unwrap().record.unwrap();
    assert_eq!(stored.members.len(), 2);
}

fn is_outdated(imported: &Result<Pool, ImportError>) -> bool {
    matches!(imported, Err(ImportError::Disk(DiskRefusal::Outdated { .. })))
}

#[test]
fn a_dead_lead_is_replaced_from_memory_and_outranked_before_space_is_reused() {
    with_rig(async |rig| {
        let Rig { handle, pool, .. } = rig;
        let (one, two) = (open(handle, pool, 1), open(handle, pool, 2));
        one.write(EXTENT, &page(5)).await.unwrap();
        two.write(EXTENT, &page(6)).await.unwrap();
        rig.fail(OLD, OperationKind::Any);
        assert!(two.flush().await.is_err() && matches!(pool.health(), PoolHealth::ReadOnly(_)));
        let work = async {
            rig.hand_over().await.unwrap();
            assert_eq!(pool.stopped_volumes(), [volume_id(1)]);
            let pool = rig.import(&[NEW, MEMBER]).await.unwrap();
            assert_eq!(byte_at(handle, &pool, 2, EXTENT).await, 6);
            let isolated = pool.volume(volume_id(1));
            assert!(matches!(isolated, Some(VolumeStatus::Isolated(_, DamageReason::DiskMissing(2)))));
            open(handle, &pool, 2).write_durably(2 * EXTENT, &page(7)).await.unwrap();
        };
        crashing(handle, &rig.recordings, work, async |images, has_ended| {
            let pool = import_copies(handle, &images, &[OLD, MEMBER, NEW]).await.unwrap();
            assert_whole(handle, &pool, 1).await;
            assert_whole(handle, &pool, 2).await;
            assert_eq!(byte_at(handle, &pool, 1, EXTENT).await, 0, "a map names unflushed data");
            let is_replaced = pool.disks().len() == 3;
            assert!(!is_replaced || byte_at(handle, &pool, 2, EXTENT).await == 6);
            let is_written = byte_at(handle, &pool, 2, 2 * EXTENT).await == 7;
            assert!(!has_ended || is_written);
            // The first checkpoint of the new lead may reuse space.
            let root = inspect(handle, named_all(&[in_life(images[NEW].to_vec(), 2) as _])).await;
            let has_begun = root.is_ok_and(|root| root.import_count > 1 << 20);
            assert!(!has_begun || is_outdated(&import_copies(handle, &images, &[OLD, MEMBER]).await));
            assert!(has_begun || !has_ended);
        })
        .await;

        // The old lead leaves with its last volume, and is then left out.
        let pool = rig.import(&[NEW, MEMBER]).await.unwrap();
        for number in [1, 3] {
            pool.delete_volume(volume_id(number), Generation(10)).await.unwrap();
        }
        remove(&pool, 2).await.unwrap();
        let pool = import_copies(handle, &rig.images, &[OLD, MEMBER, NEW]).await.unwrap();
        assert!(pool.disks()[2].record.is_vacant());
        assert_whole(handle, &pool, 2).await;
    });
}

#[test]
fn a_working_lead_is_emptied_under_writes_and_then_replaced() {
    with_rig(async |rig| {
        let Rig { handle, pool, .. } = rig;
        let one = open(handle, pool, 1);
        let emptying = async { while pool.empty_lead().await.unwrap() > 0 {} };
        join(emptying, one.write_durably(EXTENT, &page(5))).await.1.unwrap();
        assert!(!pool.needs_disk(volume_id(1), 0) && !pool.needs_disk(volume_id(3), 0));
        one.write(2 * EXTENT, &page(6)).await.unwrap();
        let work = async {
            rig.hand_over().await.unwrap();
            rig.import(&[NEW, MEMBER]).await.unwrap().export().await.unwrap();
        };
        crashing(handle, &rig.recordings, work, async |images, has_ended| {
            let pool = import_copies(handle, &images, &[OLD, MEMBER, NEW]).await.unwrap();
            assert_whole(handle, &pool, 1).await;
            assert_whole(handle, &pool, 2).await;
            assert_eq!((byte_at(handle, &pool, 1, EXTENT).await, pool.disks().len()), (5, 2));
            assert!(!has_ended || byte_at(handle, &pool, 1, 2 * EXTENT).await == 6);
        })
        .await;
        assert_eq!(examine(handle, &named("old", &rig.disks[OLD])).await.unwrap(), DiskContent::Blank);
        assert!(inspect(handle, named_all(&rig.disks[MEMBER..])).await.unwrap().findings.is_empty());

        // The data has kept its checksums.
        let mut member = rig.images[MEMBER].to_vec();
        member.chunks_mut(4096).filter(|it| **it == page(5)).for_each(|it| it[0] = 0);
        let pool = import(handle, &[in_life(member, 2), Arc::clone(&rig.disks[NEW])]).await;
        assert_eq!(open(handle, &pool, 1).read(EXTENT, 4096).await, Err(IoError::Medium));
    });
}

#[test]
fn an_old_lead_that_returns_is_a_member_even_if_it_takes_no_writes() {
    for is_writable in [true, false] {
        with_rig(async move |rig| {
            rig.fail(OLD, OperationKind::Write);
            rig.hand_over().await.unwrap();
            if is_writable {
                rig.faults[OLD].clear();
            }
            let (handle, pool) = (&rig.handle, rig.import(&[OLD, MEMBER, NEW]).await.unwrap());
            assert!(
                matches!(pool.health(), PoolHealth::Online) && pool.disks()[2].is_suspended != is_writable
            );
            assert_whole(handle, &pool, 1).await;
            let label = examine(handle, &named("old", &rig.disks[OLD])).await.unwrap();
            assert!(matches!(label, DiskContent::Pool(it) if (it.role == Role::Member) == is_writable));
            if is_writable {
                remove(&pool, 2).await.unwrap();
                assert_whole(handle, &rig.import(&[MEMBER, NEW]).await.unwrap(), 1).await;
            }
        });
    }
}

#[test]
fn two_leads_never_go_on_with_the_same_disk() {
    for has_member in [true, false] {
        with_rig(async move |rig| {
            rig.hand_over().await.unwrap();
            if has_member {
                rig.import(&[OLD, MEMBER]).await.unwrap();
                assert!(is_outdated(&rig.import(&[NEW, MEMBER]).await));
                return;
            }
            rig.import(&[OLD]).await.unwrap();
            rig.import(&[NEW, MEMBER]).await.unwrap();
            let pool = rig.import(&[OLD, MEMBER, NEW]).await.unwrap();
            assert!(pool.disks()[2].is_missing());
        });
    }
}

#[test]
fn a_hand_over_waits_for_all_members_and_is_repeated_after_a_failure() {
    with_rig(async |rig| {
        let Rig { handle, pool, .. } = rig;
        let alone = import_copies(handle, &rig.images, &[OLD]).await.unwrap();
        let refused = alone.check_successor(new_disk("new", Arc::clone(&rig.disks[NEW]))).await;
        assert!(matches!(refused, Err(GrowError::NeedsMembers)));
        assert!(pool.check_successor(new_disk("member", Arc::clone(&rig.disks[MEMBER]))).await.is_err());
        rig.fail(OLD, OperationKind::Any);
        // The new disk fails at each of its steps in turn.
        for steps in 0.. {
            let failure = async {
                handle.sleep(steps * STEP).await;
                rig.fail(NEW, OperationKind::Any);
            };
            let (result, ()) = join(rig.hand_over(), failure).await;
            rig.faults[NEW].clear();
            if result.is_ok() {
                break;
            }
            assert!(steps < 100, "{result:?}");
        }
        assert_whole(handle, &rig.import(&[NEW, MEMBER]).await.unwrap(), 2).await;
    });
}
