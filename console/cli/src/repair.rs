//! Drains, and the cluster's rules for replacements and rebuilds.

use std::collections::BTreeSet;

use anyhow::{Context as _, ensure};
use basalt_client::Client;
use basalt_model::{
    BalanceRequest, Bytes, Drain, Mutation, Node, NodeName, PoolName, RepairPolicy, RunningTime,
};
use serde_json::json;

use crate::output::{Format, bytes, parse_bytes, print_json, print_line, print_table, table};
use crate::wait::{Poll, WaitArguments};

#[derive(Debug, clap::Args)]
pub(crate) struct DrainArguments {
    /// The node
    node: NodeName,
    /// Only this pool
    #[arg(long)]
    pool: Option<PoolName>,
    /// Leave the replicas where they are, as before a reboot
    #[arg(long, conflicts_with = "pool")]
    targets_only: bool,
    /// Cancel this drain; without --pool and --targets-only, cancel all drains of the node. Nothing moves
    /// back
    #[arg(long, conflicts_with = "wait")]
    cancel: bool,
    #[command(flatten)]
    wait: WaitArguments,
}

#[derive(Debug, clap::Args)]
pub(crate) struct PolicyArguments {
    /// Time after which an unavailable replica is replaced, for example 10m
    #[arg(long, value_name = "TIME")]
    replace_after: Option<RunningTime>,
    /// Limit of each volume's rebuilds in bytes per second, for example 100Mi; 0: none
    #[arg(long, value_name = "SIZE", value_parser = parse_bytes)]
    rebuild_bandwidth: Option<u64>,
    /// Maximum number of concurrent rebuilds to one node, and from one node
    #[arg(long, value_name = "COUNT")]
    rebuilds_per_node: Option<u32>,
    /// Empty the pool of a disk that shows errors or wear automatically
    #[arg(long, value_name = "BOOL")]
    evacuate_disks: Option<bool>,
}

/// Begins or ends a drain, and says what is left to move.
pub(crate) async fn drain(client: &Client, arguments: DrainArguments, format: Format) -> anyhow::Result<()> {
    let DrainArguments { node: name, pool, targets_only, cancel, wait } = arguments;
    let read = async || client.get_node(&name).await?.with_context(|| format!("there is no node {name}"));
    let drains = match pool.map(Drain::Pool).or(targets_only.then_some(Drain::Targets)) {
        None if cancel => read().await?.drains,
        named => [named.unwrap_or(Drain::Node)].into(),
    };
    for drain in drains {
        client.change_once(&Mutation::SetDrain { node: name.clone(), drain, active: !cancel }).await?;
    }
    wait.until(&format!("the drain of node {name} is done"), async || {
        left_to_move(client, &read().await?).await
    })
    .await?;
    let node = read().await?;
    let (volumes, snapshots) = (client.volumes().all().await?.items, client.snapshots().all().await?.items);
    let (moving, staying) = node.undrained(&volumes, &snapshots);
    let blocked = node.drain_obstacles(&volumes, &snapshots);
    if format == Format::Json {
        return print_json(
            &json!({ "drains": node.drains, "leftToMove": moving, "singleCopies": staying, "blocked": blocked }),
        );
    }
    let part = node.drained_part();
    print_line(&match moving.len() {
        _ if node.drains.is_empty() => format!("node {name} takes targets and replicas again"),
        0 => format!("nothing is left to move from {part}; the drain holds until --cancel"),
        left => format!("left to move from {part}: {left}; to wait, repeat the command with --wait"),
    });
    basalt_problems::by_cause(&blocked)
        .iter()
        .for_each(|reason| print_line(&format!("cannot move now: {reason}")));
    if !staying.is_empty() {
        print_line(&format!(
            "single copies stay until spec.replicas of their volumes is raised: {}",
            staying.join(", ")
        ));
    }
    Ok(())
}

/// Polls the drains of a node.
pub(crate) async fn left_to_move(client: &Client, node: &Node) -> anyhow::Result<Poll<()>> {
    ensure!(!node.drains.is_empty(), "the drain of node {} was cancelled", node.name);
    let (volumes, snapshots) = (client.volumes().all().await?.items, client.snapshots().all().await?.items);
    let moving: BTreeSet<_> = node.undrained(&volumes, &snapshots).0.into_iter().collect();
    if moving.is_empty() {
        return Ok(Poll::Done(()));
    }
    let rebuilds =
        volumes.iter().filter(|volume| moving.contains(volume.name.as_str())).filter_map(|volume| {
            let percent = volume.replica_views().find_map(|replica| replica.rebuild_percent)?;
            Some(format!("; {} is rebuilt to {percent}%", volume.name))
        });
    let blocked = node.drain_obstacles(&volumes, &snapshots).into_iter();
    let details = blocked.take(1).map(|why| format!("; cannot move now: {why}")).chain(rebuilds.take(2));
    Ok(Poll::Left(format!("{} left to move{}", moving.len(), details.collect::<String>())))
}

/// Changes the given settings, and prints all of them.
pub(crate) async fn policy(client: &Client, asked: &PolicyArguments, format: Format) -> anyhow::Result<()> {
    ensure!(
        !matches!(asked.rebuild_bandwidth, Some(1..0x10_0000)),
        "--rebuild-bandwidth must be at least 1Mi, or 0 for no limit"
    );
    if let Some(on) = asked.evacuate_disks {
        client.change_once(&Mutation::Balance(BalanceRequest::EvacuateDisks(on))).await?;
    }
    let status = client.cluster_status().await?;
    let evacuates = client.balance().await?.evacuates_disks;
    let present = status.repair;
    let policy = RepairPolicy {
        replace_after: asked.replace_after.unwrap_or(present.replace_after),
        rebuilds_per_node: asked.rebuilds_per_node.unwrap_or(present.rebuilds_per_node),
        rebuild_bandwidth: asked
            .rebuild_bandwidth
            .map(Bytes)
            .or(present.rebuild_bandwidth)
            .filter(|limit| limit.0 > 0),
    };
    if policy != present {
        client.change_once(&Mutation::SetRepairPolicy { policy }).await?;
    }
    if format == Format::Json {
        return print_json(&json!({
            "replaceAfterSeconds": policy.replace_after.0 / 1_000,
            "rebuildBytesPerSecond": policy.rebuild_bandwidth,
            "rebuildsPerNode": policy.rebuilds_per_node,
            "evacuateDisks": evacuates,
        }));
    }
    let mut shown = table(["replace after", "rebuild bandwidth", "rebuilds per node", "evacuate disks"]);
    shown.add_row([
        policy.replace_after.in_words(),
        policy.rebuild_bandwidth.map_or("no limit".to_owned(), |limit| format!("{}/s", bytes(limit.0))),
        policy.rebuilds_per_node.to_string(),
        evacuates.to_string(),
    ]);
    print_table(&shown, "");
    Ok(())
}
