//! The server of one vhost-user socket.

use std::cell::RefCell;
use std::os::fd::OwnedFd;
use std::rc::Rc;

use basalt_reactor::Handle;
use basalt_vmm::{Backend, SocketFile, SocketStatus, Turn};

use super::DeviceType;
use super::fault::SessionError;
use super::session::Session;

/// [`basalt_vmm::ServerHandle`] for a type of virtio device.
pub(crate) struct ServerHandle<D: DeviceType>(basalt_vmm::ServerHandle<Vhost<D>>, StartHook);

type StartHook = Rc<RefCell<Option<Box<dyn Fn()>>>>;

impl<D: DeviceType + 'static> ServerHandle<D> {
    pub(crate) fn open(handle: &Handle, listener: Option<SocketFile>, device: D) -> Self {
        let hook = StartHook::default();
        Self(basalt_vmm::ServerHandle::open(handle, listener, Vhost(device, Rc::clone(&hook))), hook)
    }

    pub(crate) fn on_start(&self, hook: Box<dyn Fn()>) {
        self.1.replace(Some(hook));
    }

    #[cfg(feature = "testing")]
    pub(crate) fn adopt(&self, socket: OwnedFd) {
        self.0.adopt(socket);
    }

    pub(crate) fn status(&self) -> SocketStatus {
        self.0.status()
    }

    pub(crate) fn close(self) -> impl Future<Output = ()> {
        self.0.close()
    }
}

struct Vhost<D>(D, StartHook);

impl<D: DeviceType> Backend for Vhost<D> {
    const PROTOCOL: &str = "vhost-user";
    type Session = Session;

    fn begin(&mut self, handle: &Handle, socket: OwnedFd) -> Result<Session, String> {
        Session::new(handle, socket).map_err(|error| error.to_string())
    }

    #[inline]
    fn poll(&mut self, session: &mut Session) -> Turn {
        // A ring starts at the end of a poll, and gives its first request in the next.
        if std::mem::take(&mut session.queues.has_started) {
            self.1.borrow().iter().for_each(|hook| hook());
        }
        let before = session.queues.broken;
        match session.poll(&mut self.0) {
            Ok(progress) if session.queues.broken == before => Turn::Served(progress),
            Ok(_) => Turn::Fault(session.queues.broken.map(|(queue, error)| {
                format!("queue {queue}: {error}; the device is stopped until the guest resets it")
            })),
            Err(SessionError::Disconnected) => Turn::Ended(None),
            Err(error) => Turn::Ended(Some(error.to_string())),
        }
    }

    fn queues(&self, session: &Session) -> usize {
        session.queues.running()
    }

    fn has_peer(session: &Session) -> bool {
        session.last_message.is_some() && !session.connection.has_peer_ended()
    }

    fn drain(&mut self) -> bool {
        self.0.drain()
    }
}
