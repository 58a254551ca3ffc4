//! Spread groups among the clients' volumes, and their invariants.

use super::client::volume_name;
use super::invariants::broken;
use super::objects::{Ask, Key};
use super::world::World;
use crate::run::Violation;
use basalt_model::{Bytes, Demand, GroupName, Lifecycle, ProblemReason, Selector, State, Volume, place};
use std::collections::{BTreeMap, BTreeSet};

/// Numbers of the volumes that are created together. The workload does not use them.
const TOGETHER: [u32; 3] = [100, 101, 102];
const SIZE: Bytes = Bytes(1 << 20);

/// Returns true for a volume that is created together with others. It is in no namespace, so that no quota
/// refuses it.
pub(super) fn is_together(key: Key) -> bool {
    matches!(key, Key::Volume(number) if TOGETHER.contains(&number))
}

/// Returns the group of a volume. The workload has two groups, and volumes without one.
pub(super) fn of(key: Key) -> Option<GroupName> {
    match key {
        _ if is_together(key) => "together".parse().ok(),
        Key::Volume(number) if number % 3 > 0 => format!("group-{}", number % 3).parse().ok(),
        _ => None,
    }
}

/// Describes a volume that shares its node with its group and does not say so, or the reverse.
pub(crate) fn false_report(state: &State) -> Option<String> {
    let is_beside = |one: &Volume, other: &Volume| {
        let group = &one.spec.replica_policy.group;
        one.id != other.id
            && [one, other].iter().all(|it| it.lifecycle == Lifecycle::Active)
            && group.is_some()
            && *group == other.spec.replica_policy.group
            && one.placement.node == other.placement.node
    };
    state.volumes().values().find_map(|volume| {
        let shares = state.volumes().values().any(|other| is_beside(volume, other));
        let problem = volume.node_problem.as_ref();
        let says = problem.is_some_and(|it| it.reason == ProblemReason::NodeShared);
        (shares != says)
            .then(|| format!("volume {} shares its node: {shares}, and has {problem:?}", volume.name))
    })
}

/// Has idle clients create the volumes of one group at the same moment. Each node with room must get one.
pub(super) fn create_together(world: &mut World) -> Result<(), Violation> {
    let Some(before) = leading_state(world) else { return Ok(()) };
    let demand = Demand { size: SIZE, ..Demand::default() };
    let roomy = before.nodes().keys().filter(|node| {
        let selector = Selector { node: Some((*node).clone()), ..Selector::default() };
        place(before, &selector, demand, &BTreeMap::new()).is_ok()
    });
    let roomy = roomy.count();
    for (client, number) in (0..).zip(TOGETHER) {
        let token = world.workload.token();
        world.client_asks(client, Key::Volume(number), Ask::Create { owner: 1, size: SIZE.0, token });
    }
    super::calm(world)?;
    let Some(after) = leading_state(world) else { return Ok(()) };
    let volumes = TOGETHER.into_iter().filter_map(|number| after.volume_named(&volume_name(number)));
    let nodes = BTreeSet::from_iter(volumes.map(|volume| &volume.placement.node));
    match nodes.len() >= roomy {
        true => Ok(()),
        false => {
            Err(broken("a spread group is apart", format!("{roomy} nodes had room, and it is on {nodes:?}")))
        }
    }
}

fn leading_state(world: &World) -> Option<&State> {
    Some(world.processes[&world.leader()?].running.as_ref()?.member.state())
}
