use std::cell::RefCell;
use std::iter;
use std::net::IpAddr;
use std::ops::Range;
use std::rc::Rc;
use std::thread;
use std::time::{Duration, Instant};

use basalt_dma::{Buffer, Payload};
use basalt_reactor::sim::{World, WorldOptions};
use basalt_reactor::{Progress, Reactor, ReactorOptions};

use super::*;
use crate::provider::DEFAULT_QUEUE_DEPTH;
use crate::{BlockCount, Completion, Lba, Request};

const DEPTH: u64 = LINK_DEPTH as u64;

fn reactor() -> Reactor {
    let world = World::new(1, WorldOptions::default());
    let node = world.add_node(IpAddr::from([10, 0, 0, 1]));
    Reactor::new(Box::new(world.driver(node)), &ReactorOptions::default())
}

fn settle(reactor: &mut Reactor) {
    assert!((0..100).any(|_| reactor.turn().progress == Progress::Idle), "the reactor spins");
}

/// Channel whose messages are the tags of its requests.
struct Client {
    inbox: Inbox,
    sender: Sender<u64>,
}

impl Client {
    fn new(reactor: &Reactor, relay: &Arc<Relay<u64>>, lane: u8) -> Self {
        Self { inbox: Inbox::default(), sender: Sender::connect(&reactor.handle(), relay, lane) }
    }

    fn send(&mut self, request: Request) {
        let tag = request.tag;
        self.sender.send(self.inbox.admit(request).unwrap(), tag);
    }

    fn flush(&mut self, tags: Range<u64>) {
        tags.for_each(|tag| self.send(Request::flush(tag)));
    }

    fn completions(&mut self) -> Vec<Completion> {
        let mut completions = Vec::new();
        self.inbox.poll(&mut completions);
        completions
    }
}

fn write(tag: u64, payload: impl Into<Payload>) -> Request {
    Request::write(tag, Lba(0), BlockCount(1), payload)
}

/// Completes the jobs that have arrived, and returns their messages.
fn complete_all(receiver: &mut Receiver<u64>) -> Vec<u64> {
    let complete = |job: Job<u64>| {
        let message = job.message;
        job.complete(Ok(()));
        message
    };
    iter::from_fn(|| receiver.try_receive()).map(complete).collect()
}

#[test]
fn the_owner_uses_the_memory_of_the_request() {
    let (mut reactor, (relay, mut receiver)) = (reactor(), Relay::new());
    let mut client = Client::new(&reactor, &relay, 0);
    let buffers = [b"one", b"two", b"old"].map(|bytes| Buffer::copy_of(bytes));
    let addresses = buffers.each_ref().map(Buffer::as_ptr);
    let [owned, shared, target] = buffers;
    client.send(write(0, owned));
    client.send(write(1, shared.into_lent()));
    client.send(Request::read(2, Lba(0), BlockCount(1), target));
    let mut jobs = [(); 3].map(|()| receiver.try_receive().unwrap());
    assert_eq!(jobs.each_ref().map(|job| job.data().as_ptr()), addresses);
    jobs[2].data_mut().copy_from_slice(b"new");
    let results = [Err(IoError::Medium), Ok(()), Ok(())];
    iter::zip(jobs, results).for_each(|(job, result)| job.complete(result));
    settle(&mut reactor);
    let done = client.completions();
    assert!(done.iter().map(|done| done.result).eq(results));
    assert!(done.iter().map(|done| done.payload.to_vec()).eq([b"one", b"two", b"new"]));
}

#[test]
fn a_full_channel_rejects_until_it_is_polled() {
    let (mut reactor, (relay, mut receiver)) = (reactor(), Relay::new());
    let mut client = Client::new(&reactor, &relay, 0);
    client.flush(0..DEFAULT_QUEUE_DEPTH as u64);
    receiver.try_receive().unwrap().complete(Ok(()));
    settle(&mut reactor);
    assert!(client.inbox.admit(Request::flush(0)).is_err());
    assert_eq!(client.completions().len(), 1);
    client.flush(0..1);
    assert!(client.inbox.admit(Request::flush(0)).is_err());
}

#[test]
fn calls_beyond_a_full_link_wait_in_order_and_hold_up_no_other_lane() {
    let (mut reactor, (relay, mut receiver)) = (reactor(), Relay::new());
    let [mut first, mut second, mut dropped, mut other] =
        [0, 0, 0, 1].map(|lane| Client::new(&reactor, &relay, lane));
    first.flush(0..DEPTH);
    second.flush(2000..2002);
    dropped.flush(3000..3002);
    other.flush(4000..4001);
    drop(dropped);
    settle(&mut reactor);
    assert!(complete_all(&mut receiver).into_iter().eq(iter::once(4000).chain(0..DEPTH)));
    second.flush(2002..2003);
    // The first channel is never polled, and still frees its slots.
    settle(&mut reactor);
    assert_eq!(complete_all(&mut receiver), [2000, 2001, 2002]);
}

#[test]
fn requests_come_back_unserved_when_the_owner_is_gone() {
    let (mut reactor, (relay, mut receiver)) = (reactor(), Relay::new());
    let [mut first, mut waiting] = [0, 0].map(|lane| Client::new(&reactor, &relay, lane));
    first.flush(0..DEPTH);
    waiting.send(write(0, Buffer::copy_of(b"data")));
    settle(&mut reactor);
    let [kept, dropped] = [(); 2].map(|()| receiver.try_receive().unwrap());
    drop((dropped, receiver));
    settle(&mut reactor);
    assert!(first.inbox.take_unserved().iter().map(|request| request.tag).eq(1..DEPTH));
    assert_eq!(waiting.inbox.take_unserved()[0].payload.to_vec(), b"data");
    for client in [&mut waiting, &mut Client::new(&reactor, &relay, 1)] {
        client.flush(0..1);
        settle(&mut reactor);
        assert_eq!(client.inbox.take_unserved().len(), 1);
    }
    kept.complete(Ok(()));
    settle(&mut reactor);
    assert_eq!((first.completions().len(), first.inbox.is_idle()), (1, true));
}

#[test]
fn a_dropped_channel_keeps_its_memory_and_the_relay_until_its_jobs_end() {
    let (mut reactor, (relay, mut receiver)) = (reactor(), Relay::new());
    let view = Buffer::copy_of(b"data").into_lent();
    Client::new(&reactor, &relay, 0).send(write(7, view.clone()));
    drop(relay);
    settle(&mut reactor);
    let view = view.try_into_buffer().unwrap_err();
    assert_eq!(complete_all(&mut receiver), [7]);
    let mut end = reactor.handle().spawn(async move { receiver.receive().await.is_none() });
    settle(&mut reactor);
    assert_eq!(end.take_output(), Some(true));
    assert!(view.try_into_buffer().is_ok());
}

#[test]
fn a_job_outlives_the_reactor_that_sent_it() {
    let (reactor, (relay, mut receiver)) = (reactor(), Relay::new());
    let (mut client, view) = (Client::new(&reactor, &relay, 0), Buffer::copy_of(b"data").into_lent());
    client.send(write(0, view.clone()));
    client.flush(1..2);
    let job = receiver.try_receive().unwrap();
    drop((client, reactor));
    assert!(view.try_into_buffer().is_err());
    assert_eq!(job.data(), b"data");
    job.complete(Ok(()));
    assert!(receiver.try_receive().is_none() && relay.0.links().is_empty());
}

#[test]
fn workers_start_jobs_in_order_are_reused_and_end_with_the_relay() {
    let (mut reactor, (relay, receiver)) = (reactor(), Relay::new());
    let (mut client, started) = (Client::new(&reactor, &relay, 0), Rc::new(RefCell::new(Vec::new())));
    let (handle, log) = (reactor.handle(), Rc::clone(&started));
    drop(reactor.handle().spawn(receiver.serve(reactor.handle(), async move |job: Job<u64>| {
        log.borrow_mut().push(job.message);
        handle.yield_now().await;
        job.complete(Ok(()));
    })));
    for round in 0..10 {
        client.flush(round * 8..round * 8 + 8);
        settle(&mut reactor);
        assert_eq!(client.completions().len(), 8);
        assert_eq!(Rc::strong_count(&started), 2 + 8, "eight workers have a clone each");
    }
    assert!(started.take().into_iter().eq(0..80));
    relay.close();
    settle(&mut reactor);
    assert_eq!(Rc::strong_count(&started), 1);
}

#[test]
fn threads_get_every_request_back_also_if_the_owner_ends_among_them() {
    const SERVED: usize = 5000;
    let (relay, mut receiver) = Relay::<u64>::new();
    let deadline = Instant::now() + Duration::from_secs(120);
    let turn = |reactor: &mut Reactor| {
        assert!(Instant::now() < deadline, "a wake or a request is lost");
        if reactor.turn().progress == Progress::Idle {
            thread::yield_now();
        }
    };
    let read_until_closed = || {
        let mut reactor = reactor();
        let (mut client, mut tags, mut served) = (Client::new(&reactor, &relay, 0), 0.., 0);
        while !relay.is_closed() {
            for tag in tags.by_ref().take(64) {
                client.send(Request::read(tag, Lba(0), BlockCount(1), Buffer::zeroed(8)));
            }
            while !client.inbox.is_idle() {
                turn(&mut reactor);
                assert!(client.inbox.take_unserved().is_empty() || relay.is_closed());
                for done in client.completions() {
                    assert_eq!(done.payload.to_vec(), done.tag.to_le_bytes());
                    served += 1;
                }
            }
        }
        served
    };
    thread::scope(|scope| {
        let (clients, mut owner) = ([(); 3].map(|()| scope.spawn(read_until_closed)), reactor());
        let task = owner.handle().spawn(async move {
            for _ in 0..SERVED {
                let mut job = receiver.receive().await.unwrap();
                let bytes = job.message.to_le_bytes();
                job.data_mut().copy_from_slice(&bytes);
                job.complete(Ok(()));
            }
        });
        while !task.is_done() {
            turn(&mut owner);
        }
        assert_eq!(clients.map(|client| client.join().unwrap()).iter().sum::<usize>(), SERVED);
    });
}
