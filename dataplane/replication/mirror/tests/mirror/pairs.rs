//! Leases of pairs. Replicas 1 and 2 keep the pair alive, while it must not cover replica 3.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::future::pending;
use std::rc::Rc;
use std::sync::Arc;

use basalt_bdev::BlockDevice;
use basalt_reactor::Handle;
use basalt_replica_wire::{Call, CallError, Link, LocalFuture, PairCall, PairGrant, PairRoute, Reply};
use futures::FutureExt;
use futures::future::OptionFuture;

use crate::replica::Fault;
use crate::rig::{Rig, SECOND, run};

/// Granting side of a pair.
#[derive(Default)]
pub(crate) struct Grantor {
    run: Cell<u64>,
    /// Last ticket of each replica.
    tickets: RefCell<BTreeMap<usize, u64>>,
    ended: RefCell<Vec<u64>>,
    /// Replica whose `Join` is lost.
    unheard: Cell<Option<usize>>,
    /// Number of the calls so far, except those about checksums.
    calls: Cell<usize>,
    /// Clock of a slow node, whose answers to renewals take half a second.
    slow: RefCell<Option<Handle>>,
}

impl Grantor {
    pub(crate) fn wrap(self: &Rc<Self>, replica: usize, link: Rc<dyn Link>) -> Rc<dyn Link> {
        Rc::new(PairedLink { grantor: Rc::clone(self), replica, link })
    }
}

struct PairedLink {
    grantor: Rc<Grantor>,
    replica: usize,
    link: Rc<dyn Link>,
}

impl Link for PairedLink {
    fn call(&self, call: Call) -> LocalFuture<Result<Reply, CallError>> {
        let (grantor, run) = (&self.grantor, self.grantor.run.get());
        grantor.calls.update(|calls| calls + usize::from(!matches!(call, Call::Scrub(_))));
        match call {
            Call::Pair(PairCall::Join { .. }) if grantor.unheard.get() == Some(self.replica) => {
                Box::pin(pending())
            }
            Call::Pair(PairCall::Join { ticket, .. }) => {
                grantor.tickets.borrow_mut().insert(self.replica, ticket);
                let lease = self.link.call(Call::Lease);
                Box::pin(
                    async move { lease.await.map(|_| Reply::Pair(PairGrant { run, ended: Vec::new() })) },
                )
            }
            Call::Pair(PairCall::Renew { left, .. }) => {
                grantor.ended.borrow_mut().retain(|ticket| !left.contains(ticket));
                let grant = PairGrant { run, ended: grantor.ended.borrow().clone() };
                let delay = grantor.slow.borrow().as_ref().map(|handle| handle.sleep(SECOND / 2));
                Box::pin(OptionFuture::from(delay).map(|_| Ok(Reply::Pair(grant))))
            }
            other => self.link.call(other),
        }
    }

    fn device(&self) -> LocalFuture<Result<Arc<dyn BlockDevice>, CallError>> {
        self.link.device()
    }

    fn pair_route(&self) -> Option<PairRoute> {
        Some(PairRoute::Local)
    }

    fn close(&self) {
        self.link.close();
    }
}

async fn serve(rig: &Rc<Rig>, grantor: &Rc<Grantor>) {
    rig.grantor.replace(Some(Rc::clone(grantor)));
    rig.take_over().await;
}

/// Checks that the mirror's lease ends in time once replica 3 is silent, and `change` has taken it out.
fn assert_lease_ends(change: fn(&Grantor)) {
    run(async move |rig| {
        let grantor = Rc::<Grantor>::default();
        serve(&rig, &grantor).await;
        rig.sleep(5 * SECOND).await;
        assert_eq!(rig.read(0..1).await, Ok(vec![0]));
        rig.set_control(false);
        rig.replica(3).fault = Some(Fault::Silent);
        change(&grantor);
        rig.sleep(Call::LEASE).await;
        assert!(!rig.device.has_authority(rig.world.now()));
        assert_eq!(rig.handles[0].timeout(SECOND / 10, rig.read(0..1)).await, None);
    });
}

#[test]
fn a_pair_does_not_prolong_a_session_that_has_ended() {
    assert_lease_ends(|grantor| grantor.ended.borrow_mut().push(grantor.tickets.borrow()[&3]));
}

#[test]
fn a_pair_does_not_prolong_the_sessions_of_a_former_run() {
    assert_lease_ends(|grantor| grantor.run.set(1));
}

#[test]
fn a_pair_does_not_cover_a_session_before_it_has_joined() {
    run(async |rig| {
        let grantor = Rc::new(Grantor { unheard: Cell::new(Some(3)), ..Grantor::default() });
        serve(&rig, &grantor).await;
        rig.set_control(false);
        rig.sleep(Call::LEASE + SECOND / 10).await;
        assert_eq!(grantor.tickets.borrow().len(), 2);
        assert!(!rig.device.has_authority(rig.world.now()));
    });
}

#[test]
fn a_live_pair_does_not_hide_a_hung_disk() {
    run(async |rig| {
        serve(&rig, &Rc::default()).await;
        rig.sleep(5 * SECOND).await;
        rig.replica(3).fault = Some(Fault::HungDisk);
        rig.write(0..1, 1).await;
        assert_eq!(rig.members(), [1, 2]);
    });
}

#[test]
fn idle_calls_between_two_nodes_do_not_grow_with_their_volumes() {
    for volumes in [1, 20] {
        run(async move |first| {
            let grantor = Rc::<Grantor>::default();
            let new_rig = |_| Rc::new(Rig::new(first.world.clone(), first.handles.clone()));
            let rigs: Vec<_> = (0..volumes).map(new_rig).collect();
            for rig in &rigs {
                serve(rig, &grantor).await;
            }
            first.sleep(10 * SECOND).await;
            grantor.calls.set(0);
            first.sleep(10 * SECOND).await;
            assert_eq!(grantor.calls.get(), 20, "{volumes} volumes");
            assert!(rigs.iter().all(|rig| rig.device.has_authority(first.world.now())));
        });
    }
}

#[test]
fn a_slow_node_gets_no_renewal_for_each_volume() {
    run(async move |first| {
        let grantor = Rc::<Grantor>::default();
        let new_rig = |_| Rc::new(Rig::new(first.world.clone(), first.handles.clone()));
        let rigs: Vec<_> = (0..20).map(new_rig).collect();
        for rig in &rigs {
            serve(rig, &grantor).await;
        }
        first.sleep(10 * SECOND).await;
        grantor.slow.replace(Some(first.handles[0].clone()));
        grantor.calls.set(0);
        first.sleep(10 * SECOND).await;
        // Each of the 20 renewals is repeated once.
        assert!(grantor.calls.get() <= 40, "{} calls", grantor.calls.get());
        assert!(rigs.iter().all(|rig| rig.device.has_authority(first.world.now())));
    });
}

#[cfg(basalt_planted)]
#[test]
fn every_planted_bug_is_found() {
    let bugs: [(&str, fn()); 3] = [
        ("mirror-pair-covers-before-join", a_pair_does_not_cover_a_session_before_it_has_joined),
        ("mirror-pair-ignores-run", a_pair_does_not_prolong_the_sessions_of_a_former_run),
        ("mirror-pair-keeps-ended", a_pair_does_not_prolong_a_session_that_has_ended),
    ];
    for (bug, test) in bugs {
        basalt_clock::fault::plant(Some(bug));
        let outcome = std::panic::catch_unwind(test);
        basalt_clock::fault::plant(None);
        assert!(outcome.is_err(), "not found: {bug}");
    }
}
