//! I/O limits of a controller's disks (docs/internals/io-limits.md).

use std::sync::Arc;

use basalt_bdev::{Cost, WindowedThrottle};
use basalt_reactor::Handle;
use basalt_scsi::{LogicalUnit, Lun, Target};

use super::wire::Request;

/// Throttled commands, and their bytes, at which others stay in their rings. A queue's stop waits for them.
const WAITING_MAX: usize = 64;
const WAITING_BYTES_MAX: u64 = 16 << 20;

/// Throttles of a controller, one for each disk that can have limits.
#[derive(Default)]
pub(super) struct Limits {
    /// Version of the target that `disks` shows.
    version: u64,
    /// Disks, each with the index of its throttle.
    disks: Vec<(Lun, Arc<LogicalUnit>, usize)>,
    /// The throttle of an unplugged disk stays, because commands may still wait in it.
    pub(super) throttles: Vec<WindowedThrottle>,
}

impl Limits {
    /// Follows disks that were plugged or unplugged. `is_used` tells whether a throttle counts a command.
    #[inline]
    pub(super) fn refresh(&mut self, target: &Target, handle: &Handle, is_used: impl Fn(usize) -> bool) {
        if std::mem::replace(&mut self.version, target.version()) == self.version {
            return;
        }
        self.disks.retain(|(lun, disk, _)| target.unit(*lun).is_some_and(|unit| Arc::ptr_eq(&unit, disk)));
        for (lun, disk) in target.units() {
            let is_new = self.disks.iter().all(|(known, ..)| *known != lun);
            let Some(limiter) = disk.device().limiter().filter(|_| is_new) else { continue };
            let is_free = |index: &usize| !is_used(*index) && self.disks.iter().all(|(.., at)| at != index);
            let index = (0..self.throttles.len()).find(is_free).unwrap_or(self.throttles.len());
            let throttle = WindowedThrottle::new(handle, limiter);
            match self.throttles.get_mut(index) {
                Some(free) => *free = throttle,
                None => self.throttles.push(throttle),
            }
            self.disks.push((lun, disk, index));
        }
    }

    /// Throttle and cost of a command with all its parts; `None` if it is never throttled.
    #[inline]
    pub(super) fn cost(&self, request: &Request) -> Option<(usize, Cost)> {
        let (_, disk, index) = self.disks.iter().find(|(lun, ..)| *lun == request.lun)?;
        Some((*index, disk.cost(&request.cdb, bytes(request))?))
    }

    /// Next command whose wait is over.
    #[inline]
    pub(super) fn release(&mut self) -> Option<usize> {
        self.throttles.iter_mut().find_map(WindowedThrottle::release)
    }

    /// True while enough commands wait. `request` returns the command of a slot, unless it was aborted.
    #[inline]
    pub(super) fn is_backlogged(&self, request: impl Fn(usize) -> Option<Request>) -> bool {
        let waiting = self.throttles.iter().flat_map(WindowedThrottle::waiting);
        let (count, total) = waiting.fold((0, 0), |(count, total), slot| {
            (count + 1, total + request(slot).as_ref().map_or(0, bytes))
        });
        count >= WAITING_MAX || total >= WAITING_BYTES_MAX
    }
}

/// Bytes that a command pays for. The length is not checked yet, so it is capped; the volume's target charges
/// all that really moves.
fn bytes(request: &Request) -> u64 {
    u64::from(request.data_in.max(request.data_out)).min(WAITING_BYTES_MAX)
}
