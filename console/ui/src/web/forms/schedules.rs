//! Form of a schedule.

use k8s_openapi::jiff::Timestamp;
use maud::html;
use serde_json::json;

use super::{Context, Form, backups};
use crate::ScheduleView;
use crate::kubernetes::text;

/// Returns the form of a schedule, or of a new one for the task that the query names.
pub(super) fn edit(context: &Context<'_>, schedule: Option<&ScheduleView>) -> Form {
    let Context { fields, title, query, .. } = context;
    let task = ["Backup", "Trim"].into_iter().find(|task| *task == query.get("on")).unwrap_or("Snapshot");
    let new = json!({"task": task, "cron": "30 2 * * *", "timeZone": "UTC", "retention": {"count": 7}});
    let now = schedule.map_or(new, |it| it.to_json(Timestamp::now()));
    let (task, selector, retention) = (text(&now["task"]), &now["selector"], &now["retention"]);
    let labels = selector["matchLabels"].as_object().into_iter().flatten();
    let labels = Vec::from_iter(labels.map(|(key, value)| format!("{key}={}", text(value)))).join(", ");
    let namespaces = Vec::from_iter(selector["namespaces"].as_array().into_iter().flatten().map(text));
    let count = retention["count"].as_u64().map(|count| count.to_string()).unwrap_or_default();
    let explanation = html! {
        "Runs for each volume that has all the labels, on itself or on its claim. "
        @match selector.get("matchExpressions") {
            Some(expressions) => { "These conditions also stay: " code { (expressions) } },
            None => "Without labels and namespaces, it runs for every volume.",
        }
    };
    let fields = html! {
        @if schedule.is_none() {
            (fields.text("name", "Name", "", true)) input type="hidden" name="task" value=(task);
        }
        @if task == "Backup" { (backups::target(context, text(&now["target"]))) }
        div.pairs {
            (fields.text("cron", "Cron", text(&now["cron"]), true))
            (fields.text("zone", "Time zone", text(&now["timeZone"]), false))
        }
        (fields.text("labels", "Labels, such as app=shop, tier=db", &labels, false))
        (fields.text("namespaces", "Namespaces of the claims", &namespaces.join(", "), false))
        @if task != "Trim" {
            div.pairs {
                (fields.text("count", "Number to keep", &count, false))
                (fields.text("age", "Age, such as 7d", text(&retention["age"]), false))
            }
            @if schedule.is_some() {
                (fields.text("confirm", &format!("To keep less, type {title}"), "", false))
            }
        }
        (fields.tick("suspend", "on", "Suspended: no runs and no deletions", now["state"] == "Suspended"))
    };
    match schedule {
        Some(_) => Form::new(format!("Edit {title}"), explanation, fields, "Save"),
        None => Form::new(format!("Schedule {}s", task.to_lowercase()), explanation, fields, "Create"),
    }
}
