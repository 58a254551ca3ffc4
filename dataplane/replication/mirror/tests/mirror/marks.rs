//! Cost of dirty marks.

use crate::replica::Fault;
use crate::rig::{SECOND, run, serving};

/// The rig's rounds last 1 s instead of 5, so this stands for 100 writes a second.
#[test]
fn sparse_random_writes_to_a_large_volume_seldom_wait_for_a_mark() {
    const TIB: u64 = 1 << 28;
    run(async |rig| {
        rig.resize(TIB);
        rig.order(|order| order.write_through = true);
        rig.take_over().await;
        let marks = async |writes| {
            let before = rig.replica(1).marks;
            for lba in (0..writes).map(|_| rig.handles[0].random_u64() % TIB) {
                futures::future::join(rig.write(lba..lba + 1, 1), rig.sleep(SECOND / 500)).await;
            }
            rig.replica(1).marks - before
        };
        marks(30_000).await;
        let waits = marks(5_000).await;
        println!("{waits} of 5,000 writes waited for a mark");
        assert!(waits < 200);
        assert!(rig.time(rig.settle()).await < 3 * SECOND, "an idle volume keeps no marks");
    });
}

#[test]
fn only_cached_writes_need_a_flush_to_clear_their_marks() {
    serving(async |rig| {
        // The first flush is for what an earlier mirror may have left in the caches.
        for (write_through, flushes) in [(true, 1), (true, 1), (false, 2), (true, 2)] {
            rig.order(|order| order.write_through = write_through);
            rig.write(0..1, 1 + u8::from(write_through)).await;
            rig.settle().await;
            assert_eq!(rig.replica(2).flushes, flushes);
        }
    });
}

#[test]
fn a_drop_and_a_return_flush_only_a_volume_with_marks() {
    serving(async |rig| {
        for is_dirty in [false, true] {
            rig.write(0..1, 1 + u8::from(is_dirty)).await;
            if !is_dirty {
                rig.settle().await;
            }
            let before = [2, 3].map(|id| rig.replica(id).flushes);
            rig.replica(3).fault = Some(Fault::Dead);
            rig.until(|| rig.members() == [1, 2]).await;
            assert_eq!(rig.replica(2).flushes > before[0], is_dirty);
            rig.replica(3).fault = None;
            rig.rebuild(3).await;
            assert_eq!(rig.replica(3).flushes > before[1], is_dirty);
        }
    });
}
