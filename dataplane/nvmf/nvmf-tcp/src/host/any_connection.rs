//! Connection of one queue, over any transport.

use std::task::Waker;

use basalt_dma::Buffer;
use basalt_nvmf_host::{Command, FusedPair, HostQueue, Outcome, QueueError, Refused};
use basalt_reactor::Progress;
use basalt_stream::AnySocket;
use basalt_tls::TlsWire;

use super::connection::Connection;

/// Connection with the methods of a [`HostQueue`]. TCP is a variant of its own, so that its calls are direct.
#[expect(clippy::large_enum_variant, reason = "a box would cost TCP an indirection per command")]
pub(crate) enum AnyConnection {
    Tcp(Connection<TlsWire<AnySocket>>),
    Other(Box<dyn HostQueue>),
}

macro_rules! delegate {
    ($any:ident.$method:ident($($argument:expr),*)) => {
        match $any {
            Self::Tcp(connection) => connection.$method($($argument),*),
            Self::Other(queue) => queue.$method($($argument),*),
        }
    };
}

impl AnyConnection {
    #[inline]
    pub(crate) fn submit(&mut self, tag: u64, command: Command) -> Result<(), Refused> {
        delegate!(self.submit(tag, command))
    }

    pub(crate) fn submit_fused(&mut self, tags: [u64; 2], pair: FusedPair) -> Result<(), Refused<FusedPair>> {
        delegate!(self.submit_fused(tags, pair))
    }

    #[inline]
    pub(crate) fn poll(&mut self, staging: &mut Buffer, outcomes: &mut Vec<Outcome>) -> Progress {
        match self {
            Self::Tcp(connection) => connection.poll(staging, outcomes),
            Self::Other(queue) => queue.poll(outcomes),
        }
    }

    #[inline]
    pub(crate) fn has_room(&self) -> bool {
        delegate!(self.has_room())
    }

    #[inline]
    pub(crate) fn outstanding(&self) -> usize {
        delegate!(self.outstanding())
    }

    #[inline]
    pub(crate) fn over(&self) -> Option<QueueError> {
        delegate!(self.over())
    }

    pub(crate) fn end(&mut self, error: QueueError) {
        delegate!(self.end(error));
    }

    pub(crate) fn set_in_capsule_max(&mut self, bytes: u32) {
        delegate!(self.set_in_capsule_max(bytes));
    }

    pub(crate) fn wake_on_ready(&mut self, waker: Option<Waker>) {
        match self {
            Self::Tcp(connection) => {
                connection.wire().wake_after_steps(waker.as_ref().unwrap_or(Waker::noop()));
                connection.wire().inner().wake_on_ready(waker);
            }
            Self::Other(queue) => queue.wake_on_ready(waker),
        }
    }
}
