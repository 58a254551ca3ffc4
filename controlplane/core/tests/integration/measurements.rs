//! Commands that the measurements of many writing volumes cause, and the news that must not wait.

use crate::world::*;
use basalt_core::*;
use basalt_model::*;
use std::time::Duration;

const MIB: u64 = 1 << 20;
const GIB: u64 = 1 << 30;
/// Capacity of the pool.
const CAPACITY: u64 = 1_000 * GIB;
/// Number of volumes at which measurements are paced.
const MANY: usize = 150;

/// One member and one daemon. Each volume starts with 1 GiB of data.
struct Cluster {
    world: World,
    report: Report,
}

impl Cluster {
    fn new(volumes: usize) -> Self {
        let mut cluster = Self { world: World::new(1, 1), report: full_report(CAPACITY / MIB) };
        cluster.world.mutate("n", put_node("n1")).unwrap();
        connect(&mut cluster.world, 1, "n1", 7);
        cluster.report();
        cluster.wait(1);
        for n in 0..volumes {
            let name = VolumeName::new(format!("v{n}")).unwrap();
            let spec = VolumeSpec { size: Bytes(4 * GIB), replicas: 1, thin: true, ..VolumeSpec::default() };
            let create = Mutation::CreateVolume { name, uid: None, adopt: None, spec };
            cluster.world.mutate(&format!("v{n}"), create).unwrap();
            cluster.world.say(1, 1, NodeMessage::Heartbeat);
        }
        cluster.report.volumes = online(&cluster.state().desired(&node_name("n1")).unwrap());
        cluster.write(GIB);
        assert_eq!(cluster.exact(), volumes, "a first measurement does not wait");
        cluster.wait(15);
        cluster
    }

    fn state(&self) -> &State {
        self.world.members[&1].state()
    }

    fn commands(&self) -> u64 {
        self.state().revision().0
    }

    fn pool(&mut self) -> &mut PoolObserved {
        self.report.observed.as_mut().unwrap().pools.values_mut().next().unwrap()
    }

    fn committed_use(&self) -> u64 {
        self.state().nodes()[&node_name("n1")].observed.pools.values().next().unwrap().used.0
    }

    /// Sends the report, and gives the member a fifth of a second.
    fn report(&mut self) {
        self.world.say(1, 1, NodeMessage::Report(self.report.clone()));
        self.world.run(Duration::from_millis(200));
    }

    /// Reports that each volume has grown.
    fn write(&mut self, bytes: u64) {
        for (id, seen) in &mut self.report.volumes {
            let charged = seen.allocated.unwrap_or_default().0 + bytes;
            seen.allocated = Some(Bytes(charged));
            self.report.space.insert(*id, SpaceReport { charged, exclusive: charged, reserved: 0 });
        }
        let used = self.report.space.values().map(|space| space.charged).sum();
        self.pool().used = Bytes(used);
        self.report();
    }

    fn wait(&mut self, seconds: u64) {
        for _ in 0..seconds {
            self.world.say(1, 1, NodeMessage::Heartbeat);
            self.world.run(Duration::from_secs(1));
        }
    }

    /// Returns the number of volumes whose committed use is the reported one.
    fn exact(&self) -> usize {
        let committed = |id: &VolumeId| self.state().last_report(&node_name("n1"), *id).unwrap().allocated;
        self.report.volumes.iter().filter(|(id, seen)| committed(id) == seen.allocated).count()
    }
}

#[test]
fn a_small_cluster_commits_every_measurement_at_once() {
    let mut cluster = Cluster::new(3);
    cluster.write(MIB);
    assert_eq!((cluster.exact(), cluster.committed_use()), (3, 3 * (GIB + MIB)));
}

#[test]
fn steady_writes_cause_no_command_and_exact_figures_follow_their_end() {
    let mut cluster = Cluster::new(MANY);
    let before = cluster.commands();
    for _ in 0..10 {
        cluster.write(MIB);
        cluster.wait(15);
    }
    assert_eq!((cluster.commands() - before, cluster.exact()), (0, 0));
    cluster.wait(35);
    assert_eq!((cluster.commands() - before, cluster.exact()), (2, MANY));
    assert_eq!(cluster.committed_use(), cluster.pool().used.0);
    cluster.wait(60);
    assert_eq!(cluster.commands() - before, 2);
}

#[test]
fn steps_are_committed_within_the_budget() {
    let mut cluster = Cluster::new(MANY);
    cluster.write(GIB);
    cluster.wait(4);
    assert_eq!(cluster.exact(), 100);
    cluster.wait(2);
    assert_eq!(cluster.exact(), MANY);
}

#[test]
fn any_change_from_zero_is_a_step() {
    let mut cluster = Cluster::new(MANY);
    cluster.pool().reclaimable = Bytes(MIB);
    cluster.report();
    let pools = &cluster.state().nodes()[&node_name("n1")].observed.pools;
    assert_eq!(pools.values().next().unwrap().reclaimable, Bytes(MIB));
}

#[test]
fn facts_and_thresholds_do_not_wait_for_the_budget() {
    let mut cluster = Cluster::new(MANY);
    // This turn takes the budget of five seconds.
    cluster.write(GIB);
    for percent in [80, 85, 90, 95] {
        let limit = CAPACITY / 100 * percent;
        for used in [limit - MIB, limit + MIB, limit - MIB] {
            cluster.pool().used = Bytes(used);
            cluster.report();
            assert_eq!(cluster.committed_use(), used, "around {percent}%");
        }
    }
    let (id, seen) = cluster.report.volumes.iter_mut().next_back().unwrap();
    let id = *id;
    seen.health = VolumeHealth::Faulted { reason: "VolumeMissing".into(), message: "it is gone".into() };
    cluster.report();
    assert!(matches!(cluster.state().volumes().get(&id).unwrap().state, VolumeState::Faulted { .. }));
    assert_eq!(cluster.exact(), 101, "the other volumes still wait");
}
