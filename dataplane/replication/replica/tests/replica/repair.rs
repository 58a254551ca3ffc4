//! Calls that keep a repair small: hashes and handovers.

use basalt_bdev::{AsyncChannel, BlockCount, Lba};
use basalt_dma::Buffer;
use basalt_ids::SetVersion;
use basalt_replica_wire::{Call, CallError, HandoverPart, PageHash, Reply, Responder};

use crate::support::{in_life, run};
use crate::{DONE, Node, SIZE, session};

#[test]
fn hashes_are_of_the_present_data_and_of_a_bounded_range() {
    run(1, |handle| async move {
        let (node, open) = (Node::create(&handle, in_life(vec![0; 8 << 20], 1)).await, session(2, 1));
        node.raise(open).await;
        let channel = AsyncChannel::new(&handle, node.member.device(open).unwrap().open(&handle).unwrap());
        for byte in 1..=2 {
            channel.write(Lba(16), BlockCount(1), Buffer::copy_of(&[byte; 512]), false).await.unwrap();
            let expected = PageHash::of_pages(&[&[0; 4096][..], &[byte; 512]].concat());
            assert_eq!(node.member.call(open, Call::Hashes(4096..8704)).await, Ok(Reply::Hashes(expected)));
        }
        for range in [0..0, 1..513, 0..100, 0..1 << 18, 0..u64::MAX, SIZE..SIZE + 512] {
            assert!(matches!(node.member.call(open, Call::Hashes(range)).await, Err(CallError::Failed(_))));
        }
        assert_eq!(node.member.call(session(2, 2), Call::Hashes(0..512)).await, Err(CallError::NoSession));
    });
}

#[test]
fn a_handover_passes_a_fence_and_ends_with_the_next_store() {
    run(1, |handle| async move {
        let node = Node::create(&handle, in_life(vec![0; 8 << 20], 1)).await;
        let (old, new) = (session(2, 1), session(3, 1));
        let part =
            HandoverPart { set_version: SetVersion(1), replica: None, within: 0..SIZE, marked: Vec::new() };
        let hand_over = |session| node.member.call(session, Call::HandOver(part.clone()));
        node.raise(old).await;
        node.store(old, 1).await;
        node.raise(new).await;
        assert_eq!(hand_over(new).await, Err(CallError::NoSession));
        for _ in 0..=HandoverPart::MAX {
            assert_eq!(hand_over(old).await, DONE);
        }
        assert_eq!(node.member.call(new, Call::Inherit(0)).await, Ok(Reply::Inherited(part.clone())));
        assert_eq!(node.member.call(new, Call::Inherit(HandoverPart::MAX)).await, DONE);
        node.store(new, 1).await;
        assert_eq!(hand_over(old).await, Err(CallError::NoSession));
        assert_eq!(node.member.call(new, Call::Inherit(0)).await, DONE);
    });
}
