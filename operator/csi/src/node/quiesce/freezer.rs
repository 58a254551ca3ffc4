//! Freezes that end without the process that began them.
//!
//! Each freeze has a marker file, which its owner keeps locked. A watchdog in another container thaws the
//! device of a marker that is unlocked or overdue. The owner creates its marker before it checks for the
//! watchdog, and the watchdog resigns before its last sweep, so no freeze goes unwatched.
//! A process keeps its locks until its last thread has left the kernel, so no sweep overtakes a freeze.

use std::collections::BTreeMap;
use std::fs::{self, File, TryLockError};
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use rustix::fs::{Mode, OFlags};
use rustix::io::Errno;
use tokio::task::JoinHandle;
use tokio::time::sleep;
use tonic::Status;

use super::ioctls;
use crate::node::system::{cannot, if_present, names_in, on_thread, remove_file, warn};
use crate::node::{Result, mounts};

/// Interval between sweeps of the markers.
const SWEEP_INTERVAL: Duration = Duration::from_millis(500);
/// Pause after a failed thaw.
const RETRY_PAUSE: Duration = Duration::from_secs(5);

/// Markers of a node's freezes, in its state folder.
pub struct Freezer {
    markers: PathBuf,
    /// File that the watchdog keeps locked.
    watchdog: PathBuf,
}

impl Freezer {
    /// Opens the markers in a state folder.
    ///
    /// # Errors
    /// Their folder cannot be created.
    pub fn open(state: &Path) -> io::Result<Self> {
        let markers = state.join("frozen");
        fs::create_dir_all(&markers)?;
        Ok(Self { markers, watchdog: state.join("watchdog") })
    }

    /// Acts as the watchdog until `stop` has resolved and no freeze is left.
    ///
    /// # Errors
    /// The watchdog's file cannot be locked.
    pub async fn watch(&self, stop: impl Future<Output = ()>) -> io::Result<()> {
        let presence = File::create(&self.watchdog)?;
        presence.lock()?;
        tokio::select! {
            () = self.sweep(false) => (),
            () = stop => (),
        }
        presence.unlock()?;
        self.sweep(true).await;
        Ok(())
    }

    /// Thaws abandoned and overdue freezes, each on a thread, because a thaw waits for its volume's target.
    /// With `is_last`, all count as overdue, and it returns once none is left.
    pub(in crate::node) async fn sweep(&self, is_last: bool) {
        let mut tasks = BTreeMap::<PathBuf, JoinHandle<()>>::new();
        loop {
            tasks.retain(|_, task| !task.is_finished());
            let names = warn("listing the freezes", names_in(&self.markers)).unwrap_or_default();
            for marker in names.iter().filter_map(|name| Marker::parse(&self.markers, name)) {
                tasks.entry(marker.path.clone()).or_insert_with(|| {
                    tokio::spawn(async move {
                        if warn("a thaw", on_thread(async move { marker.enforce(is_last) }).await).is_none() {
                            sleep(RETRY_PAUSE).await;
                        }
                    })
                });
            }
            if is_last && tasks.is_empty() {
                return;
            }
            sleep(SWEEP_INTERVAL).await;
        }
    }

    /// Freezes a file system for at most `limit`.
    pub(super) fn freeze(&self, root: Root, limit: Duration) -> Result<Frozen> {
        let marker = self.markers.join(format!("{}-{}", root.device, uptime_ms()? + limit.as_millis()));
        let create = || {
            let draft = self.markers.join(root.device.to_string());
            let lock = File::create(&draft)?;
            lock.try_lock()?;
            fs::rename(draft, &marker).map(|()| lock)
        };
        let lock = create().map_err(cannot("create", &marker))?;
        let presence = File::open(&self.watchdog).map(|file| file.try_lock_shared());
        let refusal = if matches!(presence, Ok(Err(TryLockError::WouldBlock))) {
            match ioctls::freeze(&root.folder) {
                Ok(()) => return Ok(Frozen { root, marker, _lock: lock }),
                Err(Errno::BUSY) => Status::failed_precondition("another program has frozen it"),
                Err(error) => cannot("freeze", &root.point)(error),
            }
        } else {
            Status::failed_precondition("the container basalt-thaw of its csi-node pod does not run")
        };
        remove_file(&marker)?;
        Err(refusal)
    }
}

/// A frozen file system. If it is dropped, the next sweep thaws it.
#[derive(Debug)]
pub(super) struct Frozen {
    root: Root,
    marker: PathBuf,
    _lock: File,
}

impl Frozen {
    /// Ends the freeze. Returns false if it had ended already.
    pub(super) fn thaw(self) -> Result<bool> {
        let was_frozen = self.root.thaw()?;
        remove_file(&self.marker).map(|()| was_frozen)
    }
}

/// Open folder that is proven to be in the file system on a device.
#[derive(Debug)]
pub(super) struct Root {
    folder: File,
    point: PathBuf,
    device: u64,
}

impl Root {
    /// Opens any mount of a device; `None` if there is none.
    pub(super) fn of(device: u64) -> Result<Option<Self>> {
        let mut found = Ok(None);
        for mount in mounts::all()?.into_iter().filter(|mount| mount.number == device) {
            found = Self::open(mount.point, device).map(Some);
            if found.is_ok() {
                break;
            }
        }
        found
    }

    fn open(point: PathBuf, device: u64) -> Result<Self> {
        let flags = OFlags::RDONLY | OFlags::DIRECTORY | OFlags::CLOEXEC;
        let folder =
            File::from(rustix::fs::open(&point, flags, Mode::empty()).map_err(cannot("open", &point))?);
        if folder.metadata().map_err(cannot("examine", &point))?.dev() != device {
            return Err(Status::failed_precondition(format!("another mount hides {}", point.display())));
        }
        Ok(Self { folder, point, device })
    }

    pub(super) fn sync(&self) -> Result<()> {
        rustix::fs::syncfs(&self.folder).map_err(cannot("sync", &self.point))
    }

    /// Thaws the file system. Returns false if it was not frozen.
    fn thaw(&self) -> Result<bool> {
        match ioctls::thaw(&self.folder) {
            Err(Errno::INVAL) => Ok(false),
            other => other.map(|()| true).map_err(cannot("thaw", &self.point)),
        }
    }
}

/// Marker as a sweep finds it.
struct Marker {
    path: PathBuf,
    device: u64,
    deadline_ms: u128,
}

impl Marker {
    fn parse(folder: &Path, name: &str) -> Option<Self> {
        let (device, deadline) = name.split_once('-')?;
        Some(Self {
            path: folder.join(name),
            device: device.parse().ok()?,
            deadline_ms: deadline.parse().ok()?,
        })
    }

    fn enforce(&self, is_overdue: bool) -> Result<()> {
        let Some(file) = if_present(File::open(&self.path)).map_err(cannot("open", &self.path))? else {
            return Ok(());
        };
        // An owner that ends in order removes its marker before it unlocks it.
        let is_abandoned = file.try_lock_shared().is_ok() && self.path.exists();
        if (is_abandoned || is_overdue || uptime_ms()? >= self.deadline_ms)
            && let Some(root) = Root::of(self.device)?
            && root.thaw()?
        {
            tracing::warn!(mount = %root.point.display(), is_abandoned, "ended a freeze");
        }
        if is_abandoned { remove_file(&self.path) } else { Ok(()) }
    }
}

/// Reads a monotonic clock that all containers of the machine share.
fn uptime_ms() -> Result<u128> {
    let path = Path::new("/proc/uptime");
    let text = fs::read_to_string(path).map_err(cannot("read", path))?;
    let uptime = text.split(' ').next().and_then(|it| Duration::try_from_secs_f64(it.parse().ok()?).ok());
    uptime.map(|it| it.as_millis()).ok_or_else(|| Status::internal(format!("the uptime is {text:?}")))
}

#[cfg(test)]
mod tests;
