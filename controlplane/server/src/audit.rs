//! Audit log: who has asked for which change (docs/operate/security.md).
//!
//! A request is logged before it is proposed, so no change is committed without a line, even if its caller
//! hangs up or this process ends. The lines name objects and never quote a specification, which may hold
//! secrets.

use std::fmt::Display;

use basalt_model::{BalanceRequest, Drain, KeyChange, Mutation, ObjectUid, RequestId};

use crate::guard::Caller;

/// Target of the lines, by which a log filter selects them.
const TARGET: &str = "audit";

/// Change that was asked for, and whose result is still to be logged.
#[derive(Debug)]
pub(crate) struct Entry {
    caller: String,
    change: &'static str,
    object: String,
    request: Option<String>,
}

impl Entry {
    /// Logs the request of a mutation.
    pub(crate) fn of_mutation(caller: &Caller, id: &RequestId, mutation: &Mutation) -> Self {
        Self::log(caller, mutation.verb(), object(mutation), Some(id), mutation.owner())
    }

    /// Logs the request of a change that does not go through raft's log.
    pub(crate) fn of_action(caller: &Caller, change: &'static str, object: String) -> Self {
        Self::log(caller, change, object, None, None)
    }

    fn log(
        caller: &Caller,
        change: &'static str,
        object: String,
        request: Option<&RequestId>,
        owner: Option<&ObjectUid>,
    ) -> Self {
        let (forwarded, from) = (caller.forwarded, caller.address.map(|address| address.to_string()));
        let (caller, request) = (caller.identity.to_string(), request.map(ToString::to_string));
        let owner = owner.map(ObjectUid::as_str);
        tracing::info!(target: TARGET, caller, change, object, request, owner, from, forwarded, "requested");
        Self { caller, change, object, request }
    }

    /// Logs that the change was made.
    pub(crate) fn done(&self, revision: Option<u64>) {
        let Self { caller, change, object, request } = self;
        tracing::info!(target: TARGET, caller, change, object, request, revision, "done");
    }

    /// Logs the error that the caller gets.
    pub(crate) fn failed(&self, error: &dyn Display) {
        let Self { caller, change, object, request } = self;
        tracing::info!(target: TARGET, caller, change, object, request, error = error.to_string(), "failed");
    }
}

/// Names what a mutation changes, with the arguments that no Kubernetes object records.
fn object(mutation: &Mutation) -> String {
    match mutation {
        Mutation::PutNode { name, .. }
        | Mutation::DeleteNode { name, .. }
        | Mutation::UnbindNode { name }
        | Mutation::AbandonNode { name } => format!("node {name}"),
        Mutation::AbandonPool { node, pool } => format!("pool {pool} of node {node}"),
        Mutation::CreateVolume { name, adopt: Some(id), .. } => format!("volume {name}, adopting {id}"),
        Mutation::CreateVolume { name, .. }
        | Mutation::UpdateVolume { name, .. }
        | Mutation::SetClaimRecord { name, .. }
        | Mutation::DeleteVolume { name, .. }
        | Mutation::ReleaseVolume { name, .. }
        | Mutation::RotateLinkKeys { name: Some(name) }
        | Mutation::MoveTarget { name, to: None } => format!("volume {name}"),
        Mutation::RotateLinkKeys { name: None } => "all volumes and snapshots".to_owned(),
        Mutation::SetAttachments { name, change, .. } => {
            let nodes: Vec<_> = change.attachments.iter().map(|one| one.node.as_str()).collect();
            let lists = [
                ("with Secrets", Vec::from_iter(change.secrets.keys())),
                ("without Secrets", Vec::from_iter(&change.removed_secrets)),
                ("with logins of", Vec::from_iter(change.logins.keys())),
            ];
            let lists = lists.iter().filter(|(_, names)| !names.is_empty());
            let proofs: String = lists.map(|(words, names)| format!(", {words} {names:?}")).collect();
            format!("volume {name}, attached to [{}]{proofs}", nodes.join(", "))
        }
        Mutation::MoveTarget { name, to: Some(node) } => format!("volume {name}, to node {node}"),
        Mutation::AcceptLoss { name, node } => format!("volume {name}, from node {node}"),
        Mutation::CreateSnapshot { name, volume, .. } => format!("snapshot {name} of volume {volume}"),
        Mutation::DeleteSnapshot { name, .. } | Mutation::ReleaseSnapshot { name, .. } => {
            format!("snapshot {name}")
        }
        Mutation::PurgeTrash { id: Some(id) } => format!("trash entry {id}"),
        Mutation::PurgeTrash { id: None } => "the whole trash".to_owned(),
        Mutation::SetRetention { retention } => format!("the trash, kept for {} ms", retention.0),
        Mutation::SetCordon { node, cordon } => format!("node {node}, {}", on_or_off(cordon.is_some())),
        Mutation::SetDrain { node, drain, active } => match drain {
            Drain::Targets => format!("targets of node {node}, {}", on_or_off(*active)),
            Drain::Node => format!("node {node}, {}", on_or_off(*active)),
            Drain::Pool(pool) => format!("pool {pool} of node {node}, {}", on_or_off(*active)),
        },
        Mutation::SetRepairPolicy { .. } => "the cluster".to_owned(),
        Mutation::Balance(request) => match request {
            BalanceRequest::Start { moves, .. } => format!("a rebalance of {} moves", moves.len()),
            BalanceRequest::Cancel => "the rebalance, cancelled".to_owned(),
            BalanceRequest::EvacuateDisks(on) => format!("evacuations, {}", on_or_off(*on)),
        },
        Mutation::ChangeKey { id, change } => match change {
            KeyChange::Rotate => format!("key {id}, to be rotated"),
            KeyChange::Destroy => format!("key {id}, to be destroyed"),
            KeyChange::Wrapped(key) => format!("key {id}, wrapped by version {}", key.version),
            KeyChange::Retired(version) => format!("key {id}, without the versions below {version}"),
            KeyChange::Destroyed => format!("key {id}, destroyed"),
        },
        Mutation::AddMember { id, peer_address, .. } => format!("member {id} at {peer_address}"),
        Mutation::RemoveMember { id } => format!("member {id}"),
        Mutation::ReplaceMember { old, new, peer_address, .. } => {
            format!("member {old}, by member {new} at {peer_address}")
        }
        Mutation::SetFeatureLevel { level } => format!("level {level}"),
    }
}

fn on_or_off(is_on: bool) -> &'static str {
    if is_on { "on" } else { "off" }
}
