//! Names, space and the cost of calls.

use std::sync::Arc;
use std::time::Duration;

use basalt_bdev::IoError;
use basalt_device_mem::RecordingDevice;
use basalt_files::{FILE_BYTES_MAX, File, FilesError, Kind};
use futures::FutureExt;

use crate::support::late::LateDevice;
use crate::support::{MIB, create, ram, run, thin, volume_id};
use crate::{ROOT, fresh, get, open, put};

async fn fill(file: &File) {
    for data in [vec![7; 256 << 10], vec![7; 4096]] {
        while file.append(&data).await.inspect_err(|error| assert_eq!(*error, FilesError::NoSpace)).is_ok() {}
    }
}

#[test]
fn bad_calls_are_refused_and_change_nothing() {
    run(1, |handle| async move {
        let device = ram(MIB);
        let files = fresh(&handle, device.clone()).await;
        let file = put(&files, b"file", b"data").await;
        let outer = files.create(ROOT, b"outer", Kind::Folder, 0).await.unwrap().id;
        let inner = files.create(outer, b"inner", Kind::Folder, 0).await.unwrap().id;
        let before = files.list(ROOT);
        for name in ["", ".", "..", "a/b", "a\0"] {
            assert_eq!(
                files.create(ROOT, name.as_bytes(), Kind::File, 0).await,
                Err(FilesError::InvalidName)
            );
        }
        assert_eq!(files.create(ROOT, &[b'a'; 256], Kind::File, 0).await, Err(FilesError::NameTooLong));
        assert_eq!(files.create(ROOT, b"file", Kind::File, 0).await, Err(FilesError::Exists));
        assert_eq!(files.create(file.id(), b"a", Kind::File, 0).await, Err(FilesError::NotFolder));
        assert_eq!(files.delete(ROOT, b"outer").await, Err(FilesError::NotEmpty));
        assert_eq!(files.rename(ROOT, b"outer", inner, b"a").await, Err(FilesError::IntoItself));
        assert_eq!(files.rename(outer, b"inner", ROOT, b"outer").await, Err(FilesError::NotEmpty));
        assert_eq!(files.rename(ROOT, b"outer", ROOT, b"file").await, Err(FilesError::NotFolder));
        assert_eq!(files.rename(ROOT, b"file", outer, b"inner").await, Err(FilesError::IsFolder));
        assert_eq!(file.write_at(u64::MAX, b"a").await, Err(FilesError::TooLarge));
        assert_eq!(file.truncate(FILE_BYTES_MAX + 1).await, Err(FilesError::TooLarge));
        assert_eq!(file.read_at(u64::MAX, &mut [0]).await, Ok(0));
        files.close().await.unwrap();
        assert_eq!(file.append(b"a").await, Err(FilesError::Closed));

        device.info().set_read_only(true);
        let files = open(&handle, device).await.unwrap();
        assert_eq!(files.delete(ROOT, b"file").await, Err(FilesError::ReadOnly));
        assert_eq!(files.list(ROOT), before);
        files.close().await.unwrap();
    });
}

#[test]
fn a_full_volume_allows_deletes_and_uses_its_growth() {
    run(1, |handle| async move {
        let pool = create(&handle, &[ram(96 * MIB)]).await.unwrap();
        let volume = pool.create_volume(thin(1, 2 * MIB)).await.unwrap();
        let files = fresh(&handle, volume.clone()).await;
        fill(&put(&files, b"large", &[]).await).await;
        let name = |number: u64| format!("{number:05}").into_bytes();
        while files.create(ROOT, &name(files.space().files), Kind::File, 0).await.is_ok() {}
        assert_eq!(files.space().files_free, 0);
        files.close().await.unwrap();

        let files = open(&handle, volume.clone()).await.unwrap();
        files.delete(ROOT, b"large").await.unwrap();
        put(&files, b"next", &vec![1; 1 << 20]).await;
        pool.resize(volume_id(1), 200 * MIB).await.unwrap();
        let data: Vec<u8> = (0..251).collect::<Vec<u8>>().repeat(70_000);
        put(&files, b"large", b"a").await.append(&data).await.unwrap();
        for number in 10_000..12_000 {
            put(&files, &name(number), &name(number).repeat(100)).await;
        }
        files.sync().await.unwrap();
        drop(files);
        let files = open(&handle, volume).await.unwrap();
        assert!(get(&files, ROOT, b"large").await[1..] == data);
        for number in 10_000..12_000 {
            assert_eq!(get(&files, ROOT, &name(number)).await, name(number).repeat(100));
        }
    });
}

#[test]
fn a_huge_thin_volume_survives_a_full_pool_and_returns_space() {
    run(1, |handle| async move {
        let pool = create(&handle, &[ram(64 * MIB)]).await.unwrap();
        let volume = pool.create_volume(thin(1, 1 << 42)).await.unwrap();
        let free = pool.free();
        let files = fresh(&handle, volume).await;
        assert!(free - pool.free() <= 2 * MIB);
        fill(&put(&files, b"large", &[]).await).await;
        // The journal reaches a segment that the pool cannot allocate.
        for mode in 0..400 {
            files.set_attributes(ROOT, Some(mode), None).await.unwrap();
            files.sync().await.unwrap();
        }
        files.delete(ROOT, b"large").await.unwrap();
        put(&files, b"next", &vec![1; 4 << 20]).await;
        files.close().await.unwrap();
        handle.sleep(Duration::from_secs(30)).await;
        assert!(free - pool.free() <= 12 * MIB, "{} of {free} bytes are free", pool.free());
    });
}

#[test]
fn small_appends_and_concurrent_syncs_share_one_write() {
    run(1, |handle| async move {
        let device = Arc::new(RecordingDevice::new(ram(64 * MIB)));
        let files = fresh(&handle, device.clone()).await;
        let log = put(&files, b"log", &[]).await;
        log.sync().await.unwrap();
        let before = device.recording().len();
        let write = async |_| {
            log.append(&[1; 100]).await.unwrap();
            log.sync().await.unwrap();
        };
        futures::future::join_all((0..20).map(write)).await;
        assert_eq!(device.recording().len() - before, 2, "one submission and one completion");

        log.append(&[1; 100]).await.unwrap();
        handle.sleep(Duration::from_millis(1100)).await;
        drop((log, files));
        assert_eq!(get(&open(&handle, device).await.unwrap(), ROOT, b"log").await, [1; 2100]);
    });
}

#[test]
fn changes_wait_for_a_slow_journal_and_may_be_abandoned() {
    run(1, |handle| async move {
        let device = Arc::new(LateDevice::new(ram(64 * MIB), Duration::ZERO, Duration::from_secs(1)));
        let files = fresh(&handle, device.clone()).await;
        let file = put(&files, b"file", &[]).await;
        let accepted = (0..2000).take_while(|_| file.write_at(0, &[1; 1000]).now_or_never().is_some());
        assert!((900..1100).contains(&accepted.count()));
        assert!(file.append(&vec![2; 100_000]).now_or_never().is_none());
        assert!(file.sync().now_or_never().is_none());
        file.append(&vec![1; 100_000]).await.unwrap();
        files.close().await.unwrap();
        assert!(get(&open(&handle, device).await.unwrap(), ROOT, b"file").await == vec![1; 101_000]);
    });
}

#[test]
fn a_slow_read_keeps_its_blocks() {
    run(1, |handle| async move {
        let files =
            fresh(&handle, Arc::new(LateDevice::new(ram(MIB), Duration::from_secs(5), Duration::ZERO))).await;
        let file = put(&files, b"old", &vec![1; 400_000]).await;
        let reuse = async {
            file.truncate(0).await.unwrap();
            put(&files, b"new", &vec![2; 400_000]).await;
        };
        assert!(futures::future::join(get(&files, ROOT, b"old"), reuse).await.0 == vec![1; 400_000]);
    });
}

#[test]
fn a_mount_stops_writing_once_another_has_changed_the_files() {
    run(1, |handle| async move {
        let device = ram(4 * MIB);
        let first = fresh(&handle, device.clone()).await;
        put(&first, b"first", b"data").await.sync().await.unwrap();
        let second = open(&handle, device.clone()).await.unwrap();
        put(&second, b"second", b"data").await.sync().await.unwrap();
        handle.sleep(Duration::from_secs(1)).await;
        first.delete(ROOT, b"first").await.unwrap();
        assert_eq!(first.close().await, Err(FilesError::Failed(IoError::Fenced)));
        assert_eq!(open(&handle, device).await.unwrap().list(ROOT).unwrap().len(), 2);
    });
}
