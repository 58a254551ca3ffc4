//! Record protection of one direction: OpenSSL's AES-GCM with the keys and nonces of RFC 8446, 5.2 to 7.3.
#![allow(unsafe_code, reason = "plaintext may lie in memory to which no reference may be formed")]

use std::ffi::c_int;

use basalt_dma::Segment;
use foreign_types::ForeignType;
use openssl::cipher::Cipher;
use openssl::cipher_ctx::CipherCtx;
use openssl::error::ErrorStack;
use openssl::md::Md;
use openssl::pkey::Id;
use openssl::pkey_ctx::{HkdfMode, PkeyCtx};
use zeroize::Zeroizing;

/// Bytes of a record's header (RFC 8446, 5.1).
pub(crate) const HEADER_BYTES: usize = 5;
/// Bytes of a record's authentication tag.
pub(crate) const TAG_BYTES: usize = 16;
/// Content type of data, and the outer type of every protected record.
pub(crate) const DATA_RECORD: u8 = 23;

/// Traffic secret. Its length names the suite, as that of a [`crate::Psk`] does.
pub(crate) type Secret = Zeroizing<Vec<u8>>;

/// Key and sequence number of one direction.
pub(crate) struct RecordCipher {
    context: CipherCtx,
    secret: Secret,
    iv: [u8; 12],
    sequence: u64,
}

impl RecordCipher {
    /// Cipher of a secret that has protected no record yet.
    pub(crate) fn new(secret: Secret) -> Result<Self, ErrorStack> {
        let cipher = if secret.len() == 48 { Cipher::aes_256_gcm() } else { Cipher::aes_128_gcm() };
        let (mut key, mut iv) = (Zeroizing::new(vec![0; cipher.key_length()]), [0; 12]);
        expand(&secret, "tls13 key", &mut key)?;
        expand(&secret, "tls13 iv", &mut iv)?;
        let mut context = CipherCtx::new()?;
        // GCM has one key schedule for both directions.
        context.encrypt_init(Some(cipher), Some(&key), None)?;
        Ok(Self { context, secret, iv, sequence: 0 })
    }

    /// Moves on to the next secret, after a `KeyUpdate` (RFC 8446, 7.2).
    pub(crate) fn update(&mut self) -> Result<(), ErrorStack> {
        let mut next = Zeroizing::new(vec![0; self.secret.len()]);
        expand(&self.secret, "tls13 traffic upd", &mut next)?;
        Self::new(next).map(|next| *self = next)
    }

    /// Appends a record whose content is `parts`, which have `bytes` bytes together.
    pub(crate) fn seal<'a>(
        &mut self,
        kind: u8,
        bytes: usize,
        parts: impl IntoIterator<Item = Segment<'a>>,
        output: &mut Vec<u8>,
    ) -> Result<(), ErrorStack> {
        let [low, high, ..] = (bytes + 1 + TAG_BYTES).to_le_bytes();
        let (header, nonce) = ([DATA_RECORD, 3, 3, high, low], self.nonce());
        self.advance();
        self.context.encrypt_init(None, None, Some(&nonce))?;
        self.context.cipher_update(&header, None)?;
        output.extend_from_slice(&header);
        parts.into_iter().try_for_each(|part| self.encrypt(part, output))?;
        self.encrypt(Segment::new(&[kind]), output)?;
        let mut tag = [0; TAG_BYTES];
        self.context.cipher_final(&mut [])?;
        self.context.tag(&mut tag)?;
        output.extend_from_slice(&tag);
        Ok(())
    }

    /// Decrypts a record into `parts`, which must have room for all but its last byte, and returns that
    /// byte. After an error `parts` hold unverified bytes. Call [`Self::advance`] before the next record.
    pub(crate) fn open<'a>(
        &mut self,
        record: &[u8],
        parts: impl IntoIterator<Item = &'a mut [u8]>,
    ) -> Result<u8, ErrorStack> {
        let (header, body) = record.split_at(HEADER_BYTES);
        let (mut text, tag) = body.split_at(body.len() - TAG_BYTES);
        let (nonce, mut last) = (self.nonce(), [0]);
        self.context.decrypt_init(None, None, Some(&nonce))?;
        self.context.cipher_update(header, None)?;
        for part in parts {
            let count = part.len().min(text.len() - 1);
            if count > 0 {
                self.context.cipher_update(&text[..count], Some(part))?;
                text = &text[count..];
            }
        }
        self.context.cipher_update(text, Some(&mut last))?;
        self.context.set_tag(tag)?;
        self.context.cipher_final(&mut [])?;
        Ok(last[0])
    }

    /// Number of records under the current key.
    pub(crate) fn records(&self) -> u64 {
        self.sequence
    }

    pub(crate) fn advance(&mut self) {
        self.sequence += 1;
    }

    fn nonce(&self) -> [u8; 12] {
        let mut nonce = self.iv;
        nonce[4..].iter_mut().zip(self.sequence.to_be_bytes()).for_each(|(byte, other)| *byte ^= other);
        nonce
    }

    fn encrypt(&mut self, part: Segment<'_>, output: &mut Vec<u8>) -> Result<(), ErrorStack> {
        let (bytes, mut written) = (c_int::try_from(part.len()).expect("a part of one record"), 0);
        output.reserve(part.len());
        // SAFETY: the segment is readable, and GCM writes as many bytes as it reads, for which `reserve` made
        // room. The length is set only after they are written. A lent source may be written meanwhile: no
        // reference to it is formed, and the tag covers the ciphertext.
        unsafe {
            let (context, end) = (self.context.as_ptr(), output.as_mut_ptr().add(output.len()));
            let result = openssl_sys::EVP_EncryptUpdate(context, end, &raw mut written, part.as_ptr(), bytes);
            if (result, written) != (1, bytes) {
                return Err(ErrorStack::get());
            }
            output.set_len(output.len() + part.len());
        }
        Ok(())
    }
}

/// HKDF-Expand-Label with an empty context (RFC 8446, 7.1).
fn expand(secret: &[u8], label: &str, output: &mut [u8]) -> Result<(), ErrorStack> {
    let lengths = [0, output.len().to_le_bytes()[0], label.len().to_le_bytes()[0]];
    let mut hkdf = PkeyCtx::new_id(Id::HKDF)?;
    hkdf.derive_init()?;
    hkdf.set_hkdf_mode(HkdfMode::EXPAND_ONLY)?;
    hkdf.set_hkdf_md(if secret.len() == 48 { Md::sha384() } else { Md::sha256() })?;
    hkdf.set_hkdf_key(secret)?;
    hkdf.add_hkdf_info(&[&lengths, label.as_bytes(), &[0]].concat())?;
    hkdf.derive(Some(output)).map(drop)
}
