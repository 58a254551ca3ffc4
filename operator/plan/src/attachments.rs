//! The plan for the attachments of one `Volume`.
//!
//! A node that is missing from `status.attachments` must be unable to write, whichever request is still under
//! way. Two rules ensure that:
//!
//! * Write-ahead: a node stands in the status before the control plane is asked to let it in. The write fails
//!   for an old copy of the object, so it is made even if it changes nothing.
//! * Barrier: it leaves the status only once the control plane has the list of the object's present
//!   generation. That change voids all requests of earlier generations.

use std::collections::{BTreeMap, BTreeSet};

use basalt_crds as crds;
use basalt_crds::volume::{AttachmentState, AttachmentStatus};
use basalt_model::{AttachmentChange, Attachments, Mutation, Node, Volume};

use crate::condition_reason::{ConditionReason, delay_suffix, refused};
use crate::intent::{Intent, Rejection};
use crate::object::{Facts, Recorded};
use crate::ownership::{self, OwnershipError};
use crate::spec::attachment;
use crate::{ObservedVolume, Seen, proofs, sockets};

/// Next step for the attachments of a volume, and their status.
#[derive(Debug, Default)]
pub(crate) struct AttachmentPlan {
    /// Entries of `status.attachments`, ordered by node.
    pub(crate) entries: Vec<AttachmentStatus>,
    /// Request that goes before all others of the volume, so that their refusal holds no attach or detach
    /// back.
    pub(crate) intent: Option<Intent>,
    /// True if the status must be written before the request is sent.
    pub(crate) write_ahead: bool,
    /// Reason why an attach or detach is not complete.
    pub(crate) waiting: Option<ConditionReason>,
}

impl AttachmentPlan {
    pub(crate) fn new(
        object: &crds::Volume,
        facts: &Facts<'_>,
        recorded: &Recorded<'_>,
        seen: &Seen<ObservedVolume>,
        rejection: Option<&Rejection>,
    ) -> Self {
        let Seen::Answered { cluster, found } = seen else { return Self::idle(last_known(object)) };
        let none = Attachments::default();
        match ownership::find(facts, recorded, *cluster, found) {
            Ok(Some(present)) if !present.is_going() => Self::of(object, facts, present, found, rejection),
            // The control plane ends no volume that is attached.
            Ok(_) | Err(OwnershipError::Released(_) | OwnershipError::InTrash(_)) => {
                Self::idle(entries(object, None, &none, &[]))
            }
            // The object may be a lost one that was applied again. Its nodes still write.
            Err(OwnershipError::NameTaken(other)) => {
                Self::idle(entries(object, None, &other.attachments, &[]))
            }
            Err(
                OwnershipError::OtherCluster { .. }
                | OwnershipError::NoRecord { .. }
                | OwnershipError::Replaced { .. }
                | OwnershipError::RevertUnknown { .. },
            ) => Self::idle(last_known(object)),
        }
    }

    /// Names of the nodes that have access or may have it, for a sentence.
    pub(crate) fn nodes(&self) -> String {
        names(self.entries.iter())
    }

    /// Plan for a volume that cannot be changed now.
    fn idle(entries: Vec<AttachmentStatus>) -> Self {
        let waiting = under_way(&entries).map(|work| {
            ConditionReason::new("Applying", format!("waiting to {work}: the condition Synced says why"))
        });
        Self { entries, waiting, ..Self::default() }
    }

    fn of(
        object: &crds::Volume,
        facts: &Facts<'_>,
        present: &Volume,
        found: &ObservedVolume,
        rejection: Option<&Rejection>,
    ) -> Self {
        let (has, listed) = (&present.attachments, listed(object));
        let version = facts.generation.unsigned_abs();
        // An entry that would be refused is left out, so that it holds no other node back. The condition
        // Synced names it.
        let valid = object.spec.attachments.iter().filter_map(|asked| attachment(asked).ok());
        let valid = valid.chain(sockets::asked(object, Some(present)));
        let attachments: BTreeSet<_> =
            valid.filter(|asked| !present.spec.allowed_hosts.allows(&asked.host_nqn)).collect();
        let initialized = object.spec.initialized && present.blank;
        let needs_barrier = !listed.is_empty() && has.version != version;
        // A higher version means an old copy of the object, or an object that was restored: the write tells
        // them apart.
        let write_ahead = !attachments.is_subset(&has.wanted()) || has.version > version;
        // A recovery may have forgotten a step in the rotation of a socket's key, which no object repeats.
        let is_forgotten = has.sockets().next().is_some()
            && present.observed.as_ref().is_some_and(|seen| seen.attached_revision > has.revision);
        let differs = needs_barrier || initialized || is_forgotten || attachments != has.wanted();
        let mut change =
            AttachmentChange { version, initialized, ..AttachmentChange::next(has.version, attachments) };
        found.proofs.add_to(&mut change, object, present);
        let intent = (differs || change.is_about_proofs()).then(|| {
            let (name, uid) = (present.name.clone(), Some(facts.owner.clone()));
            Intent::new(facts, present.modified.0, Mutation::SetAttachments { name, uid, change })
        });
        let rejection = rejection.filter(|_| intent.is_some());
        let entries = entries(object, Some(present), has, if needs_barrier { listed } else { &[] });
        let waiting = rejection.map(refused).or_else(|| {
            under_way(&entries).map(|work| waiting_for_target(&work, present, found.node.as_ref()))
        });
        Self { entries, intent, write_ahead, waiting }
    }
}

fn listed(object: &crds::Volume) -> &[AttachmentStatus] {
    object.status.as_ref().map_or(&[], |status| &status.attachments)
}

/// Entries while the control plane says nothing of the volume: none leaves.
fn last_known(object: &crds::Volume) -> Vec<AttachmentStatus> {
    match &object.status {
        Some(status) if status.observed_generation == object.metadata.generation => {
            status.attachments.clone()
        }
        _ => entries(object, None, &Attachments::default(), listed(object)),
    }
}

/// One entry for each node that is asked for, that the control plane has, or that is `kept` from the status
/// before.
fn entries(
    object: &crds::Volume,
    present: Option<&Volume>,
    has: &Attachments,
    kept: &[AttachmentStatus],
) -> Vec<AttachmentStatus> {
    let kept =
        kept.iter().map(|old| (old.node.as_str(), (old.host_nqn.as_str(), AttachmentState::Detaching)));
    let mut nodes: BTreeMap<_, _> = kept.collect();
    for known in has.all() {
        nodes.insert(known.node.as_str(), (known.host_nqn.as_str(), AttachmentState::Detaching));
    }
    for asked in &object.spec.attachments {
        let is_attached = attachment(asked).is_ok_and(|asked| has.attached.contains(&asked));
        let state = if is_attached { AttachmentState::Attached } else { AttachmentState::Attaching };
        nodes.insert(&asked.node, (&asked.host_nqn, state));
    }
    let sockets = sockets::asked(object, present);
    for asked in &sockets {
        let state =
            if has.attached.contains(asked) { AttachmentState::Attached } else { AttachmentState::Attaching };
        nodes.insert(asked.node.as_str(), (asked.host_nqn.as_str(), state));
    }
    let entry = |(node, (nqn, state)): (&str, (&str, _))| {
        let old = listed(object).iter().find(|old| old.host_nqn == nqn);
        let (authentication, addresses, login) =
            old.map(|old| (old.authentication, old.addresses.clone(), old.login)).unwrap_or_default();
        let mut entry = AttachmentStatus {
            node: node.into(),
            host_nqn: nqn.into(),
            state,
            authentication,
            addresses,
            login,
        };
        present.iter().for_each(|present| proofs::describe(&mut entry, present));
        entry
    };
    nodes.into_iter().map(entry).collect()
}

/// Work that is left, as a part of a sentence: "detach a and attach b, c".
fn under_way(entries: &[AttachmentStatus]) -> Option<String> {
    let part = |(verb, state)| {
        let nodes = names(entries.iter().filter(|entry| entry.state == state));
        (!nodes.is_empty()).then(|| format!("{verb} {nodes}"))
    };
    let kinds = [("detach", AttachmentState::Detaching), ("attach", AttachmentState::Attaching)];
    kinds.into_iter().filter_map(part).reduce(|first, second| format!("{first} and {second}"))
}

/// Names of the first nodes, and the number of the others.
fn names<'a>(mut entries: impl Iterator<Item = &'a AttachmentStatus>) -> String {
    const NAMED_MAX: usize = 8;
    let named: Vec<_> = entries.by_ref().take(NAMED_MAX).map(|entry| entry.node.as_str()).collect();
    match entries.count() {
        0 => named.join(", "),
        more => format!("{} and {more} more", named.join(", ")),
    }
}

fn waiting_for_target(work: &str, present: &Volume, node: Option<&Node>) -> ConditionReason {
    let why = delay_suffix(node, &present.placement.pool);
    let reason = if why.is_empty() { "Applying" } else { "TargetUnavailable" };
    ConditionReason::new(
        reason,
        format!("waiting for storage node {} to {work}{why}", present.placement.node),
    )
}
