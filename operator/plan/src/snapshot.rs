//! The plan for one `Snapshot`.

use basalt_crds as crds;
use basalt_crds::SnapshotStatus;
use basalt_model::{Lifecycle, Mutation, Snapshot, SnapshotName, VolumeName};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use k8s_openapi::jiff::Timestamp;

use crate::definition::Definition;
use crate::intent::Intent;
use crate::kind::{self, Kind, Next, Pass};
use crate::object::{Facts, Recorded};
use crate::ownership::{self, OwnershipError};
use crate::ownership_reasons::deletion_draft;
use crate::spec::{adopted_snapshot, named};
use crate::{InvalidSpec, ObservedSnapshot, Plan, Progress, Seen, snapshot_status};

/// Relation between an object that is not being deleted and the control plane.
#[derive(Debug)]
pub(crate) enum Situation<'a> {
    /// The control plane cannot be asked.
    Unreachable(&'a str),
    /// The control plane answers, but the object's snapshot cannot be worked with. Nothing is done.
    Blocked(OwnershipError<'a, Snapshot>),
    /// The snapshot is being deleted, which this object did not ask for.
    DeletedByOther(&'a Snapshot),
    /// The specification is invalid.
    Invalid(InvalidSpec),
    /// The snapshot was not asked for yet.
    Wanted(Box<Intent>),
    /// The snapshot is there, or on its way.
    Settled(&'a Snapshot),
}

/// Plans the next step for a `Snapshot`. `progress` has the results of the plans before.
#[must_use]
pub fn plan_snapshot(
    object: &crds::Snapshot,
    definition: &Definition,
    seen: &Seen<ObservedSnapshot>,
    progress: &Progress,
    now: Timestamp,
) -> Plan<SnapshotStatus> {
    kind::plan(object, definition, seen, progress, now)
}

impl Kind for crds::Snapshot {
    type Observed = ObservedSnapshot;
    type Status = SnapshotStatus;

    fn metadata(&self) -> &ObjectMeta {
        &self.metadata
    }

    fn status(&self) -> Option<&SnapshotStatus> {
        self.status.as_ref()
    }

    fn take_over(&self, facts: &mut Facts<'_>, seen: &Seen<ObservedSnapshot>) {
        ownership::take_over(facts, self.spec.snapshot_id.as_deref(), &recorded(self), seen);
    }

    fn plan_live(pass: &Pass<'_, Self>) -> Plan<SnapshotStatus> {
        let (situation, rejection) =
            (assess(pass.object, &pass.facts, pass.seen), pass.progress.last_rejection());
        let next = match &situation {
            Situation::Wanted(intent) => Next::request(intent),
            Situation::Settled(_) => Next::Settled,
            _ => Next::Retry,
        };
        pass.finish(snapshot_status::live(pass, &situation, rejection), next, rejection)
    }

    fn plan_deletion(pass: &Pass<'_, Self>) -> Plan<SnapshotStatus> {
        let Pass { object, facts, definition, seen, progress, .. } = pass;
        let recorded = recorded(object);
        let deletion = ownership::deletion(facts, &recorded, definition, seen, |present| {
            deletion_request(object, facts, present)
        });
        let status = deletion_draft(pass, &deletion, recorded.id).finish();
        pass.finish(status, deletion.next(), progress.last_rejection())
    }
}

fn assess<'a>(
    object: &'a crds::Snapshot,
    facts: &Facts<'_>,
    seen: &'a Seen<ObservedSnapshot>,
) -> Situation<'a> {
    let (cluster, found) = match seen {
        Seen::Unreachable { message } => return Situation::Unreachable(message),
        Seen::Answered { cluster, found } => (*cluster, found),
    };
    let present = match ownership::find(facts, &recorded(object), cluster, found) {
        Err(error) => return Situation::Blocked(error),
        Ok(None) => {
            return wanted(object, facts).map(Box::new).map_or_else(Situation::Invalid, Situation::Wanted);
        }
        Ok(Some(present)) => present,
    };
    match &present.lifecycle {
        Lifecycle::Deleting(_) => Situation::DeletedByOther(present),
        // Nothing of what was asked can change.
        Lifecycle::Active | Lifecycle::Released => Situation::Settled(present),
    }
}

fn wanted(object: &crds::Snapshot, facts: &Facts<'_>) -> Result<Intent, InvalidSpec> {
    let create = Mutation::CreateSnapshot {
        name: named("metadata.name", SnapshotName::new(facts.name))?,
        uid: Some(facts.owner.clone()),
        volume: named("spec.volume", VolumeName::new(object.spec.volume.as_str()))?,
        adopt: adopted_snapshot(&object.spec)?,
    };
    Ok(Intent::new(facts, 0, create))
}

/// Request for the snapshot of an object that is deleted. The policy is read from the object at this moment,
/// whatever the control plane heard last.
fn deletion_request(object: &crds::Snapshot, facts: &Facts<'_>, present: &Snapshot) -> Mutation {
    let (name, uid) = (present.name.clone(), Some(facts.owner.clone()));
    match object.spec.reclaim_policy {
        crds::volume::ReclaimPolicy::Delete => Mutation::DeleteSnapshot { name, uid },
        crds::volume::ReclaimPolicy::Retain => Mutation::ReleaseSnapshot { name, uid },
    }
}

fn recorded(object: &crds::Snapshot) -> Recorded<'_> {
    let status = object.status.as_ref();
    Recorded {
        id: status.and_then(|status| status.snapshot_id.as_deref()),
        owner: status.and_then(|status| status.owner_uid.as_deref()),
        cluster: status.and_then(|status| status.cluster_id.as_deref()),
        last_revert: 0,
    }
}
