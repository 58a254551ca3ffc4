//! Handover: a mirror that has ended leaves its [chunk log](crate::chunk_log) with its replicas, and the
//! successor fetches it.
//!
//! The parts go out before the lease is released, for which the successor's fence waits. They are complete,
//! because a write marks its chunks before it checks that the mirror has not ended. A part that is lost or
//! late only makes the successor compare more.

use std::rc::Rc;
use std::time::Duration;

use basalt_clock::{mark, planted};
use basalt_ids::{ReplicaId, SetVersion};
use basalt_replica_wire::{Call, CallError, HandoverPart, Regions, Reply};
use futures::StreamExt;
use futures::stream::{self, FuturesUnordered};

use super::session::OpenSession;
use super::{Coordinator, State};
use crate::chunk_map::ChunkMap;

/// Time for which each of the two mirrors lets hosts wait for a handover.
const HANDOVER_MAX: Duration = Duration::from_millis(100);
/// Most parts in flight to one replica.
const PARTS_IN_FLIGHT: usize = 4;

impl Coordinator {
    /// Sends the chunk log to a replica whose lease is about to be released, if the mirror has ended.
    pub(super) async fn hand_over(&self, session: &OpenSession) {
        if !self.state.borrow().has_marks() {
            return;
        }
        let send = async {
            // The successor's fence cuts the remote links, and may be why the local session has failed.
            if session.peer.is_local
                && !self.shared.has_ended()
                && matches!(session.try_call(Call::Lease).await, Err(CallError::Superseded(_)))
            {
                self.end();
            }
            if !self.shared.has_ended() {
                return;
            }
            let (maps, version) = (self.maps_to_hand_over(), self.state.borrow().desired.set_version);
            let size = self.shared.geometry().size;
            let parts = maps.iter().flat_map(|(replica, map)| parts_of(map, size, version, *replica));
            let calls =
                parts.take(HandoverPart::MAX.into()).map(|part| session.try_call(Call::HandOver(part)));
            let mut answers = stream::iter(calls).buffered(PARTS_IN_FLIGHT);
            while let Some(Ok(_)) = answers.next().await {}
        };
        self.handle.timeout(HANDOVER_MAX, send).await;
    }

    /// Narrows the chunk log by the handover of the first replica that offers one.
    pub(super) async fn inherit(&self, sessions: &[Rc<OpenSession>]) {
        if !self.state.borrow().has_marks() {
            return;
        }
        let version = self.state.borrow().desired.set_version;
        let fetch = async |session: &OpenSession, index| {
            session.raised.record.as_ref().filter(|record| record.set_version == version)?;
            let Ok(Reply::Inherited(part)) = session.try_call(Call::Inherit(index)).await else {
                return None;
            };
            let State { chunks, log, .. } = &mut *self.state.borrow_mut();
            (part.set_version == version).then(|| chunks.inherit(log.geometry, &part))
        };
        let fetch_all = async {
            let first_part = async |session| fetch(session, 0).await.map(|()| session);
            let offers: FuturesUnordered<_> = sessions.iter().map(|session| first_part(session)).collect();
            let Some(session) = offers.filter_map(std::future::ready).next().await else { return };
            mark!("mirror-handover-inherited");
            for index in 1..HandoverPart::MAX {
                if fetch(session, index).await.is_none() {
                    break;
                }
            }
        };
        self.handle.timeout(HANDOVER_MAX, fetch_all).await;
    }

    /// Returns the unflushed chunks, and the missed ones of each replica that is out of sync.
    fn maps_to_hand_over(&self) -> Vec<(Option<ReplicaId>, ChunkMap)> {
        let state = self.state.borrow();
        let (mut unflushed, in_sync) = (state.chunks.unflushed.clone(), state.in_sync_set());
        if !planted!("mirror-handover-omits-written-chunks") {
            unflushed.union_with(&self.shared.written_chunks.load(state.log.geometry));
        }
        let others = state.chunks.missed.iter().filter(|(replica, _)| !in_sync.contains(replica));
        [(None, unflushed)]
            .into_iter()
            .chain(others.map(|(replica, map)| (Some(*replica), map.clone())))
            .collect()
    }
}

impl State {
    fn has_marks(&self) -> bool {
        !(self.log.dirty.is_empty() && self.log.missed.values().all(Regions::is_empty))
    }
}

/// Cuts a map of a volume of `size` bytes into parts.
fn parts_of(
    map: &ChunkMap,
    size: u64,
    set_version: SetVersion,
    replica: Option<ReplicaId>,
) -> impl Iterator<Item = HandoverPart> {
    let (mut spans, mut end) = (map.spans((0..size).into()).peekable(), 0);
    std::iter::from_fn(move || {
        let marked = spans.by_ref().take(Reply::RANGES_MAX).map(|span| span.start..span.end).collect();
        let start = std::mem::replace(&mut end, spans.peek().map_or(size, |next| next.start));
        (start < end).then_some(HandoverPart { set_version, replica, within: start..end, marked })
    })
}
