//! Members that fail or leave: only the volumes with data on them notice, at every point of a power failure.

use std::cell::RefCell;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use basalt_bdev::{BlockDevice, BlockSize, IoError};
use basalt_clock::SeededRandom;
use basalt_device_mem::{
    Crashes, DelayDevice, Delays, Fault, Faults, FaultyDevice, ImageDevice, OperationKind, Recording,
    RecordingDevice,
};
use basalt_lvol::id::{Epoch, Generation, PurgeOrder};
use basalt_lvol::layout::DamageReason;
use basalt_lvol::{
    DiskContent, NewVolume, Pool, PoolHealth, Removal, RemoveError, VolumeStatus, examine, inspect,
};
use basalt_reactor::Handle;
use futures::future::{join, join3};

use crate::support::{
    Bytes, CLUSTER, MIB, create_of, in_life, named, named_all, new_disk, ram, run, snapshot, thin, volume,
    volume_id,
};

/// Time of any write or flush.
pub(crate) const STEP: Duration = Duration::from_millis(1);
const PAGE: u64 = 4096;
pub(crate) const EXTENT: u64 = 256 << 10;

type Disks = Vec<Arc<dyn BlockDevice>>;

/// Pool of a lead and a member with write caches. Volume 1 lies on the lead and volume 2 on the member, and
/// the first page of each holds its number.
struct Rig {
    handle: Handle,
    pool: Pool,
    images: [Arc<ImageDevice>; 2],
    recordings: [Arc<Recording>; 2],
    member: Arc<Faults>,
    one: Bytes,
    two: Bytes,
}

/// Content of a disk that counts as blank, with old data where extents will be.
pub(crate) fn used_disk(index: usize) -> Vec<u8> {
    [vec![0; if index == 1 { 1 << 20 } else { 5 << 20 }], vec![0xaa; 2 << 20], vec![0; 1 << 20]].concat()
}

pub(crate) fn page(byte: u8) -> Vec<u8> {
    vec![byte; 4096]
}

fn with_rig(checksums: bool, test: impl AsyncFnOnce(&Rig) + 'static) {
    with_member_that_writes_in(STEP, checksums, test);
}

fn with_member_that_writes_in(time: Duration, checksums: bool, test: impl AsyncFnOnce(&Rig) + 'static) {
    run(1, async move |handle| {
        let images = [0, 1].map(|index| in_life(used_disk(index), 1));
        let faulty = images.each_ref().map(|image| Arc::new(FaultyDevice::new(Arc::clone(image) as _)));
        let delays = [STEP, time].map(|write| Delays { read: Duration::ZERO, write, flush: STEP });
        let slow = |index: usize| {
            Arc::new(DelayDevice::new(Arc::<FaultyDevice>::clone(&faulty[index]), delays[index]))
        };
        let disks = [0, 1].map(|index| Arc::new(RecordingDevice::new(slow(index))));
        let recordings = disks.each_ref().map(|disk| Arc::clone(disk.recording()));
        let pool = create_of(&handle, disks.map(|disk| new_disk("disk", disk)).into(), EXTENT).await.unwrap();
        for number in [1, 2] {
            let device = pool.create_volume(NewVolume { checksums, ..thin(number, 8 * MIB) }).await.unwrap();
            Bytes::open(&handle, &*device).write_durably(0, &page(number)).await.unwrap();
            assert_eq!(pool.needs_disk(volume_id(number), 1), number == 2);
        }
        let [one, two] = [1, 2].map(|number| open(&handle, &pool, number));
        test(&Rig { handle, pool, images, recordings, member: Arc::clone(faulty[1].faults()), one, two })
            .await;
    });
}

pub(crate) fn open(handle: &Handle, pool: &Pool, number: u8) -> Bytes {
    let Some(VolumeStatus::Ready(_, device)) = pool.volume(volume_id(number)) else {
        panic!(
            "volume {number} is {:?} in a pool that is {:?}",
            pool.volume(volume_id(number)),
            pool.health()
        )
    };
    Bytes::open(handle, &*device)
}

/// Returns the byte that fills a page of a volume.
pub(crate) async fn byte_at(handle: &Handle, pool: &Pool, number: u8, offset: u64) -> u8 {
    let found = open(handle, pool, number).read(offset, 4096).await.unwrap();
    assert!(found == page(found[0]), "volume {number} has mixed bytes at {offset}");
    found[0]
}

pub(crate) async fn import(handle: &Handle, disks: &[Arc<dyn BlockDevice>]) -> Pool {
    Pool::import(handle, CLUSTER, named_all(disks)).await.unwrap()
}

pub(crate) async fn remove(pool: &Pool, disk: usize) -> Result<(), RemoveError> {
    while let Removal::Emptying { .. } = pool.remove_disk(disk).await? {}
    Ok(())
}

impl Rig {
    /// Copies of the disks as the end of the process would leave them now.
    fn after_restart(&self) -> Disks {
        self.images.iter().map(|image| in_life(image.to_vec(), 1) as _).collect()
    }

    async fn crashing(&self, work: impl Future<Output = ()>, check: impl AsyncFn(Disks, bool)) {
        crashing(&self.handle, &self.recordings, work, async |images, has_ended| {
            check(images.into_iter().map(|image| image as _).collect(), has_ended).await;
        })
        .await;
    }
}

/// Runs `work`, and checks a state that a power failure may leave at each step of the disks. `check` is told
/// whether the work had ended.
pub(crate) async fn crashing(
    handle: &Handle,
    recordings: &[Arc<Recording>],
    work: impl Future<Output = ()>,
    check: impl AsyncFn(Vec<Arc<ImageDevice>>, bool),
) {
    let lengths = |recordings: &[Arc<Recording>]| recordings.iter().map(|it| it.len()).collect::<Vec<_>>();
    let points = Rc::new(RefCell::new(Vec::new()));
    let (sleeper, noted, watched) = (handle.clone(), Rc::downgrade(&points), recordings.to_vec());
    drop(handle.spawn(async move {
        while let Some(()) = noted.upgrade().map(|noted| noted.borrow_mut().push(lengths(&watched))) {
            sleeper.sleep(STEP / 2).await;
        }
    }));
    work.await;
    let (mut points, end) = (Rc::into_inner(points).unwrap().into_inner(), lengths(recordings));
    points.push(end.clone());
    points.dedup();
    assert!(points.len() > 4, "{points:?}");
    let crashes = recordings.iter().enumerate();
    let mut crashes: Vec<_> = crashes
        .map(|(at, recording)| Crashes::new(recording, used_disk(at), BlockSize::B512, true))
        .collect();
    let mut random = SeededRandom::new(1);
    for point in points {
        let states = crashes.iter_mut().zip(&point).map(|(crashes, point)| {
            crashes.advance(*point);
            Arc::new(crashes.state(&mut random).device.with_cache_lifetime(2))
        });
        check(states.collect(), point == end).await;
    }
}

#[test]
fn volumes_without_data_on_a_dead_member_notice_nothing() {
    for (error, checksums) in [(IoError::Medium, true), (IoError::DeviceGone, false)] {
        with_rig(checksums, async move |rig| {
            let Rig { handle, pool, one, two, .. } = rig;
            pool.snapshot(volume_id(2), snapshot(3)).await.unwrap();
            // Both are acknowledged, and only in the member's cache.
            two.write(0, &page(4)).await.unwrap();
            two.write(EXTENT, &page(4)).await.unwrap();
            pool.delete_volume(volume_id(3), Generation(10)).await.unwrap();
            two.write(2 * EXTENT, &page(5)).await.unwrap();
            two.write(2 * EXTENT + 8 * PAGE, &page(5)).await.unwrap();
            rig.member.inject(Fault::always(OperationKind::Any, error));
            let work = async {
                let began = handle.now();
                one.write(EXTENT, &page(6)).await.unwrap();
                one.flush().await.unwrap();
                assert!(handle.now().since(began) < 20 * STEP);
                pool.snapshot(volume_id(1), snapshot(4)).await.unwrap();
                let new = pool.create_volume(thin(5, MIB)).await.unwrap();
                Bytes::open(handle, &*new).write_durably(0, &page(7)).await.unwrap();
            };
            rig.crashing(work, async |disks, has_ended| {
                let pool = import(handle, &disks).await;
                assert_eq!(byte_at(handle, &pool, 2, 0).await, 4);
                for offset in [2 * EXTENT, 2 * EXTENT + 8 * PAGE] {
                    assert_eq!(byte_at(handle, &pool, 2, offset).await, 0, "a map names unflushed data");
                }
                assert!(!has_ended || byte_at(handle, &pool, 1, EXTENT).await == 6);
            })
            .await;
            assert!(pool.disks()[1].is_suspended && matches!(pool.health(), PoolHealth::Online));
            assert_eq!(two.read(2 * EXTENT, 4096).await, Err(IoError::DeviceGone), "it would read zeroes");
            assert!(two.flush().await.is_err() && pool.snapshot(volume_id(2), snapshot(6)).await.is_err());
            let has_boot_id = |number| match pool.volume(volume_id(number)) {
                Some(VolumeStatus::Ready(_, device)) => pool.boot_id_of(&device).is_some(),
                other => panic!("{other:?}"),
            };
            assert_eq!([1, 2].map(has_boot_id), [true, false]);

            one.write(2 * EXTENT, &page(8)).await.unwrap();
            let pool = import(handle, &rig.after_restart()[..1]).await;
            assert!(matches!(pool.health(), PoolHealth::Online));
            assert_eq!(
                (byte_at(handle, &pool, 1, 2 * EXTENT).await, byte_at(handle, &pool, 5, 0).await),
                (8, 7)
            );
        });
    }
}

#[test]
fn a_write_that_waits_for_a_failed_flush_fails_and_gets_its_old_chunk_back() {
    with_rig(false, async |rig| {
        let Rig { handle, pool, one, two, .. } = rig;
        two.write_durably(0, &[2; 16 << 10]).await.unwrap();
        pool.snapshot(volume_id(2), snapshot(3)).await.unwrap();
        one.write(EXTENT, &page(1)).await.unwrap();
        rig.member.inject(Fault::always(OperationKind::Flush, IoError::Medium));
        // The write drops the volume's reference to the old chunk, and the deletion drops the last one.
        let deletion = async {
            handle.sleep(STEP).await;
            pool.delete_volume(volume_id(3), Generation(10)).await
        };
        let (failed, flushed, deleted) =
            join3(two.write_durably(0, &[9; 16 << 10]), one.flush(), deletion).await;
        assert_eq!((failed, flushed, deleted.is_ok()), (Err(IoError::Medium), Ok(()), true));
        assert_eq!(two.read(0, 16 << 10).await.unwrap(), [2; 16 << 10]);
        two.write(4 * EXTENT, &page(9)).await.unwrap();
        assert_eq!(two.flush().await, Err(IoError::Medium), "the pool's flush leaves the member out");
        let pool = import(handle, &rig.after_restart()).await;
        assert_eq!(byte_at(handle, &pool, 2, 0).await, 2);
    });
}

#[test]
fn a_volume_that_has_left_a_member_does_not_depend_on_it() {
    for has_grant in [false, true] {
        with_rig(false, async move |rig| {
            let Rig { handle, pool, two, .. } = rig;
            // The write's grant is open while the volume has no data at all.
            let write = async { if has_grant { two.write(EXTENT, &page(4)).await } else { Ok(()) } };
            let discard = async {
                handle.sleep(STEP / 4).await;
                two.unmap(0, EXTENT).await
            };
            assert_eq!(join(write, discard).await, (Ok(()), Ok(())));
            two.flush().await.unwrap();
            pool.snapshot(volume_id(2), snapshot(3)).await.unwrap();
            assert_eq!([2, 3].map(|number| pool.needs_disk(volume_id(number), 1)), [has_grant; 2]);

            rig.member.inject(Fault::always(OperationKind::Any, IoError::Medium));
            assert_eq!(
                two.write(2 * EXTENT, &page(5)).await.is_err(),
                has_grant,
                "before the death is known"
            );
            rig.one.write(EXTENT, &page(6)).await.unwrap();
            rig.one.flush().await.unwrap();
            two.write(2 * EXTENT, &page(5)).await.unwrap();
            assert_eq!(two.flush().await.is_err(), has_grant);
        });
    }
}

#[test]
fn a_member_that_fails_a_flush_and_can_be_read_stops_only_its_own_volumes() {
    with_rig(false, async |rig| {
        let Rig { handle, pool, one, two, .. } = rig;
        two.write(EXTENT, &page(4)).await.unwrap();
        rig.member.inject(Fault::always(OperationKind::Flush, IoError::Medium));
        one.write(EXTENT, &page(6)).await.unwrap();
        one.flush().await.unwrap();
        assert!(matches!(pool.health(), PoolHealth::Online) && pool.disks()[1].is_suspended);
        assert!(two.flush().await.is_err() && two.read(EXTENT, 4096).await.is_err());
        let pool = import(handle, &rig.after_restart()).await;
        assert_eq!((byte_at(handle, &pool, 1, EXTENT).await, byte_at(handle, &pool, 2, 0).await), (6, 2));
    });
}

#[test]
fn a_durable_overwrite_fails_if_its_chunk_is_undone_while_it_runs() {
    with_member_that_writes_in(100 * STEP, false, async |rig| {
        let Rig { handle, one, two, .. } = rig;
        two.write(EXTENT, &page(4)).await.unwrap();
        one.write(EXTENT, &page(6)).await.unwrap();
        let suspension = async {
            handle.sleep(STEP).await;
            rig.member.inject(Fault::always(OperationKind::Flush, IoError::Medium));
            one.flush().await
        };
        let (written, flushed) = join(two.write_durably(EXTENT, &page(5)), suspension).await;
        let pool = import(handle, &rig.after_restart()).await;
        assert_eq!((flushed, byte_at(handle, &pool, 2, EXTENT).await), (Ok(()), 0));
        assert!(written.is_err(), "a durable write was acknowledged, and is lost");
    });
}

#[test]
fn a_member_is_emptied_under_writes_and_leaves_at_one_checkpoint() {
    with_rig(true, async |rig| {
        let Rig { handle, pool, two, .. } = rig;
        two.write_durably(EXTENT, &vec![3; 256 << 10]).await.unwrap();
        pool.snapshot(volume_id(2), snapshot(3)).await.unwrap();
        two.write_durably(EXTENT + PAGE, &page(4)).await.unwrap();
        pool.snapshot(volume_id(2), snapshot(4)).await.unwrap();
        two.write_durably(EXTENT + PAGE, &page(5)).await.unwrap();
        two.write_durably(2 * EXTENT, &page(5)).await.unwrap();
        pool.trash_volume(volume_id(4), Generation(11), PurgeOrder(1)).await.unwrap();
        let (old_member, used) = (rig.after_restart().remove(1), pool.usage().used);
        let writes = async {
            for byte in 6..10 {
                two.write_durably(2 * EXTENT, &[byte; 512]).await.unwrap();
            }
        };
        let work = async { join(remove(pool, 1), writes).await.0.unwrap() };
        rig.crashing(work, async |mut disks, has_ended| {
            if !matches!(examine(handle, &named("member", &disks[1])).await, Ok(DiskContent::Pool(_))) {
                disks.pop();
            }
            let pool = import(handle, &disks).await;
            pool.restore_volume(volume_id(4), Generation(12), Epoch::default()).await.unwrap();
            for (number, offset, byte) in [(1, 0, 1), (2, 0, 2), (2, EXTENT, 3), (2, EXTENT + PAGE, 5)]
                .into_iter()
                .chain([(3, EXTENT + PAGE, 3), (4, EXTENT + PAGE, 4)])
            {
                assert_eq!(byte_at(handle, &pool, number, offset).await, byte);
            }
            let written = open(handle, &pool, 2).read(2 * EXTENT, 512).await.unwrap()[0];
            assert!((if has_ended { 9 } else { 5 }..10).contains(&written));
            assert!(!has_ended || (disks.len() == 1 && pool.disks()[1].record.is_vacant()));
        })
        .await;
        let moved = pool.usage().compaction.moved;
        assert!(moved <= used && !pool.needs_disk(volume_id(2), 1), "{moved} of {used}");
        two.write(3 * EXTENT, &page(6)).await.unwrap();

        // The old disk is left out, and the blank one takes the vacant index after an import.
        let mut disks = rig.after_restart();
        let blank = std::mem::replace(&mut disks[1], old_member);
        let pool = import(handle, &disks).await;
        assert_eq!((byte_at(handle, &pool, 2, 3 * EXTENT).await, &pool.disks()[1].name), (6, &None));
        assert!(pool.add_disk(new_disk("old", Arc::clone(&disks[1]))).await.is_err());
        pool.add_disk(new_disk("blank", Arc::clone(&blank))).await.unwrap();
        pool.create_volume(NewVolume { checksums: true, ..volume(5, 2 * MIB) }).await.unwrap();
        assert!(pool.disks().len() == 2 && pool.needs_disk(volume_id(5), 1));
        pool.export().await.unwrap();
        disks.push(blank);
        assert!(inspect(handle, named_all(&disks)).await.unwrap().findings.is_empty());
    });
}

#[test]
fn a_member_stays_while_the_others_lack_room_or_its_data_cannot_be_read() {
    with_rig(false, async |rig| {
        let Rig { pool, two, .. } = rig;
        let capacity = pool.capacity();
        assert!(matches!(remove(pool, 0).await, Err(RemoveError::NoMember)));
        rig.member.inject(Fault::always(OperationKind::Read, IoError::Medium));
        assert!(matches!(remove(pool, 1).await, Err(RemoveError::Stuck(id)) if id == volume_id(2)));
        rig.member.clear();
        pool.create_volume(volume(3, 4 * MIB)).await.unwrap();
        assert!(matches!(remove(pool, 1).await, Err(RemoveError::NoRoom { .. })));
        assert_eq!((pool.capacity(), two.read(0, 4096).await), (capacity, Ok(page(2))));
        pool.delete_volume(volume_id(3), Generation(10)).await.unwrap();
        remove(pool, 1).await.unwrap();
        assert_eq!((pool.capacity(), two.read(0, 4096).await), (capacity / 2, Ok(page(2))));
    });
}

#[test]
fn a_dead_member_leaves_once_no_volume_has_data_on_it() {
    with_rig(true, async |rig| {
        let Rig { handle, pool, two, .. } = rig;
        two.write(EXTENT, &page(4)).await.unwrap();
        let disks = rig.after_restart();
        assert!(matches!(import(handle, &disks[..1]).await.health(), PoolHealth::ReadOnly(_)));
        let missing = Pool::import_without_missing(handle, CLUSTER, named_all(&disks[..1])).await.unwrap();
        let isolated = missing.volume(volume_id(2));
        assert!(matches!(isolated, Some(VolumeStatus::Isolated(_, DamageReason::DiskMissing(1)))));
        rig.member.inject(Fault::always(OperationKind::Any, IoError::Medium));
        pool.avoid_disks(0b10);
        for pool in [pool, &missing] {
            pool.add_disk(new_disk("new", in_life(used_disk(1), 1))).await.unwrap();
            assert!(matches!(remove(pool, 1).await, Err(RemoveError::Needed { .. })));
            pool.delete_volume(volume_id(2), Generation(10)).await.unwrap();
            remove(pool, 1).await.unwrap();
            assert!(pool.disks()[1].record.is_vacant() && pool.disks()[2].name.is_some());
            pool.create_volume(NewVolume { checksums: true, ..volume(2, 4 * MIB) }).await.unwrap();
            assert_eq!((byte_at(handle, pool, 1, 0).await, byte_at(handle, pool, 2, 0).await), (1, 0));
        }
    });
}

#[test]
fn pages_on_a_member_that_dies_or_leaves_are_written_anew() {
    for dies in [true, false] {
        run(3, async move |handle| {
            // The lead has room for 576 pages of maps. Further ones go to the member.
            let member = FaultyDevice::new(ram(260 * MIB));
            let faults = Arc::clone(member.faults());
            let (lead, offsets) = (ram(64 * MIB), (0..600).map(|leaf| leaf * 256 * (64 << 10)));
            let pool = create_of(&handle, vec![new_disk("lead", Arc::clone(&lead))], 64 << 10).await.unwrap();
            let bytes = Bytes::open(&handle, &*pool.create_volume(thin(1, 64 << 30)).await.unwrap());
            bytes.write(0, &page(7)).await.unwrap();
            pool.add_disk(new_disk("member", Arc::new(member))).await.unwrap();
            for offset in offsets.clone() {
                bytes.write(offset, &page(7)).await.unwrap();
            }
            pool.snapshot(volume_id(1), snapshot(2)).await.unwrap();
            assert!(matches!(import(&handle, &[Arc::clone(&lead)]).await.health(), PoolHealth::ReadOnly(_)));
            if dies {
                faults.inject(Fault::always(OperationKind::Any, IoError::Medium));
                bytes.write(599 * 256 * (64 << 10), &page(7)).await.unwrap();
                pool.avoid_disks(0b10);
                pool.outdate_copies().await.unwrap();
            } else {
                remove(&pool, 1).await.unwrap();
            }
            drop((bytes, pool));
            let pool = import(&handle, &[lead]).await;
            assert!(matches!(pool.health(), PoolHealth::Online));
            for offset in offsets.step_by(7) {
                assert_eq!(
                    (byte_at(&handle, &pool, 1, offset).await, byte_at(&handle, &pool, 2, offset).await),
                    (7, 7)
                );
            }
        });
    }
}

#[cfg(basalt_planted)]
#[test]
fn every_planted_bug_is_found() {
    crate::support::assert_found(&[
        ("lvol-unflushed-change-kept", volumes_without_data_on_a_dead_member_notice_nothing),
        ("lvol-undone-write-acknowledged", a_durable_overwrite_fails_if_its_chunk_is_undone_while_it_runs),
    ]);
}

#[test]
fn a_first_write_leaves_a_member_that_has_died_unnoticed() {
    for checksums in [false, true] {
        with_rig(checksums, async move |rig| {
            let Rig { handle, pool, .. } = rig;
            for number in [3, 4] {
                pool.create_volume(NewVolume { checksums, ..thin(number, 8 * MIB) }).await.unwrap();
            }
            // Volume 3 goes to the emptier disk, and is then given up, so that the next one goes there too.
            pool.delete_volume(volume_id(2), Generation(10)).await.unwrap();
            open(handle, pool, 3).write_durably(0, &page(3)).await.unwrap();
            assert!(pool.needs_disk(volume_id(3), 1));
            pool.delete_volume(volume_id(3), Generation(10)).await.unwrap();
            rig.member.inject(Fault::always(OperationKind::Any, IoError::Medium));
            open(handle, pool, 4).write_durably(EXTENT - PAGE, &[page(4), page(5)].concat()).await.unwrap();
            let pool = import(handle, &rig.after_restart()).await;
            assert_eq!(byte_at(handle, &pool, 4, EXTENT - PAGE).await, 4);
            assert_eq!(byte_at(handle, &pool, 4, EXTENT).await, 5);
            assert!(!pool.needs_disk(volume_id(4), 1));
        });
    }
}

#[test]
fn a_power_failure_that_takes_a_member_away_damages_no_journal() {
    with_rig(false, async |rig| {
        let Rig { handle, two, .. } = rig;
        let work = async {
            for extent in 1..7 {
                two.write(extent * EXTENT, &page(4)).await.unwrap();
            }
        };
        rig.crashing(work, async |disks, _| {
            let pool = Pool::import_without_missing(handle, CLUSTER, named_all(&disks[..1])).await.unwrap();
            assert!(matches!(pool.health(), PoolHealth::Online), "{:?}", pool.health());
            assert_eq!(byte_at(handle, &pool, 1, 0).await, 1);
        })
        .await;
    });
}
