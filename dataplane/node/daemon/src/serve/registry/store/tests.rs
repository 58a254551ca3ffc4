use basalt_bdev::{AsyncChannel, BlockCount, BlockSize, Lba};
use basalt_device_mem::RamDevice;
use basalt_dma::Buffer;
use basalt_reactor::ReactorOptions;

use super::*;

const BYTES: u64 = 2 << 20;

/// Returns the first byte of a device, and replaces it.
fn swap(reactor: &Remote, device: &Device, byte: u8) -> u8 {
    let device = Arc::clone(&device.io);
    let swapped = run_task(reactor, async move |handle| {
        let channel = AsyncChannel::new(&handle, device.open(&handle).unwrap());
        let found = channel.read(Lba(0), BlockCount(1), Buffer::zeroed(512)).await.unwrap()[0];
        channel.write(Lba(0), BlockCount(1), Buffer::copy_of(&[byte; 512]), true).await.unwrap();
        found
    });
    swapped.unwrap()
}

#[test]
fn an_inflation_that_ends_after_any_step_leaves_one_volume_with_the_last_write() {
    let thread = basalt_reactor::start("reactor", None, ReactorOptions::default(), |_| {}).unwrap();
    let reactor = thread.remote();
    for (steps, is_retried) in (1..=3).flat_map(|steps| [(steps, false), (steps, true)]) {
        let ram = RamDevice::new("ram", Uuid::nil(), BlockSize::B512, 32 << 20).unwrap();
        let base = Device::new("ram".to_owned(), Backend::Malloc, Arc::new(ram));
        let store = Store::create(reactor, &base, "s".to_owned(), 1 << 20).unwrap();
        let device = store.create_volume("v".to_owned(), BYTES, true).unwrap();
        let thin = device.volume().unwrap();
        let (id, copy) =
            (thin.id, new_volume(VolumeId(Uuid::new_v4()), thin.uuid, thin.label(), BYTES, false));
        let interrupted = store.run(async move |pool| {
            let temporary = pool.snapshot(id, new_snapshot(Uuid::new_v4(), String::new())).await?.id();
            if steps > 1 {
                pool.clone_snapshot(temporary, copy).await?;
            }
            if steps > 2 { pool.delete_volume(temporary, GENERATION).await } else { Ok(()) }
        });
        interrupted.unwrap();
        swap(reactor, &device, 7);
        if is_retried {
            store.inflate(thin, BYTES).unwrap();
        }
        store.close();
        let (store, found) = Store::open(reactor, &base).unwrap().unwrap();
        assert_eq!((found.len(), store.allocated().unwrap().len()), (1, 1));
        assert_eq!((found[0].uuid, found[0].alias()), (device.uuid, device.alias()));
        assert_eq!((swap(reactor, &found[0], 0), found[0].volume().unwrap().is_thin), (7, !is_retried));
    }
}
