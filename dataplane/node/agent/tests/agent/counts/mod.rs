//! Costs of each kind of request to a default volume (docs/reference/performance.md, "Counts").
#![allow(clippy::print_stdout, reason = "the table is for people")]

mod disk;
mod rig;

use rig::Kind::{
    Append, FirstWrite, Flush, HotOverwrite, LongOverwrite, Overwrite, Overwrite128K, Overwrite512, Read,
    Rewrite,
};
use rig::{Counts, Kind, Rig, Setup};

const SMALL: u64 = 1 << 30;
const LARGE: u64 = 2 << 40;
const SLOW: u32 = 200;
const FAST: u32 = 100_000;

/// Loads of a written volume and of an empty one, in the order in which they run.
const WRITTEN: [(Kind, u32); 9] = [
    (Overwrite, SLOW),
    (Overwrite128K, SLOW),
    (Overwrite512, SLOW),
    (HotOverwrite, SLOW),
    (Flush, SLOW),
    (Read, SLOW),
    (Overwrite, FAST),
    (Read, FAST),
    (Rewrite, SLOW),
];
const EMPTY: [(Kind, u32); 3] = [(Append, SLOW), (FirstWrite, SLOW), (FirstWrite, FAST)];

#[test]
fn a_busy_volume_of_three_large_replicas_keeps_its_bounds() {
    check(Setup { replicas: 3, bytes: LARGE, has_fua: true }, &[(Overwrite, FAST), (Read, FAST)]);
}

#[test]
#[ignore = "takes a minute"]
fn nightly_three_replicas_keep_their_bounds() {
    check_all(3);
}

#[test]
#[ignore = "takes a minute"]
fn nightly_one_replica_keeps_its_bounds() {
    check_all(1);
}

#[test]
#[ignore = "takes 15 s"]
fn nightly_long_overwrites_keep_their_bounds() {
    check(Setup { replicas: 3, bytes: LARGE, has_fua: true }, &[(LongOverwrite, FAST)]);
}

fn check_all(replicas: usize) {
    for (bytes, has_fua) in [(LARGE, true), (LARGE, false), (SMALL, true), (SMALL, false)] {
        check(Setup { replicas, bytes, has_fua }, &WRITTEN);
    }
}

/// Counts all loads, prints their table, and then compares them with their bounds.
fn check(setup: Setup, written: &[(Kind, u32)]) {
    println!("\nreplicas: {}, GiB: {}, FUA: {}", setup.replicas, setup.bytes >> 30, setup.has_fua);
    println!("request          IOPS  steps  round trips  syncs  KiB read  KiB written  owner calls");
    let mut rows = Vec::new();
    for (mut rig, loads) in [(Rig::written(setup), written), (Rig::empty(setup), &EMPTY)] {
        for &(kind, iops) in loads {
            let counts = rig.count(kind, iops);
            let Counts { steps, syncs, kib_read, kib_written, owner_calls, .. } = counts;
            let trips = counts.round_trips.map_or("-".into(), |trips| format!("{trips:.2}"));
            print!("{:14}{iops:7}{steps:7.2}{trips:>13}", format!("{kind:?}"));
            println!("{syncs:7.2}{kib_read:10.1}{kib_written:13.1}{owner_calls:13.2}");
            rows.push((kind, iops, counts));
        }
    }
    for (kind, iops, counts) in rows {
        let case = format!("{kind:?} at {iops} IOPS, {setup:?}: {counts:?}");
        assert!(counts.steps <= steps_max(setup, kind, iops), "too many steps: {case}");
        assert!(counts.round_trips.is_none_or(|trips| trips <= round_trips_max(setup, kind)), "{case}");
        // Fewer steps would mean that the volume does not write through.
        let is_write = !matches!(kind, Read | Flush);
        assert!(!is_write || counts.steps >= if setup.has_fua { 1.0 } else { 2.0 }, "too few steps: {case}");
        let replicas = setup.replicas as f64;
        if setup.has_fua {
            assert!(counts.syncs <= 0.2 * replicas, "too many syncs: {case}");
        }
        // A lone replica's write also calls the owner, which writes a page of the checksum log.
        let log = if is_write && setup.replicas == 1 { 1.0 } else { 0.0 };
        let (calls, kib_written) = (counts.owner_calls - log, counts.kib_written - 4.0 * log);
        if kind == Append {
            // One grant and one commit for each chunk, and its zeroes.
            assert!(calls <= replicas / 8.0 && kib_written <= 8.0 * replicas, "{case}");
        } else if setup.bytes == SMALL && matches!(kind, Read | HotOverwrite) {
            assert!(calls < 0.01 && counts.kib_read + kib_written <= 4.0 * replicas, "{case}");
        } else if setup.bytes == SMALL && kind == Rewrite {
            assert!(counts.kib_read <= 4.0 * log, "{case}");
        }
    }
}

/// Bound of the serial disk steps. With FUA the goal is 1.1 for a read or an overwrite of a hot region, and
/// 2.2 for any other write. A request that misses it is pinned at its count.
fn steps_max(setup: Setup, kind: Kind, iops: u32) -> f64 {
    let (is_large, is_mirrored) = (setup.bytes == LARGE, setup.replicas > 1);
    let (with_fua, without) = match (kind, iops) {
        (Flush, _) => (0.01, 0.01),
        // Missed: these reads follow writes, and evict changed pages of checksums under their regions' locks.
        (Read, FAST) if is_large => (1.15, 1.15),
        (Read, _) => (1.1, 1.1),
        // Missed: a lone replica's record in the checksum log is durable before the write begins. Under load
        // it also waits for the running write of the log, and for its page of checksums.
        (Overwrite, FAST) if !is_mirrored && is_large => (3.6, 6.25),
        (Overwrite, FAST) if !is_mirrored => (2.5, 5.05),
        (Overwrite | Overwrite128K, _) if !is_mirrored && is_large => (3.05, 6.0),
        (Overwrite512, _) if !is_mirrored && is_large => (4.05, 7.0),
        (Overwrite512, _) if !is_mirrored => (3.05, 5.05),
        // Missed: the disk has blocks of 512 bytes, so the log needs the checksums of the old sectors too.
        (Rewrite, _) if !is_mirrored => (3.05, 5.05),
        // Without other replicas to compare with, no idle region stays open.
        (HotOverwrite, _) if !is_mirrored && is_large => (2.6, 4.9),
        (Overwrite | Overwrite128K | HotOverwrite | Append, _) if !is_mirrored => (2.2, 4.4),
        // Missed: the record is written beside the data, but waits for the running write of the log.
        (FirstWrite, FAST) if !is_mirrored => (4.95, 7.1),
        // Without FUA, a write waits for the end of the running sync too.
        (Overwrite | LongOverwrite, FAST) => (1.1, 2.5),
        (Overwrite | Overwrite128K, _) if is_large => (2.2, 4.4),
        (Overwrite | Overwrite128K | HotOverwrite | LongOverwrite | Rewrite | Append, _) => (1.1, 2.2),
        // Missed: the marks, the page of checksums and a read of the rest of the unit precede the write.
        (Overwrite512, _) if is_large => (3.45, 5.15),
        (Overwrite512, _) => (2.2, 3.3),
        // Missed: after the mirror's mark, writes that find the journal busy wait for its running group.
        (FirstWrite, FAST) if is_large => (2.75, 6.75),
        (FirstWrite, FAST) => (1.75, 3.8),
        // The mirror's mark, and then the data beside its intent.
        (FirstWrite, _) if is_mirrored => (2.0, 4.0),
        (FirstWrite, _) => (2.2, 4.4),
    };
    if setup.has_fua { with_fua } else { without }
}

/// Bound of the serial round trips: the host's, the link's, and one for a write that needs a dirty mark.
fn round_trips_max(setup: Setup, kind: Kind) -> f64 {
    match kind {
        _ if setup.replicas == 1 => 1.0,
        Read | Flush => 1.0,
        FirstWrite => 3.0,
        Overwrite | Overwrite128K | Overwrite512 if setup.bytes == LARGE => 2.6,
        _ => 2.1,
    }
}
