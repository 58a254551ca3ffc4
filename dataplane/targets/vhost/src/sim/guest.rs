//! A guest's driver. It shares no code with the back end's rings.

use std::fs::File;
use std::os::fd::OwnedFd;
use std::os::unix::fs::FileExt;

use basalt_clock::{Random, SeededRandom};
use rustix::event::{EventfdFlags, eventfd};
use rustix::fs::{MemfdFlags, memfd_create};
use virtio_bindings::virtio_ring::VIRTIO_RING_F_EVENT_IDX;
use virtio_queue::desc::split::Descriptor;
use vm_memory::ByteValued;

use super::scsi::{self, REQUEST_BYTES, RESPONSE_BYTES};

/// Request queues. virtio-scsi has its control and event queue before them.
const QUEUES: u16 = 2;
pub(super) const QUEUE_SIZE: u16 = 32;
/// Descriptors that one slot owns.
const SLOT_DESCRIPTORS: u16 = 8;
pub(super) const SLOT_BYTES: u64 = 4 << 20;
const NEXT: u16 = 1;
const WRITE: u16 = 2;
const INDIRECT: u16 = 4;
/// Bytes at both ends of the memory file that are in no region.
const MARGIN: u64 = 0x1000;
const END: u64 = (2 * Guest::SLOTS as u64 + 1) * SLOT_BYTES;
pub(super) const FILE_BYTES: u64 = END + MARGIN;
/// Starts and ends of the regions. An address is also the offset in the file. The border runs through the
/// data of slot 0.
pub(super) const REGIONS: [(u64, u64); 2] = [(MARGIN, SLOT_BYTES + 0x2200), (SLOT_BYTES + 0x2200, END)];

/// End of a request.
#[derive(Debug, PartialEq, Eq)]
pub struct Answer {
    /// Slot of the request.
    pub slot: u16,
    /// Status of a block request: zero for success.
    pub status: u8,
    /// Data of a block request; all bytes that were written, after [`Guest::submit_bytes`].
    pub data: Vec<u8>,
}

pub(super) struct DriverQueue {
    pub(super) kick: OwnedFd,
    pub(super) call: OwnedFd,
    next_used: u16,
}

/// Memory and driver of a guest. It kicks only when it is asked to, and looks for answers only after an
/// interrupt.
pub struct Guest {
    /// The memory.
    pub memory: File,
    /// Memory of the destination during a migration.
    pub(super) destination: Option<File>,
    pub(super) queues: Vec<DriverQueue>,
    pub(super) features: u64,
    /// Writable chunks of each slot's request; empty while it is free.
    slots: Vec<Vec<(u64, usize)>>,
    /// Commands of block requests with their room, for virtio-scsi to send again.
    commands: Vec<Option<(Vec<u8>, usize)>>,
    pub(super) is_scsi: bool,
    random: SeededRandom,
}

impl Guest {
    /// Requests that can be under way. Slots alternate between the queues.
    pub const SLOTS: u16 = QUEUES * QUEUE_SIZE / SLOT_DESCRIPTORS;
    /// First of the four slots of virtio-scsi's control queue.
    pub const CONTROL_SLOT: u16 = Self::SLOTS;
    /// First of the four slots of its event queue.
    pub const EVENT_SLOT: u16 = Self::SLOTS + 4;

    /// Addresses of a queue's descriptor table, available ring and used ring.
    #[must_use]
    pub fn ring(queue: u16) -> [u64; 3] {
        [0, 0x200, 0x280].map(|offset| MARGIN * u64::from(queue + 1) + offset)
    }

    /// A guest whose ring indices begin at `first_index`.
    pub(super) fn new(is_scsi: bool, features: u64, first_index: u16, random: SeededRandom) -> Self {
        let memory = memory_file(FILE_BYTES);
        let event = || eventfd(0, EventfdFlags::CLOEXEC | EventfdFlags::NONBLOCK).expect("an eventfd");
        let count = if is_scsi { 2 + QUEUES } else { QUEUES };
        let queues = (0..count)
            .map(|_| DriverQueue { kick: event(), call: event(), next_used: first_index })
            .collect();
        let slots = usize::from(2 * Self::SLOTS);
        let (slots, commands) = (vec![Vec::new(); slots], vec![None; slots]);
        let guest = Self { memory, destination: None, queues, features, slots, commands, is_scsi, random };
        for [_, available, used] in (0..count).map(Self::ring) {
            guest.write(available + 2, &first_index.to_le_bytes());
            guest.write(used + 2, &first_index.to_le_bytes());
        }
        guest
    }

    pub(super) fn queue_count(&self) -> u16 {
        u16::try_from(self.queues.len()).expect("few queues")
    }

    /// Queue and head of a slot.
    fn place(&self, slot: u16) -> (u16, u16) {
        match slot.checked_sub(Self::SLOTS) {
            None => (self.queue_count() - QUEUES + slot % QUEUES, slot / QUEUES * SLOT_DESCRIPTORS),
            Some(extra) => (extra / 4, extra % 4 * SLOT_DESCRIPTORS),
        }
    }

    /// Writes to guest memory.
    pub fn write(&self, address: u64, bytes: &[u8]) {
        for memory in self.destination.iter().chain([&self.memory]) {
            memory.write_all_at(bytes, address).expect("guest memory is writable");
        }
    }

    fn read(&self, address: u64, len: usize) -> Vec<u8> {
        let mut bytes = vec![0; len];
        self.memory.read_exact_at(&mut bytes, address).expect("guest memory is readable");
        bytes
    }

    pub(super) fn word(&self, address: u64) -> u16 {
        let bytes = self.read(address, 2);
        u16::from_le_bytes([bytes[0], bytes[1]])
    }

    /// True if nothing was written just outside of the regions.
    #[must_use]
    pub fn margins_are_intact(&self) -> bool {
        [0, END].iter().all(|address| self.read(*address, 0x1000) == [0; 0x1000])
    }

    /// Offers a block request, in virtio-blk's terms, with `room` for data to read.
    pub fn submit(&mut self, slot: u16, kind: u32, sector: u64, data: &[u8], room: usize) {
        if self.is_scsi {
            let command = scsi::translate(slot.into(), kind, sector, data, room);
            self.submit_bytes(slot, command.clone(), RESPONSE_BYTES + room);
            self.commands[usize::from(slot)] = Some((command, room));
        } else {
            self.submit_bytes(
                slot,
                [&u64::from(kind).to_le_bytes(), &sector.to_le_bytes(), data].concat(),
                room + 1,
            );
        }
    }

    /// Offers any request. Its bytes are cut and placed at random, in direct or indirect descriptors.
    pub fn submit_bytes(&mut self, slot: u16, readable: Vec<u8>, room: usize) {
        assert!(self.slots[usize::from(slot)].is_empty(), "slot {slot} is in use");
        let (queue, head) = self.place(slot);
        let (header, trailer) = if self.is_scsi { (REQUEST_BYTES, RESPONSE_BYTES) } else { (16, room - 1) };
        let indirect_table = u64::from(slot + 1) * SLOT_BYTES + self.random.below(2);
        let (mut address, mut chunks, ragged) =
            (indirect_table + 0x100, Vec::new(), self.random.chance(1, 2));
        for (bytes, usual_cut, flags) in [(readable, header, 0), (vec![0xee; room], trailer, WRITE)] {
            let mut cuts = vec![0, usual_cut.min(bytes.len()), bytes.len()];
            if ragged && !bytes.is_empty() {
                let mut cut = || usize::try_from(self.random.below(bytes.len() as u64)).expect("a length");
                cuts = vec![0, cut(), cut(), cut(), bytes.len()];
                cuts.sort_unstable();
            }
            cuts.dedup();
            for chunk in cuts.windows(2).map(|pair| &bytes[pair[0]..pair[1]]) {
                address = address.next_multiple_of(0x1000) + if ragged { self.random.below(9) } else { 0 };
                self.write(address, chunk);
                chunks.push((address, u32::try_from(chunk.len()).expect("a short chunk"), flags));
                self.slots[usize::from(slot)].extend((flags == WRITE).then_some((address, chunk.len())));
                address += chunk.len() as u64;
            }
        }
        if self.random.chance(1, 2) {
            self.link(indirect_table, 0, &chunks);
            chunks =
                vec![(indirect_table, u32::try_from(16 * chunks.len()).expect("a short table"), INDIRECT)];
        }
        self.link(Self::ring(queue)[0], head, &chunks);
        self.offer(queue, head);
    }

    fn link(&self, table: u64, first: u16, chunks: &[(u64, u32, u16)]) {
        for (index, &(address, len, flags)) in (first..).zip(chunks) {
            let more = if usize::from(index - first) + 1 < chunks.len() { NEXT } else { 0 };
            self.write(
                table + 16 * u64::from(index),
                Descriptor::new(address, len, flags | more, index + 1).as_slice(),
            );
        }
    }

    /// Puts a head into a queue's available ring.
    pub fn offer(&self, queue: u16, head: u16) {
        let [_, available, used] = Self::ring(queue);
        let index = self.word(available + 2);
        self.write(available + 4 + 2 * u64::from(index % QUEUE_SIZE), &head.to_le_bytes());
        self.write(available + 2, &index.wrapping_add(1).to_le_bytes());
        let wanted = match self.features & 1 << VIRTIO_RING_F_EVENT_IDX {
            0 => self.word(used) == 0,
            _ => self.word(used + 4 + 8 * u64::from(QUEUE_SIZE)) == index,
        };
        if wanted {
            rustix::io::write(&self.queues[usize::from(queue)].kick, &1_u64.to_ne_bytes()).expect("a kick");
        }
    }

    /// Handles interrupts.
    pub fn answers(&mut self) -> Vec<Answer> {
        let mut answers = Vec::new();
        for queue in 0..self.queue_count() {
            let ([_, available, used], state) = (Self::ring(queue), &self.queues[usize::from(queue)]);
            if !take_signal(&state.call) {
                continue;
            }
            let mut index = state.next_used;
            while index != self.word(used + 2) {
                let entry = used + 4 + 8 * u64::from(index % QUEUE_SIZE);
                let found = (0..2 * Self::SLOTS).find(|slot| self.place(*slot) == (queue, self.word(entry)));
                let slot = found.expect("the head is that of a slot");
                let chunks = std::mem::take(&mut self.slots[usize::from(slot)]);
                let bytes =
                    chunks.iter().map(|&(address, len)| self.read(address, len)).collect::<Vec<_>>().concat();
                assert!(!bytes.is_empty(), "a request completes once");
                let written = usize::from(self.word(entry + 4)) | usize::from(self.word(entry + 6)) << 16;
                answers.extend(self.answer(slot, bytes, written));
                index = index.wrapping_add(1);
            }
            self.queues[usize::from(queue)].next_used = index;
            self.write(available + 4 + 2 * u64::from(QUEUE_SIZE), &index.to_le_bytes());
        }
        answers
    }

    /// Reads the writable bytes of a request; `None` if it was sent again.
    fn answer(&mut self, slot: u16, mut data: Vec<u8>, written: usize) -> Option<Answer> {
        if !self.is_scsi {
            let status = data.pop()?;
            assert_eq!(written, if status == 0 { data.len() + 1 } else { 1 }, "the used length");
            return Some(Answer { slot, status, data });
        }
        assert!(written <= data.len(), "the used length");
        data.truncate(written);
        let Some((command, room)) = self.commands[usize::from(slot)].take() else {
            return Some(Answer { slot, status: 0, data });
        };
        let Some(status) = scsi::status(&data) else {
            self.submit_bytes(slot, command.clone(), RESPONSE_BYTES + room);
            self.commands[usize::from(slot)] = Some((command, room));
            return None;
        };
        assert_eq!(written, RESPONSE_BYTES + if status == 0 { room } else { 0 }, "the used length");
        Some(Answer { slot, status, data: data.split_off(RESPONSE_BYTES) })
    }
}

pub(super) fn memory_file(bytes: u64) -> File {
    let file = File::from(memfd_create("guest", MemfdFlags::CLOEXEC).expect("a memfd"));
    file.set_len(bytes).expect("a sparse file");
    file
}

/// Clears an eventfd; true if it was signalled.
pub(super) fn take_signal(eventfd: &OwnedFd) -> bool {
    rustix::io::read(eventfd, &mut [0; 8]).is_ok()
}
