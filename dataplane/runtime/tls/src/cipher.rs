//! Record protection of one direction: AES-GCM with the keys and nonces of RFC 8446, 5.2 to 7.3.

pub(crate) use basalt_cipher::TAG_BYTES;
use basalt_cipher::{Forged, Gcm, NONCE_BYTES};
use basalt_dma::Segment;
use openssl::error::ErrorStack;
use openssl::md::Md;
use openssl::pkey::Id;
use openssl::pkey_ctx::{HkdfMode, PkeyCtx};
use zeroize::Zeroizing;

/// Bytes of a record's header (RFC 8446, 5.1).
pub(crate) const HEADER_BYTES: usize = 5;
/// Content type of data, and the outer type of every protected record.
pub(crate) const DATA_RECORD: u8 = 23;

/// Traffic secret. Its length names the suite, as that of a [`crate::Psk`] does.
pub(crate) type Secret = Zeroizing<Vec<u8>>;

/// Key and sequence number of one direction.
pub(crate) struct RecordCipher {
    gcm: Gcm,
    secret: Secret,
    iv: [u8; NONCE_BYTES],
    sequence: u64,
}

impl RecordCipher {
    /// Cipher of a secret that has protected no record yet.
    pub(crate) fn new(secret: Secret) -> Result<Self, ErrorStack> {
        let key_bytes = if secret.len() == 48 { 32 } else { 16 };
        let (mut key, mut iv) = (Zeroizing::new(vec![0; key_bytes]), [0; NONCE_BYTES]);
        expand(&secret, "tls13 key", &mut key)?;
        expand(&secret, "tls13 iv", &mut iv)?;
        Ok(Self { gcm: Gcm::new(&key), secret, iv, sequence: 0 })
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
    ) {
        let [low, high, ..] = (bytes + 1 + TAG_BYTES).to_le_bytes();
        let (header, nonce, kind) = ([DATA_RECORD, 3, 3, high, low], self.nonce(), [kind]);
        self.advance();
        output.extend_from_slice(&header);
        // `skip` shortens the parts' lifetime to that of the last one.
        let parts = parts.into_iter().map(|part| part.skip(0)).chain([Segment::new(&kind)]);
        self.gcm.seal(&nonce, &header, parts, output);
    }

    /// Decrypts a record into `parts`, which must have room for all but its last byte, and returns that
    /// byte. After an error `parts` hold unverified bytes. Call [`Self::advance`] before the next record.
    pub(crate) fn open<'a>(
        &mut self,
        record: &[u8],
        parts: impl IntoIterator<Item = &'a mut [u8]>,
    ) -> Result<u8, Forged> {
        let (header, body) = record.split_at(HEADER_BYTES);
        let (text, tag) = body.split_last_chunk().ok_or(Forged)?;
        let (nonce, mut last, mut left) = (self.nonce(), [0], text.len().checked_sub(1).ok_or(Forged)?);
        let parts = parts.into_iter().map(|part| {
            let count = part.len().min(left);
            left -= count;
            &mut part[..count]
        });
        self.gcm.open(&nonce, header, (text, *tag), parts.chain([&mut last[..]]))?;
        Ok(last[0])
    }

    /// Number of records under the current key.
    pub(crate) fn records(&self) -> u64 {
        self.sequence
    }

    pub(crate) fn advance(&mut self) {
        self.sequence += 1;
    }

    fn nonce(&self) -> [u8; NONCE_BYTES] {
        let mut nonce = self.iv;
        nonce[4..].iter_mut().zip(self.sequence.to_be_bytes()).for_each(|(byte, other)| *byte ^= other);
        nonce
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
