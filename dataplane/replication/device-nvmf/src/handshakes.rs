//! Queue for the TLS handshakes of one reactor's links (docs/internals/links.md, "Many links at once").
//!
//! Each address has a semaphore. Without it a failover of many volumes would overflow the helper threads at
//! both ends, and all its handshakes would finish late together. The semaphore widens while connections
//! succeed, because each takes a dozen round trips, and those are long between busy nodes.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::future::poll_fn;
use std::net::SocketAddr;
use std::rc::Rc;
use std::task::{Poll, Waker};
use std::time::Duration;

use basalt_clock::Instant;
use basalt_ids::VolumeId;
use basalt_nvmf_tcp::host::TcpHostOptions;
use basalt_reactor::Handle;

use crate::renewals::is_slow;

/// Connections under way to one address when its queue begins. Further ones wait.
const WINDOW_FIRST: usize = 16;
/// Limit of that number, which each success raises by one.
const WINDOW_MAX: usize = 64;
/// Time without a successful connection after which a queue counts as stuck.
const STUCK_AFTER: Duration = Duration::from_secs(1);

/// Purpose of a connection, the most urgent first.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Purpose {
    /// I/O queue of a link that exists. Requests may be waiting for it.
    Io,
    /// New link to a replica of this volume.
    Link(VolumeId),
}

/// True while a new link of `volume` waits on this reactor behind others that succeed, or whose node is
/// slow. The wait then says nothing about the replica.
#[must_use]
pub fn is_queued(handle: &Handle, volume: VolumeId) -> bool {
    let queues: Rc<Queues> = handle.singleton(Rc::default);
    let (links, peers) = (queues.links.borrow(), queues.peers.borrow());
    links.range((volume, 0)..=(volume, u64::MAX)).any(|((_, number), address)| {
        let peer = peers.get(address).filter(|peer| peer.waiting.contains_key(&(true, *number)));
        let moves = |peer: &Peer| peer.succeeded.is_some_and(|at| handle.now().since(at) < STUCK_AFTER);
        peer.is_some_and(|peer| moves(peer) || is_slow(handle, *address))
    })
}

/// Runs `connect` once it is its turn. A connection without TLS does not wait.
pub(crate) async fn in_turn<T, E>(
    handle: &Handle,
    options: &TcpHostOptions,
    purpose: Purpose,
    connect: impl Future<Output = Result<T, E>>,
) -> Result<T, E> {
    if options.host.tls.is_none() {
        return connect.await;
    }
    let ticket = Ticket::draw(handle.singleton(Rc::default), options.address, purpose);
    poll_fn(|context| ticket.poll(context.waker())).await;
    connect.await.inspect(|_| ticket.with_peer(|peer| peer.note_success(handle.now())))
}

#[derive(Default)]
struct Queues {
    peers: RefCell<BTreeMap<SocketAddr, Peer>>,
    /// Addresses of the new links that wait or run, by volume and ticket number.
    links: RefCell<BTreeMap<(VolumeId, u64), SocketAddr>>,
    drawn: Cell<u64>,
}

/// Position in a queue: true for a new link, and the ticket number.
type Position = (bool, u64);

/// Connections to one address.
#[derive(Default)]
struct Peer {
    running: usize,
    waiting: BTreeMap<Position, Waker>,
    /// Time at which a connection last succeeded.
    succeeded: Option<Instant>,
    successes: usize,
}

impl Peer {
    fn note_success(&mut self, now: Instant) {
        (self.succeeded, self.successes) = (Some(now), self.successes + 1);
    }

    fn admit(&mut self) {
        while self.running < WINDOW_MAX.min(WINDOW_FIRST + self.successes)
            && let Some((_, waker)) = self.waiting.pop_first()
        {
            self.running += 1;
            waker.wake();
        }
    }
}

/// Claim of one connection, which waits or runs until this is dropped.
struct Ticket {
    queues: Rc<Queues>,
    address: SocketAddr,
    purpose: Purpose,
    number: u64,
}

impl Ticket {
    fn draw(queues: Rc<Queues>, address: SocketAddr, purpose: Purpose) -> Self {
        let number = queues.drawn.replace(queues.drawn.get() + 1);
        if let Purpose::Link(volume) = purpose {
            queues.links.borrow_mut().insert((volume, number), address);
        }
        let ticket = Self { queues, address, purpose, number };
        ticket.with_peer(|peer| {
            peer.waiting.insert(ticket.position(), Waker::noop().clone());
            peer.admit();
        });
        ticket
    }

    fn poll(&self, waker: &Waker) -> Poll<()> {
        self.with_peer(|peer| {
            let Some(waiter) = peer.waiting.get_mut(&self.position()) else { return Poll::Ready(()) };
            waiter.clone_from(waker);
            Poll::Pending
        })
    }

    fn position(&self) -> Position {
        (self.purpose != Purpose::Io, self.number)
    }

    fn with_peer<T>(&self, work: impl FnOnce(&mut Peer) -> T) -> T {
        work(self.queues.peers.borrow_mut().entry(self.address).or_default())
    }
}

impl Drop for Ticket {
    fn drop(&mut self) {
        if let Purpose::Link(volume) = self.purpose {
            self.queues.links.borrow_mut().remove(&(volume, self.number));
        }
        let is_idle = self.with_peer(|peer| {
            peer.running -= usize::from(peer.waiting.remove(&self.position()).is_none());
            peer.admit();
            peer.running == 0
        });
        if is_idle {
            self.queues.peers.borrow_mut().remove(&self.address);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_success_lets_one_more_connection_run_up_to_a_limit() {
        let waiting = (0..200).map(|number| ((true, number), Waker::noop().clone())).collect();
        let mut peer = Peer { waiting, ..Peer::default() };
        let mut running_after = |successes| {
            (0..successes).for_each(|_| peer.note_success(Instant::ORIGIN));
            peer.admit();
            peer.running
        };
        assert_eq!([0, 16, 100].map(&mut running_after), [16, 32, 64]);
    }
}
