//! Ceph's counterpart of an attached volume: an RBD image with three replicas and no client cache. Three
//! BlueStore OSDs run on files and on the targets' core, with encrypted links on a loopback of their own.

use std::fs::{self, File};
use std::path::Path;
use std::process::Command;

use anyhow::{Context, Result};
use basalt_nvmf_tcp::host::Load;
use tempfile::TempDir;
use uuid::Uuid;

use super::{DISK_BYTES, fio};
use crate::cpu_time::Meter;
use crate::local::output;
use crate::namespace::Namespace;
use crate::peers::Process;
use crate::subject::{Figures, LOAD_CORE, TARGET_CORE};

const MONITOR: &str = "v2:127.0.0.1:3300";
/// Seconds that each tool may take. Without a limit they wait for ever for a daemon that has failed.
const TOOL_SECONDS: &str = "180";
/// Settings beside the addresses and ids. Paths are relative to the cluster's folder. A virtual disk may
/// claim to rotate, and debug logs in memory cost CPU time: both would slow Ceph down.
const SETTINGS: &str = "
ms_bind_msgr1 = false
ms_cluster_mode = secure
keyring = keyring
run_dir = .
crash_dir = .
log_file = $name.log
mon_cluster_log_file = cluster.log
mon_data = mon
mon_data_avail_crit = 1
osd_data = osd$id
osd_crush_chooseleaf_type = 0
bluestore_debug_enforce_settings = ssd
rbd_cache = false
debug_ms = 0/0
debug_osd = 0/0
debug_bluestore = 0/0
debug_rocksdb = 0/0
";

pub(super) struct Ceph {
    daemons: Vec<Process>,
    network: Namespace,
    folder: TempDir,
}

/// Fails unless Ceph is installed and can get a network namespace.
pub(super) fn check() -> Result<()> {
    for program in ["ceph-mon", "ceph-osd", "rbd"] {
        output(Command::new(program).arg("--version"))
            .context("--ceph needs Debian's ceph-mon and ceph-osd")?;
    }
    Namespace::new().map(drop)
}

impl Ceph {
    /// Starts a cluster with an image of each size.
    pub(super) fn start(parent: &Path, sizes: &[u64]) -> Result<Self> {
        let mut ceph =
            Self { daemons: Vec::new(), network: Namespace::new()?, folder: tempfile::tempdir_in(parent)? };
        ceph.network.ip("link set lo up")?;
        let id = Uuid::from_u128(1);
        let head = format!("[global]\nfsid = {id}\nmon_host = {MONITOR}\npublic_addr = 127.0.0.1");
        fs::write(
            ceph.folder.path().join("ceph.conf"),
            format!("{head}\nbluestore_block_size = {DISK_BYTES}{SETTINGS}"),
        )?;
        ceph.tool("ceph-authtool --create-keyring keyring")?;
        for name in ["mon.", "client.admin", "osd.0", "osd.1", "osd.2"] {
            let mut command = ceph.command(&format!("ceph-authtool keyring --gen-key --name {name}"));
            output(command.args(["mon", "osd", "mgr"].iter().flat_map(|kind| ["--cap", kind, "allow *"])))?;
        }
        ceph.tool(&format!("monmaptool --create --fsid {id} --addv a [{MONITOR}] monmap"))?;
        ceph.tool("ceph-mon --mkfs -i a --monmap monmap")?;
        ceph.spawn("ceph-mon -f -i a")?;
        for osd in 0..3 {
            let id = Uuid::from_u128(2 + osd);
            fs::create_dir(ceph.folder.path().join(format!("osd{osd}")))?;
            ceph.tool(&format!("ceph osd create {id}"))?;
            ceph.tool(&format!("ceph-osd -i {osd} --mkfs --osd-uuid {id}"))?;
            ceph.spawn(&format!("taskset --cpu-list {TARGET_CORE} ceph-osd -f -i {osd}"))?;
        }
        ceph.tool("ceph osd pool create bench 32")?;
        ceph.tool("rbd pool init bench")?;
        for (number, size) in sizes.iter().enumerate() {
            ceph.tool(&format!("rbd create --size {}M bench/{number}", size >> 20))?;
        }
        // With two OSDs the pool would serve too, and faster.
        let status: serde_json::Value = serde_json::from_str(&ceph.tool("ceph osd stat --format json")?)?;
        anyhow::ensure!(status["num_up_osds"] == 3, "not all of Ceph's OSDs are up: {status}");
        Ok(ceph)
    }

    /// Runs a load by fio and librbd on the host's core. The busy time is that of the daemons.
    pub(super) fn run(&self, volume: usize, load: &Load) -> Result<Figures> {
        let engine = format!("--name=bench --ioengine=rbd --pool=bench --rbdname={volume}");
        let mut command = self.command(&format!("taskset --cpu-list {LOAD_CORE} fio {engine}"));
        let pids = Vec::from_iter(self.daemons.iter().map(|daemon| daemon.0.id()));
        let meter = Meter::start(&pids)?;
        let (figures, commands) = self.network.within(|| fio::measure(&mut command, load))?;
        Ok(Figures { busy_ns: meter.elapsed()?.as_secs_f64() * 1e9 / commands, ..figures })
    }

    fn tool(&self, line: &str) -> Result<String> {
        let mut command = self.command(&format!("timeout --foreground {TOOL_SECONDS} {line}"));
        self.network.within(|| output(&mut command)).with_context(|| {
            let said = fs::read_to_string(self.folder.path().join("daemons.log")).unwrap_or_default();
            format!("`{line}` failed; Ceph's daemons said {said:?}")
        })
    }

    fn spawn(&mut self, line: &str) -> Result<()> {
        let log = File::options().create(true).append(true).open(self.folder.path().join("daemons.log"))?;
        let mut command = self.command(line);
        command.stdout(log.try_clone()?).stderr(log);
        self.daemons.push(self.network.within(|| Process::new(command.spawn()?))?);
        Ok(())
    }

    fn command(&self, line: &str) -> Command {
        let mut words = line.split(' ');
        let mut command = Command::new(words.next().unwrap_or_default());
        command.args(words).current_dir(&self.folder).env("CEPH_CONF", "ceph.conf").env_remove("CEPH_ARGS");
        command
    }
}
