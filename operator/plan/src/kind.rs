//! The steps that the plans of all kinds of objects share.
//!
//! [`plan`] reads the object's metadata and adds the finalizer before anything else. Then it hands a [`Pass`]
//! to the [`Kind`], which finds the next request and drafts the status. [`Pass::finish`] turns both into a
//! [`Plan`] with its events. A new kind implements [`Kind`] and [`ResourceStatus`].

use basalt_crds::Status;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use k8s_openapi::jiff::Timestamp;

use crate::draft::{Draft, ResourceStatus, SYNCED};
use crate::object::Facts;
use crate::volume_status::ATTACHMENTS;
use crate::{Definition, Finalizer, Intent, Plan, Progress, Rejection, Requeue, Seen, Urgency, events};

/// Kind of custom resource that the operator reconciles with the control plane.
pub(crate) trait Kind: Sized {
    /// State of the control plane that concerns one object.
    type Observed;
    type Status: ResourceStatus;

    fn metadata(&self) -> &ObjectMeta;
    fn status(&self) -> Option<&Self::Status>;

    /// Replaces the owner UID in `facts` if the object has taken over another object's data.
    fn take_over(&self, _facts: &mut Facts<'_>, _seen: &Seen<Self::Observed>) {}

    /// Returns true if the object shows an outage of the control plane even without a pending change.
    fn shows_every_outage(&self) -> bool {
        false
    }

    /// Returns true if the object's first status is a step within its creation, for which nobody waits.
    fn starts_with_passing(&self, _first: &Self::Status) -> bool {
        false
    }

    /// Plans for an object that has our finalizer and is not being deleted.
    fn plan_live(pass: &Pass<'_, Self>) -> Plan<Self::Status>;

    /// Plans for an object that has our finalizer and is being deleted.
    fn plan_deletion(pass: &Pass<'_, Self>) -> Plan<Self::Status>;
}

/// Inputs of one plan for one object.
pub(crate) struct Pass<'a, K: Kind> {
    pub(crate) object: &'a K,
    pub(crate) facts: Facts<'a>,
    pub(crate) definition: &'a Definition,
    pub(crate) seen: &'a Seen<K::Observed>,
    pub(crate) progress: &'a Progress,
    pub(crate) now: Timestamp,
}

/// Work that is left for an object.
#[derive(Debug)]
pub(crate) enum Next {
    /// Send this request to the control plane.
    Request(Box<Intent>),
    /// Nothing, until the object or the control plane changes.
    Settled,
    /// Nothing can be done now: try again after a delay.
    Retry,
    /// Remove the finalizer, so that the object goes away.
    RemoveFinalizer,
}

impl Next {
    pub(crate) fn request(intent: &Intent) -> Self {
        Self::Request(Box::new(intent.clone()))
    }
}

/// Plans the next step for an object of any kind.
pub(crate) fn plan<K: Kind>(
    object: &K,
    definition: &Definition,
    seen: &Seen<K::Observed>,
    progress: &Progress,
    now: Timestamp,
) -> Plan<K::Status> {
    let Some(mut facts) = Facts::of(object.metadata(), progress.accepted) else { return Plan::idle() };
    object.take_over(&mut facts, seen);
    let pass = Pass { object, facts, definition, seen, progress, now };
    let shows_outage = || progress.is_unreadable || !pass.is_synced() || object.shows_every_outage();
    match (pass.facts.deleted.is_some(), pass.facts.has_finalizer) {
        (true, false) => Plan::idle(),
        // The finalizer comes before any request, so that a deletion always waits for the operator.
        (false, false) => Plan { finalizer: Finalizer::Add, ..Plan::idle() },
        // An outage concerns the whole cluster. Showing it would cost two writes for each object.
        (false, true) if seen.found().is_none() && !shows_outage() => {
            Plan { requeue: Requeue::Backoff, ..Plan::idle() }
        }
        (false, true) => K::plan_live(&pass),
        (true, true) => K::plan_deletion(&pass),
    }
}

impl<K: Kind> Pass<'_, K> {
    /// Returns true if the status says that the present specification is in effect, attachments included.
    fn is_synced(&self) -> bool {
        let conditions = self.object.status().map_or(&[][..], |status| status.conditions());
        let holds = |type_: &str| {
            let found = conditions.iter().find(|condition| condition.type_ == type_)?;
            Some(
                found.status == Status::True.as_str()
                    && found.observed_generation == Some(self.facts.generation),
            )
        };
        holds(SYNCED) == Some(true) && holds(ATTACHMENTS) != Some(false)
    }

    /// Starts the next status from the present one.
    pub(crate) fn draft(&self) -> Draft<'_, K::Status> {
        let cluster = match self.seen {
            Seen::Unreachable { .. } => None,
            Seen::Answered { cluster, .. } => Some(*cluster),
        };
        Draft::new(self.object.status(), self.facts.generation, cluster, self.now)
    }

    /// Builds the plan that leads to `status`. `rejection` is the refusal of the request in `next`, if it was
    /// sent before in this reconciliation.
    pub(crate) fn finish(
        &self,
        status: K::Status,
        next: Next,
        rejection: Option<&Rejection>,
    ) -> Plan<K::Status> {
        let (finalizer, requeue) = match next {
            // The outcome of the request is not known yet, so the plan after it writes the status.
            Next::Request(intent) if rejection.is_none() => {
                return Plan { intent: Some(*intent), ..Plan::idle() };
            }
            Next::Request(_) | Next::Retry => (Finalizer::Keep, Requeue::Backoff),
            Next::Settled => (Finalizer::Keep, Requeue::OnChange),
            Next::RemoveFinalizer => (Finalizer::Remove, Requeue::OnChange),
        };
        let old = self.object.status();
        let mut events = events::of_transition(old.map_or(&[], |old| old.conditions()), status.conditions());
        events.extend(status.other_events(self.facts.name, old.unwrap_or(&K::Status::default())));
        events.retain(|event| !K::Status::is_routine(event));
        let may_wait = finalizer == Finalizer::Keep && requeue == Requeue::OnChange && events.is_empty();
        let urgency = match old {
            Some(old) if may_wait && *old != status => status.urgency(old),
            None if may_wait && self.object.starts_with_passing(&status) => Urgency::Passing,
            _ => Urgency::Prompt,
        };
        // Nobody would read the status of an object that is about to go away.
        let status = Some(status).filter(|status| finalizer != Finalizer::Remove && Some(status) != old);
        Plan { finalizer, intent: None, events, status, urgency, requeue }
    }
}
