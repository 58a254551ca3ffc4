//! The stored format: the golden image, damage and foreign data.

use std::sync::Arc;
use std::time::SystemTime;

use basalt_bdev::BlockSize;
use basalt_clock::SeededRandom;
use basalt_device_mem::{Crashes, RamDevice, RecordingDevice};
use basalt_files::{Files, FilesError, Kind};
use basalt_reactor::Handle;

use crate::erratic::{Erratic, Flaw};
use crate::support::{Bytes, run};
use crate::{ROOT, clock, fresh, get, image, open, put};

/// Sectors of a device of 1 MiB that are not zero, each after its number in two bytes.
const GOLDEN: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/golden/files-1");
/// Address of the first generation's checkpoint. Two frames of one block follow it.
const CHECKPOINT: usize = (256 + 8) << 10;

/// Makes an image with every kind of record.
async fn sample(handle: &Handle) -> Vec<u8> {
    let device = image(vec![0; 1 << 20]);
    let files = fresh(handle, device.clone()).await;
    let folder = files.create(ROOT, b"folder", Kind::Folder, 0o750).await.unwrap().id;
    let file = put(&files, b"first", b"extent, cut").await;
    file.truncate(6).await.unwrap();
    file.write_at(9000, b"inline").await.unwrap();
    put(&files, b"deleted", b"gone").await.sync().await.unwrap();
    files.rename(ROOT, b"first", folder, b"file").await.unwrap();
    files.delete(ROOT, b"deleted").await.unwrap();
    files.sync().await.unwrap();
    files.set_attributes(file.id(), Some(0o600), Some(SystemTime::UNIX_EPOCH)).await.unwrap();
    files.sync().await.unwrap();
    device.to_vec()
}

async fn check_sample(handle: &Handle, bytes: Vec<u8>) -> Result<(), FilesError> {
    let files = open(handle, image(bytes)).await?;
    let folder = files.lookup(ROOT, b"folder").unwrap();
    let file = files.lookup(folder.id, b"file").unwrap();
    assert_eq!((folder.mode, folder.modified, files.space().files), (0o750, clock(), 3));
    assert_eq!((file.mode, file.modified), (0o600, SystemTime::UNIX_EPOCH));
    assert_eq!(get(&files, folder.id, b"file").await, [&b"extent"[..], &[0; 8994], b"inline"].concat());
    Ok(())
}

#[test]
fn version_1_opens_and_is_still_written() {
    run(1, |handle| async move {
        let written = sample(&handle).await;
        if !std::fs::exists(GOLDEN).unwrap() && std::env::var_os("BASALT_WRITE_GOLDEN").is_some() {
            let used = (0u16..).zip(written.chunks(512)).filter(|(_, sector)| *sector != [0; 512]);
            let packed = used.flat_map(|(number, sector)| [&number.to_le_bytes(), sector].concat());
            std::fs::write(GOLDEN, packed.collect::<Vec<u8>>()).unwrap();
        }
        let mut golden = vec![0; 1 << 20];
        for entry in std::fs::read(GOLDEN).unwrap().chunks(514) {
            let number = usize::from(u16::from_le_bytes([entry[0], entry[1]]));
            golden[number * 512..][..512].copy_from_slice(&entry[2..]);
        }
        assert!(written == golden, "the format has changed");
        check_sample(&handle, golden).await.unwrap();
    });
}

#[test]
fn damage_is_reported_unless_a_copy_is_intact() {
    run(1, |handle| async move {
        let mut bytes = sample(&handle).await;
        let flipped = |addresses: &[usize]| {
            let mut bytes = bytes.clone();
            addresses.iter().for_each(|address| bytes[*address] ^= 1);
            check_sample(&handle, bytes)
        };
        for byte in 0..40 {
            flipped(&[byte]).await.unwrap();
            flipped(&[4096 + byte]).await.unwrap();
            for addresses in [&[byte, 4096 + 20][..], &[CHECKPOINT + byte], &[CHECKPOINT + 4096 + byte]] {
                assert!(matches!(flipped(addresses).await, Err(FilesError::Damaged(_))), "{addresses:?}");
            }
        }
        bytes[8] = 2;
        let checksum = basalt_dma::crc32c(&bytes[..36]);
        bytes[36..40].copy_from_slice(&checksum.to_le_bytes());
        assert_eq!(check_sample(&handle, bytes).await, Err(FilesError::Version(2)));

        let longer = image(vec![0; 2 << 20]);
        fresh(&handle, longer.clone()).await;
        let cut = longer.to_vec()[..1 << 20].to_vec();
        assert!(matches!(check_sample(&handle, cut).await, Err(FilesError::Damaged(_))));
    });
}

#[test]
fn only_a_blank_device_is_formatted() {
    run(1, |handle| async move {
        for address in [0, 1080, 65_600, (3 << 20) - 1] {
            let mut bytes = vec![0; 3 << 20];
            bytes[address] = 1;
            let device = image(bytes.clone());
            assert_eq!(Files::format(&handle, device.clone()).await, Err(FilesError::Foreign));
            assert!(device.to_vec() == bytes);
        }
        // An image has whole pages, so a RAM device provides the sector after the last block.
        for (byte, expected) in [(0, Ok(())), (1, Err(FilesError::Foreign))] {
            let odd = RamDevice::new("odd", Default::default(), BlockSize::B512, (3 << 20) + 512).unwrap();
            Bytes::open(&handle, &odd).write(3 << 20, &[byte; 512]).await.unwrap();
            assert_eq!(Files::format(&handle, Arc::new(odd)).await, expected);
        }
        let used = image(sample(&handle).await);
        assert_eq!(Files::format(&handle, used).await, Err(FilesError::AlreadyFormatted));
        assert_eq!(Files::format(&handle, image(vec![0; 4096])).await, Err(FilesError::UnsuitableDevice));
    });
}

#[test]
fn an_interrupted_format_leaves_a_blank_or_formatted_device() {
    run(1, |handle| async move {
        let device = Arc::new(RecordingDevice::new(image(vec![0; 1 << 20])));
        Files::format(&handle, device.clone()).await.unwrap();
        let mut crashes = Crashes::new(device.recording(), vec![0; 1 << 20], BlockSize::B512, true);
        for point in 0..=device.recording().len() {
            crashes.advance(point);
            for seed in 0..6 {
                let state = crashes.state(&mut SeededRandom::new(seed));
                let error = open(&handle, Arc::new(state.device)).await.err();
                assert!(error.is_none() || (error == Some(FilesError::NotFormatted) && point < 2));
            }
        }
    });
}

#[test]
fn opening_makes_the_last_commit_of_a_killed_process_durable() {
    run(1, |handle| async move {
        let bytes = sample(&handle).await;
        let device = Arc::new(RecordingDevice::new(image(bytes.clone())));
        // The process ends between the write and the flush that stand for FUA.
        let killed = open(&handle, Arc::new(Erratic(device.clone(), Flaw::IgnoresFua))).await.unwrap();
        put(&killed, b"last", b"data").await.sync().await.unwrap();
        drop(killed);
        open(&handle, device.clone()).await.unwrap();
        let mut crashes = Crashes::new(device.recording(), bytes, BlockSize::B512, true);
        crashes.advance(device.recording().len());
        for seed in 0..20 {
            let state = Arc::new(crashes.state(&mut SeededRandom::new(seed)).device);
            assert_eq!(get(&open(&handle, state).await.unwrap(), ROOT, b"last").await, b"data");
        }
    });
}

#[test]
fn a_damaged_superblock_is_repaired_before_the_intact_one_is_written() {
    run(1, |handle| async move {
        let mut bytes = sample(&handle).await;
        bytes[4096] ^= 1;
        let device = Arc::new(RecordingDevice::new(image(bytes.clone())));
        put(&open(&handle, device.clone()).await.unwrap(), b"new", &[]).await.sync().await.unwrap();
        let mut crashes = Crashes::new(device.recording(), bytes.clone(), BlockSize::B512, true);
        for point in 0..=device.recording().len() {
            crashes.advance(point);
            let mut state = crashes.state(&mut SeededRandom::new(1)).device.to_vec();
            // The write of the first copy fails and leaves garbage.
            state[0] ^= u8::from(state[..512] != bytes[..512]);
            open(&handle, image(state)).await.unwrap().lookup(ROOT, b"folder").unwrap();
        }
    });
}
