//! Caches in front of the nodes' disks, and their rot.

use super::WAIT_MAX;
use crate::data::volume::Ask;
use crate::event;
use crate::replication::world::World;
use crate::run::Violation;
use basalt_cache::Stats;
use basalt_clock::Random;
use basalt_desired::CacheMode;
use basalt_model::{CacheSpec, DiskPath, Mutation};
use std::time::Duration;

/// Path of each node's fast disk.
const FAST_DISK: &str = "/dev/fast";

/// Size of a fast disk: the least that a cache takes.
const FAST_BYTES: u64 = 16 << 20;

/// Bytes of a fast disk that hold its log (docs/internals/cache.md, "Format").
const LOG: std::ops::Range<u64> = 1 << 20..FAST_BYTES - (1 << 20);

/// Time in which a cache appends its waiting lines, and stores how far it has cleaned.
const SETTLING: Duration = Duration::from_secs(2);

impl World {
    pub(super) fn add_caches(&mut self, mode: CacheMode) {
        let disks = vec![DiskPath::new(FAST_DISK).expect("a valid path")];
        self.cache = Some(CacheSpec { disks, mode, allow_single_replicas: true, ..CacheSpec::default() });
        self.living().into_iter().for_each(|node| {
            self.fleet.world.create_disk(self.machine(node), FAST_DISK, FAST_BYTES);
        });
        self.put_nodes();
    }

    /// Waits until the slow disks have all data of the caches, and the caches have stored that.
    pub(in crate::replication) fn await_cleaning(&mut self) -> Result<(), Violation> {
        let cleaned = |world: &Self| {
            let all = world.living().into_iter().filter_map(|node| world.cache_stats(node));
            all.map(|stats| (stats.dirty_bytes == 0).then_some(stats.cleaned_bytes)).sum::<Option<u64>>()
        };
        let writes_back = self.cache.as_ref().is_some_and(|cache| cache.mode == CacheMode::WriteBack);
        let end = self.now() + WAIT_MAX;
        while writes_back && self.now() < end {
            let before = cleaned(self);
            self.pass(SETTLING)?;
            if before.is_some() && before == cleaned(self) {
                break;
            }
        }
        Ok(())
    }

    /// Flips bits in half of the clean lines of a member's cache. The slow disk has them all, so no host may
    /// notice, and no checksum of the pool.
    pub(super) fn rot_cache(&mut self) -> Result<(), Violation> {
        let node = self.subject().roles.target;
        if self.cache_stats(node).is_none() {
            return Ok(());
        }
        self.subject().hosts.sweep(None, Ask::Read);
        self.wake_hosts();
        self.pass(SETTLING)?;
        self.await_cleaning()?;
        event!("fault: the cache of node {node} rots");
        self.control.tally.fault("rot of a cache", 1);
        let (machine, world) = (self.machine(node), &self.fleet.world);
        let id = world.read_disk(machine, FAST_DISK.as_ref(), 32, 16);
        for slot in LOG.step_by(4096) {
            let is_header = world.read_disk(machine, FAST_DISK.as_ref(), slot + 8, 16) == id;
            if !is_header && self.random.chance(1, 2) {
                world.corrupt_disk(machine, FAST_DISK.as_ref(), slot + self.random.within(64..4096), 1);
            }
        }
        if self.has_checksums {
            self.order(Mutation::ScrubVolume { name: self.subject().name.clone() });
        }
        Ok(())
    }

    fn cache_stats(&self, node: usize) -> Option<Stats> {
        self.nodes[node].agent()?.pool_counts().first()?.cache
    }
}
