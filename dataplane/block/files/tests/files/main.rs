//! Files on disks in memory, on the simulated reactor.
#![allow(clippy::unwrap_used, clippy::cast_possible_truncation, reason = "a test may panic; sizes are small")]

mod calls;
mod crashes;
mod erratic;
mod full;
mod mount_lock;
mod stored;
#[path = "../../../lvol/tests/integration/support/mod.rs"]
mod support;

use std::sync::Arc;
use std::time::{Duration, SystemTime};

use basalt_bdev::{BlockDevice, BlockSize};
use basalt_device_mem::ImageDevice;
use basalt_files::{File, FileId, Files, FilesError, Kind};
use basalt_reactor::Handle;

const ROOT: FileId = FileId::ROOT;

fn clock() -> SystemTime {
    SystemTime::UNIX_EPOCH + Duration::new(1_700_000_000, 5)
}

fn image(bytes: Vec<u8>) -> Arc<ImageDevice> {
    Arc::new(ImageDevice::new(Arc::new(bytes), BlockSize::B512, true))
}

async fn open(handle: &Handle, device: Arc<dyn BlockDevice>) -> Result<Files, FilesError> {
    Files::open(handle, device, clock).await
}

async fn fresh(handle: &Handle, device: Arc<dyn BlockDevice>) -> Files {
    Files::format(handle, device.clone()).await.unwrap();
    open(handle, device).await.unwrap()
}

async fn put(files: &Files, name: &[u8], data: &[u8]) -> File {
    let file = files.file(files.create(ROOT, name, Kind::File, 0o644).await.unwrap().id).unwrap();
    file.append(data).await.unwrap();
    file
}

async fn get(files: &Files, folder: FileId, name: &[u8]) -> Vec<u8> {
    let file = files.file(files.lookup(folder, name).unwrap().id).unwrap();
    let mut bytes = vec![0xee; file.size() as usize];
    assert_eq!(file.read_at(0, &mut bytes).await, Ok(bytes.len()));
    bytes
}
