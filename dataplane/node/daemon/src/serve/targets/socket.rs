//! A virtual machine's socket on its reactor, controlled from other threads.

use std::rc::Rc;
use std::sync::mpsc;
use std::time::Duration;

use basalt_reactor::{Handle, Remote};
use basalt_vhost::{ListenError, SocketStatus};

use super::{DRAIN_TIMEOUT, Result, still_draining};
use crate::guest_server::Server;
use crate::serve::registry::failure;
use crate::serve::resident::Resident;

/// Longest sleep of a socket's reactor. Another reactor notes that a disk has grown, and wakes nobody.
const GROWTH_INTERVAL: Duration = Duration::from_secs(1);

pub(crate) struct Socket(Resident<Option<Rc<Server>>>);

impl Socket {
    pub(crate) fn open(
        reactor: &Remote,
        listen: impl FnOnce(&Handle) -> std::result::Result<Server, ListenError> + Send + 'static,
    ) -> anyhow::Result<Self> {
        let resident = Resident::new(reactor, move |handle: &Handle| {
            let server = Rc::new(listen(handle)?);
            let (open, timer) = (Rc::downgrade(&server), handle.clone());
            drop(handle.spawn(async move {
                while open.strong_count() > 0 {
                    timer.sleep(GROWTH_INTERVAL).await;
                }
            }));
            Ok(Some(server))
        });
        resident.map(Self)
    }

    /// Status of the socket while a front end is connected.
    pub(super) fn session(&self) -> Option<SocketStatus> {
        self.0.with(|server, _| server.as_deref().map(Server::status)).ok()?.filter(|status| status.connected)
    }

    /// Hangs up, removes the socket, and waits for its I/O.
    pub(super) fn close(self) -> Result<()> {
        self.close_holding(())
    }

    /// Closes the socket, and keeps the `claims` until its I/O has ended, even if the wait times out.
    pub(super) fn close_holding(self, claims: impl Send + 'static) -> Result<()> {
        let (running, ended) = mpsc::sync_channel::<()>(0);
        let close = move |server: &mut Option<Rc<Server>>, handle: &Handle| {
            let Some(closed) = server.take().and_then(Rc::into_inner).map(Server::close) else { return };
            drop(handle.spawn(async move {
                closed.await;
                drop((claims, running));
            }));
        };
        self.0.with(close).map_err(failure)?;
        match ended.recv_timeout(DRAIN_TIMEOUT) {
            Err(mpsc::RecvTimeoutError::Timeout) => Err(still_draining()),
            _ => Ok(()),
        }
    }
}
