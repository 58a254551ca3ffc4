//! Backup targets, backups, restores, group snapshots and reverts, as the page and the commands show them.
//!
//! Only Kubernetes knows them. The objects are read untyped, so those of any version can be shown.

use std::collections::BTreeMap;

use basalt_crds::backup::READY_WITH_HOLES;
use basalt_model::Bytes;
use k8s_openapi::jiff::{SignedDuration, Timestamp};
use kube::ResourceExt as _;
use kube::api::DynamicObject;
use serde_json::Value;

use crate::kubernetes::text;
use crate::schedule::{printable, relative, time};
use crate::words::size;

/// Age at which an unfinished backup is late. The alert `BasaltBackupLate` has the same.
const LATE_AFTER: SignedDuration = SignedDuration::from_hours(6);
/// Age at which a standby's data is old. The alert `BasaltStandbyOld` has the same.
const OLD_AFTER: SignedDuration = SignedDuration::from_hours(30);
/// Reasons of work that goes as it should.
const PASSING: &[&str] = &[
    "Creating",
    "Deleting",
    "Pending",
    "Promoting",
    "Queued",
    "Restored",
    "Restoring",
    "Sending",
    "Standby",
];

/// One row of the lists.
#[derive(Clone, Debug)]
pub struct Activity {
    pub(crate) topic: Topic,
    /// Name of the object.
    pub(crate) name: String,
    pub(crate) volume: String,
    pub(crate) state: String,
    /// Progress of unfinished work.
    pub(crate) percent: Option<u64>,
    /// Texts under [`Topic::columns`].
    pub(crate) cells: Vec<String>,
    /// Time of the data.
    pub(crate) taken_at: Option<Timestamp>,
    pub(crate) created_at: Timestamp,
    /// Last change of the condition `Ready`.
    changed_at: Option<Timestamp>,
    target: String,
    /// Reason and message.
    failure: Option<(String, String)>,
}

/// List that an [`Activity`] belongs to.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Topic {
    Target,
    Backup,
    Restore,
    Group,
    Revert,
}

impl Topic {
    /// Returns the first word of its problem lines.
    pub(crate) fn noun(self) -> &'static str {
        match self {
            Self::Target => "backuptarget",
            Self::Backup => "backup",
            Self::Restore => "restore",
            Self::Group => "groupsnapshot",
            Self::Revert => "revert",
        }
    }

    pub(crate) fn columns(self) -> &'static [&'static str] {
        match self {
            Self::Target => &["URL", "Endpoint", "Access"],
            Self::Backup => &["Target", "Size", "Sent"],
            Self::Restore => &["Target", "Backup"],
            Self::Group => &["Volumes"],
            Self::Revert => &["Last action", "Snapshot"],
        }
    }

    fn cells(self, spec: &Value, status: &Value) -> Vec<String> {
        let sent = status["sentBytes"].as_u64().map(|sent| size(Bytes(sent))).unwrap_or_default();
        let members =
            status["members"].as_array().into_iter().flatten().map(|member| text(&member["volume"]));
        let members = members.collect::<Vec<_>>().join(", ");
        let access = if spec["readOnly"] == true { "read-only" } else { "read and write" };
        let cells = match self {
            Self::Target => vec![text(&spec["url"]), text(&spec["endpoint"]), access],
            Self::Backup => vec![text(&spec["target"]), text(&status["size"]), &sent],
            Self::Restore => {
                vec![text(&spec["target"]), text(status.get("backupId").unwrap_or(&spec["backupId"]))]
            }
            Self::Group => vec![members.as_str()],
            Self::Revert => vec![text(&status["action"]), text(&status["snapshot"])],
        };
        cells.into_iter().map(str::to_owned).collect()
    }
}

impl Activity {
    /// Extracts the rows from an object of any kind. A Volume may have a restore and a revert.
    pub fn of(kind: &str, object: &DynamicObject) -> Vec<Self> {
        let (spec, status) = (&object.data["spec"], &object.data["status"]);
        let row = |topic, spec, status| Self::new(topic, object, spec, status);
        match kind {
            "BackupTarget" => vec![row(Topic::Target, spec, status)],
            "Backup" => vec![row(Topic::Backup, spec, status)],
            "GroupSnapshot" => vec![row(Topic::Group, spec, status)],
            "Volume" => {
                let restore = spec.get("restore").map(|asked| row(Topic::Restore, asked, &status["restore"]));
                let revert = status.get("revert").map(|done| row(Topic::Revert, &spec["revert"], done));
                restore.into_iter().chain(revert).collect()
            }
            _ => Vec::new(),
        }
    }

    /// Returns true for a Volume that waits for its backup, or is a standby. Its conditions are false by
    /// design, and [`Self::problems`] has its failures.
    pub fn is_fetching(object: &DynamicObject) -> bool {
        object.data["status"]["restore"]["phase"].as_str().is_some_and(|phase| phase != "Restored")
    }

    /// Returns the lines of `kubectl basalt status`. A later backup of the same volume to the same target
    /// makes up for one that has not succeeded, but not for a damaged one.
    pub fn problems(all: &[&Self], now: Timestamp) -> Vec<String> {
        let mut successes = BTreeMap::new();
        for backup in all.iter().filter(|it| it.topic == Topic::Backup && it.state == "Ready") {
            let newest = successes.entry((&backup.target, &backup.volume)).or_insert(None);
            // A time in the future would hide every later failure.
            *newest = backup.taken_at.min(backup.changed_at.or(backup.taken_at)).max(*newest);
        }
        let mut lines = Vec::new();
        for one in all {
            let is_made_up = one.topic == Topic::Backup
                && one.state != "Deleting"
                && one.failure.as_ref().is_none_or(|(reason, _)| reason != "BackupDamaged")
                && successes.get(&(&one.target, &one.volume)).is_some_and(|at| *at > Some(one.created_at));
            let problem = one.problem(now).filter(|_| !is_made_up);
            lines.extend(problem.map(|it| printable(&format!("{} {}: {it}", one.topic.noun(), one.name))));
        }
        lines
    }

    fn problem(&self, now: Timestamp) -> Option<String> {
        let older = |at: Timestamp, limit| (now.duration_since(at) > limit).then(|| relative(at, now));
        let failure = self.failure.as_ref().map(|(reason, message)| format!("{reason}: {message}"));
        failure.or_else(|| match (self.topic, &*self.state) {
            (Topic::Backup, "Pending" | "Running") => Some(format!(
                "BackupLate: it began {}, and is not ready",
                older(self.created_at, LATE_AFTER)?
            )),
            (Topic::Restore, "Standby") if self.taken_at.is_none() => {
                Some("StandbyEmpty: it has no data yet".to_owned())
            }
            (Topic::Restore, "Standby") => {
                Some(format!("StandbyOld: its data is from {}", older(self.taken_at?, OLD_AFTER)?))
            }
            _ => None,
        })
    }

    fn new(topic: Topic, object: &DynamicObject, spec: &Value, status: &Value) -> Self {
        // The status of a restore has its own reason and message.
        let mut conditions = status["conditions"].as_array().into_iter().flatten();
        let ready = conditions.find(|it| it["type"] == "Ready").unwrap_or(status);
        let (name, is_ready) = (object.name_any(), ready["status"] == "True");
        let is_problem = |reason: &&str| {
            (!is_ready || *reason == READY_WITH_HOLES) && !reason.is_empty() && !PASSING.contains(reason)
        };
        let reason = ready["reason"].as_str().filter(is_problem);
        let state = match topic {
            Topic::Target if is_ready => "Ready",
            Topic::Target if reason.is_some() => "NotReady",
            Topic::Revert if status["kept"].is_string() => "Undoable",
            Topic::Revert => "Final",
            _ => status["phase"].as_str().unwrap_or("Pending"),
        };
        let volume = match topic {
            Topic::Restore | Topic::Revert => name.clone(),
            _ => text(status.get("volume").unwrap_or(&spec["volume"])).to_owned(),
        };
        Self {
            topic,
            name,
            volume,
            state: state.to_owned(),
            percent: status["progress"].as_u64().filter(|_| !is_ready),
            cells: topic.cells(spec, status),
            taken_at: time(&status["takenAt"]),
            created_at: object.creation_timestamp().map(|time| time.0).unwrap_or_default(),
            changed_at: time(&ready["lastTransitionTime"]),
            target: text(&spec["target"]).to_owned(),
            failure: reason.map(|reason| (reason.to_owned(), text(&ready["message"]).to_owned())),
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    /// Returns the problems of objects that were created at the start of 1970.
    fn problems(kind: &str, statuses: &[&Value], hour: i64) -> Vec<String> {
        let object = |status: &Value| -> DynamicObject {
            let spec = json!({"target": "far", "volume": "db", "restore": {}});
            serde_json::from_value(json!({"metadata": {"name": "one"}, "spec": spec, "status": status}))
                .unwrap()
        };
        let all: Vec<_> = statuses.iter().flat_map(|status| Activity::of(kind, &object(status))).collect();
        Activity::problems(&Vec::from_iter(&all), Timestamp::from_second(hour * 3_600).unwrap())
    }

    #[test]
    fn a_failed_backup_is_a_problem_until_a_later_one_of_its_volume_is_ready() {
        let denied =
            json!({"type": "Ready", "status": "False", "reason": "StoreDenied", "message": "no\nentry"});
        let failed = json!({"phase": "Pending", "conditions": [denied]});
        let ready =
            |volume: &str| json!({"phase": "Ready", "volume": volume, "takenAt": "1970-01-01T01:00:00Z"});
        assert_eq!(problems("Backup", &[&failed, &ready("log")], 2), ["backup one: StoreDenied: no entry"]);
        assert!(problems("Backup", &[&failed, &ready("db")], 2).is_empty());
        let mut damaged = failed.clone();
        damaged["conditions"][0]["reason"] = json!("BackupDamaged");
        assert_eq!(problems("Backup", &[&damaged, &ready("db")], 2).len(), 1);
        let mut ahead = ready("db");
        ahead["conditions"] =
            json!([{"type": "Ready", "status": "True", "lastTransitionTime": "1970-01-01T00:00:00Z"}]);
        assert_eq!(problems("Backup", &[&failed, &ahead], 2).len(), 1);
        assert_eq!(problems("BackupTarget", &[&failed], 2), ["backuptarget one: StoreDenied: no entry"]);
    }

    #[test]
    fn unfinished_backups_and_standbys_become_problems_with_age() {
        let standby =
            json!({"restore": {"phase": "Standby", "reason": "Standby", "takenAt": "1970-01-01T01:00:00Z"}});
        assert!(
            problems("Volume", &[&json!({"restore": {"phase": "Standby"}})], 0)[0].contains("StandbyEmpty")
        );
        for (kind, status, hour, start) in [
            ("Backup", &Value::Null, 6, "backup one: BackupLate: "),
            ("Volume", &standby, 31, "restore one: StandbyOld: "),
        ] {
            assert!(problems(kind, &[status], hour).is_empty());
            assert!(problems(kind, &[status], hour + 1)[0].starts_with(start));
        }
    }
}
