//! `kubectl-basalt`: inspects and administers a cluster, and tests volumes as an NVMe host.
//!
//! The program sends requests to the control plane and I/O to volumes; all decisions are the control plane's.
//! Begin with [`Command`].

mod access;
mod adopt;
mod backup;
mod bundle;
mod cache;
mod claims;
mod cluster;
mod cordon;
mod doctor;
mod document;
mod groups;
mod host;
mod integrity;
mod keys;
mod kubernetes;
mod link_keys;
mod listing;
mod live;
mod manage;
mod members;
mod moving;
mod offline;
mod output;
mod pending;
mod problems;
mod quota;
mod rebalance;
mod recover;
mod release;
mod repair;
mod replica_move;
mod restore;
mod revert;
mod same_cluster;
mod schedules;
mod settings;
mod snapshots;
mod space;
mod status;
mod trash;
mod volume;
mod volume_table;
mod wait;
mod wording;

use std::process::ExitCode;

use clap::{CommandFactory, Parser, Subcommand};
use clap_complete::Shell;

use crate::{
    adopt::AdoptArguments,
    bundle::BundleArguments,
    doctor::DoctorArguments,
    host::{PerfArguments, VerifyArguments},
    members::MembersCommand,
    offline::pool::PoolCommand,
    output::Format,
    recover::RecoverArguments,
    repair::{DrainArguments, PolicyArguments},
    settings::Settings,
    trash::TrashCommand,
    volume::VolumeCommand,
    wait::WaitArguments,
};

/// Inspect and administer a Basalt cluster, and test its volumes
#[derive(Debug, Parser)]
#[command(
    name = "kubectl-basalt",
    bin_name = "kubectl basalt",
    version,
    next_help_heading = "Global options"
)]
struct Arguments {
    #[command(flatten)]
    settings: Settings,
    /// Format of the output
    #[arg(short, long, global = true, value_enum, default_value_t)]
    output: Format,
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Show a summary of the cluster and its problems
    #[command(mut_arg("wait", |wait| wait.help("Wait until the control plane has no problem and no work")))]
    Status(WaitArguments),
    /// Check the cluster, also before an installation, and name a remedy for each finding
    Doctor(DoctorArguments),
    /// Collect status, objects, events, logs and metrics into one archive, without keys or data
    SupportBundle(BundleArguments),
    /// List nodes and their pools
    #[command(visible_alias = "node")]
    Nodes {
        /// Show only this node
        name: Option<String>,
    },
    /// List volumes with their space and placement
    #[command(visible_alias = "volume", disable_help_subcommand = true)]
    Volumes {
        /// Show only this volume, the volume of NAMESPACE/CLAIM, or those of NAMESPACE/
        name: Option<String>,
        #[command(flatten)]
        listing: volume_table::ListArguments,
        #[command(subcommand)]
        command: Option<VolumeCommand>,
    },
    /// List snapshots with their source volume and placement
    #[command(visible_alias = "snapshot")]
    Snapshots {
        /// Show only this snapshot, or those of NAMESPACE/CLAIM
        name: Option<String>,
    },
    /// List schedules with their last and next run, and their problems
    #[command(visible_alias = "schedule")]
    Schedules {
        /// Show only this schedule
        name: Option<String>,
    },
    /// Make, list, verify, export, restore or delete backups; promote a standby
    #[command(subcommand, visible_alias = "backups")]
    Backup(backup::BackupCommand),
    #[command(flatten)]
    Manage(manage::Command),
    #[command(flatten)]
    Move(moving::Command),
    /// Show live IOPS, bandwidth and latency of volumes, nodes, reactors or pools
    Top(live::TopArguments),
    /// Serve a web page of the cluster on this machine, with your rights
    Ui(live::UiArguments),
    /// List or change the members of the control plane
    #[command(visible_alias = "member")]
    Members {
        #[command(subcommand)]
        command: Option<MembersCommand>,
    },
    /// List or purge deleted volumes and snapshots, whose data is retained for a time
    Trash {
        #[command(subcommand)]
        command: Option<TrashCommand>,
    },
    /// List the space of namespaces, or set their quotas
    #[command(visible_alias = "quotas")]
    Quota {
        #[command(subcommand)]
        command: Option<quota::QuotaCommand>,
    },
    /// List, rotate or destroy the keys of encrypted volumes; rotate the keys of links
    #[command(visible_alias = "key")]
    Keys {
        #[command(subcommand)]
        command: Option<keys::KeysCommand>,
    },
    /// Return a detached volume to one of its snapshots, or take that back
    Revert(revert::RevertArguments),
    /// Add, replace or remove the disks of a node
    #[command(subcommand, visible_alias = "disks")]
    Disk(manage::DiskCommand),
    /// Move targets and replicas away from a node or pool
    Drain(DrainArguments),
    /// Without Kubernetes: ask for the release of a machine, before a reboot or an upgrade
    #[command(mut_arg("wait", |wait| wait.help("Wait until the machine may stop")))]
    Cordon(cordon::CordonArguments),
    /// Without Kubernetes: put a machine back in service
    #[command(mut_arg("wait", |wait| wait.help("Wait until its processes and replicas are back")))]
    Uncordon(cordon::UncordonArguments),
    /// Show or set the cluster's rules for replacements and rebuilds
    Replication(PolicyArguments),
    /// Show a plan that evens out pools and targets, and carry it out
    Rebalance(rebalance::RebalanceArguments),
    /// Let the next daemon that connects become this node, after its machine was replaced
    UnbindNode {
        /// The node
        name: String,
    },
    /// Give a node's pools and volumes to the node that has their disks now, after its machine was renamed
    RenameNode {
        /// The former name
        old: String,
        /// The present name
        new: String,
    },
    /// Declare a node's disks permanently lost, so that the node and its volumes can be deleted without its
    /// daemon
    AbandonNode {
        /// The node
        name: String,
        /// Confirms that the daemon will never come back with these disks
        #[arg(long)]
        disks_are_lost: bool,
    },
    /// Declare a pool's disks permanently lost, so that its volumes can be deleted without them
    AbandonPool {
        /// The node
        node: String,
        /// The pool on it
        pool: String,
        /// Confirms that these disks will never come back
        #[arg(long)]
        disks_are_lost: bool,
    },
    /// Let re-created objects take over their existing data, after a CRD or the apiserver was lost
    Adopt(AdoptArguments),
    /// Recover the control plane from one member after a majority was lost, or from the nodes' disks
    #[command(mut_arg("wait", |wait| wait.help("Wait until the new members have joined")))]
    Recover(RecoverArguments),
    /// Check, repair, inspect or wipe the disks of a node's pool
    #[command(subcommand)]
    Pool(PoolCommand),
    /// Benchmark a volume: IOPS, bandwidth and latency. Read-only by default
    Perf(PerfArguments),
    /// Write a pattern to a volume and read it back
    Verify(VerifyArguments),
    /// Print a completion script for a shell
    Completions {
        /// The shell
        shell: Shell,
    },
}

impl Command {
    /// Returns true for a command that is given no volume, and whose messages name some.
    fn mentions_volumes(&self) -> bool {
        matches!(
            self,
            Self::Drain(_)
                | Self::Rebalance(_)
                | Self::AbandonNode { .. }
                | Self::AbandonPool { .. }
                | Self::Keys { .. }
        )
    }
}

fn main() -> ExitCode {
    basalt_identity::install_provider();
    let arguments = basalt_settings::arguments::<Arguments>();
    let format = arguments.output;
    match run(arguments) {
        Ok(code) => code,
        Err(error) => {
            if let Some(document) = output::error_document(&error).filter(|_| format == Format::Json) {
                output::print_verbatim(&format!("{document:#}"));
            }
            eprintln!("kubectl-basalt: {}", output::sentence(&error));
            if let Some(note) = basalt_settings::pasted_argument(std::env::args_os()) {
                eprintln!("{note}");
            }
            ExitCode::FAILURE
        }
    }
}

fn run(arguments: Arguments) -> anyhow::Result<ExitCode> {
    let format = arguments.output;
    if let Command::Completions { shell } = arguments.command {
        clap_complete::generate(shell, &mut Arguments::command(), "kubectl-basalt", &mut std::io::stdout());
        return Ok(ExitCode::SUCCESS);
    }
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    let (mut settings, done) = (arguments.settings, |()| ExitCode::SUCCESS);
    settings.format = format;
    match arguments.command {
        Command::Manage(command) => runtime.block_on(manage::run(&settings, command, format)).map(done),
        Command::Move(command) => runtime.block_on(moving::run(&settings, command, format)).map(done),
        Command::Cordon(asked) => runtime.block_on(cordon::cordon(&settings, asked, format)).map(done),
        Command::Uncordon(asked) => runtime.block_on(cordon::uncordon(&settings, asked, format)).map(done),
        Command::Schedules { name } => runtime.block_on(schedules::list(&settings, name, format)).map(done),
        Command::Backup(command) => runtime.block_on(backup::run(&settings, command, format)).map(done),
        Command::Doctor(doctor) => runtime.block_on(doctor::run(&settings, &doctor, format)),
        Command::SupportBundle(bundle) => runtime.block_on(bundle::run(&settings, bundle, format)).map(done),
        Command::Recover(recover) => runtime.block_on(recover::run(&settings, &recover, format)).map(done),
        Command::Pool(pool) => Ok(runtime.block_on(offline::pool::run(&settings, &pool, format))),
        Command::Perf(perf) => runtime.block_on(host::perf(&settings, perf, format)),
        Command::Verify(verify) => runtime.block_on(host::verify(&settings, verify, format)),
        command => runtime.block_on(run_connected(&settings, command, format)).map(done),
    }
}

/// Connects to the control plane, and runs a command that [`run`] has not handled.
async fn run_connected(settings: &Settings, command: Command, format: Format) -> anyhow::Result<()> {
    let client = settings.client().await?;
    let needs_check = match command {
        Command::Adopt(_) => true,
        // It checks by itself, also without flags.
        Command::Ui(_) => false,
        _ => settings.kubernetes.has_flags(),
    };
    if needs_check {
        same_cluster::check(&client, settings).await?;
    }
    if command.mentions_volumes() {
        claims::learn(settings).await;
    }
    match command {
        Command::Status(wait) => status::run(&client, settings, wait, format).await,
        Command::Nodes { name } => cluster::nodes(&client, name, format).await,
        Command::Volumes { name, listing, command: None } => {
            cluster::volumes(&client, settings, name, listing, format).await
        }
        Command::Volumes { name: None, listing, command: Some(command) } => {
            volume::run(&client, settings, command, listing, format).await
        }
        Command::Volumes { name: Some(name), .. } => {
            anyhow::bail!("the name follows the command, as in: volume show {name}")
        }
        Command::Revert(arguments) => revert::run(&client, settings, arguments, format).await,
        Command::Disk(command) => manage::run_disks(&client, settings, command, format).await,
        Command::Drain(arguments) => repair::drain(&client, arguments, format).await,
        Command::Replication(arguments) => repair::policy(&client, &arguments, format).await,
        Command::Rebalance(arguments) => rebalance::run(&client, &arguments, format).await,
        Command::Snapshots { name } => snapshots::list(&client, settings, name, format).await,
        Command::Members { command } => {
            members::run(&client, command.unwrap_or(MembersCommand::List), format).await
        }
        Command::Trash { command } => {
            trash::run(&client, settings, command.unwrap_or(TrashCommand::List { lost_with: None }), format)
                .await
        }
        Command::Quota { command } => {
            quota::run(&client, settings, command.unwrap_or_default(), format).await
        }
        Command::Keys { command } => keys::run(&client, settings, command.unwrap_or_default(), format).await,
        Command::Top(arguments) => live::top(&client, settings, arguments, format).await,
        Command::Ui(arguments) => live::ui(&client, settings, arguments, format).await,
        Command::UnbindNode { name } => cluster::unbind_node(&client, &name, format).await,
        Command::RenameNode { old, new } => cluster::rename_node(&client, &old, &new, format).await,
        Command::AbandonNode { name, disks_are_lost } => {
            cluster::abandon_node(&client, &name, disks_are_lost, format).await
        }
        Command::AbandonPool { node, pool, disks_are_lost } => {
            cluster::abandon_pool(&client, &node, &pool, disks_are_lost, format).await
        }
        Command::Adopt(arguments) => adopt::run(&client, settings, &arguments, format).await,
        Command::Move(_) => Ok(()),
        Command::Manage(_) | Command::Cordon(_) | Command::Uncordon(_) | Command::Pool(_) => Ok(()),
        Command::Backup(_) | Command::Recover(_) | Command::Doctor(_) | Command::SupportBundle(_) => Ok(()),
        Command::Perf(_) | Command::Verify(_) | Command::Schedules { .. } | Command::Completions { .. } => {
            Ok(())
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_help_of_each_command_has_its_own_flags_first() {
        let mut commands = vec![Arguments::command()];
        commands[0].build();
        while let Some(mut command) = commands.pop() {
            let help = command.render_help().to_string();
            let (_, global) = help.split_once("Global options:").expect(&help);
            for argument in command.get_arguments().filter(|argument| !argument.is_hide_set()) {
                let Some(flag) = argument.get_long().map(|long| format!("--{long}")) else { continue };
                let is_last = global.lines().any(|line| line.split_whitespace().take(2).any(|it| it == flag));
                assert_eq!(is_last, argument.is_global_set(), "{flag} in {help}");
            }
            commands.extend(command.get_subcommands().filter(|it| it.get_name() != "help").cloned());
        }
    }

    #[test]
    fn the_flags_of_backups_exclude_and_need_each_other() {
        for (line, is_valid) in [
            ("create shop/db --wait", true),
            ("create data --snapshot monday", false),
            ("list --url file:///backups", true),
            ("list --url file:///backups --target offsite", false),
            ("verify shop/db --region north", false),
            ("export shop/db db.img --key-file key", true),
            ("restore shop/db", false),
            ("restore shop/db --claim shop/again --class fast", true),
            ("restore shop/db --claim shop/db --standby", false),
            ("promote spare --claim shop/db", true),
            ("delete monday", true),
        ] {
            let parsed = Arguments::try_parse_from(format!("basalt backup {line}").split(' '));
            assert_eq!(parsed.is_ok(), is_valid, "{line}: {parsed:?}");
        }
    }
}
