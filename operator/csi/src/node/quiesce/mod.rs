//! The node's side of a session that quiesces a volume for a snapshot (docs/internals/quiescing.md).
//!
//! A session lives in one task's memory and always begins with `Sync`. So a request that an operator has
//! left behind freezes nothing after a restart.

pub(super) mod clients;
pub(super) mod freezer;
mod ioctls;

use std::sync::Arc;
use std::time::Duration;

use basalt_crds::quiesce::{Report, Request, State, Step};
use tokio::sync::watch;
use tokio::time::{sleep, timeout};
use tonic::Status;

use self::freezer::{Frozen, Root};
use super::connection::{self, Device};
use super::records::Record;
use super::system::{on_thread, warn};
use super::{Node, Result};

/// Longest freeze. Then the file system is thawed, with or without its snapshot.
const FREEZE_TIME_MAX: Duration = Duration::from_secs(30);
/// Attempts to write a report, a second apart. After the last, the session ends.
const REPORT_ATTEMPTS_MAX: usize = 3;

type Requests = watch::Receiver<Option<Request>>;

/// Answers the requests for one volume until their sender is dropped.
pub(super) async fn maintain(node: Arc<Node>, name: String, mut requests: Requests) {
    let mut last = None;
    loop {
        let is_new = |now: &Option<Request>| now.as_ref().is_some_and(|it| Some(&it.id) != last.as_ref());
        let Ok(Some(request)) = requests.wait_for(is_new).await.map(|now| now.clone()) else { return };
        if let Some(record) = warn("reading a record", node.records.get(&name)).flatten() {
            let session = Session { node: &node, record, id: &request.id };
            if let Err(error) = session.run(request.step, &mut requests).await {
                tracing::warn!(reason = error.message(), "quiescing {name} has failed");
                let failed = State::Failed { message: error.message().to_owned() };
                warn("reporting that", session.report(failed).await);
            }
        }
        last = Some(request.id);
    }
}

struct Session<'a> {
    node: &'a Arc<Node>,
    record: Record,
    id: &'a str,
}

impl Session<'_> {
    async fn run(&self, first: Step, requests: &mut Requests) -> Result<()> {
        if first != Step::Sync {
            return Err(Status::aborted("the node service has restarted, or missed the request"));
        }
        self.report(State::Syncing).await?;
        self.report(on_thread(sync(self.node.clone(), self.record.clone())).await?).await?;
        if self.step_after(Step::Sync, requests).await != Some(Step::Freeze) {
            return Ok(());
        }
        // After an unmount, no path would be left to thaw the file system by.
        let lock = self.node.mount_locks.lock(&self.record.volume).await?;
        if *requests.borrow() != Some(Request::new(self.id, Step::Freeze)) {
            return Ok(());
        }
        let frozen = on_thread(freeze(self.node.clone(), self.record.clone())).await?;
        let next = timeout(FREEZE_TIME_MAX, async {
            self.report(State::Frozen).await?;
            Ok::<_, Status>(self.step_after(Step::Freeze, requests).await)
        })
        .await;
        let was_frozen = on_thread(async move { frozen.thaw() }).await?;
        drop(lock);
        match next {
            Ok(Ok(Some(Step::Thaw))) if was_frozen => self.report(State::Thawed).await,
            Ok(Ok(None)) => Ok(()),
            Ok(Err(error)) => Err(error),
            _ => Err(Status::aborted("the freeze has expired, or another program has ended it")),
        }
    }

    /// Waits for the next step; `None` if the session is withdrawn or replaced.
    async fn step_after(&self, step: Step, requests: &mut Requests) -> Option<Step> {
        let present = Some(Request::new(self.id, step));
        let next = requests.wait_for(|now| *now != present).await.ok()?;
        next.as_ref().filter(|next| next.id == self.id).map(|next| next.step)
    }

    async fn report(&self, state: State) -> Result<()> {
        let host = self.record.host_id.to_string();
        send(self.node, &self.record.volume, &host, Report::new(self.id, state)).await
    }
}

async fn send(node: &Node, volume: &str, host: &str, report: Report) -> Result<()> {
    let write = || node.apiserver.report_quiesce(volume, host, &report);
    for _ in 1..REPORT_ATTEMPTS_MAX {
        if write().await.is_ok() {
            return Ok(());
        }
        sleep(Duration::from_secs(1)).await;
    }
    write().await
}

/// Writes the cache back. It takes no lock, because a long sync must not hold up the start of a pod.
async fn sync(node: Arc<Node>, record: Record) -> Result<State> {
    if record.read_only {
        return Ok(State::Unmounted);
    }
    let device = device(&node, &record).await?;
    if record.raw_block {
        return device.flush().map(|()| State::Synced);
    }
    Root::of(device.number)?.map_or(Ok(State::Unmounted), |root| root.sync().map(|()| State::Synced))
}

/// Freezes the file system. The caller holds the mount lock.
async fn freeze(node: Arc<Node>, record: Record) -> Result<Frozen> {
    if record.raw_block {
        return Err(Status::failed_precondition("a raw block device can be frozen only by its user"));
    }
    let device = device(&node, &record).await?;
    let root = Root::of(device.number)?.ok_or_else(|| Status::aborted("it was unmounted meanwhile"))?;
    let frozen = node.freezer.freeze(root, FREEZE_TIME_MAX)?;
    node.records.step_done(&record.volume, "frozen");
    Ok(frozen)
}

async fn device(node: &Node, record: &Record) -> Result<Device> {
    let device = connection::device(node, record).await?;
    device.ok_or_else(|| Status::unavailable("the node is not connected to the volume"))
}
