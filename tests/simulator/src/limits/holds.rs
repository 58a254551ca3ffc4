//! Checks that snapshots which are taken within intact write holds keep the order of dependent writes.
//!
//! Each volume has holds of its own, as on two nodes. A read of its counter stands for its snapshot.

use super::rig::{Host, LIMITED, NEIGHBOUR, Rig, fill, read, status_of};
use basalt_bdev::{Rates, WriteHolds};
use basalt_clock::Random;
use basalt_nvme_wire::Status;
use std::sync::Arc;
use std::time::Duration;

/// Time in which the writer gets through several rounds.
const ROUNDS: Duration = Duration::from_millis(50);

/// Event between the two snapshots.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Fault {
    Expiry,
    /// The nodes lose their holds, and a delayed call begins them again.
    Restart,
}

pub(super) fn give_snapshots_one_moment(rig: &mut Rig) {
    let hosts = [rig.connect(LIMITED, 1), rig.connect(NEIGHBOUR, 1)];
    let iops = rig.random.below(2) * 10_000;
    rig.set_limits(Rates { iops: [iops, 0, 0], ..Rates::default() });
    start_writer(rig, &hosts);
    let fault = if rig.random.chance(1, 4) { Fault::Expiry } else { Fault::Restart };
    let mut previous = 0;
    for fault in [None, Some(fault), None] {
        rig.pass(ROUNDS);
        let mut nodes = <[WriteHolds; 2]>::default();
        let begun = begin(rig, &mut nodes);
        let first = rig.run("a read in a hold", &hosts[0].queues[0], read(0, 512))[0];
        assert_ne!(std::mem::replace(&mut previous, first), first, "writes do not go on after a hold");
        match fault {
            None => rig.pass(ROUNDS),
            Some(Fault::Expiry) => rig.pass(WriteHolds::DURATION_MAX + ROUNDS),
            Some(Fault::Restart) => {
                end(rig, &mut std::mem::take(&mut nodes));
                rig.pass(ROUNDS);
                begin(rig, &mut nodes);
            }
        }
        let second = rig.run("a read in a hold", &hosts[1].queues[1], read(4096, 512))[0];
        if end(rig, &mut nodes) == begun {
            assert!(
                first.wrapping_sub(second) <= 1,
                "a confirmed group has the counters {first} and {second}"
            );
        } else {
            assert!(fault.is_some(), "a hold breaks without a fault");
        }
    }
}

/// Writes each number to the first volume, and after that to the second, through both reactors in turn.
fn start_writer(rig: &Rig, hosts: &[Host; 2]) {
    let (handle, volumes) = (rig.hosts.clone(), hosts.each_ref().map(|host| host.queues.clone()));
    drop(rig.hosts.spawn(async move {
        for number in (0..=u8::MAX).cycle() {
            for (queues, offset) in volumes.iter().zip([0, 4096]) {
                let status =
                    status_of(queues[usize::from(number % 2)].clone(), fill(offset, 512, number)).await;
                assert_eq!(status, Some(Status::SUCCESS), "a held write fails");
                handle.sleep(Duration::from_millis(1)).await;
            }
        }
    }));
}

fn begin(rig: &mut Rig, nodes: &mut [WriteHolds; 2]) -> [Option<u64>; 2] {
    [0, 1].map(|index| {
        let delay = Duration::from_micros(rig.random.within(1..3000));
        rig.pass(delay);
        nodes[index].begin(
            rig.now(),
            "attempt",
            rig.random.next_u64(),
            vec![Arc::clone(&rig.limiters[index])],
        )
    })
}

fn end(rig: &Rig, nodes: &mut [WriteHolds; 2]) -> [Option<u64>; 2] {
    nodes.each_mut().map(|node| node.end(rig.now(), "attempt"))
}
