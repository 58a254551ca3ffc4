//! Actions on schedules. The rules of the resource check all fields but the times.

use std::collections::BTreeMap;

use basalt_model::RunningTime;
use serde_json::{Value, json};

use super::objects::Found;
use super::{ActionError, Input, Request};
use crate::ScheduleView;
use crate::kubernetes::{Kind, text};
use crate::web::query::Query;

/// Fields of the form, with their places in `spec`.
const FIELDS: [(&str, &[&str]); 8] = [
    ("cron", &["cron"]),
    ("zone", &["timeZone"]),
    ("target", &["target"]),
    ("labels", &["selector", "matchLabels"]),
    ("namespaces", &["selector", "namespaces"]),
    ("count", &["retention", "count"]),
    ("age", &["retention", "age"]),
    ("suspend", &["suspend"]),
];

/// Change of a Schedule that exists.
pub(super) struct Change {
    name: String,
    /// Merge patch of its `spec`; `None` deletes it.
    spec: Option<Value>,
    unconfirmed: Option<String>,
}

pub(super) fn create(input: &Input<'_>) -> Result<Request, ActionError> {
    let (name, task) = (input.name("name")?, input.required("task")?);
    let mut spec = spec(input)?;
    spec["task"] = json!(task);
    Ok(Request::create(Kind::SCHEDULE, None, &name, spec))
}

impl Change {
    pub(super) fn of(input: &Input<'_>, schedule: &ScheduleView) -> Result<Self, ActionError> {
        let spec = match input.action {
            "delete-schedule" => input.confirm().map(|()| None)?,
            _ => Some(edits(input)?),
        };
        Ok(Self { name: schedule.name.clone(), spec, unconfirmed: input.unconfirmed.clone() })
    }

    pub(super) async fn request(self, kube: &kube::Client) -> Result<Request, ActionError> {
        let found = Found::read(kube, Kind::SCHEDULE, None, &self.name).await?.ok_or(ActionError::Gone)?;
        let Some(mut spec) = self.spec else { return Ok(Request::delete(found, "Schedule")) };
        let old = &found.spec()["retention"];
        let after = |limit: &str| spec["retention"].get(limit).unwrap_or(&old[limit]).clone();
        let new = json!({"count": after("count"), "age": after("age")});
        if let Some(phrase) = self.unconfirmed
            && keeps_less(old, &new)
        {
            return Err(ActionError::Unconfirmed(phrase));
        }
        // A merge patch removes a label only by a null.
        if let Some(labels) = spec.pointer_mut("/selector/matchLabels").and_then(Value::as_object_mut) {
            for (key, _) in found.spec()["selector"]["matchLabels"].as_object().into_iter().flatten() {
                labels.entry(key).or_insert(Value::Null);
            }
        }
        Ok(Request::patch(found, json!({"spec": spec}), format!("Schedule {} is changed.", self.name)))
    }
}

/// Returns the merge patch of the edited fields. Another person may have changed the others since the form
/// was opened.
fn edits(input: &Input<'_>) -> Result<Value, ActionError> {
    let (whole, mut patch) = (spec(input)?, Value::Null);
    for (_, path) in FIELDS.into_iter().filter(|(field, _)| input.form.is_edited(field)) {
        let value = path.iter().fold(&whole, |object, key| &object[*key]);
        *path.iter().fold(&mut patch, |object, key| &mut object[*key]) = value.clone();
    }
    if patch.is_null() { Err(ActionError::Unedited) } else { Ok(patch) }
}

/// Returns the fields that can change; null for an empty one.
fn spec(input: &Input<'_>) -> Result<Value, ActionError> {
    let form = input.form;
    let optional = |field| Some(form.get(field)).filter(|text| !text.is_empty());
    let labels = labels(form)?;
    let count = optional("count")
        .map(|it| it.parse::<u32>().map_err(|_| malformed("count", it, "a count")))
        .transpose()?;
    let retention =
        (count.is_some() || form.has("age")).then(|| json!({"count": count, "age": optional("age")}));
    // The operator reads both in this way (operator/plan/src/schedule/calendar.rs).
    let cron = input.required("cron")?;
    if !basalt_plan::schedule::is_cron(cron) {
        let wanted = "a minute (0-59), hour (0-23), day (1-31), month (1-12) and weekday (0-6)";
        return Err(malformed("cron", cron, wanted));
    }
    if let Some(zone) = optional("zone").filter(|zone| basalt_plan::schedule::time_zone(zone).is_none()) {
        return Err(malformed("zone", zone, "a time zone such as Europe/Berlin"));
    }
    Ok(json!({
        "cron": cron, "timeZone": optional("zone"), "target": optional("target"),
        "selector": {"matchLabels": labels, "namespaces": Vec::from_iter(form.list("namespaces"))},
        "retention": retention, "suspend": form.has("suspend"),
    }))
}

/// Returns the labels of a form.
pub(in crate::web) fn labels(form: &Query) -> Result<BTreeMap<String, String>, ActionError> {
    let label = |given: &str| match given.split_once('=') {
        Some((key, value)) if !key.is_empty() && !key.ends_with('!') && !value.contains('=') => {
            Ok((key.to_owned(), value.to_owned()))
        }
        _ => Err(malformed("labels", given, "a label such as app=shop")),
    };
    form.list("labels").map(label).collect()
}

fn malformed(field: &'static str, given: &str, wanted: &'static str) -> ActionError {
    ActionError::Malformed { field, given: given.to_owned(), wanted }
}

/// Returns true unless the new retention surely keeps all that the old one does.
fn keeps_less(old: &Value, new: &Value) -> bool {
    let count = |it: &Value| it["count"].as_u64().unwrap_or(u64::MAX);
    let age = |it: &Value| text(&it["age"]).parse::<RunningTime>().ok().map(|time| time.0);
    let is_longer = age(new).zip(age(old)).is_some_and(|(new, old)| new >= old);
    count(new) < count(old) || !(new["age"].is_null() || new["age"] == old["age"] || is_longer)
}
