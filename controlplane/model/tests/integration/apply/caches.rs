//! Caches of pools: their rules, consent to single replicas, and their loss.

use super::played::*;
use super::*;

fn uncached() -> VolumeSpec {
    replicated(1).with_policy(VolumePolicy { uncached: true, ..VolumePolicy::default() })
}

fn write_back(allow_single_replicas: bool) -> CacheSpec {
    let disks = vec!["/fast".parse().unwrap()];
    CacheSpec { disks, mode: CacheMode::WriteBack, allow_single_replicas, ..CacheSpec::default() }
}

fn lost() -> CacheObserved {
    CacheObserved {
        state: CacheState::Lost,
        mode: CacheMode::WriteBack,
        capacity: Bytes(9),
        used: Bytes(8),
        dirty: Bytes(7),
        hit_percent: Some(50),
        cleaned_per_second: Bytes(6),
        problem: Some(Problem { reason: "CacheLost".into(), message: "m".into() }),
    }
}

#[track_caller]
pub(super) fn assert_refused<T: std::fmt::Debug>(result: Result<T, Refusal>, words: &str) {
    let message = result.unwrap_err().to_string();
    assert!(message.contains(words), "{message}");
}

impl Played {
    /// Cluster in which these nodes have a write-back cache without consent.
    fn cached(nodes: usize, cached: &[u8]) -> Self {
        let mut played = Self::of_level(FeatureLevel::FLOOR, nodes);
        cached.iter().for_each(|n| played.set_cache(*n, Some(write_back(false))).unwrap());
        played
    }

    fn set_cache(&mut self, n: u8, cache: Option<CacheSpec>) -> Result<(), Refusal> {
        let mut spec = self.state.nodes()[&node(n)].spec.clone();
        spec.pools.get_mut(&pool()).unwrap().cache = cache;
        self.ask(Mutation::PutNode { name: node(n), uid: None, spec })
    }

    /// Has node 0 close its pool for a reason.
    fn close_pool(&mut self, reason: &'static str) {
        self.pool_quirk = Box::new(move |n, _, seen| {
            if n == 0 {
                seen.health = PoolHealth::Faulted;
                seen.problem = Some(Problem { reason: reason.into(), message: "m".into() });
                seen.cache = (reason == "CacheLost").then(lost);
            }
        });
        self.reaches = Box::new(|_, to| to != 0);
        self.deviate(|n, seen| {
            if n == 0 {
                seen.health =
                    VolumeHealth::Unavailable { reason: "PoolNotReady".into(), message: "m".into() };
                seen.replica.iter_mut().for_each(|replica| replica.mirror = None);
            }
        });
    }
}

#[test]
fn nothing_about_caches_is_stored_below_their_level() {
    let mut played = Played::of_level(FeatureLevel(14), 1);
    assert_refused(played.create(0, uncached()), "level 15");
    played.close_pool("CacheLost");
    assert_eq!(played.state.nodes()[&node(0)].observed.pools[&pool()].cache, None);
}

#[test]
fn settings_reach_the_node_of_a_pool_with_data() {
    let mut played = Played::cached(1, &[]);
    played.create(0, replicated(1)).unwrap();
    let through = CacheSpec { mode: CacheMode::WriteThrough, ..write_back(false) };
    for cache in [Some(through), Some(write_back(true)), None] {
        played.set_cache(0, cache.clone()).unwrap();
        assert_eq!(played.state.desired(&node(0)).unwrap().pools[0].cache, cache.map(|it| it.desired()));
    }
    played
        .change(VolumeChange::from(PolicyPatch { uncached: Some(true), ..PolicyPatch::default() }))
        .unwrap();
    assert!(played.order(0).policy.uncached);
}

#[test]
fn a_wrong_cache_is_refused() {
    let mut played = Played::cached(1, &[0]);
    let on = |disks: &[&str]| CacheSpec {
        disks: disks.iter().map(|disk| disk.parse().unwrap()).collect(),
        ..CacheSpec::default()
    };
    for (cache, words) in [
        (on(&[]), "1 to 8"),
        (on(&["/c"; 9]), "1 to 8"),
        (on(&["/d"]), "twice"),
        (on(&["/c", "/c"]), "twice"),
        (on(&["serial:S1"]), "not a path"),
        (CacheSpec { dirty_limit_percent: 0, ..on(&["/c"]) }, "1 to 70"),
        (CacheSpec { dirty_limit_percent: 71, ..on(&["/c"]) }, "1 to 70"),
    ] {
        assert_refused(played.set_cache(0, Some(cache)), words);
    }
    let mut spec = played.state.nodes()[&node(0)].spec.clone();
    spec.pools.get_mut(&pool()).unwrap().driver = DiskDriver::Vfio;
    assert_refused(played.ask(Mutation::PutNode { name: node(0), uid: None, spec }), "vfio");
}

#[test]
fn a_single_replica_needs_consent_for_as_long_as_it_stays() {
    let mut played = Played::cached(1, &[0]);
    assert_refused(played.create(0, replicated(1)), "allowSingleReplicas");
    assert_refused(played.apply(create(0, 0, 0, 1, 8, false)), "allowSingleReplicas");
    played.set_cache(0, Some(write_back(true))).unwrap();
    played.create(0, replicated(1)).unwrap();
    assert_refused(played.set_cache(0, Some(write_back(false))), "volume v0");
    played.set_cache(0, None).unwrap();
    assert_refused(played.set_cache(0, Some(write_back(false))), "volume v0");
}

#[test]
fn a_return_from_the_trash_needs_consent() {
    let mut played = Played::cached(1, &[]);
    played.create(0, replicated(1)).unwrap();
    let adopt = Some(played.volume().id);
    played.ask(Mutation::DeleteVolume { name: name(0), uid: None, retention: None }).unwrap();
    played.set_cache(0, Some(write_back(false))).unwrap();
    let back = Mutation::CreateVolume { name: name(0), uid: None, adopt, spec: replicated(1) };
    assert_refused(played.ask(back.clone()), "allowSingleReplicas");
    played.set_cache(0, Some(write_back(true))).unwrap();
    played.ask(back).unwrap();
}

#[test]
fn clones_and_a_lower_count_keep_to_the_pool_without_write_back() {
    let mut played = Played::cached(2, &[0, 1]);
    played.create(0, replicated(2)).unwrap();
    played.apply(snapshot(0, 0, 0, 77, false)).unwrap();
    played.tick(1);
    let clone = VolumeSpec { source: Some(snapshot_name(0)), ..replicated(1) };
    assert_refused(played.create(1, clone.clone()), "allowSingleReplicas");
    assert_refused(played.count(1), "allowSingleReplicas");
    played.set_cache(1, None).unwrap();
    played.create(1, clone).unwrap();
    assert_eq!(played.state.volume_named(&name(1)).unwrap().placement.node, node(1));
    assert_eq!(played.target(), Some(0));
    played.count(1).unwrap();
    played.tick(30);
    assert_eq!(played.replicas(), [1]);
}

#[test]
fn a_drain_waits_for_consent() {
    let mut played = Played::cached(2, &[1]);
    played.create(0, replicated(1)).unwrap();
    played.drain(0, Drain::Node, true);
    played.tick(30);
    assert_eq!(played.replicas(), [0]);
    assert!(played.replication().misplaced.as_ref().unwrap().message.contains("allowSingleReplicas"));
    played.set_cache(1, Some(write_back(true))).unwrap();
    played.tick(30);
    assert_eq!(played.replicas(), [1]);
}

#[test]
fn replicas_behind_a_lost_cache_are_replaced_as_those_on_a_dead_disk() {
    let seconds = |reason, abandons| {
        let mut played = Played::cached(3, &[0]);
        played.create(0, replicated(2)).unwrap();
        played.close_pool(reason);
        if abandons {
            played.ask(Mutation::AbandonPool { node: node(0), pool: pool() }).unwrap();
        }
        let replaced = (0..700).position(|_| {
            played.pass(1);
            played.members() == [1, 2]
        });
        replaced.expect("the replica is replaced")
    };
    assert_eq!(seconds("CacheLost", false), seconds("DiskMissing", false));
    assert!(seconds("CacheLost", true) < 30);
}

#[test]
fn golden_caches_stay_readable() {
    let mut played = Played::of_level(FeatureLevel(15), 1);
    played.set_cache(0, Some(write_back(true))).unwrap();
    let command = played.log.iter().rfind(|command| matches!(command.body, Body::PutNode { .. })).unwrap();
    check_golden("command-15-cache", &command.encode().unwrap());
    played.create(0, uncached()).unwrap();
    played.close_pool("CacheLost");
    check_golden("state-15-cache", &played.state.encode().unwrap());
    played.change_leader();
}

#[test]
fn a_removed_cache_takes_no_single_replica_until_it_has_drained() {
    let mut played = Played::cached(1, &[]);
    let draining = CacheObserved { state: CacheState::Draining, problem: None, ..lost() };
    played.pool_quirk = Box::new(move |_, _, seen| seen.cache = Some(draining.clone()));
    played.deviate(|_, _| {});
    assert_refused(played.create(0, replicated(1)), "write-back");
    played.pool_quirk = Box::new(|_, _, seen| seen.cache = None);
    played.deviate(|_, _| {});
    played.create(0, replicated(1)).unwrap();
}
