//! The provider of this machine: rdma-core.

mod abi;
mod cm_id;
mod domain;
mod event_channel;
mod library;
mod readiness;

use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use basalt_reactor::Handle;
use rustix::process::{Resource, getrlimit};
use rustix::thread::{CapabilitySet, capabilities};

use self::cm_id::RawId;
use self::event_channel::{RawChannel, SystemChannel};
use crate::verbs::EventChannel;
use crate::{Provider, RdmaError};

/// Lowest RLIMIT_MEMLOCK that is accepted: one reactor's buffer pool and queues.
const LOCKED_BYTES_MIN: u64 = 512 << 20;

/// The provider over libibverbs and librdmacm, which it loads at its first use.
#[must_use]
pub fn system() -> Arc<dyn Provider> {
    Arc::new(System)
}

#[derive(Debug)]
struct System;

impl Provider for System {
    fn probe(&self, address: IpAddr) -> Result<(), RdmaError> {
        RawId::new(&open_channel()?)?.bind(SocketAddr::new(address, 0))
    }

    fn limits_memory(&self) -> bool {
        locked_memory_limit().is_some()
    }

    fn open(&self, handle: &Handle) -> Result<Box<dyn EventChannel>, RdmaError> {
        Ok(Box::new(SystemChannel::new(handle, open_channel()?)?))
    }
}

fn open_channel() -> Result<Arc<RawChannel>, RdmaError> {
    let library = library::library()?;
    let mut devices = 0;
    // SAFETY: the list is freed once, and none of its devices is used.
    unsafe {
        let list = (library.ibv_get_device_list)(&raw mut devices);
        if !list.is_null() {
            (library.ibv_free_device_list)(list);
        }
    }
    if devices == 0 {
        return Err(RdmaError::NoDevice);
    }
    let channel = RawChannel::new(library)?;
    match locked_memory_limit() {
        Some(limit_bytes) if limit_bytes < LOCKED_BYTES_MIN => Err(RdmaError::LockedMemory { limit_bytes }),
        _ => Ok(channel),
    }
}

/// Bytes that the process may register; `None` without a limit.
fn locked_memory_limit() -> Option<u64> {
    let exempt = capabilities(None).is_ok_and(|sets| sets.effective.contains(CapabilitySet::IPC_LOCK));
    getrlimit(Resource::Memlock).current.filter(|_| !exempt)
}
