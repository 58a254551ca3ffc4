//! Inputs of a transaction, and the responses that follow from them.

use std::fmt;
use std::sync::Arc;

use basalt_nvmf_transport::Nqn;
use zeroize::Zeroizing;

use crate::credentials::Credentials;
use crate::error::Reason;
use crate::group::{EXPONENT_BYTES_MAX, Exponent, Group};
use crate::hash::Hash;
use crate::message::Challenge;
use crate::secret::Secret;

/// Names of a queue's Connect, and the credentials of that host.
#[derive(Debug, Clone)]
pub struct Parties {
    /// Name of the host.
    pub host: Nqn,
    /// Name of the subsystem.
    pub subsystem: Nqn,
    /// Credentials of the host.
    pub credentials: Arc<Credentials>,
}

/// Random values of one end of one transaction.
pub struct Entropy {
    pub(crate) exponent: Zeroizing<Exponent>,
    challenge: [u8; 64],
    sequence: u32,
    /// Identifier of a transaction that this end begins.
    pub(crate) transaction: u16,
}

impl Entropy {
    /// Draws the values. `fill` must be a cryptographic generator.
    pub fn draw(mut fill: impl FnMut(&mut [u8])) -> Self {
        let mut exponent = Zeroizing::new([0; EXPONENT_BYTES_MAX]);
        let (mut challenge, mut sequence, mut transaction) = ([0; 64], [0; 4], [0; 2]);
        for bytes in [&mut exponent[..], &mut challenge, &mut sequence, &mut transaction] {
            fill(bytes);
        }
        let (sequence, transaction) = (u32::from_le_bytes(sequence).max(1), u16::from_le_bytes(transaction));
        Self { exponent, challenge, sequence, transaction }
    }

    pub(crate) fn challenge(&self, hash: Hash) -> Challenge<'_> {
        Challenge { sequence: self.sequence, value: &self.challenge[..hash.bytes()] }
    }
}

impl fmt::Debug for Entropy {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Entropy")
    }
}

/// Values that both responses of a transaction depend on.
pub(crate) struct Session<'a> {
    parties: &'a Parties,
    transaction: u16,
    hash: Hash,
    /// Hash of the shared value; `None` in the null group.
    key: Option<Zeroizing<Vec<u8>>>,
}

impl<'a> Session<'a> {
    /// Completes the Diffie-Hellman exchange with the peer's public value.
    pub(crate) fn new(
        parties: &'a Parties,
        transaction: u16,
        (hash, group): (Hash, Group),
        entropy: &Entropy,
        public: &[u8],
    ) -> Result<Self, Reason> {
        let key = group.shared_value(&entropy.exponent, public)?.map(|shared| hash.digest(&shared));
        Ok(Self { parties, transaction, hash, key })
    }

    pub(crate) fn host_response(&self, secret: &Secret, challenge: Challenge<'_>) -> Zeroizing<Vec<u8>> {
        self.response(secret, challenge, "HostHost", [&self.parties.host, &self.parties.subsystem])
    }

    pub(crate) fn controller_response(
        &self,
        secret: &Secret,
        challenge: Challenge<'_>,
    ) -> Zeroizing<Vec<u8>> {
        self.response(secret, challenge, "Controller", [&self.parties.subsystem, &self.parties.host])
    }

    /// Computes a response (drivers/nvme/host/auth.c, `nvme_auth_dhchap_setup_host_response`).
    fn response(
        &self,
        secret: &Secret,
        challenge: Challenge<'_>,
        label: &str,
        [own, other]: [&Nqn; 2],
    ) -> Zeroizing<Vec<u8>> {
        const NO_SECURE_CHANNEL: [u8; 1] = [0];
        let augmented = self.key.as_ref().map(|key| self.hash.hmac(key, &[challenge.value]));
        let parts = [
            augmented.as_ref().map_or(challenge.value, |augmented| augmented.as_slice()),
            &challenge.sequence.to_le_bytes(),
            &self.transaction.to_le_bytes(),
            &NO_SECURE_CHANNEL,
            label.as_bytes(),
            own.as_str().as_bytes(),
            &[0],
            other.as_str().as_bytes(),
        ];
        self.hash.hmac(&secret.key(own), &parts)
    }
}
