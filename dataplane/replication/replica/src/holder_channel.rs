//! Channel to the [holder](crate::Holder) of a snapshot on another node, for the repair of bad pages.

use std::cell::OnceCell;
use std::time::Duration;

use basalt_bdev::AsyncChannel;
use basalt_reactor::Handle;
use basalt_replica_wire::{Call, CallError, Link};

use crate::hashes::failed;

/// Channel of one link. Most links never fetch a page, so it is opened for the first.
#[derive(Default)]
pub(crate) struct HolderChannel(OnceCell<AsyncChannel>);

impl HolderChannel {
    /// Returns the channel, and opens it if necessary. `deadline` is the timeout for each reply.
    pub(crate) async fn open(
        &self,
        handle: &Handle,
        link: &dyn Link,
        deadline: Duration,
    ) -> Result<&AsyncChannel, CallError> {
        if let Some(channel) = self.0.get() {
            return Ok(channel);
        }
        in_time(handle, deadline, link.call(Call::RaiseEpoch)).await?;
        let device = in_time(handle, deadline, link.device()).await?;
        // The repair of another page may have opened the channel meanwhile.
        if let Some(channel) = self.0.get() {
            return Ok(channel);
        }
        let channel = device.open(handle).map_err(failed)?;
        Ok(self.0.get_or_init(|| AsyncChannel::new(handle, channel)))
    }
}

/// Awaits the reply of a holder for at most `deadline`.
pub(crate) async fn in_time<T>(
    handle: &Handle,
    deadline: Duration,
    call: impl Future<Output = Result<T, CallError>>,
) -> Result<T, CallError> {
    let answer = handle.timeout(deadline, call).await;
    answer.unwrap_or_else(|| Err(CallError::Unreachable(format!("no answer within {deadline:?}"))))
}
