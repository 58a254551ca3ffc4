//! Loan: another thread uses a payload's bytes in place, as a device does by DMA.
//!
//! The payload itself, with its refcounts, stays on its reactor, locked away in a [`Loan`]. Only a pointer
//! travels, as [`Loaned`]. A flag that both share says when the borrower has let go.

use std::cell::Cell;
use std::mem::{self, ManuallyDrop};
use std::ptr;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::{Acquire, Relaxed, Release};

use crate::payload::Payload;
use crate::pool::BufferPool;

thread_local! {
    /// Memory of loans that were dropped before their borrowers, which happens when a reactor ends. The drop
    /// of a later loan frees it. The end of the thread leaks it.
    static ORPHANS: Cell<Vec<(Arc<AtomicBool>, ManuallyDrop<Payload>)>> = const { Cell::new(Vec::new()) };
}

/// Lender's side of one loan at a time. Only making it allocates.
#[derive(Debug, Default)]
pub struct Loan {
    /// Memory that the borrower points to.
    memory: Payload,
    /// The caller's payload, if `memory` is a bounce buffer.
    original: Option<Payload>,
    is_writable: bool,
    is_out: Arc<AtomicBool>,
}

/// Borrower's side of a loan, for any thread. Dropping it ends the loan.
#[derive(Debug)]
pub struct Loaned {
    bytes: *mut [u8],
    is_writable: bool,
    is_out: Arc<AtomicBool>,
}

// SAFETY: the pointer stands for a `&[u8]` or a `&mut [u8]`, which are `Send`. No `Rc` is reached through it.
unsafe impl Send for Loaned {}

impl Loan {
    /// Lends bytes to be read. Scattered buffers are copied to a bounce buffer of `pool`. So is a device's
    /// memory, which may change meanwhile.
    ///
    /// # Panics
    /// If the last loan has not ended.
    pub fn lend(&mut self, payload: Payload, pool: &BufferPool) -> Loaned {
        let stable = if payload.is_empty() { Some(&[][..]) } else { payload.still() };
        if let Some(bytes) = stable {
            return self.begin(ptr::from_ref(bytes).cast_mut(), payload, None, false);
        }
        let mut bounce = pool.take_or_allocate(payload.len());
        payload.copy_to(0, &mut bounce);
        self.begin(&raw mut *bounce, bounce.into(), Some(payload), false)
    }

    /// Lends buffers to be filled. The borrower finds arbitrary bytes there. Scattered buffers are filled
    /// from a bounce buffer of `pool`.
    ///
    /// # Panics
    /// If the last loan has not ended.
    pub fn lend_mut(&mut self, payload: Payload, pool: &BufferPool) -> Loaned {
        let (mut buffer, original) = match payload {
            Payload::Buffer(buffer) => (buffer, None),
            other => (pool.take_or_allocate(other.len()), Some(other)),
        };
        self.begin(&raw mut *buffer, buffer.into(), original, true)
    }

    /// Takes the payload back.
    ///
    /// # Panics
    /// If the loan has not ended.
    pub fn reclaim(&mut self) -> Payload {
        assert!(!self.is_out.load(Acquire), "the memory is still on loan");
        let memory = mem::take(&mut self.memory);
        let Some(mut original) = self.original.take() else { return memory };
        if self.is_writable {
            let mut offset = 0;
            for buffer in original.buffers_mut() {
                memory.copy_to(offset, buffer);
                offset += buffer.len();
            }
        }
        original
    }

    fn begin(
        &mut self,
        bytes: *mut [u8],
        memory: Payload,
        original: Option<Payload>,
        is_writable: bool,
    ) -> Loaned {
        assert!(!self.is_out.load(Acquire), "the memory is still on loan");
        self.is_out.store(true, Relaxed);
        (self.memory, self.original, self.is_writable) = (memory, original, is_writable);
        Loaned { bytes, is_writable, is_out: Arc::clone(&self.is_out) }
    }
}

impl Drop for Loan {
    fn drop(&mut self) {
        let own = (Arc::clone(&self.is_out), ManuallyDrop::new(mem::take(&mut self.memory)));
        let mut orphans = ORPHANS.try_with(Cell::take).unwrap_or_default();
        orphans.push(own);
        for (_, memory) in orphans.extract_if(.., |(is_out, _)| !is_out.load(Acquire)) {
            drop(ManuallyDrop::into_inner(memory));
        }
        ORPHANS.try_with(|list| list.set(orphans)).unwrap_or_default();
    }
}

impl Loaned {
    /// The bytes.
    #[must_use]
    pub fn bytes(&self) -> &[u8] {
        // SAFETY: the bytes are those of a buffer or of a stable view, and do not move with it. While
        // `is_out` is set, the loan neither touches, returns nor frees it. Other views only read.
        unsafe { &*self.bytes }
    }

    /// The bytes, to be filled.
    ///
    /// # Panics
    /// If they were lent to be read.
    pub fn bytes_mut(&mut self) -> &mut [u8] {
        assert!(self.is_writable, "the memory was lent to be read");
        // SAFETY: as in `bytes`. Writable memory is a buffer, whose range no other buffer or view covers.
        unsafe { &mut *self.bytes }
    }
}

impl Drop for Loaned {
    fn drop(&mut self) {
        self.is_out.store(false, Release);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Buffer, crc32c};

    #[test]
    fn another_thread_fills_a_buffer_and_its_checksum_is_forgotten() {
        let (mut loan, payload) = (Loan::default(), Payload::from(Buffer::zeroed(4096)));
        assert_eq!(payload.page_checksum(0), crc32c(&[0; 4096]));
        let mut loaned = loan.lend_mut(payload, &BufferPool::new(0));
        std::thread::spawn(move || loaned.bytes_mut().fill(7)).join().unwrap();
        assert_eq!(loan.reclaim().page_checksum(0), crc32c(&[7; 4096]));
    }

    #[test]
    fn scattered_buffers_are_lent_as_one_slice() {
        let (mut loan, pool) = (Loan::default(), BufferPool::new(0));
        let payload = Payload::Scattered(vec![Buffer::zeroed(2), Buffer::zeroed(3)]);
        loan.lend_mut(payload, &pool).bytes_mut().copy_from_slice(b"abcde");
        let payload = loan.reclaim();
        assert_eq!(loan.lend(payload, &pool).bytes(), b"abcde");
        assert_eq!(&loan.reclaim().buffers_mut()[1][..], b"cde");
    }

    #[test]
    fn memory_outlives_a_dropped_loan_until_the_borrower_lets_go() {
        let view = Buffer::copy_of(b"abc").into_lent();
        let loaned = Loan::default().lend(view.clone().into(), &BufferPool::new(0));
        drop(Loan::default());
        let view = view.try_into_buffer().unwrap_err();
        drop((loaned, Loan::default()));
        assert!(view.try_into_buffer().is_ok());
    }

    #[test]
    fn memory_outlives_the_thread_and_the_pool_of_its_lender() {
        let lender = std::thread::spawn(|| {
            let pool = BufferPool::new(8 << 20);
            Loan::default().lend(pool.take_zeroed(4096).unwrap().into(), &pool)
        });
        assert_eq!(lender.join().unwrap().bytes(), [0; 4096]);
    }

    #[test]
    #[should_panic(expected = "still on loan")]
    fn reclaiming_early_is_a_bug() {
        let mut loan = Loan::default();
        let _loaned = loan.lend(Buffer::zeroed(1).into(), &BufferPool::new(0));
        loan.reclaim();
    }
}
