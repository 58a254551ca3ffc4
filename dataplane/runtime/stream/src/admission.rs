//! Admission control: connections and memory budgets of one reactor, over all transports.
//!
//! Hosts and replication links connect to the same listener, and only the Connect command tells them apart. A
//! connection that arrives when the limit for hosts is reached is therefore admitted as a *candidate*: it
//! counts against a second limit of the same size, and may only become a link. So hosts can never keep a
//! mirror from its replicas.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::net::IpAddr;
use std::rc::Rc;

use basalt_dma::{BufferBudget, BufferQuota, PeerUsage};
use basalt_reactor::Handle;

/// Share of the pool from which the budget of links is made: an eighth, out of the quarter that hosts leave.
const LINK_POOL_DIVISOR: usize = 8;

/// Limits of one reactor's connections.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ConnectionLimits {
    /// Connections of hosts, and again of candidates; more are refused.
    pub all: usize,
    /// The same from one address.
    pub per_address: usize,
    /// Connections from mirrors to replicas that are exempt from both limits. Further ones keep counting
    /// against the limit that they were admitted under.
    pub links: usize,
}

impl ConnectionLimits {
    /// Limits of a daemon.
    pub const DEFAULT: Self = Self { all: 4096, per_address: 2048, links: 32_768 };
}

/// Counts of one reactor's connections, and their budgets.
#[derive(Debug)]
pub struct Admission {
    budget: Rc<BufferBudget>,
    /// Budget of links. Hosts' writes hold their memory until the replicas answer, so two nodes that mirror
    /// to each other would deadlock on a single budget.
    link_budget: Rc<BufferBudget>,
    counts: RefCell<Counts>,
}

/// Limit that a connection counts for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Class {
    Host,
    Candidate,
    Link,
}

/// Connections by [`Class`].
type Tally = [usize; 3];

#[derive(Debug, Default)]
struct Counts {
    all: Tally,
    peers: BTreeMap<Option<IpAddr>, Peer>,
}

/// Connections of one address, and their memory.
#[derive(Debug, Default)]
struct Peer {
    connections: Tally,
    usage: PeerUsage,
    link_usage: PeerUsage,
}

/// Permit of one connection, which counts until it is dropped.
#[derive(Debug)]
pub struct Permit {
    admission: Rc<Admission>,
    address: Option<IpAddr>,
    links_max: usize,
    class: Class,
}

impl Admission {
    /// The admission control of a reactor.
    #[must_use]
    pub fn of(handle: &Handle, transfer_bytes_max: usize) -> Rc<Self> {
        let pool_bytes = handle.buffers().stats().limit_bytes;
        handle.singleton(|| {
            Rc::new(Self {
                budget: handle.singleton(|| BufferBudget::new(pool_bytes, transfer_bytes_max)),
                link_budget: BufferBudget::new(pool_bytes / LINK_POOL_DIVISOR, transfer_bytes_max),
                counts: RefCell::default(),
            })
        })
    }

    /// Admits a host's connection from `address`; `None` beyond the limits.
    pub fn admit(
        self: &Rc<Self>,
        address: Option<IpAddr>,
        limits: ConnectionLimits,
    ) -> Option<(Permit, BufferQuota)> {
        self.admit_as(Class::Host, address, limits)
    }

    /// Admits a connection that may be a link: as a host's, or else as a candidate. `None` beyond the limits
    /// of both.
    pub fn admit_host_or_link(
        self: &Rc<Self>,
        address: Option<IpAddr>,
        limits: ConnectionLimits,
    ) -> Option<(Permit, BufferQuota)> {
        self.admit(address, limits).or_else(|| self.admit_as(Class::Candidate, address, limits))
    }

    fn admit_as(
        self: &Rc<Self>,
        class: Class,
        address: Option<IpAddr>,
        limits: ConnectionLimits,
    ) -> Option<(Permit, BufferQuota)> {
        let counts = &mut *self.counts.borrow_mut();
        let of_peer = counts.peers.get(&address).map_or(0, |peer| peer.connections[class as usize]);
        if counts.all[class as usize] >= limits.all || of_peer >= limits.per_address {
            return None;
        }
        let peer = counts.peers.entry(address).or_default();
        peer.connections[class as usize] += 1;
        counts.all[class as usize] += 1;
        let permit = Permit { admission: Rc::clone(self), address, links_max: limits.links, class };
        Some((permit, BufferQuota::new(&self.budget, &peer.usage)))
    }
}

impl Permit {
    /// True if the connection may only become a link.
    #[must_use]
    pub fn is_candidate(&self) -> bool {
        self.class == Class::Candidate
    }

    /// True if the connection counts as a link.
    #[must_use]
    pub fn is_link(&self) -> bool {
        self.class == Class::Link
    }

    /// Moves the connection and its quota to the limits of links.
    #[inline]
    pub fn count_as_link(&mut self, quota: &mut BufferQuota) {
        if self.class == Class::Link {
            return;
        }
        let counts = &mut *self.admission.counts.borrow_mut();
        if counts.all[Class::Link as usize] < self.links_max
            && let Some(peer) = counts.peers.get_mut(&self.address)
        {
            for tally in [&mut counts.all, &mut peer.connections] {
                tally[self.class as usize] -= 1;
                tally[Class::Link as usize] += 1;
            }
            self.class = Class::Link;
            quota.move_to(&self.admission.link_budget, &peer.link_usage);
        }
    }
}

impl Drop for Permit {
    fn drop(&mut self) {
        let counts = &mut *self.admission.counts.borrow_mut();
        let Some(peer) = counts.peers.get_mut(&self.address) else { return };
        counts.all[self.class as usize] -= 1;
        peer.connections[self.class as usize] -= 1;
        if peer.connections == Tally::default() {
            counts.peers.remove(&self.address);
        }
    }
}
