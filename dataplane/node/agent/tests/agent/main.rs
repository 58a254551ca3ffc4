//! The agent on disks in memory, with a target that is a list.
#![allow(clippy::unwrap_used, reason = "a test may panic")]

mod attachments;
mod cache;
mod checksums;
mod cluster;
mod conversion;
mod counts;
mod deletion;
mod desired_states;
mod disk_health;
mod encryption;
mod foreign_pools;
mod guest;
mod imports;
mod iscsi;
mod keyed;
mod layers;
mod limits;
mod links;
mod members;
mod node;
mod owners;
mod pool_disks;
mod pools;
mod quiet;
mod rdma;
mod remedies;
mod renewal;
mod reopening;
mod replication;
mod reservations;
mod rest;
mod rot;
mod snapshots;
mod sockets;
mod space;
#[path = "../../../../block/lvol/tests/integration/support/mod.rs"]
mod support;
mod volumes;

#[cfg(basalt_planted)]
#[test]
fn every_planted_bug_is_found() {
    let finders: [(&str, fn()); 2] = [
        ("agent-foreign-tombstone", deletion::only_a_matching_tombstone_deletes),
        ("agent-recreates-lost-volume", pool_disks::lost_data_is_reported_and_never_replaced_by_nothing),
    ];
    std::panic::set_hook(Box::new(|_| {}));
    for (bug, finder) in finders {
        basalt_clock::fault::plant(Some(bug));
        let found = std::panic::catch_unwind(finder).is_err();
        basalt_clock::fault::plant(None);
        assert!(found, "{bug} was not found");
    }
}
