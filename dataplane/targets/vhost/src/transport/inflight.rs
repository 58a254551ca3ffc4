//! The in-flight log: memory of the front end that names the requests which were taken and not completed.
//!
//! Layout and order of the stores are those of vhost-user, "Inflight I/O tracking". The next version of the
//! daemon reads this log, so neither may change. A queue's part, in native byte order, padded to 64 bytes:
//!
//! ```text
//! 0 features u64 | 8 version u16 | 10 entries u16 | 12 last batch head u16 | 14 used index u16
//! 16 + 16 * head:  0 in flight u8 | 6 next in batch u16 | 8 counter u64
//! ```

use std::io;
use std::os::fd::OwnedFd;

use basalt_vmm::{LossFlag, Window};
use rustix::fs::{MemfdFlags, SealFlags, fcntl_add_seals, ftruncate, memfd_create};
use vhost::vhost_user::message::VhostUserInflight;

use super::fault::{RingError, SessionError};

const VERSION: usize = 8;
const ENTRIES: usize = 10;
const LAST_BATCH_HEAD: usize = 12;
const USED_INDEX: usize = 14;
const NEXT: usize = 6;
const COUNTER: usize = 8;
/// Version of a part that no running ring has.
const UNUSED: u16 = 0;
const IN_USE: u16 = 1;

fn entry(head: u16) -> usize {
    16 + 16 * usize::from(head)
}

fn queue_bytes(queue_size: u16) -> usize {
    entry(queue_size).next_multiple_of(64)
}

fn log_bytes(shape: &VhostUserInflight) -> u64 {
    u64::from(shape.num_queues) * queue_bytes(shape.queue_size) as u64
}

/// Log of all queues.
pub(super) struct InflightLog {
    window: Window,
    queue_size: u16,
}

impl InflightLog {
    /// Makes the file of an empty log; returns it with its size.
    pub(super) fn create(shape: &VhostUserInflight) -> io::Result<(OwnedFd, u64)> {
        let file = memfd_create("basalt-inflight", MemfdFlags::CLOEXEC | MemfdFlags::ALLOW_SEALING)?;
        ftruncate(&file, log_bytes(shape))?;
        fcntl_add_seals(&file, SealFlags::SHRINK | SealFlags::GROW | SealFlags::SEAL)?;
        Ok((file, log_bytes(shape)))
    }

    pub(super) fn map(
        shape: &VhostUserInflight,
        file: OwnedFd,
        lost: &LossFlag,
    ) -> Result<Self, SessionError> {
        let window = Window::map(file, shape.mmap_offset, log_bytes(shape), lost)?;
        Ok(Self { window, queue_size: shape.queue_size })
    }

    /// The part of one queue, whose ring has `size` entries.
    pub(super) fn queue(&self, index: usize, size: u16) -> Result<QueueLog, RingError> {
        let bytes = queue_bytes(self.queue_size);
        let window = self.window.narrow(index * bytes, bytes, 8).filter(|_| size <= self.queue_size);
        Ok(QueueLog { window: window.ok_or(RingError::Log)?, size, counter: 0 })
    }
}

/// Log of one queue. The process may be killed between any two stores, which are volatile and so keep their
/// order.
pub(super) struct QueueLog {
    window: Window,
    size: u16,
    counter: u64,
}

impl QueueLog {
    /// Returns the heads that are in flight, oldest first. `used_index` is the ring's.
    pub(super) fn recover(&mut self, used_index: u16) -> Result<Vec<u16>, RingError> {
        let log = &self.window;
        if log.read::<u16>(VERSION) == UNUSED {
            self.published(0..self.size, used_index);
            log.write(ENTRIES, self.size);
            log.write(VERSION, IN_USE);
        }
        // A last batch that the guest has seen, and that may still be marked.
        let batch = used_index.wrapping_sub(log.read(USED_INDEX));
        if log.read::<u16>(VERSION) != IN_USE || log.read::<u16>(ENTRIES) != self.size || batch > self.size {
            return Err(RingError::Log);
        }
        let mut head: u16 = log.read(LAST_BATCH_HEAD);
        for _ in 0..batch {
            if head >= self.size {
                return Err(RingError::Log);
            }
            log.write(entry(head), 0_u8);
            head = log.read(entry(head) + NEXT);
        }
        log.write(USED_INDEX, used_index);
        let marked = (0..self.size).filter(|head| log.read::<u8>(entry(*head)) != 0);
        let mut found: Vec<(u64, u16)> = marked.map(|head| (log.read(entry(head) + COUNTER), head)).collect();
        found.sort_unstable();
        self.counter = found.last().map_or(0, |(counter, _)| *counter);
        Ok(found.into_iter().map(|(_, head)| head).collect())
    }

    pub(super) fn taken(&mut self, head: u16) {
        self.counter = self.counter.wrapping_add(1);
        self.window.write(entry(head) + COUNTER, self.counter);
        self.window.write(entry(head), 1_u8);
    }

    /// Adds a head to the batch, before the used index moves.
    pub(super) fn completed(&self, head: u16) {
        self.window.write::<u16>(entry(head) + NEXT, self.window.read(LAST_BATCH_HEAD));
        self.window.write(LAST_BATCH_HEAD, head);
    }

    /// Ends the batch, after the used index has moved.
    pub(super) fn published(&self, heads: impl Iterator<Item = u16>, used_index: u16) {
        heads.for_each(|head| self.window.write(entry(head), 0_u8));
        self.window.write(USED_INDEX, used_index);
    }

    /// Notes a stop with nothing in flight. The next ring may be another one.
    pub(super) fn close(&self) {
        self.window.write(VERSION, UNUSED);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A log whose second queue has taken three heads, and has completed two of them in a batch.
    fn in_a_batch() -> (InflightLog, QueueLog) {
        let shape = VhostUserInflight::new(0, 0, 2, 4);
        let log =
            InflightLog::map(&shape, InflightLog::create(&shape).unwrap().0, &LossFlag::default()).unwrap();
        let mut queue = log.queue(1, 4).unwrap();
        assert_eq!(queue.recover(u16::MAX), Ok(vec![]));
        [3, 0, 2].into_iter().for_each(|head| queue.taken(head));
        [2, 3].into_iter().for_each(|head| queue.completed(head));
        (log, queue)
    }

    #[test]
    fn a_kill_at_any_point_of_a_batch_replays_what_the_guest_has_not_seen() {
        assert_eq!(in_a_batch().0.queue(1, 4).unwrap().recover(u16::MAX), Ok(vec![3, 0, 2]));
        for (cleared, logged_index) in [(0, u16::MAX), (1, u16::MAX), (2, u16::MAX), (2, 1)] {
            let (log, queue) = in_a_batch();
            queue.published([2, 3].into_iter().take(cleared), logged_index);
            assert_eq!(log.queue(1, 4).unwrap().recover(1), Ok(vec![0]));
        }
    }

    #[test]
    fn a_log_of_another_ring_is_refused() {
        let (log, queue) = in_a_batch();
        assert!(log.queue(2, 4).is_err() && log.queue(1, 8).is_err());
        assert_eq!(log.queue(1, 4).unwrap().recover(100), Err(RingError::Log));
        queue.window.write(LAST_BATCH_HEAD, 4_u16);
        assert_eq!(log.queue(1, 4).unwrap().recover(0), Err(RingError::Log));
    }

    #[test]
    #[cfg(target_endian = "little")]
    fn the_layout_stays() {
        let words: [u64; 10] = in_a_batch().0.window.read(128);
        assert_eq!(words, [0, 0xffff_0003_0004_0001, 1, 2, 0, 0, 1, 3, 0x0002_0000_0000_0001, 1]);
    }
}
