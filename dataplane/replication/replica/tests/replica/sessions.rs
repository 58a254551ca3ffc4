//! Fence and lease.

use std::sync::Arc;
use std::time::Duration;

use basalt_bdev::IoError;
use basalt_device_mem::{DelayDevice, Delays};
use basalt_ids::{Epoch, Generation};
use basalt_replica_wire::{Call, CallError, Responder, Session};

use crate::support::{Bytes, MIB, ram, run, volume_id};
use crate::{DONE, ISSUED, Node, record, session};

const MOMENT: Duration = Duration::from_millis(10);

#[test]
fn earlier_sessions_and_other_mirrors_are_refused_also_after_a_restart() {
    run(1, |handle| async move {
        let (disk, present) = (ram(12 * MIB), session(5, 3));
        let mut node = Node::create(&handle, disk.clone()).await;
        assert_eq!(node.raise(present).await, node.raise(present).await);
        let superseded = Err(CallError::Superseded(present.epoch));
        for _ in 0..2 {
            for call in [Call::RaiseEpoch, Call::Lease, Call::Store(record(1))] {
                assert_eq!(node.member.call(session(4, 9), call.clone()).await, superseded);
                assert_eq!(
                    node.member.call(Session { mirror: 1, ..session(5, 9) }, call.clone()).await,
                    superseded
                );
                assert_eq!(node.member.call(session(5, 2), call).await, Err(CallError::NoSession));
            }
            node = Node::import(&handle, disk.clone()).await;
        }
        assert_eq!(node.member.call(present, Call::RaiseEpoch).await, Err(CallError::NoSession));
        node.raise(session(5, 4)).await;
        let bytes = node.bytes(session(5, 4));
        node.member.close();
        assert_eq!(bytes.write(0, &[1; 512]).await, Err(IoError::Fenced));
        assert_eq!(node.member.call(session(6, 1), Call::RaiseEpoch).await, Err(CallError::NotReady));
    });
}

#[test]
fn an_epoch_that_was_not_issued_changes_nothing() {
    run(1, |handle| async move {
        let (disk, present, next) = (ram(12 * MIB), session(ISSUED, 1), session(ISSUED + 1, 1));
        let node = Node::create(&handle, disk.clone()).await;
        node.raise(present).await;
        let last = Session { epoch: Epoch { incarnation: 2, counter: 0 }, ..next };
        for early in [next, last] {
            assert_eq!(node.member.call(early, Call::RaiseEpoch).await, Err(CallError::NotReady));
            assert!(node.member.call(early, Call::Store(record(1))).await.is_err());
        }
        assert_eq!(node.bytes(present).write(0, &[1; 512]).await, Ok(()));
        let node = Node::import(&handle, disk).await;
        node.raise(session(ISSUED, 2)).await;
        node.member.note_issued(next.epoch);
        node.member.note_issued(present.epoch);
        node.raise(next).await;
    });
}

#[test]
fn a_session_of_the_same_epoch_drains_and_fences_the_one_before() {
    run(2, |handle| async move {
        let delays = Delays { read: 50 * MOMENT, write: 2 * MOMENT, ..Delays::default() };
        let node = Node::create(&handle, Arc::new(DelayDevice::new(ram(12 * MIB), delays))).await;
        let (old, new) = (session(2, 1), session(2, 2));
        node.raise(old).await;
        let (device, bytes) = (node.member.device(old).unwrap(), node.bytes(old));
        bytes.write(0, &[1; 512]).await.unwrap();
        let mut slow = handle.spawn(async move { bytes.read(0, 512).await });
        drop(node.member.call(old, Call::Store(record(4))));
        assert_eq!(node.member.call(old, Call::Store(record(5))).await, Err(CallError::NotReady));
        handle.sleep(MOMENT).await;
        let asked = handle.now();
        assert_eq!((node.member.call(old, Call::Lease).await, handle.now()), (DONE, asked));
        assert_eq!(node.raise(new).await.record, Some(record(4)));
        assert!(slow.take_output().is_some(), "drained");
        assert_eq!(Bytes::open(&handle, &*device).write(0, &[2; 512]).await, Err(IoError::Fenced));
        assert_eq!(node.bytes(new).read(0, 512).await.unwrap(), [1; 512]);
    });
}

#[test]
fn another_mirror_waits_until_the_lease_has_run_out_or_is_released() {
    run(3, |handle| async move {
        let disk = ram(12 * MIB);
        let node = Node::create(&handle, disk.clone()).await;
        let began = handle.now();
        for number in [1, 2] {
            node.raise(session(2, number)).await;
            assert_eq!(node.member.call(session(2, number), Call::Lease).await, DONE);
        }
        let given = node.member.heard(session(2, 0).epoch).unwrap();
        assert!(given - began < MOMENT, "a mirror does not wait for itself");
        assert_eq!(node.member.heard(session(3, 0).epoch), None);
        assert_eq!(node.member.call(session(2, 1), Call::Release).await, DONE);
        let overtaken = node.member.call(session(3, 1), Call::RaiseEpoch);
        handle.sleep(MOMENT).await;
        node.raise(session(4, 1)).await;
        assert!(handle.now() >= given + Call::LEASE, "a late release ends no newer lease");
        assert_eq!(overtaken.await, Err(CallError::Superseded(session(4, 1).epoch)));

        assert_eq!(node.member.call(session(4, 1), Call::Lease).await, DONE);
        let (given, raised) = (handle.now(), node.member.call(session(5, 1), Call::RaiseEpoch));
        handle.sleep(MOMENT).await;
        assert_eq!(node.member.call(session(4, 1), Call::Release).await, DONE);
        assert!(raised.await.is_ok() && handle.now() - given < 2 * MOMENT);

        let (started, node) = (handle.now(), Node::import(&handle, disk).await);
        node.raise(session(5, 2)).await;
        assert!(handle.now() >= started + Call::LEASE, "the holder of the last lease is unknown");
    });
}

#[test]
fn a_higher_order_leaves_the_session_until_the_record_is_asked_for() {
    run(4, |handle| async move {
        let node = Node::create(&handle, ram(12 * MIB)).await;
        let (old, ordered) = (session(2, 1), session(3, 0).epoch);
        node.raise(old).await;
        node.pool.raise(volume_id(1), Generation(11), ordered).await.unwrap();
        assert_eq!(
            node.member.call(session(2, 2), Call::RaiseEpoch).await,
            Err(CallError::Superseded(ordered))
        );
        node.bytes(old).write(0, &[1; 512]).await.unwrap();
        drop(node.member.call(old, Call::Store(record(4))));
        assert_eq!(node.member.record_behind_fence(ordered).await.unwrap().record, Some(record(4)));
        assert_eq!(node.member.call(old, Call::Store(record(5))).await, Err(CallError::NoSession));
    });
}
