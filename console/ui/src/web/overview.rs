//! Overview: the verdict, the problems with their remedies, and the cluster in a few numbers.

use basalt_client::{MemberInfo, MemberRole};
use basalt_model::{Bytes, VolumeState};
use maud::{Markup, html};

use super::chart::charts;
use super::layout::Page;
use super::lists::event_table;
use super::query::{Query, link};
use super::widgets::{action, badge, heading, node_address, paged, space_bar, table};
use crate::findings::{Finding, Severity};
use crate::monitor::State;
use crate::words::{counted, size};

/// Problems of one kind that a card shows; the list of all problems has the others.
const CARD_LINES_MAX: usize = 4;
/// Events that the overview shows.
const EVENTS_MAX: usize = 5;

/// Answer to "is it all right".
pub(super) struct HealthSummary {
    pub(super) tone: &'static str,
    /// Short form, for the header.
    pub(super) label: String,
    headline: &'static str,
}

impl HealthSummary {
    pub(super) fn of(state: &State) -> Self {
        let count = state.findings.iter().filter(|finding| finding.severity != Severity::Progress).count();
        let (problems, healthy) = (counted(count, "problem"), "Healthy".to_owned());
        let (tone, label, headline) = match state.findings.first().map(|finding| finding.severity) {
            Some(Severity::Critical) => ("bad", problems, "The cluster needs you now"),
            Some(Severity::Warning) => ("warn", problems, "The cluster needs attention"),
            _ if !state.is_loaded || state.summary.is_none() => {
                ("idle", "Connecting".to_owned(), "Connecting…")
            }
            _ if state.records.nodes.is_empty() => ("idle", "No nodes".to_owned(), "No storage nodes yet"),
            Some(Severity::Progress) => ("busy", healthy, "All is well, and work is in progress"),
            None => ("good", healthy, "All is well"),
        };
        Self { tone, label, headline }
    }
}

/// Returns the page that stands for all others until the first state has arrived.
pub(super) fn connecting(state: &State) -> Page {
    Page::new(
        "",
        "Connecting",
        html! {
            div.heading { (verdict(state)) (action("Support bundle", "bundle", "")) }
            (cards(state, state.findings.iter()))
        },
    )
}

pub(super) fn page(state: &State) -> Page {
    let events = state.objects.events.iter().flat_map(|all| all.all());
    let members = state.summary.iter().flat_map(|summary| &summary.members);
    let body = html! {
        div.heading { (verdict(state)) (action("Support bundle", "bundle", "")) }
        (cards(state, state.findings.iter()))
        (tiles(state))
        (charts(&state.stats, |frame| frame.total()))
        div.columns[state.has_kubernetes] {
            @if state.has_kubernetes {
                section {
                    div.heading { h2 { "Latest events" } a href="events" { "All events" } }
                    (event_table(state, events, EVENTS_MAX, true))
                }
            }
            section {
                div.heading { h2 { "Control plane" } }
                (table(&["Member", "Role", "Address"], members.map(member_row), "The members are not known."))
            }
        }
    };
    Page::new("Overview", "Overview", body)
}

/// Returns the list of all problems.
pub(super) fn problems(state: &State, query: &Query) -> Page {
    let matches = query.search();
    let is_wanted = |cause: &&Finding| {
        let mut all = cause.affects.iter().chain([*cause]);
        all.any(|it| matches(&[&it.subject.to_string(), &it.message, it.advice.meaning]))
    };
    let found: Vec<_> = state.findings.iter().filter(is_wanted).collect();
    let (shown, pager) = paged(&found, query);
    let row = |finding: &&Finding| {
        html! {
            td { (subject(state, finding)) }
            td.prose { (finding.message) (effects(state, finding)) }
            td.prose { (markdown(finding.advice.remedy)) }
        }
    };
    let body = html! {
        (heading("Problems", found.len(), query, "Search problems", &[]))
        (table(&["Object", "Problem", "What to do"], shown.iter().map(row), "No problem matches."))
        (pager)
    };
    Page::new("Overview", "Problems", body)
}

/// Returns the cards of one object's problems.
pub(super) fn cards_of(state: &State, kind: &str, name: &str) -> Markup {
    cards(state, state.findings.iter().filter(|finding| finding.concerns(kind, name)))
}

/// Returns a card for each kind of problem, with its remedy.
pub(super) fn cards<'a>(state: &State, findings: impl Iterator<Item = &'a Finding>) -> Markup {
    let findings: Vec<_> = findings.collect();
    let groups =
        findings.chunk_by(|left, right| (left.severity, left.advice) == (right.severity, right.advice));
    html! {
        div.findings {
            @for group in groups {
                @let Finding { severity, advice, .. } = group[0];
                @let (tone, word) = match severity {
                    Severity::Critical => ("bad", "Critical"),
                    Severity::Warning => ("warn", "Warning"),
                    Severity::Progress => ("busy", "In progress"),
                };
                section class={ "card finding " (tone) } {
                    div.heading {
                        h2 { (markdown(advice.meaning)) } span class={ "badge " (tone) } { (word) }
                    }
                    ul {
                        @for finding in group.iter().take(CARD_LINES_MAX) {
                            li {
                                (subject(state, finding)) " " span.quiet { (finding.message) }
                                (effects(state, finding))
                            }
                        }
                        @if group.len() > CARD_LINES_MAX {
                            li {
                                a href=(link("problems", &[("q", advice.meaning)])) {
                                    "Show all " (group.len())
                                }
                            }
                        }
                    }
                    @if *severity != Severity::Progress && !advice.remedy.is_empty() {
                        p.remedy { strong { "What to do: " } (markdown(advice.remedy)) }
                    }
                }
            }
        }
    }
}

/// Returns the first objects that a problem affects, and the number of the others.
fn effects(state: &State, cause: &Finding) -> Markup {
    html! {
        @if !cause.affects.is_empty() {
            ul.effects {
                @for effect in cause.affects.iter().take(CARD_LINES_MAX) {
                    li { "Affects " (subject(state, effect)) " " span.quiet { (effect.message) } }
                }
                @if cause.affects.len() > CARD_LINES_MAX {
                    li { "and " (cause.affects.len() - CARD_LINES_MAX) " more" }
                }
            }
        }
    }
}

fn subject(state: &State, finding: &Finding) -> Markup {
    let (address, claim) = match finding.object() {
        ("node", name) => (node_address(name), None),
        ("volume", name) => (link("volume", &[("name", name)]), state.objects.bindings.get(name).next()),
        ("schedule", name) => (link("schedules", &[("q", name)]), None),
        ("snapshot", name) => (link("snapshots", &[("q", name)]), None),
        (noun, name) => match super::activities::address(noun, name) {
            Some(address) => (address, None),
            None => return html! { b { (finding.subject.to_string()) } },
        },
    };
    html! {
        a href=(address) {
            @if let Some(binding) = claim { "claim " (binding.claim) } @else { (finding.subject.to_string()) }
        }
    }
}

/// Renders the code spans of the manual's Markdown, and the text of its links.
fn markdown(text: &str) -> Markup {
    let plain = basalt_problems::plain(text);
    html! {
        @for (index, part) in plain.split('`').enumerate() {
            @if index % 2 == 1 { code { (part) } } @else { (part) }
        }
    }
}

fn verdict(state: &State) -> Markup {
    let verdict = HealthSummary::of(state);
    let mark = match verdict.tone {
        "good" | "busy" => "M7 12.5l3.3 3.3L17 9",
        "idle" => "M7 12h.01M12 12h.01M17 12h.01",
        _ => "M12 7v6M12 17v.01",
    };
    html! {
        div class={ "verdict " (verdict.tone) } {
            svg viewBox="0 0 24 24" aria-hidden="true" { path d=(mark) {} }
            div {
                h1 { (verdict.headline) }
                @if let Some(status) = state.summary.as_ref().map(|summary| &summary.status) {
                    p.quiet {
                        "Cluster " (status.name) " · version " (status.version) " · feature level " (status.level)
                    }
                }
            }
        }
    }
}

fn tiles(state: &State) -> Markup {
    let nodes = &state.records.nodes;
    let live = nodes.iter().filter(|node| node.liveness.is_live());
    let volumes = state.records.volumes.items.iter().filter(|volume| volume.state != VolumeState::Released);
    let served = volumes.clone().filter(|volume| volume.state.is_served()).count();
    let single = volumes.clone().filter(|volume| volume.spec.replicas == 1).count();
    let pending = state.pending("volume").len();
    let pools = live.clone().flat_map(|node| node.observed.pools.values());
    let used = Bytes(pools.clone().fold(0, |sum, pool| pool.used.0.saturating_add(sum)));
    let capacity = Bytes(pools.clone().fold(0, |sum, pool| pool.capacity.0.saturating_add(sum)));
    let tile = |address: &str, label: &str, value: String, of: String, below: Markup| {
        html! {
            a.card.tile href=(address) {
                span.label { (label) }
                span { strong { (value) } " " span.quiet { (of) } }
                span.quiet { (below) }
            }
        }
    };
    let of = |all: usize| format!("of {all}");
    let (snapshots, trash) = (state.records.snapshots.items.len(), state.trash.len());
    html! {
        div.tiles {
            (tile("volumes", "Volumes served", served.to_string(), of(volumes.count() + pending), html! {
                @if pending > 0 { (pending) " not created, " }
                (single) " without a second replica"
            }))
            (tile("nodes", "Nodes connected", live.count().to_string(), of(nodes.len()), html! {
                (counted(pools.count(), "pool"))
            }))
            (tile("nodes", "Space used", size(used), format!("of {}", size(capacity)), space_bar(used, capacity)))
            (tile("snapshots", "Snapshots", snapshots.to_string(), String::new(), html! {
                (counted(trash, "deletion")) " in the trash"
            }))
        }
    }
}

fn member_row(member: &MemberInfo) -> Markup {
    let role = match (member.role, member.active) {
        (MemberRole::Waiting, _) => "Pending",
        (MemberRole::Leader, _) => "Leader",
        (_, Some(false)) => "Silent",
        (MemberRole::Voter, _) => "Voter",
        (MemberRole::Learner, _) => "Learner",
    };
    html! { td { (member.id) } td { (badge(role)) } td { code { (member.api_address) } } }
}
