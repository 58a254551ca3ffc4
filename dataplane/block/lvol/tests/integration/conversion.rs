//! Conversion of the pools of releases before 0.3.0, which allocated whole extents.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::sync::Arc;

use basalt_bdev::{BlockDevice, BlockSize, IoError};
use basalt_clock::SeededRandom;
use basalt_device_mem::{Crashes, Fault, FaultyDevice, OperationKind, RecordingDevice};
use basalt_lvol::id::VolumeId;
use basalt_lvol::layout::{SLOT_OFFSETS, Superblock};
use basalt_lvol::{NewVolume, Pool, PoolHealth, ReadOnlyReason, VolumeError, VolumeStatus, inspect};
use basalt_reactor::{Handle, Progress};

use crate::compaction::{delete, device, rest};
use crate::features::{INCOMPAT, RO_COMPAT, patch};
use crate::golden::{DISKS, disks_of, path};
use crate::support::{
    Bytes, CLUSTER, MIB, create, flip, in_life, named_all, page_of_volume, run, thin, volume, volume_id,
};

/// Golden pools that allocated whole extents.
const OLD: [&str; 8] =
    ["pool", "trash", "replica", "written-through", "encrypted", "checksums", "checksum-log", "bloated"];
const PAGE: usize = 4096;
const CHUNK: u64 = MIB / 16;
/// Offset of a page in a chunk that no golden volume has written.
const UNWRITTEN: u64 = 9 * CHUNK + 8192;

/// Bytes of each disk of a pool.
type Images = Vec<Vec<u8>>;
/// Pages that are not zero, by volume and offset.
type Content = BTreeMap<(VolumeId, u64), Result<Vec<u8>, IoError>>;

async fn golden(handle: &Handle, name: &str) -> Images {
    let pages = std::fs::read(path(&format!("v1-{name}.pages"))).unwrap();
    let mut images = Vec::new();
    for disk in disks_of(handle, &pages, DISKS).await {
        let (bytes, mut image) = (Bytes::open(handle, &*disk), Vec::new());
        for offset in (0..disk.info().bytes()).step_by(1 << 16) {
            image.extend(bytes.read(offset, 1 << 16).await.unwrap());
        }
        images.push(image);
    }
    images
}

fn disks(images: &Images) -> Vec<Arc<dyn BlockDevice>> {
    images.iter().map(|image| in_life(image.clone(), 1) as _).collect()
}

async fn import(handle: &Handle, disks: &[Arc<dyn BlockDevice>]) -> Pool {
    Pool::import(handle, CLUSTER, named_all(disks)).await.unwrap()
}

/// Returns whether an intact superblock of the lead has the bit *chunks*, so that old releases refuse it.
async fn is_converted(handle: &Handle, lead: &dyn BlockDevice) -> bool {
    let mut has_bit = false;
    for (slot, offset) in (0..).zip(SLOT_OFFSETS) {
        let page = Bytes::open(handle, lead).read(offset, PAGE).await.unwrap();
        has_bit |= Superblock::decode(&page, slot).is_ok_and(|found| found.allocates_by_chunk);
    }
    has_bit
}

/// Reads the volumes in service, wherever a golden one has data.
async fn content(handle: &Handle, pool: &Pool) -> Content {
    let mut content = Content::new();
    for (id, status) in pool.volumes() {
        let VolumeStatus::Ready(record, device) = status else { continue };
        let bytes = Bytes::open(handle, &*device);
        let offsets = (0..2 * MIB).step_by(PAGE).chain([600 * MIB]).filter(|offset| *offset < record.size);
        for offset in offsets.filter(|offset| pool.locate_data(id, *offset).is_some()) {
            let page = bytes.read(offset, PAGE).await;
            if page.as_deref() != Ok(&[0; PAGE]) {
                content.insert((id, offset), page);
            }
        }
    }
    content
}

/// Writes a page of these volumes durably, and returns the pages.
async fn write(handle: &Handle, pool: &Pool, numbers: &[u8]) -> Content {
    let mut written = Content::new();
    for &number in numbers {
        let bytes = Bytes::open(handle, &*device(pool, number));
        bytes.write_durably(UNWRITTEN, &[number; PAGE]).await.unwrap();
        written.insert((volume_id(number), UNWRITTEN), Ok(vec![number; PAGE]));
    }
    written
}

/// Reads an old pool without a conversion: an unknown feature makes it read-only.
async fn content_of_old(handle: &Handle, images: &Images) -> Content {
    let mut images = images.clone();
    patch(&mut images[0], &SLOT_OFFSETS, RO_COMPAT + 7, &[0x80]);
    let devices = Vec::from_iter(images.iter().map(|image| in_life(image.clone(), 1)));
    let pool = import(handle, &Vec::from_iter(devices.iter().map(|disk| Arc::clone(disk) as _))).await;
    assert!(matches!(pool.health(), PoolHealth::ReadOnly(ReadOnlyReason::UnknownFeature)));
    let content = content(handle, &pool).await;
    assert!(devices.iter().map(|disk| disk.to_vec()).eq(images), "nothing was written");
    content
}

/// Converts a pool and writes to some volumes. Then checks what a power failure, or the end of the process,
/// can leave at each step.
async fn crash_conversion(handle: &Handle, images: &Images, numbers: &[u8]) {
    let before = content_of_old(handle, images).await;
    let recorded: Vec<_> = disks(images).into_iter().map(RecordingDevice::new).map(Arc::new).collect();
    let (observed, points) = (recorded.clone(), Rc::new(RefCell::new(BTreeSet::new())));
    let now = move || Vec::from_iter(observed.iter().map(|disk| disk.recording().len()));
    let observer = handle.add_poller({
        let (now, points) = (now.clone(), Rc::clone(&points));
        move || {
            points.borrow_mut().insert(now());
            Progress::Idle
        }
    });
    assert!(!is_converted(handle, &*recorded[0]).await);
    let pool = import(handle, &Vec::from_iter(recorded.iter().map(|disk| Arc::clone(disk) as _))).await;
    let converted = now();
    let (written, end) = (write(handle, &pool, numbers).await, now());
    handle.remove_poller(observer);
    let mut random = SeededRandom::new(1);
    for loses_power in [true, false] {
        let of_disk = |(disk, image): (&Arc<RecordingDevice>, &Vec<u8>)| {
            let crashes = Crashes::new(disk.recording(), image.clone(), BlockSize::B512, true);
            if loses_power { crashes } else { crashes.of_process_ends() }
        };
        let mut crashes: Vec<_> = recorded.iter().zip(images).map(of_disk).collect();
        let all: Vec<_> = points.borrow().iter().chain([&end]).cloned().collect();
        for point in all {
            crashes.iter_mut().zip(&point).for_each(|(crashes, point)| crashes.advance(*point));
            let left = crashes.iter().map(|crashes| crashes.state(&mut random).device);
            let life = 1 + u64::from(loses_power);
            let left = Vec::from_iter(left.map(|disk| Arc::new(disk.with_cache_lifetime(life)) as _));
            let left: &[Arc<dyn BlockDevice>] = &left;
            assert!(point < converted || is_converted(handle, &*left[0]).await, "at {point:?}");
            let pool = import(handle, left).await;
            assert!(matches!(pool.health(), PoolHealth::Online) && is_converted(handle, &*left[0]).await);
            let mut found = content(handle, &pool).await;
            for (place, page) in &written {
                assert!(found.remove(place).as_ref() == Some(page) || point < end, "a durable write is lost");
            }
            assert!(found == before, "at {point:?}");
        }
    }
}

#[test]
fn every_old_pool_opens_whole_takes_writes_and_reopens() {
    for name in OLD {
        run(1, move |handle| async move {
            let images = golden(&handle, name).await;
            let (mut expected, disks) = (content_of_old(&handle, &images).await, disks(&images));
            assert!(!is_converted(&handle, &*disks[0]).await, "{name}");
            let pool = import(&handle, &disks).await;
            assert!(is_converted(&handle, &*disks[0]).await, "{name}");
            assert!(content(&handle, &pool).await == expected, "{name}");
            pool.create_volume(thin(9, MIB)).await.unwrap();
            expected.extend(write(&handle, &pool, &[1, 9]).await);
            rest(&handle, &pool).await;
            pool.export().await.unwrap();
            assert_eq!(inspect(&handle, named_all(&disks)).await.unwrap().findings, [], "{name}");
            assert!(content(&handle, &import(&handle, &disks).await).await == expected, "{name}");
        });
    }
}

#[test]
fn a_conversion_can_be_cut_anywhere() {
    for (name, numbers) in [("pool", &[1, 3, 6][..]), ("trash", &[1]), ("bloated", &[1, 2])] {
        run(2, move |handle| async move {
            crash_conversion(&handle, &golden(&handle, name).await, numbers).await;
        });
    }
}

#[test]
fn a_pool_without_a_free_chunk_or_room_for_metadata_is_converted() {
    run(3, |handle| async move {
        let disk = in_life(vec![0; 8 << 20], 1);
        let pool = create(&handle, &[disk.clone() as _]).await.unwrap();
        pool.create_volume(volume(1, pool.free())).await.unwrap();
        Bytes::open(&handle, &*device(&pool, 1)).write_durably(0, &[7; PAGE]).await.unwrap();
        for number in 1 << 16.. {
            let mut new = NewVolume { id: VolumeId(uuid::Uuid::from_u128(number)), ..thin(2, CHUNK) };
            new.identity.nqn += &number.to_string();
            if let Err(error) = pool.create_volume(new).await {
                assert!(matches!(error, VolumeError::MetadataFull) && pool.free() == 0, "{error}");
                break;
            }
        }
        // Thick and empty volumes are stored as old releases did. Nothing else asks for a checkpoint here.
        let mut image = disk.to_vec();
        patch(&mut image, &SLOT_OFFSETS, INCOMPAT, &[0]);
        crash_conversion(&handle, &vec![image], &[1]).await;
    });
}

#[test]
fn a_pool_whose_conversion_fails_is_read_and_converts_when_it_resumes() {
    run(4, |handle| async move {
        let images = golden(&handle, "pool").await;
        let (mut expected, mut disks) = (content_of_old(&handle, &images).await, disks(&images));
        let lead = Arc::new(FaultyDevice::new(Arc::clone(&disks[0])));
        lead.faults().inject(Fault::always(OperationKind::Write, IoError::Medium));
        disks[0] = lead.clone();
        let pool = import(&handle, &disks).await;
        assert!(matches!(pool.health(), PoolHealth::ReadOnly(ReadOnlyReason::MetadataWriteFailed(_))));
        lead.faults().clear();
        Bytes::open(&handle, &*device(&pool, 6)).write(UNWRITTEN, &[6; PAGE]).await.unwrap_err();
        assert!(content(&handle, &pool).await == expected && !is_converted(&handle, &*lead).await);
        pool.resume().await.unwrap();
        assert!(is_converted(&handle, &*lead).await);
        expected.extend(write(&handle, &pool, &[6]).await);
        assert!(content(&handle, &import(&handle, &disks).await).await == expected);
    });
}

#[test]
fn a_damaged_pool_is_read_and_its_conversion_frees_no_chunk() {
    run(5, |handle| async move {
        let images = golden(&handle, "bloated").await;
        let (mut expected, disks) = (content_of_old(&handle, &images).await, disks(&images));
        expected.retain(|(id, _), _| *id != volume_id(3));
        flip(&handle, &*disks[0], page_of_volume(&handle, &*disks[0], volume_id(3)).await + 700).await;
        for _ in 0..2 {
            let pool = import(&handle, &disks).await;
            assert!(matches!(pool.volume(volume_id(3)), Some(VolumeStatus::Isolated(..))));
            assert!(content(&handle, &pool).await == expected && is_converted(&handle, &*disks[0]).await);
            assert_eq!((pool.usage().loose, pool.usage().used), (0, 9 * MIB));
        }
        let pool = import(&handle, &disks).await;
        delete(&pool, 3).await;
        assert_eq!(pool.usage().used, (16 + 5) * CHUNK);
    });
}
