//! The stack on a simulated network.
#![allow(clippy::unwrap_used, reason = "a test fails by panicking")]

mod network;
mod scripted;

use std::io::IoSliceMut;
use std::ops::Range;

use basalt_clock::Random;
use basalt_reactor::{ReadyList, Received, Sent, SocketError};
use basalt_stream::Wire;
use basalt_xdp::{CONNECTIONS_MAX, HALF_OPEN_MAX, Socket};
use smoltcp::iface::SocketHandle;
use smoltcp::wire::{IpProtocol, TcpPacket, checksum};

use crate::network::{CLIENT, Network, SERVER, TCP, flip_bit, repair_checksum};

/// More than a connection buffers.
const BYTES: usize = 300_000;

/// Sends data to the server, which then sends it back and drops its socket. The server acts only when its
/// watch tells it to.
fn round_trip(network: &mut Network, (client, server): (SocketHandle, Socket)) -> Result<(), &'static str> {
    let (mut data, mut middle, mut back) = (vec![0; BYTES], vec![0; BYTES], vec![0; BYTES + 1]);
    network.random.fill(&mut data);
    let (ready, [mut written, mut received, mut sent, mut read]) = (ReadyList::new(), [0; 4]);
    server.watch(&ready, 7);
    let mut server = Some(server);
    let ended = network.until(|network| {
        if let Some(socket) = server.as_ref().filter(|_| !ready.is_empty()) {
            ready.take(&mut Vec::new());
            let (first, second) = middle[received..].split_at_mut((BYTES - received).min(100));
            if let Ok(Received::Bytes(count)) = socket.receive(&mut [first, second].map(IoSliceMut::new)) {
                received += count;
            }
            let (first, second) = middle[sent..].split_at((BYTES - sent).min(100));
            if received == BYTES
                && let Ok(Sent::Bytes(count)) = socket.send(&[first.into(), second.into()])
            {
                sent += count;
            }
        }
        server.take_if(|_| sent == BYTES);
        let client = network.client(client);
        written += client.send_slice(&data[written..]).unwrap_or(0);
        read += client.recv_slice(&mut back[read..]).unwrap_or(0);
        (!client.may_recv()).then(|| client.close())
    });
    ended.filter(|()| read >= BYTES).ok_or("data is missing")?;
    (back[..read] == data).then_some(()).ok_or("data differs")
}

fn receive(socket: &Socket) -> Result<Received, SocketError> {
    socket.receive(&mut [IoSliceMut::new(&mut vec![0; BYTES])])
}

/// Waits until the stacks have no connection, and returns the seconds that this took.
fn drain(network: &mut Network) -> u64 {
    let start = network.now;
    network.until(|network| (network.connections() == 0).then_some(())).expect("all connections end");
    (network.now - start).as_secs()
}

fn survive_faults(seeds: Range<u64>) {
    for seed in seeds {
        let mut network = Network::new(seed, seed % 2 == 0);
        network.fault_percent = seed % 5;
        let pair = network.connect(1);
        assert_eq!(round_trip(&mut network, pair), Ok(()), "seed {seed}");
        drain(&mut network);
    }
}

fn survive_bad_headers(seeds: Range<u64>) {
    for seed in seeds {
        let mut network = Network::new(seed, false);
        network.rewrite = |frame, random| match random.below(40) {
            0 => frame.truncate(usize::try_from(random.below(60)).unwrap()),
            1..4 => {
                let end = frame.len().min(TCP + 32);
                flip_bit(&mut frame[TCP..end], random);
                repair_checksum(frame);
            }
            _ => {}
        };
        let client = network.dial(1);
        let outcome = network
            .until(|network| network.accept())
            .map(|server| round_trip(&mut network, (client, server)));
        network.rewrite = |_, _| {};
        network.clients.remove(client);
        drain(&mut network);
        assert!(network.connect(2).1.local_address() == SERVER.into(), "seed {seed}: {outcome:?}");
    }
}

#[test]
fn data_survives_loss_reordering_duplicates_and_damage() {
    survive_faults(0..15);
}

#[test]
fn a_lost_fin_is_repeated_after_duplicate_acknowledgements() {
    survive_faults(319..320);
}

#[test]
fn bad_headers_harm_only_their_connection() {
    survive_bad_headers(0..15);
}

#[test]
#[ignore = "many seeds; cargo xtask test --full runs it"]
fn nightly_more_seeds() {
    survive_faults(15..500);
    survive_bad_headers(15..500);
}

#[test]
fn the_check_finds_changed_and_missing_data() {
    let mut network = Network::new(0, false);
    let pairs = [1, 2].map(|port| network.connect(port));
    let [changed, missing] = pairs;
    network.rewrite = |frame, _| {
        frame.iter_mut().skip(1000).take(1).for_each(|byte| *byte = 0);
        repair_checksum(frame);
    };
    assert_eq!(round_trip(&mut network, changed), Err("data differs"));
    network.rewrite = |frame, _| frame.truncate(1000);
    assert_eq!(round_trip(&mut network, missing), Err("data is missing"));
}

#[test]
fn a_partial_checksum_counts_only_on_veth() {
    for is_veth in [false, true] {
        let mut network = Network::new(0, is_veth);
        network.rewrite = |frame, _| {
            let bytes = (frame.len() - TCP).try_into().unwrap();
            let sum = checksum::pseudo_header_v4(&CLIENT, SERVER.ip(), IpProtocol::Tcp, bytes);
            TcpPacket::new_unchecked(&mut frame[TCP..]).set_checksum(sum);
        };
        network.dial(1);
        assert_eq!(network.until(|network| network.accept()).is_some(), is_veth);
    }
}

#[test]
fn an_idle_peer_stays_and_a_dead_one_times_out() {
    let mut network = Network::new(0, false);
    let (_, server) = network.connect(1);
    assert_eq!(network.until(|_| server.has_peer_ended().then_some(())), None);
    assert!(network.frames <= 3 + 2 * 10, "{} frames in ten minutes", network.frames);
    network.fault_percent = 100;
    assert!((120..=180).contains(&drain(&mut network)));
    assert_eq!(receive(&server), Err(SocketError::TimedOut));
}

#[test]
fn a_reader_that_pauses_gets_all_data_and_then_the_end() {
    let mut network = Network::new(0, false);
    let ((client, server), mut left) = (network.connect(1), BYTES);
    network.until(|network| {
        left -= network.client(client).send_slice(&vec![1; left]).unwrap();
        None::<()>
    });
    network.client(client).close();
    let mut received = 0;
    let ended = network.until(|_| {
        loop {
            match receive(&server).unwrap() {
                Received::Bytes(count) => received += count,
                Received::Nothing => return None,
                Received::End => return Some(received),
            }
        }
    });
    assert_eq!(ended, Some(BYTES));
    assert!(server.has_peer_ended());
}

#[test]
fn a_peer_that_never_closes_is_reset() {
    let mut network = Network::new(0, false);
    network.connect(1);
    assert_eq!(drain(&mut network), 30);
}

#[test]
fn a_restarted_peer_connects_from_the_same_port() {
    let mut network = Network::new(0, false);
    let (client, old) = network.connect(1);
    network.clients.remove(client);
    let start = network.now;
    network.connect(1);
    assert_eq!((network.now - start).as_secs(), 0);
    assert_eq!(receive(&old), Err(SocketError::Reset));
}

#[test]
fn half_open_connections_are_bounded_and_keep_nobody_out() {
    let mut network = Network::new(0, false);
    network.rewrite = |frame, _| {
        let tcp = TcpPacket::new_unchecked(&frame[TCP..]);
        if !tcp.syn() && tcp.src_port() != 1 {
            frame.clear();
        }
    };
    let clients: Vec<_> = (2..400).map(|port| network.dial(port)).collect();
    network.until(|network| (network.connections() > 0).then_some(()));
    clients.into_iter().for_each(|client| drop(network.clients.remove(client)));
    assert_eq!(network.connections(), 2 * HALF_OPEN_MAX);
    let (client, _server) = network.connect(1);
    network.client(client).abort();
    assert!((9..=10).contains(&drain(&mut network)));
}

#[test]
fn connections_beyond_the_limit_are_refused() {
    let (mut network, mut servers) = (Network::new(0, false), Vec::new());
    for port in 1..2300 {
        let client = network.dial(port);
        let outcome = network.until(|network| match network.client(client).is_open() {
            true => network.accept().map(Some),
            false => Some(None),
        });
        servers.extend(outcome.expect("it is accepted or refused"));
        network.clients.remove(client);
    }
    assert_eq!([servers.len(), network.connections()], [2 * CONNECTIONS_MAX; 2]);
}
