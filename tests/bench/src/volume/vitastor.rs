//! Vitastor's counterpart of a volume: an image with three replicas and CRC32C. Three OSDs run on files and
//! on the targets' core. Their links are in clear text.

use std::fs::{self, File};
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use basalt_nvmf_tcp::host::Load;
use serde_json::json;

use super::peer::Peer;
use super::reads;
use crate::local::output;
use crate::namespace::Namespace;
use crate::subject::Figures;

/// Programs of a built tree. The cluster's folder has a link to it, named `tree`.
const OSD: &str = "tree/build/src/osd/vitastor-osd";
const DISK_TOOL: &str = "tree/build/src/disk_tool/vitastor-disk";
const CLI: &str = "tree/build/src/cmd/vitastor-cli";
const ENGINE: &str = "tree/build/src/client/libfio_vitastor.so";
const MONITOR: &str = "tree/mon/mon-main.js";
const CONFIG: &str = "--config_path vitastor.conf";
const ETCD: &str = "http://127.0.0.1:2379";
const PLACEMENT_GROUPS: usize = 12;
/// Settings for disks with power-loss protection (Vitastor's manual, "Cluster-Wide Disk Layout Parameters").
const NO_SYNCS: &str =
    " --disable_data_fsync 1 --disable_meta_fsync 1 --disable_journal_fsync 1 --immediate_commit all";

pub(super) struct Vitastor {
    peer: Peer,
    syncs: bool,
}

/// Fails unless the tree is built, its monitor can run, and it can get a network namespace.
pub(super) fn check(tree: &Path) -> Result<()> {
    for file in [OSD, DISK_TOOL, CLI, ENGINE, MONITOR] {
        let path = tree.join(file.trim_start_matches("tree/"));
        ensure!(
            path.is_file(),
            "{} is missing; give --vitastor a tree that is built in `build`",
            path.display()
        );
    }
    // The monitor places data with `lp_solve`, and does nothing without it.
    for program in ["etcd", "etcdctl", "node", "lp_solve"] {
        output(Command::new("which").arg(program))
            .context("--vitastor needs Debian's etcd-server, etcd-client, lp-solve and nodejs")?;
    }
    Namespace::new().map(drop)
}

impl Vitastor {
    /// Starts a cluster with an image of each size. An OSD reads all its metadata at the start, so its
    /// sparse file has only `osd_bytes`.
    pub(super) fn start(
        tree: &Path,
        parent: &Path,
        sizes: &[u64],
        osd_bytes: u64,
        syncs: bool,
    ) -> Result<Self> {
        let mut peer = Peer::new(parent, &[])?;
        std::os::unix::fs::symlink(tree.canonicalize()?, peer.folder().join("tree"))?;
        let config = json!({"etcd_address": ETCD, "use_rdma": false, "enable_prometheus": false});
        fs::write(peer.folder().join("vitastor.conf"), config.to_string())?;
        let urls = format!("--listen-client-urls {ETCD} --advertise-client-urls {ETCD}");
        peer.start_monitor(&format!("etcd --data-dir etcd {urls} --max-txn-ops 100000"))?;
        let global = json!({"immediate_commit": if syncs { "none" } else { "all" }});
        until("etcd answers", || etcdctl(&peer, &format!("put /vitastor/config/global {global}")))?;
        peer.start_monitor(&format!("node {MONITOR} {CONFIG}"))?;
        for osd in 1..=3 {
            File::create(peer.folder().join(format!("osd{osd}")))?.set_len(osd_bytes)?;
            let checksums = "--data_csum_type crc32c";
            let layout =
                peer.tool(&format!("{DISK_TOOL} simple-offsets --format options {checksums} osd{osd}"))?;
            let layout = Vec::from_iter(layout.split_whitespace()).join(" ");
            let own =
                format!("--osd_num {osd} --bind_address 127.0.0.1{}", if syncs { "" } else { NO_SYNCS });
            peer.start_server(&format!("{OSD} {CONFIG} {checksums} {layout} {own}"))?;
        }
        let pools = json!({"1": {
            "name": "bench", "scheme": "replicated", "pg_size": 3, "pg_minsize": 2,
            "failure_domain": "osd", "pg_count": PLACEMENT_GROUPS,
        }});
        etcdctl(&peer, &format!("put /vitastor/config/pools {pools}"))?;
        // With two OSDs the pool would serve too, and faster.
        until("all of Vitastor's placement groups are active", || {
            let states = etcdctl(&peer, "get --prefix /vitastor/pg/state --print-value-only")?;
            ensure!(states.matches(r#"["active"]"#).count() == PLACEMENT_GROUPS, "{states}");
            Ok(())
        })?;
        for (number, size) in sizes.iter().enumerate() {
            peer.tool(&format!("{CLI} {CONFIG} create -p bench -s {size} image{number}"))?;
        }
        Ok(Self { peer, syncs })
    }

    /// Runs a load. Vitastor has no FUA, so a durable load syncs once for each full queue, which is less than
    /// Basalt promises.
    pub(super) fn run(&self, volume: usize, load: &Load) -> Result<Figures> {
        let sync = if self.syncs && !reads(load) { load.depth } else { 0 };
        let image = format!("--conf=vitastor.conf --image=image{volume}");
        self.peer.run(&format!("--thread --ioengine=./{ENGINE} {image} --fsync={sync} --end_fsync=1"), load)
    }

    pub(super) fn snapshot(&self, volume: usize, name: &str) -> Result<()> {
        self.peer.tool(&format!("{CLI} {CONFIG} snap-create image{volume}@{name}")).map(drop)
    }
}

fn etcdctl(peer: &Peer, arguments: &str) -> Result<String> {
    peer.tool(&format!("etcdctl --endpoints {ETCD} {arguments}"))
}

fn until<T>(goal: &str, attempt: impl FnMut() -> Result<T>) -> Result<T> {
    Ok(basalt_wait::until(goal, Duration::from_secs(120), attempt)?)
}
