//! Checks that the waiting writes of a controller which its host has given up overwrite no newer data.

use super::rig::{LIMITED, Rig, fill, read, write};
use basalt_bdev::Rates;
use basalt_clock::Random;
use basalt_nvme_wire::Status;
use std::time::Duration;

/// The host ignores its old controller and leaves it open, which is how a lost FIN looks to the target.
pub(super) fn keeps_newer_data(rig: &mut Rig) {
    let old = rig.connect(LIMITED, 1);
    let second_path = rig.random.chance(1, 2).then(|| rig.connect(LIMITED, 1));
    rig.set_limits(Rates { iops: [0, 0, 100], ..Rates::default() });
    // The write to block 0 is the last, and is due after 240 ms.
    let _given_up: Vec<_> =
        (0..30).rev().map(|block| rig.submit(&old.queues[1], write(block * 512, 512))).collect();
    let delay = Duration::from_micros(rig.random.within(3_000..30_000));
    rig.pass(delay);
    let new = second_path.unwrap_or_else(|| rig.connect(LIMITED, 1));
    let queue = &new.queues[usize::from(rig.random.chance(1, 2))];
    rig.run("a write to other blocks", queue, write(30 * 512, 512));
    for (what, byte) in [("the repeated write", 1), ("the newer write", 2)] {
        let mut task = rig.submit(queue, fill(0, 512, byte));
        rig.pass_while(Duration::from_millis(400), &|| !task.is_done());
        assert_eq!(task.take_output(), Some(Some(Status::SUCCESS)), "{what} fails");
    }
    rig.pass(Duration::from_millis(400));
    assert_eq!(rig.run("a read", queue, read(0, 512))[0], 2, "an old write overwrites newer data");
}
