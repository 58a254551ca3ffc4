//! Flow steering: the stack that has a connection, whichever queue its segments arrive on.

use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering::Relaxed};

const BUCKET_BITS: u32 = 16;

/// Owners of the flows of one interface, by their hashes. A bucket has a reference count in its upper half
/// and a stack's index in its lower one. It guards no other memory.
#[derive(Debug)]
pub struct Owners(Box<[AtomicU32]>);

const ONE_CLAIM: u32 = 1 << 16;

/// Reference to a bucket, which keeps it with its stack.
pub(super) struct BucketRef {
    owners: Arc<Owners>,
    flow: u64,
}

impl Default for Owners {
    fn default() -> Self {
        Self((0..1 << BUCKET_BITS).map(|_| AtomicU32::new(0)).collect())
    }
}

impl Owners {
    /// Claims a flow for `stack`, or returns the other stack that has it.
    pub(super) fn claim(self: &Arc<Self>, flow: u64, stack: u16) -> Result<BucketRef, u16> {
        let owner = |bucket: u32| (bucket & 0xffff) as u16;
        let claimed = |bucket| match bucket {
            ..ONE_CLAIM => Some(ONE_CLAIM + u32::from(stack)),
            _ => (owner(bucket) == stack).then_some(bucket + ONE_CLAIM),
        };
        self.bucket(flow).fetch_update(Relaxed, Relaxed, claimed).map_err(owner)?;
        Ok(BucketRef { owners: Arc::clone(self), flow })
    }

    /// Fibonacci hashing.
    fn bucket(&self, flow: u64) -> &AtomicU32 {
        &self.0[(flow.wrapping_mul(0x9e37_79b9_7f4a_7c15) >> (64 - BUCKET_BITS)) as usize]
    }
}

impl Drop for BucketRef {
    fn drop(&mut self) {
        self.owners.bucket(self.flow).fetch_sub(ONE_CLAIM, Relaxed);
    }
}
