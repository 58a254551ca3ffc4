//! iSCSI beside SPDK's target: RAM devices, one core for each side.
//!
//! libiscsi's programs are slower than either target. So a generator of our own is measured too.

mod batching;

use std::net::{SocketAddr, TcpListener, TcpStream};
use std::path::PathBuf;
use std::process::Command;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use serde_json::json;

use crate::daemon;
use crate::exchange::pin;
use crate::lines::{self, Line, Part};
use crate::paused::PausedChild;
use crate::ratio::in_pairs;
use crate::spdk::{Spdk, start_target};
use crate::subject::REGION;

const IQN: &str = "iqn.2026-01.com.example:bench";
/// Writes for each second of a run: `qemu-img bench` takes a count, and no time.
const WRITES_PER_SECOND: u64 = REGION / 4096;
/// Bar for IOPS at depth 32.
const BAR: f64 = 1.3;

/// Programs of the measurement.
#[derive(Clone, clap::Args)]
pub(crate) struct Programs {
    /// SPDK's iscsi_tgt
    #[arg(long, value_name = "PROGRAM")]
    spdk_target: PathBuf,
    /// A hugetlbfs with 768 MiB free
    #[arg(long, value_name = "DIR", default_value = "/dev/hugepages")]
    huge_dir: PathBuf,
}

/// Source of 4 KiB commands.
#[derive(Clone, Copy)]
enum Load {
    /// `iscsi-perf`, which only reads.
    IscsiPerf,
    /// Sequential writes of `qemu-img bench`.
    QemuImg,
    Batching {
        writes: bool,
        depth: u32,
    },
}

const PARTS: &[Part<Rig>] = &[
    Part {
        name: "iscsi-perf",
        measure: |rig| rig.compare("iscsi-perf: reads at depth 32", BAR, Load::IscsiPerf),
    },
    Part { name: "qemu-img", measure: |rig| rig.compare("qemu-img: writes at depth 32", BAR, Load::QemuImg) },
    Part {
        name: "batched reads",
        measure: |rig| {
            rig.compare("batched reads at depth 32", BAR, Load::Batching { writes: false, depth: 32 })
        },
    },
    Part {
        name: "batched writes",
        measure: |rig| {
            rig.compare("batched writes at depth 32", BAR, Load::Batching { writes: true, depth: 32 })
        },
    },
    Part {
        name: "single reads",
        measure: |rig| rig.compare("single reads", 1.0, Load::Batching { writes: false, depth: 1 }),
    },
];

/// Both targets, ours first. They share a core, so each is paused except for its own runs.
struct Rig {
    targets: Vec<PausedChild>,
    portals: [SocketAddr; 2],
    spdk: Spdk,
    pairs: u32,
    seconds: u64,
}

pub(crate) fn run(programs: &Programs, pairs: u32, duration: Duration, only: &str, json: bool) -> Result<()> {
    let [ours, theirs] =
        [(); 2].map(|()| TcpListener::bind("127.0.0.1:0")).map(|listener| listener?.local_addr());
    let (portals, spdk) = ([ours?, theirs?], Spdk::new(&programs.huge_dir)?);
    let mut rig = Rig { targets: Vec::new(), portals, spdk, pairs, seconds: duration.as_secs().max(1) };
    let mut ours = daemon::serve("busy")?;
    ours.args(["--iqn", IQN, &format!("--iscsi={}", portals[0])]);
    rig.start(&mut ours, "basalt.log")?;
    let portal = json!({ "host": "127.0.0.1", "port": portals[1].port().to_string() });
    let node = json!({
        "name": IQN, "alias_name": "bench", "luns": [{ "bdev_name": "ram", "lun_id": 0 }],
        "pg_ig_maps": [{ "pg_tag": 1, "ig_tag": 1 }], "queue_depth": 64, "disable_chap": true,
    });
    let calls = [
        (
            "bdev",
            "bdev_malloc_create",
            json!({ "name": "ram", "block_size": 512, "num_blocks": REGION / 512 }),
        ),
        (
            "iscsi",
            "iscsi_set_options",
            json!({ "max_sessions": 8, "immediate_data_pool_size": 2048, "data_out_pool_size": 256 }),
        ),
        ("iscsi", "iscsi_create_portal_group", json!({ "tag": 1, "portals": [portal] })),
        (
            "iscsi",
            "iscsi_create_initiator_group",
            json!({ "tag": 1, "initiators": ["ANY"], "netmasks": ["127.0.0.1/32"] }),
        ),
        ("iscsi", "iscsi_create_target_node", node),
    ];
    let mut theirs = rig.spdk.command(&programs.spdk_target, &calls)?;
    rig.start(theirs.args(["-m", "0x1"]), "spdk.log")?;
    // Generators that are programs inherit the core.
    pin(1)?;
    lines::measure(PARTS, &rig, only, json)
}

impl Rig {
    /// Starts the next target, with its output in the file `log`, and writes all of its device.
    fn start(&mut self, command: &mut Command, log: &str) -> Result<()> {
        let side = self.targets.len();
        let process = start_target(command, &self.spdk.folder().join(log))?;
        let mut attempts = (0..100).map(|_| std::thread::sleep(Duration::from_millis(200)));
        attempts
            .find(|()| TcpStream::connect(self.portals[side]).is_ok())
            .context("a target does not listen")?;
        self.targets.push(PausedChild::new(process)?);
        self.iops(side, Load::QemuImg).map(drop)
    }

    /// Runs a load once.
    fn iops(&self, side: usize, load: Load) -> Result<f64> {
        let (portal, seconds, _turn) = (self.portals[side], self.seconds, self.targets[side].turn()?);
        match load {
            Load::IscsiPerf => number_after(
                &output(&format!("iscsi-perf -r -m 32 -b 8 -t {seconds}"), portal)?,
                "iops average",
            ),
            Load::QemuImg => {
                let count = seconds * WRITES_PER_SECOND;
                let said =
                    output(&format!("qemu-img bench -w -f raw -t none -d 32 -s 4096 -c {count}"), portal)?;
                Ok(count as f64 / number_after(&said, "Run completed in")?)
            }
            Load::Batching { writes, depth } => {
                batching::iops(portal, writes, depth, Duration::from_secs(seconds))
            }
        }
    }

    fn compare(&self, name: &'static str, bar: f64, load: Load) -> Result<Vec<Line>> {
        Ok(vec![Line::of_pairs(name, bar, &in_pairs(self.pairs, |_, side| self.iops(side, load))?)?])
    }
}

/// Runs a command line with the disk's URL behind it.
fn output(line: &str, portal: SocketAddr) -> Result<String> {
    let needs = || format!("`{line}` failed; it needs libiscsi-bin, qemu-utils and qemu-block-extra");
    let (program, arguments) = line.split_once(' ').with_context(needs)?;
    let url = format!("iscsi://{portal}/{IQN}/0");
    let output = Command::new(program).args(arguments.split(' ')).arg(url).output().with_context(needs)?;
    let said = String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();
    ensure!(output.status.success(), "{}: {said}", needs());
    Ok(said)
}

/// Number behind the last `words`.
pub(crate) fn number_after(text: &str, words: &str) -> Result<f64> {
    let number = text.rsplit_once(words).and_then(|(_, rest)| rest.split_whitespace().next()?.parse().ok());
    number.with_context(|| format!("no number follows {words:?} in: {text}"))
}
