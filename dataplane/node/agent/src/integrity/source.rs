//! Steps of a pass over a volume: through its mirror, or on the local copy.

use std::ops::Range;
use std::rc::Rc;
use std::time::Duration;

use basalt_bdev::BlockDevice;
use basalt_device_nvmf::{RemoteReplica, dial};
use basalt_ids::VolumeId;
use basalt_mirror::{Scrubber, Slot};
use basalt_replica::LocalScrub;
use basalt_replica_wire::{CallError, Link, SCRUB_BYTES_MAX, Scrubbed, Session, Suspects};

use super::LocalCopy;
use crate::replication::ReplicaSpec;

/// Timeout of a step, so that a hung disk does not keep a slot from the other pools.
const STEP_MAX: Duration = Duration::from_secs(30);
/// Pause after a step on disks that others use, in lengths of that step.
const BUSY_FACTOR: u32 = 8;
/// Longest step that counts for a pause.
const PAUSE_BASE_MAX: Duration = Duration::from_millis(100);
/// Failed attempts after which a pass goes on without the holders that do not answer.
pub(super) const ATTEMPTS_WITH_ALL: u32 = 3;

/// Blocks that a pass visits.
#[derive(Clone, Copy)]
pub(super) enum Blocks {
    /// All data, except what a snapshot shares with this other copy on the node.
    Mapped(Option<VolumeId>),
    Suspect,
}

/// Position and findings of a pass.
#[derive(Clone, Copy, Default)]
pub(super) struct Pass {
    pub(super) position: u64,
    pub(super) total: Scrubbed,
}

/// Access to a volume for one time slice of a pass.
pub(super) struct Source<'a> {
    copy: &'a LocalCopy,
    steps: Steps<'a>,
    /// Failed attempts before this one.
    failures: u32,
    /// Other holders of a snapshot. They are dialled only once there is something to compare.
    undialled: Vec<RemoteReplica>,
    links: Vec<Rc<dyn Link>>,
}

enum Steps<'a> {
    Mirror(&'a Scrubber),
    Local(Box<LocalScrub>),
}

impl<'a> Source<'a> {
    pub(super) fn new(
        copy: &'a LocalCopy,
        mirror: Option<&'a Scrubber>,
        failures: u32,
    ) -> Result<Self, CallError> {
        let steps = match mirror {
            Some(mirror) => Steps::Mirror(mirror),
            None => local_steps(copy, Vec::new(), failures)?,
        };
        let mut undialled = Vec::new();
        if let Some(spec) = ReplicaSpec::of(&copy.spec.borrow()).filter(|spec| spec.source().is_some()) {
            for holder in spec.in_sync().filter(|holder| holder.id != spec.local.id) {
                undialled.push(spec.remote(holder, &copy.shared.node.exports).ok_or(CallError::NotReady)?);
            }
        }
        Ok(Self { copy, steps, failures, undialled, links: Vec::new() })
    }

    /// Advances a pass for one time slice. Returns true at the end of the volume.
    pub(super) async fn walk(
        mut self,
        blocks: Blocks,
        pass: &mut Pass,
        slot: &Slot<'_>,
    ) -> Result<bool, CallError> {
        let (copy, size) = (self.copy, self.size());
        let handle = &copy.shared.node.handle;
        let (until, mut has_logged) = (handle.now() + copy.shared.settings.poll, false);
        let is_over = || handle.now() >= until || slot.is_preempted();
        while pass.position < size {
            let Suspects { ranges, next } = in_time(copy, self.list(blocks, pass.position)).await?;
            // The mirror has yet to learn of a resize.
            if next <= pass.position {
                return Err(CallError::NotReady);
            }
            for range in ranges {
                pass.position = pass.position.max(range.start);
                while pass.position < range.end.min(size) {
                    let offset = pass.position;
                    let end = (offset + 1).next_multiple_of(SCRUB_BYTES_MAX).min(range.end).min(size);
                    let found = self.step(offset..end).await?;
                    pass.total += found;
                    pass.position = end;
                    if found.repaired + found.conflicts > 0 && !std::mem::replace(&mut has_logged, true) {
                        tracing::warn!(volume = %copy.id, offset, end, ?found, "a scrub has found damage");
                    }
                    if is_over() {
                        return Ok(end == size);
                    }
                }
            }
            pass.position = pass.position.max(next);
            if is_over() {
                break;
            }
            handle.yield_now().await;
        }
        Ok(pass.position >= size)
    }

    fn size(&self) -> u64 {
        match (&self.steps, &self.copy.spec.borrow().replication) {
            (Steps::Mirror(_), Some(replication)) => replication.served_size,
            _ => self.copy.device.info().bytes(),
        }
    }

    async fn list(&self, blocks: Blocks, from: u64) -> Result<Suspects, CallError> {
        match (&self.steps, blocks) {
            (Steps::Mirror(mirror), Blocks::Mapped(_)) => mirror.mapped(from).await,
            (Steps::Mirror(mirror), Blocks::Suspect) => mirror.suspects(from).await,
            (Steps::Local(local), Blocks::Mapped(except)) => local.mapped(from, except).await,
            (Steps::Local(local), Blocks::Suspect) => local.suspects(from).await,
        }
    }

    /// Scrubs a range within the node's rate. A mirror yields to its hosts by itself. A local step is
    /// followed by a pause of its own length, and by a longer one if the pool's disks were in use meanwhile.
    /// Reads of other scrubs are no such use, or the holders of a snapshot would all yield to each other.
    pub(super) async fn step(&mut self, range: Range<u64>) -> Result<Scrubbed, CallError> {
        let copy = self.copy;
        let handle = &copy.shared.node.handle;
        if !self.undialled.is_empty() {
            self.dial_holders().await?;
        }
        copy.shared.limiter.pace(handle, range.end - range.start).await;
        let began = handle.precise_now();
        let found = match &self.steps {
            Steps::Mirror(mirror) => return in_time(copy, mirror.scrub(range)).await,
            Steps::Local(local) => in_time(copy, local.scrub(range)).await?,
        };
        let requests = || copy.shared.node.pools.requests(&copy.spec.borrow().pool);
        let ended = copy.device.verifier_reads_ended();
        let (before, now) = (requests(), handle.precise_now());
        let took = now.since(began).min(PAUSE_BASE_MAX);
        handle.sleep_until(now + took).await;
        // A disk counts a read before its verifier does, so all reads that overlap the pause are left out.
        if requests().saturating_sub(before) > copy.device.verifier_reads_begun() - ended {
            handle.sleep_until(now + took * BUSY_FACTOR).await;
        }
        Ok(found)
    }

    async fn dial_holders(&mut self) -> Result<(), CallError> {
        let (shared, epoch) = (&self.copy.shared, self.copy.spec.borrow().epoch);
        let handle = &shared.node.handle;
        for mut remote in std::mem::take(&mut self.undialled) {
            // A fabric may accept connections and still lose data, so every other attempt is by TCP.
            if self.failures % 2 == 1 {
                remote.faster.clear();
            }
            let session = Session { epoch, mirror: handle.random_u64(), number: 1 };
            match handle.timeout(shared.deadline, dial(handle, remote, session)).await {
                Some(Ok(link)) => self.links.push(link),
                _ if self.failures >= ATTEMPTS_WITH_ALL => {}
                Some(Err(error)) => return Err(error),
                None => return Err(timed_out()),
            }
        }
        self.steps = local_steps(self.copy, self.links.clone(), self.failures)?;
        Ok(())
    }
}

impl Drop for Source<'_> {
    fn drop(&mut self) {
        self.links.iter().for_each(|link| link.close());
    }
}

/// Gives a step up after [`STEP_MAX`].
pub(super) async fn in_time<T>(
    copy: &LocalCopy,
    step: impl Future<Output = Result<T, CallError>>,
) -> Result<T, CallError> {
    copy.shared.node.handle.timeout(STEP_MAX, step).await.ok_or_else(timed_out)?
}

fn local_steps(
    copy: &LocalCopy,
    holders: Vec<Rc<dyn Link>>,
    failures: u32,
) -> Result<Steps<'static>, CallError> {
    // A replica of a volume that is out of sync may still have a page, and only a mirror can ask it.
    let peers = ReplicaSpec::of(&copy.spec.borrow()).map_or(0, |spec| {
        let others = spec.replication.replicas.iter().filter(|peer| peer.id != spec.local.id);
        others.filter(|peer| peer.role.is_member() || spec.source().is_none()).count()
    });
    let has_absent_peers = holders.len() < peers;
    let local =
        LocalScrub::new(&copy.shared.node.handle, &copy.pool, copy.id, holders, copy.shared.deadline)?;
    Ok(Steps::Local(Box::new(
        local.with_absent_peers(has_absent_peers).with_optional_holders(failures >= ATTEMPTS_WITH_ALL),
    )))
}

fn timed_out() -> CallError {
    CallError::Unreachable("it did not answer in time".to_owned())
}
