//! Proof that a disk belongs to this machine alone and that nothing uses it, for disks that no person has
//! named (docs/internals/machines.md). The checks only read sysfs and procfs.
//!
//! Kinds of disks are listed by what is allowed, so that a driver which is unknown here is refused.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::os::unix::fs::{FileTypeExt as _, MetadataExt as _};
use std::path::{Path, PathBuf};

use basalt_desired::VacantDisk;
use rustix::fs::{major, minor};

use super::folders::entries;

/// Starts of the kernel's names for SCSI and SATA, NVMe, virtio and Xen disks. Loop, ublk, NBD, RBD, DRBD,
/// device-mapper and RAID devices have others.
const KERNEL_NAMES: [&str; 4] = ["sd", "nvme", "vd", "xvd"];
/// Starts of the folders in `/sys/devices` for real buses: PCI, those of systems on a chip, Hyper-V and Xen.
const BUSES: [&str; 4] = ["pci", "platform", "LNXSYSTM", "vbd-"];
/// Starts of the parents of a SCSI disk that is reached by iSCSI (Linux, `iscsi_add_session` in
/// drivers/scsi/scsi_transport_iscsi.c) or Fibre Channel (`rport-` in drivers/scsi/scsi_transport_fc.c).
const REMOTE_PARENTS: [&str; 2] = ["session", "rport-"];
/// Classes in which a SCSI host appears if its disks are remote.
const REMOTE_HOSTS: [&str; 3] = ["iscsi_host", "fc_host", "srp_host"];

/// Reason why a disk is not vacant.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum Occupied {
    #[error("it is not a whole disk of this machine")]
    NotADisk,
    #[error("it is a virtual device, or is reached over a network")]
    NotLocal,
    #[error("it is removable or read-only")]
    Removable,
    #[error("it has partitions")]
    Partitioned,
    #[error("it is in use by {0}")]
    Held(String),
}

/// Snapshot of the links to a machine's disks, and of their users.
pub(crate) struct Survey {
    /// Root of `/sys`, `/dev` and `/proc`. Tests have a tree of their own.
    root: PathBuf,
    /// Links in `/dev` and below `/dev/disk`, by device node.
    links: BTreeMap<PathBuf, BTreeSet<String>>,
    /// One user of each device node that has any.
    users: BTreeMap<PathBuf, String>,
}

impl Survey {
    /// Surveys the machine. Only processes in this PID namespace are seen, and this one is left out.
    pub(crate) fn of(root: &Path) -> Self {
        let mut links = BTreeMap::<_, BTreeSet<_>>::new();
        let folders = entries(&root.join("dev/disk"), "").into_iter().chain([root.join("dev")]);
        for link in folders.flat_map(|folder| entries(&folder, "")).filter(|entry| entry.is_symlink()) {
            if let Ok(node) = link.canonicalize() {
                links.entry(node).or_default().insert(link.display().to_string());
            }
        }
        let users = processes(root).chain(loop_devices(root)).chain(bind_mounts(root)).collect();
        Self { root: root.to_owned(), links, users }
    }

    /// Checks the disk at `path`, without looking at its content.
    pub(crate) fn check(&self, path: &Path) -> Result<VacantDisk, Occupied> {
        let node = path.canonicalize().map_err(|_| Occupied::NotADisk)?;
        let name = node.strip_prefix(self.root.join("dev")).ok().and_then(Path::to_str);
        let name = name.ok_or(Occupied::NotADisk)?;
        // Partitions have no entry here.
        let folder = self.root.join("sys/block").join(name).canonicalize().map_err(|_| Occupied::NotADisk)?;
        if !KERNEL_NAMES.iter().any(|start| name.starts_with(start)) || !self.is_local(name, &folder) {
            return Err(Occupied::NotLocal);
        }
        let is_usb = folder.iter().any(|part| part.as_encoded_bytes().starts_with(b"usb"));
        if is_usb || ["removable", "ro"].iter().any(|flag| attribute(&folder.join(flag)) != "0") {
            return Err(Occupied::Removable);
        }
        if entries(&folder, name).iter().any(|child| child.join("partition").exists()) {
            return Err(Occupied::Partitioned);
        }
        let holder = entries(&folder.join("holders"), "").first().map(|holder| last_name(holder));
        if let Some(user) = holder.or_else(|| self.users.get(&node).cloned()) {
            return Err(Occupied::Held(user));
        }
        let mut paths = self.links.get(&node).cloned().unwrap_or_default();
        paths.insert(node.display().to_string());
        Ok(VacantDisk { model: attribute(&folder.join("device/model")), paths })
    }

    fn is_local(&self, name: &str, folder: &Path) -> bool {
        if name.starts_with("nvme") {
            // The parent is the controller or, with native multipath, the subsystem with links to all its
            // controllers (Linux, `nvme_mpath_set_live` in drivers/nvme/host/multipath.c).
            let parent = folder.join("device");
            let controllers = entries(&parent, "nvme").into_iter().chain([parent]);
            let transports: Vec<_> = controllers
                .map(|one| attribute(&one.join("transport")))
                .filter(|one| !one.is_empty())
                .collect();
            return !transports.is_empty() && transports.iter().all(|transport| transport == "pcie");
        }
        let Ok(parents) = folder.strip_prefix(self.root.join("sys/devices")) else { return false };
        let parents: Vec<_> = parents.iter().map(|part| part.to_string_lossy()).collect();
        let is_remote = |parent: &str| {
            REMOTE_PARENTS.iter().any(|start| parent.starts_with(start))
                || REMOTE_HOSTS
                    .iter()
                    .any(|class| self.root.join("sys/class").join(class).join(parent).exists())
        };
        // A SCSI host without hardware is put right below `platform` (`scsi_add_host_with_dma` in
        // drivers/scsi/hosts.c).
        matches!(&parents[..], [bus, child, ..] if BUSES.iter().any(|start| bus.starts_with(start)) && !child.starts_with("host"))
            && !parents.iter().any(|parent| is_remote(parent))
    }
}

/// Device nodes that other processes have open, as QEMU and databases do without a claim. Only files
/// below `/dev` are examined: a stat of another may hang with its file system.
fn processes(root: &Path) -> impl Iterator<Item = (PathBuf, String)> {
    let devices = root.join("dev");
    let others = entries(&root.join("proc"), "")
        .into_iter()
        .filter(|folder| last_name(folder).parse::<u32>().is_ok_and(|pid| pid != std::process::id()));
    others.flat_map(move |folder| {
        let node = |link: PathBuf| {
            let target = link.read_link().ok().filter(|target| target.starts_with(&devices))?;
            Some(kernel_name(root, &link).map_or(target, |name| devices.join(name)))
        };
        let open: BTreeSet<_> = entries(&folder.join("fd"), "").into_iter().filter_map(node).collect();
        let user = format!("process {} ({})", last_name(&folder), attribute(&folder.join("comm")));
        open.into_iter().map(move |node| (node, user.clone()))
    })
}

/// Returns the kernel's name for the block device at `path`, which a container may know by any other. Sysfs
/// links each device number to its device (Linux, Documentation/ABI/testing/sysfs-dev).
fn kernel_name(root: &Path, path: &Path) -> Option<String> {
    let number = fs::metadata(path).ok().filter(|found| found.file_type().is_block_device())?.rdev();
    let link = root.join(format!("sys/dev/block/{}:{}", major(number), minor(number)));
    Some(last_name(&link.read_link().ok()?))
}

/// Files below loop devices, which make no claim and are no holders.
fn loop_devices(root: &Path) -> impl Iterator<Item = (PathBuf, String)> {
    let loops = entries(&root.join("sys/block"), "loop").into_iter();
    loops.map(|folder| (attribute(&folder.join("loop/backing_file")).into(), last_name(&folder)))
}

/// Device nodes that the machine's first process sees mounted elsewhere, as the kubelet does with the device
/// of a raw block volume. The fourth field is the path within devtmpfs (proc_pid_mountinfo(5)).
fn bind_mounts(root: &Path) -> impl Iterator<Item = (PathBuf, String)> {
    let table = attribute(&root.join("proc/1/mountinfo"));
    let mount = |line: &str| {
        let mut fields = line.split(' ').skip(3);
        let (node, place) = (fields.next()?.strip_prefix('/')?, fields.next()?);
        Some((root.join("dev").join(node), format!("the mount at {place}")))
    };
    Vec::from_iter(table.lines().filter(|line| line.contains(" - devtmpfs ")).filter_map(mount)).into_iter()
}

pub(super) fn attribute(path: &Path) -> String {
    String::from_utf8_lossy(&fs::read(path).unwrap_or_default()).trim().to_owned()
}

fn last_name(path: &Path) -> String {
    path.file_name().unwrap_or_default().to_string_lossy().into_owned()
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::symlink;

    use rustix::fs::{CWD, FileType, Mode, makedev, mknodat};

    use super::*;

    const SATA: &str = "pci0000:00/0000:00:17.0/ata1/host0/target0:0:0/0:0:0:0";

    struct Tree(tempfile::TempDir);

    impl Tree {
        /// Returns a machine with one disk below this parent in `/sys/devices`.
        fn with(parent: &str, name: &str) -> Self {
            let tree = Self(tempfile::tempdir().unwrap());
            let parent = format!("sys/devices/{parent}");
            let folder = format!("{parent}/block/{name}");
            for flag in ["ro", "removable"] {
                tree.write(&format!("{folder}/{flag}"), "0\n");
            }
            tree.write(&format!("{parent}/model"), "Fast 1   \n");
            tree.write(&format!("dev/{name}"), "");
            tree.link(&format!("{folder}/device"), &parent);
            tree.link(&format!("sys/block/{name}"), &folder);
            tree.link("dev/disk/by-id/it", &format!("dev/{name}"));
            tree
        }

        fn path(&self, relative: &str) -> PathBuf {
            let path = self.0.path().canonicalize().unwrap().join(relative);
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            path
        }

        fn write(&self, relative: &str, text: &str) {
            fs::write(self.path(relative), text).unwrap();
        }

        fn link(&self, relative: &str, target: &str) {
            symlink(self.path(target), self.path(relative)).unwrap();
        }

        fn check(&self) -> Result<VacantDisk, Occupied> {
            Survey::of(&self.0.path().canonicalize().unwrap()).check(&self.path("dev/disk/by-id/it"))
        }
    }

    #[test]
    fn a_local_disk_is_offered_with_its_model_and_all_paths() {
        let tree = Tree::with(SATA, "sda");
        tree.link("dev/disk/by-path/slot", "dev/sda");
        tree.link(&format!("proc/{}/fd/3", std::process::id()), "dev/sda");
        tree.link("dev/sdf", "dev/sda");
        let paths = ["dev/sda", "dev/sdf", "dev/disk/by-id/it", "dev/disk/by-path/slot"];
        let paths = paths.map(|path| tree.path(path).display().to_string()).into();
        assert_eq!(tree.check(), Ok(VacantDisk { model: "Fast 1".to_owned(), paths }));
        assert!(Tree::with("pci0000:00/0000:00:02.0/virtio1", "vda").check().is_ok());
    }

    #[test]
    fn virtual_and_remote_devices_are_refused() {
        for (parent, name) in [
            ("virtual", "loop0"),
            ("virtual/ublk-char/ublkc0", "ublkb0"),
            ("virtual", "dm-0"),
            ("rbd/0", "rbd0"),
            ("platform/host3/session1/target3:0:0/3:0:0:1", "sdb"),
            ("pci0000:00/0000:03:00.4/host3/session1/target3:0:0/3:0:0:1", "sdb"),
            ("pci0000:00/0000:03:00.0/host3/rport-3:0-1/target3:0:0/3:0:0:1", "sdb"),
            ("tcm_loop_0/tcm_loop_adapter_0/host3/target3:0:1/3:0:1:0", "sdb"),
        ] {
            assert_eq!(Tree::with(parent, name).check(), Err(Occupied::NotLocal), "{parent}");
        }
        let srp = Tree::with("pci0000:00/0000:03:00.0/host3/target3:0:0/3:0:0:0", "sdb");
        srp.write("sys/class/srp_host/host3/uevent", "");
        assert_eq!(srp.check(), Err(Occupied::NotLocal));
        let stick = Tree::with("pci0000:00/0000:00:14.0/usb2/2-1/2-1:1.0/host3/target3:0:0/3:0:0:0", "sdb");
        assert_eq!(stick.check(), Err(Occupied::Removable));
    }

    #[test]
    fn an_nvme_disk_is_local_if_all_its_controllers_are_on_pcie() {
        for (transports, is_local) in [
            (&[("transport", "pcie")][..], true),
            (&[("transport", "tcp")], false),
            (&[("nvme0/transport", "pcie")], true),
            (&[("nvme0/transport", "pcie"), ("nvme1/transport", "rdma")], false),
            (&[], false),
        ] {
            let tree = Tree::with("virtual/nvme-subsystem/nvme-subsys0", "nvme0n1");
            for (file, transport) in transports {
                tree.write(&format!("sys/block/nvme0n1/device/{file}"), transport);
            }
            assert_eq!(tree.check().is_ok(), is_local, "{transports:?}");
        }
    }

    #[test]
    fn a_disk_that_is_open_under_another_name_is_refused() {
        // Only root may make device nodes.
        if !rustix::process::geteuid().is_root() {
            return;
        }
        for (kind, is_held) in [(FileType::BlockDevice, true), (FileType::CharacterDevice, false)] {
            let tree = Tree::with(SATA, "sda");
            tree.link("sys/dev/block/60:7", &format!("sys/devices/{SATA}/block/sda"));
            mknodat(CWD, tree.path("dev/data"), kind, Mode::empty(), makedev(60, 7)).unwrap();
            tree.link("proc/1/fd/9", "dev/data");
            assert_eq!(matches!(tree.check(), Err(Occupied::Held(_))), is_held, "{kind:?}");
        }
    }

    #[test]
    fn a_disk_with_any_user_is_refused() {
        let refused = |change: &dyn Fn(&Tree)| {
            let tree = Tree::with(SATA, "sda");
            change(&tree);
            tree.check().unwrap_err().to_string()
        };
        assert!(refused(&|tree| tree.write("sys/block/sda/ro", "1")).contains("read-only"));
        assert!(refused(&|tree| tree.write("sys/block/sda/sda1/partition", "1")).contains("partitions"));
        assert!(refused(&|tree| tree.write("sys/block/sda/holders/dm-3", "")).ends_with("dm-3"));
        assert!(refused(&|tree| tree.link("proc/1/fd/9", "dev/sda")).contains("process 1"));
        let below_loop = |tree: &Tree| {
            tree.write("sys/block/loop7/loop/backing_file", tree.path("dev/sda").to_str().unwrap());
        };
        assert!(refused(&below_loop).ends_with("loop7"));
        let mount = "90 29 0:5 /sda /var/lib/kubelet/x rw shared:2 - devtmpfs udev rw";
        assert!(refused(&|tree| tree.write("proc/1/mountinfo", mount)).ends_with("/var/lib/kubelet/x"));
    }
}
