//! List of the schedules.

use k8s_openapi::jiff::Timestamp;
use maud::html;

use super::layout::Page;
use super::overview::cards;
use super::query::{Query, link};
use super::widgets::{action, badge, heading, paged, table};
use crate::ScheduleView;
use crate::monitor::State;

pub(super) fn list(state: &State, query: &Query) -> Page {
    let (matches, now, index) = (query.search(), Timestamp::now(), &state.objects.schedules);
    let is_wanted = |it: &&ScheduleView| matches(&[&it.name, it.state(now), &it.cells(now).join(" ")]);
    let found: Vec<_> = index.all().filter(is_wanted).collect();
    let (shown, pager) = paged(&found, query);
    let row = |schedule: &&ScheduleView| {
        html! {
            td.name { a href=(link("events", &[("q", &schedule.name)])) { (schedule.name) } }
            td { (badge(schedule.state(now))) }
            @for cell in schedule.cells(now) { td { (cell) } }
            td.number {
                (action("Edit", "edit-schedule", &schedule.name)) " "
                (action("Delete", "delete-schedule", &schedule.name))
            }
        }
    };
    let mut failures = Vec::new();
    for schedule in shown {
        for [volume, message] in schedule.failures() {
            let title = state.objects.bindings.get(&volume).next().map_or(&volume, |binding| &binding.claim);
            failures.push(html! {
                td.name { (schedule.name) }
                td.name { a href=(link("volume", &[("name", &volume)])) { (title) } }
                td.prose.wide { (message) }
            });
        }
    }
    let findings =
        state.findings.iter().filter(|finding| shown.iter().any(|it| finding.concerns("schedule", &it.name)));
    let titles = [&["Schedule", "State"][..], &ScheduleView::COLUMNS, &[""]].concat();
    let none = match index.all().next() {
        _ if !index.is_loaded => "The schedules are not known.",
        None => "There are no schedules. A Schedule object snapshots, backs up or trims at regular times.",
        Some(_) => "No schedule matches.",
    };
    let body = html! {
        (heading("Schedules", found.len(), query, "Search schedules", &[]))
        div.actions {
            @for task in ["Snapshot", "Backup", "Trim"] {
                (action(&format!("Schedule {}s", task.to_lowercase()), "create-schedule", task))
            }
        }
        @if let Some(error) = &index.error {
            p.banner.warn { "This list needs the Schedule CRD, and the right to list and watch it: " (error) }
        }
        (cards(state, findings))
        (table(&titles, shown.iter().map(row), none))
        (pager)
        @if !failures.is_empty() {
            section {
                h2 { "Failures of the last runs" }
                (table(&["Schedule", "Volume", "Cause"], failures, ""))
            }
        }
    };
    Page::new("Schedules", "Schedules", body)
}
