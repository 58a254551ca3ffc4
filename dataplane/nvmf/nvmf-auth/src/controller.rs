//! The controller's end of a transaction.

use std::fmt;

use subtle::ConstantTimeEq;

use crate::error::{AuthError, Reason};
use crate::group::Group;
use crate::hash::Hash;
use crate::message::{Body, Challenge, Message, transaction_of};
use crate::response::{Entropy, Parties, Session};
use crate::secret::Secret;

/// One transaction of a controller. [`Self::take`] gets the data of each Authentication Send, and
/// [`Self::give`] answers each Authentication Receive.
pub struct ControllerExchange {
    parties: Parties,
    entropy: Entropy,
    transaction: u16,
    state: State,
    /// Message that the host has not fetched yet.
    outgoing: Option<Vec<u8>>,
}

/// Result of a host's message.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum AuthProgress {
    /// The transaction goes on.
    Continue,
    /// The host has proved this secret, and sends nothing more. It may still fetch Success1.
    Authenticated(Secret),
    /// The transaction has failed permanently. The host may fetch Failure1, unless it has refused itself.
    Failed(AuthError),
}

enum State {
    AwaitingNegotiate,
    AwaitingReply(Hash, Group),
    /// The host has proved the secret, and checks the controller's response.
    AwaitingSuccess2(Secret),
    Succeeded,
    Failed,
}

impl ControllerExchange {
    /// Begins a transaction, which expects a Negotiate.
    pub fn new(parties: Parties, entropy: Entropy) -> Self {
        Self { parties, entropy, transaction: 0, state: State::AwaitingNegotiate, outgoing: None }
    }

    /// Takes a message of the host. This is the step that computes.
    pub fn take(&mut self, bytes: &[u8]) -> AuthProgress {
        if matches!(self.state, State::AwaitingNegotiate) {
            self.transaction = transaction_of(bytes);
        }
        self.step(bytes).unwrap_or_else(|error| {
            if !matches!(error, AuthError::Refused(_)) {
                self.send(Body::Failure1(error.reason()));
            }
            AuthProgress::Failed(error)
        })
    }

    /// True if [`Self::take`] may be too long for a reactor's turn.
    pub fn may_exponentiate(&self) -> bool {
        self.parties.credentials.may_exponentiate()
    }

    /// Length of the message that waits for the host, if there is one.
    pub fn waiting_bytes(&self) -> Option<usize> {
        self.outgoing.as_ref().map(Vec::len)
    }

    /// Takes the message that waits for the host.
    pub fn give(&mut self) -> Option<Vec<u8>> {
        self.outgoing.take()
    }

    /// True once the transaction has failed.
    pub fn has_failed(&self) -> bool {
        matches!(self.state, State::Failed)
    }

    /// True once no message is left in either direction.
    pub fn is_over(&self) -> bool {
        matches!(self.state, State::Succeeded | State::Failed) && self.outgoing.is_none()
    }

    /// Handles a message. Every error leaves the state at `Failed`.
    fn step(&mut self, bytes: &[u8]) -> Result<AuthProgress, AuthError> {
        let state = std::mem::replace(&mut self.state, State::Failed);
        let is_early = self.outgoing.take().is_some();
        let Message { transaction, body } = Message::parse(bytes)?;
        match (state, body) {
            (_, Body::Failure2(reason)) => Err(AuthError::Refused(reason)),
            _ if is_early => Err(Reason::Order.into()),
            _ if transaction != self.transaction => Err(Reason::Payload.into()),
            (State::AwaitingNegotiate, Body::Negotiate { hashes, groups }) => self.challenge(hashes, groups),
            (State::AwaitingReply(hash, group), Body::Reply { response, challenge, public }) => {
                self.verify((hash, group), response, challenge, public)
            }
            (State::AwaitingSuccess2(secret), Body::Success2) => {
                self.state = State::Succeeded;
                Ok(AuthProgress::Authenticated(secret))
            }
            _ => Err(Reason::Order.into()),
        }
    }

    fn challenge(&mut self, hashes: &[u8], groups: &[u8]) -> Result<AuthProgress, AuthError> {
        let own = &self.parties.credentials;
        let hash = *own.hashes.iter().find(|hash| hashes.contains(&(**hash as u8))).ok_or(Reason::Hash)?;
        let group =
            *own.groups.iter().find(|group| groups.contains(&(**group as u8))).ok_or(Reason::Group)?;
        let (challenge, public) = (self.entropy.challenge(hash), group.public_value(&self.entropy.exponent));
        let body = Body::Challenge { hash: hash as u8, group: group as u8, challenge, public: &public };
        self.outgoing = Some(Message { transaction: self.transaction, body }.emit());
        self.state = State::AwaitingReply(hash, group);
        Ok(AuthProgress::Continue)
    }

    fn verify(
        &mut self,
        (hash, group): (Hash, Group),
        response: &[u8],
        challenge: Option<Challenge<'_>>,
        public: &[u8],
    ) -> Result<AuthProgress, AuthError> {
        let (own, credentials) = (self.entropy.challenge(hash), &self.parties.credentials);
        if response.len() != hash.bytes() || challenge.is_some_and(|challenge| challenge.value == own.value) {
            return Err(Reason::Payload.into());
        }
        let session = Session::new(&self.parties, self.transaction, (hash, group), &self.entropy, public)?;
        let fits = |secret: &&Secret| bool::from(session.host_response(secret, own).ct_eq(response));
        let secret = credentials.host_secrets().find(fits).ok_or(AuthError::HostSecret)?.clone();
        let Some(challenge) = challenge else {
            self.send(Body::Success1 { hash_bytes: hash.bytes(), response: None });
            self.state = State::Succeeded;
            return Ok(AuthProgress::Authenticated(secret));
        };
        let controller_secret =
            credentials.controller_secret.as_ref().ok_or(AuthError::NoControllerSecret)?;
        let response = session.controller_response(controller_secret, challenge);
        self.send(Body::Success1 { hash_bytes: hash.bytes(), response: Some(&response) });
        self.state = State::AwaitingSuccess2(secret);
        Ok(AuthProgress::Continue)
    }

    fn send(&mut self, body: Body<'_>) {
        self.outgoing = Some(Message { transaction: self.transaction, body }.emit());
    }
}

impl fmt::Debug for ControllerExchange {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ControllerExchange").field("host", &self.parties.host).finish_non_exhaustive()
    }
}
