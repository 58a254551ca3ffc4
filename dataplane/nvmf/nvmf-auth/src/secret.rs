//! Secrets, and their text form `DHHC-1:XX:BASE64:` (drivers/nvme/common/auth.c, `nvme_auth_extract_key`).

use std::fmt;
use std::str::FromStr;

use basalt_nvmf_transport::Nqn;
use base64::Engine;
use base64::engine::general_purpose::STANDARD_PAD_INDIFFERENT;
use crc_fast::CrcAlgorithm::Crc32IsoHdlc;
use subtle::ConstantTimeEq;
use zeroize::Zeroizing;

use crate::hash::Hash;

/// Secret of a host or a controller. It is compared in constant time, wiped when dropped, and never shown.
#[derive(Clone)]
pub struct Secret {
    /// Hash that binds the secret to the NQN of its owner; `None` if the secret is the key.
    transform: Option<Hash>,
    bytes: Zeroizing<Vec<u8>>,
}

/// Reason why a text is not a secret.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum SecretError {
    /// The text has another form.
    #[error("a secret has the form DHHC-1:XX:BASE64: with XX from 00 to 03; `nvme gen-dhchap-key` makes one")]
    Form,
    /// The secret has another length.
    #[error("a secret has 32, 48 or 64 bytes: was it copied whole?")]
    Length,
    /// The checksum is wrong.
    #[error("the checksum of the secret is wrong: copy it again")]
    Checksum,
}

impl Secret {
    /// Secret that is its own key, as in `DHHC-1:00`.
    pub(crate) fn untransformed(bytes: Zeroizing<Vec<u8>>) -> Self {
        Self { transform: None, bytes }
    }

    /// Returns the text form.
    pub(crate) fn expose(&self) -> Zeroizing<String> {
        let checksum = crc_fast::checksum(Crc32IsoHdlc, &self.bytes).to_le_bytes();
        let bytes = Zeroizing::new([&self.bytes, &checksum[..4]].concat());
        let encoded = Zeroizing::new(STANDARD_PAD_INDIFFERENT.encode(&*bytes));
        Zeroizing::new(format!("DHHC-1:{:02}:{}:", self.transform.map_or(0, |hash| hash as u8), *encoded))
    }

    /// Key of the responses of `owner`.
    pub(crate) fn key(&self, owner: &Nqn) -> Zeroizing<Vec<u8>> {
        match self.transform {
            Some(hash) => hash.hmac(&self.bytes, &[owner.as_str().as_bytes(), b"NVMe-over-Fabrics"]),
            None => self.bytes.clone(),
        }
    }
}

impl FromStr for Secret {
    type Err = SecretError;

    fn from_str(text: &str) -> Result<Self, SecretError> {
        let fields = text.strip_prefix("DHHC-1:").and_then(|rest| rest.split_once(':'));
        let (transform, encoded) = fields.ok_or(SecretError::Form)?;
        let transform = match transform.as_bytes() {
            b"00" => None,
            [b'0', digit] => Some(Hash::from_code(digit.wrapping_sub(b'0')).ok_or(SecretError::Form)?),
            _ => return Err(SecretError::Form),
        };
        let decoded = STANDARD_PAD_INDIFFERENT.decode(encoded.strip_suffix(':').unwrap_or(encoded));
        let decoded = Zeroizing::new(decoded.map_err(|_| SecretError::Form)?);
        let parts = decoded.split_last_chunk().filter(|(bytes, _)| matches!(bytes.len(), 32 | 48 | 64));
        let (bytes, checksum) = parts.ok_or(SecretError::Length)?;
        if crc_fast::checksum(Crc32IsoHdlc, bytes) != u64::from(u32::from_le_bytes(*checksum)) {
            return Err(SecretError::Checksum);
        }
        Ok(Self { transform, bytes: Zeroizing::new(bytes.to_vec()) })
    }
}

impl PartialEq for Secret {
    fn eq(&self, other: &Self) -> bool {
        self.transform == other.transform && bool::from(self.bytes.ct_eq(&other.bytes))
    }
}

impl Eq for Secret {}

impl fmt::Debug for Secret {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Secret")
    }
}
