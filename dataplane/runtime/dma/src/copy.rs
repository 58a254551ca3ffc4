//! Copies into and out of memory that no cache holds.
//!
//! A plain store to such a line first fetches it. A non-temporal store of a whole line does not. Arm cores
//! notice a stream of stores by themselves, so a plain copy serves there. A plain copy waits for memory at
//! the start of each request, unless the copy before it has prefetched that start.

use std::ptr;

use crate::lent::{CACHE_LINE_BYTES, prefetch_line};

/// Most bytes that a copy prefetches for the next one. The processor's own prefetcher takes over from there.
const AHEAD_BYTES: usize = 4096;

/// Copies `len` bytes between ranges that may overlap. Each of the last lines also prefetches a line from
/// `next` on, which need not be readable. A burst of prefetches would stall the copy instead.
///
/// # Safety
/// `source` is readable and `target` writable for `len` bytes.
#[inline]
pub unsafe fn copy_and_prefetch(source: *const u8, target: *mut u8, len: usize, next: Option<*const u8>) {
    let is_apart = source.addr().abs_diff(target.addr()) >= len;
    let Some(next) = next.filter(|_| is_apart) else {
        // SAFETY: the caller's promise.
        return unsafe { ptr::copy(source, target, len) };
    };
    let lines = len.min(AHEAD_BYTES) / CACHE_LINE_BYTES;
    let lead = len - lines * CACHE_LINE_BYTES;
    // SAFETY: the caller's promise; the lead and the lines make up `len`, and the ranges are apart.
    unsafe {
        ptr::copy_nonoverlapping(source, target, lead);
        for line in (0..lines).map(|index| index * CACHE_LINE_BYTES) {
            prefetch_line::<false>(next.wrapping_add(line));
            ptr::copy_nonoverlapping(source.add(lead + line), target.add(lead + line), CACHE_LINE_BYTES);
        }
    }
}

/// True on Skylake, Cascade Lake and Cooper Lake servers, where non-temporal stores are slower than plain
/// ones. glibc avoids them there too (sysdeps/x86/cpu-features.c, `INTEL_BIGCORE_SKYLAKE_AVX512`).
pub(crate) fn has_slow_streams() -> bool {
    #[cfg(target_arch = "x86_64")]
    {
        // Family 6 and model 0x55, without type and stepping (Intel SDM volume 2, CPUID, leaf 1).
        std::arch::x86_64::__cpuid(1).eax & 0x0fff_0ff0 == 0x0005_0650
    }
    #[cfg(not(target_arch = "x86_64"))]
    false
}

/// Copies `len` bytes between ranges that may overlap, past the cache. Other threads may see them only after
/// [`fence_streams`].
///
/// # Safety
/// `source` is readable and `target` writable for `len` bytes.
#[inline]
pub(crate) unsafe fn stream(source: *const u8, target: *mut u8, len: usize) {
    #[cfg(target_arch = "x86_64")]
    if len > 0 && (target.addr() | len).is_multiple_of(64) && source.addr().abs_diff(target.addr()) >= len {
        // SAFETY: the caller's promise; the target is aligned and apart from the source. Not the intrinsic:
        // that forbids any access before a fence, while the processor shows a thread its own stores in order
        // (Intel SDM volume 3, "Memory Ordering").
        return unsafe {
            std::arch::asm!(
                "2:",
                "movdqu {a}, [{source}]",
                "movdqu {b}, [{source} + 16]",
                "movdqu {c}, [{source} + 32]",
                "movdqu {d}, [{source} + 48]",
                "movntdq [{target}], {a}",
                "movntdq [{target} + 16], {b}",
                "movntdq [{target} + 32], {c}",
                "movntdq [{target} + 48], {d}",
                "add {source}, 64",
                "add {target}, 64",
                "sub {len}, 64",
                "jnz 2b",
                source = inout(reg) source => _,
                target = inout(reg) target => _,
                len = inout(reg) len => _,
                a = out(xmm_reg) _,
                b = out(xmm_reg) _,
                c = out(xmm_reg) _,
                d = out(xmm_reg) _,
                options(nostack),
            );
        };
    }
    // SAFETY: the caller's promise.
    unsafe { ptr::copy(source, target, len) }
}

/// Orders this thread's [streamed](crate::SharedMemory::stream) bytes before its later stores. It waits for
/// memory, so one should serve a batch.
#[inline]
pub fn fence_streams() {
    #[cfg(target_arch = "x86_64")]
    // SAFETY: a fence changes no state.
    unsafe {
        std::arch::asm!("sfence", options(nostack, preserves_flags));
    }
}
