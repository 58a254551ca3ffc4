//! A cluster of real processes on loopback: one raft member, and daemons whose pools are sparse files.

use std::net::SocketAddr;
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use basalt_client::{Client, ClientConfig};
use basalt_identity::{Identity, Role, Security};
use basalt_model::{
    AllowedHosts, Attachment, AttachmentChange, Bytes, HostId, Mutation, NodeName, Snapshot, SnapshotName,
    Volume, VolumeName, VolumeSpec, VolumeState,
};
use basalt_nvmf_transport::Nqn;
use futures::{StreamExt as _, TryStreamExt as _, stream};
use tempfile::TempDir;
use tokio::runtime::Runtime;

use super::{DISK_BYTES, network};
use crate::daemon::program;
use crate::local::output;
use crate::peers::Process;
use crate::rehome::node_spec;
use crate::spdk::{free_address, start_listening};
use crate::subject::{HOST, HOST_ID, Subject, TARGET_CORE};

const COMMON_FLAGS: [&str; 2] = ["--insecure-plaintext=true", "--cluster-name=bench"];
/// Changes that are under way at once.
const CHANGES_AT_ONCE: usize = 16;
/// Shortest and longest pause between polls. A long wait has few of them.
const POLL_INTERVALS: (Duration, Duration) = (Duration::from_millis(20), Duration::from_millis(250));
pub(crate) const WAIT_LIMIT: Duration = Duration::from_secs(600);

#[derive(Clone, Copy)]
pub(crate) struct Setup {
    /// Number of nodes, and of each volume's replicas.
    pub(crate) nodes: u8,
    /// True if all threads of all daemons run on the targets' core.
    pub(crate) shares_one_core: bool,
}

pub(crate) struct Cluster {
    pub(crate) nodes: Vec<Node>,
    pub(crate) client: Client,
    pub(crate) runtime: Runtime,
    _member: Process,
    /// Folder of all files, and of backups.
    pub(crate) folder: TempDir,
}

pub(crate) struct Node {
    pub(crate) name: NodeName,
    pub(crate) metrics: SocketAddr,
    address: SocketAddr,
    command: Command,
    log: PathBuf,
    daemon: Option<Process>,
}

impl Node {
    pub(crate) fn kill(&mut self) {
        self.daemon = None;
    }

    pub(crate) fn start(&mut self) -> Result<()> {
        self.daemon = Some(start_listening(&mut self.command, &self.log, self.address)?);
        Ok(())
    }
}

impl Cluster {
    /// Starts the processes, and waits until all pools are open.
    pub(crate) fn start(parent: &Path, setup: Setup) -> Result<Self> {
        Self::start_with(parent, setup, |_, _, _| Ok(()))
    }

    /// Same as [`Self::start`], with disks of this length that have no holes.
    pub(crate) fn start_on_written_files(parent: &Path, setup: Setup, bytes: u64) -> Result<Self> {
        Self::start_with(parent, setup, |_, _, disk| {
            let mut dd = Command::new("dd");
            dd.args(["if=/dev/zero", "bs=1M", "conv=fsync", &format!("count={}", bytes >> 20)]);
            output(dd.stdout(std::fs::File::create(disk)?)).map(drop)
        })
    }

    /// Same as [`Self::start`], with daemons that [`network::cut`] can tell apart.
    pub(crate) fn start_for_cuts(parent: &Path, setup: Setup) -> Result<Self> {
        Self::start_with(parent, setup, |number, daemon, _| {
            daemon.gid(network::group(number));
            Ok(())
        })
    }

    fn start_with(
        parent: &Path,
        setup: Setup,
        prepare: impl Fn(u8, &mut Command, &Path) -> Result<()>,
    ) -> Result<Self> {
        let (owned, runtime, api) = (tempfile::tempdir_in(parent)?, Runtime::new()?, free_address()?);
        let folder = owned.path().canonicalize()?;
        let member = start_member(&folder, api)?;
        let security = Security::Plaintext(Identity::new("bench", Role::Operator, "bench")?);
        let client =
            runtime.block_on(async { Client::new(ClientConfig::new(vec![api.to_string()], security)) })?;
        let mut cluster = Self { nodes: Vec::new(), client, runtime, _member: member, folder: owned };
        for number in 0..setup.nodes {
            let (name, address, metrics) = (format!("node-{number}"), free_address()?, free_address()?);
            let data = folder.join(&name);
            let disk = data.with_extension("img");
            std::fs::File::create(&disk)?.set_len(DISK_BYTES)?;
            let spec = node_spec(address, &disk.to_string_lossy(), [].into())?;
            cluster.change(&[Mutation::PutNode { name: name.parse()?, uid: None, spec }])?;
            let mut command = Command::new(program("basaltd")?);
            if setup.shares_one_core {
                command = Command::new("taskset");
                command.args(["--cpu-list", &TARGET_CORE.to_string()]).arg(program("basaltd")?);
            }
            command.args(["node", "--no-pin=true", "--node", &name, &format!("--control={api}")]);
            command
                .args(COMMON_FLAGS)
                .arg(format!("--metrics-listen={metrics}"))
                .arg("--data-dir")
                .arg(&data);
            // As in the chart and the systemd unit.
            command.env("MALLOC_MMAP_THRESHOLD_", "131072").arg("--backup-folder").arg(&folder);
            prepare(number, &mut command, &disk)?;
            let log = data.with_extension("log");
            let mut node = Node { name: name.parse()?, metrics, address, command, log, daemon: None };
            node.start()?;
            cluster.nodes.push(node);
        }
        let pool = "pool".parse()?;
        let nodes = || Ok(cluster.runtime.block_on(cluster.client.nodes().all())?.items);
        until_all(nodes, |node| node.pool(&pool).is_some_and(|pool| pool.unfit().is_none()))?;
        Ok(cluster)
    }

    /// Creates thin volumes with default settings, and returns them in order once they are online.
    pub(crate) fn create(&self, sizes: &[u64], attached: bool) -> Result<Vec<Volume>> {
        self.request(0, sizes, attached)?;
        self.until(|volume| volume.state == VolumeState::Online && volume.attachments.attaching.is_empty())
    }

    /// Commits the creation of volumes, whose numbers begin at `first`.
    pub(crate) fn request(&self, first: usize, sizes: &[u64], attached: bool) -> Result<()> {
        let attachment = Attachment {
            node: "host".parse()?,
            host_nqn: HOST.parse()?,
            host_id: HostId::from_bytes(HOST_ID),
            read_only: false,
            vhost: false,
        };
        let (mut creations, mut attachments) = (Vec::new(), Vec::new());
        for (number, size) in (first..).zip(sizes) {
            let name: VolumeName = format!("volume-{number:06}").parse()?;
            let replicas = self.nodes.len().try_into()?;
            let mut spec = VolumeSpec { size: Bytes(*size), replicas, thin: true, ..VolumeSpec::default() };
            if attached {
                let change = AttachmentChange::next(0, [attachment.clone()].into());
                attachments.push(Mutation::SetAttachments { name: name.clone(), uid: None, change });
            } else {
                spec.allowed_hosts = AllowedHosts([HOST.parse()?].into());
                spec.settings.unsafe_write_cache = Some(true);
            }
            creations.push(Mutation::CreateVolume { name, uid: None, adopt: None, spec });
        }
        self.change(&creations)?;
        self.change(&attachments)
    }

    /// Takes a snapshot of each volume, and waits until all exist.
    pub(crate) fn snapshot(&self, volumes: &[Volume], suffix: &str) -> Result<Vec<Snapshot>> {
        let (mut names, mut creations) = (Vec::new(), Vec::new());
        for volume in volumes {
            let (name, volume): (SnapshotName, _) =
                (format!("{}-{suffix}", volume.name).parse()?, volume.name.clone());
            names.push(name.clone());
            creations.push(Mutation::CreateSnapshot { name, uid: None, volume, adopt: None });
        }
        self.change(&creations)?;
        let is_online = |snapshot: &Snapshot| snapshot.state == VolumeState::Online;
        let online = |name| {
            until("a snapshot", || {
                Ok(self.runtime.block_on(self.client.get_snapshot(name))?.filter(is_online))
            })
        };
        names.iter().map(online).collect()
    }

    /// Waits until all volumes have reached a goal, and returns them by name.
    fn until(&self, goal: impl Fn(&Volume) -> bool) -> Result<Vec<Volume>> {
        until_all(|| Ok(self.runtime.block_on(self.client.volumes().all())?.items), goal)
    }

    pub(crate) fn subject(&self, volume: &Volume) -> Result<Subject> {
        let target =
            self.nodes.iter().find(|node| node.name == volume.placement.node).context("no target")?;
        Ok(Subject::new(target.address, Nqn::new(&volume.identity.nqn)?, None))
    }

    pub(crate) fn daemon_pids(&self) -> Vec<u32> {
        self.nodes.iter().filter_map(|node| Some(node.daemon.as_ref()?.0.id())).collect()
    }

    pub(crate) fn change(&self, mutations: &[Mutation]) -> Result<()> {
        let changes = stream::iter(mutations).map(|mutation| self.client.change_once(mutation));
        self.runtime.block_on(changes.buffer_unordered(CHANGES_AT_ONCE).try_collect::<Vec<_>>())?;
        Ok(())
    }
}

fn start_member(folder: &Path, api: SocketAddr) -> Result<Process> {
    let (mut command, peer) = (Command::new(program("basalt-control")?), free_address()?);
    command
        .args(COMMON_FLAGS)
        .args(["--metrics-listen=127.0.0.1:0", "--bootstrap", "--member-id=1", "--data-dir"])
        .arg(folder.join("control"));
    command.args([format!("--api-listen={api}"), format!("--api-peers=1={api}")]);
    command.args([format!("--peer-listen={peer}"), format!("--peers=1={peer}")]);
    start_listening(&mut command, &folder.join("control.log"), api)
}

fn until_all<T>(list: impl Fn() -> Result<Vec<T>>, goal: impl Fn(&T) -> bool) -> Result<Vec<T>> {
    until("the start of all objects", || Ok(Some(list()?).filter(|items| items.iter().all(&goal))))
}

/// Polls until there is a value.
pub(super) fn until<T>(what: &str, mut poll: impl FnMut() -> Result<Option<T>>) -> Result<T> {
    let began = Instant::now();
    loop {
        if let Some(value) = poll()? {
            return Ok(value);
        }
        ensure!(began.elapsed() < WAIT_LIMIT, "{what} has not ended after {WAIT_LIMIT:?}");
        std::thread::sleep((began.elapsed() / 100).clamp(POLL_INTERVALS.0, POLL_INTERVALS.1));
    }
}
