//! The back end under a simulated guest, and its socket on a real reactor.

use std::cell::Cell;
use std::io::{Read, Write};
use std::os::fd::AsFd;
use std::os::unix::fs::MetadataExt;
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::Path;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use basalt_bdev::{BlockCount, BlockDevice, BlockSize, IoError, LimitedDevice, Limiter, Rates};
use basalt_device_mem::{DelayDevice, Delays, Fault, FaultyDevice, NullDevice, OperationKind, RamDevice};
use basalt_device_uring::{UringDevice, UringOptions};
use basalt_reactor::real::RealDriver;
use basalt_reactor::{DiskOptions, Handle, Reactor, ReactorOptions};
use basalt_vhost::sim::{self, Guest, Rig};
use basalt_vhost::{BlockOptions, BlockServer, ListenError};
use uuid::Uuid;
use virtio_bindings::virtio_blk::{
    VIRTIO_BLK_T_DISCARD as DISCARD, VIRTIO_BLK_T_GET_ID as GET_ID, VIRTIO_BLK_T_IN as READ,
    VIRTIO_BLK_T_OUT as WRITE,
};
use virtio_queue::desc::split::Descriptor;
use vm_memory::ByteValued;

const SECTORS: u64 = 8192;

fn ram() -> Arc<dyn BlockDevice> {
    Arc::new(RamDevice::new("ram", Uuid::nil(), BlockSize::B4096, SECTORS * 512).unwrap())
}

fn rig_of(seed: u64, device: Arc<dyn BlockDevice>) -> Rig {
    Rig::new(seed, Box::new(move |_| Arc::clone(&device)))
}

fn bytes(words: &[u32]) -> Vec<u8> {
    words.iter().flat_map(|word| word.to_ne_bytes()).collect()
}

fn works(rig: &mut Rig) {
    assert_eq!(rig.request(WRITE, 8, &[7; 4096], 0).status, 0);
    assert_eq!(rig.request(READ, 8, &[], 4096).data, [7; 4096]);
    assert_eq!(rig.status().fault, None);
}

fn has_fault(rig: &mut Rig, words: &str) {
    rig.settle();
    assert!(rig.status().fault.is_some_and(|fault| fault.contains(words)), "{words}: {:?}", rig.status());
}

fn open(handle: &Handle) -> Arc<dyn BlockDevice> {
    let disk = DiskOptions { create_with_length: Some(sim::DISK_BYTES), ..DiskOptions::default() };
    let options = UringOptions { name: String::new(), uuid: Uuid::nil(), block_size: None, disk };
    Arc::new(UringDevice::open(handle, Path::new(sim::DISK_PATH), &options).unwrap())
}

#[test]
fn a_guest_loses_nothing_under_faults_and_a_seed_repeats() {
    let traces = [1, 1, 2, 3].map(|seed| {
        let mut trace = Vec::new();
        sim::run(seed, Box::new(open), &mut |now, event| trace.push((now, event)));
        trace
    });
    assert!(traces[0] == traces[1] && traces[1] != traces[2]);
}

#[test]
fn a_migration_leaves_no_page_behind() {
    for seed in 0..2 {
        let mut events = Vec::new();
        sim::run_migration(seed, Box::new(open), &mut |_, event| events.push(event));
        assert!(events.contains(&sim::Event::Fault("guest migrated")));
    }
}

#[test]
fn a_ring_that_migrates_without_a_drain_repeats_no_completed_request() {
    let delays = Delays { read: Duration::from_secs(1), write: Duration::ZERO, flush: Duration::ZERO };
    let mut rig = rig_of(0, Arc::new(DelayDevice::new(ram(), delays)));
    rig.begin_migration();
    // The write overtakes the read, so the used index points at the write in the available ring.
    rig.guest.submit(2, READ, 0, &[], 4096);
    assert_eq!(rig.request(WRITE, 8, &[1; 4096], 0).slot, 0);
    rig.switch_over();
    has_fault(&mut rig, "left behind");
    assert_eq!(rig.guest.answers(), []);
    rig.stop();
    rig.boot(0, 0);
    works(&mut rig);
}

#[test]
fn a_device_that_starts_calls_its_hook_before_it_takes_a_request() {
    let faulty = FaultyDevice::new(ram());
    let (faults, starts) = (Arc::clone(faulty.faults()), Rc::new(Cell::new(0)));
    let mut rig = rig_of(0, Arc::new(faulty));
    rig.settle();
    rig.stop();
    faults.inject(Fault::always(OperationKind::Write, IoError::Medium));
    let counted = Rc::clone(&starts);
    rig.on_start(Box::new(move || {
        counted.set(counted.get() + 1);
        faults.clear();
    }));
    rig.guest.submit(2, WRITE, 8, &[1; 4096], 0);
    rig.start();
    rig.settle();
    let statuses = Vec::from_iter(rig.guest.answers().iter().map(|answer| answer.status));
    assert_eq!((starts.get(), statuses), (1, vec![0]));
}

#[test]
fn a_request_beyond_the_largest_transfer_is_split() {
    let data = (0..=250).collect::<Vec<u8>>().repeat(12 << 10);
    for seed in 0..8 {
        let mut rig = rig_of(seed, ram());
        assert_eq!(rig.request(WRITE, 16, &data, 0).status, 0);
        assert!(rig.request(READ, 24, &[], data.len() - 4096).data == data[4096..]);
    }
}

#[test]
fn a_throttled_write_blocks_no_read_and_survives_a_reconnect_and_a_stop() {
    let limiter = Arc::<Limiter>::default();
    let mut rig = rig_of(0, Arc::new(LimitedDevice::new(ram(), Arc::clone(&limiter))));
    let began = rig.now();
    limiter.set(began, Rates { iops: [0, 0, 1], ..Rates::default() });
    works(&mut rig);
    rig.guest.submit(1, WRITE, 8, &[8; 4096], 0);
    assert_eq!(rig.request(READ, 8, &[], 4096).data, [7; 4096]);
    rig.connect();
    rig.start();
    assert!(rig.now().since(began) < Duration::from_millis(900));
    rig.stop();
    assert!(rig.now().since(began) >= Duration::from_millis(950));
    assert_eq!(rig.guest.answers().pop().unwrap().status, 0);
}

#[test]
fn requests_stay_in_their_rings_behind_a_throttled_backlog() {
    let limiter = Arc::<Limiter>::default();
    let mut rig = rig_of(0, Arc::new(LimitedDevice::new(ram(), Arc::clone(&limiter))));
    let began = rig.now();
    limiter.set(began, Rates { iops: [0, 100, 0], ..Rates::default() });
    (1..8).for_each(|slot| rig.guest.submit(slot, READ, 0, &[], 3 << 20));
    rig.step();
    assert_eq!(rig.request(WRITE, 0, &[1; 4096], 0).slot, 0);
    assert!(rig.now().since(began) >= Duration::from_millis(100));
    rig.settle();
    assert_eq!(rig.guest.answers().len(), 7);
    works(&mut rig);
}

#[test]
fn a_bad_request_fails_alone() {
    let device = ram();
    let mut rig = rig_of(0, Arc::clone(&device));
    let requests: [(u32, u64, &[u8], usize, u8); 9] = [
        (READ, SECTORS, &[], 4096, 1),
        (WRITE, 1 << 55, &[1; 4096], 0, 1),
        (WRITE, 1, &[1; 4096], 0, 1),
        (WRITE, 0, &[1; 4097], 0, 1),
        (WRITE, 0, &[], 4096, 1),
        (READ, 0, &[1; 4096], 0, 1),
        (DISCARD, 0, &bytes(&[0, 0, 8, 1]), 0, 2),
        (DISCARD, 0, &[0; 32], 0, 2),
        (99, 0, &[], 0, 2),
    ];
    for (kind, sector, data, room, status) in requests {
        assert_eq!(rig.request(kind, sector, data, room).status, status, "type {kind}, sector {sector}");
    }
    assert_eq!(rig.request(READ, 0, &[], 8192).data, [0; 8192]);
    assert_eq!(rig.request(GET_ID, 0, &[], 20).data, b"simulated\0\0\0\0\0\0\0\0\0\0\0");
    device.info().set_read_only(true);
    assert_eq!(rig.request(WRITE, 0, &[1; 4096], 0).status, 1);
}

#[test]
fn only_lasting_errors_reach_the_guest() {
    let device = Arc::new(FaultyDevice::new(ram()));
    let mut rig = rig_of(0, device.clone());
    for (error, status) in [(IoError::NoMemory, 0), (IoError::Fenced, 0), (IoError::Medium, 1)] {
        device.faults().inject(Fault { count: 3, ..Fault::always(OperationKind::Write, error) });
        assert_eq!(rig.request(WRITE, 0, &[1; 4096], 0).status, status, "{error}");
    }
}

#[test]
fn a_ring_that_lies_stops_the_device_until_its_reset() {
    let [table, available, _] = Guest::ring(0);
    let mut rig = rig_of(0, ram());
    let lies = [
        (Descriptor::new(0x8000, 0, 1, 0), "loops"),
        (Descriptor::new(0x8000, 16, 1, 32), "descriptor 32 is beyond"),
        (Descriptor::new(0xfff, 16, 2, 0), "address 0xfff is outside"),
        (Descriptor::new(0x8000, u32::MAX, 2, 0), "is outside"),
        (Descriptor::new(u64::MAX, 16, 2, 0), "is outside"),
        (Descriptor::new(table, 16, 4, 0), "nested"),
        (Descriptor::new(0x8000, 16, 0, 0), "writable part"),
        (Descriptor::new(0x8000, 1, 2, 0), "offered again"),
    ];
    for (descriptor, words) in lies {
        rig.guest.write(table, descriptor.as_slice());
        rig.guest.offer(0, 0);
        rig.guest.offer(0, 0);
        has_fault(&mut rig, words);
        rig.stop();
        rig.boot(0, 0);
        works(&mut rig);
    }
    rig.guest.write(available + 2, &[0, 1]);
    has_fault(&mut rig, "ahead");
}

#[test]
fn a_bad_message_ends_its_connection() {
    let mut rig = rig_of(0, ram());
    let messages: [(&[u32], &str); 10] = [
        (&[6, 1, 16, 8, 0, 0, 0], "does not cover"),
        (&[6, 1, 16, 0, 1, 0, 0], "beyond the end of its file"),
        (&[1, 2, 0], "version 1"),
        (&[1, 1, 1 << 20], "version 1"),
        (&[999, 1, 0], "request 999"),
        (&[2, 1, 4, 0], "malformed"),
        (&[2, 1, 8, 0, 4], "packed rings"),
        (&[8, 1, 8, 256, 128], "num-queues"),
        (&[8, 1, 8, 0, 100], "queue-size"),
        (&[37, 1, 40, 0, 0, 0, 1, 0, 1, 0, 0, 0, 0], "beyond the end of its file"),
    ];
    for (words, fault) in messages {
        assert!(rig.send(&bytes(words), &[rig.guest.memory.as_fd()]));
        has_fault(&mut rig, fault);
        rig.connect();
        rig.start();
        works(&mut rig);
    }
}

#[test]
fn requests_go_on_while_a_message_trickles() {
    let mut rig = rig_of(0, ram());
    // SET_VRING_ENABLE.
    for byte in bytes(&[18, 1, 8, 0, 1]) {
        assert!(rig.send(&[byte], &[]));
        works(&mut rig);
    }
    rig.stop();
}

#[test]
fn memory_that_shrinks_under_a_request_ends_only_its_connection() {
    let delay = Duration::from_millis(1);
    for seed in 0..8 {
        let mut rig = rig_of(
            seed,
            Arc::new(DelayDevice::new(ram(), Delays { read: delay, write: delay, flush: delay })),
        );
        rig.guest.submit(1, WRITE, 0, &[1; 4096], 0);
        rig.guest.submit(2, READ, 8, &[], 4096);
        if seed % 2 == 0 {
            rig.step();
        }
        // The rings stay, and the requests' bytes go.
        rig.guest.memory.set_len(1 << 20).unwrap();
        has_fault(&mut rig, "shared memory is gone");
        assert_eq!(rig.guest.answers(), []);
        rig.connect();
        rig.boot(0, 0);
        works(&mut rig);
    }
}

#[test]
fn growth_is_announced_once_also_after_a_reconnect() {
    let device = Arc::new(NullDevice::new("null", Uuid::nil(), BlockSize::B4096, BlockCount(1)).unwrap());
    let mut rig = rig_of(0, device.clone());
    for blocks in 1..4 {
        device.info().set_blocks(BlockCount(blocks));
        if blocks == 3 {
            rig.connect();
            rig.start();
        }
        assert_eq!([rig.announced_capacity(), rig.announced_capacity()], [Some(blocks * 8), None]);
    }
}

#[test]
fn a_socket_has_one_back_end_and_one_front_end() {
    let folder = tempfile::tempdir().unwrap();
    let path = folder.path().join("socket");
    let mut reactor = Reactor::new(Box::new(RealDriver::new().unwrap()), &ReactorOptions::default());
    let handle = reactor.handle();
    let listen = |path: &Path| BlockServer::listen(&handle, path, ram(), BlockOptions::default());
    assert!(matches!(listen(folder.path()), Err(ListenError::NotASocket(_))));
    assert!(matches!(listen(&path.join("x".repeat(100))), Err(ListenError::Length(_))));
    assert!(matches!(listen(&path.join("x")), Err(ListenError::System(..))));
    drop(UnixListener::bind(&path).unwrap());
    let door = listen(&path).unwrap();
    assert_eq!(path.metadata().unwrap().mode() & 0o777, 0o660);
    assert!(matches!(listen(&path), Err(ListenError::InUse(_))));
    // Sends a part of GET_FEATURES; returns the connection, and whether a reply came.
    let mut ask = |count: usize| {
        let mut stream = UnixStream::connect(&path).unwrap();
        stream.write_all(&bytes(&[1, 1, 0])[..count]).unwrap();
        stream.set_nonblocking(true).unwrap();
        for _ in 0..1000 {
            reactor.turn();
        }
        let answered = stream.read_exact(&mut [0; 20]).is_ok();
        (stream, answered)
    };
    let (stalled, first, second) = (ask(5), ask(12), ask(12));
    assert_eq!([stalled.1, first.1, second.1], [false, true, false]);
    drop(first);
    assert!(ask(12).1 && door.status().connected);
    let (closed, stop) = (door.close(), handle.clone());
    assert!(!path.exists());
    handle.spawn(async move {
        closed.await;
        stop.stop();
    });
    reactor.run();
}
