//! Snapshot transfer between members: checksummed chunks in a sliding window, with go-back-N retransmission.
//!
//! The sender reads each chunk from the snapshot's file. The file stays until two newer snapshots exist, and
//! by then the log no longer continues it. A transfer that cannot read its file, or reads a wrong state,
//! fails. The raft library then begins another one with the newest snapshot.

use crate::disk::Disk;
use crate::error::LogError;
use crate::log::{Log, RunningCrc, Snapshot, SnapshotHeader};
use crate::message::{Membership, SnapshotAck, SnapshotChunk};
use basalt_clock::{mark, planted};
use std::sync::Arc;

/// Most unacknowledged chunks in flight.
const WINDOW: u64 = 4;
/// Ticks without an acknowledgement after which chunks are sent again.
const RESEND_TICKS: u32 = 20;
/// Most retransmissions without progress before the transfer fails.
const RESENDS_MAX: u32 = 5;
/// The largest snapshot that is accepted.
const TOTAL_MAX: u64 = 4 << 30;

/// Result of a transfer, for the raft library.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Outcome {
    Finished,
    Failed,
}

/// A snapshot that is being sent.
#[derive(Debug)]
pub(crate) struct Sender {
    snapshot: SnapshotHeader,
    term: u64,
    /// CRC of the state from its beginning, as far as it was read; `None` after a read has failed.
    read: Option<RunningCrc>,
    chunk_bytes: usize,
    acknowledged: u64,
    sent: u64,
    silent_ticks: u32,
    resends: u32,
}

impl Sender {
    pub(crate) fn new(snapshot: SnapshotHeader, term: u64, chunk_bytes: usize) -> Self {
        let read = Some(RunningCrc::new());
        Self { snapshot, term, read, chunk_bytes, acknowledged: 0, sent: 0, silent_ticks: 0, resends: 0 }
    }

    /// Returns the chunks that the window allows to be sent now. If they cannot be read, returns none, and
    /// the next tick fails the transfer.
    pub(crate) fn next_chunks<D: Disk>(&mut self, log: &mut Log<D>) -> Vec<SnapshotChunk> {
        self.read_chunks(log).unwrap_or_else(|error| {
            log.note_unreadable(&self.snapshot, &error);
            self.read = None;
            Vec::new()
        })
    }

    fn read_chunks<D: Disk>(&mut self, log: &mut Log<D>) -> Result<Vec<SnapshotChunk>, LogError> {
        let Some(read) = &mut self.read else { return Ok(Vec::new()) };
        let total = self.snapshot.length;
        let step = self.chunk_bytes as u64;
        let mut chunks = Vec::new();
        while (self.sent < total || (total == 0 && self.sent == 0 && chunks.is_empty()))
            && self.sent < self.acknowledged + WINDOW * step
        {
            let length = step.min(total - self.sent);
            let data = log.read_chunk(&self.snapshot, self.sent, length)?;
            if self.sent == read.length() {
                read.update(&data);
            }
            // The receiver would refuse a damaged state too, but would ask for it again and again.
            if read.length() == total {
                self.snapshot.verify(read.crc())?;
            }
            chunks.push(SnapshotChunk {
                term: self.term,
                index: self.snapshot.index,
                log_term: self.snapshot.term,
                membership: self.snapshot.membership.clone(),
                total,
                total_crc: self.snapshot.crc,
                offset: self.sent,
                crc: crate::log::crc(&data),
                data,
            });
            self.sent += length;
        }
        Ok(chunks)
    }

    /// Takes an acknowledgement.
    pub(crate) fn acknowledge(&mut self, ack: SnapshotAck) -> Option<Outcome> {
        if ack.index != self.snapshot.index {
            return None;
        }
        self.silent_ticks = 0;
        if ack.restart {
            self.read = self.read.is_some().then(RunningCrc::new);
            self.acknowledged = 0;
            self.sent = 0;
            self.resends += 1;
            return (self.resends > RESENDS_MAX).then_some(Outcome::Failed);
        }
        if ack.received > self.acknowledged {
            self.acknowledged = ack.received;
            self.resends = 0;
        }
        self.sent = self.sent.max(self.acknowledged);
        (ack.received >= self.snapshot.length).then_some(Outcome::Finished)
    }

    /// Advances the retransmission timer by one tick.
    pub(crate) fn tick(&mut self) -> Option<Outcome> {
        if self.read.is_none() {
            return Some(Outcome::Failed);
        }
        self.silent_ticks += 1;
        if self.silent_ticks < RESEND_TICKS {
            return None;
        }
        mark!("snapshot-resent");
        self.silent_ticks = 0;
        self.resends += 1;
        self.sent = self.acknowledged;
        (self.resends > RESENDS_MAX).then_some(Outcome::Failed)
    }
}

/// A snapshot that is being received.
#[derive(Debug)]
pub(crate) struct Assembly {
    from: u64,
    index: u64,
    log_term: u64,
    total: u64,
    total_crc: u32,
    data: Vec<u8>,
}

/// Action after a chunk has arrived.
#[derive(Debug)]
pub(crate) enum Arrival {
    /// Acknowledge the bytes received so far.
    Acknowledge(SnapshotAck),
    /// Acknowledge, and install the snapshot, which is complete.
    Complete(SnapshotAck, Snapshot),
    /// The chunk is invalid; send no answer.
    Ignore,
}

/// Adds a chunk to the assembly. A chunk of another snapshot starts a new assembly.
pub(crate) fn receive(
    assembly: &mut Option<Assembly>,
    from: u64,
    term: u64,
    chunk: SnapshotChunk,
) -> Arrival {
    let same = |a: &Assembly| {
        (a.from, a.index, a.log_term, a.total, a.total_crc)
            == (from, chunk.index, chunk.log_term, chunk.total, chunk.total_crc)
    };
    if chunk.total > TOTAL_MAX
        || (chunk.crc != crate::log::crc(&chunk.data) && !planted!("snapshot-chunk-lost"))
    {
        return Arrival::Ignore;
    }
    if !assembly.as_ref().is_some_and(same) {
        *assembly = Some(Assembly {
            from,
            index: chunk.index,
            log_term: chunk.log_term,
            total: chunk.total,
            total_crc: chunk.total_crc,
            data: Vec::new(),
        });
    }
    let Some(current) = assembly.as_mut() else { return Arrival::Ignore };
    let mut have = current.data.len() as u64;
    if chunk.offset == have && have + chunk.data.len() as u64 <= current.total {
        if planted!("snapshot-chunk-lost") && have > 0 {
            current.data.resize(current.data.len() + chunk.data.len(), b' ');
        } else {
            current.data.extend_from_slice(&chunk.data);
        }
        have = current.data.len() as u64;
    } else if chunk.offset > have {
        mark!("snapshot-chunk-out-of-order");
    }
    let ack = SnapshotAck { term, index: chunk.index, received: have, restart: false };
    if have < current.total {
        return Arrival::Acknowledge(ack);
    }
    let whole = assembly.take().map(|assembly| assembly.data).unwrap_or_default();
    if crate::log::crc(&whole) != chunk.total_crc && !planted!("snapshot-chunk-lost") {
        mark!("snapshot-checksum-wrong");
        return Arrival::Acknowledge(SnapshotAck { received: 0, restart: true, ..ack });
    }
    let SnapshotChunk { index, log_term, membership, .. } = chunk;
    Arrival::Complete(ack, Snapshot { index, term: log_term, membership, data: Arc::new(whole) })
}

/// Returns true if the membership includes this member. The raft library refuses a snapshot that does not
/// include its receiver.
pub(crate) fn names(membership: &Membership, member: u64) -> bool {
    membership.voters.contains(&member)
        || membership.learners.contains(&member)
        || membership.voters_outgoing.contains(&member)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::disk::{DiskFault, MemoryDisk};
    use crate::log::LogConfig;
    use basalt_model::{DiskId, MemberId};

    fn snapshot(length: usize) -> Snapshot {
        let data = (0..length).map(|n| u8::try_from(n % 251).unwrap()).collect();
        Snapshot { index: 9, term: 2, membership: Membership::default(), data: Arc::new(data) }
    }

    /// A disk whose log has `snapshot(length)`, and a sender of that snapshot.
    fn sending(length: usize) -> (MemoryDisk, Log<MemoryDisk>, Sender) {
        let disk = MemoryDisk::new();
        let member = MemberId::new(1).unwrap();
        let config = LogConfig { member, new_disk: DiskId::from_random(1), segment_bytes: 4096 };
        let mut log = Log::open(disk.clone(), config).unwrap();
        log.install_snapshot(snapshot(length)).unwrap();
        let sender = newest(&log);
        (disk, log, sender)
    }

    fn newest(log: &Log<MemoryDisk>) -> Sender {
        Sender::new(log.snapshot().unwrap().clone(), 3, 10)
    }

    fn save(log: &mut Log<MemoryDisk>, index: u64, length: usize) {
        let pending = log.begin_snapshot(index, 2).unwrap();
        log.finish_snapshot(pending.write(|file| file.write_all(&snapshot(length).data)).unwrap()).unwrap();
    }

    fn deliver(
        sender: &mut Sender,
        log: &mut Log<MemoryDisk>,
        lose: impl Fn(u64) -> bool,
    ) -> Option<Snapshot> {
        let mut assembly = None;
        let mut number = 0;
        for _ in 0..10_000 {
            for chunk in sender.next_chunks(log) {
                number += 1;
                if lose(number) {
                    continue;
                }
                match receive(&mut assembly, 1, 2, chunk) {
                    Arrival::Acknowledge(ack) => assert_eq!(sender.acknowledge(ack), None),
                    Arrival::Complete(ack, snapshot) => {
                        assert_eq!(sender.acknowledge(ack), Some(Outcome::Finished));
                        return Some(snapshot);
                    }
                    Arrival::Ignore => {}
                }
            }
            if sender.tick() == Some(Outcome::Failed) {
                return None;
            }
        }
        None
    }

    #[test]
    fn snapshots_of_all_lengths_arrive_whole() {
        for length in [0, 1, 9, 10, 11, 99, 1000] {
            let (_, mut log, mut sender) = sending(length);
            assert_eq!(deliver(&mut sender, &mut log, |_| false), Some(snapshot(length)), "length {length}");
        }
    }

    #[test]
    fn lost_parts_are_sent_again_until_it_is_hopeless() {
        let (_, mut log, mut sender) = sending(200);
        assert_eq!(deliver(&mut sender, &mut log, |number| number % 7 == 3), Some(snapshot(200)));
        let (_, mut log, mut sender) = sending(200);
        assert_eq!(deliver(&mut sender, &mut log, |number| number > 5), None);
    }

    #[test]
    fn a_transfer_survives_one_newer_snapshot_and_fails_after_two() {
        let (_, mut log, mut sender) = sending(200);
        let mut late = newest(&log);
        assert_eq!(sender.next_chunks(&mut log).len(), 4);
        save(&mut log, 10, 50);
        assert_eq!(deliver(&mut sender, &mut log, |_| false), Some(snapshot(200)));
        save(&mut log, 11, 60);
        assert!(late.next_chunks(&mut log).is_empty());
        assert_eq!(late.tick(), Some(Outcome::Failed));
        assert!(!log.is_snapshot_unreadable());
        assert_eq!(deliver(&mut newest(&log), &mut log, |_| false).unwrap().data, snapshot(60).data);
    }

    #[test]
    fn an_unreadable_file_fails_the_transfer_and_is_written_anew() {
        for fault in ["dead", "flipped", "short"] {
            let (disk, mut log, mut sender) = sending(200);
            let name = disk.list().unwrap().pop().unwrap();
            let mut content = disk.content(&name).unwrap();
            let middle = content.len() - 100;
            match fault {
                "dead" => disk.set_fault(Some(DiskFault::Dead)),
                "flipped" => content[middle] ^= 1,
                _ => content.truncate(middle),
            }
            disk.set_content(&name, content);
            assert_eq!(deliver(&mut sender, &mut log, |_| false), None, "{fault}");
            assert!(log.is_snapshot_unreadable(), "{fault}");
            disk.set_fault(None);
            save(&mut log, 9, 200);
            assert!(!log.is_snapshot_unreadable(), "{fault}");
            assert_eq!(deliver(&mut newest(&log), &mut log, |_| false), Some(snapshot(200)), "{fault}");
        }
    }

    #[test]
    fn damaged_parts_are_ignored_and_a_wrong_whole_is_restarted() {
        let (_, mut log, mut sender) = sending(15);
        let mut chunks = sender.next_chunks(&mut log);
        let mut assembly = None;
        let mut bad = chunks[0].clone();
        bad.data[0] ^= 1;
        assert!(matches!(receive(&mut assembly, 1, 2, bad), Arrival::Ignore));
        for chunk in &mut chunks {
            chunk.total_crc ^= 1;
        }
        let second = chunks.pop().unwrap();
        let first = chunks.pop().unwrap();
        assert!(
            matches!(receive(&mut assembly, 1, 2, first), Arrival::Acknowledge(ack) if ack.received == 10)
        );
        assert!(matches!(receive(&mut assembly, 1, 2, second), Arrival::Acknowledge(ack) if ack.restart));
    }
}
