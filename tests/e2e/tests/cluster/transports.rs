//! Sockets for virtual machines, and RDMA listeners on a machine without a device.

use std::path::Path;
use std::time::Duration;

use basalt_e2e::cluster::Cluster;
use basalt_e2e::guest::{Guest, Image};
use rustix::process::Signal;
use serde_json::{Value, json};

use super::{ONLINE_DEADLINE, condition, delete, is_online, online, restarted, signal, volume};

const DISK: &str = "vm-disk";
/// Node of the guest.
const HERE: &str = "node-2";

pub(super) fn a_guest_outlives_its_target_and_its_daemon(cluster: &Cluster) {
    let image = Image::ensure(&mut |text| eprintln!("{text}")).unwrap();
    let spec = format!("transport: vhost\n  vhost: {{nodes: [{HERE}]}}");
    cluster.apply(&volume(DISK, "64Mi").replace("allowedHosts: [\"*\"]", &spec)).unwrap();
    move_to(cluster, "node-1", "tcp");
    let object =
        until(cluster, "given a socket", |object| object["status"]["sockets"][0]["qemu"].is_string());
    let socket = &object["status"]["sockets"][0];
    let outcome = Guest::new(&image)
        .shared_memory()
        .qemu_args(socket["qemu"].as_str().unwrap().split(' '))
        .env("SERIAL", "BSLT")
        .hook("kill-target", |_| kill_target(cluster))
        .hook("move-here", |_| move_to(cluster, HERE, "local"))
        .hook("kill-here", |_| kill_target(cluster))
        .hook("grow", |_| {
            until(cluster, "in use", |object| object["status"]["sockets"][0]["connected"] == true);
            patch(cluster, "bv", DISK, &json!({"size": "96Mi"}));
            0
        })
        .deadline(Duration::from_secs(420))
        .run(include_str!("../guest/vhost_volume.sh"))
        .unwrap();
    assert_eq!(outcome.status, 0, "{}", outcome.output);
    assert!(has_metric(cluster, "basalt_vhost_io_errors_total", "kind=\"write\"} 0"));
    delete(cluster, DISK);
    let is_gone = |_: &Value| !Path::new(socket["path"].as_str().unwrap()).exists();
    cluster.wait("storagenodes", HERE, ONLINE_DEADLINE, "without the socket", is_gone).unwrap();
    online(cluster, "data");
}

pub(super) fn scsi_and_nvme_controllers(cluster: &Cluster) {
    let image = Image::ensure(&mut |text| eprintln!("{text}")).unwrap();
    let spec = format!("transport: vhost-scsi\n  vhost: {{nodes: [{HERE}]}}");
    cluster.apply(&volume(DISK, "32Mi").replace("allowedHosts: [\"*\"]", &spec)).unwrap();
    let (mut paths, mut before) = (Vec::new(), "");
    for (transport, suffix, modules, disk, mib) in [
        ("vhost-scsi", ".scsi", "sd_mod virtio_scsi", "sda", "32"),
        ("vfio-user", ".nvme", "nvme", "nvme0n1", "48"),
    ] {
        patch(cluster, "bv", DISK, &json!({"transport": transport, "limits": {"iops": 100}}));
        move_to(cluster, "node-1", "tcp");
        let object = until(cluster, "given its socket", |object| {
            object["status"]["sockets"][0]["path"].as_str().is_some_and(|path| path.ends_with(suffix))
        });
        let socket = &object["status"]["sockets"][0];
        let path = Path::new(socket["path"].as_str().unwrap());
        paths.push(path.to_owned());
        // Before 8.2, QEMU does not start vhost-user-scsi on a socket that reconnects.
        let arguments = socket["qemu"].as_str().unwrap().replace(",reconnect=1", "");
        let guest = match transport {
            "vfio-user" => Guest::new(&image).vfio_user(path).unwrap(),
            _ => Guest::new(&image).shared_memory().qemu_args(arguments.split(' ')),
        };
        let outcome = guest
            .env("MODULES", modules)
            .env("DISK", disk)
            .env("ID", object["status"]["volumeId"].as_str().unwrap())
            .env("MIB", mib)
            .env("BEFORE", std::mem::replace(&mut before, disk))
            .hook("kill-target", |_| kill_target(cluster))
            .hook("grow", |mib| {
                until(cluster, "in use", |object| object["status"]["sockets"][0]["connected"] == true);
                patch(cluster, "bv", DISK, &json!({"size": format!("{}Mi", mib[0])}));
                0
            })
            .deadline(Duration::from_secs(420))
            .run(include_str!("../guest/volume_controller.sh"))
            .unwrap();
        assert_eq!(outcome.status, 0, "{transport}: {}", outcome.output);
    }
    delete(cluster, DISK);
    let are_gone = |_: &Value| !paths.iter().any(|path| path.exists());
    cluster.wait("storagenodes", HERE, ONLINE_DEADLINE, "without the sockets", are_gone).unwrap();
    online(cluster, "data");
}

pub(super) fn a_node_without_rdma_says_so_and_serves_by_tcp(cluster: &Cluster) {
    cluster.apply(&format!("{}  topology: {{node: {HERE}}}\n", volume("fabric", "64Mi"))).unwrap();
    let tcp = cluster.get("storagenodes", HERE).unwrap().unwrap()["spec"]["listeners"][0].take();
    let rdma = json!({"name": "rdma", "transport": "rdma", "bind": tcp["bind"]});
    patch(cluster, "bsn", HERE, &json!({"listeners": [tcp, rdma]}));
    let lacks = |node: &Value| {
        let reason = condition(node, "RdmaReady").and_then(|ready| ready["reason"].as_str());
        is_online(node)
            && matches!(reason, Some("RdmaLibraryMissing" | "RdmaDeviceMissing" | "RdmaGidMissing"))
    };
    cluster.wait("storagenodes", HERE, ONLINE_DEADLINE, "online without RDMA", lacks).unwrap();
    online(cluster, "fabric");
    let verified = cluster.basalt(&["--output=json", "verify", "fabric", "--size=1MiB"]).unwrap();
    assert_eq!(serde_json::from_str::<Value>(&verified).unwrap()["passes"][0]["transport"], "tcp");
    let refusal = cluster.basalt(&["perf", "fabric", "--transport=rdma"]).unwrap_err().to_string();
    assert!(refusal.contains("has no RDMA path"), "{refusal}");
    patch(cluster, "bsn", HERE, &json!({"listeners": [tcp]}));
    let is_plain = |node: &Value| condition(node, "RdmaReady").is_none();
    cluster.wait("storagenodes", HERE, ONLINE_DEADLINE, "without the condition", is_plain).unwrap();
    delete(cluster, "fabric");
}

fn until(cluster: &Cluster, what: &str, holds: impl FnMut(&Value) -> bool) -> Value {
    cluster.wait("volumes", DISK, ONLINE_DEADLINE * 2, what, holds).unwrap()
}

/// Moves the target, and waits until the socket uses `transport`. A move is refused while that node's replica
/// is rebuilt.
fn move_to(cluster: &Cluster, node: &str, transport: &str) -> i32 {
    until(cluster, &format!("served from {node} by {transport}"), |object| {
        let is_there = object["status"]["targetNode"] == node;
        if !is_there
            && is_online(object)
            && let Err(error) = cluster.basalt(&["volume", "move", DISK, "--to", node])
        {
            eprintln!("{error}");
        }
        is_there
            && is_online(object)
            && has_metric(cluster, "basalt_vhost_path_info", &format!("transport=\"{transport}\"}} 1"))
    });
    0
}

fn kill_target(cluster: &Cluster) -> i32 {
    let before = online(cluster, DISK)["status"].take();
    let daemon = format!("basaltd-{}", before["targetNode"].as_str().unwrap());
    let killed = cluster.pid(&daemon).unwrap();
    signal(cluster, &daemon, Signal::KILL);
    restarted(cluster, &daemon, killed);
    until(cluster, "served at a new epoch", |object| object["status"]["epoch"] != before["epoch"]);
    0
}

fn patch(cluster: &Cluster, kind: &str, name: &str, spec: &Value) {
    let patch = json!({"spec": spec}).to_string();
    let output = cluster.kubectl(&["patch", kind, name, "--type=merge", "--patch", &patch], "").unwrap();
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
}

/// True if any process has a sample of the family whose line ends so.
fn has_metric(cluster: &Cluster, family: &str, end: &str) -> bool {
    let targets: Value =
        serde_json::from_slice(&std::fs::read(cluster.metrics_targets().unwrap()).unwrap()).unwrap();
    let addresses = targets[0]["targets"]
        .as_array()
        .unwrap()
        .iter()
        .map(|address| address.as_str().unwrap().parse().unwrap());
    let mut pages = addresses.filter_map(|address| basalt_e2e::http::get(address, "/metrics").ok());
    pages.any(|(_, page)| page.lines().any(|line| line.starts_with(family) && line.ends_with(end)))
}
