//! A cipher with its key schedule.

use std::ffi::c_int;
use std::ptr::{NonNull, null, null_mut};

use aws_lc_sys::{
    EVP_CIPHER, EVP_CIPHER_CTX, EVP_CIPHER_CTX_free, EVP_CIPHER_CTX_new, EVP_CIPHER_key_length, EVP_Cipher,
    EVP_CipherInit_ex,
};

/// Direction of a cipher.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Direction {
    /// From ciphertext to plaintext.
    Decrypt = 0,
    /// From plaintext to ciphertext.
    Encrypt = 1,
}

/// Context of the library, which erases the key schedule when it is freed.
#[derive(Debug)]
pub(crate) struct Context(NonNull<EVP_CIPHER_CTX>);

// SAFETY: a context is plain memory that is tied to no thread.
unsafe impl Send for Context {}

impl Context {
    /// # Safety
    /// `cipher` is one of the library's ciphers.
    pub(crate) unsafe fn new(cipher: *const EVP_CIPHER, key: &[u8], direction: Direction) -> Self {
        // Detects the processor's features.
        aws_lc_sys::init();
        // SAFETY: the context is new, and the key has the length that the cipher reads.
        unsafe {
            assert_eq!(Ok(key.len()), EVP_CIPHER_key_length(cipher).try_into(), "length of the key");
            let context = Self(NonNull::new(EVP_CIPHER_CTX_new()).expect("there is memory for a cipher"));
            let (key, direction) = (key.as_ptr(), direction as c_int);
            let result = EVP_CipherInit_ex(context.as_ptr(), cipher, null_mut(), key, null(), direction);
            assert_eq!(result, 1, "the cipher takes its key");
            context
        }
    }

    pub(crate) fn as_ptr(&self) -> *mut EVP_CIPHER_CTX {
        self.0.as_ptr()
    }

    /// Begins a message with the same key.
    ///
    /// # Safety
    /// `iv` has the length that the cipher reads.
    #[inline]
    pub(crate) unsafe fn begin(&mut self, iv: &[u8], direction: Direction) {
        let (context, direction) = (self.as_ptr(), direction as c_int);
        // SAFETY: the caller's promise; the context has a cipher.
        let result =
            unsafe { EVP_CipherInit_ex(context, null(), null_mut(), null(), iv.as_ptr(), direction) };
        assert_eq!(result, 1, "a cipher takes any initialisation vector");
    }

    /// Transforms bytes, and returns the library's result, whose meaning depends on the cipher.
    ///
    /// # Safety
    /// Each pointer is null or valid for `bytes`. They are equal or do not overlap.
    #[inline]
    pub(crate) unsafe fn apply(&mut self, source: *const u8, target: *mut u8, bytes: usize) -> c_int {
        // SAFETY: the caller's promise; the context has a cipher.
        unsafe { EVP_Cipher(self.as_ptr(), target, source, bytes) }
    }
}

impl Drop for Context {
    fn drop(&mut self) {
        // SAFETY: the context is owned, and not used again.
        unsafe { EVP_CIPHER_CTX_free(self.as_ptr()) }
    }
}
