//! Decisions for one `GroupSnapshot` (docs/internals/group-snapshots.md).
//!
//! A snapshot gets its object only after the group's status lists it as a member. That object adopts the
//! snapshot by its id, so it can never take another one.

pub mod attempt;

use std::collections::BTreeSet;
use std::sync::Arc;

use basalt_crds::group_snapshot::{GROUP_LABEL, GroupMember, GroupPhase};
use basalt_crds::quiesce::OUTCOME_ANNOTATION;
use basalt_crds::schedule::Selector;
use basalt_crds::snapshot::SnapshotPhase;
use basalt_crds::volume::ReclaimPolicy;
use basalt_crds::{
    Conditions, GroupSnapshot, GroupSnapshotStatus, OWNER_UID_ANNOTATION, Snapshot, SnapshotSpec,
};
use k8s_openapi::jiff::Timestamp;
use sha2::{Digest, Sha256};

use crate::definition::{Cause, Definition};
use crate::draft::READY;
use crate::object::Facts;
use crate::quiesce::{FLUSHED, Outcome};
use crate::schedule::{Observed, selection};

/// Part of a member's 63 characters that its group's name may take.
const PREFIX_CHARS_MAX: usize = 46;

/// Next step for a group.
#[derive(Debug, PartialEq)]
pub enum Step {
    /// Nothing to do.
    Idle,
    /// Adds our finalizer.
    AddFinalizer,
    /// Makes an attempt.
    Take,
    /// Creates the objects of members.
    Create(Vec<Snapshot>),
    /// Stores a status.
    Report(GroupSnapshotStatus),
    /// Deletes the objects of members.
    Delete(Vec<Arc<Snapshot>>),
    /// Deletes the snapshots of the attempts up to this one, and then removes our finalizer.
    Finish(u32),
}

/// Plans the next step. `snapshot` finds an object by its name, in a cache that may lag.
#[must_use]
pub fn plan(
    group: &GroupSnapshot,
    definition: &Definition,
    snapshot: &dyn Fn(&str) -> Option<Arc<Snapshot>>,
    now: Timestamp,
) -> Step {
    let Some(facts) = Facts::of(&group.metadata, 0) else { return Step::Idle };
    let old = group.status.clone().unwrap_or_default();
    let report = |phase, reason, message: &str| {
        let new = status(group, phase, reason, message, now);
        if new == old { Step::Idle } else { Step::Report(new) }
    };
    let cause = facts.deleted.map(|_| definition.cause(&facts));
    match cause {
        None if !facts.has_finalizer => return Step::AddFinalizer,
        Some(_) if !facts.has_finalizer => return Step::Idle,
        Some(Cause::DefinitionRemoved) => return Step::Finish(0),
        _ => (),
    }
    let phase = old.phase.unwrap_or(GroupPhase::Pending);
    let absent = old.members.iter().filter(|member| snapshot(&member.snapshot).is_none());
    if phase == GroupPhase::Creating && absent.clone().next().is_some() {
        return Step::Create(absent.map(|member| object(group, old.attempts, member)).collect());
    }
    let own = |member: &GroupMember| {
        snapshot(&member.snapshot).filter(|found| {
            let recorded = found.status.as_ref().and_then(|status| status.snapshot_id.as_ref());
            recorded.or(found.spec.snapshot_id.as_ref()) == Some(&member.snapshot_id)
        })
    };
    match (cause, phase) {
        (Some(Cause::DefinitionUnknown(why)), _) => report(GroupPhase::Deleting, "DefinitionUnknown", why),
        (Some(_), GroupPhase::Deleting) => {
            let mut left: Vec<_> = old.members.iter().filter_map(own).collect();
            if left.is_empty() {
                return Step::Finish(old.attempts.saturating_sub((!old.members.is_empty()).into()));
            }
            left.retain(|member| member.metadata.deletion_timestamp.is_none());
            Step::Delete(left)
        }
        (Some(_), _) => report(GroupPhase::Deleting, "Deleting", "its Snapshots are being deleted"),
        (None, GroupPhase::Failed) => Step::Idle,
        (None, _) if old.members.is_empty() => Step::Take,
        (None, _) => {
            let phase_of = |member: &GroupMember| own(member)?.status.as_ref()?.phase;
            match old.members.iter().find(|member| phase_of(member) != Some(SnapshotPhase::Ready)) {
                None => report(GroupPhase::Ready, "Ready", "volumes can be restored from all members"),
                Some(member) if phase == GroupPhase::Creating && phase_of(member).is_none() => Step::Idle,
                Some(member) => {
                    let state = phase_of(member).map_or("deleted", SnapshotPhase::as_str);
                    report(
                        GroupPhase::Unavailable,
                        "MemberNotReady",
                        &format!("Snapshot {} is {state}", member.snapshot),
                    )
                }
            }
        }
    }
}

/// Returns the group's status with another phase.
#[must_use]
pub fn status(
    group: &GroupSnapshot,
    phase: GroupPhase,
    reason: &str,
    message: &str,
    now: Timestamp,
) -> GroupSnapshotStatus {
    let old = group.status.clone().unwrap_or_default();
    let mut conditions = Conditions::new(&old.conditions, group.metadata.generation.unwrap_or_default(), now);
    conditions.set(READY, (phase == GroupPhase::Ready).into(), reason, message);
    conditions.keep(FLUSHED);
    let conditions = conditions.finish();
    GroupSnapshotStatus { phase: Some(phase), conditions, ..old }
}

/// Returns the names of the Volumes that a selector matches.
#[must_use]
pub fn selected(selector: &Selector, observed: &Observed) -> BTreeSet<String> {
    selection::select(selector, observed).iter().filter_map(|volume| volume.metadata.name.clone()).collect()
}

/// Returns the name of a volume's snapshot in one attempt.
#[must_use]
pub fn member_name(group: &GroupSnapshot, attempt: u32, volume: &str) -> String {
    let prefix: String =
        group.metadata.name.iter().flat_map(|name| name.chars()).take(PREFIX_CHARS_MAX).collect();
    let hash = Sha256::digest(format!("{}/{volume}", group.token(attempt)));
    format!("{}-{}", prefix.trim_end_matches(['.', '-']), hex::encode(&hash[..8]))
}

fn object(group: &GroupSnapshot, attempt: u32, member: &GroupMember) -> Snapshot {
    let spec = SnapshotSpec {
        volume: member.volume.clone(),
        reclaim_policy: ReclaimPolicy::Delete,
        snapshot_id: Some(member.snapshot_id.clone()),
    };
    let labels = [
        (GROUP_LABEL.to_owned(), group.metadata.name.clone().unwrap_or_default()),
        ("velero.io/exclude-from-backup".to_owned(), true.to_string()),
    ];
    let mut object = Snapshot::new(&member.snapshot, spec);
    object.metadata.labels = Some(labels.into());
    let outcome = group.status.as_ref().and_then(|status| Outcome::among(&status.conditions));
    let outcome = outcome.map(|outcome| (OUTCOME_ANNOTATION.to_owned(), outcome.annotation()));
    let owner = (OWNER_UID_ANNOTATION.to_owned(), group.token(attempt));
    object.metadata.annotations = Some(outcome.into_iter().chain([owner]).collect());
    object
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn taken(phase: &str, deleted: Option<&str>) -> GroupSnapshot {
        let finalizers = [basalt_crds::FINALIZER];
        let members = json!([{"volume": "v", "snapshot": "s", "snapshotId": "1"}]);
        let group = json!({
            "metadata": {"name": "g", "uid": "u", "finalizers": finalizers, "deletionTimestamp": deleted},
            "spec": {"volumes": ["v"]},
            "status": {"phase": phase, "attempts": 3, "members": members},
        });
        serde_json::from_value(group).unwrap()
    }

    #[test]
    fn a_member_is_created_once_and_deleted_only_with_its_group() {
        let (now, deleted) = (Timestamp::UNIX_EPOCH, Some("2030-01-01T00:00:00Z"));
        let step = |group, found: Option<&Snapshot>| {
            plan(&group, &Definition::default(), &|_| found.cloned().map(Arc::new), now)
        };
        let Step::Create(created) = step(taken("Creating", None), None) else { panic!("not created") };
        let (member, mut foreign) = (&created[0], created[0].clone());
        foreign.spec.snapshot_id = None;
        let Step::Report(lost) = step(taken("Ready", None), None) else { panic!("not reported") };
        assert_eq!(lost.phase, Some(GroupPhase::Unavailable));

        assert_eq!(
            step(taken("Deleting", deleted), Some(member)),
            Step::Delete(vec![Arc::new(member.clone())])
        );
        assert_eq!(step(taken("Deleting", deleted), Some(&foreign)), Step::Finish(2));
        let removed =
            plan(&taken("Ready", deleted), &Definition::Removed, &|_| Some(Arc::new(member.clone())), now);
        assert_eq!(removed, Step::Finish(0));
    }

    #[test]
    fn a_group_is_ready_again_with_its_member() {
        for (own, phase, reason) in
            [("Ready", "Faulted", "MemberNotReady"), ("Unavailable", "Ready", "Ready")]
        {
            let status = json!({"phase": phase, "snapshotId": "1", "conditions": []});
            let member = json!({"metadata": {"name": "s"}, "spec": {"volume": "v"}, "status": status});
            let member: Arc<Snapshot> = Arc::new(serde_json::from_value(member).unwrap());
            let (group, now) = (taken(own, None), Timestamp::UNIX_EPOCH);
            let step = plan(&group, &Definition::default(), &|_| Some(Arc::clone(&member)), now);
            assert!(matches!(&step, Step::Report(new) if new.conditions[0].reason == reason), "{step:?}");
        }
    }
}
