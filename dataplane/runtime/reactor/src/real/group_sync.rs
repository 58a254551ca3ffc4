//! Syncs of one disk, for all reactors that have it open: group commit by a dedicated thread.
//!
//! Linux reports lost writes only once. A failed write-back is reported to the first sync of an open file
//! (`file_check_and_advance_wb_err` in mm/filemap.c), and the reactors share one. A failed flush of the
//! device's cache is reported to those who waited for that flush (`blkdev_fsync` in block/fops.c). The next
//! sync succeeds although the data stays lost. So the first failure is remembered here, and syncs do not
//! overlap: none is reported as successful while the failure of another is still on its way to its reactor.

use std::io;
use std::os::fd::RawFd;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::{self, Receiver, Sender};

use super::engine::Finished;
use super::threads::Reporter;
use crate::thread::start_helper;

/// Group commit of one disk: one thread syncs, and each sync covers everybody who asked before it.
#[derive(Debug)]
pub(crate) struct GroupSync {
    /// Ends the thread when it is dropped.
    queue: Sender<Waiting>,
    lost: Arc<AtomicBool>,
}

/// A sync that was asked for. Its reactor keeps the file open until it is reported.
#[derive(Debug)]
struct Waiting {
    fd: RawFd,
    key: usize,
    reporter: Reporter,
}

impl GroupSync {
    /// Group commit for a disk on which nothing is known to be lost.
    ///
    /// # Errors
    /// The system gives no thread.
    pub(super) fn new() -> io::Result<Self> {
        let (queue, waiting) = mpsc::channel();
        let lost = Arc::<AtomicBool>::default();
        let shared = Arc::clone(&lost);
        drop(start_helper("disk-sync", move || work(&waiting, &shared))?);
        Ok(Self { queue, lost })
    }

    /// Asks for a sync of everything that has completed. The file stays open until it is reported.
    pub(super) fn ask(&self, fd: RawFd, key: usize, reporter: Reporter) {
        let sent = self.queue.send(Waiting { fd, key, reporter });
        assert!(sent.is_ok(), "the thread lives as long as this value");
    }

    /// True if written data was lost. No sync may succeed any more then.
    pub(super) fn has_lost(&self) -> bool {
        self.lost.load(Ordering::Acquire)
    }

    /// Remembers that something may be lost.
    pub(super) fn note_lost(&self) {
        self.lost.store(true, Ordering::Release);
    }
}

/// Runs syncs one after the other. Each covers all that were asked for before it began.
fn work(waiting: &Receiver<Waiting>, lost: &AtomicBool) {
    let mut group = Vec::new();
    while let Ok(first) = waiting.recv() {
        let fd = first.fd;
        group.push(first);
        group.extend(waiting.try_iter());
        report(group.drain(..), sync(fd), lost);
    }
}

fn report(group: impl Iterator<Item = Waiting>, result: i32, lost: &AtomicBool) {
    lost.fetch_or(result < 0, Ordering::Release);
    for Waiting { key, reporter, .. } in group {
        // A reactor that has ended waits for no answer.
        let _: bool = reporter.report(Finished { key, result });
    }
}

/// Zero or a negative error number.
fn sync(fd: RawFd) -> i32 {
    loop {
        // SAFETY: takes no pointers.
        if unsafe { libc::fdatasync(fd) } == 0 {
            return 0;
        }
        match io::Error::last_os_error().raw_os_error() {
            Some(libc::EINTR) => {}
            errno => return -errno.unwrap_or(libc::EIO),
        }
    }
}

#[cfg(test)]
impl GroupSync {
    /// Group commit without a thread. The function gives the waiting syncs a result, and counts them.
    pub(super) fn scripted() -> (Self, impl Fn(i32) -> usize) {
        let ((queue, waiting), lost) = (mpsc::channel(), Arc::<AtomicBool>::default());
        (Self { queue, lost: Arc::clone(&lost) }, move |result| {
            let mut count = 0;
            report(waiting.try_iter().inspect(|_| count += 1), result, &lost);
            count
        })
    }
}
