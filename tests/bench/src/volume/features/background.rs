//! Background work: its speed beside the bare disk's, and the latency of a host beside it.

use std::time::{Duration, Instant};

use anyhow::{Result, anyhow, bail, ensure};
use basalt_calls::{Answer, BackupId, Description, Job, JobState, Outcome, StoreConfig, Task};
use basalt_ids::VolumeId;
use basalt_model::{
    Bytes, ImportRequest, Mutation, NodeName, ReplicaRole, Snapshot, SnapshotName, Volume, VolumeChange,
};
use basalt_nvmf_tcp::host::{Load, Work};
use uuid::Uuid;

use super::{Rig, until};
use crate::lines::Line;
use crate::ratio::in_pairs;
use crate::scale::prometheus::series;
use crate::volume::cluster::Cluster;
use crate::volume::contender::sparse_file;
use crate::volume::fio;

/// Bar of a copy, which reads what the bare disk only writes.
const COPY_BAR: f64 = 0.5;
const LATENCY_BAR: f64 = 3.0;
/// Shortest load whose 99.9th percentile counts.
const LATENCY_RUN_MIN: Duration = Duration::from_secs(3);

fn seconds(work: impl FnOnce() -> Result<()>) -> Result<f64> {
    let began = Instant::now();
    work().map(|()| began.elapsed().as_secs_f64())
}

impl Rig {
    fn scrub(&self, volume: &Volume) -> Result<()> {
        self.cluster.change(&[Mutation::ScrubVolume { name: volume.name.clone() }])?;
        let has_ended = |volume: &Volume| volume.integrity.as_ref().is_some_and(|it| !it.scrub_requested);
        self.volume_once(&volume.name, has_ended).map(drop)
    }

    /// Changes the number of replicas, and waits until all are in sync.
    fn replicate(&self, volume: &Volume, count: u8) -> Result<()> {
        let change = VolumeChange { replicas: Some(count), ..VolumeChange::default() };
        self.cluster.change(&[Mutation::UpdateVolume { name: volume.name.clone(), uid: None, change }])?;
        let wanted = vec![ReplicaRole::InSync; count.into()];
        let has_them = |volume: &Volume| {
            volume.replication.iter().flat_map(|it| &it.replicas).map(|it| &it.role).eq(&wanted)
        };
        self.volume_once(&volume.name, has_them).map(drop)
    }

    /// Creates a backup target in a folder.
    fn store(&self) -> Result<StoreConfig> {
        let mut store =
            StoreConfig::new(&format!("file://{}/backups", self.cluster.folder.path().display()))?;
        if let Outcome::Probed { folder_id } =
            self.run_job(&self.cluster.nodes[0].name, &store, Task::Probe)?
        {
            store.folder_id = folder_id;
        }
        Ok(store)
    }

    fn run_job(&self, node: &NodeName, store: &StoreConfig, task: Task) -> Result<Outcome> {
        let Cluster { client, runtime, .. } = &self.cluster;
        let call = Job::new("bench".into(), store.clone(), task).into();
        until("a job", || match runtime.block_on(client.relay(node, &call))? {
            Answer::Job(state) => match *state {
                JobState::Failed(failure) => bail!("a job has failed: {failure}"),
                JobState::Done(outcome) => Ok(Some(outcome)),
                JobState::Queued | JobState::Running { .. } => Ok(None),
            },
            answer => bail!("a job was answered with {answer:?}"),
        })
    }

    /// Makes a full backup, as the first of a new history.
    fn back_up(&self, store: &StoreConfig, snapshot: &Snapshot) -> Result<BackupId> {
        let history = VolumeId::from_random(self.next_number().into());
        let (id, description) = (BackupId { history, backup: Uuid::new_v4() }, Description::default());
        let task = Task::Backup { id, snapshot: snapshot.id, taken_at_ms: 1, description, key: None };
        self.run_job(&snapshot.placement.node, store, task).map(|_| id)
    }

    /// Restores a backup to one node.
    fn restore(&self, store: &StoreConfig, id: BackupId, block_size: u32) -> Result<()> {
        let (size, number) = (Bytes(self.volume_bytes()), self.next_number());
        let (name, volume): (SnapshotName, _) =
            (format!("import-{number}").parse()?, format!("restored-{number}").parse()?);
        let request = ImportRequest {
            volume,
            spec: self.default_spec()?,
            size,
            block_size,
            data: size,
            key: None,
            base: None,
        };
        self.cluster.change(&[Mutation::ImportSnapshot { name: name.clone(), uid: None, request }])?;
        let Cluster { client, runtime, .. } = &self.cluster;
        let is_known = |import: &Snapshot| import.observed.is_some();
        let import =
            until("an import", || Ok(runtime.block_on(client.get_snapshot(&name))?.filter(is_known)))?;
        self.run_job(&import.placement.node, store, Task::Restore { id, snapshot: import.id, base: None })
            .map(drop)
    }

    /// Compares the MiB/s of `copy`, which gives its seconds, with those of fio writing a new file.
    fn beside_the_disk(&self, name: &'static str, copy: impl Fn() -> Result<f64>) -> Result<Line> {
        let pairs = in_pairs(self.effort.pairs, |_, side| match side {
            0 => Ok(f64::from(self.effort.volume_mib) / copy()?),
            _ => {
                let file = sparse_file(&self.effort.folder, self.volume_bytes())?;
                let load = Load { bytes: 1 << 20, depth: 4, ..Load::new(1, Work::Fill) };
                Ok(fio::run(file.path(), &load, true)?.mib_per_second)
            }
        })?;
        Line::of_pairs(name, COPY_BAR, &pairs)
    }

    /// Bytes that compaction has moved on all nodes.
    fn compacted(&self) -> Result<f64> {
        let mut bytes = 0.0;
        for node in &self.cluster.nodes {
            let (_, page) = basalt_http::get(node.metrics, "/metrics")?;
            bytes += series(&page, "basalt_pool_compaction_moved_bytes_total").map(|(_, it)| it).sum::<f64>();
        }
        Ok(bytes)
    }

    /// Compares the 99.9th percentile of writes beside `work` with that without it. `prepare` gets a new
    /// volume for both. The work begins just after the load, and need not end before it.
    fn latency<T>(
        &self,
        name: &'static str,
        prepare: impl Fn(&Volume) -> Result<T>,
        work: impl Fn(&Volume, T) -> Result<()>,
    ) -> Result<Line> {
        let duration = self.effort.duration.max(LATENCY_RUN_MIN);
        let pairs = in_pairs(self.effort.pairs, |_, side| {
            let volume = self.filled()?;
            let prepared = Some(prepare(&volume)?).filter(|_| side == 0);
            let load = Load { work: Work::Random { read_percent: 0, duration }, ..self.random(0, 4096, 8) };
            let subject = self.cluster.subject(&volume)?;
            let figures = std::thread::scope(|scope| {
                let host = scope.spawn(|| subject.load(&load, false, || Ok(0)));
                std::thread::sleep(duration / 10);
                prepared.map(|prepared| work(&volume, prepared)).transpose()?;
                host.join().map_err(|_| anyhow!("the host has panicked"))?
            })?;
            Ok(figures.p999_us)
        })?;
        Line::of_costs(name, LATENCY_BAR, &pairs)
    }
}

pub(super) fn scrubs(rig: &Rig) -> Result<Vec<Line>> {
    let volumes = [rig.filled()?, rig.filled()?];
    for _ in 0..3 {
        rig.snapshot(&volumes[0])?;
        rig.scatter(&volumes[0])?;
    }
    let pairs = in_pairs(rig.effort.pairs, |_, side| Ok(seconds(|| rig.scrub(&volumes[side]))? * 1e3))?;
    Ok(vec![Line::of_costs("scrub: ms with three snapshots, to none", 3.0, &pairs)?])
}

pub(super) fn rebuilds(rig: &Rig) -> Result<Vec<Line>> {
    let volume = rig.filled()?;
    let rebuild = || rig.replicate(&volume, 2).and_then(|()| seconds(|| rig.replicate(&volume, 3)));
    Ok(vec![rig.beside_the_disk("rebuild: MiB/s to the bare disk", rebuild)?])
}

pub(super) fn backups(rig: &Rig) -> Result<Vec<Line>> {
    let volume = rig.filled()?;
    let block_size = volume.replication.as_ref().and_then(|it| it.block_size).unwrap_or(512);
    let (snapshot, store) = (rig.snapshot(&volume)?, rig.store()?);
    let id = rig.back_up(&store, &snapshot)?;
    Ok(vec![
        rig.beside_the_disk("backup: MiB/s to the bare disk", || {
            seconds(|| rig.back_up(&store, &snapshot).map(drop))
        })?,
        rig.beside_the_disk("backup: MiB/s of a restore, to the bare disk", || {
            seconds(|| rig.restore(&store, id, block_size))
        })?,
    ])
}

pub(super) fn latencies(rig: &Rig) -> Result<Vec<Line>> {
    let store = rig.store()?;
    let compact = |_: &Volume, snapshot: Snapshot| {
        let before = rig.compacted()?;
        rig.cluster.change(&[Mutation::DeleteSnapshot { name: snapshot.name, uid: None }])?;
        let waited = seconds(|| until("compaction", || Ok((rig.compacted()? > before).then_some(()))))?;
        ensure!(waited < LATENCY_RUN_MIN.as_secs_f64(), "compaction has begun only after the load");
        Ok(())
    };
    let scattered = |volume: &Volume| {
        let snapshot = rig.snapshot(volume)?;
        (0..10).try_for_each(|_| rig.scatter(volume)).map(|()| snapshot)
    };
    Ok(vec![
        rig.latency(
            "latency: p99.9 beside a snapshot",
            |_| Ok(()),
            |volume, ()| rig.snapshot(volume).map(drop),
        )?,
        rig.latency("latency: p99.9 beside a scrub", |_| Ok(()), |volume, ()| rig.scrub(volume))?,
        rig.latency(
            "latency: p99.9 beside a rebuild",
            |it| rig.replicate(it, 2),
            |it, ()| rig.replicate(it, 3),
        )?,
        rig.latency(
            "latency: p99.9 beside a backup",
            |it| rig.snapshot(it),
            |_, it| rig.back_up(&store, &it).map(drop),
        )?,
        rig.latency("latency: p99.9 beside compaction", scattered, compact)?,
    ])
}
