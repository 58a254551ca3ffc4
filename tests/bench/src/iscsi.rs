//! iSCSI beside SPDK's target, both under libiscsi: RAM devices, one core for each side.
//!
//! `iscsi-perf` only reads, so writes come from `qemu-img bench`. Either may be slower than a target. So the time that a target is busy for
//! each command is compared too, by its reactor's own count: both poll, which hides it from the kernel's.

use std::io::{Read, Write};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::os::unix::net::UnixStream;
use std::path::PathBuf;
use std::process::Command;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use serde_json::{Value, json};

use crate::lines::{self, Line, Part};
use crate::paused::Paused;
use crate::peers::Process;
use crate::ratio::in_pairs;
use crate::spdk::{Spdk, start_target};

const DEVICE_BYTES: u64 = 256 << 20;
const IQN: &str = "iqn.2026-01.com.example:bench";
/// Writes for each second of a run: `qemu-img bench` takes a count, and no time.
const WRITES_PER_SECOND: u64 = DEVICE_BYTES / 4096;
/// Bar for IOPS, and its inverse for time.
const BAR: f64 = 1.3;
const COST_BAR: f64 = 0.77;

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

const PARTS: &[Part<Rig>] = &[
    Part {
        name: "read",
        measure: |rig| rig.compare(["read: IOPS at depth 32", "read: busy ns per command"], false),
    },
    Part {
        name: "write",
        measure: |rig| rig.compare(["write: IOPS at depth 32", "write: busy ns per command"], true),
    },
];

/// Both targets, ours first. They share a core, so each is paused except for its own runs.
struct Rig {
    targets: Vec<(Paused, Process)>,
    portals: [SocketAddr; 2],
    /// Address of our metrics.
    metrics: SocketAddr,
    spdk: Spdk,
    pairs: u32,
    seconds: u64,
}

pub(crate) fn run(programs: &Programs, pairs: u32, duration: Duration, only: &str, json: bool) -> Result<()> {
    let [ours, theirs, metrics] =
        [(); 3].map(|()| TcpListener::bind("127.0.0.1:0")).map(|listener| listener?.local_addr());
    let (portals, metrics, spdk) = ([ours?, theirs?], metrics?, Spdk::new(&programs.huge_dir)?);
    let mut rig =
        Rig { targets: Vec::new(), portals, metrics, spdk, pairs, seconds: duration.as_secs().max(1) };
    let mut ours = Command::new(std::env::current_exe()?.with_file_name("basaltd"));
    ours.args(["serve", "--cores=0", "--polling=busy", "--iqn", IQN, &format!("--iscsi={}", portals[0])]);
    ours.args([format!("--device=ram,size={DEVICE_BYTES},block=512"), format!("--metrics-listen={metrics}")]);
    // The first sign of life is the log.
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
            json!({ "name": "ram", "block_size": 512, "num_blocks": DEVICE_BYTES / 512 }),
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
    let mut theirs = rig.spdk.command_with_rpc(&programs.spdk_target, &calls)?;
    rig.start(theirs.args(["-m", "0x1", "-r"]).arg(rig.spdk.folder().join("spdk")), "spdk")?;
    lines::measure(PARTS, &rig, only, json)
}

impl Rig {
    /// Starts the next target, which makes the file `sign`, and writes all of its device.
    fn start(&mut self, command: &mut Command, sign: &str) -> Result<()> {
        let side = self.targets.len();
        let process = start_target(command, &self.spdk.folder().join(sign))?;
        let mut attempts = (0..100).map(|_| std::thread::sleep(Duration::from_millis(200)));
        attempts
            .find(|()| TcpStream::connect(self.portals[side]).is_ok())
            .context("a target does not listen")?;
        self.targets.push((Paused::new(process.0.id().try_into()?)?, process));
        self.load(side, true).map(drop)
    }

    /// One run of 4 KiB requests: IOPS, and the target's busy nanoseconds for each.
    fn load(&self, side: usize, writes: bool) -> Result<[f64; 2]> {
        let (count, mut command) = (self.seconds * WRITES_PER_SECOND, Command::new("taskset"));
        command.args(["-c", "1"]);
        if writes {
            command.args([
                "qemu-img",
                "bench",
                "-w",
                "-f",
                "raw",
                "-t",
                "none",
                "-d",
                "32",
                "-s",
                "4096",
                "-c",
                &count.to_string(),
            ]);
        } else {
            command.args(["iscsi-perf", "-r", "-m", "32", "-b", "8", "-t", &self.seconds.to_string()]);
        }
        let _turn = self.targets[side].0.turn()?;
        // The first look ends the turn in which the target was paused.
        let before = self.busy_seconds(side).and_then(|_| self.busy_seconds(side))?;
        let output = command
            .arg(format!("iscsi://{}/{IQN}/0", self.portals[side]))
            .output()
            .context("cannot run taskset")?;
        let busy = self.busy_seconds(side)? - before;
        let (said, complaint) =
            (String::from_utf8_lossy(&output.stdout), String::from_utf8_lossy(&output.stderr));
        ensure!(
            output.status.success(),
            "the load failed; it needs libiscsi-bin, qemu-utils and qemu-block-extra: {said}{complaint}"
        );
        let (commands, seconds) = if writes {
            (count as f64, number_after(&said, "Run completed in")?)
        } else {
            (number_after(&said, "iops average")? * self.seconds as f64, self.seconds as f64)
        };
        Ok([commands / seconds, busy * 1e9 / commands])
    }

    /// Time of the target's turns that did something.
    fn busy_seconds(&self, side: usize) -> Result<f64> {
        if side == 0 {
            let (mut stream, mut page) = (TcpStream::connect(self.metrics)?, String::new());
            stream.write_all(b"GET /metrics HTTP/1.0\r\n\r\n")?;
            stream.read_to_string(&mut page)?;
            return number_after(&page, "basalt_reactor_busy_seconds_total{reactor=\"0\"}");
        }
        let mut stream = UnixStream::connect(self.spdk.folder().join("spdk"))?;
        stream.write_all(br#"{"jsonrpc":"2.0","id":1,"method":"framework_get_reactors"}"#)?;
        let answer: Value = serde_json::Deserializer::from_reader(stream)
            .into_iter()
            .next()
            .context("SPDK does not answer")??;
        let [ticks, rate] =
            ["/result/reactors/0/busy", "/result/tick_rate"].map(|path| answer.pointer(path)?.as_f64());
        ticks.zip(rate).map(|(ticks, rate)| ticks / rate).with_context(|| format!("SPDK answers {answer}"))
    }

    fn compare(&self, names: [&'static str; 2], writes: bool) -> Result<Vec<Line>> {
        let pairs = in_pairs(self.pairs, |_, side| self.load(side, writes))?;
        let column =
            |at: usize| pairs.iter().map(|(ours, theirs)| (ours[at], theirs[at])).collect::<Vec<_>>();
        Ok(vec![Line::of_pairs(names[0], BAR, &column(0))?, Line::of_costs(names[1], COST_BAR, &column(1))?])
    }
}

/// Number behind the last `words`.
fn number_after(text: &str, words: &str) -> Result<f64> {
    let number = text.rsplit_once(words).and_then(|(_, rest)| rest.split_whitespace().next()?.parse().ok());
    number.with_context(|| format!("no number follows {words:?} in: {text}"))
}
