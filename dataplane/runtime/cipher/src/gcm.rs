//! AES-GCM over messages that lie in several parts.

use std::ffi::c_int;
use std::ptr::{null, null_mut};

use aws_lc_sys::{
    EVP_CIPHER_CTX_ctrl, EVP_CTRL_AEAD_GET_TAG, EVP_CTRL_AEAD_SET_TAG, EVP_aes_128_gcm, EVP_aes_256_gcm,
};
use basalt_dma::Segment;

use crate::context::{Context, Direction};

/// Bytes of a nonce.
pub const NONCE_BYTES: usize = 12;
/// Bytes of an authentication tag.
pub const TAG_BYTES: usize = 16;

/// The tag does not fit the message.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Forged;

/// AES-GCM with one key, for both directions.
#[derive(Debug)]
pub struct Gcm(Context);

impl Gcm {
    /// # Panics
    /// If the key has neither 16 nor 32 bytes.
    #[must_use]
    pub fn new(key: &[u8]) -> Self {
        // SAFETY: both are ciphers of the library.
        Self(unsafe {
            let cipher = if key.len() == 32 { EVP_aes_256_gcm() } else { EVP_aes_128_gcm() };
            Context::new(cipher, key, Direction::Encrypt)
        })
    }

    /// Appends the ciphertext of `parts` and its tag, which also covers `header`, to `output`.
    pub fn seal<'a>(
        &mut self,
        nonce: &[u8; NONCE_BYTES],
        header: &[u8],
        parts: impl IntoIterator<Item = Segment<'a>>,
        output: &mut Vec<u8>,
    ) {
        self.begin(nonce, header, Direction::Encrypt);
        for part in parts {
            output.reserve(part.len());
            // SAFETY: the segment is readable, and GCM writes as many bytes as it reads, for which `reserve`
            // made room. The length is set only after they are written. A lent source may be written
            // meanwhile: no reference to it is formed, and the tag covers the ciphertext.
            unsafe {
                self.update(part.as_ptr(), output.as_mut_ptr().add(output.len()), part.len());
                output.set_len(output.len() + part.len());
            }
        }
        let mut tag = [0; TAG_BYTES];
        assert!(self.finish() && self.exchange_tag(EVP_CTRL_AEAD_GET_TAG, &mut tag), "a message has a tag");
        output.extend_from_slice(&tag);
    }

    /// Decrypts `text` into `parts`, one after the other.
    ///
    /// # Errors
    /// [`Forged`]; `parts` then hold unverified bytes.
    ///
    /// # Panics
    /// If `parts` have too little room.
    pub fn open<'a>(
        &mut self,
        nonce: &[u8; NONCE_BYTES],
        header: &[u8],
        (mut text, mut tag): (&[u8], [u8; TAG_BYTES]),
        parts: impl IntoIterator<Item = &'a mut [u8]>,
    ) -> Result<(), Forged> {
        self.begin(nonce, header, Direction::Decrypt);
        for part in parts {
            let (now, rest) = text.split_at(part.len().min(text.len()));
            // SAFETY: both have at least that length, and one of them is borrowed mutably.
            unsafe { self.update(now.as_ptr(), part.as_mut_ptr(), now.len()) };
            text = rest;
        }
        assert!(text.is_empty(), "there is room for the plaintext");
        (self.exchange_tag(EVP_CTRL_AEAD_SET_TAG, &mut tag) && self.finish()).then_some(()).ok_or(Forged)
    }

    fn begin(&mut self, nonce: &[u8; NONCE_BYTES], header: &[u8], direction: Direction) {
        // SAFETY: the nonce has GCM's default length. Without a target, the bytes are only authenticated.
        unsafe {
            self.0.begin(nonce, direction);
            self.update(header.as_ptr(), null_mut(), header.len());
        }
    }

    /// # Safety
    /// As for [`Context::apply`].
    unsafe fn update(&mut self, source: *const u8, target: *mut u8, bytes: usize) {
        // The source of an empty part may be null, which would end the message.
        if bytes > 0 {
            // SAFETY: the caller's promise.
            let done = unsafe { self.0.apply(source, target, bytes) };
            assert_eq!(usize::try_from(done), Ok(bytes), "GCM takes parts of up to 2 GiB");
        }
    }

    /// Ends the message. False if it was decrypted, and the tag does not fit.
    fn finish(&mut self) -> bool {
        // SAFETY: both pointers are null.
        unsafe { self.0.apply(null(), null_mut(), 0) == 0 }
    }

    fn exchange_tag(&mut self, command: c_int, tag: &mut [u8; TAG_BYTES]) -> bool {
        // SAFETY: the commands for tags read or write as many bytes as they are told.
        unsafe { EVP_CIPHER_CTX_ctrl(self.0.as_ptr(), command, 16, tag.as_mut_ptr().cast()) == 1 }
    }
}

#[cfg(test)]
mod tests {
    use openssl::symm::{Cipher, encrypt_aead};

    use super::*;

    #[test]
    fn messages_in_any_parts_are_those_of_openssl_and_no_bit_can_change() {
        let plaintext = Vec::from_iter((0..=250).cycle().take(16_385));
        for (cipher, key) in [(Cipher::aes_128_gcm(), &[7; 16][..]), (Cipher::aes_256_gcm(), &[9; 32])] {
            let mut gcm = Gcm::new(key);
            for (bytes, part) in [(0, 1), (1, 1), (40, 7), (4_169, 72), (4_169, 1_000), (16_385, 16_384)] {
                let (text, nonce, mut tag) = (&plaintext[..bytes], [plaintext[part]; 12], [0; TAG_BYTES]);
                let expected = encrypt_aead(cipher, key, Some(&nonce), b"head", text, &mut tag).unwrap();
                let parts = text.chunks(part).flat_map(|part| [Segment::new(part), Segment::EMPTY]);
                let (mut sealed, mut opened) = (Vec::new(), vec![0; bytes + 3]);
                gcm.seal(&nonce, b"head", parts, &mut sealed);
                assert!(sealed == [&expected[..], &tag].concat(), "{bytes} bytes in parts of {part}");
                let mut open = |header: &[u8], sealed: &[u8]| {
                    let (text, tag) = sealed.split_last_chunk().unwrap();
                    gcm.open(&nonce, header, (text, *tag), opened.chunks_mut(part + 1))
                };
                assert_eq!(open(b"Head", &sealed), Err(Forged));
                for at in [0, sealed.len() / 2, sealed.len() - 1] {
                    let mut changed = sealed.clone();
                    changed[at] ^= 1;
                    assert_eq!(open(b"head", &changed), Err(Forged));
                }
                assert_eq!(open(b"head", &sealed), Ok(()));
                assert!(opened[..bytes] == *text);
            }
        }
    }
}
