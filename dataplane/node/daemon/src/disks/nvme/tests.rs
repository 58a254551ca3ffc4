//! Names and refusals on a made-up sysfs, with files for namespaces. Bindings that succeed need a kernel: see
//! tests/e2e/tests/integration/doors.

use std::fs::{self, File};
use std::os::unix::fs::{FileExt, symlink};
use std::time::{Duration, Instant};

use basalt_lvol::id::ClusterId;

use super::*;

const DISK: &str = "sys/bus/pci/devices/0000:01:00.0";

/// Machine with all that VFIO needs, and a controller `S1` with two blank namespaces.
struct Rig {
    disks: NvmeDisks,
    _root: tempfile::TempDir,
}

impl Rig {
    fn new() -> Self {
        let root = tempfile::tempdir().unwrap();
        let machine = Machine(root.path().canonicalize().unwrap());
        let rig = Self { disks: NvmeDisks { machine, ..NvmeDisks::new(0) }, _root: root };
        for path in
            ["sys/bus/pci/drivers/nvme/unbind", "sys/bus/pci/drivers/vfio-pci/unbind", "dev/vfio/vfio"]
        {
            rig.write(path, "");
        }
        rig.controller(DISK, "S1");
        rig.write("groups/7/devices/0000:01:00.0", "");
        rig.link(&format!("{DISK}/iommu_group"), "groups/7");
        for (nsid, folder) in [("1", "nvme0n1"), ("2", "nvme0c3n2")] {
            rig.write(&format!("{DISK}/nvme/nvme0/{folder}/nsid"), nsid);
            File::create(rig.path(&format!("dev/nvme0n{nsid}"))).unwrap().set_len(4 << 20).unwrap();
        }
        rig.link("dev/disk/by-id/nvme-S1_2", "dev/nvme0n2");
        rig
    }

    fn controller(&self, folder: &str, serial: &str) {
        let nvme = [("nvme/nvme0/serial", serial), ("nvme/nvme0/subsysnqn", serial)];
        for (name, text) in [("class", "0x010802"), ("driver_override", "")].into_iter().chain(nvme) {
            self.write(&format!("{folder}/{name}"), &format!("{text}  \n"));
        }
        self.link(&format!("{folder}/driver"), "sys/bus/pci/drivers/nvme");
    }

    fn path(&self, relative: &str) -> String {
        let path = self.disks.machine.path(relative);
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        path.display().to_string()
    }

    fn write(&self, path: &str, text: &str) {
        fs::write(self.path(path), text).unwrap();
    }

    fn link(&self, path: &str, target: &str) {
        symlink(self.path(target), self.path(path)).unwrap();
    }

    fn hide(&self, path: &str) {
        fs::rename(self.path(path), self.path(&format!("hidden/{path}"))).unwrap();
    }

    fn namespace(&self, nsid: u32) -> File {
        File::options().write(true).open(self.path(&format!("dev/nvme0n{nsid}"))).unwrap()
    }

    fn open(&self, name: &str, driver: DiskDriver) -> Result<Found, Problem> {
        let vfio_disks = (driver == DiskDriver::Vfio).then(|| name.to_owned()).into_iter().collect();
        let cluster = ClusterId(Uuid::from_u128(2));
        self.disks.open_as(
            name,
            &DiskBinding { driver, cluster, node: "n1".into(), vfio_disks, unsafe_no_iommu: false },
        )
    }

    fn was_unbound(&self, driver: &str) -> bool {
        !fs::read(self.path(&format!("sys/bus/pci/drivers/{driver}/unbind"))).unwrap().is_empty()
    }

    #[track_caller]
    fn refuses(&self, name: &str, reason: Reason, words: &str) {
        let problem = self.open(name, DiskDriver::Vfio).err().unwrap();
        assert!(problem.reason == reason && problem.message.contains(words), "{problem:?}");
        assert!(!self.was_unbound(NVME));
    }

    fn pass_to_vfio(&self) {
        self.hide(&format!("{DISK}/driver"));
        self.hide(&format!("{DISK}/nvme"));
        self.hide("dev/nvme0n2");
        self.link(&format!("{DISK}/driver"), "sys/bus/pci/drivers/vfio-pci");
    }
}

#[test]
fn names_hold_under_both_drivers() {
    let rig = Rig::new();
    let Ok((Access::Kernel(path), Some(report))) = rig.open("01:00.0/2", DiskDriver::Kernel) else {
        panic!()
    };
    assert!(path.ends_with("dev/nvme0n2") && report.serial == "S1" && !rig.was_unbound(NVME));
    let problem = rig.open("serial:S1", DiskDriver::Vfio).err().unwrap();
    assert!(problem.message.contains("vfio-pci did not take") && rig.was_unbound(NVME), "{problem:?}");
    rig.pass_to_vfio();
    for name in ["serial:S1/2", &rig.path("dev/disk/by-id/nvme-S1_2")] {
        assert!(!rig.disks.machine.is_plain_path(name));
        assert_eq!(rig.disks.machine.locate(name).unwrap().nsid, 2);
    }
}

#[test]
fn wrong_names_bind_nothing() {
    let rig = Rig::new();
    rig.write("sys/bus/pci/devices/0000:02:00.0/class", "0x020000");
    rig.write("dev/nvme0n1p1", "");
    rig.refuses("pci:02:00.0", Reason::DiskMissing, "basaltd disk list");
    rig.refuses("pci:2", Reason::DiskMissing, "lspci");
    rig.refuses("serial:S1/3", Reason::DiskMissing, "no namespace 3");
    rig.refuses(&rig.path("dev/nvme0n1p1"), Reason::DiskNotBound, "not a whole namespace");
    rig.refuses(&rig.path("dev/nvme0n2"), Reason::DiskNotBound, "serial:S1/2");
    rig.controller("sys/bus/pci/devices/0000:03:00.0", "S1");
    rig.refuses("serial:S1", Reason::DiskTwice, "PCI address");
    rig.refuses("pci:01:00.0", Reason::DiskInUse, "also reaches");
}

#[test]
fn each_missing_requirement_has_its_remedy() {
    let rig = Rig::new();
    rig.controller("sys/bus/pci/devices/0000:01:00.1", "S2");
    rig.write("groups/7/devices/0000:01:00.1", "");
    rig.refuses("serial:S1", Reason::IommuGroupShared, "0000:01:00.1");
    rig.hide("dev/vfio");
    rig.refuses("serial:S1", Reason::VfioMissing, "host's /dev");
    rig.hide("sys/bus/pci/drivers/vfio-pci");
    rig.refuses("serial:S1", Reason::VfioMissing, "modprobe vfio-pci");
    rig.write("groups/7/name", "vfio-noiommu");
    rig.refuses("serial:S1", Reason::IommuMissing, "intel_iommu=on");
}

#[test]
fn use_or_data_of_any_namespace_keeps_the_controller_with_the_kernel() {
    for (nsid, of_pool) in [(1, Reason::DiskOfAnotherCluster), (2, Reason::DiskOfAnotherPool)] {
        let (rig, name) = (Rig::new(), format!("dev/nvme0n{nsid}"));
        let file = rig.namespace(nsid);
        file.lock().unwrap();
        rig.refuses("serial:S1", Reason::DiskInUse, &name);
        file.unlock().unwrap();
        rig.write("sys/block/loop4/loop/backing_file", &rig.path(&name));
        rig.refuses("serial:S1", Reason::DiskInUse, "loop4");
        rig.hide("sys/block");
        file.write_all_at(b"XFSB", 0).unwrap();
        rig.refuses("serial:S1", Reason::DiskHoldsForeignData, "XFS");
        crate::pool::tests::pool_in(Path::new(&rig.path(&name)));
        rig.refuses("serial:S1", of_pool, &name);
    }
}

/// Linux 6.1 ends the claim of a closed disk a second late.
#[test]
fn a_command_and_a_node_wait_for_a_claim_longer_than_the_kernel_holds_it() {
    let (rig, name) = (Rig::new(), "serial:S1");
    let (file, place) = (rig.namespace(1), rig.disks.machine.locate(name).unwrap());
    file.lock().unwrap();
    for (owner, seconds_min) in [(None, 4), (Some((ClusterId(Uuid::from_u128(2)), "n1".to_owned())), 1)] {
        let permit = Permit { owner, disks: vec![name.to_owned()], unsafe_no_iommu: false };
        let start = Instant::now();
        assert_eq!(binding::bind(name, &place, &permit).unwrap_err().reason, Reason::DiskInUse);
        assert!(start.elapsed() > Duration::from_secs(seconds_min) && !rig.was_unbound(NVME));
    }
}

#[test]
fn the_binding_of_another_tool_is_not_undone() {
    let rig = Rig::new();
    rig.pass_to_vfio();
    let problem = rig.open("pci:01:00.0", DiskDriver::Kernel).err().unwrap();
    assert!(problem.message.contains("basaltd disk release") && !rig.was_unbound(VFIO), "{problem:?}");
}
