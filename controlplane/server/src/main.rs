//! `basalt-control`: one member of the control plane.
//!
//! This crate is the edge around `basalt-core`: sockets, TLS, gRPC, conversions, metrics. The member itself
//! runs on a thread of its own ([`driver`]) and knows nothing of them. Begin with [`run`].

mod addresses;
mod api;
mod audit;
mod balance;
mod calls;
mod config;
mod cordon_gauges;
mod cpu_meter;
mod driver;
mod edge;
mod errors;
mod gauges;
mod guard;
mod heartbeats;
mod inspect;
mod keys;
mod listen;
mod membership;
mod node_wire;
mod peer_wire;
mod peers;
mod problem_gauges;
mod quotas;
mod recovery;
mod relay;
mod run;
mod sessions;
mod watch;

use std::{path::PathBuf, process::ExitCode};

use basalt_telemetry::sentence;
use clap::Parser;

use crate::{config::Settings, run::Failure};

/// A member frees on one thread what another has decoded. glibc's `malloc` takes a third of the CPU time for
/// that, and each of its arenas keeps the memory of a burst.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

/// One member of Basalt's control plane
#[derive(Debug, Parser)]
#[command(name = "basalt-control", version)]
struct Arguments {
    /// A TOML file with settings; flags and environment variables take precedence
    #[arg(long, global = true, env = "BASALT_CONFIG", value_name = "FILE")]
    config: Option<PathBuf>,
    #[command(flatten)]
    settings: Settings,
    #[command(subcommand)]
    command: Option<Command>,
}

#[derive(Debug, Clone, clap::Subcommand)]
enum Command {
    /// Make the stopped member of this data directory the only member of a new incarnation of the cluster,
    /// after the disks of a majority were lost. The other old members must never run again; add new ones
    /// afterwards
    Recover {
        /// The disks of all members were lost: begin with an empty directory, and wait for
        /// `kubectl basalt recover --from-disks`
        #[arg(long)]
        from_disks: bool,
        /// Refuse unless the directory is of this incarnation, so that a repeated command has no effect
        #[arg(long, value_name = "NUMBER", conflicts_with = "from_disks")]
        if_incarnation: Option<u64>,
    },
    /// Print as JSON how far the log of this data directory reaches. Changes nothing, and works beside the
    /// running member
    Inspect {
        /// Write to this file instead of standard output
        #[arg(long, value_name = "FILE")]
        output: Option<PathBuf>,
    },
}

/// Exit status of a member whose data directory is not the one of its id. The operator replaces such a member
/// (`operator/install/src/replacement.rs`).
const EXIT_DIRECTORY_LOST: u8 = 3;

fn main() -> ExitCode {
    basalt_identity::install_provider();
    let arguments = basalt_settings::arguments::<Arguments>();
    match go(arguments) {
        Ok(()) => ExitCode::SUCCESS,
        Err(failure) => {
            if tracing::dispatcher::has_been_set() {
                tracing::error!(failure = %sentence(&failure), "basalt-control ends");
            } else {
                eprintln!("basalt-control: {}", sentence(&failure));
            }
            match failure {
                Failure::Refused { refusal: basalt_raft::PeerRefusal::WrongDisk, .. } => {
                    ExitCode::from(EXIT_DIRECTORY_LOST)
                }
                _ => ExitCode::FAILURE,
            }
        }
    }
}

fn go(arguments: Arguments) -> Result<(), Failure> {
    let settings = match &arguments.config {
        Some(path) => arguments.settings.or_file(path)?,
        None => arguments.settings,
    };
    let config = settings.resolve()?;
    basalt_telemetry::init_logs(config.log_format, &config.log_filter)?;
    match arguments.command {
        None => run::run(&config),
        Some(Command::Inspect { output }) => inspect::report(&config, output.as_deref()),
        Some(Command::Recover { from_disks: true, .. }) => {
            let incarnation = run::recover_from_disks(&config)?.incarnation;
            eprintln!(
                "basalt-control: member {} holds incarnation {incarnation}; start it with --bootstrap, and the others with empty directories",
                config.member
            );
            Ok(())
        }
        Some(Command::Recover { from_disks: false, if_incarnation }) => {
            let recovered = run::recover(&config, if_incarnation)?;
            let retired = recovered.retired.iter().map(|member| member.id.to_string()).collect::<Vec<_>>();
            let never_again = match retired.as_slice() {
                [] => "there was no other member".to_owned(),
                [one] => format!("never run member {one} again"),
                more => format!("never run members {} again", more.join(", ")),
            };
            eprintln!(
                "basalt-control: member {} is the only member of incarnation {} from revision {} on; {never_again}; start \
                 this one, then add new members with empty directories under new ids",
                config.member, recovered.incarnation, recovered.revision,
            );
            Ok(())
        }
    }
}
