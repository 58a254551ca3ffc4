//! Upload of a `Backup`: it gets an id and a snapshot, waits for its turn, and is sent by a node.

use std::collections::BTreeSet;
use std::sync::Arc;

use basalt_calls::{BackupId, BackupInfo, BackupWrap, Outcome, Task};
use basalt_crds::backup::{BACKUP_ID_ANNOTATION, BackupPhase, READY_WITH_HOLES};
use basalt_crds::{Backup, BackupStatus, Conditions, FINALIZER, format_bytes};
use basalt_model::{Lifecycle, Mutation, NodeName, Snapshot, SnapshotName, Volume, VolumeId, VolumeState};
use serde_json::json;

use super::deletion::Deletion;
use super::targets::{check_key, run};
use super::verification::VERIFIED;
use super::{
    Action, Answer, Attempts, BackupReason, Change, Job, ORIGIN_ANNOTATION, Object, Pass, Problem, Reply,
    State, internal_owner, is_deleted, is_lost, name, time, uid, why_expended,
};
use crate::draft::READY;
use crate::events;

/// Maximum number of backups and deletions that one node is asked for; further ones are queued. Jobs that
/// wait on the node do not count, so that a small backup reaches the node and can overtake them.
const NODE_JOBS_MAX: usize = 4;
/// Number of failures from which a backup lets later ones go first while it backs off.
const FAILURES_IN_TURN: u32 = 3;

/// State of a Backup's upload.
pub(super) enum Upload {
    /// The store is not known to have the backup.
    Unpublished,
    /// The data key is wrapped for this attempt. The next attempt wraps it again, with the key of that time.
    Keyed(BackupWrap),
    /// The store has the backup, and the status has yet to show that.
    Published(Box<BackupInfo>),
}

impl Upload {
    pub(super) fn record(&mut self, answer: Answer) {
        match answer {
            Answer::Reply(Reply::Wrapped(wrap)) => *self = Self::Keyed(wrap),
            Answer::Finished(Outcome::Backup(info)) => *self = Self::Published(info),
            Answer::Failed(_) => *self = Self::Unpublished,
            _ => (),
        }
    }

    fn published(&self) -> Option<&BackupInfo> {
        if let Self::Published(info) = self { Some(info.as_ref()) } else { None }
    }
}

/// Next step of a backup that nothing blocks.
enum Stage {
    /// An action comes before any data is sent.
    Preparing(&'static str, Action),
    Sending(Action),
    Complete,
    Lost,
    /// A pool has deleted the snapshot to make room for writes, or the store has lost the backup.
    Failed(Problem),
}

impl<'a> Pass<'a> {
    pub(super) fn backups(&mut self) {
        let mut open: Vec<_> = self.view.backups.iter().filter(|backup| needs_plan(backup)).collect();
        // Turns are taken in this order.
        open.sort_by_cached_key(|backup| {
            let has_turn = self.earlier.get(uid(&backup.metadata)).is_some_and(|job| job.attempts.has_turn());
            let taken = id_of(backup).and_then(|id| self.snapshot_of(backup, id)).map(|it| it.created);
            (!has_turn, is_deleted(&backup.metadata), taken, name(&backup.metadata).to_owned())
        });
        let mut named: Option<BTreeSet<BackupId>> = None;
        for backup in open {
            let Job { mut attempts, state } = self.recall(&backup.metadata, &backup.spec.target);
            let (action, state) = if is_deleted(&backup.metadata) {
                let live = self.view.backups.iter().filter(|other| !is_deleted(&other.metadata));
                let named = named.get_or_insert_with(|| live.filter_map(|other| id_of(other)).collect());
                let deletion = if let State::Deletion(it) = state { it } else { Deletion::Unchecked };
                (self.delete(backup, named, &deletion, &mut attempts), State::Deletion(deletion))
            } else {
                let upload = if let State::Upload(it) = state { it } else { Upload::Unpublished };
                (self.make(backup, &upload, &mut attempts), State::Upload(upload))
            };
            self.propose(uid(&backup.metadata), attempts, state, action);
        }
    }

    fn make(&mut self, backup: &'a Arc<Backup>, upload: &Upload, attempts: &mut Attempts) -> Option<Action> {
        let mut status = backup.status.clone().unwrap_or_default();
        let id = id_of(backup).map_or_else(|| self.new_id(backup), Ok);
        if let Some(write) = id.as_ref().ok().and_then(|id| self.mark(backup, *id)) {
            return Some(write);
        }
        status.backup_id = id.as_ref().ok().map(ToString::to_string);
        status.volume = status.volume.or_else(|| backup.spec.volume.clone());
        status.failures = attempts.failures;
        let stage = id.and_then(|id| self.stage(backup, id, &mut status, upload, attempts));
        let (phase, state, action) = match (stage, attempts.problem.clone()) {
            (Ok(Stage::Complete), _) => {
                status.failures = 0;
                (BackupPhase::Ready, readiness(&status, upload.published()), None)
            }
            (Ok(Stage::Lost), _) => {
                let message =
                    "its snapshot or volume was lost before the data was sent: create another Backup";
                (BackupPhase::Failed, Problem::new(BackupReason::SnapshotLost, message), None)
            }
            (Ok(Stage::Failed(problem)), _) => (BackupPhase::Failed, problem, None),
            (Ok(Stage::Preparing(_, action) | Stage::Sending(action)), Some(problem)) => {
                (BackupPhase::Pending, problem, Some(action))
            }
            (Ok(Stage::Preparing(step, action)), None) => {
                (BackupPhase::Pending, Problem::new(BackupReason::Creating, step), Some(action))
            }
            (Ok(Stage::Sending(action)), None) if attempts.is_parked() => {
                (BackupPhase::Pending, queued(), Some(action))
            }
            (Ok(Stage::Sending(action)), None) => (
                BackupPhase::Running,
                Problem::new(BackupReason::Sending, "its data is being sent"),
                Some(action),
            ),
            (Err(problem), _) => (BackupPhase::Pending, problem, None),
        };
        self.report(backup, status, phase, state).or(action)
    }

    /// Returns the write of the finalizer, the id and the origin, unless the object has them.
    fn mark(&self, backup: &Arc<Backup>, id: BackupId) -> Option<Action> {
        let mut annotations = json!({BACKUP_ID_ANNOTATION: id});
        match self.new_origin(backup, id) {
            Some(origin) => annotations[ORIGIN_ANNOTATION] = json!(json!(origin).to_string()),
            None if is_marked(backup) => return None,
            None => (),
        }
        let mut finalizers = other_finalizers(backup);
        finalizers.push(FINALIZER);
        let patch = json!({"finalizers": finalizers, "annotations": annotations});
        Some(Action::Write(Object::Backup(Arc::clone(backup)), Change::Metadata(patch), Vec::new()))
    }

    /// Returns the write of a status, unless the object has it.
    pub(super) fn report(
        &self,
        backup: &Arc<Backup>,
        status: BackupStatus,
        phase: BackupPhase,
        state: Problem,
    ) -> Option<Action> {
        let observed_generation = backup.metadata.generation;
        let mut conditions =
            Conditions::new(&status.conditions, observed_generation.unwrap_or_default(), self.view.now);
        conditions.set(READY, (phase == BackupPhase::Ready).into(), state.reason.as_str(), state.message);
        conditions.keep(VERIFIED);
        if status.snapshot_id.is_some() {
            crate::quiesce::show(&mut conditions, &backup.metadata);
        }
        let conditions = conditions.finish();
        let events = events::of_transition(&status.conditions, &conditions);
        let status = BackupStatus { phase: Some(phase), observed_generation, conditions, ..status };
        (backup.status.as_ref() != Some(&status))
            .then(|| Action::Write(Object::Backup(Arc::clone(backup)), Change::Status(json!(status)), events))
    }

    /// Makes the id from the volume's history and the object's UID.
    fn new_id(&self, backup: &Backup) -> Result<BackupId, Problem> {
        let history = match &backup.spec.volume {
            Some(wanted) => {
                let object = self.view.objects.iter().find(|object| name(&object.metadata) == wanted);
                if object.and_then(|object| object.spec.restore.as_ref()).is_some_and(|it| it.standby) {
                    let message = format!("{wanted} is a standby: promote it, or back up its original");
                    return Err(Problem::new(BackupReason::SourceNotFound, message));
                }
                let id = object.and_then(|object| object.status.as_ref()?.volume_id.as_ref()?.parse().ok());
                id.and_then(|id| self.volume_of(id)).map(Volume::history)
            }
            None => self.named_snapshot(backup).map(|snapshot| self.history_of(snapshot)),
        };
        let id = history
            .zip(uid(&backup.metadata).parse().ok())
            .map(|(history, backup)| BackupId { history, backup });
        id.ok_or_else(|| {
            let source =
                backup.spec.volume.as_deref().or(backup.spec.snapshot.as_deref()).unwrap_or_default();
            let message = format!(
                "{source} does not exist yet: `kubectl get bv,bsnap` lists the Volumes and Snapshots"
            );
            Problem::new(BackupReason::SourceNotFound, message)
        })
    }

    fn stage(
        &mut self,
        backup: &'a Backup,
        id: BackupId,
        status: &mut BackupStatus,
        upload: &Upload,
        attempts: &mut Attempts,
    ) -> Result<Stage, Problem> {
        match (status.phase, upload.published()) {
            (Some(BackupPhase::Ready), _) => return Ok(Stage::Complete),
            (Some(BackupPhase::Failed), _) => {
                let said =
                    [BackupReason::Expended, BackupReason::BackupNotFound, BackupReason::BackupDamaged]
                        .into_iter()
                        .find_map(|reason| {
                            let ready =
                                status.conditions.iter().find(|ready| ready.reason == reason.as_str())?;
                            Some(Problem::new(reason, &ready.message))
                        });
                return Ok(said.map_or(Stage::Lost, Stage::Failed));
            }
            (_, Some(info)) => {
                complete(status, info);
                return Ok(Stage::Complete);
            }
            _ => (),
        }
        if is_own(backup, id) {
            if let Some(why) = self.snapshot_of(backup, id).and_then(why_expended) {
                let message = format!("{why}: make room there, and create another Backup");
                return Ok(Stage::Failed(Problem::new(BackupReason::Expended, message)));
            }
            // The name may have passed to another volume since the id was made.
            let is_right = |snapshot| status.snapshot_id.is_some() || self.history_of(snapshot) == id.history;
            match self.snapshot_of(backup, id) {
                Some(snapshot) if is_right(snapshot) && !is_lost(snapshot) => {
                    return self.send(backup, id, snapshot, status, upload, attempts);
                }
                None if status.snapshot_id.is_none() && backup.spec.volume.is_some() => {
                    return self.take_snapshot(backup, id);
                }
                _ if status.node.is_none() || attempts.has(BackupReason::BackupNotFound) => {
                    return Ok(Stage::Lost);
                }
                // The job may have ended before the snapshot was lost.
                _ => (),
            }
        }
        let target = self.target(&backup.spec.target)?;
        let action = run(target, self.any_node(attempts)?, job_name(backup), Task::Describe { id })?;
        Ok(Stage::Preparing("the backup is being looked up in the store", action))
    }

    fn take_snapshot(&self, backup: &Backup, id: BackupId) -> Result<Stage, Problem> {
        let volume = self.view.records.volumes.values().find(|volume| volume.history() == id.history);
        let Some(volume) = volume.filter(|volume| volume.lifecycle == Lifecycle::Active) else {
            return Ok(Stage::Lost);
        };
        check_key(self.writable(&backup.spec.target)?, volume.key.is_some())?;
        let name = SnapshotName::new(snapshot_name(id))
            .map_err(|error| Problem::new(BackupReason::Invalid, error))?;
        let create = Mutation::CreateSnapshot {
            name,
            uid: internal_owner(),
            volume: volume.name.clone(),
            adopt: None,
        };
        Ok(Stage::Preparing("its snapshot is being taken", Action::Mutate(Box::new(create))))
    }

    fn send(
        &mut self,
        backup: &'a Backup,
        id: BackupId,
        snapshot: &Snapshot,
        status: &mut BackupStatus,
        upload: &Upload,
        attempts: &mut Attempts,
    ) -> Result<Stage, Problem> {
        status.snapshot_id = Some(snapshot.id.to_string());
        status.volume = Some(snapshot.volume.to_string());
        status.encrypted = snapshot.key.is_some();
        // A replicated snapshot is committed before the first of its nodes has reported it.
        let taken = snapshot.taken_at.filter(|_| snapshot.state != VolumeState::Creating);
        let taken =
            taken.ok_or_else(|| Problem::new(BackupReason::Creating, "its snapshot is being taken"))?;
        let taken_at_ms = self.date(backup, id.history, taken.0);
        (status.taken_at, status.size) = (time(taken_at_ms), Some(format_bytes(snapshot.size.0)));
        let target = self.writable(&backup.spec.target)?;
        check_key(target, status.encrypted)?;
        if attempts.moves == 0 && attempts.node.is_none() {
            // The previous operator process may have started the job on the node that the status names.
            attempts.node = status.node.as_ref().and_then(|node| node.parse().ok());
        }
        let node = self.holder(snapshot, attempts)?;
        self.take_turn(backup, id.history, &node, attempts)?;
        let wrap = if let Upload::Keyed(wrap) = upload { Some(wrap.clone()) } else { None };
        if let (Some(key), None) = (snapshot.key, &wrap) {
            return Ok(Stage::Sending(Action::WrapKey(Arc::clone(target), key)));
        }
        let description = self.describe(backup, id, snapshot);
        let task = Task::Backup { id, snapshot: snapshot.id, taken_at_ms, description, key: wrap };
        let action = run(target, node.clone(), job_name(backup), task)?;
        (status.node, status.progress) = (Some(node.to_string()), attempts.percent().or(status.progress));
        Ok(Stage::Sending(action))
    }

    /// Returns the time of a backup, whose snapshot was `taken` by the leader's clock. Standbys and retention
    /// go by that time, so a new backup of a volume gets a later one than all before it, whatever the clock
    /// says.
    fn date(&self, backup: &Backup, history: VolumeId, taken: u64) -> u64 {
        let millis =
            |it: &Backup| u64::try_from(it.status.as_ref()?.taken_at.as_ref()?.0.as_millisecond()).ok();
        if let Some(stored) = millis(backup) {
            return taken.max(stored);
        }
        let is_earlier = |it: &&Arc<Backup>| id_of(it).is_some_and(|id| id.history == history);
        let newest = self.view.backups.iter().filter(is_earlier).filter_map(|it| millis(it)).max();
        // A status has whole seconds.
        newest.filter(|_| backup.spec.volume.is_some()).map_or(taken, |newest| taken.max(newest + 1000))
    }

    /// Chooses a node with the snapshot. A node that also has the base need not read the whole volume.
    fn holder(&self, snapshot: &Snapshot, attempts: &mut Attempts) -> Result<NodeName, Problem> {
        let mut holders = snapshot.live_holders();
        if attempts.node.as_ref().is_none_or(|node| !holders.contains(&node)) {
            let older = self
                .internal
                .values()
                .filter(|it| it.volume == snapshot.volume && it.created < snapshot.created);
            let with_base =
                older.max_by_key(|it| it.created).map(|base| base.live_holders()).unwrap_or_default();
            holders.sort_by_key(|node| !with_base.contains(node));
        }
        attempts
            .choose(&holders)
            .ok_or_else(|| Problem::no_mover("no node that holds its snapshot is online"))
    }

    /// Claims the history and a slot of the node, for this plan.
    pub(super) fn take_turn(
        &mut self,
        backup: &'a Backup,
        history: VolumeId,
        node: &NodeName,
        attempts: &mut Attempts,
    ) -> Result<(), Problem> {
        let is_backing_off = !attempts.has_turn() && attempts.due > self.view.uptime;
        if is_backing_off && attempts.failures >= FAILURES_IN_TURN {
            return Ok(());
        }
        let load = self.load.entry(node.clone()).or_default();
        let is_free = self.turns.insert((&backup.spec.target, history));
        attempts.set_turn(is_free && (attempts.has_turn() || *load < NODE_JOBS_MAX));
        if !attempts.has_turn() {
            return Err(attempts.problem.clone().unwrap_or_else(queued));
        }
        *load += usize::from(!attempts.is_parked());
        Ok(())
    }

    /// Returns the snapshot to copy: by its id once the status has one, because a name can be reused.
    pub(super) fn snapshot_of(&self, backup: &Backup, id: BackupId) -> Option<&'a Snapshot> {
        match backup.status.as_ref().and_then(|status| status.snapshot_id.as_ref()) {
            Some(recorded) => {
                self.view.records.snapshots.get(&recorded.parse::<VolumeId>().ok()?).map(AsRef::as_ref)
            }
            None if backup.spec.snapshot.is_some() => self.named_snapshot(backup),
            None => self.internal.get(snapshot_name(id).as_str()).copied(),
        }
    }

    fn history_of(&self, snapshot: &Snapshot) -> VolumeId {
        self.volume_of(snapshot.source).map_or(snapshot.source, Volume::history)
    }

    fn named_snapshot(&self, backup: &Backup) -> Option<&'a Snapshot> {
        let wanted = backup.spec.snapshot.as_deref()?;
        let mut all = self.view.records.snapshots.values().map(|it| &**it);
        all.find(|it| it.name.as_str() == wanted && it.lifecycle == Lifecycle::Active && !it.is_internal())
    }
}

/// Returns true if a backup has been published, whatever has become of it since.
#[must_use]
pub fn was_complete(status: &BackupStatus) -> bool {
    status.phase == Some(BackupPhase::Ready) || status.sent_bytes.is_some()
}

fn queued() -> Problem {
    Problem::new(BackupReason::Queued, "it waits for other backups of its volume or its node")
}

/// Returns the id of the backup that an object stands for, once it has one.
pub(super) fn id_of(backup: &Backup) -> Option<BackupId> {
    let recorded = backup.status.as_ref().and_then(|status| status.backup_id.as_ref());
    recorded.or(backup.spec.backup_id.as_ref()).or(annotated(backup))?.parse().ok()
}

/// Returns true if this very object makes the backup. Any other only adopts it.
pub(super) fn is_own(backup: &Backup, id: BackupId) -> bool {
    uid(&backup.metadata).parse().ok() == Some(id.backup)
}

pub(super) fn snapshot_name(id: BackupId) -> String {
    format!("backup-{}", id.backup)
}

/// All tasks of an object share this name, so that its deletion replaces its upload.
pub(super) fn job_name(backup: &Backup) -> String {
    format!("backup-{}", uid(&backup.metadata))
}

pub(super) fn other_finalizers(backup: &Backup) -> Vec<&str> {
    backup.metadata.finalizers.iter().flatten().map(String::as_str).filter(|one| *one != FINALIZER).collect()
}

fn has_finalizer(backup: &Backup) -> bool {
    backup.metadata.finalizers.iter().flatten().any(|one| one == FINALIZER)
}

fn annotated(backup: &Backup) -> Option<&String> {
    backup.metadata.annotations.as_ref()?.get(BACKUP_ID_ANNOTATION)
}

fn is_marked(backup: &Backup) -> bool {
    has_finalizer(backup) && annotated(backup).is_some()
}

pub(super) fn needs_plan(backup: &Backup) -> bool {
    if is_deleted(&backup.metadata) {
        return has_finalizer(backup);
    }
    let is_final = |status: &BackupStatus| {
        matches!(status.phase, Some(BackupPhase::Ready | BackupPhase::Failed))
            && status.observed_generation == backup.metadata.generation
    };
    !(is_marked(backup) && backup.status.as_ref().is_some_and(is_final))
}

/// Returns the reason of a complete backup. Without the store's description, the status tells of its holes.
pub(super) fn readiness(status: &BackupStatus, info: Option<&BackupInfo>) -> Problem {
    let loss = info.and_then(BackupInfo::loss);
    let found = loss.map(|loss| {
        format!("{loss}; a restore has media errors there: see docs/operate/corruption.md#blocks-are-lost")
    });
    let said = status.conditions.iter().find(|ready| ready.reason == READY_WITH_HOLES);
    match found.or_else(|| said.map(|ready| ready.message.clone())) {
        Some(message) => Problem::new(BackupReason::ReadyWithHoles, message),
        None => Problem::new(BackupReason::Ready, "volumes can be restored from it"),
    }
}

fn complete(status: &mut BackupStatus, info: &BackupInfo) {
    status.volume = Some(info.description.volume.clone());
    status.snapshot_id = Some(info.snapshot.to_string());
    status.taken_at = time(info.taken_at_ms);
    status.size = Some(format_bytes(info.size));
    status.encrypted = info.key.is_some();
    status.progress = Some(100);
    status.sent_bytes = Some(info.sent_bytes.cast_signed());
}
