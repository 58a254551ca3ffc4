//! Metadata server: the owner's task that handles the calls of channels, one after the other.

use std::rc::{Rc, Weak};
use std::sync::atomic::Ordering;

use basalt_bdev::IoError;
use basalt_clock::{mark, planted};

use super::state::Until;
use super::{Inner, Volume};
use crate::id::VolumeId;
use crate::layout::{LEAF_EXTENTS, VOLUME_EXTENTS_MAX};
use crate::metadata_client::{MetadataCall, MetadataCalls, MetadataRequest, MetadataResponse};

/// Serves calls until the last client is gone.
pub(super) async fn serve(inner: Weak<Inner>, mut calls: MetadataCalls) {
    while let Some(call) = calls.next().await {
        match inner.upgrade() {
            Some(inner) => inner.handle_call(call),
            // The pool is closed. Close the queue before dropping the call, so that its client finds it
            // closed.
            None => return drop((calls, call)),
        }
    }
}

/// Replies to a call. Its client may be gone.
pub(super) fn reply(call: MetadataCall, response: Result<MetadataResponse, IoError>) {
    call.reply.send(response);
}

impl Inner {
    fn handle_call(self: &Rc<Self>, call: MetadataCall) {
        mark!("lvol-owner-called");
        match call.request {
            MetadataRequest::LoadExtents { extent } => {
                let loaded = self.load_extents(call.volume, extent);
                reply(call, loaded.map(|()| MetadataResponse::Done));
            }
            MetadataRequest::LoadMapped { extent } => {
                let response = self.load_mapped(call.volume, extent);
                reply(call, response);
            }
            MetadataRequest::GrantWrite { .. } | MetadataRequest::Discard { .. } => {
                self.handle_write_or_discard(call);
            }
            MetadataRequest::Intend { grant, data } => {
                self.intend(grant, data);
                reply(call, Ok(MetadataResponse::Done));
            }
            MetadataRequest::EndWrite { grant, data, durable } => self.end_grant(call, grant, data, durable),
            MetadataRequest::Commit { durable } => self.reply_when_committed(call, durable),
            MetadataRequest::Table(ref request) => self.handle_table_call(request.clone(), call),
            MetadataRequest::Sync => {
                let inner = Rc::clone(self);
                drop(self.handle.spawn(async move {
                    let synced = inner.sync().await;
                    reply(call, synced.map(|()| MetadataResponse::Done).map_err(|_| IoError::Medium));
                }));
            }
        }
    }

    /// Replies when all changes of extent maps so far are durable, or at least written, so that they survive
    /// a crash of the process. A host does not repeat an acknowledged write after such a crash.
    pub(super) fn reply_when_committed(self: &Rc<Self>, call: MetadataCall, durable: bool) {
        if planted!("lvol-acknowledged-before-journal") && !durable {
            return reply(call, Ok(MetadataResponse::Done));
        }
        let until = if durable { Until::Durable } else { Until::Written };
        let (inner, seen) = (Rc::clone(self), self.state.borrow().journal.last());
        self.handle.spawn_recycled(async move {
            let holds = inner.commit_map_changes(until).await.is_ok() && !inner.was_undone(call.volume, seen);
            reply(call, if holds { Ok(MetadataResponse::Done) } else { Err(IoError::Medium) });
        });
    }

    fn load_mapped(&self, id: VolumeId, extent: u64) -> Result<MetadataResponse, IoError> {
        let next_leaf = match self.state.borrow().volumes.get(&id) {
            Some(Volume::Ready(data)) => {
                data.map.leaf_from(extent).map_or(VOLUME_EXTENTS_MAX, |(first, _)| first)
            }
            _ => return Err(IoError::DeviceGone),
        };
        match next_leaf > extent {
            true => Ok(MetadataResponse::UnmappedUntil(next_leaf)),
            false => self.load_extents(id, extent).map(|()| MetadataResponse::Done),
        }
    }

    /// Fills the part of a volume's extent cache that holds an extent.
    fn load_extents(&self, id: VolumeId, extent: u64) -> Result<(), IoError> {
        let state = self.state.borrow();
        let Some(Volume::Ready(data)) = state.volumes.get(&id) else { return Err(IoError::DeviceGone) };
        let Some(device) = &data.device else { return Err(IoError::DeviceGone) };
        let shared = device.shared();
        let first = extent / LEAF_EXTENTS as u64 * LEAF_EXTENTS as u64;
        let snapshots = shared.snapshots.load(Ordering::Acquire);
        shared.extent_cache.fill(extent, snapshots, |index| state.cached_chunks(data, first + index as u64));
        Ok(())
    }
}
