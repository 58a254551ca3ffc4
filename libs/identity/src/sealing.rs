//! Sealed boxes: anybody who has the public key can write one, and only the holder of the secret key can read
//! it. The construction is libsodium's `crypto_box_seal`. Keys and boxes travel as base64.

use base64::prelude::{BASE64_STANDARD, Engine as _};
use crypto_box::aead::OsRng;
use crypto_box::{PublicKey, SecretKey};

/// Secret key that opens sealed boxes.
#[derive(Clone)]
pub struct SealingKey {
    secret: SecretKey,
    public: String,
}

impl SealingKey {
    /// Makes the key from random bytes.
    #[must_use]
    pub fn new(bytes: [u8; 32]) -> Self {
        let secret = SecretKey::from_bytes(bytes);
        Self { public: BASE64_STANDARD.encode(secret.public_key().as_bytes()), secret }
    }

    /// Returns the public key.
    #[must_use]
    pub fn public(&self) -> &str {
        &self.public
    }

    /// Returns the content of a box; `None` if it is damaged or for another key.
    #[must_use]
    pub fn open(&self, sealed: &str) -> Option<Vec<u8>> {
        self.secret.unseal(&BASE64_STANDARD.decode(sealed).ok()?).ok()
    }
}

/// Seals `content` to a public key; `None` if the text is no such key.
#[must_use]
pub fn seal(public: &str, content: &[u8]) -> Option<String> {
    let public = PublicKey::from_slice(&BASE64_STANDARD.decode(public).ok()?).ok()?;
    Some(BASE64_STANDARD.encode(public.seal(&mut OsRng, content).ok()?))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_right_key_opens_a_box() {
        let key = SealingKey::new([1; 32]);
        let sealed = seal(key.public(), b"content").unwrap();
        assert_eq!(key.open(&sealed).unwrap(), b"content");
        assert_eq!(
            [SealingKey::new([2; 32]).open(&sealed), key.open(&sealed[..8]), key.open("?")],
            [None, None, None]
        );
        assert_eq!(seal("AAAA", b"content"), None);
    }
}
