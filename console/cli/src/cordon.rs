//! `cordon` and `uncordon`: the release of a machine for a reboot or an upgrade, in a cluster without an
//! operator (docs/internals/drains.md).

use std::collections::BTreeSet;
use std::net::IpAddr;

use anyhow::{Context as _, bail, ensure};
use basalt_client::{Client, MemberInfo};
use basalt_model::{CordonPhase, CordonRequest, DrainPolicy, MemberId, Mutation, Node, NodeName};
use serde_json::json;

use crate::manage::{Options, standalone};
use crate::output::{Format, print_json, print_line};
use crate::settings::Settings;
use crate::wait::Poll;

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
    fn in_service() -> Self {
        Self { phase: None, may_stop: false, message: "it is in service, and must not stop".to_owned() }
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
    let policy = match asked.policy {
        Policy::Standard => DrainPolicy::Standard,
        Policy::Strict => DrainPolicy::Strict,
        Policy::Evict => DrainPolicy::Evict,
        Policy::AcceptOutage => DrainPolicy::AcceptOutage,
    };
    let is_known = client.cordons().await?.get(name).is_some_and(|cordon| {
        cordon.phase != CordonPhase::Returning && cordon.policy == policy && cordon.members == members
    });
    let cordon = Some(CordonRequest { policy, members, unguarded: false });
    let change = (!is_known).then(|| Mutation::SetCordon { node: name.clone(), cordon });
    if !options.dry_run {
        send(&client, change.as_ref()).await?;
        let poll = async || match read(&client, name).await? {
            Standing { phase: None | Some(CordonPhase::Returning), .. } => {
                bail!("it was uncordoned meanwhile")
            }
            Standing { may_stop: true, .. } => Ok(Poll::Done(())),
            Standing { message, .. } => Ok(Poll::Left(message)),
        };
        options.wait.until(&format!("node {name} may stop"), poll).await?;
    }
    let standing = read(&client, name).await?;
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
    let (client, _) = standalone(settings, "use `kubectl uncordon`").await?;
    let UncordonArguments { node: name, options } = &asked;
    let holds = client.cordons().await?.get(name).is_some_and(|it| it.phase != CordonPhase::Returning);
    let change = holds.then(|| Mutation::SetCordon { node: name.clone(), cordon: None });
    if !options.dry_run {
        send(&client, change.as_ref()).await?;
        let poll = async || match read(&client, name).await? {
            Standing { phase: None, .. } => Ok(Poll::Done(())),
            Standing { phase: Some(CordonPhase::Returning), message, .. } => Ok(Poll::Left(message)),
            Standing { .. } => bail!("it was cordoned again meanwhile"),
        };
        options.wait.until(&format!("node {name} is back"), poll).await?;
    }
    read(&client, name).await?.print(name, change.is_some(), options.dry_run, format)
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

async fn read(client: &Client, name: &NodeName) -> anyhow::Result<Standing> {
    Ok(client.cordons().await?.get(name).map_or_else(Standing::in_service, |cordon| Standing {
        phase: Some(cordon.phase),
        may_stop: cordon.may_stop(),
        message: cordon.summary().message,
    }))
}

#[cfg(test)]
mod tests {
    use basalt_client::MemberRole;
    use basalt_model::FeatureLevel;

    use super::*;
    use crate::document::tests::a_node;

    fn member(id: u64, host: &str) -> MemberInfo {
        MemberInfo {
            id: MemberId::new(id).unwrap(),
            role: MemberRole::Voter,
            peer_address: format!("{host}:7441"),
            api_address: format!("{host}:7440"),
            disk: None,
            version: String::new(),
            supports: FeatureLevel::SUPPORTED,
            matched: None,
            lag: Some(0),
            active: Some(true),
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
        let members = [member(1, "192.0.2.7"), member(2, "b"), member(3, "10.0.0.1")];
        assert_eq!(find("node-1", &[], &members[..2]), Ok(vec![1]));
        assert_eq!(find("b", &[], &members[..2]), Ok(vec![2]));
        assert!(find("b", &[], &members).unwrap_err().contains("member 3"));
        assert_eq!(find("only-a-member", &[3], &members), Ok(vec![3]));
        assert!(find("typo", &[2], &members).unwrap_err().contains("runs on node b"));
        assert_eq!(find("member-2", &[2], &members), Ok(vec![2]));
        assert!(find("typo", &[], &members).is_err() && find("b", &[4], &members).is_err());
    }
}
