//! Public interface of a mirror, through which its node drives it.

use std::fmt;
use std::rc::Rc;
use std::sync::Arc;

use basalt_desired::{DesiredReplication, MirrorPhase, MirrorReport, VolumePolicy};
use basalt_ids::Epoch;
use basalt_reactor::Handle;
use basalt_replica_wire::Dialer;

use crate::coordinator::Coordinator;
use crate::coordinator::scrub::Scrubber;
use crate::device::MirrorDevice;
use crate::limiter::RebuildLimiter;
use crate::settings::MirrorSettings;

/// Parameters of a mirror that are fixed for its lifetime.
pub struct MirrorSetup {
    /// Device to serve. Its previous mirror ends.
    pub device: Arc<MirrorDevice>,
    /// Source of links to all replicas, the local one too.
    pub dialer: Rc<dyn Dialer>,
    /// Epoch, which no mirror has used before.
    pub epoch: Epoch,
    /// Timeouts and sizes.
    pub settings: MirrorSettings,
    /// Throttle of the node.
    pub limiter: Rc<RebuildLimiter>,
    /// Callback for changes of [`Mirror::report`]. A task calls it, never a method of the mirror.
    pub changed: Box<dyn Fn()>,
}

/// Statistics of a mirror, for metrics. Counters begin at zero with each mirror.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct MirrorStats {
    /// In-sync replicas that have a session.
    pub members: u64,
    /// Bytes of the regions that are marked dirty.
    pub dirty_bytes: u64,
    /// Bytes of the regions that still need a resync after the takeover.
    pub unequal_bytes: u64,
    /// Bytes of the regions that out-of-sync replicas have missed, summed over them.
    pub missed_bytes: u64,
    /// Counter of the bytes that rebuilds copied.
    pub rebuilt_bytes: u64,
    /// Counter of the bytes that were compared after the takeover.
    pub resynced_bytes: u64,
    /// Counter of the failed reads that another replica answered.
    pub repaired_reads: u64,
    /// Counter of the sessions that failed.
    pub member_failures: u64,
}

/// Mirror of a volume at one epoch. Dropping it ends its service at once; its leases are released in the
/// background.
pub struct Mirror(Rc<Coordinator>);

impl Mirror {
    /// Begins the takeover, as tasks of the reactor of `handle`.
    #[must_use]
    pub fn start(handle: &Handle, setup: MirrorSetup, desired: &DesiredReplication) -> Self {
        Self(Coordinator::start(handle, setup, desired))
    }

    /// Epoch of the mirror.
    #[must_use]
    pub fn epoch(&self) -> Epoch {
        self.0.setup.epoch
    }

    /// Applies a new desired state of the mirror's epoch. One with an older set version is ignored.
    pub fn update(&self, desired: &DesiredReplication) {
        self.0.update(desired);
    }

    /// Applies the settings of the volume that concern its mirror: `minInSync`, and checksums, which repairs
    /// then use. Replicas may gain their checksums later. Call it before the reactor's next turn after the
    /// start, and whenever the settings change.
    pub fn apply_policy(&self, policy: &VolumePolicy) {
        if policy.checksums {
            self.0.enable_checksums();
        }
        self.0.require_in_sync(policy.in_sync_min());
    }

    /// Tells the mirror that its dialer has a new verdict on a node. A replica there is dropped unless it
    /// answers at once.
    pub fn apply_verdicts(&self) {
        self.0.apply_verdicts();
    }

    /// Returns the handle by which the volume is scrubbed.
    #[must_use]
    pub fn scrubber(&self) -> Scrubber {
        Scrubber(Rc::clone(&self.0))
    }

    /// Phase of the [report](Mirror::report), without the cost of the rest.
    #[must_use]
    pub fn phase(&self) -> MirrorPhase {
        self.0.phase()
    }

    /// State and requests for the control plane.
    #[must_use]
    pub fn report(&self) -> MirrorReport {
        self.0.report()
    }

    /// True while I/O waits for a failed replica to be dropped from the in-sync set.
    #[must_use]
    pub fn awaits_drop(&self) -> bool {
        self.0.awaits_drop()
    }

    /// Statistics for metrics.
    #[must_use]
    pub fn stats(&self) -> MirrorStats {
        self.0.stats()
    }

    /// Hands the volume over: takes no more requests, drains, flushes, clears the dirty marks and releases
    /// the leases. Takes less than half a second. The successor resyncs or waits out whatever is left by
    /// then.
    pub async fn stop(self) {
        self.0.stop().await;
    }
}

impl Drop for Mirror {
    fn drop(&mut self) {
        self.0.end();
    }
}

impl fmt::Debug for Mirror {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Mirror").field("epoch", &self.epoch()).finish_non_exhaustive()
    }
}
