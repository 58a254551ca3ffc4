//! Commands on one volume: show its paths and replicas, move its target, scrub it, or recover it from a stale
//! replica.

use anyhow::{bail, ensure};
use basalt_client::Client;
use basalt_crds::share;
use basalt_crds::vhost::SocketStatus;
use basalt_model::{AnaState, Mutation, NodeName, PathObserved, ReplicaView, RunningTime, Volume};
use kube::api::{Api, ListParams};

use crate::claims::{self, Claims};
use crate::kubernetes::Kubernetes;
use crate::output::{Format, bytes, print_json, print_line, print_verbatim};
use crate::replica_move::{ReplicaArguments, check_holder};
use crate::settings::Settings;
use crate::space::Space;
use crate::volume_table::ListArguments;
use crate::wait::{self, Poll, WaitArguments};
use crate::{access, cluster, document, integrity};

/// Longest wait for a new target without `--timeout`.
const TAKEOVER_TIMEOUT: RunningTime = RunningTime(60_000);

// Flags of a command that always waits for a new target.
#[derive(Debug, clap::Args)]
pub(crate) struct TakeoverArguments {
    /// Wait until the new target serves, as this command always does
    #[arg(long, requires = "name")]
    wait: bool,
    /// Longest wait; the change stays in force after it [default: 60s; 1h for the move of a replica]
    #[arg(long, value_name = "TIME")]
    timeout: Option<RunningTime>,
}

#[derive(Debug, clap::Subcommand)]
pub(crate) enum VolumeCommand {
    /// List the volumes
    List {
        /// Only this volume, the volume of NAMESPACE/CLAIM, or those of NAMESPACE/
        name: Option<String>,
        #[command(flatten)]
        listing: ListArguments,
    },
    /// Show the paths, replicas, limits and integrity of a volume
    Show {
        /// The volume, or its claim as NAMESPACE/CLAIM
        name: Option<String>,
    },
    /// List the hosts of a volume, give one a key, or take its access away
    Hosts(access::HostsArguments),
    /// Move the target to another in-sync replica, or with --from a replica to another node, and wait
    Move {
        /// The volume, or its claim as NAMESPACE/CLAIM
        name: Option<String>,
        /// Node that gets the target or the replica [default for the target: the control plane chooses]
        #[arg(long, value_name = "NODE", requires = "name")]
        to: Option<NodeName>,
        #[command(flatten)]
        replica: ReplicaArguments,
        #[command(flatten)]
        takeover: TakeoverArguments,
    },
    /// Verify all data of a volume and its snapshots, and repair it from other replicas
    #[command(mut_arg("wait", |wait| wait.requires("name").help("Wait for the end; fail if damage is left")))]
    Scrub {
        /// The volume, or its claim as NAMESPACE/CLAIM
        name: Option<String>,
        #[command(flatten)]
        wait: WaitArguments,
    },
    /// List the replicas of a volume whose in-sync replicas are lost or unverified, or recover from one of
    /// them
    Recover {
        /// The volume, or its claim as NAMESPACE/CLAIM
        name: Option<String>,
        /// Node of the replica to keep; all others are rebuilt from it
        #[arg(long, value_name = "NODE", requires = "name")]
        from: Option<NodeName>,
        /// Confirms the loss of the writes that this replica lacks
        #[arg(long, requires = "from")]
        accept_loss: bool,
        #[command(flatten)]
        takeover: TakeoverArguments,
    },
}

/// Carries out one of the commands.
pub(crate) async fn run(
    client: &Client,
    settings: &Settings,
    command: VolumeCommand,
    listing: ListArguments,
    format: Format,
) -> anyhow::Result<()> {
    // A subcommand without a name is taken as the name of a volume, so a volume may be called "show".
    let list = |name: &str| cluster::volumes(client, settings, Some(name.to_owned()), listing, format);
    let resolve = async |name: String| claims::resolve_with_claim(settings, &name).await;
    match command {
        VolumeCommand::List { name, listing: own } => {
            let name = name.unwrap_or_else(|| "list".to_owned());
            cluster::volumes(client, settings, Some(name), own.or(listing), format).await
        }
        VolumeCommand::Show { name: None } => list("show").await,
        VolumeCommand::Move { name: None, .. } => list("move").await,
        VolumeCommand::Scrub { name: None, .. } => list("scrub").await,
        VolumeCommand::Recover { name: None, .. } => list("recover").await,
        VolumeCommand::Hosts(mut asked) => match asked.name.take() {
            Some(name) => access::run(client, settings, &resolve(name).await?.0, asked, format).await,
            None => list("hosts").await,
        },
        VolumeCommand::Show { name: Some(name) } => {
            let (name, claims) = resolve(name).await?;
            let volume = cluster::volume_or_show_object(client, settings, &name, format).await?;
            let Some(volume) = volume else { return Ok(()) };
            let share = if claims.of(&volume).is_some() { read_share(settings, &name).await } else { None };
            show(client, &volume, &claims, share.as_ref(), format).await
        }
        VolumeCommand::Move { name: Some(name), to, replica, takeover } => {
            let (name, claims) = resolve(name).await?;
            begin_move(client, &name, to.as_ref(), &replica, takeover.timeout).await?;
            let volume = served(client, &name, takeover.timeout).await?;
            show(client, &volume, &claims, None, format).await?;
            let (target, wanted) = (&volume.placement.node, to.filter(|_| replica.from.is_none()));
            ensure!(wanted.is_none_or(|to| to == *target), "the target has moved on to node {target}");
            Ok(())
        }
        VolumeCommand::Scrub { name: Some(name), wait } => {
            let (name, claims) = resolve(name).await?;
            let volume = integrity::scrub(client, &name, wait).await?;
            show(client, &volume, &claims, None, format).await?;
            if wait.is_asked() { integrity::check(&volume) } else { Ok(()) }
        }
        VolumeCommand::Recover { name: Some(name), from: Some(node), accept_loss: true, takeover } => {
            let (name, claims) = resolve(name).await?;
            client.change_once(&Mutation::AcceptLoss { name: name.parse()?, node }).await?;
            show(client, &served(client, &name, takeover.timeout).await?, &claims, None, format).await
        }
        VolumeCommand::Recover { name: Some(name), .. } => {
            let (name, claims) = resolve(name).await?;
            let volume = cluster::volume(client, &name).await?;
            ensure!(!volume.state.is_served(), "volume {name} is served, and needs no recovery");
            ensure!(
                volume.is_mirrored(),
                "volume {name} has no other replica: bring its node back, or restore a backup"
            );
            show(client, &volume, &claims, None, format).await?;
            bail!("nothing was changed. {}", advice(&volume))
        }
    }
}

/// Moves a replica, or names a new target. Either way, a target may have yet to take over.
async fn begin_move(
    client: &Client,
    name: &str,
    to: Option<&NodeName>,
    replica: &ReplicaArguments,
    timeout: Option<RunningTime>,
) -> anyhow::Result<()> {
    if let Some(to) = to {
        let volume = cluster::volume(client, name).await?;
        if let Some(from) = &replica.from {
            return replica.run(client, &volume, (from, to), timeout).await;
        }
        check_holder(&volume, to)?;
    }
    client.change_once(&Mutation::MoveTarget { name: name.parse()?, to: to.cloned() }).await?;
    Ok(())
}

/// Recommends the online replica that lacks the fewest writes.
fn advice(volume: &Volume) -> String {
    let in_service = volume.replica_views().filter(|copy| copy.is_online);
    let best = in_service.max_by_key(|copy| (copy.in_sync, copy.in_sync_until, copy.is_target));
    match best {
        Some(copy) => format!(
            "Of the online replicas, the one on node {0} lacks the fewest writes; to accept their loss, add --from {0} --accept-loss",
            copy.placement.node
        ),
        None => "No replica is online: bring a node back first".to_owned(),
    }
}

/// Returns the volume once its target serves.
async fn served(client: &Client, name: &str, timeout: Option<RunningTime>) -> anyhow::Result<Volume> {
    let poll = async || {
        let volume = cluster::volume(client, name).await?;
        Ok(if volume.state.is_served() { Poll::Done(volume) } else { Poll::Left(draw(&volume)) })
    };
    wait::until("a target serves", timeout.unwrap_or(TAKEOVER_TIMEOUT), poll).await
}

async fn show(
    client: &Client,
    volume: &Volume,
    claims: &Claims,
    share: Option<&share::State>,
    format: Format,
) -> anyhow::Result<()> {
    let space = Space::read(client, [volume.id]).await?;
    if format == Format::Json {
        let mut document = space.add_to(claims.document(volume), volume.id);
        if let Some(state) = share {
            document["share"] = document::share(state);
        }
        return print_json(&document);
    }
    if let Some(claim) = claims.of(volume) {
        print_line(&format!("claim {claim}"));
    }
    print_verbatim(&draw(volume));
    let rows = space.rows(volume.id);
    if !rows.is_empty() {
        print_line("\nspace");
        branches(&rows).for_each(|line| print_line(&line));
    }
    if let Some(state) = share {
        print_line(&draw_share(state));
    }
    Ok(())
}

/// Reads the share of a volume, if it has one. It lists by name, because users need no right to get Volumes.
async fn read_share(settings: &Settings, name: &str) -> Option<share::State> {
    let read = async |kubernetes: &Kubernetes| {
        let api = Api::<basalt_crds::Volume>::all(kubernetes.client.clone());
        let parameters = ListParams::default().fields(&format!("metadata.name={name}"));
        let listed = kubernetes.ask("list volumes", api.list(&parameters)).await;
        listed.map(|list| list.items.first().and_then(share::State::of))
    };
    Box::pin(settings.read_optional("shares", read)).await
}

fn draw_share(state: &share::State) -> String {
    let mut lines = vec![format!("\nshare: {:?}", state.phase)];
    if !state.message.is_empty() {
        lines.push(state.message.replace(char::is_control, " "));
    }
    let mut rows = Vec::new();
    if state.phase != share::Phase::Placing {
        rows.push(["server", state.node.as_str(), state.pod.as_str()].map(str::to_owned));
    }
    for (node, client) in &state.clients {
        let access = if client.read_only { "read-only" } else { "read-write" };
        rows.push(["client", node.as_str(), access].map(str::to_owned));
    }
    lines.extend(branches(&rows));
    lines.join("\n")
}

/// Returns a row for each path of a volume. While the volume is not served, the reported ANA states are
/// stale, and all paths show as inaccessible.
fn path_rows(volume: &Volume) -> Vec<[String; 3]> {
    let lists = volume.observed.iter().flat_map(|seen| [("", &seen.paths), ("rdma://", &seen.rdma_paths)]);
    let served = volume.state.is_served();
    lists.flat_map(|(scheme, paths)| paths.iter().map(move |path| path_row(path, scheme, served))).collect()
}

fn draw(volume: &Volume) -> String {
    let Volume { name, state, spec, epoch, .. } = volume;
    let (size, phase, in_sync) = (bytes(volume.size.0), cluster::phase(state), volume.in_sync_count());
    let mut lines =
        vec![format!("{name}: {phase}, {size}, {in_sync}/{} in sync, epoch {epoch}", spec.replicas)];
    if let (Some(reason), Some(message)) = document::why(state) {
        lines.push(format!("{reason}: {message}"));
    }
    lines.extend(volume.node_problem.iter().map(|it| format!("{}: {}", it.reason, it.message)));
    if let Some(set) = &volume.replication {
        let problems = set.misplaced.iter().chain(&set.cut_link);
        lines.extend(problems.map(|problem| format!("{}: {}", problem.reason, problem.message)));
        let cause = set.last_move.as_ref().map(basalt_plan::target_change);
        lines.extend(cause.map(|cause| format!("last change of target: {cause}")));
    }
    lines.push(format!("\npaths to {}", volume.identity.nqn));
    lines.extend(branches(&path_rows(volume)));
    if spec.iscsi {
        lines.push(format!("\nportals of {}", basalt_model::target_iqn(volume.id)));
        let portals = volume.observed.iter().flat_map(|seen| &seen.portals);
        let rows: Vec<_> = portals.map(|path| path_row(path, "", state.is_served())).collect();
        lines.extend(branches(&rows));
        if rows.is_empty() {
            lines.push("none: the Volume's condition IscsiReady says why".to_owned());
        }
    }
    if !volume.sockets.is_empty() {
        lines.push("\nsockets".to_owned());
        lines.extend(branches(
            &basalt_plan::socket_statuses(volume).into_iter().map(socket_row).collect::<Vec<_>>(),
        ));
    }
    let version = volume.replication.as_ref().map(|set| format!(" at set version {}", set.set_version));
    lines.push(format!("\nreplicas{}", version.unwrap_or_default()));
    lines.extend(branches(&volume.replica_views().map(replica_row).collect::<Vec<_>>()));
    lines.extend(limit_lines(volume));
    lines.extend(integrity::lines(volume, integrity::now()));
    lines.join("\n")
}

fn limit_lines(volume: &Volume) -> Vec<String> {
    let limits = basalt_ui::limit_words(&volume.spec.policy().limits);
    if limits.is_empty() {
        return Vec::new();
    }
    let mut lines = vec!["\nlimits".to_owned()];
    lines.extend(limits.iter().map(|(title, value)| format!("├─ {:15}  {value}", title.to_lowercase())));
    lines.push(format!("└─ `kubectl basalt top --filter {}` shows whether it is throttled", volume.name));
    lines
}

fn path_row(path: &PathObserved, scheme: &str, served: bool) -> [String; 3] {
    let ana = match path.ana {
        _ if !served => "inaccessible",
        AnaState::Optimized => "optimized",
        AnaState::NonOptimized => "non-optimized",
        AnaState::Inaccessible => "inaccessible",
    };
    [path.node.to_string(), format!("{scheme}{}", path.address), ana.to_owned()]
}

fn socket_row(socket: SocketStatus) -> [String; 3] {
    let state = if socket.connected { "connected" } else { "no guest" };
    [
        socket.node,
        socket.path.unwrap_or_else(|| "not open".to_owned()),
        socket.message.unwrap_or_else(|| state.to_owned()),
    ]
}

fn replica_row(view: ReplicaView<'_>) -> [String; 3] {
    let sync_state = match view.in_sync_until {
        _ if view.in_sync => "in sync".to_owned(),
        Some(version) => format!("in sync until set version {version}"),
        None => "incomplete".to_owned(),
    };
    let notes = [Some(sync_state.as_str()), view.is_target.then_some("target"), view.message];
    let progress = view.rebuild_percent.map(|percent| format!(" {percent}%")).unwrap_or_default();
    [
        format!("{}/{}", view.placement.node, view.placement.pool),
        format!("{:?}{progress}", view.state),
        notes.into_iter().flatten().collect::<Vec<_>>().join(", "),
    ]
}

/// Returns rows as the branches of a tree, with aligned columns.
fn branches(rows: &[[String; 3]]) -> impl Iterator<Item = String> {
    let [left, middle] = [0, 1].map(|column| rows.iter().map(|row| row[column].len()).max().unwrap_or(0));
    rows.iter().enumerate().map(move |(index, [first, second, third])| {
        let branch = if index + 1 == rows.len() { '└' } else { '├' };
        format!("{branch}─ {first:left$}  {second:middle$}  {third}")
    })
}

#[cfg(test)]
mod tests {
    use basalt_model::{
        Epoch, Placement, Replica, ReplicaId, ReplicaInternal, ReplicaRole, Replication, SetVersion,
        VolumeHealth, VolumeState,
    };
    use clap::Parser as _;

    use super::*;
    use crate::document::tests::a_volume;
    use crate::{Arguments, Command};

    #[test]
    fn the_manual_shows_what_is_drawn() {
        let replica = |id, role: ReplicaRole| Replica {
            id: ReplicaId(id),
            placement: Placement {
                node: format!("node-{id}").parse().unwrap(),
                pool: "fast".parse().unwrap(),
            },
            role,
            health: VolumeHealth::Online,
            progress: Some(40),
            failure: None,
            in_sync_until: (!role.is_member()).then_some(SetVersion(1)),
            internal: ReplicaInternal::default(),
        };
        let replicas = vec![replica(1, ReplicaRole::InSync), replica(2, ReplicaRole::Rebuilding)];
        let (node, address) = (replicas[1].node().clone(), "192.0.2.8:4420".parse().unwrap());
        let mut volume = Volume {
            replication: Some(Replication {
                replicas,
                target: Some(ReplicaId(1)),
                set_version: SetVersion(2),
                ..Replication::default()
            }),
            state: VolumeState::Degraded {
                reason: "Rebuilding".into(),
                message: "1 of 2 replicas are in sync (node-2: being rebuilt)".into(),
            },
            epoch: Epoch { incarnation: 1, counter: 4 },
            ..a_volume()
        };
        volume.spec.replicas = 2;
        volume.observed.as_mut().unwrap().paths.push(PathObserved {
            node,
            address,
            ana: AnaState::Inaccessible,
        });
        assert!(
            include_str!("../../../docs/guide/replicas.md").contains(&draw(&volume)),
            "{}",
            draw(&volume)
        );
        let shown = &document::volume(&volume)["replicaStates"][1];
        assert!(
            shown["state"] == "Rebuilding" && shown["rebuildPercent"] == 40 && shown["inSync"] == false,
            "{shown}"
        );
    }

    #[test]
    fn a_lost_single_copy_has_no_optimized_path() {
        let drawn = draw(&a_volume());
        assert!(drawn.contains("4420  inaccessible") && drawn.contains("node-1/fast  Faulted"), "{drawn}");
    }

    #[test]
    fn rdma_paths_and_sockets_stand_beside_the_tcp_paths() {
        let mut volume = a_volume();
        volume.observed.iter_mut().for_each(|seen| seen.rdma_paths = seen.paths.clone());
        let socket =
            basalt_model::SocketObserved { path: Some("/run/a,b".into()), connected: true, problem: None };
        volume.sockets.insert("node-2".parse().unwrap(), socket);
        let (drawn, shown) = (draw(&volume), document::volume(&volume));
        assert!(
            drawn.contains("rdma://192.0.2.7:4420") && drawn.contains("node-2  /run/a,b  connected"),
            "{drawn}"
        );
        assert_eq!(shown["rdmaPaths"], shown["paths"]);
        assert!(
            shown["sockets"][0]["qemu"].as_str().unwrap().contains("path=/run/a,,b,reconnect"),
            "{shown}"
        );
    }

    #[test]
    fn portals_stand_under_the_name_of_their_target() {
        let mut volume = a_volume();
        assert!(!draw(&volume).contains("portals") && document::volume(&volume)["iqn"].is_null());
        volume.spec.iscsi = true;
        volume.observed.iter_mut().for_each(|seen| seen.portals = seen.paths.clone());
        let (drawn, shown) = (draw(&volume), document::volume(&volume));
        let (_, below) = drawn.split_once(shown["iqn"].as_str().unwrap()).unwrap();
        assert!(below.contains("192.0.2.7:4420"), "{drawn}");
        assert_eq!(shown["portals"], shown["paths"]);
    }

    #[test]
    fn a_share_shows_its_clients_and_its_server_once_placed() {
        let json = r#"{"phase":"Serving","node":"a","pod":"nfs-1","clients":{"b":{"readOnly":true}}}"#;
        let mut state: share::State = serde_json::from_str(json).unwrap();
        assert_eq!(draw_share(&state), "\nshare: Serving\n├─ server  a  nfs-1\n└─ client  b  read-only");
        let expected = serde_json::json!({
            "phase": "Serving",
            "message": null,
            "server": { "node": "a", "pod": "nfs-1" },
            "clients": [{ "node": "b", "readOnly": true }],
        });
        assert_eq!(document::share(&state), expected);
        state.phase = share::Phase::Placing;
        assert!(document::share(&state)["server"].is_null());
        state.message.push_str("no room");
        assert_eq!(draw_share(&state), "\nshare: Placing\nno room\n└─ client  b  read-only");
    }

    #[test]
    fn a_name_is_told_from_a_command() {
        let parse =
            |line: &str| Arguments::try_parse_from(line.split(' ')).map(|arguments| arguments.command);
        for line in ["k volume data", "k volumes help", "k volumes -- show"] {
            assert!(
                matches!(parse(line), Ok(Command::Volumes { name: Some(_), command: None, .. })),
                "{line}"
            );
        }
        assert!(matches!(
            parse("k volume -o json show data"),
            Ok(Command::Volumes { name: None, command: Some(_), .. })
        ));
        assert!(parse("k volumes show").is_ok() && parse("k volume move --to node-1").is_err());
        assert!(parse("k volume recover data --accept-loss").is_err());
        assert!(parse("k volume move data --from a --to b --pool p").is_ok());
        assert!(parse("k volume move data --from a").is_err());
    }

    #[test]
    fn limits_are_shown_if_a_rate_is_set() {
        let mut volume = document::tests::a_volume();
        volume.spec.settings.limits.get_or_insert_default().burst_seconds = 30;
        assert!(limit_lines(&volume).is_empty() && document::volume(&volume)["limits"].is_null());
        volume.spec.settings.limits.get_or_insert_default().write_bandwidth = 20 << 20;
        assert!(draw(&volume).contains("limits\n├─ write bandwidth  20 MiB/s\n├─ burst            30s\n"));
        let limits = &document::volume(&volume)["limits"];
        assert_eq!(limits["writeBandwidth"], 20 << 20);
        assert!(limits["iops"].is_null() && limits["burstSeconds"] == 30);
    }
}
