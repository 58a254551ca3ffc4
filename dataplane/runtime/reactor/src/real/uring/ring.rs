//! One io_uring of a reactor.

use std::collections::VecDeque;
use std::fmt;
use std::io;
use std::os::fd::{AsRawFd, RawFd};
use std::sync::atomic::{Ordering, fence};

use basalt_dma::RegionChange;
use io_uring::{IoUring, Probe, opcode, squeue};

use super::registered::Registered;
use crate::real::disks::IN_FLIGHT_MAX;
use crate::real::engine::{Finished, Transfer};
use crate::real::epoll::EventFd;

/// Entries that wait for the next submission; a full queue is submitted at once.
const SUBMISSION_ENTRIES: u32 = 256;
/// Fewest entries that are submitted before the turn ends, and the longest transfer that causes it.
const EARLY_ENTRIES_MIN: usize = 4;
const EARLY_BYTES_MAX: u64 = 16 << 10;

/// Way in which completions come.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Completions {
    /// The device interrupts.
    Interrupts,
    /// The device is polled. Only transfers of disks that support polling may be started.
    Polled,
}

/// A ring, and what is under way on it.
pub(super) struct Ring {
    ring: IoUring,
    in_flight: usize,
    /// Entries that the ring had no room for.
    waiting: VecDeque<squeue::Entry>,
    registered: Registered,
}

impl Ring {
    pub(super) fn new(completions: Completions) -> io::Result<Self> {
        let ring = build(completions)?;
        let mut probe = Probe::new();
        ring.submitter().register_probe(&mut probe)?;
        let needed = [
            opcode::Read::CODE,
            opcode::Write::CODE,
            opcode::Readv::CODE,
            opcode::Writev::CODE,
            opcode::Fallocate::CODE,
        ];
        if !needed.iter().all(|code| probe.is_supported(*code)) {
            return Err(io::ErrorKind::Unsupported.into());
        }
        let registered = Registered::of(&ring, &probe);
        Ok(Self { ring, in_flight: 0, waiting: VecDeque::new(), registered })
    }

    pub(super) fn in_flight(&self) -> usize {
        self.in_flight
    }

    pub(super) fn register_file(&mut self, disk: u32, fd: RawFd) {
        self.registered.file(&self.ring.submitter(), disk, fd);
    }

    pub(super) fn unregister_file(&mut self, disk: u32) {
        self.registered.unregister_file(&self.ring.submitter(), disk);
    }

    pub(super) fn memory_changed(&mut self, changes: &[RegionChange]) {
        self.registered.memory_changed(&self.ring.submitter(), changes);
    }

    /// # Safety
    /// As for `Engine::start`.
    pub(super) unsafe fn start(&mut self, key: usize, transfer: &Transfer) {
        let entry = self.registered.entry(transfer).user_data(key as u64);
        self.in_flight += 1;
        self.waiting.push_back(entry);
        self.fill();
        // A disk must not idle while a burst is prepared. The batches double, so they take few system calls.
        let queued = self.ring.submission().len();
        if queued >= EARLY_ENTRIES_MIN && 2 * queued >= self.in_flight && transfer.length <= EARLY_BYTES_MAX {
            self.flush();
        }
    }

    /// Moves entries into the ring, submitting when it is full.
    fn fill(&mut self) {
        while let Some(entry) = self.waiting.pop_front() {
            // SAFETY: `start`'s caller keeps everything that the entry names valid until the completion.
            if unsafe { self.ring.submission().push(&entry) }.is_err() {
                self.waiting.push_front(entry);
                // On failure the entries stay queued and the next `reap` tries again.
                if self.ring.submit().is_err() {
                    return;
                }
            }
        }
    }

    /// Registers the eventfd that completions signal while the ring is armed. The ring's own readiness does
    /// not do: completions that the kernel keeps for this thread make it readable without waking anybody.
    pub(super) fn signal_to(&mut self, wake: &EventFd) -> io::Result<()> {
        self.disarm();
        self.ring.submitter().register_eventfd(wake.as_raw_fd())
    }

    /// Makes the end of a transfer signal the eventfd; true if it is worth to wait. The switch is a flag in
    /// shared memory (`IORING_CQ_EVENTFD_DISABLED` in Linux's io_uring/eventfd.c).
    pub(super) fn arm(&mut self) -> bool {
        if self.in_flight == 0 {
            return true;
        }
        self.ring.completion().enable_eventfd();
        // The eventfd does not signal completions from before it was enabled.
        fence(Ordering::SeqCst);
        let (deferred, overflow) = {
            let submission = self.ring.submission();
            (submission.taskrun(), submission.cq_overflow())
        };
        !deferred && !overflow && self.ring.completion().is_empty()
    }

    /// Ends what `arm` began.
    pub(super) fn disarm(&mut self) {
        self.ring.completion().disable_eventfd();
    }

    /// Submits what is queued.
    pub(super) fn flush(&mut self) {
        self.fill();
        if !self.ring.submission().is_empty() {
            // On failure (the kernel is short of memory) the entries stay queued and the next call tries
            // again.
            drop(self.ring.submit());
        }
    }

    pub(super) fn reap(&mut self, finished: &mut Vec<Finished>) {
        self.fill();
        let (queued, deferred) = {
            let submission = self.ring.submission();
            (submission.len(), submission.taskrun())
        };
        if queued > 0 || deferred || self.ring.submission().cq_overflow() {
            self.enter(0);
        }
        self.collect(finished);
    }

    /// Submits on a polled ring, and polls the devices once.
    pub(super) fn ask(&mut self, finished: &mut Vec<Finished>) {
        self.fill();
        self.enter(0);
        self.collect(finished);
    }

    /// Submits, and lets the kernel post completions that it has kept for this thread.
    fn enter(&mut self, want: u32) -> bool {
        let queued = u32::try_from(self.ring.submission().len()).unwrap_or(SUBMISSION_ENTRIES);
        let flags = 1; // IORING_ENTER_GETEVENTS
        // SAFETY: there is no argument beyond the numbers.
        let result = unsafe { self.ring.submitter().enter::<libc::sigset_t>(queued, want, flags, None) };
        match result {
            Ok(_) => true,
            // Busy: completions must be collected first; interrupted: the caller looks again.
            Err(error) => matches!(error.raw_os_error(), Some(libc::EBUSY | libc::EINTR | libc::EAGAIN)),
        }
    }

    fn collect(&mut self, finished: &mut Vec<Finished>) {
        for completion in self.ring.completion() {
            let Ok(key) = usize::try_from(completion.user_data()) else {
                panic!("the kernel completed what was never started")
            };
            self.in_flight -= 1;
            finished.push(Finished { key, result: completion.result() });
        }
    }

    /// Waits for at least one end; false if that is not possible.
    pub(super) fn wait(&mut self, finished: &mut Vec<Finished>) -> bool {
        self.fill();
        if !self.enter(1) {
            return false;
        }
        self.collect(finished);
        true
    }
}

/// The ring with the best set-up that this kernel knows.
fn build(how: Completions) -> io::Result<IoUring> {
    let completions = u32::try_from(2 * IN_FLIGHT_MAX).unwrap_or(SUBMISSION_ENTRIES);
    if how == Completions::Polled {
        return IoUring::builder()
            .setup_iopoll()
            .setup_cqsize(completions)
            .setup_single_issuer()
            .dontfork()
            .build(SUBMISSION_ENTRIES);
    }
    // Completions are posted only when this thread enters the kernel for them, which it does once per turn.
    let best = IoUring::builder()
        .setup_cqsize(completions)
        .setup_single_issuer()
        .setup_defer_taskrun()
        .setup_taskrun_flag()
        .dontfork()
        .build(SUBMISSION_ENTRIES);
    best.or_else(|_| IoUring::builder().setup_cqsize(completions).dontfork().build(SUBMISSION_ENTRIES))
}

impl AsRawFd for Ring {
    fn as_raw_fd(&self) -> RawFd {
        self.ring.as_raw_fd()
    }
}

impl fmt::Debug for Ring {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Ring")
            .field("fd", &self.ring.as_raw_fd())
            .field("in_flight", &self.in_flight)
            .finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests {
    use std::fs::File;
    use std::io::Write;

    use basalt_dma::{Buffer, BufferPool, Payload};

    use super::super::registered::FILES_MAX;
    use super::*;
    use crate::real::engine::Kind;
    use crate::real::epoll::{Epoll, WAKE, Wait};

    const READ: u32 = opcode::Read::CODE as u32;
    const READ_FIXED: u32 = opcode::ReadFixed::CODE as u32;

    struct Rig {
        ring: Ring,
        file: File,
    }

    /// Read of a file's second block.
    fn read_into(part: &libc::iovec, file: &File) -> Transfer {
        Transfer {
            fd: file.as_raw_fd(),
            disk: 0,
            polled: false,
            region: None,
            kind: Kind::Read,
            offset: 4096,
            length: 4096,
            parts: part,
            parts_len: 1,
        }
    }

    impl Rig {
        /// None where the kernel or the container has no io_uring; nothing is to be tested then.
        fn new() -> Option<Self> {
            let ring = Ring::new(Completions::Interrupts).ok()?;
            let mut file = tempfile::tempfile().unwrap();
            file.write_all(&[7; 8192]).unwrap();
            Some(Self { ring, file })
        }

        /// Reads 4 KiB; the opcode that did it.
        fn read(&mut self, disk: u32, buffer: Buffer) -> (u32, Buffer) {
            let mut payload = Payload::Buffer(buffer);
            let region = payload.region();
            let target = &mut payload.buffers_mut()[0];
            let part = libc::iovec { iov_base: target.as_mut_ptr().cast(), iov_len: target.len() };
            let transfer = Transfer { disk, region, ..read_into(&part, &self.file) };
            let opcode = self.ring.registered.entry(&transfer).get_opcode();
            // SAFETY: part and buffer live until the end was reported.
            unsafe { self.ring.start(3, &transfer) };
            let mut finished = Vec::new();
            while finished.is_empty() {
                assert!(self.ring.wait(&mut finished));
            }
            assert_eq!((finished[0].key, finished[0].result), (3, 4096));
            (opcode, payload.into_buffer().unwrap())
        }
    }

    #[test]
    fn a_burst_of_small_transfers_is_submitted_in_batches_that_double() {
        let Some(Rig { mut ring, file }) = Rig::new() else { return };
        let mut blocks = vec![[0_u8; 4096]; 40];
        let parts: Vec<_> = blocks
            .iter_mut()
            .map(|block| libc::iovec { iov_base: block.as_mut_ptr().cast(), iov_len: block.len() })
            .collect();
        let (mut submitted_at, mut finished) = (Vec::new(), Vec::new());
        for (key, part) in (1..).zip(&parts) {
            // SAFETY: parts and blocks live until all ends were reported.
            unsafe { ring.start(key, &read_into(part, &file)) };
            submitted_at.extend(ring.ring.submission().is_empty().then_some(key));
        }
        while ring.in_flight > 0 {
            assert!(ring.wait(&mut finished));
        }
        assert_eq!(submitted_at, [4, 8, 16, 32]);
        assert!(blocks.as_flattened().iter().all(|byte| *byte == 7));
    }

    #[test]
    fn each_completion_signals_an_armed_ring_and_no_other() {
        let Some(Rig { mut ring, .. }) = Rig::new() else { return };
        let (epoll, wake) = (Epoll::new().unwrap(), EventFd::new().unwrap());
        epoll.add_reader(&wake, WAKE).unwrap();
        ring.signal_to(&wake).unwrap();
        for is_armed in [false, true, true, false, true] {
            let (reader, mut writer) = io::pipe().unwrap();
            let fd = io_uring::types::Fd(reader.as_raw_fd());
            ring.waiting.push_back(opcode::PollAdd::new(fd, libc::POLLIN.cast_unsigned().into()).build());
            ring.in_flight += 1;
            ring.flush();
            assert!(!is_armed || ring.arm());
            writer.write_all(b"!").unwrap();
            let mut signals = 0;
            epoll.wait(if is_armed { Wait::Forever } else { Wait::No }, |_, _| signals += 1);
            assert!(!ring.arm(), "a completion waits");
            ring.disarm();
            ring.reap(&mut Vec::new());
            epoll.wait(Wait::No, |_, _| signals += 1);
            assert_eq!((signals, ring.in_flight), (u32::from(is_armed), 0));
        }
    }

    #[test]
    fn memory_and_files_that_were_told_of_are_used_by_number() {
        let Some(mut rig) = Rig::new() else { return };
        let pool = BufferPool::new(1 << 20);
        let own = Buffer::zeroed(4096);
        let (opcode, own) = rig.read(0, own);
        assert_eq!((opcode, own[0]), (READ, 7), "memory of no pool");
        let untold = pool.take_zeroed(4096).unwrap();
        let (opcode, buffer) = rig.read(0, untold);
        assert_eq!(opcode, READ, "nobody was told of the pool's memory yet");
        rig.ring.memory_changed(&pool.take_region_changes());
        let fd = rig.file.as_raw_fd();
        rig.ring.register_file(0, fd);
        if rig.ring.registered.regions.iter().all(|known| !known) {
            // The container locks no memory.
            return;
        }
        let mut buffer = buffer;
        buffer.fill(0);
        let (opcode, buffer) = rig.read(0, buffer);
        assert_eq!((opcode, buffer[4095]), (READ_FIXED, 7));
        // Another disk than the one that is known.
        assert_eq!(rig.read(FILES_MAX + 1, buffer).1[0], 7);
        rig.ring.unregister_file(0);
        assert_eq!(rig.read(0, pool.take(4096).unwrap()).1[0], 7);
    }

    #[test]
    fn memory_that_went_is_forgotten() {
        let Some(mut rig) = Rig::new() else { return };
        let pool = BufferPool::new(8192);
        let buffer = pool.take(4096).unwrap();
        rig.ring.memory_changed(&pool.take_region_changes());
        drop(buffer);
        // All that there is: the first region goes for it.
        let large = pool.take_zeroed(8192).unwrap();
        let (opcode, mut large) = {
            let mut large = large;
            large.set_len(4096);
            rig.read(0, large)
        };
        assert_eq!((opcode, large[0]), (READ, 7), "it has a number that means nothing yet");
        rig.ring.memory_changed(&pool.take_region_changes());
        large.fill(0);
        let known = rig.ring.registered.regions.iter().filter(|known| **known).count();
        assert!(known <= 1, "{known} regions are known, and there is one");
        assert_eq!(rig.read(0, large).1[0], 7);
    }
}
