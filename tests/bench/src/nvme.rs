//! The NVMe driver beside SPDK's, both on SPDK's emulated controller over vfio-user: one core for the device,
//! one for the driver.

use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Result, anyhow, ensure};
use basalt_bdev::load::{Load, LoadOptions};
use basalt_bdev::{BlockDevice, BlockSize, conformance};
use basalt_device_nvme::{Controller, ControllerOptions, Location, NvmeDevice};
use basalt_reactor::real::RealDriver;
use basalt_reactor::{Polling, Reactor, ReactorOptions};
use serde_json::json;
use uuid::Uuid;

use crate::exchange::pin;
use crate::lines::{self, Line, Part};
use crate::local;
use crate::peers::Process;
use crate::perf::Perf;
use crate::ratio::in_pairs;
use crate::spdk::{Spdk, start_target};
use crate::subject::{LOAD_CORE, REGION, SUBSYSTEM, TARGET_CORE, Work};

const BLOCK: BlockSize = BlockSize::B512;
/// Name of a controller's socket. SPDK's programs take only its folder.
pub(crate) const SOCKET: &str = "cntrl";
/// Options of `spdk_nvme_perf` for memory that it can share with a controller: one file of huge pages.
pub(crate) const PERF_MEMORY: &[&str] = &["-g", "-s64"];

/// Programs of the measurement.
#[derive(Clone, clap::Args)]
pub(crate) struct Programs {
    /// SPDK's spdk_tgt or nvmf_tgt; for `nvme` and `vfio-user`, built with vfio-user
    #[arg(long, value_name = "PROGRAM")]
    pub(crate) spdk_target: PathBuf,
    /// SPDK's spdk_nvme_perf
    #[arg(long, value_name = "PROGRAM")]
    pub(crate) spdk_perf: PathBuf,
    /// A hugetlbfs with 768 MiB free
    #[arg(long, value_name = "DIR", default_value = "/dev/hugepages")]
    pub(crate) huge_dir: PathBuf,
}

const PARTS: &[Part<Rig>] = &[
    Part { name: "deep read", measure: |rig| rig.compare("deep read: IOPS at depth 128", 100, 128) },
    Part { name: "deep write", measure: |rig| rig.compare("deep write: IOPS at depth 128", 0, 128) },
    Part {
        name: "single read",
        measure: |rig| rig.compare("single read: ns per request at depth 1", 100, 1),
    },
    Part {
        name: "single write",
        measure: |rig| rig.compare("single write: ns per request at depth 1", 0, 1),
    },
];

struct Rig {
    spdk: Spdk,
    perf: Perf,
    pairs: u32,
    seconds: u64,
}

pub(crate) fn run(programs: &Programs, pairs: u32, duration: Duration, only: &str, json: bool) -> Result<()> {
    let (spdk, perf) = (Spdk::new(&programs.huge_dir)?, Perf::new(&programs.spdk_perf, PERF_MEMORY)?);
    let rig = Rig { spdk, perf, pairs, seconds: duration.as_secs().max(1) };
    let _target = start_controller(&rig.spdk, &programs.spdk_target)?;
    // Speed counts only if the data is right.
    rig.with_device(|reactor, device| {
        let handle = reactor.handle();
        reactor.handle().spawn(async move {
            conformance::run(handle.clone(), &device, 1).await;
            handle.stop();
        });
        reactor.run();
        Ok(())
    })?;
    lines::measure(PARTS, &rig, only, json)
}

/// Starts SPDK's controller on the targets' core, with a RAM device. Its socket is in the folder of `spdk`.
pub(crate) fn start_controller(spdk: &Spdk, program: &Path) -> Result<Process> {
    let ram = json!({ "name": "ram", "block_size": BLOCK.bytes(), "num_blocks": BLOCK.blocks_in(REGION).0 });
    let address = json!({ "trtype": "VFIOUSER", "traddr": spdk.folder(), "trsvcid": "0" });
    let calls = [
        ("bdev", "bdev_malloc_create", ram),
        ("nvmf", "nvmf_create_transport", json!({ "trtype": "VFIOUSER" })),
        ("nvmf", "nvmf_create_subsystem", json!({ "nqn": SUBSYSTEM, "allow_any_host": true })),
        ("nvmf", "nvmf_subsystem_add_ns", json!({ "nqn": SUBSYSTEM, "namespace": { "bdev_name": "ram" } })),
        ("nvmf", "nvmf_subsystem_add_listener", json!({ "nqn": SUBSYSTEM, "listen_address": address })),
    ];
    let mut command = spdk.command(program, &calls)?;
    start_target(command.arg(format!("-m[{TARGET_CORE}]")), &spdk.folder().join(SOCKET))
}

/// SPDK's transport ID of the controller whose socket is in `folder`.
pub(crate) fn transport_id(folder: &Path) -> String {
    format!("trtype:VFIOUSER subnqn:{SUBSYSTEM} traddr:{}", folder.display())
}

impl Rig {
    /// Compares random requests of 4 KiB. Latency is the inverse of IOPS on both sides, as the two generators
    /// take their times differently.
    fn compare(&self, name: &'static str, read_percent: u8, depth: usize) -> Result<Vec<Line>> {
        let pairs = in_pairs(self.pairs, |_, side| {
            let iops = [Self::ours, Self::theirs][side](self, read_percent, depth)?;
            Ok(if depth == 1 { 1e9 / iops } else { iops })
        })?;
        let judge = if depth == 1 { Line::of_costs } else { Line::of_pairs };
        Ok(vec![judge(name, 1.0, &pairs)?])
    }

    fn ours(&self, read_percent: u8, depth: usize) -> Result<f64> {
        let (blocks, working_set) = (BLOCK.blocks_in(4096), BLOCK.blocks_in(REGION));
        let options = LoadOptions {
            read_percent,
            depth,
            blocks,
            working_set,
            sequential: false,
            own_memory: true,
            seed: 1,
        };
        let duration = Duration::from_secs(self.seconds);
        self.with_device(|reactor, device| {
            let load = Load::new(&reactor.handle(), &device, options)?;
            let (completed, elapsed) = local::run(reactor, load, move |elapsed, _| elapsed >= duration);
            let faults = device.info().faults();
            ensure!(faults.reads.failed + faults.writes.failed == 0, "requests failed: {faults:?}");
            Ok(completed as f64 / elapsed.as_secs_f64())
        })
    }

    fn theirs(&self, read_percent: u8, depth: usize) -> Result<f64> {
        let work = Work::of(4096, depth.try_into()?, 1, read_percent);
        self.perf.iops(&transport_id(self.spdk.folder()), &work, self.seconds)
    }

    /// Opens the device for one run: it takes one client at a time. The admin thread shares the driver's
    /// core.
    fn with_device<T: Send>(
        &self,
        work: impl FnOnce(&mut Reactor, NvmeDevice) -> Result<T> + Send,
    ) -> Result<T> {
        let pinned = || {
            pin(LOAD_CORE)?;
            let location = Location::VfioUser { socket: self.spdk.folder().to_owned() };
            let controller = Controller::open(&location, &ControllerOptions::default())?;
            let options = ReactorOptions { polling: Polling::Busy, ..ReactorOptions::default() };
            let mut reactor = Reactor::new(Box::new(RealDriver::new()?), &options);
            let result = work(&mut reactor, controller.device(1, "nvme", Uuid::nil())?);
            controller.shutdown()?;
            result
        };
        std::thread::scope(|scope| scope.spawn(pinned).join())
            .map_err(|_| anyhow!("the loading thread panicked"))?
    }
}
