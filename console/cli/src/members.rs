//! Members of the control plane.

use anyhow::{Context, bail, ensure};
use basalt_client::{Client, MemberInfo, MemberRole, MembersInfo};
use basalt_model::{FeatureLevel, MemberId, Mutation};
use clap::Subcommand;
use serde_json::json;

use crate::output::{Format, print_json, print_line, print_table, table};
use crate::wait::{Poll, WaitArguments};

#[derive(Debug, Subcommand)]
pub(crate) enum MembersCommand {
    /// List the members
    #[command(alias = "ls")]
    List,
    /// Add a member; start its process with an empty data directory
    Add(NewMemberArguments),
    /// Remove a member permanently
    Remove {
        /// Id of the member
        id: u64,
        #[command(flatten)]
        wait: WaitArguments,
    },
    /// Replace a member with a new one, as soon as the new one has caught up
    Replace {
        /// Id of the member to remove
        old: u64,
        #[command(flatten)]
        new: NewMemberArguments,
    },
    /// Enable the features of a newer version, once all members and daemons are upgraded; this cannot be
    /// undone
    RaiseLevel {
        /// The feature level [default: the highest that all support]
        level: Option<u32>,
        /// Show the level, and change nothing
        #[arg(long)]
        dry_run: bool,
    },
    /// Make another member the leader
    Transfer {
        /// Id of the member [default: the one with the most recent log]
        to: Option<u64>,
        #[command(flatten)]
        wait: WaitArguments,
    },
}

#[derive(Debug, clap::Args)]
pub(crate) struct NewMemberArguments {
    /// The new id, never used before
    id: u64,
    /// Address for other members
    #[arg(long, value_name = "HOST:PORT")]
    peer_address: String,
    /// Address for clients and daemons
    #[arg(long, value_name = "HOST:PORT")]
    api_address: String,
    #[command(flatten)]
    wait: WaitArguments,
}

/// State of the group that a command waits for.
#[derive(Debug, Default, Clone, Copy)]
struct Goal {
    wait: WaitArguments,
    votes: Option<MemberId>,
    gone: Option<MemberId>,
    leads: Option<MemberId>,
}

impl Goal {
    /// With `--wait`, waits for the state, and returns its description. Else returns `begun`.
    async fn reach(self, client: &Client, begun: String) -> anyhow::Result<String> {
        let parts = [(self.votes, "votes"), (self.gone, "is removed"), (self.leads, "leads")];
        let parts = parts.into_iter().filter_map(|(id, verb)| Some(format!("member {} {verb}", id?)));
        let goal = parts.collect::<Vec<_>>().join(" and ");
        let poll = async || Ok(self.left(&client.list_members().await?).map_or(Poll::Done(()), Poll::Left));
        self.wait.until(&goal, poll).await?;
        Ok(if self.wait.is_asked() { goal } else { begun })
    }

    fn left(self, info: &MembersInfo) -> Option<String> {
        let find = |id| info.members.iter().find(|member| member.id == id);
        let joining = self.votes.and_then(|id| match find(id).map(|member| member.role) {
            Some(MemberRole::Leader | MemberRole::Voter) => None,
            Some(MemberRole::Learner) => Some(format!("member {id} is catching up")),
            Some(MemberRole::Waiting) | None => Some(format!("member {id} has not connected")),
        });
        let leaving = || Some(format!("member {} is still in the group", find(self.gone?)?.id));
        let leading = || {
            self.leads.filter(|id| info.leader != Some(*id)).map(|id| format!("member {id} does not lead"))
        };
        joining.or_else(leaving).or_else(leading)
    }
}

/// Carries out one of the commands.
pub(crate) async fn run(client: &Client, command: MembersCommand, format: Format) -> anyhow::Result<()> {
    let (change, goal, message) = match command {
        MembersCommand::List => return list(client, format).await,
        MembersCommand::Add(new) => {
            let NewMemberArguments { id, peer_address, api_address, wait } = new;
            let change = Mutation::AddMember { id: member_id(id)?, peer_address, api_address };
            let goal = Goal { wait, votes: MemberId::new(id), ..Goal::default() };
            (change, goal, format!("member {id} joins as soon as it runs with an empty directory"))
        }
        MembersCommand::Remove { id, wait } => {
            let id = member_id(id)?;
            // The control plane accepts the removal of an unknown member, but a person who mistypes an id
            // should be told.
            let known = client.list_members().await?.members;
            ensure!(
                known.iter().any(|member| member.id == id),
                "there is no member {id}; `kubectl basalt members` lists them"
            );
            let goal = Goal { wait, gone: Some(id), ..Goal::default() };
            (Mutation::RemoveMember { id }, goal, format!("member {id} is being removed"))
        }
        MembersCommand::Replace { old, new } => {
            let NewMemberArguments { id, peer_address, api_address, wait } = new;
            let (old, new) = (member_id(old)?, member_id(id)?);
            let change = Mutation::ReplaceMember { old, new, peer_address, api_address };
            let goal = Goal { wait, votes: Some(new), gone: Some(old), leads: None };
            (change, goal, format!("member {new} replaces member {old} once it has caught up"))
        }
        MembersCommand::RaiseLevel { level, dry_run } => {
            return raise_level(client, level.map(FeatureLevel), dry_run, format).await;
        }
        MembersCommand::Transfer { to, wait } => {
            let to = client.transfer_leadership(to.map(member_id).transpose()?).await?;
            let goal = Goal { wait, leads: Some(to), ..Goal::default() };
            let message =
                goal.reach(client, format!("leadership is being transferred to member {to}")).await?;
            return match format {
                Format::Json => print_json(&json!({ "to": to })),
                Format::Table => {
                    print_line(&message);
                    Ok(())
                }
            };
        }
    };
    let revision = client.change_once(&change).await?.revision;
    let message = goal.reach(client, message).await?;
    match format {
        Format::Json => print_json(&json!({ "revision": revision })),
        Format::Table => {
            print_line(&message);
            Ok(())
        }
    }
}

async fn raise_level(
    client: &Client,
    level: Option<FeatureLevel>,
    dry_run: bool,
    format: Format,
) -> anyhow::Result<()> {
    let status = client.cluster_status().await?;
    let level = match level {
        Some(level) => level,
        None => {
            let members = client.list_members().await?.members;
            let nodes = client.nodes().all().await?.items;
            // The control plane checks the members only, and would refuse an older daemon afterwards.
            let daemons = nodes.iter().filter(|node| !node.abandoned);
            let daemons = daemons.map(|node| (format!("node {}", node.name), &node.observed.version));
            let mut all = members.iter().map(|it| (format!("member {}", it.id), &it.version)).chain(daemons);
            if let Some((who, version)) = all.find(|(_, has)| !has.is_empty() && **has != status.version) {
                bail!(
                    "{who} has version {version}, and the leader {}: finish the upgrade first",
                    status.version
                );
            }
            members.iter().map(|member| member.supports).min().unwrap_or(status.level).max(status.level)
        }
    };
    let revision = match dry_run {
        true => status.revision,
        false => client.change_once(&Mutation::SetFeatureLevel { level }).await?.revision,
    };
    if format == Format::Json {
        return print_json(&json!({ "revision": revision, "level": level, "changed": level > status.level }));
    }
    print_line(&match dry_run {
        true => format!("the cluster is at feature level {}, and would be at {level}", status.level),
        false => format!("the cluster is at feature level {level}"),
    });
    Ok(())
}

async fn list(client: &Client, format: Format) -> anyhow::Result<()> {
    let info = client.list_members().await?;
    if format == Format::Json {
        let members = info.members.iter().map(document);
        return print_json(&json!({
            "members": members.collect::<Vec<_>>(), "leader": info.leader, "term": info.term,
        }));
    }
    let mut shown = table(["id", "role", "active", "lag", "api address", "peer address", "version"]);
    for member in &info.members {
        let known = |value: Option<String>| value.unwrap_or_else(|| "?".to_owned());
        shown.add_row([
            member.id.to_string(),
            role(member.role).to_owned(),
            known(member.active.map(|active| if active { "yes" } else { "no" }.to_owned())),
            known(member.lag.map(|lag| lag.to_string())),
            member.api_address.clone(),
            member.peer_address.clone(),
            member.version.clone(),
        ]);
    }
    print_table(&shown, "there are no members");
    Ok(())
}

pub(crate) fn document(member: &MemberInfo) -> serde_json::Value {
    json!({ "id": member.id, "role": role(member.role), "peerAddress": member.peer_address,
        "apiAddress": member.api_address, "disk": member.disk, "version": member.version,
        "matched": member.matched, "lag": member.lag, "active": member.active })
}

fn member_id(id: u64) -> anyhow::Result<MemberId> {
    MemberId::new(id).context("a member id must be greater than 0")
}

fn role(role: MemberRole) -> &'static str {
    match role {
        MemberRole::Leader => "Leader",
        MemberRole::Voter => "Voter",
        MemberRole::Learner => "Learner",
        MemberRole::Waiting => "Waiting",
    }
}
