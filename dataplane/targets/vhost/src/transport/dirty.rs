//! The dirty log: a bitmap of the guest pages that we have written during a live migration (vhost-user,
//! "Migration"; docs/internals/live-migration.md).

use std::sync::atomic::{AtomicU8, Ordering};

use basalt_vmm::Window;

use super::fault::SessionError;
use super::memory::Memory;

/// Bytes that one bit stands for, whatever the page size of host and guest.
const PAGE_BYTES: u64 = 4096;

#[derive(Default)]
pub(super) struct DirtyLog {
    bitmap: Option<Window>,
    /// True while the front end asks for logging.
    is_on: bool,
    /// True if writes may be missing from the bitmap that the front end reads.
    has_gap: bool,
}

impl DirtyLog {
    #[inline]
    pub(super) fn is_on(&self) -> bool {
        self.is_on
    }

    /// Starts or ends logging. The end releases the bitmap.
    pub(super) fn switch(&mut self, on: bool) {
        if self.is_on && !on {
            *self = Self::default();
        }
        self.is_on = on;
    }

    /// Notes the start of a ring. During a migration QEMU frees the bitmap at a stop, and sends the next one
    /// only after it has started the rings (hw/virtio/vhost.c, `vhost_dev_start`).
    pub(super) fn note_start(&mut self) {
        self.has_gap |= self.is_on;
    }

    /// Takes a new bitmap. The front end reads the old one once more, after our reply.
    pub(super) fn set_bitmap(&mut self, bitmap: Window, memory: &Memory) -> Result<(), SessionError> {
        if memory.ranges().any(|(start, bytes)| byte(&bitmap, (start + bytes - 1) / PAGE_BYTES / 8).is_none())
        {
            return Err(SessionError::DirtyLog);
        }
        self.bitmap = Some(bitmap);
        if std::mem::take(&mut self.has_gap) {
            memory.ranges().for_each(|(start, bytes)| self.mark(start, bytes));
        }
        Ok(())
    }

    /// Marks a range, which is not empty, after it was written. Pages beyond the bitmap have been unplugged.
    pub(super) fn mark(&self, address: u64, bytes: u64) {
        let Some(bitmap) = &self.bitmap else { return };
        let (first, last) = (address / PAGE_BYTES, address.saturating_add(bytes - 1) / PAGE_BYTES);
        for index in first / 8..=last / 8 {
            let Some(byte) = byte(bitmap, index) else { return };
            let (below, above) = (first.saturating_sub(8 * index), (8 * index + 7).saturating_sub(last));
            let bits = (u8::MAX << below) & (u8::MAX >> above);
            if bits == u8::MAX {
                // A store of ones can undo no other mark, and needs no bus lock.
                byte.store(bits, Ordering::Release);
            } else {
                byte.fetch_or(bits, Ordering::Release);
            }
        }
    }
}

fn byte(bitmap: &Window, index: u64) -> Option<&AtomicU8> {
    let (place, _) = bitmap.tail(usize::try_from(index).ok()?)?;
    // SAFETY: the window keeps the byte mapped, and this mapping is accessed only atomically.
    Some(unsafe { AtomicU8::from_ptr(place.as_ptr()) })
}
