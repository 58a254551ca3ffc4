//! Limiters of the node's volumes and sockets (docs/internals/io-limits.md).

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::sync::Arc;

use basalt_bdev::{LimitCounts, Limiter, Rates};
use basalt_clock::Instant;
use basalt_desired::{DesiredVolume, IoLimits};
use basalt_ids::VolumeId;

/// Place at which a volume's limits are applied.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Site {
    /// Socket of a virtual machine. Its task sets the limits.
    Socket,
    /// Targets of all protocols.
    Target,
}

/// All limiters. Every export has one, so that limits can be added while hosts are connected.
#[derive(Default)]
pub(crate) struct Limiters(RefCell<BTreeMap<(VolumeId, Site), Arc<Limiter>>>);

impl Limiters {
    pub(crate) fn get(&self, volume: VolumeId, site: Site) -> Arc<Limiter> {
        Arc::clone(self.0.borrow_mut().entry((volume, site)).or_default())
    }

    /// Drops unused limiters, and sets the limits of these volumes, also if they are yet to be exported.
    pub(crate) fn reconcile(&self, now: Instant, volumes: &[Arc<DesiredVolume>]) {
        let mut limiters = self.0.borrow_mut();
        limiters.retain(|_, limiter| is_used(limiter));
        for volume in volumes {
            let key = (volume.id, Site::Target);
            if !volume.policy.limits.is_none() || limiters.contains_key(&key) {
                limiters.entry(key).or_default().set(now, rates(volume.policy.limits));
            }
        }
    }

    /// Counters of the volumes that have limits or were throttled, summed over both sites.
    pub(crate) fn counts(&self) -> BTreeMap<VolumeId, LimitCounts> {
        let mut sums = BTreeMap::<VolumeId, LimitCounts>::new();
        for ((volume, _), limiter) in self.0.borrow().iter().filter(|(_, limiter)| is_used(limiter)) {
            let counts = limiter.counts();
            if counts != LimitCounts::default() {
                let sum = sums.entry(*volume).or_default();
                sum.rates = counts.rates;
                sum.throttled = [0, 1].map(|lane| sum.throttled[lane] + counts.throttled[lane]);
                sum.waited = [0, 1].map(|lane| sum.waited[lane] + counts.waited[lane]);
            }
        }
        sums
    }
}

pub(crate) fn rates(limits: IoLimits) -> Rates {
    Rates {
        iops: [limits.iops, limits.read_iops, limits.write_iops],
        bandwidth: [limits.bandwidth, limits.read_bandwidth, limits.write_bandwidth],
        burst_seconds: limits.burst_seconds,
    }
}

fn is_used(limiter: &Arc<Limiter>) -> bool {
    Arc::strong_count(limiter) > 1
}
