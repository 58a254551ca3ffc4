//! Shared connections between two simulated nodes.

use std::cell::Cell;
use std::future::poll_fn;
use std::io::IoSliceMut;
use std::task::Poll;

use basalt_dma::Segment;
use basalt_reactor::sim::{NodeId, World, WorldOptions};
use basalt_reactor::{Reactor, ReactorOptions, Received, Sent};

use super::connection::WINDOW_BYTES;
use super::frame::{Header, Kind};
use super::*;
use crate::{Admission, ConnectionLimits, Wire};

const SECOND: Duration = Duration::from_secs(1);

struct Rig {
    world: World,
    nodes: [NodeId; 2],
    client: Handle,
    backlog: RefCell<Backlog>,
    accepted: RefCell<VecDeque<AnySocket>>,
    connections: Cell<usize>,
    is_foreign: Cell<bool>,
}

fn address() -> SocketAddr {
    "10.0.0.1:4420".parse().unwrap()
}

fn greeting() -> Greeting {
    Greeting { request: Vec::new(), answer: b"yes".to_vec() }
}

fn play(test: impl AsyncFnOnce(&Rig) + 'static) {
    let world = World::new(1, WorldOptions::default());
    let nodes = ["10.0.0.1", "10.0.0.2"].map(|address| world.add_node(address.parse().unwrap()));
    let mut reactors =
        nodes.map(|node| Reactor::new(Box::new(world.driver(node)), &ReactorOptions::default()));
    let [server, client] = reactors.each_ref().map(Reactor::handle);
    let (backlog, accepted, connections, is_foreign) = Default::default();
    let rig =
        Rc::new(Rig { world: world.clone(), nodes, client, backlog, accepted, connections, is_foreign });
    let (listener, served) = (server.listen(address()).unwrap(), Rc::clone(&rig));
    server.clone().add_poller(move || served.accept(&server, listener.accept().unwrap()));
    let (task, limit) =
        (rig.client.clone().spawn(async move { test(&rig).await }), world.now() + 60 * SECOND);
    while !task.is_done() {
        // The test runs both ends on the client's reactor, so the server's needs a turn after it.
        let turns = [0, 1, 0, 1].map(|index| reactors[index].turn());
        if turns.iter().all(|turn| turn.progress == Progress::Idle) {
            let due = turns.iter().filter_map(|turn| turn.next_timer).chain(world.next_event());
            world.advance_to(due.fold(limit, Ord::min).max(world.now()));
        }
        assert!(world.now() < limit, "the test does not end");
    }
}

impl Rig {
    fn accept(&self, server: &Handle, socket: Option<Socket>) -> Progress {
        self.accepted.borrow_mut().extend(std::iter::from_fn(|| self.backlog.borrow().accept()));
        let Some(socket) = socket else { return Progress::Idle };
        self.connections.update(|count| count + 1);
        if self.is_foreign.get() {
            socket.send(&[Segment::new(b"no!")]).unwrap();
        } else {
            let (permit, _) = Admission::of(server, 4096).admit(None, ConnectionLimits::DEFAULT).unwrap();
            self.backlog.borrow().adopt(server, socket, permit, &greeting());
        }
        Progress::Busy
    }

    async fn connect(&self, traffic: Traffic) -> AnySocket {
        connect_shared(&self.client, address(), traffic, &greeting()).await.unwrap()
    }

    async fn pair(&self, traffic: Traffic) -> [AnySocket; 2] {
        [self.connect(traffic).await, self.accepted.borrow_mut().pop_back().unwrap()]
    }
}

/// Sends all bytes. Like [`read`], it tries again only when it is woken.
async fn write(socket: &AnySocket, mut bytes: &[u8]) {
    socket.wake_on_ready(Some(poll_fn(|context| Poll::Ready(context.waker().clone())).await));
    poll_fn(|_| {
        while !bytes.is_empty() {
            let parts = [Segment::new(&bytes[..1]), Segment::new(&bytes[1..]), Segment::new(bytes)];
            let parts = if bytes.len().is_multiple_of(2) { &parts[..2] } else { &parts[2..] };
            let Sent::Bytes(count) = socket.send(parts).unwrap() else { return Poll::Pending };
            bytes = &bytes[count..];
        }
        Poll::Ready(())
    })
    .await;
}

/// Reads `count` bytes, or fewer if the stream ends.
async fn read(socket: &AnySocket, count: usize) -> Vec<u8> {
    socket.wake_on_ready(Some(poll_fn(|context| Poll::Ready(context.waker().clone())).await));
    let (mut bytes, mut filled) = (vec![0; count], 0);
    poll_fn(|_| {
        while filled < count {
            match socket.receive(&mut [IoSliceMut::new(&mut bytes[filled..count.min(filled + 5000)])]) {
                Ok(Received::Bytes(more)) => filled += more,
                Ok(Received::Nothing) => return Poll::Pending,
                Ok(Received::End) | Err(_) => break,
            }
        }
        Poll::Ready(())
    })
    .await;
    bytes[..filled].to_vec()
}

fn pattern(seed: u8, count: usize) -> Vec<u8> {
    (0..=250).map(|byte: u8| byte ^ seed).collect::<Vec<_>>().repeat(count / 251 + 1)[..count].to_vec()
}

#[test]
fn header_has_the_documented_bytes_and_notices_each_flipped_bit() {
    let header = Header { stream: 0x0403_0201, kind: Kind::Data, value: 0x07_0605 };
    assert_eq!(header.emit(), [1, 2, 3, 4, 3, 5, 6, 7, 211, 105, 83, 37]);
    assert_eq!(Header::parse(&header.emit()), Some(header));
    for bit in 0..96 {
        let mut bytes = header.emit();
        bytes[bit / 8] ^= 1 << (bit % 8);
        assert_eq!(Header::parse(&bytes), None);
    }
}

#[test]
fn streams_share_two_connections_and_keep_their_bytes_apart() {
    play(async |rig| {
        let mut readers = Vec::new();
        for seed in 0..40 {
            let mut ends = rig.pair(if seed < 4 { Traffic::Control } else { Traffic::Data }).await;
            if seed % 3 > 0 {
                ends[1].widen_window();
            }
            ends.rotate_left(usize::from(seed % 2));
            let ([from, to], count) = (ends, 1 + usize::from(seed).pow(4));
            let writer = rig.client.spawn(async move { (write(&from, &pattern(seed, count)).await, from) });
            let reader = async move { (read(&to, count).await == pattern(seed, count), writer.await, to) };
            readers.push(rig.client.spawn(reader));
        }
        for reader in readers {
            assert!(reader.await.0);
        }
        assert_eq!(rig.connections.get(), 2);
    });
}

#[test]
fn stalled_stream_takes_one_window_and_holds_up_no_other() {
    play(async |rig| {
        let ([stalled, unread], [from, to]) = (rig.pair(Traffic::Data).await, rig.pair(Traffic::Data).await);
        for window in [FIRST_WINDOW_BYTES, WINDOW_BYTES] {
            write(&stalled, &pattern(1, window)).await;
            assert_eq!(rig.client.timeout(SECOND, write(&stalled, b"!")).await, None);
            write(&from, b"passes").await;
            assert_eq!(read(&to, 6).await, b"passes");
            assert!(read(&unread, window).await == pattern(1, window));
            unread.widen_window();
        }
    });
}

#[test]
fn closed_stream_delivers_its_data_and_ends_alone() {
    play(async |rig| {
        let ([closed, peer], [from, to]) = (rig.pair(Traffic::Data).await, rig.pair(Traffic::Data).await);
        write(&peer, b"never read").await;
        write(&closed, b"last").await;
        drop(closed);
        assert_eq!(read(&peer, 100).await, b"last");
        assert_eq!(peer.send(&[Segment::new(b"late")]), Err(SocketError::Reset));
        assert!(peer.has_peer_ended() && !to.has_peer_ended());
        from.shutdown();
        assert_eq!(read(&to, 100).await, b"");
        write(&to, b"half open").await;
        assert_eq!(read(&from, 9).await, b"half open");
    });
}

#[test]
fn server_that_gives_another_answer_gets_no_stream() {
    play(async |rig| {
        rig.is_foreign.set(true);
        let refused = connect_shared(&rig.client, address(), Traffic::Data, &greeting()).await;
        assert_eq!((refused.err(), rig.connections.get()), (Some(SocketError::Unsupported), 1));
    });
}

#[test]
fn new_streams_leave_a_silent_connection_and_one_whose_listener_is_gone() {
    play(async |rig| {
        let [from, to] = rig.pair(Traffic::Data).await;
        rig.world.partition(rig.nodes[0], rig.nodes[1]);
        let (world, pause) = (rig.world.clone(), rig.client.sleep(SECOND / 2));
        rig.client.spawn(async move {
            pause.await;
            world.heal_all();
        });
        let _second = rig.connect(Traffic::Data).await;
        assert_eq!(rig.connections.get(), 2);
        rig.backlog.take();
        rig.connect(Traffic::Data).await;
        assert_eq!(rig.connections.get(), 3);
        write(&from, b"stays").await;
        assert_eq!(read(&to, 5).await, b"stays");
    });
}

#[test]
fn server_ends_a_connection_that_violates_the_protocol_or_opens_nothing() {
    play(async |rig| {
        let frame = |kind, value| Header { stream: 1, kind, value }.emit();
        let (open, flood) = (frame(Kind::Open, 1), frame(Kind::Data, FIRST_WINDOW_BYTES + 1));
        for (frames, seconds) in [(&[[7; 12]][..], 1), (&[open, open], 1), (&[open, flood], 1), (&[], 11)] {
            let socket = AnySocket::Dedicated(rig.client.connect(address()).unwrap());
            write(&socket, &frames.concat()).await;
            assert!(rig.client.timeout(seconds * SECOND, read(&socket, 100)).await.is_some());
        }
    });
}
