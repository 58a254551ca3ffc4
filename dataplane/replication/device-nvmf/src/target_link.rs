//! Link from a standby to the target, for a host's reservation command.

use std::net::SocketAddr;

use basalt_ids::Epoch;
use basalt_nvmf_tcp::host::{Controller, connect_admin};
use basalt_reactor::Handle;
use basalt_replica_wire::{CallError, ForwardAnswer, ForwardCall};

use crate::link::{RemoteReplica, unreachable_at};

/// Association with the subsystem of the target's replica, by TCP. It begins no session, so it fences nobody
/// and reaches no data. Dropping it closes it.
#[derive(Debug)]
pub struct TargetLink {
    controller: Controller,
    address: SocketAddr,
}

impl TargetLink {
    /// Connects to the node of `target` at one of its addresses.
    ///
    /// # Errors
    /// [`CallError::Unreachable`].
    pub async fn connect(
        handle: &Handle,
        target: &RemoteReplica,
        address: SocketAddr,
        epoch: Epoch,
    ) -> Result<Self, CallError> {
        let options = target.options(&address.into(), epoch);
        let controller =
            connect_admin(handle, &options).await.map_err(|error| unreachable_at(address, error))?;
        Ok(Self { controller, address })
    }

    /// Makes a call. Deadlines are the caller's.
    ///
    /// # Errors
    /// [`CallError::Unreachable`]: the call may still take effect. [`CallError::Failed`]: the answer is not
    /// valid.
    pub async fn call(&self, call: &ForwardCall) -> Result<ForwardAnswer, CallError> {
        let answer =
            self.controller.call(call.encode()).await.map_err(|error| unreachable_at(self.address, error))?;
        ForwardAnswer::decode(&answer).map_err(|error| CallError::Failed(error.to_string()))
    }
}
