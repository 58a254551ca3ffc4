//! Leases of pairs. Member 1 is fenced or left, while member 2 keeps the pair alive.

use std::sync::Arc;

use basalt_bdev::{BlockDevice, BlockSize, Condition};
use basalt_ids::ReplicaId;
use basalt_reactor::Handle;
use basalt_replica::Member;
use basalt_replica_wire::{Call, CallError, PairCall, PairGrant, Reply, Responder};

use crate::support::{MIB, ram, run, thin, volume_id};
use crate::{DONE, ISSUED, Node, session};

const PAIR: u64 = 77;

async fn ask(member: &Member, call: PairCall) -> Result<PairGrant, CallError> {
    match member.call(session(2, 1), Call::Pair(call)).await? {
        Reply::Pair(grant) => Ok(grant),
        other => panic!("{other:?}"),
    }
}

async fn join(member: &Member, ticket: u64) -> Result<u64, CallError> {
    Ok(ask(member, PairCall::Join { pair: PAIR, ticket }).await?.run)
}

async fn renew(member: &Member, left: &[u64]) -> Result<Vec<u64>, CallError> {
    Ok(ask(member, PairCall::Renew { pair: PAIR, left: left.to_vec() }).await?.ended)
}

/// Returns two members with the tickets 1 and 2, whose own leases have run out.
async fn paired(handle: &Handle) -> (Node, Member) {
    let node = Node::create(handle, ram(12 * MIB)).await;
    node.pool.create_volume(thin(2, MIB)).await.unwrap();
    let pool = node.pool.client();
    let other = Member::open(handle, &pool, volume_id(2), ReplicaId(2), BlockSize::B512).await.unwrap();
    other.note_issued(session(ISSUED, 0).epoch);
    for (member, ticket) in [(&node.member, 1), (&other, 2)] {
        assert_eq!(join(member, ticket).await, Err(CallError::NoSession), "only an open session joins");
        member.call(session(2, 1), Call::RaiseEpoch).await.unwrap();
        join(member, ticket).await.unwrap();
    }
    handle.sleep(2 * Call::LEASE).await;
    (node, other)
}

#[test]
fn a_fence_waits_out_the_last_renewal_and_later_ones_list_the_session() {
    run(3, |handle| async move {
        let (node, other) = paired(&handle).await;
        let given = handle.now();
        assert_eq!(renew(&other, &[]).await, Ok(vec![]));
        let raised = node.member.call(session(3, 1), Call::RaiseEpoch);
        for _ in 0..2 {
            handle.sleep(Call::LEASE / 3).await;
            assert_eq!(renew(&other, &[]).await, Ok(vec![1]));
        }
        raised.await.unwrap();
        assert!((Call::LEASE..Call::LEASE * 4 / 3).contains(&(handle.now() - given)));
        assert_eq!(renew(&other, &[1]).await, Ok(vec![]));
    });
}

#[test]
fn a_release_ends_the_lease_of_a_pair_for_its_session_at_once() {
    run(3, |handle| async move {
        let (node, other) = paired(&handle).await;
        let given = handle.now();
        assert_eq!(renew(&other, &[]).await, Ok(vec![]));
        assert_eq!(node.member.call(session(2, 1), Call::Release).await, DONE);
        assert_eq!(renew(&other, &[]).await, Ok(vec![1]));
        node.raise(session(3, 1)).await;
        assert!(handle.now() - given < Call::LEASE / 10);
    });
}

#[test]
fn a_mirror_that_has_left_is_silent_in_a_live_pair() {
    run(3, |handle| async move {
        let (node, other) = paired(&handle).await;
        let (epoch, given) = (session(2, 1).epoch, handle.now());
        assert_eq!(renew(&other, &[]).await, Ok(vec![]));
        let heard = node.member.heard(epoch);
        assert!(heard >= Some(given));
        handle.sleep(Call::LEASE).await;
        assert_eq!(renew(&other, &[1, 3]).await, Ok(vec![]));
        assert!(node.member.heard(epoch) == heard && other.heard(epoch) > heard);
        assert_eq!(join(&node.member, 3).await, Err(CallError::NotReady), "the ticket has left");
    });
}

#[test]
fn a_pair_that_was_forgotten_is_refused_and_then_has_another_run() {
    run(3, |handle| async move {
        let (node, other) = paired(&handle).await;
        let former = join(&other, 3).await.unwrap();
        node.member.close();
        assert_eq!(other.call(session(2, 1), Call::Release).await, DONE);
        assert_eq!(renew(&other, &[]).await, Err(CallError::NoSession));
        assert_ne!(join(&other, 4).await.unwrap(), former);
    });
}

#[test]
fn the_next_renewal_lists_all_sessions_on_a_pool_that_has_lost_writes() {
    run(3, |handle| async move {
        let disk: Arc<dyn BlockDevice> = ram(64 * MIB);
        let node = Node::create(&handle, Arc::clone(&disk)).await;
        let (pool, mut members) = (node.pool.client(), Vec::new());
        for (number, ticket) in (2..22).zip(1..) {
            node.pool.create_volume(thin(number, MIB)).await.unwrap();
            let opened = Member::open(&handle, &pool, volume_id(number), ReplicaId(2), BlockSize::B512).await;
            let member = opened.unwrap();
            member.note_issued(session(ISSUED, 0).epoch);
            member.call(session(2, 1), Call::RaiseEpoch).await.unwrap();
            join(&member, ticket).await.unwrap();
            members.push(member);
        }
        assert_eq!(renew(&members[0], &[]).await, Ok(vec![]));
        disk.info().set_condition(Condition::WritesLost("a flush failed".into()));
        assert_eq!(renew(&members[0], &[]).await, Ok(Vec::from_iter(1..=20)));
    });
}

#[test]
fn nothing_is_granted_once_the_ended_sessions_do_not_fit() {
    run(3, |handle| async move {
        let (node, other) = paired(&handle).await;
        for ticket in (3..).take(PairCall::TICKETS_MAX + 1) {
            join(&node.member, ticket).await.unwrap();
        }
        assert_eq!(renew(&other, &[1]).await, Err(CallError::NoSession));
    });
}

#[cfg(basalt_planted)]
#[test]
fn every_planted_bug_is_found() {
    crate::support::assert_found(&[
        ("member-pair-hides-failed-pool", the_next_renewal_lists_all_sessions_on_a_pool_that_has_lost_writes),
        ("member-pair-hides-silent-mirror", a_mirror_that_has_left_is_silent_in_a_live_pair),
        ("member-pair-omits-ended", a_fence_waits_out_the_last_renewal_and_later_ones_list_the_session),
    ]);
}
