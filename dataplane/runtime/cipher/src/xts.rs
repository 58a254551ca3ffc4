//! AES-256-XTS (IEEE 1619).

use aws_lc_sys::EVP_aes_256_xts;

use crate::context::{Context, Direction};

/// One direction of AES-256-XTS with one key.
#[derive(Debug)]
pub struct Xts(Context, Direction);

impl Xts {
    /// # Panics
    /// Unless the key has two different halves of 32 bytes.
    #[must_use]
    pub fn new(key: &[u8], direction: Direction) -> Self {
        // SAFETY: it is a cipher of the library.
        Self(unsafe { Context::new(EVP_aes_256_xts(), key, direction) }, direction)
    }

    /// Transforms a data unit into `target`, which is also the source if there is none.
    ///
    /// # Panics
    /// If the unit is shorter than 16 bytes, or longer than 16 MiB.
    #[inline]
    pub fn apply<const BYTES: usize>(
        &mut self,
        tweak: u128,
        source: Option<&[u8; BYTES]>,
        target: &mut [u8; BYTES],
    ) {
        let target = target.as_mut_ptr();
        let source = source.map_or(target.cast_const(), |source| source.as_ptr());
        // SAFETY: a tweak has 16 bytes. Source and target have the length, and are equal or apart.
        let result = unsafe {
            self.0.begin(&tweak.to_le_bytes(), self.1);
            self.0.apply(source, target, BYTES)
        };
        assert!(result > 0, "XTS fails only with a wrong length");
    }
}
