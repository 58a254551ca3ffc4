//! AES-256-XTS over sectors (IEEE 1619, 5.3 and 5.4), on OpenSSL's AES.
//!
//! OpenSSL's own XTS takes one tweak for each call, and setting it costs as much as encrypting a sector. So
//! the masks are applied here, and a batch of sectors needs two calls.

#![allow(unsafe_code, reason = "AVX2, and the crate `openssl` works in place only with a spare block")]

use std::array;
use std::ffi::c_int;

use basalt_clock::planted;
use basalt_ids::DataKey;
use foreign_types::ForeignType;
use openssl::cipher::Cipher;
use openssl::cipher_ctx::CipherCtx;
use openssl::error::ErrorStack;

/// Bytes that are encrypted under one tweak, whatever the block size of the volume.
pub const SECTOR_BYTES: usize = 512;
/// Sectors of one call. They and their masks fit into the first-level cache.
const BATCH: usize = 8;
const BLOCK_BYTES: usize = 16;

type Sector = [u8; SECTOR_BYTES];

/// Masks of a batch, aligned so that no vector spans two cache lines.
#[repr(align(64))]
struct Masks([Sector; BATCH]);

/// One direction of the cipher, with its key schedules.
pub(crate) struct Xts {
    data: Aes,
    tweaks: Aes,
    masks: Box<Masks>,
}

impl Xts {
    pub(crate) fn encrypting(key: &DataKey) -> Result<Self, ErrorStack> {
        Self::new(key, Aes::encrypting)
    }

    pub(crate) fn decrypting(key: &DataKey) -> Result<Self, ErrorStack> {
        Self::new(key, Aes::decrypting)
    }

    fn new(key: &DataKey, direction: fn(&[u8]) -> Result<Aes, ErrorStack>) -> Result<Self, ErrorStack> {
        let (data, tweaks) = key.expose().split_at(key.expose().len() / 2);
        let masks = Box::new(Masks([[0; SECTOR_BYTES]; BATCH]));
        Ok(Self { data: direction(data)?, tweaks: Aes::encrypting(tweaks)?, masks })
    }

    /// Transforms whole sectors from `source` into `target`. The first has the number `first`.
    pub(crate) fn copy(&mut self, first: u64, source: &[u8], target: &mut [u8]) {
        assert_eq!(source.len(), target.len());
        let batches = source.as_chunks().0.chunks(BATCH).zip(target.as_chunks_mut().0.chunks_mut(BATCH));
        for (index, (source, target)) in (0..).step_by(BATCH).zip(batches) {
            self.batch(first.wrapping_add(index), Some(source), target);
        }
    }

    /// Transforms whole sectors in place. The first has the number `first`.
    pub(crate) fn in_place(&mut self, first: u64, bytes: &mut [u8]) {
        for (index, sectors) in (0..).step_by(BATCH).zip(bytes.as_chunks_mut().0.chunks_mut(BATCH)) {
            self.batch(first.wrapping_add(index), None, sectors);
        }
    }

    /// Transforms up to [`BATCH`] sectors into `target`, which is also the source if there is none.
    fn batch(&mut self, first: u64, source: Option<&[Sector]>, target: &mut [Sector]) {
        #[cfg(target_arch = "x86_64")]
        if is_x86_feature_detected!("avx2") {
            // SAFETY: the processor has the feature.
            return unsafe { self.batch_with_avx2(first, source, target) };
        }
        self.transform(first, source, target);
    }

    #[cfg(target_arch = "x86_64")]
    #[target_feature(enable = "avx2")]
    fn batch_with_avx2(&mut self, first: u64, source: Option<&[Sector]>, target: &mut [Sector]) {
        self.transform(first, source, target);
    }

    /// Inlined, so that it is compiled for the features of each caller.
    #[inline(always)]
    fn transform(&mut self, first: u64, source: Option<&[Sector]>, target: &mut [Sector]) {
        let input = source.unwrap_or(target);
        let zeroes: [bool; BATCH] = array::from_fn(|index| input.get(index).is_none_or(is_zero));
        if zeroes == [true; BATCH] {
            return target.as_flattened_mut().fill(0);
        }
        // dm-crypt's `plain64` (Linux, Documentation/admin-guide/device-mapper/dm-crypt.rst).
        let mut tweaks: [_; BATCH] =
            array::from_fn(|index| u128::from(first.wrapping_add(index as u64)).to_le_bytes());
        self.tweaks.apply(tweaks.as_flattened_mut());
        for (masks, tweak) in self.masks.0.iter_mut().zip(tweaks).take(target.len()) {
            expand(tweak, masks);
        }
        let (masks, bytes) = (self.masks.0.as_flattened(), target.as_flattened_mut());
        match source {
            Some(source) => {
                let masked = source.as_flattened().iter().zip(masks).map(|(byte, mask)| byte ^ mask);
                bytes.iter_mut().zip(masked).for_each(|(byte, masked)| *byte = masked);
            }
            None => xor(bytes, masks),
        }
        self.data.apply(bytes);
        xor(bytes, masks);
        target
            .iter_mut()
            .zip(zeroes)
            .filter(|(_, was_zero)| *was_zero)
            .for_each(|(sector, _)| sector.fill(0));
    }
}

/// Computes the masks of a sector's blocks: the tweak times x^0 to x^31 in GF(2^128), without a branch on its
/// bits. No mask depends on another, so the compiler computes several at once.
#[inline(always)]
fn expand(tweak: [u8; BLOCK_BYTES], masks: &mut Sector) {
    let [low, high] = array::from_fn(|half| u64::from_le_bytes(tweak.as_chunks().0[half]));
    for (power, [first, second]) in (0_u64..).zip(masks.as_chunks_mut().0.as_chunks_mut().0) {
        let carry = |half: u64| half >> 1 >> (63 - power);
        // x^128 = x^7 + x^2 + x + 1.
        let over = carry(high);
        *first = ((low << power) ^ (over << 7) ^ (over << 2) ^ (over << 1) ^ over).to_le_bytes();
        *second = ((high << power) ^ carry(low)).to_le_bytes();
    }
}

#[inline(always)]
fn xor(bytes: &mut [u8], masks: &[u8]) {
    bytes.iter_mut().zip(masks).for_each(|(byte, mask)| *byte ^= mask);
}

fn is_zero(sector: &Sector) -> bool {
    // Most sectors differ in their first bytes, which saves the call of `memcmp`.
    sector[..8] == [0; 8] && sector == &[0; SECTOR_BYTES] && !planted!("key-holes-decrypted")
}

/// AES-256 on single blocks, in one direction.
struct Aes(CipherCtx);

impl Aes {
    fn encrypting(key: &[u8]) -> Result<Self, ErrorStack> {
        let mut context = CipherCtx::new()?;
        context.encrypt_init(Some(Cipher::aes_256_ecb()), Some(key), None)?;
        context.set_padding(false);
        Ok(Self(context))
    }

    fn decrypting(key: &[u8]) -> Result<Self, ErrorStack> {
        let mut context = CipherCtx::new()?;
        context.decrypt_init(Some(Cipher::aes_256_ecb()), Some(key), None)?;
        context.set_padding(false);
        Ok(Self(context))
    }

    /// Transforms whole blocks in place.
    fn apply(&mut self, blocks: &mut [u8]) {
        let (length, mut written) = (c_int::try_from(blocks.len()).unwrap_or(0), 0);
        let bytes = blocks.as_mut_ptr();
        // SAFETY: the context has a cipher and a key. Without padding it holds no part of a block back, so it
        // writes at most as many bytes as it reads, and it may work in place (EVP_EncryptInit(3)).
        let is_done = unsafe {
            openssl_sys::EVP_CipherUpdate(self.0.as_ptr(), bytes, &raw mut written, bytes, length) == 1
        };
        assert!(
            is_done && usize::try_from(written) == Ok(blocks.len()),
            "AES fails only with a wrong length"
        );
    }
}
