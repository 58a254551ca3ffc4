//! The driver against the simulated controller.
#![allow(clippy::unwrap_used, reason = "tests")]

use std::time::Duration;

use basalt_bdev::{
    AsyncChannel, BlockCount, BlockDevice, Condition, DeviceState, IoError, Lba, OpenError, Operation,
    Request, conformance,
};
use basalt_device_nvme::sim::{CommandFault, DiskFault, DiskModel, Quirk, Rig, scenario};
use basalt_device_nvme::{
    Controller, ControllerOptions, ControllerState, Location, NvmeDevice, NvmeError, NvmeZones,
    locked_bytes_min,
};
use basalt_dma::{Buffer, Payload};
use basalt_nvme_wire::Status;
use uuid::Uuid;

/// Namespace 1 with a channel on each of two reactors.
struct Opened {
    channels: [AsyncChannel; 2],
    device: NvmeDevice,
    rig: Rig,
}

impl Opened {
    fn new(model: DiskModel) -> Self {
        let mut rig = Rig::new(1, model, 2);
        let device = rig.open().unwrap().device(1, "disk", Uuid::nil()).unwrap();
        let channels = [0, 1]
            .map(|reactor| rig.handle(reactor))
            .map(|handle| AsyncChannel::new(&handle, device.open(&handle).unwrap()));
        Self { channels, device, rig }
    }

    fn run(&mut self, reactor: usize, request: Request) -> Result<Vec<u8>, IoError> {
        let channel = self.channels[reactor].clone();
        let completion = self.rig.finish(async move { channel.run(request).await });
        completion.result.map(|()| completion.payload.to_vec())
    }

    fn write(&mut self, byte: u8) -> Result<(), IoError> {
        self.run(0, Request::write(0, Lba(0), BlockCount(1), Buffer::copy_of(&[byte; 512]))).map(drop)
    }

    /// Writes block 0 and discards it. The medium holds `byte` until the cache is written back.
    fn leave_discard_in_cache(&mut self, byte: u8) {
        self.write(byte).unwrap();
        self.run(0, Request::unmap(0, Lba(0), BlockCount(1))).unwrap();
        assert_eq!(self.rig.disk().media[&1].durable[0], byte);
    }

    fn read(&mut self) -> Result<u8, IoError> {
        self.run(0, Request::read(0, Lba(0), BlockCount(1), Payload::None)).map(|bytes| bytes[0])
    }

    fn flush_on_other_queue(&mut self) -> Result<(), IoError> {
        self.run(1, Request::flush(0)).map(drop)
    }

    fn pass(&mut self, seconds: u64) {
        self.rig.finish(self.rig.handle(0).sleep(Duration::from_secs(seconds)));
    }
}

#[test]
fn controllers_of_all_kinds_conform() {
    let plain = DiskModel::default();
    let models = [
        DiskModel { mdts: 1, entries: 2, optional_commands: 0, volatile_cache: false, ..plain },
        DiskModel { page_bytes: 64 << 10, sgl: true, ..plain },
        DiskModel { memlock_bytes: locked_bytes_min(1).try_into().unwrap(), ..plain },
        plain,
    ];
    for (model, namespace) in models.into_iter().zip([3, 1, 3, 1]) {
        let mut rig = Rig::new(7, model, 1);
        let (device, handle) =
            (rig.open().unwrap().device(namespace, "disk", Uuid::nil()).unwrap(), rig.handle(0));
        rig.finish(async move { conformance::run(handle, &device, 7).await });
    }
}

#[test]
fn controllers_with_the_habits_of_real_ones_conform_and_can_be_reset() {
    for quirk in Quirk::ALL {
        let mut disk = Opened::new(DiskModel { sgl: true, quirk: Some(quirk), ..DiskModel::default() });
        disk.write(7).unwrap();
        disk.rig.disk().io_faults.push_back(CommandFault::Lost);
        assert_eq!(disk.read(), Ok(7), "{quirk:?}");

        let mut rig = Rig::new(7, disk.rig.disk().model.clone(), 1);
        let (device, handle) = (rig.open().unwrap().device(1, "disk", Uuid::nil()).unwrap(), rig.handle(0));
        rig.finish(async move { conformance::run(handle, &device, 7).await });
    }
}

#[test]
fn a_seed_of_the_scenario_repeats() {
    let report = scenario::run(1);
    assert!(report.resets > 0, "{report:?}");
    assert_eq!(report, scenario::run(1));
}

#[test]
fn pool_buffers_are_not_copied_and_fill_a_whole_prp_list() {
    let mut disk = Opened::new(DiskModel { mdts: 0, ..DiskModel::default() });
    disk.read().unwrap();
    let mut buffer = disk.rig.handle(0).buffers().take(1 << 20).unwrap();
    buffer.chunks_mut(4096).zip(0..=u8::MAX).for_each(|(page, number)| page.fill(number));
    let data = buffer.into_lent();
    let mut channel = disk.device.open(&disk.rig.handle(0)).unwrap();
    disk.rig.disk().io_faults.push_back(CommandFault::Stuck);
    channel.submit(Request::write(0, Lba(0), BlockCount(2048), data.clone())).unwrap();
    disk.pass(0);
    assert!(disk.rig.disk().may_access(&data.slice(data.len() - 1, 1).into()));
    disk.pass(1);
    assert!(disk.rig.disk().media[&1].visible.starts_with(&data.to_vec()));
}

#[test]
fn a_time_out_is_met_by_an_abort_and_only_then_by_a_reset_that_keeps_the_cache() {
    let mut disk = Opened::new(DiskModel::default());
    disk.write(7).unwrap();
    for (fault, resets) in [(CommandFault::Stuck, 0), (CommandFault::Lost, 1)] {
        disk.rig.disk().io_faults.push_back(fault);
        assert_eq!((disk.read(), disk.device.controller().resets()), (Ok(7), resets));
    }
}

#[test]
fn retries_are_bounded() {
    let mut disk = Opened::new(DiskModel::default());
    for (fault, times, result) in [
        (CommandFault::Fails(Status::INTERNAL_ERROR), 4, Ok(0)),
        (CommandFault::Fails(Status::INTERNAL_ERROR), 5, Err(IoError::Medium)),
        (CommandFault::Fails(Status::UNRECOVERED_READ.dnr()), 1, Err(IoError::Medium)),
        (CommandFault::Lost, 5, Err(IoError::TimedOut)),
    ] {
        disk.rig.disk().io_faults.extend(vec![fault; times]);
        assert_eq!((disk.read(), disk.read()), (result, Ok(0)), "{fault:?}");
    }
    assert_eq!(disk.device.info().faults().reads.failed, 3);
}

#[test]
fn an_unflushed_write_outlives_the_cache() {
    let mut disk = Opened::new(DiskModel::default());
    disk.flush_on_other_queue().unwrap();
    disk.write(7).unwrap();
    disk.rig.disk().strike(DiskFault::PowerLoss);
    disk.pass(1);
    assert_eq!(disk.read(), Ok(7));
}

#[test]
fn a_lost_cache_ends_the_service_only_if_it_held_changes() {
    for fault in [DiskFault::Hang, DiskFault::Fatal, DiskFault::PowerLoss] {
        for (volatile_cache, flushes, read) in
            [(true, false, Err(IoError::Medium)), (true, true, Ok(7)), (false, false, Ok(7))]
        {
            let mut disk = Opened::new(DiskModel { volatile_cache, ..DiskModel::default() });
            disk.flush_on_other_queue().unwrap();
            disk.write(7).unwrap();
            disk.run(0, Request::unmap(0, Lba(1), BlockCount(1))).unwrap();
            if flushes {
                disk.flush_on_other_queue().unwrap();
            }
            disk.rig.disk().strike(fault);
            disk.pass(1);
            assert_eq!((disk.read(), disk.flush_on_other_queue()), (read, read.map(drop)), "{fault:?}");
            assert_eq!(matches!(disk.device.info().condition(), Condition::WritesLost(_)), read.is_err());
        }
    }
}

#[test]
fn no_flush_succeeds_after_one_has_failed() {
    let mut disk = Opened::new(DiskModel::default());
    disk.write(7).unwrap();
    disk.rig.disk().io_faults.push_back(CommandFault::Fails(Status::WRITE_FAULT));
    assert_eq!([disk.flush_on_other_queue(), disk.flush_on_other_queue()], [Err(IoError::Medium); 2]);
}

#[test]
fn an_idle_disk_that_goes_is_noticed_and_opens_again() {
    for (fault, durable) in [(DiskFault::Removal, 7), (DiskFault::Dead, 7), (DiskFault::Unbind, 0)] {
        let mut disk = Opened::new(DiskModel::default());
        disk.leave_discard_in_cache(7);
        disk.rig.disk().strike(fault);
        disk.pass(if fault == DiskFault::Dead { 60 } else { 1 });
        assert!(matches!(disk.device.controller().state(), ControllerState::Gone(_)), "{fault:?}");
        assert_eq!(disk.rig.open().unwrap().state(), ControllerState::Live);
        assert_eq!((disk.read(), disk.rig.disk().media[&1].durable[0]), (Err(IoError::DeviceGone), durable));
    }
}

#[test]
fn the_last_user_shuts_the_controller_down() {
    let mut disk = Opened::new(DiskModel::default());
    disk.leave_discard_in_cache(7);
    drop((disk.channels, disk.device));
    disk.rig.finish(disk.rig.handle(0).sleep(Duration::from_secs(1)));
    assert_eq!(disk.rig.disk().media[&1].durable[0], 0);
}

#[test]
fn one_of_two_racing_compare_and_writes_wins() {
    let mut disk = Opened::new(DiskModel::default());
    for old in 0..20 {
        let [first, second] = disk.channels.clone().map(|channel| async move {
            let both = Buffer::copy_of(&[[old; 512], [old + 1; 512]].concat());
            let operation = Operation::CompareAndWrite { fua: false };
            channel.run(Request { operation, ..Request::write(0, Lba(0), BlockCount(1), both) }).await.result
        });
        let results: [_; 2] = disk.rig.finish(futures::future::join(first, second)).into();
        assert!(results.contains(&Ok(())) && results.contains(&Err(IoError::Miscompare)), "{results:?}");
    }
}

#[test]
fn health_and_namespaces_are_followed() {
    let mut disk = Opened::new(DiskModel::default());
    let other = disk.device.controller().device(3, "other", Uuid::nil()).unwrap();
    disk.rig.disk().critical_warning = 1;
    disk.rig.disk().media.get_mut(&1).unwrap().visible = vec![0; 4 << 20];
    disk.rig.disk().media.get_mut(&3).unwrap().block_bytes = 512;
    disk.pass(31);
    assert_eq!(
        disk.device.controller().health().unwrap().warnings(),
        ["spare capacity is below its threshold"]
    );
    assert_eq!(disk.device.device_stats().temperature.unwrap().get(), 310);
    assert_eq!((disk.device.info().bytes(), other.info().state()), (4 << 20, DeviceState::Removed));
    disk.rig.disk().media.get_mut(&1).unwrap().visible.truncate(1 << 20);
    disk.pass(31);
    assert_eq!(disk.read(), Err(IoError::Shortened));
}

#[test]
fn zone_commands_outlive_resets_of_the_controller() {
    let mut rig = Rig::new(1, DiskModel::default(), 1);
    // Three reports, the last of them short.
    rig.disk().zone_states = vec![0x4; 128];
    let controller = rig.open().unwrap();
    let [zoned, plain] = [1, 3].map(|id| controller.device(id, "disk", Uuid::nil()).unwrap());
    assert!(NvmeZones::open(&rig.handle(0), &plain).unwrap().is_none());
    let zones = NvmeZones::open(&rig.handle(0), &zoned).unwrap().unwrap();
    let size = zoned.info().blocks().0 / 128;
    rig.disk().io_faults.extend([CommandFault::Lost, CommandFault::Duplicated, CommandFault::Stuck]);
    let report = rig.finish(async move {
        zones.reset(Lba(63 * size)).await.unwrap();
        zones.finish(Lba(127 * size)).await.unwrap();
        assert_eq!(zones.reset(Lba(1)).await, Err(IoError::Medium));
        zones.report().await.unwrap()
    });
    let changed = report.iter().filter(|zone| zone.state() != 0x4);
    let changed: Vec<_> = changed.map(|zone| (zone.start.get(), zone.capacity.get(), zone.state())).collect();
    assert_eq!(changed, [(63 * size, size - 1, 0x1), (127 * size, size - 1, 0xe)]);
    assert_eq!((report.len(), controller.resets()), (128, 1));
}

#[test]
fn a_refused_zoned_identify_fails_only_a_namespace_that_was_never_described() {
    let mut rig = Rig::new(1, DiskModel::default(), 1);
    rig.disk().zone_states = vec![0x1; 128];
    rig.disk().refuses_zoned_identify = true;
    let controller = rig.open().unwrap();
    let message = controller.device(1, "disk", Uuid::nil()).unwrap_err().to_string();
    assert!(message.contains("refuses to describe its zones"), "{message}");
    let plain = controller.device(3, "disk", Uuid::nil()).unwrap();

    rig.disk().refuses_zoned_identify = false;
    rig.finish(rig.handle(0).sleep(Duration::from_secs(31)));
    let zoned = controller.device(1, "disk", Uuid::nil()).unwrap();
    rig.disk().refuses_zoned_identify = true;
    rig.finish(rig.handle(0).sleep(Duration::from_secs(31)));
    assert_eq!([zoned.info().state(), plain.info().state()], [DeviceState::Present; 2]);
}

#[test]
fn refusals_name_their_cause() {
    let mut lossy = Rig::new(1, DiskModel { quirk: Some(Quirk::OneCommand), ..DiskModel::default() }, 1);
    assert!(matches!(lossy.open(), Err(NvmeError::Unsupported(_))));
    let mut rig = Rig::new(1, DiskModel { memlock_bytes: 2 << 20, ..DiskModel::default() }, 1);
    assert!(matches!(rig.open(), Err(NvmeError::MemoryLimit)));
    rig.disk().model = DiskModel::default();
    rig.disk().media.get_mut(&3).unwrap().metadata_bytes = 8;
    let controller = rig.open().unwrap();
    let device = controller.device(1, "disk", Uuid::nil()).unwrap();
    for (id, words) in [(1, "already in use"), (2, "it has [1, 3]"), (3, "8 bytes of metadata")] {
        let message = controller.device(id, "disk", Uuid::nil()).unwrap_err().to_string();
        assert!(message.contains(words), "{message}");
    }
    assert_eq!(
        [0, 1].map(|reactor| device.open(&rig.handle(reactor)).err()),
        [None, Some(OpenError::NoChannels)]
    );
    let folder = tempfile::tempdir().unwrap();
    let nowhere = Location::VfioUser { socket: folder.path().join("none") };
    let message = Controller::open(&nowhere, &ControllerOptions::default()).unwrap_err().to_string();
    assert!(message.starts_with("cannot connect to the vfio-user server: No such file"), "{message}");
}
