//! Extracts of Kubernetes objects. They are read untyped, so a condition of a newer operator counts too.

use std::time::Duration;

use jiff::{SignedDuration, Timestamp};
use serde_json::Value;

use crate::conditions::OPERATOR;
use crate::{Finding, Records, Share, Source, Subject, printable, relative};

/// Kinds of `basalt.storage`, with their plurals.
pub const KINDS: [(&str, &str); 8] = [
    ("StorageCluster", "storageclusters"),
    ("StorageNode", "storagenodes"),
    ("Volume", "volumes"),
    ("Snapshot", "snapshots"),
    ("Schedule", "schedules"),
    ("GroupSnapshot", "groupsnapshots"),
    ("BackupTarget", "backuptargets"),
    ("Backup", "backups"),
];
/// Label of the operator's leases, whose names and namespace are settings.
pub const LEASE_LABEL: &str = "basalt.storage/operator";

/// Reasons of a condition that is false on request.
pub(crate) const INTENDED: [&str; 6] = ["AnyHost", "Disabled", "InTrash", "PutAside", "Standby", "Suspended"];
/// Reasons that are a problem although their condition is true.
const BAD_IF_TRUE: [&str; 4] = ["HostNotAllowed", "OutOfSpace", "PoolReadOnly", "ReadyWithHoles"];

/// Fields of one object that the rules and the lists need. Absent texts are empty.
#[derive(Clone, Debug)]
pub struct Object {
    /// Kind, as the noun of a subject: `volume`, `node`, `backuptarget`.
    pub noun: String,
    /// Name.
    pub name: String,
    /// Phase; `Pending` without one.
    pub phase: String,
    /// Size, as the object spells it.
    pub size: String,
    /// Source of a snapshot or backup.
    pub volume: String,
    /// Share of a volume that has clients or a server.
    pub share: Option<Box<Share>>,
    pub(crate) target: String,
    /// History of a backup or a restore: the part of the backup's id before the dot.
    pub(crate) history: String,
    pub(crate) cluster: String,
    pub(crate) topology: Value,
    pub(crate) members: Value,
    /// Nodes for which the StorageCluster's condition `Ready` waits.
    pub(crate) awaited_nodes: Vec<String>,
    /// Nodes on which the StorageCluster's firewall cannot be set.
    pub(crate) unprotected_nodes: Vec<String>,
    /// Phase of a restore that has not ended.
    pub(crate) restore: Option<String>,
    pub(crate) is_standby: bool,
    pub(crate) is_suspended: bool,
    pub(crate) is_read_only: bool,
    pub(crate) unmet: Vec<Condition>,
    pub(crate) created_at: Timestamp,
    pub(crate) deleted_at: Option<Timestamp>,
    pub(crate) ready_at: Option<Timestamp>,
    pub(crate) taken_at: Option<Timestamp>,
    /// Time at which the operator has to act on a schedule.
    pub(crate) due_at: Option<Timestamp>,
    /// Time of a creation or change that the operator has not answered.
    pub(crate) unseen_at: Option<Timestamp>,
}

#[derive(Clone, Debug)]
pub(crate) struct Condition {
    pub(crate) kind: String,
    pub(crate) reason: String,
    pub(crate) message: String,
    pub(crate) is_unknown: bool,
    pub(crate) since: Option<Timestamp>,
}

/// Lease of the leading operator. The greatest of several is the newest.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Lease {
    /// Last renewal. A reader that has seen one sets its own time, because the clocks may differ.
    pub renewed_at: Timestamp,
    duration: SignedDuration,
}

impl Object {
    /// Extracts the fields from an object of one of the [`KINDS`].
    pub fn of(kind: &str, object: &Value) -> Self {
        let (metadata, spec, status) = (&object["metadata"], &object["spec"], &object["status"]);
        let restore = status["restore"]["phase"].as_str().filter(|phase| *phase != "Restored");
        let created_at = time(&metadata["creationTimestamp"]);
        let conditions = status["conditions"].as_array().map_or(&[][..], Vec::as_slice);
        let ready = conditions.iter().find(|it| it["type"] == "Ready" && it["status"] == "True");
        // The conditions of a Volume without its data are false by design, and the restore has the reason.
        let unmet = if restore.is_some() { std::slice::from_ref(&status["restore"]) } else { conditions };
        let seen = status["observedGeneration"].as_i64();
        let is_unseen = status.is_null() || (seen.is_some() && seen < metadata["generation"].as_i64());
        let writes = metadata["managedFields"].as_array().into_iter().flatten();
        let written_at = writes.filter_map(|write| time(&write["time"])).max().or(created_at);
        let ids = [&status["backupId"], &spec["backupId"], &spec["restore"]["backupId"]];
        let history = ids.into_iter().find_map(Value::as_str).and_then(|id| id.split('.').next());
        Self {
            noun: kind.trim_start_matches("Storage").to_lowercase(),
            name: text(&metadata["name"]),
            phase: printable(status["phase"].as_str().unwrap_or("Pending")),
            size: text(spec.get("size").unwrap_or(&status["size"])),
            volume: text(status.get("volume").unwrap_or(&spec["volume"])),
            share: Share::of(metadata, status).map(Box::new),
            target: text(spec.get("target").unwrap_or(&spec["restore"]["target"])),
            history: history.unwrap_or_default().to_owned(),
            cluster: text(&status["clusterId"]),
            topology: spec["topology"].clone(),
            members: status["members"].clone(),
            awaited_nodes: texts(&status["awaitedNodes"]),
            unprotected_nodes: texts(&status["unprotectedNodes"]),
            restore: restore.map(str::to_owned),
            is_standby: spec["restore"]["standby"] == true,
            is_suspended: spec["suspend"] == true,
            is_read_only: spec["readOnly"] == true,
            unmet: unmet.iter().filter_map(Condition::if_unmet).collect(),
            created_at: created_at.unwrap_or_default(),
            deleted_at: time(&metadata["deletionTimestamp"]),
            ready_at: ready.and_then(|ready| time(&ready["lastTransitionTime"])),
            taken_at: time(status.get("takenAt").unwrap_or(&status["restore"]["takenAt"])),
            due_at: if status.is_null() { created_at } else { time(&status["nextRunTime"]) },
            unseen_at: written_at.filter(|_| is_unseen),
        }
    }

    /// Returns the Volumes or Snapshots, by `noun`, of which the control plane has no record. Standbys need
    /// none.
    pub fn pending<'a>(
        all: impl Iterator<Item = &'a Self>,
        noun: &str,
        records: &Records<'_>,
    ) -> Vec<&'a Self> {
        let names = crate::conditions::recorded(records);
        all.filter(|it| it.noun == noun && !it.is_standby && !names.contains(&it.key())).collect()
    }

    pub(crate) fn key(&self) -> (&str, &str) {
        (&self.noun, &self.name)
    }

    pub(crate) fn finding(&self, reason: &str, details: &str) -> Finding {
        let noun = if self.restore.is_some() { "restore" } else { &self.noun };
        Finding::new(&Subject::new(noun, &self.name), reason, details).of(match noun {
            "schedule" => Source::Schedule,
            "backup" | "backuptarget" | "groupsnapshot" | "restore" => Source::Backup,
            _ => Source::Other,
        })
    }
}

impl Condition {
    fn if_unmet(condition: &Value) -> Option<Self> {
        let reason = condition["reason"].as_str().filter(|it| !it.is_empty() && !INTENDED.contains(it))?;
        (condition["status"] != "True" || BAD_IF_TRUE.contains(&reason)).then(|| Self {
            kind: text(&condition["type"]),
            reason: reason.to_owned(),
            message: text(&condition["message"]),
            is_unknown: condition["status"] == "Unknown",
            since: time(&condition["lastTransitionTime"]),
        })
    }
}

impl Lease {
    /// Reads a Lease that has [`LEASE_LABEL`]. The installer's says nothing about the other loops.
    pub fn of(object: &Value) -> Option<Self> {
        let spec =
            Some(&object["spec"]).filter(|_| !text(&object["metadata"]["name"]).ends_with("-install"))?;
        let duration = SignedDuration::from_secs(spec["leaseDurationSeconds"].as_i64()?.clamp(4, 60));
        Some(Self { renewed_at: time(&spec["renewTime"])?, duration })
    }

    /// Returns true if a standby would have taken over by now.
    pub fn has_lapsed(&self, now: Timestamp) -> bool {
        now.duration_since(self.renewed_at) > self.duration * 2
    }

    /// Returns a time within which a running operator renews it; that does so at a quarter of the duration.
    pub fn renewal_timeout(&self) -> Duration {
        self.duration.unsigned_abs() / 3
    }

    pub(crate) fn finding(&self, now: Timestamp) -> Option<Finding> {
        let details = format!("its lease was last renewed {}", relative(self.renewed_at, now));
        self.has_lapsed(now).then(|| Finding::new(&OPERATOR, "OperatorDown", &details).of(Source::Other))
    }
}

pub(crate) fn text(value: &Value) -> String {
    if value.is_number() { value.to_string() } else { printable(value.as_str().unwrap_or_default()) }
}

fn texts(value: &Value) -> Vec<String> {
    value.as_array().into_iter().flatten().map(text).collect()
}

fn time(value: &Value) -> Option<Timestamp> {
    value.as_str()?.parse().ok()
}
