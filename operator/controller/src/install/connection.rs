//! The installer's connection to the control plane, and its view of the cluster's health.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::os::unix::fs::PermissionsExt as _;
use std::time::Duration;

use basalt_client::{Client, ClientError, MemberInfo, MemberRole};
use basalt_crds::storage_cluster::MemberStatus;
use basalt_identity::{CertificateFiles, Credentials, Security};
use basalt_install::{ControlView, CordonView, Detail, Problems, ReplicatedVolume, endpoints};
use basalt_model::{
    Cordon, CordonPhase, DiskHealth, Lifecycle, MemberId, Need, Node, NodeName, PoolHealth, ReplicaState,
    Snapshot, Volume, VolumeState,
};
use k8s_openapi::api::core::v1::Secret;
use tempfile::TempDir;
use tokio::sync::watch;

use super::InstallError;
use super::certificates::{FILES, files};

/// Maximum number of log entries that a healthy member is behind.
const LAG_MAX: u64 = 64;
/// Maximum number of polls of a member that seems inactive. Raft clears `recent_active` at each check of the
/// quorum, until the next heartbeat is answered.
const POLLS_MAX: usize = 3;
const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// Source of the operator's client.
pub(super) struct Connection {
    clients: watch::Sender<Option<Client>>,
    /// Folder of the operator's certificate.
    folder: TempDir,
    /// Addresses and version of the Secret from which the client was made.
    made_from: (String, Option<String>),
}

impl Connection {
    pub(super) fn new(clients: watch::Sender<Option<Client>>) -> Result<Self, InstallError> {
        let folder = tempfile::Builder::new().permissions(fs::Permissions::from_mode(0o700)).tempdir();
        let folder = folder.map_err(|error| InstallError::File(std::env::temp_dir(), error))?;
        Ok(Self { clients, folder, made_from: Default::default() })
    }

    /// Makes a new client if the members or the certificate have changed.
    pub(super) fn update(&mut self, members: &[MemberStatus], secret: &Secret) -> Result<(), InstallError> {
        let source = (endpoints(members), secret.metadata.resource_version.clone());
        if members.is_empty() || source == self.made_from {
            return Ok(());
        }
        let paths = FILES.map(|name| self.folder.path().join(name));
        for (path, text) in paths.iter().zip(files(secret)) {
            fs::write(path, text).map_err(|error| InstallError::File(path.clone(), error))?;
        }
        let [ca, certificate, key] = paths;
        let security = Security::Tls(Credentials::load(&CertificateFiles { ca, certificate, key })?);
        self.clients.send_replace(Some(crate::grpc::client(
            source.0.split(',').map(str::to_owned).collect(),
            security,
        )?));
        self.made_from = source;
        Ok(())
    }

    pub(super) fn client(&self) -> Result<Client, ClientError> {
        self.clients.borrow().clone().ok_or(ClientError::NoEndpoints)
    }

    /// Returns the state of the control plane, or the reason why it is not known.
    pub(super) async fn view(&self, detail: Detail) -> Result<ControlView, String> {
        let view = match self.client() {
            Ok(client) => view(&client, detail).await.map_err(|error| error.to_string())?,
            Err(_) => None,
        };
        view.ok_or_else(|| "it is being created".to_owned())
    }

    /// Returns [`ControlView::released`] alone.
    pub(super) async fn released(&self) -> Result<BTreeSet<String>, ClientError> {
        let client = self.client()?;
        let (members, nodes) = (client.list_members().await?.members, client.nodes().all().await?.items);
        Ok(released(&client.cordons().await?, &members, &nodes))
    }
}

async fn view(client: &Client, detail: Detail) -> Result<Option<ControlView>, ClientError> {
    let status = client.cluster_status().await?;
    let Some(id) = status.cluster else { return Ok(None) };
    // Read before the members: an id that is known as used, and is not among them, counts as removed.
    let Some(highest_member) = client.list_members().await?.highest_id else { return Ok(None) };
    let mut group = client.list_members().await?;
    for _ in 1..POLLS_MAX {
        if !group.members.iter().all(is_healthy) {
            tokio::time::sleep(POLL_INTERVAL).await;
            group = client.list_members().await?;
        }
    }
    let mut nodes = client.nodes().all().await?.items;
    let names = nodes.iter().map(|node| node.name.to_string()).collect();
    // Read before the volumes and snapshots: a cordoned node gets no replica that their lists could miss.
    let cordons = client.cordons().await?;
    let released = released(&cordons, &group.members, &nodes);
    let machines = super::nodes::view(highest_member, &nodes);
    nodes.retain(|node| !node.abandoned);
    // The control plane checks only its members before it raises the level, and would lock an older daemon
    // out.
    let daemons_follow =
        nodes.iter().all(|node| node.observed.version.is_empty() || node.observed.version == status.version);
    let supported = group.members.iter().map(|member| member.supports).min().filter(|_| daemons_follow);
    let number = |id: MemberId| id.get().cast_signed();
    let volumes = if detail >= Detail::Volumes { client.volumes().all().await?.items } else { Vec::new() };
    let snapshots =
        if detail >= Detail::Snapshots { client.snapshots().all().await?.items } else { Vec::new() };
    let is_mirrored = |volume: &&Volume| volume.spec.replicas > 1 && volume.lifecycle == Lifecycle::Active;
    Ok(Some(ControlView {
        id: id.to_string(),
        level: status.level.0,
        supported_level: supported.unwrap_or(status.level).0,
        leader: group.leader.map(number),
        members: group.members.iter().map(|member| (number(member.id), is_healthy(member))).collect(),
        nodes: names,
        released,
        cordons: cordons.iter().map(|(node, cordon)| (node.to_string(), cordon_view(cordon))).collect(),
        peers: peers(&volumes, &snapshots),
        lagging: lagging(&volumes),
        guests: guests(&nodes, &volumes),
        machines,
        problems: problems(&nodes, &volumes),
        replicated: volumes.iter().filter(is_mirrored).map(|volume| replicated(volume, &nodes)).collect(),
    }))
}

fn cordon_view(cordon: &Cordon) -> CordonView {
    CordonView {
        obstacle: (!cordon.may_stop()).then(|| cordon.summary().message),
        is_returning: cordon.phase == CordonPhase::Returning,
    }
}

/// Returns [`ControlView::peers`].
fn peers(volumes: &[Volume], snapshots: &[Snapshot]) -> BTreeMap<String, BTreeSet<String>> {
    let of_volumes = volumes.iter().map(|it| Vec::from_iter(it.placements().map(|at| at.node.as_str())));
    let of_snapshots = snapshots.iter().map(|it| Vec::from_iter(it.placements().map(|at| at.node.as_str())));
    let mut peers = BTreeMap::<&str, BTreeSet<&str>>::new();
    for nodes in of_volumes.chain(of_snapshots) {
        for node in nodes.iter().copied() {
            peers.entry(node).or_default().extend(nodes.iter().copied().filter(|other| *other != node));
        }
    }
    let owned =
        |others: BTreeSet<&str>| -> BTreeSet<String> { others.into_iter().map(str::to_owned).collect() };
    peers.into_iter().map(|(node, others)| (node.to_owned(), owned(others))).collect()
}

/// Returns [`ControlView::lagging`].
fn lagging(volumes: &[Volume]) -> BTreeSet<String> {
    let replicas = volumes.iter().filter(|it| it.is_mirrored()).flat_map(|it| it.replica_views());
    replicas.filter(|view| !view.state.is_usable()).map(|view| view.placement.node.to_string()).collect()
}

/// Returns the volumes with vfio-user guests, by the running node of their socket.
fn guests(nodes: &[Node], volumes: &[Volume]) -> BTreeMap<String, String> {
    let bound = Vec::from_iter(volumes.iter().filter(|volume| volume.bound_guests().next().is_some()));
    nodes
        .iter()
        .filter_map(|node| Some((node.name.to_string(), node.name_bound_guests(bound.iter().copied())?)))
        .collect()
}

/// Returns the running machines that count as down. One that is down already has its effect on members and
/// replicas.
fn released(
    cordons: &BTreeMap<NodeName, Cordon>,
    members: &[MemberInfo],
    nodes: &[Node],
) -> BTreeSet<String> {
    let running = cordons.iter().filter(|(name, cordon)| {
        let mut members = members.iter().filter(|member| cordon.members.contains(&member.id));
        let is_live = nodes.iter().any(|node| node.name == **name && node.liveness.is_live());
        cordon.counts_as_down() && (is_live || members.any(is_healthy))
    });
    running.map(|(name, _)| name.to_string()).collect()
}

fn is_healthy(member: &MemberInfo) -> bool {
    let follows = member.active == Some(true) && member.lag.is_some_and(|lag| lag <= LAG_MAX);
    member.role == MemberRole::Leader || (member.role == MemberRole::Voter && follows)
}

fn replicated(volume: &Volume, nodes: &[Node]) -> ReplicatedVolume {
    let target = volume.placement.node.to_string();
    let takeover = (!volume.state.is_served()).then(|| format!("the takeover by {target}"));
    let set_change = volume.replica_views().find_map(|view| {
        let node = &view.placement.node;
        match (view.state, view.message) {
            (ReplicaState::Unknown | ReplicaState::Faulted, _) | (ReplicaState::Online, None) => None,
            (_, Some(failure)) => Some(format!("the replica on {node} ({failure})")),
            (ReplicaState::Leaving, None) => Some(format!("the removal of the replica on {node}")),
            (_, None) => Some(format!("the rebuild on {node} ({}%)", view.rebuild_percent.unwrap_or(0))),
        }
    });
    let usable = volume.replica_views().filter(|view| view.state.is_usable());
    let in_sync: BTreeSet<_> = usable.map(|view| view.placement.node.to_string()).collect();
    let is_needed =
        |node: &&String| !volume.replicas().suffices(Need::Serve, |at| at.node.as_str() != node.as_str());
    ReplicatedVolume {
        name: volume.name.to_string(),
        target,
        needed: in_sync.iter().filter(is_needed).cloned().collect(),
        in_sync,
        in_progress: takeover.or(set_change),
        stuck: stuck_rebuild(volume, nodes),
    }
}

/// Returns the reason why a replica that is in service is not rebuilt. One without room is out of service,
/// and so among the problems.
fn stuck_rebuild(volume: &Volume, nodes: &[Node]) -> Option<String> {
    volume.replica_views().find_map(|view| {
        let (node, pool) = (&view.placement.node, &view.placement.pool);
        match view.state {
            ReplicaState::Rebuilding => view.message.map(|failure| format!("on {node}, {failure}")),
            // The failure of a queued replica is the old one that dropped it.
            ReplicaState::OutOfSync => {
                let health = nodes.iter().find(|known| known.name == *node)?.pool(pool)?.health;
                (health != PoolHealth::Online).then(|| format!("pool {pool} of {node} is not online"))
            }
            _ => None,
        }
    })
}

fn problems(nodes: &[Node], volumes: &[Volume]) -> Problems {
    let mut problems = Problems::new();
    for Node { name, liveness, observed, .. } in nodes {
        if !liveness.is_live() {
            problems.insert(format!("node/{name}"), "its daemon is not connected".to_owned());
        }
        problems.extend(
            observed.problems.iter().map(|it| (format!("node/{name}/{}", it.reason), it.message.clone())),
        );
        for (pool, report) in &observed.pools {
            if report.health != PoolHealth::Online {
                let words = report.problem.as_ref().map_or("it is not online", |problem| &problem.message);
                problems.insert(format!("pool/{name}/{pool}"), words.to_owned());
            }
            let failing = report.disks.iter().filter(|(_, disk)| disk.health != DiskHealth::Online);
            problems.extend(
                failing
                    .map(|(path, disk)| (format!("disk/{name}{path}"), format!("it is {:?}", disk.health))),
            );
        }
    }
    for volume in volumes {
        if let VolumeState::Unavailable { message, .. } | VolumeState::Faulted { message, .. } = &volume.state
        {
            problems.insert(format!("volume/{}", volume.name), message.clone());
        }
        for view in volume.replica_views().filter(|_| volume.is_mirrored()) {
            if let (ReplicaState::Unknown | ReplicaState::Faulted, Some(message)) = (view.state, view.message)
            {
                problems
                    .insert(format!("replica/{}/{}", volume.name, view.placement.node), message.to_owned());
            }
        }
    }
    problems
}
