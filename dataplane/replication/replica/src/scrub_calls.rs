//! Replies to `Call::Scrub`.

use basalt_bdev::IoError;
use basalt_ids::VolumeId;
use basalt_lvol::{PoolClient, Verifier};
use basalt_reactor::Handle;
use basalt_replica_wire::{CallError, LocalFuture, Reply, ScrubCall};

use crate::hashes::failed;
use crate::member::failure;

/// Answers a call in a task. The verifier is fenced with its session, as a channel is.
pub(crate) fn answer(
    handle: &Handle,
    pool: &PoolClient,
    id: VolumeId,
    verifier: Verifier,
    call: ScrubCall,
) -> LocalFuture<Result<Reply, CallError>> {
    let pool = pool.clone();
    Box::pin(handle.spawn(async move {
        let reply = match call {
            ScrubCall::Suspects(from) => verifier.suspects(from).await.map(Reply::Suspects),
            ScrubCall::Verify(range) => verifier.verify(range).await.map(Reply::Checks),
            ScrubCall::Digest(range) => verifier.digest(range).await.map(Reply::Digest),
            ScrubCall::Mismatches(range) => verifier.mismatches(range).await.map(Reply::Changes),
            ScrubCall::Adopt { offset, checksums } => {
                verifier.adopt(offset, &checksums).await.map(|_| Reply::Done)
            }
            ScrubCall::Poison(range) => verifier.poison(range).await.map(|()| Reply::Done),
            ScrubCall::Repair(range) => verifier.announce_repair(range).await.map(|()| Reply::Done),
            ScrubCall::Prepare(offsets) => verifier.prepare_writes(offsets).await.map(|()| Reply::Done),
            ScrubCall::Store(record) => {
                return pool.store_scrub(id, record).await.map(|()| Reply::Done).map_err(failure);
            }
        };
        reply.map_err(refusal)
    }))
}

/// True if a call changes neither data nor a record.
pub(crate) fn is_query(call: &ScrubCall) -> bool {
    matches!(
        call,
        ScrubCall::Suspects(_) | ScrubCall::Verify(_) | ScrubCall::Digest(_) | ScrubCall::Mismatches(_)
    )
}

/// Converts an error of a verifier to the error of a call.
pub(crate) fn refusal(error: IoError) -> CallError {
    match error {
        IoError::Fenced => CallError::NoSession,
        IoError::Unsupported => CallError::NotReady,
        other => failed(other),
    }
}
