//! Decisions for backup targets, backups and restores (docs/internals/backup-objects.md).
//!
//! The [`Planner`] looks at all objects at once, because backups wait for each other and share bases. It asks
//! for one [`Action`] per object at a time. A status that differs is written first, and work follows once
//! the [`View`] shows it. So the planner remembers only answers and timers, which may be lost at any time.

mod action;
mod attempts;
mod audits;
mod backups;
mod cleanup;
mod deletion;
mod job;
mod origin;
mod reason;
mod restore_state;
mod restores;
mod stores;
mod targets;
mod verification;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use basalt_crds::{self as crds, Backup, BackupTarget};
use basalt_model::{
    FeatureLevel, Lifecycle, Node, NodeName, ObjectUid, Placement, Reason, ReplacementStage, Snapshot,
    Volume, VolumeId, VolumeState,
};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{ObjectMeta, Time};
use k8s_openapi::jiff::Timestamp;
use serde_json::json;

pub use self::action::{Action, Change, Object, Problem, Reply, Work};
use self::attempts::{Answer, Attempts};
pub use self::backups::was_complete;
pub use self::deletion::needs_lookup;
use self::job::{Job, State};
use self::reason::BackupReason;
pub(crate) use self::restores::{restored_spec, wait_reason};
pub use self::stores::{BackupKeys, WEB_IDENTITY_ACCOUNT, audience, store_config, token_request};
pub use self::verification::VERIFIED;
pub(crate) use self::verification::is_intact;

/// Reasons of a backup or restore that are no problem.
pub const NORMAL_REASONS: [&str; 8] =
    ["Pending", "Creating", "Queued", "Sending", "Restoring", "Standby", "Promoting", "Restored"];

/// Annotation of a Backup, or of a restored Volume, with the backup's description as JSON.
pub const ORIGIN_ANNOTATION: &str = "basalt.storage/backup-origin";
/// Annotation of a Volume. With the value `true`, its promotion may give up a newer backup.
pub const CONSENT_ANNOTATION: &str = "basalt.storage/accept-older-data";
/// Annotation of a Volume or Backup. Each new value ends the back-off of its failed work.
pub const RETRY_ANNOTATION: &str = "basalt.storage/retry";
/// Reason of a promotion that waits for a newer backup, or for consent.
pub const NEWER_BACKUP_UNAVAILABLE: &str = BackupReason::NewerBackupUnavailable.as_str();

/// Maximum number of actions in flight; further ones wait for a later plan.
const ACTIONS_MAX: usize = 64;

/// State of the cluster. Each part is complete and may lag, but never goes back.
#[derive(Clone, Copy)]
pub struct View<'a> {
    /// All BackupTargets.
    pub targets: &'a [Arc<BackupTarget>],
    /// All Backups.
    pub backups: &'a [Arc<Backup>],
    /// All Volume objects.
    pub objects: &'a [Arc<crds::Volume>],
    /// The control plane's records.
    pub records: Records<'a>,
    /// Feature level of the cluster.
    pub level: FeatureLevel,
    /// Wall clock, for conditions.
    pub now: Timestamp,
    /// Monotonic clock, for timers.
    pub uptime: Duration,
}

/// Records of the control plane.
#[derive(Clone, Copy)]
pub struct Records<'a> {
    /// All nodes.
    pub nodes: &'a BTreeMap<NodeName, Node>,
    /// All volumes.
    pub volumes: &'a BTreeMap<VolumeId, Arc<Volume>>,
    /// All snapshots.
    pub snapshots: &'a BTreeMap<VolumeId, Arc<Snapshot>>,
}

/// State machine that drives all backups and restores.
#[derive(Default)]
pub struct Planner {
    /// By subject: the UID of an object, or the id of a snapshot.
    jobs: BTreeMap<String, Job>,
}

impl Planner {
    /// Returns the next actions with their subjects. The result of each must be given to [`Self::record`].
    pub fn plan(&mut self, view: View<'_>) -> Vec<(String, Action)> {
        let mut pass = Pass::new(view, std::mem::take(&mut self.jobs));
        pass.targets();
        pass.restores();
        pass.backups();
        pass.audits();
        pass.verifications();
        pass.clean_up();
        let Pass { earlier, mut jobs, mut actions, .. } = pass;
        jobs.extend(earlier.into_iter().filter(|(_, job)| job.attempts.is_busy()));
        let busy = jobs.values().filter(|job| job.attempts.is_busy()).count();
        actions.sort_by_key(|(subject, _)| jobs[subject].attempts.served);
        actions.truncate(ACTIONS_MAX.saturating_sub(busy));
        for (subject, action) in &actions {
            jobs.entry(subject.clone()).or_default().begin(action, view.uptime);
        }
        self.jobs = jobs;
        actions
    }

    /// Records the result of a subject's action.
    pub fn record(&mut self, subject: &str, result: Result<Reply, Problem>, uptime: Duration) {
        if let Some(job) = self.jobs.get_mut(subject) {
            job.end(result, uptime);
        }
    }
}

/// Plan under construction.
struct Pass<'a> {
    view: View<'a>,
    /// Snapshots of backups, and imports, by name.
    internal: BTreeMap<&'a str, &'a Snapshot>,
    /// Histories that have a job, with their targets.
    turns: BTreeSet<(&'a str, VolumeId)>,
    /// Number of those jobs on each node.
    load: BTreeMap<NodeName, usize>,
    earlier: BTreeMap<String, Job>,
    jobs: BTreeMap<String, Job>,
    actions: Vec<(String, Action)>,
}

impl<'a> Pass<'a> {
    fn new(view: View<'a>, earlier: BTreeMap<String, Job>) -> Self {
        let internal = view.records.snapshots.values().filter(|snapshot| snapshot.is_internal());
        Self {
            view,
            internal: internal.map(|snapshot| (snapshot.name.as_str(), &**snapshot)).collect(),
            turns: BTreeSet::new(),
            load: BTreeMap::new(),
            earlier,
            jobs: BTreeMap::new(),
            actions: Vec::new(),
        }
    }

    /// Takes out the job of an object. A change of its spec or its target restarts the job.
    fn recall(&mut self, metadata: &ObjectMeta, target: &str) -> Job {
        let target = self.target(target).ok().map(|it| (uid(&it.metadata), it.metadata.generation));
        let version = format!("{:?}", (metadata.generation, is_deleted(metadata), target));
        let mut job = self.earlier.remove(uid(metadata)).unwrap_or_default();
        if job.attempts.is_outdated(&version) {
            job = job.restart(uid(metadata), version, self.view.uptime);
        }
        job.attempts.retry_on_request(annotation(metadata, RETRY_ANNOTATION), self.view.uptime);
        job
    }

    /// Takes out the job of a subject that is no object. A new version gets a new job, whose node depends on
    /// the version alone. A new operator therefore polls the node that already runs the task.
    fn recall_version(&mut self, subject: &str, version: &str) -> Job {
        let earlier = self.earlier.remove(subject).filter(|job| !job.attempts.is_outdated(version));
        earlier.unwrap_or_else(|| Job::default().restart(version, version.to_owned(), self.view.uptime))
    }

    /// Puts a job back, and notes its next action unless that has to wait.
    fn propose(&mut self, subject: &str, attempts: Attempts, state: State, action: Option<Action>) {
        let action = action.filter(|action| attempts.allows(action, self.view.uptime));
        self.actions.extend(action.map(|action| (subject.to_owned(), action)));
        self.jobs.insert(subject.to_owned(), Job { attempts, state });
    }

    /// Returns the active volume that has this id, or had it before a revert.
    fn volume_of(&self, id: VolumeId) -> Option<&'a Volume> {
        let volumes = self.view.records.volumes;
        volumes
            .get(&id)
            .into_iter()
            .chain(volumes.values())
            .find(|it| it.lifecycle == Lifecycle::Active && it.is_or_was(id))
            .map(Arc::as_ref)
    }

    fn is_live(&self, node: &NodeName) -> bool {
        self.view.records.nodes.get(node).is_some_and(|node| node.liveness.is_live())
    }

    /// Chooses a node for a job that needs no snapshot.
    fn any_node(&self, attempts: &mut Attempts) -> Result<NodeName, Problem> {
        let mut live: Vec<_> = self.view.records.nodes.keys().filter(|node| self.is_live(node)).collect();
        let first = usize::from(attempts.spread) % live.len().max(1);
        live.rotate_left(first);
        attempts.choose(&live).ok_or_else(|| Problem::no_mover("no storage node is online"))
    }

    fn is_drained(&self, snapshot: &Snapshot) -> bool {
        let nodes = self.view.records.nodes;
        snapshot.placements().any(|at| nodes.get(&at.node).is_some_and(|node| node.is_drained(&at.pool)))
    }

    /// Returns true if a snapshot cannot be read, and the replacement of its disk waits for it.
    fn blocks_replacement(&self, snapshot: &Snapshot) -> bool {
        let waits = |at: &Placement| {
            let replacement =
                self.view.records.nodes.get(&at.node).and_then(|it| it.replacements.get(&at.pool));
            self.is_live(&at.node)
                && replacement.is_some_and(|it| matches!(it.stage, ReplacementStage::SoleCopies(_)))
        };
        matches!(snapshot.state, VolumeState::Unavailable { .. } | VolumeState::Faulted { .. })
            && snapshot.placements().any(waits)
    }
}

fn is_lost(snapshot: &Snapshot) -> bool {
    snapshot.is_going()
        || matches!(snapshot.state, VolumeState::Faulted { .. })
        || why_expended(snapshot).is_some()
}

/// Returns the message of a snapshot that a pool has deleted for its space.
fn why_expended(snapshot: &Snapshot) -> Option<&str> {
    match &snapshot.state {
        VolumeState::Unavailable { reason, message } if *reason == Reason::Expended => Some(message),
        _ => None,
    }
}

fn internal_owner() -> Option<ObjectUid> {
    ObjectUid::new(Snapshot::INTERNAL_OWNER).ok()
}

fn name(metadata: &ObjectMeta) -> &str {
    metadata.name.as_deref().unwrap_or_default()
}

fn uid(metadata: &ObjectMeta) -> &str {
    metadata.uid.as_deref().unwrap_or_default()
}

pub(crate) fn annotation<'a>(metadata: &'a ObjectMeta, key: &str) -> Option<&'a str> {
    metadata.annotations.as_ref()?.get(key).map(String::as_str)
}

/// Returns the change that sets one annotation.
pub(crate) fn annotate(metadata: &ObjectMeta, key: &str, value: impl ToString) -> Change {
    let mut annotations = json!(metadata.annotations);
    annotations[key] = json!(value.to_string());
    Change::Metadata(json!({"annotations": annotations}))
}

fn is_deleted(metadata: &ObjectMeta) -> bool {
    metadata.deletion_timestamp.is_some()
}

/// Rounds down to the second, as the apiserver stores it.
fn time(unix_ms: u64) -> Option<Time> {
    Timestamp::from_second((unix_ms / 1000).cast_signed()).ok().map(Time)
}
