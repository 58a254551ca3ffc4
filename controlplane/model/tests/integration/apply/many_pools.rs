//! The number of a node's pools.

use super::caches::assert_refused;
use super::played::*;
use super::*;

fn with_pools(played: &Played, count: usize) -> NodeSpec {
    let mut spec = played.state.nodes()[&node(0)].spec.clone();
    let first = spec.pools[&pool()].clone();
    for number in spec.pools.len()..count {
        let disks = vec![format!("/disk-{number}").parse().unwrap()];
        spec.pools.insert(format!("disk-{number}").parse().unwrap(), PoolSpec { disks, ..first.clone() });
    }
    spec
}

fn put(played: &mut Played, count: usize) -> Result<(), Refusal> {
    played.propose(Mutation::PutNode { name: node(0), uid: None, spec: with_pools(played, count) })
}

#[test]
fn a_node_takes_64_pools() {
    let mut played = Played::of_level(FeatureLevel::MORE_POOLS, 1);
    put(&mut played, 64).unwrap();
    assert_eq!(played.state.desired(&node(0)).unwrap().pools.len(), 64);
    assert_refused(put(&mut played, 65), "too many");
}

#[test]
fn level_20_keeps_32_pools_also_for_an_entry_of_release_0_3() {
    let mut played = Played::of_level(FeatureLevel::RELEASE_0_3, 1);
    put(&mut played, 32).unwrap();
    assert_refused(put(&mut played, 33), "raise-level 21");
    let body = Body::PutNode { name: node(0), uid: None, spec: with_pools(&played, 33) };
    let entry = Command { level: FeatureLevel(1), ..Command::new(Timestamp(1), None, body) };
    assert_refused(played.state.apply(Revision(1_000_000), &entry).result, "too many");
}
