//! Wire that is plain, or secured by TLS.

use std::cell::{Cell, RefCell};
use std::fmt;
use std::io::IoSliceMut;
use std::rc::Rc;
use std::task::Waker;

use basalt_dma::Segment;
use basalt_reactor::{Handle, Lane, Offloaded, Progress, Received, Sent, SocketError};
use basalt_stream::{Wire, WireFault};

use crate::channel::{Buffers, Channel, Fault};
use crate::handshake::{HANDSHAKE_RECORD, Handshake, Step, failure};
use crate::pair::{Choice, Lead, PairSecrets};
use crate::short::{SHORT_HELLO, Short};
use crate::{Failure, KeyLookup, Psk, TlsError};

/// Wire with optional TLS. A plain one costs one branch per call.
///
/// Receives drive the handshake, and sends take nothing until it is over. The receive that ends it brings no
/// data, so that the owner can call [`TlsWire::take_outcome`] before the first command.
pub struct TlsWire<W> {
    inner: W,
    is_plain: Cell<bool>,
    tls: Option<Box<RefCell<Tls>>>,
}

struct Tls {
    handle: Handle,
    is_server: bool,
    lane: Lane,
    /// Waker for the end of a step.
    waker: Waker,
    state: State,
    outcome: Option<Result<Psk, Failure>>,
    /// Secrets of the shared connection, if the wire is a stream of one.
    pair: Option<Rc<PairSecrets>>,
    /// Number of that connection's leads that had ended when the stream began.
    leads: u64,
    lead: Option<Lead>,
    /// True from the start of a client's TLS handshake until the server's first data.
    awaits_data: bool,
}

enum State {
    /// A server awaits the first byte, which tells TLS from clear text.
    Undecided(KeyLookup),
    /// A client has yet to choose its handshake, and may wait for that of another stream.
    Choosing(Psk),
    /// The handshake awaits the peer.
    Waiting(Handshake),
    /// A helper thread has the handshake.
    Computing(Offloaded<Step>),
    Open(Box<Channel>),
    /// A server's handshake has failed, and its alert awaits [`TlsWire::refuse`].
    Refusing(TlsError, Buffers),
    Failed(TlsError),
}

impl<W: Wire> TlsWire<W> {
    /// Wraps a wire that stays clear text.
    pub fn plain(inner: W) -> Self {
        Self { inner, is_plain: Cell::new(true), tls: None }
    }

    /// Wraps the wire of a client, which never falls back to clear text.
    pub fn client(inner: W, handle: &Handle, psk: Psk) -> Self {
        Self::new(inner, handle, Lane::Known, State::Choosing(psk))
    }

    /// Wraps the wire of a server. The wire stays clear text unless its first byte is that of a handshake, so
    /// no message of the protocol above may begin with 16h, or on a shared connection with B5h.
    pub fn server(inner: W, handle: &Handle, lookup: KeyLookup) -> Self {
        Self::new(inner, handle, Lane::Strangers, State::Undecided(lookup))
    }

    fn new(inner: W, handle: &Handle, lane: Lane, state: State) -> Self {
        let (is_server, waker) = (matches!(state, State::Undecided(_)), Waker::noop().clone());
        let tls = Tls {
            handle: handle.clone(),
            is_server,
            lane,
            waker,
            state,
            outcome: None,
            pair: None,
            leads: 0,
            lead: None,
            awaits_data: false,
        };
        Self { inner, is_plain: Cell::new(false), tls: Some(Box::new(RefCell::new(tls))) }
    }

    /// Wire below.
    pub fn inner(&self) -> &W {
        &self.inner
    }

    /// Unwraps a wire that carries clear text.
    pub fn into_plain(self) -> Option<W> {
        self.is_plain.get().then_some(self.inner)
    }

    /// Joins the other streams of a shared connection, so that one key exchange serves them all. Call it
    /// before the first receive.
    pub fn share(&self, pair: Rc<PairSecrets>) {
        if let Some(mut tls) = self.tls().map(RefCell::borrow_mut) {
            tls.leads = pair.leads();
            tls.pair = Some(pair);
        }
    }

    /// Takes a server's handshake out of the lane of strangers: its client has authenticated before.
    pub fn note_known_peer(&self) {
        if let Some(tls) = self.tls() {
            tls.borrow_mut().lane = Lane::Known;
        }
    }

    /// Sets the waker for the end of a step on the helper thread. The owner then receives.
    pub fn wake_after_steps(&self, waker: &Waker) {
        if let Some(tls) = self.tls() {
            tls.borrow_mut().waker = waker.clone();
        }
    }

    /// Takes the key that the peer has proved, or the failure; once, when the handshake is over.
    #[inline]
    pub fn take_outcome(&self) -> Option<Result<Psk, Failure>> {
        self.tls()?.borrow_mut().outcome.take()
    }

    /// Tells the client that its handshake has failed. A server is silent until then, so that its owner can
    /// delay the answer.
    pub fn refuse(&self) {
        if let Some(mut tls) = self.tls().map(RefCell::borrow_mut)
            && let State::Refusing(error, alert) = &mut tls.state
        {
            // The connection ends also if the alert finds no room.
            let _sent = alert.drain(&self.inner);
            tls.state = State::Failed(*error);
        }
    }

    /// Fails a handshake that is under way.
    pub fn time_out(&self) {
        if let Some(mut tls) = self.tls().map(RefCell::borrow_mut) {
            tls.give_up(TlsError::TimedOut);
        }
    }

    #[inline]
    fn tls(&self) -> Option<&RefCell<Tls>> {
        if self.is_plain.get() { None } else { self.tls.as_deref() }
    }

    fn receive_secured(
        &self,
        tls: &mut Tls,
        targets: &mut [IoSliceMut<'_>],
    ) -> Result<Received, SocketError> {
        match &mut tls.state {
            State::Open(channel) => {
                let received = channel.receive(&self.inner, targets);
                // The server's data shows that it has ended the handshake too, and so has the pair secret.
                if tls.awaits_data && matches!(received, Ok(Received::Bytes(1..))) {
                    if let Some(pair) = &tls.pair {
                        pair.keep(channel.exported.take());
                    }
                    (tls.awaits_data, tls.lead) = (false, None);
                }
                received.map_err(|fault| tls.end(fault))
            }
            State::Undecided(lookup) => {
                let Some(first) = targets.first_mut() else { return Ok(Received::Nothing) };
                let received = self.inner.receive(&mut [IoSliceMut::new(first)])?;
                match received {
                    Received::Bytes(count) if first[0] == HANDSHAKE_RECORD => {
                        tls.state = State::Waiting(Handshake::server(lookup.clone(), &first[..count]));
                        return Ok(Received::Bytes(0));
                    }
                    Received::Bytes(count) if first[0] == SHORT_HELLO && tls.pair.is_some() => {
                        let pairs = tls.pair.as_deref().map(PairSecrets::all).unwrap_or_default();
                        let (short, input) = (Short::Hello(lookup.clone(), pairs), &first[..count]);
                        tls.state = State::Waiting(Handshake::short(short, Buffers::holding(input)));
                        return Ok(Received::Bytes(0));
                    }
                    Received::Bytes(_) => self.is_plain.set(true),
                    Received::Nothing | Received::End => {}
                }
                Ok(received)
            }
            State::Choosing(_) | State::Waiting(_) | State::Computing(_) => {
                let result = tls.shake(&self.inner);
                // A client that has not reached its server reports the socket's error.
                if result == Ok(Received::End) || (result.is_err() && tls.is_server) {
                    tls.give_up(TlsError::Ended);
                }
                result
            }
            State::Refusing(..) => Ok(Received::Nothing),
            State::Failed(_) => Err(SocketError::Closed),
        }
    }
}

impl Tls {
    /// Moves the handshake on by one stage.
    fn shake(&mut self, wire: &impl Wire) -> Result<Received, SocketError> {
        match &mut self.state {
            State::Choosing(psk) => {
                let choice = self.pair.as_ref().map(|pair| pair.choose(self.leads, &self.waker));
                let handshake = match choice.unwrap_or(Choice::Full(None)) {
                    Choice::Wait => return Ok(Received::Nothing),
                    Choice::Short(pair) => {
                        Handshake::short(Short::Offer(psk.clone(), pair), Buffers::default())
                    }
                    Choice::Full(lead) => {
                        (self.awaits_data, self.lead) = (true, lead);
                        Handshake::client(psk.clone(), self.pair.is_some())
                    }
                };
                self.state = State::Waiting(handshake);
                self.offload();
            }
            State::Computing(work) => match work.take(&self.waker) {
                None => return Ok(Received::Nothing),
                Some(Step::Continue(handshake)) => self.state = State::Waiting(handshake),
                Some(Step::Done(psk, mut channel)) => {
                    if self.is_server
                        && let Some(pair) = &self.pair
                    {
                        pair.keep(channel.exported.take());
                    }
                    (self.state, self.outcome) = (State::Open(channel), Some(Ok(psk)));
                }
                Some(Step::Failed(failure, alert)) if self.is_server => {
                    (self.state, self.outcome) = (State::Refusing(failure.error, alert), Some(Err(failure)));
                }
                Some(Step::Failed(failure, mut alert)) => {
                    if let (TlsError::UnknownPair, Some(pair)) = (failure.error, &self.pair) {
                        pair.forget();
                    }
                    self.fail(failure);
                    alert.drain(wire)?;
                    return Err(SocketError::Closed);
                }
            },
            State::Waiting(handshake) if !handshake.is_due() => {
                let sent = handshake.buffers().drain(wire)?;
                match handshake.buffers().fill(wire)? {
                    Received::Nothing if sent == Progress::Idle => return Ok(Received::Nothing),
                    Received::End => return Ok(Received::End),
                    Received::Nothing | Received::Bytes(_) => {}
                }
            }
            _ => self.offload(),
        }
        Ok(Received::Bytes(0))
    }

    fn offload(&mut self) {
        let State::Waiting(handshake) = std::mem::replace(&mut self.state, State::Failed(TlsError::Library))
        else {
            unreachable!("only a handshake that waits has a step to take")
        };
        // Any host with a key can make a pair secret, and must not fill the reactor's time with hellos.
        if handshake.is_short() && matches!(self.lane, Lane::Known) {
            self.state = State::Computing(Offloaded::ready(handshake.step()));
            return;
        }
        let overloaded = handshake.failure(TlsError::Overloaded);
        match self.handle.offload(self.lane, move || handshake.step()) {
            Some(work) => self.state = State::Computing(work),
            None => self.fail(overloaded),
        }
    }

    fn give_up(&mut self, error: TlsError) {
        match &self.state {
            State::Choosing(psk) => self.fail(failure(error, &psk.identity)),
            State::Waiting(handshake) => self.fail(handshake.failure(error)),
            State::Computing(_) => self.fail(Failure { error, identity: Vec::new() }),
            State::Undecided(_) | State::Open(_) | State::Refusing(..) | State::Failed(_) => {}
        }
    }

    fn fail(&mut self, failure: Failure) {
        self.lead = None;
        (self.state, self.outcome) = (State::Failed(failure.error), Some(Err(failure)));
    }

    fn end(&mut self, fault: Fault) -> SocketError {
        self.lead = None;
        match fault {
            Fault::Socket(error) => error,
            Fault::Tls(error) => {
                self.state = State::Failed(error);
                SocketError::Closed
            }
        }
    }
}

impl<W: Wire> Wire for TlsWire<W> {
    #[inline]
    fn receive(&self, targets: &mut [IoSliceMut<'_>]) -> Result<Received, SocketError> {
        match self.tls() {
            None => self.inner.receive(targets),
            Some(tls) => self.receive_secured(&mut tls.borrow_mut(), targets),
        }
    }

    #[inline]
    fn send(&self, sources: &[Segment<'_>]) -> Result<Sent, SocketError> {
        let Some(mut tls) = self.tls().map(RefCell::borrow_mut) else { return self.inner.send(sources) };
        match &mut tls.state {
            State::Open(channel) => channel.send(&self.inner, sources).map_err(|fault| tls.end(fault)),
            State::Undecided(_)
            | State::Choosing(_)
            | State::Waiting(_)
            | State::Computing(_)
            | State::Refusing(..) => Ok(Sent::Nothing),
            State::Failed(_) => Err(SocketError::Closed),
        }
    }

    #[inline]
    fn has_output(&self) -> bool {
        self.tls().is_some_and(|tls| match &tls.borrow().state {
            State::Open(channel) => channel.buffers.has_output(),
            _ => false,
        })
    }

    fn flush(&self) -> Result<Progress, SocketError> {
        let Some(mut tls) = self.tls().map(RefCell::borrow_mut) else { return Ok(Progress::Idle) };
        let State::Open(channel) = &mut tls.state else { return Ok(Progress::Idle) };
        channel.buffers.drain(&self.inner)
    }

    fn fault(&self) -> Option<WireFault> {
        let State::Failed(error) = self.tls()?.borrow().state else { return None };
        Some(match error {
            // A target that has no keys at all answers in clear text.
            TlsError::Refused
            | TlsError::UnknownPair
            | TlsError::Protocol
            | TlsError::Ended
            | TlsError::Overloaded => WireFault::HandshakeRefused(error.text()),
            _ => WireFault::Broken(error.text()),
        })
    }

    fn shutdown(&self) {
        if let Some(mut tls) = self.tls().map(RefCell::borrow_mut)
            && let State::Open(channel) = &mut tls.state
        {
            channel.close(&self.inner);
        }
        self.inner.shutdown();
    }

    fn has_peer_ended(&self) -> bool {
        self.inner.has_peer_ended()
    }
}

impl<W: fmt::Debug> fmt::Debug for TlsWire<W> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("TlsWire")
            .field("inner", &self.inner)
            .field("is_plain", &self.is_plain)
            .finish_non_exhaustive()
    }
}
