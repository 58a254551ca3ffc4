//! Files on a thin volume whose pool is full.

use std::cell::Cell;
use std::sync::Arc;
use std::time::Duration;

use basalt_bdev::{BlockDevice, BlockSize};
use basalt_clock::SeededRandom;
use basalt_device_mem::{Crashes, RecordingDevice};
use basalt_files::{File, Files, FilesError, Kind};
use basalt_lvol::id::Generation;
use basalt_lvol::{Pool, VolumeStatus};
use basalt_reactor::Handle;

use crate::support::{Bytes, CLUSTER, MIB, create, named_all, ram, run, snapshot, thin, volume_id};
use crate::{ROOT, fresh, get, image, open, put};

const CHUNK: usize = 64 << 10;

/// Pool with the volume of the files, and a neighbour that takes whatever space is left.
struct Rig {
    handle: Handle,
    pool: Pool,
    volume: Arc<dyn BlockDevice>,
    neighbour: Bytes,
    /// Bytes that the neighbour has taken.
    taken: Cell<u64>,
}

impl Rig {
    async fn new(handle: &Handle, disk: Arc<dyn BlockDevice>) -> Self {
        let pool = create(handle, &[disk]).await.unwrap();
        let volume = pool.create_volume(thin(1, 1024 * MIB)).await.unwrap();
        let neighbour = Bytes::open(handle, &*pool.create_volume(thin(2, 1024 * MIB)).await.unwrap());
        Self { handle: handle.clone(), pool, volume, neighbour, taken: Cell::new(0) }
    }

    /// Returns the MiB that the neighbour could take.
    async fn fill_pool(&self) -> u64 {
        self.handle.sleep(Duration::from_secs(3)).await;
        let before = self.taken.get();
        while self.neighbour.write(self.taken.get(), &[1; 4096]).await.is_ok() {
            self.taken.set(self.taken.get() + CHUNK as u64);
        }
        (self.taken.get() - before) / MIB
    }
}

async fn append_mib(file: &File, count: usize) {
    let data = vec![7; 1 << 20];
    for _ in 0..count {
        file.append(&data).await.unwrap();
    }
}

/// Creates files with long names until that is refused, or there are enough. Returns their number.
async fn create_many(files: &Files, enough: usize) -> usize {
    for number in 0..enough {
        if let Err(error) = files.create(ROOT, &long_name(number), Kind::File, 0).await {
            assert_eq!(error, FilesError::NoSpace);
            return number;
        }
    }
    enough
}

fn long_name(number: usize) -> Vec<u8> {
    format!("{number:0200}").into_bytes()
}

#[test]
fn deletes_and_truncates_give_space_back_also_after_an_opening() {
    run(1, |handle| async move {
        let rig = Rig::new(&handle, ram(48 * MIB)).await;
        let files = fresh(&handle, rig.volume.clone()).await;
        append_mib(&put(&files, b"deleted", &[]).await, 4).await;
        append_mib(&put(&files, b"cut", &[]).await, 4).await;
        create_many(&files, 1200).await;
        files.sync().await.unwrap();
        drop(files);
        rig.fill_pool().await;

        let files = open(&handle, rig.volume.clone()).await.unwrap();
        // These give nothing back, and outlast any room that the journal has left.
        for number in 0..100 {
            files.delete(ROOT, &long_name(number)).await.unwrap();
            files.sync().await.unwrap();
        }
        files.delete(ROOT, b"deleted").await.unwrap();
        files.file(files.lookup(ROOT, b"cut").unwrap().id).unwrap().truncate(5).await.unwrap();
        files.close().await.unwrap();
        assert!(rig.fill_pool().await >= 6);
        assert_eq!(get(&open(&handle, rig.volume.clone()).await.unwrap(), ROOT, b"cut").await, [7; 5]);
    });
}

#[test]
fn new_files_leave_room_for_a_delete() {
    run(1, |handle| async move {
        let rig = Rig::new(&handle, ram(48 * MIB)).await;
        let files = fresh(&handle, rig.volume.clone()).await;
        append_mib(&put(&files, b"large", &[]).await, 4).await;
        files.sync().await.unwrap();
        rig.fill_pool().await;
        assert!(create_many(&files, 3000).await < 3000);
        files.delete(ROOT, b"large").await.unwrap();
        files.sync().await.unwrap();
        put(&files, &long_name(3000), &vec![1; 1 << 20]).await.sync().await.unwrap();
    });
}

#[test]
fn data_that_is_newer_than_a_snapshot_can_be_deleted() {
    run(1, |handle| async move {
        let rig = Rig::new(&handle, ram(64 * MIB)).await;
        let files = fresh(&handle, rig.volume.clone()).await;
        create_many(&files, 100).await;
        files.sync().await.unwrap();
        rig.pool.snapshot(volume_id(1), snapshot(3)).await.unwrap();
        append_mib(&put(&files, b"large", &[]).await, 20).await;
        rig.fill_pool().await;
        for number in 0..100 {
            files.delete(ROOT, &long_name(number)).await.unwrap();
            files.sync().await.unwrap();
        }
        files.delete(ROOT, b"large").await.unwrap();
        files.close().await.unwrap();
        assert!(rig.fill_pool().await >= 18);
    });
}

#[test]
fn a_commit_waits_for_room_if_a_snapshot_shares_everything() {
    run(1, |handle| async move {
        let rig = Rig::new(&handle, ram(48 * MIB)).await;
        let files = fresh(&handle, rig.volume.clone()).await;
        append_mib(&put(&files, b"large", &[]).await, 4).await;
        put(&files, b"small", b"data").await.sync().await.unwrap();
        rig.pool.snapshot(volume_id(1), snapshot(3)).await.unwrap();
        rig.fill_pool().await;
        files.delete(ROOT, b"large").await.unwrap();
        for _ in 0..2 {
            assert_eq!(files.sync().await, Err(FilesError::NoSpace));
        }
        assert_eq!(files.create(ROOT, b"new", Kind::File, 0).await, Err(FilesError::NoSpace));
        assert_eq!(get(&open(&handle, rig.volume.clone()).await.unwrap(), ROOT, b"large").await[1 << 21], 7);

        rig.pool.delete_volume(volume_id(3), Generation(10)).await.unwrap();
        handle.sleep(Duration::from_secs(3)).await;
        put(&files, b"new", b"data").await.sync().await.unwrap();
        assert!(rig.fill_pool().await >= 3);
        drop(files);
        let names = open(&handle, rig.volume.clone()).await.unwrap().list(ROOT).unwrap();
        assert!(names.iter().map(|(name, _)| &name[..]).eq([&b"new"[..], b"small"]));
    });
}

#[test]
fn small_files_give_their_space_back_to_a_full_pool() {
    run(1, |handle| async move {
        let rig = Rig::new(&handle, ram(48 * MIB)).await;
        let files = fresh(&handle, rig.volume.clone()).await;
        for number in 0..32 {
            put(&files, &long_name(number), &vec![1; 4 * CHUNK]).await;
        }
        rig.fill_pool().await;
        for number in (0..32).step_by(2) {
            files.delete(ROOT, &long_name(number)).await.unwrap();
        }
        files.sync().await.unwrap();
        put(&files, b"large", &vec![2; 2 << 20]).await.sync().await.unwrap();
        assert!(rig.fill_pool().await >= 1);
        assert!(get(&files, ROOT, &long_name(1)).await == vec![1; 4 * CHUNK]);
    });
}

#[test]
fn a_power_failure_leaves_a_deleted_file_whole_or_gone() {
    run(1, |handle| async move {
        let blank = vec![0; 32 << 20];
        let disk = Arc::new(RecordingDevice::new(image(blank.clone())));
        let rig = Rig::new(&handle, disk.clone()).await;
        let files = fresh(&handle, rig.volume.clone()).await;
        append_mib(&put(&files, b"large", &[]).await, 2).await;
        files.sync().await.unwrap();
        drop(files);
        rig.fill_pool().await;
        let (files, begun) = (open(&handle, rig.volume.clone()).await.unwrap(), disk.recording().len());
        files.delete(ROOT, b"large").await.unwrap();
        files.sync().await.unwrap();
        let synced = disk.recording().len();
        handle.sleep(Duration::from_secs(3)).await;

        let mut crashes = Crashes::new(disk.recording(), blank, BlockSize::B512, true);
        for point in begun..=disk.recording().len() {
            crashes.advance(point);
            let state: Arc<dyn BlockDevice> = Arc::new(crashes.state(&mut SeededRandom::new(1)).device);
            let pool = Pool::import(&handle, CLUSTER, named_all(&[state])).await.unwrap();
            let Some(VolumeStatus::Ready(_, volume)) = pool.volume(volume_id(1)) else { panic!("no volume") };
            let files = open(&handle, volume).await.unwrap();
            if files.lookup(ROOT, b"large").is_ok() {
                assert!(point < synced && get(&files, ROOT, b"large").await == vec![7; 2 << 20]);
                files.delete(ROOT, b"large").await.unwrap();
            }
            files.close().await.unwrap();
        }
    });
}

#[test]
fn discards_that_a_crash_cuts_off_are_repeated() {
    run(1, |handle| async move {
        let rig = Rig::new(&handle, ram(32 * MIB)).await;
        let files = fresh(&handle, rig.volume.clone()).await;
        // An open file keeps its blocks, so none is discarded before the crash.
        let file = put(&files, b"large", &[]).await;
        append_mib(&file, 4).await;
        files.delete(ROOT, b"large").await.unwrap();
        files.sync().await.unwrap();
        drop((file, files));
        rig.fill_pool().await;
        let files = open(&handle, rig.volume.clone()).await.unwrap();
        files.set_attributes(ROOT, Some(0o700), None).await.unwrap();
        files.close().await.unwrap();
        assert!(rig.fill_pool().await >= 3);

        // A clean close leaves nothing to repeat.
        let volume = Arc::new(RecordingDevice::new(rig.volume.clone()));
        let files = open(&handle, volume.clone()).await.unwrap();
        files.set_attributes(ROOT, Some(0o755), None).await.unwrap();
        files.close().await.unwrap();
        assert!(volume.recording().len() < 30);
    });
}
