//! Snapshots: the same point in the order of writes, captured on every in-sync replica.
//!
//! One task takes the snapshots that the desired state lists. It waits until the resync is done, no required
//! replica has failed, and no page awaits a witness. An attempt then has these steps:
//!
//! 1. Announce the snapshot to the replicas and flush, while hosts still write. That keeps the freeze short.
//! 2. Freeze: new writes wait, and reads go on.
//! 3. Drain the requests in flight, and flush again.
//! 4. Call every in-sync replica to take the snapshot.
//! 5. Thaw, and report the replicas that hold the snapshot.
//!
//! The replicas are equal and no write runs between steps 3 and 5, so all of them capture the same data. An
//! attempt fails if a replica fails, the in-sync set changes, or the freeze exceeds [`FREEZE_MAX`] and a
//! write waits. A failed attempt is not reported, and the next one replaces what it left on the replicas. The
//! snapshot exists only once the control plane has committed the report.
//!
//! That replacement costs more than the snapshot, and would add to the load of slow nodes. So while no write
//! waits, the freeze goes on, and step 4 is repeated for the replicas that have yet to learn of the snapshot.

use std::collections::BTreeSet;
use std::pin::pin;
use std::rc::Rc;
use std::sync::atomic::Ordering::SeqCst;
use std::time::Duration;

use basalt_clock::{mark, planted};
use basalt_ids::{ReplicaId, VolumeId};
use basalt_replica_wire::{Call, CallError};
use futures::future::join_all;
use tracing::debug;

use super::{Coordinator, RETRY_FIRST, State, unless};
use crate::slots::{Priority, Slots};

/// Longest wait of a write in a freeze. Including their own latency, writes then take less than 2 s.
const FREEZE_MAX: Duration = Duration::from_millis(1800);
/// Longest wait for the answers to an announcement. The attempt then goes on without them.
const ANNOUNCEMENT_MAX: Duration = Duration::from_secs(3);
/// Longest delay between attempts.
const ATTEMPT_DELAY_MAX: Duration = Duration::from_secs(10);
/// Repeated calls to a replica that is not ready, after which the attempt fails.
const RECALLS_MAX: u32 = 10;
/// Attempts that the mirrors of a reactor make at a time; further ones wait, and hold no writes meanwhile.
/// Hundreds at once would make the replicas miss the deadlines of their flushes.
const ATTEMPTS_MAX: usize = 32;

/// Slots for the attempts of a reactor's mirrors.
struct Attempts(Slots);

impl Coordinator {
    /// Takes the requested snapshots. A reported one is never taken again: raft may have committed it.
    pub(super) async fn take_snapshots(self: Rc<Self>) {
        let attempts = self.handle.singleton(|| Rc::new(Attempts(Slots::new(ATTEMPTS_MAX))));
        let mut failures = 0_u32;
        loop {
            let is_steady = |state: &State| {
                self.shared.needs_resync.is_empty()
                    && self.shared.replica_set().has_all_required()
                    && !self.awaits_witness(state)
            };
            self.until(|state| state.snapshots_due().next().is_some() && is_steady(state)).await;
            let due: Vec<_> = self.state.borrow().snapshots_due().collect();
            for id in due {
                let slot = attempts.0.acquire((Priority::Normal, self.handle.now(), id)).await;
                unless(self.until(|state| !is_steady(state)), self.announce_snapshot()).await;
                if !is_steady(&self.state.borrow()) {
                    break;
                }
                let began = self.handle.now();
                let holders = self.take_snapshot(id).await;
                drop(slot);
                debug!(volume = self.name(), snapshot = %id, ?holders, "snapshot attempt ended");
                if let Some(holders) = holders {
                    mark!("mirror-snapshot-prepared");
                    failures = 0;
                    self.change(|state| state.report.snapshots.insert(id, holders));
                } else {
                    self.back_off(failures, RETRY_FIRST, ATTEMPT_DELAY_MAX).await;
                    failures = failures.saturating_add(1);
                }
                // Hosts get at least as much time as the attempt may have taken from them.
                self.handle.sleep((self.handle.now() - began).min(FREEZE_MAX)).await;
            }
        }
    }

    /// Lets the replicas do the work that needs no freeze. One that fails here does it in the freeze.
    async fn announce_snapshot(&self) {
        let members = self.state.borrow().in_sync_set();
        let sessions = self.state.borrow().live(&members);
        let answers = join_all(sessions.iter().map(|session| session.try_call(Call::AnnounceSnapshot)));
        self.handle.timeout(ANNOUNCEMENT_MAX, answers).await;
    }

    async fn take_snapshot(&self, id: VolumeId) -> Option<BTreeSet<ReplicaId>> {
        // Flushing before the freeze leaves little for the flush during it.
        self.job().flush().await.ok()?;
        self.shared.write_waits.store(false, SeqCst);
        self.shared.frozen.store(!planted!("mirror-snapshot-without-freeze"), SeqCst);
        let mut attempt = pin!(self.prepare(id));
        let mut holders = self.handle.timeout(FREEZE_MAX, &mut attempt).await;
        if holders.is_none() {
            holders = self.unless_write_waits(&mut attempt).await;
        }
        self.shared.frozen.store(false, SeqCst);
        self.shared.wake_jobs.notify();
        if holders.is_none() {
            // Wait for the calls in flight: a late one must not replace the snapshot of the next attempt.
            attempt.await;
        }
        holders.flatten().filter(|_| self.state.borrow().desired.snapshots_to_take.contains(&id))
    }

    async fn prepare(&self, id: VolumeId) -> Option<BTreeSet<ReplicaId>> {
        let job = self.job();
        job.drain().await.ok()?;
        job.flush().await.ok()?;
        let members = self.state.borrow().in_sync_set();
        let mut sessions = self.state.borrow().live(&members);
        if sessions.len() < members.len() {
            return None;
        }
        let (call, size) = (Call::Snapshot(id), self.state.borrow().desired.served_size);
        let is_unchanged = |state: &State| {
            members == state.in_sync_set()
                && size == state.desired.served_size
                && state.desired.snapshots_to_take.contains(&id)
        };
        for recalls in 0..=RECALLS_MAX {
            let answers = if sessions.len() == members.len() {
                self.call_all(&sessions, &call).await
            } else {
                // An in-sync replica has answered, so the deadline of the others starts at once.
                join_all(sessions.iter().map(|session| self.call(session, call.clone(), || true))).await
            };
            let has_failed = answers.iter().any(|answer| !matches!(answer, Ok(_) | Err(CallError::NotReady)));
            if has_failed || !is_unchanged(&self.state.borrow()) {
                return None;
            }
            let unready = sessions.into_iter().zip(answers).filter(|(_, answer)| answer.is_err());
            sessions = unready.map(|(session, _)| session).collect();
            if sessions.is_empty() {
                return Some(members);
            }
            self.unless_write_waits(self.back_off(recalls, RETRY_FIRST, FREEZE_MAX)).await?;
        }
        None
    }

    /// Runs `work` until it ends, or the freeze holds back a write.
    async fn unless_write_waits<T>(&self, work: impl Future<Output = T>) -> Option<T> {
        unless(self.until(|_| self.shared.write_waits.load(SeqCst)), work).await
    }
}

impl State {
    fn snapshots_due(&self) -> impl Iterator<Item = VolumeId> {
        self.desired.snapshots_to_take.iter().copied().filter(|id| !self.report.snapshots.contains_key(id))
    }
}
