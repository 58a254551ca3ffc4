//! Promises of sockets that a ring could break, on every engine that the kernel has.

use std::time::Duration;

use basalt_dma::Segment;
use basalt_reactor::real::{RealDriver, SocketEngine};
use basalt_reactor::{Progress, Reactor, ReactorOptions, Received, Sent, Socket};

use crate::real::pair;
use crate::support::turn_until;

fn reactors() -> impl Iterator<Item = Reactor> {
    let is_due = |engine: &SocketEngine| *engine != SocketEngine::IoUringNapi || engine.probe().is_ok();
    SocketEngine::ALL.into_iter().filter(is_due).map(|socket_engine| {
        eprintln!("on {socket_engine}");
        let options = ReactorOptions { socket_engine, ..ReactorOptions::default() };
        Reactor::new(Box::new(RealDriver::for_options(&options).unwrap()), &options)
    })
}

fn send(reactor: &mut Reactor, socket: &Socket, mut bytes: &[u8]) {
    turn_until(reactor, || {
        if let Sent::Bytes(count) = socket.send(&[Segment::new(bytes)]).unwrap() {
            bytes = &bytes[count..];
        }
        bytes.is_empty()
    });
}

fn receive_to_end(reactor: &mut Reactor, socket: &Socket) -> Vec<u8> {
    let (mut all, mut part) = (Vec::new(), [0; 5000]);
    turn_until(reactor, || {
        let received = socket.receive(&mut part).unwrap();
        if let Received::Bytes(count) = received {
            all.extend_from_slice(&part[..count]);
        }
        received == Received::End
    });
    all
}

#[test]
fn all_that_was_taken_arrives_in_order_after_a_close_or_a_shutdown() {
    for mut reactor in reactors() {
        for (closes, longest) in [(true, 9000), (false, 9000), (true, 70_000)] {
            let (client, server) = pair(&mut reactor);
            assert_eq!(server.receive(&mut [0]), Ok(Received::Nothing));
            let (mut taken, mut refusals) = (Vec::new(), 0);
            for number in (0..=u8::MAX).cycle() {
                let message = vec![number; 1 + usize::from(number) * 7919 % longest];
                match client.send(&[Segment::new(&message)]).unwrap() {
                    Sent::Bytes(count) => taken.extend_from_slice(&message[..count]),
                    Sent::Nothing if refusals > 20_000 && !taken.is_empty() => break,
                    Sent::Nothing => refusals += 1,
                }
                assert!(taken.len() < 128 << 20, "a receiver that reads nothing holds nobody back");
                reactor.turn();
            }
            let _open = Some(client).filter(|_| !closes).inspect(Socket::shutdown);
            assert!(receive_to_end(&mut reactor, &server) == taken);
        }
    }
}

#[test]
fn connections_that_nobody_reads_starve_no_other() {
    for mut reactor in reactors() {
        // Together they need more receive buffers than a ring has.
        let pairs: Vec<_> = (0..=u8::MAX).map(|number| (number, pair(&mut reactor))).collect();
        for (number, (client, server)) in &pairs {
            assert_eq!(server.receive(&mut [0]), Ok(Received::Nothing));
            send(&mut reactor, client, &[*number; 40_000]);
            client.shutdown();
            reactor.turn();
        }
        for (number, (_, server)) in pairs.iter().rev() {
            assert!(receive_to_end(&mut reactor, server) == [*number; 40_000]);
        }
    }
}

#[test]
fn timers_other_threads_and_data_end_a_sleep() {
    for mut reactor in reactors() {
        let ((client, server), handle) = (pair(&mut reactor), reactor.handle());
        // The client can send once it has heard of the connection, which a kernel thread may report late.
        send(&mut reactor, &server, b"x");
        turn_until(&mut reactor, || client.receive(&mut [0]) == Ok(Received::Bytes(1)));
        let (pause, remote) = (handle.sleep(Duration::from_millis(5)), reactor.remote());
        handle.spawn(async move {
            pause.await;
            assert_eq!(client.send(&[Segment::new(b"x")]), Ok(Sent::Bytes(1)));
        });
        handle.add_poller(move || {
            if server.receive(&mut [0; 8]) == Ok(Received::Bytes(1)) {
                let remote = remote.clone();
                std::thread::spawn(move || remote.stop());
            }
            Progress::Idle
        });
        reactor.run();
    }
}

#[test]
fn names_are_taken_as_people_write_them() {
    assert_eq!(" IO_uring".parse::<SocketEngine>().unwrap(), SocketEngine::IoUring);
    assert!("uring".parse::<SocketEngine>().unwrap_err().to_string().contains("use epoll, io-uring"));
}
