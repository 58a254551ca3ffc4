//! The status of one `Snapshot`: computed from observations, never from the specification.

use basalt_crds as crds;
use basalt_crds::snapshot::SnapshotPhase;
use basalt_crds::{Condition, SnapshotStatus, Status, format_bytes};
use basalt_model::{Snapshot, VolumeState};
use k8s_openapi::jiff::Timestamp;

use crate::condition_reason::{ConditionReason, camel_case};
use crate::draft::{Draft, READY, ResourceStatus, SYNCED, SharedFields};
use crate::intent::Rejection;
use crate::kind::Pass;
use crate::ownership_reasons::note_earlier_data;
use crate::snapshot::Situation;
use crate::{Event, integrity, integrity_status, quiesce, space};

impl ResourceStatus for SnapshotStatus {
    type Phase = SnapshotPhase;
    const PENDING: SnapshotPhase = SnapshotPhase::Pending;
    const BLOCKED: SnapshotPhase = SnapshotPhase::Unavailable;
    const DELETING: SnapshotPhase = SnapshotPhase::Deleting;
    const KEPT_WHILE_UNREACHABLE: &'static [&'static str] = &[space::MEASURED];

    fn conditions(&self) -> &[Condition] {
        &self.conditions
    }

    fn shared_fields(&mut self) -> SharedFields<'_, SnapshotPhase> {
        let Self { phase, observed_generation, conditions, name_taken_by, .. } = self;
        SharedFields { phase, observed_generation, conditions, name_taken_by }
    }

    fn was_recorded(&self) -> bool {
        self.snapshot_id.is_some()
    }

    fn without_usage(&self) -> Self {
        Self { used: None, conditions: space::unmeasured(&self.conditions), ..self.clone() }
    }

    fn other_events(&self, name: &str, old: &Self) -> Vec<Event> {
        integrity::events(&format!("snapshot {name}"), old.integrity.as_ref(), self.integrity.as_ref())
    }
}

/// Returns the status of an object that is not being deleted.
pub(crate) fn live(
    pass: &Pass<'_, crds::Snapshot>,
    situation: &Situation<'_>,
    rejection: Option<&Rejection>,
) -> SnapshotStatus {
    let mut draft = pass.draft();
    match situation {
        Situation::Unreachable(message) => draft.unreachable(message),
        Situation::Wanted(_) => draft.pending(rejection),
        Situation::Invalid(error) => {
            draft.fail(SnapshotPhase::Pending, &ConditionReason::new("Invalid", error.to_string()));
        }
        Situation::Settled(present) => {
            draft.observe(present);
            draft.conditions.set(SYNCED, Status::True, "Synced", "the control plane has accepted it");
            let measured = pass.seen.found().and_then(|found| found.space.as_ref());
            space::of_snapshot(&mut draft.conditions, present.id, measured);
        }
        Situation::DeletedByOther(present) => {
            draft.observe(present);
            let message = format!(
                "snapshot {} is being deleted, which this object did not ask for: delete this object",
                present.id
            );
            draft.not_synced(&ConditionReason::new("DeletedByOther", message));
        }
        Situation::Blocked(error) => {
            draft.blocked(&error.reason());
            draft.status.name_taken_by = error.name_taken_by();
        }
    }
    if draft.status.was_recorded() {
        quiesce::show(&mut draft.conditions, &pass.object.metadata);
    }
    let own = [draft.status.snapshot_id.as_deref(), pass.object.spec.snapshot_id.as_deref()];
    note_earlier_data(&mut draft.conditions, pass.seen, own);
    draft.finish()
}

impl Draft<'_, SnapshotStatus> {
    /// Records the control plane's view of our snapshot.
    fn observe(&mut self, present: &Snapshot) {
        let status = &mut self.status;
        status.snapshot_id = Some(present.id.to_string());
        status.owner_uid = present.uid.as_ref().map(ToString::to_string);
        status.volume_id = Some(present.source.to_string());
        status.cluster_id = self.cluster_id.clone();
        status.size = present.taken_at.map(|_| format_bytes(present.size.0));
        let allocated = present.observed.as_ref().and_then(|observed| observed.allocated);
        status.used = allocated.map(|allocated| format_bytes(allocated.0));
        let taken_at = present.taken_at.and_then(|at| i64::try_from(at.0).ok());
        let taken_at = taken_at.and_then(|at| Timestamp::from_second(at / 1000).ok());
        status.taken_at = taken_at.map(|at| at.to_string());
        status.node = Some(present.placement.node.to_string());
        status.pool = Some(present.placement.pool.to_string());
        status.integrity = present.integrity.as_ref().map(integrity_status);
        let node = &present.placement.node;
        let (phase, reason, message) = match &present.state {
            VolumeState::Creating => {
                let message = format!("node {node} has not reported yet that it is taken");
                (SnapshotPhase::Creating, "Creating", message)
            }
            VolumeState::Online | VolumeState::Degraded { .. } => {
                let copies =
                    present.copy_progress().map_or_else(String::new, |words| format!("; it is {words}"));
                (SnapshotPhase::Ready, "Ready", format!("volumes can be restored from it{copies}"))
            }
            VolumeState::Unavailable { reason, message } => {
                (SnapshotPhase::Unavailable, reason.as_str(), message.clone())
            }
            VolumeState::Faulted { reason, message } => {
                (SnapshotPhase::Faulted, reason.as_str(), message.clone())
            }
            VolumeState::Released => {
                (SnapshotPhase::Unavailable, "Released", "it was released and keeps its data".to_owned())
            }
            VolumeState::Deleting => (SnapshotPhase::Deleting, "Deleting", "it is being deleted".to_owned()),
        };
        status.phase = Some(phase);
        let reason = camel_case(reason).unwrap_or(phase.as_str());
        self.conditions.set(READY, (phase == SnapshotPhase::Ready).into(), reason, message);
    }
}
