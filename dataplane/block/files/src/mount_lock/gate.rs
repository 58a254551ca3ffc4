//! Gate between a disk and its user, which is open while the mount lock is known to be held.

use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicU64};

use basalt_bdev::{BlockDevice, Channel, Completion, DeviceInfo, IoError, OpenError, Rejected, Request};
use basalt_clock::Instant;
use basalt_reactor::Handle;

/// Permission to start requests. Only one reactor uses it; it is atomic because devices are `Sync`.
#[derive(Debug, Default)]
pub(super) struct Permit {
    valid_until_ns: AtomicU64,
    is_revoked: AtomicBool,
}

impl Permit {
    pub(super) fn extend(&self, until: Instant) {
        self.valid_until_ns.store(until.as_nanos(), Relaxed);
    }

    pub(super) fn is_valid(&self, now: Instant) -> bool {
        now.as_nanos() < self.valid_until_ns.load(Relaxed)
    }

    /// Ends the permission permanently. Returns true if it had ended before.
    pub(super) fn revoke(&self) -> bool {
        self.is_revoked.swap(true, Relaxed)
    }

    pub(super) fn is_revoked(&self) -> bool {
        self.is_revoked.load(Relaxed)
    }
}

#[derive(Debug)]
pub(super) struct GatedDevice {
    pub(super) device: Arc<dyn BlockDevice>,
    pub(super) permit: Arc<Permit>,
}

impl BlockDevice for GatedDevice {
    fn info(&self) -> &DeviceInfo {
        self.device.info()
    }

    fn open(&self, handle: &Handle) -> Result<Box<dyn Channel>, OpenError> {
        let (below, permit) = (self.device.open(handle)?, Arc::clone(&self.permit));
        Ok(Box::new(GatedChannel { below, permit, handle: handle.clone(), refused: Vec::new() }))
    }
}

struct GatedChannel {
    below: Box<dyn Channel>,
    permit: Arc<Permit>,
    handle: Handle,
    refused: Vec<Completion>,
}

impl Channel for GatedChannel {
    fn submit(&mut self, request: Request) -> Result<(), Rejected> {
        if self.permit.is_revoked() {
            let Request { tag, payload, .. } = request;
            self.refused.push(Completion { tag, result: Err(IoError::Fenced), payload });
            return Ok(());
        }
        // The time of the turn would be old after the process was stopped.
        if self.permit.is_valid(self.handle.precise_now()) {
            self.below.submit(request)
        } else {
            Err(Rejected(request))
        }
    }

    fn poll(&mut self, completions: &mut Vec<Completion>) -> usize {
        let refused = self.refused.len();
        completions.append(&mut self.refused);
        refused + self.below.poll(completions)
    }

    fn abort(&mut self, tag: u64) {
        self.below.abort(tag);
    }
}
