//! The plan for one `Volume`.

use basalt_crds as crds;
use basalt_crds::VolumeStatus;
use basalt_crds::volume::VolumePhase;
use basalt_model::{InvalidTime, Lifecycle, Mutation, ObjectUid, Retention, Volume, VolumeName};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use k8s_openapi::jiff::Timestamp;

use crate::attachments::AttachmentPlan;
use crate::backup::{restored_spec, wait_reason};
use crate::condition_reason::ConditionReason;
use crate::definition::Definition;
use crate::drift::next_change;
use crate::immutable::contradiction;
use crate::intent::{Intent, Rejection};
use crate::kind::{self, Kind, Next, Pass};
use crate::object::{Facts, Recorded};
use crate::ownership::{self, Deletion, OwnershipError};
use crate::ownership_reasons::deletion_draft;
use crate::spec::{adopted_id, attachment, named, retention};
use crate::{
    InvalidSpec, ObservedVolume, Plan, Progress, Seen, revert, sockets, spread_group, volume_status,
};

/// Relation between an object that is not being deleted and the control plane.
#[derive(Debug)]
pub(crate) enum Situation<'a> {
    /// The control plane cannot be asked.
    Unreachable(&'a str),
    /// The control plane answers, but the object's volume cannot be worked with. Nothing is done.
    Blocked(OwnershipError<'a, Volume>),
    /// The volume is being deleted, which this object did not ask for.
    DeletedByOther(&'a Volume),
    /// The specification is invalid.
    Invalid { error: InvalidSpec, present: Option<&'a Volume> },
    /// The volume waits for the data of its backup.
    Restoring(ConditionReason),
    /// The volume does not exist yet.
    Wanted(Intent),
    /// The volume exists and differs from the specification.
    Drifted { present: &'a Volume, intent: Intent },
    /// The volume exists, and a field that cannot change is not true of it. The rest of the specification is
    /// brought into effect.
    Contradicted { present: &'a Volume, message: String, intent: Option<Intent> },
    /// The object is deleted, and the volume is served until it is detached.
    Held(&'a Volume),
    /// The volume exists as specified.
    Settled(&'a Volume),
}

/// Plans the next step for a `Volume`. `progress` has the results of the plans before.
#[must_use]
pub fn plan_volume(
    object: &crds::Volume,
    definition: &Definition,
    seen: &Seen<ObservedVolume>,
    progress: &Progress,
    now: Timestamp,
) -> Plan<VolumeStatus> {
    kind::plan(object, definition, seen, progress, now)
}

impl Kind for crds::Volume {
    type Observed = ObservedVolume;
    type Status = VolumeStatus;

    fn metadata(&self) -> &ObjectMeta {
        &self.metadata
    }

    fn status(&self) -> Option<&VolumeStatus> {
        self.status.as_ref()
    }

    fn take_over(&self, facts: &mut Facts<'_>, seen: &Seen<ObservedVolume>) {
        ownership::take_over(facts, self.spec.volume_id.as_deref(), &recorded(self), seen);
    }

    /// A share keeps its server while `Ready` is not true. No successor could be attached in an outage.
    fn shows_every_outage(&self) -> bool {
        self.is_shared()
    }

    /// The CSI driver waits only for the end of a creation, whereas a person watches its start too.
    fn starts_with_passing(&self, first: &VolumeStatus) -> bool {
        let (key, driver) = crds::MANAGED_BY_CSI;
        let maker = self.metadata.labels.as_ref().and_then(|labels| labels.get(key));
        first.phase == Some(VolumePhase::Creating) && maker.is_some_and(|maker| maker == driver)
    }

    fn plan_live(pass: &Pass<'_, Self>) -> Plan<VolumeStatus> {
        reconcile(pass, &attachment_plan(pass), &assess(pass.object, &pass.facts, pass.seen, pass.progress))
    }

    fn plan_deletion(pass: &Pass<'_, Self>) -> Plan<VolumeStatus> {
        let Pass { object, facts, definition, seen, progress, .. } = pass;
        let (recorded, attachments) = (recorded(object), attachment_plan(pass));
        let deletion = ownership::deletion(facts, &recorded, definition, seen, |present| {
            deletion_request(object, facts, present)
        });
        if let Deletion::Requested { present, .. } = deletion
            && !attachments.entries.is_empty()
        {
            return reconcile(pass, &attachments, &Situation::Held(present));
        }
        let status = deletion_draft(pass, &deletion, recorded.id).finish_with(&attachments);
        pass.finish(status, deletion.next(), progress.last_rejection())
    }
}

fn attachment_plan(pass: &Pass<'_, crds::Volume>) -> AttachmentPlan {
    let Pass { object, facts, seen, progress, .. } = pass;
    AttachmentPlan::new(object, facts, &recorded(object), seen, attachments_rejection(progress))
}

fn attachments_rejection(progress: &Progress) -> Option<&Rejection> {
    progress.rejection_of(|mutation| matches!(mutation, Mutation::SetAttachments { .. }))
}

fn reconcile(
    pass: &Pass<'_, crds::Volume>,
    attachments: &AttachmentPlan,
    situation: &Situation<'_>,
) -> Plan<VolumeStatus> {
    let next = match situation {
        Situation::Wanted(intent)
        | Situation::Drifted { intent, .. }
        | Situation::Contradicted { intent: Some(intent), .. } => Next::request(intent),
        _ if pass.seen.found().is_some_and(|found| found.proofs.is_incomplete()) => Next::Retry,
        Situation::Settled(_)
        | Situation::Held(_)
        | Situation::Restoring(_)
        | Situation::Contradicted { intent: None, .. } => Next::Settled,
        _ => Next::Retry,
    };
    let rejection = match &next {
        Next::Request(intent) => pass.progress.rejection_of(|refused| *refused == intent.mutation),
        _ => None,
    };
    // Attachments come first, but their refusal holds no other change back.
    let has_other_work = matches!(next, Next::Request(_)) && rejection.is_none();
    if let Some(intent) = &attachments.intent
        && !(has_other_work && attachments_rejection(pass.progress).is_some())
    {
        let rejection = attachments_rejection(pass.progress);
        let status = volume_status::live(pass, attachments, situation, rejection);
        let plan = pass.finish(status.clone(), Next::request(intent), rejection);
        if !attachments.write_ahead || plan.intent.is_none() {
            return plan;
        }
        // The write-ahead status changes only the entries. The rest follows once the outcome is known.
        let ahead = VolumeStatus {
            attachments: status.attachments,
            ..pass.object.status.clone().unwrap_or_default()
        };
        return Plan { status: Some(ahead), ..plan };
    }
    pass.finish(volume_status::live(pass, attachments, situation, rejection), next, rejection)
}

fn assess<'a>(
    object: &'a crds::Volume,
    facts: &Facts<'_>,
    seen: &'a Seen<ObservedVolume>,
    progress: &Progress,
) -> Situation<'a> {
    let (cluster, observed) = match seen {
        Seen::Unreachable { message } => return Situation::Unreachable(message),
        Seen::Answered { cluster, found } => (*cluster, found),
    };
    let found = match ownership::find(facts, &recorded(object), cluster, observed) {
        Err(error) => return Situation::Blocked(error),
        Ok(found) => found,
    };
    let asked = named("metadata.name", VolumeName::new(facts.name))
        .and_then(|name| {
            let (spec, present) = (restored_spec(object, found)?, found.map(|present| &present.spec));
            let spec = spread_group::join(spec, object, observed.proofs.level, present)?;
            Ok((name, spec, adopted_id(&object.spec)?))
        })
        .and_then(|asked| retention(&object.spec).map(|_| asked))
        .and_then(|asked| sockets::check(&object.spec).map(|()| asked))
        .and_then(|asked| {
            object.spec.attachments.iter().try_for_each(|one| attachment(one).map(drop)).map(|()| asked)
        });
    let Some(present) = found else {
        return match asked {
            Err(error) => Situation::Invalid { error, present: None },
            Ok(_) if let Some(reason) = wait_reason(object) => Situation::Restoring(reason),
            Ok((name, spec, adopt)) => {
                let create = Mutation::CreateVolume { name, uid: Some(facts.owner.clone()), adopt, spec };
                Situation::Wanted(Intent::new(facts, 0, create))
            }
        };
    };
    if matches!(present.lifecycle, Lifecycle::Deleting(_)) {
        return Situation::DeletedByOther(present);
    }
    match asked {
        Err(error) => Situation::Invalid { error, present: Some(present) },
        Ok((name, spec, adopts)) => {
            let intent = next_change(present, &spec, progress).map(|change| {
                let update = Mutation::UpdateVolume { name, uid: Some(facts.owner.clone()), change };
                Intent::new(facts, present.modified.0, update)
            });
            // A change goes before a revert, which may need it, unless it was refused.
            let intent = intent
                .into_iter()
                .chain(revert::intent(object, facts, present))
                .min_by_key(|intent| progress.rejection_of(|refused| *refused == intent.mutation).is_some());
            let own = object.metadata.uid.as_deref();
            let taken_over = present.uid.as_ref().map(ObjectUid::as_str) != own;
            match (contradiction(present, &spec, adopts, taken_over), intent) {
                (Some(message), intent) => Situation::Contradicted { present, message, intent },
                (None, Some(intent)) => Situation::Drifted { present, intent },
                (None, None) => Situation::Settled(present),
            }
        }
    }
}

/// Request for the volume of an object that is deleted. The policy is read from the object at this moment,
/// whatever the control plane heard last.
fn deletion_request(object: &crds::Volume, facts: &Facts<'_>, present: &Volume) -> Mutation {
    let (name, uid) = (present.name.clone(), Some(facts.owner.clone()));
    match object.spec.reclaim_policy {
        crds::volume::ReclaimPolicy::Delete => {
            let retention = match retention(&object.spec) {
                // A deletion waits for no correction, and whoever asked for too long a time wants to keep the
                // data.
                Err(InvalidSpec::Retention(InvalidTime::TooLong(_))) => Some(Retention::MAX),
                // A text that is no length of time says nothing: the cluster's retention applies.
                retention => retention.ok().flatten(),
            };
            Mutation::DeleteVolume { name, uid, retention }
        }
        crds::volume::ReclaimPolicy::Retain => Mutation::ReleaseVolume { name, uid },
    }
}

fn recorded(object: &crds::Volume) -> Recorded<'_> {
    let status = object.status.as_ref();
    Recorded {
        id: status.and_then(|status| status.volume_id.as_deref()),
        owner: status.and_then(|status| status.owner_uid.as_deref()),
        cluster: status.and_then(|status| status.cluster_id.as_deref()),
        last_revert: status.and_then(|status| status.revert.as_ref()).map_or(0, |revert| revert.number),
    }
}
