//! `cordon` and `uncordon`: the release of a machine for a reboot or an upgrade, in a cluster without an
//! operator (docs/internals/drains.md).
//!
//! From [`FeatureLevel::MAINTENANCE`] on, the control plane decides. Below it, as during the upgrade that
//! leads there, a drain of targets stands for the cordon, and this module checks the same invariant.

use std::collections::BTreeSet;
use std::net::IpAddr;

use anyhow::{Context as _, bail, ensure};
use basalt_client::{Client, MemberInfo, MemberRole};
use basalt_model::{
    CordonPhase, CordonRequest, Drain, DrainPolicy, FeatureLevel, Lifecycle, MemberId, Mutation, Node,
    NodeName, ReplicaState, Volume,
};
use serde_json::json;

use crate::cluster;
use crate::manage::{Options, standalone};
use crate::output::{Format, print_json, print_line};
use crate::settings::Settings;
use crate::wait::Poll;

/// Largest lag, in entries, of a voter that counts for the majority; the leader uses the same.
const LAG_MAX: u64 = 1_024;

#[derive(Debug, clap::Args)]
pub(crate) struct CordonArguments {
    /// The node, or any name for a machine that runs only a member
    node: NodeName,
    /// A member of the control plane that runs on this machine [default: those with the node's address]
    #[arg(long, value_name = "ID")]
    member: Vec<u64>,
    /// No member runs on this machine
    #[arg(long, conflicts_with = "member")]
    no_member: bool,
    /// Rule for the release
    #[arg(long, value_enum, default_value_t)]
    policy: Policy,
    #[command(flatten)]
    options: Options,
}

#[derive(Debug, clap::Args)]
pub(crate) struct UncordonArguments {
    /// The name that `cordon` was given
    node: NodeName,
    #[command(flatten)]
    options: Options,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, clap::ValueEnum)]
enum Policy {
    /// Volumes stay in service, unless they have asked for one replica, and so does the control plane
    #[default]
    Standard,
    /// Single copies and a lone member block too
    Strict,
    /// All replicas move to other nodes first
    Evict,
    /// Volumes that have one replica for lack of nodes do not block either
    AcceptOutage,
}

/// State of a machine's cordon.
#[derive(Debug)]
struct Standing {
    /// `None` without a cordon.
    phase: Option<CordonPhase>,
    may_stop: bool,
    message: String,
}

impl Standing {
    fn new(phase: Option<CordonPhase>, message: impl Into<String>) -> Self {
        Self { phase, may_stop: phase == Some(CordonPhase::Released), message: message.into() }
    }

    fn in_service() -> Self {
        Self::new(None, "it is in service, and must not stop")
    }

    fn print(&self, node: &NodeName, changed: bool, dry_run: bool, format: Format) -> anyhow::Result<()> {
        let Self { phase, may_stop, message } = self;
        if format == Format::Json {
            return print_json(&json!({
                "node": node, "changed": changed, "dryRun": dry_run, "mayStop": may_stop,
                "phase": phase.map(|phase| format!("{phase:?}")), "message": message,
            }));
        }
        print_line(&format!("node {node}: {message}{}", if dry_run { " (dry run)" } else { "" }));
        Ok(())
    }
}

/// Asks for the release of a machine.
pub(crate) async fn cordon(
    settings: &Settings,
    asked: CordonArguments,
    format: Format,
) -> anyhow::Result<()> {
    let (client, nodes) = standalone(settings, "use `kubectl drain`").await?;
    let (name, options) = (&asked.node, asked.options);
    let members = members_on(&asked, &nodes, &client.list_members().await?.members)?;
    let level = client.cluster_status().await?.level;
    let is_guarded = level >= FeatureLevel::MAINTENANCE;
    let change = if is_guarded {
        let policy = match asked.policy {
            Policy::Standard => DrainPolicy::Standard,
            Policy::Strict => DrainPolicy::Strict,
            Policy::Evict => DrainPolicy::Evict,
            Policy::AcceptOutage => DrainPolicy::AcceptOutage,
        };
        let is_known = client.cordons().await?.get(name).is_some_and(|cordon| {
            cordon.phase != CordonPhase::Returning && cordon.policy == policy && cordon.members == members
        });
        let cordon = Some(CordonRequest { policy, members: members.clone(), unguarded: false });
        (!is_known).then(|| Mutation::SetCordon { node: name.clone(), cordon })
    } else {
        ensure!(asked.policy == Policy::Standard, "--policy needs feature level 11; the cluster has {level}");
        let node = nodes.iter().find(|node| node.name == *name && !sheds(node));
        node.map(|_| Mutation::SetDrain { node: name.clone(), drain: Drain::Targets, active: true })
    };
    let read = async || match is_guarded {
        true => guarded(&client, name).await,
        false => {
            let (nodes, volumes) = (client.nodes().all().await?.items, client.volumes().all().await?.items);
            Ok(leaving(name, &members, &nodes, &volumes, &cluster::members(&client).await?))
        }
    };
    if !options.dry_run {
        send(&client, change.as_ref()).await?;
        let poll = async || match read().await? {
            Standing { phase: None | Some(CordonPhase::Returning), .. } => {
                bail!("it was uncordoned meanwhile")
            }
            Standing { may_stop: true, .. } => Ok(Poll::Done(())),
            Standing { message, .. } => Ok(Poll::Left(message)),
        };
        options.wait.until(&format!("node {name} may stop"), poll).await?;
    }
    let standing = read().await?;
    ensure!(
        standing.may_stop || options.dry_run || !options.wait.is_asked(),
        "node {name} must not stop after all: {}",
        standing.message
    );
    standing.print(name, change.is_some(), options.dry_run, format)
}

/// Gives a machine back.
pub(crate) async fn uncordon(
    settings: &Settings,
    asked: UncordonArguments,
    format: Format,
) -> anyhow::Result<()> {
    let (client, nodes) = standalone(settings, "use `kubectl uncordon`").await?;
    let UncordonArguments { node: name, options } = &asked;
    let is_guarded = client.cluster_status().await?.level >= FeatureLevel::MAINTENANCE;
    let change = if is_guarded {
        let holds = client.cordons().await?.get(name).is_some_and(|it| it.phase != CordonPhase::Returning);
        holds.then(|| Mutation::SetCordon { node: name.clone(), cordon: None })
    } else {
        let node = nodes.iter().find(|node| node.name == *name && sheds(node));
        node.map(|_| Mutation::SetDrain { node: name.clone(), drain: Drain::Targets, active: false })
    };
    let read = async || match is_guarded {
        true => guarded(&client, name).await,
        false => Ok(returning(client.get_node(name).await?.as_ref(), &client.volumes().all().await?.items)),
    };
    if !options.dry_run {
        send(&client, change.as_ref()).await?;
        let poll = async || match read().await? {
            Standing { phase: None, .. } => Ok(Poll::Done(())),
            Standing { phase: Some(CordonPhase::Returning), message, .. } => Ok(Poll::Left(message)),
            Standing { .. } => bail!("it was cordoned again meanwhile"),
        };
        options.wait.until(&format!("node {name} is back"), poll).await?;
    }
    read().await?.print(name, change.is_some(), options.dry_run, format)
}

async fn send(client: &Client, change: Option<&Mutation>) -> anyhow::Result<()> {
    if let Some(change) = change {
        client.change_once(change).await?;
    }
    Ok(())
}

/// Returns the members on the machine. A member that is missed could cost the majority, so addresses decide
/// only if each member has that of a node.
fn members_on(
    asked: &CordonArguments,
    nodes: &[Node],
    members: &[MemberInfo],
) -> anyhow::Result<BTreeSet<MemberId>> {
    let runs_on = |member: &MemberInfo, node: &Node| {
        [&member.peer_address, &member.api_address].into_iter().any(|address| {
            let host = address.rsplit_once(':').map_or("", |(host, _)| host.trim_matches(['[', ']']));
            host == node.name.as_str() || host.parse::<IpAddr>() == Ok(node.spec.address)
        })
    };
    let name = &asked.node;
    let node = nodes.iter().find(|node| node.name == *name);
    let known = |id: &u64| {
        let member = members.iter().find(|member| member.id.get() == *id);
        let member = member
            .with_context(|| format!("there is no member {id}; `kubectl basalt members` lists them"))?;
        // Under a misspelt name, the machine would be released without a look at its replicas.
        let is_meant = node.is_some() || name.as_str().starts_with("member-");
        if let Some(host) = nodes.iter().find(|host| !is_meant && runs_on(member, host)) {
            bail!(
                "there is no node {name}, and member {id} runs on node {}: name that, or member-{id} if only the \
                 member stops",
                host.name
            );
        }
        Ok(member.id)
    };
    if !asked.member.is_empty() {
        return asked.member.iter().map(known).collect();
    }
    let node =
        node.with_context(|| format!("there is no node {name}; for a member's machine, give --member"))?;
    if asked.no_member {
        return Ok(BTreeSet::new());
    }
    if let Some(member) = members.iter().find(|member| !nodes.iter().any(|node| runs_on(member, node))) {
        bail!(
            "no node has the address of member {}, so it may run on this machine: give --member ID or --no-member",
            member.id
        );
    }
    Ok(members.iter().filter(|member| runs_on(member, node)).map(|member| member.id).collect())
}

async fn guarded(client: &Client, name: &NodeName) -> anyhow::Result<Standing> {
    Ok(client.cordons().await?.get(name).map_or_else(Standing::in_service, |cordon| Standing {
        phase: Some(cordon.phase),
        may_stop: cordon.may_stop(),
        message: cordon.summary().message,
    }))
}

fn sheds(node: &Node) -> bool {
    node.drains.contains(&Drain::Targets)
}

/// Returns the replicated volumes that have data on a node.
fn mirrored_on<'a>(name: &NodeName, volumes: &'a [Volume]) -> impl Iterator<Item = &'a Volume> {
    volumes.iter().filter(move |volume| {
        volume.spec.replicas > 1
            && volume.provisioned
            && volume.lifecycle == Lifecycle::Active
            && volume.placements().any(|at| at.node == *name)
    })
}

/// Decides whether a machine may stop, below the level of cordons.
fn leaving(
    name: &NodeName,
    own: &BTreeSet<MemberId>,
    nodes: &[Node],
    volumes: &[Volume],
    members: &[MemberInfo],
) -> Standing {
    let waiting = |message: String| Standing::new(Some(CordonPhase::Waiting), message);
    if nodes.iter().any(|node| node.name == *name && !sheds(node)) {
        return Standing::in_service();
    }
    if let Some(other) = nodes.iter().find(|node| node.name != *name && sheds(node)) {
        return waiting(format!("finish the maintenance of node {}, and uncordon it", other.name));
    }
    let voters =
        members.iter().filter(|member| matches!(member.role, MemberRole::Leader | MemberRole::Voter));
    let stays = |member: &&MemberInfo| {
        let follows = member.active == Some(true) && member.lag.is_some_and(|lag| lag <= LAG_MAX);
        !own.contains(&member.id) && (follows || member.role == MemberRole::Leader)
    };
    let (all, left) = (voters.clone().count(), voters.filter(stays).count());
    if all > 1 && left <= all / 2 {
        return waiting(format!(
            "without it the control plane has {left} of {all} members, which is no majority"
        ));
    }
    for volume in mirrored_on(name, volumes) {
        if !volume.replica_views().any(|view| view.placement.node != *name && view.state.is_usable()) {
            return waiting(format!("volume {} has no usable in-sync replica on another node", volume.name));
        }
        if volume.placement.node == *name || !volume.state.is_served() {
            let message = format!("the target of volume {} is moving: wait", volume.name);
            return Standing::new(Some(CordonPhase::Stopping), message);
        }
    }
    Standing::new(Some(CordonPhase::Released), "it may stop; the I/O of its unreplicated volumes then waits")
}

/// Decides whether a node is back, below the level of cordons.
fn returning(node: Option<&Node>, volumes: &[Volume]) -> Standing {
    let Some(node) = node.filter(|node| !node.abandoned) else { return Standing::in_service() };
    let is_behind = |volume: &&Volume| {
        let own = volume.replica_views().find(|view| view.placement.node == node.name);
        own.is_some_and(|own| !own.state.is_usable() && own.state != ReplicaState::Faulted)
    };
    let why = match mirrored_on(&node.name, volumes).find(is_behind) {
        _ if !node.liveness.is_live() => "its daemon is not connected".to_owned(),
        Some(volume) => format!("its replica of volume {} is not in sync yet", volume.name),
        None => return Standing::in_service(),
    };
    Standing::new(Some(CordonPhase::Returning), why)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::document::tests::{a_node, a_volume};

    fn member(id: u64, host: &str, active: bool) -> MemberInfo {
        MemberInfo {
            id: MemberId::new(id).unwrap(),
            role: MemberRole::Voter,
            peer_address: format!("{host}:7441"),
            api_address: format!("{host}:7440"),
            disk: None,
            version: String::new(),
            supports: FeatureLevel::FIRST,
            matched: None,
            lag: Some(0),
            active: Some(active),
        }
    }

    #[test]
    fn members_are_found_by_address_only_if_all_of_them_are() {
        let mut nodes = [a_node(), Node { name: "b".parse().unwrap(), ..a_node() }];
        nodes[1].spec.address = [192, 0, 2, 8].into();
        let find = |node: &str, member: &[u64], members: &[MemberInfo]| {
            let options = Options { dry_run: false, wait: Default::default() };
            let (node, member) = (node.parse().unwrap(), member.to_vec());
            let asked = CordonArguments { node, member, no_member: false, policy: Policy::Standard, options };
            let found = members_on(&asked, &nodes, members).map_err(|error| error.to_string())?;
            Ok::<_, String>(found.into_iter().map(MemberId::get).collect::<Vec<_>>())
        };
        let members = [member(1, "192.0.2.7", true), member(2, "b", true), member(3, "10.0.0.1", true)];
        assert_eq!(find("node-1", &[], &members[..2]), Ok(vec![1]));
        assert_eq!(find("b", &[], &members[..2]), Ok(vec![2]));
        assert!(find("b", &[], &members).unwrap_err().contains("member 3"));
        assert_eq!(find("only-a-member", &[3], &members), Ok(vec![3]));
        assert!(find("typo", &[2], &members).unwrap_err().contains("runs on node b"));
        assert_eq!(find("member-2", &[2], &members), Ok(vec![2]));
        assert!(find("typo", &[], &members).is_err() && find("b", &[4], &members).is_err());
    }

    #[test]
    fn below_the_level_of_cordons_the_majority_and_the_last_replica_hold_a_node() {
        let node = Node { drains: [Drain::Targets].into(), ..a_node() };
        let decide = |nodes: &[Node], volumes: &[Volume], third_answers| {
            let members = [member(1, "a", true), member(2, "b", true), member(3, "c", third_answers)];
            let standing = leaving(&node.name, &[members[0].id].into(), nodes, volumes, &members);
            if standing.may_stop { String::new() } else { standing.message }
        };
        let alone = std::slice::from_ref(&node);
        assert_eq!(decide(alone, &[a_volume()], true), "");
        assert!(decide(alone, &[], false).contains("1 of 3 members"));
        assert!(decide(&[a_node()], &[], true).contains("must not stop"));
        let other = Node { name: "b".parse().unwrap(), ..node.clone() };
        assert!(decide(&[node.clone(), other], &[], true).contains("maintenance of node b"));
        let mut volume = a_volume();
        volume.spec.replicas = 2;
        assert!(decide(alone, &[volume], true).contains("no usable in-sync replica"));
    }
}
