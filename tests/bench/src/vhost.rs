//! vhost-user-blk beside SPDK's vhost target, both under SPDK's virtio-user initiator: RAM devices, one core
//! for each side.

use std::path::PathBuf;
use std::process::Command;
use std::time::Duration;

use anyhow::{Context, Result, bail};
use serde_json::json;

use crate::daemon;
use crate::lines::{self, Line, Part};
use crate::paused::PausedChild;
use crate::ratio::in_pairs;
use crate::spdk::{Spdk, start_target};
use crate::subject::REGION;

/// Runs that may be needed to write all of a device.
const FILLS_MAX: usize = 5;
/// Names of the sockets and logs: ours, then the other.
const SIDES: [&str; 2] = ["basalt", "spdk"];

/// Programs of the measurement.
#[derive(Clone, clap::Args)]
pub(crate) struct Programs {
    /// SPDK's spdk_tgt or vhost
    #[arg(long, value_name = "PROGRAM")]
    spdk_target: PathBuf,
    /// SPDK's bdevperf
    #[arg(long, value_name = "PROGRAM")]
    bdevperf: PathBuf,
    /// A hugetlbfs with 768 MiB free
    #[arg(long, value_name = "DIR", default_value = "/dev/hugepages")]
    huge_dir: PathBuf,
}

const PARTS: &[Part<Rig>] = &[
    Part { name: "deep read", measure: |rig| rig.compare("deep read: IOPS at depth 128", "randread", 128) },
    Part {
        name: "deep write",
        measure: |rig| rig.compare("deep write: IOPS at depth 128", "randwrite", 128),
    },
    Part {
        name: "single read",
        measure: |rig| rig.compare("single read: mean ns at depth 1", "randread", 1),
    },
    Part {
        name: "single write",
        measure: |rig| rig.compare("single write: mean ns at depth 1", "randwrite", 1),
    },
];

/// Both targets. They share a core, so each is paused except for its own runs.
struct Rig {
    targets: Vec<PausedChild>,
    spdk: Spdk,
    bdevperf: PathBuf,
    pairs: u32,
    seconds: u64,
}

pub(crate) fn run(programs: &Programs, pairs: u32, duration: Duration, only: &str, json: bool) -> Result<()> {
    let mut rig = Rig {
        targets: Vec::new(),
        spdk: Spdk::new(&programs.huge_dir)?,
        bdevperf: programs.bdevperf.clone(),
        pairs,
        seconds: duration.as_secs().max(1),
    };
    rig.start(daemon::serve("busy")?.arg("--vhost").arg(rig.socket(0)))?;
    let ram = json!({ "name": "ram", "block_size": 512, "num_blocks": REGION / 512 });
    let controller = json!({ "ctrlr": SIDES[1], "dev_name": "ram" });
    let calls =
        [("bdev", "bdev_malloc_create", ram), ("vhost_blk", "vhost_create_blk_controller", controller)];
    let mut theirs = rig.spdk.command(&programs.spdk_target, &calls)?;
    rig.start(theirs.args(["-m", "0x1", "-S"]).arg(rig.spdk.folder()))?;
    lines::measure(PARTS, &rig, only, json)
}

impl Rig {
    fn socket(&self, side: usize) -> PathBuf {
        self.spdk.folder().join(SIDES[side])
    }

    /// Starts the next target and writes all of its device.
    fn start(&mut self, command: &mut Command) -> Result<()> {
        let side = self.targets.len();
        let process = start_target(command, &self.socket(side))?;
        self.targets.push(PausedChild::new(process)?);
        // Each run begins at the start, and is slow where pages are touched for the first time.
        for _ in 0..FILLS_MAX {
            let [iops, _] = self.load(side, "write", 128)?;
            if iops * self.seconds as f64 * 4096.0 >= REGION as f64 {
                return Ok(());
            }
        }
        bail!("the device is not filled: raise --seconds")
    }

    /// One run of 4 KiB requests: IOPS and mean latency in nanoseconds.
    fn load(&self, side: usize, pattern: &str, depth: u32) -> Result<[f64; 2]> {
        let disk = json!({
            "name": "disk", "trtype": "user", "traddr": self.socket(side), "dev_type": "blk", "vq_count": 1, "vq_size": 512,
        });
        // A search for partitions would hold the only queue when the job begins.
        let options = ("bdev", "bdev_set_options", json!({ "bdev_auto_examine": false }));
        let mut command =
            self.spdk.command(&self.bdevperf, &[options, ("bdev", "bdev_virtio_attach_controller", disk)])?;
        // virtio-user shares few files, and only memory that is there from the start.
        command.args(["-m", "0x2", "--single-file-segments", "-s", "256", "-o", "4096", "-w", pattern]);
        command.args(["-q", &depth.to_string(), "-t", &self.seconds.to_string()]);
        let _turn = self.targets[side].turn()?;
        let output = command.output().with_context(|| format!("cannot run {}", self.bdevperf.display()))?;
        let (said, complaint) =
            (String::from_utf8_lossy(&output.stdout), String::from_utf8_lossy(&output.stderr));
        total(&said)
            .filter(|_| output.status.success())
            .with_context(|| format!("bdevperf failed: {said}{complaint}"))
    }

    fn compare(&self, name: &'static str, pattern: &str, depth: u32) -> Result<Vec<Line>> {
        let pairs =
            in_pairs(self.pairs, |_, side| Ok(self.load(side, pattern, depth)?[usize::from(depth == 1)]))?;
        Ok(vec![if depth == 1 {
            Line::of_costs(name, 0.9, &pairs)?
        } else {
            Line::of_pairs(name, 1.2, &pairs)?
        }])
    }
}

/// IOPS and mean latency in bdevperf's last row; `None` if a request failed.
fn total(said: &str) -> Option<[f64; 2]> {
    let row = said.rsplit_once("Total")?.1.lines().next()?;
    match row.split_whitespace().filter_map(|word| word.parse().ok()).collect::<Vec<f64>>()[..] {
        [iops, _, 0.0, 0.0, mean_us, _, _] => Some([iops, mean_us * 1000.0]),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_run_with_failures_has_no_result() {
        assert_eq!(
            total("\r Total   :  2048.00  8.00  0.00  0.00  0.50  0.30  9.00\n"),
            Some([2048.0, 500.0])
        );
        assert_eq!(total("\r Total   :  2048.00  8.00  1.00  0.00  0.50  0.30  9.00\n"), None);
    }
}
