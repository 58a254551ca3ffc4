//! The scenario: a guest works while its daemon is killed, its front end reconnects, and its memory is mapped
//! anew.
//!
//! Every request must complete once and without an error, and every read must return what was written last.
//! After a power failure that holds for all that was flushed, or written by a driver that knows no flush.

use std::ops::Range;

use basalt_clock::{Instant, Random};
use virtio_bindings::virtio_blk::{
    VIRTIO_BLK_F_FLUSH, VIRTIO_BLK_T_DISCARD, VIRTIO_BLK_T_FLUSH, VIRTIO_BLK_T_IN, VIRTIO_BLK_T_OUT,
    VIRTIO_BLK_T_WRITE_ZEROES,
};
use virtio_bindings::virtio_ring::VIRTIO_RING_F_EVENT_IDX;

use super::{Answer, DeviceOpener, Guest, Rig, target_of};

/// Path of the simulated disk.
pub const DISK_PATH: &str = "/disk";
/// Size with which the opener creates it. Its blocks have 512 bytes.
pub const DISK_BYTES: u64 = Guest::SLOTS as u64 * SLOT_SECTORS * 512;
/// Sectors that one slot alone uses: few, so that a late write meets newer data.
const SLOT_SECTORS: u64 = 8;
const REQUESTS: u64 = 2_500;

/// Step of a run.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Event {
    /// The request of this slot has completed.
    Completed(u16),
    /// A fault of this kind strikes.
    Fault(&'static str),
}

/// Runs the scenario, and tells `observe` each step.
///
/// # Panics
/// If a check fails.
pub fn run(seed: u64, open: DeviceOpener, observe: &mut dyn FnMut(Instant, Event)) {
    run_on(Rig::new(seed, open), false, observe);
}

/// Runs the scenario with virtio-scsi.
///
/// # Panics
/// If a check fails.
pub fn run_scsi(seed: u64, open: DeviceOpener, observe: &mut dyn FnMut(Instant, Event)) {
    run_on(scsi_rig(seed, open), false, observe);
}

/// Runs the scenario with live migrations: an even seed with virtio-blk, an odd one with virtio-scsi.
///
/// # Panics
/// If a check fails.
pub fn run_migration(seed: u64, open: DeviceOpener, observe: &mut dyn FnMut(Instant, Event)) {
    run_on(if seed.is_multiple_of(2) { Rig::new(seed, open) } else { scsi_rig(seed, open) }, true, observe);
}

fn scsi_rig(seed: u64, open: DeviceOpener) -> Rig {
    Rig::scsi(seed, Box::new(move |handle| target_of([open(handle)])))
}

fn run_on(rig: Rig, migrates: bool, observe: &mut dyn FnMut(Instant, Event)) {
    let mut run = Run {
        rig,
        stamps: (0..DISK_BYTES / 512).map(|_| Some(0)).collect(),
        pending: vec![None; Guest::SLOTS.into()],
        requests: 0,
        observe,
    };
    while run.requests < REQUESTS {
        // A lost kick shows only when the daemon sleeps and nothing else wakes it.
        if run.rig.random.chance(1, 20) {
            run.rig.settle();
        }
        for slot in 0..Guest::SLOTS {
            run.submit(slot);
        }
        if run.rig.random.chance(1, 20) {
            run.strike();
        }
        if migrates && run.rig.random.chance(1, 4) {
            run.migrate();
        }
        run.collect();
    }
    run.lose_power();
}

struct Run<'a> {
    rig: Rig,
    /// Content of each sector: the number of its last write, 0 for zeroes, `None` after a discard.
    stamps: Vec<Option<u64>>,
    /// Sectors of each slot's request.
    pending: Vec<Option<Range<usize>>>,
    requests: u64,
    observe: &'a mut dyn FnMut(Instant, Event),
}

impl Run<'_> {
    fn submit(&mut self, slot: u16) {
        if self.pending[usize::from(slot)].is_some() {
            return;
        }
        self.requests += 1;
        let (random, guest) = (&mut self.rig.random, &mut self.rig.guest);
        let end = u64::from(slot + 1) * SLOT_SECTORS;
        let first = random.within(end - SLOT_SECTORS..end);
        let count = 1 + random.below(end - first);
        let [from, to] = [first, first + count].map(|sector| usize::try_from(sector).expect("a small disk"));
        let range = [first, count].map(u64::to_le_bytes).concat();
        match random.below(16) {
            0 => guest.submit(slot, VIRTIO_BLK_T_FLUSH, 0, &[], 0),
            1 => {
                self.stamps[from..to].fill(None);
                guest.submit(slot, VIRTIO_BLK_T_DISCARD, 0, &range, 0);
            }
            2 => {
                self.stamps[from..to].fill(Some(0));
                guest.submit(slot, VIRTIO_BLK_T_WRITE_ZEROES, 0, &range, 0);
            }
            3..10 => {
                self.stamps[from..to].fill(Some(self.requests));
                let data: Vec<_> = (from..to).map(|sector| content(sector, self.requests)).collect();
                guest.submit(slot, VIRTIO_BLK_T_OUT, first, &data.concat(), 0);
            }
            _ => guest.submit(slot, VIRTIO_BLK_T_IN, first, &[], (to - from) * 512),
        }
        self.pending[usize::from(slot)] = Some(from..to);
    }

    /// Waits for some answers, if any are due, and checks them.
    fn collect(&mut self) -> bool {
        if self.pending.iter().all(Option::is_none) {
            return false;
        }
        for answer in self.rig.until(|rig| Some(rig.guest.answers()).filter(|answers| !answers.is_empty())) {
            let sectors = self.pending[usize::from(answer.slot)].take().expect("the slot has a request");
            self.check(sectors, &answer);
            (self.observe)(self.rig.world.now(), Event::Completed(answer.slot));
        }
        true
    }

    fn check(&self, sectors: Range<usize>, answer: &Answer) {
        assert_eq!(answer.status, 0, "the guest sees an error");
        for (sector, found) in sectors.zip(answer.data.chunks(512)) {
            let stamp = self.stamps[sector];
            assert!(
                stamp.is_none_or(|stamp| found == content(sector, stamp)),
                "sector {sector} lacks write {stamp:?}"
            );
        }
    }

    fn strike(&mut self) {
        let rig = &mut self.rig;
        for _ in 0..rig.random.below(4) {
            rig.step();
        }
        let kind = match rig.random.below(9) {
            0..3 => {
                rig.kill();
                rig.connect();
                rig.start();
                "daemon killed"
            }
            3..5 => {
                rig.connect();
                rig.start();
                "front end reconnected"
            }
            5 => {
                rig.stop();
                rig.start();
                "guest paused"
            }
            choice @ 6..8 => {
                rig.remap(usize::from(choice == 7));
                "memory remapped"
            }
            _ => {
                self.lose_power();
                "power lost"
            }
        };
        (self.observe)(self.rig.world.now(), Event::Fault(kind));
    }

    /// Takes one step of a migration.
    fn migrate(&mut self) {
        let rig = &mut self.rig;
        let kind = match rig.random.below(8) {
            _ if !rig.is_migrating() => return rig.begin_migration(),
            0..3 => return rig.copy_dirty_pages(),
            3 => {
                rig.resize_dirty_log();
                "dirty log resized"
            }
            4 => {
                rig.cancel_migration();
                "migration cancelled"
            }
            5 => {
                rig.stop_and_copy();
                rig.start();
                rig.cancel_migration();
                "switchover failed"
            }
            _ => {
                rig.stop_and_copy();
                rig.switch_over();
                "guest migrated"
            }
        };
        (self.observe)(self.rig.world.now(), Event::Fault(kind));
    }

    /// Ends daemon and guest once all is durable. The next guest has other features, and reads the whole
    /// disk.
    fn lose_power(&mut self) {
        while self.collect() {}
        let rig = &mut self.rig;
        if rig.guest.is_scsi || rig.guest.features & 1 << VIRTIO_BLK_F_FLUSH != 0 {
            assert_eq!(rig.request(VIRTIO_BLK_T_FLUSH, 0, &[], 0).status, 0);
        }
        assert!(rig.guest.margins_are_intact(), "a write outside of guest memory");
        rig.world.power_fail(rig.node);
        rig.world.power_on(rig.node);
        rig.kill();
        rig.connect();
        let declined = rig.random.next_u64() & (1 << VIRTIO_BLK_F_FLUSH | 1 << VIRTIO_RING_F_EVENT_IDX);
        // The indices wrap soon.
        rig.boot(declined, u16::MAX - 20);
        let answer = rig.request(VIRTIO_BLK_T_IN, 0, &[], self.stamps.len() * 512);
        self.check(0..self.stamps.len(), &answer);
    }
}

fn content(sector: usize, stamp: u64) -> Vec<u8> {
    (stamp * ((sector as u64) << 32 | 1)).to_le_bytes().repeat(64)
}
