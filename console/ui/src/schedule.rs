//! State and problems of a Schedule, as the page and the commands show them.
//!
//! The object is read untyped, so a task of a newer operator is shown like any other.

use basalt_model::RunningTime;
use k8s_openapi::jiff::{SignedDuration, Timestamp};
use kube::ResourceExt as _;
use kube::api::DynamicObject;
use serde_json::{Value, json};

use crate::kubernetes::text;

/// Delay of a run after which its schedule is late. The alert `BasaltScheduleLate` has the same.
const LATE_AFTER: SignedDuration = SignedDuration::from_mins(10);

/// View of one Schedule. Its texts have no control characters, so they are safe on a terminal.
#[derive(Clone, Debug)]
pub struct ScheduleView {
    /// Name of the object.
    pub name: String,
    created_at: Option<Timestamp>,
    spec: Value,
    status: Value,
}

impl ScheduleView {
    /// Titles of [`Self::cells`].
    pub const COLUMNS: [&str; 7] = ["Task", "Cron", "Zone", "Volumes", "Last", "Result", "Next"];

    /// Extracts the view from a Schedule.
    pub fn of(object: &DynamicObject) -> Self {
        Self {
            name: object.name_any(),
            created_at: object.creation_timestamp().map(|time| time.0),
            spec: object.data["spec"].clone(),
            status: object.data["status"].clone(),
        }
    }

    /// Returns the state in one word.
    pub fn state(&self, now: Timestamp) -> &'static str {
        match () {
            () if self.is_suspended() => "Suspended",
            () if self.unmet("Ready").is_some() => "NotReady",
            () if self.late_since(now).is_some() => "Late",
            () if self.unmet("Succeeded").is_some() => "Failing",
            () if self.status.is_null() => "Pending",
            () if self.count("pending") > 0 => "Running",
            () => "Ready",
        }
    }

    /// Returns a text for each of [`Self::COLUMNS`].
    pub fn cells(&self, now: Timestamp) -> [String; 7] {
        let when = |at: &Value, none: &str| time(at).map_or(none.to_owned(), |at| relative(at, now));
        let outcomes = ["succeeded", "skipped", "pending", "failed"].into_iter();
        let result: Vec<_> =
            outcomes.filter(|it| self.count(it) > 0).map(|it| format!("{} {it}", self.count(it))).collect();
        [
            printable(text(&self.spec["task"])),
            printable(text(&self.spec["cron"])),
            printable(self.time_zone()),
            self.status["volumes"].as_u64().map(|count| count.to_string()).unwrap_or_default(),
            when(&self.status["lastRun"]["scheduledTime"], "never"),
            result.join(", "),
            when(&self.status["nextRunTime"], "none"),
        ]
    }

    /// Returns its lines of `kubectl basalt status`. A suspended schedule has none.
    pub fn problems(&self, now: Timestamp) -> Vec<String> {
        if self.is_suspended() {
            return Vec::new();
        }
        let late = self.late_since(now).map(|due| {
            format!("ScheduleLate: it was due {}; check that the operator runs", relative(due, now))
        });
        let problems = self.unmet("Ready").or(late).into_iter().chain(self.unmet("Succeeded"));
        problems.map(|problem| format!("schedule {}: {problem}", self.name)).collect()
    }

    /// Returns the volume and the cause of each failure that the last run lists.
    pub fn failures(&self) -> Vec<[String; 2]> {
        let failures = self.status["lastRun"]["failures"].as_array().into_iter().flatten();
        failures.map(|failure| ["volume", "message"].map(|field| printable(text(&failure[field])))).collect()
    }

    /// Returns the document for programs. Names and values follow the resource.
    pub fn to_json(&self, now: Timestamp) -> Value {
        let Self { name, spec, status, .. } = self;
        json!({
            "name": name,
            "state": self.state(now),
            "task": spec["task"],
            "target": spec["target"],
            "cron": spec["cron"],
            "timeZone": self.time_zone(),
            "selector": spec["selector"],
            "retention": spec["retention"],
            "volumes": status["volumes"],
            "snapshots": status["snapshots"],
            "lastRun": status["lastRun"],
            "lastSuccessTime": status["lastSuccessTime"],
            "nextRunTime": status["nextRunTime"],
            "problems": self.problems(now),
        })
    }

    fn is_suspended(&self) -> bool {
        self.spec["suspend"].as_bool().unwrap_or(false)
    }

    fn time_zone(&self) -> &str {
        self.spec["timeZone"].as_str().unwrap_or("UTC")
    }

    /// Returns the number of volumes with this outcome in the last run.
    fn count(&self, outcome: &str) -> u64 {
        self.status["lastRun"][outcome].as_u64().unwrap_or(0)
    }

    /// Returns reason and message of a condition that is false.
    fn unmet(&self, kind: &str) -> Option<String> {
        let mut conditions = self.status["conditions"].as_array()?.iter();
        let condition = conditions.find(|it| it["type"] == kind && it["status"] == "False")?;
        Some(printable(&format!("{}: {}", text(&condition["reason"]), text(&condition["message"]))))
    }

    /// Returns the time at which the operator should have acted, if that is long ago. An operator that is
    /// down cannot report this in a condition.
    fn late_since(&self, now: Timestamp) -> Option<Timestamp> {
        let due = if self.status.is_null() { self.created_at } else { time(&self.status["nextRunTime"]) };
        due.filter(|due| now.duration_since(*due) > LATE_AFTER)
    }
}

pub(crate) fn time(value: &Value) -> Option<Timestamp> {
    text(value).parse().ok()
}

pub(crate) fn relative(at: Timestamp, now: Timestamp) -> String {
    let distance = RunningTime(at.as_millisecond().abs_diff(now.as_millisecond()).max(1)).in_words();
    if at > now { format!("in {distance}") } else { format!("{distance} ago") }
}

pub(crate) fn printable(text: &str) -> String {
    text.replace(char::is_control, " ")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(clock: &str) -> Timestamp {
        format!("2026-01-01T{clock}:00Z").parse().unwrap()
    }

    fn hourly(status: Value) -> ScheduleView {
        let spec = json!({"task": "Snapshot", "cron": "@hourly"});
        ScheduleView { name: "s".to_owned(), created_at: Some(at("00:00")), spec, status }
    }

    #[test]
    fn a_schedule_is_late_without_a_word_from_the_operator() {
        let run = json!({"scheduledTime": "2026-01-01T01:00:00Z", "succeeded": 2, "skipped": 1, "failed": 0});
        let schedule = hourly(json!({"volumes": 3, "lastRun": run, "nextRunTime": "2026-01-01T02:00:00Z"}));
        let cells = ["Snapshot", "@hourly", "UTC", "3", "20m ago", "2 succeeded, 1 skipped", "in 40m"];
        assert_eq!(schedule.cells(at("01:20")), cells);
        assert_eq!(["02:10", "02:11"].map(|now| schedule.state(at(now))), ["Ready", "Late"]);
        assert!(schedule.problems(at("02:10")).is_empty());
        assert!(
            schedule.problems(at("02:11"))[0].starts_with("schedule s: ScheduleLate: it was due 11m ago")
        );
        assert_eq!(["00:01", "00:11"].map(|now| hourly(Value::Null).state(at(now))), ["Pending", "Late"]);
    }

    #[test]
    fn a_failure_is_one_plain_line_until_the_schedule_is_suspended() {
        let failed =
            json!({"type": "Succeeded", "status": "False", "reason": "RunFailed", "message": "a\n\x1b[2J"});
        let (mut schedule, now) = (hourly(json!({"conditions": [failed]})), at("01:00"));
        assert_eq!(schedule.problems(now), ["schedule s: RunFailed: a  [2J"]);
        assert_eq!(schedule.to_json(now)["state"], "Failing");
        schedule.spec["suspend"] = json!(true);
        assert_eq!((schedule.state(now), schedule.problems(now).len()), ("Suspended", 0));
    }
}
