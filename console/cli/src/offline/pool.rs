//! `pool`: runs the offline tools of `basaltd pool` on a node of an installed cluster.

use std::process::ExitCode;

use anyhow::{Context as _, anyhow, bail, ensure};
use basalt_crds::Volume;
use basalt_crds::storage_cluster::ClusterPhase;
use basalt_crds::volume::ReplicaState;
use basalt_install::repair::Repair;
use basalt_model::Need;
use clap::Subcommand;
use k8s_openapi::api::core::v1::Pod;
use kube::ResourceExt as _;
use kube::api::ListParams;
use serde_json::json;
use uuid::Uuid;

use super::job::{self, Job, Kind};
use super::{Site, TakenOver, Workload};
use crate::claims::Claims;
use crate::kubernetes::object_name;
use crate::output::confirm;
use crate::output::{Format, counted, print_json, print_line, print_verbatim};
use crate::release::is_ready;
use crate::settings::Settings;

/// Exit code of a command that could not do its work, as that of `basaltd pool`.
const NOT_DONE: u8 = 2;
/// Most volumes that a warning names.
const NAMED_MAX: usize = 10;

#[derive(Debug, Subcommand)]
pub(crate) enum PoolCommand {
    /// Check all metadata of a pool, and explain each finding; exits with 1 if one is left. The node's daemon
    /// is stopped meanwhile
    Check {
        #[command(flatten)]
        pool: Pool,
        /// Rewrite damaged copies from intact ones, and give up the changes in a damaged journal
        #[arg(long)]
        repair: bool,
    },
    /// Show a pool's disks, volumes and snapshots as its disks have them. The node's daemon is stopped
    /// meanwhile
    Inspect(Pool),
    /// List the ranges in which two snapshots, or a volume and its snapshot, differ. The node's daemon is
    /// stopped meanwhile
    Changes {
        #[command(flatten)]
        pool: Pool,
        /// Name or UUID of the earlier one
        #[arg(long, value_name = "SNAPSHOT")]
        from: String,
        /// Name or UUID of the later one
        #[arg(long, value_name = "SNAPSHOT")]
        to: String,
    },
    /// Zero a whole disk that is not in service, which makes it blank. Its data is lost
    Wipe {
        /// The node
        #[arg(value_parser = object_name)]
        node: String,
        /// The device or file, pci:ADDRESS or serial:NUMBER
        disk: String,
        /// The same disk again: required if it holds data that is not a pool's
        #[arg(long, value_name = "DISK")]
        force: Option<String>,
        /// UUID of the pool that the disk belongs to: required if it belongs to one
        #[arg(long, value_name = "UUID")]
        destroy_pool: Option<Uuid>,
        #[command(flatten)]
        consent: Consent,
    },
    /// Start the daemon that an interrupted command has left stopped
    Resume,
}

#[derive(Debug, clap::Args)]
pub(crate) struct Pool {
    /// The node
    #[arg(value_parser = object_name)]
    node: String,
    /// The pool on it [default: its only one]
    #[arg(value_name = "POOL")]
    name: Option<String>,
    #[command(flatten)]
    consent: Consent,
}

#[derive(Debug, Clone, Copy, clap::Args)]
pub(crate) struct Consent {
    /// Show what would be done, and do nothing
    #[arg(long)]
    dry_run: bool,
    /// Do not ask for confirmation
    #[arg(long, short)]
    yes: bool,
}

/// Runs a command. The exit code is that of the tool.
pub(crate) async fn run(settings: &Settings, command: &PoolCommand, format: Format) -> ExitCode {
    let done = async { attempt(&mut Site::open(settings).await?, command, format).await };
    ExitCode::from(done.await.unwrap_or_else(|error| {
        eprintln!("kubectl-basalt: {}", basalt_telemetry::sentence(&*error));
        NOT_DONE
    }))
}

async fn attempt(site: &mut Site, command: &PoolCommand, format: Format) -> anyhow::Result<u8> {
    let words = |words: &[&str]| words.iter().map(|word| (*word).to_owned()).collect::<Vec<_>>();
    match command {
        PoolCommand::Check { pool, repair: false } => on_pool(site, pool, words(&["check"]), format).await,
        PoolCommand::Check { pool, repair: true } => {
            eprintln!(
                "a repair gives up whatever a damaged journal has lost: read the findings of a check first"
            );
            on_pool(site, pool, words(&["check", "--repair"]), format).await
        }
        PoolCommand::Inspect(pool) => on_pool(site, pool, words(&["inspect"]), format).await,
        PoolCommand::Changes { pool, from, to } => {
            on_pool(site, pool, words(&["changes", &format!("--from={from}"), &format!("--to={to}")]), format)
                .await
        }
        PoolCommand::Wipe { node, disk, force, destroy_pool, consent } => {
            let mut tool = words(&["wipe"]);
            tool.extend(force.iter().map(|disk| format!("--force={disk}")));
            tool.extend(destroy_pool.iter().map(|pool| format!("--destroy-pool={pool}")));
            tool.extend(words(&["--", disk]));
            let daemon = daemon(site, node).await?;
            check_locks(site, &daemon).await?;
            eprintln!("all data on {disk} of node {node} is lost");
            if !consent.ask(&tool)? {
                return Ok(0);
            }
            // The answer may have taken long.
            check_locks(site, &daemon).await?;
            let (code, output) = run_tool(site, &daemon, Kind::Beside, tool).await?;
            // The earlier lines are progress, which was shown meanwhile.
            show(
                output.lines().last().unwrap_or_default(),
                &json!({"node": node, "disk": disk, "wiped": true}),
                format,
            )
            .map(|()| code)
        }
        PoolCommand::Resume => {
            let Some(Repair::Pools { node }) = site.repair()? else {
                bail!("no daemon is stopped for a pool")
            };
            let mut daemons = site.workloads("daemon").await?;
            daemons.retain(|daemon| daemon.node == node);
            site.undo(&daemons).await?;
            show(&format!("the daemon of {node} starts again"), &json!({"node": node}), format).map(|()| 0)
        }
    }
}

/// Fails unless the daemon runs, and will go on. Only its locks keep a wipe away from the disks in service.
async fn check_locks(site: &Site, daemon: &Workload) -> anyhow::Result<()> {
    if let Some(repair) = site.repair()? {
        bail!("no disk is wiped during a repair: {}", repair.describe());
    }
    ensure!(
        site.cluster.status.as_ref().and_then(|status| status.phase) != Some(ClusterPhase::Upgrading),
        "no disk is wiped while an upgrade restarts daemons: wait until `kubectl get bsc` shows its end"
    );
    // A ready daemon has opened its pools. One without a StorageNode never becomes ready.
    let is_spare = site.nodes.iter().all(|node| node.name_any() != daemon.node);
    let holds_locks = |pod: &Pod| {
        let mut containers = pod.status.iter().flat_map(|status| status.container_statuses.iter().flatten());
        let runs = containers.any(|it| it.state.as_ref().is_some_and(|state| state.running.is_some()));
        runs && pod.metadata.deletion_timestamp.is_none() && (is_spare || is_ready(pod))
    };
    ensure!(
        site.pods(daemon).await?.iter().any(holds_locks),
        "the daemon of {} is not ready, so nothing protects the disks that are in service: wait, or see \
         `kubectl -n {} logs daemonset/{}`",
        daemon.node,
        site.release.namespace,
        daemon.name
    );
    Ok(())
}

/// Runs a tool on the disks of a pool while their daemon is stopped.
async fn on_pool(site: &mut Site, pool: &Pool, mut tool: Vec<String>, format: Format) -> anyhow::Result<u8> {
    let repair = Repair::Pools { node: pool.node.clone() };
    if let Some(other) = site.repair()?.filter(|other| *other != repair) {
        bail!("{}", other.describe());
    }
    tool.extend((format == Format::Json).then(|| "--json".to_owned()));
    tool.extend(disks(site, pool)?);
    let daemon = daemon(site, &pool.node).await?;
    warn(site, &pool.node).await?;
    if !pool.consent.ask(&tool)? {
        return Ok(0);
    }
    site.store(Some(&repair), None).await?;
    let work = async {
        job::remove_beside(site, &daemon).await?;
        site.stop(&daemon).await?;
        run_tool(site, &daemon, Kind::Instead, tool).await
    };
    let done = tokio::select! {
        done = work => done,
        _ = tokio::signal::ctrl_c() => Err(anyhow!("interrupted")),
    };
    let undone = site.undo(std::slice::from_ref(&daemon)).await;
    match &undone {
        Ok(()) => eprintln!("the daemon of {} starts again", pool.node),
        Err(error) if error.is::<TakenOver>() => (),
        Err(_) => {
            eprintln!("the daemon of {} may still be stopped: run `kubectl basalt pool resume`", pool.node)
        }
    }
    let (code, output) = done?;
    print_verbatim(output.trim_end());
    undone.map(|()| code)
}

/// Runs `basaltd pool`, and returns its exit code and its output.
async fn run_tool(
    site: &Site,
    daemon: &Workload,
    kind: Kind,
    tool: Vec<String>,
) -> anyhow::Result<(u8, String)> {
    // The kubelet expands `$(NAME)` in arguments, and turns `$$` into `$`.
    let arguments = ["pool".to_owned()].into_iter().chain(tool.iter().map(|word| word.replace('$', "$$")));
    let job = Job::start(site, daemon, kind, arguments.collect()).await?;
    let end = job.ended(site).await?;
    let output = job.output(site).await.unwrap_or_else(|error| {
        eprintln!("{error}; the output may be cut short, and the tool's exit code is {}", end.code);
        end.message.clone()
    });
    job.remove(site).await?;
    match u8::try_from(end.code) {
        Ok(code) if code < NOT_DONE => Ok((code, output)),
        _ => bail!("on node {}, with exit code {}: {}", daemon.node, end.code, output.trim()),
    }
}

async fn daemon(site: &Site, node: &str) -> anyhow::Result<Workload> {
    let daemon = site.workloads("daemon").await?.into_iter().find(|daemon| daemon.node == node);
    let daemon = daemon
        .with_context(|| format!("node {node} has no daemon: `kubectl get bsn` lists the storage nodes"))?;
    ensure!(site.is_node_ready(node).await?, "node {node} is not ready, so no pod can run there");
    Ok(daemon)
}

/// Returns the last arguments of a tool: the disks of a pool's cache, and its own.
fn disks(site: &Site, Pool { node, name, .. }: &Pool) -> anyhow::Result<Vec<String>> {
    let object = site.nodes.iter().find(|object| object.name_any() == *node);
    let pools = &object
        .with_context(|| format!("there is no StorageNode {node}: `kubectl get bsn` lists them"))?
        .spec
        .pools;
    let chosen: Vec<_> =
        pools.iter().filter(|pool| name.as_ref().is_none_or(|name| *name == pool.name)).collect();
    let [pool] = chosen[..] else {
        let names: Vec<_> = pools.iter().map(|pool| pool.name.as_str()).collect();
        bail!("name one of the pools of node {node}, which has: {}", names.join(", "))
    };
    let cache = pool.cache.iter().flat_map(|cache| &cache.disks).map(|disk| format!("--cache={disk}"));
    Ok(cache.chain(["--".to_owned()]).chain(pool.disks.iter().cloned()).collect())
}

/// Says what the stop of a node's daemon means for hosts.
async fn warn(site: &Site, node: &str) -> anyhow::Result<()> {
    let mut waiting = Vec::new();
    let note = |volume: Volume| {
        let replicas = volume.status.iter().flat_map(|status| &status.replicas);
        let in_sync = replicas.filter(|it| matches!(it.state, ReplicaState::Online | ReplicaState::Leaving));
        let (here, others): (Vec<_>, Vec<_>) = in_sync.partition(|replica| replica.node == node);
        waiting.extend((!here.is_empty() && !Need::Serve.is_met_by(others.len())).then(|| volume.name_any()));
    };
    site.kubernetes().visit(&site.global(), "volumes", ListParams::default(), note).await?;
    eprintln!("the daemon of {node} stops while the tool runs; replicas on other nodes take over");
    if !waiting.is_empty() {
        let (count, more) =
            (counted(waiting.len(), "volume"), if waiting.len() > NAMED_MAX { ", ..." } else { "" });
        waiting.truncate(NAMED_MAX);
        let read = Claims::read(site.kubernetes()).await.unwrap_or_default();
        let named: Vec<_> = waiting.iter().map(|name| read.named(name).unwrap_or(name)).collect();
        eprintln!("I/O waits for {count} with no in-sync replica elsewhere: {}{more}", named.join(", "));
    }
    if site.cluster.status.as_ref().and_then(|status| status.phase) != Some(ClusterPhase::Ready) {
        eprintln!("the cluster is not Ready, so more volumes may wait: see `kubectl get bsc`");
    }
    Ok(())
}

impl Consent {
    /// Shows the tool's command line. Returns false for a dry run, and an error unless the user agrees.
    fn ask(self, tool: &[String]) -> anyhow::Result<bool> {
        eprintln!("the tool is: basaltd pool {}", tool.join(" "));
        if self.dry_run {
            eprintln!("nothing was changed: run it again without --dry-run");
            return Ok(false);
        }
        confirm("Run it?", self.yes).map(|()| true)
    }
}

fn show(words: &str, document: &serde_json::Value, format: Format) -> anyhow::Result<()> {
    if format == Format::Json {
        return print_json(document);
    }
    print_line(words);
    Ok(())
}
