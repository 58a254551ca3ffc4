//! Guard against shared memory that goes away.
//!
//! An access beyond the end of a mapped file raises SIGBUS (mmap(2)), and a front end can shorten its file at
//! any time. The handler puts anonymous memory in place of the whole mapping and sets a flag. The access then
//! succeeds, and the owner of the flag discards the result.

use std::ffi::{c_int, c_void};
use std::sync::atomic::Ordering::{Relaxed, SeqCst};
use std::sync::atomic::{AtomicBool, AtomicPtr, AtomicUsize, compiler_fence};
use std::sync::{Arc, OnceLock};
use std::{mem, ptr};

/// Mappings of all front ends of the process. One more is refused.
const MAPPINGS_MAX: usize = 32 << 10;

/// Table of guarded mappings. A signal handler can take no lock.
static ENTRIES: [Entry; MAPPINGS_MAX] = [const {
    Entry { lost: AtomicPtr::new(ptr::null_mut()), start: AtomicUsize::new(0), len: AtomicUsize::new(0) }
}; MAPPINGS_MAX];
/// Action for all other bus errors.
static PREVIOUS: OnceLock<libc::sigaction> = OnceLock::new();

struct Entry {
    /// Null while the entry is free.
    lost: AtomicPtr<AtomicBool>,
    /// Set last and cleared first.
    start: AtomicUsize,
    len: AtomicUsize,
}

/// Flag of one front end: some of its memory is gone.
#[derive(Debug, Clone, Default)]
pub struct LossFlag(Arc<AtomicBool>);

impl LossFlag {
    /// True once an access has found memory gone.
    #[inline]
    pub fn is_set(&self) -> bool {
        // The handler runs on this thread, within an earlier access.
        compiler_fence(SeqCst);
        self.0.load(Relaxed)
    }
}

/// Guard of one mapping.
pub(crate) struct Guard {
    entry: &'static Entry,
    _lost: LossFlag,
}

impl Guard {
    /// Guards a mapping; `None` if the table is full.
    ///
    /// # Safety
    /// The range is a whole mapping that outlives the guard, and its content may change at any time.
    pub(crate) unsafe fn new(start: *mut u8, len: usize, lost: &LossFlag) -> Option<Self> {
        PREVIOUS.get_or_init(install);
        let flag = Arc::as_ptr(&lost.0).cast_mut();
        let claim =
            |entry: &&Entry| entry.lost.compare_exchange(ptr::null_mut(), flag, SeqCst, SeqCst).is_ok();
        let entry = ENTRIES.iter().find(claim)?;
        entry.len.store(len, SeqCst);
        entry.start.store(start.addr(), SeqCst);
        Some(Self { entry, _lost: lost.clone() })
    }
}

impl Drop for Guard {
    fn drop(&mut self) {
        self.entry.start.store(0, SeqCst);
        self.entry.lost.store(ptr::null_mut(), SeqCst);
    }
}

fn install() -> libc::sigaction {
    // SAFETY: all zeroes is a valid action, with an empty mask.
    let [mut action, mut previous]: [libc::sigaction; 2] = unsafe { mem::zeroed() };
    action.sa_sigaction = on_bus_error as *const () as usize;
    action.sa_flags = libc::SA_SIGINFO | libc::SA_ONSTACK;
    // SAFETY: both actions are valid, and the handler uses only atomics and system calls.
    let result = unsafe { libc::sigaction(libc::SIGBUS, &raw const action, &raw mut previous) };
    assert_eq!(result, 0, "SIGBUS can be caught");
    previous
}

extern "C" fn on_bus_error(_: c_int, info: *mut libc::siginfo_t, _: *mut c_void) {
    // SAFETY: with SA_SIGINFO the kernel passes a valid record.
    let (code, address) = unsafe { ((*info).si_code, (*info).si_addr().addr()) };
    // Only these come from an access of this thread (sigaction(2)).
    if matches!(code, libc::BUS_ADRERR | libc::BUS_MCEERR_AR) && replace_mapping(address) {
        return;
    }
    if let Some(previous) = PREVIOUS.get() {
        // SAFETY: the action came from the kernel. The access is repeated and meets it.
        unsafe { libc::sigaction(libc::SIGBUS, previous, ptr::null_mut()) };
    }
}

fn replace_mapping(address: usize) -> bool {
    for entry in &ENTRIES {
        let (start, len) = (entry.start.load(SeqCst), entry.len.load(SeqCst));
        // The second load finds an entry that another thread has reused in between.
        if start == 0 || address.wrapping_sub(start) >= len || entry.start.load(SeqCst) != start {
            continue;
        }
        let flags = libc::MAP_FIXED | libc::MAP_PRIVATE | libc::MAP_ANONYMOUS | libc::MAP_NORESERVE;
        let protection = libc::PROT_READ | libc::PROT_WRITE;
        // SAFETY: the interrupted code uses the mapping, so its guard and flag are alive. The guard's maker
        // lets the content change.
        return unsafe {
            (*entry.lost.load(SeqCst)).store(true, SeqCst);
            libc::mmap(ptr::without_provenance_mut(start), len, protection, flags, -1, 0) != libc::MAP_FAILED
        };
    }
    false
}
