//! One trim of a file system, range by range, so that it holds up neither kubelet nor other volumes.
//!
//! The contract of FITRIM is in Linux's `ext4_trim_fs` and `xfs_ioc_trim`. Both refuse a range that starts
//! behind the file system's end, and shorten one that ends there. Both stop between extents at a fatal
//! signal, so the ioctl runs in a child, fstrim(8), which can be killed.

use std::fs::File;
use std::ops::ControlFlow::{self, Break, Continue};
use std::os::unix::fs::MetadataExt;
use std::pin::pin;
use std::process::Command;
use std::sync::Arc;
use std::time::{Duration, Instant};

use basalt_crds::trim::State;
use tokio::sync::MutexGuard;
use tonic::Status;

use super::{failed, skipped};
use crate::node::connection::{self, Device, Health};
use crate::node::system::{cannot, on_thread, output_unless};
use crate::node::{Node, Result, locks, mounts};

/// Range of one run of fstrim. The volume's lock is released between runs.
const RANGE_BYTES: u64 = 16 << 30;
/// Age at which a run is killed if a call waits for the volume's lock. Its range is repeated after that call.
const PREEMPTION_DELAY: Duration = Duration::from_secs(2);
/// Killed runs in one range. Then the trim fails.
const PREEMPTIONS_MAX: u32 = 8;
/// Longest time for which one range keeps the node's turn. Then other volumes go ahead: its target may be
/// gone, and a discard that waits for it cannot be cancelled.
const TURN_TIME_MAX: Duration = Duration::from_secs(60);

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct Progress {
    offset: u64,
    bytes: u64,
    preemptions: u32,
}

/// Trims a volume's file system, and logs the outcome.
pub(super) async fn trim(node: &Arc<Node>, name: &str, mut turn: MutexGuard<'_, ()>) -> State {
    let (turns, mut progress) = (MutexGuard::mutex(&turn), Progress::default());
    let state = loop {
        let range = on_thread(trim_range(node.clone(), name.to_owned(), progress));
        let (step, kept) = holding(turn, TURN_TIME_MAX, range).await;
        match step {
            Ok(Continue(next)) => progress = next,
            Ok(Break(state)) => break state,
            Err(error) => break failed(error.message()),
        }
        turn = match kept {
            Some(turn) => turn,
            None => turns.lock().await,
        };
    };
    match &state {
        State::Failed { message } => tracing::warn!(reason = message.as_str(), "trimming {name} has failed"),
        outcome => tracing::info!(volume = name, ?outcome, "trim done"),
    }
    state
}

/// Awaits `work`, and drops `guard` as soon as that takes longer than `limit`.
async fn holding<G, T>(guard: G, limit: Duration, work: impl Future<Output = T>) -> (T, Option<G>) {
    let mut work = pin!(work);
    if let Ok(done) = tokio::time::timeout(limit, &mut work).await {
        return (done, Some(guard));
    }
    drop(guard);
    (work.await, None)
}

async fn trim_range(
    node: Arc<Node>,
    name: String,
    progress: Progress,
) -> Result<ControlFlow<State, Progress>> {
    const NOT_MOUNTED: &str = "the volume is not mounted";
    let stop =
        |reason| Ok(Break(if progress == Progress::default() { skipped(reason) } else { failed(reason) }));
    let lock = node.mount_locks.lock(&name).await?;
    let Some(record) = node.records.get(&name)? else { return stop(NOT_MOUNTED) };
    if record.raw_block {
        return stop("the volume is a raw block device: only its user knows which blocks are free");
    }
    let Health::Connected(device) = connection::health(&node, &record).await? else {
        return Err(Status::unavailable("the node is not connected to the volume: check `kubectl get bv`"));
    };
    let device = Device::open(device)?.number;
    let point = match mounts::at(&record.staging)?.filter(|mount| mount.is_of(device)) {
        Some(mount) if mount.refuses_writes => return stop("the file system is read-only"),
        Some(mount) => mount.point,
        None => return stop(NOT_MOUNTED),
    };
    // The open folder pins the mount. After an unmount by hand, fstrim would trim the node's own disk.
    let root = File::open(&point).map_err(cannot("open", &point))?;
    if root.metadata().map_err(cannot("examine", &point))?.dev() != device {
        return stop(NOT_MOUNTED);
    }
    let space = rustix::fs::fstatvfs(&root).map_err(cannot("measure", &point))?;
    let offset = progress.offset + RANGE_BYTES;
    let is_last = offset >= space.f_blocks.saturating_mul(space.f_frsize);
    let mut command = Command::new("fstrim");
    command.arg("--verbose").arg(format!("--offset={}", progress.offset));
    // statvfs excludes metadata, so the last range is open-ended.
    command.args((!is_last).then(|| format!("--length={RANGE_BYTES}"))).arg(&point);
    let began = Instant::now();
    let is_preempted = || began.elapsed() >= PREEMPTION_DELAY && locks::is_contended(&lock);
    let Some(printed) = output_unless("fstrim", &mut command, is_preempted)? else {
        return Ok(match progress.preemptions + 1 {
            PREEMPTIONS_MAX => Break(failed("calls of kubelet interrupted the trim too often: ask again")),
            preemptions => Continue(Progress { preemptions, ..progress }),
        });
    };
    // XFS may count a free extent in full for each range that it overlaps (`xfs_trim_extents`).
    let free_bytes = space.f_bfree.saturating_mul(space.f_frsize);
    let bytes = progress.bytes.saturating_add(trimmed_bytes(&printed)?).min(free_bytes);
    Ok(if is_last {
        Break(State::Trimmed { bytes })
    } else {
        Continue(Progress { offset, bytes, preemptions: 0 })
    })
}

/// Parses `PATH: 1 MiB (1048576 bytes) trimmed` (util-linux, `fstrim_filesystem`).
fn trimmed_bytes(printed: &str) -> Result<u64> {
    let count = printed.rsplit_once(" bytes) trimmed").and_then(|(head, _)| head.rsplit_once('('));
    count
        .and_then(|(_, count)| count.parse().ok())
        .ok_or_else(|| Status::internal(format!("fstrim has printed no number of bytes: {printed:?}")))
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;
    use tokio::sync::Mutex;

    use super::*;

    #[test]
    fn the_count_is_read_behind_any_path() {
        assert_eq!(
            trimmed_bytes("/a (1 bytes) trimmed: 16 GiB (17179869184 bytes) trimmed\n").unwrap(),
            16 << 30
        );
        assert_eq!(trimmed_bytes("/a: 0 B (0 bytes) trimmed on /dev/loop0\n").unwrap(), 0);
        assert!(trimmed_bytes("").is_err());
    }

    #[tokio::test]
    async fn only_a_range_that_hangs_gives_up_the_turn() {
        let turns = Mutex::new(());
        let (is_held, kept) =
            holding(turns.lock().await, TURN_TIME_MAX, async { turns.try_lock().is_err() }).await;
        assert!(is_held);
        // This work ends only once another volume has had the turn.
        assert!(holding(kept.unwrap(), Duration::ZERO, turns.lock()).await.1.is_none());
    }

    #[tokio::test]
    async fn a_waiting_call_ends_a_program_that_would_run_for_ever() {
        let table = locks::Locks::default();
        let lock = table.lock("a").await.unwrap();
        let run = |script: &str| {
            output_unless("sh", Command::new("sh").args(["-c", script]), || locks::is_contended(&lock))
        };
        assert_eq!(run("echo done").unwrap().unwrap(), "done\n");
        assert!(run("echo why >&2; false").unwrap_err().message().contains("why"));
        let mut unstage = pin!(table.lock("a"));
        assert!(unstage.as_mut().now_or_never().is_none());
        assert_eq!(run("exec tail -f /dev/null").unwrap(), None);
    }
}
