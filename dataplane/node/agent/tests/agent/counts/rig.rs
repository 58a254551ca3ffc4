//! Attached volume with checksums and TLS links on counting disks, and the loads that are counted.
//!
//! Code takes no simulated time, a disk operation takes one [`STEP`], and a message one nanosecond. So a
//! request's latency gives its serial disk steps, and the odd nanoseconds give its serial messages.

use std::cell::Cell;
use std::rc::Rc;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use basalt_agent::{AgentConfig, AllowedHosts, AttachedHost};
use basalt_clock::fault::{record_marks, times_reached};
use basalt_clock::{Random, SeededRandom};
use basalt_desired::{DesiredReplication, ReplicaRole};
use basalt_dma::Buffer;
use basalt_nvme_wire::ReadWrite;
use basalt_nvmf_host::{Command, Data, IoCommand};
use basalt_reactor::ReactorOptions;
use basalt_reactor::sim::{Chance, WorldOptions};
use basalt_replica_wire::Regions;
use futures::{StreamExt, stream};

use super::disk::{CountingDisk, STEP, Traffic};
use crate::cluster::{Cluster, HOST, HOST_NQN, one_block, replication};
use crate::node::Node;

/// Size of the scale model of a larger volume that is fully written, whose checksums would take gigabytes.
/// Memory for checksums, the bound of hot regions and a slow rate shrink with it, and regions keep their
/// sizes. So each region is written as often, and each checksum is as likely in memory, as at full size.
/// Periodic work does not shrink, so it weighs too much in the syncs and bytes of a slow rate.
const MODEL_BYTES: u64 = 8 << 30;
/// Requests that are counted.
const SAMPLES: u32 = 192;
/// Bounds of the warm-up of random overwrites. The time is twice that for which hot regions are remembered.
const WARM_UP: (u32, Duration) = (1000, Duration::from_secs(360));
/// Requests in flight. At this depth the host falls behind its rate.
const DEPTH_MAX: usize = 120;

#[derive(Clone, Copy, Debug)]
pub(super) struct Setup {
    pub(super) replicas: usize,
    pub(super) bytes: u64,
    pub(super) has_fua: bool,
}

/// Kind of request. It has 4 KiB and a uniformly random address, unless it says otherwise.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Kind {
    Read,
    Overwrite,
    /// Overwrite within a sixteenth of the volume.
    HotOverwrite,
    /// Overwrite in a run that outlasts the memory for deferred checksums.
    LongOverwrite,
    Overwrite128K,
    Overwrite512,
    /// Overwrite of a few blocks that are not zeroes. All other overwrites keep the zeroes of the thick
    /// volume.
    Rewrite,
    Flush,
    FirstWrite,
    /// Sequential first write.
    Append,
}

/// Means for one request. Syncs, bytes and calls are those of all nodes, background work included.
#[derive(Clone, Copy, Debug)]
pub(super) struct Counts {
    pub(super) steps: f64,
    /// Serial round trips, the host's included. Unknown where requests wait for each other.
    pub(super) round_trips: Option<f64>,
    pub(super) syncs: f64,
    pub(super) kib_read: f64,
    pub(super) kib_written: f64,
    pub(super) owner_calls: f64,
}

pub(super) struct Rig {
    cluster: Cluster,
    traffic: Arc<Mutex<Traffic>>,
    scale: u32,
    random: SeededRandom,
    appended: u64,
}

impl Rig {
    /// New thin volume at its full size.
    pub(super) fn empty(setup: Setup) -> Self {
        Self::new(setup, true, 1)
    }

    /// Volume in which every block is mapped and has a checksum.
    pub(super) fn written(setup: Setup) -> Self {
        Self::new(setup, false, setup.bytes.div_ceil(MODEL_BYTES))
    }

    fn new(setup: Setup, thin: bool, scale: u64) -> Self {
        let (size, traffic) = (setup.bytes / scale, Arc::default());
        let node = |_| {
            let (node, disk) = (Node::default(), CountingDisk::new(size * 3 / 2, setup.has_fua, &traffic));
            node.disks.borrow_mut().insert("/disk".into(), Ok(Arc::new(disk)));
            Rc::new(node)
        };
        let (mut world, mut config) = (WorldOptions::default(), AgentConfig::default());
        world.network.latency = Duration::from_nanos(1)..Duration::from_nanos(1);
        world.network.partial = Chance::NEVER;
        config.checksum_memory /= scale;
        config.mirror.hot_bytes_max /= scale;
        config.mirror.region_bytes_min =
            config.mirror.region_bytes_min.max(setup.bytes / Regions::MAX as u64);
        let mut cluster =
            Cluster::of((0..HOST).map(node).collect(), world, config, ReactorOptions::default().buffer_bytes);
        let volume = &mut cluster.volumes[0];
        (volume.size, volume.thin, volume.policy.checksums) = (size, thin, true);
        volume.allowed_hosts = AllowedHosts::Listed(Default::default());
        volume.attached.revision = Some(1);
        volume.attached.hosts.push(AttachedHost { nqn: HOST_NQN.into(), id: [1; 16], read_only: false });
        if setup.replicas > 1 {
            let roles = vec![ReplicaRole::InSync; setup.replicas];
            cluster = cluster.serve_as(DesiredReplication { served_size: size, ..replication(&roles) });
        } else {
            // The control plane gives such a volume no mirror.
            cluster.send();
            cluster.until(|cluster| cluster.is_online(0, 1));
            cluster.connect();
        }
        assert_eq!(cluster.read(0), 0);
        cluster.pass(2);
        Self { cluster, traffic, scale: scale.try_into().unwrap(), random: SeededRandom::new(1), appended: 0 }
    }

    /// Warms up, and counts requests that arrive at a fixed rate.
    pub(super) fn count(&mut self, kind: Kind, iops: u32) -> Counts {
        let mut interval = Duration::from_secs(1) / iops;
        // A rate at which requests overlap keeps all regions hot, and is not scaled.
        let overlaps = interval < STEP;
        if !overlaps {
            // The odd part keeps requests out of phase with the timers of the nodes.
            interval = interval * self.scale + Duration::from_micros(7);
        }
        let (warm_up, samples) = match kind {
            Kind::Overwrite => {
                ((1..WARM_UP.0).find(|count| interval * *count > WARM_UP.1).unwrap_or(WARM_UP.0), SAMPLES)
            }
            Kind::LongOverwrite => (3 * WARM_UP.0, 5 * SAMPLES),
            Kind::Flush | Kind::Overwrite128K | Kind::Overwrite512 => (0, SAMPLES / 6),
            _ => (SAMPLES / 2, SAMPLES),
        };
        self.send(kind, interval, warm_up);
        *self.traffic.lock().unwrap() = Traffic::default();
        record_marks();
        let latencies = self.send(kind, interval, samples);
        assert!(
            self.cluster.mirror(0).is_none_or(|mirror| mirror.request.is_none()),
            "a replica was dropped"
        );
        let traffic = self.traffic.lock().unwrap();
        let mean = |sum: u64| sum as f64 / f64::from(samples);
        // A request that has waited for background work has taken over that work's odd nanoseconds.
        let messages: Vec<_> =
            latencies.iter().map(|took| took.subsec_nanos() % 1000).filter(|odd| *odd < 32).collect();
        Counts {
            steps: latencies.iter().sum::<Duration>().div_duration_f64(STEP * samples),
            round_trips: (!overlaps)
                .then(|| f64::from(messages.iter().sum::<u32>()) / (2 * messages.len()) as f64),
            syncs: mean(traffic.syncs),
            kib_read: mean(traffic.bytes_read) / 1024.0,
            kib_written: mean(traffic.bytes_written) / 1024.0,
            owner_calls: mean(times_reached("lvol-owner-called")),
        }
    }

    /// Returns the latencies.
    fn send(&mut self, kind: Kind, interval: Duration, count: u32) -> Vec<Duration> {
        let commands: Vec<_> = (0..count).map(|_| self.command(kind)).collect();
        let (host, handle) = (self.cluster.host.clone().unwrap(), self.cluster.handle(HOST));
        self.cluster.run_load(async move {
            let due = Cell::new(handle.now());
            let requests = stream::iter(commands).map(async |command| {
                due.set(handle.now().max(due.get() + interval));
                handle.sleep(due.get().since(handle.now())).await;
                let began = handle.now();
                let status = host.run(command).await.result.unwrap().status();
                assert!(status.is_success(), "{kind:?}: {status:?}");
                handle.now().since(began)
            });
            requests.buffer_unordered(DEPTH_MAX).collect().await
        })
    }

    fn command(&mut self, kind: Kind) -> Command {
        let blocks: u16 = match kind {
            Kind::Flush => return IoCommand::Flush.with(1, Data::None),
            Kind::Overwrite128K => 256,
            Kind::Overwrite512 => 1,
            _ => 8,
        };
        let bytes = usize::from(blocks) * 512;
        let slots = self.cluster.volumes[0].size / bytes as u64;
        let slot = match kind {
            Kind::Append => {
                self.appended += 1;
                self.appended - 1
            }
            Kind::HotOverwrite => self.random.below(slots / 16),
            Kind::Rewrite => self.random.below(8),
            _ => self.random.below(slots),
        };
        let range = ReadWrite { block_count: blocks.into(), ..one_block(slot * u64::from(blocks)) };
        let byte = if matches!(kind, Kind::Rewrite | Kind::FirstWrite | Kind::Append) { 7 } else { 0 };
        match kind {
            Kind::Read => IoCommand::Read(range).with(1, Data::ToHost(Buffer::zeroed(bytes))),
            _ => IoCommand::Write(range)
                .with(1, Data::ToController(Buffer::copy_of(&vec![byte; bytes]).into())),
        }
    }
}
