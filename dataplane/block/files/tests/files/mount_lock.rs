//! Mounts of one disk on two machines.

use std::sync::Arc;
use std::time::Duration;

use basalt_bdev::{BlockDevice, IoError};
use basalt_device_mem::{DelayDevice, Delays};
use basalt_files::{Files, Holder, LockError, MountLock, Takeover};
use basalt_reactor::Handle;
use futures::future::join;

use crate::support::{Bytes, MIB, ram, run};
use crate::{ROOT, get, open, put};

const CLAIM: u64 = 256 << 10;

fn on(machine: u8) -> Holder {
    Holder { host: format!("m{machine}"), machine: [machine; 16], boot: [machine + 1; 16], device: [3; 16] }
}

fn delays(each: Duration) -> Delays {
    Delays { read: each, write: each, flush: each }
}

async fn lock(handle: &Handle, disk: &Arc<dyn BlockDevice>, holder: Holder) -> Result<MountLock, LockError> {
    MountLock::acquire(handle, Arc::clone(disk), holder, Takeover::Refuse).await
}

async fn take_over(handle: &Handle, disk: &Arc<dyn BlockDevice>) -> Result<MountLock, LockError> {
    MountLock::acquire(handle, Arc::clone(disk), on(20), Takeover::Allow).await
}

#[test]
fn a_second_machine_is_refused_until_the_first_has_unmounted() {
    run(1, |handle| async move {
        let disk = ram(8 * MIB);
        Files::format(&handle, Arc::clone(&disk)).await.unwrap();
        let first = lock(&handle, &disk, on(10)).await.unwrap();
        let files = open(&handle, first.guard(Arc::clone(&disk))).await.unwrap();
        assert_eq!(lock(&handle, &disk, on(20)).await.err(), Some(LockError::Held("m10".into())));
        assert_eq!(take_over(&handle, &disk).await.err(), Some(LockError::Held("m10".into())));
        put(&files, b"file", &[7; 100_000]).await.sync().await.unwrap();
        files.close().await.unwrap();
        first.release().await.unwrap();
        let (began, second) = (handle.now(), lock(&handle, &disk, on(20)).await.unwrap());
        assert!(handle.now().since(began) < Duration::from_secs(1));
        let files = open(&handle, second.guard(disk)).await.unwrap();
        assert_eq!(get(&files, ROOT, b"file").await, [7; 100_000]);
    });
}

#[test]
fn a_crashed_holder_yields_to_its_own_machine_and_to_a_takeover() {
    run(1, |handle| async move {
        let disk = ram(8 * MIB);
        drop(lock(&handle, &disk, on(10)).await.unwrap());
        let began = handle.now();
        drop(lock(&handle, &disk, on(10)).await.unwrap());
        assert!(handle.now().since(began) < Duration::from_secs(1), "the same boot and device need no wait");
        drop(lock(&handle, &disk, Holder { boot: [99; 16], ..on(10) }).await.unwrap());
        assert_eq!(lock(&handle, &disk, on(20)).await.err(), Some(LockError::Abandoned("m10".into())));
        take_over(&handle, &disk).await.unwrap().release().await.unwrap();
    });
}

#[test]
fn a_holder_that_was_stalled_during_a_takeover_writes_nothing_more() {
    run(1, |handle| async move {
        let disk = ram(8 * MIB);
        let slow: Arc<dyn BlockDevice> =
            Arc::new(DelayDevice::new(Arc::clone(&disk), delays(Duration::from_secs(20))));
        // Each request of its lock takes 20 s, so the holder is silent and its permit is out of date.
        let first = lock(&handle, &slow, on(10)).await.unwrap();
        let stale = Bytes::open(&handle, &*first.guard(Arc::clone(&disk)));
        let (second, written) = join(take_over(&handle, &disk), stale.write(MIB, &[1; 512])).await;
        assert_eq!(written, Err(IoError::Fenced));
        let fresh = Bytes::open(&handle, &*second.as_ref().unwrap().guard(disk));
        assert_eq!(fresh.read(MIB, 512).await.unwrap(), [0; 512]);
        assert_eq!(first.release().await, Err(IoError::Fenced));
    });
}

#[test]
fn of_two_mounts_that_race_only_one_can_write() {
    for (delay_ms, lag_ms) in
        [0, 1, 60, 150, 400, 3000].into_iter().flat_map(|ms| [0, 50, 300].map(|lag| (ms, lag)))
    {
        run(1, move |handle| async move {
            let disk = ram(8 * MIB);
            let slow: Arc<dyn BlockDevice> =
                Arc::new(DelayDevice::new(Arc::clone(&disk), delays(Duration::from_millis(delay_ms))));
            let later = async {
                handle.sleep(Duration::from_millis(lag_ms)).await;
                lock(&handle, &disk, on(20)).await
            };
            let (one, other) = join(lock(&handle, &slow, on(10)), later).await;
            let mut writers = 0;
            for lock in one.iter().chain(&other) {
                let bytes = Bytes::open(&handle, &*lock.guard(Arc::clone(&disk)));
                writers += u8::from(bytes.write(MIB, &[1; 512]).await.is_ok());
            }
            assert_eq!(writers, 1, "delay {delay_ms} ms, lag {lag_ms} ms");
        });
    }
}

#[test]
fn the_golden_lock_is_read() {
    run(1, |handle| async move {
        let disk = ram(8 * MIB);
        Bytes::open(&handle, &*disk).write(CLAIM, include_bytes!("../golden/mount-lock-1")).await.unwrap();
        assert_eq!(lock(&handle, &disk, on(20)).await.err(), Some(LockError::Abandoned("golden".into())));
        let began = handle.now();
        lock(&handle, &disk, on(1)).await.unwrap();
        assert!(handle.now().since(began) < Duration::from_secs(1), "it names the boot 2 and the device 3");
    });
}
