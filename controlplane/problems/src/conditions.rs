//! Findings of Kubernetes objects: each unmet condition, and the delays that no operator can report.

use std::collections::{HashMap, HashSet};

use basalt_model::VolumeState;
use jiff::{SignedDuration, Timestamp};

use crate::finding::id;
use crate::object::Condition;
use crate::references::References;
use crate::{Finding, Object, Observed, Records, Severity, Subject, relative};

pub(crate) const CONTROL_PLANE: Subject = Subject::Singleton("control plane");
pub(crate) const OPERATOR: Subject = Subject::Singleton("operator");
pub(crate) const UNREACHABLE: &str = "ControlPlaneUnreachable";

/// Delay of a run after which its schedule is late. The alert `BasaltScheduleLate` has the same.
const RUN_LATE_AFTER: SignedDuration = SignedDuration::from_mins(10);
/// Age at which an unfinished backup is late. The alert `BasaltBackupLate` has the same.
const BACKUP_LATE_AFTER: SignedDuration = SignedDuration::from_hours(6);
/// Age at which a standby's data is old. The alert `BasaltStandbyOld` has the same.
const STANDBY_OLD_AFTER: SignedDuration = SignedDuration::from_hours(30);
/// Time for which a refused host is listed. Its condition stays after the host has given up.
const REFUSAL_AGE_MAX: SignedDuration = SignedDuration::from_mins(10);
/// Age of a ready object from which records that lack it cannot just be older than it.
const RECORD_LAG_MAX: SignedDuration = SignedDuration::from_mins(1);
/// Conditions that repeat the control plane's record.
const MIRRORS: [&str; 8] =
    ["Connected", "DisksSound", "Drained", "HostsReachTarget", "Placed", "PoolsReady", "Ready", "Redundant"];
/// Reasons of these conditions that only the operator gives.
const NOT_MIRRORED: [&str; 2] = ["NotRestored", "SingleCopiesLeft"];
/// Reasons that follow from an outage of the object's own volume or node.
const CONSEQUENCES: [&str; 11] = [
    "Creating",
    "Deleting",
    "MoverUnreachable",
    "NoPortal",
    "NodeNotConnected",
    "NotPossibleNow",
    "ShareDown",
    "SnapshotUnavailable",
    "TargetUnavailable",
    "TcpOnly",
    "VolumeUnreachable",
];

/// Noun and name.
type Key<'a> = (&'a str, &'a str);

/// Indexes that all objects share.
struct Pass<'a> {
    observed: &'a Observed<'a>,
    references: References<'a>,
    recorded: HashSet<Key<'a>>,
    /// True if pods get around the firewall.
    is_bypassed: bool,
    /// Findings of the records.
    said: HashMap<Key<'a>, Vec<&'a Finding>>,
    /// Time of the newest complete snapshot or backup of each series.
    successes: HashMap<[&'a str; 3], Option<Timestamp>>,
}

/// Adds the findings of all objects to those of the records.
pub(crate) fn add(observed: &Observed<'_>, all: &mut Vec<Finding>) {
    let (mut said, mut successes) = (HashMap::<_, Vec<_>>::new(), HashMap::new());
    all.iter().for_each(|finding| said.entry(finding.object()).or_default().push(finding));
    for object in observed.objects.iter().filter(|it| it.phase == "Ready") {
        let newest = successes.entry(series(object)).or_insert(None);
        // A time in the future would hide every later failure.
        *newest = object.taken_at.min(object.ready_at.or(object.taken_at)).max(*newest);
    }
    let recorded = observed.records.as_ref().map(recorded).unwrap_or_default();
    let is_bypassed = observed.objects.iter().flat_map(|it| &it.unmet).any(|it| it.reason == "Bypassed");
    let pass =
        Pass { observed, references: References::new(observed), recorded, is_bypassed, said, successes };
    let objects = observed.objects.iter().filter(|it| !it.is_suspended);
    let mut found: Vec<_> = objects.map(|object| (*object, pass.findings(object))).collect();
    // A snapshot or backup of a volume that is not created waits for the same thing.
    let volumes = found.iter().filter(|(it, _)| it.noun == "volume" && !pass.recorded.contains(&it.key()));
    let absent: HashMap<_, _> =
        volumes.filter_map(|(it, own)| Some((it.name.clone(), own.first()?.clone()))).collect();
    for (object, own) in &mut found {
        let Some(cause) = absent.get(&object.volume) else { continue };
        for finding in own.iter_mut().filter(|it| matches!(&*it.reason, "NotFound" | "SourceNotFound")) {
            finding.causes.insert(cause.id());
            finding.message =
                format!("{}: volume {} is not created yet ({})", finding.reason, object.volume, cause.reason);
        }
    }
    link_damage(&mut found);
    // Only an object knows since when its change or deletion has waited.
    let starts: HashMap<_, _> =
        observed.objects.iter().filter_map(|it| Some((it.key(), start(it)?))).collect();
    for finding in all.iter_mut().filter(|it| it.severity == Severity::Progress && it.since.is_none()) {
        *finding = finding.clone().begun_at(starts.get(&finding.object()).copied());
    }
    all.extend(found.into_iter().flat_map(|(_, own)| own));
}

/// Makes the damaged backups and restores of one history the effects of the oldest backup among them. The
/// backups of a history share their objects in the store, so one damaged object often fails them all.
fn link_damage(found: &mut [(&Object, Vec<Finding>)]) {
    let mut damaged: Vec<(&Object, &mut Finding)> = Vec::new();
    for (object, own) in found.iter_mut().filter(|(it, _)| !it.history.is_empty()) {
        if let Some(finding) = own.iter_mut().find(|it| it.reason == "BackupDamaged") {
            damaged.push((*object, finding));
        }
    }
    damaged.sort_by_key(|(it, _)| (it.noun != "backup", it.created_at, it.name.clone()));
    let mut firsts = HashMap::new();
    for (object, finding) in damaged {
        let first: &String = firsts.entry((&object.target, &object.history)).or_insert_with(|| finding.id());
        if *first != finding.id() {
            finding.causes.insert(first.clone());
        }
    }
}

/// Returns the records that an object may own.
pub(crate) fn recorded<'a>(records: &Records<'a>) -> HashSet<Key<'a>> {
    let volumes = records.volumes.iter().map(|it| (&it.state, ("volume", it.name.as_str())));
    let snapshots = records.snapshots.iter().map(|it| (&it.state, ("snapshot", it.name.as_str())));
    let data = volumes.chain(snapshots).filter(|(state, _)| **state != VolumeState::Released);
    data.map(|(_, key)| key).chain(records.nodes.iter().map(|it| ("node", it.name.as_str()))).collect()
}

impl Pass<'_> {
    fn findings(&self, object: &Object) -> Vec<Finding> {
        let mut all: Vec<Finding> = Vec::new();
        for condition in
            object.unmet.iter().filter(|it| !self.is_repeated(object, it) && !self.is_over(object, it))
        {
            let finding = self.references.wrong_topology(object, &condition.reason);
            let finding = finding.or_else(|| self.references.closed_pools(object, &condition.reason));
            // An existing volume that cannot grow does lack room, also in a closed pool. Its topology is
            // immutable, and may name a node that it has left.
            let finding = finding.filter(|_| !self.recorded.contains(&object.key()));
            let finding = finding.unwrap_or_else(|| object.finding(&condition.reason, &condition.message));
            if all.iter().all(|other| other.reason != finding.reason) {
                all.push(finding.begun_at(object.deleted_at.or(condition.since)));
            }
        }
        all.extend(object.share.as_ref().and_then(|share| share.finding(object, self.observed.now)));
        all.extend(self.references.wrong_target(object));
        all.extend(self.references.unreachable_store(object));
        let is_failure = |finding: &Finding| finding.severity != Severity::Progress;
        if !all.iter().any(|it| is_failure(it) && it.reason != "RunFailed") && !self.is_made_up(object) {
            all.extend(self.lateness(object).or_else(|| self.lost_record(object)));
        }
        if all.iter().any(is_failure) {
            all.retain(is_failure);
        }
        if all.is_empty() && !self.said.contains_key(&object.key()) {
            let unseen = object.unseen_at.map(|at| ("Pending", "the operator has not seen its spec yet", at));
            let waiting = object.deleted_at.map(|at| ("Deleting", "its deletion waits", at)).or(unseen);
            all.extend(
                waiting.map(|(reason, details, at)| object.finding(reason, details).begun_at(Some(at))),
            );
        }
        all.extend(object.share.as_ref().filter(|_| self.is_bypassed).and_then(|it| it.exposure(object)));
        all.into_iter().map(|finding| self.with_causes(object, finding)).collect()
    }

    /// Returns true if the records say the same, or know better.
    fn is_repeated(&self, object: &Object, condition: &Condition) -> bool {
        let Condition { kind, reason, .. } = condition;
        // `Synced` has the same refusal, for which the records name the mistyped field or the closed pools.
        if matches!(reason.as_str(), "NoSuchPool" | "PoolsClosed")
            && object.unmet.iter().any(|it| it.kind == "Synced" && it.reason != *reason)
        {
            return true;
        }
        if !self.recorded.contains(&object.key()) || reason == UNREACHABLE {
            return false;
        }
        let is_mirror = MIRRORS.contains(&kind.as_str()) && !NOT_MIRRORED.contains(&reason.as_str());
        let is_derived = is_mirror || condition.is_unknown || is_progress(condition);
        let is_stale = self.observed.lease.is_some_and(|lease| lease.has_lapsed(self.observed.now));
        let mut said = self.said.get(&object.key()).into_iter().flatten();
        // A pool with only thick volumes may be full without harm.
        (kind == "PoolsHaveRoom" && matches!(reason.as_str(), "Full" | "NearFull"))
            || (is_stale && (is_mirror || reason == "NodeNotConnected"))
            || said.any(|finding| is_derived || finding.reason == *reason)
    }

    /// Returns true for a condition that tells of the past.
    fn is_over(&self, object: &Object, condition: &Condition) -> bool {
        match &*condition.reason {
            "HostNotAllowed" => self.older(condition.since, REFUSAL_AGE_MAX).is_some(),
            "NotSynced" | "NotFrozen" => self.has_successor(object),
            "BackupDamaged" | "VerificationFailed" => false,
            _ => self.is_made_up(object),
        }
    }

    fn is_made_up(&self, object: &Object) -> bool {
        object.noun == "backup" && object.phase != "Deleting" && self.has_successor(object)
    }

    /// Returns true if a later snapshot or backup of the same volume and target is complete.
    fn has_successor(&self, object: &Object) -> bool {
        let own = object.taken_at.filter(|_| object.phase == "Ready").unwrap_or(object.created_at);
        self.successes.get(&series(object)).is_some_and(|newest| *newest > Some(own))
    }

    fn lateness(&self, object: &Object) -> Option<Finding> {
        let (reason, details) = match (&*object.noun, &*object.phase, object.restore.as_deref()) {
            ("schedule", ..) => {
                let due = self.older(object.due_at, RUN_LATE_AFTER)?;
                ("ScheduleLate", format!("it was due {due}; check that the operator runs"))
            }
            ("backup", "Pending" | "Running", _) => {
                let began = self.older(Some(object.created_at), BACKUP_LATE_AFTER)?;
                ("BackupLate", format!("it began {began}, and is not ready"))
            }
            (.., Some("Standby")) if object.taken_at.is_none() => {
                ("StandbyEmpty", "it has no data yet".to_owned())
            }
            (.., Some("Standby")) => (
                "StandbyOld",
                format!("its data is from {}", self.older(object.taken_at, STANDBY_OLD_AFTER)?),
            ),
            _ => return None,
        };
        Some(object.finding(reason, &details))
    }

    /// Finds an object that a restored control plane lacks, before the operator does or without one.
    fn lost_record(&self, object: &Object) -> Option<Finding> {
        let needs_record =
            matches!(&*object.noun, "volume" | "snapshot" | "node") && object.deleted_at.is_none();
        let is_lost = needs_record
            && !self.recorded.contains(&object.key())
            && self.observed.records?.cluster?.to_string() == object.cluster
            && self.older(object.ready_at, RECORD_LAG_MAX).is_some();
        let details = "its status says that it is ready, but the control plane has no record of it";
        is_lost.then(|| object.finding("NoRecord", details))
    }

    fn with_causes(&self, object: &Object, finding: Finding) -> Finding {
        let (reason, mut causes) = (&*finding.reason, self.references.causes(object, &finding));
        if reason == UNREACHABLE {
            causes.push(id(&CONTROL_PLANE, UNREACHABLE));
        }
        if finding.severity == Severity::Progress
            || matches!(reason, "ScheduleLate" | "BackupLate" | "StandbyOld")
        {
            causes.push(id(&OPERATOR, "OperatorDown"));
        }
        if CONSEQUENCES.contains(&reason) {
            let keys = [object.key(), ("volume", &object.volume)];
            let outages = keys.iter().filter_map(|key| self.said.get(key)).flatten();
            causes.extend(outages.flat_map(|outage| outage.causes.iter().cloned()));
        }
        finding.because(causes)
    }

    /// Describes a time that is longer ago than `limit`.
    fn older(&self, at: Option<Timestamp>, limit: SignedDuration) -> Option<String> {
        let now = self.observed.now;
        at.filter(|at| now.duration_since(*at) > limit).map(|at| relative(at, now))
    }
}

fn series(object: &Object) -> [&str; 3] {
    [&object.noun, &object.target, &object.volume]
}

/// Returns the start of an object's unfinished deletion or change.
fn start(object: &Object) -> Option<Timestamp> {
    object.deleted_at.or_else(|| object.unmet.iter().find(|it| is_progress(it))?.since)
}

fn is_progress(condition: &Condition) -> bool {
    crate::finding::is_progress(&condition.reason)
}
