//! Builder of the next status of an object, with the phases and conditions that all kinds share.

use basalt_crds::{Condition, Conditions, Status};
use basalt_model::ClusterId;
use k8s_openapi::jiff::Timestamp;

use crate::condition_reason::{ConditionReason, refused, unreachable};
use crate::{Event, Rejection, Urgency};

pub(crate) const READY: &str = "Ready";
pub(crate) const SYNCED: &str = "Synced";

/// Status of a custom resource, as far as the shared code needs to know it.
pub(crate) trait ResourceStatus: Clone + Default + PartialEq {
    type Phase: Copy;
    /// Phase before the control plane has accepted the object.
    const PENDING: Self::Phase;
    /// Phase of an object whose record in the control plane existed and cannot be used.
    const BLOCKED: Self::Phase;
    const DELETING: Self::Phase;
    /// Conditions that keep their last value while the control plane is unreachable.
    const KEPT_WHILE_UNREACHABLE: &'static [&'static str];

    fn conditions(&self) -> &[Condition];
    fn shared_fields(&mut self) -> SharedFields<'_, Self::Phase>;

    /// Returns true if the status shows that the control plane once had a record for the object.
    fn was_recorded(&self) -> bool;

    /// Returns events for changes outside of the conditions.
    fn other_events(&self, _name: &str, _old: &Self) -> Vec<Event> {
        Vec::new()
    }

    /// Returns true for an event that every creation would emit. It is left out.
    fn is_routine(_event: &Event) -> bool {
        false
    }

    /// Returns the status without its measurements of used space.
    fn without_usage(&self) -> Self;

    /// Returns true if the change from `old` is a step within a creation, for which nobody waits.
    fn is_passing(&self, _old: &Self) -> bool {
        false
    }

    /// Returns the urgency of the change from `old`.
    fn urgency(&self, old: &Self) -> Urgency {
        if self.is_passing(old) {
            Urgency::Passing
        } else if self.without_usage() == old.without_usage() {
            Urgency::Usage
        } else {
            Urgency::Prompt
        }
    }
}

/// Fields that the status of every kind has.
pub(crate) struct SharedFields<'a, P> {
    pub(crate) phase: &'a mut Option<P>,
    pub(crate) observed_generation: &'a mut Option<i64>,
    pub(crate) conditions: &'a mut Vec<Condition>,
    pub(crate) name_taken_by: &'a mut Option<String>,
}

/// Status under construction. Fields keep their last value until they are set; conditions are dropped unless
/// they are set or kept.
pub(crate) struct Draft<'a, S> {
    pub(crate) status: S,
    pub(crate) conditions: Conditions<'a>,
    /// Id of the cluster that answered; `None` if none did.
    pub(crate) cluster_id: Option<String>,
}

impl<'a, S: ResourceStatus> Draft<'a, S> {
    pub(crate) fn new(
        old: Option<&'a S>,
        generation: i64,
        cluster: Option<ClusterId>,
        now: Timestamp,
    ) -> Self {
        let conditions = Conditions::new(old.map_or(&[], S::conditions), generation, now);
        let mut status = old.cloned().unwrap_or_default();
        *status.shared_fields().observed_generation = Some(generation);
        // This field is a part of the reason `NameTaken`, and is dropped with its conditions.
        *status.shared_fields().name_taken_by = None;
        Self { status, conditions, cluster_id: cluster.map(|cluster| cluster.to_string()) }
    }

    pub(crate) fn set(&mut self, type_: &str, status: Status, reason: &ConditionReason) {
        self.conditions.set(type_, status, &reason.name, reason.message.clone());
    }

    pub(crate) fn set_phase(&mut self, phase: S::Phase) {
        *self.status.shared_fields().phase = Some(phase);
    }

    pub(crate) fn not_ready(&mut self, phase: S::Phase, reason: &ConditionReason) {
        self.set_phase(phase);
        self.set(READY, Status::False, reason);
    }

    pub(crate) fn not_synced(&mut self, reason: &ConditionReason) {
        self.set(SYNCED, Status::False, reason);
    }

    /// Marks the object as neither ready nor synced.
    pub(crate) fn fail(&mut self, phase: S::Phase, reason: &ConditionReason) {
        self.not_ready(phase, reason);
        self.not_synced(reason);
    }

    /// Marks it as unknown whether the object is ready or synced.
    pub(crate) fn unknown(&mut self, reason: &ConditionReason) {
        self.set(READY, Status::Unknown, reason);
        self.set(SYNCED, Status::Unknown, reason);
    }

    /// Records that the control plane has not accepted the object yet, or has refused it.
    pub(crate) fn pending(&mut self, rejection: Option<&Rejection>) {
        let asking = || ConditionReason::new("Pending", "asking the control plane");
        self.fail(S::PENDING, &rejection.map_or_else(asking, refused));
    }

    /// Records that the control plane answers, but its record does not belong to this object.
    pub(crate) fn blocked(&mut self, reason: &ConditionReason) {
        self.fail(if self.status.was_recorded() { S::BLOCKED } else { S::PENDING }, reason);
    }

    /// Records that the control plane cannot be asked. The last observations stay.
    pub(crate) fn unreachable(&mut self, message: &str) {
        self.status.shared_fields().phase.get_or_insert(S::PENDING);
        self.unknown(&unreachable(message));
        S::KEPT_WHILE_UNREACHABLE.iter().for_each(|type_| self.conditions.keep(type_));
    }

    pub(crate) fn finish(mut self) -> S {
        *self.status.shared_fields().conditions = self.conditions.finish();
        self.status
    }
}
