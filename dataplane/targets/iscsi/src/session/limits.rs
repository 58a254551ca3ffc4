//! Commands that wait for their volume's I/O limits (docs/internals/io-limits.md).
//!
//! A command pays when it is its turn, before it gets memory. One that has to wait leaves the session's
//! queue, so that others pass it, but counts as started, so that no ORDERED one does. It returns to the
//! queue's front.

use std::sync::Arc;

use basalt_bdev::{Cost, Throttle};
use basalt_dma::Payload;
use basalt_reactor::Handle;
use basalt_scsi::{AccessState, LogicalUnit, Lun};

use super::task::{State, Task};
use super::{PARKED_BYTES_MAX, Session, Slot};
use crate::parameters::FIRST_BURST_BYTES_MAX;
use crate::sender::WINDOW;
use crate::target::Target;

/// Throttles of a session, one for each disk that can have limits.
#[derive(Debug)]
pub(super) struct Limits {
    /// Ascending by LUN.
    disks: Vec<(Lun, Arc<LogicalUnit>, Throttle)>,
    has_throttled: bool,
}

impl Limits {
    pub(super) fn of(target: &Target, handle: &Handle) -> Option<Self> {
        let limited = |(lun, disk): (Lun, Arc<LogicalUnit>)| {
            let throttle = Throttle::new(handle, disk.device().limiter()?);
            Some((lun, disk, throttle))
        };
        let disks: Vec<_> = target.disks().into_iter().filter_map(limited).collect();
        (!disks.is_empty()).then_some(Self { disks, has_throttled: false })
    }

    #[inline]
    fn at(&mut self, lun: Lun) -> Option<(&LogicalUnit, &mut Throttle)> {
        let index = self.disks.binary_search_by_key(&lun, |(lun, ..)| *lun).ok()?;
        let (_, disk, throttle) = &mut self.disks[index];
        Some((disk, throttle))
    }

    /// Takes a waiting command out of its throttle.
    pub(super) fn remove(&mut self, is_meant: &dyn Fn(Slot) -> bool) -> Option<Slot> {
        self.disks.iter_mut().find_map(|(.., throttle)| throttle.remove(is_meant))
    }

    /// Pays for the present part of a command, or returns its cost if it has to wait.
    #[inline]
    pub(super) fn pay(&mut self, task: &mut Task) -> Result<(), Cost> {
        if !task.is_paid
            && task.failure.is_none()
            && let Some((disk, throttle)) = self.at(Lun::from_bytes(task.header.lun()))
            && let Some(cost) = disk.cost(&task.header.cdb(), (task.bytes_in() + task.bytes_out()) as u64)
            && !throttle.admit(cost)
        {
            self.has_throttled = true;
            return Err(cost);
        }
        task.is_paid = true;
        Ok(())
    }

    /// Charges the cost that depends on a command's data.
    #[inline]
    pub(super) fn charge_data(&mut self, lun: Lun, cdb: &[u8; 16], data: &Payload) {
        if let Some((disk, throttle)) = self.at(lun)
            && let Some(cost) = disk.cost_of_data(cdb, data)
        {
            throttle.charge(cost);
        }
    }
}

impl Session {
    /// True while commands wait for the limits.
    #[inline]
    pub(crate) fn is_throttled(&self) -> bool {
        self.limits.as_ref().is_some_and(|limits| {
            limits.has_throttled && limits.disks.iter().any(|(.., throttle)| throttle.has_waiting())
        })
    }

    /// Most unsolicited data that waiting commands may hold. Limits must fail no command, so a throttled
    /// session may park a full window.
    pub(super) fn parked_bytes_max(&self) -> usize {
        match self.limits {
            Some(Limits { has_throttled: true, .. }) => (WINDOW * FIRST_BURST_BYTES_MAX) as usize,
            _ => PARKED_BYTES_MAX,
        }
    }

    /// Pays for a queued command, or hands it to the throttle and returns true.
    pub(super) fn throttle(&mut self, slot: Slot) -> bool {
        let Some(limits) = &mut self.limits else { return false };
        let Err(cost) = limits.pay(&mut self.tasks[slot]) else { return false };
        let lun = Lun::from_bytes(self.tasks[slot].header.lun());
        let (_, throttle) = limits.at(lun).expect("a throttle has refused the command");
        throttle.wait(slot, cost);
        self.note_start(slot);
        self.tasks[slot].state = State::Throttled;
        true
    }

    /// Returns the next command whose wait is over to the queue; false if there is none. A standby makes no
    /// command wait, since it will refuse them.
    #[inline]
    pub(crate) fn release_throttled(&mut self) -> bool {
        // A paid command that still waits for memory must not be overtaken.
        if !self.is_throttled() || self.queued.front().is_some_and(|slot| self.tasks[*slot].is_paid) {
            return false;
        }
        let mut disks = self.limits.iter_mut().flat_map(|limits| &mut limits.disks);
        let released = disks.find_map(|(_, disk, throttle)| match disk.access() {
            _ if !throttle.has_waiting() => None,
            AccessState::Optimized | AccessState::NonOptimized => throttle.release(),
            _ => throttle.remove(&|_| true),
        });
        released.inspect(|slot| self.requeue(*slot)).is_some()
    }

    /// Ends the wait of commands that are bound to fail.
    pub(super) fn release_failed(&mut self) {
        while let Some(limits) = &mut self.limits {
            let Some(slot) = limits.remove(&|slot| self.tasks[slot].failure.is_some()) else {
                break;
            };
            self.requeue(slot);
        }
    }

    fn requeue(&mut self, slot: Slot) {
        let task = &mut self.tasks[slot];
        (task.state, task.is_paid) = (State::Queued, true);
        self.started -= 1;
        self.queued.push_front(slot);
    }
}
