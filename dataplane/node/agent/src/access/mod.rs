//! Access to snapshots from other threads (docs/internals/imports.md).
//!
//! Each call is a message to the agent's reactor. It looks its snapshot up, and runs to its end even if its
//! future is dropped. No handle holds a pool or a channel, so a mover that stalls blocks nothing.

mod reader;
mod transfer;
mod writer;

use std::fmt;
use std::rc::Rc;

use basalt_bdev::{IoError, OpenError};
use basalt_desired::DesiredVolume;
use basalt_ids::VolumeId;
use basalt_lvol::{PoolClient, VolumeError};
use basalt_replica_wire::{CallError, LocalFuture};
use futures::channel::{mpsc, oneshot};
use futures::{SinkExt, StreamExt};

pub use self::reader::{Changes, SnapshotReader};
pub use self::writer::ImportWriter;
use crate::node::Node;

/// Longest read or write. A longer one is refused.
pub const TRANSFER_BYTES_MAX: usize = 4 << 20;
/// Calls of a handle and its clones that run at a time; further ones wait.
const CALLS_MAX: usize = 16;

/// Reason why a call on a snapshot failed.
#[derive(Clone, Debug, thiserror::Error)]
pub enum AccessError {
    /// The snapshot is unknown, incomplete or deleted here, or its pool is not open.
    #[error("snapshot {0} is not available on this node")]
    NotHere(VolumeId),
    /// The base is not in the snapshot's pool, or does not fit the import.
    #[error("the base snapshot is not available in the same pool")]
    BaseAbsent,
    /// A block is bad here, and another holder may have it.
    #[error(
        "the snapshot has a bad block at byte {offset}, and its other replicas could not be asked for it: \
         {cause}; see docs/operate/corruption.md"
    )]
    BadBlock {
        /// Offset of the first bad 4 KiB of the read.
        offset: u64,
        /// Failure of the repair.
        cause: CallError,
    },
    /// The import would take the space that is left for the writes of hosts.
    #[error("pool {pool} is too full for the restore: delete snapshots or volumes, or grow the pool")]
    PoolFull {
        /// Name of the pool.
        pool: String,
    },
    /// The writer was revoked: by a newer one, a failure, the seal, or a reopening of the pool.
    #[error("the import was interrupted, and must be opened again")]
    Superseded,
    /// The call breaks a rule of this interface.
    #[error("the request is invalid: {0}")]
    Invalid(&'static str),
    /// A read, write or flush failed.
    #[error("the snapshot cannot be read or written: {0}")]
    Io(#[from] IoError),
    /// The disks gave no channel.
    #[error("the snapshot cannot be opened: {0}")]
    Open(#[from] OpenError),
    /// The pool cannot be changed.
    #[error(transparent)]
    Pool(#[from] VolumeError),
    /// The agent has stopped.
    #[error("the daemon is shutting down")]
    Stopped,
}

type Call = Box<dyn FnOnce(Rc<Node>) -> LocalFuture<()> + Send>;

/// Handle to the snapshots of a node, for any thread and executor. Cheap to clone.
#[derive(Clone)]
pub struct SnapshotAccess {
    calls: mpsc::Sender<Call>,
}

impl SnapshotAccess {
    /// Starts the task that runs the calls. It ends with the last handle.
    pub(crate) fn start(node: &Rc<Node>) -> Self {
        let (calls, received) = mpsc::channel::<Call>(CALLS_MAX);
        let weak = Rc::downgrade(node);
        drop(node.handle.spawn(received.for_each_concurrent(CALLS_MAX, move |call| {
            let task = weak.upgrade().map(|node| node.handle.spawn(call(Rc::clone(&node))));
            async {
                if let Some(task) = task {
                    task.await;
                }
            }
        })));
        Self { calls }
    }

    /// Runs `work` on the agent's reactor.
    async fn call<T: Send + 'static, F: Future<Output = Result<T, AccessError>> + 'static>(
        &self,
        work: impl FnOnce(Rc<Node>) -> F + Send + 'static,
    ) -> Result<T, AccessError> {
        let (answer, answered) = oneshot::channel();
        // The caller may have gone, and then needs no answer.
        let call: Call = Box::new(move |node| Box::pin(async move { drop(answer.send(work(node).await)) }));
        self.calls.clone().feed(call).await.map_err(|_| AccessError::Stopped)?;
        answered.await.map_err(|_| AccessError::Stopped)?
    }
}

impl fmt::Debug for SnapshotAccess {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("SnapshotAccess").finish_non_exhaustive()
    }
}

/// Returns the desired state of a snapshot, and its pool.
fn listed(node: &Node, id: VolumeId) -> Result<(DesiredVolume, PoolClient), AccessError> {
    if node.stopped.get() {
        return Err(AccessError::Stopped);
    }
    let wanted = node.desired.listed().snapshots.get(&id).cloned();
    let found =
        wanted.and_then(|wanted| Some((DesiredVolume::clone(&wanted), node.pools.get(&wanted.pool)?)));
    found.ok_or(AccessError::NotHere(id))
}
