//! Connection manager of a fake device.
//!
//! A socket cannot move between reactors. So a request names a port, and the reactor that adopts it connects
//! back.

use std::any::Any;
use std::cell::{RefCell, RefMut};
use std::collections::{BTreeMap, VecDeque};
use std::net::{Ipv4Addr, SocketAddr};
use std::rc::Rc;

use basalt_reactor::{Listener, PollerId, Progress, SocketError};

use super::domain::{FakeDomain, SIZES};
use super::queue_pair::QueuePair;
use super::wire::{Header, Kind, Wire};
use super::{Device, Personality, SET_UP};
use crate::RdmaError;
use crate::verbs::{
    CmId, Domain, Event, EventChannel, Operation, PostError, Request, Sge, Sizes, WorkRequest,
};

pub(super) struct FakeChannel {
    device: Device,
    ids: Rc<RefCell<Ids>>,
    poller: PollerId,
}

#[derive(Default)]
struct Ids {
    by_token: BTreeMap<usize, Id>,
    events: VecDeque<(usize, Event)>,
    /// Wires of rejections that are not sent yet.
    rejections: Vec<Wire>,
}

#[derive(Default)]
struct Id {
    /// Socket for requests, or on the active side for the answer.
    listener: Option<Listener>,
    /// Wires on which requests arrive.
    incoming: Vec<Wire>,
    /// Wire of the active side's request, until it is sent.
    outgoing: Option<Wire>,
    wire: Option<Wire>,
    queue_pair: Option<QueuePair>,
    ended: bool,
}

struct FakeId {
    device: Device,
    ids: Rc<RefCell<Ids>>,
    token: usize,
}

impl FakeChannel {
    pub(super) fn new(device: Device) -> Self {
        let ids = Rc::<RefCell<Ids>>::default();
        let (polled, own) = (Rc::clone(&ids), device.clone());
        let poller = device.handle.add_poller(move || polled.borrow_mut().poll(&own));
        Self { device, ids, poller }
    }

    fn add(&self, token: usize, id: Id) -> Box<dyn CmId> {
        assert!(self.ids.borrow_mut().by_token.insert(token, id).is_none(), "the token is in use");
        Box::new(FakeId { device: self.device.clone(), ids: Rc::clone(&self.ids), token })
    }

    fn dial(&self, address: SocketAddr) -> Result<Option<Wire>, RdmaError> {
        self.device.present()?;
        self.device.handle.wake_at(self.device.handle.now());
        Ok(Some(Wire::new(self.device.handle.connect(address).map_err(unreachable)?)))
    }
}

impl EventChannel for FakeChannel {
    fn listen(
        &mut self,
        address: SocketAddr,
        token: usize,
    ) -> Result<(Box<dyn CmId>, SocketAddr), RdmaError> {
        let listener = self.device.handle.listen(other_port_space(address)).map_err(|error| match error {
            SocketError::AddressInUse => RdmaError::AddressInUse(address),
            _ => RdmaError::NoGid(address.ip()),
        })?;
        let bound = other_port_space(listener.local_address().map_err(unreachable)?);
        Ok((self.add(token, Id { listener: Some(listener), ..Id::default() }), bound))
    }

    fn resolve(&mut self, address: SocketAddr, token: usize) -> Result<Box<dyn CmId>, RdmaError> {
        let own = if address.ip().is_loopback() { address.ip() } else { Ipv4Addr::UNSPECIFIED.into() };
        let listener = Some(self.device.handle.listen(SocketAddr::new(own, 0)).map_err(unreachable)?);
        let id = self
            .add(token, Id { listener, outgoing: self.dial(other_port_space(address))?, ..Id::default() });
        self.ids.borrow_mut().events.push_back((token, Event::Resolved));
        Ok(id)
    }

    fn adopt(&mut self, request: Request, token: usize) -> Result<Box<dyn CmId>, RdmaError> {
        let peer = request.state.downcast::<SocketAddr>().expect("a target has one provider");
        Ok(self.add(token, Id { wire: self.dial(*peer)?, ..Id::default() }))
    }

    fn next_event(&mut self, fresh: bool) -> Option<(usize, Event)> {
        let mut ids = self.ids.borrow_mut();
        if fresh && ids.poll(&self.device) == Progress::Busy {
            self.device.handle.wake_at(self.device.handle.now());
        }
        ids.events.pop_front()
    }
}

impl Drop for FakeChannel {
    fn drop(&mut self) {
        self.device.handle.remove_poller(self.poller);
    }
}

impl Ids {
    fn poll(&mut self, device: &Device) -> Progress {
        let (mut progress, present) = (Progress::Idle, device.present());
        let mut events = Vec::new();
        for (token, id) in self.by_token.iter_mut().filter(|(_, id)| !id.ended) {
            match present.and_then(|()| id.handshake(&mut events)).and_then(|()| id.exchange(&mut events)) {
                Ok(made) => progress = progress.or(made),
                Err(error) => {
                    id.ended = true;
                    events.push(Event::Ended(error));
                }
            }
            if !events.is_empty() {
                self.events.extend(events.drain(..).map(|event| (*token, event)));
                progress = Progress::Busy;
            }
        }
        self.rejections.retain_mut(|wire| {
            wire.pump();
            !wire.is_flushed()
        });
        progress
    }
}

impl Id {
    fn handshake(&mut self, events: &mut Vec<Event>) -> Result<(), RdmaError> {
        if self.wire.is_some() {
            return Ok(());
        }
        if let Some(wire) = self.outgoing.as_mut().filter(|_| self.queue_pair.is_some()) {
            wire.pump();
            if wire.take(|_| true).is_some() {
                self.outgoing = None;
            } else if wire.ended {
                return Err(RdmaError::Broken("connection refused"));
            }
        }
        while let Some(socket) = self.listener.as_ref().and_then(|listener| listener.accept().ok()?) {
            match self.queue_pair {
                Some(_) => (self.wire, self.listener, self.outgoing) = (Some(Wire::new(socket)), None, None),
                None => self.incoming.push(Wire::new(socket)),
            }
        }
        self.incoming.retain_mut(|wire| {
            wire.pump();
            if let Some((header, private_data)) = wire.take(|kind| kind == Kind::Request)
                && let (Ok(peer), Ok(port)) = (wire.socket.peer_address(), u16::try_from(header.key.get()))
            {
                let local = wire.socket.local_address().ok().map(other_port_space);
                let state = Box::new(SocketAddr::new(peer.ip(), port));
                events.push(Event::Request(Request { local, peer: Some(peer.ip()), private_data, state }));
                wire.push(Kind::Ack, &[]);
            }
            !wire.ended
        });
        Ok(())
    }

    fn exchange(&mut self, events: &mut Vec<Event>) -> Result<Progress, RdmaError> {
        let (Some(wire), Some(pair)) = (&mut self.wire, &mut self.queue_pair) else {
            return Ok(Progress::Idle);
        };
        let mut progress = wire.pump();
        // A SEND waits while the receiver is not ready.
        let needs_receive = |kind| matches!(kind, Kind::Send | Kind::SendWithInvalidate);
        while let Some((header, data)) = wire.take(|kind| !needs_receive(kind) || !pair.is_not_ready()) {
            progress = Progress::Busy;
            match header.kind {
                Kind::Accept => events.push(Event::Established(data)),
                Kind::Reject => {
                    // As in librdmacm, the queue pair is flushed before the event is read.
                    pair.fail(RdmaError::Closed);
                    events.push(Event::Rejected(data));
                }
                _ => pair.receive(header, data, wire),
            }
        }
        if wire.ended { Err(RdmaError::Closed) } else { Ok(progress.or(pair.advance())) }
    }
}

impl FakeId {
    fn id(&self) -> RefMut<'_, Id> {
        RefMut::map(self.ids.borrow_mut(), |ids| {
            ids.by_token.get_mut(&self.token).expect("it lives as long as its handle")
        })
    }
}

impl CmId for FakeId {
    fn device(&self) -> usize {
        0
    }

    fn is_iwarp(&self) -> bool {
        self.device.is(Personality::Iwarp)
    }

    fn open_domain(&self, wanted: Sizes) -> Result<(Rc<dyn Domain>, Sizes), RdmaError> {
        self.device.attempt(SET_UP)?;
        let has_shared_receives = wanted.receives > 0 && !self.device.is(Personality::WithoutSharedReceives);
        let domain = FakeDomain::new(self.device.clone(), has_shared_receives);
        let sizes = domain.sizes;
        Ok((Rc::new(domain), sizes))
    }

    fn create_queue_pair(
        &mut self,
        domain: Rc<dyn Domain>,
        depth: u32,
        receives: u32,
    ) -> Result<u32, RdmaError> {
        assert!(depth <= SIZES.sends, "the send queue is too deep");
        self.device.attempt(SET_UP)?;
        let domain = (domain as Rc<dyn Any>).downcast().expect("one provider");
        Ok(self.id().queue_pair.insert(QueuePair::new(self.device.clone(), domain, depth, receives)).number)
    }

    unsafe fn post_receives(&mut self, receives: &[(u64, Sge)]) -> Result<(), RdmaError> {
        self.device.attempt(1)?;
        self.id().queue_pair.as_mut().expect("a queue pair").post_receives(receives);
        self.device.handle.wake_at(self.device.handle.now());
        Ok(())
    }

    fn connect(&mut self, private_data: &[u8]) -> Result<(), RdmaError> {
        let Id { listener: Some(listener), outgoing: Some(wire), .. } = &mut *self.id() else {
            panic!("the route is not resolved")
        };
        let port = listener.local_address().map_err(unreachable)?.port();
        wire.push(Header { key: u32::from(port).into(), ..Kind::Request.into() }, private_data);
        Ok(())
    }

    fn accept(&mut self, private_data: &[u8]) -> Result<(), RdmaError> {
        self.device.attempt(SET_UP)?;
        self.id().wire.as_mut().expect("a request").push(Kind::Accept, private_data);
        Ok(())
    }

    fn reject(&mut self, private_data: &[u8]) {
        let mut wire = self.id().wire.take().expect("a request");
        wire.push(Kind::Reject, private_data);
        self.ids.borrow_mut().rejections.push(wire);
    }

    unsafe fn post(&mut self, requests: &[WorkRequest]) -> Result<(), PostError> {
        let Id { wire: Some(wire), queue_pair: Some(pair), .. } = &mut *self.id() else {
            panic!("the queue pair is not connected")
        };
        for (index, request) in requests.iter().enumerate() {
            let refuse = |error| PostError { refused: Some(index), error };
            if matches!(request.operation, Operation::Send(Some(_)))
                && self.device.is(Personality::WithoutInvalidate)
            {
                self.device.provider.state().counts.refused_invalidations += 1;
                return Err(refuse(RdmaError::Broken("invalid argument")));
            }
            self.device.attempt(1).map_err(refuse)?;
            pair.post(*request, wire);
        }
        Ok(())
    }

    fn disconnect(&mut self) {
        self.id().queue_pair.iter_mut().for_each(|pair| pair.fail(RdmaError::Closed));
    }

    fn destroy_queue_pair(&mut self) {
        self.id().queue_pair = None;
    }
}

impl Drop for FakeId {
    fn drop(&mut self) {
        let mut ids = self.ids.borrow_mut();
        ids.by_token.remove(&self.token);
        ids.events.retain(|(token, _)| *token != self.token);
    }
}

/// Maps between the ports of RDMA and of sockets, so that a TCP listener may have the same address.
fn other_port_space(address: SocketAddr) -> SocketAddr {
    SocketAddr::new(address.ip(), if address.port() == 0 { 0 } else { address.port() ^ 0x4000 })
}

fn unreachable(_: SocketError) -> RdmaError {
    RdmaError::Broken("the peer is unreachable")
}
