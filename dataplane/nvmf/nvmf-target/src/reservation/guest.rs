//! A volume as a guest sees it whose frontend has no reservation commands: virtio-blk, or vfio-user.

use std::sync::Arc;

use basalt_bdev::{
    BlockDevice, Channel, Completion, DeviceInfo, DeviceStats, IoError, Limiter, OpenError, Operation,
    Rejected, Request,
};
use basalt_nvmf_transport::HostId;
use basalt_reactor::Handle;
use basalt_reservation::{Reservations, Rights};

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
        let (rights, version) = reservations.rights(GUEST);
        Ok(Box::new(GuestChannel { below, reservations, rights, version, refused: Vec::new() }))
    }
}

struct GuestChannel {
    below: Box<dyn Channel>,
    reservations: Arc<Reservations>,
    /// Cached rights, valid at `version`. The reservation's lock is taken only after a change.
    rights: Rights,
    version: u64,
    refused: Vec<Completion>,
}

impl Channel for GuestChannel {
    #[inline]
    fn submit(&mut self, request: Request) -> Result<(), Rejected> {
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

    #[inline]
    fn poll(&mut self, completions: &mut Vec<Completion>) -> usize {
        let refused = self.refused.len();
        if refused > 0 {
            completions.append(&mut self.refused);
        }
        refused + self.below.poll(completions)
    }

    fn abort(&mut self, tag: u64) {
        self.below.abort(tag);
    }
}
