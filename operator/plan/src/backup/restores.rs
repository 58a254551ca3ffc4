//! Restores and standbys: `Volume` objects that fetch backups into imported snapshots.
//!
//! `status.restore` names at most two imports: a complete one, and one that is being filled. The phase
//! `Restored` hands the complete one to the volume's own plan, which creates the volume from it.

use std::sync::Arc;
use std::time::Duration;

use basalt_calls::{BackupId, BackupInfo, BackupOrder, Task};
use basalt_crds::restore::{FetchedOrder, Restore, RestorePhase, RestoreStatus};
use basalt_crds::{self as crds, Size, VolumeStatus, format_bytes};
use basalt_model::{
    Bytes, ImportRequest, Lifecycle, Mutation, Snapshot, SnapshotName, Volume, VolumeName, VolumeSpec,
    VolumeState,
};
use serde_json::json;
use sha2::{Digest, Sha256};

use super::backups::id_of;
use super::origin::stored_order;
use super::restore_state::{Fill, Filled, RestoreState, Search};
use super::targets::{check_key, run};
use super::{
    Action, Attempts, BackupReason, CONSENT_ANNOTATION, Change, Job, NEWER_BACKUP_UNAVAILABLE, Object, Pass,
    Problem, State, annotation, internal_owner, is_deleted, is_lost, name, time, uid,
};
use crate::condition_reason::ConditionReason;
use crate::quota::claimed_spec;
use crate::saved_settings::SavedSettings;
use crate::spec::{named, replica_count};
use crate::{Event, EventKind, InvalidSpec, release_0_3};

/// Pause between a standby's listings of its history.
const LIST_INTERVAL: Duration = Duration::from_secs(30);
/// Time for which a promotion waits for a store that fails or is silent. It then needs consent to go on.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(20);
/// Time for which a promotion waits for a fetch that neither fails nor advances.
const STALL_TIMEOUT: Duration = Duration::from_secs(300);
/// Absence of an import's node after which a standby fetches its data again. A reboot is shorter.
const STANDBY_ABSENCE_MAX: Duration = Duration::from_secs(600);
/// Absence of an import's node after which a restore or promotion fetches its data again.
const ABSENCE_MAX: Duration = Duration::from_secs(60);

/// Least time between two fetches that only repair an import, so that a failing disk delays no promotion.
const REPAIR_INTERVAL: Duration = Duration::from_secs(600);

/// Returns the reason why a Volume's restore does not let it be created yet.
pub(crate) fn wait_reason(object: &crds::Volume) -> Option<ConditionReason> {
    let spec = object.spec.restore.as_ref()?;
    match status_of(object) {
        Some(status)
            if status.phase == RestorePhase::Restored && status.snapshot.is_some() && !spec.standby =>
        {
            None
        }
        Some(status) => Some(ConditionReason::new(&status.reason, &status.message)),
        None => Some(ConditionReason::new("Restoring", "the restore has not begun")),
    }
}

/// Converts the spec of a Volume, with the source, least size and replica count that its restore gives it.
pub(crate) fn restored_spec(
    object: &crds::Volume,
    present: Option<&Volume>,
) -> Result<VolumeSpec, InvalidSpec> {
    let (mut spec, status) = (claimed_spec(object)?, status_of(object));
    if object.spec.restore.is_none() && status.is_none() {
        return Ok(spec);
    }
    let fetched = status.and_then(|status| Size::Text(status.size.clone()?).exact_bytes());
    spec.size = spec.size.max(Bytes(fetched.unwrap_or_default()));
    if let (None, None, Some(recorded)) = (present, object.spec.replicas, status.and_then(|it| it.replicas)) {
        spec.replicas = replica_count(recorded)?;
    }
    let import = status.and_then(|status| status.snapshot.as_deref());
    spec.source = match present {
        Some(present) => present.spec.source.clone(),
        None => import.map(|name| named("status.restore.snapshot", SnapshotName::new(name))).transpose()?,
    };
    Ok(spec)
}

/// Returns the backup that a Volume cannot do without. A standby would take a newer one.
pub(super) fn needed_backup(object: &crds::Volume) -> Option<BackupId> {
    let spec = object.spec.restore.as_ref().filter(|spec| !spec.standby && is_open(object))?;
    status_of(object).and_then(|status| status.fetching.as_ref()).unwrap_or(&spec.backup_id).parse().ok()
}

/// Returns the name of the import that is being filled. A restored control plane may forget an import, and
/// create a second one with the same name. A recovery from the disks may keep either import, so the name
/// depends on the backup that the spec asks for.
pub(super) fn import_name(object: &crds::Volume, status: &RestoreStatus) -> Option<String> {
    let asked = status.fetching.as_ref().and(object.spec.restore.as_ref())?;
    let hash = Sha256::digest(format!("{}/{}", uid(&object.metadata), asked.backup_id));
    Some(format!("restore-{}-{}", hex::encode(&hash[..16]), status.fetches))
}

fn status_of(object: &crds::Volume) -> Option<&RestoreStatus> {
    object.status.as_ref()?.restore.as_ref()
}

fn is_open(object: &crds::Volume) -> bool {
    !is_deleted(&object.metadata) && object.status.as_ref().is_none_or(|status| status.volume_id.is_none())
}

impl Pass<'_> {
    pub(super) fn restores(&mut self) {
        for object in self.view.objects.iter().filter(|object| is_open(object)) {
            let Some(spec) = &object.spec.restore else { continue };
            let mut volumes = self.view.records.volumes.values();
            if volumes
                .any(|it| it.name.as_str() == name(&object.metadata) && it.lifecycle != Lifecycle::Released)
            {
                continue;
            }
            let Job { mut attempts, state } = self.recall(&object.metadata, &spec.target);
            let mut state = if let State::Restore(state) = state { state } else { RestoreState::default() };
            let action = if attempts.is_busy() {
                None
            } else if let Some(write) = self.pass_on_damage(&spec.target, &mut state.fill) {
                Some(write)
            } else {
                let (status, now) = (status_of(object).cloned().unwrap_or_default(), self.view.uptime);
                Fetch { pass: self, object, spec, status, state: &mut state, attempts: &mut attempts, now }
                    .plan()
            };
            self.propose(uid(&object.metadata), attempts, State::Restore(state), action);
        }
    }
}

/// Plan for one Volume.
struct Fetch<'a> {
    pass: &'a Pass<'a>,
    object: &'a Arc<crds::Volume>,
    spec: &'a Restore,
    status: RestoreStatus,
    state: &'a mut RestoreState,
    attempts: &'a mut Attempts,
    now: Duration,
}

impl<'a> Fetch<'a> {
    fn plan(mut self) -> Option<Action> {
        let held = self.import(self.status.snapshot.as_deref()).filter(|held| !self.is_given_up(held));
        self.status.taken_at = held.and(time(self.status.taken_at_millis.cast_unsigned()));
        self.status.phase = match self.status.phase {
            _ if self.spec.standby => RestorePhase::Standby,
            RestorePhase::Standby | RestorePhase::Promoting => RestorePhase::Promoting,
            _ if held.is_some() => RestorePhase::Restored,
            _ => RestorePhase::Restoring,
        };
        let step = if self.status.phase == RestorePhase::Restored { Ok(None) } else { self.step(held) };
        let mut problem = step.as_ref().err().or(self.attempts.problem.as_ref()).cloned();
        let events = Vec::from_iter(held.and_then(|_| self.end_catch_up(&mut problem)));
        self.summarize(problem);
        if status_of(self.object) == Some(&self.status) {
            return step.ok().flatten();
        }
        let status =
            VolumeStatus { restore: Some(self.status), ..self.object.status.clone().unwrap_or_default() };
        Some(Action::Write(Object::Volume(Arc::clone(self.object)), Change::Status(json!(status)), events))
    }

    fn import(&self, name: Option<&str>) -> Option<&'a Snapshot> {
        self.pass.internal.get(name?).copied()
    }

    /// Returns true if an import has to be fetched again elsewhere. A drain moves only complete imports.
    fn is_given_up(&mut self, import: &Snapshot) -> bool {
        let absent_since = &mut self.state.absent_since;
        // A restored control plane may list the complete import as unfinished, and no job fills it again.
        let is_undone = self.status.snapshot.as_deref() == Some(import.name.as_str()) && !import.is_usable();
        let absence = if is_undone || matches!(import.state, VolumeState::Unavailable { .. }) {
            self.now.saturating_sub(*absent_since.entry(import.id).or_insert(self.now))
        } else {
            absent_since.remove(&import.id);
            Duration::ZERO
        };
        let most = if self.spec.standby { STANDBY_ABSENCE_MAX } else { ABSENCE_MAX };
        is_lost(import)
            || self.pass.blocks_replacement(import)
            || absence >= most
            || (!import.is_usable() && self.pass.is_drained(import))
    }

    fn step(&mut self, held: Option<&Snapshot>) -> Result<Option<Action>, Problem> {
        let Some(info) = self.state.search.found().cloned() else { return self.look_up().map(Some) };
        let is_newest = matches!(self.state.search, Search::Listed(_));
        let id = Some(info.id.to_string());
        let is_older = self.is_older(&info);
        let is_held = id == self.status.backup_id;
        if is_held
            && self.recorded_order().is_none()
            && let Some(order) = BackupOrder::of(&info.description.annotations)
        {
            return Ok(self.record_order(info.id.to_string(), order));
        }
        // A repair follows a listing, so that its failure hides no newer backup.
        if held.is_some_and(|held| is_older || (is_held && !(is_newest && self.needs_repair(held, &info)))) {
            self.rest(is_newest);
            return Ok(None);
        }
        if let Err(problem) = self.check(&info, is_older) {
            if held.is_some() && id != self.status.fetching {
                // The status remembers that a newer backup exists.
                self.begin_fetch(&info, None);
            }
            self.state.refuse(problem, self.attempts, self.now);
            return Ok(None);
        }
        let name = import_name(self.object, &self.status).unwrap_or_default();
        let import = self.import(Some(&name));
        if id != self.status.fetching || import.is_some_and(|import| self.is_given_up(import)) {
            self.begin_fetch(&info, import);
            self.attempts.succeed(self.now);
            return Ok(None);
        }
        match import {
            None => self
                .create(&name, &info, held)
                .map(Some)
                .map_err(|error| Problem::new(BackupReason::Invalid, error)),
            Some(import) if import.is_usable() => {
                let status = &mut self.status;
                (status.backup_id, status.snapshot) = (status.fetching.take(), Some(name));
                (status.taken_at, status.taken_at_millis) =
                    (time(info.taken_at_ms), info.taken_at_ms.cast_signed());
                status.size = Some(format_bytes(info.size));
                status.replicas = SavedSettings::of(&info.description).replicas().map(i32::from);
                if is_held {
                    self.state.repaired = Some((self.now, status.phase));
                }
                self.attempts.succeed(self.now);
                Ok(None)
            }
            Some(import) => self.fill(import, &info).map(Some),
        }
    }

    /// Starts the fetch of a backup. An unfinished import whose backup was deleted is reused with its data,
    /// unless a forgotten import with the same name may hold the deleted backup.
    fn begin_fetch(&mut self, info: &BackupInfo, unfinished: Option<&Snapshot>) {
        self.status.fetching = Some(info.id.to_string());
        let is_reused = unfinished.is_some_and(|import| {
            let is_sole = matches!(self.state.filled, Filled::Only(_));
            matches!(self.state.fill, Fill::Orphaned(orphan) if orphan == import.id)
                && (is_sole || import.epoch.incarnation <= 1)
                && import.size.0 == info.size
                && import.import.as_ref().and_then(|it| it.block_size) == Some(info.block_size)
                && !self.is_given_up(import)
        });
        if is_reused {
            return;
        }
        self.state.filled = Filled::Nothing;
        self.status.fetches = self.status.fetches.wrapping_add(1);
        // After the loss of a status the count starts again, so an import may already have the name.
        while self.import(import_name(self.object, &self.status).as_deref()).is_some() {
            self.status.fetches = self.status.fetches.wrapping_add(1);
        }
    }

    /// Returns true if a backup has older data than the one that was fetched last.
    fn is_older(&self, info: &BackupInfo) -> bool {
        let order = BackupOrder::of(&info.description.annotations);
        let is_later = self.recorded_order().and_then(|held| BackupOrder::is_later(order, Some(held)));
        !is_later.unwrap_or(info.taken_at_ms.cast_signed() >= self.status.taken_at_millis)
    }

    /// Returns the order of the complete backup, which the store may have deleted.
    fn recorded_order(&self) -> Option<BackupOrder> {
        let id = self.status.backup_id.as_ref()?;
        let own = self.status.order.as_ref().filter(|it| it.backup_id == *id);
        own.map(|it| BackupOrder::new(it.incarnation.cast_unsigned(), it.revision.cast_unsigned(), it.fresh))
            .or_else(|| release_0_3::fetched_order(&self.object.metadata, id))
    }

    /// Puts the order of the complete backup into the status, or returns the write that 0.3.0 can read.
    fn record_order(&mut self, backup_id: String, order: BackupOrder) -> Option<Action> {
        if release_0_3::may_roll_back(self.pass.view.level) {
            let change = release_0_3::write_fetched_order(&self.object.metadata, &backup_id, order);
            return Some(Action::Write(Object::Volume(Arc::clone(self.object)), change, Vec::new()));
        }
        let (incarnation, revision, fresh) = order.parts();
        let (incarnation, revision) = (incarnation.cast_signed(), revision.cast_signed());
        self.status.order = Some(FetchedOrder { backup_id, incarnation, revision, fresh });
        None
    }

    /// Returns true if the complete import has lost blocks that its backup has, or if a promotion has yet to
    /// check it. A fetch over the import reads all of it, and downloads only the lost blocks.
    fn needs_repair(&self, held: &Snapshot, info: &BackupInfo) -> bool {
        let is_damaged = held.integrity.as_ref().is_some_and(|found| found.lost > info.lost_blocks());
        let is_promoted = self.status.phase == RestorePhase::Promoting;
        let is_verified = matches!(self.state.repaired, Some((_, RestorePhase::Promoting)));
        (is_damaged && self.state.repaired.is_none_or(|(at, _)| self.now >= at + REPAIR_INTERVAL))
            || (is_promoted && held.policy.checksums && !is_verified)
            || self.status.fetching == self.status.backup_id
    }

    /// Asks the store for the backup that is being fetched, the one that is named, or the newest.
    fn look_up(&mut self) -> Result<Action, Problem> {
        let (status, asked) = (&self.status, &self.spec.backup_id);
        let begun = status
            .fetching
            .as_ref()
            .filter(|_| !matches!(self.state.search, Search::Doubted) && status.fetching != status.backup_id);
        let named =
            (status.phase == RestorePhase::Restoring).then(|| status.backup_id.as_ref().unwrap_or(asked));
        let task = match begun.or(named).and_then(|id| id.parse().ok()) {
            Some(id) => Task::Describe { id },
            None => {
                let history = asked.split('.').next().and_then(|history| history.parse().ok());
                let history = history
                    .ok_or_else(|| Problem::new(BackupReason::Invalid, "spec.restore.backupId is no id"))?;
                Task::List { history: Some(history), page: None }
            }
        };
        // With the generation, a listing from before a promotion does not count as its catch-up.
        let metadata = &self.object.metadata;
        let job = format!("find-{}-{}", uid(metadata), metadata.generation.unwrap_or_default());
        run(self.pass.target(&self.spec.target)?, self.pass.any_node(self.attempts)?, job, task)
    }

    /// Returns the name of a Backup of this cluster that a promotion has yet to fetch.
    fn awaited_backup(&self) -> Option<&'a str> {
        let held = self.status.backup_id.as_ref().filter(|_| self.status.phase == RestorePhase::Promoting)?;
        let held: BackupId = held.parse().ok()?;
        let order = self.recorded_order();
        let newer = self.pass.complete_backups(&self.spec.target).find(|it| {
            let taken = it.status.as_ref().and_then(|status| status.taken_at.as_ref());
            let by_time = taken.is_some_and(|at| at.0.as_millisecond() > self.status.taken_at_millis);
            let by_order = |id| order.and(BackupOrder::is_later(stored_order(it, id), order));
            id_of(it)
                .is_some_and(|id| id.history == held.history && id != held && by_order(id).unwrap_or(by_time))
        });
        newer.map(|it| name(&it.metadata))
    }

    /// Goes on after the store had nothing newer than the complete import.
    fn rest(&mut self, was_listed: bool) {
        if was_listed && let Some(newer) = self.awaited_backup() {
            let problem =
                Problem::new(BackupReason::BackupNotFound, format!("the store lacks Backup {newer}"));
            return self.state.refuse(problem, self.attempts, self.now);
        }
        self.attempts.succeed(self.now);
        // The search keeps its result until the stored status no longer names a fetch.
        if self.status.fetching.take().is_some() {
            return;
        }
        if was_listed && self.status.phase == RestorePhase::Promoting {
            self.status.phase = RestorePhase::Restored;
            return;
        }
        self.state.search = Search::Open;
        if was_listed {
            self.attempts.due = self.now + LIST_INTERVAL;
        }
    }

    fn check(&self, info: &BackupInfo, is_older: bool) -> Result<(), Problem> {
        let (spec, is_encrypted) = (&self.object.spec, info.key.is_some());
        let may_grow = self.status.phase != RestorePhase::Restoring || self.status.backup_id.is_some();
        let message = if is_older {
            "the fetched data is lost, and the store has only older backups: restore one into another Volume"
                .to_owned()
        } else if is_encrypted != spec.encrypted {
            format!("the encryption must be as for the backup's volume: set encrypted: {is_encrypted}")
        } else if let Some(loss) = info.loss().filter(|_| spec.checksums == Some(false)) {
            format!("{loss}, and only checksums can mark them: remove checksums: false")
        } else if !may_grow && spec.size.bytes().is_ok_and(|size| size < info.size) {
            format!(
                "the backup is larger than the volume: ask for a size of at least {}",
                format_bytes(info.size)
            )
        } else {
            return check_key(self.pass.target(&self.spec.target)?, is_encrypted);
        };
        Err(Problem::new(BackupReason::BackupMismatch, message))
    }

    fn create(
        &self,
        import: &str,
        info: &BackupInfo,
        held: Option<&Snapshot>,
    ) -> Result<Action, InvalidSpec> {
        let (spec, size) = (claimed_spec(self.object)?, Bytes(info.size));
        let spec = crate::spread_group::join(spec, self.object, Some(self.pass.view.level), None)?;
        let stated = spec.stated_replicas().or(SavedSettings::of(&info.description).replicas());
        let request = ImportRequest {
            volume: named("metadata.name", VolumeName::new(name(&self.object.metadata)))?,
            spec: VolumeSpec { size: spec.size.max(size), replicas: stated.unwrap_or(spec.replicas), ..spec },
            size,
            block_size: info.block_size,
            data: Bytes(info.stored_bytes).min(size),
            key: info.key.as_ref().map(|key| key.check),
            base: held
                .filter(|held| {
                    held.size <= size
                        && held.import.as_ref().and_then(|it| it.block_size) == Some(info.block_size)
                })
                .map(|held| held.name.clone()),
        };
        let name = named("status.restore", SnapshotName::new(import))?;
        Ok(Action::Mutate(Box::new(Mutation::ImportSnapshot { name, uid: internal_owner(), request })))
    }

    fn fill(&self, import: &Snapshot, info: &BackupInfo) -> Result<Action, Problem> {
        let (target, node) = (self.pass.target(&self.spec.target)?, import.placement.node.clone());
        if let (Some(wrap), Some(key)) = (&info.key, import.key)
            && self.state.supplied != Some(key)
        {
            return Ok(Action::SupplyKey(Arc::clone(target), wrap.clone(), key));
        }
        let held = self.import(self.status.snapshot.as_deref()).map(|held| held.id);
        let has_base = held.is_some() && import.import.as_ref().is_some_and(|import| import.base == held);
        let base = self.status.backup_id.as_ref().filter(|_| has_base);
        let task =
            Task::Restore { id: info.id, snapshot: import.id, base: base.and_then(|id| id.parse().ok()) };
        run(target, node, format!("restore-{}", uid(&self.object.metadata)), task)
    }

    /// Promotes with the complete import if the newest backup is unavailable. A failing store may hold a
    /// newer backup, so the promotion needs consent. Without consent, `shown` becomes the request for it.
    fn end_catch_up(&mut self, shown: &mut Option<Problem>) -> Option<Event> {
        let problem = shown.as_ref();
        if problem.is_some_and(|problem| problem.reason == BackupReason::MoverUnreachable)
            && self.attempts.problem.is_none()
        {
            // No node has asked the store yet.
            self.attempts.stalled_since = self.now;
        }
        let is_fetching = problem.is_none() && self.state.search.found().is_some();
        let timeout = if is_fetching { STALL_TIMEOUT } else { CATCH_UP_TIMEOUT };
        if self.status.phase != RestorePhase::Promoting {
            return None;
        }
        let is_late = self.now >= self.attempts.stalled_since + timeout;
        let why = problem.map_or("the store does not answer", |problem| problem.message.as_str());
        // The reason stays until the store has named a backup, so a new operator knows of it too.
        let was_waiting =
            self.status.reason == NEWER_BACKUP_UNAVAILABLE && self.state.search.found().is_none();
        if annotation(&self.object.metadata, CONSENT_ANNOTATION) != Some("true") {
            if is_late || was_waiting {
                let (volume, data) = (name(&self.object.metadata), self.data());
                let message = format!(
                    "the newest backup cannot be fetched: {why}. Repair that, or go on with {data}: `kubectl \
                     basalt backup promote {volume} --accept-older-data`"
                );
                *shown = Some(Problem::new(BackupReason::NewerBackupUnavailable, message));
            }
            return None;
        }
        if !is_late {
            return None;
        }
        let is_repair = self.status.fetching == self.status.backup_id;
        let is_behind = self.awaited_backup().is_some() || (self.status.fetching.is_some() && !is_repair);
        self.status.phase = RestorePhase::Restored;
        let risk = match (is_behind, is_repair) {
            (true, _) => "a newer backup is given up",
            (false, true) if self.state.search.found().is_some() => {
                "blocks that have rotted in the pool are not repaired"
            }
            _ => "a newer backup may exist",
        };
        let note = format!("the volume gets {}, and {risk}: {why}", self.data());
        (self.status.reason, self.status.message) = ("Restored".to_owned(), note.clone());
        Some(Event { kind: EventKind::Warning, reason: "PromotedWithoutCatchUp".to_owned(), note })
    }

    fn summarize(&mut self, problem: Option<Problem>) {
        let data = self.data();
        let Problem { reason, message } = match (self.status.phase, problem) {
            (RestorePhase::Restored, _) => {
                self.status.fetching = None;
                // The message of a promotion without its catch-up stays.
                let said = (self.status.reason == "Restored").then(|| self.status.message.clone());
                Problem::new(
                    BackupReason::Restored,
                    said.unwrap_or_else(|| format!("the volume begins with {data}")),
                )
            }
            (_, Some(problem)) => problem,
            (RestorePhase::Restoring, None) => {
                Problem::new(BackupReason::Restoring, "the backup is being fetched")
            }
            (RestorePhase::Promoting, None) => {
                Problem::new(BackupReason::Promoting, "the newest backup is being fetched")
            }
            (RestorePhase::Standby, None) => Problem::new(
                BackupReason::Standby,
                format!("it has {data}; spec.restore.standby: false promotes it"),
            ),
        };
        (self.status.reason, self.status.message) = (reason.as_str().to_owned(), message);
        self.status.progress =
            self.status.fetching.as_ref().and(self.attempts.percent().or(self.status.progress));
    }

    fn data(&self) -> String {
        self.status
            .taken_at
            .as_ref()
            .map_or_else(|| "no data yet".to_owned(), |at| format!("the data of {}", at.0))
    }
}
