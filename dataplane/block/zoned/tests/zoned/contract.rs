//! The contract of a block device, refusals, damage and the stored format.

use std::net::IpAddr;
use std::rc::Rc;
use std::time::Duration;

use basalt_bdev::{BlockDevice, BlockSize, Condition, IoError, conformance};
use basalt_clock::SeededRandom;
use basalt_reactor::sim::{World, WorldOptions};
use basalt_reactor::{Handle, Reactor, ReactorOptions, Task};
use basalt_zoned::{Options, TranslatedDisk, ZoneState, ZonedError, erase};
use futures::future::try_join3;

use crate::sim::{SimDisk, SimZone};
use crate::support::{Bytes, run};
use crate::{BLOCK, at, below, blocks_of, open};

pub(crate) const IDLE: Duration = Duration::from_secs(3);

fn small() -> SimDisk {
    SimDisk::new(1, 12, 32, BlockSize::B512)
}

/// Content of [`sample`]: 70 blocks that begin with their number, of which 10 are discarded.
pub(crate) fn sample_data(is_discarded: bool) -> Vec<u8> {
    let mut data = vec![0; 70 * BLOCK];
    for block in (0..70_u8).filter(|block| !is_discarded || !(10..20).contains(block)) {
        data[usize::from(block) * BLOCK] = block + 1;
    }
    data
}

/// Closed disk. Zones 0 and 1 are full. Zone 2 has commits in slots 13, 15 (a bitmap) and 16 (the seal).
pub(crate) async fn sample(handle: &Handle) -> SimDisk {
    let disk = small();
    let bytes = Bytes::open(handle, &*open(handle, &disk).await.unwrap());
    bytes.write(0, &sample_data(false)).await.unwrap();
    bytes.unmap(at(10), at(10)).await.unwrap();
    drop(bytes);
    handle.sleep(IDLE).await;
    disk.after_power_failure()
}

async fn holds_sample(handle: &Handle, disk: &SimDisk) -> Result<bool, ZonedError> {
    let bytes = Bytes::open(handle, &*open(handle, disk).await?);
    Ok(bytes.read(0, 70 * BLOCK).await? == sample_data(true))
}

#[test]
fn conforms_and_releases_its_disk() {
    for block in [BlockSize::B512, BlockSize::B4096] {
        run(1, async move |handle| {
            let disk = Rc::new(SimDisk::new(1, 8, 32, block));
            let device = TranslatedDisk::open(&handle, disk.clone(), Options::default()).await.unwrap();
            conformance::run(handle.clone(), &*device, 1).await;
            drop(device);
            handle.sleep(IDLE).await;
            assert_eq!(Rc::strong_count(&disk), 1);
        });
    }
}

#[test]
fn conforms_on_another_reactor() {
    fn finish<T: 'static>(world: &World, reactors: &mut [Reactor], mut task: Task<T>) -> T {
        let turn = |_| {
            for reactor in &mut *reactors {
                reactor.turn();
            }
            world.advance_to(world.now() + Duration::from_micros(100));
            task.take_output()
        };
        (0..1_000_000).find_map(turn).unwrap()
    }
    let world = World::new(1, WorldOptions::default());
    let node = world.add_node(IpAddr::from([10, 0, 0, 1]));
    let mut reactors =
        [(); 2].map(|()| Reactor::new(Box::new(world.driver(node)), &ReactorOptions::default()));
    let [home, other] = reactors.each_ref().map(Reactor::handle);
    let task = home.clone().spawn(async move { open(&home, &small()).await.unwrap() });
    let device = finish(&world, &mut reactors, task);
    let bytes = Bytes::open(&other, &*device);
    finish(
        &world,
        &mut reactors,
        other.clone().spawn(async move { conformance::run(other, &*device, 2).await }),
    );

    // Requests fail if the disk's reactor ends, whether they were queued before or after.
    let [home, mut other] = reactors;
    let task = other
        .handle()
        .spawn(async move { (bytes.write(0, &[1; BLOCK]).await, bytes.read(0, BLOCK).await.map(drop)) });
    other.turn();
    drop(home);
    assert_eq!(finish(&world, &mut [other], task), (Err(IoError::DeviceGone), Err(IoError::DeviceGone)));
}

#[test]
fn overlapping_changes_of_one_group_apply_in_order() {
    run(1, async |handle| {
        let disk = small();
        let bytes = Bytes::open(&handle, &*open(&handle, &disk).await.unwrap());
        let (ones, twos) = (vec![1; 4 * BLOCK], vec![2; 2 * BLOCK]);
        try_join3(bytes.write(0, &ones), bytes.unmap(at(1), at(2)), bytes.write(at(2), &twos)).await.unwrap();
        let bytes = Bytes::open(&handle, &*open(&handle, &disk.after_kill()).await.unwrap());
        assert!(bytes.read(0, 4 * BLOCK).await.unwrap().into_iter().step_by(BLOCK).eq([1, 0, 2, 2]));
    });
}

#[test]
fn an_erase_zeroes_all_of_a_conventional_zone() {
    run(1, async |handle| {
        let disk = SimDisk::new(1, 4, 1024, BlockSize::B512);
        disk.state().zones[3].special = Some(ZoneState::Conventional);
        disk.state().zones[3].sectors = vec![Some([7; 512].into()); 1024 * 8];
        erase(&handle, &disk, drop).await.unwrap();
        assert!(disk.state().zones[3].sectors.iter().flatten().all(|sector| **sector == [0; 512]));
    });
}

#[test]
fn foreign_data_is_refused_until_it_is_erased() {
    run(1, async |handle| {
        for (special, sector) in [(None, 0), (None, 200), (Some(ZoneState::Conventional), 255)] {
            let disk = small();
            disk.state().zones[3].special = special;
            disk.state().zones[3].sectors = [vec![None; sector], vec![Some([7; 512].into())]].concat();
            assert_eq!(open(&handle, &disk).await.unwrap_err(), ZonedError::Foreign);
            assert_eq!(disk.state().written_bytes, 0);
            erase(&handle, &disk, drop).await.unwrap();
            open(&handle, &disk).await.unwrap();
        }
        let tiny = SimDisk::new(1, 5, 32, BlockSize::B512);
        assert!(matches!(open(&handle, &tiny).await, Err(ZonedError::Unsuitable(_))));
    });
}

#[test]
fn damage_is_reported_or_harmless() {
    run(1, async |handle| {
        let original = sample(&handle).await;
        for (zone, slots, is_harmless) in [
            (0, &[0, 30][..], true),
            (0, &[31], true),
            (0, &[30, 31], false),
            (0, &[0, 31], true),
            (2, &[0], true),
            (2, &[13], true),
            (2, &[13, 15], false),
            (2, &[14], false),
            (2, &[15], true),
            (2, &[16], true),
        ] {
            let disk = original.after_kill();
            slots.iter().for_each(|slot| disk.state().zones[zone].sectors[slot * 8] = Some([7; 512].into()));
            match holds_sample(&handle, &disk).await {
                Err(ZonedError::Damaged { .. }) if !is_harmless => {}
                outcome => assert!(is_harmless && outcome == Ok(true), "{zone} {slots:?}: {outcome:?}"),
            }
        }
        for (zone, special) in [(0, None), (1, Some(ZoneState::Offline)), (2, Some(ZoneState::Offline))] {
            let disk = original.after_kill();
            disk.state().zones[zone] = SimZone::default();
            disk.state().zones[zone].special = special;
            assert!(matches!(open(&handle, &disk).await, Err(ZonedError::Damaged { .. })), "zone {zone}");
        }
    });
}

#[test]
fn interrupted_erase_shows_no_older_state() {
    run(1, async |handle| {
        let original = sample(&handle).await;
        for commands in 3..6 {
            let disk = original.after_kill();
            disk.state().commands_left = commands;
            erase(&handle, &disk, drop).await.unwrap_err();
            assert!(matches!(
                open(&handle, &disk.after_power_failure()).await,
                Err(ZonedError::Damaged { .. })
            ));
        }
    });
}

#[test]
fn failed_flush_stops_writes_but_not_reads() {
    run(1, async |handle| {
        let disk = sample(&handle).await;
        let device = open(&handle, &disk).await.unwrap();
        let bytes = Bytes::open(&handle, &*device);
        bytes.write(at(80), &[1; BLOCK]).await.unwrap();
        for fails in [true, false] {
            disk.state().faults.fails_flushes = fails;
            assert_eq!(bytes.flush().await, Err(IoError::Medium));
        }
        assert!(matches!(device.info().condition(), Condition::WritesLost(_)));
        assert!(bytes.read(0, 70 * BLOCK).await.unwrap() == sample_data(true));
    });
}

#[test]
fn unreadable_zone_is_kept_and_discarded_blocks_are_not_moved() {
    run(1, async |handle| {
        let disk = sample(&handle).await;
        let device = open(&handle, &disk).await.unwrap();
        let (bytes, blocks) = (Bytes::open(&handle, &*device), blocks_of(&*device));
        disk.state().zones[0].is_unreadable = true;
        let mut random = SeededRandom::new(1);
        for _ in 0..1000 {
            bytes.write(at(2 + below(&mut random, blocks - 2)), &[1; BLOCK]).await.unwrap();
        }
        assert!(device.info().faults().reads.failed > 0, "the collector has tried the zone");
        assert_eq!(bytes.read(at(1), BLOCK).await, Err(IoError::Medium));
        disk.state().zones[0].is_unreadable = false;
        assert_eq!(bytes.read(at(1), BLOCK).await.unwrap()[0], 2);
        bytes.unmap(0, at(blocks)).await.unwrap();
        let moved = device.stats().moved_bytes;
        bytes.write(0, &vec![1; blocks * BLOCK]).await.unwrap();
        assert_eq!(device.stats().moved_bytes, moved);
    });
}

#[test]
fn opening_reads_little_also_after_the_disk_finished_many_zones() {
    run(1, async |handle| {
        let mut disk = SimDisk::new(1, 64, 64, BlockSize::B4096);
        disk.state().faults.finishes_at_power_failure = true;
        for round in 0..12 {
            disk = disk.after_power_failure();
            let bytes = Bytes::open(&handle, &*open(&handle, &disk).await.unwrap());
            bytes.write(at(round * 200), &vec![1; 200 * BLOCK]).await.unwrap();
            handle.sleep(IDLE).await;
        }
        disk = disk.after_kill();
        open(&handle, &disk).await.unwrap();
        assert!(disk.state().read_bytes <= (64 + 5 * 64) * BLOCK);
    });
}

#[test]
fn addresses_beyond_16_tib_and_discards_across_regions_are_recovered() {
    run(1, async |handle| {
        let disk = SimDisk::new(1, 65_536 + 8, 65_536, BlockSize::B4096);
        disk.state().zones[..65_536].iter_mut().for_each(|zone| zone.special = Some(ZoneState::Offline));
        let bytes = Bytes::open(&handle, &*open(&handle, &disk).await.unwrap());
        bytes.write(at(32_768 - 15), &sample_data(false)).await.unwrap();
        bytes.unmap(at(32_768 - 5), at(10)).await.unwrap();
        let bytes = Bytes::open(&handle, &*open(&handle, &disk.after_kill()).await.unwrap());
        assert!(bytes.read(at(32_768 - 15), 70 * BLOCK).await.unwrap() == sample_data(true));
    });
}

fn golden_path(name: &str) -> String {
    format!("{}/tests/golden/{name}", env!("CARGO_MANIFEST_DIR"))
}

/// The file has each sector that is not zero, after one byte each for its zone and its index there.
pub(crate) fn golden(name: &str) -> SimDisk {
    let disk = small();
    for entry in std::fs::read(golden_path(name)).unwrap().chunks(514) {
        let zone = &mut disk.state().zones[usize::from(entry[0])];
        zone.sectors.resize(entry[1].into(), None);
        zone.sectors.push(Some(entry[2..].into()));
        zone.is_full = entry[1] == u8::MAX;
    }
    disk
}

/// Writes a golden file that is missing, if `BASALT_WRITE_GOLDEN` is set.
async fn write_golden(name: &str, disk: impl Future<Output = SimDisk>) {
    if !std::fs::exists(golden_path(name)).unwrap() && std::env::var_os("BASALT_WRITE_GOLDEN").is_some() {
        let (disk, mut image) = (disk.await, Vec::new());
        for (zone, content) in (0..=u8::MAX).zip(&disk.state().zones) {
            for (index, sector) in (0..=u8::MAX).zip(&content.sectors) {
                image.extend(sector.iter().flat_map(|bytes| [&[zone, index][..], bytes].concat()));
            }
        }
        std::fs::write(golden_path(name), image).unwrap();
    }
}

#[test]
fn golden_disk_of_format_1_opens() {
    run(1, async move |handle| {
        let disk = golden("zoned-1");
        assert_eq!(holds_sample(&handle, &disk).await, Ok(true));

        let mut label = vec![0; BLOCK];
        label[BLOCK - 28..BLOCK - 8].copy_from_slice(b"\x03\0\0\0BASALT-ZONED-LOG");
        let sum = crc_fast::checksum(crc_fast::CrcAlgorithm::Crc64Nvme, &label[..BLOCK - 8]);
        label[BLOCK - 8..].copy_from_slice(&sum.to_le_bytes());
        disk.state().zones[3].sectors = label.chunks(512).map(|sector| Some(sector.into())).collect();
        assert_eq!(holds_sample(&handle, &disk).await, Err(ZonedError::Version(3)));
    });
}

/// [`sample`] with a horizon, after which blocks 0 to 2 were written, block 3 was discarded, and a loss
/// bitmap took block 2.
async fn sample_with_losses(handle: &Handle) -> SimDisk {
    let mut disk = sample(handle).await;
    for (round, from_end) in [(0, 1), (1, 2), (2, 0)] {
        let bytes = Bytes::open(handle, &*open(handle, &disk).await.unwrap());
        match round {
            2 => bytes.unmap(at(3), at(1)).await.unwrap(),
            _ => bytes.write(0, &sample_data(false)[..2 * BLOCK]).await.unwrap(),
        }
        if round == 1 {
            bytes.write(at(2), &sample_data(false)[..BLOCK]).await.unwrap();
        }
        disk = disk.after_kill();
        let state = &mut *disk.state();
        state.zones.iter_mut().for_each(|zone| zone.bad_sector = None);
        let head = state.zones.iter_mut().find(|zone| zone.is_active()).unwrap();
        head.bad_sector = (from_end > 0).then_some(head.sectors.len() - 8 * from_end);
    }
    disk
}

#[test]
fn golden_disk_of_format_2_opens() {
    run(1, async move |handle| {
        write_golden("zoned-2", sample_with_losses(&handle)).await;
        let disk = golden("zoned-2");
        // These zones were finished early.
        disk.state().zones[2..4].iter_mut().for_each(|zone| zone.is_full = true);
        // The head has copies of its commit blocks.
        disk.state().zones[4].bad_sector = Some(2 * 8);
        for disk in [disk, sample_with_losses(&handle).await] {
            let device = open(&handle, &disk).await.unwrap();
            let bytes = Bytes::open(&handle, &*device);
            assert!(bytes.read(0, 2 * BLOCK).await.unwrap() == sample_data(false)[..2 * BLOCK]);
            assert_eq!(bytes.read(at(2), BLOCK).await, Err(IoError::Medium));
            assert!(bytes.read(at(3), BLOCK).await.unwrap() == [0; BLOCK]);
            assert_eq!(device.stats().lost_blocks, device.info().blocks().0 - 3);
            let version = |zone: usize| disk.state().zones[zone].sectors[7].as_ref().unwrap()[512 - 28];
            assert_eq!([2, 3, 4].map(version), [1, 2, 2]);
        }
    });
}
