//! `recover`, and its part that rebuilds the control plane's state from the disks of the nodes
//! (docs/operate/recovery.md). [`crate::offline`] stops and starts the members of an installed cluster.
//!
//! The recovering member makes the decisions. This command adds what only Kubernetes knows: the list of
//! nodes, the owners, and the specs.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use anyhow::{Context as _, ensure};
use basalt_client::Client;
use basalt_crds::{OWNER_UID_ANNOTATION, Snapshot, StorageNode, Volume};
use basalt_model::recovery::{Item, Object, Plan, RecoveryOutcome, Request};
use basalt_model::{NodeName, VolumeId};
use kube::ResourceExt as _;
use kube::api::{Api, ListParams};

use crate::adopt::Adopter;
use crate::output::{Format, counted, print_json, print_line, print_table, table};
use crate::settings::Settings;
use crate::wait::{Progress, WaitArguments};

/// Polling interval while waiting for all nodes to answer.
const INTERVAL: Duration = Duration::from_millis(250);

const USAGE: &str =
    "stop all members, and run `basalt-control recover --from-disks` on one with an empty directory";

/// Source and scope of a recovery.
#[derive(Debug, clap::Args)]
pub(crate) struct RecoverArguments {
    /// No member's directory is left: rebuild the state from the nodes' disks. With --control, one member
    /// must run `basalt-control recover --from-disks`, and no other one may run
    #[arg(long)]
    pub(crate) from_disks: bool,
    /// Show the decisions, and write nothing
    #[arg(long)]
    pub(crate) dry_run: bool,
    /// Do not ask for confirmation
    #[arg(long, short)]
    pub(crate) yes: bool,
    /// The member that survives [default: the one with the most advanced log]
    #[arg(long, value_name = "ID")]
    pub(crate) member: Option<i64>,
    /// Recover although a leader or a majority of the logs exists, as after a restore from a backup
    #[arg(long)]
    pub(crate) force: bool,
    /// Start the members again that an interrupted recovery has stopped before it wrote anything
    #[arg(long, conflicts_with_all = ["dry_run", "member", "force", "from_disks"])]
    pub(crate) cancel: bool,
    /// Continue without this node, which must be switched off if it does not answer. With --from-disks, its
    /// disks count as lost
    #[arg(long, value_name = "NODE", value_delimiter = ',')]
    pub(crate) without: Vec<NodeName>,
    /// All nodes of a cluster that runs without Kubernetes
    #[arg(long, value_name = "NODE", value_delimiter = ',', requires = "from_disks", conflicts_with_all = ["kubeconfig", "context"])]
    nodes: Vec<NodeName>,
    /// Longest wait for the nodes
    #[arg(long, value_name = "SECONDS", default_value_t = 60)]
    wait_seconds: u64,
    #[command(flatten)]
    pub(crate) wait: WaitArguments,
}

/// Runs `recover`. With `--from-disks` and named members, the user has started the collecting member.
pub(crate) async fn run(
    settings: &Settings,
    arguments: &RecoverArguments,
    format: Format,
) -> anyhow::Result<()> {
    if !arguments.from_disks || (!settings.is_direct() && arguments.nodes.is_empty()) {
        return crate::offline::control_plane::run(settings, arguments, format).await;
    }
    ensure!(
        !arguments.wait.is_asked() && arguments.member.is_none() && !arguments.force,
        "--wait, --member and --force do not apply to a member that you have started yourself: leave them \
         out, or give --config=/dev/null to recover an installed cluster"
    );
    let plan = collect(&settings.client().await?, settings, arguments, !arguments.dry_run).await?;
    conclude(&plan, format, arguments.dry_run)
}

/// Waits for all nodes, and returns the decisions. With `commit`, the state is written if no node is missing.
pub(crate) async fn collect(
    client: &Client,
    settings: &Settings,
    arguments: &RecoverArguments,
    commit: bool,
) -> anyhow::Result<Plan> {
    let mut request = Request {
        nodes: arguments.nodes.iter().map(|node| (node.clone(), None)).collect(),
        objects: None,
        without: arguments.without.iter().cloned().collect(),
        commit,
    };
    if request.nodes.is_empty() {
        let read = async { add_objects(&settings.kubernetes().await?.client, &mut request).await };
        read.await.context("cannot read the cluster's objects (without Kubernetes, give --nodes)")?;
    }
    let (began, mut progress) = (Instant::now(), Progress::new());
    loop {
        let plan = client.recover_from_disks(&request).await?;
        let plan = plan.with_context(|| {
            format!("a member of the control plane runs; if all directories are lost, {USAGE}")
        })?;
        if plan.waiting.is_empty() || began.elapsed().as_secs() >= arguments.wait_seconds {
            return Ok(plan);
        }
        progress.show(&format!("waiting for {}", counted(plan.waiting.len(), "node")));
        tokio::time::sleep(INTERVAL).await;
    }
}

/// Shows the decisions, and fails if they cannot be carried out.
pub(crate) fn conclude(plan: &Plan, format: Format, dry_run: bool) -> anyhow::Result<()> {
    show(plan, format, dry_run)?;
    let waiting: Vec<_> = plan.waiting.iter().map(|(node, why)| format!("node {node}: {why}")).collect();
    ensure!(
        waiting.is_empty(),
        "nothing was written; {}. Fix that, or give --without NODE",
        waiting.join("; ")
    );
    ensure!(plan.cluster.is_some(), "nothing was written: no node has a stored desired state or a pool");
    Ok(())
}

async fn add_objects(kube: &kube::Client, request: &mut Request) -> anyhow::Result<()> {
    for node in list::<StorageNode>(kube).await? {
        request.nodes.insert(node.name_any().parse()?, basalt_plan::node_spec(&node.effective_spec()).ok());
    }
    ensure!(!request.nodes.is_empty(), "there is no StorageNode: apply them first");
    let objects = request.objects.insert(BTreeMap::new());
    for volume in list::<Volume>(kube).await? {
        let attached = volume.status.iter().flat_map(|status| &status.attachments);
        let hosts = attached.filter_map(|one| one.host_nqn.parse().ok().zip(one.node.parse().ok())).collect();
        let spec = basalt_plan::volume_spec(&volume.spec).ok();
        objects.extend(recorded(&volume).map(|(id, object)| (id, Object { spec, hosts, ..object })));
    }
    for snapshot in list::<Snapshot>(kube).await? {
        let snapshot_of = Some(snapshot.spec.volume.clone());
        objects.extend(recorded(&snapshot).map(|(id, object)| (id, Object { snapshot_of, ..object })));
    }
    Ok(())
}

async fn list<K: Adopter>(kube: &kube::Client) -> kube::Result<Vec<K>> {
    Ok(Api::all(kube.clone()).list(&ListParams::default()).await?.items)
}

/// Returns the data that an object is bound to, with the owner UID that the operator uses for it.
fn recorded(object: &impl Adopter) -> Option<(VolumeId, Object)> {
    let own = object.annotations().get(OWNER_UID_ANNOTATION).or(object.meta().uid.as_ref());
    let uid = object.recorded_owner().or(own.map(String::as_str))?.parse().ok()?;
    let found =
        Object { name: object.name_any(), uid, spec: None, snapshot_of: None, hosts: BTreeMap::new() };
    Some((object.recorded()?.parse().ok()?, found))
}

fn show(plan: &Plan, format: Format, dry_run: bool) -> anyhow::Result<()> {
    if format == Format::Json {
        return print_json(&serde_json::to_value(plan)?);
    }
    let mut shown = table(["kind", "name", "copies", "decision"]);
    for item in &plan.items {
        let kind = if item.snapshot { "snapshot" } else { "volume" };
        let copies: Vec<_> = item.copies.iter().map(|(node, found)| format!("{node}: {found}")).collect();
        shown.add_row([kind.to_owned(), item.name.clone(), copies.join("\n"), decision(item)]);
    }
    print_table(&shown, "no volume was found");
    plan.abandoned.iter().for_each(|node| print_line(&format!("node {node} counts as lost")));
    match plan.cluster {
        Some(cluster) if plan.committed => {
            print_line(&format!("cluster {cluster} is recovered: start the members"))
        }
        Some(_) if dry_run && plan.waiting.is_empty() => {
            print_line("nothing was written: run it again without --dry-run")
        }
        _ => {}
    }
    Ok(())
}

fn decision(Item { id, name, verdict, .. }: &Item) -> String {
    match verdict {
        RecoveryOutcome::Recovered => "recovered".to_owned(),
        RecoveryOutcome::NeedsChoice => {
            format!(
                "not served: a replica that may be the newest is missing\nkubectl basalt volume recover {name} --from NODE --accept-loss"
            )
        }
        RecoveryOutcome::DataMissing => "not served: its data was not found".to_owned(),
        RecoveryOutcome::Released => format!("released as {id}"),
        RecoveryOutcome::Deleted => format!("in the trash as {id}"),
        RecoveryOutcome::NotFound => "not recovered: no node knows it".to_owned(),
    }
}
