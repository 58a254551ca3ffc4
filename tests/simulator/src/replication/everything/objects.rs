//! Volume and Snapshot objects, and an operator that carries out the production plans for them.
//!
//! Users' requests become edits of objects. The operator sends one intent at a time through the
//! administrator's queue, so it meets the same faults of the control plane.

use super::backup_objects::BackupObjects;
use super::backups::Expected;
use crate::event;
use crate::replication::world::World;
use basalt_clock::Instant;
use basalt_crds::{self as crds, FINALIZER, Retention, Size};
use basalt_model::recovery::Object;
use basalt_model::{Mutation, RunningTime, SnapshotName, State, VolumeId, VolumeName, VolumeSpec};
use basalt_plan::{
    Definition, Finalizer, Intent, ObservedData, Plan, Progress, Proofs, Rejection, RejectionKind, Seen,
};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{ObjectMeta, Time};
use k8s_openapi::jiff::Timestamp;
use std::collections::BTreeMap;
use std::time::Duration;

/// Time from a change to the operator's next pass.
const PASS_DELAY: Duration = Duration::from_millis(100);

/// Time after which the operator repeats a refused request.
const BACKOFF: Duration = Duration::from_secs(1);

/// Time between two passes while there is a backup target.
const BACKUP_POLL: Duration = Duration::from_millis(500);

/// Objects of the API server, and the operator's memory.
#[derive(Default)]
pub(in crate::replication) struct Objects {
    pub(super) volumes: BTreeMap<String, crds::Volume>,
    pub(super) snapshots: BTreeMap<String, crds::Snapshot>,
    pub(super) backups: BackupObjects,
    pub(super) expected: Expected,
    /// True if volumes belong to claims, which gives them a namespace.
    pub(super) has_claims: bool,
    /// True if those claims are of one StatefulSet, which makes them a spread group.
    pub(super) has_ordinals: bool,
    uids: u64,
    /// Intent that has no answer yet, with the name of its object.
    sent: Option<(String, Intent)>,
    /// Answers since the last pass that had nothing to send, by the name of the object.
    progress: BTreeMap<String, Progress>,
    /// Time of the next pass.
    pub(in crate::replication) next_pass: Option<Instant>,
    /// True from an edit until a pass has had nothing to send.
    is_edited: bool,
    /// Last request that was refused, until a pass needs none.
    pub(super) refused: Option<Mutation>,
    /// True while the control plane is being recovered.
    pub(in crate::replication) is_paused: bool,
}

impl Objects {
    /// Names an edit that the operator has not carried out or had refused.
    pub(in crate::replication) fn unanswered(&self) -> Option<String> {
        let sent = self.sent.as_ref().map(|(_, intent)| &intent.mutation);
        (self.is_edited || sent.is_some()).then(|| format!("the operator is at {sent:?}"))
    }

    /// Names an edit that has not taken effect.
    pub(in crate::replication) fn unfinished(&self) -> Option<String> {
        let refused = || self.refused.as_ref().map(|refused| format!("{refused:?} is refused"));
        self.unanswered().or_else(refused).or_else(|| self.unfinished_backup())
    }

    /// Returns the objects by the id in their status, as a recovery from the disks gets them.
    pub(in crate::replication) fn by_id(&self) -> BTreeMap<VolumeId, Object> {
        let object = |metadata: &ObjectMeta, id: Option<&String>, spec, snapshot_of| {
            let annotated = metadata.annotations.as_ref().and_then(|all| all.get(crds::OWNER_UID_ANNOTATION));
            let (name, uid) = (metadata.name.clone()?, annotated.or(metadata.uid.as_ref())?.parse().ok()?);
            Some((id?.parse().ok()?, Object { name, uid, spec, snapshot_of, hosts: BTreeMap::new() }))
        };
        let volumes = self.volumes.values().filter_map(|volume| {
            let id = volume.status.as_ref()?.volume_id.as_ref();
            object(&volume.metadata, id, basalt_plan::volume_spec(&volume.spec).ok(), None)
        });
        let snapshots = self.snapshots.values().filter_map(|snapshot| {
            let id = snapshot.status.as_ref()?.snapshot_id.as_ref();
            object(&snapshot.metadata, id, None, Some(snapshot.spec.volume.clone()))
        });
        volumes.chain(snapshots).collect()
    }

    pub(super) fn metadata(&mut self, name: &str) -> ObjectMeta {
        self.uids += 1;
        let (name, uid) = (Some(name.to_owned()), Some(format!("object-{}", self.uids)));
        ObjectMeta { name, uid, generation: Some(1), ..ObjectMeta::default() }
    }

    /// Returns the claim of a volume for hosts, as `NAMESPACE/NAME`. Its name ends with its number.
    fn claim(&self, volume: &VolumeName) -> Option<String> {
        let number = volume.as_str().strip_prefix("volume-").or(volume.as_str().strip_prefix("standby-"))?;
        let separator = if self.has_ordinals { "-" } else { "" };
        self.has_claims.then(|| format!("tenant/data-set{separator}{number}"))
    }

    /// Plans all objects, and returns the first intent.
    fn pass(&mut self, state: &State, now: Timestamp) -> Option<(String, Intent)> {
        let (cluster, definition, mut next) = (state.cluster()?, Definition::default(), None);
        let progress = |name: &String| self.progress.get(name).cloned().unwrap_or_default();
        self.snapshots.retain(|name, object| {
            let recorded = object.status.as_ref().and_then(|status| status.snapshot_id.as_ref());
            let id = recorded.or(object.spec.snapshot_id.as_ref()).and_then(|id| id.parse().ok());
            let by_name = name.parse().ok().and_then(|name| state.snapshot_named(&name));
            let found = observed(state, by_name, id.and_then(|id| state.snapshots().get(&id)), id);
            let seen = Seen::Answered { cluster, found };
            let plan = basalt_plan::plan_snapshot(object, &definition, &seen, &progress(name), now);
            carry_out(plan, &mut object.metadata, &mut object.status, &mut next)
        });
        self.volumes.retain(|name, object| {
            let id = object.status.as_ref().and_then(|status| status.volume_id.as_ref()?.parse().ok());
            let by_name = name.parse().ok().and_then(|name| state.volume_named(&name));
            let found = observed(state, by_name, id.and_then(|id| state.volumes().get(&id)), id);
            let seen = Seen::Answered { cluster, found };
            let plan = basalt_plan::plan_volume(object, &definition, &seen, &progress(name), now);
            carry_out(plan, &mut object.metadata, &mut object.status, &mut next)
        });
        next
    }

    fn lacks_finalizer(&self) -> bool {
        let volumes = self.volumes.values().map(|object| &object.metadata);
        volumes
            .chain(self.snapshots.values().map(|object| &object.metadata))
            .any(|it| it.finalizers.is_none())
    }
}

impl World {
    /// Turns a user's request into an edit of an object. Returns it if no object stands for it.
    pub(in crate::replication) fn edit_objects(&mut self, mutation: Mutation) -> Option<Mutation> {
        let now = Time(self.wall_time());
        let Some(objects) = &mut self.objects else { return Some(mutation) };
        match mutation {
            Mutation::CreateVolume { name, uid: None, adopt, spec } => {
                let (mut metadata, spec) = (objects.metadata(name.as_str()), object_spec(&spec, adopt));
                metadata.annotations =
                    objects.claim(&name).map(|claim| [(crds::CLAIM_ANNOTATION.to_owned(), claim)].into());
                objects.volumes.insert(name.to_string(), crds::Volume { metadata, spec, status: None });
            }
            Mutation::UpdateVolume { name, uid: None, change } => self.edit_volume(&name, |spec| {
                spec.size = change.size.map_or(spec.size.clone(), |size| Size::Bytes(size.0));
                spec.replicas = change.replicas.map(i32::from).or(spec.replicas);
            }),
            Mutation::DeleteVolume { name, uid: None, retention } => {
                let object = objects.volumes.get_mut(name.as_str())?;
                object.spec.trash_retention = retention.map(|RunningTime(millis)| match millis {
                    0 => Retention::Number(0),
                    _ => Retention::Text(format!("{}s", millis / 1_000)),
                });
                object.metadata.deletion_timestamp.get_or_insert(now);
                objects.volumes.retain(|_, object| is_held(&object.metadata));
            }
            Mutation::CreateSnapshot { name, uid: None, volume, adopt: None } => {
                let (metadata, volume) = (objects.metadata(name.as_str()), volume.to_string());
                let spec =
                    crds::SnapshotSpec { volume, reclaim_policy: Default::default(), snapshot_id: None };
                objects.snapshots.insert(name.to_string(), crds::Snapshot { metadata, spec, status: None });
            }
            Mutation::DeleteSnapshot { name, uid: None } => drop(self.delete_snapshot_object(&name)),
            other => return Some(other),
        }
        self.note_edit();
        None
    }

    pub(super) fn edit_volume(
        &mut self,
        name: &VolumeName,
        edit: impl FnOnce(&mut crds::volume::VolumeSpec),
    ) {
        let object = self.objects.as_mut().and_then(|objects| objects.volumes.get_mut(name.as_str()));
        let object = object.expect("users edit their own volumes");
        edit(&mut object.spec);
        object.metadata.generation = object.metadata.generation.map(|generation| generation + 1);
        self.note_edit();
    }

    pub(super) fn objects_mut(&mut self) -> &mut Objects {
        self.objects.as_mut().expect("the world has objects")
    }

    /// Creates the object of a group's member.
    pub(super) fn create_member(&mut self, mut member: crds::Snapshot) {
        let (objects, name) = (self.objects_mut(), member.metadata.name.clone().unwrap_or_default());
        let ObjectMeta { uid, generation, .. } = objects.metadata(&name);
        member.metadata = ObjectMeta { uid, generation, ..member.metadata };
        objects.snapshots.insert(name, member);
        self.note_edit();
    }

    /// Deletes the object of a snapshot; false if it has none.
    pub(super) fn delete_snapshot_object(&mut self, name: &SnapshotName) -> bool {
        let now = Time(self.wall_time());
        let Some(objects) = &mut self.objects else { return false };
        let Some(object) = objects.snapshots.get_mut(name.as_str()) else { return false };
        object.metadata.deletion_timestamp.get_or_insert(now);
        objects.snapshots.retain(|_, object| is_held(&object.metadata));
        self.note_edit();
        true
    }

    /// Has the operator plan all objects soon.
    pub(in crate::replication) fn wake_operator(&mut self) {
        let soon = self.now() + PASS_DELAY;
        if let Some(objects) = &mut self.objects {
            objects.next_pass = Some(objects.next_pass.map_or(soon, |next| next.min(soon)));
        }
    }

    /// Runs a pass of the operator, if one is due.
    pub(in crate::replication) fn run_operator(&mut self) {
        let (now, wall, uptime) = (self.now(), self.wall_time(), self.uptime());
        let Some(objects) = self.objects.as_mut().filter(|it| it.next_pass.is_some_and(|at| at <= now))
        else {
            return;
        };
        objects.next_pass = Some(now + PASS_DELAY);
        if objects.is_paused || !self.control.admin.is_idle() {
            return;
        }
        let refusals = std::mem::take(&mut self.control.admin.refusals);
        objects.backups.take_answer(&refusals, uptime);
        if let Some((name, intent)) = objects.sent.take() {
            let refusal = refusals.into_iter().find(|(refused, _)| *refused == intent.mutation);
            if let Some((Mutation::CreateSnapshot { adopt: None, .. }, _)) = refusal {
                // Its user does not wait for a later moment.
                objects.snapshots.remove(&name);
            }
            let answer = refusal.map_or(Ok(()), |(refused, message)| {
                objects.refused = Some(refused);
                Err(Rejection { kind: RejectionKind::Precondition, message })
            });
            objects.progress.entry(name).or_default().record(intent, answer);
        }
        let adds_finalizer = objects.lacks_finalizer();
        objects.sent = objects.pass(&self.state, wall);
        if let Some((name, intent)) = objects.sent.clone() {
            event!("the operator acts for {name}");
            self.ask(intent.mutation);
        } else if !adds_finalizer {
            let answers = std::mem::take(&mut objects.progress);
            let was_refused = answers.values().any(|it| *it != accepted(it.accepted));
            objects.refused.take_if(|_| !was_refused);
            (objects.is_edited, objects.next_pass) = (false, was_refused.then_some(now + BACKOFF));
            if !objects.backups.targets.is_empty() {
                objects.next_pass = Some(now + BACKUP_POLL);
                if self.run_backups() {
                    self.wake_operator();
                }
            }
        }
    }

    pub(in crate::replication) fn note_edit(&mut self) {
        self.objects.iter_mut().for_each(|objects| objects.is_edited = true);
        self.wake_operator();
    }

    pub(super) fn uptime(&self) -> Duration {
        self.now().since(Instant::ORIGIN)
    }

    pub(super) fn wall_time(&self) -> Timestamp {
        Timestamp::from_nanosecond(self.now().as_nanos().into()).expect("a run lasts minutes")
    }
}

/// Progress with so many accepted intents, and no refused one.
fn accepted(count: u32) -> Progress {
    let mut progress = Progress::default();
    progress.accepted = count;
    progress
}

/// Returns false for an object that the API server removes.
fn is_held(metadata: &ObjectMeta) -> bool {
    metadata.deletion_timestamp.is_none() || metadata.finalizers.is_some()
}

fn observed<T: Clone>(
    state: &State,
    by_name: Option<&T>,
    by_id: Option<&T>,
    id: Option<VolumeId>,
) -> ObservedData<T> {
    ObservedData {
        by_name: by_name.cloned(),
        by_id: by_id.cloned(),
        released: Some(Vec::new()),
        trashed: id.and_then(|id| state.trash().find(id)),
        node: None,
        proofs: Proofs { level: Some(state.level()), ..Proofs::default() },
        space: None,
    }
}

/// Applies a plan to its object, and offers its intent as the `next` one. Returns false if the object goes.
fn carry_out<S>(
    plan: Plan<S>,
    metadata: &mut ObjectMeta,
    status: &mut Option<S>,
    next: &mut Option<(String, Intent)>,
) -> bool {
    *status = plan.status.or(status.take());
    match plan.finalizer {
        Finalizer::Add => metadata.finalizers = Some(vec![FINALIZER.to_owned()]),
        Finalizer::Remove => metadata.finalizers = None,
        Finalizer::Keep => *next = next.take().or(metadata.name.clone().zip(plan.intent)),
    }
    is_held(metadata)
}

fn object_spec(spec: &VolumeSpec, adopt: Option<VolumeId>) -> crds::volume::VolumeSpec {
    let on_node =
        |node| crds::volume::Topology { node: Some(node), pool: None, pool_labels: BTreeMap::new() };
    let policy = spec.policy();
    crds::volume::VolumeSpec {
        size: Size::Bytes(spec.size.0),
        replicas: spec.stated_replicas().map(i32::from),
        min_in_sync: policy.min_in_sync.map(u32::cast_signed),
        thin: spec.thin,
        encrypted: spec.encrypted,
        checksums: spec.settings.checksums,
        write_cache: policy.unsafe_write_cache.then_some(crds::volume::WriteCache::Unsafe),
        limits: crds::limits::Limits::of(policy.limits.rates(), policy.limits.burst_seconds),
        topology: spec.selector.node.as_ref().map(ToString::to_string).map(on_node),
        preferred_node: spec.selector.preferred.as_ref().map(ToString::to_string),
        allowed_hosts: spec.allowed_hosts.0.iter().map(ToString::to_string).collect(),
        volume_id: adopt.map(|id| id.to_string()),
        ..Default::default()
    }
}
