//! I/O limits of a controller's volume (docs/internals/io-limits.md).

use std::sync::Arc;

use basalt_bdev::{Cost, WindowedThrottle};
use basalt_reactor::Handle;
use basalt_scsi::{LogicalUnit, Lun, Target};

use super::wire::Request;

/// Throttled commands, and their bytes, at which others stay in their rings. A queue's stop waits for them.
const WAITING_MAX: usize = 64;
const WAITING_BYTES_MAX: u64 = 16 << 20;

/// Throttle of a volume, which is the only disk of its controller.
pub(super) struct Limits {
    disk: Arc<LogicalUnit>,
    pub(super) throttle: WindowedThrottle,
}

impl Limits {
    pub(super) fn of(target: &Target, handle: &Handle) -> Option<Self> {
        let disk = target.unit(Lun(0))?;
        let throttle = WindowedThrottle::new(handle, disk.device().limiter()?);
        Some(Self { disk, throttle })
    }

    /// Cost of a command with all its parts; `None` if it is never throttled.
    #[inline]
    pub(super) fn cost(&self, request: &Request) -> Option<Cost> {
        self.disk.cost(&request.cdb, bytes(request))
    }

    /// True while enough commands wait. `request` returns the command of a slot, unless it was aborted.
    #[inline]
    pub(super) fn is_backlogged(&self, request: impl Fn(usize) -> Option<Request>) -> bool {
        let (count, total) = self.throttle.waiting().fold((0, 0), |(count, total), slot| {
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
