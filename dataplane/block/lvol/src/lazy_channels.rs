//! Channels of tasks to the disks of a pool. Each opens with its first use.

use std::cell::RefCell;
use std::collections::BTreeMap;

use basalt_bdev::provider::{Channel, OpenError};
use basalt_bdev::{AsyncChannel, IoError};
use basalt_reactor::Handle;

/// Channels by the index of their disk.
#[derive(Default)]
pub(crate) struct LazyChannels(RefCell<BTreeMap<usize, AsyncChannel>>);

impl LazyChannels {
    pub(crate) fn get(
        &self,
        handle: &Handle,
        disk: usize,
        open: impl FnOnce() -> Result<Box<dyn Channel>, OpenError>,
    ) -> Result<AsyncChannel, IoError> {
        let mut channels = self.0.borrow_mut();
        if let Some(channel) = channels.get(&disk) {
            return Ok(channel.clone());
        }
        let channel = AsyncChannel::new(handle, open().map_err(|_| IoError::DeviceGone)?);
        channels.insert(disk, channel.clone());
        Ok(channel)
    }
}
