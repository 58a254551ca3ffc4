//! The vhost-user back end under any rings and any messages. It must come to rest, stay within guest memory,
//! and serve the next guest.

use std::os::fd::AsFd;
use std::sync::Arc;

use basalt_bdev::BlockSize;
use basalt_device_mem::RamDevice;
use basalt_vhost::sim::{Guest, Rig};
use uuid::Uuid;

const READ: u32 = 0;
const WRITE: u32 = 1;

/// The input is guest memory from the first descriptor table on: rings, indirect tables and requests.
pub(super) fn ring(input: &[u8]) {
    let mut rig = rig(input);
    // Seldom, as it copies the memory.
    if input.len() % 8 == 1 {
        rig.begin_migration();
    }
    rig.guest.write(Guest::ring(0)[0], input);
    rig.settle();
    // Once more, with a used index that the in-flight log may contradict.
    rig.connect();
    rig.guest.write(Guest::ring(0)[0], input);
    rig.start();
    rig.settle();
    assert!(rig.guest.margins_are_intact(), "a write outside of guest memory");
    serves_the_next_guest(rig);
}

/// The input is the stream of a front end whose guest has a request under way. The memory file comes along
/// with each piece.
pub(super) fn message(input: &[u8]) {
    let mut rig = rig(input);
    rig.guest.submit(0, WRITE, 0, &[1; 512], 0);
    for piece in input.chunks(7 + input.len() % 5) {
        if rig.send(piece, &[rig.guest.memory.as_fd()]) {
            rig.step();
        }
    }
    rig.settle();
    serves_the_next_guest(rig);
}

fn rig(input: &[u8]) -> Rig {
    let ram = || RamDevice::new("ram", Uuid::nil(), BlockSize::B512, 64 << 10).expect("a small device");
    Rig::new(input.iter().copied().map(u64::from).sum(), Box::new(move |_| Arc::new(ram())))
}

fn serves_the_next_guest(mut rig: Rig) {
    rig.connect();
    rig.boot(0, 0);
    assert_eq!(rig.request(WRITE, 1, &[7; 512], 0).status, 0);
    assert_eq!(rig.request(READ, 1, &[], 512).data, [7; 512]);
}

/// Valid inputs: target, name, bytes.
pub(crate) fn seeds() -> Vec<(&'static str, &'static str, Vec<u8>)> {
    let words = |words: &[u32]| words.iter().flat_map(|word| word.to_le_bytes()).collect::<Vec<_>>();
    // Each message is its request and its payload.
    let stream = |messages: &[&[u32]]| {
        let header = |message: &[u32]| words(&[message[0], 9, message[1..].iter().map(|_| 4).sum()]);
        messages.iter().flat_map(|message| [header(message), words(&message[1..])].concat()).collect()
    };
    let region = |request| [request, 1, 0, 0x1000, 0, 0x8000, 0, 0x1000, 0, 0x1000, 0];
    let addresses = [9, 0, 0, 0x1000, 0, 0x1280, 0, 0x1200, 0, 0, 0];
    let log = |request| [request, 0x480, 0, 0x1000, 0, 32 << 16 | 2, 0];
    let queue: &[&[u32]] =
        &[&[11, 0, 0], &region(5), &log(32), &[8, 0, 32], &[10, 0, 0], &addresses, &[12, 0, 0]];
    let questions: &[&[u32]] = &[&[1], &[15], &[17], &[36], &[24, 0, 8, 0, 0, 0], &log(31), &[2, 0, 1], &[4]];
    let memory: &[&[u32]] =
        &[&region(5), &region(38), &region(37), &[13, 0, 0], &[14, 1, 0], &[18, 0, 0], &[21]];
    let dirty_log = [6, 0x1000, 0, 0x8000, 0];
    let logged = [9, 0, 1, 0x1000, 0x7f00, 0x1280, 0x7f00, 0x1200, 0x7f00, 0x1280, 0];
    let migration: &[&[u32]] =
        &[&dirty_log, &[2, 1 << 26, 1], &logged, &[11, 0, 0], &[12, 0, 0], &dirty_log, &[2, 0, 1]];
    vec![
        ("vhost-message", "queue", stream(queue)),
        ("vhost-message", "questions", stream(questions)),
        ("vhost-message", "memory", stream(memory)),
        ("vhost-message", "migration", stream(migration)),
        ("vhost-ring", "every-type", every_type()),
    ]
}

/// A ring with a request of each type, and an indirect one.
fn every_type() -> Vec<u8> {
    let [table, available, _] = Guest::ring(0);
    let (mut descriptors, mut requests) = (Vec::new(), Vec::new());
    let kinds = [(0, 16, 513), (1, 528, 1), (4, 16, 1), (8, 16, 21), (11, 32, 1), (13, 32, 1)];
    for (index, (kind, readable, writable)) in (0..).zip(kinds) {
        descriptors.extend([table + 0x100 + 32 * index, readable | 1 << 32 | (2 * index + 1) << 48]);
        descriptors.extend([0x8000, writable | 2 << 32]);
        requests.extend([kind, index, index, 1]);
    }
    descriptors.extend([table, 32 | 4 << 32]);
    descriptors.resize(0x100 / 8, 0);
    let mut bytes: Vec<u8> = descriptors.into_iter().chain(requests).flat_map(u64::to_le_bytes).collect();
    bytes.resize(usize::try_from(available - table).expect("a small ring"), 0);
    bytes.extend([0, 7, 0, 2, 4, 6, 8, 10, 12].into_iter().flat_map(u16::to_le_bytes));
    // Up to the used index.
    bytes.resize(0x284, 0);
    bytes
}
