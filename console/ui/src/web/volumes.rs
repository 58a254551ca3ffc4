//! List of the volumes, and the page of one.

use std::collections::BTreeMap;

use basalt_model::{AnaState, ReplicaView, Timestamp, Volume, VolumeState};
use basalt_problems::{Object, Share, checksum_state, scrub_schedule};
use maud::{Markup, html};

use super::activities::of_volume;
use super::chart::charts;
use super::layout::Page;
use super::lists::{Row, events_of, obstacle, snapshot_table, snapshots_of};
use super::overview::cards_of;
use super::query::{Query, link};
use super::widgets::{
    PAGE_ROWS, action, badge, bar, choices, damage_badge, facts, heading, node_link, paged, rate_cells,
    selection, table, table_under, tick, volume_address,
};
use crate::activity::Topic;
use crate::kubernetes::Pod;
use crate::monitor::State;
use crate::orphans::Orphans;
use crate::stats::Io;
use crate::words::{UNKNOWN, Unit, ago, counted, limit_words, now_ms, size};

/// Pods that the page of a volume names; it counts the others.
const PODS_MAX: usize = 8;
/// Labels and actions for selected volumes.
const OF_SELECTION: [(&str, &str); 5] = [
    ("Snapshot", "snapshot"),
    ("Back up", "backup"),
    ("Replicas", "replicas"),
    ("Scrub", "scrub"),
    ("Delete", "delete"),
];

pub(super) fn list(state: &State, query: &Query) -> Page {
    let (matches, node, phase) = (query.search(), query.get("node"), query.get("phase"));
    let is_found = |volume: &&Volume| {
        let mut texts = vec![volume.name.as_str(), state.phase(volume), volume.placement.node.as_str()];
        texts.extend(state.claims(volume).map(|binding| &*binding.claim));
        texts.extend(pods(state, volume).map(|pod| &*pod.name));
        texts.extend(is_throttled(state, volume).then_some("Throttled"));
        texts.extend(share(state, volume).map(|_| "Shared"));
        matches(&texts) && (node.is_empty() || volume.placements().any(|at| at.node.as_str() == node))
    };
    let mut found: Vec<_> = state.records.volumes.items.iter().filter(is_found).collect();
    let mut pending = state.pending("volume");
    pending.retain(|it| {
        node.is_empty() && matches(&[&it.name, &it.phase, super::activities::title(state, &it.name)])
    });
    let mut phases = BTreeMap::<&str, usize>::new();
    pending.iter().copied().for_each(|it| *phases.entry(&it.phase).or_default() += 1);
    found.iter().for_each(|volume| *phases.entry(state.phase(volume)).or_default() += 1);
    let phases = phases.into_iter().map(|(phase, count)| (phase, format!("{phase} {count}")));
    let phases: Vec<_> = [("", "All".to_owned())].into_iter().chain(phases).collect();
    found.retain(|volume| phase.is_empty() || state.phase(volume) == phase);
    sort(state, &mut found, query.get("sort"));
    pending.retain(|it| phase.is_empty() || it.phase == phase);
    let found = Row::all(pending, found);
    let (shown, pager) = paged(&found, query);
    let sortable = |title: &str, key: &str, is_number: bool| {
        let order = (query.get("sort") == key).then_some(if is_number { "descending" } else { "ascending" });
        html! { th.number[is_number] aria-sort=[order] { a href=(query.with("sort", key)) { (title) } } }
    };
    let header = html! {
        (sortable("Claim or volume", "", false)) (sortable("State", "state", false)) th { "In sync" }
        @if state.has_kubernetes { th { "Pod" } }
        th { "Target" } (sortable("Size", "size", true)) (sortable("Used", "used", true))
        (sortable("With snapshots", "space", true))
        (sortable("IOPS", "iops", true)) (sortable("Bandwidth", "bandwidth", true))
        (sortable("Latency", "latency", true))
    };
    let title = if node.is_empty() { "Volumes".to_owned() } else { format!("Volumes on {node}") };
    let none = match state.records.volumes.items.is_empty() {
        true => "There are no volumes yet.",
        false => "No volume matches.",
    };
    let rows = shown.iter().map(|it| match it {
        Row::Pending(object) => pending_row(state, object),
        Row::Recorded(volume) => row(state, volume),
    });
    let mut together = OF_SELECTION.to_vec();
    together.retain(|(_, action)| state.has_kubernetes || *action != "backup");
    let body = html! {
        (heading(&title, found.len(), query, "Search claims, volumes and pods", &["node", "phase", "sort"]))
        div.heading {
            (choices(query, "phase", &phases))
            div.actions {
                @if state.has_kubernetes { (action("Create a claim", "create-claim", "")) }
                (action("Create a volume", "create", ""))
            }
        }
        (table_under(&header, rows, none))
        (selection(&together))
        (pager)
        @if phase.is_empty() { (super::claims::unbound(state, query)) (orphans(state, query)) }
    };
    Page::new("Volumes", &title, body)
}

pub(super) fn one(state: &State, query: &Query) -> Page {
    let (records, name) = (&state.records, query.get("name"));
    let by_id = query.get("id").parse().ok().and_then(|id| records.volumes.get(id));
    let Some(volume) = by_id.or_else(|| records.volume_named(name)) else { return absent(state, name) };
    let (name, title) = (volume.name.as_str(), state.title(volume));
    let mut pending = state.pending("snapshot");
    pending.retain(|it| it.volume == name);
    let snapshots = Row::all(pending, snapshots_of(state, volume));
    let claims = state.claims(volume).map(|binding| ("PersistentVolumeClaim", &*binding.claim));
    let replicas = volume.replica_views().map(|replica| replica_row(&replica));
    let body = html! {
        div.heading {
            div {
                h1 { (title) " " (badge(state.phase(volume))) }
                p.quiet { "Volume " (name) " · created " (ago(volume.created_at.0)) }
            }
            (actions(state, volume, !snapshots.is_empty()))
        }
        (cards_of(state, "volume", name))
        (summary(state, volume))
        @if let Some(share) = share(state, volume) { section { h2 { "Share" } (share_facts(share)) } }
        @if !volume.spec.policy().limits.is_none() { section { h2 { "I/O limits" } (limits(state, volume)) } }
        (charts(&state.stats, |frame| frame.volume(volume.id, volume.placement.node.as_str())))
        div.columns.even {
            section { h2 { "Replicas" } (table(&["Node", "Pool", "State"], replicas, "It has no replica.")) }
            section { h2 { "Paths" } (paths(volume)) }
        }
        section { h2 { "Integrity" } (integrity(volume)) }
        section {
            div.heading {
                h2 { "Snapshots" }
                @if snapshots.len() > PAGE_ROWS {
                    a href=(link("snapshots", &[("q", name)])) { "Show all " (snapshots.len()) }
                }
            }
            (snapshot_table(state, &snapshots[..snapshots.len().min(PAGE_ROWS)], None))
        }
        (of_volume(state, name))
        (events_of(state, &claims.chain([("Volume", name)]).collect::<Vec<_>>()))
    };
    Page::new("Volumes", title, body)
}

/// Returns the table of the snapshots without a volume, the largest first, if the query finds any.
fn orphans(state: &State, query: &Query) -> Markup {
    let (records, matches, node) = (&state.records, query.search(), query.get("node"));
    let space = state.space.values().chain(&state.space_elsewhere);
    let mut found = Orphans::all(&records.volumes.items, &records.snapshots.items, space);
    found.retain(|it| {
        let own = it.placement.node.as_str();
        matches(&[it.name.as_str(), it.state, own]) && (node.is_empty() || own == node)
    });
    found.sort_by_key(|it| std::cmp::Reverse(it.charged));
    let row = |it: &Orphans<'_>| {
        html! {
            td.name { a href=(link("snapshots", &[("q", it.name.as_str())])) { (it.name) } }
            td { (it.state) } td { (node_link(it.placement.node.as_str())) } td { (it.placement.pool) }
            td.number { (it.snapshots) } td.number { (size(it.charged)) }
        }
    };
    let titles = ["Volume", "State", "Node", "Pool", ">Snapshots", ">Space"];
    html! {
        @if !found.is_empty() {
            section {
                h2 { "Snapshots without a volume" }
                (table(&titles, found.iter().take(PAGE_ROWS).map(row), ""))
                @if found.len() > PAGE_ROWS { p.quiet { "and " (found.len() - PAGE_ROWS) " smaller ones" } }
            }
        }
    }
}

/// Returns the page of a name that the control plane lacks. Its object may have been refused.
fn absent(state: &State, name: &str) -> Page {
    let lists = of_volume(state, name);
    let restore =
        state.objects.activities_of(Topic::Restore).get(Topic::Restore.noun()).find(|it| it.name == name);
    let pending = state.pending("volume").into_iter().find(|it| it.name == name);
    let phase = restore.map(|it| &*it.state).or(pending.map(|it| &*it.phase));
    if phase.is_none() && lists.0.is_empty() && obstacle(state, "volume", name).is_empty() {
        return Page::missing("The control plane has no such volume. A deleted one may be in the trash.");
    }
    let body = html! {
        div.heading {
            h1 { (name) " " (badge(phase.unwrap_or("Absent"))) }
            @if phase.is_some() { (action("Delete", "delete-pending", name)) }
        }
        (cards_of(state, "volume", name))
        (lists)
        (events_of(state, &[("Volume", name)]))
    };
    Page::new("Volumes", name, body)
}

/// Returns the pods that use a volume's claims.
pub(super) fn pods<'a>(state: &'a State, volume: &Volume) -> impl Iterator<Item = &'a Pod> {
    state.claims(volume).flat_map(|binding| state.objects.pods.get(&binding.claim))
}

fn share<'a>(state: &'a State, volume: &Volume) -> Option<&'a Share> {
    let mut objects = state.objects.own.iter().flat_map(|index| index.get(volume.name.as_str()));
    objects.find_map(|object| object.share.as_deref()).filter(|_| volume.state != VolumeState::Released)
}

fn share_facts(share: &Share) -> Markup {
    let records = link("volume", &[("name", &share.companion)]);
    facts(&[
        ("State", html! { (badge(&share.phase)) small { (share.message) } }),
        ("NFS server", html! { (share.node) small { (share.pod) } }),
        ("Address", html! { (share.address) }),
        ("Clients", html! { (share.clients.join(", ")) }),
        ("Traffic", html! { (share.traffic) }),
        (
            "Last replaced",
            html! { @if share.cause.is_empty() { "never" } @else { "because " (share.cause) } },
        ),
        ("Recovery records", html! { a href=(records) { (share.companion) } }),
    ])
}

fn rates(state: &State, volume: &Volume) -> Option<Io> {
    state.stats.latest()?.volume(volume.id, volume.placement.node.as_str())
}

fn is_throttled(state: &State, volume: &Volume) -> bool {
    rates(state, volume).is_some_and(|io| io.throttled > 0.0)
}

/// Sorts by a number, the largest first, and then by name.
fn sort(state: &State, volumes: &mut Vec<&Volume>, key: &str) {
    let flow = |volume: &Volume| rates(state, volume).unwrap_or_default().both();
    let number = |volume: &Volume| match key {
        "size" => volume.size.0 as f64,
        "used" => volume.observed.as_ref().and_then(|seen| seen.allocated).map_or(0.0, |used| used.0 as f64),
        "space" => state.space.get(&volume.id).map_or(0.0, |space| space.with_snapshots.0 as f64),
        "iops" => flow(volume).operations,
        "bandwidth" => flow(volume).bytes,
        "latency" => flow(volume).latency().unwrap_or(0.0),
        "state" => match volume.state {
            VolumeState::Faulted { .. } => 4.0,
            VolumeState::Unavailable { .. } => 3.0,
            VolumeState::Degraded { .. } => 2.0,
            VolumeState::Online => 0.0,
            _ => 1.0,
        },
        _ => 0.0,
    };
    let mut keyed: Vec<_> = volumes.iter().map(|it| (number(it), (state.title(it), it.id), *it)).collect();
    keyed.sort_unstable_by(|left, right| right.0.total_cmp(&left.0).then_with(|| left.1.cmp(&right.1)));
    *volumes = keyed.into_iter().map(|(.., volume)| volume).collect();
}

fn pending_row(state: &State, object: &Object) -> Markup {
    let title = super::activities::title(state, &object.name);
    html! {
        td.name { a href=(link("volume", &[("name", &object.name)])) { (title) } small { (object.size) } }
        td { (badge(&object.phase)) }
        td.prose.quiet colspan="8" { (obstacle(state, "volume", &object.name)) }
        td.number { @if object.phase != "Deleting" { (action("Delete", "delete-pending", &object.name)) } }
    }
}

fn row(state: &State, volume: &Volume) -> Markup {
    let (title, pod_count) = (state.title(volume), pods(state, volume).count());
    html! {
        td.name {
            @if !matches!(volume.state, VolumeState::Deleting | VolumeState::Released) {
                (tick(&volume.id.to_string(), title))
            }
            a href=(volume_address(volume)) { (title) }
            @if title != volume.name.as_str() { small { (volume.name) } }
            @if let Some(keeper) = state.keeper(volume) { small { "replaced content of " (state.title(keeper)) } }
        }
        td {
            (badge(state.phase(volume)))
            @if is_throttled(state, volume) { " " (badge("Throttled")) }
            @if share(state, volume).is_some() { " " (badge("Shared")) }
            (damage_badge(volume.integrity.as_ref()))
        }
        td {
            div.meter {
                (volume.in_sync_count()) "/" (volume.spec.replicas)
                @if let Some(percent) = volume.replica_views().filter_map(|it| it.rebuild_percent).min() {
                    (progress(percent))
                }
            }
        }
        @if state.has_kubernetes {
            td.name {
                @if let Some(pod) = pods(state, volume).next() { (pod.name) }
                @else { span.quiet { (UNKNOWN) } }
                @if pod_count > 1 { small { "and " (pod_count - 1) " more" } }
            }
        }
        td { (node_link(volume.placement.node.as_str())) }
        td.number { (size(volume.size)) }
        td.number { (used(volume)) }
        td.number { (with_snapshots(state, volume)) }
        (rate_cells(rates(state, volume)))
    }
}

fn used(volume: &Volume) -> String {
    volume.observed.as_ref().and_then(|seen| seen.allocated).map_or(UNKNOWN.to_owned(), size)
}

fn with_snapshots(state: &State, volume: &Volume) -> String {
    state.space.get(&volume.id).map_or(UNKNOWN.to_owned(), |space| size(space.with_snapshots))
}

fn progress(percent: u8) -> Markup {
    html! { (bar(f64::from(percent.min(100)) / 100.0, "busy")) (percent) "%" }
}

fn actions(state: &State, volume: &Volume, has_snapshots: bool) -> Markup {
    let id = volume.id.to_string();
    html! {
        div.actions {
            @match volume.state {
                VolumeState::Deleting => {},
                VolumeState::Released => { (action("Bring back", "restore", &id)) },
                _ => {
                    (action("Snapshot", "snapshot", &id))
                    (action("Clone", "clone", &id))
                    @if state.has_kubernetes { (action("Back up", "backup", &id)) }
                    @if volume.kept().is_some() {
                        (action("Undo the revert", "undo", &id))
                        (action("Discard the kept content", "discard", &id))
                    } @else if has_snapshots { (action("Revert", "revert", &id)) }
                    (action("Grow", "grow", &id))
                    (action("Limits", "limits", &id))
                    @if state.claims(volume).next().is_none() {
                        (action("Hosts", "hosts", &id))
                        (action("Transport", "transport", &id))
                    }
                    (action("Replicas", "replicas", &id))
                    @if volume.is_replicated() { (action("Move", "move", &id)) }
                    @if volume.integrity.is_some() { (action("Scrub", "scrub", &id)) }
                    (action("Delete", "delete", &id))
                },
            }
        }
    }
}

fn summary(state: &State, volume: &Volume) -> Markup {
    let (spec, pod_count) = (&volume.spec, pods(state, volume).count());
    let claims = html! {
        @for binding in state.claims(volume) {
            div { (binding.claim) @if !binding.class.is_empty() { small { "class " (binding.class) } } }
        }
        @if state.claims(volume).next().is_none() { "none" }
    };
    let pods = html! {
        @for pod in pods(state, volume).take(PODS_MAX) {
            div { (pod.name) @if !pod.node.is_empty() { small { "on " (pod.node) } } }
        }
        @if pod_count > PODS_MAX { "and " (pod_count - PODS_MAX) " more" } @else if pod_count == 0 { "none" }
    };
    let hosts = html! {
        @if spec.allowed_hosts.any() { "any host" } @else { (counted(volume.named_hosts(), "named host")) }
        small {
            (counted(volume.attachments.attached.len(), "attached node")) @if spec.read_only { ", read-only" }
            @if spec.policy().unsafe_write_cache { ", unsafe write cache" }
        }
    };
    let kind = if spec.thin { "thin" } else { "thick" };
    let reserved = state.space.get(&volume.id).map(|space| space.reserved).filter(|bytes| !bytes.is_zero());
    let space = html! {
        (with_snapshots(state, volume))
        @if let Some(reserved) = reserved { small { (size(reserved)) " more reserved" } }
    };
    let mut all = if state.has_kubernetes { vec![("Claim", claims), ("Pods", pods)] } else { Vec::new() };
    all.extend([
        (
            "Size",
            html! { (size(volume.size)) small { (kind) @if spec.encrypted { ", encrypted" } ", " (used(volume)) " used" } },
        ),
        ("With snapshots", space),
        (
            "In sync",
            html! { (volume.in_sync_count()) " of " (spec.replicas) small { "epoch " (volume.epoch) } },
        ),
        ("Access", hosts),
    ]);
    facts(&all)
}

fn limits(state: &State, volume: &Volume) -> Markup {
    let now = match rates(state, volume).map(|io| io.throttled) {
        None => html! { (UNKNOWN) },
        Some(rate) if rate > 0.0 => html! {
            (badge("Throttled")) small { "delayed requests: " (Unit::Count.format(Some(rate.ceil()))) "/s" }
        },
        Some(_) => html! { "not throttled" },
    };
    let limits = limit_words(&volume.spec.policy().limits)
        .into_iter()
        .map(|(title, value)| (title, html! { (value) }));
    facts(&limits.chain([("Now", now)]).collect::<Vec<_>>())
}

fn integrity(volume: &Volume) -> Markup {
    let Some(integrity) = &volume.integrity else {
        return html! {
            div.card {
                p.empty { "The data has no checksums. " code { "spec.checksums: true" } " adds them." }
            }
        };
    };
    let state = html! {
        (badge(checksum_state(integrity)))
        @if integrity.unverified > 0 { small { "unverified blocks: " (integrity.unverified) } }
    };
    let last = html! {
        (integrity.scrubbed_at.map_or("none yet".to_owned(), |at| ago(at.0)))
        @if integrity.is_overdue(Timestamp(now_ms())) { " " (badge("Overdue")) }
    };
    let scrub = html! {
        @if let Some(percent) = integrity.scrub_percent { div.meter { (progress(percent)) } }
        @else if integrity.scrub_requested { "requested" }
        @else { "not running" }
        small { (scrub_schedule(&volume.spec)) }
    };
    facts(&[
        ("Checksums", state),
        ("Last scrub", last),
        ("Scrub", scrub),
        (
            "Corrupt blocks",
            html! { (integrity.found) " found" small { (integrity.repaired) " repaired by the last scrub" } },
        ),
        ("Damage", html! { (integrity.lost) " lost" small { (integrity.conflicts) " in conflict" } }),
    ])
}

fn replica_row(replica: &ReplicaView<'_>) -> Markup {
    html! {
        td {
            (node_link(replica.placement.node.as_str())) @if replica.is_target { " " span.tag { "target" } }
        }
        td { (replica.placement.pool) }
        td.prose {
            div.meter {
                (badge(&format!("{:?}", replica.state)))
                @if let Some(percent) = replica.rebuild_percent { (progress(percent)) }
            }
            @if let Some(message) = replica.message { small { (message) } }
        }
    }
}

fn paths(volume: &Volume) -> Markup {
    let lists = volume.observed.iter().flat_map(|seen| {
        [("NVMe/TCP", &seen.paths), ("NVMe/RDMA", &seen.rdma_paths), ("iSCSI", &seen.portals)]
    });
    let row = |node: &str, transport: &str, address: &str, state: &str| {
        html! {
            td { (node_link(node)) } td { (transport) } td.prose { code { (address) } } td { (badge(state)) }
        }
    };
    let mut rows = Vec::new();
    for (transport, path) in lists.flat_map(|(name, paths)| paths.iter().map(move |path| (name, path))) {
        // The reported states are stale while the volume is not served.
        let state = match path.ana {
            _ if !volume.state.is_served() => "Inaccessible",
            AnaState::Optimized => "Optimized",
            AnaState::NonOptimized => "Non-optimized",
            AnaState::Inaccessible => "Standby",
        };
        rows.push(row(path.node.as_str(), transport, &path.address.to_string(), state));
    }
    for (node, socket) in &volume.sockets {
        let state = if socket.connected { "Connected" } else { "No guest" };
        let transport = volume.spec.policy().socket_protocol.transport();
        rows.push(row(node.as_str(), transport, socket.path.as_deref().unwrap_or("not open"), state));
    }
    html! {
        (table(&["Node", "Transport", "Address", "State"], rows, "The volume has no path."))
        p.note { code { (volume.identity.nqn) } }
    }
}
