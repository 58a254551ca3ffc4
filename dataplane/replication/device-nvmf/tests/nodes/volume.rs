//! A whole volume as a block device, which tells its consumer that there is no write cache.

use std::sync::Arc;

use basalt_bdev::{AsyncChannel, BlockCount, BlockSize, Lba, Request};
use basalt_device_mem::{Crashes, ImageDevice, RecordingDevice};
use basalt_device_nvmf::MultipathVolume;
use basalt_dma::Buffer;

use crate::scene::{SECOND, host_options, play};

#[test]
fn a_power_failure_takes_back_no_write_and_no_discard() {
    play(async |scene| {
        let image = vec![1; 1 << 20];
        let cached = ImageDevice::new(Arc::new(image.clone()), BlockSize::B512, true);
        let disk = Arc::new(RecordingDevice::new(Arc::new(cached)));
        scene.stand_by(0, disk.clone());
        scene.take_over(0);
        let volume = MultipathVolume::new(&scene.handle, host_options(1));
        scene.handle.sleep(SECOND).await;
        let device = volume.device("volume").unwrap();
        let channel = AsyncChannel::new(&scene.handle, device.open(&scene.handle).unwrap());
        let mut crashes = Crashes::new(disk.recording(), image, BlockSize::B512, true);
        for request in [
            Request::write(0, Lba(0), BlockCount(8), Buffer::copy_of(&[2; 4096])),
            Request::write_zeroes(0, Lba(8), BlockCount(8)),
            Request::unmap(0, Lba(16), BlockCount(8)),
        ] {
            let (operation, before) = (request.operation, disk.recording().len());
            channel.run(request).await.result.unwrap();
            assert!(disk.recording().len() > before, "{operation:?} did not reach the disk");
            crashes.advance(disk.recording().len());
            assert_eq!(crashes.undecided(), 0, "{operation:?} is not durable");
        }
    });
}
