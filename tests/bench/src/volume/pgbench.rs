//! PostgreSQL with its default settings on ext4 on an attached volume, and directly in the folder that holds
//! the pools. The two servers take turns under `pgbench`. Nothing is pinned to a core.

use std::fs;
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use rustix::mount::{MountFlags, UnmountFlags, mount, unmount};

use super::attached::{Attached, Initiator};
use super::cluster::{Cluster, Setup};
use crate::lines::{self, Line, Part};
use crate::local::output;
use crate::peers::Process;
use crate::ratio::in_pairs;
use crate::{Arguments, spdk};

/// User and group `nobody`: PostgreSQL refuses to run as root.
const NOBODY: u32 = 65534;
/// Room for the tables of one unit of scale, which begin at 15 MiB, and for the write-ahead log.
const SCALE_BYTES: u64 = 32 << 20;
const LOG_BYTES: u64 = 4 << 30;
/// Bar of every line, to the speed without Basalt.
const BAR: f64 = 0.7;

const PARTS: &[Part<Rig>] = &[
    Part {
        name: "one replica",
        measure: |rig| rig.compare(1, ["one replica, 1 client", "one replica, 8 clients"]),
    },
    Part {
        name: "three replicas",
        measure: |rig| rig.compare(3, ["three replicas, 1 client", "three replicas, 8 clients"]),
    },
];

struct Rig {
    folder: PathBuf,
    /// Folder of PostgreSQL's programs.
    programs: PathBuf,
    scale: u32,
    pairs: u32,
    seconds: u64,
}

/// Mounted volume; unmounted and detached when dropped.
struct Mounted {
    point: PathBuf,
    attached: Attached,
}

/// Server that listens only on a socket in its data directory; stopped when dropped.
struct Postgres<'a> {
    rig: &'a Rig,
    data: PathBuf,
    _server: Process,
}

pub(super) fn run(folder: &Path, scale: u32, arguments: &Arguments, duration: Duration) -> Result<()> {
    ensure!(rustix::process::geteuid().is_root(), "--pgbench mounts a volume: run it as root");
    let versions = fs::read_dir("/usr/lib/postgresql").into_iter().flatten().flatten();
    let programs =
        versions.map(|version| version.path().join("bin")).filter(|bin| bin.join("initdb").exists());
    let programs = programs.max().context("--pgbench needs Debian's package postgresql")?;
    let seconds = duration.as_secs().max(1);
    let rig = Rig { folder: folder.canonicalize()?, programs, scale, pairs: arguments.pairs, seconds };
    lines::measure(PARTS, &rig, &arguments.only, arguments.json)
}

impl Rig {
    /// Compares transactions per second.
    fn compare(&self, nodes: u8, names: [&'static str; 2]) -> Result<Vec<Line>> {
        let folder = tempfile::tempdir_in(&self.folder)?;
        let cluster = Cluster::start(folder.path(), Setup { nodes, shares_one_core: false })?;
        let volume = Mounted::new(&cluster, folder.path(), LOG_BYTES + u64::from(self.scale) * SCALE_BYTES)?;
        eprintln!("attached by {}; filling the databases", volume.attached.attachment.method);
        let servers = [Postgres::start(self, &volume.point)?, Postgres::start(self, folder.path())?];
        let pairs = in_pairs(self.pairs, |_, side| Ok([servers[side].rate(1)?, servers[side].rate(8)?]))?;
        Line::of_each(names, BAR, &pairs)
    }

    /// Command without the caller's environment, which could name another server.
    fn command(&self, name: &str, data: &Path) -> Command {
        let mut command = Command::new(self.programs.join(name));
        command.uid(NOBODY).gid(NOBODY).current_dir("/").env_clear();
        command.envs([("PGDATA", data), ("PGHOST", data)]).env("PGDATABASE", "postgres");
        command
    }
}

impl Mounted {
    fn new(cluster: &Cluster, folder: &Path, bytes: u64) -> Result<Self> {
        let volume = cluster.create(&[bytes], true)?.remove(0);
        let attached = Attached::new(&Initiator::start(folder)?, cluster, &volume)?;
        let this = Self { point: folder.join("mount"), attached };
        let device = &this.attached.attachment.device;
        fs::create_dir(&this.point)?;
        // Lazy initialisation would run under the load.
        output(
            Command::new("mkfs.ext4").args(["-q", "-Elazy_itable_init=0,lazy_journal_init=0"]).arg(device),
        )?;
        mount(device, &this.point, "ext4", MountFlags::empty(), None).context("cannot mount the volume")?;
        Ok(this)
    }
}

impl Drop for Mounted {
    fn drop(&mut self) {
        if let Err(error) = unmount(&self.point, UnmountFlags::DETACH) {
            eprintln!("cannot unmount {}: {error}", self.point.display());
        }
    }
}

impl<'a> Postgres<'a> {
    /// Starts a server, fills its tables and warms it up.
    fn start(rig: &'a Rig, parent: &Path) -> Result<Self> {
        let data = parent.join("pg");
        fs::create_dir(&data)?;
        std::os::unix::fs::chown(&data, Some(NOBODY), Some(NOBODY))?;
        output(&mut rig.command("initdb", &data))
            .context("no database; the user nobody must reach --folder")?;
        let mut command = rig.command("postgres", &data);
        command.args(["-h", "", "-k", "."]);
        let is_ready = || output(&mut rig.command("pg_isready", &data)).is_ok();
        let server = spdk::start(&mut command, &rig.folder.join("postgres.log"), is_ready)?;
        let this = Self { rig, data, _server: server };
        output(rig.command("pgbench", &this.data).args(["--initialize", &format!("--scale={}", rig.scale)]))?;
        // Otherwise the tables would be written back during the other server's turn.
        output(rig.command("psql", &this.data).arg("--command=CHECKPOINT"))?;
        this.rate(8)?;
        Ok(this)
    }

    fn rate(&self, clients: u32) -> Result<f64> {
        let load = [format!("--client={clients}"), format!("--time={}", self.rig.seconds)];
        let said = output(self.rig.command("pgbench", &self.data).args(load))?;
        let rate = said.rsplit_once("tps = ").and_then(|(_, rest)| rest.split(' ').next()?.parse().ok());
        rate.with_context(|| format!("pgbench printed no rate: {said}"))
    }
}

impl Drop for Postgres<'_> {
    fn drop(&mut self) {
        if let Err(error) = output(self.rig.command("pg_ctl", &self.data).args(["stop", "--mode=immediate"]))
        {
            eprintln!("{error:#}");
        }
    }
}
