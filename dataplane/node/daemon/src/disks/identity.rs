//! Identity of a disk or file that does not depend on its path.

use std::io;
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;
use std::time::UNIX_EPOCH;

use rustix::fs::{major, minor};

use super::vacant::attribute;

/// Attributes that name a disk, for NVMe, SCSI, virtio, device-mapper, RAID and loop devices (Linux,
/// drivers/nvme/host/sysfs.c, scsi/scsi_sysfs.c, block/virtio_blk.c, md/dm-sysfs.c, md/md.c, block/loop.c).
const NAMES: [&str; 6] = ["wwid", "device/wwid", "serial", "dm/uuid", "md/uuid", "loop/backing_file"];

/// Returns the identity; `None` for a disk that has none. It is stored, so its form must stay.
pub(crate) fn of(path: &Path) -> io::Result<Option<String>> {
    let found = path.metadata()?;
    if !found.is_file() {
        return Ok(of_device(
            format!("/sys/dev/block/{}:{}", major(found.rdev()), minor(found.rdev())).as_ref(),
        ));
    }
    // The number of the file system changes between boots, and not every one keeps times of birth.
    Ok(Some(match found.created().ok().and_then(|born| born.duration_since(UNIX_EPOCH).ok()) {
        Some(born) => format!("file {} {}", found.ino(), born.as_nanos()),
        None => format!("file {} {}", found.ino(), path.canonicalize()?.display()),
    }))
}

/// True if two different disks or files have one identity, as a file has with its copy in a snapshot.
pub(crate) fn is_shared(one: &Path, other: &Path) -> bool {
    let look = |path: &Path| {
        let found = path.metadata().ok()?;
        Some((of(path).ok()?, if found.is_file() { found.dev() } else { found.rdev() }))
    };
    look(one).zip(look(other)).is_some_and(|(one, other)| one.0 == other.0 && one.1 != other.1)
}

fn of_device(folder: &Path) -> Option<String> {
    // Only a partition has a start. Its folder lies in that of its disk.
    let start = attribute(&folder.join("start"));
    let disk = folder.join(if start.is_empty() { "." } else { ".." });
    let name = NAMES.iter().map(|name| attribute(&disk.join(name))).find(|name| !name.is_empty())?;
    // Some models have one WWID for all their disks (`NVME_QUIRK_BOGUS_NID`).
    let [serial, offset] = ["device/serial", "loop/offset"].map(|name| attribute(&disk.join(name)));
    Some(format!("disk {name}|{serial}|{offset}|{start}"))
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    #[test]
    fn partitions_differ_and_a_disk_without_a_name_has_no_identity() {
        let disk = tempfile::tempdir().unwrap();
        let partition = disk.path().join("vda1");
        fs::create_dir(&partition).unwrap();
        fs::write(partition.join("start"), "2048\n").unwrap();
        assert_eq!(of_device(&partition), None);
        fs::write(disk.path().join("serial"), "S1").unwrap();
        assert_eq!(
            [of_device(disk.path()).unwrap(), of_device(&partition).unwrap()],
            ["disk S1|||", "disk S1|||2048"]
        );
    }
}
