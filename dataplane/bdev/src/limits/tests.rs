//! Throttles in simulated time.

use std::sync::Arc;
use std::time::Duration;

use basalt_reactor::sim::{World, WorldOptions};
use basalt_reactor::{Reactor, ReactorOptions};

use super::{Cost, Limiter, Rates, Throttle};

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
    assert_eq!(rig.saturate([Cost::read(1 << 20), Cost::read(4096)]), [51, 49]);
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
