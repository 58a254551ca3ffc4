//! Nodes with their pools, disks and reactors.

use std::collections::BTreeMap;

use basalt_model::{Node, Placement, PoolName, Room};
use maud::{Markup, html};

use super::actions::Mistyped;
use super::chart::charts;
use super::layout::Page;
use super::lists::events_of;
use super::overview::cards_of;
use super::query::{Query, link};
use super::widgets::{
    action, badge, bar, heading, node_badges, node_link, paged, rate_cells, space_bar, table,
};
use crate::monitor::{PoolLoad, State};
use crate::stats::NodeRates;
use crate::words::{UNKNOWN, Unit, size};

const POOL_TITLES: [&str; 8] =
    ["Pool", "Space", ">Room, thick", ">Room, thin", ">Replicas", ">Disk IOPS", ">Bandwidth", ">Latency"];

pub(super) fn list(state: &State, query: &Query) -> Page {
    let matches = query.search();
    let is_wanted = |node: &&Node| {
        let pools = node.spec.pools.keys().map(PoolName::as_str);
        matches(&pools.chain([node.name.as_str(), (state.diagnosis.node_phase)(node)]).collect::<Vec<_>>())
    };
    let found: Vec<_> = state.records.nodes.iter().filter(is_wanted).collect();
    let ((shown, pager), loads) = (paged(&found, query), state.records.pool_loads());
    let mut rows = Vec::new();
    for node in shown {
        let span = node.spec.pools.len().max(1);
        let mut pools = node.spec.pools.keys().map(|pool| pool_cells(state, node, pool, &loads));
        rows.push(html! {
            td.name rowspan=(span) { (node_link(node.name.as_str())) small { (node.spec.address) } }
            td rowspan=(span) { (node_badges(state, node)) }
            (pools.next().unwrap_or_else(|| html! { td.quiet colspan=(POOL_TITLES.len()) { "No pool" } }))
        });
        rows.extend(pools);
    }
    let none = match state.has_kubernetes {
        true => "There is no such node. A StorageNode object gives Basalt a machine and its disks.",
        false => "There is no such node. kubectl-basalt create node gives Basalt a machine and its disks.",
    };
    let body = html! {
        (heading("Nodes", found.len(), query, "Search nodes and pools", &[]))
        (table(&[&["Node", "State"][..], &POOL_TITLES].concat(), rows, none))
        (pager)
        p.note {
            "Room is the total size of the thick volumes, or else of the thin ones, that a pool can still \
             take."
        }
    };
    Page::new("Nodes", "Nodes", body)
}

pub(super) fn one(state: &State, query: &Query) -> Page {
    let name = query.get("name");
    let Some(node) = state.records.node(name) else {
        return Page::missing(&format!("The control plane has no node {name}."));
    };
    let loads = state.records.pool_loads();
    let pools = node.spec.pools.keys().map(|pool| pool_cells(state, node, pool, &loads));
    let reactors =
        rates(state, node).into_iter().flat_map(|rates| &rates.reactors).map(|(index, reactor)| {
            html! {
                td { (index) }
                td { div.meter { (bar(reactor.busy, "busy")) (Unit::Ratio.format(Some(reactor.busy))) } }
                td.number { (Unit::Count.format(Some(reactor.turns))) }
            }
        });
    let body = html! {
        div.heading {
            div {
                h1 { (name) " " (node_badges(state, node)) }
                p.quiet {
                    (node.spec.address)
                    @if !node.observed.version.is_empty() { " · version " (node.observed.version) }
                }
            }
            div.actions {
                a.button href=(link("volumes", &[("node", name)])) { "Its volumes" }
                (action("Add a disk", "add-disk", name))
                @if !node.observed.vacant_disks.is_empty() { (action("Add all blank disks", "add-blank-disks", name)) }
                @if !node.spec.pools.is_empty() {
                    (action("Replace a disk", "replace-disk", name))
                    (action("Remove a disk", "retire-disk", name))
                }
                @if !Mistyped::all(node).is_empty() { (action("Remove a mistyped entry", "remove-disk", name)) }
                (action("Drain", "drain", name))
                @if !node.drains.is_empty() { (action("End the drain", "undrain", name)) }
            }
        }
        (cards_of(state, "node", name))
        (charts(&state.stats, |frame| Some(frame.nodes.get(name)?.io)))
        section { h2 { "Pools" } (table(&POOL_TITLES, pools, "The node has no pool.")) }
        (caches(node))
        div.columns {
            section { h2 { "Disks" } (disks(node)) }
            section { h2 { "Reactors" } (table(&["Reactor", "Busy", ">Turns/s"], reactors, "No rates yet.")) }
        }
        (events_of(state, &[("StorageNode", name)]))
    };
    Page::new("Nodes", name, body)
}

fn rates<'a>(state: &'a State, node: &Node) -> Option<&'a NodeRates> {
    state.stats.latest()?.nodes.get(node.name.as_str())
}

fn pool_cells(state: &State, node: &Node, name: &PoolName, loads: &BTreeMap<&Placement, PoolLoad>) -> Markup {
    let load = loads.get(&Placement { node: node.name.clone(), pool: name.clone() }).copied();
    let (drain, load) = (if load.is_some() { "Draining" } else { "Drained" }, load.unwrap_or_default());
    let observed = node.observed.pools.get(name);
    let is_open = node.hindrance(name).is_none() && !node.is_drained(name) && !node.spec.unschedulable;
    let room = observed.zip(node.spec.pools.get(name)).filter(|_| is_open);
    let room = room.map(|(pool, spec)| Room::new(pool, spec.over_provisioning, load.claim));
    let health = observed.filter(|_| node.liveness.is_live()).map(|pool| format!("{:?}", pool.health));
    html! {
        td {
            (name) @if let Some(health) = health.filter(|health| health != "Online") { " " (badge(&health)) }
            @if node.is_drained(name) { " " (badge(drain)) }
        }
        td {
            @if let Some(pool) = observed {
                div.meter {
                    (space_bar(pool.used, pool.capacity)) (size(pool.used)) " of " (size(pool.capacity))
                }
            } @else { (UNKNOWN) }
        }
        @for room in [room.map(|room| room.for_guarantee()), room.map(|room| room.for_promise())] {
            td.number { (room.map_or(UNKNOWN.to_owned(), size)) }
        }
        td.number { (load.replicas) }
        (rate_cells(rates(state, node).and_then(|rates| rates.pools.get(name.as_str()).copied())))
    }
}

/// Returns the section about caches; nothing for a node without any.
fn caches(node: &Node) -> Markup {
    let caches = node.observed.pools.iter().filter_map(|(pool, seen)| Some((pool, seen.cache.as_ref()?)));
    let rows = Vec::from_iter(caches.map(|(pool, cache)| {
        let state = if node.liveness.is_live() { format!("{:?}", cache.state) } else { "Unknown".into() };
        html! {
            td.prose { (pool) @if let Some(problem) = &cache.problem { small { (problem.message) } } }
            td { (badge(&state)) }
            td { (format!("{:?}", cache.mode)) }
            td.number { (size(cache.used)) " of " (size(cache.capacity)) }
            td.number { (Unit::Ratio.format(cache.hit_percent.map(|percent| f64::from(percent) / 100.0))) }
            td.number { @if cache.state == basalt_model::CacheState::Lost { "unknown" } @else { (size(cache.dirty)) } }
            td.number { (size(cache.cleaned_per_second)) "/s" }
        }
    }));
    let titles = ["Pool", "State", "Mode", ">Used", ">Hit ratio", ">Dirty", ">Cleaning"];
    html! { @if !rows.is_empty() { section { h2 { "Caches" } (table(&titles, rows, "")) } } }
}

fn disks(node: &Node) -> Markup {
    let disks =
        node.observed.pools.iter().flat_map(|(pool, seen)| seen.disks.iter().map(move |disk| (pool, disk)));
    let rows = disks.map(|(pool, (path, disk))| {
        html! {
            td.prose { code { (path) } @if let Some(problem) = &disk.problem { small { (problem.message) } } }
            td { (pool) }
            td {
                (badge(&if node.liveness.is_live() { format!("{:?}", disk.health) } else { "Unknown".into() }))
            }
            td.number { (size(disk.capacity)) }
        }
    });
    table(&["Disk", "Pool", "State", ">Size"], rows, "The node has reported no disk.")
}
