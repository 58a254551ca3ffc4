//! Throttles in simulated time.

use std::sync::Arc;
use std::time::Duration;

use basalt_reactor::sim::{World, WorldOptions};
use basalt_reactor::{Reactor, ReactorOptions};

use super::{Cost, Limiter, Rates, Throttle, WindowedThrottle, WriteHolds};

struct Rig {
    world: World,
    reactor: Reactor,
    limiter: Arc<Limiter>,
}

impl Rig {
    fn new(rates: Rates) -> Self {
        let world = World::new(1, WorldOptions::default());
        let driver = world.driver(world.add_node([10, 0, 0, 1].into()));
        let reactor = Reactor::new(Box::new(driver), &ReactorOptions::default());
        let rig = Self { world, reactor, limiter: Arc::default() };
        rig.set(rates);
        rig
    }

    fn set(&self, rates: Rates) {
        self.limiter.set(self.reactor.handle().now(), rates);
    }

    fn throttle(&self) -> Throttle {
        Throttle::new(&self.reactor.handle(), &self.limiter)
    }

    fn pass(&mut self, time: Duration) {
        self.world.advance_to(self.world.now() + time);
        self.reactor.turn();
    }

    /// Keeps one queue per cost busy for 5 s, and counts their requests. Only the throttles' timers move
    /// time.
    fn saturate(&mut self, costs: [Cost; 2]) -> [u64; 2] {
        let end = self.reactor.handle().now() + Duration::from_secs(5);
        let mut queues = costs.map(|cost| (self.throttle(), cost, 0));
        queues.iter_mut().for_each(|(throttle, cost, _)| throttle.wait(0, *cost));
        while self.reactor.handle().now() < end {
            for (throttle, cost, count) in &mut queues {
                while throttle.release().is_some() {
                    *count += 1;
                    throttle.wait(0, *cost);
                }
            }
            let next = self.reactor.turn().next_timer.unwrap();
            self.pass(next.since(self.reactor.handle().now()));
        }
        queues.map(|(.., count)| count)
    }
}

fn iops(iops: [u64; 3]) -> Rates {
    Rates { iops, ..Rates::default() }
}

/// Number of requests that are admitted at once, up to 1000.
fn admitted(throttle: &mut Throttle, cost: Cost) -> usize {
    (0..1000).take_while(|_| throttle.admit(cost)).count()
}

#[test]
fn queues_share_a_limit_evenly_and_within_two_percent() {
    for rate in [100, 12_345] {
        let [reads, writes] = Rig::new(iops([rate, 0, 0])).saturate([Cost::read(512), Cost::write(512)]);
        assert!((reads + writes).abs_diff(5 * rate) <= rate / 10, "{reads} + {writes}");
        assert!(reads.abs_diff(writes) <= rate / 10, "{reads} and {writes}");
    }
}

#[test]
fn reads_get_the_part_of_the_total_that_limited_writes_leave() {
    let [writes, reads] = Rig::new(iops([1000, 0, 200])).saturate([Cost::write(512), Cost::read(512)]);
    assert!(writes.abs_diff(1000) <= 20 && reads.abs_diff(4000) <= 80, "{writes} and {reads}");
}

#[test]
fn a_request_larger_than_the_bucket_takes_turns_with_small_ones() {
    let mut rig = Rig::new(Rates { bandwidth: [10 << 20, 0, 0], ..Rates::default() });
    let [large, small] = rig.saturate([Cost::read(1 << 20), Cost::read(4096)]);
    assert!(large >= 25 && small >= 15 * 256, "{large} and {small}");
    assert!((50..=51).contains(&(large + small / 256)), "{large} and {small}");
}

#[test]
fn an_idle_volume_saves_up_its_burst_and_a_change_adds_none() {
    let mut rig = Rig::new(Rates { burst_seconds: 2, ..iops([100, 0, 0]) });
    rig.pass(Duration::from_secs(60));
    let throttle = &mut rig.throttle();
    assert_eq!(admitted(throttle, Cost::read(512)), 206);
    rig.set(Rates { burst_seconds: 3, ..iops([200, 0, 0]) });
    assert_eq!(admitted(throttle, Cost::read(512)), 1);
}

#[test]
fn waiting_writes_keep_their_order_block_no_read_and_leave_with_the_limit() {
    let mut rig = Rig::new(Rates::default());
    let throttle = &mut rig.throttle();
    assert_eq!(admitted(throttle, Cost::write(1 << 20)), 1000);
    assert_eq!(rig.reactor.turn().next_timer, None);

    rig.set(iops([0, 0, 100]));
    assert_eq!(admitted(throttle, Cost::write(1 << 20)), 1, "it counts as eight requests");
    (0..3).for_each(|slot| throttle.wait(slot, Cost::write(512)));
    assert_eq!((admitted(throttle, Cost::read(512)), throttle.release()), (1000, None));
    assert_eq!(throttle.remove(&|slot| slot == 1), Some(1));

    rig.pass(Duration::from_millis(1));
    rig.set(Rates::default());
    assert!(!throttle.admit(Cost::write(512)));
    assert_eq!([(); 3].map(|()| throttle.release()), [Some(0), Some(2), None]);
    let counts = rig.limiter.counts();
    assert_eq!((counts.throttled, counts.waited[1]), ([0, 3], Duration::from_millis(2)));
}

#[test]
fn a_write_passes_no_overlapping_write_of_another_controller() {
    for is_dropped in [false, true] {
        let mut rig = Rig::new(Rates::default());
        let [mut old, mut sibling, mut new] =
            [1, 1, 2].map(|key| Throttle::of_controller(&rig.reactor.handle(), &rig.limiter, key));
        let write = |first| Cost::write(4096).at(first, 8);
        old.wait(0, write(8));
        assert!(sibling.admit(write(8)) && new.admit(Cost::read(4096).at(8, 8)));
        assert_eq!([0, 1, 15, 16].map(|first| new.admit(write(first))), [true, false, false, true]);
        new.wait(1, write(15));
        assert_eq!(new.release(), None);
        if is_dropped {
            drop(old);
        } else {
            assert_eq!(old.release(), Some(0));
        }
        rig.pass(Duration::from_millis(1));
        assert_eq!(new.release(), Some(1));
    }
}

#[test]
fn a_backlog_of_small_requests_gets_turns_as_large_as_those_of_other_queues() {
    let mut rig = Rig::new(Rates { bandwidth: [10_000_000, 0, 0], ..Rates::default() });
    let (mut writers, mut reader) = ([(); 32].map(|()| rig.throttle()), rig.throttle());
    (0..128).for_each(|slot| reader.wait(slot, Cost::read(4096)));
    for _ in 0..200 {
        for writer in &mut writers {
            admitted(writer, Cost::write(128 << 10));
        }
        while reader.release().is_some() {}
        rig.pass(Duration::from_millis(10));
    }
    assert!(!reader.has_waiting());
}

#[test]
fn queues_draw_ahead_but_all_together_at_most_100_ms() {
    let mut rig = Rig::new(iops([1000, 0, 0]));
    // The second round needs the shares of the first one's queues.
    for _ in 0..2 {
        let mut queues = [(); 64].map(|()| rig.throttle());
        for queue in &mut queues {
            rig.pass(Duration::from_secs(1));
            assert!(queue.admit(Cost::read(512)));
        }
        admitted(&mut rig.throttle(), Cost::read(512));
        let credit = queues.each_mut().map(|queue| admitted(queue, Cost::read(512)));
        assert!(credit[0] == 15 && credit.iter().sum::<usize>() <= 100, "{credit:?}");
    }
}

#[test]
fn a_window_caps_a_burst_in_flight_in_the_limited_direction_only() {
    let rig = Rig::new(Rates { bandwidth: [0, 0, 10 << 20], burst_seconds: 60, ..Rates::default() });
    let mut throttle = WindowedThrottle::new(&rig.reactor.handle(), &rig.limiter);
    let costs = [Cost::write(128 << 10), Cost::read(128 << 10)];
    let started = costs.map(|cost| (0..128).filter(|slot| throttle.admit_or_wait(*slot, cost)).count());
    assert_eq!(started, [8, 128]);
    throttle.complete(costs[0]);
    assert_eq!([throttle.release(), throttle.release()], [Some(8), None]);
    rig.set(Rates::default());
    assert_eq!(std::iter::from_fn(|| throttle.release()).count(), 119);
}

#[test]
fn a_hold_stops_writes_whatever_their_credit_until_it_ends_or_expires() {
    for (rates, expires) in [(Rates::default(), false), (iops([100_000, 0, 0]), true)] {
        let (mut rig, mut holds) = (Rig::new(rates), WriteHolds::default());
        let (mut throttle, now) = (rig.throttle(), rig.reactor.handle().now());
        assert!(throttle.admit(Cost::write(512)));
        let begun = [("a", 1), ("a", 2), ("b", 3)]
            .map(|(token, nonce)| holds.begin(now, token, nonce, vec![Arc::clone(&rig.limiter)]));
        assert_eq!(begun, [Some(1), Some(1), None]);
        assert!(throttle.admit(Cost::read(512)));
        throttle.charge(Cost::write(512));
        assert!(!throttle.admit(Cost::write(0)) && !rig.throttle().admit(Cost::write(512)));
        throttle.wait(7, Cost::write(0));
        rig.pass(WriteHolds::DURATION_MAX - Duration::from_secs(1));
        assert_eq!(throttle.release(), None);
        rig.pass(Duration::from_secs(expires.into()));
        assert_eq!(holds.end(rig.reactor.handle().now(), "a"), (!expires).then_some(1));
        rig.pass(Duration::from_millis(3));
        assert_eq!(throttle.release(), Some(7));
    }
}
