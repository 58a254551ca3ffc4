//! Live migration by the front end.
//!
//! The guest's own writes go to both memories. So the destination gets a byte of the back end only through
//! the dirty log, even if the guest writes to the same page.

use std::fs::File;
use std::os::fd::AsFd;
use std::os::unix::fs::FileExt;

use vhost::vhost_user::message::FrontendReq;

use super::Rig;
use super::guest::{FILE_BYTES, SLOT_BYTES, memory_file};

const PAGE_BYTES: usize = 4096;
const LOG_BYTES: u64 = FILE_BYTES.div_ceil(8 * PAGE_BYTES as u64);
/// Pages at the start of each slot that are migrated. They hold the rings, and any request of up to 16 KiB.
const SLOT_PAGES: usize = 16;

impl Rig {
    /// Turns logging on, and copies all memory.
    pub fn begin_migration(&mut self) {
        self.replace_dirty_log();
        self.guest.destination = Some(memory_file(FILE_BYTES));
        self.tell_logging();
        pages().for_each(|address| self.copy_page(address));
    }

    /// Gives the guest to a new front end and daemon. The in-flight log stays behind, as with QEMU.
    ///
    /// # Panics
    /// If no migration has begun.
    pub fn switch_over(&mut self) {
        self.copy_dirty_pages();
        self.guest.memory = self.guest.destination.take().expect("a migration has begun");
        self.kill();
        self.connect();
        self.start_with_new_log();
    }

    pub(super) fn is_migrating(&self) -> bool {
        self.guest.destination.is_some()
    }

    pub(super) fn cancel_migration(&mut self) {
        self.guest.destination = None;
        self.tell_logging();
    }

    /// Stops the queues and copies the rest. Both memories must be equal then.
    pub(super) fn stop_and_copy(&mut self) {
        self.stop();
        self.copy_dirty_pages();
        self.settle();
        let destination = self.guest.destination.as_ref().expect("a migration has begun");
        let stale = pages().find(|address| page(destination, *address) != page(&self.guest.memory, *address));
        assert_eq!(stale, None, "a page was written and not logged");
    }

    pub(super) fn copy_dirty_pages(&self) {
        self.dirty_log.iter().for_each(|log| self.copy_pages_of(log));
    }

    /// Changes to another log while the rings run, as for a resize.
    pub(super) fn resize_dirty_log(&mut self) {
        self.replace_dirty_log().iter().for_each(|log| self.copy_pages_of(log));
    }

    /// Sends a new log, and returns the old one.
    pub(super) fn replace_dirty_log(&mut self) -> Option<File> {
        let log = memory_file(LOG_BYTES);
        self.tell(FrontendReq::SET_LOG_BASE, &[LOG_BYTES, 0].map(u64::to_ne_bytes).concat(), &[log.as_fd()]);
        self.reply(FrontendReq::SET_LOG_BASE);
        self.dirty_log.replace(log)
    }

    fn tell_logging(&mut self) {
        self.tell_features();
        (0..self.guest.queue_count()).for_each(|index| self.tell_addresses(index));
        self.ask(FrontendReq::GET_FEATURES, &[]);
    }

    fn copy_pages_of(&self, log: &File) {
        let mut bits = vec![0_u8; usize::try_from(LOG_BYTES).expect("a small log")];
        log.read_exact_at(&mut bits, 0).expect("the log is readable");
        log.write_all_at(&vec![0; bits.len()], 0).expect("the log is writable");
        for address in pages() {
            let number = usize::try_from(address).expect("a small memory") / PAGE_BYTES;
            if bits[number / 8] & 1 << (number % 8) != 0 {
                self.copy_page(address);
            }
        }
    }

    fn copy_page(&self, address: u64) {
        if let Some(destination) = &self.guest.destination {
            destination.write_all_at(&page(&self.guest.memory, address), address).expect("a writable memory");
        }
    }
}

fn pages() -> impl Iterator<Item = u64> {
    (0..FILE_BYTES / SLOT_BYTES).flat_map(|slot| (slot * SLOT_BYTES..).step_by(PAGE_BYTES).take(SLOT_PAGES))
}

fn page(memory: &File, address: u64) -> [u8; PAGE_BYTES] {
    let mut bytes = [0; PAGE_BYTES];
    memory.read_exact_at(&mut bytes, address).expect("a readable memory");
    bytes
}
