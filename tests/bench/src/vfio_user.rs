//! The NVMe controller for guests beside SPDK's, both under `spdk_nvme_perf`: RAM devices, busy polling, one
//! core for each side.

use std::fs;
use std::time::Duration;

use anyhow::Result;

use crate::daemon;
use crate::lines::{self, Line, Part};
use crate::nvme::{PERF_MEMORY, Programs, SOCKET, start_controller, transport_id};
use crate::paused::PausedChild;
use crate::perf::Perf;
use crate::ratio::in_pairs;
use crate::spdk::Spdk;
use crate::subject::Work;

/// Bar for IOPS.
const BAR: f64 = 1.2;

const PARTS: &[Part<Rig>] = &[
    Part { name: "deep read", measure: |rig| rig.compare("deep read: IOPS at depth 128", 100, 128) },
    Part { name: "deep write", measure: |rig| rig.compare("deep write: IOPS at depth 128", 0, 128) },
    Part { name: "single read", measure: |rig| rig.compare("single read: IOPS at depth 1", 100, 1) },
    Part { name: "single write", measure: |rig| rig.compare("single write: IOPS at depth 1", 0, 1) },
];

struct Rig {
    /// Both controllers with their transport IDs, ours first.
    targets: [(PausedChild, String); 2],
    perf: Perf,
    pairs: u32,
    seconds: u64,
}

pub(crate) fn run(programs: &Programs, pairs: u32, duration: Duration, only: &str, json: bool) -> Result<()> {
    let (spdk, perf) = (Spdk::new(&programs.huge_dir)?, Perf::new(&programs.spdk_perf, PERF_MEMORY)?);
    let filled = |process, id: String| {
        perf.fill(&id)?;
        anyhow::Ok((PausedChild::new(process)?, id))
    };
    let folder = spdk.folder().join("basalt");
    fs::create_dir(&folder)?;
    let mut serve = daemon::serve("busy")?;
    serve.arg("--vfio-user").arg(folder.join(SOCKET));
    let ours = filled(daemon::start(&mut serve, &folder.join("log"))?, transport_id(&folder))?;
    let theirs = filled(start_controller(&spdk, &programs.spdk_target)?, transport_id(spdk.folder()))?;
    let rig = Rig { targets: [ours, theirs], perf, pairs, seconds: duration.as_secs().max(1) };
    lines::measure(PARTS, &rig, only, json)
}

impl Rig {
    /// Compares random requests of 4 KiB.
    fn compare(&self, name: &'static str, read_percent: u8, depth: u16) -> Result<Vec<Line>> {
        let pairs = in_pairs(self.pairs, |_, side| {
            let (target, id) = &self.targets[side];
            let _turn = target.turn()?;
            self.perf.iops(id, &Work::of(4096, depth, 1, read_percent), self.seconds)
        })?;
        Ok(vec![Line::of_pairs(name, BAR, &pairs)?])
    }
}
