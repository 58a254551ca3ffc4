//! Admission control: connections and memory budgets of one reactor, over all transports.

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
    /// Connections in all; more are refused.
    pub all: usize,
    /// Connections from one address; more are refused.
    pub per_address: usize,
    /// Connections of mirrors to members that count for neither limit; more count like those of hosts.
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
    /// Budget of links. Hosts' writes hold their memory until members answer, so two nodes that mirror to each other would deadlock on one budget.
    link_budget: Rc<BufferBudget>,
    counts: RefCell<Counts>,
}

#[derive(Debug, Default)]
struct Counts {
    hosts: usize,
    links: usize,
    peers: BTreeMap<Option<IpAddr>, Peer>,
}

/// Connections of one address, and their memory.
#[derive(Debug, Default)]
struct Peer {
    hosts: usize,
    usage: PeerUsage,
    links: usize,
    link_usage: PeerUsage,
}

/// Permit of one connection, which counts until it is dropped.
#[derive(Debug)]
pub struct Permit {
    admission: Rc<Admission>,
    address: Option<IpAddr>,
    links_max: usize,
    is_link: bool,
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

    /// Admits a connection from `address`; `None` beyond the limits.
    pub fn admit(
        self: &Rc<Self>,
        address: Option<IpAddr>,
        limits: ConnectionLimits,
    ) -> Option<(Permit, BufferQuota)> {
        let counts = &mut *self.counts.borrow_mut();
        let of_peer = counts.peers.get(&address).map_or(0, |peer| peer.hosts);
        if counts.hosts >= limits.all || of_peer >= limits.per_address {
            return None;
        }
        let peer = counts.peers.entry(address).or_default();
        peer.hosts += 1;
        counts.hosts += 1;
        let permit = Permit { admission: Rc::clone(self), address, links_max: limits.links, is_link: false };
        Some((permit, BufferQuota::new(&self.budget, &peer.usage)))
    }
}

impl Permit {
    /// Moves the connection and its quota from the limits of hosts to those of links.
    #[inline]
    pub fn count_as_link(&mut self, quota: &mut BufferQuota) {
        if self.is_link {
            return;
        }
        let counts = &mut *self.admission.counts.borrow_mut();
        if counts.links < self.links_max
            && let Some(peer) = counts.peers.get_mut(&self.address)
        {
            self.is_link = true;
            (counts.hosts, counts.links) = (counts.hosts - 1, counts.links + 1);
            (peer.hosts, peer.links) = (peer.hosts - 1, peer.links + 1);
            quota.move_to(&self.admission.link_budget, &peer.link_usage);
        }
    }
}

impl Drop for Permit {
    fn drop(&mut self) {
        let counts = &mut *self.admission.counts.borrow_mut();
        let Some(peer) = counts.peers.get_mut(&self.address) else { return };
        if self.is_link {
            counts.links -= 1;
            peer.links -= 1;
        } else {
            counts.hosts -= 1;
            peer.hosts -= 1;
        }
        if peer.hosts + peer.links == 0 {
            counts.peers.remove(&self.address);
        }
    }
}
