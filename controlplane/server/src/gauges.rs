//! Gauges that are computed from the state at each scrape.
//!
//! Every member exports its own status. Only the leader exports nodes and volumes, so that sums over members
//! are correct.

use std::{
    path::{Path, PathBuf},
    sync::{Arc, OnceLock},
};

use basalt_core::{Role, Status};
use basalt_model::{
    Integrity, Lifecycle, Placement, PoolHealth, ReplicaRole, State, Timestamp, Volume, VolumeState,
};
use basalt_telemetry::{Collector, Exposition};

use crate::driver::{Clock, Driver};
use crate::problem_gauges;

/// Registers the help texts of the metrics that are recorded elsewhere.
pub(crate) fn describe() {
    metrics::describe_counter!("basalt_control_requests_total", "Requests of clients by kind and result");
    metrics::describe_histogram!("basalt_control_request_seconds", "Time to answer a client's request");
    metrics::describe_histogram!(
        "basalt_control_turn_seconds",
        "Time of one turn of the member, disk sync included"
    );
    metrics::describe_gauge!("basalt_control_longest_turn_cpu_seconds", "CPU time of the longest turn");
    metrics::describe_counter!("basalt_control_inputs_refused_total", "Inputs that found the queue full");
    metrics::describe_counter!("basalt_control_missed_changes_total", "Changes that only the sweep found");
    metrics::describe_counter!("basalt_control_calls_denied_total", "Calls that the access table denied");
    metrics::describe_counter!("basalt_control_handshakes_failed_total", "Connections that failed TLS");
    metrics::describe_gauge!("basalt_control_watches", "Open watches");
    metrics::describe_counter!(
        "basalt_control_peer_messages_sent_total",
        "Messages queued for other members"
    );
    metrics::describe_counter!("basalt_control_peer_messages_received_total", "Messages of other members");
    metrics::describe_counter!("basalt_control_peer_messages_dropped_total", "Messages to members not sent");
    metrics::describe_counter!("basalt_control_peer_streams_ended_total", "Streams to members that broke");
}

/// The collector of a member; shows nothing before the driver runs.
pub(crate) fn collector(driver: Arc<OnceLock<Driver>>, data_dir: PathBuf) -> Collector {
    Arc::new(move |_| {
        let (driver, data_dir) = (Arc::clone(&driver), data_dir.clone());
        Box::pin(async move {
            let Some(driver) = driver.get() else { return Exposition::default() };
            // Only a view is taken on the member's thread: a volume has up to 17 series.
            let seen = driver.inspect(|state, status| {
                (status.clone(), (status.role == Role::Leader).then(|| state.clone()))
            });
            let Ok((status, view)) = seen.await else { return Exposition::default() };
            let write = move || {
                let mut exposition = Exposition::default();
                member(&mut exposition, &status);
                view.iter().for_each(|state| records(&mut exposition, state));
                exposition
            };
            let mut exposition = tokio::task::spawn_blocking(write).await.unwrap_or_default();
            let used = tokio::task::spawn_blocking(move || directory_bytes(&data_dir)).await;
            exposition
                .family("basalt_control_disk_used_bytes", "Bytes of the log and the snapshots")
                .sample(&[], float(used.unwrap_or_default()));
            exposition
        })
    })
}

/// Gauges that only the leader exports.
fn records(exposition: &mut Exposition, state: &State) {
    cluster(exposition, state);
    nodes(exposition, state);
    crate::cordon_gauges::add(exposition, state);
    volume_phases(exposition, state);
    snapshots(exposition, state);
    orphans(exposition, state);
    crate::quotas::add_gauges(exposition, state);
    let for_hosts: Vec<_> = state.volumes().values().filter(|volume| is_for_hosts(volume)).collect();
    volumes(exposition, &for_hosts);
    replicas(exposition, &for_hosts);
    integrity(exposition, &for_hosts, Clock::new().now().wall);
    if let Some(counts) = problem_gauges::count(state) {
        counts.expose(exposition);
    }
}

fn member(exposition: &mut Exposition, status: &Status) {
    let mut gauge = |name, help, value| {
        exposition.family(name, help).sample(&[], value);
    };
    let truth = |value| if value { 1.0 } else { 0.0 };
    gauge("basalt_control_leader", "1 on the member that leads", truth(status.role == Role::Leader));
    gauge("basalt_control_has_leader", "1 if the member knows a leader", truth(status.leader.is_some()));
    gauge("basalt_control_term", "The raft term", float(status.term));
    gauge("basalt_control_commit_index", "The last entry known to be committed", float(status.committed));
    gauge("basalt_control_applied_index", "The last entry that was applied", float(status.applied));
    gauge("basalt_control_last_index", "The last entry in the log", float(status.last));
    gauge("basalt_control_snapshot_index", "The index of the newest snapshot", float(status.snapshot));
    gauge("basalt_control_node_sessions", "Daemons with a session at this member", count(status.sessions));
    gauge("basalt_control_refused", "1 if other members refuse this one", truth(status.refused.is_some()));
}

fn cluster(exposition: &mut Exposition, state: &State) {
    exposition
        .family("basalt_control_members", "Members of the control plane")
        .sample(&[], count(state.members().len()));
    exposition
        .family("basalt_control_incarnation", "Recoveries from a lost majority, plus one")
        .sample(&[], float(state.incarnation().0));
    exposition
        .family("basalt_control_revision", "The revision of the state")
        .sample(&[], float(state.revision().0));
}

fn nodes(exposition: &mut Exposition, state: &State) {
    let mut up = exposition.family("basalt_node_up", "1 if the node's daemon has a session");
    for (name, node) in state.nodes() {
        up.sample(&[("node", name.as_str())], if node.liveness.is_live() { 1.0 } else { 0.0 });
    }
    type Value = fn(&State, &Placement, &basalt_model::PoolObserved) -> f64;
    let families: [(&'static str, &'static str, Value); 5] = [
        ("basalt_node_pool_online", "1 if the pool is in service", |_, _, pool| {
            if pool.health == PoolHealth::Online { 1.0 } else { 0.0 }
        }),
        ("basalt_node_pool_capacity_bytes", "Space of the pool", |_, _, pool| float(pool.capacity.0)),
        ("basalt_node_pool_used_bytes", "Space of the pool that holds data", |_, _, pool| float(pool.used.0)),
        ("basalt_node_pool_committed_bytes", "Space guaranteed to thick volumes", |state, placement, _| {
            float(state.claim(placement).guaranteed.0)
        }),
        (
            "basalt_node_pool_provisioned_bytes",
            "What the volumes of the pool could hold together, thin ones included",
            |state, placement, _| float(state.claim(placement).total().0),
        ),
    ];
    for (name, help, value) in families {
        let mut family = exposition.family(name, help);
        for (node_name, node) in state.nodes() {
            for (pool_name, pool) in &node.observed.pools {
                let placement = Placement { node: node_name.clone(), pool: pool_name.clone() };
                let labels = [("node", node_name.as_str()), ("pool", pool_name.as_str())];
                family.sample(&labels, value(state, &placement, pool));
            }
        }
    }
}

/// The phases of volumes and snapshots.
const PHASES: [&str; 7] =
    ["Creating", "Online", "Unavailable", "Faulted", "Released", "Deleting", "Degraded"];

fn volume_phases(exposition: &mut Exposition, state: &State) {
    let mut counts = [0_u32; PHASES.len()];
    for volume in state.volumes().values() {
        counts[phase(&volume.state)] += 1;
    }
    by_phase(exposition, "basalt_volumes", "Volumes by phase", counts);
}

fn volumes(exposition: &mut Exposition, volumes: &[&Volume]) {
    let mut online = exposition.family("basalt_volume_online", "1 if the volume is served");
    for volume in volumes {
        let labels = [("volume", volume.name.as_str()), ("node", volume.placement.node.as_str())];
        online.sample(&labels, if volume.state.is_served() { 1.0 } else { 0.0 });
    }
    let mut full =
        exposition.family("basalt_volume_out_of_space", "1 if a full pool refuses the volume's first writes");
    for volume in volumes {
        let labels = [("volume", volume.name.as_str()), ("node", volume.placement.node.as_str())];
        full.sample(&labels, if volume.out_of_space().is_some() { 1.0 } else { 0.0 });
    }
    let mut size = exposition.family("basalt_volume_size_bytes", "Size of the volume that hosts see");
    for volume in volumes {
        let labels = [("volume", volume.name.as_str()), ("node", volume.placement.node.as_str())];
        size.sample(&labels, float(volume.size.0));
    }
    volume_info(exposition, volumes);
}

fn volume_info(exposition: &mut Exposition, volumes: &[&Volume]) {
    let mut info = exposition
        .family("basalt_volume_info", "Always 1; tells its claim, and the id under which daemons count I/O");
    for volume in volumes {
        let id = volume.id.to_string();
        let node = volume.placement.node.as_str();
        // Prometheus drops a label whose value is empty.
        let claim = volume.last_claim().unwrap_or_default();
        info.sample(
            &[("volume", volume.name.as_str()), ("node", node), ("volume_id", &id), ("claim", claim)],
            1.0,
        );
    }
}

/// Gauges of the volumes that have or want several replicas.
fn replicas(exposition: &mut Exposition, volumes: &[&Volume]) {
    type Value = fn(&Volume) -> f64;
    let families: [(&'static str, &'static str, Value); 5] = [
        ("basalt_volume_replicas_wanted", "Replicas that are asked for", |volume| {
            volume.spec.replicas.into()
        }),
        ("basalt_volume_replicas_in_sync", "Replicas that are in sync and in service", |volume| {
            count(volume.in_sync_count())
        }),
        ("basalt_volume_replicas_min_in_sync", "Replicas that a write needs", |volume| {
            volume.spec.policy().in_sync_min().into()
        }),
        ("basalt_volume_replicas_rebuilding", "Replicas that are being rebuilt", |volume| {
            count(volume.replica_views().filter(|replica| replica.role == ReplicaRole::Rebuilding).count())
        }),
        ("basalt_volume_epoch", "Counter of the epoch; it changes with the target", |volume| {
            float(volume.epoch.counter)
        }),
    ];
    for (name, help, value) in families {
        let mut family = exposition.family(name, help);
        for volume in volumes.iter().filter(|volume| volume.is_replicated()) {
            family.sample(
                &[("volume", volume.name.as_str()), ("node", volume.placement.node.as_str())],
                value(volume),
            );
        }
    }
}

/// Gauges of the volumes with checksums. They include the snapshots.
fn integrity(exposition: &mut Exposition, volumes: &[&Volume], now: Timestamp) {
    let mut gauge = |name, help, value: &dyn Fn(&Integrity) -> f64| {
        let mut family = exposition.family(name, help);
        for volume in volumes {
            if let Some(value) = volume.integrity.as_ref().map(value) {
                family.sample(
                    &[("volume", volume.name.as_str()), ("node", volume.placement.node.as_str())],
                    value,
                );
            }
        }
    };
    gauge("basalt_volume_blocks_lost", "Blocks without a good copy", &|all| float(all.lost));
    gauge("basalt_volume_blocks_bad", "Unreadable blocks of all copies", &|all| float(all.bad));
    gauge("basalt_volume_blocks_conflicting", "Blocks whose copies differ", &|all| float(all.conflicts));
    gauge("basalt_volume_blocks_unverified", "Blocks without a trusted checksum", &|all| {
        float(all.unverified)
    });
    gauge("basalt_volume_blocks_found", "Blocks that failed their checksums", &|all| float(all.found));
    gauge("basalt_volume_blocks_repaired", "Repairs of the last scrub", &|all| float(all.repaired));
    gauge("basalt_volume_scrub_overdue", "1 if a scrub is overdue", &|all| all.is_overdue(now).into());
    gauge("basalt_volume_scrub_progress_ratio", "Progress of the running scrub", &|all| {
        f64::from(all.scrub_percent.unwrap_or(0)) / 100.0
    });
    gauge("basalt_volume_last_scrub_timestamp_seconds", "End of the last complete scrub", &|all| {
        float(all.scrubbed_at.unwrap_or_default().0 / 1_000)
    });
}

/// One gauge for the lost blocks of all snapshots that have no volume.
fn orphans(exposition: &mut Exposition, state: &State) {
    let orphans = state.snapshots().values().filter(|snapshot| {
        snapshot.lifecycle == Lifecycle::Active
            && !state.volumes().get(&snapshot.source).is_some_and(is_for_hosts)
    });
    let lost = orphans.filter_map(|snapshot| Some(snapshot.integrity.as_ref()?.lost));
    exposition
        .family("basalt_orphaned_snapshot_blocks_lost", "Lost blocks of snapshots whose volume is gone")
        .sample(&[], float(lost.fold(0, u64::saturating_add)));
}

fn snapshots(exposition: &mut Exposition, state: &State) {
    let mut counts = [0_u32; PHASES.len()];
    for snapshot in state.snapshots().values() {
        counts[phase(&snapshot.state)] += 1;
    }
    by_phase(exposition, "basalt_snapshots", "Snapshots by phase; Online: can be restored", counts);
}

fn by_phase(
    exposition: &mut Exposition,
    name: &'static str,
    help: &'static str,
    counts: [u32; PHASES.len()],
) {
    let mut family = exposition.family(name, help);
    for (phase, count) in PHASES.iter().zip(counts) {
        family.sample(&[("phase", phase)], count.into());
    }
}

/// Returns true for a volume that should be served. A released or deleting volume is not served on purpose,
/// and must raise no alert.
fn is_for_hosts(volume: &Volume) -> bool {
    !matches!(volume.state, VolumeState::Released | VolumeState::Deleting)
}

/// Index of the phase in the list of names.
fn phase(state: &VolumeState) -> usize {
    match state {
        VolumeState::Creating => 0,
        VolumeState::Online => 1,
        VolumeState::Unavailable { .. } => 2,
        VolumeState::Faulted { .. } => 3,
        VolumeState::Released => 4,
        VolumeState::Deleting => 5,
        VolumeState::Degraded { .. } => 6,
    }
}

/// Returns the total size of a directory's files. Unreadable ones count as 0.
fn directory_bytes(path: &Path) -> u64 {
    let Ok(entries) = std::fs::read_dir(path) else { return 0 };
    entries.flatten().filter_map(|entry| entry.metadata().ok()).map(|file| file.len()).sum()
}

/// Prometheus knows only floats; above 2^53 the last digits are lost.
#[allow(clippy::cast_precision_loss, reason = "metrics are floats")]
pub(crate) fn float(value: u64) -> f64 {
    value as f64
}

#[allow(clippy::cast_precision_loss, reason = "metrics are floats")]
fn count(value: usize) -> f64 {
    value as f64
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_info_of_a_volume_names_its_present_or_last_claim() {
        for (record, claim) in [
            (Some(r#"{"binding":{"namespace":"shop","claim":"db"}}"#), "shop/db"),
            (Some(r#"{"volume":{"annotations":{"basalt.storage/claim":"shop/old"}}}"#), "shop/old"),
            (None, ""),
        ] {
            let volume = Volume { claim_record: record.map(Into::into), ..Volume::default() };
            let mut exposition = Exposition::default();
            volume_info(&mut exposition, &[&volume]);
            let text = exposition.as_str();
            assert!(text.ends_with(&format!(",claim=\"{claim}\"}} 1\n")), "{text}");
        }
    }
}
