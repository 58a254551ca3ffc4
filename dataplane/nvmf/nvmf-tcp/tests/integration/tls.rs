//! TLS between our host and our target, with the real helper thread.

use std::io::{ErrorKind, Read, Write};
use std::net::{Shutdown, SocketAddr, TcpListener, TcpStream};
use std::sync::{Arc, mpsc};
use std::thread::JoinHandle;
use std::time::Duration;

use basalt_dma::Buffer;
use basalt_nvme_wire::pdu::Digests;
use basalt_nvme_wire::{ReadWrite, Status};
use basalt_nvmf_auth::Credentials;
use basalt_nvmf_auth::psk::{Derivation, IdentityVersion, TlsKeys};
use basalt_nvmf_host::{BringupError, Data, IoCommand};
use basalt_nvmf_target::ListenerAddress;
use basalt_nvmf_tcp::host::{Controller, IoQueue, connect};
use basalt_nvmf_tcp::{TcpTarget, TcpTargetOptions};
use basalt_reactor::Lane;

use crate::support::{HOST, SUBSYSTEM, World, exchange, nqn, status};

const KEYS: [&str; 3] = [
    "NVMeTLSkey-1:00:ERERERERERERERERERERERERERERERERERERERERERHYIEm8:",
    "NVMeTLSkey-1:01:IiIiIiIiIiIiIiIiIiIiIiIiIiIiIiIiIiIiIiIiIiIGuf2I:",
    "NVMeTLSkey-1:02:MzMzMzMzMzMzMzMzMzMzMzMzMzMzMzMzMzMzMzMzMzMzMzMzMzMzMzMzMzMzMzMzlzkXmw==:",
];
const PLAINTEXT: &[u8; 16] = b"plain as day 123";
/// Sizes of commands, in blocks of 512 bytes.
const BLOCKS: [u32; 4] = [256, 1, 8, 33];

fn keys(index: usize) -> TlsKeys {
    let (version, derivation) = (IdentityVersion::V1, Derivation::Standard);
    TlsKeys { key: KEYS[index].parse().unwrap(), previous_key: None, version, derivation }
}

fn require(world: &World, keys: TlsKeys) {
    world.target.set_tls_keys(&nqn(SUBSYSTEM), &nqn(HOST), keys).unwrap();
}

fn world(host: Option<TlsKeys>, target: Option<TlsKeys>) -> World {
    let mut world = World::new(Digests::default());
    world.options.host.tls = host.map(Arc::new);
    target.into_iter().for_each(|keys| require(&world, keys));
    world
}

fn refusal(world: &mut World) -> BringupError {
    let (handle, options) = (world.reactor.handle(), world.options.clone());
    world.run(async move { connect(&handle, &options).await.unwrap_err() })
}

fn turn_until(world: &mut World, goal: impl Fn() -> bool + 'static) {
    let handle = world.reactor.handle();
    world.run(async move {
        while !goal() {
            handle.yield_now().await;
        }
    });
}

fn await_end(world: &mut World, controller: Controller) {
    turn_until(world, move || controller.over().is_some());
}

/// Writes and reads `count` commands of sizes from one block to 128 KiB.
fn round_trip(world: &mut World, queue: IoQueue, count: u16) -> IoQueue {
    round_trip_of(world, queue, count, &BLOCKS)
}

/// Writes and reads `count` commands that take their sizes from `blocks` in turn, each with data of its own.
fn round_trip_of(world: &mut World, queue: IoQueue, count: u16, blocks: &[u32]) -> IoQueue {
    let size = |n: u16| blocks[usize::from(n) % blocks.len()];
    let range = |n: u16| ReadWrite::new(u64::from(n) * 256, size(n));
    let data = |n: u16| {
        let stamped = |at: u32| [&PLAINTEXT[..], &at.to_le_bytes(), &[n.to_le_bytes()[0]; 12]].concat();
        (0..size(n) * 16).flat_map(stamped).collect::<Vec<u8>>()
    };
    let writes = (0..count).map(|n| IoCommand::Write(range(n)).with(1, Data::Bytes(data(n)))).collect();
    let (queue, outcomes) = world.run(exchange(world.reactor.handle(), queue, writes));
    assert!(outcomes.iter().all(|outcome| status(outcome) == Status::SUCCESS));
    let read = |n| IoCommand::Read(range(n)).with(1, Data::ToHost(Buffer::zeroed(data(n).len())));
    let (queue, outcomes) =
        world.run(exchange(world.reactor.handle(), queue, (0..count).map(read).collect()));
    assert_eq!(outcomes.len(), usize::from(count));
    assert!((0..).zip(&outcomes).all(|(n, outcome)| outcome.payload.to_vec() == data(n)));
    queue
}

/// Relays two connections in chunks of at most `chunk` bytes, and flips a bit at an offset of each host's
/// stream. The thread returns the four streams.
fn relay(target: SocketAddr, chunk: usize, flip: usize) -> (SocketAddr, JoinHandle<Vec<Vec<u8>>>) {
    let pump = move |mut from: TcpStream, mut to: TcpStream, flip: usize| {
        std::thread::spawn(move || {
            let (mut seen, mut bytes) = (Vec::new(), vec![0; chunk]);
            to.set_nodelay(true).unwrap();
            while let Ok(count @ 1..) = from.read(&mut bytes) {
                if let Some(byte) = flip.checked_sub(seen.len()).and_then(|at| bytes[..count].get_mut(at)) {
                    *byte ^= 1;
                }
                seen.extend_from_slice(&bytes[..count]);
                if to.write_all(&bytes[..count]).is_err() {
                    break;
                }
            }
            let _closed = to.shutdown(Shutdown::Both);
            seen
        })
    };
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = listener.local_addr().unwrap();
    let relay = std::thread::spawn(move || {
        let mut pumps = Vec::new();
        for host in listener.incoming().take(2) {
            let (host, target) = (host.unwrap(), TcpStream::connect(target).unwrap());
            pumps.push(pump(host.try_clone().unwrap(), target.try_clone().unwrap(), flip));
            pumps.push(pump(target, host, usize::MAX));
        }
        pumps.into_iter().map(|pump| pump.join().unwrap()).collect()
    });
    (address, relay)
}

#[test]
fn every_key_version_and_derivation_carries_data_also_as_the_previous_key() {
    for index in 0..KEYS.len() {
        let rotating = TlsKeys { previous_key: Some(keys(index).key), ..keys((index + 1) % 2) };
        let mut world = world(None, Some(rotating));
        for version in [IdentityVersion::V0, IdentityVersion::V1] {
            for derivation in [Derivation::Standard, Derivation::Compat] {
                world.options.host.tls = Some(Arc::new(TlsKeys { version, derivation, ..keys(index) }));
                let (_controller, mut queues) = world.connect();
                round_trip(&mut world, queues.remove(0), 4);
            }
        }
        assert_eq!(world.target.failed_handshakes(), 0);
    }
}

#[test]
fn a_capture_holds_no_plaintext_however_the_network_cuts_the_stream() {
    // Each chunk costs system calls, so the smallest carry little. 33 blocks still exceed a record's 16 KiB
    // (RFC 8446, 5.1).
    let cases =
        [(None, 4096, 4, &BLOCKS[..]), (Some(keys(1)), 7, 2, &[33, 1]), (Some(keys(2)), 1500, 32, &BLOCKS)];
    for (tls, chunk, count, blocks) in cases {
        let mut world = world(tls.clone(), tls.clone());
        let (address, capture) = relay(world.options.address, chunk, usize::MAX);
        world.options.address = address;
        let (controller, mut queues) = world.connect();
        drop((round_trip_of(&mut world, queues.remove(0), count, blocks), controller, world));
        let streams = capture.join().unwrap();
        let shows = |stream: &&Vec<u8>| stream.windows(PLAINTEXT.len()).any(|bytes| bytes == PLAINTEXT);
        assert_eq!(streams.iter().filter(shows).count(), if tls.is_some() { 0 } else { 2 });
    }
}

#[test]
fn output_that_exceeds_the_sockets_room_arrives_whole() {
    let mut world = world(Some(keys(1)), Some(keys(1)));
    let (_controller, mut queues) = world.connect();
    let queue = round_trip(&mut world, queues.remove(0), 1);
    let read = |_| IoCommand::Read(ReadWrite::new(0, 256)).with(1, Data::ToHost(Buffer::zeroed(128 << 10)));
    let (_, outcomes) = world.run(exchange(world.reactor.handle(), queue, (0..256).map(read).collect()));
    let first = outcomes[0].payload.to_vec();
    assert!(first.starts_with(PLAINTEXT) && outcomes.iter().all(|outcome| outcome.payload.to_vec() == first));
}

#[test]
fn a_forged_record_ends_the_connection() {
    let mut world = world(Some(keys(1)), Some(keys(1)));
    world.options.address = relay(world.options.address, 4096, 100_000).0;
    let (_controller, mut queues) = world.connect();
    let write = IoCommand::Write(ReadWrite::new(0, 256)).with(1, Data::Bytes(vec![7; 128 << 10]));
    let (_, outcomes) = world.run(exchange(world.reactor.handle(), queues.remove(0), vec![write]));
    assert!(outcomes[0].result.is_err());
}

#[test]
fn neither_end_falls_back_and_the_host_is_told_why() {
    let old = |index| Some(TlsKeys { version: IdentityVersion::V0, ..keys(index) });
    let cases = [
        (None, Some(keys(0)), "over TCP with its TLS key", 0),
        (Some(keys(1)), Some(keys(0)), "handshake was refused", 1),
        (old(1), Some(keys(0)), "handshake was refused", 1),
        (Some(keys(0)), None, "does not speak TLS", 0),
    ];
    for (host, target, expected, failures) in cases {
        let mut world = world(host, target);
        let said = refusal(&mut world).to_string();
        assert!(said.contains(expected), "{said}");
        assert_eq!(world.target.failed_handshakes(), failures, "{said}");
    }
}

#[test]
fn a_wrong_key_is_refused_after_a_second() {
    for version in [IdentityVersion::V0, IdentityVersion::V1] {
        let mut world = world(Some(TlsKeys { version, ..keys(1) }), Some(keys(0)));
        let began = world.reactor.handle().now();
        refusal(&mut world);
        assert!(world.reactor.handle().now().since(began) >= Duration::from_secs(1));
    }
}

#[test]
fn a_cause_is_new_again_after_a_success_or_with_other_keys() {
    let mut world = world(Some(keys(0)), Some(keys(0)));
    let fail =
        |world: &World, host| world.target.note_failed_handshake(Some(&(nqn(host), nqn(SUBSYSTEM))), "cause");
    assert_eq!([HOST, HOST, SUBSYSTEM].map(|host| fail(&world, host)), [Some(true), Some(false), None]);
    let _connected = world.connect();
    assert_eq!(fail(&world, HOST), Some(true));
    for (index, is_new) in [(0, false), (1, true)] {
        require(&world, keys(index));
        assert_eq!(fail(&world, HOST), Some(is_new));
    }
}

#[test]
fn other_hosts_connect_in_clear_text_on_the_same_listener() {
    let mut world = world(None, Some(keys(0)));
    world.options.host.host = nqn("nqn.2026-01.io.basalt:other");
    let (_controller, mut queues) = world.connect();
    round_trip(&mut world, queues.remove(0), 4);
}

#[test]
fn dh_hmac_chap_runs_inside_tls_and_both_are_needed() {
    let mut world = world(Some(keys(1)), Some(keys(1)));
    let credentials = Credentials::new(KEYS[0].replace("NVMeTLSkey", "DHHC").parse().unwrap());
    world.target.set_credentials(&nqn(SUBSYSTEM), &nqn(HOST), credentials.clone()).unwrap();
    assert!(matches!(refusal(&mut world), BringupError::Authentication(_)));
    world.options.host.credentials = Some(Arc::new(credentials));
    let (_controller, mut queues) = world.connect();
    round_trip(&mut world, queues.remove(0), 4);
    world.options.host.tls = None;
    assert!(matches!(refusal(&mut world), BringupError::Connect(_)));
}

#[test]
fn a_change_of_keys_ends_just_the_controllers_in_clear_text_or_on_a_withdrawn_key() {
    let mut world = world(None, None);
    let (plain, _queues) = world.connect();
    require(&world, keys(0));
    await_end(&mut world, plain);
    world.options.host.tls = Some(Arc::new(keys(0)));
    let (old, mut old_queues) = world.connect();
    require(&world, TlsKeys { previous_key: Some(keys(0).key), ..keys(1) });
    let _queue = round_trip(&mut world, old_queues.remove(0), 4);
    world.options.host.tls = Some(Arc::new(keys(1)));
    let (_new, mut queues) = world.connect();
    assert_eq!(old.over(), None);
    require(&world, keys(1));
    await_end(&mut world, old);
    round_trip(&mut world, queues.remove(0), 4);
}

#[test]
fn writes_go_on_while_handshakes_are_refused_for_overload() {
    let mut world = world(Some(keys(0)), Some(keys(0)));
    let (_controller, mut queues) = world.connect();
    let handle = world.reactor.handle();
    let ((began, running), (_release, released)) = (mpsc::sync_channel(1), mpsc::sync_channel::<()>(1));
    let _busy =
        handle.offload(Lane::Strangers, move || began.send(()).is_ok() && released.recv().is_ok()).unwrap();
    running.recv().unwrap();
    let _waiting: Vec<_> = std::iter::from_fn(|| handle.offload(Lane::Strangers, || ())).collect();
    refusal(&mut world);
    assert_eq!(world.target.failed_handshakes(), 1);
    round_trip(&mut world, queues.remove(0), 4);
}

#[test]
fn handshakes_that_stall_or_never_end_are_closed_and_counted() {
    let mut world = world(None, Some(keys(0)));
    let options =
        TcpTargetOptions { connect_timeout: Duration::from_millis(300), ..TcpTargetOptions::default() };
    let served = TcpTarget::start(&world.reactor.handle(), Arc::clone(&world.target), options);
    let impatient = served.listen(ListenerAddress::new("127.0.0.1:0".parse().unwrap())).unwrap();
    let endless = [&[22, 3, 1, 0, 4, 1, 1, 0, 0][..], &[22, 3, 1, 0, 1, 0].repeat(4000)].concat();
    for (count, (address, bytes)) in (1..).zip([(impatient, vec![22, 3]), (world.options.address, endless)]) {
        let mut stream = TcpStream::connect(address).unwrap();
        stream.write_all(&bytes).unwrap();
        let target = Arc::clone(&world.target);
        turn_until(&mut world, move || target.failed_handshakes() == count);
        let ended = stream.read_to_end(&mut Vec::new());
        assert!(ended.is_ok() || ended.is_err_and(|error| error.kind() == ErrorKind::ConnectionReset));
    }
}
