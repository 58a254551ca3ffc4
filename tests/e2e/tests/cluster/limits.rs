//! I/O limits of a Volume. Only upper bounds are checked, so a slow machine passes.

use std::time::Instant;

use basalt_e2e::cluster::Cluster;
use basalt_e2e::{http, promtool};
use basalt_wait::until;
use rustix::process::Signal;
use serde_json::Value;

use super::{ONLINE_DEADLINE, delete, is_online, online, signal, verify_soon, volume};

const NAME: &str = "limited";

pub(super) fn change_live_and_outlive_the_target(cluster: &Cluster) {
    set_limit(cluster, 200);
    set_limit(cluster, 100);
    expect_throttled(cluster, 100);

    // A killed daemon might be back before the target has moved.
    let node = online(cluster, NAME)["status"]["targetNode"].as_str().unwrap().to_owned();
    let daemon = format!("basaltd-{node}");
    signal(cluster, &daemon, Signal::STOP);
    let moved = cluster.wait("volumes", NAME, ONLINE_DEADLINE, "served by another node", |object| {
        object["status"]["targetNode"].as_str().is_some_and(|target| target != node)
    });
    signal(cluster, &daemon, Signal::CONT);
    moved.unwrap();
    expect_throttled(cluster, 100);

    delete(cluster, NAME);
    cluster.wait("storagenodes", &node, ONLINE_DEADLINE, "online", is_online).unwrap();
    verify_soon(cluster, "data");
}

/// Applies the Volume, and waits until all its nodes show the limit.
fn set_limit(cluster: &Cluster, iops: u32) {
    cluster.apply(&format!("{}  limits: {{iops: {iops}}}\n", volume(NAME, "16Mi"))).unwrap();
    let object = online(cluster, NAME);
    until(&format!("three nodes show {iops} IOPS"), ONLINE_DEADLINE, || {
        let shown = samples(cluster, &object, "basalt_volume_limit_iops", "total");
        (shown == [f64::from(iops); 3]).then_some(()).ok_or(format!("they show {shown:?}"))
    })
    .unwrap();
}

/// Reads for a second on two queues, and compares the target's counters with the limit.
fn expect_throttled(cluster: &Cluster, iops: u32) {
    let object = online(cluster, NAME);
    let counters = || {
        ["basalt_volume_io_operations_total", "basalt_volume_throttled_requests_total"]
            .map(|family| samples(cluster, &object, family, "read").iter().sum::<f64>())
    };
    let (began, before) = (Instant::now(), counters());
    cluster.basalt(&["perf", NAME, "--seconds=1", "--queues=2", "--depth=16"]).unwrap();
    let seconds = began.elapsed().as_secs_f64();
    let reads = until("reads are counted as throttled", ONLINE_DEADLINE, || {
        let after = counters();
        (after[1] > before[1]).then_some(after[0] - before[0]).ok_or(format!("{before:?} became {after:?}"))
    })
    .unwrap();
    // The bucket holds 50 ms, and each queue may be a request and a batch ahead.
    let most = f64::from(iops) * (seconds + 0.05) + 4.0;
    assert!((1.0..=most).contains(&reads), "{reads} reads in {seconds:.2} s at a limit of {iops} IOPS");
}

/// Returns the volume's samples of a family that have a label with this value, from all processes.
fn samples(cluster: &Cluster, object: &Value, family: &str, value: &str) -> Vec<f64> {
    let (id, value) = (object["status"]["volumeId"].as_str().unwrap(), format!("=\"{value}\""));
    let addresses = promtool::addresses(&cluster.metrics_targets().unwrap()).unwrap();
    let pages: String =
        addresses.into_iter().map(|address| http::get(address, "/metrics").unwrap().1).collect();
    let lines =
        pages.lines().filter(|line| line.starts_with(family) && line.contains(id) && line.contains(&value));
    lines.map(|line| line.rsplit(' ').next().unwrap().parse().unwrap()).collect()
}
