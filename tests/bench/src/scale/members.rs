//! Three real members, and hollow daemons that speak the node protocol over gRPC but store nothing.
//!
//! A run fills the cluster, lets it soak, kills the leader, and then kills a zone. Times are taken from the
//! desired states that the daemons get. Those are committed, and reading them adds no load to the members.

pub(super) mod daemon;
mod entries;
pub(super) mod group;
pub(super) mod report;

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use basalt_client::{Client, ClientConfig, MemberRole, Pages};
use basalt_identity::{Identity, Role, Security};
use basalt_model::{
    AllowedHosts, Bytes, Liveness, Mutation, NodeName, ReplicaPolicy, State, Volume, VolumeSpec, VolumeState,
};
use basalt_replica_wire::Call;
use futures::{StreamExt as _, TryStreamExt as _, stream};
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use tokio::runtime::Runtime;
use tokio::sync::watch;
use tokio::time::sleep;

use crate::daemon::program;
use crate::lines::{self, Line};
use crate::rehome::{HOST, node_spec};
use daemon::{Daemon, Progress};
use group::Group;

pub(super) const CLUSTER: &str = "bench";
/// Zones of the nodes. Each node's name begins with its zone, and the first zone is killed.
const ZONES: [&str; 3] = ["zone-a", "zone-b", "zone-c"];
/// Start of each volume's name, which ends with its number.
const VOLUME_PREFIX: &str = "volume-";
const VOLUME_BYTES: u64 = 100 << 30;
/// Changes that are under way at once.
const CHANGES_AT_ONCE: usize = 64;

/// Options of the rig.
#[derive(clap::Args)]
pub(crate) struct Arguments {
    /// Hollow daemons, in three zones
    #[arg(long, default_value_t = 500, value_parser = clap::value_parser!(u32).range(3..))]
    nodes: u32,
    /// Volumes of three replicas
    #[arg(long, default_value_t = 50_000, value_parser = clap::value_parser!(u32).range(1..))]
    volumes: u32,
    /// Snapshots of all volumes together; no more are taken than a cluster admits
    #[arg(long, default_value_t = 250_000)]
    snapshots: u32,
    /// Share of the volumes whose used space grows
    #[arg(long, default_value_t = 20, value_parser = clap::value_parser!(u8).range(..=100))]
    writing_percent: u8,
    /// Time for which the full cluster runs without a fault
    #[arg(long, default_value_t = 1_800)]
    soak_seconds: u32,
    /// Longest wait for one change, or for the end of one step
    #[arg(long, default_value_t = 600, value_parser = clap::value_parser!(u32).range(1..))]
    timeout_seconds: u32,
    /// Folder for the members' data and logs
    #[arg(long, value_name = "DIR", default_value = "/var/tmp")]
    folder: PathBuf,
}

pub(crate) fn run(arguments: &Arguments, json: bool) -> Result<()> {
    // Each session is a connection here, and one at the leader, which inherits the limit.
    let maximum = getrlimit(Resource::Nofile).maximum;
    setrlimit(Resource::Nofile, Rlimit { current: maximum, maximum })?;
    let mut all = Vec::new();
    let mut record = |line: Line| {
        if !json {
            lines::print(&line);
        }
        all.push(line);
    };
    Runtime::new()?.block_on(measure(arguments, &program("basalt-control")?, &mut record))?;
    if json {
        println!("{}", serde_json::to_string_pretty(&all)?);
    }
    Ok(())
}

/// Runs all steps. Each line is recorded at once, so that a failed step does not lose the earlier results.
async fn measure(arguments: &Arguments, control: &Path, record: &mut impl FnMut(Line)) -> Result<()> {
    let mut cluster = Cluster::start(arguments, control)?;
    let outcome = cluster.run_steps(record).await;
    let sampled = cluster.group.sample();
    cluster.group.lines().into_iter().for_each(record);
    outcome.and(sampled).with_context(|| format!("the rig failed\n{}", cluster.group.log_tails()))
}

fn is_in_killed_zone(node: &str) -> bool {
    node.starts_with(ZONES[0])
}

struct Cluster<'a> {
    arguments: &'a Arguments,
    group: Group,
    client: Client,
    daemons: Vec<Daemon>,
    began: Instant,
    /// True once the surviving daemons miss the killed zone.
    zone_is_silent: watch::Sender<bool>,
}

impl<'a> Cluster<'a> {
    fn start(arguments: &'a Arguments, control: &Path) -> Result<Self> {
        let group = Group::start(control, &arguments.folder)?;
        let security = Security::Plaintext(Identity::new(CLUSTER, Role::Operator, "bench")?);
        let mut config = ClientConfig::new(group.endpoints(), security);
        config.deadline = Duration::from_secs(arguments.timeout_seconds.into());
        let (client, zone_is_silent) = (Client::new(config)?, watch::Sender::new(false));
        Ok(Self { arguments, group, client, daemons: Vec::new(), began: Instant::now(), zone_is_silent })
    }

    async fn run_steps(&mut self, record: &mut impl FnMut(Line)) -> Result<()> {
        self.add_nodes().await?;
        record(self.create_volumes().await?);
        let snapshots = self.take_snapshots().await?;
        self.soak(snapshots).await?.into_iter().for_each(&mut *record);
        self.group.sample()?;
        record(self.kill_leader().await?);
        record(self.kill_zone().await?);
        Ok(())
    }

    async fn add_nodes(&mut self) -> Result<()> {
        self.until("three members vote", async || {
            let members = self.client.list_members().await?.members;
            let voters =
                members.iter().filter(|it| matches!(it.role, MemberRole::Leader | MemberRole::Voter)).count();
            ensure!(voters == group::MEMBERS, "{voters} vote");
            Ok(())
        })
        .await?;
        for (number, zone) in (0..self.arguments.nodes).zip(ZONES.into_iter().cycle()) {
            let name = format!("{zone}-{number:04}");
            let labels = [(ReplicaPolicy::ZONE_LABEL.to_owned(), zone.to_owned())].into();
            // Nothing opens the disk, and nothing listens at the address or dials it.
            let spec = node_spec("127.0.0.1:4420".parse()?, "/dev/hollow", labels)?;
            self.client.change_once(&Mutation::PutNode { name: name.parse()?, uid: None, spec }).await?;
            let node = report::HollowNode::new(number, self.arguments.writing_percent);
            let daemon = Daemon::spawn(name, node, self.group.endpoints(), self.zone_is_silent.subscribe());
            self.daemons.push(daemon);
        }
        let nodes = self.arguments.nodes;
        self.until_sum("all daemons have a session", nodes, |it| (it.term > 0).into()).await?;
        self.until_all("all pools are open", nodes, Client::nodes, |it| !it.observed.pools.is_empty()).await
    }

    async fn create_volumes(&self) -> Result<Line> {
        let (volumes, began) = (self.arguments.volumes, Instant::now());
        let spec = VolumeSpec {
            size: Bytes(VOLUME_BYTES),
            replicas: 3,
            thin: true,
            allowed_hosts: AllowedHosts([HOST.parse()?].into()),
            ..VolumeSpec::default()
        };
        self.change(volumes, |number| {
            let name = volume_name(number).parse()?;
            Ok(Mutation::CreateVolume { name, uid: None, adopt: None, spec: spec.clone() })
        })
        .await?;
        self.until_sum("all volumes have a target", volumes, |it| it.targets).await?;
        let (value, bar) = (f64::from(volumes) / began.elapsed().as_secs_f64(), 200.0);
        let is_online = |volume: &Volume| volume.state == VolumeState::Online;
        self.until_all("all volumes are online", volumes, Client::volumes, is_online).await?;
        let detail = format!("{volumes} volumes");
        Ok(Line { name: "members: creations", value, bar, unit: "1/s", pass: value >= bar, detail })
    }

    /// Takes snapshots, and returns their number. Those of one volume are asked for together.
    async fn take_snapshots(&self) -> Result<u32> {
        let count = self.arguments.snapshots.min(State::MAX_SNAPSHOTS.try_into()?);
        if count < self.arguments.snapshots {
            eprintln!("a cluster admits only {count} of the {} snapshots", self.arguments.snapshots);
        }
        self.change(count, |number| {
            let name = format!("snapshot-{number:06}").parse()?;
            let volume = u64::from(number) * u64::from(self.arguments.volumes) / u64::from(count);
            let volume = volume_name(volume.try_into()?).parse()?;
            Ok(Mutation::CreateSnapshot { name, uid: None, volume, adopt: None })
        })
        .await?;
        self.until_all("all snapshots are online", count, Client::snapshots, |it| {
            it.state == VolumeState::Online
        })
        .await?;
        Ok(count)
    }

    async fn soak(&self, snapshots: u32) -> Result<[Line; 2]> {
        let seconds = self.arguments.soak_seconds;
        eprintln!("soaking for {seconds} s");
        let (term, before) = (self.client.cluster_status().await?.term, self.liveness().await?);
        let sessions = self.sum(|it| it.sessions);
        sleep(Duration::from_secs(seconds.into())).await;
        let elections = self.client.cluster_status().await?.term.saturating_sub(term);
        // A node that was lost and has returned is live since a later time.
        let after = self.liveness().await?;
        let lost =
            after.iter().filter(|&(name, now)| !now.is_live() || before.get(name) != Some(now)).count();
        let none =
            |name, value: f64, detail| Line { name, value, bar: 0.0, unit: "", pass: value == 0.0, detail };
        let sessions = format!("{} new sessions", self.sum(|it| it.sessions) - sessions);
        Ok([
            none(
                "members: elections in the soak",
                elections as f64,
                format!("{seconds} s, {snapshots} snapshots"),
            ),
            none("members: lost nodes in the soak", lost as f64, sessions),
        ])
    }

    async fn kill_leader(&mut self) -> Result<Line> {
        let status = self.client.cluster_status().await?;
        let (nodes, began) = (self.arguments.nodes, Instant::now());
        self.group.kill(status.leader.context("no member leads")?.get());
        self.until_sum("all daemons are welcomed", nodes, |it| (it.welcome_term > status.term).into())
            .await?;
        let welcomed = began.elapsed().as_secs_f64();
        self.until_sum("all sessions are back", nodes, |it| (it.term > status.term).into()).await?;
        let (seconds, detail) =
            (began.elapsed().as_secs_f64(), format!("{nodes} sessions, welcomed in {welcomed:.1} s"));
        Ok(Line::below("members: all sessions back after the leader's kill", 5.0, seconds, "s", detail))
    }

    async fn kill_zone(&mut self) -> Result<Line> {
        let (volumes, began) = (self.arguments.volumes, Instant::now());
        self.daemons.retain(|daemon| !is_in_killed_zone(&daemon.name));
        let detail = format!("{} targets", volumes.saturating_sub(self.sum(|it| it.targets)));
        sleep(Call::LEASE).await;
        self.zone_is_silent.send_replace(true);
        self.until_sum("no volume depends on the zone", volumes, |it| it.targets_without_zone).await?;
        let seconds = began.elapsed().as_secs_f64();
        let is_served =
            |volume: &Volume| volume.state.is_served() && !is_in_killed_zone(volume.placement.node.as_str());
        self.until_all("all volumes are served", volumes, Client::volumes, is_served).await?;
        Ok(Line::below("members: a killed zone's failovers committed", 15.0, seconds, "s", detail))
    }

    /// Makes `count` changes, each from its number.
    async fn change(&self, count: u32, mutation: impl Fn(u32) -> Result<Mutation>) -> Result<()> {
        let changes = stream::iter(0..count).map(mutation).map(|mutation| async move {
            self.client.change_once(&mutation?).await?;
            anyhow::Ok(())
        });
        changes.buffer_unordered(CHANGES_AT_ONCE).try_collect::<()>().await
    }

    async fn liveness(&self) -> Result<BTreeMap<NodeName, Liveness>> {
        let nodes = self.client.nodes().all().await?.items;
        Ok(nodes.into_iter().map(|node| (node.name, node.liveness)).collect())
    }

    fn sum(&self, count: impl Fn(&Progress) -> u32) -> u32 {
        self.daemons.iter().map(|daemon| count(&daemon.progress.borrow())).sum()
    }

    /// Waits until a count of the daemons adds up to `total`.
    async fn until_sum(&self, goal: &str, total: u32, count: impl Fn(&Progress) -> u32) -> Result<()> {
        self.until(goal, async || {
            let sum = self.sum(&count);
            let failure = || self.daemons.iter().find_map(|daemon| daemon.progress.borrow().failure.clone());
            ensure!(sum == total, "{sum} of {total}; {}", failure().unwrap_or_default());
            Ok(())
        })
        .await
    }

    /// Waits until a list has `total` items, which are all ready.
    async fn until_all<T: std::fmt::Debug>(
        &self,
        goal: &str,
        total: u32,
        list: fn(&Client) -> Pages<T>,
        is_ready: impl Fn(&T) -> bool,
    ) -> Result<()> {
        self.until(goal, async || {
            let (mut pages, mut listed) = (list(&self.client), 0);
            while let Some(page) = pages.next_page().await? {
                for item in &page {
                    ensure!(is_ready(item), "{item:?} is not ready");
                }
                listed += page.len();
            }
            ensure!(listed == total as usize, "{listed} of {total} are listed");
            Ok(())
        })
        .await
    }

    async fn until(&self, goal: &str, attempt: impl AsyncFnMut() -> Result<()>) -> Result<()> {
        eprintln!("{:5} s: waiting until {goal}", self.began.elapsed().as_secs());
        let limit = Duration::from_secs(self.arguments.timeout_seconds.into());
        Ok(basalt_wait::until_async(goal, limit, sleep, attempt).await?)
    }
}

fn volume_name(number: u32) -> String {
    format!("{VOLUME_PREFIX}{number:06}")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(flavor = "multi_thread")]
    async fn real_members_keep_all_volumes_through_the_loss_of_the_leader_and_a_zone() {
        // Cargo builds the member for the tests of its own crate, one folder above the test programs.
        let deps = std::env::current_exe().unwrap().parent().unwrap().to_owned();
        let control = deps.with_file_name("basalt-control");
        let arguments = Arguments {
            nodes: 6,
            volumes: 12,
            snapshots: 18,
            writing_percent: 20,
            soak_seconds: 0,
            timeout_seconds: 60,
            folder: std::env::temp_dir(),
        };
        let mut lines = Vec::new();
        measure(&arguments, &control, &mut |line: Line| lines.push(line)).await.unwrap();
        assert_eq!(lines.len(), 6 + group::MEMBERS, "{lines:?}");
        for detail in ["12 volumes", "0 s, 18 snapshots", "6 sessions"] {
            assert!(lines.iter().any(|line| line.detail.starts_with(detail)), "{detail}: {lines:?}");
        }
    }
}
