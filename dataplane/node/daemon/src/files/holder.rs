//! Identity of this machine and of its device, for the mount lock.

use std::fs;
use std::os::unix::fs::{FileTypeExt, MetadataExt};
use std::path::Path;

use basalt_files::Holder;
use sha2::{Digest, Sha256};

/// Describes this process as the user of the named disk.
pub(super) fn of(disk: &str) -> Holder {
    let host = rustix::system::uname().nodename().to_string_lossy().into_owned();
    let read = |path| fs::read_to_string(path).ok().filter(|text| !text.trim().is_empty());
    // Machines from one image may share their id, so the name counts too.
    let machine = read("/etc/machine-id").map(|id| format!("{id} {host}"));
    let device = match fs::metadata(Path::new(disk)) {
        Ok(found) if found.file_type().is_block_device() => format!("device {}", found.rdev()),
        Ok(found) => format!("file {} {}", found.dev(), found.ino()),
        // A user-space disk has a name, and no path.
        Err(_) => disk.to_owned(),
    };
    let boot = read("/proc/sys/kernel/random/boot_id");
    Holder { host, machine: id(machine), boot: id(boot), device: id(Some(device)) }
}

fn id(text: Option<String>) -> [u8; 16] {
    text.map(Sha256::digest).map_or([0; 16], |digest| std::array::from_fn(|index| digest[index]))
}
