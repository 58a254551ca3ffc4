//! Pools with a cache.

use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use basalt_agent::Agent;
use basalt_bdev::{BlockDevice, IoError};
use basalt_cache::Stats;
use basalt_desired::CacheMode::{self, WriteBack, WriteThrough};
use basalt_desired::{CacheState, DesiredCache, DesiredNode, NodeReport, PoolHealth, Reason, Renewal};
use basalt_device_mem::{Fault, Faults, FaultyDevice, OperationKind};
use basalt_lvol::layout::{Role, SLOT_OFFSETS, Superblock, SuperblockError};
use basalt_lvol::{DiskContent, DiskRefusal, ImportError, Pool, examine};
use basalt_reactor::Handle;

use crate::node::{Node, eventually, holders, on_disks, pool_reason, settled, tombstone, wanted};
use crate::support::{Bytes, CLUSTER, MIB, named, named_all, ram, run, volume_id};

const DISK_BYTES: u64 = 16 * MIB;
/// Offsets in the volume, one on each slow disk.
const PLACES: [u64; 2] = [0, 15 * MIB];

struct Rig {
    handle: Handle,
    node: Rc<Node>,
    agent: Agent,
    faults: Arc<Faults>,
}

impl Rig {
    /// Pool with data, to which a cache is then attached. In write-back, the byte 3 is only in the cache.
    async fn new(handle: Handle, mode: CacheMode) -> Self {
        let (node, fast) = (Node::with_disk("/a", DISK_BYTES), Arc::new(FaultyDevice::new(ram(DISK_BYTES))));
        let faults = Arc::clone(fast.faults());
        for (path, disk) in [("/b", ram(DISK_BYTES)), ("/fast", fast), ("/other", ram(DISK_BYTES))] {
            node.disks.borrow_mut().insert(path.into(), Ok(disk));
        }
        let rig = Self { agent: node.start(&handle).await, node, handle, faults };
        rig.change(|_| {}).await;
        rig.write(1).await.unwrap();
        rig.set_cache(&["/fast"], mode).await;
        rig.expect(1).await;
        rig.write(2).await.unwrap();
        rig.handle.sleep(Duration::from_millis(1500)).await;
        rig.write(3).await.unwrap();
        assert_eq!(rig.stats().dirty_bytes > 0, mode == WriteBack);
        rig
    }

    async fn change(&self, change: impl FnOnce(&mut DesiredNode)) -> NodeReport {
        let first =
            || DesiredNode { volumes: vec![wanted(1, 16 * MIB)].into(), ..on_disks(1, None, &["/a", "/b"]) };
        let mut desired = self.agent.desired().as_deref().cloned().unwrap_or_else(first);
        desired.revision.index += 1;
        desired.pools[0].id = desired.pools[0].id.or(self.agent.pool("pool").map(|pool| pool.id()));
        change(&mut desired);
        self.agent.apply(desired).await.unwrap();
        settled(&self.handle, &self.agent).await
    }

    async fn set_cache(&self, disks: &[&str], mode: CacheMode) -> NodeReport {
        let disks: Vec<_> = disks.iter().map(|path| (*path).to_owned()).collect();
        let cache = DesiredCache { disks, mode, sequential_cutoff: 0, dirty_limit_percent: 20 };
        self.change(|desired| desired.pools[0].cache = Some(cache).filter(|cache| !cache.disks.is_empty()))
            .await
    }

    async fn until(&self, state: Option<CacheState>) -> NodeReport {
        let reached = |report: &NodeReport| {
            report.settled && report.pools[0].cache.as_ref().map(|cache| cache.state) == state
        };
        eventually(&self.handle, &self.agent, reached).await
    }

    async fn write(&self, byte: u8) -> Result<(), IoError> {
        for place in PLACES {
            self.volume().write(place, &[byte; 4096]).await?;
        }
        Ok(())
    }

    async fn expect(&self, byte: u8) {
        for place in PLACES {
            assert_eq!(self.volume().read(place, 4096).await.unwrap(), [byte; 4096]);
        }
    }

    fn volume(&self) -> Bytes {
        Bytes::open(&self.handle, &*self.node.device(volume_id(1)))
    }

    fn stats(&self) -> Stats {
        self.agent.pool_counts()[0].cache.unwrap()
    }

    async fn copy_of(&self, path: &str) -> Arc<dyn BlockDevice> {
        let (old, new) = (self.node.disks.borrow()[path].clone().unwrap(), ram(DISK_BYTES));
        let (from, to) = (Bytes::open(&self.handle, &*old), Bytes::open(&self.handle, &*new));
        for offset in (0..DISK_BYTES).step_by(1 << 20) {
            to.write(offset, &from.read(offset, 1 << 20).await.unwrap()).await.unwrap();
        }
        new
    }

    /// Starts another agent on copies of the slow disks, with `fast` as the cache disk.
    async fn restarted(&self, fast: Option<Arc<dyn BlockDevice>>) -> Self {
        let slow = [("/a", self.copy_of("/a").await), ("/b", self.copy_of("/b").await)];
        self.restarted_on(slow.into_iter().chain(fast.map(|disk| ("/fast", disk)))).await
    }

    async fn restarted_on(&self, all: impl IntoIterator<Item = (&str, Arc<dyn BlockDevice>)>) -> Self {
        let node = Rc::new(Node { kept: self.node.kept.clone(), ..Node::default() });
        node.disks.replace(all.into_iter().map(|(path, disk)| (path.to_owned(), Ok(disk))).collect());
        let agent = node.start(&self.handle).await;
        settled(&self.handle, &agent).await;
        Self { handle: self.handle.clone(), node, agent, faults: Arc::default() }
    }

    /// Lowest bytes of the lead's ro-compat and incompat words, and an import without the cache. The first
    /// always has 32, the bit of the checksum log, and the second 16, that of chunks.
    async fn alone(&self) -> ([u8; 2], Result<Pool, ImportError>) {
        let disks = [self.copy_of("/a").await, self.copy_of("/b").await];
        let sector = Bytes::open(&self.handle, &*disks[0]).read(0, 512).await.unwrap();
        ([sector[32], sector[40]], Pool::import(&self.handle, CLUSTER, named_all(&disks)).await)
    }
}

#[test]
fn the_slow_disks_open_alone_only_after_the_cache_has_drained() {
    run(1, async |handle| {
        let rig = Rig::new(handle, WriteBack).await;
        assert!(rig.change(|_| {}).await.pools[0].cache.as_ref().unwrap().dirty > 0);
        rig.agent.pool("pool").unwrap().outdate_copies().await.unwrap();
        let ([36, 20], Err(ImportError::Disk(refusal))) = rig.alone().await else {
            panic!("it is not refused")
        };
        assert!(matches!(refusal, DiskRefusal::Unusable { source: SuperblockError::DirtyCache, .. }));

        rig.set_cache(&["/fast"], WriteThrough).await;
        rig.handle.sleep(Duration::from_secs(3)).await;
        let ([36, 16], Ok(pool)) = rig.alone().await else { panic!("it is still dirty") };
        assert!(matches!(pool.health(), basalt_lvol::PoolHealth::ReadOnly(_)));

        rig.set_cache(&[], WriteThrough).await;
        rig.until(None).await;
        assert_eq!((rig.alone().await.0, holders(&rig.node, "/fast")), ([32, 16], 0));
        let fast = named("fast", &rig.copy_of("/fast").await);
        assert_eq!(examine(&rig.handle, &fast).await.unwrap(), DiskContent::Blank);
        rig.restarted(None).await.expect(3).await;
    });
}

#[test]
fn a_cache_moves_to_other_disks_with_its_dirty_data() {
    run(1, async |handle| {
        let rig = Rig::new(handle, WriteBack).await;
        let (before, idle) = (rig.stats().capacity_bytes, rig.volume());
        idle.read(0, 4096).await.unwrap();
        rig.set_cache(&["/other", "/fast"], WriteBack).await;
        rig.handle.sleep(Duration::from_secs(3)).await;
        assert_eq!(rig.stats().capacity_bytes, 2 * before);
        rig.expect(3).await;
        idle.write(0, &[4; 4096]).await.unwrap();
        assert_eq!(rig.volume().read(0, 4096).await.unwrap(), [4; 4096]);
    });
}

#[test]
fn a_clean_cache_that_fails_or_is_away_costs_nothing_and_never_returns_stale() {
    run(1, async |handle| {
        let rig = Rig::new(handle, WriteThrough).await;
        rig.handle.sleep(Duration::from_secs(2)).await;
        let (stale, without) = (rig.copy_of("/fast").await, rig.restarted(None).await);
        without.write(4).await.unwrap();
        without.restarted(Some(stale)).await.expect(4).await;

        rig.faults.inject(Fault::always(OperationKind::Any, IoError::DeviceGone));
        rig.expect(3).await;
        rig.write(5).await.unwrap();
        for rig in [rig, without] {
            let report = rig.until(Some(CacheState::Offline)).await;
            assert_eq!((report.pools[0].health, pool_reason(&report)), (PoolHealth::Online, None));
        }
    });
}

#[test]
fn a_failed_cache_returns_on_other_disks_or_when_it_is_added_again() {
    for (first, then) in [(&["/other"][..], "/other"), (&[][..], "/fast")] {
        run(1, |handle| async move {
            let rig = Rig::new(handle, WriteThrough).await;
            rig.faults.inject(Fault::always(OperationKind::Any, IoError::DeviceGone));
            rig.expect(3).await;
            rig.write(5).await.unwrap();
            rig.until(Some(CacheState::Offline)).await;
            rig.faults.clear();
            rig.set_cache(first, WriteThrough).await;
            rig.set_cache(&[then], WriteThrough).await;
            rig.until(Some(CacheState::Online)).await;
            rig.expect(5).await;
        });
    }
}

#[test]
fn a_dirty_cache_that_fails_takes_the_pool_out_of_service_until_it_is_back() {
    run(1, async |handle| {
        let rig = Rig::new(handle, WriteBack).await;
        let (fast, volume) = (rig.copy_of("/fast").await, rig.volume());
        rig.faults.inject(Fault::always(OperationKind::Any, IoError::Medium));
        assert!(volume.read(0, 4096).await.is_err());
        for rig in [&rig, &rig.restarted(None).await, &rig.restarted(Some(ram(DISK_BYTES))).await] {
            let report = rig.until(Some(CacheState::Lost)).await;
            assert_eq!(
                (report.pools[0].health, pool_reason(&report)),
                (PoolHealth::Faulted, Some(Reason::CacheLost))
            );
            assert!(rig.node.exports.borrow().is_empty());
        }
        // The node remembers the disk, although the pool no longer lists it.
        rig.set_cache(&[], WriteBack).await;
        let back = rig.restarted(Some(fast)).await;
        back.until(None).await;
        back.expect(3).await;
    });
}

#[test]
fn an_uncached_volume_leaves_the_cache() {
    run(1, async |handle| {
        let rig = Rig::new(handle, WriteBack).await;
        rig.change(|desired| desired.volumes[0].policy.uncached = true).await;
        rig.write(4).await.unwrap();
        let hits = rig.stats().read_hits;
        for _ in 0..3 {
            rig.expect(4).await;
        }
        assert_eq!(rig.stats().read_hits, hits);
    });
}

#[test]
fn a_disk_whose_addition_was_cut_short_is_not_taken_for_the_member_with_its_index() {
    run(1, async |handle| {
        let rig = Rig::new(handle.clone(), WriteBack).await;
        rig.change(|desired| {
            desired.pools[0].disks = on_disks(1, None, &["/a", "/ab", "/b"]).pools.remove(0).disks
        })
        .await;
        rig.write(4).await.unwrap();
        let (member, stray) = (rig.copy_of("/b").await, ram(DISK_BYTES));
        let Ok(DiskContent::Pool(found)) = examine(&handle, &named("b", &member)).await else {
            panic!("no pool")
        };
        let found = Superblock {
            role: Role::MemberInCreation,
            disk: basalt_lvol::id::DiskId::from_random(9),
            ..*found
        };
        Bytes::open(&handle, &*stray).write(SLOT_OFFSETS[0], &found.encode(0)).await.unwrap();
        let (lead, fast) = (rig.copy_of("/a").await, rig.copy_of("/fast").await);
        rig.restarted_on([("/a", lead), ("/ab", stray), ("/b", member), ("/fast", fast)])
            .await
            .expect(4)
            .await;
    });
}

#[test]
fn a_dead_disk_with_dirty_data_is_replaced_and_the_new_pool_gets_the_cache() {
    run(1, async |handle| {
        let rig = Rig::new(handle, WriteBack).await;
        let id = rig.agent.pool("pool").unwrap().id();
        let (lead, fast) = (rig.copy_of("/a").await, rig.copy_of("/fast").await);
        let rig = rig.restarted_on([("/a", lead), ("/new", ram(DISK_BYTES)), ("/fast", fast)]).await;
        let mut emptied =
            DesiredNode { tombstones: vec![tombstone(1, 2)], ..on_disks(9, None, &["/a", "/new"]) };
        emptied.pools[0].renewal = Some(Renewal::Replaces(id));
        emptied.pools[0].cache.clone_from(&rig.agent.desired().unwrap().pools[0].cache);
        rig.agent.apply(emptied).await.unwrap();
        rig.handle.sleep(Duration::from_secs(70)).await;
        assert_ne!(rig.agent.pool("pool").unwrap().id(), id);
        rig.change(|desired| desired.pools[0].renewal = None).await;
        rig.until(Some(CacheState::Online)).await;
    });
}

#[test]
fn a_slow_disk_that_returns_is_taken_back_with_the_cache() {
    for mode in [WriteThrough, WriteBack] {
        run(9, |handle| async move {
            let first = Rig::new(handle, mode).await;
            first.volume().write_durably(PLACES[0], &[3; 4096]).await.unwrap();
            let medium = first.copy_of("/b").await;
            let old = Arc::new(FaultyDevice::new(Arc::clone(&medium)));
            let faults = Arc::clone(old.faults());
            let disks =
                [("/a", first.copy_of("/a").await), ("/b", old), ("/fast", first.copy_of("/fast").await)];
            let rig = first.restarted_on(disks).await;
            for kind in [OperationKind::Read, OperationKind::Write] {
                faults.inject(Fault::always(kind, IoError::DeviceGone));
            }
            assert_eq!(rig.write(4).await.is_ok(), mode == WriteBack);
            rig.handle.sleep(Duration::from_secs(60)).await;
            assert_eq!(pool_reason(&rig.agent.report()), Some(Reason::DiskErrors));
            rig.node.disks.borrow_mut().insert("/b".into(), Ok(Arc::new(FaultyDevice::new(medium))));
            rig.handle.sleep(Duration::from_secs(20)).await;
            assert_eq!(pool_reason(&rig.until(Some(CacheState::Online)).await), None);
            if mode == WriteThrough {
                rig.write(4).await.unwrap();
            }
            rig.expect(4).await;
        });
    }
}

#[test]
fn a_corrupt_dirty_block_is_reported_and_never_blames_the_slow_disk() {
    run(1, async |handle| {
        let rig = Rig::new(handle, WriteBack).await;
        let pool = rig.agent.pool("pool").unwrap();
        pool.enable_checksums(volume_id(1)).await.unwrap();
        rig.write(4).await.unwrap();
        let fast = Bytes::open(&rig.handle, &*rig.node.disks.borrow()["/fast"].clone().unwrap());
        for offset in (MIB..4 * MIB).step_by(4096) {
            if fast.read(offset, 4096).await.unwrap() == [4; 4096] {
                fast.write(offset, &[5; 512]).await.unwrap();
            }
        }
        rig.handle.sleep(Duration::from_secs(5)).await;
        let problem = rig.agent.report().pools[0].cache.clone().unwrap().problem.unwrap();
        assert!(problem.message.contains("dirty blocks"), "{}", problem.message);
        assert_eq!(rig.volume().read(0, 4096).await, Err(IoError::Medium));
        rig.set_cache(&[], WriteBack).await;
        rig.until(None).await;
        assert_eq!(rig.volume().read(0, 4096).await, Err(IoError::Medium));
        assert!(pool.checksum_stats().mismatches.iter().all(|count| *count == 0));
    });
}
