//! One segment of a [pass](super::copy). Replicas are compared by hashes, and only differing pages move.
//!
//! A replica that gives no hashes, because it has a bad block, is taken to differ.

use std::rc::Rc;

use basalt_bdev::IoError;
use basalt_replica_wire::{Call, PageHash, Reply};

use super::Coordinator;
use super::session::OpenSession;
use crate::span::Span;

/// Failure of a rebuild that waits for a [witness](crate::witnesses). The control plane then gives the other
/// replicas of the volume a slot, and does not let this rebuild keep other volumes waiting.
const AWAITS_WITNESS: &str = "a block that a crash has left unverified waits for another replica; bring that one's node back, or \
     declare it lost";

impl Coordinator {
    /// Makes a segment equal on all replicas.
    pub(super) async fn resync_segment(&self, segment: Span) -> Result<(), IoError> {
        let hashes = async {
            let sessions = self.state.borrow().live(self.state.borrow().sessions.keys());
            self.hashes(&sessions, segment).await
        };
        self.job().resync(segment, hashes).await?;
        self.state.borrow_mut().resynced_bytes += segment.bytes();
        Ok(())
    }

    /// Copies a segment to the replica of a session, which has this `index`.
    pub(super) async fn copy_segment(
        &self,
        segment: Span,
        session: Rc<OpenSession>,
        index: usize,
    ) -> Result<(), IoError> {
        let (replica, job) = (session.replica, self.job());
        let hashes =
            async { if session.is_blank() { None } else { self.hashes(&[session], segment).await?.pop() } };
        let written = job.copy(segment, index, hashes).await;
        if job.awaits_witness() {
            self.note_failure(replica, AWAITS_WITNESS.to_owned());
        }
        self.state.borrow_mut().rebuilt_bytes += written?;
        Ok(())
    }

    async fn hashes(&self, sessions: &[Rc<OpenSession>], segment: Span) -> Option<Vec<Vec<PageHash>>> {
        let answers = self.call_all(sessions, &Call::Hashes(segment.start..segment.end)).await;
        let hashes = |answer| if let Ok(Reply::Hashes(hashes)) = answer { Some(hashes) } else { None };
        answers.into_iter().map(hashes).collect()
    }
}
