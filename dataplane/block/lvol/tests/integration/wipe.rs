//! Wipes: no data is left, and a disk that still has data never looks blank.

use std::sync::Arc;

use basalt_bdev::{BlockDevice, BlockSize};
use basalt_clock::SeededRandom;
use basalt_device_mem::{Crashes, ImageDevice, PlainDevice, RecordingDevice};
use basalt_lvol::{DiskContent, examine, wipe};
use basalt_reactor::Handle;

use crate::support::{Bytes, MIB, named, run};

const MIBS: u64 = 36;

fn full() -> Vec<u8> {
    vec![7; usize::try_from(MIBS * MIB).unwrap()]
}

async fn is_zero(handle: &Handle, device: &dyn BlockDevice) -> bool {
    let (bytes, zeroes) = (Bytes::open(handle, device), vec![0; 1 << 20]);
    for mib in 0..MIBS {
        if bytes.read(mib * MIB, 1 << 20).await.unwrap() != zeroes {
            return false;
        }
    }
    true
}

#[test]
fn a_device_that_cannot_make_zeroes_gets_them_written_with_progress() {
    run(1, |handle| async move {
        let image = Arc::new(ImageDevice::new(Arc::new(full()), BlockSize::B512, true));
        let (device, mut reached): (Arc<dyn BlockDevice>, _) =
            (Arc::new(PlainDevice::new(image)), Vec::new());
        wipe(&handle, &named("disk", &device), |done| reached.push(done)).await.unwrap();
        assert!(is_zero(&handle, &*device).await);
        assert!(reached.len() > 1 && reached.is_sorted(), "{reached:?}");
    });
}

#[test]
fn an_interrupted_wipe_never_leaves_data_on_a_disk_that_looks_blank() {
    run(1, |handle| async move {
        let image = ImageDevice::new(Arc::new(full()), BlockSize::B512, true);
        let recorded = Arc::new(RecordingDevice::new(Arc::new(image)));
        wipe(&handle, &named("disk", &(recorded.clone() as Arc<dyn BlockDevice>)), drop).await.unwrap();
        let mut crashes = Crashes::new(recorded.recording(), full(), BlockSize::B512, true);
        let (mut random, mut is_blank) = (SeededRandom::new(1), false);
        for point in 0..=recorded.recording().len() {
            crashes.advance(point);
            let left: Arc<dyn BlockDevice> = Arc::new(crashes.state(&mut random).device);
            is_blank = examine(&handle, &named("disk", &left)).await.unwrap() == DiskContent::Blank;
            assert!(!is_blank || is_zero(&handle, &*left).await, "point {point}");
        }
        assert!(is_blank);
    });
}
