//! Event channel of librdmacm.

use std::ffi::c_int;
use std::net::SocketAddr;
use std::os::fd::BorrowedFd;
use std::ptr;
use std::sync::Arc;

use basalt_reactor::Handle;
use rustix::net::SocketAddrAny;

use super::abi::{self, rdma_cm_event, rdma_event_channel};
use super::cm_id::{RawId, SystemId, shorten_rnr_timer};
use super::library::{Library, checked};
use super::readiness::Readiness;
use crate::RdmaError;
use crate::verbs::{CmId, Event, EventChannel, Request};

/// Time for the resolution of an address, and again for its route.
const RESOLVE_TIMEOUT_MS: c_int = 5000;
/// Requests that wait at a listener; the kernel refuses more.
const BACKLOG: c_int = 1024;
const NO_ROUTE: &str = "no RDMA port has a route to the address";

/// An event channel. Each of its identifiers keeps it alive.
pub(super) struct RawChannel {
    pub(super) library: &'static Library,
    pub(super) raw: *mut rdma_event_channel,
}

// SAFETY: the structure is a file descriptor, which never changes.
unsafe impl Send for RawChannel {}
// SAFETY: as above.
unsafe impl Sync for RawChannel {}

impl RawChannel {
    pub(super) fn new(library: &'static Library) -> Result<Arc<Self>, RdmaError> {
        // SAFETY: takes no arguments.
        let raw = unsafe { (library.rdma_create_event_channel)() };
        if raw.is_null() { Err(RdmaError::NoDevice) } else { Ok(Arc::new(Self { library, raw })) }
    }
}

impl Drop for RawChannel {
    fn drop(&mut self) {
        // SAFETY: no identifier is left, and every event was acknowledged when it was read.
        unsafe { (self.library.rdma_destroy_event_channel)(self.raw) }
    }
}

/// An event channel on its reactor.
pub(super) struct SystemChannel {
    handle: Handle,
    readiness: Readiness,
    channel: Arc<RawChannel>,
}

impl SystemChannel {
    pub(super) fn new(handle: &Handle, channel: Arc<RawChannel>) -> Result<Self, RdmaError> {
        // SAFETY: the channel is alive, and with it its descriptor.
        let readiness = Readiness::new(handle, unsafe { BorrowedFd::borrow_raw((*channel.raw).fd) })?;
        Ok(Self { handle: handle.clone(), readiness, channel })
    }

    /// Names an identifier of this channel. Its context is the token plus one; events of one with context
    /// zero are ignored.
    fn name(&self, id: RawId, token: usize) -> Box<dyn CmId> {
        // SAFETY: only this thread reads the identifier's events, and with them its context.
        unsafe { (*id.raw()).context = token + 1 };
        Box::new(SystemId::new(&self.handle, id))
    }

    /// Translates an event; `None` if the caller need not know of it.
    ///
    /// # Safety
    /// The event is of this channel and not acknowledged yet, which keeps its identifier and private data
    /// alive.
    unsafe fn translate(&self, event: &rdma_cm_event) -> Option<(usize, Event)> {
        let (library, id) = (self.channel.library, event.id);
        // SAFETY: the caller's contract. A request has the context of its listener.
        let token = unsafe { (*id).context }.checked_sub(1)?;
        let private_data = || match event.conn.private_data {
            data if data.is_null() => Vec::new(),
            // SAFETY: the caller's contract.
            data => unsafe { std::slice::from_raw_parts(data, event.conn.private_data_len.into()) }.to_vec(),
        };
        let broken = |words| Event::Ended(RdmaError::Broken(words));
        let translated = match event.event {
            abi::RDMA_CM_EVENT_CONNECT_REQUEST => {
                // SAFETY: a request brings a new identifier, which its reader owns.
                let mut id = unsafe { RawId::own(&self.channel, id) }.ok()?;
                id.reads_max = event.conn.initiator_depth;
                let [local, peer] = id.addresses();
                let peer = peer.map(|address| address.ip());
                Event::Request(Request { local, peer, private_data: private_data(), state: Box::new(id) })
            }
            abi::RDMA_CM_EVENT_ADDR_RESOLVED => {
                // SAFETY: the caller's contract.
                Event::Ended(
                    checked(unsafe { (library.rdma_resolve_route)(id, RESOLVE_TIMEOUT_MS) }, NO_ROUTE)
                        .err()?,
                )
            }
            abi::RDMA_CM_EVENT_ROUTE_RESOLVED => Event::Resolved,
            abi::RDMA_CM_EVENT_ESTABLISHED => {
                // SAFETY: a connection is made only with a queue pair, which is destroyed with the
                // identifier.
                unsafe { shorten_rnr_timer(library, (*id).qp) };
                Event::Established(private_data())
            }
            abi::RDMA_CM_EVENT_REJECTED => Event::Rejected(private_data()),
            abi::RDMA_CM_EVENT_DISCONNECTED => Event::Ended(RdmaError::Closed),
            abi::RDMA_CM_EVENT_ADDR_ERROR | abi::RDMA_CM_EVENT_ROUTE_ERROR => broken(NO_ROUTE),
            abi::RDMA_CM_EVENT_UNREACHABLE => broken("the peer does not answer over RDMA"),
            abi::RDMA_CM_EVENT_CONNECT_ERROR => broken("the RDMA handshake failed"),
            abi::RDMA_CM_EVENT_DEVICE_REMOVAL => broken("the RDMA device was removed"),
            abi::RDMA_CM_EVENT_ADDR_CHANGE => broken("the address has moved to another RDMA port"),
            _ => return None,
        };
        Some((token, translated))
    }
}

impl EventChannel for SystemChannel {
    fn listen(
        &mut self,
        address: SocketAddr,
        token: usize,
    ) -> Result<(Box<dyn CmId>, SocketAddr), RdmaError> {
        let (library, id) = (self.channel.library, RawId::new(&self.channel)?);
        id.bind(address)?;
        // SAFETY: the identifier is alive.
        match checked(unsafe { (library.rdma_listen)(id.raw(), BACKLOG) }, "cannot listen") {
            Err(RdmaError::Failed { errno: libc::EADDRINUSE | libc::EADDRNOTAVAIL, .. }) => {
                Err(RdmaError::AddressInUse(address))
            }
            other => other,
        }?;
        let mut bound = address;
        bound.set_port(id.addresses()[0].unwrap_or(address).port());
        Ok((self.name(id, token), bound))
    }

    fn resolve(&mut self, address: SocketAddr, token: usize) -> Result<Box<dyn CmId>, RdmaError> {
        let (id, address) = (RawId::new(&self.channel)?, SocketAddrAny::from(address));
        let resolve = self.channel.library.rdma_resolve_addr;
        // SAFETY: identifier and address are alive, and the source may be null.
        let begun = unsafe { resolve(id.raw(), ptr::null(), address.as_ptr().cast(), RESOLVE_TIMEOUT_MS) };
        checked(begun, NO_ROUTE)?;
        Ok(self.name(id, token))
    }

    fn adopt(&mut self, request: Request, token: usize) -> Result<Box<dyn CmId>, RdmaError> {
        let Ok(mut id) = request.state.downcast::<RawId>() else { unreachable!("a target has one provider") };
        // SAFETY: both are alive. The call waits until the listener's thread has acknowledged the
        // identifier's events (rdma_migrate_id(3)).
        let migrated = unsafe { (self.channel.library.rdma_migrate_id)(id.raw(), self.channel.raw) };
        checked(migrated, "cannot move a connection to its reactor")?;
        id.channel = Arc::clone(&self.channel);
        Ok(self.name(*id, token))
    }

    fn next_event(&mut self, fresh: bool) -> Option<(usize, Event)> {
        if !fresh && !self.readiness.is_ready() {
            return None;
        }
        let (library, mut event) = (self.channel.library, ptr::null_mut());
        // SAFETY: an event is valid from its reading to its acknowledgement.
        unsafe {
            while (library.rdma_get_cm_event)(self.channel.raw, &raw mut event) == 0 {
                let translated = self.translate(&*event);
                (library.rdma_ack_cm_event)(event);
                if translated.is_some() {
                    return translated;
                }
            }
        }
        self.readiness.clear();
        None
    }
}
