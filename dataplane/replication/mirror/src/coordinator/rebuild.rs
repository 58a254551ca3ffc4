//! Rebuild: brings an out-of-sync replica back into the in-sync set.
//!
//! Each replica that the control plane marks as rebuilding gets a task, which takes it through these steps:
//!
//! 1. **Fence.** The task opens a session with the replica.
//! 2. **Attach.** It works out which regions the replica has missed, and starts to send it hosts' writes.
//!    Without a trustworthy bitmap of missed regions, the whole volume is missed.
//! 3. **Copy.** [Passes](super::copy) copy the missed regions from the in-sync replicas. A region leaves the
//!    bitmap only after a flush. The bitmap is part of the member record, so a rebuild resumes after a
//!    restart.
//! 4. **Require.** When nothing is missed any more, the replica becomes required: no write is acknowledged
//!    without it.
//! 5. **Join.** The recorder stores the member record on it, and then asks the control plane to add it to the
//!    set.
//!
//! No write is lost on the way. One that began before step 2 is drained before the copy starts. A later one
//! goes to the replica, unless the copy is certain to bring its data ([`crate::uncopied`]), and the range
//! lock orders it against the copy. The replica is required before the join is requested, so it has every
//! acknowledged write whenever the join commits. It serves no read until then.
//!
//! If the session ends, the task starts again at step 1 after a back-off.

use std::rc::Rc;
use std::sync::Arc;

use basalt_clock::planted;
use basalt_desired::ReplicaRole;
use basalt_ids::ReplicaId;
use basalt_replica_wire::{Call, Regions};
use tracing::debug;

use super::copy::{PassKind, REPEAT_MAX};
use super::session::OpenSession;
use super::{Coordinator, RETRY_FIRST, RETRY_MAX, State, unless};
use crate::chunk_map::ChunkMap;
use crate::region_log::RegionLog;
use crate::shared::{EndReason, indexes};

/// Longest back-off for a flapping replica, in I/O deadlines. Each of its failures may stall hosts for one
/// deadline.
const FLAP_DEADLINES_MAX: u32 = 20;

impl Coordinator {
    /// Starts a rebuild task for each replica that needs a rebuild and has no task yet.
    pub(super) async fn start_rebuilds(self: &Rc<Self>) {
        let without_task = |state: &State| {
            let mut ids = state.desired.replicas.iter().map(|replica| replica.id);
            ids.find(|id| state.is_to_be_rebuilt(*id) && !state.rebuild_tasks.contains(id))
        };
        loop {
            self.until(|state| without_task(state).is_some()).await;
            let mut state = self.state.borrow_mut();
            if let Some(replica) = without_task(&state) {
                state.rebuild_tasks.insert(replica);
                self.spawn(|this| this.run_rebuilds(replica));
            }
        }
    }

    /// Rebuilds a replica whenever the desired state asks for that, until the replica is deleted.
    async fn run_rebuilds(self: Rc<Self>, replica: ReplicaId) {
        let settings = &self.shared.settings;
        let flap_max = settings.deadline * FLAP_DEADLINES_MAX;
        let (mut refusals, mut flaps, mut is_first_attempt) = (0_u32, 0_u32, true);
        loop {
            self.until(|state| state.is_to_be_rebuilt(replica) || state.role(replica).is_none()).await;
            if self.state.borrow().role(replica).is_none() {
                self.change(|state| state.rebuild_tasks.remove(&replica));
                return;
            }
            // The control plane takes a rebuild with a failure for one that is stuck, and sends it to the end
            // of its queue. The cause of the drop says nothing about this rebuild.
            if std::mem::take(&mut is_first_attempt) {
                self.change(|state| state.report.failures.remove(&replica));
            }
            let Ok(session) = self.open(replica).await else {
                self.back_off(refusals, RETRY_FIRST, RETRY_MAX).await;
                refusals = refusals.saturating_add(1);
                continue;
            };
            refusals = 0;
            let began = self.handle.now();
            if self.rebuild(&session).await.is_none() {
                self.shared.change(|_| session.peer.end_reason.get_or_init(|| EndReason::Closed));
            }
            self.until(|state| !session.is_live() || state.in_sync_set().contains(&replica)).await;
            is_first_attempt = self.state.borrow().in_sync_set().contains(&replica);
            self.change(|state| state.report.rebuilds.remove(&replica));
            self.until(|_| !session.is_live()).await;
            let has_failed = matches!(session.peer.end_reason.get(), Some(EndReason::Failed(_)));
            if !has_failed || self.handle.now() - began > flap_max {
                flaps = 0;
            }
            self.back_off(flaps, settings.tick(), flap_max).await;
            flaps = flaps.saturating_add(1);
        }
    }

    /// Brings a replica up to date, and makes it required. The recorder then requests its join. `None` if the
    /// rebuild had to stop, as when the session has ended.
    async fn rebuild(self: &Rc<Self>, session: &Rc<OpenSession>) -> Option<()> {
        let replica = session.replica;
        let index = self.attach(session)?;
        // Writes that began without the replica must finish first, so that queries for changes report them.
        self.job().drain().await.ok()?;
        // With a member record of its own, the replica can resume after a restart. That is safe only once the
        // in-sync replicas have stored what it has missed, which a read-only one cannot do.
        let resumes = self.shared.replica_set().read_only == 0;
        self.wait_until_stored().await;
        let (record, total_bytes) = {
            let state = self.state.borrow();
            let (geometry, missed) = (state.log.geometry, state.log.missed.get(&replica)?);
            debug!(volume = self.name(), %replica, ?missed, "rebuild started");
            (
                RegionLog::new(geometry).record(state.desired.set_version, state.in_sync_set()),
                geometry.bytes(missed),
            )
        };
        if resumes {
            self.call_all_or_fail(std::slice::from_ref(session), &Call::Store(record)).await?;
        }
        if planted!("mirror-stale-replica-readmitted") {
            self.edit(|state| drop(state.log.missed.insert(replica, Regions::default())));
        }
        for failures in 0..u32::MAX {
            if let Some(span) = self.pass(PassKind::Rebuild { session, index, total_bytes }).await {
                let reason = format!(
                    "no in-sync replica can read bytes {} to {}; overwrite or trim them",
                    span.start, span.end
                );
                self.note_failure(replica, reason);
            }
            // The volume grows once the in-sync replicas have grown, so this one may still be too small.
            let has_grown = session.peer.device.info().bytes() >= self.state.borrow().desired.served_size;
            if self.state.borrow().log.missed.get(&replica)?.is_empty() && has_grown {
                return self.make_required(session);
            }
            unless(self.until(|_| !session.is_live()), self.back_off(failures, RETRY_FIRST, REPEAT_MAX))
                .await?;
        }
        None
    }

    /// Gives a replica an index, so that it receives writes from now on.
    fn attach(&self, session: &Rc<OpenSession>) -> Option<usize> {
        if !self.state.borrow().is_to_be_rebuilt(session.replica) || session.peer.is_read_only {
            return None;
        }
        // The missed regions are computed first. A write between the two steps has a dirty mark, which no
        // other task can clear before the replica is attached.
        self.edit(|state| {
            let unexpected =
                state.log.record_return(session.replica, &session.raised, state.desired.set_version);
            state.chunks.distrust(state.log.geometry, session.replica, &unexpected);
            self.shared.integrity.change_witnesses(|witnesses| {
                witnesses.distrust(session.replica, state.log.geometry, &unexpected);
            });
            self.weigh_cache(state, session);
            state.sessions.insert(session.replica, Rc::clone(session));
            state.report.rebuilds.insert(session.replica, 0);
        });
        self.shared.change(|view| {
            let index = indexes(!(view.replica_set.live | view.replica_set.required)).next()?;
            view.peers[index] = Some(Arc::clone(&session.peer));
            Some(index)
        })
    }

    /// Makes a rebuilt replica required. `None` if its session has ended, since it may have missed a write.
    fn make_required(&self, session: &OpenSession) -> Option<()> {
        let index = self.shared.change(|view| {
            let index = view.index_of(&session.peer)?;
            view.replica_set.required |= 1 << index;
            Some(index)
        })?;
        debug!(volume = self.name(), replica = %session.replica, "replica is rebuilt and required for writes");
        self.edit(|state| {
            state.required.insert(session.replica, index);
            state.log.unwritten = Regions::default();
            self.shared.integrity.change_witnesses(|witnesses| {
                let unequal = self.shared.needs_resync.load();
                witnesses.note_join(&state.log, state.required.keys().copied(), &unequal);
            });
            state.chunks.missed.insert(session.replica, ChunkMap::new(state.log.geometry));
            state.report.failures.remove(&session.replica);
        });
        self.publish_lease();
        Some(())
    }
}

impl State {
    fn is_to_be_rebuilt(&self, replica: ReplicaId) -> bool {
        self.role(replica) == Some(ReplicaRole::Rebuilding) && !self.required.contains_key(&replica)
    }
}
