//! Ceph's counterpart of an attached volume: an RBD image with three replicas and no client cache. Three
//! BlueStore OSDs run on files and on the targets' core, with encrypted links on a loopback of their own.

use std::fs;
use std::path::Path;
use std::process::Command;

use anyhow::{Context, Result};
use basalt_nvmf_tcp::host::Load;
use uuid::Uuid;

use super::DISK_BYTES;
use super::peer::Peer;
use crate::local::output;
use crate::namespace::Namespace;
use crate::subject::Figures;

const MONITOR: &str = "v2:127.0.0.1:3300";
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

pub(super) struct Ceph(Peer);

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
        let mut ceph = Peer::new(parent, &[("CEPH_CONF", "ceph.conf")])?;
        let id = Uuid::from_u128(1);
        let head = format!("[global]\nfsid = {id}\nmon_host = {MONITOR}\npublic_addr = 127.0.0.1");
        fs::write(
            ceph.folder().join("ceph.conf"),
            format!("{head}\nbluestore_block_size = {DISK_BYTES}{SETTINGS}"),
        )?;
        ceph.tool("ceph-authtool --create-keyring keyring")?;
        for name in ["mon.", "client.admin", "osd.0", "osd.1", "osd.2"] {
            let mut command = ceph.command(&format!("ceph-authtool keyring --gen-key --name {name}"));
            output(command.args(["mon", "osd", "mgr"].iter().flat_map(|kind| ["--cap", kind, "allow *"])))?;
        }
        ceph.tool(&format!("monmaptool --create --fsid {id} --addv a [{MONITOR}] monmap"))?;
        ceph.tool("ceph-mon --mkfs -i a --monmap monmap")?;
        ceph.start_monitor("ceph-mon -f -i a")?;
        for osd in 0..3 {
            let id = Uuid::from_u128(2 + osd);
            fs::create_dir(ceph.folder().join(format!("osd{osd}")))?;
            ceph.tool(&format!("ceph osd create {id}"))?;
            ceph.tool(&format!("ceph-osd -i {osd} --mkfs --osd-uuid {id}"))?;
            ceph.start_server(&format!("ceph-osd -f -i {osd}"))?;
        }
        ceph.tool("ceph osd pool create bench 32")?;
        ceph.tool("rbd pool init bench")?;
        for (number, size) in sizes.iter().enumerate() {
            ceph.tool(&format!("rbd create --size {}M bench/{number}", size >> 20))?;
        }
        // With two OSDs the pool would serve too, and faster.
        let status: serde_json::Value = serde_json::from_str(&ceph.tool("ceph osd stat --format json")?)?;
        anyhow::ensure!(status["num_up_osds"] == 3, "not all of Ceph's OSDs are up: {status}");
        Ok(Self(ceph))
    }

    /// Runs a load by fio and librbd.
    pub(super) fn run(&self, volume: usize, load: &Load) -> Result<Figures> {
        self.0.run(&format!("--ioengine=rbd --pool=bench --rbdname={volume}"), load)
    }

    pub(super) fn snapshot(&self, volume: usize, name: &str) -> Result<()> {
        self.0.tool(&format!("rbd snap create bench/{volume}@{name}")).map(drop)
    }
}
