//! The host's end of a transaction. Each state is a type, which the controller's next message consumes.

use std::fmt;

use subtle::ConstantTimeEq;
use zeroize::Zeroizing;

use crate::error::{AuthError, Reason};
use crate::group::Group;
use crate::hash::Hash;
use crate::message::{Body, Message};
use crate::response::{Entropy, Parties, Session};

/// Transaction whose Negotiate is made.
#[derive(Debug)]
pub struct AwaitingChallenge {
    parties: Parties,
    entropy: Entropy,
}

/// Transaction whose Reply is made.
pub struct AwaitingSuccess {
    transaction: u16,
    hash: Hash,
    /// Response that the controller must give.
    expected: Option<Zeroizing<Vec<u8>>>,
}

/// End of a failed transaction.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct HostFailure {
    /// Cause.
    pub error: AuthError,
    /// Failure2 for the controller, unless that has refused itself.
    pub message: Option<Vec<u8>>,
}

impl AwaitingChallenge {
    /// Begins a transaction, and returns its Negotiate.
    pub fn negotiate(parties: Parties, entropy: Entropy) -> (Self, Vec<u8>) {
        let own = &parties.credentials;
        let hashes: Vec<u8> = own.hashes.iter().map(|hash| *hash as u8).collect();
        let groups: Vec<u8> = own.groups.iter().map(|group| *group as u8).collect();
        let body = Body::Negotiate { hashes: &hashes, groups: &groups };
        let message = Message { transaction: entropy.transaction, body }.emit();
        (Self { parties, entropy }, message)
    }

    /// Takes the Challenge, and returns the Reply. This is the step that computes.
    ///
    /// # Errors
    /// [`HostFailure`].
    pub fn reply(self, bytes: &[u8]) -> Result<(AwaitingSuccess, Vec<u8>), HostFailure> {
        self.respond(bytes).map_err(|error| failure(self.entropy.transaction, error))
    }

    fn respond(&self, bytes: &[u8]) -> Result<(AwaitingSuccess, Vec<u8>), AuthError> {
        let (own, transaction) = (&self.parties.credentials, self.entropy.transaction);
        let Body::Challenge { hash, group, challenge, public } = body(transaction, bytes)? else {
            return Err(Reason::Order.into());
        };
        let hash = Hash::from_code(hash).filter(|hash| own.hashes.contains(hash)).ok_or(Reason::Hash)?;
        let group =
            Group::from_code(group).filter(|group| own.groups.contains(group)).ok_or(Reason::Group)?;
        if challenge.value.len() != hash.bytes() {
            return Err(Reason::Payload.into());
        }
        let session = Session::new(&self.parties, transaction, (hash, group), &self.entropy, public)?;
        let own_challenge = self.entropy.challenge(hash);
        let expected =
            own.controller_secret.as_ref().map(|secret| session.controller_response(secret, own_challenge));
        let body = Body::Reply {
            response: &session.host_response(&own.secret, challenge),
            challenge: expected.is_some().then_some(own_challenge),
            public: &group.public_value(&self.entropy.exponent),
        };
        Ok((AwaitingSuccess { transaction, hash, expected }, Message { transaction, body }.emit()))
    }
}

impl AwaitingSuccess {
    /// Takes Success1. Returns Success2 if the controller has authenticated.
    ///
    /// # Errors
    /// [`HostFailure`].
    pub fn finish(self, bytes: &[u8]) -> Result<Option<Vec<u8>>, HostFailure> {
        self.verify(bytes).map_err(|error| failure(self.transaction, error))?;
        Ok(self.expected.map(|_| Message { transaction: self.transaction, body: Body::Success2 }.emit()))
    }

    fn verify(&self, bytes: &[u8]) -> Result<(), AuthError> {
        let Body::Success1 { hash_bytes, response } = body(self.transaction, bytes)? else {
            return Err(Reason::Order.into());
        };
        match (&self.expected, response) {
            (None, _) => Ok(()),
            (Some(_), Some(_)) if hash_bytes != self.hash.bytes() => Err(Reason::Payload.into()),
            (Some(expected), Some(response)) if bool::from(expected.ct_eq(response)) => Ok(()),
            (Some(_), _) => Err(AuthError::ControllerSecret),
        }
    }
}

impl fmt::Debug for AwaitingSuccess {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("AwaitingSuccess").field("hash", &self.hash).finish_non_exhaustive()
    }
}

/// Reads a message of the controller that is no refusal.
fn body(transaction: u16, bytes: &[u8]) -> Result<Body<'_>, AuthError> {
    match Message::parse(bytes)? {
        Message { body: Body::Failure1(reason), .. } => Err(AuthError::Refused(reason)),
        message if message.transaction == transaction => Ok(message.body),
        _ => Err(Reason::Payload.into()),
    }
}

fn failure(transaction: u16, error: AuthError) -> HostFailure {
    let message = Message { transaction, body: Body::Failure2(error.reason()) }.emit();
    HostFailure { error, message: Some(message).filter(|_| !matches!(error, AuthError::Refused(_))) }
}
