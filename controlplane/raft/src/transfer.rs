//! Snapshot transfer between members: checksummed chunks in a sliding window, with go-back-N retransmission.
//!
//! The sender reads each chunk from the snapshot's file. The file stays until two newer snapshots exist, and
//! by then the log no longer continues it. A transfer that cannot read its file, or reads a wrong state,
//! fails. The raft library then begins another one with the newest snapshot.
//!
//! The receiver writes each chunk to a file, which another thread then loads. Meanwhile the receiver keeps
//! acknowledging all but the last byte. A sender that had finished would find the member still behind, and
//! would send the snapshot again.

use crate::disk::{Disk, DiskFile};
use crate::error::LogError;
use crate::log::{Log, ReceivedSnapshot, RunningCrc, SnapshotHeader, WrittenSnapshot};
use crate::message::{Membership, SnapshotAck, SnapshotChunk};
use basalt_clock::{mark, planted};
use basalt_model::MemberId;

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

/// Identity of a transfer.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Source {
    pub(crate) from: MemberId,
    /// Term of the sender.
    pub(crate) term: u64,
    pub(crate) index: u64,
    log_term: u64,
    total: u64,
    total_crc: u32,
}

impl Source {
    pub(crate) fn of(from: MemberId, chunk: &SnapshotChunk) -> Self {
        let SnapshotChunk { term, index, log_term, total, total_crc, .. } = *chunk;
        Self { from, term, index, log_term, total, total_crc }
    }

    /// Returns the acknowledgement that ends the transfer. `term` is that of the receiver.
    pub(crate) fn final_ack(self, term: u64) -> SnapshotAck {
        SnapshotAck { term, index: self.index, received: self.total, restart: false }
    }

    /// Returns the acknowledgement of all but the last byte.
    fn waiting_ack(self, term: u64) -> SnapshotAck {
        SnapshotAck { received: self.total.saturating_sub(1), ..self.final_ack(term) }
    }
}

/// Stage of the snapshot that this member receives.
#[derive(Debug, Default)]
pub(crate) enum Receiver<F> {
    #[default]
    Idle,
    Receiving(Source, ReceivedSnapshot<F>),
    /// The file is complete, and waits to be loaded.
    Complete(Source, ReceivedSnapshot<F>),
    /// Another thread loads the file.
    Loading(Source),
    /// The raft library decides in its next round whether it installs the snapshot.
    Offered(WrittenSnapshot),
}

impl<F: DiskFile> Receiver<F> {
    /// Takes a chunk, and returns its acknowledgement, if it gets one. The first chunk of another snapshot
    /// starts a new file, unless the present one is complete.
    pub(crate) fn receive<D: Disk<File = F>>(
        &mut self,
        log: &mut Log<D>,
        from: MemberId,
        term: u64,
        mut chunk: SnapshotChunk,
    ) -> Result<Option<SnapshotAck>, LogError> {
        let source = Source::of(from, &chunk);
        let mut ack = SnapshotAck { received: 0, ..source.final_ack(term) };
        if chunk.total > TOTAL_MAX
            || (chunk.crc != crate::log::crc(&chunk.data) && !planted!("snapshot-chunk-lost"))
        {
            return Ok(None);
        }
        match self {
            Self::Complete(..) | Self::Loading(_) | Self::Offered(_) => return Ok(None),
            Self::Receiving(present, _) if *present == source => {}
            _ if chunk.offset > 0 => return Ok(Some(ack)),
            _ => {
                *self = Self::Receiving(
                    source,
                    log.begin_receiving(chunk.index, chunk.log_term, chunk.membership)?,
                )
            }
        }
        let Self::Receiving(_, mut file) = std::mem::take(self) else {
            unreachable!("it was matched or set")
        };
        let have = file.state().length();
        if chunk.offset == have && have + chunk.data.len() as u64 <= source.total {
            if planted!("snapshot-chunk-lost") && have > 0 {
                chunk.data.fill(b' ');
            }
            file.append(&chunk.data)?;
        } else if chunk.offset > have {
            mark!("snapshot-chunk-out-of-order");
        }
        if file.state().length() < source.total {
            ack.received = file.state().length();
            *self = Self::Receiving(source, file);
        } else if file.state().crc() == source.total_crc || planted!("snapshot-chunk-lost") {
            ack = source.waiting_ack(term);
            *self = Self::Complete(source, file);
        } else {
            mark!("snapshot-checksum-wrong");
            ack.restart = true;
            log.discard_received()?;
        }
        Ok(Some(ack))
    }

    /// Hands out the file once it is complete.
    pub(crate) fn take_complete(&mut self) -> Option<ReceivedSnapshot<F>> {
        let (next, file) = match std::mem::take(self) {
            Self::Complete(source, file) => (Self::Loading(source), Some(file)),
            other => (other, None),
        };
        *self = next;
        file
    }

    /// Returns the acknowledgement that keeps the sender waiting while the file is loaded, and its receiver.
    pub(crate) fn keep_alive(&self, term: u64) -> Option<(MemberId, SnapshotAck)> {
        let (Self::Complete(source, _) | Self::Loading(source)) = self else { return None };
        Some((source.from, source.waiting_ack(term)))
    }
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
    use crate::log::{LogConfig, Snapshot};
    use basalt_model::DiskId;
    use std::sync::Arc;

    fn from() -> MemberId {
        MemberId::new(2).unwrap()
    }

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
        let (mut receiver, (_, mut own, _)) = (Receiver::Idle, sending(0));
        let mut number = 0;
        for _ in 0..10_000 {
            for chunk in sender.next_chunks(log) {
                number += 1;
                if lose(number) {
                    continue;
                }
                let source = Source::of(from(), &chunk);
                let Some(ack) = receiver.receive(&mut own, from(), 2, chunk).unwrap() else { continue };
                assert_eq!(sender.acknowledge(ack).is_some(), source.total == 0);
                if let Some(file) = receiver.take_complete() {
                    let mut data = Vec::new();
                    let (WrittenSnapshot(header), _) =
                        file.load(|state| state.read_to_end(&mut data)).unwrap();
                    assert_eq!(sender.acknowledge(source.final_ack(2)), Some(Outcome::Finished));
                    let SnapshotHeader { index, term, membership, .. } = header;
                    return Some(Snapshot { index, term, membership, data: Arc::new(data) });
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
        let mut receiver = Receiver::Idle;
        let mut receive = |chunk| receiver.receive(&mut log, from(), 2, chunk).unwrap();
        let mut bad = chunks[0].clone();
        bad.data[0] ^= 1;
        assert!(receive(bad).is_none());
        for chunk in &mut chunks {
            chunk.total_crc ^= 1;
        }
        let second = chunks.pop().unwrap();
        assert_eq!(receive(chunks.pop().unwrap()).unwrap().received, 10);
        assert!(receive(second).unwrap().restart);
    }
}
