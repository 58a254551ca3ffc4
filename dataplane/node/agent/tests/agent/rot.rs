//! Metadata that rots on the disks of a pool.

use std::time::Duration;

use basalt_agent::{AgentConfig, PoolHealth, Reason};
use basalt_bdev::{AsyncChannel, BlockCount, Lba};
use basalt_dma::Buffer;
use basalt_lvol::ScrubSettings;
use basalt_lvol::layout::SLOT_OFFSETS;
use basalt_reactor::Handle;

use crate::node::{Node, on_disks, settled};
use crate::support::{Bytes, MIB, ram, run};

/// Changes a bit of a disk.
pub(crate) async fn rot(handle: &Handle, node: &Node, path: &str, offset: u64) {
    let device = node.disks.borrow()[path].clone().unwrap();
    let channel = AsyncChannel::new(handle, device.open(handle).unwrap());
    let (at, count) = (Lba(offset / 512), BlockCount(1));
    let mut sector = channel.read(at, count, Buffer::zeroed(512)).await.unwrap();
    sector[usize::try_from(offset % 512).unwrap()] ^= 4;
    drop(channel.write(at, count, sector, false).await.unwrap());
}

#[test]
fn metadata_that_rots_under_a_pool_is_made_good_or_told_of() {
    run(34, |handle| async move {
        let node = Node::with_disk("/disk", 64 * MIB);
        node.disks.borrow_mut().insert("/second".into(), Ok(ram(32 * MIB)));
        let interval = Duration::from_secs(60);
        let scrub = ScrubSettings { interval, ..ScrubSettings::default() };
        let agent = node.start_with(&handle, AgentConfig { scrub, ..AgentConfig::default() }).await;
        agent.apply(on_disks(1, None, &["/disk", "/second"])).await.unwrap();
        assert_eq!(settled(&handle, &agent).await.pools[0].problem, None);
        // One of two: it is made good from the other one.
        rot(&handle, &node, "/second", SLOT_OFFSETS[0] + 140).await;
        handle.sleep(2 * interval).await;
        let counts = &agent.pool_counts()[0];
        assert_eq!((counts.scrub.findings, counts.scrub.repaired), (1, 1), "{counts:?}");
        assert!(counts.scrub.runs >= 1 && counts.scrubbed.is_some_and(|ago| ago <= interval));
        assert_eq!(agent.report().pools[0].problem, None);
        // Somebody else's is in both: it is told of for as long as it is so.
        let second = node.disks.borrow()["/second"].clone().unwrap();
        let slots = |first: [u8; 4]| {
            let bytes = Bytes::open(&handle, &*second);
            async move {
                let mut content = vec![0; 4096];
                bytes.write(SLOT_OFFSETS[1], &content).await.unwrap();
                content[..4].copy_from_slice(&first);
                bytes.write(SLOT_OFFSETS[0], &content).await.unwrap();
            }
        };
        slots(*b"XFSB").await;
        handle.sleep(2 * interval).await;
        let pool = agent.report().pools[0].clone();
        let problem = pool.problem.unwrap();
        assert_eq!((pool.health, problem.reason), (PoolHealth::Online, Reason::PoolDamaged));
        assert!(problem.message.starts_with("/second: it holds an XFS file system"), "{}", problem.message);
        slots([0; 4]).await;
        handle.sleep(2 * interval).await;
        assert_eq!(agent.report().pools[0].problem, None);
    });
}

#[test]
fn a_disk_of_the_pool_whose_superblocks_have_rotted_is_not_taken_for_somebody_elses() {
    run(48, |handle| async move {
        let node = Node::with_disk("/disk", 64 * MIB);
        node.disks.borrow_mut().insert("/second".into(), Ok(ram(32 * MIB)));
        let agent = node.start(&handle).await;
        agent.apply(on_disks(1, None, &["/disk", "/second"])).await.unwrap();
        let id = settled(&handle, &agent).await.pools[0].id;
        agent.apply(on_disks(2, id, &["/disk", "/second"])).await.unwrap();
        settled(&handle, &agent).await;
        agent.stop();
        for slot in SLOT_OFFSETS {
            rot(&handle, &node, "/second", slot + 140).await;
        }
        let agent = node.start(&handle).await;
        let report = settled(&handle, &agent).await;
        // With this reason it can be taken out of the pool no more than one that is missing.
        assert_eq!(report.pools[0].disks[1].problem.as_ref().unwrap().reason, Reason::PoolDamaged);
        for slot in SLOT_OFFSETS {
            rot(&handle, &node, "/second", slot + 140).await;
        }
        agent.stop();
        let agent = node.start(&handle).await;
        assert_eq!(settled(&handle, &agent).await.pools[0].problem, None);
    });
}
