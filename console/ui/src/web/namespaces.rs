//! List of the namespaces with their quotas.

use basalt_model::NamespaceUse;
use maud::html;

use super::layout::Page;
use super::query::{Query, link};
use super::widgets::{bar, heading, paged, table};
use crate::monitor::State;
use crate::words::{ratio, size};

/// Use of a quota at which its bar warns, as the alert does.
const WARNING_PERCENT: u64 = 90;

pub(super) fn list(state: &State, query: &Query) -> Page {
    let matches = query.search();
    let found: Vec<_> = state.namespaces.iter().filter(|it| matches(&[it.namespace.as_str()])).collect();
    let (shown, pager) = paged(&found, query);
    let row = |space: &&NamespaceUse| {
        let volumes = link("volumes", &[("q", &format!("{}/", space.namespace))]);
        html! {
            td.name { a href=(volumes) { (space.namespace) } }
            td {
                @if let Some((quota, percent)) = space.quota.zip(space.percent()) {
                    (bar(ratio(space.used(), quota), if percent > WARNING_PERCENT { "warn" } else { "busy" }))
                    small { (percent) "% of " (size(quota)) }
                } @else { "None" }
            }
            @for bytes in [space.used(), space.volumes, space.snapshots, space.stored] {
                td.number { (size(bytes)) }
            }
        }
    };
    let titles = ["Namespace", "Quota", ">Used", ">Volumes", ">Snapshots", ">Stored"];
    let none = match state.namespaces.is_empty() {
        true => "No namespace has a volume or a quota of its own.",
        false => "No namespace matches.",
    };
    let body = html! {
        (heading("Namespaces", found.len(), query, "Search namespaces", &[]))
        p.quiet {
            "Used is the most that the volumes and snapshots can come to hold, with all replicas. Stored is \
             what they hold now. " code { "kubectl basalt quota" } " sets the quotas."
        }
        (table(&titles, shown.iter().map(row), none))
        (pager)
    };
    Page::new("Namespaces", "Namespaces", body)
}
