//! Golden images: pools as each format version wrote them. Later programs must read them, or refuse them with
//! a reason.

use std::path::PathBuf;
use std::sync::Arc;

use crate::support::{
    Bytes, CLUSTER, MIB, create, flip, named_all, page_of_volume, ram, run, snapshot, thin, volume, volume_id,
};
use basalt_bdev::{BlockDevice, BlockSize, IoError};
use basalt_dma::crc32c;
use basalt_ids::{KeyCheck, KeyId, ReplicaId, SetVersion, WrappedKey};
use basalt_lvol::id::{Epoch, Generation, PurgeOrder, Revision};
use basalt_lvol::layout::{Expendable, SLOT_OFFSETS, StoredRecord, Superblock, SuperblockError};
use basalt_lvol::{DiskRefusal, ImportError, NewVolume, Pool, PoolHealth, VolumeStatus, inspect};
use basalt_reactor::Handle;
use basalt_replica_wire::{MemberRecord, PageCheck, ScrubRecord, Session};

const PAGE: usize = 4096;
/// Sizes of the disks: a lead and a member.
pub(crate) const DISKS: [u64; 2] = [12 * MIB, 5 * MIB];

pub(crate) fn path(name: &str) -> PathBuf {
    PathBuf::from(env!("CARGO_MANIFEST_DIR")).join("tests/golden").join(name)
}

/// Encodes the pages that are not zero, each with its disk and offset.
async fn image_of(handle: &Handle, disks: &[Arc<dyn BlockDevice>]) -> Vec<u8> {
    let mut image = Vec::new();
    for (index, disk) in (0_u64..).zip(disks) {
        let bytes = Bytes::open(handle, &**disk);
        for offset in (0..disk.info().bytes()).step_by(PAGE) {
            let page = bytes.read(offset, PAGE).await.unwrap();
            if page.iter().any(|byte| *byte != 0) {
                image.extend(index.to_le_bytes());
                image.extend(offset.to_le_bytes());
                image.extend(page);
            }
        }
    }
    image
}

pub(crate) async fn disks_of<const N: usize>(
    handle: &Handle,
    image: &[u8],
    sizes: [u64; N],
) -> [Arc<dyn BlockDevice>; N] {
    let disks = sizes.map(ram);
    for record in image.chunks(16 + PAGE) {
        let disk = usize::try_from(u64::from_le_bytes(record[..8].try_into().unwrap())).unwrap();
        let offset = u64::from_le_bytes(record[8..16].try_into().unwrap());
        Bytes::open(handle, &*disks[disk]).write(offset, &record[16..]).await.unwrap();
    }
    disks
}

/// Reads the golden image of a pool. `BASALT_WRITE_GOLDEN=1` writes it if the file is missing, and never
/// replaces one. Most images are of earlier releases, so `make` tells their history but gives other bytes.
fn golden<F: Future<Output = ()> + 'static>(name: &str, make: fn(Handle, Pool) -> F) -> Vec<u8> {
    golden_with(name, DISKS, async move |handle, pool, _| make(handle, pool).await)
}

/// Same as [`golden`], with further disks beside the two of the pool.
fn golden_with<const N: usize>(
    name: &str,
    sizes: [u64; N],
    make: impl AsyncFnOnce(Handle, Pool, &[Arc<dyn BlockDevice>]) + 'static,
) -> Vec<u8> {
    let path = path(name);
    if !path.exists() && std::env::var_os("BASALT_WRITE_GOLDEN").is_some() {
        let image = run(1, move |handle| async move {
            let disks = sizes.map(ram);
            let pool = create(&handle, &disks[..2]).await.unwrap();
            make(handle.clone(), pool, &disks).await;
            image_of(&handle, &disks).await
        });
        std::fs::write(&path, image).unwrap();
    }
    std::fs::read(path).unwrap()
}

/// Makes thick and thin volumes, a deleted one, a snapshot, a clone, scattered extents, and changes that only
/// the journal has.
async fn volumes(handle: Handle, pool: Pool) {
    let first = pool.create_volume(volume(1, MIB)).await.unwrap();
    pool.create_volume(volume(2, MIB)).await.unwrap();
    let third = pool.create_volume(thin(3, 700 * MIB)).await.unwrap();
    Bytes::open(&handle, &*first).write(4096, &[1; PAGE]).await.unwrap();
    let bytes = Bytes::open(&handle, &*third);
    bytes.write(3 * 4096, &[3; PAGE]).await.unwrap();
    bytes.write(600 * MIB, &[4; PAGE]).await.unwrap();
    pool.delete_volume(volume_id(2), Generation(10)).await.unwrap();
    pool.snapshot(volume_id(3), snapshot(5)).await.unwrap();
    bytes.write(3 * 4096, &[5; PAGE]).await.unwrap();
    let clone = pool.clone_snapshot(volume_id(5), thin(6, 701 * MIB)).await.unwrap();
    pool.raise(volume_id(3), Generation(12), Epoch { incarnation: 2, counter: 1 }).await.unwrap();
    Bytes::open(&handle, &*clone).write(100 * 4096, &[6; PAGE]).await.unwrap();
    bytes.write(200 * 4096, &[7; PAGE]).await.unwrap();
    bytes.unmap(600 * MIB, MIB).await.unwrap();
}

/// Makes a volume in the trash that shares data with one in service, and a snapshot in the trash.
async fn deleted(handle: Handle, pool: Pool) {
    let first = pool.create_volume(thin(1, 2 * MIB)).await.unwrap();
    Bytes::open(&handle, &*first).write(4096, &[1; PAGE]).await.unwrap();
    pool.snapshot(volume_id(1), snapshot(2)).await.unwrap();
    let clone = pool.clone_snapshot(volume_id(2), thin(3, 2 * MIB)).await.unwrap();
    Bytes::open(&handle, &*clone).write(MIB, &[3; PAGE]).await.unwrap();
    pool.trash_volume(volume_id(3), Generation(11), PurgeOrder(700)).await.unwrap();
    pool.trash_volume(volume_id(2), Generation(11), PurgeOrder(40)).await.unwrap();
    Bytes::open(&handle, &*first).write(MIB, &[4; PAGE]).await.unwrap();
}

const SESSION: Session = Session { epoch: Epoch { incarnation: 1, counter: 6 }, mirror: 0xabcd, number: 3 };

fn stored(pool: &Pool, version: u64) -> StoredRecord {
    let record = MemberRecord {
        set_version: SetVersion(version),
        members: [1, 2].map(ReplicaId).into(),
        region_shift: 22,
        dirty: [0, 4095].into_iter().collect(),
        missed: [(ReplicaId(3), [70].into_iter().collect())].into(),
        written_through: false,
        missed_has_writes: false,
    };
    StoredRecord { boot: pool.boot_id(), record: Some(record) }
}

/// Makes a replica with a session and two stores.
async fn replica(_: Handle, pool: Pool) {
    pool.create_volume(thin(1, 2 * MIB)).await.unwrap();
    pool.make_replica(volume_id(1), ReplicaId(2), BlockSize::B4096).await.unwrap();
    pool.begin_session(volume_id(1), SESSION).await.unwrap();
    for version in [4, 5] {
        pool.store_member_record(volume_id(1), stored(&pool, version)).await.unwrap();
    }
}

#[test]
fn a_replica_is_still_read() {
    let image = golden("v1-replica.pages", replica);
    assert_eq!(image[16 + 32], 2, "the ro-compat bit keeps older programs from writing");
    run(6, |handle| async move {
        let disks = disks_of(&handle, &image, DISKS).await;
        let mut found = inspect(&handle, named_all(&disks)).await.unwrap();
        let detail = found.volumes.remove(0).detail.unwrap();
        assert_eq!((detail.set_version, detail.in_sync, found.findings.len()), (5, true, 0));
        let shown = "replica 2 served in blocks of 4096, in-sync set [1, 2], dirty regions: 2";
        assert_eq!(detail.replica.unwrap().to_string(), shown);
        let pool = Pool::import(&handle, CLUSTER, named_all(&disks)).await.unwrap();
        let membership = pool.make_replica(volume_id(1), ReplicaId(2), BlockSize::B4096).await.unwrap();
        assert_eq!(
            (membership.session, pool.member_record(volume_id(1))),
            (Some(SESSION), Some(stored(&pool, 5)))
        );
    });
}

fn key(version: u32) -> WrappedKey {
    WrappedKey {
        id: KeyId::from_bytes([1; 16]),
        check: KeyCheck([2; 16]),
        version,
        wrap: format!("secret:{version}"),
    }
}

/// Makes an encrypted volume whose wrap is newer than that of its snapshot.
async fn encrypted(_: Handle, pool: Pool) {
    pool.create_volume(NewVolume { key: Some(key(1)), ..thin(1, MIB) }).await.unwrap();
    pool.snapshot(volume_id(1), snapshot(2)).await.unwrap();
    pool.rewrap(volume_id(1), &key(2)).await.unwrap();
}

#[test]
fn wrapped_keys_are_still_read() {
    let image = golden("v1-encrypted.pages", encrypted);
    assert_eq!(image[16 + 40], 2, "the incompat bit keeps older programs from serving ciphertext");
    run(7, |handle| async move {
        let disks = disks_of(&handle, &image, DISKS).await;
        let found = inspect(&handle, named_all(&disks)).await.unwrap();
        let keys: Vec<_> = found.volumes.into_iter().map(|volume| volume.detail.unwrap().key).collect();
        assert_eq!(keys, [Some(key(2)), Some(key(1))]);
        let pool = Pool::import(&handle, CLUSTER, named_all(&disks)).await.unwrap();
        pool.clone_snapshot(volume_id(2), thin(3, MIB)).await.unwrap_err();
        pool.rewrap(volume_id(1), &WrappedKey { check: KeyCheck([3; 16]), ..key(3) }).await.unwrap_err();
        for number in [1, 2] {
            pool.delete_volume(volume_id(number), Generation(10)).await.unwrap();
        }
        assert_eq!(image_of(&handle, &disks).await[16 + 40], 16, "the bit goes with the last of them");
    });
}

fn scrub_record() -> ScrubRecord {
    ScrubRecord::from_words([[1, 4096], [3, 4], [5, 6], [7, 8], [9, 10]])
}

/// Makes a volume with an unverified, a poisoned and two verified pages, and a record of scrubs.
async fn checksummed(handle: Handle, pool: Pool) {
    let device = pool.create_volume(thin(1, MIB)).await.unwrap();
    let bytes = Bytes::open(&handle, &*device);
    bytes.write(0, &[1; PAGE]).await.unwrap();
    pool.enable_checksums(volume_id(1)).await.unwrap();
    device.verifier(&handle).poison(4096..8192).await.unwrap();
    bytes.write(8192, &[2; 2 * PAGE]).await.unwrap();
    pool.store_scrub(volume_id(1), scrub_record()).await.unwrap();
    pool.export().await.unwrap();
}

#[test]
fn checksums_of_data_are_still_read() {
    let image = golden("v1-checksums.pages", checksummed);
    assert_eq!(image[16 + 32], 8, "the ro-compat bit keeps older programs from writing");
    run(8, |handle| async move {
        let disks = disks_of(&handle, &image, DISKS).await;
        assert_eq!(inspect(&handle, named_all(&disks)).await.unwrap().findings, []);
        let pool = Pool::import(&handle, CLUSTER, named_all(&disks)).await.unwrap();
        let Some(VolumeStatus::Ready(record, device)) = pool.volume(volume_id(1)) else { panic!("served") };
        assert_eq!((record.checksums, record.scrub), (true, scrub_record()));
        let (disk, offset) = pool.locate_data(volume_id(1), 3 * 4096).unwrap();
        flip(&handle, &*disks[disk], offset).await;
        let (old, new) = (crc32c(&[1; PAGE]), crc32c(&[2; PAGE]));
        let expected = [
            PageCheck::Unverified(old),
            PageCheck::Bad(None),
            PageCheck::Verified(new),
            PageCheck::Bad(Some(new)),
        ];
        assert_eq!(device.verifier(&handle).verify(0..4 * 4096).await.unwrap(), expected);
    });
}

fn stored_written_through(pool: &Pool) -> StoredRecord {
    let StoredRecord { boot, record } = stored(pool, 6);
    StoredRecord { boot, record: record.map(|record| MemberRecord { written_through: true, ..record }) }
}

/// Makes a replica whose member record ends with a byte of flags.
async fn written_through(handle: Handle, pool: Pool) {
    replica(handle, pool.clone()).await;
    pool.store_member_record(volume_id(1), stored_written_through(&pool)).await.unwrap();
}

#[test]
fn a_replica_that_was_written_through_is_still_read() {
    let image = golden("v1-written-through.pages", written_through);
    run(6, |handle| async move {
        let disks = disks_of(&handle, &image, DISKS).await;
        let pool = Pool::import(&handle, CLUSTER, named_all(&disks)).await.unwrap();
        assert_eq!(pool.member_record(volume_id(1)), Some(stored_written_through(&pool)));
    });
}

#[test]
fn the_first_pool_of_version_1_is_still_read() {
    let image = golden("v1-pool.pages", volumes);
    run(2, |handle| async move {
        let disks = disks_of(&handle, &image, DISKS).await;
        let pool = Pool::import(&handle, CLUSTER, named_all(&disks)).await.unwrap();
        assert!(matches!(pool.health(), PoolHealth::Online));
        assert_eq!((pool.name(), pool.revision()), ("pool", Revision { incarnation: 1, index: 5 }));
        let ids: Vec<_> = pool.volumes().into_iter().map(|(id, _)| id).collect();
        assert_eq!(ids, [1, 3, 5, 6].map(volume_id));
        type Content<'a> = &'a [(u64, u8)];
        let expected: [(u8, u64, Content<'_>); 4] = [
            (1, MIB, &[(4096, 1)]),
            (3, 700 * MIB, &[(3 * 4096, 5), (200 * 4096, 7), (600 * MIB, 0)]),
            (5, 700 * MIB, &[(3 * 4096, 3), (200 * 4096, 0), (600 * MIB, 4)]),
            (6, 701 * MIB, &[(3 * 4096, 3), (100 * 4096, 6), (600 * MIB, 4)]),
        ];
        for (number, size, content) in expected {
            let Some(VolumeStatus::Ready(record, device)) = pool.volume(volume_id(number)) else {
                panic!("volume {number} is there")
            };
            assert_eq!((&record.identity, record.size), (&volume(number, MIB).identity, size));
            assert_eq!(record.generation, Generation(if number == 3 { 12 } else { 10 }));
            assert_eq!(record.flags.thick, number == 1);
            assert_eq!(record.flags.snapshot, number == 5);
            let bytes = Bytes::open(&handle, &*device);
            for (offset, value) in content {
                assert_eq!(bytes.read(*offset, PAGE).await.unwrap(), [*value; PAGE], "{number} at {offset}");
            }
        }
        // The pool takes changes.
        pool.delete_volume(volume_id(5), Generation(10)).await.unwrap();
        pool.create_volume(volume(7, 2 * MIB)).await.unwrap();
    });
}

#[test]
fn a_pool_with_a_vacant_index_is_still_read() {
    let image = golden("v1-vacant.pages", |handle, pool| async move {
        for number in [1, 2] {
            let device = pool.create_volume(thin(number, MIB)).await.unwrap();
            Bytes::open(&handle, &*device).write(0, &[number; PAGE]).await.unwrap();
        }
        crate::leaving::remove(&pool, 1).await.unwrap();
    });
    run(5, |handle| async move {
        let disks = disks_of(&handle, &image, DISKS).await;
        let pool = Pool::import(&handle, CLUSTER, named_all(&disks[..1])).await.unwrap();
        assert!(pool.disks()[1].record.is_vacant() && !pool.disks()[1].is_missing());
        let Some(VolumeStatus::Ready(_, device)) = pool.volume(volume_id(2)) else { panic!("it was moved") };
        assert_eq!(Bytes::open(&handle, &*device).read(0, PAGE).await.unwrap(), [2; PAGE]);
    });
}

#[test]
fn a_pool_whose_former_lead_is_a_member_is_still_read() {
    const SIZES: [u64; 3] = [DISKS[0], DISKS[1], DISKS[0]];
    let image = golden_with("v1-new-lead.pages", SIZES, async |handle, pool, disks| {
        for number in [1, 2] {
            let device = pool.create_volume(thin(number, MIB)).await.unwrap();
            Bytes::open(&handle, &*device).write_durably(0, &[number; PAGE]).await.unwrap();
        }
        pool.export().await.unwrap();
        let pool = Pool::import(&handle, CLUSTER, named_all(&disks[..2])).await.unwrap();
        pool.hand_over(crate::support::new_disk("new", Arc::clone(&disks[2]))).await.unwrap();
        Pool::import(&handle, CLUSTER, named_all(disks)).await.unwrap().export().await.unwrap();
    });
    run(5, |handle| async move {
        let disks = disks_of(&handle, &image, SIZES).await;
        assert_eq!(inspect(&handle, named_all(&disks)).await.unwrap().import_count >> 20, 1);
        let pool = Pool::import(&handle, CLUSTER, named_all(&disks)).await.unwrap();
        assert_eq!(pool.disks().len(), 3);
        for number in [1, 2] {
            let Some(VolumeStatus::Ready(_, device)) = pool.volume(volume_id(number)) else {
                panic!("isolated")
            };
            assert_eq!(Bytes::open(&handle, &*device).read(0, PAGE).await.unwrap(), [number; PAGE]);
        }
    });
}

#[test]
fn the_trash_of_a_pool_is_still_read() {
    let image = golden("v1-trash.pages", deleted);
    run(5, |handle| async move {
        let disks = disks_of(&handle, &image, DISKS).await;
        let pool = Pool::import(&handle, CLUSTER, named_all(&disks)).await.unwrap();
        let trash = pool.trash();
        let found: Vec<_> =
            trash.iter().map(|one| (one.id, one.generation, one.order.0, one.reclaimable)).collect();
        let expected = [(volume_id(2), Generation(11), 40, 0), (volume_id(3), Generation(11), 700, 1 << 16)];
        assert_eq!((found.as_slice(), pool.usage().used), (&expected[..], 2 << 16));
        for (number, content) in [(1, 4), (2, 0), (3, 3)] {
            if number > 1 {
                pool.restore_volume(volume_id(number), Generation(12), Epoch::default()).await.unwrap();
            }
            let Some(VolumeStatus::Ready(record, device)) = pool.volume(volume_id(number)) else {
                panic!("volume {number} is back")
            };
            assert_eq!(record.flags.snapshot, number == 2);
            let bytes = Bytes::open(&handle, &*device);
            assert_eq!(bytes.read(4096, PAGE).await.unwrap(), [1; PAGE], "{number}");
            assert_eq!(bytes.read(MIB, PAGE).await.unwrap(), [content; PAGE], "{number}");
        }
    });
}

#[test]
fn an_old_pool_with_a_damaged_volume_gives_nothing_out() {
    let image = std::fs::read(path("v1-pool.pages")).unwrap();
    run(4, |handle| async move {
        let disks = disks_of(&handle, &image, DISKS).await;
        let page = page_of_volume(&handle, &*disks[0], volume_id(1)).await;
        flip(&handle, &*disks[0], page + 700).await;
        // The image has no allocation bitmap, so all free extents are withheld. Later checkpoints note them
        // as allocated.
        for _ in 0..2 {
            let pool = Pool::import(&handle, CLUSTER, named_all(&disks)).await.unwrap();
            assert!(matches!(pool.health(), PoolHealth::Online));
            assert_eq!(pool.free(), 0);
            let Some(VolumeStatus::Ready(_, device)) = pool.volume(volume_id(6)) else { panic!("served") };
            let written = Bytes::open(&handle, &*device).write(50 * MIB, &[1; PAGE]).await;
            assert_eq!(written, Err(IoError::CapacityExceeded));
            pool.rename(volume_id(6), "changed").await.unwrap();
        }
        let pool = Pool::import(&handle, CLUSTER, named_all(&disks)).await.unwrap();
        pool.delete_volume(volume_id(1), Generation(10)).await.unwrap();
        assert!(pool.free() > 4 * MIB);
        let Some(VolumeStatus::Ready(_, device)) = pool.volume(volume_id(6)) else { panic!("served") };
        Bytes::open(&handle, &*device).write(50 * MIB, &[1; PAGE]).await.unwrap();
    });
}

#[test]
fn a_pool_of_version_0_is_refused_with_words_and_left_alone() {
    let image = std::fs::read(path("v0-pool.pages")).unwrap();
    run(3, |handle| async move {
        let disks = disks_of(&handle, &image, [8 * MIB, 5 * MIB]).await;
        let before = image_of(&handle, &disks).await;
        let refused = Pool::import(&handle, CLUSTER, named_all(&disks)).await.unwrap_err();
        assert!(matches!(refused, ImportError::Disk(DiskRefusal::Unusable { .. })));
        assert!(refused.to_string().contains("format version 0, this program reads version 1"), "{refused}");
        assert!(create(&handle, &disks).await.is_err());
        assert!(image_of(&handle, &disks).await == before, "nothing was written");
    });
    let superblock = std::fs::read(path("v0-superblock.bin")).unwrap();
    assert_eq!(Superblock::decode(&superblock, 1), Err(SuperblockError::Version(0)));
}

#[test]
fn the_superblock_is_written_as_it_was() {
    let image = std::fs::read(path("v1-pool.pages")).unwrap();
    for record in image.chunks(16 + PAGE) {
        let offset = u64::from_le_bytes(record[8..16].try_into().unwrap());
        for (slot, place) in (0..).zip(SLOT_OFFSETS) {
            if offset == place {
                let superblock = Superblock::decode(&record[16..], slot).unwrap();
                assert_eq!(superblock.encode(slot), record[16..]);
            }
        }
    }
}

#[test]
fn the_label_of_a_dirty_cache_is_written_as_it_was() {
    let label = basalt_lvol::layout::CacheLabel { id: [7; 16], generation: 3, dirty: true };
    let mut sector = std::fs::read(path("v1-pool.pages")).unwrap()[16..][..512].to_vec();
    basalt_lvol::patch_cache_label(SLOT_OFFSETS[0], &mut sector, Some(label));
    assert_eq!(sector, std::fs::read(path("v1-cache-label.bin")).unwrap());
    assert_eq!(Superblock::decode(&sector, 0).unwrap().cache, Some(label));
}

/// Makes a thick and a thin volume of one extent that take four and five. The thin one keeps its last
/// snapshot.
async fn bloated(handle: Handle, pool: Pool) {
    for (new, rounds) in [(volume(1, MIB), 3), (thin(2, MIB), 4)] {
        let device = pool.create_volume(NewVolume { checksums: true, ..new }).await.unwrap();
        let bytes = Bytes::open(&handle, &*device);
        bytes.write(0, &[9; PAGE]).await.unwrap();
        for round in 1..=rounds {
            pool.snapshot(device.id(), snapshot(3)).await.unwrap();
            bytes.write(u64::from(round) << 16, &[round; PAGE]).await.unwrap();
            if round < 4 {
                pool.delete_volume(volume_id(3), Generation(10)).await.unwrap();
            }
        }
    }
    pool.export().await.unwrap();
}

/// Imports the pool of [`bloated`], and checks its content and checksums.
async fn import_bloated(handle: &Handle, disks: &[Arc<dyn BlockDevice>]) -> Pool {
    assert_eq!(inspect(handle, named_all(disks)).await.unwrap().findings, []);
    let pool = Pool::import(handle, CLUSTER, named_all(disks)).await.unwrap();
    assert!(matches!(pool.health(), PoolHealth::Online));
    for (number, pages) in [(1, &[9, 1, 2, 3][..]), (2, &[9, 1, 2, 3, 4]), (3, &[9, 1, 2, 3])] {
        let Some(VolumeStatus::Ready(_, device)) = pool.volume(volume_id(number)) else { panic!("served") };
        let mut expected = vec![0; 1 << 20];
        expected.chunks_mut(1 << 16).zip(pages).for_each(|(chunk, value)| chunk[..PAGE].fill(*value));
        assert!(Bytes::open(handle, &*device).read(0, 1 << 20).await.unwrap() == expected, "{number}");
        assert_eq!(device.verifier(handle).census().await.unwrap(), Default::default());
    }
    pool
}

#[test]
fn a_pool_that_release_0_2_has_bloated_shrinks_at_its_import() {
    let image = golden("v1-bloated.pages", bloated);
    run(10, |handle| async move {
        let disks = disks_of(&handle, &image, DISKS).await;
        let pool = import_bloated(&handle, &disks).await;
        assert_eq!((pool.usage().used, pool.usage().compaction.moved), ((16 + 5) << 16, 0));
        crate::compaction::rest(&handle, &pool).await;
        pool.export().await.unwrap();
        assert_eq!(import_bloated(&handle, &disks).await.usage().used, (16 + 5) << 16);
    });
}

/// Pages that the volumes of [`chunks`] have, each with the byte that fills it.
const CHUNKED: [(u8, &[(usize, u8)]); 3] = [
    (2, &[(17, 1), (18, 2)]),
    (3, &[(17, 1), (18, 3), (200, 4)]),
    (1, &[(17, 1), (18, 3), (200, 4), (19, 5)]),
];

/// Makes chunks with bases and holes, an expendable snapshot, and a change that only the journal has.
async fn chunks(handle: Handle, pool: Pool) {
    let device = pool.create_volume(NewVolume { checksums: true, ..thin(1, MIB) }).await.unwrap();
    let (bytes, mut last) = (Bytes::open(&handle, &*device), 0);
    for (number, pages) in CHUNKED {
        for &(page, value) in pages.iter().filter(move |(_, value)| *value > last) {
            bytes.write_durably((page * PAGE) as u64, &[value; PAGE]).await.unwrap();
            last = value;
        }
        if number != 1 {
            pool.snapshot(volume_id(1), snapshot(number)).await.unwrap();
            pool.set_expendable(volume_id(number), (number == 3).then_some(Expendable::Idle)).await.unwrap();
        }
    }
}

#[test]
fn a_pool_that_allocates_by_chunk_is_read() {
    let image = golden("v1-chunks.pages", chunks);
    run(11, |handle| async move {
        let pool =
            Pool::import(&handle, CLUSTER, named_all(&disks_of(&handle, &image, DISKS).await)).await.unwrap();
        assert_eq!(pool.usage().used, 4 << 16);
        for (number, pages) in CHUNKED {
            let Some(VolumeStatus::Ready(record, device)) = pool.volume(volume_id(number)) else {
                panic!("served")
            };
            let mut expected = vec![0; 1 << 20];
            pages.iter().for_each(|(page, value)| expected[page * PAGE..][..PAGE].fill(*value));
            assert!(Bytes::open(&handle, &*device).read(0, 1 << 20).await.unwrap() == expected, "{number}");
            assert_eq!(record.expendable, (number == 3).then_some(Expendable::Idle));
        }
    });
}

/// Makes an open region whose new checksums are only in the log: of a first write, and of an overwrite.
async fn logged(handle: Handle, pool: Pool) {
    let device = pool.create_volume(NewVolume { checksums: true, ..thin(1, MIB) }).await.unwrap();
    let bytes = Bytes::open(&handle, &*device);
    bytes.write_durably(0, &[1; 3 * PAGE]).await.unwrap();
    bytes.write_durably(4096, &[2; 2 * PAGE]).await.unwrap();
}

#[test]
fn the_checksum_log_is_read() {
    let image = golden("v1-checksum-log.pages", logged);
    run(12, |handle| async move {
        assert_eq!(image[16 + 32], 1 << 5 | 1 << 3, "the ro-compat bits");
        let disks = disks_of(&handle, &image, DISKS).await;
        let pool = Pool::import(&handle, CLUSTER, named_all(&disks)).await.unwrap();
        let Some(VolumeStatus::Ready(_, device)) = pool.volume(volume_id(1)) else { panic!("served") };
        // The first page stays, the second is torn, and the third rots.
        let (disk, offset) = pool.locate_data(volume_id(1), 4096).unwrap();
        Bytes::open(&handle, &*disks[disk]).write(offset, &[1; 2048]).await.unwrap();
        flip(&handle, &*disks[disk], offset + 4096).await;
        let [first, torn, last] =
            [[1, 1], [1, 2], [2, 2]].map(|halves| crc32c(halves.map(|byte| [byte; 2048]).as_flattened()));
        let expected =
            vec![PageCheck::Verified(first), PageCheck::Verified(torn), PageCheck::Bad(Some(last))];
        assert_eq!(device.verifier(&handle).verify(0..3 * 4096).await, Ok(expected));
    });
}

#[test]
fn a_pool_with_intents_is_still_read() {
    let image = golden_with("v1-intents.pages", DISKS, async |handle, pool, disks| {
        let device = pool.create_volume(thin(1, 4 * MIB)).await.unwrap();
        crate::members::set_members(&pool, volume_id(1), &[1, 2], &[]).await.unwrap();
        let bytes = Bytes::open(&handle, &*device);
        bytes.write_durably(4096, &[1; PAGE]).await.unwrap();
        let both = [1, 2].map(|extent| bytes.write_durably(extent * MIB + 4096, &[2; PAGE]));
        futures::future::try_join_all(both).await.unwrap();
        // The first write is confirmed, and the data of the last is not there.
        let (disk, offset) = pool.locate_data(volume_id(1), 2 * MIB + 4096).unwrap();
        Bytes::open(&handle, &*disks[disk]).write(offset, &[3; PAGE]).await.unwrap();
    });
    assert_eq!(image[16 + 40], 1 << 6 | 1 << 4, "the incompat bit keeps older programs away");
    run(6, |handle| async move {
        let disks = disks_of(&handle, &image, DISKS).await;
        let pool = Pool::import(&handle, CLUSTER, named_all(&disks)).await.unwrap();
        let Some(VolumeStatus::Ready(_, device)) = pool.volume(volume_id(1)) else { panic!("it is lost") };
        for (extent, value) in [(0, 1), (1, 2), (2, 0)] {
            let found = Bytes::open(&handle, &*device).read(extent * MIB + 4096, PAGE).await.unwrap();
            assert_eq!(found, [value; PAGE], "extent {extent}");
        }
    });
}
