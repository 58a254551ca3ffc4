//! Measurements behind docs/reference/performance.md.

use std::process::Command;

use anyhow::{Context, Result, bail};
use basalt_kube::packages::{self, Requirement};
use clap::{Args, Subcommand};

use crate::architecture::Architecture;
use crate::programs::{CLUSTER, Programs, RELEASED};
use crate::progress::Progress;
use crate::workspace;

const FIO: Requirement = Requirement { program: "fio", package: "fio" };
const IP: Requirement = Requirement { program: "ip", package: "iproute2" };
const FILES: &[Requirement] = &[
    Requirement { program: "db_bench", package: "rocksdb-tools" },
    Requirement { program: "losetup", package: "mount" },
    Requirement { program: "mkfs.ext4", package: "e2fsprogs" },
];

/// Options of `bench`.
#[derive(Args)]
pub(crate) struct Arguments {
    #[command(subcommand)]
    subject: Subject,
}

#[derive(Subcommand)]
enum Subject {
    /// A development cluster of its own: `up`, volumes by kubectl, commands of the control plane, loss of the
    /// leader
    Cluster,
    /// Three nodes of its own: a claim until its pod runs, and 50 claims until all are bound
    Pods,
    /// Three nodes of its own: the longest pause of writes while the previous release is upgraded and rolled
    /// back; fails above 2 s with replicas
    Upgrade,
    /// NVMe/TCP over loopback, target and load on a core each, beside a bare exchange of the same messages or
    /// another target; `dataplane half-open` and `dataplane memory` measure what peers cost that do nothing,
    /// `dataplane settings` what digests and sleeping cost; `dataplane tls`, `dataplane vhost`,
    /// `dataplane vfio-user` and `dataplane iscsi` measure those targets beside SPDK's; `dataplane xdp`
    /// measures user-space TCP beside the kernel's, and `dataplane limits` the limiter
    #[command(disable_help_flag = true)]
    Dataplane {
        /// As `basalt-bench --help` says: --pairs, --seconds, --vs IP:PORT --vs-nqn NQN, --transport rdma
        /// --address IP, --only, --json
        #[arg(trailing_var_arg = true, allow_hyphen_values = true)]
        arguments: Vec<String>,
    },
    /// Logical volumes beside their disks alone: maps, snapshots, first writes, import and memory
    #[command(disable_help_flag = true)]
    Pool {
        /// As `basalt-bench pool --help` says: --pairs, --seconds, --folder, --only, --json
        #[arg(trailing_var_arg = true, allow_hyphen_values = true)]
        arguments: Vec<String>,
    },
    /// A cache on a model of disks: read hits, FUA writes, memory, opening, and hit ratios beside dm-cache's
    #[command(disable_help_flag = true)]
    Cache {
        /// As `basalt-bench cache --help` says: --pairs, --seconds, --traces, --only, --json
        #[arg(trailing_var_arg = true, allow_hyphen_values = true)]
        arguments: Vec<String>,
    },
    /// RocksDB's db_bench on `basaltd files mount` beside ext4, on a loop device; needs root
    #[command(disable_help_flag = true)]
    Files {
        /// As `basalt-bench files --help` says: --folder, --keys, --pairs, --only, --json
        #[arg(trailing_var_arg = true, allow_hyphen_values = true)]
        arguments: Vec<String>,
    },
    /// Volumes of a real cluster of optimised programs, beside the bare disk, SPDK, Vitastor and Ceph;
    /// `volume --kubernetes 1000` measures the creation of many volumes by kubectl, `volume --busy 64` many
    /// busy ones, `volume --checksums` checksums, and `volume --pgbench` PostgreSQL
    #[command(disable_help_flag = true)]
    Volume {
        /// Make this many volumes of three replicas through Kubernetes instead, in a development cluster
        #[arg(long, value_name = "COUNT", conflicts_with = "arguments")]
        #[arg(value_parser = clap::value_parser!(u32).range(1..=2000))]
        kubernetes: Option<u32>,
        /// As `basalt-bench volume --help` says: --folder, --vitastor, --pairs, --seconds, --only, --json
        #[arg(trailing_var_arg = true, allow_hyphen_values = true)]
        arguments: Vec<String>,
    },
    /// Replicated volumes: failovers of real processes, cost of writes, rebuilds, the control plane after the
    /// death of a node
    #[command(disable_help_flag = true)]
    Replication {
        /// As `basalt-bench replication --help` says: --pairs, --seconds, --only, --json
        #[arg(trailing_var_arg = true, allow_hyphen_values = true)]
        arguments: Vec<String>,
    },
    /// Rigs for large clusters, with optimised programs or those of $BASALT_PROGRAMS
    #[command(disable_help_flag = true)]
    Scale {
        /// The rig and its options, as `basalt-bench scale --help` says
        #[arg(trailing_var_arg = true, allow_hyphen_values = true)]
        arguments: Vec<String>,
    },
}

impl Subject {
    /// Returns the subcommand of `basalt-bench`, if the user asks for its help.
    fn asks_for_help(&self) -> Option<&'static [&'static str]> {
        let (subcommand, arguments): (&[&str], _) = match self {
            Self::Cluster | Self::Pods | Self::Upgrade | Self::Scale { .. } => return None,
            Self::Dataplane { arguments } => (&[], arguments),
            Self::Pool { arguments } => (&["pool"], arguments),
            Self::Cache { arguments } => (&["cache"], arguments),
            Self::Files { arguments } => (&["files"], arguments),
            Self::Volume { arguments, .. } => (&["volume"], arguments),
            Self::Replication { arguments } => (&["replication"], arguments),
        };
        matches!(arguments.as_slice(), [word] if word == "--help" || word == "-h").then_some(subcommand)
    }
}

pub(crate) fn run(arguments: &Arguments) -> Result<()> {
    if let Some(subcommand) = arguments.subject.asks_for_help() {
        // Help needs neither packages nor an optimised build.
        let program = Programs::for_tests(&["basalt-bench"])?.path("basalt-bench");
        return finish(Command::new(program).args(subcommand).arg("--help"));
    }
    match &arguments.subject {
        Subject::Cluster => cluster(&[], None),
        Subject::Pods => cluster(&["pods"], None),
        Subject::Upgrade => cluster(&["upgrade"], None),
        Subject::Dataplane { arguments } => {
            let names = |subject: &str| arguments.iter().any(|argument| argument == subject);
            if names("xdp") {
                ensure_packages(&[IP])?;
            }
            if ["vhost", "iscsi", "vfio-user", "xdp"].into_iter().any(names) {
                build_daemon()?;
            }
            measure(arguments)
        }
        Subject::Files { arguments } => {
            ensure_packages(FILES)?;
            build_daemon()?;
            measure(&[&["files".to_owned()][..], arguments].concat())
        }
        Subject::Replication { arguments } => {
            let folder = Programs::build()?.folder().display().to_string();
            measure(&[&["replication".to_owned(), "--programs".to_owned(), folder][..], arguments].concat())
        }
        Subject::Volume { kubernetes: Some(count), .. } => {
            // An unoptimised control plane loses its sessions under so many volumes.
            let product = Programs::for_up(&CLUSTER, Programs::given().is_none(), Progress::start())?;
            cluster(&["volumes", &count.to_string()], Some(&product))
        }
        Subject::Volume { arguments, .. } => volume(arguments),
        Subject::Scale { arguments } => scale(arguments),
        Subject::Cache { arguments } => {
            ensure_packages(&[FIO])?;
            measure(&[&["cache".to_owned()][..], arguments].concat())
        }
        Subject::Pool { arguments } => {
            let folder = workspace::target_dir()?.join("bench-pool").display().to_string();
            let has_folder = arguments.iter().any(|it| it.split('=').next() == Some("--folder"));
            let default = (!has_folder).then(|| format!("--folder={folder}"));
            measure(&[&["pool".to_owned()], default.as_slice(), arguments].concat())
        }
    }
}

fn volume(arguments: &[String]) -> Result<()> {
    if arguments.iter().any(|argument| argument == "--checksums") {
        return measure(&[&["volume".to_owned()][..], arguments].concat());
    }
    let progress = Progress::start();
    packages::ensure(&[FIO, IP], &mut |text| progress.say(text))?;
    let programs = beside_product(&["basalt-control", "basaltd", "basalt-initiator"], progress)?;
    finish(Command::new(programs.path("basalt-bench")).arg("volume").args(arguments))
}

fn scale(arguments: &[String]) -> Result<()> {
    if arguments.first().is_some_and(|rig| rig == "daemons") {
        ensure_packages(&[IP, Requirement { program: "nft", package: "nftables" }])?;
    }
    let is_help = arguments.last().is_none_or(|word| word == "--help" || word == "-h");
    let programs = match Programs::given() {
        Some(given) => given,
        None if is_help => Programs::for_tests(&["basalt-bench"])?,
        None if arguments[0] == "kubernetes" => beside_product(&RELEASED, Progress::start())?,
        None => beside_product(&["basalt-control", "basaltd"], Progress::start())?,
    };
    finish(Command::new(programs.path("basalt-bench")).arg("scale").args(arguments))
}

/// Builds an optimised `basalt-bench` beside the shipped programs that it runs.
fn beside_product(names: &[&str], progress: Progress) -> Result<Programs> {
    // Two builds into one folder, so that the benchmark's features stay out of the measured programs.
    Programs::shipped(Architecture::NATIVE, names, progress)?;
    Programs::optimised(Architecture::NATIVE, &["--package=basalt-bench"], &["basalt-bench"], progress)
}

fn ensure_packages(requirements: &[Requirement]) -> Result<()> {
    let progress = Progress::start();
    packages::ensure(requirements, &mut |text| progress.say(text))?;
    Ok(())
}

/// Builds the `basaltd` that `basalt-bench` finds beside itself.
fn build_daemon() -> Result<()> {
    let build = workspace::cargo(&["build", "--quiet", "--release", "--package=basalt-daemon"])?.status();
    if !build.context("cannot run cargo")?.success() {
        bail!("basaltd cannot be built");
    }
    Ok(())
}

fn measure(arguments: &[String]) -> Result<()> {
    finish(
        workspace::cargo(&["run", "--quiet", "--release", "--package=basalt-bench", "--"])?.args(arguments),
    )
}

/// Measures a cluster of the programs `product`, or else of development builds.
fn cluster(arguments: &[&str], product: Option<&Programs>) -> Result<()> {
    let programs =
        if product.is_some() { Programs::for_tests(&["basalt-figures"]) } else { Programs::build() }?;
    finish(
        Command::new(programs.path("basalt-figures"))
            .args(arguments)
            .env("BASALT_PROGRAMS", product.unwrap_or(&programs).folder())
            .env("BASALT_XTASK", std::env::current_exe().context("cannot find this program")?),
    )
}

/// Runs a measurement to its end.
fn finish(command: &mut Command) -> Result<()> {
    let status =
        command.status().with_context(|| format!("cannot run {}", command.get_program().display()))?;
    if !status.success() {
        bail!("the measurement failed");
    }
    Ok(())
}
