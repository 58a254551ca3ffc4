//! Emulated NVMe disks, driven through VFIO by a daemon in the guest.

use std::fmt::Display;
use std::fs::{self, File};
use std::path::Path;
use std::time::Duration;

use basalt_e2e::control_plane::ControlPlane;
use basalt_e2e::guest::{Guest, Image, Kernel, Monitor};
use rstest::rstest;
use serde_json::{Value, json};

use super::{image, passes};

const DEADLINE: Duration = Duration::from_secs(180);
/// Variable with the path of a vfio.ko that has `CONFIG_VFIO_NOIOMMU`. Without it, a guest without an IOMMU
/// shows only the refusals.
const MODULE_ENV: &str = "BASALT_VFIO_MODULE";
const DISK_BYTES: u64 = 64 << 20;
/// Disk in a slot for hot plug.
const SSD: &str = "nvme,id=ssd,bus=bay,drive=ssd-medium,serial=SSD,max_ioqpairs=4";
/// Controller with two namespaces, and two controllers in one IOMMU group.
const OTHERS: [&str; 5] = [
    "nvme,id=two,addr=11.0,serial=TWO,max_ioqpairs=4",
    "nvme-ns,bus=two,nsid=1,drive=first",
    "nvme-ns,bus=two,nsid=2,drive=second,logical_block_size=4096,physical_block_size=4096",
    "nvme,addr=12.0,multifunction=on,drive=left,serial=LEFT,max_ioqpairs=1",
    "nvme,addr=12.1,drive=right,serial=RIGHT,max_ioqpairs=1",
];

#[rstest]
#[case::short(false)]
#[case::thorough(true)]
#[ignore = "boots a guest and needs built programs; cargo xtask test --full runs it"]
fn nightly_a_pool_outlives_both_drivers_a_power_cut_and_the_removal_of_its_disk(#[case] thorough: bool) {
    let (image, dir, monitor) = (image(), tempfile::tempdir().unwrap(), Monitor::new().unwrap());
    let plane = ControlPlane::up(dir.path()).unwrap();
    let guest = in_cluster(machine(&image, dir.path()), &plane, "16Mi")
        .iommu()
        .monitor(&monitor)
        .env("THOROUGH", &thorough.to_string())
        .hook("pull", |_| status(monitor.run("device_del ssd")))
        .hook("plug", |_| {
            let refusal = monitor.run(&format!("device_add {SSD},smart_critical_warning=4")).unwrap();
            status(if refusal.is_empty() { Ok(()) } else { Err(refusal) })
        });
    passes(guest, &script(&["storage-node.sh", "vfio-node.sh"]));
}

#[rstest]
#[case::iommu(true)]
#[case::no_iommu(false)]
#[ignore = "boots a guest and needs built programs; the nightly tests run it"]
fn nightly_a_single_daemon_serves_two_namespaces_on_the_oldest_kernel(#[case] iommu: bool) {
    let (image, dir) = (image(), tempfile::tempdir().unwrap());
    let guest = machine(&image, dir.path()).kernel(Kernel::V6_1).env("IOMMU", &iommu.to_string());
    let guest = match std::env::var_os(MODULE_ENV) {
        _ if iommu => guest.iommu(),
        Some(module) => guest.file("vfio.ko", Path::new(&module)),
        None => guest,
    };
    passes(guest, &script(&["vfio-serve.sh"]));
}

#[rstest]
#[case::newest(Kernel::V6_12, 4096)]
#[case::oldest(Kernel::V6_1, 512)]
#[ignore = "boots a guest and needs built programs; the nightly tests run it"]
fn nightly_a_zoned_disk_is_an_ordinary_one_under_both_drivers(#[case] kernel: Kernel, #[case] block: u32) {
    let (image, dir) = (image(), tempfile::tempdir().unwrap());
    let (plane, medium) = (ControlPlane::up(dir.path()).unwrap(), dir.path().join("zones"));
    File::create(&medium).unwrap().set_len(144 << 20).unwrap();
    let namespace = format!(
        "nvme-ns,bus=zns,drive=zones,logical_block_size={block},physical_block_size={block},zoned=on,\
         zoned.zone_size=2M,zoned.zone_capacity=1M,zoned.max_open=1,zoned.max_active=1"
    );
    let guest = in_cluster(machine(&image, dir.path()), &plane, "36Mi")
        .kernel(kernel)
        .iommu()
        .qemu_args(["-blockdev", &format!("file,node-name=zones,filename={}", medium.display())])
        .qemu_args([
            "-device",
            "nvme,id=zns,addr=13.0,serial=ZNS,max_ioqpairs=4,mdts=5",
            "-device",
            &namespace,
        ]);
    passes(guest, &script(&["storage-node.sh", "zoned.sh"]));
}

#[test]
#[ignore = "boots a guest and needs built programs; the nightly tests run it"]
fn nightly_json_rpc_serves_a_pcie_disk_over_rdma() {
    let (image, dir) = (image(), tempfile::tempdir().unwrap());
    let guest = machine(&image, dir.path()).kernel(Kernel::V6_12).iommu().env("ADDRESS", "10.9.0.1");
    passes(guest, &script(&["rdma.sh", "vfio-rpc.sh"]));
}

/// Lets the guest's script be a node of `plane`, with one volume of this size.
fn in_cluster<'a>(guest: Guest<'a>, plane: &'a ControlPlane, size: &str) -> Guest<'a> {
    let cluster = &plane.cluster;
    let volume = json!({"size": size, "replicas": 1, "thin": true, "allowedHosts": ["*"]});
    guest
        .env("CLUSTER", ControlPlane::NAME)
        .env("CONTROL", &plane.port.to_string())
        .hook("pools", move |words| status(cluster.apply_spec("StorageNode", "node", &node(words))))
        .hook("volume", move |_| status(cluster.apply_spec("Volume", "volume", &volume)))
        .hook("await", move |words| {
            let holds = |object: &Value| words[1..].iter().all(|claim| is_true(&object["status"], claim));
            let kind = if words[0] == "node" { "storagenodes" } else { "volumes" };
            status(cluster.wait(kind, words[0], DEADLINE, &words[1..].join(" "), holds))
        })
}

/// Scripts of tests/guest, behind the words that they use.
fn script(names: &[&str]) -> String {
    let folder = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/guest");
    let names = ["volume.sh", "vfio.sh"].iter().chain(names);
    names.map(|name| fs::read_to_string(folder.join(name)).unwrap()).collect()
}

/// Guest with all disks, whose media are files in `dir`.
fn machine<'a>(image: &'a Image, dir: &Path) -> Guest<'a> {
    let mut guest = Guest::new(image).program("basaltd").unwrap().deadline(7 * DEADLINE);
    for name in ["ssd-medium", "first", "second", "left", "right"] {
        let path = dir.join(name);
        File::create(&path).unwrap().set_len(DISK_BYTES).unwrap();
        guest = guest.qemu_args([
            "-blockdev",
            &format!("file,node-name={name},discard=unmap,filename={}", path.display()),
        ]);
    }
    let devices = ["pcie-root-port,id=bay,addr=10.0,chassis=1", SSD].into_iter().chain(OTHERS);
    guest
        .qemu_args(devices.flat_map(|device| ["-device", device]))
        .env("ADDRESS", "127.0.0.1")
        .env("PORT", "4420")
}

/// Spec of the StorageNode with one pool for each `DRIVER=DISK`.
fn node(pools: &[&str]) -> Value {
    let pools = pools.iter().enumerate().map(|(index, pool)| {
        let (driver, disk) = pool.split_once('=').unwrap();
        json!({"name": format!("pool-{index}"), "driver": driver, "disks": [disk]})
    });
    json!({"address": "127.0.0.1", "listeners": [{"name": "tcp", "bind": "127.0.0.1:4420"}], "pools": pools.collect::<Value>()})
}

/// Judges `POINTER=TEXT`: the JSON at the pointer contains the text.
fn is_true(status: &Value, claim: &str) -> bool {
    let (pointer, text) = claim.split_once('=').unwrap();
    status.pointer(pointer).is_some_and(|value| value.to_string().contains(text))
}

/// Exit status of a hook.
fn status<T>(outcome: Result<T, impl Display>) -> i32 {
    outcome.inspect_err(|error| eprintln!("{error}")).is_err().into()
}
