//! Planned removal of a healthy replica from the in-sync set.
//!
//! The replica may leave only when no acknowledged write depends on its write cache. So the mirror switches
//! to write-through, drains and flushes, and only then lets the recorder request the smaller set.

use std::rc::Rc;
use std::sync::atomic::Ordering::SeqCst;

use basalt_bdev::IoError;
use basalt_desired::ReplicaRole;

use super::{Coordinator, State};

/// Progress of the planned removal of an in-sync replica.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Departure {
    /// No replica is leaving.
    None,
    /// New writes are written through, and earlier ones are being flushed.
    Flushing,
    /// Every acknowledged write is durable, so the removal may be requested.
    Ready,
}

impl Coordinator {
    pub(super) async fn prepare_departures(self: Rc<Self>) -> Result<(), IoError> {
        let is_any_leaving =
            |state: &State| state.desired.replicas.iter().any(|replica| replica.role == ReplicaRole::Leaving);
        loop {
            self.until(is_any_leaving).await;
            self.set_departure(Departure::Flushing);
            self.job().drain().await?;
            self.flush_for_drop().await;
            self.set_departure(Departure::Ready);
            // A pending set change may still commit after the removal was cancelled.
            self.until(|state| !is_any_leaving(state) && state.report.request.is_none()).await;
            self.set_departure(Departure::None);
        }
    }

    /// Makes the completed writes durable on the required replicas. One whose flush fails loses its session.
    pub(super) async fn flush_for_drop(&self) {
        if self.state.borrow().is_flushed() {
            return;
        }
        // The last in-sync replica stays even if its pool is too full to flush. A host's own flush then fails
        // too, so the host learns of it.
        let _refused = self.job().flush_required().await;
    }

    pub(super) fn publish_write_through(&self, state: &State) {
        self.shared
            .write_through
            .store(state.desired.write_through || state.departure != Departure::None, SeqCst);
    }

    fn set_departure(&self, departure: Departure) {
        self.edit(|state| {
            state.departure = departure;
            self.publish_write_through(state);
        });
    }
}
