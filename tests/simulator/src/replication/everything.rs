//! Scenario `everything`: each seed draws its features, and its users act through objects and the operator's
//! plans.
//!
//! An episode begins with a new volume. A few changes and faults follow, and most episodes end with the loss
//! of the control plane. The checkers of `replication` and `rot` apply, and those of `disasters.rs`.

mod backup_objects;
mod backups;
mod caches;
mod changes;
mod disasters;
mod groups;
mod members;
mod objects;
mod reverts;
mod tenants;

use super::encryption::KeyService;
use super::users::spec;
use super::world::{World, pick};
use crate::control::invariants::broken;
use crate::control::{self, node_name};
use crate::run::{FAULTS_MIN, OPERATIONS_MIN, Pair, Seed, Tally, Violation};
use crate::{event, limits};
use basalt_clock::{Random, SeededRandom};
use basalt_desired::CacheMode;
use basalt_model::{
    FeatureLevel, IoLimits, Lifecycle, Mutation, PoolLayout, RunningTime, Selector, VolumeSpec,
};
use changes::Change;
use std::collections::BTreeSet;
use std::time::Duration;

pub(super) use objects::Objects;

/// Size of a pool's only disk: it holds a thick volume with its snapshots and its former content.
const DISK_BYTES: u64 = 64 << 20;

/// Time in which a cluster without faults must have done what it is waited for.
const WAIT_MAX: Duration = Duration::from_secs(120);

/// Features that a seed draws, or that an episode uses.
const FEATURES: [&str; 26] = [
    "one replica",
    "replicas",
    "thick",
    "thin",
    "checksums",
    "no checksums",
    "encryption",
    "limits",
    "write-through",
    "write-back",
    "write-around",
    "pass-through",
    "concatenated",
    "striped",
    "quotas",
    "spread groups",
    "minInSync",
    "scrubs",
    "growth",
    "snapshots",
    "group snapshots",
    "reverts",
    "backups",
    "standbys",
    "trash",
    "evacuation",
];

/// Faults that each feature must meet, by the names under which they are counted.
const FAULTS: [&str; 13] = [
    "kill",
    "power failure",
    "crash of all",
    "partition",
    "full pool",
    "dead disk",
    "dead member",
    "removed member",
    "rot of data",
    "rot of a cache",
    "restore of the control plane",
    "recovery from the disks",
    "lost data directory",
];

/// Modes of a cache, each with its name as a feature.
const CACHES: [(CacheMode, &str); 4] = [
    (CacheMode::WriteThrough, "write-through"),
    (CacheMode::WriteBack, "write-back"),
    (CacheMode::WriteAround, "write-around"),
    (CacheMode::PassThrough, "pass-through"),
];

/// Pairs that lose data whatever the product does.
const HOPELESS: [Pair; 2] = [("one replica", "dead disk"), ("no checksums", "rot of data")];

/// Returns the pairs of a feature and a fault that a full run must reach.
pub fn pairs() -> impl Iterator<Item = Pair> {
    let all = FEATURES.into_iter().flat_map(|feature| FAULTS.map(|fault| (feature, fault)));
    // A pool with a cache keeps its disks.
    let is_cached = |feature| CACHES.iter().any(|(_, name)| *name == feature);
    all.filter(move |pair| !(HOPELESS.contains(pair) || (is_cached(pair.0) && pair.1.ends_with(" member"))))
}

/// Runs the scenario.
///
/// # Errors
/// Violation of a rule.
pub fn run(seed: Seed) -> Result<Tally, Violation> {
    let mut random = SeededRandom::new(seed.0 ^ 0xa11_a70ce);
    let features = Features::draw(&mut random);
    event!("{features:?}");
    let mut world = World::new(random, FeatureLevel::SUPPORTED);
    let mut objects = Objects::default();
    (objects.has_claims, objects.has_ordinals) =
        (features.has_quota || features.is_spread, features.is_spread);
    (world.objects, world.rotten) = (Some(objects), Some(Vec::new()));
    world.users.min_in_sync = features.min_in_sync;
    world.key_service = features.is_encrypted.then(KeyService::new);
    world.has_checksums = features.has_checksums;
    world.users.limits.iops = if features.has_limits { IoLimits::IOPS_MIN } else { 0 };
    features.layout.into_iter().for_each(|layout| world.add_members(layout));
    for node in world.living().into_iter().filter(|_| features.layout.is_none()) {
        world.fleet.world.grow_disk(world.machine(node), world.disks[node][0].as_ref(), DISK_BYTES);
    }
    world.recover()?;
    if features.has_quota {
        world.set_quota(false);
    }
    features.cache.into_iter().for_each(|mode| world.add_caches(mode));
    while world.control.tally.faults_total() < FAULTS_MIN || world.requests() < OPERATIONS_MIN {
        let before = world.control.tally.faults.clone();
        let used = world.play_everything(&features)?;
        let tally = &mut world.control.tally;
        let met = FAULTS.into_iter().filter(|fault| tally.faults.get(fault) > before.get(fault));
        let pairs = Vec::from_iter(met.flat_map(|fault| used.iter().map(move |feature| (*feature, fault))));
        tally.pairs.extend(pairs);
    }
    control::verify(&mut world.control)?;
    if features.has_limits { limits::expect_waits(world.finish()) } else { Ok(world.finish()) }
}

/// Features of a seed. Each has its default in most seeds, but for the number of replicas.
#[derive(Debug)]
#[expect(clippy::struct_excessive_bools, reason = "each feature is drawn by itself")]
struct Features {
    replicas: u8,
    is_thin: bool,
    has_checksums: bool,
    is_encrypted: bool,
    has_limits: bool,
    cache: Option<CacheMode>,
    /// Layout of pools of several disks.
    layout: Option<PoolLayout>,
    has_quota: bool,
    is_spread: bool,
    min_in_sync: Option<u32>,
}

impl Features {
    fn draw(random: &mut SeededRandom) -> Self {
        use CacheMode::{PassThrough, WriteAround, WriteBack, WriteThrough};
        let mode =
            pick(random, &[WriteThrough, WriteThrough, WriteBack, WriteBack, WriteAround, PassThrough]);
        let layout = pick(random, &[PoolLayout::Concatenated, PoolLayout::Striped]);
        let replicas = pick(random, &[1, 1, 2, 3, 3]);
        Self {
            replicas,
            is_thin: random.chance(2, 5),
            has_checksums: random.chance(5, 6),
            is_encrypted: random.chance(1, 4),
            has_limits: random.chance(1, 5),
            cache: random.chance(2, 5).then_some(mode),
            layout: random.chance(2, 5).then_some(layout),
            has_quota: random.chance(1, 3),
            is_spread: random.chance(1, 3),
            min_in_sync: (replicas > 1 && random.chance(1, 3)).then(|| pick(random, &[2, replicas]).into()),
        }
    }

    fn names(&self) -> BTreeSet<&'static str> {
        let cache = CACHES.iter().find(|(mode, _)| Some(*mode) == self.cache).map(|(_, name)| *name);
        let layout = self.layout.map(|it| if it == PoolLayout::Striped { "striped" } else { "concatenated" });
        let always = [
            if self.replicas == 1 { "one replica" } else { "replicas" },
            if self.is_thin { "thin" } else { "thick" },
            if self.has_checksums { "checksums" } else { "no checksums" },
        ];
        let optional = [
            self.is_encrypted.then_some("encryption"),
            self.has_limits.then_some("limits"),
            cache,
            layout,
            self.has_quota.then_some("quotas"),
            self.is_spread.then_some("spread groups"),
            self.min_in_sync.map(|_| "minInSync"),
        ];
        always.into_iter().chain(optional.into_iter().flatten()).collect()
    }

    /// Returns the changes of this seed, the frequent ones repeated.
    fn changes(&self) -> Vec<Change> {
        use Change::{ExceedQuota, LoseMember, RemoveMember, Sibling};
        let may_shrink = self.layout.is_some() && self.cache.is_none();
        let optional: [(bool, &[Change]); 4] = [
            (may_shrink, &[LoseMember; 7]),
            (may_shrink, &[RemoveMember; 2]),
            (self.has_quota, &[ExceedQuota; 2]),
            (self.is_spread, &[Sibling; 2]),
        ];
        let own = optional.into_iter().filter(|(is_drawn, _)| *is_drawn).flat_map(|(_, changes)| changes);
        Change::ALL.iter().chain(own).copied().collect()
    }
}

impl World {
    /// Runs an episode, and returns the features that it has used.
    fn play_everything(&mut self, features: &Features) -> Result<BTreeSet<&'static str>, Violation> {
        let selector = Selector { preferred: Some(node_name(0)), ..Selector::default() };
        self.recover()?;
        self.begin_volume(VolumeSpec {
            thin: features.is_thin,
            selector,
            ..spec(1 << 20, features.replicas)
        })?;
        // Some faults need one change several times, so half of the changes are the episode's theme.
        let changes = features.changes();
        let (theme, count) = (pick(&mut self.random, &changes), self.random.within(3..7));
        let copied_at = self.random.chance(1, 2).then(|| self.random.below(count));
        let mut used = features.names();
        for step in 0..count {
            let change = if self.random.chance(1, 2) { theme } else { pick(&mut self.random, &changes) };
            event!("change: {change:?}");
            let made =
                self.make_change(change, copied_at == Some(step)).map_err(|error| during(change, error))?;
            used.extend(made);
        }
        self.perhaps_lose_control().map_err(|error| during("a recovery", error))?;
        self.promote_standby().map_err(|error| during("a promotion", error))?;
        self.clear()?;
        Ok(used)
    }

    /// Creates a volume, and has its hosts write.
    fn begin_volume(&mut self, spec: VolumeSpec) -> Result<(), Violation> {
        self.users.awaited = Some((self.create("volume", spec), None));
        self.expect(WAIT_MAX, "a volume is created", |world| {
            world.users.awaited.as_ref().map(|(name, _)| format!("{:?}", world.state.volume_named(name)))
        })?;
        self.recover()?;
        self.work()
    }

    /// Deletes all data: that of the objects, and that which a recovered control plane has without one.
    fn clear(&mut self) -> Result<(), Violation> {
        self.delete_backups()?;
        let kept = self.state.volumes().values().filter(|volume| volume.lifecycle == Lifecycle::Released);
        kept.for_each(|volume| self.control.oracle.deletion_asked(&volume.name));
        self.users.kept.clear();
        self.delete_all();
        self.await_answers()?;
        for snapshot in self.state.snapshots().clone().values().cloned() {
            if !self.delete_snapshot_object(&snapshot.name) {
                self.ask(Mutation::DeleteSnapshot { name: snapshot.name, uid: snapshot.uid });
            }
        }
        for volume in self.state.volumes().clone().values().filter(|volume| !volume.is_going()).cloned() {
            let (name, uid, retention) = (volume.name, volume.uid, Some(RunningTime(0)));
            if volume.lifecycle == Lifecycle::Released {
                let spec = VolumeSpec { size: volume.size, source: None, ..volume.spec };
                self.ask(Mutation::CreateVolume {
                    name: name.clone(),
                    uid: None,
                    adopt: Some(volume.id),
                    spec,
                });
            }
            self.control.oracle.deletion_asked(&name);
            self.ask(Mutation::DeleteVolume { name, uid, retention });
        }
        self.await_answers()?;
        self.ask(Mutation::PurgeTrash { id: None });
        self.expect(WAIT_MAX, "deleted data goes", |world| {
            let state = &world.state;
            let left = state.volumes().keys().chain(state.snapshots().keys());
            left.chain(state.trash().entries().keys()).next().map(|id| format!("{id} is left"))
        })
    }
}

/// Adds the step of the episode to the message of a violation.
fn during(step: impl std::fmt::Debug, violation: Violation) -> Violation {
    match violation {
        Violation::Invariant { invariant, detail } => broken(invariant, format!("in {step:?}: {detail}")),
        other => other,
    }
}
