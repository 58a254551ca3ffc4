//! Live migration of a guest between the sockets of two nodes, by the steps of docs/guide/live-migration.md.

use std::time::Duration;

use basalt_e2e::cluster::Cluster;
use basalt_e2e::guest::{Guest, Image};
use serde_json::Value;

use super::{ONLINE_DEADLINE, delete, volume};

pub(super) fn under_fio(cluster: &Cluster, transport: &str) {
    let image = Image::ensure(&mut |text| eprintln!("{text}")).unwrap();
    let name = format!("migrating-{transport}");
    // Gives exactly these nodes a socket; returns QEMU's arguments for the last.
    let sockets = |nodes: &[&str]| {
        let spec = format!("replicas: 2\n  transport: {transport}\n  vhost: {{nodes: {nodes:?}}}");
        cluster.apply(&volume(&name, "64Mi").replace("allowedHosts: [\"*\"]", &spec)).unwrap();
        let is_ready = |object: &Value| arguments(object, nodes).is_some();
        let object = cluster.wait("volumes", &name, ONLINE_DEADLINE, "given its sockets", is_ready).unwrap();
        arguments(&object, nodes).unwrap()
    };
    let outcome = Guest::new(&image)
        .shared_memory()
        .memory_mib(512)
        .qemu_args(sockets(&["node-1"]))
        .destination(sockets)
        .hook("keep-only", |nodes| {
            sockets(nodes);
            0
        })
        .deadline(Duration::from_secs(600))
        .run(include_str!("../guest/live_migration.sh"))
        .unwrap();
    assert_eq!(outcome.status, 0, "{}", outcome.output);
    delete(cluster, &name);
}

fn arguments(object: &Value, nodes: &[&str]) -> Option<Vec<String>> {
    let sockets = object["status"]["sockets"].as_array().filter(|sockets| sockets.len() == nodes.len())?;
    let socket = sockets.iter().find(|socket| socket["node"].as_str() == nodes.last().copied())?;
    // QEMU 7.2 does not start vhost-user-scsi with this option.
    Some(socket["qemu"].as_str()?.replace(",reconnect=1", "").split(' ').map(str::to_owned).collect())
}
