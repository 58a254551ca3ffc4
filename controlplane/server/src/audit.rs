//! Audit log: who has asked for which change (docs/operate/security.md).
//!
//! A request is logged before it is proposed, so no change is committed without a line, even if its caller
//! hangs up or this process ends. The lines name objects and never quote a specification, which may hold
//! secrets. The operator repeats a refused request, so a line that was written recently is left out.

use std::collections::BTreeSet;
use std::fmt::Display;
use std::hash::{BuildHasher as _, Hash, RandomState};
use std::sync::{Mutex, PoisonError};
use std::time::{Duration, Instant};

use basalt_model::{BalanceRequest, Drain, HostNqn, KeyChange, Mutation, ObjectUid, RequestId};

use crate::guard::Caller;

/// Target of the lines, by which a log filter selects them.
const TARGET: &str = "audit";
/// Longest time for which the repetitions of a line are left out.
const REPEAT_INTERVAL: Duration = Duration::from_secs(600);
/// Most lines that are remembered; then all are forgotten, and written again.
const RECENT_MAX: usize = 16_384;

/// Lines that were written recently, as keyed hashes: a caller cannot make two of them collide.
#[derive(Debug, Default)]
pub(crate) struct Recent {
    hasher: RandomState,
    /// Time of the first line, and all lines since.
    lines: Mutex<Option<(Instant, BTreeSet<u64>)>>,
}

impl Recent {
    /// Notes a line; true if it is to be written.
    fn is_new(&self, now: Instant, line: impl Hash) -> bool {
        let mut lines = self.lines.lock().unwrap_or_else(PoisonError::into_inner);
        lines.take_if(|(since, all)| now >= *since + REPEAT_INTERVAL || all.len() >= RECENT_MAX);
        lines.get_or_insert_with(|| (now, BTreeSet::new())).1.insert(self.hasher.hash_one(line))
    }
}

/// Change that was asked for, and whose result is still to be logged.
#[derive(Debug, Hash)]
pub(crate) struct Entry {
    caller: String,
    change: &'static str,
    object: String,
    request: Option<String>,
    hosts: Option<String>,
}

impl Entry {
    /// Logs the request of a mutation, unless it repeats a recent one.
    pub(crate) fn of_mutation(recent: &Recent, caller: &Caller, id: &RequestId, mutation: &Mutation) -> Self {
        let (request, hosts) = (Some(id.to_string()), hosts(mutation));
        let entry = Self { request, hosts, ..Self::new(caller, mutation.verb(), object(mutation)) };
        let owner = mutation.owner().map(ObjectUid::as_str);
        if recent.is_new(Instant::now(), (&entry, owner, caller.address, caller.forwarded)) {
            entry.requested(caller, owner);
        }
        entry
    }

    /// Logs the request of a change that is no [`Mutation`].
    pub(crate) fn of_action(caller: &Caller, change: &'static str, object: String) -> Self {
        let entry = Self::new(caller, change, object);
        entry.requested(caller, None);
        entry
    }

    fn new(caller: &Caller, change: &'static str, object: String) -> Self {
        Self { caller: caller.identity.to_string(), change, object, request: None, hosts: None }
    }

    fn requested(&self, caller: &Caller, owner: Option<&str>) {
        let (forwarded, from) = (caller.forwarded, caller.address.map(|address| address.to_string()));
        let Self { caller, change, object, request, hosts } = self;
        tracing::info!(target: TARGET, caller, change, object, request, owner, from, forwarded, hosts, "requested");
    }

    /// Logs that the change was made.
    pub(crate) fn done(&self, revision: Option<u64>) {
        let Self { caller, change, object, request, hosts } = self;
        tracing::info!(target: TARGET, caller, change, object, request, revision, hosts, "done");
    }

    /// Logs the error that the caller gets.
    pub(crate) fn failed(&self, error: &dyn Display) {
        let Self { caller, change, object, request, .. } = self;
        tracing::info!(target: TARGET, caller, change, object, request, error = error.to_string(), "failed");
    }

    /// Logs the error, unless this request has had it recently.
    pub(crate) fn failed_once(&self, recent: &Recent, error: &str) {
        if recent.is_new(Instant::now(), (self, error)) {
            self.failed(&error);
        }
    }
}

/// Lists the hosts that a mutation allows; `None` if it leaves them alone.
fn hosts(mutation: &Mutation) -> Option<String> {
    let names: Vec<_> = match mutation {
        Mutation::CreateVolume { spec, .. } => spec.allowed_hosts.0.iter().map(HostNqn::as_str).collect(),
        Mutation::UpdateVolume { change, .. } => {
            change.allowed_hosts.as_ref()?.0.iter().map(HostNqn::as_str).collect()
        }
        Mutation::SetAttachments { change, .. } => {
            let attached = change.attachments.iter().map(|one| one.host_nqn.as_str());
            attached.chain(change.secrets.values().map(|secret| secret.host.as_str())).collect()
        }
        _ => return None,
    };
    Some(format!("[{}]", names.join(", ")))
}

/// Names what a mutation changes, with the arguments that no Kubernetes object records.
fn object(mutation: &Mutation) -> String {
    match mutation {
        Mutation::PutNode { name, .. }
        | Mutation::DeleteNode { name, .. }
        | Mutation::UnbindNode { name }
        | Mutation::AbandonNode { name } => format!("node {name}"),
        Mutation::RenameNode { from, to } => format!("node {from}, to {to}"),
        Mutation::AbandonPool { node, pool } => format!("pool {pool} of node {node}"),
        Mutation::CreateVolume { name, adopt: Some(id), .. } => format!("volume {name}, adopting {id}"),
        Mutation::CreateVolume { name, .. }
        | Mutation::UpdateVolume { name, .. }
        | Mutation::SetClaimRecord { name, .. }
        | Mutation::DeleteVolume { name, .. }
        | Mutation::ReleaseVolume { name, .. }
        | Mutation::RotateLinkKeys { name: Some(name) }
        | Mutation::ScrubVolume { name }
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
        Mutation::RevertVolume { name, request, .. } => format!("volume {name}, {}", request.action),
        Mutation::AcceptLoss { name, node } => format!("volume {name}, from node {node}"),
        Mutation::CreateSnapshot { name, volume, .. } => format!("snapshot {name} of volume {volume}"),
        Mutation::ImportSnapshot { name, request, .. } => {
            format!("snapshot {name} for volume {}", request.volume)
        }
        Mutation::DeleteSnapshot { name, .. } | Mutation::ReleaseSnapshot { name, .. } => {
            format!("snapshot {name}")
        }
        Mutation::PurgeTrash { id: Some(id) } => format!("trash entry {id}"),
        Mutation::PurgeTrash { id: None } => "the whole trash".to_owned(),
        Mutation::SetRetention { retention } => format!("the trash, kept for {} ms", retention.0),
        Mutation::SetQuotas { quotas } => {
            format!("the quotas, {} of them for one namespace", quotas.namespaces.len())
        }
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_line_is_written_again_after_the_interval_or_many_others() {
        let (recent, now) = (Recent::default(), Instant::now());
        let later = now + REPEAT_INTERVAL;
        assert_eq!([now, now, later, later].map(|at| recent.is_new(at, "a")), [true, false, true, false]);
        assert!((0..RECENT_MAX).all(|line| recent.is_new(later, line)) && recent.is_new(later, "a"));
    }
}
