//! Members that die, leave or are replaced while their pool stays.

use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use basalt_agent::{
    Agent, DesiredNode, DesiredVolume, DiskHealth, NodeReport, PoolHealth, Provision, Reason, VolumeHealth,
};
use basalt_bdev::{BlockDevice, Channel, Completion, DeviceInfo, IoError, Lba, OpenError, Rejected, Request};
use basalt_desired::Renewal;
use basalt_device_mem::{DelayDevice, Delays, Fault, Faults, FaultyDevice, ImageDevice, OperationKind};
use basalt_ids::{Generation, PoolId};
use basalt_lvol::{DiskContent, examine};
use basalt_reactor::Handle;

use crate::node::{Node, eventually, health_of, on_disks, pool_reason, settled, tombstone, wanted};
use crate::support::{Bytes, MIB, in_life, named, page_of_volume, run, volume_id};

/// Disk whose reads of a whole chunk take 16 times as long. The chunks of an extent are copied at once,
/// and a test must be able to restart the node while the disk is emptied.
#[derive(Debug)]
struct SlowCopies {
    disk: Arc<dyn BlockDevice>,
    slow: DelayDevice,
}

impl SlowCopies {
    fn of(disk: FaultyDevice, read: Duration) -> Arc<Self> {
        let (disk, delays) = (Arc::new(disk), Delays { read: read * 15, ..Delays::default() });
        Arc::new(Self { slow: DelayDevice::new(Arc::clone(&disk) as _, delays), disk })
    }
}

impl BlockDevice for SlowCopies {
    fn info(&self) -> &DeviceInfo {
        self.disk.info()
    }

    fn open(&self, handle: &Handle) -> Result<Box<dyn Channel>, OpenError> {
        Ok(Box::new(BySize([self.disk.open(handle)?, self.slow.open(handle)?])))
    }
}

/// Channel that sends requests of one chunk to the second of two.
struct BySize([Box<dyn Channel>; 2]);

impl Channel for BySize {
    fn submit(&mut self, request: Request) -> Result<(), Rejected> {
        self.0[usize::from(request.payload.len() == 64 << 10)].submit(request)
    }

    fn poll(&mut self, completions: &mut Vec<Completion>) -> usize {
        self.0.iter_mut().map(|channel| channel.poll(completions)).sum()
    }
}

/// Node whose pool has volume 1 on `/a` and volume 2 on `/b`, with the blank disk `/new`. The first page of
/// each volume holds its number.
struct Rig {
    handle: Handle,
    node: Rc<Node>,
    agent: Agent,
    id: Option<PoolId>,
    /// Faults of `/b`.
    faults: Arc<Faults>,
    /// Faults of `/a`.
    lead: Arc<Faults>,
    /// Medium of `/b`.
    medium: Arc<ImageDevice>,
}

impl Rig {
    /// `read` is the time of a read of `/b`.
    async fn new(handle: Handle, read: Duration) -> Self {
        Self::with_reads(handle, [Duration::ZERO, read]).await
    }

    /// Same as [`Self::new`], with the times of `/a` and `/b`.
    async fn with_reads(handle: Handle, reads: [Duration; 2]) -> Self {
        let disk = || in_life(vec![0; 16 << 20], 1);
        let medium = disk();
        let [first, member] = [(disk(), reads[0]), (Arc::clone(&medium), reads[1])].map(|(disk, read)| {
            let delays = Delays { read, write: Duration::ZERO, flush: Duration::ZERO };
            FaultyDevice::new(Arc::new(DelayDevice::new(disk, delays)))
        });
        let (node, faults) = (Rc::new(Node::default()), Arc::clone(member.faults()));
        let lead = Arc::clone(first.faults());
        node.disks.borrow_mut().insert("/a".into(), Ok(SlowCopies::of(first, reads[0])));
        node.disks.borrow_mut().insert("/new".into(), Ok(disk()));
        node.disks.borrow_mut().insert("/b".into(), Ok(SlowCopies::of(member, reads[1])));
        let mut rig = Self { agent: node.start(&handle).await, handle, node, id: None, faults, lead, medium };
        rig.agent.apply(rig.listing(1, &["/a", "/b"])).await.unwrap();
        rig.id = settled(&rig.handle, &rig.agent).await.pools[0].id;
        for number in [1, 2] {
            rig.bytes(number).write_durably(0, &[number; 4096]).await.unwrap();
        }
        rig.agent.apply(rig.listing(2, &["/a", "/b"])).await.unwrap();
        rig
    }

    fn listing(&self, index: u64, paths: &[&str]) -> DesiredNode {
        let provision = if self.id.is_some() { Provision::Expect } else { Provision::Create };
        let volumes =
            [1, 2].map(|number| DesiredVolume { thin: true, provision, ..wanted(number, 64 * MIB) });
        let mut state = DesiredNode { volumes: volumes.to_vec().into(), ..on_disks(index, self.id, paths) };
        state.pools[0].may_shrink = true;
        state
    }

    /// Names `/new` in place of the lead.
    async fn replace_lead(&self) {
        let mut replacing = self.listing(3, &["/new", "/b"]);
        replacing.pools[0].renewal = Some(Renewal::Proposed);
        self.agent.apply(replacing).await.unwrap();
    }

    /// Same as [`Self::until`], and the open pool may offer no disk for a new one meanwhile.
    async fn until_alone(&self, condition: impl Fn(&NodeReport) -> bool) -> NodeReport {
        let keeps_pool = |report: &NodeReport| {
            let mut problems = report.pools[0].disks.iter().flat_map(|disk| &disk.problem);
            let is_open = matches!(report.pools[0].health, PoolHealth::Online | PoolHealth::ReadOnly);
            assert!(!is_open || problems.all(|problem| problem.reason != Reason::DiskBlank), "{report:?}");
            condition(report)
        };
        self.until(keeps_pool).await
    }

    fn bytes(&self, number: u8) -> Bytes {
        Bytes::open(&self.handle, &*self.node.device(volume_id(number)))
    }

    async fn restart(&mut self) {
        self.agent.stop();
        self.agent = self.node.start(&self.handle).await;
    }

    async fn until(&self, condition: impl Fn(&NodeReport) -> bool) -> NodeReport {
        eventually(&self.handle, &self.agent, |report| !report.pools.is_empty() && condition(report)).await
    }

    /// Waits until the pool is sound on so many disks, and all volumes are served.
    async fn until_sound(&self, disks: usize) -> NodeReport {
        let is_sound = |report: &NodeReport| {
            let pool = &report.pools[0];
            (pool.health, pool.id, &pool.problem, pool.disks.len())
                == (PoolHealth::Online, self.id, &None, disks)
                && report.settled
                && report.volumes.iter().all(|volume| volume.health == VolumeHealth::Online)
        };
        self.until(is_sound).await
    }
}

#[test]
fn a_blank_disk_replaces_a_dead_member_alone() {
    // The daemon runs on, or restarts with the disk failing or gone. Volume 2 may have an unflushed write.
    for (restarts, is_gone, is_flushed) in [(false, false, false), (true, false, true), (true, true, false)] {
        run(51, async move |handle| {
            let mut rig = Rig::new(handle, Duration::ZERO).await;
            if !is_flushed {
                rig.bytes(2).write(8 * MIB, &[3; 4096]).await.unwrap();
            }
            rig.faults.inject(Fault::always(OperationKind::Any, IoError::Medium));
            if is_gone {
                rig.node.disks.borrow_mut().remove("/b");
            }
            if restarts {
                rig.restart().await;
            }
            if !is_gone {
                let is_told = |report: &NodeReport| {
                    pool_reason(report) == Some(Reason::DiskMissing)
                        && health_of(report, 1) == VolumeHealth::Online
                };
                rig.until(|report| health_of(report, 1) == VolumeHealth::Online).await;
                rig.bytes(1).write(MIB, &[4; 4096]).await.unwrap();
                rig.bytes(1).flush().await.unwrap();
                let report = rig.until(is_told).await;
                assert_eq!(report.pools[0].health, PoolHealth::Online);
                assert!(matches!(health_of(&report, 2), VolumeHealth::Unavailable(_)), "{report:?}");
            }
            settled(&rig.handle, &rig.agent).await;

            let mut replacing = rig.listing(3, &["/a", "/new"]);
            replacing.pools[0].renewal = Some(Renewal::Proposed);
            rig.agent.apply(replacing).await.unwrap();
            let is_lost = |report: &NodeReport| {
                report.settled && matches!(health_of(report, 2), VolumeHealth::Faulted(_))
            };
            let report = rig.until_alone(is_lost).await;
            assert_eq!(
                (pool_reason(&report), health_of(&report, 1)),
                (Some(Reason::DiskLeaving), VolumeHealth::Online)
            );

            let mut rebuilt = rig.listing(4, &["/a", "/new"]);
            rebuilt.volumes = vec![rebuilt.volumes[0].clone(), wanted(3, 12 * MIB)].into();
            rig.agent.apply(DesiredNode { tombstones: vec![tombstone(2, 2)], ..rebuilt }).await.unwrap();
            rig.until_sound(2).await;
            rig.restart().await;
            rig.until_sound(2).await;
            assert_eq!(rig.bytes(1).read(0, 4096).await.unwrap(), [1; 4096]);
        });
    }
}

#[test]
fn a_member_that_was_left_out_while_it_was_away_comes_back_with_its_data() {
    run(52, async |handle| {
        let mut rig = Rig::new(handle, Duration::ZERO).await;
        let member = rig.node.disks.borrow_mut().remove("/b").unwrap();
        rig.restart().await;
        rig.agent.apply(rig.listing(3, &["/a"])).await.unwrap();
        rig.until(|report| report.settled && matches!(health_of(report, 2), VolumeHealth::Faulted(_))).await;
        rig.node.disks.borrow_mut().insert("/b".into(), member);
        rig.agent.apply(rig.listing(4, &["/a", "/b"])).await.unwrap();
        rig.until_sound(2).await;
        assert_eq!(rig.bytes(2).read(0, 4096).await.unwrap(), [2; 4096]);
    });
}

#[test]
fn a_suspended_member_that_works_again_is_taken_back() {
    run(53, async |handle| {
        let rig = Rig::new(handle, Duration::ZERO).await;
        rig.bytes(2).write(0, &[2; 4096]).await.unwrap();
        rig.faults.inject(Fault::always(OperationKind::Flush, IoError::Medium));
        rig.bytes(1).write(MIB, &[4; 4096]).await.unwrap();
        rig.bytes(1).flush().await.unwrap();
        rig.until(|report| report.pools[0].disks[1].health == DiskHealth::Faulted).await;
        rig.faults.clear();
        rig.until_sound(2).await;
        rig.bytes(2).write_durably(8 * MIB, &[5; 4096]).await.unwrap();
    });
}

#[test]
fn a_volume_that_has_lost_acknowledged_writes_stays_stopped_until_a_restart() {
    // An unplugged disk returns as another device, and no flush has suspended it before.
    for is_unplugged in [false, true] {
        run(58, async move |handle| {
            let mut rig = Rig::new(handle, Duration::ZERO).await;
            rig.bytes(2).write(8 * MIB, &[3; 4096]).await.unwrap();
            if is_unplugged {
                rig.faults.inject(Fault::always(OperationKind::Any, IoError::DeviceGone));
                rig.node.disks.borrow_mut().insert("/b".into(), Ok(in_life(rig.medium.to_vec(), 2)));
            } else {
                rig.faults.inject(Fault::always(OperationKind::Any, IoError::Medium));
                rig.bytes(1).write(MIB, &[4; 4096]).await.unwrap();
                rig.bytes(1).flush().await.unwrap();
                rig.faults.clear();
            }
            rig.handle.sleep(Duration::from_secs(90)).await;
            let report = rig.until(|report| health_of(report, 1) == VolumeHealth::Online).await;
            let VolumeHealth::Unavailable(problem) = health_of(&report, 2) else { panic!("{report:?}") };
            assert!(problem.message.contains("restart the daemon"), "{problem:?}");
            rig.restart().await;
            rig.until_sound(2).await;
            assert_eq!(rig.bytes(2).read(0, 4096).await.unwrap(), [2; 4096]);
        });
    }
}

#[test]
fn a_pool_that_met_a_read_error_at_its_import_is_imported_again() {
    run(55, async |handle| {
        let mut rig = Rig::new(handle, Duration::ZERO).await;
        rig.agent.prepare_for_shutdown().await;
        let lead = rig.node.disks.borrow()["/a"].clone().unwrap();
        let page = page_of_volume(&rig.handle, &*lead, volume_id(1)).await / 512;
        let lead = FaultyDevice::new(lead);
        let faults = Arc::clone(lead.faults());
        faults.inject(Fault {
            range: Lba(page)..Lba(page + 1),
            ..Fault::always(OperationKind::Read, IoError::Medium)
        });
        rig.node.disks.borrow_mut().insert("/a".into(), Ok(Arc::new(lead)));
        rig.restart().await;
        rig.until(|report| pool_reason(report) == Some(Reason::PoolReadOnly)).await;
        faults.clear();
        rig.until_sound(2).await;
        rig.bytes(1).write_durably(MIB, &[1; 4096]).await.unwrap();
    });
}

#[test]
fn a_member_that_is_left_out_is_emptied_even_across_a_restart() {
    run(54, async |handle| {
        let mut rig = Rig::new(handle, Duration::from_millis(150)).await;
        for mib in 1..7 {
            rig.bytes(2).write_durably(mib * MIB, &vec![6; 1 << 20]).await.unwrap();
            rig.bytes(1).write_durably(mib * MIB, &vec![7; 1 << 20]).await.unwrap();
        }
        rig.agent.apply(rig.listing(3, &["/a"])).await.unwrap();
        let report = rig.until(|report| pool_reason(report) == Some(Reason::DiskNotNamed)).await;
        assert!(report.pools[0].problem.as_ref().unwrap().message.contains("have room for"), "{report:?}");

        rig.bytes(1).unmap(MIB, 6 * MIB).await.unwrap();
        rig.until(|report| pool_reason(report) == Some(Reason::DiskLeaving)).await;
        rig.restart().await;
        rig.until(|report| pool_reason(report) == Some(Reason::DiskLeaving)).await;
        let is_gone = |report: &NodeReport| {
            assert!(!matches!(health_of(report, 2), VolumeHealth::Faulted(_)), "{report:?}");
            report.pools[0].disks.len() == 1
        };
        rig.until(is_gone).await;
        rig.until_sound(1).await;
        assert_eq!(rig.bytes(2).read(6 * MIB, 4096).await.unwrap(), [6; 4096]);
        let former = named("/b", &rig.node.disks.borrow()["/b"].clone().unwrap());
        assert_eq!(examine(&rig.handle, &former).await.unwrap(), DiskContent::Blank);
    });
}

#[test]
fn a_departing_member_that_is_still_in_use_at_a_restart_is_not_given_up() {
    run(56, async |handle| {
        let mut rig = Rig::new(handle, Duration::from_millis(150)).await;
        rig.bytes(2).write(MIB, &vec![6; 1 << 20]).await.unwrap();
        rig.agent.apply(rig.listing(3, &["/a"])).await.unwrap();
        let busy = Err(basalt_reactor::DiskError::InUse);
        let member = rig.node.disks.borrow_mut().insert("/b".into(), busy).unwrap();
        rig.restart().await;
        rig.until(|report| pool_reason(report) == Some(Reason::DiskInUse)).await;
        rig.node.disks.borrow_mut().insert("/b".into(), member);
        rig.until_sound(1).await;
        assert_eq!(rig.bytes(2).read(MIB, 4096).await.unwrap(), [6; 4096]);
    });
}

#[test]
fn a_pool_whose_lead_is_no_longer_listed_opens_after_a_restart() {
    run(57, async |handle| {
        let mut rig = Rig::new(handle, Duration::ZERO).await;
        rig.agent.apply(rig.listing(3, &["/b"])).await.unwrap();
        rig.restart().await;
        let report = rig.until(|report| report.settled && health_of(report, 1) == VolumeHealth::Online).await;
        assert_eq!(pool_reason(&report), Some(Reason::DiskNotNamed));
        assert_eq!(rig.bytes(1).read(0, 4096).await.unwrap(), [1; 4096]);
    });
}

#[test]
fn a_blank_disk_replaces_a_dead_lead_alone() {
    // The edit may come before the daemon has seen a failure. The old disk may come back.
    for (is_noticed, returns) in [(true, false), (false, true)] {
        run(59, async move |handle| {
            let mut rig = Rig::new(handle, Duration::ZERO).await;
            rig.node.exclusive.set(true);
            rig.bytes(2).write(MIB, &[3; 4096]).await.unwrap();
            rig.lead.inject(Fault::always(OperationKind::Any, IoError::Medium));
            if is_noticed {
                rig.bytes(2).flush().await.unwrap_err();
                rig.until(|report| report.pools[0].disks[0].health == DiskHealth::Faulted).await;
            }
            rig.replace_lead().await;
            let is_replaced = |report: &NodeReport| {
                matches!(health_of(report, 1), VolumeHealth::Faulted(_))
                    && health_of(report, 2) == VolumeHealth::Online
            };
            let report = rig.until_alone(is_replaced).await;
            assert_eq!((pool_reason(&report), report.pools[0].id), (Some(Reason::DiskLeaving), rig.id));
            rig.bytes(2).write_durably(2 * MIB, &[4; 4096]).await.unwrap();

            if returns {
                rig.lead.clear();
                rig.agent.apply(rig.listing(4, &["/new", "/b", "/a"])).await.unwrap();
                rig.until_sound(3).await;
                assert_eq!(rig.bytes(1).read(0, 4096).await.unwrap(), [1; 4096]);
            } else {
                let mut rest = rig.listing(4, &["/new", "/b"]);
                rest.volumes = vec![rest.volumes[1].clone()].into();
                rig.agent.apply(DesiredNode { tombstones: vec![tombstone(1, 2)], ..rest }).await.unwrap();
                rig.until_sound(2).await;
                rig.lead.clear();
                rig.restart().await;
                rig.until_sound(2).await;
            }
            for (offset, byte) in [(0, 2), (MIB, 3), (2 * MIB, 4)] {
                assert_eq!(rig.bytes(2).read(offset, 4096).await.unwrap(), [byte; 4096]);
            }
        });
    }
}

#[test]
fn a_working_lead_is_emptied_and_replaced_even_across_a_restart() {
    run(60, async |handle| {
        let mut rig = Rig::with_reads(handle, [Duration::from_millis(150), Duration::ZERO]).await;
        rig.node.exclusive.set(true);
        for mib in 1..9 {
            rig.bytes(1).write_durably(mib * MIB, &vec![6; 1 << 20]).await.unwrap();
            rig.bytes(2).write_durably(mib * MIB, &vec![7; 1 << 20]).await.unwrap();
        }
        rig.replace_lead().await;
        let report =
            rig.until_alone(|report| report.pools[0].disks[0].problem.is_some() && report.settled).await;
        assert!(report.pools[0].problem.as_ref().unwrap().message.contains("have room for"), "{report:?}");

        rig.bytes(2).unmap(MIB, 8 * MIB).await.unwrap();
        rig.until_alone(|report| pool_reason(report) == Some(Reason::DiskLeaving)).await;
        rig.restart().await;
        rig.until_alone(|report| report.pools[0].disks.len() == 3).await;
        rig.until_alone(|report| report.pools[0].disks.len() == 2 && pool_reason(report).is_none()).await;
        rig.until_sound(2).await;
        assert_eq!(rig.bytes(1).read(8 * MIB, 4096).await.unwrap(), [6; 4096]);
        assert_eq!(rig.bytes(2).read(0, 4096).await.unwrap(), [2; 4096]);
        let former = named("/a", &rig.node.disks.borrow()["/a"].clone().unwrap());
        assert_eq!(examine(&rig.handle, &former).await.unwrap(), DiskContent::Blank);
    });
}

#[test]
fn a_volume_that_has_lost_acknowledged_writes_with_the_lead_stays_stopped() {
    run(61, async |handle| {
        let mut rig = Rig::new(handle, Duration::ZERO).await;
        rig.bytes(1).write(8 * MIB, &[3; 4096]).await.unwrap();
        rig.lead.inject(Fault::always(OperationKind::Any, IoError::Medium));
        rig.replace_lead().await;
        rig.until_alone(|report| matches!(health_of(report, 1), VolumeHealth::Faulted(_))).await;
        rig.lead.clear();
        rig.agent.apply(rig.listing(4, &["/new", "/b", "/a"])).await.unwrap();
        let is_stopped = |report: &NodeReport| matches!(health_of(report, 1), VolumeHealth::Unavailable(it) if it.message.contains("has lost unflushed"));
        rig.until(|report| is_stopped(report) && health_of(report, 2) == VolumeHealth::Online).await;
        rig.restart().await;
        rig.until_sound(3).await;
        assert_eq!(rig.bytes(1).read(0, 4096).await.unwrap(), [1; 4096]);
    });
}

#[test]
fn a_new_copy_of_a_stopped_volume_runs() {
    run(62, async |handle| {
        let rig = Rig::new(handle, Duration::ZERO).await;
        rig.bytes(1).write(8 * MIB, &[3; 4096]).await.unwrap();
        rig.lead.inject(Fault::always(OperationKind::Any, IoError::Medium));
        rig.replace_lead().await;
        rig.until_alone(|report| matches!(health_of(report, 1), VolumeHealth::Faulted(_))).await;
        let mut rest = rig.listing(4, &["/new", "/b"]);
        rest.volumes = vec![rest.volumes[1].clone()].into();
        rig.agent.apply(DesiredNode { tombstones: vec![tombstone(1, 2)], ..rest }).await.unwrap();
        rig.until_sound(2).await;

        let mut again = rig.listing(5, &["/new", "/b"]);
        let anew = DesiredVolume {
            generation: Generation(3),
            provision: Provision::Create,
            ..again.volumes[0].clone()
        };
        again.volumes = vec![anew, again.volumes[1].clone()].into();
        rig.agent.apply(again.clone()).await.unwrap();
        rig.until(|report| health_of(report, 1) == VolumeHealth::Online).await;

        // Only a job that finds the volume in its pool asks whether it is stopped.
        let grown = DesiredVolume { generation: Generation(4), ..again.volumes[0].clone() };
        let volumes = vec![grown, again.volumes[1].clone()].into();
        rig.agent.apply(DesiredNode { volumes, ..rig.listing(6, &["/new", "/b"]) }).await.unwrap();
        assert_eq!(health_of(&settled(&rig.handle, &rig.agent).await, 1), VolumeHealth::Online);
    });
}
