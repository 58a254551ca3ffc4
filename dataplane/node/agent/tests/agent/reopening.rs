//! Pools that change their driver, and disks that are removed and come back.

use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use basalt_agent::Agent;
use basalt_bdev::{BlockDevice, IoError};
use basalt_desired::DiskDriver::{Kernel, Vfio};
use basalt_desired::{
    DesiredNode, DiskDriver, DiskHealth, MirrorPhase, NodeReport, NvmeHealth, Problem, Reason, VolumeHealth,
};
use basalt_device_mem::{Fault, FaultyDevice, OperationKind};
use basalt_reactor::Handle;

use crate::cluster::Cluster;
use crate::node::{Node, eventually, on_disks, pool_reason, settled, wanted};
use crate::support::{Bytes, MIB, ram, run, volume_id};

const DISK_BYTES: u64 = 16 * MIB;
/// Offsets in the volume, one on each disk.
const PLACES: [u64; 2] = [0, 15 * MIB];

/// Node with a volume over two disks.
struct Rig {
    handle: Handle,
    node: Rc<Node>,
    agent: Agent,
}

impl Rig {
    async fn new(handle: Handle, driver: DiskDriver) -> Self {
        let node = Node::with_disk("/a", DISK_BYTES);
        node.exclusive.set(true);
        let rig = Self { agent: node.start(&handle).await, node, handle };
        rig.plug("/b", ram(DISK_BYTES));
        rig.order(1, driver).await;
        rig.order(2, driver).await;
        for place in PLACES {
            rig.volume().write(place, &[7; 512]).await.unwrap();
        }
        rig
    }

    async fn order(&self, index: u64, driver: DiskDriver) -> NodeReport {
        let id = self.agent.pool("pool").map(|pool| pool.id());
        let mut desired =
            DesiredNode { volumes: vec![wanted(1, 16 * MIB)].into(), ..on_disks(index, id, &["/a", "/b"]) };
        desired.pools[0].driver = driver;
        self.agent.apply(desired).await.unwrap();
        settled(&self.handle, &self.agent).await
    }

    fn volume(&self) -> Bytes {
        Bytes::open(&self.handle, &*self.node.device(volume_id(1)))
    }

    fn plug(&self, path: &str, disk: Arc<dyn BlockDevice>) {
        self.node.disks.borrow_mut().insert(path.into(), Ok(disk));
    }

    /// Removes a disk, and returns it as a new device.
    async fn pull(&self, path: &str) -> Arc<dyn BlockDevice> {
        let old = self.node.disks.borrow_mut().remove(path).unwrap().unwrap();
        let new = ram(DISK_BYTES);
        let (from, to) = (Bytes::open(&self.handle, &*old), Bytes::open(&self.handle, &*new));
        for mib in 0..DISK_BYTES / MIB {
            to.write(mib * MIB, &from.read(mib * MIB, 1 << 20).await.unwrap()).await.unwrap();
        }
        old.info().set_removed();
        new
    }

    async fn is_whole_under(&self, driver: DiskDriver) {
        let whole = |report: &NodeReport| {
            let mut disks = report.pools[0].disks.iter();
            disks.all(|disk| disk.nvme.as_ref().is_some_and(|nvme| nvme.driver == driver))
                && pool_reason(report).is_none()
                && report.volumes[0].health == VolumeHealth::Online
        };
        eventually(&self.handle, &self.agent, whole).await;
        for place in PLACES {
            assert_eq!(self.volume().read(place, 512).await.unwrap(), [7; 512]);
        }
    }
}

#[test]
fn a_pool_moves_only_once_it_can_and_with_all_its_disks() {
    run(1, |handle| async move {
        let rig = Rig::new(handle, Kernel).await;
        let host = rig.volume();
        rig.node.obstacle.replace(Some(Problem::new(Reason::IommuMissing, "no IOMMU")));
        assert_eq!(pool_reason(&rig.order(3, Vfio).await), Some(Reason::IommuMissing));
        host.write(512, &[1; 512]).await.unwrap();
        drop(host);
        rig.node.obstacle.take();
        rig.is_whole_under(Vfio).await;
        let claim = rig.node.disks.borrow()["/b"].clone();
        rig.order(4, Kernel).await;
        rig.handle.sleep(Duration::from_secs(5)).await;
        assert_eq!(pool_reason(&rig.agent.report()), Some(Reason::DiskInUse));
        drop(claim);
        rig.is_whole_under(Kernel).await;
    });
}

#[test]
fn a_removed_disk_is_taken_back_and_no_other_in_its_place() {
    run(2, |handle| async move {
        let rig = Rig::new(handle, Vfio).await;
        for (index, path) in ["/a", "/b"].into_iter().enumerate() {
            let disk = rig.pull(path).await;
            rig.plug(path, ram(DISK_BYTES));
            rig.handle.sleep(Duration::from_secs(3)).await;
            let report = rig.agent.report();
            let seen = &report.pools[0].disks[index];
            assert_eq!(seen.health, DiskHealth::Offline);
            assert!(seen.problem.as_ref().unwrap().message.contains("is not the disk"), "{seen:?}");
            assert!(matches!(report.volumes[0].health, VolumeHealth::Unavailable(_)));
            let stranger = Bytes::open(&rig.handle, &*rig.pull(path).await);
            assert_eq!(stranger.read(0, 4096).await.unwrap(), [0; 4096]);
            rig.plug(path, disk);
            rig.is_whole_under(Vfio).await;
        }
    });
}

#[test]
fn a_disk_that_the_kernel_has_lost_is_taken_back_as_a_new_device() {
    run(5, |handle| async move {
        let (node, medium) = (Node::with_disk("/a", DISK_BYTES), ram(DISK_BYTES));
        node.exclusive.set(true);
        let rig = Rig { agent: node.start(&handle).await, node, handle };
        let old = FaultyDevice::new(Arc::clone(&medium));
        let faults = Arc::clone(old.faults());
        rig.plug("/b", Arc::new(old));
        rig.order(1, Kernel).await;
        rig.order(2, Kernel).await;
        rig.volume().write_durably(PLACES[1], &[7; 512]).await.unwrap();
        for kind in [OperationKind::Read, OperationKind::Write] {
            faults.inject(Fault::always(kind, IoError::DeviceGone));
        }
        rig.volume().read(PLACES[1], 512).await.unwrap_err();
        rig.plug("/b", ram(DISK_BYTES));
        rig.handle.sleep(Duration::from_secs(20)).await;
        assert_eq!(pool_reason(&rig.agent.report()), Some(Reason::DiskErrors));
        rig.plug("/b", Arc::new(FaultyDevice::new(medium)));
        let whole = |report: &NodeReport| {
            pool_reason(report).is_none() && report.volumes[0].health == VolumeHealth::Online
        };
        eventually(&rig.handle, &rig.agent, whole).await;
        assert_eq!(rig.volume().read(PLACES[1], 512).await.unwrap(), [7; 512]);
    });
}

#[test]
fn disks_may_come_back_one_by_one() {
    run(3, |handle| async move {
        let rig = Rig::new(handle, Vfio).await;
        for (path, disk) in [("/a", rig.pull("/a").await), ("/b", rig.pull("/b").await)] {
            rig.handle.sleep(Duration::from_secs(20)).await;
            assert_eq!(pool_reason(&rig.agent.report()), Some(Reason::DiskMissing));
            rig.plug(path, disk);
        }
        rig.is_whole_under(Vfio).await;
    });
}

#[test]
fn a_critical_warning_makes_a_disk_suspected() {
    run(4, |handle| async move {
        let rig = Rig::new(handle, Vfio).await;
        let health = NvmeHealth { critical_warning: 1, ..NvmeHealth::default() };
        rig.node.nvme.borrow_mut().get_mut("/b").unwrap().health = Some(health);
        let warned = |report: &NodeReport| report.pools[0].disks[1].health == DiskHealth::Suspected;
        let report = eventually(&rig.handle, &rig.agent, warned).await;
        assert!(report.pools[0].disks[1].problem.as_ref().unwrap().message.contains("SpareLow"));
        assert_eq!(report.volumes[0].health, VolumeHealth::Online);

        rig.node.nvme.borrow_mut().get_mut("/b").unwrap().health = Some(NvmeHealth::default());
        eventually(&rig.handle, &rig.agent, |report| report.pools[0].disks[1].problem.is_none()).await;
    });
}

/// Moves the pool of a node, and waits until it is open again.
fn move_pool(cluster: &mut Cluster, node: usize) {
    cluster.nodes[node].exclusive.set(true);
    let id = cluster.agent(node).pool("pool").unwrap().id();
    cluster.vfio_pools.insert(node, id);
    cluster.send();
    cluster.until(|cluster| {
        cluster.nodes[node].nvme.borrow().contains_key("/disk") && cluster.is_online(node, 1)
    });
}

#[test]
fn a_connected_host_keeps_its_unflushed_writes_over_a_move() {
    let mut cluster = Cluster::new();
    cluster.send();
    cluster.until(|cluster| cluster.is_online(0, 1));
    cluster.connect();
    cluster.write(0, 1).unwrap();
    move_pool(&mut cluster, 0);
    assert_eq!(cluster.read(0), 1);
}

#[test]
fn mirror_and_members_let_go_of_pools_that_move() {
    let mut cluster = Cluster::new().serve(2);
    cluster.write(0, 1).unwrap();
    move_pool(&mut cluster, 0);
    assert_eq!(cluster.phase(0), Some(MirrorPhase::NeedsEpoch));
    cluster.move_to(0);
    cluster.write(1, 2).unwrap();
    move_pool(&mut cluster, 1);
    cluster.write(2, 3).unwrap();
    if !cluster.members()[1] {
        cluster.rebuild(1);
    }
    cluster.kill(0);
    cluster.move_to(1);
    assert_eq!([0, 1, 2].map(|block| cluster.read(block)), [1, 2, 3]);
}
