//! Scan for blank disks, which people may name in a pool. It only reads, and claims no disk: a claim would
//! fail another program's open.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{self, Seek, SeekFrom};
use std::os::unix::fs::{FileExt, FileTypeExt};
use std::path::{Path, PathBuf};
use std::thread;
use std::time::Duration;

use basalt_bdev::BlockCount;
use basalt_desired::{BLANK_DISKS_MAX, VacantDisk};
use basalt_device_uring::KernelZones;
use basalt_lvol::PROBE_BYTES;
use basalt_zoned::ZoneState;
use rustix::fs::{Mode, OFlags};
use tokio::sync::watch;

use super::vacant::Survey;
use super::zoned::{self, SECTOR_BYTES};

/// Time between scans.
const INTERVAL: Duration = Duration::from_secs(60);
/// Entries of the folder that are examined; further ones are left out.
const ENTRIES_MAX: usize = 4096;
/// Start of the link that udev makes for a Basalt volume which is attached to this machine:
/// `nvme-<model>_<serial>` (systemd, `rules.d/60-persistent-storage.rules`). Such a disk is a user's, and a
/// read waits for as long as its target is away.
const OWN_VOLUME: &str = "nvme-Basalt";

/// Result of a scan.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct BlankDisks {
    /// Sizes in bytes, by path.
    pub(crate) sizes: BTreeMap<String, u64>,
    /// Blank disks that a rule may claim.
    pub(crate) vacant: BTreeMap<String, VacantDisk>,
}

/// Scans `directory`, if there is one, until the receiver is dropped. The scan has a thread of its own, as a
/// failing disk may never answer.
pub(crate) fn watch(directory: Option<PathBuf>) -> io::Result<watch::Receiver<BlankDisks>> {
    let (sender, receiver) = watch::channel(BlankDisks::default());
    let Some(directory) = directory else { return Ok(receiver) };
    thread::Builder::new().name("disk-scan".to_owned()).spawn(move || {
        while !sender.is_closed() {
            let found = scan(&directory).unwrap_or_else(|error| {
                // udev makes the folder with the first disk that has an id.
                if error.kind() != io::ErrorKind::NotFound {
                    tracing::warn!(directory = %directory.display(), %error, "cannot scan for blank disks: check --disk-dir");
                }
                BlankDisks::default()
            });
            if *sender.borrow() != found {
                sender.send_replace(found);
            }
            thread::sleep(INTERVAL);
        }
    })?;
    Ok(receiver)
}

/// Blank disks in `directory`, each under the first of its names. Partitions and disks that cannot be read
/// are left out.
fn scan(directory: &Path) -> io::Result<BlankDisks> {
    let mut names: BTreeMap<PathBuf, Vec<String>> = BTreeMap::new();
    for entry in fs::read_dir(directory)?.take(ENTRIES_MAX) {
        let entry = entry?;
        if let (Ok(disk), Ok(name)) = (entry.path().canonicalize(), entry.file_name().into_string()) {
            names.entry(disk).or_default().push(name);
        }
    }
    names.retain(|_, names| !names.iter().any(|name| is_partition(name) || name.starts_with(OWN_VOLUME)));
    let blank = names.into_iter().filter_map(|(disk, names)| {
        let path = directory.join(names.iter().min()?).into_os_string().into_string().ok();
        // The control plane would refuse the whole report for a path that it cannot show.
        let path = path.filter(|path| !path.contains(char::is_control))?;
        Some((path, size_if_blank(&disk).ok()??))
    });
    let sizes: BTreeMap<_, _> = blank.take(BLANK_DISKS_MAX).collect();
    let survey = std::cell::LazyCell::new(|| Survey::of(Path::new("/")));
    // A zoned disk costs memory in proportion to its size, so a person must name it.
    let ordinary = sizes.keys().filter(|path| zoned::limits_at(Path::new(path)).is_none());
    let vacant = ordinary.filter_map(|path| Some((path.clone(), survey.check(Path::new(path)).ok()?)));
    Ok(BlankDisks { vacant: vacant.collect(), sizes })
}

fn is_partition(name: &str) -> bool {
    name.rsplit_once("-part").is_some_and(|(_, number)| number.parse::<u32>().is_ok())
}

/// Size of a disk or file that a pool would take as blank: both of its ends are zero, and no zone is written.
///
/// The translation layer has the last word on a zoned disk. Its check reads every conventional zone, or the
/// whole map of a formatted disk, which is too much for each scan.
fn size_if_blank(path: &Path) -> io::Result<Option<u64>> {
    let kind = fs::metadata(path)?.file_type();
    if !kind.is_block_device() && !kind.is_file() {
        return Ok(None);
    }
    // Without O_NONBLOCK, opening an optical drive closes its tray (Linux,
    // Documentation/cdrom/cdrom-standard.rst).
    let flags = OFlags::RDONLY | OFlags::NONBLOCK | OFlags::CLOEXEC;
    let mut disk = File::from(rustix::fs::open(path, flags, Mode::empty())?);
    let size = disk.seek(SeekFrom::End(0))?;
    let mut probe = vec![0; PROBE_BYTES];
    let mut offsets = vec![0, size.saturating_sub(PROBE_BYTES as u64)];
    let zones = zoned::limits_at(path).map(|limits| KernelZones::open(path, limits, true)?.report());
    for zone in zones.transpose()?.unwrap_or_default() {
        let sectors = zone.start..zone.start + zone.length;
        match zoned::state_of(zone.condition, BlockCount(0)) {
            Ok(ZoneState::Conventional) => {}
            // Such a zone may read as anything, or not at all.
            Ok(ZoneState::Empty | ZoneState::Offline) => {
                offsets.retain(|offset| !sectors.contains(&(offset / SECTOR_BYTES)))
            }
            _ => return Ok(None),
        }
    }
    for offset in offsets {
        disk.read_exact_at(&mut probe, offset)?;
        if probe.iter().any(|byte| *byte != 0) {
            return Ok(None);
        }
    }
    Ok(Some(size))
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::symlink;

    use super::*;

    const SIZE: u64 = 8 << 20;

    #[tokio::test]
    async fn only_whole_disks_without_data_are_listed_and_each_once() {
        let root = tempfile::tempdir().unwrap();
        let by_id = root.path().join("by-id");
        fs::create_dir_all(by_id.join("folder")).unwrap();
        let disk = |names: &[&str]| {
            let path = root.path().join(names[0]);
            names.iter().for_each(|name| symlink(&path, by_id.join(name)).unwrap());
            let file = File::create(path).unwrap();
            file.set_len(SIZE).unwrap();
            file
        };
        disk(&["wwn-1", "ata-blank"]);
        disk(&["ata-start"]).write_all_at(&[1], 1080).unwrap();
        disk(&["ata-end"]).write_all_at(&[1], SIZE - 1).unwrap();
        disk(&["ata-start-part1"]);
        disk(&["ata-no-medium"]).set_len(0).unwrap();
        disk(&["ata-new\nline"]);
        disk(&["nvme-uuid.7", "nvme-Basalt_volume_BSLT7"]);
        symlink(root.path().join("gone"), by_id.join("ata-gone")).unwrap();

        let mut found = watch(Some(by_id.clone())).unwrap();
        tokio::time::timeout(INTERVAL, found.changed()).await.unwrap().unwrap();
        assert_eq!(found.borrow().sizes, [(by_id.join("ata-blank").display().to_string(), SIZE)].into());
        assert!(found.borrow().vacant.is_empty(), "no rule claims a file");
    }
}
