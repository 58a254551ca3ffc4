//! Mounts that have failed for good, and their report in an annotation of the `Volume`.
//!
//! Kubelet asks for a volume's condition too, but drops the answer unless the alpha feature `CSIVolumeHealth`
//! is on (kubernetes 1.34, `pkg/kubelet/server/stats/volume_stat_calculator.go`). So the node checks the
//! mounts of its pods itself. The operator turns the report into a condition, and may restart the pods.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use basalt_crds::mounts::{Cause, Report};
use rustix::io::Errno;
use tokio::task::JoinHandle;
use tokio::time::sleep;
use tracing::Instrument;
use uuid::Uuid;

use super::connection::{self, Health};
use super::mounts::{self, Mount, Options};
use super::publications::Points;
use super::records::Record;
use super::system::{on_thread, warn};
use super::{Node, Result};

/// Interval between checks of the mounts.
const CHECK_INTERVAL: Duration = Duration::from_secs(5);

/// Returns the failure of a mount of a volume whose connection has this health. `is_writable` says
/// whether the mount was made for writing.
pub(super) fn of(health: &Health, mount: &Mount, is_writable: bool) -> Option<Cause> {
    if !device_number(health).is_some_and(|number| mount.is_of(number)) {
        return Some(Cause::DeviceLost);
    }
    // The probe may read a block, and would wait for the target.
    let has_stopped = (mount.refuses_writes && is_writable)
        || (matches!(health, Health::Connected(_)) && is_shut_down(&mount.point));
    has_stopped.then_some(Cause::FileSystemStopped)
}

/// Returns true if the file system that is staged on a volume's present device has stopped.
pub(super) async fn has_stopped(node: &Node, record: &Record, options: &Options) -> Result<bool> {
    let Some(staged) = mounts::at(&record.staging)? else { return Ok(false) };
    let health = connection::health(node, record).await?;
    let is_writable = !record.read_only && !options.is_read_only();
    Ok(of(&health, &staged, is_writable) == Some(Cause::FileSystemStopped))
}

/// Returns a path at which a pod has the file system that is staged for a volume.
pub(super) fn user_of(record: &Record) -> Result<Option<PathBuf>> {
    let Some(staged) = mounts::at(&record.staging)? else { return Ok(None) };
    let mut table = mounts::all()?.into_iter();
    Ok(table.find(|it| it.number == staged.number && is_for_a_pod(record, it)).map(|it| it.point))
}

/// Checks the mounts of all volumes, and keeps their reports up to date. Each volume has a task of its own,
/// so a check that hangs holds no other back.
pub(super) async fn monitor(node: &Arc<Node>) {
    // A task returns true if its volume is known to have no report.
    let mut tasks = BTreeMap::<String, JoinHandle<bool>>::new();
    loop {
        sleep(CHECK_INTERVAL).await;
        let shared = node.clone();
        let read = on_thread(async move { Ok((publications(&shared)?, mounts::all()?)) });
        let Some((mut points, table)) = warn("listing the mounts", read.await) else { continue };
        let table = Arc::new(table);
        for name in BTreeSet::from_iter(points.keys().chain(tasks.keys()).cloned()) {
            if tasks.get(&name).is_some_and(|task| !task.is_finished()) {
                continue;
            }
            let is_clear = match tasks.remove(&name) {
                Some(task) => task.await.unwrap_or(false),
                None => false,
            };
            let Some(points) = points.remove(&name).or_else(|| (!is_clear).then(Points::new)) else {
                continue;
            };
            let span = tracing::info_span!("mounts", volume = name);
            let work = on_thread(check(node.clone(), name.clone(), points, table.clone(), is_clear));
            let work = async { warn("checking the mounts", work.await).unwrap_or(false) };
            tasks.insert(name, tokio::spawn(work.instrument(span)));
        }
    }
}

/// Returns the volumes that are staged or published, each with the mount points of its pods.
fn publications(node: &Node) -> Result<BTreeMap<String, Points>> {
    let mut all = node.publications.all()?;
    for record in node.records.all() {
        all.entry(record.volume).or_default();
    }
    Ok(all)
}

/// Checks the mounts of one volume. Returns true if the volume has no report. `table` was read after
/// `points`, and `is_clear` is the last result.
async fn check(
    node: Arc<Node>,
    name: String,
    points: Points,
    table: Arc<Vec<Mount>>,
    is_clear: bool,
) -> Result<bool> {
    for point in points.keys().filter(|point| table.iter().all(|mount| mount.point != **point)) {
        node.publications.remove(point)?;
    }
    let record = node.records.get(&name)?;
    let health = match &record {
        Some(record) => connection::health(&node, record).await?,
        None => Health::Lost,
    };
    if let Some((record, number)) = record.as_ref().zip(device_number(&health)) {
        // A mount lacks its note if the call crashed after the bind, or if an older driver made it.
        let unnoted = table.iter().filter(|mount| !points.contains_key(&mount.point));
        for mount in unnoted.filter(|mount| is_published(record, number, mount)) {
            node.publications.add(&name, mount)?;
        }
    }
    // The table is older than the health, so a volume that was unstaged in between looks lost in it.
    let wanted = match report(&health, &points, &table) {
        Some(_) => report(&health, &points, &mounts::all()?),
        None if is_clear => return Ok(true),
        None => None,
    };
    let Some(volume) = node.apiserver.volume(&name).await? else { return Ok(wanted.is_none()) };
    if Report::of(&volume, &node.name) != wanted {
        node.apiserver.report_mounts(&volume, wanted.as_ref()).await?;
        match &wanted {
            Some(report) => tracing::warn!(pods = ?report.pods, "{}", report.cause.as_str()),
            None => tracing::info!("no failed mount is left"),
        }
    }
    Ok(wanted.is_none())
}

/// Returns the report on the mounts at `points`; `None` if none has failed.
fn report(health: &Health, points: &Points, table: &[Mount]) -> Option<Report> {
    let judge = |(point, is_writable): (&PathBuf, &bool)| {
        let mount = table.iter().rfind(|mount| mount.point == *point)?;
        Some((mount, of(health, mount, *is_writable)))
    };
    let judged: Vec<_> = points.iter().filter_map(judge).collect();
    let cause = judged.iter().filter_map(|(_, cause)| *cause).min()?;
    // A reader's mount may look sound, but keeps the stopped file system from being mounted anew.
    let has_failed = |number| judged.iter().any(|(mount, cause)| cause.is_some() && mount.number == number);
    let failed = judged.iter().filter(|(mount, cause)| {
        cause.is_some() || (!mount.file_system.ends_with("tmpfs") && has_failed(mount.number))
    });
    Some(Report::new(cause, failed.flat_map(|(mount, _)| pods_of(&mount.point)).collect()))
}

/// Returns the UUIDs in a path. Kubelet has the pod's UID in each target path (kubernetes 1.34,
/// `getTargetPath` and `getPublishPath` in `pkg/volume/csi`).
fn pods_of(point: &Path) -> Vec<String> {
    let parts = point.iter().filter_map(|part| part.to_str());
    parts.filter(|part| Uuid::try_parse(part).is_ok()).map(str::to_owned).collect()
}

/// Returns true for a mount of this device at a pod's target path. Kubelet makes the mounts of a `subPath`
/// itself, with flags of its own.
fn is_published(record: &Record, device: u64, mount: &Mount) -> bool {
    (mount.number == device || record.raw_block)
        && is_for_a_pod(record, mount)
        && !pods_of(&mount.point).is_empty()
        && mount.point.iter().all(|part| part != "volume-subpaths")
        && mount.is_of(device)
}

/// Returns false for the staged mount, under any of the paths at which the driver sees it.
fn is_for_a_pod(record: &Record, mount: &Mount) -> bool {
    mount.point.file_name() != record.staging.file_name()
}

fn device_number(health: &Health) -> Option<u64> {
    let (Health::Connected(device) | Health::Reconnecting(device)) = health else { return None };
    Some(fs::metadata(device).ok()?.rdev())
}

/// Returns true if the file system at a path has shut down. The mount table does not show that for XFS. Nor
/// does it for the ext4 of Linux 6.12, which shuts down on an error and stays `rw` (`ext4_handle_error` in
/// `fs/ext4/super.c`). Both then fail the read of any attribute (`ext4_xattr_get`, `xfs_attr_get`).
fn is_shut_down(point: &Path) -> bool {
    rustix::fs::getxattr(point, "user.basalt", &mut [0_u8; 0]) == Err(Errno::IO)
}

#[cfg(test)]
mod tests {
    use super::*;

    const PODS: [&str; 3] = [
        "00000000-0000-4000-8000-000000000001",
        "00000000-0000-4000-8000-000000000002",
        "00000000-0000-4000-8000-000000000003",
    ];

    /// Returns the cause and the pods in the report on mounts with these device numbers, flags and options.
    /// The volume's device is 1:3.
    fn reported(health: &Health, mounts: &[(&str, &str, &str)]) -> Option<(Cause, Vec<usize>)> {
        let line = |(pod, (number, flags, options)): (&&str, &(&str, &str, &str))| {
            let point = format!("/k/pods/{pod}/volumes/kubernetes.io~csi/pvc-{}/mount", PODS[2]);
            Mount::parse(&format!("1 1 {number} / {point} {flags} - ext4 /dev/x {options}")).unwrap()
        };
        let table: Vec<_> = PODS.iter().zip(mounts).map(line).collect();
        let points = table.iter().map(|mount| (mount.point.clone(), !mount.read_only));
        let points = points.chain([("/gone".into(), true)]).collect();
        let report = report(health, &points, &table)?;
        assert!(!report.pods.contains(PODS[2]), "the name of the PersistentVolume is no pod");
        Some((report.cause, (0..PODS.len()).filter(|index| report.pods.contains(PODS[*index])).collect()))
    }

    #[test]
    fn a_mount_that_waits_or_is_read_only_on_request_has_not_failed() {
        for health in [Health::Connected, Health::Reconnecting].map(|state| state("/dev/null".into())) {
            assert_eq!(
                reported(&health, &[("1:3", "rw", "rw,errors=remount-ro"), ("1:3", "ro", "rw")]),
                None
            );
            assert_eq!(reported(&health, &[("1:3", "ro", "ro")]), None);
        }
        assert_eq!(reported(&Health::Lost, &[]), None);
    }

    #[test]
    fn a_stopped_file_system_is_reported_with_its_readers() {
        let health = Health::Connected("/dev/null".into());
        for options in ["ro", "rw,emergency_ro", "rw,shutdown"] {
            let found = reported(&health, &[("1:3", "rw", options), ("1:3", "ro", options)]);
            assert_eq!(found, Some((Cause::FileSystemStopped, vec![0, 1])), "{options}");
        }
    }

    #[test]
    fn only_the_pods_of_a_lost_device_are_reported() {
        let mounts = [("7:9", "rw", "rw"), ("1:3", "rw", "rw")];
        let health = Health::Connected("/dev/null".into());
        assert_eq!(reported(&health, &mounts), Some((Cause::DeviceLost, vec![0])));
        assert_eq!(reported(&Health::Lost, &mounts), Some((Cause::DeviceLost, vec![0, 1])));
    }
}
