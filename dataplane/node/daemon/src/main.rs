//! `basaltd`: the data plane of one node.
//!
//! The only crate that names concrete devices and targets. Management (tokio, tonic, metrics) lives on
//! threads of its own and reaches the reactor through bounded queues. Each command has a module: [`node`]
//! runs in a cluster, [`serve`] without one, [`pool`] works on the disks of a pool, and [`mod@files`] mounts
//! files. They share [`disks`], [`reactors`] and [`metrics`]. Begin reading at [`node`].

mod disks;
mod files;
mod guest_server;
mod metrics;
mod mover;
mod node;
mod pool;
mod reactors;
mod serve;
mod signals;

use std::path::{Path, PathBuf};
use std::process::ExitCode;

use basalt_telemetry::LogFormat;
use clap::{Parser, Subcommand};
use rustix::process::{Resource, getrlimit, setrlimit};

/// The data plane of one node: disks and network queues from user space, volumes over NVMe/TCP.
#[derive(Debug, Parser)]
#[command(name = "basaltd", version)]
struct Cli {
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Serve devices over NVMe/TCP without a control plane; prints `ready` when hosts can connect
    Serve(Box<serve::Options>),
    /// Run as a storage node of a cluster, with pools and volumes from the control plane
    Node {
        #[command(flatten)]
        settings: Box<node::config::Settings>,
        /// A TOML file with the same names as the flags, for settings that no flag or environment variable
        /// gives
        #[arg(long, env = "BASALT_CONFIG", value_name = "FILE")]
        config: Option<PathBuf>,
    },
    /// Inspect, repair or wipe the disks of a pool that is not in service
    #[command(subcommand, after_help = pool::EXIT_CODES)]
    Pool(pool::Command),
    /// List local NVMe disks, bind them to vfio-pci, give them back to the kernel
    #[command(subcommand)]
    Disk(disks::nvme::command::Command),
    /// Keep files on a disk or volume without a kernel file system, and mount them by FUSE
    #[command(subcommand)]
    Files(files::Command),
}

fn main() -> ExitCode {
    raise_file_limit();
    let ended = match basalt_settings::arguments::<Cli>().command {
        Command::Serve(options) => serve(&options),
        Command::Node { settings, config } => node(*settings, config.as_deref()),
        Command::Disk(command) => disks::nvme::command::run(command),
        Command::Files(command) => files(command),
        Command::Pool(command) => return pool::run(&command),
    };
    match ended {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("basaltd: {}", basalt_telemetry::sentence(&*error));
            ExitCode::FAILURE
        }
    }
}

/// Raises the limit of open files to its maximum. Each connection is a file, and the usual limit of 1,024 is
/// for programs that use `select`.
fn raise_file_limit() {
    let mut limit = getrlimit(Resource::Nofile);
    limit.current = limit.maximum;
    if let Err(error) = setrlimit(Resource::Nofile, limit) {
        eprintln!("basaltd: cannot raise the limit of open files: {error}");
    }
}

/// Declares this process part of the path of writeback (`PR_SET_IO_FLUSHER` in prctl(2)); threads that start
/// later inherit that. A volume may be mounted on this machine. An allocation that waited for its dirty pages
/// would then wait for this process.
fn become_io_flusher() {
    if let Err(error) = rustix::process::configure_io_flusher_behavior(true) {
        tracing::warn!(%error, "a volume that is mounted on this machine may hang when memory is short: give basaltd CAP_SYS_RESOURCE");
    }
}

fn serve(options: &serve::Options) -> anyhow::Result<()> {
    basalt_telemetry::init_logs(LogFormat::Text, "info")?;
    become_io_flusher();
    serve::run(options)
}

fn files(command: files::Command) -> anyhow::Result<()> {
    basalt_telemetry::init_logs(LogFormat::Text, "info")?;
    if matches!(command, files::Command::Mount { .. }) {
        become_io_flusher();
    }
    files::run(command)
}

fn node(settings: node::config::Settings, file: Option<&Path>) -> anyhow::Result<()> {
    let settings = match file {
        Some(path) => settings.or_file(path)?,
        None => settings,
    };
    let config = settings.into_config()?;
    basalt_telemetry::init_logs(config.log_format, &config.log_filter)?;
    become_io_flusher();
    node::run(config)
}
