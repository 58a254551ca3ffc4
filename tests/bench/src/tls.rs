//! NVMe/TCP with TLS beside SPDK's target: RAM devices, one core for each side, AES-128-GCM.

use std::fs::OpenOptions;
use std::io::Write as _;
use std::net::SocketAddr;
use std::os::unix::fs::OpenOptionsExt as _;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result};
use basalt_nvmf_auth::psk::{PskFile, TlsKeys};
use basalt_nvmf_transport::Nqn;
use serde_json::json;

use crate::lines::{self, Line, Part};
use crate::nvme::Programs;
use crate::paused::Paused;
use crate::perf::Perf;
use crate::ratio::in_pairs;
use crate::spdk::{Spdk, free_address, listener, start_listening};
use crate::subject::{HOST, REGION, SUBSYSTEM, Served, Subject, TARGET_CORE, Work};

/// Key of the measurements, which protects nothing.
pub(crate) const KEY: &str = "NVMeTLSkey-1:01:AQEBAQEBAQEBAQEBAQEBAQEBAQEBAQEBAQEBAQEBAQHMnzFi:";

const PARTS: &[Part<Rig>] = &[
    Part {
        name: "4 KiB read",
        measure: |rig| {
            rig.compare(
                ["4 KiB read, depth 128: SPDK's host", "4 KiB read, depth 128: our host"],
                Work::ALL[0],
            )
        },
    },
    Part {
        name: "4 KiB write",
        measure: |rig| {
            rig.compare(
                ["4 KiB write, depth 128: SPDK's host", "4 KiB write, depth 128: our host"],
                Work::ALL[1],
            )
        },
    },
    Part {
        name: "128 KiB read",
        measure: |rig| {
            rig.compare(
                ["128 KiB read, depth 16: SPDK's host", "128 KiB read, depth 16: our host"],
                Work::ALL[6],
            )
        },
    },
    Part {
        name: "128 KiB write",
        measure: |rig| {
            rig.compare(
                ["128 KiB write, depth 16: SPDK's host", "128 KiB write, depth 16: our host"],
                Work::ALL[7],
            )
        },
    },
];

/// SPDK's target, which is paused except for its own runs. Ours is started for each run.
struct Rig {
    perf: Perf,
    keys: Arc<TlsKeys>,
    theirs: Subject,
    pause: Paused,
    pairs: u32,
    seconds: u64,
}

pub(crate) fn run(programs: &Programs, pairs: u32, duration: Duration, only: &str, json: bool) -> Result<()> {
    let spdk = Spdk::new(&programs.huge_dir)?;
    let key_file = spdk.folder().join("key");
    OpenOptions::new().write(true).create_new(true).mode(0o600).open(&key_file)?.write_all(KEY.as_bytes())?;
    let keys = Arc::new(format!("host = {HOST}\nkey = {KEY}\nidentity-version = 0").parse::<PskFile>()?.keys);
    let address = free_address()?;
    // SPDK's default for TLS is 4 KiB, at which it waits for delayed acknowledgements.
    let buffers = json!({ "impl_name": "ssl", "recv_buf_size": 2 << 20, "send_buf_size": 2 << 20 });
    let calls = [
        ("sock", "sock_impl_set_options", buffers),
        ("keyring", "keyring_file_add_key", json!({ "name": "key", "path": key_file })),
        (
            "bdev",
            "bdev_malloc_create",
            json!({ "name": "ram", "block_size": 4096, "num_blocks": REGION / 4096 }),
        ),
        // 128 commands need a queue of 129 entries.
        ("nvmf", "nvmf_create_transport", json!({ "trtype": "TCP", "max_queue_depth": 256 })),
        ("nvmf", "nvmf_create_subsystem", json!({ "nqn": SUBSYSTEM })),
        ("nvmf", "nvmf_subsystem_add_ns", json!({ "nqn": SUBSYSTEM, "namespace": { "bdev_name": "ram" } })),
        ("nvmf", "nvmf_subsystem_add_host", json!({ "nqn": SUBSYSTEM, "host": HOST, "psk": "key" })),
        (
            "nvmf",
            "nvmf_subsystem_add_listener",
            json!({ "nqn": SUBSYSTEM, "listen_address": listener(address), "secure_channel": true }),
        ),
    ];
    let mut command = spdk.command(&programs.spdk_target, &calls)?;
    let log = spdk.folder().join("spdk.log");
    let target = start_listening(command.arg(format!("-m[{TARGET_CORE}]")), &log, address)?;
    let theirs = Subject::new(address, Nqn::new(SUBSYSTEM)?, None).with_tls(&keys);
    theirs
        .fill()
        .with_context(|| format!("SPDK's target: {}", std::fs::read_to_string(&log).unwrap_or_default()))?;
    let pause = Paused::new(target.0.id().try_into()?)?;
    let perf =
        Perf::new(&programs.spdk_perf, &["-g", "-s128", "-Sssl", "--psk-path", &key_file.to_string_lossy()])?;
    let rig = Rig { perf, keys, theirs, pause, pairs, seconds: duration.as_secs().max(1) };
    lines::measure(PARTS, &rig, only, json)
}

impl Rig {
    /// Compares the targets under SPDK's host and under ours.
    fn compare(&self, names: [&'static str; 2], work: Work) -> Result<Vec<Line>> {
        let load = |target: &Subject| {
            let ours = target.run(&work, Duration::from_secs(self.seconds))?.per_second;
            Ok([self.perf(target.address(), &work)?, ours])
        };
        let pairs = in_pairs(self.pairs, |_, side| {
            if side == 0 {
                let served = Served::start()?;
                load(&served.require_tls(&self.keys)?)
            } else {
                let _turn = self.pause.turn()?;
                load(&self.theirs)
            }
        })?;
        let bar = if work.bytes == 4096 { 1.2 } else { 1.0 };
        Line::of_each(names, bar, &pairs)
    }

    fn perf(&self, address: SocketAddr, work: &Work) -> Result<f64> {
        let port = address.port();
        let target = format!(
            "trtype:TCP adrfam:IPv4 traddr:127.0.0.1 trsvcid:{port} subnqn:{SUBSYSTEM} hostnqn:{HOST}"
        );
        self.perf.iops(&target, work, self.seconds)
    }
}
