//! Tests of pools and logical volumes through their public interface.
#![allow(clippy::unwrap_used, reason = "a test fails by panicking")]

mod ageing;
mod blocks;
mod caches;
mod check;
mod checksums;
mod chunks;
mod compaction;
mod concurrent;
mod conversion;
mod costs;
mod crash;
mod damaged;
mod epochs;
mod faults;
mod features;
mod file;
mod full;
mod golden;
mod intents;
mod leaving;
mod members;
mod model;
mod pool;
mod rot;
mod scrub;
mod stale_disks;
mod striped;
mod succession;
mod support;
mod syncs;
mod thin;
mod tracked_pool;
mod traffic;
mod trash;
mod wipe;
