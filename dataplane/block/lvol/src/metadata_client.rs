//! Requests of channels to the pool's owner, which alone changes metadata. Channels send them from any
//! reactor.

use std::ops::Range;
use std::sync::Arc;

use basalt_bdev::IoError;
use smallvec::SmallVec;

use crate::call_queue::{Receiver, Reply, Sender, call_queue};
use crate::checksums::cache::Pinned;
use crate::id::VolumeId;
use crate::layout::checksum_log::LoggedWrite;
use crate::layout::checksums::Entry;
use crate::layout::{Chunk, ChunkAddress, HashedData};

/// List with an item for each chunk or part of a request. That of a small request needs no allocation.
pub(crate) type Few<T> = SmallVec<[T; 2]>;

/// Volume, fence counter and request of a [`MetadataCall`].
type Message = (VolumeId, u64, MetadataRequest);

/// Request of a channel to the pool's owner.
#[derive(Clone, Debug)]
pub(crate) enum MetadataRequest {
    /// Fills the part of the extent cache that holds this extent.
    LoadExtents { extent: u64 },
    /// Same as `LoadExtents`, unless the extent map has no leaf there: discarding unmapped space must not
    /// fill the cache.
    LoadMapped { extent: u64 },
    /// Grants the right to write chunks of an extent, and allocates space for them where they need it.
    GrantWrite { extent: u64, wanted: Wanted },
    /// Has the change of a grant written to the journal beside its data, which is being written with FUA. The
    /// data is exactly the units that the grant's chunks lack.
    Intend { grant: u64, data: HashedData },
    /// Ends a grant. If the data was written, the extent map points to it. The answer comes when that
    /// survives the end of the process, or a power failure if `durable`.
    EndWrite { grant: u64, data: GrantedData, durable: bool },
    /// Unmaps chunks of an extent.
    Discard { extent: u64, chunks: u16, durable: bool },
    /// Makes everything durable that was written before.
    Sync,
    /// Waits until all changes of extent maps so far are in the journal, and `durable` there if asked.
    Commit { durable: bool },
    /// Request about checksums. No fence refuses it, because a fence waits for the request that needs it.
    Table(TableRequest),
}

/// Part of an extent that a write needs.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Wanted {
    /// Bits of the chunks, which are adjacent.
    pub(crate) chunks: u16,
    /// Bits of the units of the first chunk that the write touches.
    pub(crate) head: u16,
    /// Bits of the units of the last chunk that the write touches.
    pub(crate) tail: u16,
    /// The chunks must be adjacent on one disk afterwards.
    pub(crate) contiguous: bool,
    /// The write is small enough to get zeroes ahead of it if it appends.
    pub(crate) is_small: bool,
    /// Bits of the members on which this write has failed, and which are to give it no space.
    pub(crate) avoided: u64,
}

/// State of the data at the end of a grant.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum GrantedData {
    Unwritten,
    /// Written, but perhaps only to a write cache.
    Cached,
    Durable,
}

/// Request about the checksum table.
#[derive(Clone, Debug)]
pub(crate) enum TableRequest {
    /// Loads and pins a page, and opens its region for a write.
    Pin { page: u64, write: bool },
    /// Same as `Pin` for a write of whole units in one page. If the answer is `Done`, the write does without
    /// the page, and must send `EndDeferred`.
    BeginDeferred { units: Range<u64> },
    /// Ends such a write with the new entries of its units.
    EndDeferred { first: u64, entries: Vec<Entry> },
    /// Opens the regions for coming writes to these bytes of the volume.
    Prepare { offsets: Vec<u64> },
    /// Appends records to the checksum log. Without `durably` they may stay in the disk's cache.
    Log { records: Vec<LoggedWrite>, durably: bool },
    /// Stores a page that the caller has pinned, durably.
    Store { page: u64 },
    /// Finds the volume's next suspects from this byte on.
    Suspects { from: u64 },
}

/// Suspects of a volume up to the byte `next`.
#[derive(Debug)]
pub(crate) struct SuspectRuns {
    /// Their bytes, and whether they are bad.
    pub(crate) runs: Vec<(Range<u64>, bool)>,
    pub(crate) next: u64,
}

/// Request with its sender and its reply channel.
#[derive(Debug)]
pub(crate) struct MetadataCall {
    pub(crate) volume: VolumeId,
    /// Value of the volume's fence counter when the channel was opened. The call is refused if the counter
    /// has moved on.
    pub(crate) fence_count: u64,
    pub(crate) request: MetadataRequest,
    pub(crate) reply: Reply<Message, MetadataResult>,
}

pub(crate) type MetadataResult = Result<MetadataResponse, IoError>;

/// Answer of the owner.
#[derive(Debug)]
pub(crate) enum MetadataResponse {
    Done,
    /// Answer to [`MetadataRequest::GrantWrite`]. The channel writes, then sends
    /// [`MetadataRequest::EndWrite`].
    Granted(WriteGrant),
    /// Answer to [`MetadataRequest::LoadMapped`]: nothing is mapped from the extent up to this one.
    UnmappedUntil(u64),
    Pinned(Pinned),
    /// Answer to [`TableRequest::Log`]: a token that keeps the records in the log.
    Logged(#[allow(dead_code, reason = "held for its drop")] Arc<()>),
    Suspects(SuspectRuns),
}

/// Right to write chunks of an extent. Until it ends, the owner gives no other grant for that extent.
#[derive(Debug)]
pub(crate) struct WriteGrant {
    pub(crate) id: u64,
    /// In order.
    pub(crate) chunks: Few<GrantedChunk>,
    /// True if the journal was idle, so that the write has no flush to share.
    pub(crate) is_alone: bool,
    /// True if the pool takes an intent for it.
    pub(crate) may_intend: bool,
}

/// Change of one chunk by a write.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct GrantedChunk {
    pub(crate) chunk: usize,
    pub(crate) before: Chunk,
    /// Mapped chunk, whose source is the destination.
    pub(crate) after: Chunk,
}

impl GrantedChunk {
    pub(crate) fn destination(&self) -> ChunkAddress {
        self.after.source().expect("a written chunk is mapped")
    }

    /// Bits of the units that the destination lacks. Each must be written whole, with its old content where
    /// the request has none.
    pub(crate) fn missing(&self) -> u16 {
        let present = if self.before.source() == self.after.source() { self.before.own() } else { 0 };
        self.after.own() & !present
    }
}

/// Sends requests to a pool's owner. Cheap to clone.
#[derive(Clone, Debug)]
pub(crate) struct MetadataClient(Arc<Sender<Message, MetadataResult>>);

/// Owner's end of the queue. Dropping it closes the queue.
pub(crate) struct MetadataCalls(Receiver<Message, MetadataResult>);

pub(crate) fn metadata_queue() -> (MetadataClient, MetadataCalls) {
    let (sender, receiver) = call_queue();
    (MetadataClient(Arc::new(sender)), MetadataCalls(receiver))
}

impl MetadataClient {
    /// Returns whether the pool has closed the queue.
    pub(crate) fn is_closed(&self) -> bool {
        self.0.is_closed()
    }

    /// Sends a request and waits for the answer.
    pub(crate) async fn call(
        &self,
        volume: VolumeId,
        fence_count: u64,
        request: MetadataRequest,
    ) -> MetadataResult {
        self.0.call((volume, fence_count, request)).await.unwrap_or(Err(IoError::DeviceGone))
    }
}

impl MetadataCalls {
    /// Waits for the next call. `None` once the last client is gone.
    pub(crate) async fn next(&mut self) -> Option<MetadataCall> {
        let ((volume, fence_count, request), reply) = self.0.next().await?;
        Some(MetadataCall { volume, fence_count, request, reply })
    }
}
