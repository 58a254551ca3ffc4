//! A volume as a guest sees it whose frontend has no reservation commands: virtio-blk, or vfio-user.

use std::sync::atomic::{AtomicU8, Ordering};
use std::sync::{Arc, Mutex, PoisonError};

use basalt_bdev::{
    BlockDevice, Channel, Completion, DeviceInfo, DeviceStats, IoError, Limiter, OpenError, Operation,
    Rejected, Request,
};
use basalt_nvmf_transport::HostId;
use basalt_reactor::Handle;
use basalt_reservation::{Drain, Notice, Observer, Reservations, Rights};

/// Identifier of a guest. No host can register with it, so a guest never has a registrant's rights.
const GUEST: HostId = HostId([0; 16]);
/// Refused requests of a channel that await its next poll. Beyond that the channel is full.
const REFUSED_MAX: usize = 1024;

/// Device that obeys a volume's reservation, with the rights of a host that is not registered.
///
/// A forbidden write fails with [`IoError::ReadOnly`], and a forbidden read with [`IoError::Medium`]. Neither
/// reaches the device. A flush always does: it changes no data, and the guest's earlier writes need it.
#[derive(Debug)]
pub struct GuestDevice {
    device: Arc<dyn BlockDevice>,
    reservations: Arc<Reservations>,
}

impl GuestDevice {
    /// Puts `device` under the reservation that its namespace or SCSI disk has.
    #[must_use]
    pub fn new(device: Arc<dyn BlockDevice>, reservations: Arc<Reservations>) -> Self {
        Self { device, reservations }
    }
}

impl BlockDevice for GuestDevice {
    fn info(&self) -> &DeviceInfo {
        self.device.info()
    }

    fn device_stats(&self) -> DeviceStats {
        self.device.device_stats()
    }

    fn limiter(&self) -> Option<&Arc<Limiter>> {
        self.device.limiter()
    }

    fn open(&self, handle: &Handle) -> Result<Box<dyn Channel>, OpenError> {
        let (below, reservations) = (self.device.open(handle)?, Arc::clone(&self.reservations));
        let activity = Arc::<Activity>::default();
        reservations.observe(&activity);
        let (rights, version) = reservations.rights(GUEST);
        Ok(Box::new(GuestChannel {
            below,
            reservations,
            rights,
            version,
            refused: Vec::new(),
            in_flight: 0,
            activity,
        }))
    }
}

/// Busy flag of a channel, with the Preempt and Abort commands that wait until it is idle.
#[derive(Default)]
struct Activity {
    flags: AtomicU8,
    drains: Mutex<Vec<Arc<Drain>>>,
}

impl Activity {
    const BUSY: u8 = 1;
    const AWAITED: u8 = 2;

    /// Marks the channel as busy. A change of rights either waits for it, or is visible afterwards.
    fn begin(&self) {
        self.flags.swap(Self::BUSY, Ordering::AcqRel);
    }

    fn is_awaited(&self) -> bool {
        self.flags.load(Ordering::Relaxed) & Self::AWAITED != 0
    }

    fn end(&self) {
        if self.flags.swap(0, Ordering::AcqRel) & Self::AWAITED != 0 {
            self.drains.lock().unwrap_or_else(PoisonError::into_inner).clear();
        }
    }
}

impl Observer for Activity {
    fn is_standby(&self) -> bool {
        false
    }

    fn set_restricted(&self, _: bool) {}

    fn notify(&self, _: HostId, _: Notice) {}

    fn abort(&self, _: &[HostId], _: &Arc<Drain>) {}

    fn abort_unregistered(&self, _: &[HostId], drain: &Arc<Drain>) {
        let mut drains = self.drains.lock().unwrap_or_else(PoisonError::into_inner);
        if self.flags.fetch_or(Self::AWAITED, Ordering::AcqRel) & Self::BUSY != 0 {
            drains.push(Arc::clone(drain));
        }
    }

    fn wake(&self) {}
}

struct GuestChannel {
    below: Box<dyn Channel>,
    reservations: Arc<Reservations>,
    /// Cached rights, valid at `version`. The reservation's lock is taken only after a change.
    rights: Rights,
    version: u64,
    refused: Vec<Completion>,
    /// Requests that were taken and not returned, refused ones included.
    in_flight: usize,
    activity: Arc<Activity>,
}

impl GuestChannel {
    #[inline]
    fn pass_or_refuse(&mut self, request: Request) -> Result<(), Rejected> {
        if self.version != self.reservations.version() {
            (self.rights, self.version) = self.reservations.rights(GUEST);
        }
        let error = match request.operation {
            operation if !self.rights.writes && operation.modifies() => IoError::ReadOnly,
            Operation::Read | Operation::Compare if !self.rights.reads => IoError::Medium,
            _ => return self.below.submit(request),
        };
        if self.refused.len() == REFUSED_MAX {
            return Err(Rejected(request));
        }
        self.refused.push(request.complete(Err(error)));
        Ok(())
    }
}

impl Channel for GuestChannel {
    #[inline]
    fn submit(&mut self, request: Request) -> Result<(), Rejected> {
        if self.in_flight == 0 {
            self.activity.begin();
        } else if self.activity.is_awaited() {
            // Further reads could keep the channel busy for ever.
            return Err(Rejected(request));
        }
        let taken = self.pass_or_refuse(request);
        self.in_flight += usize::from(taken.is_ok());
        if self.in_flight == 0 {
            self.activity.end();
        }
        taken
    }

    #[inline]
    fn poll(&mut self, completions: &mut Vec<Completion>) -> usize {
        let refused = self.refused.len();
        if refused > 0 {
            completions.append(&mut self.refused);
        }
        let count = refused + self.below.poll(completions);
        self.in_flight -= count;
        if count > 0 && self.in_flight == 0 {
            self.activity.end();
        }
        count
    }

    fn abort(&mut self, tag: u64) {
        self.below.abort(tag);
    }
}
