//! Waits for disks and locks that the previous process may still hold. A process that is stopped finishes its
//! I/O first. The disks of a killed one are free once the kernel has torn down its rings, which takes some
//! milliseconds, or as long as a disk hangs. Linux 6.1 also holds a disk for a second after a ring has
//! unregistered it, even if the process has ended (`io_rsrc_node_ref_zero` in `io_uring/rsrc.c`).

use std::fs::{File, TryLockError};
use std::path::Path;
use std::time::Duration;

use backon::{BackoffBuilder, ConstantBuilder};
use basalt_desired::{Problem, Reason};
use basalt_device_uring::{UringDevice, UringError, UringOptions};
use basalt_reactor::{DiskError, Handle};

/// Time for which a command waits for a claim.
const TIMEOUT: Duration = Duration::from_secs(5);
/// Time for which the agent waits. It outlasts the kernel's delay, and the agent retries later.
const AGENT_TIMEOUT: Duration = Duration::from_secs(2);
/// Delay between two attempts.
const INTERVAL: Duration = Duration::from_millis(10);

/// Opens a disk and waits for its claim on this thread: for set-up, while nothing is served.
pub(crate) fn open(handle: &Handle, path: &Path, options: &UringOptions) -> Result<UringDevice, UringError> {
    retry_while_claimed(|| UringDevice::open(handle, path, options), is_claimed)
}

/// Opens or releases an NVMe disk, and waits for its IOMMU group on this thread.
pub(crate) fn nvme<T>(open: impl FnMut() -> Result<T, Problem>) -> anyhow::Result<T> {
    retry_while_claimed(open, |opened| matches!(opened, Err(Problem { reason: Reason::DiskInUse, .. })))
        .map_err(refusal)
}

/// Locks the file that keeps a second daemon out of a folder, and waits for it on this thread.
pub(crate) fn lock(file: &File) -> Result<(), TryLockError> {
    retry_while_claimed(|| file.try_lock(), |locked| matches!(locked, Err(TryLockError::WouldBlock)))
}

fn retry_while_claimed<T>(mut attempt: impl FnMut() -> T, is_claimed: impl Fn(&T) -> bool) -> T {
    let retries = usize::try_from(TIMEOUT.as_millis() / INTERVAL.as_millis()).unwrap_or(usize::MAX);
    let mut delays = ConstantBuilder::new().with_delay(INTERVAL).with_max_times(retries).build();
    loop {
        let result = attempt();
        match delays.next() {
            Some(delay) if is_claimed(&result) => std::thread::sleep(delay),
            _ => return result,
        }
    }
}

/// Opens a disk and waits for its claim without blocking the reactor.
pub(crate) async fn open_later(
    handle: &Handle,
    path: &Path,
    options: &UringOptions,
) -> Result<UringDevice, UringError> {
    let deadline = handle.now() + AGENT_TIMEOUT;
    loop {
        let opened = UringDevice::open(handle, path, options);
        if handle.now() >= deadline || !is_claimed(&opened) {
            return opened;
        }
        handle.sleep(INTERVAL).await;
    }
}

fn is_claimed(opened: &Result<UringDevice, UringError>) -> bool {
    matches!(opened, Err(UringError::Disk { source: DiskError::InUse, .. }))
}

/// Error of a command.
pub(crate) fn refusal(problem: Problem) -> anyhow::Error {
    Refused(problem).into()
}

/// Returns true if a command has failed because something else has its disk.
pub(crate) fn is_in_use(error: &anyhow::Error) -> bool {
    matches!(error.downcast_ref::<UringError>(), Some(UringError::Disk { source: DiskError::InUse, .. }))
        || error.downcast_ref::<Refused>().is_some_and(|refused| refused.0.reason == Reason::DiskInUse)
}

#[derive(Debug, thiserror::Error)]
#[error("{}", .0.message)]
struct Refused(Problem);
