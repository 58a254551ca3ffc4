//! Requests that run at the same time raise no false alarm.

use std::sync::Arc;
use std::time::Duration;

use basalt_bdev::{AsyncChannel, BlockCount, BlockDevice, BlockSize, Lba, Request};
use basalt_clock::{Random, SeededRandom};
use basalt_dma::{MemoryLender, Segment, SharedMemory};
use futures::future::{join, join_all};

use super::{Rig, blank, checked, page, settle};
use crate::support::late::LateDevice;
use crate::support::{MIB, ram, run, snapshot, thin, volume, volume_id};

/// Disk whose reads or writes overtake the others, as the seed decides.
fn late(seed: u64) -> Vec<Arc<dyn BlockDevice>> {
    let [read, write] = if seed.is_multiple_of(2) { [70, 20] } else { [20, 70] }.map(Duration::from_micros);
    vec![Arc::new(LateDevice::new(ram(24 * MIB), read, write))]
}

/// Reads, writes and discards a few pages around the border of two extents.
async fn use_at_random(rig: &Rig, seed: u64) {
    let (bytes, mut random) = (rig.bytes(1), SeededRandom::new(seed));
    for value in 0..60 {
        rig.handle.sleep(Duration::from_micros(random.below(40))).await;
        let unit = if random.chance(1, 2) { 512 } else { 4096 };
        let offset = MIB - 8192 + random.below(16384 / unit) * unit;
        let count = (1 + random.below(3)) * unit;
        let len = usize::try_from(count).unwrap();
        let result = match random.below(16) {
            0..=6 => bytes.write(offset, &vec![value; len]).await,
            7 => bytes.write_zeroes(offset, count).await,
            8 => bytes.unmap(MIB, MIB).await,
            _ => bytes.read(offset, len).await.map(drop),
        };
        assert_eq!(result, Ok(()), "seed {seed}, step {value}");
    }
}

#[test]
fn overlapping_requests_beside_enabling_settling_and_a_snapshot_raise_no_alarm() {
    for seed in 0..24 {
        run(seed, move |handle| async move {
            let mut new = volume(1, 2 * MIB);
            (new.thin, new.checksums) = (seed & 2 == 0, seed & 4 == 0);
            let rig = Rig::on(&handle, late(seed), new).await;
            let users = join_all((0..4).map(|user| use_at_random(&rig, seed * 4 + user)));
            let administrator = async {
                handle.sleep(Duration::from_micros(seed * 50)).await;
                rig.pool.enable_checksums(volume_id(1)).await.unwrap();
                settle(&handle, &rig.device(1)).await;
                rig.pool.snapshot(volume_id(1), snapshot(2)).await.unwrap();
            };
            join(users, administrator).await;
            assert_eq!(rig.pool.checksum_stats().mismatches, [0], "seed {seed}");
            let rig = rig.restarted().await;
            for number in [1, 2] {
                settle(&handle, &rig.device(number)).await;
                rig.bytes(number).read(MIB / 2, 1 << 20).await.unwrap();
                assert_eq!(rig.census(number).await, (0, 0), "seed {seed}");
            }
        });
    }
}

#[test]
fn writes_to_the_sectors_of_one_page_all_arrive() {
    run(16, |handle| async move {
        let rig = &Rig::on(&handle, late(0), checked(thin(1, MIB))).await;
        let write = |sector: u8| async move {
            rig.bytes(1).write(u64::from(sector) * 512, &[sector; 512]).await.unwrap();
        };
        join_all((0..8).map(write)).await;
        assert_eq!(rig.read(1, 0).await, Ok((0..8).flat_map(|sector| [sector; 512]).collect()));
    });
}

#[test]
fn a_guest_may_change_its_buffer_during_a_write() {
    run(17, |handle| async move {
        let rig = Rig::on(&handle, late(1), checked(thin(1, 2 * MIB))).await;
        let guest = MemoryLender::new(Arc::new(SharedMemory::zeroed(4096).unwrap()));
        let channel = AsyncChannel::new(&handle, rig.device(1).open(&handle).unwrap());
        // One page is mapped, and the other is not.
        for index in [0, 300] {
            let write = channel.run(Request::write(0, Lba(index * 8), BlockCount(8), guest.lend(0, 4096)));
            let changes = async {
                for value in 0..200 {
                    guest.memory().write(0, &Segment::new(&page(value)));
                    handle.sleep(Duration::from_micros(7)).await;
                }
            };
            join(write, changes).await.0.result.unwrap();
            rig.read(1, index).await.unwrap();
            rig.assert_rot_is_found(1, index).await;
        }
    });
}

#[test]
fn a_volume_with_checksums_keeps_the_promises_of_block_devices() {
    run(18, |handle| async move {
        for block in [BlockSize::B512, BlockSize::B4096] {
            for new in [volume(1, 4 * MIB), thin(1, 4 * MIB)] {
                let rig = Rig::on(&handle, vec![blank(block)], checked(new)).await;
                basalt_bdev::conformance::run(handle.clone(), &*rig.device(1), 14).await;
                rig.pool.snapshot(volume_id(1), snapshot(2)).await.unwrap();
                basalt_bdev::conformance::run(handle.clone(), &*rig.device(1), 15).await;
                assert_eq!(rig.census(1).await, (0, 0));
            }
        }
    });
}
