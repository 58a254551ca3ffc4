//! A verbs provider for tests and the simulator.
//!
//! Queue pairs exchange packets over the reactor's sockets, so a simulated world's delays, partitions and
//! kills apply to them. The provider adds the faults of a device. Its queues are small, so that they fill. It
//! panics when its user breaks a rule of verbs: an overrun queue, a bad local key, or memory that changes
//! while the device owns it.

mod domain;
mod event_channel;
mod queue_pair;
mod wire;

use std::net::IpAddr;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use basalt_reactor::Handle;

use self::event_channel::FakeChannel;
use crate::verbs::EventChannel;
use crate::{Provider, RdmaError};

/// One machine's RDMA device. Clones are the same device.
#[derive(Debug, Clone, Default)]
pub struct FakeProvider(Arc<Mutex<State>>);

/// Kind of card that a device plays.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum Personality {
    /// RoCE with all verbs.
    #[default]
    Complete,
    /// RoCE whose provider refuses to post a SEND with Invalidate, as Broadcom's of rdma-core 44.
    WithoutInvalidate,
    /// RoCE without a shared receive queue, as Intel's E810.
    WithoutSharedReceives,
    /// iWARP: the sink of a READ must be open to the peer's writes, and a SEND that finds no receive ends the
    /// connection.
    Iwarp,
}

impl Personality {
    /// All kinds.
    pub const ALL: [Self; 4] =
        [Self::Complete, Self::WithoutInvalidate, Self::WithoutSharedReceives, Self::Iwarp];
}

#[derive(Debug, Default)]
struct State {
    personality: Personality,
    missing: Option<RdmaError>,
    fault_period: Option<u64>,
    limits_memory: bool,
    counts: Counts,
}

/// Activity of a device since its start.
#[derive(Debug, Clone, Copy, Default)]
pub struct Counts {
    /// Verbs and work requests that failed by chance.
    pub faults: u64,
    /// Domains that were opened.
    pub domains: u64,
    /// Memory regions that were registered.
    pub registrations: u64,
    /// RDMA READs that peers made.
    pub reads: u64,
    /// Keys that peers invalidated.
    pub invalidations: u64,
    /// Posts that were refused for a SEND with Invalidate.
    pub refused_invalidations: u64,
    /// Bytes that are open to peers now.
    pub exposed_bytes: u64,
    /// Most of them at a time.
    pub exposed_bytes_max: u64,
}

impl FakeProvider {
    /// A device of this kind.
    #[must_use]
    pub fn new(personality: Personality) -> Self {
        Self(Arc::new(Mutex::new(State { personality, ..State::default() })))
    }

    /// Removes the device, which ends its listeners and connections; probes fail with `error`. `None` brings
    /// it back.
    pub fn set_missing(&self, error: Option<RdmaError>) {
        self.state().missing = error;
    }

    /// Lets one in `period` work requests fail, and verbs of the set-up more often. A destroyed queue pair
    /// may take a receive along.
    pub fn set_faults(&self, period: Option<u64>) {
        self.state().fault_period = period;
    }

    /// Reports a limit of locked memory, or none.
    pub fn set_limits_memory(&self, limits_memory: bool) {
        self.state().limits_memory = limits_memory;
    }

    /// Activity so far.
    #[must_use]
    pub fn counts(&self) -> Counts {
        self.state().counts
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Provider for FakeProvider {
    fn probe(&self, _: IpAddr) -> Result<(), RdmaError> {
        self.state().missing.map_or(Ok(()), Err)
    }

    fn limits_memory(&self) -> bool {
        self.state().limits_memory
    }

    fn open(&self, handle: &Handle) -> Result<Box<dyn EventChannel>, RdmaError> {
        let device = Device { handle: handle.clone(), provider: self.clone() };
        device.present()?;
        Ok(Box::new(FakeChannel::new(device)))
    }
}

/// Weight of a fault in a verb of the set-up, against one in a work request.
const SET_UP: u64 = 30;

/// The device as one reactor sees it.
#[derive(Clone)]
struct Device {
    handle: Handle,
    provider: FakeProvider,
}

impl Device {
    fn is(&self, personality: Personality) -> bool {
        self.provider.state().personality == personality
    }

    fn present(&self) -> Result<(), RdmaError> {
        self.provider.state().missing.map_or(Ok(()), Err)
    }

    /// Fails `weight` times in a fault period.
    fn attempt(&self, weight: u64) -> Result<(), RdmaError> {
        let mut state = self.provider.state();
        if state.fault_period.is_some_and(|period| self.handle.random_u64() % period < weight) {
            state.counts.faults += 1;
            return Err(RdmaError::Broken("injected fault"));
        }
        Ok(())
    }
}
