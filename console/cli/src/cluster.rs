//! Commands that show the cluster, its nodes and volumes, and that unbind, rename or abandon a node.

use anyhow::{Context, bail};
use basalt_client::{Client, ClusterStatus, MemberInfo};
use basalt_model::{
    CommittedSpace, Drain, Mutation, Node, NodeName, Placement, PoolHealth, PoolObserved, Snapshot, Volume,
    VolumeName, VolumeState,
};
use basalt_problems::{Finding, Records, read_operations, some_of};
pub(crate) use basalt_problems::{node_phase, phase, read_members as members};
use futures::future::try_join;
use serde_json::json;

use crate::claims::{self, Claims};
use crate::document;
use crate::output::{Format, NotFound, bytes, counted, print_json, print_line, print_table, table};
use crate::pending::Pending;
use crate::settings::Settings;
use crate::space::Space;
use crate::volume_table::{ListArguments, VolumeTable};

/// Advice after disks with replicas were declared lost. It must not suggest deleting volumes that have other
/// replicas.
const REPLACED: &str = "its replicas are replaced on other nodes, and deletions do not wait for it any more; `kubectl basalt status` \
                        lists the volumes that have no other copy";

/// State of the cluster, as `status` shows it.
pub(crate) struct Summary {
    pub(crate) status: ClusterStatus,
    pub(crate) members: Vec<MemberInfo>,
    pub(crate) nodes: Vec<Node>,
    pub(crate) volumes: Vec<Volume>,
    pub(crate) snapshots: Vec<Snapshot>,
    /// Measurements of space; read only if a pool is nearly full.
    pub(crate) space: Vec<basalt_model::SpaceUse>,
    /// Findings of cordons, the rebalance and keys.
    pub(crate) operations: Vec<Finding>,
}

/// Reads the state of the cluster.
pub(crate) async fn summary(client: &Client) -> anyhow::Result<Summary> {
    let status = client.cluster_status().await?;
    let nodes = client.nodes().all().await?.items;
    let (volumes, snapshots) = try_join(client.volumes().all(), client.snapshots().all()).await?;
    let (volumes, snapshots) = (volumes.items, snapshots.items);
    let members = members(client).await?;
    let operations = read_operations(client, crate::rebalance::summary).await?;
    let space = crate::space::if_short(client, &nodes).await?;
    Ok(Summary { status, members, nodes, volumes, snapshots, space, operations })
}

impl Summary {
    pub(crate) fn records(&self) -> Records<'_> {
        let Self { status, members, nodes, volumes, snapshots, operations, .. } = self;
        Records { cluster: status.cluster, members, nodes, volumes, snapshots, operations }
    }

    /// Returns the output of `status` for programs.
    pub(crate) fn document(&self) -> serde_json::Value {
        let Self { status, nodes, .. } = self;
        let problems: Vec<_> = self.records().findings().iter().map(Finding::line).collect();
        let [live, volumes, online, released] = self.counts();
        json!({
            "cluster": { "id": status.cluster, "name": status.name, "incarnation": status.incarnation,
                "featureLevel": status.level, "version": status.version },
            "leader": status.leader, "term": status.term, "revision": status.revision,
            "members": status.members,
            "nodes": { "total": nodes.len(), "online": live },
            "volumes": { "total": volumes, "online": online, "putAside": released },
            "snapshots": { "total": status.snapshots },
            "problems": problems,
        })
    }

    /// Returns the numbers of live nodes, and of volumes that are not released, served and released.
    pub(crate) fn counts(&self) -> [usize; 4] {
        let released = self.volumes.iter().filter(|volume| volume.state == VolumeState::Released).count();
        let live = self.nodes.iter().filter(|node| node.liveness.is_live()).count();
        let online = self.volumes.iter().filter(|volume| volume.state.is_served()).count();
        [live, self.volumes.len() - released, online, released]
    }
}

/// Prints nodes and their pools.
pub(crate) async fn nodes(client: &Client, name: Option<String>, format: Format) -> anyhow::Result<()> {
    let name = crate::listing::name(name, async |name| client.get_node(&name).await).await?;
    let nodes = match name {
        Some(name) => {
            let name: NodeName = name.parse()?;
            let node = client.get_node(&name).await?;
            vec![node.with_context(|| NotFound(format!("there is no node {name}")))?]
        }
        None => client.nodes().all().await?.items,
    };
    let volumes = client.volumes().all().await?.items;
    let snapshots = client.snapshots().all().await?.items;
    if format == Format::Json {
        let nodes = nodes.iter().map(|node| document::node(node, &volumes, &snapshots)).collect::<Vec<_>>();
        return print_json(&json!({ "nodes": nodes }));
    }
    let mut shown = table([
        "name",
        "status",
        "pool",
        "health",
        "capacity",
        "used",
        "committed",
        "provisioned",
        "volumes",
        "endpoint",
        "version",
    ]);
    for node in &nodes {
        let endpoint = node.observed.endpoints.first().map(ToString::to_string).unwrap_or_default();
        if node.spec.pools.is_empty() {
            let (name, version) = (node.name.as_str(), &node.observed.version);
            shown.add_row([name, node_phase(node), "", "", "", "", "", "", "0", &endpoint, version]);
        }
        for pool in node.spec.pools.keys() {
            let placement = Placement { node: node.name.clone(), pool: pool.clone() };
            let here = volumes
                .iter()
                .filter(|volume| volume.placements().any(|at| *at == placement))
                .collect::<Vec<_>>();
            let mut claim = CommittedSpace::default();
            here.iter().for_each(|volume| claim.add(volume.claim()));
            let kept = snapshots.iter().filter(|snapshot| snapshot.placements().any(|at| *at == placement));
            kept.for_each(|snapshot| claim.add(snapshot.claim()));
            let observed = node.observed.pools.get(pool);
            let is_drained = node.is_drained(pool) || node.drains.contains(&Drain::Targets);
            shown.add_row([
                node.name.to_string(),
                format!("{}{}", node_phase(node), if is_drained { ",Drain" } else { "" }),
                pool.to_string(),
                observed.map_or("Unknown", displayed_health).to_owned(),
                observed.map_or_else(String::new, |pool| bytes(pool.capacity.0)),
                observed.map_or_else(String::new, |pool| bytes(pool.used.0)),
                bytes(claim.guaranteed.0),
                bytes(claim.total().0),
                here.len().to_string(),
                endpoint.clone(),
                node.observed.version.clone(),
            ]);
        }
    }
    print_table(&shown, "there are no nodes");
    crate::cache::print(&nodes);
    Ok(())
}

/// Prints volumes with their space and placement.
pub(crate) async fn volumes(
    client: &Client,
    settings: &Settings,
    name: Option<String>,
    asked: ListArguments,
    format: Format,
) -> anyhow::Result<()> {
    let name = crate::listing::name(name, async |name| client.get_volume(&name).await).await?;
    let (mut pending, mut snapshots) = (Pending::default(), Vec::new());
    let (mut volumes, claims) = match name {
        Some(namespace) if claims::is_namespace(&namespace) => {
            let mut volumes = client.volumes().all().await?.items;
            let claims = Claims::read(&settings.kubernetes().await?).await?.with_replaced(&volumes);
            volumes.retain(|volume| claims.title(volume).starts_with(&namespace));
            (volumes, claims)
        }
        Some(name) => {
            let (name, claims) = claims::resolve_with_claim(settings, &name).await?;
            match volume_or_show_object(client, settings, &name, format).await? {
                Some(volume) => (vec![volume], claims),
                None => return Ok(()),
            }
        }
        None => {
            snapshots = client.snapshots().all().await?.items;
            let volumes = client.volumes().all().await?.items;
            let records = Records { volumes: &volumes, ..Records::default() };
            pending = Pending::read(client, settings, "Volume", records).await?;
            let claims = Claims::if_known(settings).await.with_replaced(&volumes);
            (volumes, claims)
        }
    };
    let ids = volumes.iter().map(|it| it.id).chain(snapshots.iter().map(|it| it.id));
    let space = Space::read(client, ids).await?;
    let shown = VolumeTable { claims: &claims, space: &space, asked };
    shown.sort(&mut volumes);
    let orphans = space.orphans(&volumes, &snapshots);
    if format == Format::Json {
        let volumes = volumes.iter().map(|it| space.add_to(claims.document(it), it.id)).collect::<Vec<_>>();
        return print_json(&pending.add_to(orphans.add_to(json!({ "volumes": volumes }))));
    }
    print_table(&shown.of(&volumes), &pending.none("volumes"));
    orphans.print_below();
    pending.print_below();
    Ok(())
}

/// The phase of a snapshot as its custom resource names it.
pub(crate) fn snapshot_phase(state: &VolumeState) -> &'static str {
    match state {
        VolumeState::Online => "Ready",
        other => phase(other),
    }
}

/// Space that a snapshot uses on disk, as its node last reported it.
pub(crate) fn snapshot_used(snapshot: &Snapshot) -> Option<u64> {
    Some(snapshot.observed.as_ref()?.allocated?.0)
}

/// Returns the volume of this name, or nothing after it has printed a standby or a pending Volume.
pub(crate) async fn volume_or_show_object(
    client: &Client,
    settings: &Settings,
    name: &str,
    format: Format,
) -> anyhow::Result<Option<Volume>> {
    let found = client.get_volume(&name.parse()?).await?;
    if found.is_some() || Pending::show(client, settings, "Volume", name, format).await? {
        return Ok(found);
    }
    volume(client, name).await.map(Some)
}

/// The volume of this name.
pub(crate) async fn volume(client: &Client, name: &str) -> anyhow::Result<Volume> {
    let name: VolumeName = name.parse()?;
    if let Some(volume) = client.get_volume(&name).await? {
        return Ok(volume);
    }
    let volumes = client.volumes().all().await?.items;
    let released = volumes.iter().find(|volume| volume.name == name && volume.state == VolumeState::Released);
    let message = match released {
        Some(released) => format!(
            "volume {name} is released and is not served; a Volume object with spec.volumeId: {} serves it again",
            released.id
        ),
        None => format!("there is no volume {name} in the control plane; `kubectl basalt volumes` lists all"),
    };
    Err(NotFound(message).into())
}

/// Unbinds a node from its daemon, so that the next daemon to connect becomes this node.
pub(crate) async fn unbind_node(client: &Client, name: &str, format: Format) -> anyhow::Result<()> {
    let name: NodeName = name.parse()?;
    let Some(node) = client.get_node(&name).await? else { bail!("there is no node {name}") };
    if node.liveness.is_live() {
        bail!("the daemon of node {name} is connected; stop it first");
    }
    let revision = client.change_once(&Mutation::UnbindNode { name: name.clone() }).await?.revision;
    match format {
        Format::Json => print_json(&json!({ "revision": revision })),
        Format::Table => {
            print_line(&format!("the next daemon that connects as {name} becomes this node"));
            Ok(())
        }
    }
}

/// Gives the pools of a node, with all their data, to the node that has their disks now.
pub(crate) async fn rename_node(client: &Client, old: &str, new: &str, format: Format) -> anyhow::Result<()> {
    let rename = Mutation::RenameNode { from: old.parse()?, to: new.parse()? };
    let revision = client.change_once(&rename).await?.revision;
    match format {
        Format::Json => print_json(&json!({ "revision": revision })),
        Format::Table => {
            print_line(&format!(
                "the pools and volumes of node {old} belong to node {new} now; delete the StorageNode {old}"
            ));
            Ok(())
        }
    }
}

/// Declares a node's disks permanently lost.
pub(crate) async fn abandon_node(
    client: &Client,
    name: &str,
    disks_are_lost: bool,
    format: Format,
) -> anyhow::Result<()> {
    let name: NodeName = name.parse()?;
    let Some(node) = client.get_node(&name).await? else { bail!("there is no node {name}") };
    let volumes = client.volumes().all().await?.items;
    let (deleting, others): (Vec<_>, Vec<_>) = volumes
        .iter()
        .filter(|volume| volume.placements().any(|at| at.node == node.name))
        .partition(|volume| volume.state == VolumeState::Deleting);
    if !disks_are_lost {
        bail!(
            "node {name} holds {}, of which {} being deleted would be forgotten, and so would every one that is deleted later: use \
             --disks-are-lost if its disks are permanently lost{}",
            counted(deleting.len() + others.len(), "volume"),
            deleting.len(),
            only_copies(&volumes, &client.snapshots().all().await?.items, |at| at.node == name)
        );
    }
    let revision = client.change_once(&Mutation::AbandonNode { name: name.clone() }).await?.revision;
    match format {
        Format::Json => print_json(&json!({ "revision": revision, "volumesLeft": others.len() })),
        Format::Table if others.is_empty() => {
            print_line(&format!("node {name} holds nothing any more; delete its StorageNode"));
            Ok(())
        }
        Format::Table if others.iter().any(|volume| volume.is_replicated()) => {
            print_line(&format!("node {name}: {REPLACED}"));
            Ok(())
        }
        Format::Table => {
            print_line(&format!(
                "deletions do not wait for node {name} any more; left on it: {}; delete what is left and then its StorageNode",
                counted(others.len(), "volume")
            ));
            Ok(())
        }
    }
}

/// Declares the disks of one pool permanently lost.
pub(crate) async fn abandon_pool(
    client: &Client,
    node: &str,
    pool: &str,
    disks_are_lost: bool,
    format: Format,
) -> anyhow::Result<()> {
    let place = Placement { node: node.parse()?, pool: pool.parse()? };
    let (volumes, snapshots) = (client.volumes().all().await?.items, client.snapshots().all().await?.items);
    let warning = only_copies(&volumes, &snapshots, |at| *at == place);
    let volumes = volumes.iter().filter(|volume| volume.placements().any(|at| *at == place));
    let has_replicas = volumes.clone().any(Volume::is_replicated);
    let volumes = volumes.map(Volume::is_going);
    let snapshots = snapshots
        .iter()
        .filter(|snapshot| snapshot.placements().any(|at| *at == place))
        .map(Snapshot::is_going);
    let (deleting, left): (Vec<_>, Vec<_>) = volumes.chain(snapshots).partition(|deleting| *deleting);
    if !disks_are_lost {
        bail!(
            "pool {pool} of node {node} holds {} volumes and snapshots, of which {} being deleted would be forgotten, and so would every one that \
             is deleted later: use --disks-are-lost if its disks are permanently lost{warning}",
            deleting.len() + left.len(),
            deleting.len()
        );
    }
    let lost = Mutation::AbandonPool { node: place.node, pool: place.pool };
    let revision = client.change_once(&lost).await?.revision;
    match format {
        Format::Json => print_json(&json!({ "revision": revision, "left": left.len() })),
        Format::Table if left.is_empty() => {
            print_line(&format!(
                "pool {pool} of node {node} holds nothing any more; take it out of spec.pools of the StorageNode"
            ));
            Ok(())
        }
        Format::Table if has_replicas => {
            print_line(&format!("pool {pool} of node {node}: {REPLACED}"));
            Ok(())
        }
        Format::Table => {
            print_line(&format!(
                "deletions do not wait for pool {pool} of node {node} any more; left on it: {}; delete what is left, then take the pool \
                 out of spec.pools of the StorageNode",
                left.len()
            ));
            Ok(())
        }
    }
}

/// Returns a sentence about the data that is lost with these pools; empty if there is none.
fn only_copies(volumes: &[Volume], snapshots: &[Snapshot], is_here: impl Fn(&Placement) -> bool) -> String {
    let names = Records { volumes, snapshots, ..Records::default() }.only_copies(is_here);
    if names.is_empty() {
        String::new()
    } else {
        format!(". It has the only current copy of {}", some_of(names))
    }
}

/// Address at which hosts reach a volume.
pub(crate) fn address(volume: &Volume) -> Option<String> {
    let paths = &volume.observed.as_ref()?.paths;
    let optimized = paths.iter().find(|path| path.ana == basalt_model::AnaState::Optimized);
    optimized.or(paths.first()).map(|path| path.address.to_string())
}

/// Space that a volume uses in its pool, as its node last reported it.
pub(crate) fn used(volume: &Volume) -> Option<u64> {
    Some(volume.observed.as_ref()?.allocated?.0)
}

/// Health of a pool for the table. An online pool with a problem shows as degraded; `status` prints the
/// problem.
fn displayed_health(pool: &PoolObserved) -> &'static str {
    match (pool.health, &pool.problem) {
        (PoolHealth::Online, Some(_)) => "Degraded",
        (health, _) => pool_health(health),
    }
}

pub(crate) fn pool_health(health: PoolHealth) -> &'static str {
    match health {
        PoolHealth::Pending => "Pending",
        PoolHealth::Online => "Online",
        PoolHealth::ReadOnly => "ReadOnly",
        PoolHealth::Faulted => "Faulted",
    }
}
