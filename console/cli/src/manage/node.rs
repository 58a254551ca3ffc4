//! Steps for nodes.

use std::net::SocketAddr;
use std::time::{Duration, Instant};

use anyhow::{Context as _, bail, ensure};
use basalt_client::Client;
use basalt_crds::{StorageNode, format_bytes};
use basalt_model::{
    Cores, DiskDriver, DiskHealth, DiskPath, Mutation, Node, NodeName, NodeSpec, Placement, PoolHealth,
    PoolLayout, PoolName, Problem, Reason, RunningTime, Transport,
};
use serde_json::{Value, json};

use super::manifest::{checked, present};
use super::{Request, Step, check_unowned};
use crate::wait::{self, Poll, WaitArguments};

/// Reasons of a disk that only a person can clear.
const REFUSED: [Reason; 4] = [
    Reason::DiskHoldsForeignData,
    Reason::DiskOfAnotherPool,
    Reason::DiskOfAnotherNode,
    Reason::DiskOfAnotherCluster,
];
/// Time after which such a reason ends a wait. The daemon needs a few seconds to notice a disk that was
/// wiped.
pub(super) const REFUSED_FOR: Duration = Duration::from_secs(10);
/// Longest wait for a node to confirm that the last replicas of a pool are deleted.
const CONFIRMATION_MAX: RunningTime = RunningTime(60_000);

/// Change of a node.
#[derive(Debug)]
pub(super) struct Work {
    name: NodeName,
    mutation: Option<Mutation>,
    /// Pools that the change removes.
    removed: Vec<PoolName>,
}

pub(super) async fn plan(client: &Client, request: &Request) -> anyhow::Result<Step> {
    let name: NodeName = request.name.parse()?;
    let node = client.get_node(&name).await?;
    request.check(node.as_ref().map(|node| node.uid.as_ref()))?;
    let before = node.map(|node| node.spec);
    let spec = edited(request, before.as_ref())?;
    let pools = before.iter().flat_map(|before| before.pools.keys());
    let removed: Vec<_> = pools.filter(|pool| !spec.pools.contains_key(*pool)).collect();
    check_empty(client, &name, &removed).await?;
    let (removed, after) = (Vec::from_iter(removed.into_iter().cloned()), document(&spec));
    let mutation =
        (before.as_ref() != Some(&spec)).then(|| Mutation::PutNode { name: name.clone(), uid: None, spec });
    let (before, work) = (before.as_ref().map_or(Value::Null, document), Work { name, mutation, removed });
    Ok(Step { kind: request.kind, name: request.name.clone(), before, after, work: super::Work::Node(work) })
}

/// Returns the specification that a request makes of the present one.
pub(super) fn edited(request: &Request, before: Option<&NodeSpec>) -> anyhow::Result<NodeSpec> {
    let mut spec = before.map_or_else(|| json!({}), document);
    (request.edit)(&mut spec)?;
    ensure!(spec.get("address").is_some(), "spec.address is missing: give the IP address that hosts reach");
    let asked = checked::<StorageNode>(&request.name, &spec)?.effective_spec();
    let spec = basalt_plan::node_spec(&asked)?;
    ensure!(spec.pools.len() == asked.pools.len(), "spec.pools has one name twice: rename a pool");
    for (name, pool) in before.iter().flat_map(|before| &before.pools).filter(|_| !request.allows_removal) {
        let Some(asked) = spec.pools.get(name) else {
            bail!("spec.pools leaves out pool {name}: list it, or give --allow-removal");
        };
        if let Some(disk) = pool.disks.iter().find(|disk| !asked.disks.contains(disk)) {
            bail!(
                "pool {name} leaves out disk {disk}: list it, or give --allow-removal; a blank disk in its \
                 place has the whole pool created anew"
            );
        }
    }
    Ok(spec)
}

pub(super) async fn plan_deletion(
    client: &Client,
    name: &str,
) -> anyhow::Result<Option<(Value, super::Work)>> {
    let name: NodeName = name.parse()?;
    let Some(node) = client.get_node(&name).await? else { return Ok(None) };
    check_unowned(node.uid.as_ref())?;
    check_empty(client, &name, &Vec::from_iter(node.spec.pools.keys())).await?;
    let mutation = Some(Mutation::DeleteNode { name: name.clone(), uid: None });
    let removed = Vec::from_iter(node.spec.pools.keys().cloned());
    let work = Work { name, mutation, removed };
    Ok(Some((document(&node.spec), super::Work::Node(work))))
}

/// Refuses pools that hold data. The control plane does so too, but not in a dry run.
async fn check_empty(client: &Client, node: &NodeName, pools: &[&PoolName]) -> anyhow::Result<()> {
    if pools.is_empty() {
        return Ok(());
    }
    let (volumes, snapshots) = (client.volumes().all().await?.items, client.snapshots().all().await?.items);
    let volumes = volumes
        .iter()
        .filter(|volume| !volume.is_going())
        .flat_map(|volume| volume.placements().map(|placement| ("volume", volume.name.as_str(), placement)));
    let snapshots = snapshots.iter().filter(|snapshot| !snapshot.is_going()).flat_map(|snapshot| {
        snapshot.placements().map(|placement| ("snapshot", snapshot.name.as_str(), placement))
    });
    let is_here = |at: &Placement| at.node == *node && pools.contains(&&at.pool);
    if let Some((kind, name, Placement { pool, .. })) =
        volumes.chain(snapshots).find(|found| is_here(found.2))
    {
        bail!(
            "pool {pool} still holds {kind} {name}: move its data away with `kubectl basalt drain {node} --pool \
             {pool} --wait`, or without --pool for the whole node"
        );
    }
    Ok(())
}

/// Returns a specification as the `spec` of a StorageNode. Listeners on the node's address are written
/// without it, so that they follow a new one.
pub(super) fn document(spec: &NodeSpec) -> Value {
    let listeners = spec.listeners.iter().zip(1..).map(|(listener, number)| {
        let (transport, port) = match listener.transport {
            Transport::Tcp => ("tcp", 4420),
            Transport::Rdma => ("rdma", 4420),
            Transport::Iscsi => ("iscsi", 3260),
        };
        present(json!({
            "name": format!("{transport}-{number}"),
            "transport": transport,
            "bind": Some(listener.bind).filter(|bind| *bind != SocketAddr::new(spec.address, port)),
            "advertise": Some(listener.advertise).filter(|advertise| *advertise != listener.bind),
        }))
    });
    let pools = spec.pools.iter().map(|(name, pool)| {
        present(json!({
            "name": name,
            "disks": pool.disks,
            "driver": match pool.driver {
                DiskDriver::Kernel => "kernel",
                DiskDriver::Vfio => "vfio",
            },
            "layout": match pool.layout {
                PoolLayout::Concatenated => "Concatenated",
                PoolLayout::Striped => "Striped",
            },
            "allocationUnit": format_bytes(pool.allocation_unit.0),
            "labels": pool.labels,
            "overProvisioningPercent": pool.over_provisioning.0,
            "cache": pool.cache.as_ref().map(basalt_plan::cache_resource),
        }))
    });
    json!({
        "address": spec.address,
        "cores": match &spec.cores {
            Cores::Count(count) => json!(count),
            Cores::List(list) => json!(list.iter().map(u32::to_string).collect::<Vec<_>>().join(",")),
        },
        "listeners": listeners.collect::<Vec<_>>(),
        "pools": pools.collect::<Vec<_>>(),
        "unschedulable": spec.unschedulable,
        "unsafeNoIommu": spec.unsafe_no_iommu,
    })
}

impl Work {
    /// Refuses to remove a pool that has the last replica of deleted data. A drain does not move that.
    pub(super) async fn check_trash(&self, client: &Client) -> anyhow::Result<()> {
        if self.removed.is_empty() {
            return Ok(());
        }
        let trash = crate::trash::lost_with(client, &self.name, Some(self.removed.as_slice())).await?;
        let Some(first) = trash.first() else { return Ok(()) };
        let subject = match &self.removed[..] {
            [pool] => format!("{}/{pool}", self.name),
            _ => self.name.to_string(),
        };
        bail!(
            "{subject} holds the trash of {}, which would be lost: restore or purge what `kubectl basalt \
             trash list --lost-with {subject}` lists, or give --discard-trash",
            first.name
        )
    }

    /// Sends the change. If it `waits`, the removal of a pool is repeated until the node has confirmed its
    /// last deletions.
    pub(super) async fn send(
        &self,
        client: &Client,
        waits: bool,
        discards_trash: bool,
    ) -> anyhow::Result<()> {
        match &self.mutation {
            Some(mutation) if !self.removed.is_empty() && waits => {
                let send = async || {
                    // A deletion that this waits for ends in the trash.
                    if !discards_trash {
                        self.check_trash(client).await?;
                    }
                    match client.change_once(mutation).await {
                        Ok(_) => Ok(Poll::Done(())),
                        Err(error) if error.reason() == Some(basalt_client::Reason::Precondition) => {
                            Ok(Poll::Left(error.to_string()))
                        }
                        Err(error) => Err(error.into()),
                    }
                };
                wait::until("its pools are empty", CONFIRMATION_MAX, send).await?;
            }
            Some(mutation) => drop(client.change_once(mutation).await?),
            None => {}
        }
        Ok(())
    }

    pub(super) async fn run(
        &self,
        client: &Client,
        wait: WaitArguments,
        discards_trash: bool,
    ) -> anyhow::Result<()> {
        self.send(client, wait.is_asked(), discards_trash).await?;
        if matches!(self.mutation, Some(Mutation::DeleteNode { .. })) {
            return Ok(());
        }
        let began = Instant::now();
        let poll = async || {
            let node = client.get_node(&self.name).await?.context("it was deleted meanwhile")?;
            match unready(&node) {
                Some((why, true)) if began.elapsed() > REFUSED_FOR => bail!("{why}"),
                left => Ok(left.map_or(Poll::Done(()), |(why, _)| Poll::Left(why))),
            }
        };
        wait.until(&format!("node {} is online", self.name), poll).await
    }
}

/// Returns why a node does not run as specified, and whether that needs a person.
pub(super) fn unready(node: &Node) -> Option<(String, bool)> {
    if !node.liveness.is_live() {
        return Some((
            "its daemon is not connected; see `journalctl -u basalt-node` there".to_owned(),
            false,
        ));
    }
    let mut reasons = Vec::new();
    for (name, pool) in &node.spec.pools {
        let seen = node.observed.pools.get(name);
        for path in &pool.disks {
            let disk = seen.and_then(|seen| seen.disks.get(path));
            let problem = disk.and_then(|disk| disk.problem.as_ref());
            if let Some(problem) = problem.filter(|problem| problem.reason.is_among(&REFUSED)) {
                return Some((of_disk(path, Some(problem)), true));
            }
            if !disk.is_some_and(|disk| matches!(disk.health, DiskHealth::Online | DiskHealth::Suspected)) {
                reasons.push(of_disk(path, problem));
            }
        }
        if !seen.is_some_and(|seen| seen.health == PoolHealth::Online && seen.other_disks().is_none()) {
            let problem = seen.and_then(|seen| seen.problem.as_ref());
            reasons.push(format!("pool {name}: {}", problem.map_or("not online", |it| &it.message)));
        }
    }
    let mut listeners = node.spec.listeners.iter().filter(|listener| listener.transport == Transport::Tcp);
    if let Some(closed) = listeners.find(|listener| !node.observed.endpoints.contains(&listener.advertise)) {
        let why = node.observed.fault().map_or_else(String::new, |problem| format!(": {}", problem.message));
        reasons.push(format!("it does not listen on {}{why}", closed.bind));
    }
    reasons.into_iter().next().map(|why| (why, false))
}

/// Describes a disk that is not online. The daemon begins many messages with the path, which is not repeated.
fn of_disk(path: &DiskPath, problem: Option<&Problem>) -> String {
    let Some(Problem { reason, message }) = problem else { return format!("disk {path}: not online") };
    format!("disk {path}: {reason}: {}", message.strip_prefix(&format!("{path}: ")).unwrap_or(message))
}
