//! `volume move --from`: moves one replica to another node.
//!
//! The move is a rebalance of one step, so the control plane checks it and carries it out by the same rules
//! (docs/internals/balance.md).

use anyhow::{Context as _, bail, ensure};
use basalt_client::Client;
use basalt_model::{
    BalanceRequest, Bytes, Move, MoveKind, MoveStage, MoveView, Mutation, Node, NodeName, Placement,
    PoolName, RunningTime, Selector, Volume,
};
use basalt_problems::some_of;

use crate::cluster;
use crate::output::print_warning;
use crate::rebalance::{BANDWIDTH_DEFAULT, parse_bandwidth, state};
use crate::wait::{self, Poll};

/// Longest wait without `--timeout`, as for other commands that copy data.
const TIMEOUT: RunningTime = RunningTime(3_600_000);

// Flags for the move of a replica.
#[derive(Debug, clap::Args)]
pub(crate) struct ReplicaArguments {
    /// Move the replica of this node, with its snapshots, to the node of --to
    #[arg(long, value_name = "NODE", requires = "to")]
    pub(crate) from: Option<NodeName>,
    /// Pool for that replica [default: the allowed one with the most free space]
    #[arg(long, requires = "from")]
    pool: Option<PoolName>,
    /// Limit of the copy in bytes per second; 0: none
    #[arg(long, value_name = "SIZE", requires = "from", default_value = BANDWIDTH_DEFAULT,
        value_parser = parse_bandwidth)]
    bandwidth: u64,
}

impl ReplicaArguments {
    /// Moves the replica, and returns once the old one is gone.
    pub(crate) async fn run(
        &self,
        client: &Client,
        volume: &Volume,
        (from, to): (&NodeName, &NodeName),
        timeout: Option<RunningTime>,
    ) -> anyhow::Result<()> {
        let node = client.get_node(to).await?;
        let node =
            node.with_context(|| format!("there is no node {to}; `kubectl basalt nodes` lists them"))?;
        let planned = plan(volume, from, &node, self.pool.as_ref())?;
        let bandwidth = Some(Bytes(self.bandwidth)).filter(|limit| limit.0 > 0);
        let start = BalanceRequest::Start { moves: vec![planned.clone()], bandwidth };
        client.change_once(&Mutation::Balance(start)).await?;

        let subject = format!("the replica of volume {}", volume.name);
        // The control plane would try a blocked move for minutes, and start it when nobody expects it.
        let first = progress(client, &planned).await?;
        if let (MoveStage::Waiting, Some(obstacle)) = (&first.stage, &first.obstacle) {
            client.change_once(&Mutation::Balance(BalanceRequest::Cancel)).await?;
            bail!("{subject} cannot move to node {to}: {obstacle}");
        }
        if volume.spec.replicas == 1 {
            print_warning(&format!("hosts that you have connected by hand need the new path on node {to}"));
        }
        let poll = async || {
            let view = progress(client, &planned).await?;
            match &view.stage {
                MoveStage::Done => Ok(Poll::Done(())),
                MoveStage::Skipped(why) => bail!("{subject} was not moved: {why}"),
                MoveStage::Cancelled => bail!("the move of {subject} was cancelled"),
                _ => Ok(Poll::Left(state(&view))),
            }
        };
        wait::until(&format!("{subject} is on node {to}"), timeout.unwrap_or(TIMEOUT), poll).await
    }
}

/// Refuses to move the target to a node without a replica, and names the way to move a replica there.
pub(crate) fn check_holder(volume: &Volume, to: &NodeName) -> anyhow::Result<()> {
    ensure!(
        volume.placements().any(|at| at.node == *to),
        "node {to} holds no replica of volume {}: to move one there, add --from with one of its nodes: {}",
        volume.name,
        holders(volume)
    );
    Ok(())
}

fn plan(volume: &Volume, from: &NodeName, to: &Node, pool: Option<&PoolName>) -> anyhow::Result<Move> {
    let (name, node) = (&volume.name, &to.name);
    let from = volume.placements().find(|at| at.node == *from).with_context(|| {
        format!("node {from} holds no replica of volume {name}: give --from one of {}", holders(volume))
    })?;
    ensure!(
        volume.placements().all(|at| at.node != *node),
        "node {node} has a replica of volume {name} already: choose another, or leave out --from to move \
         the target"
    );
    ensure!(
        !volume.spec.replica_policy.follow_pod,
        "the replicas of volume {name} follow its pod: move the pod instead"
    );
    ensure!(
        volume.spec.replica_policy.pinned_node.is_none(),
        "volume {name} is pinned to a node: change its spec.replication.pinnedNode instead"
    );
    let selector = Selector { node: None, ..volume.spec.selector.clone() };
    let allowed = to.spec.pools.iter().filter(|(pool, spec)| selector.chooses(node, pool, spec));
    let allowed: Vec<_> = allowed.map(|(pool, _)| pool).collect();
    let rank = |pool: &&PoolName| {
        let free = to.observed.pools.get(*pool).map(|seen| seen.capacity.0.saturating_sub(seen.used.0));
        (to.hindrance(pool).is_none() && !to.is_drained(pool), free)
    };
    let chosen = allowed.iter().copied().filter(|it| pool.is_none_or(|pool| pool == *it)).max_by_key(rank);
    let chosen = chosen.with_context(|| {
        let wanted = pool.map(|pool| format!(" {pool}")).unwrap_or_default();
        format!(
            "node {node} has no pool{wanted} for volume {name}; its topology allows: {}",
            some_of(&allowed)
        )
    })?;
    let (from, to) = (from.clone(), Placement { node: node.clone(), pool: chosen.clone() });
    let size = cluster::used(volume).map_or(volume.size, Bytes);
    Ok(Move { volume: volume.id, name: name.clone(), kind: MoveKind::Replica { from, to, size } })
}

async fn progress(client: &Client, planned: &Move) -> anyhow::Result<MoveView> {
    let moves = client.balance().await?.rebalance.map(|rebalance| rebalance.moves).unwrap_or_default();
    let own = moves.into_iter().find(|view| view.planned == *planned);
    own.context(
        "the move has ended, and a rebalance has begun since: `kubectl basalt volume show` has the outcome",
    )
}

fn holders(volume: &Volume) -> String {
    some_of(volume.placements().map(|at| &at.node))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::document::tests::{a_node, a_volume};

    #[test]
    fn a_replica_goes_to_an_allowed_pool_of_a_node_without_one() {
        let (mut volume, holder) = (a_volume(), a_node());
        let mut other = Node { name: "node-2".parse().unwrap(), ..a_node() };
        let spec = other.spec.pools.values().next().unwrap().clone();
        other.spec.pools.insert("slow".parse().unwrap(), spec);
        volume.spec.selector.node = Some(holder.name.clone());
        volume.spec.selector.pool = Some("slow".parse().unwrap());
        let planned = plan(&volume, &holder.name, &other, None).unwrap();
        let MoveKind::Replica { from, to, .. } = planned.kind else { panic!("the target moves") };
        assert_eq!((from, to.node.as_str(), to.pool.as_str()), (volume.placement.clone(), "node-2", "slow"));

        let fast: PoolName = "fast".parse().unwrap();
        for (from, to, pool, words) in [
            (&other, &other, None, "give --from one of node-1"),
            (&holder, &holder, None, "has a replica of volume data already"),
            (&holder, &other, Some(&fast), "has no pool fast for volume data; its topology allows: slow"),
        ] {
            let refusal = plan(&volume, &from.name, to, pool).unwrap_err().to_string();
            assert!(refusal.contains(words), "{refusal}");
        }
        check_holder(&volume, &holder.name).unwrap();
        assert!(check_holder(&volume, &other.name).unwrap_err().to_string().contains("add --from"));
    }

    #[test]
    fn the_default_bandwidth_needs_no_replica_to_move() {
        #[derive(clap::Parser)]
        struct Line {
            #[arg(long)]
            to: Option<String>,
            #[command(flatten)]
            replica: ReplicaArguments,
        }
        let parse = |line: &str| <Line as clap::Parser>::try_parse_from(line.split(' '));
        let line = parse("move --to b").unwrap();
        assert_eq!((line.to.as_deref(), line.replica.bandwidth), (Some("b"), 100 << 20));
        assert!(parse("move --to b --bandwidth 1Gi").is_err());
    }
}
