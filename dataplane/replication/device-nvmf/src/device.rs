//! Data of a remote replica, as a block device.

use std::sync::Arc;

use basalt_bdev::{BlockCount, BlockDevice, BlockSize, Capabilities, Channel, DeviceInfo, OpenError};
use basalt_nvme_wire::identify::{Cns, IdentifyController, IdentifyNamespace, ONCS_WRITE_ZEROES};
use basalt_nvmf_host::BringupError;
use basalt_nvmf_tcp::host::Controller;
use basalt_reactor::Handle;
use uuid::Uuid;

use crate::association::Association;
use crate::channel::RemoteChannel;
use crate::names::NSID;

/// Namespace of a link. It accepts transfers of 1 MiB, and splits them to fit the replica's limit.
#[derive(Debug)]
pub(crate) struct RemoteDevice {
    info: Arc<DeviceInfo>,
    association: Arc<Association>,
}

impl RemoteDevice {
    /// Reads the namespace's properties; `None` until the replica has attached a namespace to the
    /// association.
    pub(crate) async fn identify(
        controller: &Controller,
        association: &Arc<Association>,
    ) -> Result<Option<Self>, BringupError> {
        let namespace: IdentifyNamespace = controller.identify(Cns::Namespace, NSID).await?;
        let blocks = BlockCount(namespace.nsze.get());
        if blocks.0 == 0 {
            return Ok(None);
        }
        // Identify the controller again: its properties depend on the namespace, which it lacked at connect
        // time.
        let page: IdentifyController = controller.identify(Cns::Controller, 0).await?;
        let block_size = 1_u32
            .checked_shl(namespace.block_shift().into())
            .filter(|bytes| *bytes <= association.facts.transfer_bytes_max)
            .and_then(BlockSize::new)
            .ok_or(BringupError::Nonsense { step: "Identify Namespace" })?;
        let offered = |is_offered: bool, capability| if is_offered { capability } else { Capabilities::NONE };
        let capabilities = offered(page.oncs.get() & ONCS_WRITE_ZEROES != 0, Capabilities::WRITE_ZEROES)
            | offered(namespace.deallocates_to_zeroes(), Capabilities::UNMAP_ZEROES)
            | Capabilities::UNMAP;
        let info = DeviceInfo::new(
            &association.facts.subsystem,
            Uuid::from_bytes(namespace.nguid),
            block_size,
            blocks,
        )
        .with_volatile_write_cache(page.vwc & 1 != 0)
        .with_atomic_write(BlockCount(u64::from(page.awupf.get()) + 1))
        .with_capabilities(capabilities);
        Ok(Some(Self { info: Arc::new(info), association: Arc::clone(association) }))
    }
}

impl BlockDevice for RemoteDevice {
    fn info(&self) -> &DeviceInfo {
        &self.info
    }

    fn open(&self, handle: &Handle) -> Result<Box<dyn Channel>, OpenError> {
        Ok(Box::new(RemoteChannel::open(handle, &self.info, &self.association)?))
    }
}
