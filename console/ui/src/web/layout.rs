//! Frame around every page.

use axum::http::StatusCode;
use maud::{DOCTYPE, Markup, html};

use super::overview::HealthSummary;
use crate::monitor::State;

/// Sections with their links, in the order of their keys.
const SECTIONS: [(&str, &str); 9] = [
    ("Overview", "./"),
    ("Nodes", "nodes"),
    ("Volumes", "volumes"),
    ("Snapshots", "snapshots"),
    ("Events", "events"),
    ("Trash", "trash"),
    ("Schedules", "schedules"),
    ("Backups", "backups"),
    ("Namespaces", "namespaces"),
];

/// Content of a page.
pub(super) struct Page {
    pub(super) status: StatusCode,
    section: &'static str,
    title: String,
    body: Markup,
    /// True if the script keeps the page current. A form must stay as the user sees it.
    pub(super) is_live: bool,
}

impl Page {
    pub(super) fn new(section: &'static str, title: &str, body: Markup) -> Self {
        Self { status: StatusCode::OK, section, title: title.to_owned(), body, is_live: true }
    }

    pub(super) fn missing(why: &str) -> Self {
        let body = html! { h1 { "Not found" } p.quiet { (why) " " a href="./" { "Go to the overview." } } };
        Self { status: StatusCode::NOT_FOUND, ..Self::new("", "Not found", body) }
    }
}

pub(super) fn frame(state: &State, page: &Page, notice: Option<&Markup>) -> Markup {
    html! {
        (DOCTYPE)
        html lang="en" {
            head {
                meta charset="utf-8";
                meta name="viewport" content="width=device-width, initial-scale=1";
                title { (page.title) " · Basalt" }
                link rel="icon" href="icon.svg";
                link rel="stylesheet" href="style.css";
                script src="page.js" {}
            }
            body data-live[page.is_live] {
                a.skip href="#main" { "Skip to the content" }
                (header(state, page.section))
                p #offline .banner.bad role="alert" hidden {
                    "This page is out of date: kubectl basalt ui does not answer. Start it again, and open \
                     the address that it prints."
                }
                main #main tabindex="-1" {
                    div.banners { (banners(state, notice)) }
                    (page.body)
                }
                footer {
                    span { kbd { "1" } "–" kbd { (sections(state).count()) } " sections" }
                    span { kbd { "/" } " search" }
                    span { kbd { "j" } kbd { "k" } " rows" }
                    span { kbd { "x" } " select" }
                    span { kbd { "[" } kbd { "]" } " pages" }
                    span { kbd { "t" } " theme" }
                }
            }
        }
    }
}

/// Returns true for a page that would stay empty without Kubernetes.
pub(super) fn is_hidden(state: &State, page: &str) -> bool {
    !state.has_kubernetes && ["events", "schedules", "backups", "namespaces"].contains(&page)
}

fn sections(state: &State) -> impl Iterator<Item = (&'static str, &'static str)> {
    SECTIONS.into_iter().filter(|(_, link)| !is_hidden(state, link))
}

fn header(state: &State, section: &str) -> Markup {
    let verdict = HealthSummary::of(state);
    html! {
        header #top {
            a.brand href="./" { img src="icon.svg" alt="" width="22" height="22"; "Basalt" }
            nav aria-label="Sections" {
                @for (name, link) in sections(state) {
                    a href=(link) aria-current=[(name == section).then_some("page")] { (name) }
                }
            }
            a class={ "badge " (verdict.tone) } href="./" { (verdict.label) }
            button #theme type="button" aria-label="Switch between light and dark" title="Light or dark" {
                svg viewBox="0 0 16 16" width="16" height="16" aria-hidden="true" {
                    circle cx="8" cy="8" r="6.5" {}
                    path d="M8 1.5a6.5 6.5 0 0 1 0 13z" {}
                }
            }
        }
    }
}

fn banners(state: &State, notice: Option<&Markup>) -> Markup {
    html! {
        @if let Some(notice) = notice { (notice) }
        @if state.outage.is_some() && state.is_loaded {
            p.banner.bad { "The control plane does not answer. This page shows the last known state." }
        }
        @if let Some(error) = state.objects.errors().next() {
            p.banner.warn { "Problems, claims, pods or events may be missing: " (error) }
        }
    }
}
