//! AES-256-XTS over sectors, by OpenSSL.

#![allow(unsafe_code, reason = "the crate `openssl` queries the cipher's parameters before each sector")]

use std::ffi::c_int;
use std::ptr;

use basalt_clock::planted;
use basalt_ids::DataKey;
use foreign_types::ForeignType;
use openssl::cipher::Cipher;
use openssl::cipher_ctx::CipherCtx;
use openssl::error::ErrorStack;

/// Bytes that are encrypted under one tweak, whatever the block size of the volume.
pub const SECTOR_BYTES: usize = 512;

/// One direction of the cipher, with its key schedule.
pub(crate) struct Xts(CipherCtx);

impl Xts {
    pub(crate) fn encrypting(key: &DataKey) -> Result<Self, ErrorStack> {
        let mut context = CipherCtx::new()?;
        context.encrypt_init(Some(Cipher::aes_256_xts()), Some(key.expose()), None)?;
        Ok(Self(context))
    }

    pub(crate) fn decrypting(key: &DataKey) -> Result<Self, ErrorStack> {
        let mut context = CipherCtx::new()?;
        context.decrypt_init(Some(Cipher::aes_256_xts()), Some(key.expose()), None)?;
        Ok(Self(context))
    }

    /// Transforms whole sectors from `source` into `target`. The first has the number `first`.
    pub(crate) fn copy(&mut self, first: u64, source: &[u8], target: &mut [u8]) {
        assert_eq!(source.len(), target.len());
        let sectors = source.as_chunks().0.iter().zip(target.as_chunks_mut::<SECTOR_BYTES>().0);
        for (index, (source, target)) in (0..).zip(sectors) {
            if is_zero(source) {
                target.fill(0);
            } else {
                // SAFETY: both are whole sectors, and a shared and an exclusive reference never overlap.
                unsafe { self.sector(first.wrapping_add(index), source.as_ptr(), target.as_mut_ptr()) }
            }
        }
    }

    /// Transforms whole sectors in place. The first has the number `first`.
    pub(crate) fn in_place(&mut self, first: u64, bytes: &mut [u8]) {
        for (index, sector) in (0..).zip(bytes.as_chunks_mut::<SECTOR_BYTES>().0) {
            if !is_zero(sector) {
                let sector = sector.as_mut_ptr();
                // SAFETY: source and target are the same whole sector.
                unsafe { self.sector(first.wrapping_add(index), sector, sector) }
            }
        }
    }

    /// Transforms one sector.
    ///
    /// # Safety
    /// `source` is readable and `target` writable for [`SECTOR_BYTES`]. They are equal or do not overlap.
    unsafe fn sector(&mut self, number: u64, source: *const u8, target: *mut u8) {
        // dm-crypt's `plain64` (Linux, Documentation/admin-guide/device-mapper/dm-crypt.rst).
        let tweak = u128::from(number).to_le_bytes();
        let (context, mut written) = (self.0.as_ptr(), 0);
        let length = c_int::try_from(SECTOR_BYTES).unwrap_or(0);
        // SAFETY: the context has a cipher and a key, and the tweak has the 16 bytes of that cipher's IV.
        // Null and -1 keep cipher, key and direction. XTS writes as many bytes as it reads, and may work in
        // place (EVP_EncryptInit(3), EVP_aes_256_xts(3)).
        let is_done = unsafe {
            openssl_sys::EVP_CipherInit_ex(
                context,
                ptr::null(),
                ptr::null_mut(),
                ptr::null(),
                tweak.as_ptr(),
                -1,
            ) == 1
                && openssl_sys::EVP_CipherUpdate(context, target, &raw mut written, source, length) == 1
        };
        assert!(is_done && written == length, "XTS fails only without a key or with a wrong length");
    }
}

fn is_zero(sector: &[u8; SECTOR_BYTES]) -> bool {
    sector == &[0; SECTOR_BYTES] && !planted!("key-holes-decrypted")
}
